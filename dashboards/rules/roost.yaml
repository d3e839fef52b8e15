# Alerts and recorded series for a Roost cluster. Its nodes are scraped as one job; series of several clusters are told
# apart by `job`. docs/RUNBOOK.md has a section for each alert.
groups:
- name: roost-recorded
  rules:
  - record: job:roost_accepted_messages:rate1m
    expr: sum by (job) (rate(roost_session_accept_latency_seconds_count[1m]))
  - record: job:roost_delivered_entries:rate1m
    expr: sum by (job) (rate(roost_session_delivery_latency_seconds_count[1m]))
  - record: job:roost_accept_latency_seconds:p99_5m
    expr: histogram_quantile(0.99, sum by (job, le) (rate(roost_session_accept_latency_seconds_bucket[5m])))
  - record: instance:roost_sync_latency_seconds:p99_5m
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(roost_storage_sync_latency_seconds_bucket[5m])))
  # Replicas of each shard on nodes that answer.
  - record: shard:roost_live_replicas:count
    expr: count by (job, shard) (roost_raft_role > 0)

- name: roost-promises
  rules:
  - alert: RoostMessageLost
    expr: sum by (job) (increase(roost_canary_lost_messages_total[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: An accepted message was lost.
      description: >-
        {{ $value | humanize }} accepted messages of the canary were overtaken by later ones in the last hour. Messages of people
        may be lost in the same way.
      runbook: docs/RUNBOOK.md#roostmessagelost
  - alert: RoostCanaryOff
    expr: >-
      count by (job) (up{job=~".*roost.*"} == 1)
      unless on (job) sum by (job) (increase(roost_canary_delay_seconds_count[10m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: No test message arrives.
      description: >-
        Without the canary's messages nobody learns of lost ones: RoostMessageLost and RoostMessagesLate cannot fire.
      runbook: docs/RUNBOOK.md#roostcanaryoff
  - alert: RoostMessagesLate
    expr: max by (job, shard) (roost_canary_oldest_wait_seconds) > 30
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Messages do not pass through shard {{ $labels.shard }}.
      description: A message of the canary has waited for {{ $value | humanizeDuration }}.
      runbook: docs/RUNBOOK.md#roostmessageslate
  - alert: RoostShardWithoutLeader
    expr: max by (job, shard) (roost_raft_role) < 4
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Shard {{ $labels.shard }} has no leader.
      description: Its users can neither send nor receive. Most likely it has no majority of replicas.
      runbook: docs/RUNBOOK.md#roostshardwithoutleader
  - alert: RoostMessagesExpireSoon
    expr: max by (job, shard) (roost_shard_oldest_entry_age_seconds) > 25 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Messages in shard {{ $labels.shard }} are about to expire.
      description: The oldest message has waited for {{ $value | humanizeDuration }}. By default messages live for 30 days.
      runbook: docs/RUNBOOK.md#roostmessagesexpiresoon

- name: roost-nodes
  rules:
  - alert: RoostNodesGone
    expr: >-
      count by (job) (last_over_time(up{job=~".*roost.*"}[1d]))
      unless on (job) up{job=~".*roost.*"}
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Prometheus finds no node of the job {{ $labels.job }} any more.
      description: Within the last day there were nodes. While there is none, no other alert can fire.
      runbook: docs/RUNBOOK.md#roostnodesgone
  - alert: RoostNodeDown
    expr: up{job=~".*roost.*"} == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} does not answer.
      description: Each shard with a replica there has one copy less. Another failure may stop some shards.
      runbook: docs/RUNBOOK.md#roostnodedown
  - alert: RoostNodeNotReady
    expr: roost_node_ready == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} runs, but is not ready.
      description: Its /readyz says what it waits for.
      runbook: docs/RUNBOOK.md#roostnodenotready
  - alert: RoostNodeRestarts
    expr: changes(process_start_time_seconds{job=~".*roost.*"}[1h]) > 3
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} has restarted {{ $value }} times within an hour.
      description: The last lines of its log before each start say why.
      runbook: docs/RUNBOOK.md#roostnoderestarts
  - alert: RoostClockWrong
    expr: abs(roost_node_clock_offset_seconds) > 5
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The clock of node {{ $labels.instance }} is wrong by {{ $value | humanizeDuration }}.
      description: Beyond 30 s the node gives its leaderships away.
      runbook: docs/RUNBOOK.md#roostclockwrong
  - alert: RoostCertificateExpires
    expr: roost_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400 > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The certificate of node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
      description: After that no client connects to the node. Certificates are usually renewed 30 days before their end.
      runbook: docs/RUNBOOK.md#roostcertificateexpires
  - alert: RoostCertificateExpires
    expr: roost_node_certificate_expiry_timestamp_seconds - time() <= 0
    labels: {severity: critical}
    annotations:
      summary: The certificate of node {{ $labels.instance }} has expired.
      description: Clients cannot connect to the node.
      runbook: docs/RUNBOOK.md#roostcertificateexpires

- name: roost-replicas
  rules:
  - alert: RoostReplicaMissing
    expr: >-
      shard:roost_live_replicas:count
      < on (job, shard) max by (job, shard) (roost_replica_placed_replicas)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Shard {{ $labels.shard }} has only {{ $value }} live replicas.
      description: It should have more. The next failure may take its majority.
      runbook: docs/RUNBOOK.md#roostreplicamissing
  - alert: RoostReplicaBehind
    expr: roost_raft_lag_entries > 1000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Shard {{ $labels.shard }} on node {{ $labels.instance }} is {{ $value }} entries behind.
      description: The disk or the network of that node is too slow, or it catches up after an absence.
      runbook: docs/RUNBOOK.md#roostreplicabehind
  - alert: RoostMovesStuck
    expr: >-
      max by (job) (roost_replica_moving_replicas) > 0
      unless on (job) sum by (job) (increase(roost_replica_moves_total[30m])) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} replicas are on their way, and none has arrived for 30 minutes."
      description: Nodes that join, leave or were lost wait for these replicas.
      runbook: docs/RUNBOOK.md#roostmovesstuck
  - alert: RoostDamageFound
    expr: roost_replica_corrupt_replicas + roost_replica_lost_replicas > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Node {{ $labels.instance }} has {{ $value }} damaged or lost replicas.
      description: The other nodes still serve. The replicas are renewed from them. Do not stop another node now.
      runbook: docs/RUNBOOK.md#roostdamagefound
  - alert: RoostReplicasDiffer
    # Longer than raft.consistency_check_interval_ms, so that a difference which stays keeps the alert.
    expr: increase(roost_replica_consistency_checks_total{result="mismatch"}[2h]) > 0
    labels: {severity: critical}
    annotations:
      summary: A replica on node {{ $labels.instance }} has another state than a replica of the same shard.
      description: This is a bug, or damage that no checksum has found. The node's log names the shard.
      runbook: docs/RUNBOOK.md#roostreplicasdiffer
  - alert: RoostBackupOld
    expr: min by (job) (roost_node_backup_age_seconds) > 26 * 3600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The newest complete backup is older than 26 hours.
      description: A restoration would undo all that has happened since.
      runbook: docs/RUNBOOK.md#roostbackupold

- name: roost-disks
  rules:
  - alert: RoostSyncsSlow
    expr: instance:roost_sync_latency_seconds:p99_5m > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The disk of node {{ $labels.instance }} syncs slowly.
      description: One sync in a hundred takes longer than {{ $value | humanizeDuration }}. Every accepted message waits for syncs.
      runbook: docs/RUNBOOK.md#roostsyncsslow
  - alert: RoostDiskHangs
    expr: increase(roost_storage_sync_stalls_total[10m]) > 0
    labels: {severity: warning}
    annotations:
      summary: The disk of node {{ $labels.instance }} has hung.
      description: A sync took longer than three times raft.election_timeout_ms. Other nodes have taken the leaderships over.
      runbook: docs/RUNBOOK.md#roostdiskhangs
  - alert: RoostDiskFull
    expr: >-
      100 * roost_storage_disk_free_ratio
      < on (job, instance) group_left () roost_config_limit{setting="storage.disk_reserve_percent"}
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: The disk of node {{ $labels.instance }} is full up to its reserve.
      description: Only {{ $value | humanize }}% are free. The node rejects new messages with DISK_LOW.
      runbook: docs/RUNBOOK.md#roostdiskfull
  - alert: RoostDiskFilling
    # A shorter past says little: one installation on a new host looks like a trend.
    expr: >-
      roost_storage_disk_free_ratio < 0.5 and roost_storage_disk_free_bytes offset 6h
      and predict_linear(roost_storage_disk_free_bytes[6h], 86400) < 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The disk of node {{ $labels.instance }} will be full within a day.
      description: The free space has shrunk at that rate for 6 hours.
      runbook: docs/RUNBOOK.md#roostdiskfilling

- name: roost-accounts
  rules:
  - alert: RoostBucketFails
    # A leader tries again a minute after a failure. If the bucket hangs, a failure takes about 3 minutes.
    expr: increase(roost_media_tiering_failures_total[30m]) > 5
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} cannot move files of users to the S3 bucket.
      description: They stay on the nodes' disks, and some may not be downloaded. The log has the bucket's answers.
      runbook: docs/RUNBOOK.md#roostbucketfails
  - alert: RoostSmsFail
    expr: >-
      sum by (job) (rate(roost_sms_messages_total{result!="sent"}[5m]))
      > sum by (job) (rate(roost_sms_messages_total{result="sent"}[5m]))
    # A single PIN for a wrong phone number is no alarm.
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Text messages with PINs are not sent.
      description: Most attempts to send one fail, so sign-up does not work. The log has the provider's answers.
      runbook: docs/RUNBOOK.md#roostsmsfail
  - alert: RoostPushFail
    expr: >-
      sum by (job) (rate(roost_push_notifications_total{result="retried"}[5m]))
      > sum by (job) (rate(roost_push_notifications_total{result="sent"}[5m]))
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Push services do not wake devices.
      description: Most wake-ups fail, so phones that sleep get their messages late. The log has the services' answers.
      runbook: docs/RUNBOOK.md#roostpushfail
