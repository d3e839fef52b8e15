# Checks that each alert fires on time, not earlier, and then resolves. To run:
#
#   promtool test rules roost.test.yaml
rule_files: [roost.yaml]
evaluation_interval: 1m
tests:
# A message is lost at 10 min; the alert resolves an hour later.
- interval: 1m
  input_series:
  - series: 'roost_canary_lost_messages_total{job="roost",instance="roost-0:7600"}'
    values: '0x10 1x200'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostMessageLost
  - eval_time: 15m
    alertname: RoostMessageLost
    exp_alerts:
    - exp_labels: {job: roost, severity: critical}
      exp_annotations:
        summary: "An accepted message was lost."
        description: "1 accepted canary messages were skipped in the last hour. User messages may also have been lost."
        runbook_url: "docs/operate/runbook.md#roostmessagelost"
  - eval_time: 90m
    alertname: RoostMessageLost
# One cluster's canary is off until 40 min; the other cluster's is always on.
- interval: 1m
  input_series:
  - series: 'up{job="roost",instance="roost-0:7600"}'
    values: '1x90'
  - series: 'up{job="roost",instance="roost-1:7600"}'
    values: '1x90'
  - series: 'up{job="roost-2",instance="roost-0:7600",roost_target="node"}'
    values: '1x90'
  - series: 'roost_canary_delay_seconds_count{job="roost",instance="roost-0:7600"}'
    values: '_x40 0+12x50'
  - series: 'roost_canary_delay_seconds_count{job="roost-2",instance="roost-0:7600"}'
    values: '0+12x90'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostCanaryInactive
  - eval_time: 30m
    alertname: RoostCanaryInactive
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "No canary messages are being delivered."
        description: "Without the canary, lost and late messages go undetected."
        runbook_url: "docs/operate/runbook.md#roostcanaryinactive"
  - eval_time: 50m
    alertname: RoostCanaryInactive
# Shard 3 delivers no messages from 1 min to 4 min; shard 4 is unaffected.
- interval: 15s
  input_series:
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="roost-0:7600",shard="3"}'
    values: '0x4 15+15x12 0x20'
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="roost-0:7600",shard="4"}'
    values: '0x40'
  alert_rule_test:
  - eval_time: 1m
    alertname: RoostDeliveryStalled
  - eval_time: 3m
    alertname: RoostDeliveryStalled
    exp_alerts:
    - exp_labels: {job: roost, shard: "3", severity: critical}
      exp_annotations:
        summary: "Message delivery is stalled in shard 3."
        description: "A canary message has been pending for 2m 0s."
        runbook_url: "docs/operate/runbook.md#roostdeliverystalled"
  - eval_time: 5m
    alertname: RoostDeliveryStalled
# Node 0 leads shard 3 until 1 min, and node 1 takes over at 4 min.
- interval: 15s
  input_series:
  - series: 'roost_raft_role{job="roost",instance="roost-0:7600",shard="3"}'
    values: '4x4 stale'
  - series: 'roost_raft_role{job="roost",instance="roost-1:7600",shard="3"}'
    values: '2x16 4x40'
  - series: 'roost_raft_role{job="roost",instance="roost-1:7600",shard="4"}'
    values: '4x60'
  alert_rule_test:
  - eval_time: 1m
    alertname: RoostShardWithoutLeader
  - eval_time: 3m
    alertname: RoostShardWithoutLeader
    exp_alerts:
    - exp_labels: {job: roost, shard: "3", severity: critical}
      exp_annotations:
        summary: "Shard 3 has no leader."
        description: "Its users cannot send or receive messages. It has probably lost quorum."
        runbook_url: "docs/operate/runbook.md#roostshardwithoutleader"
  - eval_time: 5m
    alertname: RoostShardWithoutLeader
# A shard exceeds 500,000 accounts at 1 h, and splits at 4 h.
- interval: 1m
  input_series:
  - series: 'roost_shard_accounts{job="roost",instance="roost-0:7600",shard="3"}'
    values: '499000x59 600000x179 300000x60'
  alert_rule_test:
  - eval_time: 1h30m
    alertname: RoostShardTooLarge
  - eval_time: 3h
    alertname: RoostShardTooLarge
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "The cluster has outgrown its shards."
        description: "The largest shard has 600k accounts. Double the shards."
        runbook_url: "docs/operate/runbook.md#roostshardtoolarge"
  - eval_time: 4h30m
    alertname: RoostShardTooLarge
# All pods in one cluster disappear at 5 min and return at 30 min. Another cluster loses one pod.
- interval: 1m
  input_series:
  - series: 'up{job="roost",instance="roost-0:7600"}'
    values: '1x4 stale _x24 1x30'
  - series: 'up{job="roost",instance="roost-1:7600"}'
    values: '1x4 stale _x24 1x30'
  - series: 'up{job="roost-2",instance="roost-0:7600",roost_target="node"}'
    values: '1x60'
  - series: 'up{job="roost-2",instance="roost-1:7600",roost_target="node"}'
    values: '1x4 stale'
  alert_rule_test:
  - eval_time: 4m
    alertname: RoostTargetsMissing
  - eval_time: 20m
    alertname: RoostTargetsMissing
    exp_alerts:
    - exp_labels: {job: roost, severity: critical}
      exp_annotations:
        summary: "Prometheus has no targets for job roost."
        description: "The job had targets within the last day. No other alert can fire until they return."
        runbook_url: "docs/operate/runbook.md#roosttargetsmissing"
  - eval_time: 35m
    alertname: RoostTargetsMissing
