//! Tests for the RocksDB store. Crashes are simulated by copying the data directory while the store
//! is open, which captures exactly what a process kill leaves behind.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use roost_base::ids::{ReplicaId, UserRef};
use roost_state::rows::{self, Row as _};
use roost_state::storage::keys::StatePrefix;
use roost_state::storage::memory::MemoryStore;
use tempfile::TempDir;

use super::*;

pub(super) fn open(dir: &Path) -> Result<RocksStore, OpenError> {
    RocksStore::open(dir, &Options::default())
}

fn put(store: &dyn Store, column: Column, key: &str, value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(column, key.to_owned(), Bytes::copy_from_slice(value));
    store.write(batch).unwrap();
}

fn full_range() -> Range<Bytes> {
    Bytes::new()..Bytes::from_static(b"\xff")
}

fn keys(store: &dyn Read, column: Column) -> Vec<String> {
    let rows = store.scan(column, full_range()).map(|row| row.unwrap().0);
    rows.map(|key| String::from_utf8(key.to_vec()).unwrap())
        .collect()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(self::files(&path))
        } else {
            files.push(path)
        }
    }
    files.sort();
    files
}

/// Copies the directory as a process kill would leave it now.
fn crash_image(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in files(dir) {
        let destination = copy.path().join(file.strip_prefix(dir).unwrap());
        fs::create_dir_all(destination.parent().unwrap()).unwrap();
        fs::copy(&file, destination).unwrap();
    }
    copy
}

fn wal_files(dir: &Path) -> Vec<PathBuf> {
    let mut wals = files(dir);
    wals.retain(|file| file.extension().is_some_and(|ext| ext == "log"));
    wals.retain(|file| file.metadata().unwrap().len() > 0);
    wals
}

fn flip_bit(file: &Path, byte: usize, bit: u32) {
    let mut bytes = fs::read(file).unwrap();
    bytes[byte] ^= 1 << bit;
    fs::write(file, bytes).unwrap();
}

fn is_corrupt(result: &Result<RocksStore, OpenError>) -> bool {
    matches!(result, Err(OpenError::Store(Error::Corrupt { .. })))
}

/// Reads all files except RocksDB's info log and lock file, which change on every open.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = files(dir);
    files.retain(|file| {
        let name = file.file_name().unwrap().to_str().unwrap();
        !name.starts_with("LOG") && name != "LOCK"
    });
    let read = |file: PathBuf| (file.clone(), fs::read(file).unwrap());
    files.into_iter().map(read).collect()
}

/// Both implementations uphold the guarantees of the `Store` trait.
#[test]
fn both_stores_behave_identically() {
    let dir = tempfile::tempdir().unwrap();
    let stores: [Box<dyn Store>; 2] = [
        Box::new(open(dir.path()).unwrap()),
        Box::new(MemoryStore::new()),
    ];
    for store in stores {
        let store = &*store;
        for key in ["a", "b", "c", "d"] {
            put(store, Column::State, key, key.as_bytes());
        }
        put(store, Column::Log, "b", b"other");
        let snapshot = store.snapshot();
        let mut batch = Batch::default();
        batch.delete(Column::State, "a");
        batch.put(Column::State, "c", "overwritten in the same batch");
        batch.delete_range(Column::State, "c".into().."d".into());
        batch.delete_range(Column::State, "z".into().."d".into());
        batch.put(Column::State, "e", "e");
        store.write(batch).unwrap();
        store.sync().unwrap();

        assert_eq!(keys(store, Column::State), ["b", "d", "e"]);
        assert_eq!(keys(store, Column::Log), ["b"]);
        assert_eq!(keys(&*snapshot, Column::State), ["a", "b", "c", "d"]);
        let get = |read: &dyn Read, key: &str| read.get(Column::State, key.as_bytes()).unwrap();
        assert_eq!(get(store, "c"), None);
        assert_eq!(get(&*snapshot, "c"), Some("c".into()));
        let range = Bytes::from("b")..Bytes::from("e");
        let in_range = store.scan(Column::State, range);
        assert_eq!(
            in_range.map(|row| row.unwrap().0).collect::<Vec<_>>(),
            ["b", "d"]
        );
        let inverted_range = Bytes::from("e")..Bytes::from("b");
        assert_eq!(store.scan(Column::State, inverted_range).count(), 0);
        store.purge().unwrap();
        assert_eq!(keys(store, Column::State), ["b", "d", "e"]);
    }
}

