//! Types that a client sends and receives: send results, queue entries, receipts and events.

use bytes::Bytes;
use prost::Message as _;
use roost_api::content::{Body, Content};
use roost_api::v1::{self, Kind, Status};

use crate::error::ServerError;
use crate::suspend_aware_clock::Moment;

/// A position in a user's queue, or a message ref. Ordered by incarnation, then by `seq`.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Cursor {
    /// Incarnation of the queue. Increases when the account is recreated.
    pub incarnation: u64,
    /// Sequence number within the incarnation, starting at 1.
    pub seq: u64,
}

impl From<v1::Cursor> for Cursor {
    fn from(cursor: v1::Cursor) -> Self {
        Self {
            incarnation: cursor.incarnation,
            seq: cursor.seq,
        }
    }
}

impl From<Cursor> for v1::Cursor {
    fn from(cursor: Cursor) -> Self {
        Self {
            incarnation: cursor.incarnation,
            seq: cursor.seq,
        }
    }
}

/// Final result of a send: accepted (or a later status), or permanently rejected.
#[derive(Clone, Debug)]
pub struct SendResult {
    /// The message id.
    pub id: String,
    /// The recipient: a user id or a group address.
    pub to: String,
    /// `Accepted`, `Delivered`, `Read`, `Expired` or `Rejected`.
    pub status: Status,
    /// The message's ref, if it was accepted. [`Receipt`]s refer to its `seq`, which is unrelated
    /// to the recipient's queue.
    pub message_ref: Option<Cursor>,
    /// The error, if the message was rejected. Its code is usually one of:
    ///
    /// - `NOT_FOUND`: the recipient has no account, or is a group that the sender does not belong
    ///   to.
    /// - `QUEUE_FULL`: the recipient's queue is full.
    /// - `SENDER_QUOTA`: the sender has used up their share of the recipient's queue.
    /// - `TOO_LARGE`: the body exceeds the server's size limit.
    /// - `INVALID`: the id, recipient, content or TTL is malformed.
    /// - `FORBIDDEN`: the sender may not post to the group, or may not edit or delete the related
    ///   message.
    /// - `ID_TOO_OLD`: the id is too old to be deduplicated. An earlier attempt may have been
    ///   accepted.
    /// - `POSITION_TAKEN`: the server processed the message, but no longer has the result.
    /// - `INTERNAL`: the server failed. The message may have been accepted.
    pub error: Option<ServerError>,
    /// Number of the watch (the period in which the server pushes receipts) during which the
    /// message was last sent, or 0 if no watch was active.
    pub(crate) watch: u64,
}

impl SendResult {
    /// Returns whether the server accepted the message, even if it has since expired.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        matches!(
            self.status,
            Status::Accepted | Status::Delivered | Status::Read | Status::Expired
        )
    }

    /// Returns whether the message has reached `status`, or never will because it expired or was
    /// rejected.
    #[must_use]
    pub fn has_reached(&self, status: Status) -> bool {
        self.status as i32 >= status as i32 && self.status != Status::Unspecified
    }
}

/// Serializable reference to an accepted message, for querying its status after a restart. Convert
/// it into a [`SendResult`] to pass it to [`Client::wait_status`](crate::Client::wait_status).
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AcceptedMessage {
    id: String,
    to: String,
    message_ref: Cursor,
}

impl SendResult {
    /// Returns the data to persist in order to query the message's status later, or `None` if the
    /// message was not accepted.
    #[must_use]
    pub fn accepted_message(&self) -> Option<AcceptedMessage> {
        Some(AcceptedMessage {
            id: self.id.clone(),
            to: self.to.clone(),
            message_ref: self.message_ref?,
        })
    }
}

impl From<AcceptedMessage> for SendResult {
    fn from(accepted: AcceptedMessage) -> Self {
        Self {
            id: accepted.id,
            to: accepted.to,
            status: Status::Accepted,
            message_ref: Some(accepted.message_ref),
            error: None,
            watch: 0,
        }
    }
}

