//! The server's limits for end-to-end encryption. See `docs/reference/encryption.md`.

use crate::v1::{Envelope, Send};

/// The start of the address of every encrypted group.
pub const GROUP_PREFIX: &str = "group.e2e.";
/// Maximum number of members of an encrypted group.
pub const MEMBERS_MAX: usize = 256;
/// Maximum number of devices of an encrypted account.
pub const DEVICES_MAX: usize = 8;
/// Maximum size of a device record, in bytes.
pub const RECORD_BYTES_MAX: usize = 256;
/// Maximum size of a message's wrapped keys for one user, in bytes.
pub const USER_KEYS_BYTES_MAX: usize = DEVICES_MAX * 288;
/// Maximum encoded size of `Send.wrapped_keys`, in bytes.
pub const WRAPPED_KEYS_BYTES_MAX: usize = MEMBERS_MAX * (USER_KEYS_BYTES_MAX + 80);
/// Number of bytes by which an encrypted body may exceed `Welcome.body_bytes_max`.
pub const BODY_OVERHEAD_BYTES: usize = 1_024;
/// Maximum length of `Ack.unreadable`.
pub const UNREADABLE_RANGES_MAX: usize = 128;

impl Send {
    /// Returns the size of the body and the wrapped keys, in bytes.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        let keys = self.wrapped_keys.iter();
        self.body.len() + keys.map(|(user, it)| user.len() + it.len()).sum::<usize>()
    }
}

impl Envelope {
    /// Returns the size of the body and the wrapped keys, in bytes.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.body.len() + self.wrapped_keys.len()
    }
}