#[test]
fn synced_writes_survive_crash() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    put(&store, Column::State, "synced", b"");
    store.sync().unwrap();
    put(&store, Column::State, "unsynced", b"");
    let crashed_dir = crash_image(dir.path());
    let store = open(crashed_dir.path()).unwrap();
    assert_eq!(keys(&store, Column::State), ["synced"]);
    drop(store);
    // Recovery itself is durable: another crash immediately afterward does not change anything.
    let recovered = crash_image(crashed_dir.path());
    assert_eq!(
        keys(&open(recovered.path()).unwrap(), Column::State),
        ["synced"]
    );
}

/// After a power loss, `SYNCED` may be older than the database, so the sync count must resume from
/// the database. Regression: the count resumed from the file, and other nodes would have mistaken
/// the store for an old copy.
#[test]
fn sync_count_resumes_from_database() {
    let dir = tempfile::tempdir().unwrap();
    let last_sync = |store: &RocksStore| {
        let row = value::get::<Number>(store, &Key::SyncMark).unwrap();
        row.unwrap().number
    };
    let store = open(dir.path()).unwrap();
    let marker = dir.path().join("SYNCED");
    let old_marker = fs::read(&marker).unwrap();
    for _ in 0..5 {
        store.sync().unwrap();
    }
    let before = last_sync(&store);
    drop(store);
    fs::write(&marker, old_marker).unwrap();
    assert_eq!(last_sync(&open(dir.path()).unwrap()), before + 1);
}

#[test]
fn directory_stays_locked_until_last_snapshot_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    put(&store, Column::Node, "a", b"");
    assert!(matches!(open(dir.path()), Err(OpenError::InUse(_))));
    let snapshot = store.snapshot();
    drop(store);
    assert!(snapshot.get(Column::Node, b"a").unwrap().is_some());
    assert!(matches!(open(dir.path()), Err(OpenError::InUse(_))));
    drop(snapshot);
    assert!(open(dir.path()).is_ok());
}

/// A directory whose WAL has synced writes, followed by unsynced writes that reached the file.
struct WalFixture {
    dir: TempDir,
    wal: PathBuf,
    /// Length of the synced part of the WAL.
    synced_bytes: usize,
}

const SYNCED_ROWS: usize = 30;
const UNSYNCED_ROWS: usize = 40;
/// Size of a sync marker in the WAL: record header (7), batch header (12), tag, column family, key
/// and value.
const LAST_RECORD_BYTES: usize = 7 + 12 + 2 + 2 + 8;

fn wal_fixture() -> WalFixture {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    for row in 0..SYNCED_ROWS {
        put(&store, Column::State, &format!("synced {row:02}"), b"value");
        store.sync().unwrap();
    }
    let synced_bytes = fs::metadata(&wal_files(dir.path())[0]).unwrap().len() as usize;
    // Write more than RocksDB's 1 MiB buffer, so that some of it reaches the file without a sync.
    for row in 0..UNSYNCED_ROWS {
        let key = format!("unsynced {row:02}");
        put(&store, Column::State, &key, &vec![7; 100_000]);
    }
    let dir = crash_image(dir.path());
    let [wal] = <[PathBuf; 1]>::try_from(wal_files(dir.path())).unwrap();
    assert!(fs::metadata(&wal).unwrap().len() as usize > synced_bytes + 1_000_000);
    WalFixture {
        dir,
        wal,
        synced_bytes,
    }
}

impl WalFixture {
    fn copy(&self) -> (TempDir, PathBuf) {
        let dir = crash_image(self.dir.path());
        let wal = dir
            .path()
            .join(self.wal.strip_prefix(self.dir.path()).unwrap());
        (dir, wal)
    }
}

