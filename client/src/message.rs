//! The types that go into and come out of a client.

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message as _;
use roost_api::v1::{self, Kind, Status};

use crate::clock::Moment;
use crate::error::ServerError;

/// A position in a user's queue, ordered by incarnation, then by `seq`.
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
    /// Rises when the account is created again.
    pub incarnation: u64,
    /// Counts the entries of the incarnation, from 1.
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

/// The final answer to one send: accepted (or a later status), or rejected permanently.
#[derive(Clone, Debug)]
pub struct SendResult {
    /// The message's id.
    pub id: String,
    /// Its recipient.
    pub to: String,
    /// `Accepted` or a later status, `Expired`, or `Rejected`.
    pub status: Status,
    /// The entry's place in the recipient's queue, if it was accepted.
    pub message_ref: Option<Cursor>,
    /// Why it was rejected.
    pub error: Option<ServerError>,
    /// The watch during which the message was last sent; 0 for none.
    pub(crate) watch: u64,
}

impl SendResult {
    /// Whether the message is or was in the recipient's queue.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        matches!(
            self.status,
            Status::Accepted | Status::Delivered | Status::Read | Status::Expired
        )
    }

    /// Whether the message has reached `status`, or never will because it expired or was rejected.
    #[must_use]
    pub fn has_reached(&self, status: Status) -> bool {
        self.status as i32 >= status as i32 && self.status != Status::Unspecified
    }
}

/// An accepted message, for a caller that stores it and asks for its status in a later run:
/// [`Client::wait_status`](crate::Client::wait_status) takes it as an [`Answer`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AcceptedMessage {
    id: String,
    to: String,
    place: Cursor,
}

impl SendResult {
    /// What must be stored to ask for the message's status later. `None` if it was not accepted.
    #[must_use]
    pub fn accepted_message(&self) -> Option<AcceptedMessage> {
        Some(AcceptedMessage {
            id: self.id.clone(),
            to: self.to.clone(),
            place: self.message_ref?,
        })
    }
}

impl From<AcceptedMessage> for SendResult {
    fn from(accepted: AcceptedMessage) -> Self {
        Self {
            id: accepted.id,
            to: accepted.to,
            status: Status::Accepted,
            message_ref: Some(accepted.place),
            error: None,
            watch: 0,
        }
    }
}

/// A skipped range of at least this length follows a loss of data on the server. It says that entries may be missing, not how many.
pub const LOST_RANGE_MIN: u64 = 1 << 31;

/// One item of the user's own queue. Numbers never repeat or decrease within an incarnation.
#[derive(Clone, Debug, PartialEq)]
pub enum Incoming {
    /// A message to this user.
    Delivery(Delivery),
    /// A message that another device of this user has sent. `envelope.to` is its recipient. `envelope.place` is its place in the
    /// recipient's queue, to which [`Receipt`]s refer.
    Copy(Delivery),
    /// News about the user's account from the server. `envelope.body` is an encoded [`v1::Notice`].
    Notice(Delivery),
    /// This device never gets these entries: they have expired, or the queue was full and another device of the user had
    /// received them, or this device itself has sent the messages.
    Skipped {
        /// The queue's incarnation.
        incarnation: u64,
        /// First of the range.
        first: u64,
        /// Last of the range, inclusive.
        last: u64,
        /// The range is known to hold only messages that this device itself has sent, so nothing is missing.
        own: bool,
    },
    /// These entries were neither delivered nor reported as skipped: another session of this device has acknowledged them.
    Missing {
        /// The queue's incarnation.
        incarnation: u64,
        /// First of the range.
        first: u64,
        /// Last of the range, inclusive.
        last: u64,
    },
}

impl Incoming {
    /// The end of this item: the cursor to acknowledge once the item is stored.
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

/// An entry of the user's own queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Delivery {
    /// The queue's incarnation.
    pub incarnation: u64,
    /// Its number in the queue.
    pub seq: u64,
    /// The message.
    pub envelope: v1::Envelope,
}

/// Where messages come from: a user, or a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageSource {
    pub(crate) from: String,
    /// With a group: the place of the last message.
    pub(crate) message_ref: Option<Cursor>,
}

impl MessageSource {
    /// The user or the group.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.from
    }
}

impl From<&str> for MessageSource {
    /// This user.
    fn from(user: &str) -> Self {
        user.to_owned().into()
    }
}

impl From<String> for MessageSource {
    /// This user.
    fn from(user: String) -> Self {
        Self {
            from: user,
            message_ref: None,
        }
    }
}

impl From<&v1::Envelope> for MessageSource {
    /// The sender of this message, or the group that it was sent to.
    fn from(envelope: &v1::Envelope) -> Self {
        if envelope.group.is_empty() {
            envelope.from.clone().into()
        } else {
            Self {
                from: envelope.group.clone(),
                message_ref: envelope.message_ref.map(Cursor::from),
            }
        }
    }
}

impl Delivery {
    /// The cursor to acknowledge once the entry is stored.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        Cursor {
            incarnation: self.incarnation,
            seq: self.seq,
        }
    }
}

/// A message's text for people. `None` if it has none: it is data, or a notice.
#[must_use]
pub fn message_text(envelope: &v1::Envelope) -> Option<Cow<'_, str>> {
    match envelope.kind() {
        Kind::Text | Kind::Unspecified => std::str::from_utf8(&envelope.body).ok().map(Cow::from),
        Kind::Stanza | Kind::File => Some(Cow::from(match message_file(envelope) {
            Some(file) => {
                let summary = format!("{} ({})", file.name, format_size(file.size));
                match &file.caption[..] {
                    "" => summary,
                    text => format!("{summary}: {text}"),
                }
            }
            None => v1::Stanza::decode(envelope.body.clone()).ok()?.text,
        })),
        Kind::Data | Kind::Notice => None,
    }
}

