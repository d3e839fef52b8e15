//! Accounts, devices and groups.

use serde::{Deserialize, Serialize};

use super::base64_bytes;
use crate::body::safe_thumbnail;
use crate::{Error, Result};

/// This device's account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    /// The user id.
    pub user: String,
    /// This device's number within the account.
    pub device: u32,
    /// The name with which this device signed in.
    pub device_name: String,
    /// Whether this device must sign in again, because it has been removed from the account or its
    /// storage key has changed.
    pub is_removed: bool,
    /// Time for which the server retains delivered messages, as of the last session.
    pub server_history_ms: i64,
    /// Whether the server accepts reports, as of the last session.
    pub can_report: bool,
    /// Whether the account's chats with other encrypted accounts are encrypted end to end.
    pub is_encrypted: bool,
}

/// A PIN that was sent to a phone number.
#[derive(Clone, Serialize, Deserialize)]
pub struct PinRequest {
    /// The phone number, normalized to a user id.
    pub user: String,
    /// Proves that this device requested the PIN.
    #[serde(with = "base64_bytes")]
    pub secret: Vec<u8>,
    /// The PIN itself, if the server is in development mode.
    pub development_pin: Option<String>,
    /// Whether the server retains delivered messages, which turns encryption off by default.
    #[serde(default)]
    pub keeps_history: bool,
}

/// A single-use invitation for another device.
#[derive(Clone, Serialize, Deserialize)]
pub struct LinkCode {
    /// 12 characters to pass to `link_device`.
    pub code: String,
    /// The code's lifetime.
    pub valid_ms: i64,
    /// Authenticates a history transfer. Show it only in a QR code; it must not reach the server.
    pub link_secret: String,
}

/// The devices of an account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceList {
    /// All devices, including this one.
    pub devices: Vec<Device>,
    /// Whether signing up with this number requires a lock code.
    pub has_registration_lock: bool,
}

/// A device of this account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The device's number within the account.
    pub number: u32,
    /// The device's name.
    pub name: String,
    /// The last day on which it was connected, in days since the Unix epoch.
    pub last_seen_day: u32,
    /// Whether it is this device.
    pub is_current: bool,
}

/// A service that wakes offline devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushService {
    /// No push notifications.
    Disabled,
    /// Firebase Cloud Messaging.
    Fcm,
    /// Apple Push Notification service.
    Apns,
    /// A Web Push endpoint (RFC 8030).
    Web,
    /// The cluster operator's webhook.
    Webhook,
}

/// An avatar to upload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Avatar {
    /// A still JPEG, PNG or WebP image of at most 64 KiB and 1,024 × 1,024 pixels. Empty removes
    /// the avatar.
    #[serde(with = "base64_bytes")]
    pub bytes: Vec<u8>,
    /// The media type, such as `image/jpeg`.
    pub mime_type: String,
}

/// Changes to the user's own profile. Unset fields stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfilePatch {
    /// At most 128 bytes.
    pub name: Option<String>,
    /// The avatar.
    pub avatar: Option<Avatar>,
    /// Whether the profile is visible only to the users in the contact list. `set_contact_name`
    /// adds a user to it; chatting with them does not.
    pub contacts_only: Option<bool>,
    /// Whether the user is hidden from `find_contacts`.
    pub is_unlisted: Option<bool>,
}

/// A group and its members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The id of the group and its chat.
    pub id: String,
    /// The name.
    pub name: String,
    /// The members, in the order in which they joined.
    pub members: Vec<GroupMember>,
    /// Whether only admins may post.
    pub only_admins_post: bool,
    /// Until this time, a moderator allows this user only to read, and to delete their own
    /// messages. 0 if there is no mute, and 2^53 - 1 if it has no end.
    pub mute_ends_ms: i64,
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMember {
    /// The user id.
    pub user: String,
    /// The role.
    pub role: GroupRole,
    /// Whether the user has been added but has not joined yet.
    #[serde(default)]
    pub is_invited: bool,
}

/// The rights of a group member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupRole {
    /// Can post and leave.
    Member,
    /// Can also change the group and its members.
    Admin,
    /// Can also assign roles.
    Owner,
}

/// Changes to a group. Unset fields stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupPatch {
    /// At most 128 bytes.
    pub name: Option<String>,
    /// Users to add.
    pub add: Vec<String>,
    /// Users to remove. A user leaves by removing themselves.
    pub remove: Vec<String>,
    /// Roles to assign.
    pub roles: Vec<GroupMember>,
    /// Whether only admins may post.
    pub only_admins_post: Option<bool>,
    /// The avatar.
    pub avatar: Option<Avatar>,
}

/// The members who have received and read a group message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReceipts {
    /// Number of members for whom the message was queued.
    pub recipients: u32,
    /// The current members who have received it.
    pub delivered_to: Vec<String>,
    /// The current members who have read it.
    pub read_by: Vec<String>,
}

impl Avatar {
    /// The server's limit. It drops a much larger request without a usable error.
    const BYTES_MAX: usize = 64 << 10;

    pub(crate) fn validate(&self) -> Result<()> {
        if self.bytes.len() > Self::BYTES_MAX {
            return Err(Error::invalid("an avatar must not exceed 64 KiB"));
        }
        // Other devices would discard it.
        if safe_thumbnail(&self.bytes).len() != self.bytes.len() {
            return Err(Error::invalid(
                "an avatar must be a still JPEG, PNG or WebP image of at most 1,024 × 1,024 px",
            ));
        }
        Ok(())
    }
}
