//! Key encoding and decoding.

use bytes::Bytes;
use roost_base::ids::{DeviceId, OutboxId, ReplicaId, UserHash, UserRef};
use roost_proto::storage::AccessList;
use roost_proto::v1::Status;
use smallvec::SmallVec;

use super::{DedupKey, Key, StatePrefix};
use crate::storage::{Column, Error};

/// Ordinals of the key kinds. They are frozen: an ordinal is never reused for another kind.
pub(super) mod ordinal {
    pub(in super::super) const IDENTITY: u8 = 1;
    pub(in super::super) const PLAN: u8 = 2;
    pub(in super::super) const REPLICA: u8 = 3;
    pub(in super::super) const CLUSTER_CACHE: u8 = 4;
    pub(in super::super) const SYNC_MARK: u8 = 5;
    pub(in super::super) const DELETED_RANGE: u8 = 6;

    pub(in super::super) const VOTE: u8 = 1;
    pub(in super::super) const PURGED: u8 = 2;
    pub(in super::super) const LOG_ENTRY: u8 = 3;

    pub(in super::super) const APPLIED: u8 = 1;
    pub(in super::super) const RAFT_STATE: u8 = 2;
    pub(in super::super) const USER: u8 = 3;
    pub(in super::super) const ENTRY: u8 = 4;
    pub(in super::super) const EXPIRY: u8 = 5;
    pub(in super::super) const DEDUP_ENTRY: u8 = 6;
    pub(in super::super) const SENDER: u8 = 7;
    pub(in super::super) const DEDUP_USAGE: u8 = 8;
    pub(in super::super) const READ_MARK: u8 = 9;
    pub(in super::super) const RECEIPT: u8 = 10;
    pub(in super::super) const RECEIPT_INDEX: u8 = 11;
    pub(in super::super) const OUTBOX: u8 = 12;
    pub(in super::super) const OUTBOX_INDEX: u8 = 13;
    pub(in super::super) const OUTBOX_HEAD: u8 = 14;
    pub(in super::super) const INBOUND_MARK: u8 = 15;
    pub(in super::super) const TRIM: u8 = 16;
    pub(in super::super) const CLUSTER: u8 = 17;
    pub(in super::super) const QUEUE_SHARE: u8 = 18;
    pub(in super::super) const ACCOUNT_SETTINGS: u8 = 19;
    pub(in super::super) const BLOCK: u8 = 20;
    pub(in super::super) const FORMER_DEVICE: u8 = 21;
    pub(in super::super) const SIGN_UP: u8 = 22;
    pub(in super::super) const JOB: u8 = 23;
    pub(in super::super) const FORMER_ACCOUNT: u8 = 24;
    pub(in super::super) const CONTACT: u8 = 25;
    pub(in super::super) const PROFILE: u8 = 26;
    pub(in super::super) const TOPIC: u8 = 27;
    pub(in super::super) const ITEM: u8 = 28;
    pub(in super::super) const GROUP: u8 = 29;
    pub(in super::super) const MEMBER: u8 = 30;
    pub(in super::super) const GROUP_RECEIPTS: u8 = 31;
    pub(in super::super) const MEMBERSHIP: u8 = 32;
    pub(in super::super) const MEDIA: u8 = 33;
    pub(in super::super) const MESSAGE_INDEX: u8 = 34;
    pub(in super::super) const INVITER_SHARE: u8 = 35;
    pub(in super::super) const SENT_FILE: u8 = 36;
    pub(in super::super) const LOOKUPS: u8 = 37;
    pub(in super::super) const MESSAGE_ID: u8 = 38;
    pub(in super::super) const ACCESS: u8 = 39;
    pub(in super::super) const FILE_RECIPIENTS: u8 = 40;
    pub(in super::super) const CHAT_STATE: u8 = 41;
}

impl<'a> Key<'a> {
    /// Returns the column family that holds this kind of row.
    #[must_use]
    pub fn column(&self) -> Column {
        match self {
            Self::Identity
            | Self::Plan
            | Self::Replica(_)
            | Self::ClusterCache
            | Self::SyncMark
            | Self::DeletedRange(..) => Column::Node,
            Self::Vote(_) | Self::Purged(_) | Self::LogEntry(..) => Column::Log,
            _ => Column::State,
        }
    }

