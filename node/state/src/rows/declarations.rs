//! All row types. [`Rules`] explains the answers.

use roost_base::ids::{OutboxId, UserHash, UserRef};
use roost_proto::storage::{self as stored, AccessList, Number, job};
use roost_proto::v1::Status;
use roost_proto::{accounts, v1};
use serde_json::json;

use super::export::{self, object};
use super::rules::{
    Caching, Check, Erasure, Export, NewOwner, Owner, Purge, Restore, Row, Rules, Split,
};
use super::table::Table;
use super::{new_owner, restore};
use crate::storage::keys::{KeyParts, STATE_PREFIX_BYTES};

const INDEX: &str = "it only indexes or counts other rows";
const HASHED: &str = "it names nobody, and expires";
const SHARD: &str = "it belongs to the shard";
const GROUP: &str = "it belongs to a group";
const FILES: &str = "their recipients may not have downloaded them yet";

macro_rules! rows {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident = $ordinal:literal, ($($field:ident: $part:ty),*) => $value:ty {
            caching: $caching:ident, owner: $owner:ident,
            split: $split:ident $(($split_by:expr))?,
            erasure: $erasure:ident $(($erasure_reason:expr))?,
            purge: $purge:ident,
            restore: $restore:ident $(($advance:expr))?,
            export: $export:ident($export_with:expr),
            new_owner: $new_owner:ident $(($new_owner_with:expr))?,
            $(invariants: $invariants:expr,)?
        }
    )*) => {
        $(
            $(#[doc = $doc])+
            #[doc = concat!("\n\nKey: `", stringify!($($field),*), "`.")]
            #[derive(Clone, Copy, Debug)]
            pub struct $name;

            #[allow(unused_parens)]
            impl Row for $name {
                type Key<'a> = ($($part),*);
                type OwnedKey = <Self::Key<'static> as KeyParts>::Owned;
                type Value = $value;
                const NAME: &'static str = concat!(stringify!($name), " row");
                const ORDINAL: u8 = $ordinal;
                const RULES: Rules<Self> = Rules {
                    caching: Caching::$caching,
                    owner: Owner::$owner,
                    split: Split::<Self>::$split $(($split_by))?,
                    erasure: Erasure::$erasure $(($erasure_reason))?,
                    export: Export::<Self>::$export($export_with),
                    purge: Purge::$purge,
                    restore: Restore::$restore $(($advance))?,
                    new_owner: NewOwner::$new_owner $(($new_owner_with))?,
                };
                $(const INVARIANTS: Check<$value> = $invariants;)?
            }

            const _: () = $name::RULES.assert_consistent();
        )*

        /// All row types, in the order of their keys.
        pub static TABLES: &[&dyn Table] = &[$(&$name),*];

        const _: () = {
            let (ordinals, mut index) = ([$($ordinal),*], 1);
            while index < ordinals.len() {
                assert!(ordinals[index - 1] < ordinals[index], "ordinals must ascend");
                index += 1;
            }
        };

        /// Returns the row type of a key in the state column family.
        #[must_use]
        pub fn table_of(key: &[u8]) -> Option<&'static dyn Table> {
            match key.get(STATE_PREFIX_BYTES)? {
                $($ordinal => Some(&$name),)*
                _ => None,
            }
        }
    };
}