/// A store with corrupt synced writes is rejected, and the evidence is preserved. The test flips
/// one bit in every eleventh byte of the synced WAL, and every bit of its last record including the
/// header. (A flipped bit in a record's type once hung RocksDB's recovery; see `wal_headers`.)
#[test]
fn corrupt_synced_writes_are_rejected_and_left_untouched() {
    let fixture = wal_fixture();
    let (dir, wal) = fixture.copy();
    // Truncate most of the unsynced part. It is not needed, and a small file is faster to compare
    // and replay.
    let file = File::options().write(true).open(&wal).unwrap();
    file.set_len(fixture.synced_bytes as u64 + 10_000).unwrap();
    let before = contents(dir.path());
    let assert_rejected = |byte: usize, bit: u32| {
        flip_bit(&wal, byte, bit);
        assert!(
            is_corrupt(&open(dir.path())),
            "flipping bit {bit} of byte {byte} should be detected"
        );
        flip_bit(&wal, byte, bit);
        assert!(
            contents(dir.path()) == before,
            "the failed open should not modify any files (byte {byte}, bit {bit})"
        );
    };
    for byte in (0..fixture.synced_bytes).step_by(11) {
        assert_rejected(byte, byte as u32 % 8);
    }
    for byte in fixture.synced_bytes - LAST_RECORD_BYTES..fixture.synced_bytes {
        (0..8).for_each(|bit| assert_rejected(byte, bit));
    }
    assert!(open(dir.path()).is_ok(), "the intact store should open");
}

/// The store recovers from a torn tail: flipped bits, truncation and zeroed pages after the synced
/// part.
#[test]
fn corruption_after_last_sync_is_treated_as_torn_tail() {
    let fixture = wal_fixture();
    let end = fs::metadata(&fixture.wal).unwrap().len() as usize;
    let count_surviving_unsynced = |corrupt_wal: &dyn Fn(&Path)| {
        let (dir, wal) = fixture.copy();
        corrupt_wal(&wal);
        let store = open(dir.path()).unwrap();
        let keys = keys(&store, Column::State);
        let synced = keys.iter().filter(|key| key.starts_with("synced")).count();
        assert_eq!(synced, SYNCED_ROWS);
        // The unsynced rows that survive are the earliest ones, without gaps.
        for (row, key) in keys[SYNCED_ROWS..].iter().enumerate() {
            assert_eq!(*key, format!("unsynced {row:02}"));
        }
        keys.len() - SYNCED_ROWS
    };
    let untorn_rows = count_surviving_unsynced(&|_| {});
    assert!(untorn_rows >= 10);
    let tail_start = fixture.synced_bytes;
    for byte in [
        tail_start,
        tail_start + 4,
        tail_start + 6,
        tail_start + 7,
        tail_start + 5000,
        end - 1,
    ] {
        assert!(
            count_surviving_unsynced(&|wal| flip_bit(wal, byte, 3)) <= untorn_rows,
            "bit flipped in byte {byte}"
        );
    }
    for length in [
        tail_start,
        tail_start + 1,
        tail_start + 8,
        tail_start + 500_000,
        end - 1,
    ] {
        let truncate = |wal: &Path| {
            let file = File::options().write(true).open(wal).unwrap();
            file.set_len(length as u64).unwrap();
        };
        assert!(
            count_surviving_unsynced(&truncate) < untorn_rows + 1,
            "WAL truncated to {length} bytes"
        );
    }
    let zeroed_page = |wal: &Path| {
        let mut bytes = fs::read(wal).unwrap();
        let page = tail_start.next_multiple_of(4096) + 4096;
        bytes[page..page + 4096].fill(0);
        fs::write(wal, bytes).unwrap();
    };
    assert_eq!(count_surviving_unsynced(&zeroed_page), 0);
    let zeroed_tail = |wal: &Path| {
        let mut bytes = fs::read(wal).unwrap();
        bytes.truncate(tail_start);
        bytes.resize(tail_start + 1_000_000, 0);
        fs::write(wal, bytes).unwrap();
    };
    assert_eq!(count_surviving_unsynced(&zeroed_tail), 0);
}