    /// Returns the name of this kind of row, for error messages. Never includes the row's content.
    #[must_use]
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Identity => "node identity",
            Self::Plan => "cluster plan",
            Self::Replica(_) => "replica record",
            Self::ClusterCache => "cached cluster state",
            Self::SyncMark => "sync mark",
            Self::DeletedRange(..) => "deleted range",
            Self::Vote(_) => "vote",
            Self::Purged(_) => "purge marker",
            Self::LogEntry(..) => "log entry",
            Self::AppliedState(_) => "applied state",
            Self::RaftState(_) => "raft state",
            Self::User(..) => "user",
            Self::Entry(..) => "queue entry",
            Self::Expiry(..) => "expiry row",
            Self::DedupEntry(..) => "dedup entry",
            Self::Sender(..) => "sender",
            Self::DedupUsage(..) => "dedup usage",
            Self::ReadMark(..) => "read mark",
            Self::Receipt(..) => "receipt",
            Self::ReceiptIndex(..) => "receipt index",
            Self::Outbox(..) => "outbox row",
            Self::OutboxIndex(..) => "outbox index",
            Self::OutboxHead(..) => "outbox head",
            Self::InboundMark(..) => "inbound mark",
            Self::Trim(..) => "trim row",
            Self::Cluster(_) => "cluster state",
            Self::QueueShare(..) => "queue share",
            Self::AccountSettings(..) => "account row",
            Self::Block(..) => "block",
            Self::FormerDevice(..) => "former device",
            Self::SignUp(..) => "sign-up",
            Self::Job(..) => "job",
            Self::FormerAccount(..) => "former account",
            Self::Contact(..) => "contact",
            Self::Profile(..) => "profile",
            Self::Lookups(..) => "lookups",
            Self::Topic(..) => "topic",
            Self::Item(..) => "published item",
            Self::Group(..) => "group",
            Self::Member(..) => "member",
            Self::GroupReceipts(..) => "group receipts",
            Self::Membership(..) => "membership",
            Self::Media(..) => "media",
            Self::MessageIndex(..) => "message index",
            Self::InviterShare(..) => "inviter's share",
            Self::SentFile(..) => "sent file",
            Self::MessageId(..) => "webhook message id",
            Self::Access(..) => "access list entry",
            Self::FileRecipients(..) => "file recipients",
            Self::ChatState(..) => "chat state",
        }
    }

    /// Encodes the key into an owned buffer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Bytes::copy_from_slice(&self.bytes())
    }

    /// Encodes the key for a lookup. Most keys fit on the stack.
    #[must_use]
    pub fn bytes(&self) -> KeyBytes {
        use ordinal as o;
        match *self {
            Self::Identity => Writer::node(o::IDENTITY),
            Self::Plan => Writer::node(o::PLAN),
            Self::Replica(replica) => Writer::node(o::REPLICA).u64(replica.0),
            Self::ClusterCache => Writer::node(o::CLUSTER_CACHE),
            Self::SyncMark => Writer::node(o::SYNC_MARK),
            Self::DeletedRange(column, start) => Writer::node(o::DELETED_RANGE)
                .u8(column_number(column))
                .length_prefixed(start),

            Self::Vote(replica) => Writer::log(replica, o::VOTE),
            Self::Purged(replica) => Writer::log(replica, o::PURGED),
            Self::LogEntry(replica, index) => Writer::log(replica, o::LOG_ENTRY).u64(index),

            Self::AppliedState(prefix) => Writer::state(prefix, o::APPLIED),
            Self::RaftState(prefix) => Writer::state(prefix, o::RAFT_STATE),
            Self::User(prefix, user) => Writer::state(prefix, o::USER).user(user),
            Self::Entry(prefix, user, seq) => Writer::state(prefix, o::ENTRY).user(user).u64(seq),
            Self::Expiry(prefix, due_ms, user) => {
                Writer::state(prefix, o::EXPIRY).u64(due_ms).user(user)
            }
            Self::DedupEntry(prefix, dedup) => Writer::state(prefix, o::DEDUP_ENTRY)
                .u32(dedup.day)
                .hash(dedup.sender)
                .u32(dedup.device.0)
                .u8(dedup.segment)
                .hash(dedup.recipient)
                .text(dedup.id),
            Self::Sender(prefix, recipient, sender, device) => Writer::state(prefix, o::SENDER)
                .hash(recipient)
                .hash(sender)
                .u32(device.0),
            Self::DedupUsage(prefix, sender, device) => Writer::state(prefix, o::DEDUP_USAGE)
                .hash(sender)
                .u32(device.0),
            Self::ReadMark(prefix, reader, sender) => Writer::state(prefix, o::READ_MARK)
                .user(reader)
                .hash(sender),
            Self::Receipt(prefix, user, revision) => {
                Writer::state(prefix, o::RECEIPT).user(user).u64(revision)
            }
            Self::ReceiptIndex(prefix, user, peer, status) => {
                Writer::state(prefix, o::RECEIPT_INDEX)
                    .user(user)
                    .hash(peer)
                    .status(status)
            }
            Self::Outbox(prefix, destination, number) => Writer::state(prefix, o::OUTBOX)
                .u32(destination.0)
                .u64(number),
            Self::OutboxIndex(prefix, destination, to, peer, status) => {
                Writer::state(prefix, o::OUTBOX_INDEX)
                    .u32(destination.0)
                    .hash(to)
                    .hash(peer)
                    .status(status)
            }
            Self::OutboxHead(prefix, destination) => {
                Writer::state(prefix, o::OUTBOX_HEAD).u32(destination.0)
            }
            Self::InboundMark(prefix, source) => {
                Writer::state(prefix, o::INBOUND_MARK).u32(source.0)
            }
            Self::Trim(prefix, user) => Writer::state(prefix, o::TRIM).user(user),
            Self::Cluster(prefix) => Writer::state(prefix, o::CLUSTER),
            Self::QueueShare(prefix, recipient, sender) => Writer::state(prefix, o::QUEUE_SHARE)
                .user(recipient)
                .hash(sender),
            Self::AccountSettings(prefix, user) => {
                Writer::state(prefix, o::ACCOUNT_SETTINGS).user(user)
            }
            Self::Access(prefix, owner, list, user) => Writer::state(prefix, o::ACCESS)
                .user(owner)
                .u8(list as u8)
                .user(user),
            Self::Block(prefix, user, blocked) => {
                Writer::state(prefix, o::BLOCK).user(user).user(blocked)
            }
            Self::FormerDevice(prefix, user, device) => Writer::state(prefix, o::FORMER_DEVICE)
                .user(user)
                .u32(device.0),
            Self::SignUp(prefix, user) => Writer::state(prefix, o::SIGN_UP).hash(user),
            Self::Job(prefix, due_ms, number) => {
                Writer::state(prefix, o::JOB).u64(due_ms).u64(number)
            }
            Self::FormerAccount(prefix, user) => {
                Writer::state(prefix, o::FORMER_ACCOUNT).hash(user)
            }
            Self::Contact(prefix, user, contact) => {
                Writer::state(prefix, o::CONTACT).user(user).user(contact)
            }
            Self::Profile(prefix, user) => Writer::state(prefix, o::PROFILE).user(user),
            Self::Lookups(prefix, user) => Writer::state(prefix, o::LOOKUPS).user(user),
            Self::Topic(prefix, user, topic) => {
                Writer::state(prefix, o::TOPIC).user(user).text(topic)
            }
            Self::Item(prefix, user, topic, item) => Writer::state(prefix, o::ITEM)
                .user(user)
                .text(topic)
                .text(item),
            Self::Group(prefix, group) => Writer::state(prefix, o::GROUP).user(group),
            Self::Member(prefix, group, number) => {
                Writer::state(prefix, o::MEMBER).user(group).u64(number)
            }
            Self::GroupReceipts(prefix, group, seq) => Writer::state(prefix, o::GROUP_RECEIPTS)
                .user(group)
                .u64(seq),
            Self::Media(prefix, user, id) => Writer::state(prefix, o::MEDIA).user(user).text(id),
            Self::Membership(prefix, user, group) => {
                Writer::state(prefix, o::MEMBERSHIP).user(user).user(group)
            }
            Self::MessageIndex(prefix, user, conversation, conversation_seq, is_edit) => {
                Writer::state(prefix, o::MESSAGE_INDEX)
                    .user(user)
                    .hash(conversation)
                    .u64(conversation_seq)
                    .u8(is_edit.into())
            }
            Self::InviterShare(prefix, user, inviter) => Writer::state(prefix, o::INVITER_SHARE)
                .user(user)
                .hash(inviter),
            Self::MessageId(prefix, user, page, conversation, conversation_seq) => {
                Writer::state(prefix, o::MESSAGE_ID)
                    .user(user)
                    .u64(page)
                    .hash(conversation)
                    .u64(conversation_seq)
            }
            Self::ChatState(prefix, user, chat) => {
                Writer::state(prefix, o::CHAT_STATE).user(user).user(chat)
            }
            Self::FileRecipients(prefix, file) => {
                Writer::state(prefix, o::FILE_RECIPIENTS).hash(file)
            }
            Self::SentFile(prefix, user, conversation, conversation_seq) => {
                Writer::state(prefix, o::SENT_FILE)
                    .user(user)
                    .hash(conversation)
                    .u64(conversation_seq)
            }
        }
        .0
    }

    /// Decodes a key. Its strings borrow from `bytes`.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if `bytes` is not a key that [`Key::encode`] can produce.
    pub fn decode(column: Column, bytes: &'a [u8]) -> Result<Self, Error> {
        let mut reader = Reader(bytes);
        Self::read(column, &mut reader)
            .filter(|_| reader.0.is_empty())
            .ok_or_else(|| unknown_layout_error(column_key_name(column)))
    }

    fn read(column: Column, reader: &mut Reader<'a>) -> Option<Self> {
        match column {
            Column::Node => Self::read_node(reader),
            Column::Log => Self::read_log(reader),
            Column::State => Self::read_state(reader),
        }
    }

    fn read_node(reader: &mut Reader<'a>) -> Option<Self> {
        Some(match reader.u8()? {
            ordinal::IDENTITY => Self::Identity,
            ordinal::PLAN => Self::Plan,
            ordinal::REPLICA => Self::Replica(ReplicaId(reader.u64()?)),
            ordinal::CLUSTER_CACHE => Self::ClusterCache,
            ordinal::SYNC_MARK => Self::SyncMark,
            ordinal::DELETED_RANGE => {
                Self::DeletedRange(reader.column()?, reader.length_prefixed()?)
            }
            _ => return None,
        })
    }

    fn read_log(reader: &mut Reader<'a>) -> Option<Self> {
        let replica = ReplicaId(reader.u64()?);
        Some(match reader.u8()? {
            ordinal::VOTE => Self::Vote(replica),
            ordinal::PURGED => Self::Purged(replica),
            ordinal::LOG_ENTRY => Self::LogEntry(replica, reader.u64()?),
            _ => return None,
        })
    }

    fn read_state(reader: &mut Reader<'a>) -> Option<Self> {
        let prefix = StatePrefix {
            replica: ReplicaId(reader.u64()?),
            generation: reader.u32()?,
        };
        Some(match reader.u8()? {
            ordinal::APPLIED => Self::AppliedState(prefix),
            ordinal::RAFT_STATE => Self::RaftState(prefix),
            ordinal::USER => Self::User(prefix, reader.user()?),
            ordinal::ENTRY => Self::Entry(prefix, reader.user()?, reader.u64()?),
            ordinal::EXPIRY => Self::Expiry(prefix, reader.u64()?, reader.user()?),
            ordinal::DEDUP_ENTRY => Self::DedupEntry(
                prefix,
                DedupKey {
                    day: reader.u32()?,
                    sender: reader.hash()?,
                    device: DeviceId(reader.u32()?),
                    segment: reader.u8()?,
                    recipient: reader.hash()?,
                    id: reader.text()?,
                },
            ),
            ordinal::SENDER => Self::Sender(
                prefix,
                reader.hash()?,
                reader.hash()?,
                DeviceId(reader.u32()?),
            ),
            ordinal::DEDUP_USAGE => {
                Self::DedupUsage(prefix, reader.hash()?, DeviceId(reader.u32()?))
            }
            ordinal::READ_MARK => Self::ReadMark(prefix, reader.user()?, reader.hash()?),
            ordinal::RECEIPT => Self::Receipt(prefix, reader.user()?, reader.u64()?),
            ordinal::RECEIPT_INDEX => {
                Self::ReceiptIndex(prefix, reader.user()?, reader.hash()?, reader.status()?)
            }
            ordinal::OUTBOX => Self::Outbox(prefix, OutboxId(reader.u32()?), reader.u64()?),
            ordinal::OUTBOX_INDEX => Self::OutboxIndex(
                prefix,
                OutboxId(reader.u32()?),
                reader.hash()?,
                reader.hash()?,
                reader.status()?,
            ),
            ordinal::OUTBOX_HEAD => Self::OutboxHead(prefix, OutboxId(reader.u32()?)),
            ordinal::INBOUND_MARK => Self::InboundMark(prefix, OutboxId(reader.u32()?)),
            ordinal::TRIM => Self::Trim(prefix, reader.user()?),
            ordinal::CLUSTER => Self::Cluster(prefix),
            ordinal::QUEUE_SHARE => Self::QueueShare(prefix, reader.user()?, reader.hash()?),
            ordinal::ACCOUNT_SETTINGS => Self::AccountSettings(prefix, reader.user()?),
            ordinal::ACCESS => Self::Access(prefix, reader.user()?, reader.list()?, reader.user()?),
            ordinal::BLOCK => Self::Block(prefix, reader.user()?, reader.user()?),
            ordinal::FORMER_DEVICE => {
                Self::FormerDevice(prefix, reader.user()?, DeviceId(reader.u32()?))
            }
            ordinal::SIGN_UP => Self::SignUp(prefix, reader.hash()?),
            ordinal::JOB => Self::Job(prefix, reader.u64()?, reader.u64()?),
            ordinal::FORMER_ACCOUNT => Self::FormerAccount(prefix, reader.hash()?),
            ordinal::CONTACT => Self::Contact(prefix, reader.user()?, reader.user()?),
            ordinal::PROFILE => Self::Profile(prefix, reader.user()?),
            ordinal::LOOKUPS => Self::Lookups(prefix, reader.user()?),
            ordinal::TOPIC => Self::Topic(prefix, reader.user()?, reader.text()?),
            ordinal::ITEM => Self::Item(prefix, reader.user()?, reader.text()?, reader.text()?),
            ordinal::GROUP => Self::Group(prefix, reader.user()?),
            ordinal::MEMBER => Self::Member(prefix, reader.user()?, reader.u64()?),
            ordinal::GROUP_RECEIPTS => Self::GroupReceipts(prefix, reader.user()?, reader.u64()?),
            ordinal::MEMBERSHIP => Self::Membership(prefix, reader.user()?, reader.user()?),
            ordinal::MEDIA => Self::Media(prefix, reader.user()?, reader.text()?),
            ordinal::MESSAGE_INDEX => Self::MessageIndex(
                prefix,
                reader.user()?,
                reader.hash()?,
                reader.u64()?,
                reader.flag()?,
            ),
            ordinal::INVITER_SHARE => Self::InviterShare(prefix, reader.user()?, reader.hash()?),
            ordinal::MESSAGE_ID => Self::MessageId(
                prefix,
                reader.user()?,
                reader.u64()?,
                reader.hash()?,
                reader.u64()?,
            ),
            ordinal::CHAT_STATE => Self::ChatState(prefix, reader.user()?, reader.user()?),
            ordinal::FILE_RECIPIENTS => Self::FileRecipients(prefix, reader.hash()?),
            ordinal::SENT_FILE => {
                Self::SentFile(prefix, reader.user()?, reader.hash()?, reader.u64()?)
            }
            _ => return None,
        })
    }
}