# Node 0 is down from 2 min to 7 min, and node 1 for 30 s.
- interval: 15s
  input_series:
  - series: 'up{job="roost",instance="roost-0:7600"}'
    values: '1x8 0x20 1x20'
  - series: 'up{job="roost",instance="roost-1:7600"}'
    values: '1x8 0x2 1x40'
  - series: 'up{job="other",instance="x"}'
    values: '0x50'
  alert_rule_test:
  - eval_time: 2m
    alertname: RoostNodeDown
  - eval_time: 5m
    alertname: RoostNodeDown
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 is down."
        description: "Its shards are under-replicated, or unavailable if other nodes have failed too."
        runbook_url: "docs/operate/runbook.md#roostnodedown"
  - eval_time: 8m
    alertname: RoostNodeDown
# Node 0 is not ready from 2 min to 12 min, node 1 for 4 min.
- interval: 1m
  input_series:
  - series: 'roost_node_ready{job="roost",instance="roost-0:7600"}'
    values: '1x2 0x9 1x20'
  - series: 'roost_node_ready{job="roost",instance="roost-1:7600"}'
    values: '1x2 0x3 1x20'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostNodeNotReady
  - eval_time: 10m
    alertname: RoostNodeNotReady
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 is running but not ready."
        description: "Check its /readyz endpoint for the reason."
        runbook_url: "docs/operate/runbook.md#roostnodenotready"
  - eval_time: 15m
    alertname: RoostNodeNotReady
# Node 0 restarts four times in 8 min, node 1 once.
- interval: 1m
  input_series:
  - series: 'up{job="roost",instance="roost-0:7600"}'
    values: '1x90'
  - series: 'up{job="roost",instance="roost-1:7600"}'
    values: '1x90'
  - series: 'process_start_time_seconds{job="roost",instance="roost-0:7600"}'
    values: '100x2 200x1 300x1 400x1 500x200'
  - series: 'process_start_time_seconds{job="roost",instance="roost-1:7600"}'
    values: '100x2 200x200'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostNodeCrashLooping
  - eval_time: 20m
    alertname: RoostNodeCrashLooping
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 has restarted 4 times in the last hour."
        description: "Check the last log lines before each restart for the cause."
        runbook_url: "docs/operate/runbook.md#roostnodecrashlooping"
  - eval_time: 90m
    alertname: RoostNodeCrashLooping
# Node 0's clock is 20 s behind from 2 min to 20 min.
- interval: 1m
  input_series:
  - series: 'roost_node_clock_offset_seconds{job="roost",instance="roost-0:7600"}'
    values: '0x2 -20x18 0x20'
  - series: 'roost_node_clock_offset_seconds{job="roost",instance="roost-1:7600"}'
    values: '0.01x60'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostClockSkew
  - eval_time: 15m
    alertname: RoostClockSkew
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The clock on node roost-0:7600 is off by 20s."
        description: "If the skew exceeds 30 s, the node gives up leadership."
        runbook_url: "docs/operate/runbook.md#roostclockskew"
  - eval_time: 30m
    alertname: RoostClockSkew
# Node 0's certificate expires after 14 days and 1 hour, and node 1's after 60 days.
- interval: 4m
  input_series:
  - series: 'roost_node_certificate_expiry_timestamp_seconds{job="roost",instance="roost-0:7600"}'
    values: '1213200x60'
  - series: 'roost_node_certificate_expiry_timestamp_seconds{job="roost",instance="roost-1:7600"}'
    values: '5184000x60'
  alert_rule_test:
  - eval_time: 56m
    alertname: RoostCertificateExpiring
  - eval_time: 3h
    alertname: RoostCertificateExpiring
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The certificate on node roost-0:7600 expires in 13d 22h 0m 0s."
        description: "After that, clients cannot connect. Certificates are usually renewed 30 days before they expire."
        runbook_url: "docs/operate/runbook.md#roostcertificateexpiring"
# Node 0's certificate expires after 2 hours.
- interval: 4m
  input_series:
  - series: 'roost_node_certificate_expiry_timestamp_seconds{job="roost",instance="roost-0:7600"}'
    values: '7200x60'
  alert_rule_test:
  - eval_time: 2h4m
    alertname: RoostCertificateExpiring
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "The certificate on node roost-0:7600 has expired."
        description: "Clients cannot connect to the node."
        runbook_url: "docs/operate/runbook.md#roostcertificateexpiring"
