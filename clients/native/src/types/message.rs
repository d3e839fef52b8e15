//! Messages and their content.

use std::collections::HashMap;

use roost_api::v1;
use serde::{Deserialize, Serialize};

use super::{GroupMember, KeyChange, base64_bytes};

/// A stored message or system event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The id of the user or group.
    pub chat: String,
    /// Identifies the message within its chat on this device. Never changes.
    pub local_id: i64,
    /// The position in the chat, and the cursor for paging. Compare it bytewise, and do not parse
    /// it. It changes when the server accepts or rejects a queued message.
    pub sort_key: String,
    /// The id that the sending device chose.
    pub id: String,
    /// The sender's user id. Empty for an account notice.
    pub author: String,
    /// Whether this user sent the message, from any device.
    pub is_own: bool,
    /// Time at which the message was written, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The text, a file's caption, or a custom message's fallback. Empty for other content.
    pub text: String,
    /// The kind of message, and its details.
    pub content: Content,
    /// Set only for this user's own messages.
    pub status: Option<DeliveryStatus>,
    /// For a rejected message, the protocol error code.
    pub rejection_code: Option<String>,
    /// With the code `POLICY_VIOLATION`, the text that the app's backend has given for the user.
    pub rejection_reason: Option<String>,
    /// Whether the message may have expired unnoticed, because this device missed receipts.
    pub is_status_unknown: bool,
    /// Group members who did not get the message because their queues were full, or who could not
    /// decrypt it.
    pub not_delivered_to: Vec<String>,
    /// Whether the message counts toward its chat's `unread`.
    pub is_unread: bool,
    /// Whether the author has edited the text.
    pub is_edited: bool,
    /// Whether the message is history, for which the app should not alert the user.
    pub is_imported: bool,
    /// Whether the message was encrypted end to end. In an encrypted chat, mark a message that was
    /// not, because the server could have written it. It is false while the message is queued.
    #[serde(default)]
    pub is_encrypted: bool,
    /// The message that this one replies to.
    pub reply: Option<Quote>,
    /// Emoji by user id.
    pub reactions: HashMap<String, String>,
    /// Identifies the message in its chat, together with its author. Unset until it is accepted.
    pub message_ref: Option<Cursor>,
    /// Position in this user's queue. Unset for messages that this device has sent.
    pub queue_position: Option<Cursor>,
    /// The server's time when the author's device first sent the message. Unset until it is
    /// accepted.
    pub sent_at_ms: Option<i64>,
    /// The version of each user's last reaction, and under the key `""`, of the last edit.
    #[serde(default)]
    pub versions: HashMap<String, Version>,
}

/// Identifies a message on this device.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MessageKey {
    /// The id of the user or group.
    pub chat: String,
    /// The message's local id.
    pub local_id: i64,
}

/// An action that took effect on this device, and has then failed for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Identifies the failure for `dismiss_failure`.
    pub id: i64,
    /// The id of the user or group.
    pub chat: String,
    /// The action that has failed.
    pub action: FailedAction,
    /// The message concerned, if it was on this device.
    pub local_id: Option<i64>,
    /// The protocol error code. With `ID_TOO_OLD`, an earlier attempt may have succeeded.
    pub code: String,
    /// With the code `POLICY_VIOLATION`, the text that the app's backend has given for the user.
    pub reason: Option<String>,
}

/// The action that a failure reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailedAction {
    /// Others may not see the reaction.
    Reaction,
    /// Others may still see the old text.
    Edit,
    /// Others may still see the message.
    Deletion,
    /// A change to the chat's state has not reached the user's other devices.
    ChatSettings,
}

/// Orders the reactions or edits of one user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The seq in the ref of the reaction or edit itself.
    pub seq: i64,
    /// The server's time when it was first sent.
    pub sent_at_ms: i64,
}

/// A position in a user's queue or in a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// Increases when the account or group is deleted and created again.
    pub incarnation: i64,
    /// The sequence number.
    pub seq: i64,
}

