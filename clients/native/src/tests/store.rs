//! Properties of the SQLite store that the conformance scenarios do not cover.

use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use roost_api::v1;
use roost_api::v1::server_frame::Frame;

use super::{KEY, NOW_MS, frame, message_ref, text_from, text_from_bob};
use crate::crypto::Key;
use crate::history::export::Exporter;
use crate::history::import::Importer;
use crate::session::Session;
use crate::store::{MIGRATIONS, Store, Transaction};
use crate::{ChatPatch, Content, DeliveryStatus, Error, Options, Roost};

fn receive(store: &mut Store, seq: u64, text: &str) {
    store.run(|tx| {
        tx.apply_entries(&frame([(seq, text_from_bob(seq, text))]))
            .map(drop)
    });
}

#[test]
#[cfg(unix)]
fn new_store_is_accessible_only_to_its_owner() {
    use std::os::unix::fs::MetadataExt as _;

    let directory = tempfile::tempdir().unwrap();
    let _store = Store::signed_in(directory.path().join("store").to_str().unwrap(), 1);
    for name in ["store", "store-journal"] {
        let mode = directory.path().join(name).metadata().unwrap().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
}

#[test]
fn full_disk_leaves_the_cursor_unchanged() {
    let mut store = Store::signed_in(":memory:", 1);
    store
        .connection
        .execute_batch("PRAGMA max_page_count = 1")
        .unwrap();
    let frame = frame([(1, text_from_bob(1, &"x".repeat(50_000)))]);
    assert!(matches!(
        store.transact(0, |tx| tx.apply_entries(&frame)),
        Err(Error::Storage { is_full: true, .. })
    ));
    assert_eq!(store.run(|tx| tx.device()).cursor, None);
}

#[test]
fn secrets_and_deleted_text_are_not_in_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let contains = |text| String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(text);
    let mut store = Store::signed_in(path, 1);
    assert!(!contains("AQEBAQEB"), "the device key is readable");
    receive(&mut store, 1, "zqx");
    receive(&mut store, 2, "jwk");
    let messages = store.messages("bob");
    store.run(|tx| tx.delete_locally(&messages[0]));
    assert!(!contains("zqx") && contains("jwk"));
    store.reset().unwrap();
    assert_eq!(store.run(|tx| tx.account()), None);
    assert_eq!(store.run(|tx| tx.value("PRAGMA auto_vacuum", [])), Some(1));
    assert!(!contains("jwk") && !contains("bob"));
}

/// Returns a file with a store that has a row in each of the main tables, changed by `sql`.
fn filled_store(sql: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut store = Store::signed_in(file.path().to_str().unwrap(), 1);
    receive(&mut store, 1, "Hi");
    store.run(|tx| {
        let sent = tx.enqueue("bob", "Lake".into(), Content::Text, None)?;
        let response = v1::SendResponse {
            to: "bob".into(),
            message_ref: message_ref(2),
            ..v1::SendResponse::default()
        };
        tx.apply_response(sent.local_id, &response)?;
        tx.enqueue("bob", "Queued".into(), Content::Text, None)
    });
    store.connection.execute_batch(sql).unwrap();
    file
}

fn open(file: &tempfile::NamedTempFile, key: Key) -> Store {
    Store::open(file.path().to_str().unwrap(), key).unwrap()
}

fn texts(store: &mut Store) -> Vec<String> {
    store
        .messages("bob")
        .into_iter()
        .map(|it| it.text)
        .collect()
}