# Node 1, which has a replica of shard 3, is down from 5 min to 30 min. Shard 4 briefly has a fourth
# replica during a move.
- interval: 1m
  input_series:
  - series: 'roost_raft_role{job="roost",instance="roost-0:7600",shard="3"}'
    values: '4x100'
  - series: 'roost_raft_role{job="roost",instance="roost-1:7600",shard="3"}'
    values: '2x4 stale _x24 2x60'
  - series: 'roost_raft_role{job="roost",instance="roost-2:7600",shard="3"}'
    values: '2x100'
  - series: 'roost_raft_role{job="roost",instance="roost-0:7600",shard="4"}'
    values: '4x100'
  - series: 'roost_raft_role{job="roost",instance="roost-2:7600",shard="4"}'
    values: '2x100'
  - series: 'roost_raft_role{job="roost",instance="roost-3:7600",shard="4"}'
    values: '2x100'
  - series: 'roost_raft_role{job="roost",instance="roost-4:7600",shard="4"}'
    values: '2x3 0x10 stale'
  - series: 'roost_replica_placed_replicas{job="roost",instance="roost-0:7600",shard="3"}'
    values: '3x100'
  - series: 'roost_replica_placed_replicas{job="roost",instance="roost-0:7600",shard="4"}'
    values: '3x100'
  - series: 'roost_replica_placed_replicas{job="roost",instance="roost-4:7600",shard="4"}'
    values: '3x3 0x10 stale'
  alert_rule_test:
  - eval_time: 10m
    alertname: RoostReplicaMissing
  - eval_time: 25m
    alertname: RoostReplicaMissing
    exp_alerts:
    - exp_labels: {job: roost, shard: "3", severity: warning}
      exp_annotations:
        summary: "Shard 3 has only 2 live replicas."
        description: "The shard is under-replicated. Another failure may cause it to lose quorum."
        runbook_url: "docs/operate/runbook.md#roostreplicamissing"
  - eval_time: 40m
    alertname: RoostReplicaMissing
# Node 0 falls behind at 2 min and has caught up at 15 min.
- interval: 1m
  input_series:
  - series: 'roost_raft_lag_entries{job="roost",instance="roost-0:7600",shard="3"}'
    values: '0x2 5000x12 0x20'
  - series: 'roost_raft_lag_entries{job="roost",instance="roost-1:7600",shard="3"}'
    values: '20x60'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostReplicaLagging
  - eval_time: 12m
    alertname: RoostReplicaLagging
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, shard: "3", severity: warning}
      exp_annotations:
        summary: "Shard 3 on node roost-0:7600 is 5000 entries behind."
        description: "The node's disk or network is too slow, or it is catching up after an outage."
        runbook_url: "docs/operate/runbook.md#roostreplicalagging"
  - eval_time: 20m
    alertname: RoostReplicaLagging
# Two replica moves start at 2 min. One completes at 50 min.
- interval: 1m
  input_series:
  - series: 'roost_replica_moving_replicas{job="roost",instance="roost-0:7600"}'
    values: '0x2 2x70'
  - series: 'roost_replica_moves_total{job="roost",instance="roost-0:7600"}'
    values: '5x49 6x30'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostReplicaMovesStuck
  - eval_time: 45m
    alertname: RoostReplicaMovesStuck
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "2 replica moves are in progress, but none has completed in 30 minutes."
        description: "Adding, removing or replacing nodes cannot finish until these moves complete."
        runbook_url: "docs/operate/runbook.md#roostreplicamovesstuck"
  - eval_time: 55m
    alertname: RoostReplicaMovesStuck
# A replica on node 0 is corrupted at 2 min and replaced at 8 min.
- interval: 1m
  input_series:
  - series: 'roost_replica_corrupt_replicas{job="roost",instance="roost-0:7600"}'
    values: '0x2 1x5 0x20'
  - series: 'roost_replica_lost_replicas{job="roost",instance="roost-0:7600"}'
    values: '0x40'
  alert_rule_test:
  - eval_time: 2m
    alertname: RoostCorruptionDetected
  - eval_time: 5m
    alertname: RoostCorruptionDetected
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "Node roost-0:7600 has 1 corrupt or lost replicas."
        description: "The replicas are being rebuilt from the other nodes, which continue to serve clients. Do not stop any other node."
        runbook_url: "docs/operate/runbook.md#roostcorruptiondetected"
  - eval_time: 15m
    alertname: RoostCorruptionDetected
# Syncs on node 0 take 0.2 s to 0.5 s from 10 min to 40 min, and 1 ms to 2 ms otherwise.
- interval: 1m
  input_series:
  - series: 'roost_storage_sync_latency_seconds_bucket{job="roost",instance="roost-0:7600",le="0.002"}'
    values: '0+60x10 600x30 600+60x60'
  - series: 'roost_storage_sync_latency_seconds_bucket{job="roost",instance="roost-0:7600",le="0.2"}'
    values: '0+60x10 600x30 600+60x60'
  - series: 'roost_storage_sync_latency_seconds_bucket{job="roost",instance="roost-0:7600",le="0.5"}'
    values: '0+60x100'
  - series: 'roost_storage_sync_latency_seconds_bucket{job="roost",instance="roost-0:7600",le="+Inf"}'
    values: '0+60x100'
  alert_rule_test:
  - eval_time: 15m
    alertname: RoostHighDiskSyncLatency
  - eval_time: 35m
    alertname: RoostHighDiskSyncLatency
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Disk syncs on node roost-0:7600 are slow."
        description: "The p99 sync latency is 497ms. Messages are accepted only after they are synced."
        runbook_url: "docs/operate/runbook.md#roosthighdisksynclatency"
  - eval_time: 60m
    alertname: RoostHighDiskSyncLatency