/// The file that a message is about, also if it comes from an XMPP client. `None` if there is none.
#[must_use]
pub fn message_file(envelope: &v1::Envelope) -> Option<v1::File> {
    let body = envelope.body.clone();
    match envelope.kind() {
        Kind::File => v1::File::decode(body).ok(),
        Kind::Stanza => v1::Stanza::decode(body).ok()?.file,
        _ => None,
    }
}

/// A number of bytes for people.
fn format_size(bytes: u64) -> String {
    match bytes {
        0..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} kB", bytes / 1_000),
        _ => format!("{} MB", bytes / 1_000_000),
    }
}

/// News about the user's account, as a text for people.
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
                ", because it was not connected for a long time"
            } else {
                ""
            };
            format!(
                "device {} was removed from your account{reason}",
                format_device(&device)
            )
        }
        Ok(Some(NoticeKind::ContactChanged(changed))) => format_contact_notice(&changed),
        Ok(Some(NoticeKind::BlockChanged(changed))) => {
            if changed.blocked {
                format!("{} is blocked", changed.user)
            } else {
                format!("{} is no longer blocked", changed.user)
            }
        }
        Ok(Some(NoticeKind::GroupChanged(changed))) => format_group_notice(&changed),
        Ok(Some(NoticeKind::LockChanged(changed))) => format_lock_notice(&changed),
        Ok(Some(NoticeKind::Read(read))) => {
            let device = envelope.device;
            format!(
                "your device {device} has read the messages of {}",
                read.from
            )
        }
        Ok(Some(NoticeKind::Undelivered(undelivered))) => {
            let (members, group) = (undelivered.members.join(", "), &undelivered.group);
            format!(
                "message {} to {group} does not reach {members}: their queues are full",
                undelivered.id
            )
        }
        Ok(None) | Err(_) => {
            "a notice about your account that this version does not know".to_owned()
        }
    }
}

fn format_lock_notice(changed: &v1::LockNotice) -> String {
    let actor = match changed.device {
        0 => "an administrator".to_owned(),
        device => format!("device {device} ({})", changed.name),
    };
    if changed.is_set {
        format!(
            "{actor} has set a registration lock: soon your number can be registered only with its code. If this was not you, \
             remove the device and the lock now, or register your number again"
        )
    } else {
        format!("{actor} has removed the registration lock")
    }
}

fn format_group_notice(changed: &v1::GroupNotice) -> String {
    let v1::GroupNotice {
        group,
        name,
        by: actor,
        ..
    } = changed;
    let mut text = format!("{actor} has changed the group {name} ({group})");
    for (label, users) in [("added", &changed.added), ("removed", &changed.removed)] {
        if !users.is_empty() {
            text += &format!(", {label}: {}", users.join(", "));
        }
    }
    let roles = changed.roles.iter();
    let roles = roles.map(|it| format!(", {} is now {}", it.user, role_name(it.role())));
    text + &roles.collect::<String>()
}

/// A role in a group, as a word for people.
#[must_use]
pub fn role_name(role: v1::GroupRole) -> &'static str {
    match role {
        v1::GroupRole::Owner => "owner",
        v1::GroupRole::Admin => "administrator",
        v1::GroupRole::Member | v1::GroupRole::Unspecified => "member",
    }
}

fn format_contact_notice(changed: &v1::ContactNotice) -> String {
    let user = changed.contact.as_ref().map_or("", |contact| &contact.user);
    match changed.action() {
        v1::Subscription::Subscribe => format!("{user} asks to see when you are online"),
        v1::Subscription::Subscribed => format!("{user} lets you see their presence"),
        v1::Subscription::Unsubscribe => {
            format!("{user} no longer wants to see when you are online")
        }
        v1::Subscription::Unsubscribed => format!("{user} does not let you see their presence"),
        v1::Subscription::Unspecified => format!("your contact {user} was changed"),
    }
}

/// A new status of messages that this user sent to `peer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Rises with every receipt of this user; see [`Client::ack_receipts`](crate::Client::ack_receipts).
    pub revision: u64,
    /// The recipient of the messages.
    pub peer: String,
    /// `Delivered`, `Read` or `Expired`.
    pub status: Status,
    /// The incarnation of the peer's queue to which the numbers belong.
    pub incarnation: u64,
    /// Every accepted message up to this seq, except those reported expired before.
    pub up_to_seq: u64,
    /// Instead of `up_to_seq`: exactly these ranges, both ends included.
    pub ranges: Vec<(u64, u64)>,
    /// With `up_to_seq`: messages in these ranges were lost by the server. They have expired, unless they were delivered before.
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

/// An event of the session.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A session has begun.
    Connected {
        /// The name of the server's node.
        node: String,
    },
    /// The session has ended, and the client reconnects.
    Disconnected {
        /// The reason.
        reason: String,
    },
    /// The server sends receipts from now on.
    Watching,
    /// Receipts up to this revision were dropped before this client received them. The client asks for the status of the messages
    /// that callers wait for. A caller that tracks statuses itself must send its open messages again under their ids.
    ReceiptsMissed {
        /// Acknowledge this revision like any other.
        up_to: u64,
    },
    /// The server rejected an acknowledgement permanently.
    AckRejected(ServerError),
    /// The server rejected the client's cursor. Reading continues at the server's cursor.
    CursorReset,
    /// The client has ended.
    Terminated(crate::Error),
}

/// A message for the pipeline.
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
    /// Given by the caller; otherwise `made` on the server's clock.
    pub(crate) sent_at_ms: Option<u64>,
}