/// A hole in the synced part is rejected even if it starts and ends at record boundaries. The test
/// zeroes everything from the start of a record to the end of its block, and leaves the following
/// records intact.
#[test]
fn rejects_hole_between_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    put(&store, Column::State, "a", b"");
    store.sync().unwrap();
    let hole_start = fs::metadata(&wal_files(dir.path())[0]).unwrap().len() as usize;
    // Fill the block: header, batch header, tag, column family, key and lengths take another 26
    // bytes.
    put(
        &store,
        Column::State,
        "b",
        &vec![7; 32 * 1024 - hole_start - 27],
    );
    store.sync().unwrap();
    put(&store, Column::State, "c", b"");
    store.sync().unwrap();
    let corrupt_dir = crash_image(dir.path());
    let wal = &wal_files(corrupt_dir.path())[0];
    let mut bytes = fs::read(wal).unwrap();
    bytes[hole_start..32 * 1024].fill(0);
    assert!(bytes.len() > 32 * 1024);
    fs::write(wal, bytes).unwrap();
    assert!(is_corrupt(&open(corrupt_dir.path())));
}

#[test]
fn rejects_truncated_or_missing_synced_wal() {
    let fixture = wal_fixture();
    let (dir, wal) = fixture.copy();
    let file = File::options().write(true).open(&wal).unwrap();
    file.set_len(fixture.synced_bytes as u64 - 1).unwrap();
    assert!(is_corrupt(&open(dir.path())));
    fs::remove_file(&wal).unwrap();
    assert!(is_corrupt(&open(dir.path())));
    fs::remove_file(dir.path().join("db/CURRENT")).unwrap();
    assert!(is_corrupt(&open(dir.path())));
    fs::remove_dir_all(dir.path().join("db")).unwrap();
    assert!(
        is_corrupt(&open(dir.path())),
        "the database should not be recreated"
    );
    let (dir, _) = fixture.copy();
    fs::remove_file(dir.path().join("SYNCED")).unwrap();
    assert!(is_corrupt(&open(dir.path())));
}

/// Corruption in an older WAL file is also rejected when only some column families have been
/// flushed. For each file in turn, the test flips a bit in the middle, and then removes the file.
#[test]
fn rejects_corruption_in_any_wal_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    for round in 0..3 {
        for row in 0..10 {
            put(&store, Column::Log, &format!("{round}-{row}"), &[1; 100]);
            put(&store, Column::State, &format!("{round}-{row}"), &[1; 100]);
            store.sync().unwrap();
        }
        // Start a new WAL file; the log column family still needs the old one.
        let state = store.engine.family(Column::State);
        store.engine.db.flush_cf(state).unwrap();
    }
    put(&store, Column::Log, "last", b"");
    store.sync().unwrap();
    let count = wal_files(dir.path()).len();
    assert!(count >= 3, "expected at least 3 WAL files, got {count}");
    for index in 0..count {
        let corrupt_dir = crash_image(dir.path());
        let wal = &wal_files(corrupt_dir.path())[index];
        let middle = fs::metadata(wal).unwrap().len() as usize / 2;
        flip_bit(wal, middle, 0);
        assert!(
            is_corrupt(&open(corrupt_dir.path())),
            "a flipped bit in WAL file {index} should be detected"
        );
        fs::remove_file(wal).unwrap();
        assert!(
            is_corrupt(&open(corrupt_dir.path())),
            "the removal of WAL file {index} should be detected"
        );
    }
    let intact_dir = crash_image(dir.path());
    assert_eq!(
        keys(&open(intact_dir.path()).unwrap(), Column::Log).len(),
        31
    );
}

#[test]
fn rejects_corruption_in_table_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    put(&store, Column::State, "key", &[5; 1000]);
    compact_all(&store);
    drop(store);
    for table in files(dir.path()) {
        if table.extension().is_some_and(|ext| ext == "sst") {
            flip_bit(&table, 10, 0);
        }
    }
    let result = open(dir.path()).map(|store| store.get(Column::State, b"key"));
    assert!(matches!(
        result,
        Err(OpenError::Store(Error::Corrupt { .. })) | Ok(Err(Error::Corrupt { .. }))
    ));
}

const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(1),
    generation: 0,
};

/// Random message bodies. They are incompressible, so they can be found by searching the raw files.
struct Bodies(BTreeMap<u64, Vec<u8>>);

impl Bodies {
    fn random(count: u64, bytes: usize) -> Self {
        // The seed depends on the count, so that sets of different sizes do not share any bodies.
        let mut rng = StdRng::seed_from_u64(count);
        let body = |index| {
            let mut body = vec![0; bytes];
            rng.fill_bytes(&mut body);
            (index, body)
        };
        Self((0..count).map(body).collect())
    }