# A sync stalls at 5 min.
- interval: 1m
  input_series:
  - series: 'roost_storage_sync_stalls_total{job="roost",instance="roost-0:7600"}'
    values: '0x4 1x60'
  alert_rule_test:
  - eval_time: 3m
    alertname: RoostDiskStalled
  - eval_time: 8m
    alertname: RoostDiskStalled
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The disk on node roost-0:7600 has stalled."
        description: "A sync took longer than three times raft.election_timeout_ms. The node does not serve its shards during a stall."
        runbook_url: "docs/operate/runbook.md#roostdiskstalled"
  - eval_time: 20m
    alertname: RoostDiskStalled
# Free space is 5% from 2 min to 10 min, and the reserve is 10%.
- interval: 1m
  input_series:
  - series: 'roost_storage_disk_free_ratio{job="roost",instance="roost-0:7600"}'
    values: '0.3x2 0.05x8 0.3x20'
  - series: 'roost_config_limit{job="roost",instance="roost-0:7600",setting="storage.disk_reserve_percent"}'
    values: '10x60'
  alert_rule_test:
  - eval_time: 2m
    alertname: RoostDiskSpaceLow
  - eval_time: 8m
    alertname: RoostDiskSpaceLow
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "Free disk space on node roost-0:7600 is below the reserve."
        description: "Only 5% is free. The node is rejecting new messages with DISK_LOW."
        runbook_url: "docs/operate/runbook.md#roostdiskspacelow"
  - eval_time: 15m
    alertname: RoostDiskSpaceLow
# A 100 GB disk fills at 8 GB per hour until space is freed at 9 h.
- interval: 5m
  input_series:
  - series: 'roost_storage_disk_free_ratio{job="roost",instance="roost-0:7600"}'
    values: '0.95-0.00667x107 0.95x30'
  - series: 'roost_storage_disk_free_bytes{job="roost",instance="roost-0:7600"}'
    values: '95000000000-667000000x107 95000000000x30'
  alert_rule_test:
  - eval_time: 6h
    alertname: RoostDiskFillingUp
  - eval_time: 8h
    alertname: RoostDiskFillingUp
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The disk on node roost-0:7600 will be full within a day."
        description: "This prediction is based on the last 6 hours of disk usage."
        runbook_url: "docs/operate/runbook.md#roostdiskfillingup"
  - eval_time: 10h
    alertname: RoostDiskFillingUp
# A consistency check finds a mismatch at 10 min.
- interval: 1m
  input_series:
  - series: 'roost_replica_consistency_checks_total{result="mismatch",job="roost",instance="roost-0:7600"}'
    values: '0x9 1x200'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostReplicasDiverged
  - eval_time: 90m
    alertname: RoostReplicasDiverged
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, result: mismatch, severity: critical}
      exp_annotations:
        summary: "A replica on node roost-0:7600 has diverged from another replica of the same shard."
        description: "The cause is a bug or silent corruption. The node's log identifies the shard."
        runbook_url: "docs/operate/runbook.md#roostreplicasdiverged"
  - eval_time: 150m
    alertname: RoostReplicasDiverged
# The backup starts out 25 hours old, and a new one is taken after 2 hours. One node is partitioned
# and does not see it.
- interval: 1m
  input_series:
  - series: 'roost_node_backup_age_seconds{job="roost",instance="roost-0:7600"}'
    values: '90000+60x119 0+60x60'
  - series: 'roost_node_backup_age_seconds{job="roost",instance="roost-1:7600"}'
    values: '90000+60x180'
  alert_rule_test:
  - eval_time: 30m
    alertname: RoostBackupStale
  - eval_time: 90m
    alertname: RoostBackupStale
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "The latest complete backup is more than 26 hours old."
        description: "A restore would lose all changes made since then."
        runbook_url: "docs/operate/runbook.md#roostbackupstale"
  - eval_time: 130m
    alertname: RoostBackupStale
# A repair takes 5 min. Another is stuck from 10 min, and its files are lost at 40 min.
- interval: 1m
  input_series:
  - series: 'roost_media_missing_files{job="roost",instance="roost-0:7600"}'
    values: '9x4 0x4 2x29 0x40'
  - series: 'roost_media_lost_files{job="roost",instance="roost-0:7600"}'
    values: '0x39 2x40'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostFilesUnderReplicated
  - eval_time: 30m
    alertname: RoostFilesUnderReplicated
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 has lacked some user files for 15 minutes."
        description: "These files have too few copies. Do not stop or replace another node."
        runbook_url: "docs/operate/runbook.md#roostfilesunderreplicated"
  - eval_time: 35m
    alertname: RoostFilesLost
  - eval_time: 45m
    alertname: RoostFilesLost
    exp_alerts:
    - exp_labels: {job: roost, severity: critical}
      exp_annotations:
        summary: "No node has a copy of some user files."
        description: "Their recipients cannot download them. Keep any disk that was recently removed."
        runbook_url: "docs/operate/runbook.md#roostfileslost"
  - eval_time: 75m
    alertname: RoostFilesLost
