# Each alert fires in its time, stays quiet before, and ends. Run by: promtool test rules roost.test.yaml
rule_files: [roost.yaml]
evaluation_interval: 15s
tests:
# A message is lost at 10 min; the alert ends an hour later.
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
        description: "1 accepted messages of the canary were overtaken by later ones in the last hour. Messages of people may be lost in the same way."
        runbook: "docs/RUNBOOK.md#roostmessagelost"
  - eval_time: 90m
    alertname: RoostMessageLost
# The canary of one cluster is off until 40 min, that of the other one is on.
- interval: 1m
  input_series:
  - series: 'up{job="roost",instance="roost-0:7600"}'
    values: '1x90'
  - series: 'up{job="roost",instance="roost-1:7600"}'
    values: '1x90'
  - series: 'up{job="roost-2",instance="roost-0:7600"}'
    values: '1x90'
  - series: 'roost_canary_delay_seconds_count{job="roost",instance="roost-0:7600"}'
    values: '_x40 0+12x50'
  - series: 'roost_canary_delay_seconds_count{job="roost-2",instance="roost-0:7600"}'
    values: '0+12x90'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostCanaryOff
  - eval_time: 30m
    alertname: RoostCanaryOff
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "No test message arrives."
        description: "Without the canary's messages nobody learns of lost ones: RoostMessageLost and RoostMessagesLate cannot fire."
        runbook: "docs/RUNBOOK.md#roostcanaryoff"
  - eval_time: 50m
    alertname: RoostCanaryOff
# Shard 3 passes no message from 1 min to 4 min; shard 4 always does.
- interval: 15s
  input_series:
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="roost-0:7600",shard="3"}'
    values: '0x4 15+15x12 0x20'
  - series: 'roost_canary_oldest_wait_seconds{job="roost",instance="roost-0:7600",shard="4"}'
    values: '0x40'
  alert_rule_test:
  - eval_time: 1m
    alertname: RoostMessagesLate
  - eval_time: 3m
    alertname: RoostMessagesLate
    exp_alerts:
    - exp_labels: {job: roost, shard: "3", severity: critical}
      exp_annotations:
        summary: "Messages do not pass through shard 3."
        description: "A message of the canary has waited for 2m 0s."
        runbook: "docs/RUNBOOK.md#roostmessageslate"
  - eval_time: 5m
    alertname: RoostMessagesLate
# The leader of shard 3 is node 0 until 1 min, and node 1 from 4 min on.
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
        description: "Its users can neither send nor receive. Most likely it has no majority of replicas."
        runbook: "docs/RUNBOOK.md#roostshardwithoutleader"
  - eval_time: 5m
    alertname: RoostShardWithoutLeader
# The oldest message is 25 days old at 3 h, and is delivered at 5 h.
- interval: 5m
  input_series:
  - series: 'roost_shard_oldest_entry_age_seconds{job="roost",instance="roost-0:7600",shard="3"}'
    values: '2150000+300x59 0x30'
  alert_rule_test:
  - eval_time: 2h
    alertname: RoostMessagesExpireSoon
  - eval_time: 4h30m
    alertname: RoostMessagesExpireSoon
    exp_alerts:
    - exp_labels: {job: roost, shard: "3", severity: warning}
      exp_annotations:
        summary: "Messages in shard 3 are about to expire."
        description: "The oldest message has waited for 25d 1h 43m 20s. By default messages live for 30 days."
        runbook: "docs/RUNBOOK.md#roostmessagesexpiresoon"
  - eval_time: 6h
    alertname: RoostMessagesExpireSoon
