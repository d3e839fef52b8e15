//! Every metric, by subject. The help text of a gauge or histogram names its bound, if it has one.

use ::metrics::Unit;

use super::kind::{Counter, Definition, Gauge, Histogram};

/// Latencies: 0.5 ms to 10 s.
const LATENCY_SECONDS: &[f64] = &[
    0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
];
/// Delivery latencies: 1 ms to 30 days, because a device may be offline for long.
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
/// Sizes of batches and small sets.
const COUNT: &[f64] = &[
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0,
];
/// Numbers of rows that are kept for days.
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
/// Sizes: 64 bytes to 64 MiB.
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
    ($($kind:ident $name:ident = $text:literal, $unit:ident $(, by $label:literal)? $(, in $buckets:ident)?; $help:literal)*) => {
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
        /// Every metric, with the name of its kind.
        pub static ALL: &[(&str, &Definition)] = &[$((stringify!($kind), &$name.definition)),*];
    };
    (@or $label:literal) => { Some($label) };
    (@or) => { None };
    (@buckets $buckets:ident) => { $buckets };
    (@buckets) => { &[] };
}

metrics! {
    // Sessions: what clients see.
    Histogram ACCEPT_LATENCY = "roost_session_accept_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Time from a send's arrival at its session until it is answered as accepted."
    Histogram DELIVERY_LATENCY = "roost_session_delivery_latency_seconds", Seconds, in DELIVERY_SECONDS;
        "Time from the acceptance of a message until it is sent to a device; long for devices that were offline."
    Gauge SESSIONS = "roost_session_open_sessions", Count;
        "Sessions on this node, bounded by session.sessions_max."
    Counter SESSIONS_ENDED = "roost_session_ended_sessions_total", Count, by "reason";
        "Sessions that ended, by reason."
    Gauge IN_FLIGHT_SENDS = "roost_session_in_flight_sends", Count;
        "Sends of all sessions that wait for their answer, each session bounded by 1024."
    Counter LIMITED_SENDS = "roost_session_limited_sends_total", Count;
        "Sends that were rejected for a while because their user had reached session.messages_per_second or session.bytes_per_second."
    Gauge WINDOW_ENTRIES = "roost_session_window_entries", Count;
        "Entries sent to clients and not acknowledged, each session bounded by 1024."
    Gauge WINDOW_BYTES = "roost_session_window_bytes", Bytes;
        "Bytes sent to clients and not acknowledged, each session bounded by 4 MiB."
    Gauge OUTGOING_FRAMES = "roost_session_outgoing_frames", Count;
        "Frames of all sessions that wait for clients to read, each session bounded by 4096."
    Gauge PENDING_ACKS = "roost_session_pending_acks", Count;
        "Acknowledgements and read marks of all sessions that wait to be proposed, bounded by 256 per session."
    Counter REJECTED_SENDS = "roost_session_rejected_sends_total", Count, by "code";
        "Rejected sends, by code, including retryable rejections."

    // Accounts: calls of strangers.
    Counter LIMITED_CALLS = "roost_accounts_limited_calls_total", Count, by "calls";
        "Calls that were rejected because their network address or user had made too many, by budget: sign_ups, pin_requests, pins, links, failed_logins, requests, changes, profiles, lookups."

    // Shards: reported by their leaders.
    Gauge QUEUE_ENTRIES = "roost_shard_queue_entries", Count, by "shard";
        "Entries in all queues of a shard, each queue bounded by queue.entries_max."
    Gauge QUEUE_BYTES = "roost_shard_queue_bytes", Bytes, by "shard";
        "Bytes in all queues of a shard, each queue bounded by queue.bytes_max."
    Gauge RECEIPT_BYTES = "roost_shard_receipt_bytes", Bytes, by "shard";
        "Bytes of receipts that wait for devices in a shard, each user bounded by 16 MiB."
    Counter DROPPED_RECEIPTS = "roost_shard_dropped_receipts_total", Count;
        "Receipts dropped at 16 MiB per user or at queue.ttl_max_ms. Devices that had not acknowledged them are told."
    Counter EVICTED_ENTRIES = "roost_shard_evicted_entries_total", Count;
        "Entries removed from full queues after one device of the user had acknowledged them. Devices that lacked them are told."
    Counter DROPPED_COPIES = "roost_shard_dropped_copies_total", Count;
        "Copies of sent messages that found no room in their sender's own queue. The sender's other devices do not get them."
    Histogram RECIPIENT_ENTRIES = "roost_shard_recipient_entries", Count, in ROW_COUNT;
        "Entries in a user's queue, recorded at each send to the user, bounded by queue.entries_max."
    Histogram RECIPIENT_BYTES = "roost_shard_recipient_bytes", Bytes, in BYTES;
        "Bytes in a user's queue, recorded at each send to the user, bounded by queue.bytes_max."
    Histogram SENDER_IDS = "roost_shard_sender_ids", Count, in ROW_COUNT;
        "Message ids remembered for a sender device, recorded at each send, bounded by queue.sender_ids_max."
    Histogram SENDER_PRODUCERS = "roost_shard_sender_producers", Count, in COUNT;
        "Chains remembered for a sender device and recipient, recorded at each send, bounded by 64."
    Histogram READ_MARKS = "roost_shard_read_marks", Count, in ROW_COUNT;
        "Read marks of a user, recorded when the user reads in a new conversation, bounded by 100000."
    Histogram DEVICES = "roost_shard_user_devices", Count, in COUNT;
        "Devices of a user, recorded when one is added, bounded by 32."
    Gauge OLDEST_ENTRY_AGE = "roost_shard_oldest_entry_age_seconds", Seconds, by "shard";
        "Age of the oldest entry of a shard; 0 if there is none."
    Gauge TIME_AHEAD = "roost_shard_time_ahead_seconds", Seconds, by "shard";
        "How far shard time, which decides when messages expire, is ahead of the clocks of most of the shard's nodes. It falls by 0.5 s per second."
    Gauge OUTBOX_ROWS = "roost_shard_outbox_rows", Count, by "shard";
        "Outbox rows of a shard, each destination bounded by 1000000 receipts and 100000 copies of messages."
    Gauge OUTBOX_COPY_BYTES = "roost_shard_outbox_copy_bytes", Bytes, by "shard";
        "Bytes of copies of messages that wait in a shard for the shards of their senders, each destination bounded by 64 MiB."
    Gauge DAILY_SMS = "roost_sms_daily_messages", Count, by "shard";
        "Text messages with PINs that the cluster asked for on the last day (UTC) that had any, bounded by sms.per_day_max. The first shard counts them, or the second one while the first has no leader."
    Counter EXPIRED_ENTRIES = "roost_shard_expired_entries_total", Count;
        "Entries that expired before any device had them. Their senders are told."
    Counter RECEIPTS = "roost_shard_receipts_total", Count, by "status";
        "Receipts written for senders, by status."

    // Replicas: proposing and delivering.
    Gauge PENDING_PROPOSALS = "roost_replica_pending_proposals", Count, by "shard";
        "Commands that wait to be proposed, bounded by 4096."
    Gauge PENDING_BYTES = "roost_replica_pending_bytes", Bytes, by "shard";
        "Bytes of commands that wait to be proposed, bounded by 16 MiB."
    Histogram BATCH_COMMANDS = "roost_replica_batch_commands", Count, in COUNT;
        "Commands in one proposal."
    Histogram BATCH_BYTES = "roost_replica_batch_bytes", Bytes, in BYTES;
        "Bytes in one proposal."
    Histogram PROPOSE_LATENCY = "roost_replica_propose_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Time from the proposal of a batch until the leader has applied it."
    Counter UNKNOWN_PROPOSALS = "roost_replica_unknown_proposals_total", Count;
        "Proposals without a known result. Their callers send them again."
    Gauge PENDING_READS = "roost_replica_pending_reads", Count, by "shard";
        "Reads that wait until a quorum confirms the leader, bounded by 16384 per shard."
    Gauge ATTACHMENTS = "roost_replica_attachments", Count, by "shard";
        "Attachments of devices at a shard's leader. Together with watches bounded by session.sessions_max, or 100000 if that is more."
    Gauge WATCHES = "roost_replica_watches", Count, by "shard";
        "Watches at a shard's leader, including sessions that only send."
    Gauge OUTBOX_SIGNALS = "roost_replica_outbox_signals", Count;
        "Signals about outbox rows that wait to be handled, bounded by twice the number of shards led here times all shards."
    Gauge CORRUPT_REPLICAS = "roost_replica_corrupt_replicas", Count;
        "Replicas of this node that stopped because of damaged data and wait to be replaced. If not 0, check the disk."
    Gauge LOST_REPLICAS = "roost_replica_lost_replicas", Count;
        "Replicas of this node that were lost with its store and wait to be replaced. If not 0, the node is rebuilding."
    Counter MOVES = "roost_replica_moves_total", Count;
        "Replicas that moved to another node or were replaced on their own node, counted at the shard's leader."
    Gauge PLACED_REPLICAS = "roost_replica_placed_replicas", Count, by "shard";
        "Replicas that a shard should have, as the nodes of its replicas know it."
    Gauge MOVING_REPLICAS = "roost_replica_moving_replicas", Count;
        "Replicas that are moving to another node or are being replaced, in the whole cluster, as this node knows it."
    Counter CONSISTENCY_CHECKS = "roost_replica_consistency_checks_total", Count, by "result";
        "Consistency checks of this node's replicas, by result: match, mismatch (must never happen), or incomplete (a replica was down or too slow)."
    Counter RESTARTS = "roost_replica_restarts_total", Count;
        "Replicas of this node that were restarted because their Raft task had died."

    // Raft.
    Gauge RAFT_ROLE = "roost_raft_role", Count, by "shard";
        "This node's role in a shard: 0 none or failed, 1 learner, 2 follower, 3 candidate or leader without a majority, 4 leader."
    Gauge RAFT_TERM = "roost_raft_current_term", Count, by "shard";
        "The newest Raft term of the shard that this node knows."
    Gauge LOG_BYTES = "roost_raft_log_bytes", Bytes, by "shard";
        "Size of the Raft log of this node's replica. All replicas together are bounded by raft.log_bytes_max."
    Gauge LOG_CACHE_BYTES = "roost_raft_log_cache_bytes", Bytes;
        "Log entries cached in memory, all replicas of the node together, bounded by a sixth of storage.memory_bytes."
    Gauge ROW_CACHE_BYTES = "roost_raft_row_cache_bytes", Bytes;
        "Decoded rows cached in memory, all replicas of the node together, bounded by 256 KiB for each replica and each of six kinds of row."
    Gauge PENDING_APPLY_BYTES = "roost_raft_pending_apply_bytes", Bytes;
        "Committed entries that this node's followers have gathered to apply together, bounded by 512 KiB for each replica."
    Gauge PENDING_APPENDS = "roost_raft_pending_appends", Count, by "shard";
        "Append requests that wait at this node's replica of a shard, bounded by 8."
    Counter SNAPSHOTS = "roost_raft_installed_snapshots_total", Count;
        "Snapshots that replicas of this node installed, because the entries that they lacked were purged from the leader's log."
    Counter REJECTED_SNAPSHOTS = "roost_raft_rejected_snapshots_total", Count;
        "Snapshots that arrived damaged at replicas of this node. They are not used, and are sent again."
    Counter EXPIRED_SNAPSHOTS = "roost_raft_expired_snapshots_total", Count;
        "Snapshots that this node gave up after a sixth of storage.purge_deadline_ms and started again at a higher rate. If it keeps rising, raise raft.snapshot_bytes_per_second."
    Counter SENT_SNAPSHOT_BYTES = "roost_raft_sent_snapshot_bytes_total", Bytes;
        "Bytes of snapshots that this node sent, limited by raft.snapshot_bytes_per_second, except for snapshots that timed out at that rate."
    Counter RECEIVED_SNAPSHOT_BYTES = "roost_raft_received_snapshot_bytes_total", Bytes;
        "Bytes of snapshots that replicas of this node received. It grows while they catch up."
    Gauge SENDING_SNAPSHOTS = "roost_raft_sending_snapshots", Count;
        "Snapshots that this node is sending, bounded by 2."
    Gauge RECEIVING_SNAPSHOTS = "roost_raft_receiving_snapshots", Count;
        "Replicas of this node that are receiving a snapshot."
    Gauge RAFT_LAG = "roost_raft_lag_entries", Count, by "shard";
        "Log entries that this replica knows to exist and has neither applied nor gathered to apply."

    // Storage.
    Histogram SYNC_LATENCY = "roost_storage_sync_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Duration of one fsync of the write-ahead log."
    Histogram SYNC_CALLBACKS = "roost_storage_sync_callbacks", Count, in COUNT;
        "Callers answered by one fsync: the effect of group commit."
    Gauge PENDING_SYNCS = "roost_storage_pending_syncs", Count;
        "Callers that wait for the next fsync. Bounded, because each replica waits with at most one append and one vote."
    Counter SYNC_STALLS = "roost_storage_sync_stalls_total", Count;
        "Times that a sync took longer than three times raft.election_timeout_ms and the node stopped its heartbeats."
    Gauge MISSING_FILES = "roost_media_missing_files", Count;
        "Files of users of which this node lacks its copy. It fetches them from the others."
    Counter TIERING_FAILURES = "roost_media_tiering_failures_total", Count;
        "Times that media.bucket took no files. They stay on the nodes' disks until it does."
    Gauge DISK_FREE_BYTES = "roost_storage_disk_free_bytes", Bytes;
        "Free bytes on the file system of the data directory."
    Gauge DISK_FREE_RATIO = "roost_storage_disk_free_ratio", Count;
        "Free share of the file system's bytes or inodes, whichever is smaller. Sends are rejected below storage.disk_reserve_percent."
    Gauge BLOCK_CACHE_BYTES = "roost_storage_block_cache_bytes", Bytes;
        "Table-file blocks cached in memory, bounded by the rest of storage.memory_bytes."
    Gauge WRITE_BUFFER_BYTES = "roost_storage_write_buffer_bytes", Bytes;
        "Writes in memory that are not yet flushed to a table file, bounded by seven twelfths of storage.memory_bytes, and by 128 MiB."
    Gauge WAL_BYTES = "roost_storage_wal_bytes", Bytes;
        "Size of all files of the write-ahead log, bounded by 256 MiB."
    Gauge DELETED_RANGES = "roost_storage_deleted_ranges", Count;
        "Key ranges whose deleted rows may still be in files, without the ranges being reclaimed at the moment, bounded by 32768."
    Histogram PURGE_LATENCY = "roost_storage_purge_latency_seconds", Seconds, in LATENCY_SECONDS;
        "Duration of one removal of deleted rows from all files."
    Counter PURGED_RANGES = "roost_storage_purged_ranges_total", Count;
        "Key ranges whose deleted rows were removed from all files."
    Counter REWRITTEN_BYTES = "roost_storage_rewritten_bytes_total", Bytes;
        "Bytes of table files that were rewritten to remove deleted rows."
    Gauge PENDING_PURGE_RANGES = "roost_storage_pending_purge_ranges", Count;
        "Key ranges with deleted rows that cannot be removed until a snapshot ends."

    // Router.
    Counter FORWARDS = "roost_router_forwards_total", Count, by "outcome";
        "Requests sent to a shard's leader, by outcome. Each retry counts."
    Gauge OUTBOX_RELAYS = "roost_router_outbox_relays", Count;
        "Tasks that carry outbox rows to other shards, bounded by twice the number of shards led here times all shards."
    Counter OUTBOX_RETRIES = "roost_router_outbox_retries_total", Count;
        "Failed attempts to carry outbox rows to their destination. They are retried."
    Counter DROPPED_OUTBOX_ROWS = "roost_router_dropped_outbox_rows_total", Count;
        "Outbox rows that were dropped because the user or the sending device no longer exists."

    // Links between nodes.
    Gauge LINKS = "roost_peer_connected_links", Count, by "lane";
        "Open streams from this node to other nodes and itself: at most one per node in each lane."
    Counter REDIALS = "roost_peer_redials_total", Count, by "lane";
        "Attempts to open a stream to another node, including the first."
    Gauge OPEN_CALLS = "roost_peer_open_calls", Count, by "lane";
        "Calls of this node that wait for an answer, bounded by 8192 for each other node."
    Gauge SERVED_CALLS = "roost_peer_served_calls", Count, by "lane";
        "Calls of other nodes that this node is answering, bounded by 8192 for each other node."
    Gauge PENDING_GRANTS = "roost_peer_pending_grants", Count;
        "Grants and detaches that wait to be sent, bounded by one for each push and attachment that they answer."
    Counter FAILED_CALLS = "roost_peer_failed_calls_total", Count, by "reason";
        "Calls that got no answer, by reason: unreachable, timed_out, overloaded, too_large, failed."
    Counter LATE_REPLIES = "roost_peer_late_replies_total", Count;
        "Answers dropped because their call's deadline had passed."
    Histogram FRAME_MESSAGES = "roost_peer_frame_messages", Count, in COUNT;
        "Messages in one frame: the effect of batching."
    Histogram FRAME_BYTES = "roost_peer_frame_bytes", Bytes, in BYTES;
        "Bytes of one frame between two nodes."

    // Text messages to phones.
    Counter SMS_ATTEMPTS = "roost_sms_messages_total", Count, by "result";
        "Attempts to send a text message with a PIN, by result: sent, retried (will be tried again), given_up."
    Histogram SMS_DELAY = "roost_sms_delay_seconds", Seconds, in DELIVERY_SECONDS;
        "Time from the request for a PIN until the provider has taken its text message."
    Gauge IN_FLIGHT_SMS = "roost_sms_in_flight_messages", Count;
        "Text messages that this node is sending to the provider, bounded by 32."

    // Webhooks of services.
    Counter WEBHOOK_CALLS = "roost_webhook_calls_total", Count, by "result";
        "Calls of the webhooks of services, by result: done, retried (will be tried again)."
    Counter REJECTED_REPLIES = "roost_webhook_rejected_replies_total", Count;
        "Replies of webhooks that were not sent, because they were unreadable, answered a reply, or were rejected."
    Gauge OPEN_WEBHOOK_CALLS = "roost_webhook_open_calls", Count, by "attempt";
        "Webhooks that this node is calling, by attempt: first, repeated. Each is bounded by 32."

    // Wake-ups of devices.
    Counter PUSH_NOTIFICATIONS = "roost_push_notifications_total", Count, by "result";
        "Wake-ups by result: sent, retried (will be tried again), invalid_token (the device is not woken any more)."
    Histogram PUSH_DELAY = "roost_push_delay_seconds", Seconds, in DELIVERY_SECONDS;
        "Time from the plan to wake a device until its push service has taken the call."
    Gauge IN_FLIGHT_PUSH_NOTIFICATIONS = "roost_push_in_flight_notifications", Count, by "service";
        "Wake-ups that this node is sending, for each push service bounded by 32."

    // The canary: test messages through each shard.
    Histogram CANARY_DELAY = "roost_canary_delay_seconds", Seconds, in LATENCY_SECONDS;
        "Time from the sending of a canary's message until its arrival."
    Gauge CANARY_WAIT = "roost_canary_oldest_wait_seconds", Seconds, by "shard";
        "Age of the oldest message of the canary that has not arrived; 0 if there is none."
    Counter CANARY_LOST = "roost_canary_lost_messages_total", Count;
        "Accepted messages of the canary that did not arrive before a later one. If not 0, Roost has lost a message."

    // The node as a whole.
    Gauge CERTIFICATE_EXPIRY = "roost_node_certificate_expiry_timestamp_seconds", Seconds;
        "When the certificate for clients expires, in seconds since 1970. Missing if the node has none."
    Gauge BACKUP_AGE = "roost_node_backup_age_seconds", Seconds;
        "Age of the cluster's newest complete backup. Absent until there is one."
    Gauge CLOCK_OFFSET = "roost_node_clock_offset_seconds", Seconds;
        "This node's wall clock minus that of the majority."
    Gauge CONNECTIONS = "roost_node_open_connections", Count, by "port";
        "Open connections to this node, by port, bounded by roost_node_connections_limit."
    Gauge CONNECTIONS_LIMIT = "roost_node_connections_limit", Count, by "port";
        "Maximum number of connections of a port. It follows from the process's limit of open files and session.sessions_max."
    Counter CLOSED_CONNECTIONS = "roost_node_closed_connections_total", Count, by "reason";
        "Connections that the node closed, by reason: silent (no valid request in time), crowded_out (not logged in, closed to make room), rejected (no room)."
    Gauge PENDING_LOG_LINES = "roost_node_pending_log_lines", Count;
        "Log lines that wait for the reader of standard error, bounded by 8192."
    Counter DROPPED_LOG_LINES = "roost_node_dropped_log_lines_total", Count;
        "Log lines that were lost because standard error was not read in time, or could not be written."
    Gauge READY = "roost_node_ready", Count;
        "1 while the node is ready, else 0."
    Gauge CONFIG_LIMIT = "roost_config_limit", Count, by "setting";
        "A bound that is a setting, by its name. Divide the matching gauge by it to see how full it is."
}
