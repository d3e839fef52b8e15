//! All metrics, grouped by subsystem. The help text of a gauge or histogram states its limit, if it
//! has one.

use ::metrics::Unit;

use super::kind::{Counter, Definition, Gauge, Histogram};

/// Latency buckets: 0.5 ms to 10 s.
const LATENCY_SECONDS: &[f64] = &[
    0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
];
/// Delivery latency buckets: 1 ms to 30 days, because devices may stay offline for a long time.
const DELIVERY_SECONDS: &[f64] = &[
    0.001,
    0.002,
    0.005,
    0.01,
    0.02,
    0.05,
    0.1,
    0.5,
    1.0,
    5.0,
    60.0,
    600.0,
    3600.0,
    86_400.0,
    604_800.0,
    2_592_000.0,
];
/// Buckets for the sizes of batches and small sets.
const COUNT: &[f64] = &[
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0,
];
/// Buckets for counts of rows that are retained for days.
const ROW_COUNT: &[f64] = &[
    1.0,
    10.0,
    100.0,
    1_000.0,
    10_000.0,
    100_000.0,
    250_000.0,
    500_000.0,
    750_000.0,
    1_000_000.0,
    10_000_000.0,
    100_000_000.0,
];
/// Size buckets: 64 bytes to 64 MiB.
const BYTES: &[f64] = &[
    64.0,
    256.0,
    1024.0,
    4096.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
    4_194_304.0,
    16_777_216.0,
    33_554_432.0,
    50_331_648.0,
    67_108_864.0,
];

macro_rules! metrics {
    ($(
        $kind:ident $name:ident = $text:literal, $unit:ident
        $(, by $label:literal)? $(, in $buckets:ident)?;
        $help:literal
    )*) => {
        $(
            #[doc = $help]
            #[doc = concat!("\n\n`", $text, "`", $(", by ", $label)?)]
            pub static $name: $kind = $kind::new(Definition {
                name: $text,
                help: $help,
                unit: Unit::$unit,
                label: metrics!(@or $($label)?),
                buckets: metrics!(@buckets $($buckets)?),
            });
        )*
        /// All metrics, each with the name of its kind.
        pub static ALL: &[(&str, &Definition)] = &[$((stringify!($kind), &$name.definition)),*];
    };
    (@or $label:literal) => { Some($label) };
    (@or) => { None };
    (@buckets $buckets:ident) => { $buckets };
    (@buckets) => { &[] };
}