fn column_key_name(column: Column) -> &'static str {
    match column {
        Column::Node => "key in the node column",
        Column::Log => "key in the log column",
        Column::State => "key in the state column",
    }
}

/// Returns a column family's number as encoded in keys. These numbers are frozen.
fn column_number(column: Column) -> u8 {
    match column {
        Column::Node => 0,
        Column::Log => 1,
        Column::State => 2,
    }
}

fn unknown_layout_error(row_kind: &'static str) -> Error {
    Error::Corrupt {
        row_kind,
        detail: "no known layout matches".to_owned(),
    }
}

/// An encoded key. The inline capacity is enough for a key with two user hashes, a device id and a
/// UUID.
pub type KeyBytes = SmallVec<[u8; 96]>;

/// Builds a key component by component. `ranges` also uses it for range endpoints.
pub(super) struct Writer(KeyBytes);

impl Writer {
    pub(super) fn node(kind: u8) -> Self {
        Self(KeyBytes::new()).u8(kind)
    }

    pub(super) fn log(replica: ReplicaId, kind: u8) -> Self {
        Self::replica(replica).u8(kind)
    }

    pub(super) fn state(prefix: StatePrefix, kind: u8) -> Self {
        Self::state_prefix(prefix).u8(kind)
    }

    pub(super) fn state_prefix(prefix: StatePrefix) -> Self {
        Self::replica(prefix.replica).u32(prefix.generation)
    }