    fn put(&self, store: &RocksStore, column: Column, key: impl Fn(u64) -> Bytes) {
        for (index, body) in &self.0 {
            let mut batch = Batch::default();
            batch.put(column, key(*index), body.clone());
            store.write(batch).unwrap();
        }
    }

    /// Returns the number of bodies found in the files. Searches for two short pieces of each,
    /// because record fragments and block boundaries may split a body.
    fn count_in_files(&self, dir: &Path) -> usize {
        let mut needles: BTreeMap<&[u8], u64> = BTreeMap::new();
        for (index, body) in &self.0 {
            let parts = [&body[20..36], &body[body.len() - 100..][..16]];
            needles.extend(parts.map(|part| (part, *index)));
        }
        let mut found_indexes: BTreeSet<u64> = BTreeSet::new();
        // Start over if a background compaction replaces a file in the meantime.
        let read_all = |_| files(dir).iter().map(|it| fs::read(it).ok()).collect();
        let contents: Vec<Vec<u8>> = (0..100).find_map(read_all).unwrap();
        for bytes in contents {
            found_indexes.extend(bytes.windows(16).filter_map(|window| needles.get(window)));
        }
        found_indexes.len()
    }
}

/// Returns the key of an entry, with eight entries per user.
fn entry(index: u64) -> Bytes {
    rows::Entry.encode_key(
        STATE_PREFIX,
        (UserRef::new(&format!("{:06}", index / 8)), index % 8 + 1),
    )
}

fn delete(store: &RocksStore, entries: impl IntoIterator<Item = u64>) {
    let mut batch = Batch::default();
    for index in entries {
        batch.delete(Column::State, entry(index));
    }
    store.write(batch).unwrap();
    store.sync().unwrap();
}

/// Moves all rows into table files on the bottommost level.
pub(super) fn compact_all(store: &RocksStore) {
    for column in [Column::Node, Column::Log, Column::State] {
        let family = store.engine.family(column);
        store.engine.db.flush_cf(family).unwrap();
        let everything = (None::<&[u8]>, None::<&[u8]>);
        let mut options = rocksdb::CompactOptions::default();
        options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Force);
        store
            .engine
            .db
            .compact_range_cf_opt(family, everything.0, everything.1, &options);
    }
}

/// Returns the table files of the state column family, with their sizes in bytes.
fn state_files(store: &RocksStore) -> BTreeMap<String, u64> {
    let files = store.engine.db.live_files().unwrap().into_iter();
    let files = files.filter(|file| file.column_family_name == options::column_name(Column::State));
    files.map(|file| (file.name, file.size as u64)).collect()
}

fn small_files() -> Options {
    Options {
        table_file_bytes: 32 << 10,
        first_level_bytes: 128 << 10,
        ..Options::default()
    }
}

/// Deleted bodies are removed from every file (contract C5), whether they were in the WAL, in table
/// files, or among live rows. The test searches all files for random bodies before and after the
/// purge.
#[test]
fn purge_removes_deleted_rows_from_all_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let mut bodies = Bodies::random(200, 500);
    let log = |index| Key::LogEntry(STATE_PREFIX.replica, index).encode();
    bodies.put(&store, Column::Log, log);
    let later_bodies = Bodies(bodies.0.split_off(&100));
    bodies.put(&store, Column::State, entry);
    // Put half of the bodies in table files on the bottommost level, and half in the WAL.
    compact_all(&store);
    later_bodies.put(&store, Column::State, entry);
    bodies.0.extend(later_bodies.0);
    store.sync().unwrap();
    assert_eq!(bodies.count_in_files(dir.path()), 200);
    let mut batch = Batch::default();
    batch.delete_range(Column::Log, keys::log_entries(STATE_PREFIX.replica, 0..200));
    store.write(batch).unwrap();
    delete(&store, 0..190);
    assert_eq!(bodies.count_in_files(dir.path()), 200);
    let stats = store.purge().unwrap();
    assert_eq!(
        (stats.ranges, stats.deferred),
        (1 + 190_usize.div_ceil(8), 0)
    );
    let retained_bodies = Bodies(bodies.0.split_off(&190));
    assert_eq!(bodies.count_in_files(dir.path()), 0);
    assert_eq!(retained_bodies.count_in_files(dir.path()), 10);
    assert_eq!(
        store
            .scan(Column::State, keys::generation_range(STATE_PREFIX))
            .count(),
        10
    );
    // A second call has nothing to do.
    assert_eq!(store.purge().unwrap(), PurgeStats::default());
}

