//! All key layouts, in one enum.
//!
//! Numbers are big-endian, so byte order equals numeric order. Strings are terminated by a NUL
//! byte, which is not allowed in identifiers. As a result, `a` sorts before `ab`, and a key is
//! never a prefix of another key of the same kind. The first byte after the replica id (and
//! generation) is the kind's ordinal, which is **frozen** and never reused. State is keyed by
//! replica id rather than by shard, because a replacement replica coexists with the corrupt replica
//! that it replaces. It is also keyed by generation, because a snapshot is installed alongside the
//! state that it replaces.

mod codec;
mod ranges;
#[cfg(test)]
mod tests;

use roost_base::ids::{DeviceId, OutboxId, ReplicaId, UserHash, UserRef};
use roost_proto::storage::AccessList;
use roost_proto::v1::Status;

pub use self::codec::KeyBytes;
pub use self::ranges::{
    access_list_of, all_entries, blocks_of, chat_states_of, contacts_of, dedup_entries_before,
    dedup_entries_of_day, dedup_entries_of_segment, dedup_usages, deleted_ranges, entries_of,
    entries_of_user, expiry_until, former_devices_of, generation_range, group_access_lists,
    inbound_marks, is_user_key, is_write_once, items_of, jobs_until, log_entries, media, media_of,
    memberships_of, outbox_heads, outbox_index_of, outbox_of, receipts_of, replica_log_range,
    replica_of, replica_state_range, replicas, rows_of_user, section_of, senders, senders_of,
    series_of, spans_generations, time_ordered_rows, topics_of, trims, user_data_row, users,
    with_prefix,
};
use super::Column;

/// The key prefix of a replica's applied state: the replica id and its state generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StatePrefix {
    /// The replica.
    pub replica: ReplicaId,
    /// Incremented with every installed snapshot.
    pub generation: u32,
}