# All pods of one cluster disappear at 5 min, and are back at 30 min. Another cluster loses one of its pods.
- interval: 1m
  input_series:
  - series: 'up{job="roost",instance="roost-0:7600"}'
    values: '1x4 stale _x24 1x30'
  - series: 'up{job="roost",instance="roost-1:7600"}'
    values: '1x4 stale _x24 1x30'
  - series: 'up{job="roost-2",instance="roost-0:7600"}'
    values: '1x60'
  - series: 'up{job="roost-2",instance="roost-1:7600"}'
    values: '1x4 stale'
  alert_rule_test:
  - eval_time: 4m
    alertname: RoostNodesGone
  - eval_time: 20m
    alertname: RoostNodesGone
    exp_alerts:
    - exp_labels: {job: roost, severity: critical}
      exp_annotations:
        summary: "Prometheus finds no node of the job roost any more."
        description: "Within the last day there were nodes. While there is none, no other alert can fire."
        runbook: "docs/RUNBOOK.md#roostnodesgone"
  - eval_time: 35m
    alertname: RoostNodesGone
# Node 0 is away from 2 min to 7 min, node 1 for 30 s.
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
        summary: "Node roost-0:7600 does not answer."
        description: "Each shard with a replica there has one copy less. Another failure may stop some shards."
        runbook: "docs/RUNBOOK.md#roostnodedown"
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
        summary: "Node roost-0:7600 runs, but is not ready."
        description: "Its /readyz says what it waits for."
        runbook: "docs/RUNBOOK.md#roostnodenotready"
  - eval_time: 15m
    alertname: RoostNodeNotReady
# Node 0 restarts four times in 8 min, node 1 once.
- interval: 1m
  input_series:
  - series: 'process_start_time_seconds{job="roost",instance="roost-0:7600"}'
    values: '100x2 200x1 300x1 400x1 500x200'
  - series: 'process_start_time_seconds{job="roost",instance="roost-1:7600"}'
    values: '100x2 200x200'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostNodeRestarts
  - eval_time: 20m
    alertname: RoostNodeRestarts
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 has restarted 4 times within an hour."
        description: "The last lines of its log before each start say why."
        runbook: "docs/RUNBOOK.md#roostnoderestarts"
  - eval_time: 90m
    alertname: RoostNodeRestarts
# The clock of node 0 is 20 s behind from 2 min to 20 min.
- interval: 1m
  input_series:
  - series: 'roost_node_clock_offset_seconds{job="roost",instance="roost-0:7600"}'
    values: '0x2 -20x18 0x20'
  - series: 'roost_node_clock_offset_seconds{job="roost",instance="roost-1:7600"}'
    values: '0.01x60'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostClockWrong
  - eval_time: 15m
    alertname: RoostClockWrong
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The clock of node roost-0:7600 is wrong by 20s."
        description: "Beyond 30 s the node gives its leaderships away."
        runbook: "docs/RUNBOOK.md#roostclockwrong"
  - eval_time: 30m
    alertname: RoostClockWrong
# The certificate of node 0 expires after 14 days and 1 hour, that of node 1 after 60 days.
- interval: 4m
  input_series:
  - series: 'roost_node_certificate_expiry_timestamp_seconds{job="roost",instance="roost-0:7600"}'
    values: '1213200x60'
  - series: 'roost_node_certificate_expiry_timestamp_seconds{job="roost",instance="roost-1:7600"}'
    values: '5184000x60'
  alert_rule_test:
  - eval_time: 56m
    alertname: RoostCertificateExpires
  - eval_time: 3h
    alertname: RoostCertificateExpires
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The certificate of node roost-0:7600 expires in 13d 22h 0m 0s."
        description: "After that no client connects to the node. Certificates are usually renewed 30 days before their end."
        runbook: "docs/RUNBOOK.md#roostcertificateexpires"
# The certificate of node 0 expires after 2 hours.
- interval: 4m
  input_series:
  - series: 'roost_node_certificate_expiry_timestamp_seconds{job="roost",instance="roost-0:7600"}'
    values: '7200x60'
  alert_rule_test:
  - eval_time: 2h4m
    alertname: RoostCertificateExpires
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "The certificate of node roost-0:7600 has expired."
        description: "Clients cannot connect to the node."
        runbook: "docs/RUNBOOK.md#roostcertificateexpires"
