//! Transfers of chats between a user's devices.

use serde::{Deserialize, Serialize};

/// A transfer of chats between this device and another device of the same user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HistoryTransfer {
    /// Identifies the transfer on both devices.
    pub id: String,
    /// Whether this is the device that has the chats.
    pub is_sender: bool,
    /// The current step.
    pub state: HistoryState,
    /// The name that the receiving device gives itself.
    pub receiver_name: String,
    /// Whether the other device has proved that it knows the QR code, which replaces `digits`.
    pub is_authenticated: bool,
    /// Six digits to compare. Keep showing them until the other device has confirmed.
    pub digits: Option<String>,
    /// From 0 to 1.
    pub progress: f64,
    /// The protocol error code with which the server rejected an upload or download.
    pub error_code: Option<String>,
    /// Whether the transfer failed because this device's disk is full.
    pub is_store_full: bool,
    /// Whether another device has asked at about the same time. One of them may be a stranger's.
    pub is_contested: bool,
    /// Whether this device asked with a QR code. Do not offer to retry with the weaker digits.
    pub has_link_secret: bool,
}

/// A step of a history transfer. The last three are final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryState {
    /// Waiting for the user to approve on the sender.
    #[default]
    Requested,
    /// The sender is waiting for the receiver's public key.
    Offered,
    /// Waiting for the user to compare the digits.
    Verifying,
    /// Parts are being sent or received.
    Transferring,
    /// The receiver has stored all parts.
    Done,
    /// The user has declined or stopped the transfer, or the other device was removed.
    Canceled,
    /// Authentication, the server or the disk has failed.
    Failed,
}