/// The kind of a message, and its details.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum Content {
    /// Only the message's `text`.
    #[default]
    Text,
    /// An image, voice message or other file.
    File {
        /// The file's metadata.
        metadata: FileMetadata,
    },
    /// A message of a type that an app defines. Show the message's `text` if you do not know the
    /// type. Any user can send any payload, so validate it.
    Custom {
        /// The type, such as `com.example.order`.
        custom_type: String,
        /// The app's data, usually JSON.
        payload: String,
    },
    /// The message was deleted for everyone.
    Deleted {
        /// Whether this user deleted it.
        is_by_self: bool,
    },
    /// The message was edited or deleted before it arrived. The edit or deletion follows.
    Redacted,
    /// A message that is invalid, or that only a newer client can display.
    Unsupported,
    /// An encrypted message that this device cannot read, usually because it was sent before this
    /// device was added. Unless another device has read it, its sender sees that it was not delivered.
    Undecryptable,
    /// The keys of the message's author have changed. Only this device has the message.
    KeysChanged {
        /// The change.
        change: KeyChange,
    },
    /// The message's author has changed the group.
    GroupChanged {
        /// The name, if the group was renamed.
        name: Option<String>,
        /// Set if the change restricts posting to admins or lifts that restriction.
        only_admins_post: Option<bool>,
        /// Set if the author has muted this user, or with 0, lifted the mute; see `Group`.
        mute_ends_ms: Option<i64>,
        /// New members.
        added: Vec<String>,
        /// Former members.
        removed: Vec<String>,
        /// The members whose role has changed.
        roles: Vec<GroupMember>,
        /// Whether the group's avatar has changed.
        has_new_avatar: bool,
    },
    /// Messages have expired or were evicted before this device received them.
    Gap {
        /// Whether the server was rolled back, so that messages may or may not be missing.
        is_rollback: bool,
    },
    /// A security-relevant change to the user's account.
    AccountChanged {
        /// The change.
        change: AccountChange,
        /// The name of the device concerned. Empty if an administrator made the change.
        device: String,
    },
}

/// A security-relevant change to the user's account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountChange {
    /// A device was added.
    DeviceAdded,
    /// A device was removed.
    DeviceRemoved,
    /// The registration lock was set or changed.
    LockSet,
    /// The registration lock was removed.
    LockRemoved,
    /// This device has signed in again, and lacks the messages that arrived in between.
    SignedInAgain,
}

/// The metadata of a message's file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMetadata {
    /// The file's id on the server. Empty until the upload is complete.
    pub id: String,
    /// The name, without path separators or characters that could disguise the extension.
    pub name: String,
    /// The media type, such as `image/jpeg`.
    pub mime_type: String,
    /// The size of the content.
    pub size_bytes: i64,
    /// SHA-256 of the content.
    #[serde(with = "base64_bytes")]
    pub digest: Vec<u8>,
    /// A small image to display until the file is downloaded, or empty.
    #[serde(with = "base64_bytes")]
    pub thumbnail: Vec<u8>,
    /// Width in pixels; 0 if unknown.
    pub width: u32,
    /// Height in pixels; 0 if unknown.
    pub height: u32,
    /// Length of audio or video; 0 if unknown.
    pub duration_ms: u32,
    /// For a voice message, up to 64 amplitudes from 0 to 255.
    #[serde(with = "base64_bytes")]
    pub waveform: Vec<u8>,
    /// The key with which the content is encrypted on the server, or empty.
    #[serde(default, with = "base64_bytes")]
    pub key: Vec<u8>,
    /// Whether the content is on this device.
    pub is_downloaded: bool,
    /// Whether the server no longer has the file.
    pub is_expired: bool,
}