# A purge finishes at 20 min, and the next one never does.
- interval: 10m
  input_series:
  - series: 'roost_storage_purge_age_ratio{job="roost",instance="roost-0:7600"}'
    values: '0.17 0.34 0.01+0.17x6'
  alert_rule_test:
  - eval_time: 40m
    alertname: RoostPurgeOverdue
  - eval_time: 70m
    alertname: RoostPurgeOverdue
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 is late in purging deleted data."
        description: "Delivered messages may stay on its disk beyond storage.purge_deadline_ms."
        runbook_url: "docs/operate/runbook.md#roostpurgeoverdue"
# The bucket drops one request at 5 min, and is down from 30 min to 60 min.
- interval: 1m
  input_series:
  - series: 'roost_media_tiering_failures_total{job="roost",instance="roost-0:7600"}'
    values: '0x4 1x24 2+1x29 31x120'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostMediaBucketErrors
  - eval_time: 45m
    alertname: RoostMediaBucketErrors
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 cannot move user files to the S3 bucket."
        description: "Files remain on the nodes' disks, and some downloads may fail. Check the log for the bucket's responses."
        runbook_url: "docs/operate/runbook.md#roostmediabucketerrors"
  - eval_time: 100m
    alertname: RoostMediaBucketErrors
# A user mistypes a phone number at 5 min. The provider is down from 30 min to 60 min.
- interval: 1m
  input_series:
  - series: 'roost_sms_messages_total{job="roost",instance="roost-0:7600",result="sent"}'
    values: '0x29 0x30 0+6x60'
  - series: 'roost_sms_messages_total{job="roost",instance="roost-0:7600",result="retried"}'
    values: '0x29 0+3x30 90x60'
  - series: 'roost_sms_messages_total{job="roost",instance="roost-0:7600",result="given_up"}'
    values: '0x4 1x120'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostSmsFailing
  - eval_time: 50m
    alertname: RoostSmsFailing
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "PINs cannot be sent by SMS."
        description: "Most attempts are failing, so users cannot sign up. Check the log for the provider's responses."
        runbook_url: "docs/operate/runbook.md#roostsmsfailing"
  - eval_time: 80m
    alertname: RoostSmsFailing
# App uninstalls cause a steady rate of invalid tokens, which must not trigger the alert.
# A push service is down from 30 min to 60 min.
- interval: 1m
  input_series:
  - series: 'roost_push_notifications_total{job="roost",instance="roost-0:7600",result="sent"}'
    values: '0+6x29 174x30 174+6x60'
  - series: 'roost_push_notifications_total{job="roost",instance="roost-0:7600",result="retried"}'
    values: '0x29 0+3x30 90x60'
  - series: 'roost_push_notifications_total{job="roost",instance="roost-0:7600",result="invalid_token"}'
    values: '0+9x120'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostPushFailing
  - eval_time: 50m
    alertname: RoostPushFailing
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Push notifications are failing."
        description: "Most attempts are failing, so messages to idle phones are delayed. Check the log for the push services' responses."
        runbook_url: "docs/operate/runbook.md#roostpushfailing"
  - eval_time: 80m
    alertname: RoostPushFailing
# All nodes stop at 5 min, and return at 15 min. Only the scrapes show it. The link to the runbook
# follows the external label.
- interval: 1m
  external_labels: {roost_runbook: "https://docs.example/runbook"}
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x4 0x9 1x9}
  - {series: 'up{job="roost",instance="b"}', values: 1x4 0x9 1x9}
  - {series: 'up{job="roost",instance="c"}', values: 1x4 0x9 1x9}
  promql_expr_test:
  - eval_time: 4m
    expr: &firing count by (alertname, job) (ALERTS{alertstate="firing"})
  - eval_time: 7m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="roost"}', value: 1}
    - {labels: '{alertname="RoostNodeDown",job="roost"}', value: 3}
  - eval_time: 16m
    expr: *firing
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostClusterUnavailable
  - eval_time: 7m
    alertname: RoostClusterUnavailable
    exp_alerts:
    - exp_labels: {job: roost, severity: critical}
      exp_annotations:
        summary: "Cluster roost is unavailable."
        description: "Some or all users cannot send or receive messages."
        runbook_url: "https://docs.example/runbook#roostclusterunavailable"
# Two of three nodes stop at 5 min in one cluster, and one node in another.
- interval: 1m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x9}
  - {series: 'up{job="roost",instance="b"}', values: 1x4 0x4}
  - {series: 'up{job="roost",instance="c"}', values: 1x4 0x4}
  - {series: 'up{job="eu",instance="a"}', values: 1x9}
  - {series: 'up{job="eu",instance="b"}', values: 1x9}
  - {series: 'up{job="eu",instance="c"}', values: 1x4 0x4}
  - {series: 'roost_build_info{job="eu",instance="a",version="1"}', values: 1x9}
  promql_expr_test:
  - eval_time: 7m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="roost"}', value: 1}
    - {labels: '{alertname="RoostNodeDown",job="roost"}', value: 2}
    - {labels: '{alertname="RoostNodeDown",job="eu"}', value: 1}
