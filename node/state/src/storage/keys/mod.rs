//! Every key layout, in one enum.
//!
//! Numbers are big-endian, so byte order is number order. Text within a key ends with a NUL byte, which no identifier
//! may contain. So `a` sorts before `ab`, and no key is a prefix of another key of its kind. The first byte after the
//! replica (and generation) is the ordinal of the kind: **frozen**, never reused. State is stored by replica id and not
//! by shard, because a renewed replica exists beside the damaged replica that it replaces. State is also stored by
//! generation, because a snapshot is installed beside the state that it replaces.

mod codec;
mod ranges;
#[cfg(test)]
mod tests;

use roost_base::types::{DeviceId, ReplicaId, ShardId, UserHash};
use roost_proto::v1::Status;

pub use self::codec::KeyBytes;
pub use self::ranges::{
    all_entries, blocks_of, contacts_of, dedup_entries_before, dedup_entries_of_day,
    dedup_entries_of_segment, dedup_usages, deleted_ranges, entries_of, entries_of_user,
    expiry_until, former_devices_of, home_range, inbound_marks, is_user, is_write_once, items_of,
    jobs_until, log_entries, media, media_of, memberships_of, outbox_heads, outbox_index_of,
    outbox_of, receipts_of, replica_log_range, replica_state_range, replicas, rows_of_user,
    senders, senders_of, series_of, time_ordered_rows, topics_of, trims, user_data_row, users,
};
use super::Column;

/// The location of a replica's applied state: the replica and its state generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Home {
    /// The replica.
    pub replica: ReplicaId,
    /// Rises by one with every installed snapshot.
    pub generation: u32,
}