    pub(super) fn replica(replica: ReplicaId) -> Self {
        Self(KeyBytes::new()).u64(replica.0)
    }

    pub(super) fn u8(mut self, number: u8) -> Self {
        self.0.push(number);
        self
    }

    pub(super) fn u32(mut self, number: u32) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    pub(super) fn u64(mut self, number: u64) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    /// Appends a NUL-terminated string. Identifiers are validated on input, because an identifier
    /// that contains a NUL byte could collide with another identifier's key.
    pub(super) fn text(mut self, text: &str) -> Self {
        debug_assert!(!text.contains('\0'), "identifiers must not contain NUL");
        self.0.extend_from_slice(text.as_bytes());
        self.u8(0)
    }

    pub(super) fn user(self, user: UserRef<'_>) -> Self {
        self.text(user.as_str())
    }

    pub(super) fn hash(mut self, user: UserHash) -> Self {
        self.0.extend_from_slice(&user.0);
        self
    }

    /// Appends arbitrary bytes with a length prefix.
    fn length_prefixed(self, bytes: &[u8]) -> Self {
        let length = u16::try_from(bytes.len()).expect("key length fits in a u16");
        let mut writer = self;
        writer.0.extend_from_slice(&length.to_be_bytes());
        writer.0.extend_from_slice(bytes);
        writer
    }