/// A key in the store. Each variant documents its column family, layout, value and lifetime. `R` is
/// the replica id (8 bytes), `G` is the generation (4 bytes), and `user` and other strings are
/// NUL-terminated. `#user` is a [`UserHash`] (16 bytes): rows that refer to other users store only
/// this hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// Node, `1`: `storage.NodeIdentity`. Written once, when the store is created.
    Identity,
    /// Node, `2`: `storage.BootstrapPlan`. Written once, when the cluster is created or joined.
    Plan,
    /// Node, `3 R`: `storage.LocalReplica`. Never deleted, so that a former replica is never
    /// mistaken for a new one.
    Replica(ReplicaId),
    /// Node, `4`: the newest `storage.ClusterState` received. Overwritten.
    ClusterCache,
    /// Node, `5`: `storage.Number`, the number of syncs that this store has started. Overwritten by
    /// every sync. The store uses it to distinguish corruption from a torn tail.
    SyncMark,
    /// Node, `6 column(1) length(2) start end`: `end` again, for a [section](section_of) with
    /// deleted rows. Written by the store itself, and kept until they are purged from all files.
    DeletedRange(Column, &'a [u8]),

    /// Log, `R 1`: the vote (raft codec). Overwritten, and synced before responding.
    Vote(ReplicaId),
    /// Log, `R 2`: the last purged log id (raft codec). Overwritten.
    Purged(ReplicaId),
    /// Log, `R 3 index(8)`: a log entry (raft codec). Kept until purged or truncated.
    LogEntry(ReplicaId, u64),

    /// State, `R G 1`: `storage.AppliedState`. Overwritten by every batch.
    AppliedState(StatePrefix),
    /// State, `R G 2`: last applied log id and membership (raft codec). Overwritten by every batch.
    RaftState(StatePrefix),
    /// State, `R G 3 user`: `storage.User`. Kept until the account is erased, when a
    /// `FormerAccount` row replaces it.
    User(StatePrefix, UserRef<'a>),
    /// State, `R G 4 user seq(8)`: `storage.Entry`. Kept until every device has acknowledged it or
    /// it expires.
    Entry(StatePrefix, UserRef<'a>, u64),
    /// State, `R G 5 due_ms(8) user`: empty. At most one per user (`User.expiry_due_ms`), and none
    /// for an empty queue.
    Expiry(StatePrefix, u64, UserRef<'a>),
    /// State, `R G 6 day(4) #sender device(4) segment(1) #recipient id`: `storage.DedupEntry`. Kept
    /// until its day leaves the dedup window or newer ids from the same device evict it.
    DedupEntry(StatePrefix, DedupKey<'a>),
    /// State, `R G 7 #recipient #sender device(4)`: `storage.Sender`. Kept until the day of its
    /// last use leaves the dedup window.
    Sender(StatePrefix, UserHash, UserHash, DeviceId),
    /// State, `R G 8 #sender device(4)`: `storage.DedupUsage`. Same lifetime as `Sender`.
    DedupUsage(StatePrefix, UserHash, DeviceId),
    /// State, `R G 9 reader #sender`: `storage.ReadMarkRow`. Kept while the reader's account
    /// exists.
    ReadMark(StatePrefix, UserRef<'a>, UserHash),
    /// State, `R G 10 user revision(8)`: `storage.ReceiptRow`. Kept until every device of the user
    /// has acknowledged it.
    Receipt(StatePrefix, UserRef<'a>, u64),
    /// State, `R G 11 user #peer status(1)`: `storage.Number`, the revision of the current
    /// watermark row, unless that is the user's newest receipt. Deleted with that row.
    ReceiptIndex(StatePrefix, UserRef<'a>, UserHash, Status),
    /// State, `R G 12 destination(4) number(8)`: `storage.OutboxRow`. Kept until the destination
    /// has committed it. Receipts and copies use separate destination ids
    /// ([`OutboxId`]), both in this key and in the outbox and inbound keys below.
    Outbox(StatePrefix, OutboxId, u64),
    /// State, `R G 13 destination(4) #to #peer status(1)`: `storage.Number`, the number of the
    /// current watermark row, if it was written during a backlog. Deleted with that row.
    OutboxIndex(StatePrefix, OutboxId, UserHash, UserHash, Status),
    /// State, `R G 14 destination(4)`: `storage.OutboxHead`. Never deleted.
    OutboxHead(StatePrefix, OutboxId),
    /// State, `R G 15 source(4)`: `storage.Number`, the number of the last applied row from the
    /// source. Never deleted.
    InboundMark(StatePrefix, OutboxId),
    /// State, `R G 16 user`: empty. Exists while the user has entries that are no longer needed but
    /// not yet deleted.
    Trim(StatePrefix, UserRef<'a>),
    /// State, `R G 17`: `storage.ClusterState`; meta shard only. Overwritten.
    Cluster(StatePrefix),
    /// State, `R G 18 recipient #holder`: `storage.QueueShare`. Exists while the queue has entries
    /// that count toward the holder's share.
    QueueShare(StatePrefix, UserRef<'a>, UserHash),
    /// State, `R G 19 user`: `storage.AccountSettings`. Kept while the account exists and the row
    /// is not empty.
    AccountSettings(StatePrefix, UserRef<'a>),
    /// State, `R G 20 user blocked`: empty. Kept until the user unblocks the other user;
    /// `User.blocked_count` counts these rows.
    Block(StatePrefix, UserRef<'a>, UserRef<'a>),
    /// State, `R G 21 user device(4)`: `storage.FormerDevice`. The newest 32 per account are
    /// retained.
    FormerDevice(StatePrefix, UserRef<'a>, DeviceId),
    /// State, `R G 22 #user`: `storage.SignUp`. Kept until 24 hours after the last PIN request.
    SignUp(StatePrefix, UserHash),
    /// State, `R G 23 due_ms(8) number(8)`: `storage.Job`. Kept until the job completes.
    Job(StatePrefix, u64, u64),
    /// State, `R G 24 #user`: `storage.FormerAccount`. Exists from the account's erasure until the
    /// account is recreated.
    FormerAccount(StatePrefix, UserHash),
    /// State, `R G 25 user contact`: `v1.Contact`, without the user id. Kept until the user removes
    /// the contact; `AccountSettings.contacts` and `AccountSettings.subscription_requests` count
    /// these rows.
    Contact(StatePrefix, UserRef<'a>, UserRef<'a>),
    /// State, `R G 26 user`: `accounts.Profile`. Kept while the account exists and the profile is
    /// not empty.
    Profile(StatePrefix, UserRef<'a>),
    /// State, `R G 27 user topic`: `storage.TopicRow`. Kept until the user deletes the topic;
    /// `AccountSettings.topics` counts these rows.
    Topic(StatePrefix, UserRef<'a>, &'a str),
    /// State, `R G 28 user topic item`: `storage.ItemRow`. Kept until the item or its topic is
    /// deleted, or newer items evict it; `TopicRow.items` counts these rows.
    Item(StatePrefix, UserRef<'a>, &'a str, &'a str),
    /// State, `R G 29 group`: `storage.GroupRow`. Exists while the group has members. An app
    /// group exists until it is deleted.
    Group(StatePrefix, UserRef<'a>),
    /// State, `R G 30 group number`: `storage.MemberRow`. Exists while the user is a member.
    Member(StatePrefix, UserRef<'a>, u64),
    /// State, `R G 31 group seq`: `storage.GroupReceipts`. Kept for 30 days, with at most
    /// [`TRACKED_MESSAGES_MAX`](crate::shard::groups::group_receipts::TRACKED_MESSAGES_MAX) rows
    /// per group.
    GroupReceipts(StatePrefix, UserRef<'a>, u64),
    /// State, `R G 32 user group`: `storage.MembershipRow`. Exists while the user is a member.
    Membership(StatePrefix, UserRef<'a>, UserRef<'a>),
    /// State, `R G 33 user id`: `storage.Media`. Kept until the file expires or its owner deletes
    /// it; `AccountSettings.media_bytes` counts these rows.
    Media(StatePrefix, UserRef<'a>, &'a str),
    /// State, `R G 34 user #conversation seq(8) is_edit(1)`: `storage.Number`. Maps a message's seq
    /// in the conversation to the seq of the queue entry that holds the message or, if `is_edit` is
    /// set, its latest edit. Exists while the entry is in the user's queue.
    MessageIndex(StatePrefix, UserRef<'a>, UserHash, u64, bool),
    /// State, `R G 35 user #inviter`: `storage.Number`, the number of groups that this inviter has
    /// added the user to. Exists while that number is nonzero.
    InviterShare(StatePrefix, UserRef<'a>, UserHash),
    /// State, `R G 36 user #conversation seq(8)`: `storage.SentFile`, the file attached to the
    /// user's message with this seq. Kept while the file exists.
    SentFile(StatePrefix, UserRef<'a>, UserHash, u64),
    /// State, `R G 37 user`: `storage.ChargedLookups`. Exists from the user's first lookup until
    /// the account is erased.
    Lookups(StatePrefix, UserRef<'a>),
    /// State, `R G 38 user page(8) #conversation seq(8)`: `storage.MessageId`, the id under which a
    /// message is delivered to a webhook. Kept for two pages of seqs.
    MessageId(StatePrefix, UserRef<'a>, u64, UserHash, u64),
    /// State, `R G 39 owner list(1) user`: `storage.Number`, a peer's incarnation, the end of a
    /// mute, or 0. Kept until a service account removes it or the owner is erased. A peer is also
    /// removed when that peer is erased.
    Access(StatePrefix, UserRef<'a>, AccessList, UserRef<'a>),
    /// State, `R G 40 #file`: `storage.FileRecipients`, under a hash of the group, the sender and
    /// the file's id. Kept until the file has expired, even if the group is deleted.
    FileRecipients(StatePrefix, UserHash),
    /// State, `R G 41 user chat`: `v1.ChatState`, without the chat's id. Kept until the account is
    /// erased or gets a new owner; `AccountSettings.chat_states` counts these rows.
    ChatState(StatePrefix, UserRef<'a>, UserRef<'a>),
}

impl<'a> Key<'a> {
    /// Returns the user or group whose data the row is. Erasure deletes exactly the rows with an
    /// owner, and an export reads them; see [`rows_of_user`].
    #[must_use]
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn owner(&self) -> Option<UserRef<'a>> {
        match *self {
            Self::User(_, owner)
            | Self::Entry(_, owner, _)
            | Self::ReadMark(_, owner, _)
            | Self::Receipt(_, owner, _)
            | Self::ReceiptIndex(_, owner, ..)
            | Self::Trim(_, owner)
            | Self::QueueShare(_, owner, _)
            | Self::AccountSettings(_, owner)
            | Self::Block(_, owner, _)
            | Self::FormerDevice(_, owner, _)
            | Self::Contact(_, owner, _)
            | Self::Profile(_, owner)
            | Self::Topic(_, owner, _)
            | Self::Item(_, owner, ..)
            | Self::Group(_, owner)
            | Self::Member(_, owner, _)
            | Self::GroupReceipts(_, owner, _)
            | Self::Membership(_, owner, _)
            | Self::Media(_, owner, _)
            | Self::MessageIndex(_, owner, ..)
            | Self::InviterShare(_, owner, _)
            | Self::SentFile(_, owner, ..)
            | Self::Lookups(_, owner)
            | Self::MessageId(_, owner, ..)
            | Self::Access(_, owner, ..)
            | Self::ChatState(_, owner, _) => Some(owner),
            // Removing an account cancels its timers, and an outbox row is deleted on delivery.
            Self::Expiry(..) | Self::Job(..) | Self::Outbox(..) => None,
            // These refer to users only by keyed hashes.
            Self::DedupEntry(..)
            | Self::Sender(..)
            | Self::DedupUsage(..)
            | Self::OutboxIndex(..)
            | Self::SignUp(..)
            | Self::FormerAccount(..)
            | Self::FileRecipients(..) => None,
            // These belong to a node or a shard.
            Self::Identity
            | Self::Plan
            | Self::Replica(_)
            | Self::ClusterCache
            | Self::SyncMark
            | Self::DeletedRange(..)
            | Self::Vote(_)
            | Self::Purged(_)
            | Self::LogEntry(..)
            | Self::AppliedState(_)
            | Self::RaftState(_)
            | Self::OutboxHead(..)
            | Self::InboundMark(..)
            | Self::Cluster(_) => None,
        }
    }
}

/// The components of a dedup entry's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DedupKey<'a> {
    /// Day of acceptance, in days since the Unix epoch in shard time.
    pub day: u32,
    /// The sender.
    pub sender: UserHash,
    /// The sender's device.
    pub device: DeviceId,
    /// The dedup segment. Entries in the same segment are deleted together.
    pub segment: u8,
    /// The user whose queue holds the message.
    pub recipient: UserHash,
    /// The client-assigned message id.
    pub id: &'a str,
}