# Node 1, which has a replica of shard 3, is away from 5 min to 30 min. Shard 4 had a fourth replica for a while, as it moved.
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
        description: "It should have more. The next failure may take its majority."
        runbook: "docs/RUNBOOK.md#roostreplicamissing"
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
    alertname: RoostReplicaBehind
  - eval_time: 12m
    alertname: RoostReplicaBehind
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, shard: "3", severity: warning}
      exp_annotations:
        summary: "Shard 3 on node roost-0:7600 is 5000 entries behind."
        description: "The disk or the network of that node is too slow, or it catches up after an absence."
        runbook: "docs/RUNBOOK.md#roostreplicabehind"
  - eval_time: 20m
    alertname: RoostReplicaBehind
# Two replicas are on their way from 2 min on. One arrives at 50 min.
- interval: 1m
  input_series:
  - series: 'roost_replica_moving_replicas{job="roost",instance="roost-0:7600"}'
    values: '0x2 2x70'
  - series: 'roost_replica_moves_total{job="roost",instance="roost-0:7600"}'
    values: '5x49 6x30'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostMovesStuck
  - eval_time: 45m
    alertname: RoostMovesStuck
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "2 replicas are on their way, and none has arrived for 30 minutes."
        description: "Nodes that join, leave or were lost wait for these replicas."
        runbook: "docs/RUNBOOK.md#roostmovesstuck"
  - eval_time: 55m
    alertname: RoostMovesStuck
# A replica of node 0 is damaged at 2 min and renewed at 8 min.
- interval: 1m
  input_series:
  - series: 'roost_replica_corrupt_replicas{job="roost",instance="roost-0:7600"}'
    values: '0x2 1x5 0x20'
  - series: 'roost_replica_lost_replicas{job="roost",instance="roost-0:7600"}'
    values: '0x40'
  alert_rule_test:
  - eval_time: 2m
    alertname: RoostDamageFound
  - eval_time: 5m
    alertname: RoostDamageFound
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "Node roost-0:7600 has 1 damaged or lost replicas."
        description: "The other nodes still serve. The replicas are renewed from them. Do not stop another node now."
        runbook: "docs/RUNBOOK.md#roostdamagefound"
  - eval_time: 15m
    alertname: RoostDamageFound
# All syncs of node 0 take between 0.2 s and 0.5 s from 10 min to 40 min, and 1 ms to 2 ms otherwise.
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
    alertname: RoostSyncsSlow
  - eval_time: 35m
    alertname: RoostSyncsSlow
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The disk of node roost-0:7600 syncs slowly."
        description: "One sync in a hundred takes longer than 497ms. Every accepted message waits for syncs."
        runbook: "docs/RUNBOOK.md#roostsyncsslow"
  - eval_time: 60m
    alertname: RoostSyncsSlow
# A sync hangs at 5 min.
- interval: 1m
  input_series:
  - series: 'roost_storage_sync_stalls_total{job="roost",instance="roost-0:7600"}'
    values: '0x4 1x60'
  alert_rule_test:
  - eval_time: 3m
    alertname: RoostDiskHangs
  - eval_time: 8m
    alertname: RoostDiskHangs
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The disk of node roost-0:7600 has hung."
        description: "A sync took longer than three times raft.election_timeout_ms. Other nodes have taken the leaderships over."
        runbook: "docs/RUNBOOK.md#roostdiskhangs"
  - eval_time: 20m
    alertname: RoostDiskHangs
# 5% are free from 2 min to 10 min, and the reserve is 10%.
- interval: 1m
  input_series:
  - series: 'roost_storage_disk_free_ratio{job="roost",instance="roost-0:7600"}'
    values: '0.3x2 0.05x8 0.3x20'
  - series: 'roost_config_limit{job="roost",instance="roost-0:7600",setting="storage.disk_reserve_percent"}'
    values: '10x60'
  alert_rule_test:
  - eval_time: 2m
    alertname: RoostDiskFull
  - eval_time: 8m
    alertname: RoostDiskFull
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "The disk of node roost-0:7600 is full up to its reserve."
        description: "Only 5% are free. The node rejects new messages with DISK_LOW."
        runbook: "docs/RUNBOOK.md#roostdiskfull"
  - eval_time: 15m
    alertname: RoostDiskFull
