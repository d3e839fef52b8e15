#![allow(clippy::unwrap_used)]

mod conformance;
mod files;
mod history;
mod notifications;
mod store;

use roost_api::v1::{self, Envelope, Kind};
use roost_client::Credentials;

use crate::crypto::Key;
use crate::store::{Store, Transaction};
use crate::{Message, Result};

const KEY: Key = Key([7; 32]);
const REF_BASE: u64 = 460_000_000_000_000;
const NOW_MS: i64 = 9_000_000;

impl Store {
    /// Returns the store of one of Ann's devices.
    fn signed_in(path: &str, device: u32) -> Self {
        let mut store = Self::open(path, KEY).unwrap();
        let credentials = Credentials {
            user: "ann".into(),
            device,
            device_name: "phone".into(),
            key: vec![1; 32].into(),
        };
        store.run(|tx| tx.complete_sign_in(credentials));
        store
    }

    #[track_caller]
    fn run<T>(&mut self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        self.transact(NOW_MS, work).unwrap().0
    }

    fn messages(&mut self, chat: &str) -> Vec<Message> {
        self.run(|tx| tx.with_quotes(tx.messages_from(chat, 0, u32::MAX)?))
    }
}

fn cursor(seq: u64) -> Option<v1::Cursor> {
    Some(v1::Cursor {
        incarnation: 1,
        seq,
    })
}

/// Returns a message ref that differs from every queue position.
fn message_ref(number: u64) -> Option<v1::Cursor> {
    cursor(REF_BASE + number)
}

fn text_from_bob(seq: u64, text: &str) -> Envelope {
    Envelope {
        id: seq.to_string(),
        from: "bob".into(),
        kind: Kind::Text.into(),
        body: text.to_owned().into(),
        sent_at_ms: NOW_MS as u64,
        message_ref: message_ref(seq),
        ..Envelope::default()
    }
}

fn frame(entries: impl IntoIterator<Item = (u64, Envelope)>) -> v1::Entries {
    let entries = entries.into_iter().map(|(seq, envelope)| v1::Entry {
        seq,
        envelope: Some(envelope),
    });
    v1::Entries {
        incarnation: 1,
        entries: entries.collect(),
        ..v1::Entries::default()
    }
}