/// Queues without deletions are not rewritten. With 6 MB of queues in a hundred bottommost-level
/// table files, purging a few entries in two places must remove their bodies and leave nearly all
/// files unchanged.
#[test]
fn purge_does_not_rewrite_untouched_queues() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(dir.path(), &small_files()).unwrap();
    let bodies = Bodies::random(6_000, 1_000);
    bodies.put(&store, Column::State, entry);
    compact_all(&store);
    let before = state_files(&store);
    let bytes: u64 = before.values().sum();
    assert!(before.len() > 50 && bytes > 6_000_000, "{before:?}");

    let removed: Vec<u64> = (1_000..1_010).chain(4_000..4_003).collect();
    delete(&store, removed.clone());
    let stats = store.purge().unwrap();
    let after = state_files(&store);
    let unchanged_bytes: u64 = before
        .iter()
        .filter(|(name, _)| after.contains_key(*name))
        .map(|(_, bytes)| bytes)
        .sum();
    assert!(
        unchanged_bytes * 10 > bytes * 9,
        "only {unchanged_bytes} of {bytes} bytes are unchanged: {stats:?}"
    );
    assert!(stats.rewritten_bytes * 10 < bytes, "{stats:?}");
    let deleted_bodies = Bodies(
        removed
            .iter()
            .map(|index| (*index, bodies.0[index].clone()))
            .collect(),
    );
    assert_eq!(deleted_bodies.count_in_files(dir.path()), 0);
    assert_eq!(
        store
            .scan(Column::State, keys::generation_range(STATE_PREFIX))
            .count(),
        6_000 - 13
    );
}

/// Whatever is deleted or edited, and wherever the rows are by then, a purge removes exactly those
/// bodies, and writes at most three times the size of the store.
#[test]
fn purge_of_any_deletions_is_complete_and_rewrites_files_about_once() {
    const ROWS: u64 = 1_600;
    const BODY_BYTES: u64 = 500;
    for run in 0..6 {
        let mut rng = StdRng::seed_from_u64(roost_state::testing::seed().wrapping_add(run));
        let dir = tempfile::tempdir().unwrap();
        let options = if run % 2 == 0 {
            small_files()
        } else {
            Options::default()
        };
        let store = RocksStore::open(dir.path(), &options).unwrap();
        let flush = || {
            store
                .engine
                .db
                .flush_cf(store.engine.family(Column::State))
                .unwrap()
        };
        let mut kept = Bodies::random(ROWS, BODY_BYTES as usize);
        kept.put(&store, Column::State, entry);
        match run % 3 {
            0 => compact_all(&store),
            1 => flush(),
            _ => {}
        }
        // A snapshot makes flushes keep deleted rows next to their tombstones.
        let snapshot = store.snapshot();
        let mut removed = Bodies(BTreeMap::new());
        let share = rng.random_range(0.01..0.5);
        for index in 0..ROWS {
            if !rng.random_bool(share) {
                continue;
            }
            removed.0.extend(kept.0.remove_entry(&index));
            let mut batch = Batch::default();
            match rng.random_range(0..10) {
                0 => batch.delete_range(Column::State, entry(index)..entry(index + 1)),
                _ => batch.delete(Column::State, entry(index)),
            }
            if rng.random() {
                batch.put(Column::State, entry(index), "edited");
            }
            store.write(batch).unwrap();
        }
        flush();
        drop(snapshot);
        let stats = store.purge().unwrap();
        assert!(
            stats.rewritten_bytes < 3 * ROWS * BODY_BYTES,
            "run {run}: {stats:?}"
        );
        assert_eq!(removed.count_in_files(dir.path()), 0, "run {run}");
        for (index, body) in &kept.0 {
            assert_eq!(
                store.get(Column::State, &entry(*index)).unwrap().unwrap(),
                body
            );
        }
    }
}

