//! Hints for the leader, collected while a batch is applied.

use roost_base::ids::{DeviceId, OutboxId, ShardId, UserId};
use roost_proto::storage::{ClusterState, LocalReplica};
use roost_proto::v1::{Code, Receipt};

/// Hints for the leader. Losing them is safe: required work is also recorded in rows, which a new
/// leader scans at startup.
#[derive(Debug, Default)]
pub struct Effects {
    /// Users whose attachments must be woken, because their queues have gained entries, or have
    /// lost entries that an attachment may not have read yet.
    pub woken_users: Vec<UserId>,
    /// New receipts, for attachments, watches and metrics.
    pub receipts: Vec<(UserId, Receipt)>,
    /// Outboxes with new rows.
    pub outbox: Vec<OutboxId>,
    /// Devices whose sessions must close, with the reason: the device was removed or replaced, or
    /// the account was suspended.
    pub closed_sessions: Vec<(UserId, DeviceId, Code)>,
    /// Users that have gone from one device to several, or from several to one. Their sessions
    /// reattach to pick up the change.
    pub reattach: Vec<UserId>,
    /// Devices that need a push notification if they are offline.
    pub push_candidates: Vec<(UserId, DeviceId)>,
    /// Devices that need a push notification for a new call unless they acknowledge it in time.
    pub called_devices: Vec<(UserId, DeviceId)>,
    /// Whether a new external job is due.
    pub has_external_job: bool,
    /// Number of receipts dropped because of the size limit or their age, possibly before a device
    /// received them.
    pub dropped_receipts: u64,
    /// Number of entries evicted from full queues, possibly before a device received them.
    pub evicted_entries: u64,
    /// Number of sent-message copies dropped because the sender's queue was full.
    pub dropped_copies: u64,
    /// Resource usage of each device that sent messages, for metrics.
    pub senders: Vec<SenderUsage>,
    /// Usage of per-user limits that may have increased, for metrics.
    pub users: Vec<UserUsage>,
    /// Users who still have rows that need to be deleted.
    pub trims: Vec<UserId>,
    /// Whether the state after this batch must be checked for consistency with the other replicas.
    /// Every replica acts on this.
    pub checks_consistency: bool,
    /// The owner and id of each upload that has completed, or that the bucket no longer has.
    /// Every replica acts on this.
    pub completed_files: Vec<(String, String)>,
    /// The child that the shard must split into before the next batch. Every replica acts on this.
    pub split: Option<ShardId>,
    /// The replica that the split has created on this node. Set by the caller that applies it.
    pub child_replica: Option<LocalReplica>,
    /// The new cluster state, if it changed. Only the meta shard sets this.
    pub cluster: Option<ClusterState>,
}

/// Resource usage after a sender device's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderUsage {
    /// Number of the device's dedup entries, across all recipients in this shard.
    pub dedup_entries: u64,
    /// Number of the device's producers for this command's recipient.
    pub producers: usize,
    /// Entries in the recipient's queue, bounded by `queue_entries_max`.
    pub queue_entries: u64,
    /// Bytes in the recipient's queue, bounded by `queue_bytes_max`.
    pub queue_bytes: u64,
}

/// Usage of one per-user limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserUsage {
    /// Conversations with a read mark, bounded by `READ_MARKS_MAX`.
    ReadMarks(u64),
    /// Devices, bounded by `devices_max`.
    Devices(usize),
}