/// Minimum length, in seqs, of a skipped range that indicates data loss on the server. Entries may
/// be missing, but the length of the range does not indicate how many.
pub const LOST_RANGE_MIN: u64 = 1 << 31;

/// An item from the user's queue. Seqs never repeat or decrease within an incarnation.
#[derive(Clone, Debug, PartialEq)]
pub enum Incoming {
    /// A message to this user.
    Delivery(Delivery),
    /// A message sent by another device of this user. `envelope.to` is its recipient, and
    /// [`Receipt`]s refer to `envelope.message_ref`.
    Copy(Delivery),
    /// A system message about the user's account. `envelope.body` is an encoded [`v1::Notice`].
    Notice(Delivery),
    /// Entries that this device will never receive: they expired, were evicted from a full queue
    /// after another of the user's devices received them, or were sent by this device.
    Skipped {
        /// The queue's incarnation.
        incarnation: u64,
        /// First seq of the range.
        first: u64,
        /// Last seq of the range, inclusive.
        last: u64,
        /// Whether the range is known to contain only messages sent by this device or server-side
        /// history, in which case nothing is missing.
        own: bool,
    },
    /// Entries that were neither delivered nor reported as skipped, because another session of this
    /// device acknowledged them.
    Missing {
        /// The queue's incarnation.
        incarnation: u64,
        /// First seq of the range.
        first: u64,
        /// Last seq of the range, inclusive.
        last: u64,
    },
}

impl Incoming {
    /// Returns the cursor at the end of this item. Acknowledge it once the item is stored.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        let (incarnation, seq) = match self {
            Self::Delivery(entry) | Self::Copy(entry) | Self::Notice(entry) => {
                (entry.incarnation, entry.seq)
            }
            Self::Skipped {
                incarnation, last, ..
            }
            | Self::Missing {
                incarnation, last, ..
            } => (*incarnation, *last),
        };
        Cursor { incarnation, seq }
    }
}

/// An entry of the user's queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Delivery {
    /// The queue's incarnation.
    pub incarnation: u64,
    /// The entry's sequence number in the queue. Replies and receipts use `envelope.message_ref`
    /// instead.
    pub seq: u64,
    /// The message. The server vouches for its `accepted_ms`, whereas the sender chooses
    /// `sent_at_ms`.
    pub envelope: v1::Envelope,
}

/// The last message that the user has read in a chat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPosition {
    /// The sender's user id, or the group's address.
    pub chat: String,
    /// The message's `Envelope.message_ref`.
    pub message_ref: Option<Cursor>,
    /// The cursor of the message's entry, or a later one.
    pub up_to: Cursor,
}

impl From<&Delivery> for ReadPosition {
    fn from(delivery: &Delivery) -> Self {
        let v1::Envelope { from, group, .. } = &delivery.envelope;
        Self {
            chat: if group.is_empty() { from } else { group }.clone(),
            message_ref: delivery.envelope.message_ref.map(Cursor::from),
            up_to: delivery.cursor(),
        }
    }
}

impl Delivery {
    /// Returns the cursor to acknowledge once the entry is stored.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        Cursor {
            incarnation: self.incarnation,
            seq: self.seq,
        }
    }
}

/// Returns a message as one text, or `None` for data, notices and unsupported messages. For its
/// full meaning, use [`Content::of`].
#[must_use]
pub fn message_text(envelope: &v1::Envelope) -> Option<String> {
    match Content::of(envelope) {
        Content::Post {
            body: Body::Data | Body::Encrypted | Body::Unsupported,
            ..
        } => None,
        Content::Post {
            body: Body::File(file),
            ..
        } => {
            let summary = format!("{} ({})", file.name, format_size(file.size));
            Some(match &file.caption[..] {
                "" => summary,
                text => format!("{summary}: {text}"),
            })
        }
        content => Some(content.text().to_owned()),
    }
}

