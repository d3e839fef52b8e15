//! Hints for the leader, collected while a batch is applied.

use roost_base::types::{DeviceId, ShardId, UserId};
use roost_proto::storage::ClusterState;
use roost_proto::v1::{Code, Receipt};

/// Hints for the leader. They may get lost: work that must be done is also recorded in rows, and a new leader starts by
/// scanning these rows.
#[derive(Debug, Default)]
pub struct Effects {
    /// Users whose queues have new entries, or have lost entries that an attachment may not have read yet.
    pub woken: Vec<UserId>,
    /// New receipts, for attachments, watches and metrics.
    pub receipts: Vec<(UserId, Receipt)>,
    /// Destination shards with new outbox rows.
    pub outbox: Vec<ShardId>,
    /// Devices whose sessions end, and why: the device was removed or replaced, or the account is suspended.
    pub closed_sessions: Vec<(UserId, DeviceId, Code)>,
    /// Users that now have several devices, or no longer have. Their sessions attach again, to learn that.
    pub reattach: Vec<UserId>,
    /// Devices that need a wake-up if they are away.
    pub push_candidates: Vec<(UserId, DeviceId)>,
    /// A new external job is due.
    pub has_external_job: bool,
    /// Number of receipts deleted because of their bound or their age, though a device may not have had them.
    pub dropped_receipts: u64,
    /// Number of entries evicted from full queues, though a device may not have had them.
    pub evicted_entries: u64,
    /// Number of copies of sent messages that found no room in the queue of their sender.
    pub dropped_copies: u64,
    /// Fill levels of the sender devices that sent something, for metrics.
    pub senders: Vec<SenderUsage>,
    /// Fill levels of per-user bounds, where they may have risen, for metrics.
    pub users: Vec<UserUsage>,
    /// Users with rows left to delete.
    pub trims: Vec<UserId>,
    /// The state after this batch is to be compared with that of the other replicas. Every replica acts on this.
    pub checks_consistency: bool,
    /// The new cluster state, if it changed. Only the meta shard sets this.
    pub cluster: Option<ClusterState>,
}

/// The fill levels that a sender device's command leaves behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderUsage {
    /// Remembered ids of the device, over all recipients in this shard.
    pub dedup_entries: u64,
    /// Chains to the recipient of this command.
    pub producers: usize,
    /// Entries in the recipient's queue, bounded by `queue_entries_max`.
    pub queue_entries: u64,
    /// Bytes in the recipient's queue, bounded by `queue_bytes_max`.
    pub queue_bytes: u64,
}

/// The fill level of one per-user bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserUsage {
    /// Conversations with a read mark, bounded by `READ_MARKS_MAX`.
    ReadMarks(u64),
    /// Devices, bounded by `devices_max`.
    Devices(usize),
}