    fn status(self, status: Status) -> Self {
        let number = u8::try_from(i32::from(status));
        self.u8(number.expect("status numbers are below 256"))
    }

    pub(super) fn finish(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

/// Decodes a key from front to back.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    fn flag(&mut self) -> Option<bool> {
        let byte = self.u8()?;
        (byte < 2).then_some(byte == 1)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn text(&mut self) -> Option<&'a str> {
        let end = self.0.iter().position(|&byte| byte == 0)?;
        let (text, rest) = self.0.split_at(end);
        self.0 = &rest[1..];
        std::str::from_utf8(text).ok()
    }

    fn user(&mut self) -> Option<UserRef<'a>> {
        self.text().map(UserRef::new)
    }

    fn hash(&mut self) -> Option<UserHash> {
        self.array().map(UserHash)
    }

    fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let length = self.array().map(u16::from_be_bytes)?;
        let (bytes, rest) = self.0.split_at_checked(length.into())?;
        self.0 = rest;
        Some(bytes)
    }

    fn column(&mut self) -> Option<Column> {
        let number = self.u8()?;
        let mut columns = [Column::Node, Column::Log, Column::State].into_iter();
        columns.find(|column| column_number(*column) == number)
    }

    fn list(&mut self) -> Option<AccessList> {
        AccessList::try_from(i32::from(self.u8()?)).ok()
    }

    fn status(&mut self) -> Option<Status> {
        Status::try_from(i32::from(self.u8()?)).ok()
    }
}
