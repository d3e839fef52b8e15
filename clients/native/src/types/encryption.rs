//! End-to-end encryption. See `docs/build/encryption.md`.

use serde::{Deserialize, Serialize};

/// Whether a chat is encrypted end to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encryption {
    /// This device has not looked up the recipient yet; see `get_encryption`.
    #[default]
    Unknown,
    /// The server can read new messages.
    Off,
    /// Only the participants' devices can read new messages.
    On,
    /// Sending is paused until `approve_encryption_change`, because a verified participant, or this
    /// user, has a new device.
    NewKey,
    /// Sending is paused until `approve_encryption_change`, because the recipient's account is no
    /// longer encrypted.
    Downgraded,
}

/// A change to who can read a chat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    /// The user has a device with a new key.
    NewDevice,
    /// The user can now read the group, whether or not a notice has added them.
    NewMember,
    /// The user's account has become encrypted.
    Enabled,
    /// The user's account is no longer encrypted.
    Disabled,
}

/// The number that two users compare to make sure that nobody else can read their chats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SafetyNumber {
    /// 60 digits, which are the same for both users. Show them in groups of 5, and as a QR code.
    pub digits: String,
    /// Whether the user has confirmed the number on this device, and no device was added since.
    pub is_verified: bool,
    /// Number of the other user's devices that it covers. Show it, so that they can check it.
    pub device_count: u32,
    /// Number of this user's devices that it covers.
    pub own_device_count: u32,
}

impl From<roost_encryption::Status> for Encryption {
    fn from(status: roost_encryption::Status) -> Self {
        match status {
            roost_encryption::Status::Unknown => Self::Unknown,
            roost_encryption::Status::Off => Self::Off,
            roost_encryption::Status::On => Self::On,
            roost_encryption::Status::NewKey => Self::NewKey,
            roost_encryption::Status::Downgraded => Self::Downgraded,
        }
    }
}

impl From<Encryption> for roost_encryption::Status {
    fn from(encryption: Encryption) -> Self {
        match encryption {
            Encryption::Unknown => Self::Unknown,
            Encryption::Off => Self::Off,
            Encryption::On => Self::On,
            Encryption::NewKey => Self::NewKey,
            Encryption::Downgraded => Self::Downgraded,
        }
    }
}

impl From<roost_encryption::Change> for KeyChange {
    fn from(change: roost_encryption::Change) -> Self {
        match change {
            roost_encryption::Change::NewDevice => Self::NewDevice,
            roost_encryption::Change::NewMember => Self::NewMember,
            roost_encryption::Change::Enabled => Self::Enabled,
            roost_encryption::Change::Disabled => Self::Disabled,
        }
    }
}
