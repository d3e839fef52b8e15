# Alerting and recording rules for Roost. Scrape each cluster as one job; the `job` label
# distinguishes clusters. docs/operate/runbook.md has a section for each alert.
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
  # Number of replicas per shard on reachable nodes.
  - record: shard:roost_live_replicas:count
    expr: count by (job, shard) (roost_raft_role > 0)

- name: roost-guarantees
  rules:
  - alert: RoostMessageLost
    expr: sum by (job) (increase(roost_canary_lost_messages_total[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: An accepted message was lost.
      description: >-
        {{ $value | humanize }} accepted canary messages were skipped in the last hour. User
        messages may also have been lost.
      runbook: docs/operate/runbook.md#roostmessagelost
  - alert: RoostCanaryInactive
    expr: >-
      count by (job) (up{job=~".*roost.*"} == 1)
      unless on (job) sum by (job) (increase(roost_canary_delay_seconds_count[10m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: No canary messages are being delivered.
      description: >-
        Without the canary, message loss goes undetected: RoostMessageLost and RoostDeliveryStalled
        cannot fire.
      runbook: docs/operate/runbook.md#roostcanaryinactive
  - alert: RoostDeliveryStalled
    expr: max by (job, shard) (roost_canary_oldest_wait_seconds) > 30
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Message delivery is stalled in shard {{ $labels.shard }}.
      description: A canary message has been pending for {{ $value | humanizeDuration }}.
      runbook: docs/operate/runbook.md#roostdeliverystalled
  - alert: RoostShardWithoutLeader
    expr: max by (job, shard) (roost_raft_role) < 4
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Shard {{ $labels.shard }} has no leader.
      description: Its users cannot send or receive messages. It has probably lost quorum.
      runbook: docs/operate/runbook.md#roostshardwithoutleader
  - alert: RoostMessagesExpiringSoon
    expr: max by (job, shard) (roost_shard_oldest_entry_age_seconds) > 25 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Messages in shard {{ $labels.shard }} are about to expire.
      description: >-
        The oldest message has been queued for {{ $value | humanizeDuration }}. By default, messages
        expire after 30 days.
      runbook: docs/operate/runbook.md#roostmessagesexpiringsoon
  - alert: RoostShardTooLarge
    expr: max by (job) (roost_shard_accounts) > 500000
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The cluster has outgrown its shards.
      description: The largest shard has {{ $value | humanize }} accounts. Double the shards.
      runbook: docs/operate/runbook.md#roostshardtoolarge

- name: roost-nodes
  rules:
  - alert: RoostTargetsMissing
    expr: >-
      count by (job) (last_over_time(up{job=~".*roost.*"}[1d]))
      unless on (job) up{job=~".*roost.*"}
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Prometheus has no targets for job {{ $labels.job }}.
      description: >-
        The job had targets within the last day. No other alert can fire until they return.
      runbook: docs/operate/runbook.md#roosttargetsmissing
  - alert: RoostNodeDown
    expr: up{job=~".*roost.*"} == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} is down.
      description: >-
        Its shards are under-replicated. Another failure may make some of them unavailable.
      runbook: docs/operate/runbook.md#roostnodedown
  - alert: RoostNodeNotReady
    expr: roost_node_ready == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} is running but not ready.
      description: Check its /readyz endpoint for the reason.
      runbook: docs/operate/runbook.md#roostnodenotready
  - alert: RoostNodeCrashLooping
    expr: changes(process_start_time_seconds{job=~".*roost.*"}[1h]) > 3
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} has restarted {{ $value }} times in the last hour.
      description: Check the last log lines before each restart for the cause.
      runbook: docs/operate/runbook.md#roostnodecrashlooping
  - alert: RoostClockSkew
    expr: abs(roost_node_clock_offset_seconds) > 5
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The clock on node {{ $labels.instance }} is off by {{ $value | humanizeDuration }}.
      description: If the skew exceeds 30 s, the node gives up leadership.
      runbook: docs/operate/runbook.md#roostclockskew
  - alert: RoostCertificateExpiring
    expr: roost_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400 > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: >-
        The certificate on node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
      description: >-
        After that, clients cannot connect. Certificates are usually renewed 30 days before they
        expire.
      runbook: docs/operate/runbook.md#roostcertificateexpiring
  - alert: RoostCertificateExpiring
    expr: roost_node_certificate_expiry_timestamp_seconds - time() <= 0
    labels: {severity: critical}
    annotations:
      summary: The certificate on node {{ $labels.instance }} has expired.
      description: Clients cannot connect to the node.
      runbook: docs/operate/runbook.md#roostcertificateexpiring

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
      description: The shard is under-replicated. Another failure may cause it to lose quorum.
      runbook: docs/operate/runbook.md#roostreplicamissing
  - alert: RoostReplicaLagging
    expr: roost_raft_lag_entries > 1000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: >-
        Shard {{ $labels.shard }} on node {{ $labels.instance }} is {{ $value }} entries behind.
      description: The node's disk or network is too slow, or it is catching up after an outage.
      runbook: docs/operate/runbook.md#roostreplicalagging
  - alert: RoostReplicaMovesStuck
    expr: >-
      max by (job) (roost_replica_moving_replicas) > 0
      unless on (job) sum by (job) (increase(roost_replica_moves_total[30m])) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} replica moves are in progress, but none has completed in 30 minutes."
      description: Adding, removing or replacing nodes cannot finish until these moves complete.
      runbook: docs/operate/runbook.md#roostreplicamovesstuck
  - alert: RoostCorruptionDetected
    expr: roost_replica_corrupt_replicas + roost_replica_lost_replicas > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Node {{ $labels.instance }} has {{ $value }} corrupt or lost replicas.
      description: >-
        The replicas are being rebuilt from the other nodes, which continue to serve clients. Do not
        stop any other node.
      runbook: docs/operate/runbook.md#roostcorruptiondetected
  - alert: RoostReplicasDiverged
    # The window exceeds raft.consistency_check_interval_ms, so a persistent mismatch keeps the
    # alert firing.
    expr: increase(roost_replica_consistency_checks_total{result="mismatch"}[2h]) > 0
    labels: {severity: critical}
    annotations:
      summary: >-
        A replica on node {{ $labels.instance }} has diverged from another replica of the same
        shard.
      description: The cause is a bug or silent corruption. The node's log identifies the shard.
      runbook: docs/operate/runbook.md#roostreplicasdiverged
  - alert: RoostBackupStale
    expr: min by (job) (roost_node_backup_age_seconds) > 26 * 3600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The latest complete backup is more than 26 hours old.
      description: A restore would lose all changes made since then.
      runbook: docs/operate/runbook.md#roostbackupstale

- name: roost-disks
  rules:
  - alert: RoostHighDiskSyncLatency
    expr: instance:roost_sync_latency_seconds:p99_5m > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Disk syncs on node {{ $labels.instance }} are slow.
      description: >-
        The p99 sync latency is {{ $value | humanizeDuration }}. Messages are accepted only after
        they are synced.
      runbook: docs/operate/runbook.md#roosthighdisksynclatency
  - alert: RoostDiskStalled
    expr: increase(roost_storage_sync_stalls_total[10m]) > 0
    labels: {severity: warning}
    annotations:
      summary: The disk on node {{ $labels.instance }} has stalled.
      description: >-
        A sync took longer than three times raft.election_timeout_ms. Other nodes have taken over
        leadership.
      runbook: docs/operate/runbook.md#roostdiskstalled
  - alert: RoostDiskSpaceLow
    expr: >-
      100 * roost_storage_disk_free_ratio
      < on (job, instance) group_left () roost_config_limit{setting="storage.disk_reserve_percent"}
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Free disk space on node {{ $labels.instance }} is below the reserve.
      description: >-
        Only {{ $value | humanize }}% is free. The node is rejecting new messages with DISK_LOW.
      runbook: docs/operate/runbook.md#roostdiskspacelow
  - alert: RoostDiskFillingUp
    # Requires 6 hours of history; otherwise, installing software on a new host would look like a
    # trend.
    expr: >-
      roost_storage_disk_free_ratio < 0.5 and roost_storage_disk_free_bytes offset 6h
      and predict_linear(roost_storage_disk_free_bytes[6h], 86400) < 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The disk on node {{ $labels.instance }} will be full within a day.
      description: This prediction is based on the last 6 hours of disk usage.
      runbook: docs/operate/runbook.md#roostdiskfillingup
  - alert: RoostPurgeOverdue
    expr: roost_storage_purge_age_ratio > 0.8
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} is late in purging deleted data.
      description: Delivered messages may stay on its disk beyond storage.purge_deadline_ms.
      runbook: docs/operate/runbook.md#roostpurgeoverdue

- name: roost-accounts
  rules:
  - alert: RoostFilesUnderReplicated
    expr: roost_media_missing_files > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} has lacked some user files for 15 minutes.
      description: These files have too few copies. Do not stop or replace another node.
      runbook: docs/operate/runbook.md#roostfilesunderreplicated
  - alert: RoostFilesLost
    # Lost files are counted until they expire, so only an increase fires the alert.
    expr: >-
      max by (job) (roost_media_lost_files
      > max_over_time(roost_media_lost_files[1h] offset 30m))
    labels: {severity: critical}
    annotations:
      summary: No node has a copy of some user files.
      description: Their recipients cannot download them. Keep any disk that was recently removed.
      runbook: docs/operate/runbook.md#roostfileslost
  - alert: RoostMediaBucketErrors
    # A leader retries a minute after a failure. If the bucket hangs, an attempt takes about 3
    # minutes to fail.
    expr: increase(roost_media_tiering_failures_total[30m]) > 5
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} cannot move user files to the S3 bucket.
      description: >-
        Files remain on the nodes' disks, and some downloads may fail. Check the log for the
        bucket's responses.
      runbook: docs/operate/runbook.md#roostmediabucketerrors
  - alert: RoostSmsFailing
    expr: >-
      sum by (job) (rate(roost_sms_messages_total{result!="sent"}[5m]))
      > sum by (job) (rate(roost_sms_messages_total{result="sent"}[5m]))
    # A single PIN sent to an invalid phone number should not trigger the alert.
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: PINs cannot be sent by SMS.
      description: >-
        Most attempts are failing, so users cannot sign up. Check the log for the provider's
        responses.
      runbook: docs/operate/runbook.md#roostsmsfailing
  - alert: RoostPushFailing
    expr: >-
      sum by (job) (rate(roost_push_notifications_total{result="retried"}[5m]))
      > sum by (job) (rate(roost_push_notifications_total{result="sent"}[5m]))
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Push notifications are failing.
      description: >-
        Most attempts are failing, so messages to idle phones are delayed. Check the log for the
        push services' responses.
      runbook: docs/operate/runbook.md#roostpushfailing