/// Every key. The doc of each variant gives layout, value and lifetime; `R` is the replica id (8 bytes), `G` the
/// generation (4 bytes), `user` and other text end with NUL. `#user` is a [`UserHash`] (16 bytes): rows that remember other
/// users hold only this hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// Node, `1`: `storage.NodeIdentity`. Written once with the store.
    Identity,
    /// Node, `2`: `storage.Plan`. Written once, when the cluster is created or joined.
    Plan,
    /// Node, `3 R`: `storage.LocalReplica`. For ever, so that the id of a former replica is never taken for a new
    /// replica.
    Replica(ReplicaId),
    /// Node, `4`: the newest `storage.ClusterState` heard of. Overwritten.
    ClusterCache,
    /// Node, `5`: `storage.Number`, how many syncs this store has begun. Overwritten by every sync. The store itself
    /// uses it to tell damage from a torn tail.
    SyncMark,
    /// Node, `6 column(1) length(2) start`: the end of a range in which rows with messages were deleted. Until no file
    /// holds these rows any more. Written by the store itself.
    DeletedRange(Column, &'a [u8]),

    /// Log, `R 1`: the vote (raft codec). Overwritten; synced before it is answered.
    Vote(ReplicaId),
    /// Log, `R 2`: the last purged log id (raft codec). Overwritten.
    Purged(ReplicaId),
    /// Log, `R 3 index(8)`: a log entry (raft codec). Until purged or truncated.
    LogEntry(ReplicaId, u64),

    /// State, `R G 1`: `storage.Applied`. Overwritten by every batch.
    Applied(Home),
    /// State, `R G 2`: last applied log id and membership (raft codec). Overwritten by every batch.
    RaftState(Home),
    /// State, `R G 3 user`: `storage.User`. Until the account is erased. Then a FormerAccount row replaces it.
    User(Home, &'a str),
    /// State, `R G 4 user seq(8)`: `storage.Entry`. Until every device has acknowledged it or it expires.
    Entry(Home, &'a str, u64),
    /// State, `R G 5 due_ms(8) user`: empty. At most one a user (`User.expiry_due_ms`), none for an empty queue.
    Expiry(Home, u64, &'a str),
    /// State, `R G 6 day(4) #sender device(4) part(1) #recipient id`: `storage.DedupEntry`. Until its day leaves the window,
    /// or until its sender device has sent too many newer ids.
    DedupEntry(Home, DedupKey<'a>),
    /// State, `R G 7 #recipient #sender device(4)`: `storage.Sender`. Until its last day leaves the window.
    Sender(Home, UserHash, UserHash, DeviceId),
    /// State, `R G 8 #sender device(4)`: `storage.DedupUsage`. As Sender.
    DedupUsage(Home, UserHash, DeviceId),
    /// State, `R G 9 reader #sender`: `storage.ReadMarkRow`. While the reader's account exists.
    ReadMark(Home, &'a str, UserHash),
    /// State, `R G 10 user revision(8)`: `storage.ReceiptRow`. Until every device of the user has acknowledged it.
    Receipt(Home, &'a str, u64),
    /// State, `R G 11 user #peer status(1)`: `storage.Number`, the revision of the one watermark row. Deleted with that row.
    ReceiptIndex(Home, &'a str, UserHash, Status),
    /// State, `R G 12 destination(4) number(8)`: `storage.OutboxRow`. Until the destination has committed it. Receipts and
    /// copies have separate destinations ([`ShardId::copies`]), here and in the keys below.
    Outbox(Home, ShardId, u64),
    /// State, `R G 13 destination(4) #to #peer status(1)`: `storage.Number`, the one watermark row. Deleted with that row.
    OutboxIndex(Home, ShardId, UserHash, UserHash, Status),
    /// State, `R G 14 destination(4)`: `storage.OutboxHead`. For ever.
    OutboxHead(Home, ShardId),
    /// State, `R G 15 source(4)`: `storage.Number`, all rows up to it are applied. For ever.
    InboundMark(Home, ShardId),
    /// State, `R G 16 user`: empty. While entries that no device needs any more wait for their deletion.
    Trim(Home, &'a str),
    /// State, `R G 17`: `storage.ClusterState`; meta shard only. Overwritten.
    Cluster(Home),
    /// State, `R G 18 recipient #holder`: `storage.QueueShare`. While this user has caused counted entries in the queue.
    QueueShare(Home, &'a str, UserHash),
    /// State, `R G 19 user`: `storage.AccountRow`. While the account exists and the row has any content.
    AccountRow(Home, &'a str),
    /// State, `R G 20 user blocked`: empty. Until the user unblocks the other user; `User.blocked` counts these rows.
    Block(Home, &'a str, &'a str),
    /// State, `R G 21 user device(4)`: `storage.FormerDevice`. The newest 32 of an account.
    FormerDevice(Home, &'a str, DeviceId),
    /// State, `R G 22 #user`: `storage.SignUp`. Until 24 hours after the last request for a PIN.
    SignUp(Home, UserHash),
    /// State, `R G 23 due_ms(8) number(8)`: `storage.Job`. Until it is done.
    Job(Home, u64, u64),
    /// State, `R G 24 #user`: `storage.FormerAccount`. From the erasure of the account until it is created again.
    FormerAccount(Home, UserHash),
    /// State, `R G 25 user contact`: `v1.Contact`, without the user id. Until the user removes the contact;
    /// `AccountRow.contacts` and `AccountRow.questions` count these rows.
    Contact(Home, &'a str, &'a str),
    /// State, `R G 26 user`: `accounts.Profile`. While the account exists and the profile has any content.
    Profile(Home, &'a str),
    /// State, `R G 27 user topic`: `storage.TopicRow`. Until the user deletes the topic; `AccountRow.topics` counts these rows.
    Topic(Home, &'a str, &'a str),
    /// State, `R G 28 user topic item`: `storage.ItemRow`. Until the item or its topic is deleted, or there are too many newer
    /// ones; `TopicRow.items` counts these rows.
    Item(Home, &'a str, &'a str, &'a str),
    /// State, `R G 29 group`: `storage.GroupRow`. While the group has members.
    Group(Home, &'a str),
    /// State, `R G 30 group number`: `storage.MemberRow`. While the user is a member.
    Member(Home, &'a str, u64),
    /// State, `R G 31 group seq`: `storage.GroupReceipts`. For 30 days, at most [`TICKS_MAX`](crate::shard::groups::group_receipts::TICKS_MAX) in a group.
    GroupReceipts(Home, &'a str, u64),
    /// State, `R G 32 user group`: `storage.MembershipRow`. While the user is a member.
    Membership(Home, &'a str, &'a str),
    /// State, `R G 33 user id`: `storage.Media`. Until the file's time is over or its owner deletes it; `AccountRow.media_bytes`
    /// counts these rows.
    Media(Home, &'a str, &'a str),
    /// State, `R G 34 user #conversation place(8) is_edit(1)`: `storage.Number`, the seq of the entry that has the text of the message
    /// with this place in the conversation, or its newest edit. While the entry is in the user's queue.
    MessageIndex(Home, &'a str, UserHash, u64, bool),
    /// State, `R G 35 user #inviter`: `storage.Number`, to how many groups of the user this inviter has added it. While there are any.
    InviterShare(Home, &'a str, UserHash),
    /// State, `R G 36 user #conversation place(8)`: `storage.SentFile`, the file of the user's message at this place. While the file exists.
    SentFile(Home, &'a str, UserHash, u64),
    /// State, `R G 37 user`: `storage.Lookups`. From the user's first lookup while the account exists.
    Lookups(Home, &'a str),
    /// State, `R G 38 user page(8) #conversation place(8)`: `storage.MessageId`, the id under which a webhook gets a message. For two pages of seqs.
    MessageId(Home, &'a str, u64, UserHash, u64),
}

/// The parts of a remembered id's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DedupKey<'a> {
    /// Day of acceptance since the Unix epoch, in shard time.
    pub day: u32,
    /// The sender.
    pub sender: UserHash,
    /// The sender's device.
    pub device: DeviceId,
    /// The ids of one part are deleted together.
    pub segment: u8,
    /// The user whose queue holds the message.
    pub recipient: UserHash,
    /// The id that the client gave the message.
    pub id: &'a str,
}
