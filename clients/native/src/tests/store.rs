//! Properties of the SQLite store that the conformance scenarios do not cover.

use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use roost_api::v1;

use super::{KEY, NOW_MS, frame, text_from_bob};
use crate::crypto::Key;
use crate::history::export::Exporter;
use crate::history::import::Importer;
use crate::store::chats::ChatRow;
use crate::store::{MIGRATIONS, Store};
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

const ANN: &str = "+4915100000001";
const BOB: &str = "+4915100000002";

/// Returns a file with Ann's store as version 1 wrote it, and then changed by `sql`.
fn version_1(sql: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    let rows = include_str!("version_1.sql");
    let sql = format!("{} {rows} PRAGMA user_version = 1; {sql}", MIGRATIONS[0]);
    let connection = rusqlite::Connection::open(file.path()).unwrap();
    connection.execute_batch(&sql).unwrap();
    file
}

fn open(file: &tempfile::NamedTempFile, key: u8) -> Store {
    Store::open(file.path().to_str().unwrap(), Key([key; 32])).unwrap()
}

fn texts(store: &mut Store) -> Vec<String> {
    store.messages(BOB).into_iter().map(|it| it.text).collect()
}

#[test]
fn migration_keeps_everything_and_yields_the_current_schema() {
    let file = version_1("");
    let mut store = open(&file, 0);
    assert_eq!(texts(&mut store), ["Edited", "Hi", "Lake", "Queued"]);
    let schema = |store: &mut Store| -> Vec<(Option<String>,)> {
        store.run(|tx| tx.rows("SELECT sql FROM sqlite_schema ORDER BY name", []))
    };
    assert_eq!(
        schema(&mut store),
        schema(&mut Store::signed_in(":memory:", 1))
    );
    store.run(|tx| {
        let chat = tx.chats()?.remove(0);
        assert!(chat.is_pinned && chat.profile.name == "Bob");
        assert_eq!((tx.pending_count()?, &*tx.credentials()?.user), (2, ANN));
        assert_eq!(tx.file_usage()?[BOB], 41);
        Ok(())
    });
    let newer = version_1("PRAGMA user_version = 1000");
    assert!(Store::open(newer.path().to_str().unwrap(), KEY).is_err());
}

#[test]
fn undecodable_row_fails_no_list() {
    for table in ["chats", "profiles", "messages", "outbox", "accepted"] {
        for data in [r#"'{"id": 7}'"#, "'[]'", "'{'", "CAST(x'ff' AS TEXT)"] {
            // Like damage on the disk, this bypasses the indexes.
            let file = version_1(&format!(
                "PRAGMA writable_schema = ON;
                CREATE TEMP TABLE hidden AS SELECT * FROM sqlite_schema WHERE sql LIKE '%INDEX%->%';
                DELETE FROM sqlite_schema WHERE name IN (SELECT name FROM hidden);
                PRAGMA writable_schema = RESET;
                UPDATE {table} SET data = {data} WHERE rowid = 1;
                PRAGMA writable_schema = ON;
                INSERT INTO sqlite_schema SELECT * FROM hidden"
            ));
            let mut store = open(&file, 0);
            assert_eq!(store.messages(BOB).len(), 4, "{table} {data}");
            store.run(|tx| {
                assert_eq!(tx.chats()?.len(), 1, "{table} {data}");
                assert_eq!(tx.search("e", 9, None)?.len(), 3, "{table} {data}");
                let queued = tx.messages_before(BOB, i64::MAX, 1)?.remove(0).status;
                assert_eq!(queued == Some(DeliveryStatus::Unknown), table == "outbox");
                tx.profiles_with("is_contact")?;
                tx.notifications()?;
                Exporter::default().next_part(tx)?;
                tx.clear_chat_step(BOB, tx.chat_row(BOB)?.sort_key_max)
            });
            assert!(store.messages(BOB).is_empty(), "{table} {data}");
        }
    }
}

#[test]
fn lost_key_costs_a_sign_in_and_a_wrong_key_nothing() {
    let file = version_1("");
    let is_removed = |store: &mut Store| store.run(|tx| tx.account()).unwrap().is_removed;
    assert!(is_removed(&mut open(&file, 9)));
    let mut store = open(&file, 0);
    assert!(!is_removed(&mut store));
    let mut credentials = store.run(|tx| tx.credentials());
    credentials.device += 1;

    let mut store = open(&file, 9);
    assert!(store.transact(0, |tx| tx.begin_sign_in(BOB)).is_err());
    store.run(|tx| {
        tx.begin_sign_in(ANN)
            .and_then(|_| tx.complete_sign_in(credentials))
    });
    assert!(!is_removed(&mut store));
    assert_eq!(texts(&mut store), ["Edited", "Hi", "Lake", "Queued"]);
}

#[test]
fn notification_alerts_once_and_ends_when_muted_or_read() {
    let mut store = Store::signed_in(":memory:", 1);
    let take = |store: &mut Store| {
        let result = store.run(|tx| tx.take_notifications(true));
        let shown = result
            .notifications
            .iter()
            .map(|it| (it.is_new, it.messages.len()));
        (result.badge_count, shown.collect::<Vec<_>>())
    };
    receive(&mut store, 1, "a");
    assert_eq!(take(&mut store), (1, vec![(true, 1)]));
    assert_eq!(take(&mut store), (1, vec![(false, 1)]));
    receive(&mut store, 2, "b");
    assert_eq!(take(&mut store), (2, vec![(true, 2)]));
    for (is_muted, expected) in [(true, (0, vec![])), (false, (2, vec![(false, 2)]))] {
        let patch = ChatPatch {
            is_muted: Some(is_muted),
            ..ChatPatch::default()
        };
        store.run(|tx| tx.patch_chat("bob", patch));
        assert_eq!(take(&mut store), expected);
    }
    store.run(|tx| tx.update_chat("bob", ChatRow::mark_read));
    assert_eq!(take(&mut store), (0, vec![]));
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
    let mut mark_read = || {
        store
            .transact(0, |tx| tx.update_chat("bob", ChatRow::mark_read))
            .unwrap()
            .1
    };
    assert_eq!([mark_read().chats.len(), mark_read().chats.len()], [1, 0]);
}

/// A failed transaction would stop the device at that entry forever.
#[test]
fn no_entry_can_block_the_queue_or_an_archive() {
    let mut store = Store::signed_in(":memory:", 1);
    let mut rng = StdRng::seed_from_u64(0);
    for seq in 1..2_000 {
        let frame = frame([(seq, hostile_envelope(&mut rng, seq))]);
        store.run(|tx| tx.apply_entries(&frame).and_then(|_| tx.chats()));
    }

    let part = store.run(|tx| Exporter::default().next_part(tx));
    Store::signed_in(":memory:", 2).run(|tx| Importer::new(NOW_MS, true).import_part(tx, part));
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