# A cluster is recognized by its metrics, and stays down for longer than any range in the rules.
# Another one was down before Prometheus started.
- interval: 1m
  input_series:
  - {series: 'up{job="eu",instance="a"}', values: 1 0x1600}
  - {series: 'roost_node_ready{job="eu",instance="a"}', values: 1 stale}
  - {series: 'up{job="us",instance="a",roost_target="node"}', values: 0x1600}
  promql_expr_test:
  - eval_time: 26h
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="eu"}', value: 1}
    - {labels: '{alertname="RoostNodeDown",job="eu"}', value: 1}
    - {labels: '{alertname="RoostClusterUnavailable",job="us"}', value: 1}
    - {labels: '{alertname="RoostNodeDown",job="us"}', value: 1}
# Jobs with similar names fail, restart and disappear. So does a batch job that pushes its metrics
# under the name of the cluster.
- interval: 1m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x30}
  - {series: 'roost_canary_delay_seconds_count{job="roost",instance="a"}', values: 0+12x30}
  - {series: 'up{job="rooster",instance="a"}', values: 1x4 0x25}
  - {series: 'up{job="roost-postgres",instance="a"}', values: 1x4 stale}
  - {series: 'up{job="roost-haproxy",instance="a"}', values: 1x30}
  - {series: 'up{job="roost-pushgateway",instance="a"}', values: 0x30}
  - {series: 'process_start_time_seconds{job="roost-haproxy",instance="a"}', values: 0+60x30}
  - {series: 'process_start_time_seconds{job="roost",instance="batch"}', values: 0+60x30}
  promql_expr_test:
  - eval_time: 25m
    expr: *firing
# All three replicas of shard 1 stop at 5 min in a cluster of seven nodes, and one returns as the
# leader after two hours.
- interval: 1m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x130}
  - {series: 'up{job="roost",instance="b"}', values: 1x130}
  - {series: 'up{job="roost",instance="c"}', values: 1x130}
  - {series: 'up{job="roost",instance="d"}', values: 1x130}
  - {series: 'up{job="roost",instance="e"}', values: 1x4 0x119 1x5}
  - {series: 'up{job="roost",instance="f"}', values: 1x4 0x119 1x5}
  - {series: 'up{job="roost",instance="g"}', values: 1x4 0x119 1x5}
  - {series: 'roost_canary_delay_seconds_count{job="roost",instance="a"}', values: 0+12x130}
  - {series: 'roost_raft_role{job="roost",instance="a",shard="0"}', values: 4x130}
  - {series: 'roost_raft_role{job="roost",instance="e",shard="1"}', values: 4x4 stale _x118 4x5}
  promql_expr_test:
  - eval_time: 7m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="roost"}', value: 1}
    - {labels: '{alertname="RoostShardWithoutLeader",job="roost"}', value: 1}
    - {labels: '{alertname="RoostNodeDown",job="roost"}', value: 3}
  - eval_time: 2h
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="roost"}', value: 1}
    - {labels: '{alertname="RoostShardWithoutLeader",job="roost"}', value: 1}
    - {labels: '{alertname="RoostNodeDown",job="roost"}', value: 3}
  - eval_time: 127m
    expr: *firing
# Two of three targets leave service discovery at 5 min.
- interval: 1m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x9}
  - {series: 'up{job="roost",instance="b"}', values: 1x4 stale}
  - {series: 'up{job="roost",instance="c"}', values: 1x4 stale}
  - {series: 'roost_cluster_verdict{job="roost",instance="a"}', values: 1x4 3x4}
  - {series: 'roost_cluster_verdict{job="roost",instance="b"}', values: 1x4 stale}
  promql_expr_test:
  - eval_time: 7m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="roost"}', value: 1}
# A store is deleted at 2 min, and its node is restarted at 4 min.
- interval: 1m
  input_series:
  - {series: 'roost_cluster_problems{job="roost",instance="a",code="store_deleted"}', values: 0 0 1 1 0}
  alert_rule_test:
  - eval_time: 2m
    alertname: RoostStoreDeleted
    exp_alerts:
    - exp_labels: {job: roost, severity: critical}
      exp_annotations:
        summary: "Files of a running node's store have been deleted."
        description: >-
          The node loses its data when it exits, within minutes. The console and `roost status` name
          it. Do not stop another node.
        runbook_url: "docs/operate/runbook.md#rooststoredeleted"
  - eval_time: 4m
    alertname: RoostStoreDeleted