#[test]
fn migration_is_atomic_and_an_older_sdk_rejects_its_result() {
    let file = filled_store("");
    let mut store = open(&file, KEY);
    let with_steps = |steps: &[&'static str]| [&MIGRATIONS[..], steps].concat();
    let step = "CREATE TABLE copies AS SELECT chat FROM messages";
    let failing = with_steps(&[step, "not SQL"]);
    assert!(store.transact(0, |tx| tx.migrate(&failing)).is_err());
    assert_eq!(texts(&mut store), ["Hi", "Lake", "Queued"]);
    store.run(|tx| {
        // The second call must not repeat the step.
        (0..2).try_for_each(|_| tx.migrate(&with_steps(&[step])))?;
        assert_eq!(tx.value("SELECT count(*) FROM copies", [])?, Some(3));
        assert_eq!(tx.credentials()?.user, "ann");
        Ok(())
    });
    assert!(Store::open(file.path().to_str().unwrap(), KEY).is_err());
}

#[test]
fn undecodable_row_fails_no_list() {
    for table in ["chats", "profiles", "messages", "outbox", "accepted"] {
        for data in [r#"'{"id": 7}'"#, "'[]'", "'{'", "CAST(x'ff' AS TEXT)"] {
            // Like damage on the disk, this bypasses the indexes.
            let file = filled_store(&format!(
                "PRAGMA writable_schema = ON;
                CREATE TEMP TABLE hidden AS SELECT * FROM sqlite_schema WHERE sql LIKE '%INDEX%->%';
                DELETE FROM sqlite_schema WHERE name IN (SELECT name FROM hidden);
                PRAGMA writable_schema = RESET;
                UPDATE {table} SET data = {data} WHERE rowid = (SELECT min(rowid) FROM {table});
                PRAGMA writable_schema = ON;
                INSERT INTO sqlite_schema SELECT * FROM hidden"
            ));
            let mut store = open(&file, KEY);
            assert_eq!(store.messages("bob").len(), 3, "{table} {data}");
            store.run(|tx| {
                assert_eq!(tx.chats(9, "", None)?.len(), 1, "{table} {data}");
                assert_eq!(tx.search("e", 9, None)?.len(), 2, "{table} {data}");
                let queued = tx.last_message("bob")?.unwrap().status;
                assert_eq!(queued == Some(DeliveryStatus::Unknown), table == "outbox");
                tx.profiles_with("is_contact")?;
                tx.notifications()?;
                Exporter::default().next_part(tx)?;
                tx.clear_chat_step("bob", tx.chat_row("bob")?.local_id_max)
            });
            assert!(store.messages("bob").is_empty(), "{table} {data}");
        }
    }
}

#[test]
fn lost_key_costs_a_sign_in_and_a_wrong_key_nothing() {
    let file = filled_store("");
    let is_removed = |store: &mut Store| store.run(|tx| tx.account()).unwrap().is_removed;
    assert!(is_removed(&mut open(&file, Key([9; 32]))));
    let mut store = open(&file, KEY);
    assert!(!is_removed(&mut store));
    let mut credentials = store.run(|tx| tx.credentials());
    credentials.device += 1;

    let mut store = open(&file, Key([9; 32]));
    assert!(store.transact(0, |tx| tx.begin_sign_in("bob")).is_err());
    store.run(|tx| {
        tx.begin_sign_in("ann")
            .and_then(|_| tx.complete_sign_in(credentials, false))
    });
    assert!(!is_removed(&mut store));
    assert_eq!(texts(&mut store), ["Hi", "Lake", "Queued"]);
}

/// Counts SQLite's instructions, which grow with every statement and every row that is visited.
#[test]
fn message_and_page_cost_the_same_with_many_chats() {
    let costs = [10, 500].map(|count| {
        let mut store = Store::signed_in(":memory:", 1);
        for seq in 1..=count {
            store.receive(text_from(&format!("+4915100{seq:06}"), seq));
        }
        let welcome = v1::Welcome {
            in_flight_max: 9,
            body_bytes_max: 9,
            ..v1::Welcome::default()
        };
        let mut session = store.run(|tx| Session::open(tx, welcome));
        let entries = frame([(count + 1, text_from_bob(1, "Hi"))]);
        let exchange = |tx: &Transaction<'_>| {
            session.step(tx, vec![Frame::Entries(entries)])?;
            tx.enqueue("bob", "Hi".into(), Content::Text, None)?;
            session.step(tx, Vec::new())?;
            // Each write also wakes the workers.
            tx.unsynced_states()?;
            tx.continue_clearing()?;
            tx.next_fetch_delay()
        };
        let changes = store.transact(NOW_MS, exchange).unwrap().1;
        assert_eq!(Vec::from_iter(changes.chats), ["bob"]);
        assert_eq!((changes.messages.len(), changes.received.len()), (2, 1));
        let pages = [None, Some(false), Some(true)].map(|is_archived| {
            let page = store.transact(NOW_MS, |tx| tx.chats(5, "", is_archived));
            page.unwrap().1.steps
        });
        (changes.steps, pages)
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn pages_cover_the_chat_list_in_order() {
    let mut store = Store::signed_in(":memory:", 1);
    for (seq, author) in (1..).zip(["pinned", "old", "deleted", "archived", "new", "newtoo"]) {
        store.receive(v1::Envelope {
            sent_at_ms: seq.min(5),
            ..text_from(author, seq)
        });
    }
    store.run(|tx| {
        for id in ["pinned", "archived"] {
            let patch = ChatPatch {
                is_pinned: Some(id == "pinned"),
                is_archived: Some(id == "archived"),
                ..ChatPatch::default()
            };
            tx.patch_chat(id, patch)?;
        }
        tx.mark_cleared("deleted", true)?;
        tx.continue_clearing()
    });
    let mut list = |is_archived| {
        let (mut ids, mut after) = (Vec::new(), String::new());
        while let Some(chat) = store.run(|tx| tx.chats(1, &after, is_archived)).pop() {
            ids.push(chat.id);
            after = chat.sort_key;
        }
        ids.join(" ")
    };
    assert_eq!(list(None), "pinned new newtoo archived old");
    assert_eq!(list(Some(false)), "pinned new newtoo old");
    assert_eq!(list(Some(true)), "archived");
}

#[test]
fn two_processes_store_each_entry_once() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let mut app = Store::signed_in(path, 1);
    let mut extension = Store::open(path, KEY).unwrap();
    receive(&mut extension, 1, "a");
    receive(&mut extension, 2, "b");
    assert!(app.transact(0, |_| Ok(())).unwrap().1.needs_reload);
    receive(&mut app, 1, "a");
    assert_eq!(app.run(|tx| tx.device()).cursor.unwrap().seq, 2);
    assert_eq!(app.messages("bob").len(), 2);
    app.reset().unwrap();
    assert_eq!(extension.run(|tx| tx.account()), None);
}

#[test]
fn order_survives_clock_jumps() {
    let mut store = Store::signed_in(":memory:", 1);
    let times = [NOW_MS, 0, 4_000_000_000_000, NOW_MS];
    for time in times {
        store
            .transact(time, |tx| {
                tx.enqueue("bob", time.to_string(), Content::Text, None)
            })
            .unwrap();
    }
    assert!(
        store
            .messages("bob")
            .iter()
            .map(|message| message.timestamp_ms)
            .eq(times)
    );
}

#[test]
fn marking_a_read_chat_causes_no_event() {
    let mut store = Store::signed_in(":memory:", 1);
    receive(&mut store, 1, "a");
    let mut mark_read = || store.transact(0, |tx| tx.mark_read("bob")).unwrap().1;
    assert_eq!([mark_read().chats.len(), mark_read().chats.len()], [1, 0]);
}

/// A failed transaction would stop the device at that entry forever.
#[test]
fn no_entry_can_block_the_queue_or_an_archive() {
    let mut store = Store::signed_in(":memory:", 1);
    let mut rng = StdRng::seed_from_u64(0);
    for seq in 1..2_000 {
        let frame = frame([(seq, hostile_envelope(&mut rng, seq))]);
        store.run(|tx| tx.apply_entries(&frame).and_then(|_| tx.chats(9, "", None)));
    }

    let part = store.run(|tx| Exporter::default().next_part(tx));
    Store::signed_in(":memory:", 2).run(|tx| Importer::new(true).import_part(tx, part));
}

fn hostile_envelope(rng: &mut StdRng, seq: u64) -> v1::Envelope {
    let texts = [
        "",
        "\0a\0bcd",
        "👍",
        "\"*(",
        "..",
        "\u{202e}é\u{ffff}",
        "image/png",
        "bob",
        "ann",
        &"a".repeat(32),
    ];
    let [id, name, r#type, text, author] =
        std::array::from_fn(|_| texts.choose(rng).unwrap().to_string());
    let [size, sent_at_ms, incarnation, seq] =
        std::array::from_fn(|_| *[0, 1, 1, seq - 1, 1 << 63, u64::MAX].choose(rng).unwrap());
    let magic: &[&[u8]] = &[
        b"\xff\xd8\xff",
        b"\x89PNG",
        b"GIF89a",
        b"RIFF\0\0\0\0WEBPVP8X",
    ];
    let thumbnail = [*magic.choose(rng).unwrap(), &rng.random::<[u8; 32]>()]
        .concat()
        .into();
    let file = v1::File {
        id,
        name,
        r#type,
        size,
        thumbnail,
        ..v1::File::default()
    }
    .encode_to_vec();
    let reference = v1::Reference {
        relation: rng.random_range(-1..7),
        author,
        message_ref: Some(v1::Cursor { incarnation, seq }),
    };
    v1::Envelope {
        kind: *[1, 1, 2, 4, 5, 5, 99].choose(rng).unwrap(),
        body: if rng.random() {
            file.into()
        } else {
            text.into()
        },
        sent_at_ms,
        relates_to: Some(Box::new(reference)),
        ..text_from_bob(rng.random_range(0..200), "")
    }
}

#[tokio::test]
async fn remote_server_never_defaults_to_plaintext() {
    for (server, is_valid) in [
        ("example.com:443", false),
        ("http://example.com:1", true),
        ("[::1]:1", true),
    ] {
        let options = Options {
            path: ":memory:".into(),
            servers: vec![server.into()],
            storage_key: KEY.0.into(),
            ..Options::default()
        };
        assert_eq!(Roost::open(options).await.is_ok(), is_valid, "{server}");
    }
}
