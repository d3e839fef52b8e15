//! Tests for the log on the in-memory store: recovery, corruption, gaps and crashes.

#![allow(clippy::unwrap_used)]

use openraft::RaftLogReader as _;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::testing::log_id;
use roost_state::storage::memory::MemoryStore;

use super::super::types::{BatchBytes, Payload};
use super::*;

const REPLICA: ReplicaId = ReplicaId(9);

fn entry(index: u64) -> Entry {
    Entry {
        log_id: log_id(1, 1, index),
        payload: Payload::Normal(BatchBytes(vec![0; 100].into())),
    }
}

async fn open(disk: &MemoryStore) -> Result<LogStore, Error> {
    open_with_applied(disk, None).await
}

/// Opens the log for a state whose last applied entry is `applied`.
async fn open_with_applied(disk: &MemoryStore, applied: Option<LogId>) -> Result<LogStore, Error> {
    let store: Arc<dyn Store> = Arc::new(disk.clone());
    let syncer = Arc::new(Syncer::inline(store.clone(), |error| panic!("{error}")));
    LogStore::open(REPLICA, store, syncer, CacheLimit::new(1 << 20), applied).await
}

/// Creates a log with entries 0 to 9.
async fn log_with_ten_entries() -> (MemoryStore, LogStore) {
    let disk = MemoryStore::new();
    let mut log = open(&disk).await.unwrap();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    log.blocking_append((0..10).map(entry)).await.unwrap();
    (disk, log)
}

fn indexes(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.log_id.index).collect()
}

fn key(index: u64) -> Bytes {
    Key::LogEntry(REPLICA, index).encode()
}

fn is_corrupt<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Corrupt { .. }))
}

#[tokio::test]
async fn entries_and_votes_survive_crash() {
    let (disk, mut log) = log_with_ten_entries().await;
    let vote = Vote::new_committed(3, REPLICA.0 + 1);
    log.save_vote(&vote).await.unwrap();
    let extent = log.extent();
    let mut log = open(&disk.crash(0)).await.unwrap();
    assert_eq!(log.extent(), extent);
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    let entries = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(entries, (0..10).map(entry).collect::<Vec<_>>());
}

#[tokio::test]
async fn leader_keeps_its_vote_but_not_its_leadership_after_crash() {
    let (disk, mut log) = log_with_ten_entries().await;
    let vote = Vote::new_committed(3, REPLICA.0);
    log.save_vote(&vote).await.unwrap();
    let mut log = open(&disk.crash(0)).await.unwrap();
    let recovered = log.read_vote().await.unwrap();
    assert_eq!(recovered, Some(Vote::new(3, REPLICA.0)));
}

/// Recovered entries are synced before the replica can acknowledge them.
#[tokio::test]
async fn recovered_entries_are_synced_at_open() {
    let disk = MemoryStore::new();
    let log = open(&disk).await.unwrap();
    log.write_entries([entry(0)]).unwrap();
    let disk = disk.crash(1);
    assert_eq!(disk.unsynced_batches(), 1);
    open(&disk).await.unwrap();
    assert_eq!(disk.unsynced_batches(), 0);
}

#[tokio::test]
async fn purge_and_truncation_survive_crash() {
    let (disk, mut log) = log_with_ten_entries().await;
    log.purge(log_id(1, 1, 3)).await.unwrap();
    log.truncate(log_id(1, 1, 8)).await.unwrap();
    log.sync().await.unwrap();
    for mut log in [log, open(&disk.crash(0)).await.unwrap()] {
        let entries = log.try_get_log_entries(0..100).await.unwrap();
        assert_eq!(indexes(&entries), [4, 5, 6, 7]);
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, Some(log_id(1, 1, 3)));
        assert_eq!(state.last_log_id, Some(log_id(1, 1, 7)));
    }
}

/// Builds an append of the entries from `start` to `end`, as openraft does.
async fn append_request(log: &mut LogStore, start: u64, end: u64) -> AppendRequest {
    AppendRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: start.checked_sub(1).map(|prev| log_id(1, 1, prev)),
        entries: log.limited_get_log_entries(start, end).await.unwrap(),
        leader_commit: None,
    }
}

