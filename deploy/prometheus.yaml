# Scrapes the nodes in compose.yaml. Dashboards and alerts identify a cluster by its job name.
global:
  scrape_interval: 5s
  evaluation_interval: 15s
  # The alerts link to your copy of docs/operate/runbook.md.
  # external_labels: {roost_runbook: "https://wiki.example.com/roost/runbook"}
rule_files: [rules/roost.yaml]
scrape_configs:
- job_name: roost
  static_configs:
  - targets: ["roost-1:7600", "roost-2:7600", "roost-3:7600"]