# Node a is isolated from 5 min to 20 min. It has no leader, and its canary stalls.
- interval: 1m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x25}
  - {series: 'up{job="roost",instance="b"}', values: 1x25}
  - {series: 'up{job="roost",instance="c"}', values: 1x25}
  - {series: 'roost_canary_delay_seconds_count{job="roost",instance="b"}', values: 0+12x25}
  - {series: 'roost_cluster_verdict{job="roost",instance="a"}', values: 1x4 3x14 1x5}
  - {series: 'roost_cluster_verdict{job="roost",instance="b"}', values: 1x4 2x14 1x5}
  - series: 'roost_cluster_problems{job="roost",instance="b",code="node_unreachable"}'
    values: 0x4 1x14 0x5
  - series: 'roost_cluster_problems{job="roost",instance="a",code="shard_without_leader"}'
    values: 0x4 1x14 0x5
  - {series: 'roost_node_ready{job="roost",instance="a"}', values: 1x4 0x14 1x5}
  - {series: 'roost_node_ready{job="roost",instance="b"}', values: 1x25}
  - {series: 'roost_raft_role{job="roost",instance="a",shard="0"}', values: 4x4 3x14 2x5}
  - {series: 'roost_raft_role{job="roost",instance="b",shard="0"}', values: 2x4 4x20}
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="a",shard="0"}'
    values: 0x4 60+60x14 0x5
  - {series: 'roost_canary_oldest_wait_seconds{job="roost",instance="b",shard="0"}', values: 0x25}
  promql_expr_test:
  - eval_time: 9m
    expr: *firing
  - eval_time: 16m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterDegraded",job="roost"}', value: 1}
    - {labels: '{alertname="RoostNodeNotReady",job="roost"}', value: 1}
  - eval_time: 21m
    expr: *firing
  alert_rule_test:
  - eval_time: 16m
    alertname: RoostClusterDegraded
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Cluster roost is degraded."
        description: "The console and `roost status` explain why. Problem: node_unreachable."
        runbook_url: "docs/operate/runbook.md#roostclusterdegraded"
# One node's canary stalls at 5 min, although the node is ready. A second node confirms it at 10
# min.
- interval: 1m
  input_series:
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="a",shard="0"}'
    values: 0x4 60+60x9
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="b",shard="0"}'
    values: 0x9 60+60x4
  - {series: 'roost_canary_oldest_wait_seconds{job="roost",instance="c",shard="0"}', values: 0x14}
  alert_rule_test:
  - eval_time: 7m
    alertname: RoostDeliveryStalled
    exp_alerts:
    - exp_labels: {job: roost, instance: a, severity: warning}
      exp_annotations:
        summary: "Message delivery is stalled on node a."
        description: "A canary message has been pending for 3m 0s."
        runbook_url: "docs/operate/runbook.md#roostdeliverystalled"
  - eval_time: 12m
    alertname: RoostDeliveryStalled
    exp_alerts:
    - exp_labels: {job: roost, shard: "0", severity: critical}
      exp_annotations:
        summary: "Message delivery is stalled in shard 0."
        description: "A canary message has been pending for 3m 0s."
        runbook_url: "docs/operate/runbook.md#roostdeliverystalled"
# Prometheus cannot reach two nodes from 5 min, including the leader, but the cluster is healthy.
- interval: 1m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x9}
  - {series: 'up{job="roost",instance="b"}', values: 1x4 0x4}
  - {series: 'up{job="roost",instance="c"}', values: 1x4 0x4}
  - {series: 'roost_cluster_verdict{job="roost",instance="a"}', values: 1x9}
  - {series: 'roost_raft_role{job="roost",instance="a",shard="0"}', values: 2x9}
  - {series: 'roost_raft_role{job="roost",instance="b",shard="0"}', values: 4x4 stale}
  - {series: 'roost_raft_role{job="roost",instance="b",shard="1"}', values: 4x4 stale}
  - {series: 'roost_replica_placed_replicas{job="roost",instance="a",shard="0"}', values: 3x9}
  promql_expr_test:
  - eval_time: 8m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostNodeDown",job="roost"}', value: 2}
# The meta shard loses its majority at 5 min, while all other shards keep theirs.
- interval: 1m
  input_series:
  - {series: 'roost_cluster_verdict{job="roost",instance="a"}', values: 1x4 2x4}
  - {series: 'roost_raft_role{job="roost",instance="a",shard="meta"}', values: 4x4 3x4}
  - {series: 'roost_replica_placed_replicas{job="roost",instance="a",shard="meta"}', values: 3x9}
  promql_expr_test:
  - eval_time: 7m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostShardWithoutLeader",job="roost"}', value: 1}
# Nodes are running, but none reports a verdict: without a leader of the meta shard in one cluster,
# and with one in another. In a third cluster, no node is ready.
- interval: 1m
  input_series:
  - {series: 'roost_cluster_verdict{job="roost",instance="a"}', values: 0x12}
  - {series: 'roost_cluster_verdict{job="eu",instance="a"}', values: 0x12}
  - {series: 'roost_raft_role{job="eu",instance="a",shard="meta"}', values: 4x12}
  - {series: 'roost_node_ready{job="us",instance="a"}', values: 0x12}
  promql_expr_test:
  - eval_time: 11m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterUnavailable",job="roost"}', value: 1}
    - {labels: '{alertname="RoostClusterDegraded",job="eu"}', value: 1}
    - {labels: '{alertname="RoostClusterUnavailable",job="us"}', value: 1}
    - {labels: '{alertname="RoostNodeNotReady",job="us"}', value: 1}