/// Returns the file attached to a message, if any. Also handles messages from XMPP clients.
#[must_use]
pub fn message_file(envelope: &v1::Envelope) -> Option<v1::File> {
    Content::of(envelope).file().cloned()
}

/// Formats a byte count for display.
fn format_size(bytes: u64) -> String {
    match bytes {
        0..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} kB", bytes / 1_000),
        _ => format!("{} MB", bytes / 1_000_000),
    }
}

/// Returns a human-readable description of an account notice.
#[must_use]
pub fn notice_text(envelope: &v1::Envelope) -> String {
    use v1::notice::Notice as NoticeKind;
    let format_device = |device: &v1::DeviceNotice| format!("{} ({})", device.device, device.name);
    match v1::Notice::decode(envelope.body.clone()).map(|notice| notice.notice) {
        Ok(Some(NoticeKind::DeviceAdded(device))) => {
            format!(
                "device {} was added to your account",
                format_device(&device)
            )
        }
        Ok(Some(NoticeKind::DeviceRemoved(device))) => {
            let reason = if device.was_idle {
                " because it was inactive for too long"
            } else {
                ""
            };
            format!(
                "device {} was removed from your account{reason}",
                format_device(&device)
            )
        }
        Ok(Some(NoticeKind::KeysChanged(_))) => "the keys of your devices have changed".to_owned(),
        Ok(Some(NoticeKind::ContactChanged(change))) => format_contact_notice(&change),
        Ok(Some(NoticeKind::BlockChanged(change))) => {
            if change.blocked {
                format!("{} is blocked", change.user)
            } else {
                format!("{} is no longer blocked", change.user)
            }
        }
        Ok(Some(NoticeKind::GroupChanged(change))) => format_group_notice(&change),
        Ok(Some(NoticeKind::LockChanged(change))) => format_lock_notice(&change),
        Ok(Some(NoticeKind::Read(read))) => {
            let device = envelope.device;
            match &*read.from {
                "" => format!("your device {device} read the account notices"),
                from => format!("your device {device} read the messages from {from}"),
            }
        }
        Ok(Some(NoticeKind::ChatsChanged(states))) => {
            let chats: Vec<_> = states.chats.iter().map(|state| &*state.chat).collect();
            let device = envelope.device;
            let chats = chats.join(", ");
            format!("your device {device} changed the chat with {chats}")
        }
        Ok(Some(NoticeKind::Undelivered(undelivered))) => {
            let members = undelivered.members.join(", ");
            let group = &undelivered.group;
            format!(
                "message {} to {group} was not delivered to {members}: their queues are full",
                undelivered.id
            )
        }
        Ok(Some(NoticeKind::ServiceEvent(_))) => "an event for this account's webhook".to_owned(),
        Ok(None) | Err(_) => {
            "unsupported account notice (not recognized by this version)".to_owned()
        }
    }
}

fn format_lock_notice(notice: &v1::LockNotice) -> String {
    let actor = match notice.device {
        0 => "an administrator".to_owned(),
        device => format!("device {device} ({})", notice.name),
    };
    if notice.is_set {
        format!(
            "{actor} set a registration lock: its code will soon be required to register your \
             number. If this was not you, remove the device and the lock now, or register your \
             number again"
        )
    } else {
        format!("{actor} removed the registration lock")
    }
}

fn format_group_notice(notice: &v1::GroupNotice) -> String {
    let v1::GroupNotice {
        group,
        name,
        by: actor,
        ..
    } = notice;
    let mut text = format!("{actor} updated the group {name} ({group})");
    for (label, users) in [("added", &notice.added), ("removed", &notice.removed)] {
        if !users.is_empty() {
            text += &format!(", {label}: {}", users.join(", "));
        }
    }
    match notice.mute_ends_ms {
        Some(0) => text += ", your mute has ended",
        Some(_) => text += ", you are muted",
        None => {}
    }
    let roles = notice.roles.iter();
    let roles =
        roles.map(|member| format!(", {} is now {}", member.user, role_name(member.role())));
    text + &roles.collect::<String>()
}