# The disk loses 8 GB an hour of its 100 GB until room is made at 9 h.
- interval: 5m
  input_series:
  - series: 'roost_storage_disk_free_ratio{job="roost",instance="roost-0:7600"}'
    values: '0.95-0.00667x107 0.95x30'
  - series: 'roost_storage_disk_free_bytes{job="roost",instance="roost-0:7600"}'
    values: '95000000000-667000000x107 95000000000x30'
  alert_rule_test:
  - eval_time: 6h
    alertname: RoostDiskFilling
  - eval_time: 8h
    alertname: RoostDiskFilling
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "The disk of node roost-0:7600 will be full within a day."
        description: "The free space has shrunk at that rate for 6 hours."
        runbook: "docs/RUNBOOK.md#roostdiskfilling"
  - eval_time: 10h
    alertname: RoostDiskFilling
# A comparison finds a difference at 10 min.
- interval: 1m
  input_series:
  - series: 'roost_replica_consistency_checks_total{result="mismatch",job="roost",instance="roost-0:7600"}'
    values: '0x9 1x200'
  alert_rule_test:
  - eval_time: 5m
    alertname: RoostReplicasDiffer
  - eval_time: 90m
    alertname: RoostReplicasDiffer
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: critical}
      exp_annotations:
        summary: "A replica on node roost-0:7600 has another state than a replica of the same shard."
        description: "This is a bug, or damage that no checksum has found. The node's log names the shard."
        runbook: "docs/RUNBOOK.md#roostreplicasdiffer"
  - eval_time: 150m
    alertname: RoostReplicasDiffer
# The backup is 25 hours old at first, and a new one is made after 2 hours. One node is cut off, and does not learn of it.
- interval: 1m
  input_series:
  - series: 'roost_node_backup_age_seconds{job="roost",instance="roost-0:7600"}'
    values: '90000+60x119 0+60x60'
  - series: 'roost_node_backup_age_seconds{job="roost",instance="roost-1:7600"}'
    values: '90000+60x180'
  alert_rule_test:
  - eval_time: 30m
    alertname: RoostBackupOld
  - eval_time: 90m
    alertname: RoostBackupOld
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "The newest complete backup is older than 26 hours."
        description: "A restoration would undo all that has happened since."
        runbook: "docs/RUNBOOK.md#roostbackupold"
  - eval_time: 130m
    alertname: RoostBackupOld
# The bucket drops one request at 5 min, and is gone from 30 min to 60 min.
- interval: 1m
  input_series:
  - series: 'roost_media_tiering_failures_total{job="roost",instance="roost-0:7600"}'
    values: '0x4 1x24 2+1x29 31x120'
  alert_rule_test:
  - eval_time: 20m
    alertname: RoostBucketFails
  - eval_time: 45m
    alertname: RoostBucketFails
    exp_alerts:
    - exp_labels: {job: roost, instance: roost-0:7600, severity: warning}
      exp_annotations:
        summary: "Node roost-0:7600 cannot move files of users to the S3 bucket."
        description: "They stay on the nodes' disks, and some may not be downloaded. The log has the bucket's answers."
        runbook: "docs/RUNBOOK.md#roostbucketfails"
  - eval_time: 100m
    alertname: RoostBucketFails
# A person mistypes a phone number at 5 min. The provider is dead from 30 min to 60 min.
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
    alertname: RoostSmsFail
  - eval_time: 50m
    alertname: RoostSmsFail
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Text messages with PINs are not sent."
        description: "Most attempts to send one fail, so sign-up does not work. The log has the provider's answers."
        runbook: "docs/RUNBOOK.md#roostsmsfail"
  - eval_time: 80m
    alertname: RoostSmsFail
# Apps are removed from phones all the time. A push service is dead from 30 min to 60 min.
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
    alertname: RoostPushFail
  - eval_time: 50m
    alertname: RoostPushFail
    exp_alerts:
    - exp_labels: {job: roost, severity: warning}
      exp_annotations:
        summary: "Push services do not wake devices."
        description: "Most wake-ups fail, so phones that sleep get their messages late. The log has the services' answers."
        runbook: "docs/RUNBOOK.md#roostpushfail"
  - eval_time: 80m
    alertname: RoostPushFail