# A rolling restart degrades the cluster for 8 min. From 15 min, it alternates between degraded and
# unavailable.
- interval: 1m
  input_series:
  - series: 'roost_cluster_verdict{job="roost",instance="a"}'
    values: 1 2x7 1x5 2 3 2 3 2 3 2 3 2 3 2 3
  promql_expr_test:
  - eval_time: 8m
    expr: *firing
  - eval_time: 26m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostClusterDegraded",job="roost"}', value: 1}
# One cluster restarts after 20 h, during which Prometheus is down for 2 h, and completes its first
# backup after 27 h. Another one has backups. A third was running before Prometheus started, and its
# nodes are waiting for each other after 1 h.
- interval: 4m
  input_series:
  - {series: 'up{job="roost",instance="a"}', values: 1x299 _x29 1x90}
  - {series: 'roost_node_backup_age_seconds{job="roost",instance="a"}', values: _x405 0+240x15}
  - {series: 'up{job="eu",instance="a"}', values: 1x420}
  - {series: 'roost_node_ready{job="eu",instance="a"}', values: 1x420}
  - {series: 'roost_node_backup_age_seconds{job="eu",instance="a"}', values: 60x420}
  - {series: 'up{job="us",instance="a"}', values: 1x420}
  - {series: 'roost_node_ready{job="us",instance="a"}', values: 1x14 0x405}
  - {series: 'process_start_time_seconds{job="us",instance="a"}', values: -100000x420}
  alert_rule_test:
  - eval_time: 30m
    alertname: RoostBackupMissing
    exp_alerts:
    - exp_labels: {job: us, severity: warning}
      exp_annotations:
        summary: "Cluster us has never completed a backup."
        description: "It has been running for more than 26 hours, and could not be restored."
        runbook_url: "docs/operate/runbook.md#roostbackupmissing"
  - eval_time: 25h50m
    alertname: RoostBackupMissing
  - eval_time: 26h10m
    alertname: RoostBackupMissing
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Cluster roost has never completed a backup."
        description: "It has been running for more than 26 hours, and could not be restored."
        runbook_url: "docs/operate/runbook.md#roostbackupmissing"
  - eval_time: 27h10m
    alertname: RoostBackupMissing
# One webhook fails from 10 min to 40 min, while others succeed. In another cluster, a call fails
# every 10 min. A third cluster reports the problem itself.
- interval: 1m
  input_series:
  - {series: 'roost_webhook_calls_total{job="roost",instance="a",result="done"}', values: 0+600x60}
  - series: 'roost_webhook_calls_total{job="roost",instance="a",result="retried"}'
    values: 0x9 1+1x29 30x20
  - series: 'roost_webhook_calls_total{job="eu",instance="a",result="retried"}'
    values: 0x9 1x9 2x9 3x9 4x20
  - series: 'roost_cluster_problems{job="us",instance="a",code="webhook_failing"}'
    values: 0x29 1x30
  promql_expr_test:
  - eval_time: 20m
    expr: *firing
  - eval_time: 30m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostWebhooksFailing",job="roost"}', value: 1}
  - eval_time: 50m
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostWebhooksFailing",job="us"}', value: 1}
  alert_rule_test:
  - eval_time: 30m
    alertname: RoostWebhooksFailing
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Calls to a webhook keep failing."
        description: "Messages to its service account are delayed. Check the log for the account and the webhook's responses."
        runbook_url: "docs/operate/runbook.md#roostwebhooksfailing"
# From 1 h, a fifth of the users' messages expire, which is the new normal a day later. Elsewhere,
# users have merely left: a few messages expire in a small cluster, 1% in a large one, and a whole
# queue at once in a third.
- interval: 4m
  input_series:
  - {series: 'roost_shard_expired_entries_total{job="roost",instance="a"}', values: 0x14 8+8x420}
  - series: 'roost_session_accept_latency_seconds_count{job="roost",instance="a"}'
    values: 0+2440x435
  - {series: 'roost_canary_delay_seconds_count{job="roost",instance="a"}', values: 0+2400x435}
  - {series: 'roost_shard_expired_entries_total{job="small",instance="a"}', values: 0+1x435}
  - series: 'roost_session_accept_latency_seconds_count{job="small",instance="a"}'
    values: 0+2x435
  - series: 'roost_shard_oldest_entry_age_seconds{job="small",instance="a",shard="0"}'
    values: 2590000x435
  - {series: 'roost_shard_expired_entries_total{job="large",instance="a"}', values: 0+40x435}
  - series: 'roost_session_accept_latency_seconds_count{job="large",instance="a"}'
    values: 0+4000x435
  - {series: 'roost_shard_expired_entries_total{job="burst",instance="a"}', values: 0x14 5000x420}
  promql_expr_test:
  - eval_time: 2h
    expr: *firing
  - eval_time: 4h
    expr: *firing
    exp_samples:
    - {labels: '{alertname="RoostMessagesExpiringSoon",job="roost"}', value: 1}
  - eval_time: 27h
    expr: *firing
  alert_rule_test:
  - eval_time: 4h
    alertname: RoostMessagesExpiringSoon
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Unusually many messages are expiring undelivered."
        description: "120 messages expired in the last hour. More will follow unless their recipients connect."
        runbook_url: "docs/operate/runbook.md#roostmessagesexpiringsoon"