/// A point read that outlasts a compaction does not leave its input files on disk.
#[test]
fn purge_finishes_next_to_point_reads() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    Bodies::random(20, 500).put(&store, Column::State, entry);
    compact_all(&store);
    let keys: Vec<Bytes> = (0..20_000).map(entry).collect();
    std::thread::scope(|scope| {
        let purges = scope.spawn(|| {
            for index in 0..20 {
                delete(&store, [index]);
                assert!((0..5).any(|_| store.purge().unwrap().deferred == 0));
            }
        });
        while !purges.is_finished() {
            for key in &keys {
                store.get(Column::State, key).unwrap();
            }
        }
    });
}

/// Snapshots that overlap each other do not postpone the purge of a queue that stays busy.
#[test]
fn later_deletions_do_not_postpone_a_deferred_purge() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let bodies = Bodies::random(8, 500);
    bodies.put(&store, Column::State, entry);
    compact_all(&store);
    let first = store.snapshot();
    delete(&store, 0..2);
    assert_eq!(store.purge().unwrap().deferred, 1);
    let _second = store.snapshot();
    delete(&store, 2..4);
    drop(first);
    assert!(store.purge().unwrap().rewritten_bytes > 6 * 500);
    assert_eq!(bodies.count_in_files(dir.path()), 6);
}

/// Messages that are written and deleted between two purges do not cause any files to be rewritten,
/// regardless of the adjacent rows.
#[test]
fn short_lived_entries_do_not_cause_rewrites() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(dir.path(), &small_files()).unwrap();
    Bodies::random(6_000, 1_000).put(&store, Column::State, entry);
    compact_all(&store);
    let before = state_files(&store);
    let short_lived = |index: u64| {
        rows::Entry.encode_key(STATE_PREFIX, (UserRef::new(&format!("{index:06}")), 9))
    };
    let bodies = Bodies::random(750, 200);
    bodies.put(&store, Column::State, short_lived);
    store.sync().unwrap();
    assert_eq!(bodies.count_in_files(dir.path()), 750);
    for index in 0..750 {
        let mut batch = Batch::default();
        batch.delete(Column::State, short_lived(index));
        store.write(batch).unwrap();
    }
    let stats = store.purge().unwrap();
    assert_eq!(stats.ranges, 750);
    assert_eq!(bodies.count_in_files(dir.path()), 0);
    let after = state_files(&store);
    let removed: Vec<_> = before
        .keys()
        .filter(|name| !after.contains_key(*name))
        .collect();
    assert!(removed.is_empty(), "{removed:?} were rewritten");
}

/// Each usage metric tracks its own resource as 4 MB of bodies move from the memtable and WAL into
/// table files, are read, and are partly deleted.
#[test]
fn usage_tracks_bytes_through_memtable_wal_and_cache() {
    const BYTES: u64 = 4_000_000;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let before = store.usage().unwrap();
    Bodies::random(400, 10_000).put(&store, Column::State, entry);
    store.sync().unwrap();
    let after_write = store.usage().unwrap();
    // RocksDB allocates memory in 1 MiB blocks, and one may have existed already.
    assert!(
        after_write.write_buffer_bytes > before.write_buffer_bytes + BYTES / 2,
        "{before:?}, {after_write:?}"
    );
    assert!(
        after_write.wal_bytes > before.wal_bytes + BYTES,
        "{before:?}, {after_write:?}"
    );
    let wals = wal_files(dir.path()).into_iter();
    let on_disk: u64 = wals.map(|file| file.metadata().unwrap().len()).sum();
    assert_eq!(after_write.wal_bytes, on_disk);

    compact_all(&store);
    let after_flush = store.usage().unwrap();
    assert!(
        after_flush.write_buffer_bytes < BYTES / 2,
        "{after_flush:?}"
    );
    assert_eq!(
        store
            .scan(Column::State, keys::generation_range(STATE_PREFIX))
            .count(),
        400
    );
    let after_read = store.usage().unwrap();
    assert!(
        after_read.block_cache_bytes > after_flush.block_cache_bytes + BYTES / 2,
        "{after_flush:?}, {after_read:?}"
    );

    // Delete the entries of four users.
    delete(&store, 0..32);
    assert_eq!(store.usage().unwrap().deleted_ranges, 4);
    store.purge().unwrap();
    let after_purge = store.usage().unwrap();
    assert_eq!(after_purge.deleted_ranges, 0);
    assert!(after_purge.wal_bytes < BYTES / 2, "{after_purge:?}");
}