/// Returns the display name of a group role.
#[must_use]
pub fn role_name(role: v1::GroupRole) -> &'static str {
    match role {
        v1::GroupRole::Owner => "owner",
        v1::GroupRole::Admin => "administrator",
        v1::GroupRole::Member | v1::GroupRole::Unspecified => "member",
    }
}

fn format_contact_notice(notice: &v1::ContactNotice) -> String {
    let user = notice.contact.as_ref().map_or("", |contact| &contact.user);
    match notice.action() {
        v1::Subscription::Subscribe => format!("{user} wants to see when you are online"),
        v1::Subscription::Subscribed => format!("{user} is sharing their presence with you"),
        v1::Subscription::Unsubscribe => {
            format!("{user} no longer wants to see when you are online")
        }
        v1::Subscription::Unsubscribed => format!("{user} is not sharing their presence with you"),
        v1::Subscription::Unspecified => format!("your contact {user} was updated"),
    }
}

/// A status update for messages that this user sent to `peer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Revision number, which increases with every receipt for this user. Pass it to
    /// [`Client::ack_receipts`](crate::Client::ack_receipts).
    pub revision: u64,
    /// The recipient of the messages.
    pub peer: String,
    /// `Delivered`, `Read` or `Expired`.
    pub status: Status,
    /// Incarnation of the message refs that the seqs belong to.
    pub incarnation: u64,
    /// Watermark: covers every accepted message up to and including this seq, except those already
    /// reported as expired.
    pub up_to_seq: u64,
    /// Inclusive seq ranges that the receipt covers, as an alternative to `up_to_seq`.
    pub ranges: Vec<(u64, u64)>,
    /// Inclusive seq ranges that the server lost. Sent together with `up_to_seq`. Messages in these
    /// ranges count as expired unless they were already delivered.
    pub lost: Vec<(u64, u64)>,
}

impl From<v1::Receipt> for Receipt {
    fn from(receipt: v1::Receipt) -> Self {
        let pairs = |ranges: &[v1::Range]| ranges.iter().map(|r| (r.first, r.last)).collect();
        Self {
            revision: receipt.revision,
            status: receipt.status(),
            incarnation: receipt.incarnation,
            up_to_seq: receipt.up_to_seq,
            ranges: pairs(&receipt.ranges),
            lost: pairs(&receipt.lost),
            peer: receipt.peer,
        }
    }
}

/// A session lifecycle event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A session was established.
    Connected {
        /// Name of the node that serves the session.
        node: String,
    },
    /// The session ended or a connection attempt failed. The client reconnects automatically.
    Disconnected {
        /// Human-readable cause.
        reason: String,
    },
    /// The server has started to push receipts.
    Watching,
    /// Receipts up to a revision were dropped before this client received them. The client queries
    /// the status of messages that callers are waiting for. A caller that tracks statuses itself
    /// must resend its unresolved messages with their original ids.
    ReceiptsMissed {
        /// The last missed revision. Acknowledge it like any other.
        up_to: u64,
    },
    /// The server permanently rejected an acknowledgment, for example with `BAD_CURSOR`.
    AckRejected(ServerError),
    /// The server rejected the client's cursor (`BAD_CURSOR`). Delivery resumes at the server's
    /// cursor.
    CursorReset,
    /// The client has terminated and will not reconnect.
    Terminated(crate::Error),
}

/// A message submitted to the send pipeline.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) id: String,
    pub(crate) to: String,
    pub(crate) kind: Kind,
    pub(crate) body: Bytes,
    pub(crate) ttl_ms: u64,
    pub(crate) urgent: bool,
    pub(crate) relates_to: Option<Box<v1::Reference>>,
    pub(crate) created_at: Moment,
    /// Timestamp supplied by the caller. Defaults to `created_at`, converted to the server's clock.
    pub(crate) sent_at_ms: Option<u64>,
}
