#![allow(clippy::unwrap_used)]

mod conformance;
mod fetches;
mod files;
mod history;
mod notifications;
mod requests;
mod sending;
mod store;

use prost::Message as _;
use roost_api::v1::notice::Notice;
use roost_api::v1::{self, Envelope, GroupNotice, Kind};
use roost_client::Credentials;

use crate::crypto::Key;
use crate::store::{Changes, Store, Transaction};
use crate::{Message, Options, Result};

const KEY: Key = Key([7; 32]);
const REF_BASE: u64 = 460_000_000_000_000;
const GROUP: &str = "group.choir";
const NOW_MS: i64 = 9_000_000;

impl Store {
    /// Returns the store of one of Ann's devices.
    fn signed_in(path: &str, device: u32) -> Self {
        let mut store = Self::open(path, KEY).unwrap();
        store.run(|tx| tx.complete_sign_in(credentials("ann", device), false));
        store
    }

    #[track_caller]
    fn run<T>(&mut self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        self.transact(NOW_MS, work).unwrap().0
    }

    fn messages(&mut self, chat: &str) -> Vec<Message> {
        self.run(|tx| tx.with_quotes(tx.messages_from(chat, "", u32::MAX)?))
    }

    /// Stores the next entry of the queue.
    fn receive(&mut self, envelope: Envelope) -> Changes {
        let apply = |tx: &Transaction<'_>| {
            let seq = tx.device()?.cursor.unwrap_or_default().seq as u64 + 1;
            tx.apply_entries(&frame([(seq, envelope)])).map(drop)
        };
        self.transact(NOW_MS, apply).unwrap().1
    }
}

fn credentials(user: &str, device: u32) -> Credentials {
    Credentials {
        user: user.into(),
        device,
        device_name: "phone".into(),
        key: vec![1; 32].into(),
    }
}

/// Returns options with a server that is never reachable.
fn offline_options(file: &tempfile::NamedTempFile) -> Options {
    Options {
        path: file.path().display().to_string(),
        servers: vec!["127.0.0.1:1".into()],
        storage_key: KEY.0.to_vec(),
        ..Options::default()
    }
}

fn notice(notice: Notice) -> Envelope {
    let notice = Some(notice);
    Envelope {
        kind: Kind::Notice.into(),
        body: v1::Notice { notice }.encode_to_vec().into(),
        ..Envelope::default()
    }
}

/// Returns the notice of a change that `by` makes to [`GROUP`].
fn group_notice(seq: u64, by: &str, change: impl FnOnce(&mut GroupNotice)) -> Envelope {
    let mut changed = GroupNotice {
        group: GROUP.into(),
        name: "Choir".into(),
        by: by.into(),
        ..GroupNotice::default()
    };
    change(&mut changed);
    Envelope {
        group: GROUP.into(),
        message_ref: message_ref(seq),
        ..notice(Notice::GroupChanged(changed))
    }
}

fn text_from(author: &str, seq: u64) -> Envelope {
    Envelope {
        from: author.into(),
        ..text_from_bob(seq, "hello")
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
