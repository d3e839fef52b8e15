//! End-to-end encryption for the Roost SDKs: the format and the trust rules, without I/O or a
//! clock. See `docs/reference/encryption.md` for the specification and the threat model.
//!
//! Each message has a random key, which is wrapped for every device of every participant with Olm,
//! the Double Ratchet of the `vodozemac` crate. The native SDK links this crate, and the TypeScript
//! SDK calls it as WebAssembly. Both use a [`Keyring`] inside their store's transactions, and
//! commit its rows before they send or acknowledge anything.
//!
//! | Module | Role |
//! |---|---|
//! | `format` | The bytes that leave the device. |
//! | `identity` | This device's keys, and the rotation of its prekey. |
//! | `trust` | Which devices a chat has, which changes are announced, and when sending pauses. |
//! | `member`, `messages` | The sessions, and the encryption and decryption of messages. |
//! | [`files`] | The encryption of a file's content. |
//!
//! # Examples
//! ```
//! use roost_encryption::{Keyring, MemoryStorage, Outgoing, Sealed};
//!
//! let mut storage = MemoryStorage::default();
//! let mut keyring = Keyring::new(&mut storage, "+4915100000001", 1_800_000_000_000);
//! let Ok(record) = keyring.record();
//! assert!(record.len() < 256, "the device signs in with this record");
//!
//! let message = Outgoing { chat: "+4915100000002".into(), ..Outgoing::default() };
//! assert_eq!(keyring.seal(&message), Ok(Sealed::NeedsKeys));
//! ```

pub mod files;
mod format;
mod identity;
mod keyring;
mod member;
mod messages;
#[cfg(test)]
mod tests;
mod trust;

pub use format::{ChatKeys, UserKeys, base64_bytes};
pub use identity::{Maintenance, SessionStart};
pub use keyring::{Effects, Keyring, MemoryStorage, Storage};
pub use messages::{Ciphertext, Header, Incoming, Opened, Outgoing, Sealed};
pub use trust::{Announcement, Change, SafetyNumber, Status};

/// The start of the address of every encrypted group.
pub const GROUP_PREFIX: &str = "group.e2e.";

/// Maximum number of one chat's messages that may be encrypted and not yet answered. A retry can
/// overtake them, and Olm keeps the keys of only 40 skipped messages.
pub const IN_FLIGHT_MAX: u32 = 32;

fn is_group(chat: &str) -> bool {
    chat.starts_with(GROUP_PREFIX)
}
