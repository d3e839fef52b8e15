//! Access to the stored rows. The other modules implement the operations.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::trust::{Announcement, Status};

/// The rows of a [`Keyring`], within one transaction. A key is a chat and a name, either of which
/// may be empty. Rows contain private keys, so they must never leave the device.
pub trait Storage {
    /// The reason why the store cannot be read or written.
    type Error;

    /// Returns a row, or `None` if it does not exist.
    fn get(&mut self, chat: &str, name: &str) -> Result<Option<String>, Self::Error>;

    /// Inserts or replaces a row.
    fn put(&mut self, chat: &str, name: &str, row: String) -> Result<(), Self::Error>;
}

/// A [`Storage`] for tests and benchmarks.
pub type MemoryStorage = BTreeMap<(String, String), String>;

/// The operations on a device's keys. They fail only if the [`Storage`] does: nothing that the
/// server or another user sends causes an error.
pub struct Keyring<'a, S> {
    storage: &'a mut S,
    pub(crate) me: &'a str,
    pub(crate) now_ms: u64,
    /// The consequences of the operations so far, which the caller applies in the same transaction.
    pub effects: Effects,
}

/// The work that operations leave to the SDK.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Effects {
    /// Changes to show in their chats, before the message that has revealed them.
    pub announcements: Vec<Announcement>,
    /// The current status of the chats for which it may have changed.
    pub statuses: BTreeMap<String, Status>,
    /// The chats whose keys must be fetched and passed to [`Keyring::apply_keys`].
    pub wanted_keys: BTreeSet<String>,
}

impl Storage for MemoryStorage {
    type Error = Infallible;

    fn get(&mut self, chat: &str, name: &str) -> Result<Option<String>, Infallible> {
        Ok(Self::get(self, &(chat.to_owned(), name.to_owned())).cloned())
    }

    fn put(&mut self, chat: &str, name: &str, row: String) -> Result<(), Infallible> {
        self.insert((chat.to_owned(), name.to_owned()), row);
        Ok(())
    }
}

impl<'a, S: Storage> Keyring<'a, S> {
    /// Opens the keyring of a device of the user `me`. `now_ms` is the server's time, in
    /// milliseconds since the Unix epoch.
    pub fn new(storage: &'a mut S, me: &'a str, now_ms: u64) -> Self {
        Self {
            storage,
            me,
            now_ms,
            effects: Effects::default(),
        }
    }

    /// Reads a row. A damaged one counts as missing, so that it cannot block the queue.
    pub(crate) fn load<T: DeserializeOwned>(
        &mut self,
        chat: &str,
        name: &str,
    ) -> Result<Option<T>, S::Error> {
        let row = self.storage.get(chat, name)?;
        Ok(row.and_then(|row| serde_json::from_str(&row).ok()))
    }

    /// Writes a row, unless it is unchanged.
    pub(crate) fn save(
        &mut self,
        chat: &str,
        name: &str,
        row: &impl Serialize,
    ) -> Result<(), S::Error> {
        let row = serde_json::to_string(row).expect("a row has only string keys");
        if self.storage.get(chat, name)?.as_ref() == Some(&row) {
            return Ok(());
        }
        self.storage.put(chat, name, row)
    }
}