metrics! {
    // Client sessions.
    Histogram ACCEPT_LATENCY = "roost_session_accept_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Time from when a send arrives at its session until its acceptance is confirmed."
    Histogram DELIVERY_LATENCY = "roost_session_delivery_latency_seconds", Seconds,
        in DELIVERY_SECONDS;
        "Time from a message's acceptance until it is sent to a device, including any time that \
         the device was offline."
    Gauge SESSIONS = "roost_session_open_sessions", Count;
        "Open sessions on this node, bounded by session.sessions_max."
    Counter SESSIONS_ENDED = "roost_session_ended_sessions_total", Count, by "reason";
        "Closed sessions, by reason."
    Gauge IN_FLIGHT_SENDS = "roost_session_in_flight_sends", Count;
        "Sends awaiting a response across all sessions, bounded by 1024 per session."
    Counter LIMITED_SENDS = "roost_session_limited_sends_total", Count;
        "Sends temporarily rejected because the user reached session.messages_per_second or \
         session.bytes_per_second."
    Gauge WINDOW_ENTRIES = "roost_session_window_entries", Count;
        "Unacknowledged entries sent to clients, bounded by 1024 per session."
    Gauge WINDOW_BYTES = "roost_session_window_bytes", Bytes;
        "Unacknowledged bytes sent to clients, bounded by 4 MiB per session."
    Gauge BORROWED_BYTES = "roost_session_borrowed_bytes", Bytes;
        "Memory that sessions have borrowed for entries in flight, bounded by 3/8 of \
         session.in_flight_bytes_max."
    Gauge SENDING_BYTES = "roost_session_sending_bytes", Bytes;
        "Memory for messages that await a response. Above 1/8 of session.in_flight_bytes_max, \
         the node stops reading from the sessions that hold it."
    Gauge WAITING_SESSIONS = "roost_session_waiting_sessions", Count;
        "Sessions that are waiting for memory for their next entry, bounded by \
         session.sessions_max."
    Gauge OUTGOING_FRAMES = "roost_session_outgoing_frames", Count;
        "Outgoing frames that clients have not read yet, bounded by 4096 per session."
    Gauge PENDING_ACKS = "roost_session_pending_acks", Count;
        "Acks and read marks waiting to be proposed, bounded by 256 per session."
    Counter REJECTED_SENDS = "roost_session_rejected_sends_total", Count, by "code";
        "Rejected sends, by code, including retryable rejections."

    // Account API.
    Counter LIMITED_CALLS = "roost_accounts_limited_calls_total", Count, by "calls";
        "Calls rejected by a per-address or per-user rate limit, by budget: sign_ups, \
         pin_requests, pins, links, failed_logins, requests, changes, profiles, lookups, \
         reports, api_calls."

    // Shards, reported by their leaders.
    Gauge ACCOUNTS = "roost_shard_accounts", Count, by "shard";
        "Accounts in a shard. Above 500,000, add shards with roost shard double."
    Gauge QUEUE_ENTRIES = "roost_shard_queue_entries", Count, by "shard";
        "Entries in all queues of a shard, bounded by queue.entries_max per queue."
    Gauge QUEUE_BYTES = "roost_shard_queue_bytes", Bytes, by "shard";
        "Bytes in all queues of a shard, bounded by queue.bytes_max per queue."
    Gauge HISTORY_BYTES = "roost_shard_history_bytes", Bytes, by "shard";
        "Bytes of messages retained for queue.history_ms, bounded by queue.bytes_max per user."
    Gauge RECEIPT_BYTES = "roost_shard_receipt_bytes", Bytes, by "shard";
        "Bytes of receipts queued for devices in a shard, bounded by 16 MiB per user."
    Counter DROPPED_RECEIPTS = "roost_shard_dropped_receipts_total", Count;
        "Receipts dropped because a user's receipts exceeded 16 MiB or were older than \
         queue.ttl_max_ms. Devices that had not acknowledged them are notified. Includes webhook \
         events dropped because they filled their share of the service account's queue."
    Counter EVICTED_ENTRIES = "roost_shard_evicted_entries_total", Count;
        "Entries evicted from full queues after one of the user's devices had acknowledged them. \
         Devices that missed them are notified."
    Counter DROPPED_COPIES = "roost_shard_dropped_copies_total", Count;
        "Copies of sent messages dropped because the sender's own queue was full. The sender's \
         other devices do not receive them."
    Histogram RECIPIENT_ENTRIES = "roost_shard_recipient_entries", Count, in ROW_COUNT;
        "Entries in the recipient's queue, sampled on each send, bounded by queue.entries_max."
    Histogram RECIPIENT_BYTES = "roost_shard_recipient_bytes", Bytes, in BYTES;
        "Bytes in the recipient's queue, sampled on each send, bounded by queue.bytes_max."
    Histogram SENDER_IDS = "roost_shard_sender_ids", Count, in ROW_COUNT;
        "Dedup entries of a sender device, sampled on each send, bounded by queue.sender_ids_max."
    Histogram SENDER_PRODUCERS = "roost_shard_sender_producers", Count, in COUNT;
        "Producers tracked per sender device and recipient, sampled on each send, bounded by 64."
    Histogram READ_MARKS = "roost_shard_read_marks", Count, in ROW_COUNT;
        "Read marks per user, sampled when the user first reads a conversation, bounded by 100000."
    Histogram DEVICES = "roost_shard_user_devices", Count, in COUNT;
        "Devices per user, sampled when a device is added, bounded by 32."
    Gauge OLDEST_ENTRY_AGE = "roost_shard_oldest_entry_age_seconds", Seconds, by "shard";
        "Age of the oldest entry in a shard; 0 if there is none."
    Gauge TIME_AHEAD = "roost_shard_time_ahead_seconds", Seconds, by "shard";
        "Amount by which shard time, which drives message expiry, is ahead of the clocks of a \
         majority of the shard's nodes. Decreases by 0.5 s per second."
    Gauge OUTBOX_ROWS = "roost_shard_outbox_rows", Count, by "shard";
        "Outbox rows in a shard, bounded by 1000000 receipts and 100000 message copies per \
         destination."
    Gauge OUTBOX_COPY_BYTES = "roost_shard_outbox_copy_bytes", Bytes, by "shard";
        "Bytes of message copies waiting to be relayed to their senders' shards, bounded by 64 \
         MiB per destination."
    Gauge DAILY_SMS = "roost_sms_daily_messages", Count, by "shard";
        "SMS messages with PINs that the cluster requested on the most recent day (UTC) with any \
         requests, bounded by sms.per_day_max. Counted by the first shard, or by the second shard \
         while the first is without a leader."
    Counter EXPIRED_ENTRIES = "roost_shard_expired_entries_total", Count;
        "Entries that expired before any device received them. Their senders are notified."
    Counter RECEIPTS = "roost_shard_receipts_total", Count, by "status";
        "Receipts written for senders, by status."

    // Replicas: proposals and delivery.
    Gauge PENDING_PROPOSALS = "roost_replica_pending_proposals", Count, by "shard";
        "Commands waiting to be proposed, bounded by 4096."
    Gauge PENDING_BYTES = "roost_replica_pending_bytes", Bytes, by "shard";
        "Bytes of commands waiting to be proposed, bounded by 16 MiB."
    Histogram BATCH_COMMANDS = "roost_replica_batch_commands", Count, in COUNT;
        "Number of commands per proposal."
    Histogram BATCH_BYTES = "roost_replica_batch_bytes", Bytes, in BYTES;
        "Size of each proposal in bytes."
    Histogram PROPOSE_LATENCY = "roost_replica_propose_latency_seconds", Seconds,
        in LATENCY_SECONDS;
        "Time from proposing a batch until the leader has applied it."
    Counter UNKNOWN_PROPOSALS = "roost_replica_unknown_proposals_total", Count;
        "Proposals with an unknown outcome. Their callers retry them."
    Gauge PENDING_READS = "roost_replica_pending_reads", Count, by "shard";
        "Reads waiting for a quorum to confirm leadership, bounded by 16384 per shard."
    Gauge ATTACHMENTS = "roost_replica_attachments", Count, by "shard";
        "Device attachments at a shard leader. Together with watches, bounded by the larger of \
         session.sessions_max and 100000."
    Gauge WATCHES = "roost_replica_watches", Count, by "shard";
        "Watches at a shard leader, including send-only sessions."
    Gauge OUTBOX_SIGNALS = "roost_replica_outbox_signals", Count;
        "Pending notifications about outbox rows, bounded by twice the number of shards that \
         this node leads times the total number of shards."
    Gauge CORRUPT_REPLICAS = "roost_replica_corrupt_replicas", Count;
        "Replicas on this node that stopped because of data corruption and await replacement. If \
         nonzero, check the disk."
    Gauge LOST_REPLICAS = "roost_replica_lost_replicas", Count;
        "Replicas on this node that were lost with its store and await replacement. If nonzero, \
         the node is rebuilding."
    Counter MOVES = "roost_replica_moves_total", Count;
        "Replicas moved to another node or replaced on the same node, counted by the shard leader."
    Gauge PLACED_REPLICAS = "roost_replica_placed_replicas", Count, by "shard";
        "Expected number of replicas of a shard, as seen by the nodes that host them."
    Gauge MOVING_REPLICAS = "roost_replica_moving_replicas", Count;
        "Replicas being moved or replaced across the cluster, as seen by this node."
    Counter CONSISTENCY_CHECKS = "roost_replica_consistency_checks_total", Count, by "result";
        "Consistency checks of this node's replicas, by result: match, mismatch (must never \
         happen), or incomplete (a replica was down or too slow)."
    Counter INVARIANT_FAILURES = "roost_replica_invariant_failures_total", Count;
        "Transactions in which the state machine wrote a row that breaks an invariant. Must never \
         happen; the log names the rule."
    Counter RESTARTS = "roost_replica_restarts_total", Count;
        "Replicas on this node that were restarted because their Raft task died."
    Counter RESIGNATIONS = "roost_replica_resignations_total", Count, by "reason";
        "Leaders on this node that gave up their shard, by reason: stalled (its entries did not \
         commit, and the other replicas were faster) or cut_off (only heartbeats reached them)."

    // Raft.
    Gauge RAFT_ROLE = "roost_raft_role", Count, by "shard";
        "This node's role in a shard: 0 none or failed, 1 learner, 2 follower, 3 candidate or \
         leader without a majority, 4 leader."
    Gauge RAFT_TERM = "roost_raft_current_term", Count, by "shard";
        "Latest Raft term of the shard known to this node."
    Gauge LOG_BYTES = "roost_raft_log_bytes", Bytes, by "shard";
        "Size of the Raft log of this node's replica. The total across replicas is bounded by \
         raft.log_bytes_max."
    Gauge LOG_CACHE_BYTES = "roost_raft_log_cache_bytes", Bytes;
        "Size of the log entry cache shared by all replicas on this node, bounded by one sixth \
         of storage.memory_bytes."
    Gauge ROW_CACHE_BYTES = "roost_raft_row_cache_bytes", Bytes;
        "Size of the decoded row caches of all replicas on this node, bounded by 256 KiB per \
         replica for each of six row kinds."
    Gauge WRITE_BACK_BYTES = "roost_raft_write_back_bytes", Bytes;
        "Size of the applied changes that this node's replicas have not written to the store yet, \
         bounded by 2 MiB per replica and one sixth of storage.memory_bytes."
    Gauge PENDING_APPLY_BYTES = "roost_raft_pending_apply_bytes", Bytes;
        "Bytes of committed entries that this node's followers have deferred to apply in a \
         batch, bounded by 512 KiB per replica."
    Gauge PENDING_APPENDS = "roost_raft_pending_appends", Count, by "shard";
        "Append requests queued at this node's replica of a shard, bounded by 8."
    Counter SNAPSHOTS = "roost_raft_installed_snapshots_total", Count;
        "Snapshots installed by this node's replicas because the entries that they needed had \
         been purged from the leader's log."
    Counter REJECTED_SNAPSHOTS = "roost_raft_rejected_snapshots_total", Count;
        "Corrupt snapshots received by this node's replicas. They are discarded and resent."
    Counter EXPIRED_SNAPSHOTS = "roost_raft_expired_snapshots_total", Count;
        "Snapshots that this node aborted after one sixth of storage.purge_deadline_ms and \
         restarted at a higher rate. If this keeps rising, increase \
         raft.snapshot_bytes_per_second."
    Counter SENT_SNAPSHOT_BYTES = "roost_raft_sent_snapshot_bytes_total", Bytes;
        "Snapshot bytes sent by this node. Limited by raft.snapshot_bytes_per_second, except for \
         snapshots that timed out at that rate."
    Counter RECEIVED_SNAPSHOT_BYTES = "roost_raft_received_snapshot_bytes_total", Bytes;
        "Snapshot bytes received by this node's replicas. Increases while they catch up."
    Gauge SENDING_SNAPSHOTS = "roost_raft_sending_snapshots", Count;
        "Snapshots that this node is sending, bounded by 2."
    Gauge RECEIVING_SNAPSHOTS = "roost_raft_receiving_snapshots", Count;
        "Replicas on this node that are receiving a snapshot."
    Gauge RAFT_LAG = "roost_raft_lag_entries", Count, by "shard";
        "Log entries known to this replica that it has neither applied nor deferred for a \
         batched apply."

    // Storage.
    Histogram SYNC_LATENCY = "roost_storage_sync_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Duration of one fsync of the write-ahead log."
    Histogram SYNC_CALLBACKS = "roost_storage_sync_callbacks", Count, in COUNT;
        "Number of callers served by each fsync, which shows the effect of group commit."
    Gauge PENDING_SYNCS = "roost_storage_pending_syncs", Count;
        "Callers waiting for the next fsync. Bounded, because each replica has at most one \
         append and one vote pending."
    Counter SYNC_STALLS = "roost_storage_sync_stalls_total", Count;
        "Syncs that took longer than three times raft.election_timeout_ms and than four typical \
         syncs, causing the node to stop its heartbeats."
    Gauge MISSING_FILES = "roost_media_missing_files", Count;
        "User files whose copy is missing on this node. The node fetches them from its peers."
    Gauge LOST_FILES = "roost_media_lost_files", Count;
        "User files of this node's shards of which no node has a copy."
    Counter FILE_REPAIR_BYTES = "roost_media_repair_bytes_total", Bytes;
        "Bytes of missing user files that this node has fetched from its peers."
    Counter CORRUPT_FILES = "roost_media_corrupt_files_total", Count;
        "Copies of user files that were found to be corrupt. The node fetches them again."
    Counter TIERING_FAILURES = "roost_media_tiering_failures_total", Count;
        "Failed attempts to move files to media.bucket, or to delete them there. The files stay \
         where they are until an attempt succeeds."
    Gauge DISK_FREE_BYTES = "roost_storage_disk_free_bytes", Bytes;
        "Free bytes on the file system of the data directory."
    Gauge DISK_FREE_RATIO = "roost_storage_disk_free_ratio", Count;
        "Free fraction of the file system's bytes or inodes, whichever is smaller. Sends are \
         rejected below storage.disk_reserve_percent."
    Gauge RESERVED_BYTES = "roost_storage_reserved_bytes", Bytes;
        "Disk space that running splits, snapshots, recoveries and file repairs have reserved."
    Gauge WAITING_COPIES = "roost_storage_waiting_copies", Count;
        "Splits, snapshots, recoveries and file repairs that wait for disk space. The node's log \
         and roost status give the reason."
    Gauge BLOCK_CACHE_BYTES = "roost_storage_block_cache_bytes", Bytes;
        "Size of the block cache for table files, bounded by the part of storage.memory_bytes \
         that the log cache and the write buffer do not use."
    Gauge WRITE_BUFFER_BYTES = "roost_storage_write_buffer_bytes", Bytes;
        "Bytes of writes not yet flushed to a table file, bounded by seven twelfths of \
         storage.memory_bytes and by 128 MiB."
    Gauge WAL_BYTES = "roost_storage_wal_bytes", Bytes;
        "Total size of the write-ahead log files, bounded by 256 MiB."
    Gauge DELETED_RANGES = "roost_storage_deleted_ranges", Count;
        "Key ranges whose deleted rows may still be in files, excluding ranges currently being \
         purged, bounded by 32768."
    Histogram PURGE_LATENCY = "roost_storage_purge_latency_seconds", Seconds, in DELIVERY_SECONDS;
        "Duration of one purge of deleted rows from all files, including its wait for snapshots."
    Gauge PURGE_AGE_RATIO = "roost_storage_purge_age_ratio", Count;
        "Time since the last completed purge started, as a fraction of \
         storage.purge_deadline_ms. It normally stays below 0.5."
    Counter PURGED_RANGES = "roost_storage_purged_ranges_total", Count;
        "Key ranges whose deleted rows were purged from all files."
    Counter REWRITTEN_BYTES = "roost_storage_rewritten_bytes_total", Bytes;
        "Bytes of table files written while purges ran, including intermediate files."
    Gauge PENDING_PURGE_RANGES = "roost_storage_pending_purge_ranges", Count;
        "Key ranges whose deleted rows cannot be purged until a snapshot is released."

    // Router.
    Counter FORWARDS = "roost_router_forwards_total", Count, by "outcome";
        "Requests sent to a shard leader, including retries, by outcome."
    Gauge OUTBOX_RELAYS = "roost_router_outbox_relays", Count;
        "Tasks that relay outbox rows to other shards, bounded by twice the number of shards \
         that this node leads times the total number of shards."
    Counter OUTBOX_RETRIES = "roost_router_outbox_retries_total", Count;
        "Failed attempts to relay outbox rows to their destination. They are retried."
    Counter DROPPED_OUTBOX_ROWS = "roost_router_dropped_outbox_rows_total", Count;
        "Outbox rows dropped because the user or the sending device no longer exists."

    // Peer links.
    Gauge LINKS = "roost_peer_connected_links", Count, by "lane";
        "Open streams from this node to all nodes, including itself. At most one per node and lane."
    Counter REDIALS = "roost_peer_redials_total", Count, by "lane";
        "Attempts to open a stream to another node, including the initial attempt."
    Gauge OPEN_CALLS = "roost_peer_open_calls", Count, by "lane";
        "Outgoing calls awaiting a response, bounded by 8192 per peer."
    Gauge SERVED_CALLS = "roost_peer_served_calls", Count, by "lane";
        "Incoming calls that this node is handling, bounded by 8192 per peer."
    Gauge PENDING_GRANTS = "roost_peer_pending_grants", Count;
        "Grants and detaches waiting to be sent, bounded by one per push or attachment that they \
         respond to."
    Counter FAILED_CALLS = "roost_peer_failed_calls_total", Count, by "reason";
        "Calls that did not receive a response, by reason: unreachable, timed_out, overloaded, \
         too_large, failed."
    Counter LATE_REPLIES = "roost_peer_late_replies_total", Count;
        "Responses dropped because the call's deadline had passed."
    Histogram FRAME_MESSAGES = "roost_peer_frame_messages", Count, in COUNT;
        "Messages per frame, which shows the effect of batching."
    Histogram FRAME_BYTES = "roost_peer_frame_bytes", Bytes, in BYTES;
        "Size of each frame sent between nodes, in bytes."

    // SMS.
    Counter SMS_ATTEMPTS = "roost_sms_messages_total", Count, by "result";
        "Attempts to send a PIN by SMS, by result: sent, retried (will be retried), given_up."
    Histogram SMS_DELAY = "roost_sms_delay_seconds", Seconds, in DELIVERY_SECONDS;
        "Time from a PIN request until the provider has accepted the SMS."
    Gauge IN_FLIGHT_SMS = "roost_sms_in_flight_messages", Count;
        "SMS messages that this node is currently sending to the provider, bounded by 32."

    // Service account webhooks.
    Counter WEBHOOK_CALLS = "roost_webhook_calls_total", Count, by "result";
        "Calls to service account webhooks, by result: done, retried (will be retried)."
    Counter REJECTED_REPLIES = "roost_webhook_rejected_replies_total", Count;
        "Webhook replies that were not sent because they were malformed, were a reply to another \
         reply, or were rejected."
    Gauge OPEN_WEBHOOK_CALLS = "roost_webhook_open_calls", Count, by "attempt";
        "Webhook calls in flight on this node, by attempt: first, repeated. Each is bounded by 32."

    // The before-send hook.
    Counter BEFORE_SEND_MESSAGES = "roost_hook_messages_total", Count, by "result";
        "Messages submitted to the before-send hook, by result: allowed, rejected, and after a \
         failed call passed (accepted unchecked) or delayed (the sender will resend it)."
    Histogram BEFORE_SEND_LATENCY = "roost_hook_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Time that a batch of messages waits for the before-send hook. Each call is bounded by \
         before_send.timeout_ms."
    Gauge OPEN_BEFORE_SEND_CALLS = "roost_hook_open_calls", Count;
        "Calls to the before-send hook in flight on this node. Bounded by 512."

    // Push notifications.
    Counter PUSH_NOTIFICATIONS = "roost_push_notifications_total", Count, by "result";
        "Push notifications, by result: sent, retried (will be retried), invalid_token \
         (notifications to the device are stopped)."
    Histogram PUSH_DELAY = "roost_push_delay_seconds", Seconds, in DELIVERY_SECONDS;
        "Time from scheduling a push notification until the push service has accepted it."
    Gauge IN_FLIGHT_PUSH_NOTIFICATIONS = "roost_push_in_flight_notifications", Count, by "service";
        "Push notifications in flight on this node, bounded by 32 per push service."

    // Canary: test messages sent through each shard.
    Histogram CANARY_DELAY = "roost_canary_delay_seconds", Seconds, in LATENCY_SECONDS;
        "Time from sending a canary message until it arrives."
    Gauge CANARY_WAIT = "roost_canary_oldest_wait_seconds", Seconds, by "shard";
        "Age of the oldest canary message that has not arrived; 0 if there is none."
    Counter CANARY_LOST = "roost_canary_lost_messages_total", Count;
        "Accepted canary messages that did not arrive even though a later one did. If nonzero, \
         Roost has lost a message."

    // The cluster's health, reported by the nodes of the meta shard.
    Gauge VERDICT = "roost_cluster_verdict", Count;
        "The cluster's health as this node sees it: 1 healthy, 2 degraded, 3 unavailable, or 0 if \
         this node does not compute it. A node that is cut off sees less, so use the lowest \
         positive value."
    Gauge PROBLEMS = "roost_cluster_problems", Count, by "code";
        "Problems behind this node's verdict, by code. The runbook lists the codes."

    // Node-wide metrics.
    Gauge BUILD_INFO = "roost_build_info", Count, by "version";
        "Always 1. The label is the version of the node's binary."
    Gauge CERTIFICATE_EXPIRY = "roost_node_certificate_expiry_timestamp_seconds", Seconds;
        "Expiry time of the TLS certificate for client connections, in seconds since the Unix \
         epoch. Absent if the node does not have a certificate."
    Gauge BACKUP_AGE = "roost_node_backup_age_seconds", Seconds;
        "Age of the cluster's latest complete backup. Absent until the first backup completes."
    Gauge CLOCK_OFFSET = "roost_node_clock_offset_seconds", Seconds;
        "Offset of this node's wall clock from the clocks of the majority of nodes; positive if \
         this node is ahead."
    Gauge CONNECTIONS = "roost_node_open_connections", Count, by "port";
        "Open connections to this node, by port, bounded by roost_node_connections_limit."
    Gauge CONNECTIONS_LIMIT = "roost_node_connections_limit", Count, by "port";
        "Maximum number of connections per port, derived from the process's open file limit and \
         session.sessions_max."
    Counter CLOSED_CONNECTIONS = "roost_node_closed_connections_total", Count, by "reason";
        "Connections closed by the node, by reason: idle_timeout (no valid request in time), \
         evicted (unauthenticated, closed to free capacity), rejected (at capacity), memory (above \
         session.resident_bytes_max)."
    Gauge PENDING_LOG_LINES = "roost_node_pending_log_lines", Count;
        "Log lines waiting to be written to standard error, bounded by 8192."
    Counter DROPPED_LOG_LINES = "roost_node_dropped_log_lines_total", Count;
        "Log lines dropped because standard error was not read in time or could not be written."
    Gauge READY = "roost_node_ready", Count;
        "1 if the node is ready, otherwise 0."
    Gauge CONFIG_LIMIT = "roost_config_limit", Count, by "setting";
        "Value of a configurable limit, by setting. Divide the corresponding gauge by it to get \
         the utilization."
}