/// A deletion is still purged after a crash between the deletion and the purge.
#[test]
fn deletions_before_crash_are_purged_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let bodies = Bodies::random(80, 500);
    bodies.put(&store, Column::State, entry);
    compact_all(&store);
    delete(&store, 0..40);
    store
        .engine
        .db
        .flush_cf(store.engine.family(Column::State))
        .unwrap();
    let crashed_dir = crash_image(dir.path());
    let recovered = open(crashed_dir.path()).unwrap();
    assert_eq!(bodies.count_in_files(crashed_dir.path()), 80);
    assert_eq!(recovered.purge().unwrap().ranges, 1);
    assert_eq!(bodies.count_in_files(crashed_dir.path()), 40);
    drop(recovered);
    assert_eq!(
        open(crashed_dir.path()).unwrap().purge().unwrap(),
        PurgeStats::default()
    );
}

/// Files that a snapshot is still reading do not cause an error, and are purged later. In this
/// test, a snapshot taken after the deletion is in the middle of a scan, so RocksDB retains the
/// files.
#[test]
fn files_pinned_by_scan_are_purged_afterward() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let bodies = Bodies::random(16, 500);
    bodies.put(&store, Column::State, entry);
    compact_all(&store);
    delete(&store, 0..8);
    let snapshot = store.snapshot();
    let mut rows = snapshot.scan(Column::State, keys::generation_range(STATE_PREFIX));
    assert!(rows.next().unwrap().is_ok());
    for _ in 0..2 {
        let stats = store.purge().unwrap();
        assert_eq!((stats.ranges, stats.deferred), (0, 1));
    }
    drop(rows);
    drop(snapshot);
    assert_eq!(store.purge().unwrap().ranges, 1);
    assert_eq!(bodies.count_in_files(dir.path()), 8);
}

/// Rows that a snapshot needs are purged once it is dropped. A snapshot taken after the deletion
/// does not delay the purge.
#[test]
fn rows_pinned_by_snapshot_are_purged_after_drop() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let bodies = Bodies::random(16, 500);
    bodies.put(&store, Column::State, entry);
    let snapshot = store.snapshot();
    delete(&store, 0..8);
    let _later = store.snapshot();
    let deferred_stats = PurgeStats {
        deferred: 1,
        ..PurgeStats::default()
    };
    assert_eq!(store.purge().unwrap(), deferred_stats);
    assert!(snapshot.get(Column::State, &entry(3)).unwrap().is_some());
    drop(snapshot);
    assert_eq!(store.purge().unwrap().ranges, 1);
    assert_eq!(bodies.count_in_files(dir.path()), 8);
}

/// Returns the total size of the state's table files.
fn state_bytes(store: &RocksStore) -> u64 {
    state_files(store).values().sum()
}

/// A deleted generation's space returns without a purge, once no snapshot reads it. Rows that were
/// written to the same generation afterward survive.
#[test]
fn deleted_generation_is_reclaimed_without_a_purge() {
    const BYTES: u64 = 2_000_000;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let generation = keys::generation_range(STATE_PREFIX);
    Bodies::random(200, 10_000).put(&store, Column::State, entry);
    compact_all(&store);
    let snapshot = store.snapshot();
    assert!(snapshot.size(Column::State, generation.clone()) > BYTES * 9 / 10);
    let deletion = Op::DeleteRange(Column::State, generation.clone());
    store.write(Batch(vec![deletion])).unwrap();
    assert!(store.purgeable_bytes() > BYTES * 9 / 10);
    Bodies::random(3, 100).put(&store, Column::State, entry);
    store.reclaim().unwrap();
    assert!(state_bytes(&store) > BYTES);
    drop(snapshot);
    store.reclaim().unwrap();
    assert!(state_bytes(&store) < BYTES / 10);
    assert_eq!(store.scan(Column::State, generation).count(), 3);
}