/// An append is limited in size and never empty, whether its entries come from the cache or are
/// filled in later because the other replica does not have them. The test uses entries sized so
/// that only two fit in an append, plus one oversized entry.
#[tokio::test]
async fn append_is_size_limited_and_never_empty() {
    let disk = MemoryStore::new();
    let mut log = open(&disk).await.unwrap();
    let large_entry = |index| Entry {
        log_id: log_id(1, 1, index),
        payload: Payload::Normal(BatchBytes(vec![0; APPEND_BYTES_MAX * 2 / 5].into())),
    };
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    log.blocking_append((0..6).map(large_entry)).await.unwrap();
    for (start, expected) in [(0, vec![5]), (4, vec![4, 5])] {
        let mut append = append_request(&mut log, start, 6).await;
        assert_eq!(indexes(&append.entries), expected);
        log.fill_entries(&mut append).unwrap();
        assert_eq!(indexes(&append.entries), [start, start + 1]);
    }
    let oversized_entry = Entry {
        log_id: log_id(1, 1, 6),
        payload: Payload::Normal(BatchBytes(vec![0; APPEND_BYTES_MAX * 2].into())),
    };
    log.blocking_append([oversized_entry]).await.unwrap();
    let mut append = append_request(&mut log, 6, 7).await;
    log.fill_entries(&mut append).unwrap();
    assert_eq!(indexes(&append.entries), [6]);
}

/// An append is not filled in if another leader has since overwritten its entries, or if some of
/// them were purged.
#[tokio::test]
async fn append_is_not_filled_from_changed_log() {
    let (_, mut log) = log_with_ten_entries().await;
    let full_request = append_request(&mut log, 3, 8).await;
    let last_entry_only = AppendRequest {
        entries: full_request.entries[4..].to_vec(),
        ..full_request.clone()
    };
    let mut request = last_entry_only.clone();
    assert!(log.fill_entries(&mut request).unwrap());
    assert_eq!(request.entries, full_request.entries);
    assert!(log.fill_entries(&mut full_request.clone()).unwrap());
    log.save_vote(&Vote::new(2, 2)).await.unwrap();
    assert!(!log.fill_entries(&mut full_request.clone()).unwrap());
    log.save_vote(&Vote::new(1, 1)).await.unwrap();

    log.purge(log_id(1, 1, 4)).await.unwrap();
    assert!(!log.fill_entries(&mut last_entry_only.clone()).unwrap());

    let (_, mut log) = log_with_ten_entries().await;
    log.truncate(log_id(1, 1, 6)).await.unwrap();
    let new_leader_entries = (6..10).map(|index| Entry {
        log_id: log_id(2, 2, index),
        ..entry(index)
    });
    log.blocking_append(new_leader_entries).await.unwrap();
    assert!(!log.fill_entries(&mut last_entry_only.clone()).unwrap());
}

/// Corruption found while filling in an append stops the group, even though that code cannot report
/// it to openraft directly.
#[tokio::test]
async fn corruption_is_reported_on_next_append() {
    let (disk, _) = log_with_ten_entries().await;
    disk.flip_bit(Column::Log, &key(5));
    let mut log = open_with_applied(&disk, Some(log_id(1, 1, 9)))
        .await
        .unwrap();
    let mut append = append_request(&mut log, 3, 8).await;
    assert!(is_corrupt(&log.fill_entries(&mut append)));
    assert!(log.limited_get_log_entries(3, 8).await.is_err());
}

#[tokio::test]
async fn rejects_corrupt_entry_on_open_and_read() {
    let (disk, log) = log_with_ten_entries().await;
    disk.flip_bit(Column::Log, &key(5));
    assert!(is_corrupt(&log.0.scan(0, 10, usize::MAX)));
    assert!(is_corrupt(&open(&disk.crash(0)).await));
}

