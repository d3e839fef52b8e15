# Alerting and recording rules for Roost. Scrape each cluster as one job; the `job` label
# distinguishes clusters. docs/operate/runbook.md has a section for each alert. Set the external
# label `roost_runbook` to the URL of your copy of that page.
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

# These rules must work while nodes are down, when their metrics are absent. They are in one group
# because they build on each other. The dashboards' health tiles use the recorded series too.
- name: roost-availability
  rules:
  # The jobs that scrape Roost. A job is recognized by its exact name, by a target label, or by its
  # metrics, and is then remembered for as long as it has targets.
  - record: job:roost_cluster:info
    expr: >-
      group by (job) (up) and on (job) (
        up{job="roost"} or up{roost_target="node"}
        or roost_build_info or roost_node_ready or roost_raft_role
        or last_over_time(job:roost_cluster:info[1d])
      )
  - record: instance:roost_node:up
    expr: up and on (job) job:roost_cluster:info
  # The verdict that the nodes report. The best one counts, because an isolated node reports that
  # the cluster is unavailable.
  - record: job:roost_cluster_verdict:min
    expr: min by (job) (roost_cluster_verdict > 0 unless on (job, instance) up == 0)
  # The problems according to the nodes with that verdict.
  - record: job:roost_cluster_problems:max
    expr: >-
      max by (job, code) (
        roost_cluster_problems
        and on (job, instance) (
          roost_cluster_verdict == on (job) group_left job:roost_cluster_verdict:min
        )
      )
  # Number of replicas per shard on reachable nodes.
  - record: shard:roost_live_replicas:count
    expr: count by (job, shard) (roost_raft_role > 0)
  # 1 if a shard has a leader, otherwise 0. A shard is remembered after its last replica has gone.
  # While the cluster reports that it is available, a replica that is not scraped may be the leader.
  # The exception is the meta shard of a degraded cluster, which serves users even without it.
  - record: shard:roost_has_leader:bool
    expr: >-
      group by (job, shard) (
        roost_raft_role == 4
        or shard:roost_live_replicas:count
          < on (job, shard) max by (job, shard) (roost_replica_placed_replicas)
          and on (job) job:roost_cluster_verdict:min < 3
          unless (
            shard:roost_live_replicas:count{shard="meta"}
            and on (job) job:roost_cluster_verdict:min == 2
          )
      )
      or 0 * group by (job, shard) (
        roost_raft_role
        or last_over_time(shard:roost_has_leader:bool[1h]) and on (job) up
          unless on (job) job:roost_cluster_verdict:min < 3
      )
  # 1 healthy, 2 degraded, 3 unavailable, 0 unknown. This is the reported verdict if there is one.
  # Otherwise it is inferred, and never healthy.
  - record: job:roost_cluster_verdict:effective
    expr: >-
      job:roost_cluster_verdict:min
      or 3 * group by (job) (
        avg by (job) (instance:roost_node:up) < 0.5
        or max by (job) (roost_node_ready) == 0
        or shard:roost_has_leader:bool == 0
        or roost_cluster_verdict unless on (job) roost_raft_role{shard="meta"} == 4
      )
      or 2 * group by (job) (roost_cluster_verdict or instance:roost_node:up == 0)
      or 0 * job:roost_cluster:info
  - alert: RoostClusterUnavailable
    expr: job:roost_cluster_verdict:effective == 3
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Cluster {{ $labels.job }} is unavailable.
      description: >-
        Some or all users cannot send or receive messages.
        {{- range printf "job:roost_cluster_problems:max{job=%q} > 0" $labels.job | query }}
        Problem: {{ .Labels.code }}.{{ end }}
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostclusterunavailable
  - alert: RoostClusterDegraded
    # Includes outages that are too short for RoostClusterUnavailable, so that they do not reset the
    # timer. A restart or a rolling upgrade degrades the cluster for a few minutes.
    expr: >-
      job:roost_cluster_verdict:effective >= 2
      unless on (job) ALERTS{alertname="RoostClusterUnavailable", alertstate="firing"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Cluster {{ $labels.job }} is degraded.
      description: >-
        The console and `roost status` explain why.
        {{- range printf "job:roost_cluster_problems:max{job=%q} > 0" $labels.job | query }}
        Problem: {{ .Labels.code }}.{{ end }}
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostclusterdegraded
  - alert: RoostShardWithoutLeader
    # If no node reports at all, RoostClusterUnavailable fires instead of one alert per shard.
    expr: shard:roost_has_leader:bool == 0 and on (job) roost_raft_role
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Shard {{ $labels.shard }} has no leader.
      description: Its users cannot send or receive messages. It has probably lost quorum.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostshardwithoutleader
  - alert: RoostTargetsMissing
    expr: last_over_time(job:roost_cluster:info[1d]) unless on (job) up
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Prometheus has no targets for job {{ $labels.job }}.
      description: >-
        The job had targets within the last day. No other alert can fire until they return.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roosttargetsmissing
  - alert: RoostNodeDown
    expr: instance:roost_node:up == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} is down.
      description: Its shards are under-replicated, or unavailable if other nodes have failed too.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostnodedown
  - alert: RoostReplicaMissing
    expr: >-
      shard:roost_live_replicas:count
      < on (job, shard) max by (job, shard) (roost_replica_placed_replicas)
      unless on (job, shard) shard:roost_has_leader:bool == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Shard {{ $labels.shard }} has only {{ $value }} live replicas.
      description: The shard is under-replicated. Another failure may cause it to lose quorum.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostreplicamissing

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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostmessagelost
  - alert: RoostCanaryInactive
    expr: >-
      count by (job) (instance:roost_node:up == 1)
      unless on (job) sum by (job) (increase(roost_canary_delay_seconds_count[10m])) > 0
      unless on (job) job:roost_cluster_verdict:effective == 3
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: No canary messages are being delivered.
      description: Without the canary, lost and late messages go undetected.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostcanaryinactive
  # Several nodes test each shard. Takes the second longest wait, so that one faulty node does not
  # count as a stalled shard.
  - record: shard:roost_canary_wait_seconds:confirmed
    expr: >-
      min by (job, shard) (topk by (job, shard) (
        2, roost_canary_oldest_wait_seconds unless on (job, instance) roost_node_ready == 0
      ))
  - alert: RoostDeliveryStalled
    expr: shard:roost_canary_wait_seconds:confirmed > 30
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Message delivery is stalled in shard {{ $labels.shard }}.
      description: A canary message has been pending for {{ $value | humanizeDuration }}.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostdeliverystalled
  - alert: RoostDeliveryStalled
    expr: >-
      max by (job, instance) (
        roost_canary_oldest_wait_seconds > 30
        unless on (job, shard) shard:roost_canary_wait_seconds:confirmed > 30
      )
      unless on (job, instance) roost_node_ready == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Message delivery is stalled on node {{ $labels.instance }}.
      description: A canary message has been pending for {{ $value | humanizeDuration }}.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostdeliverystalled
  - record: job:roost_expired_entries:increase1h
    expr: sum by (job) (increase(roost_shard_expired_entries_total[1h]))
  - alert: RoostMessagesExpiringSoon
    # Some messages always expire, because users leave. Fires only if they exceed a tenth of the
    # users' messages, which excludes the canary's, and twice the number of the day before.
    expr: >-
      job:roost_expired_entries:increase1h > 50
      unless job:roost_expired_entries:increase1h <= 0.1 * (
        sum by (job) (increase(roost_session_accept_latency_seconds_count[1h]))
        - (
          sum by (job) (increase(roost_canary_delay_seconds_count[1h]))
          or 0 * job:roost_expired_entries:increase1h
        )
      )
      unless job:roost_expired_entries:increase1h
        <= 2 * last_over_time(job:roost_expired_entries:increase1h[1h] offset 1d)
    for: 2h
    labels: {severity: warning}
    annotations:
      summary: Unusually many messages are expiring undelivered.
      description: >-
        {{ $value | humanize }} messages expired in the last hour. More will follow unless their
        recipients connect.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostmessagesexpiringsoon
  - alert: RoostShardTooLarge
    expr: max by (job) (roost_shard_accounts) > 500000
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The cluster has outgrown its shards.
      description: The largest shard has {{ $value | humanize }} accounts. Double the shards.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostshardtoolarge

- name: roost-nodes
  rules:
  - alert: RoostNodeNotReady
    expr: roost_node_ready == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} is running but not ready.
      description: Check its /readyz endpoint for the reason.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostnodenotready
  - alert: RoostNodeCrashLooping
    expr: >-
      changes(process_start_time_seconds[1h]) > 3
      and on (job, instance) last_over_time(instance:roost_node:up[10m])
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} has restarted {{ $value }} times in the last hour.
      description: Check the last log lines before each restart for the cause.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostnodecrashlooping
  - alert: RoostClockSkew
    expr: abs(roost_node_clock_offset_seconds) > 5
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The clock on node {{ $labels.instance }} is off by {{ $value | humanizeDuration }}.
      description: If the skew exceeds 30 s, the node gives up leadership.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostclockskew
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostcertificateexpiring
  - alert: RoostCertificateExpiring
    expr: roost_node_certificate_expiry_timestamp_seconds - time() <= 0
    labels: {severity: critical}
    annotations:
      summary: The certificate on node {{ $labels.instance }} has expired.
      description: Clients cannot connect to the node.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostcertificateexpiring

- name: roost-replicas
  rules:
  - alert: RoostReplicaLagging
    expr: roost_raft_lag_entries > 1000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: >-
        Shard {{ $labels.shard }} on node {{ $labels.instance }} is {{ $value }} entries behind.
      description: The node's disk or network is too slow, or it is catching up after an outage.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostreplicalagging
  - alert: RoostReplicaMovesStuck
    expr: >-
      max by (job) (roost_replica_moving_replicas) > 0
      unless on (job) sum by (job) (increase(roost_replica_moves_total[30m])) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} replica moves are in progress, but none has completed in 30 minutes."
      description: Adding, removing or replacing nodes cannot finish until these moves complete.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostreplicamovesstuck
  - alert: RoostCorruptionDetected
    expr: roost_replica_corrupt_replicas + roost_replica_lost_replicas > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Node {{ $labels.instance }} has {{ $value }} corrupt or lost replicas.
      description: >-
        The replicas are being rebuilt from the other nodes, which continue to serve clients. Do not
        stop any other node.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostcorruptiondetected
  - alert: RoostStoreDeleted
    expr: max by (job) (roost_cluster_problems{code="store_deleted"}) > 0
    labels: {severity: critical}
    annotations:
      summary: Files of a running node's store have been deleted.
      description: >-
        The node loses its data when it exits, within minutes. The console and `roost status` name
        it. Do not stop another node.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#rooststoredeleted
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostreplicasdiverged
  - alert: RoostBackupStale
    expr: min by (job) (roost_node_backup_age_seconds) > 26 * 3600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The latest complete backup is more than 26 hours old.
      description: A restore would lose all changes made since then.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostbackupstale
  - alert: RoostBackupMissing
    # The cluster's age comes from the history of its job, which outlasts restarts of the nodes and
    # of Prometheus, or from a node's uptime. Nodes that wait for their cluster know of no backup.
    expr: >-
      group by (job) (instance:roost_node:up == 1)
      and on (job) (
        last_over_time(job:roost_cluster:info[1d] offset 26h)
        or time() - process_start_time_seconds > 26 * 3600
          and on (job, instance) instance:roost_node:up
      )
      unless on (job) (roost_node_backup_age_seconds or max by (job) (roost_node_ready) == 0)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Cluster {{ $labels.job }} has never completed a backup.
      description: It has been running for more than 26 hours, and could not be restored.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostbackupmissing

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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roosthighdisksynclatency
  - alert: RoostDiskStalled
    expr: increase(roost_storage_sync_stalls_total[10m]) > 0
    labels: {severity: warning}
    annotations:
      summary: The disk on node {{ $labels.instance }} has stalled.
      description: >-
        A sync took longer than three times raft.election_timeout_ms. The node does not serve its
        shards during a stall.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostdiskstalled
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostdiskspacelow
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostdiskfillingup
  - alert: RoostPurgeOverdue
    expr: roost_storage_purge_age_ratio > 0.8
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} is late in purging deleted data.
      description: Delivered messages may stay on its disk beyond storage.purge_deadline_ms.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostpurgeoverdue

- name: roost-accounts
  rules:
  - alert: RoostFilesUnderReplicated
    expr: roost_media_missing_files > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Node {{ $labels.instance }} has lacked some user files for 15 minutes.
      description: These files have too few copies. Do not stop or replace another node.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostfilesunderreplicated
  - alert: RoostFilesLost
    # Lost files are counted until they expire, so only an increase fires the alert.
    expr: >-
      max by (job) (roost_media_lost_files
      > max_over_time(roost_media_lost_files[1h] offset 30m))
    labels: {severity: critical}
    annotations:
      summary: No node has a copy of some user files.
      description: Their recipients cannot download them. Keep any disk that was recently removed.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostfileslost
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostmediabucketerrors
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostsmsfailing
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
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostpushfailing
  - alert: RoostWebhooksFailing
    # A failing webhook is retried only about once a minute, so a ratio would hide it behind the
    # calls to other webhooks.
    expr: >-
      group by (job) (
        sum by (job) (increase(roost_webhook_calls_total{result="retried"}[5m])) >= 2
        or roost_cluster_problems{code="webhook_failing"} > 0
      )
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Calls to a webhook keep failing.
      description: >-
        Messages to its service account are delayed. Check the log for the account and the
        webhook's responses.
      runbook_url: >-
        {{ or $externalLabels.roost_runbook "docs/operate/runbook.md" }}#roostwebhooksfailing