/// A file to send. It is sent unchanged, so the app must strip a photo's GPS metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The file, which is copied into the store.
    pub path: String,
    /// The media type, such as `image/jpeg`.
    pub mime_type: String,
    /// The name that recipients see. Defaults to the last component of `path`.
    pub name: Option<String>,
    /// The caption.
    #[serde(default)]
    pub text: String,
    /// A JPEG of a few kilobytes that recipients see before the download.
    #[serde(default, with = "base64_bytes")]
    pub thumbnail: Vec<u8>,
    /// Width in pixels.
    #[serde(default)]
    pub width: u32,
    /// Height in pixels.
    #[serde(default)]
    pub height: u32,
    /// Length of audio or video.
    #[serde(default)]
    pub duration_ms: u32,
    /// For a voice message, up to 64 amplitudes from 0 to 255.
    #[serde(default, with = "base64_bytes")]
    pub waveform: Vec<u8>,
}

/// The content of a message's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileData {
    /// The content.
    #[serde(with = "base64_bytes")]
    pub bytes: Vec<u8>,
    /// The media type.
    pub mime_type: String,
}

/// The current state of a quoted message. Deleting that message also empties the quote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quote {
    /// The quoted message's author.
    pub author: String,
    /// Its local id, if it is or was on this device.
    pub local_id: Option<i64>,
    /// Its position on the server.
    pub message_ref: Option<Cursor>,
    /// Its id, if the reply was encrypted and has named it.
    pub id: Option<String>,
    /// The first 1,000 characters of its text or caption.
    pub text: String,
    /// Its file.
    pub file: Option<FileMetadata>,
    /// Whether it has been deleted.
    pub is_deleted: bool,
}

/// The progress of an outgoing message. It never moves backward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryStatus {
    /// Stored on this device.
    Queued,
    /// Fsynced on a majority of replicas.
    Accepted,
    /// Stored on one of the recipient's devices.
    Delivered,
    /// Read by the recipient.
    Read,
    /// Not delivered: its time to live has ended, or the recipient could not decrypt it.
    Expired,
    /// Permanently rejected by the server.
    Rejected,
    /// This device lost track of it before the server responded, for example by being removed from
    /// its account.
    Unknown,
}

impl Message {
    pub(crate) fn file(&self) -> Option<&FileMetadata> {
        match &self.content {
            Content::File { metadata: file } => Some(file),
            _ => None,
        }
    }

    pub(crate) fn file_mut(&mut self) -> Option<&mut FileMetadata> {
        match &mut self.content {
            Content::File { metadata: file } => Some(file),
            _ => None,
        }
    }

    pub(crate) fn has_text(&self) -> bool {
        matches!(
            self.content,
            Content::Text | Content::File { .. } | Content::Custom { .. }
        )
    }

    /// Whether the message was encrypted, and this device could read it.
    pub(crate) fn is_authentic(&self) -> bool {
        self.is_encrypted && self.content != Content::Undecryptable
    }

    pub(crate) fn is_deleted(&self) -> bool {
        matches!(self.content, Content::Deleted { .. })
    }
}

/// Converts a number from the wire. A sender can choose any value, and SQLite's are signed. The
/// limit leaves room for sums.
pub(crate) fn clamp(value: u64) -> i64 {
    value.min(1 << 60) as i64
}

impl From<v1::Cursor> for Cursor {
    fn from(cursor: v1::Cursor) -> Self {
        Self {
            incarnation: clamp(cursor.incarnation),
            seq: clamp(cursor.seq),
        }
    }
}

impl From<Cursor> for v1::Cursor {
    fn from(cursor: Cursor) -> Self {
        Self {
            incarnation: cursor.incarnation as u64,
            seq: cursor.seq as u64,
        }
    }
}

impl Quote {
    /// Whether the message with the quoted ref is the one that the reply's author has meant. The
    /// server can give plaintext any id.
    pub(crate) fn matches(&self, quoted: &Message, is_reply_encrypted: bool) -> bool {
        let is_named = |id| (id, &self.author) == (&quoted.id, &quoted.author);
        self.id.as_ref().is_none_or(is_named) && (quoted.is_encrypted || !is_reply_encrypted)
    }
}