#[tokio::test]
async fn rejects_gap_on_open_and_read() {
    let (disk, log) = log_with_ten_entries().await;
    let mut batch = Batch::default();
    batch.delete(Column::Log, key(5));
    disk.write(batch).unwrap();
    assert!(is_corrupt(&log.0.scan(0, 10, usize::MAX)));
    assert!(is_corrupt(&log.0.scan(4, 6, usize::MAX)));
    assert!(is_corrupt(&open(&disk).await));
}

/// Opening a log reads only the unapplied entries. It detects corruption in those entries, and
/// detects a log that does not match the state. In this test, entry 6 is the last applied entry,
/// and entries on either side of it are corrupted or removed.
#[tokio::test]
async fn open_reads_only_unapplied_entries() {
    let applied = Some(log_id(1, 1, 6));
    let remove = |disk: &MemoryStore, index| {
        let mut batch = Batch::default();
        batch.delete(Column::Log, key(index));
        disk.write(batch).unwrap();
    };
    let (disk, log) = log_with_ten_entries().await;
    disk.flip_bit(Column::Log, &key(5));
    let reopened_log = open_with_applied(&disk, applied).await.unwrap();
    let purged_and_last = |log: &LogStore| (log.extent().purged, log.extent().last);
    assert_eq!(purged_and_last(&reopened_log), purged_and_last(&log));
    assert!(is_corrupt(&reopened_log.read(0..10, usize::MAX)));
    assert_eq!(
        indexes(&reopened_log.read(6..10, usize::MAX).unwrap()),
        [6, 7, 8, 9]
    );
    assert_eq!(
        indexes(&reopened_log.read(0..5, usize::MAX).unwrap()),
        [0, 1, 2, 3, 4]
    );

    disk.flip_bit(Column::Log, &key(8));
    assert!(is_corrupt(&open_with_applied(&disk, applied).await));
    let (disk, _) = log_with_ten_entries().await;
    assert!(is_corrupt(
        &open_with_applied(&disk, Some(log_id(2, 1, 6))).await
    ));
    remove(&disk, 6);
    assert!(is_corrupt(&open_with_applied(&disk, applied).await));
    let (disk, _) = log_with_ten_entries().await;
    assert!(is_corrupt(
        &open_with_applied(&disk, Some(log_id(1, 1, 10))).await
    ));
}

/// Missing entries at the start of the log also count as a gap, unless the purge marker covers
/// them.
#[tokio::test]
async fn rejects_missing_first_entry() {
    let (disk, _) = log_with_ten_entries().await;
    let mut batch = Batch::default();
    batch.delete(Column::Log, key(0));
    disk.write(batch).unwrap();
    assert!(is_corrupt(&open(&disk).await));
}

#[tokio::test]
async fn rejects_non_consecutive_append() {
    let (_, log) = log_with_ten_entries().await;
    assert!(is_corrupt(&log.write_entries([entry(11)])));
    assert!(is_corrupt(&log.write_entries([entry(9)])));
    log.write_entries([entry(10)]).unwrap();
}

#[tokio::test]
async fn rejects_corrupt_vote() {
    let (disk, mut log) = log_with_ten_entries().await;
    log.save_vote(&Vote::new(1, 2)).await.unwrap();
    disk.flip_bit(Column::Log, &Key::Vote(REPLICA).encode());
    assert!(is_corrupt(&open(&disk).await));
}

/// openraft purges the log for a snapshot without waiting for the install, so the install's own
/// batch performs the purge instead. Otherwise, a crash in between would leave a gap between the
/// old state and the log.
#[tokio::test]
async fn snapshot_purge_is_deferred_until_install() {
    let (_, mut log) = log_with_ten_entries().await;
    let up_to = log_id(2, 1, 20);
    log.begin_install(Some(up_to));
    log.purge(up_to).await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, None);
    log.clear_for_snapshot(Batch::default(), up_to).unwrap();
    log.end_install();
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(up_to));
    assert_eq!(state.last_log_id, Some(up_to));
    assert!(log.try_get_log_entries(..).await.unwrap().is_empty());
}