// Ordinal 2 is `Key::RaftState`.
rows! {
    /// The shard's time and totals. Overwritten by every batch.
    Applied = 1, () => stored::AppliedState {
        caching: Cached, owner: Shard, split: Both, erasure: Keep(SHARD), purge: Lazily,
        restore: Advance(restore::shard), export: Omit(SHARD), new_owner: Keep(SHARD),
    }
    /// An account. Kept until it is erased, when a [`FormerAccount`] replaces it.
    User = 3, (user: UserRef<'a>) => stored::User {
        caching: Cached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Advance(restore::user), export: Json(export::user),
        new_owner: Reduce(new_owner::user), invariants: stored::User::check,
    }
    /// A queued message. Kept until every device has acknowledged it or it expires.
    Entry = 4, (user: UserRef<'a>, seq: u64) => stored::Entry {
        caching: WriteOnce, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Json(export::entry),
        new_owner: Keep("the registration hides all but the undelivered incoming messages"),
    }
    /// The time of a queue's next expiry pass. At most one per user.
    Expiry = 5, (due_ms: u64, user: UserRef<'a>) => () {
        caching: Uncached, owner: Shard, split: WithUser(|(_, user), ()| Some(user)),
        erasure: Keep("removing the account deletes it"), purge: AfterErasure,
        restore: Unchanged, export: Omit(INDEX), new_owner: Keep(INDEX),
    }
    /// The response to a message id. Kept until its day leaves the dedup window or newer ids from
    /// the same device evict its segment.
    DedupEntry = 6, (
        day: u32, sender: UserHash, device: u32, segment: u8, recipient: UserHash, id: &'a str
    ) => stored::DedupEntry {
        caching: Uncached, owner: Hashed, split: Both, erasure: Keep(HASHED), purge: Lazily,
        restore: Unchanged, export: Omit(HASHED), new_owner: Keep("only its device can query it"),
    }
    /// A device's producers for a recipient. Kept until its last use leaves the dedup window.
    Sender = 7, (recipient: UserHash, sender: UserHash, device: u32) => stored::Sender {
        caching: Cached, owner: Hashed, split: Both, erasure: Keep(HASHED), purge: Lazily,
        restore: Unchanged, export: Omit(HASHED),
        new_owner: Keep("queries ignore the rows from before the change"),
    }
    /// The number of a device's dedup entries. Same lifetime as [`Sender`].
    DedupUsage = 8, (sender: UserHash, device: u32) => stored::DedupUsage {
        caching: Cached, owner: Hashed, split: Both, erasure: Keep(HASHED), purge: Lazily,
        restore: Unchanged, export: Omit(HASHED), new_owner: Keep(INDEX),
    }
    /// How far a user has read a sender's messages.
    ReadMark = 9, (reader: UserRef<'a>, sender: UserHash) => stored::ReadMarkRow {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Json(export::read_mark), new_owner: Delete,
    }
    /// A receipt for a user's messages. Kept until every device has acknowledged it.
    Receipt = 10, (user: UserRef<'a>, revision: u64) => stored::ReceiptRow {
        caching: WriteOnce, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Json(export::receipt), new_owner: Delete,
    }
    /// The revision of a watermark's [`Receipt`], unless that is the user's newest one.
    ReceiptIndex = 11, (user: UserRef<'a>, peer: UserHash, status: Status) => Number {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Delete,
    }
    /// An item for another shard. Kept until the destination has committed it.
    Outbox = 12, (destination: OutboxId, number: u64) => stored::OutboxRow {
        caching: WriteOnce, owner: Shard, split: Both, erasure: Keep("delivery deletes it"),
        purge: Promptly, restore: Unchanged, export: Omit(SHARD),
        new_owner: Keep("the destination drops what was meant for the former owner"),
    }
    /// The number of a watermark's [`Outbox`] row, if it was written during a backlog.
    OutboxIndex = 13, (outbox: OutboxId, to: UserHash, peer: UserHash, status: Status) => Number {
        caching: Uncached, owner: Hashed,
        split: Parent("the child must not replace the rows that it inherits"),
        erasure: Keep(HASHED), purge: Lazily, restore: Unchanged, export: Omit(INDEX),
        new_owner: Keep(INDEX),
    }
    /// The numbers and totals of an outbox. Never deleted.
    OutboxHead = 14, (destination: OutboxId) => stored::OutboxHead {
        caching: Cached, owner: Shard, split: Both, erasure: Keep(SHARD), purge: Lazily,
        restore: Advance(restore::outbox), export: Omit(SHARD), new_owner: Keep(SHARD),
        invariants: stored::OutboxHead::check,
    }
    /// The number of the last applied row from a source. Never deleted.
    InboundMark = 15, (source: OutboxId) => Number {
        caching: Uncached, owner: Shard, split: Both, erasure: Keep(SHARD), purge: Lazily,
        restore: Unchanged, export: Omit(SHARD), new_owner: Keep(SHARD),
    }
    /// Exists while a user has rows that are no longer needed but not yet deleted.
    Trim = 16, (user: UserRef<'a>) => () {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Keep(INDEX),
    }
    /// The state of the meta shard, which never splits and advances its own counters.
    Cluster = 17, () => stored::ClusterState {
        caching: Uncached, owner: Shard, split: Both, erasure: Keep(SHARD), purge: Lazily,
        restore: Unchanged, export: Omit(SHARD), new_owner: Keep(SHARD),
    }
    /// The part of a queue that counts toward a holder's share, unless it is empty.
    QueueShare = 18, (user: UserRef<'a>, holder: UserHash) => stored::QueueShare {
        caching: Cached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Keep(INDEX),
    }
    /// An account's rarely read data, unless it is empty.
    Settings = 19, (user: UserRef<'a>) => stored::AccountSettings {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Json(export::settings), new_owner: Reduce(new_owner::settings),
    }
    /// Exists while a user has blocked another. Counted by `User.blocked_count`.
    Block = 20, (user: UserRef<'a>, blocked: UserRef<'a>) => () {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged,
        export: Json(|_, (_, user), ()| object("blocked_user", json!({ "user": user }))),
        new_owner: Delete,
    }
    /// A device that was replaced by a registration, or wiped. A bounded number are kept.
    FormerDevice = 21, (user: UserRef<'a>, device: u32) => stored::FormerDevice {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged,
        export: Json(|_, (_, device), _| object("former_device", json!({ "device": device }))),
        new_owner: Keep("it tells the former owner's devices why they were signed out"),
    }
    /// A phone number's PIN requests. Kept until 24 hours after the last one.
    SignUp = 22, (user: UserHash) => stored::SignUp {
        caching: Uncached, owner: Hashed, split: Both, erasure: Keep(HASHED), purge: Lazily,
        restore: Unchanged, export: Omit(HASHED), new_owner: Keep("it limits SMS to the number"),
    }
    /// Scheduled work. Kept until it completes.
    Job = 23, (due_ms: u64, number: u64) => stored::Job {
        caching: Uncached, owner: Shard, split: WithUser(|_, row| user_of_job(row.job?)),
        erasure: Keep("removing the account cancels its jobs"), purge: Both,
        restore: Unchanged, export: Omit(SHARD),
        new_owner: Keep("removing the devices cancels their jobs"),
    }
    /// The tombstone of an erased account or group. Kept until its id is used again.
    FormerAccount = 24, (user: UserHash) => stored::FormerAccount {
        caching: Uncached, owner: Hashed, split: Both, erasure: Keep("erasure writes it"),
        purge: Lazily, restore: Unchanged, export: Omit("its account does not exist"),
        new_owner: Keep("its account does not exist"),
    }
    /// A contact or subscription request, without the user id. Counted by [`Settings`].
    Contact = 25, (user: UserRef<'a>, contact: UserRef<'a>) => v1::Contact {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Json(export::contact), new_owner: Delete,
    }
    /// The profile of a user, or the avatar of a group.
    Profile = 26, (owner: UserRef<'a>) => accounts::Profile {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Json(export::profile), new_owner: Delete,
    }
    /// A topic that a user publishes. Counted by [`Settings`].
    Topic = 27, (user: UserRef<'a>, topic: &'a str) => stored::TopicRow {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged,
        export: Json(|_, (_, topic), _| object("topic", json!({ "topic": topic }))),
        new_owner: Delete,
    }
    /// An item of a [`Topic`]. Kept until it is deleted or newer items evict it.
    Item = 28, (user: UserRef<'a>, topic: &'a str, item: &'a str) => stored::ItemRow {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged,
        export: Json(|_, (_, topic, item), row| {
            object("published", json!({ "topic": topic, "item": item, "payload": row.payload }))
        }),
        new_owner: Delete,
    }
    /// A group. Exists while it has members; an app group exists until it is deleted.
    Group = 29, (group: UserRef<'a>) => stored::GroupRow {
        caching: Cached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Advance(restore::group), export: Omit(GROUP), new_owner: Keep(GROUP),
        invariants: stored::GroupRow::check,
    }
    /// A member of a group, or an invited user.
    Member = 30, (group: UserRef<'a>, number: u64) => stored::MemberRow {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Omit(GROUP), new_owner: Keep(GROUP),
    }
    /// The status of a group message. Kept for 30 days, for a bounded number of messages.
    GroupReceipts = 31, (group: UserRef<'a>, seq: u64) => stored::GroupReceipts {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(GROUP),
        new_owner: Keep("`MemberRow.owner_since_ms` hides the former owner's messages"),
    }
    /// A group that a user belongs to. Counted by [`Settings`].
    Membership = 32, (user: UserRef<'a>, group: UserRef<'a>) => stored::MembershipRow {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged,
        export: Json(|_, (_, group), row| {
            object("group", json!({ "group": group, "name": row.name }))
        }),
        new_owner: Reduce(new_owner::membership),
    }
    /// A file. Kept until it expires or its owner deletes it. Counted by [`Settings`].
    Media = 33, (user: UserRef<'a>, id: &'a str) => stored::Media {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Json(export::file), new_owner: Keep(FILES),
    }
    /// The seq of the [`Entry`] that holds a message or, with `is_edit`, its latest edit.
    MessageIndex = 34, (user: UserRef<'a>, scope: UserHash, ref_seq: u64, is_edit: bool) => Number {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Keep(INDEX),
    }
    /// The number of groups that an inviter has added a user to, unless it is 0.
    InviterShare = 35, (user: UserRef<'a>, inviter: UserHash) => Number {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Keep(INDEX),
    }
    /// The file of a message that a user has sent. Kept while the file exists.
    SentFile = 36, (user: UserRef<'a>, scope: UserHash, ref_seq: u64) => stored::SentFile {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Delete,
    }
    /// Hashes of the users whose lookup has been charged to a user.
    Lookups = 37, (user: UserRef<'a>) => stored::ChargedLookups {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged,
        export: Json(|_, _, it| object("lookups", json!({ "users": it.recipient_hashes.len() }))),
        new_owner: Delete,
    }
    /// The id under which a webhook has received a message. Kept for two pages of seqs.
    MessageId = 38, (user: UserRef<'a>, page: u64, chat: UserHash, seq: u64) => stored::MessageId {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Delete,
    }
    /// An entry in an access list: a peer's incarnation, the end of a mute, the time at which a
    /// member left, or 0. A peer or former member is also removed when they are erased.
    Access = 39, (owner: UserRef<'a>, list: AccessList, user: UserRef<'a>) => stored::AccessRow {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged,
        export: Json(|_, (_, _, user), _| object("peer", json!({ "user": user }))),
        new_owner: Delete,
    }
    /// The members who were sent a file, under a hash of the group, the sender and the file's id.
    /// Kept until the file has expired, even if the group is deleted.
    FileRecipients = 40, (file: UserHash) => stored::FileRecipients {
        caching: Uncached, owner: Hashed, split: Both, erasure: Keep(HASHED), purge: Lazily,
        restore: Unchanged, export: Omit(HASHED), new_owner: Keep(FILES),
    }
    /// The state of a chat, without its id. Counted by [`Settings`].
    ChatState = 41, (user: UserRef<'a>, chat: UserRef<'a>) => v1::ChatState {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Json(export::chat_state), new_owner: Delete,
    }
    /// A direct message whose fate its sender is not told. Kept until it expires or a watermark
    /// covers it. Counted by `Queue.withheld`.
    Withheld = 42, (user: UserRef<'a>, sender: UserHash, ref_seq: u64) => stored::WithheldMessage {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Omit("it has no content, and is the sender's data"),
        new_owner: Keep("no query reads it, and its sender still expects a receipt"),
    }
    /// The ref of a sender's first message that the account's current owner has inherited.
    Inherited = 43, (user: UserRef<'a>, sender: UserHash) => Number {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Lazily,
        restore: Unchanged, export: Omit(INDEX), new_owner: Delete,
    }
    /// The incarnation of a group that a user has left. Kept until they leave one 60 days later.
    Departure = 44, (user: UserRef<'a>, left_ms: u64, group: UserRef<'a>) => Number {
        caching: Uncached, owner: InKey, split: WithOwner, erasure: Delete, purge: Promptly,
        restore: Unchanged, export: Json(export::departure),
        new_owner: Keep("the group still has the id, and the export omits the former owner's rows"),
    }
    /// The client time up to which a sender's undelivered messages are withdrawn. Kept until the
    /// shard has scanned its queues.
    Withdrawal = 45, (sender: UserHash) => Number {
        caching: Uncached, owner: Hashed, split: Both, erasure: Keep(HASHED), purge: Lazily,
        restore: Unchanged, export: Omit(HASHED), new_owner: Keep(HASHED),
    }
}

/// Returns the user that a job belongs to, or `None` if both halves of a split must run it.
fn user_of_job(job: job::Job) -> Option<String> {
    match job {
        job::Job::SendPin(pin) => Some(pin.user),
        job::Job::SendPush(push) => Some(push.user),
        job::Job::RemoveIdleDevices(user)
        | job::Job::MaintainGroup(user)
        | job::Job::ExpireFiles(user)
        | job::Job::CallWebhook(user) => Some(user),
        job::Job::ExpireSignUp(_)
        | job::Job::ExpireFileRecipients(_)
        | job::Job::ForgetUpload(_)
        | job::Job::Withdraw(_)
        | job::Job::Reconcile(_) => None,
    }
}
