//! A point-in-time snapshot that owns the database that it reads.
//!
//! RocksDB's snapshot borrows the database, but `Arc<dyn Read>` must own it. `self_cell` soundly
//! holds the owner and the borrower together, without unsafe code in Roost. The alternatives are
//! more expensive: a thread per snapshot that serves its reads, or an on-disk checkpoint opened as
//! a second database.

// Needed by the `self_cell` macro, which calls `mem::forget` on the guard that would free a cell if
// its builder panicked.
#![allow(clippy::mem_forget)]

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, IteratorMode};

use super::{Column, Engine, Error, Read, Rows, range_options, read_error, rows};

type Snapshot<'a> = rocksdb::SnapshotWithThreadMode<'a, DB>;

self_cell::self_cell!(
    struct Cell {
        owner: Arc<Engine>,
        #[covariant]
        dependent: Snapshot,
    }
);

/// A RocksDB snapshot that keeps its database open. Fields drop in order, so the snapshot's number
/// is released after the RocksDB snapshot.
pub(super) struct OwnedSnapshot {
    cell: Cell,
    _number: SnapshotGuard,
}

struct SnapshotGuard {
    engine: Arc<Engine>,
    number: u64,
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        self.engine.snapshots.0.lock().live.remove(&self.number);
    }
}

/// The live snapshots, numbered in order of creation.
#[derive(Default)]
pub(super) struct LiveSnapshots(Mutex<SnapshotNumbers>);

#[derive(Default)]
struct SnapshotNumbers {
    next: u64,
    live: BTreeSet<u64>,
}

impl LiveSnapshots {
    /// Returns the number of the next snapshot.
    pub(super) fn next_number(&self) -> u64 {
        self.0.lock().next
    }

    /// Returns the number of the oldest live snapshot, or the number of the next snapshot if none
    /// are live.
    pub(super) fn oldest(&self) -> u64 {
        let numbers = self.0.lock();
        let oldest = numbers.live.first().copied();
        oldest.unwrap_or(numbers.next)
    }

    fn register(&self) -> u64 {
        let mut numbers = self.0.lock();
        let number = numbers.next;
        numbers.next += 1;
        numbers.live.insert(number);
        number
    }
}

impl OwnedSnapshot {
    pub(super) fn new(engine: Arc<Engine>) -> Self {
        // Without this pause, a deletion could be recorded before this snapshot but written after
        // it, and the purge would not wait for the snapshot.
        let pause = engine.deleted_ranges.pause();
        let number = engine.snapshots.register();
        let cell = Cell::new(Arc::clone(&engine), |engine| engine.db.snapshot());
        drop(pause);
        let _number = SnapshotGuard { engine, number };
        Self { cell, _number }
    }
}

impl Read for OwnedSnapshot {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let family = self.cell.borrow_owner().family(column);
        let value = self.cell.borrow_dependent().get_cf(family, key);
        Ok(value.map_err(read_error)?.map(Bytes::from))
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        // A snapshot is scanned only once, so its rows must not evict hot rows from the cache.
        let Some(options) = range_options(&range, false) else {
            return Box::new(std::iter::empty());
        };
        let family = self.cell.borrow_owner().family(column);
        let snapshot = self.cell.borrow_dependent();
        rows(snapshot.iterator_cf_opt(family, options, IteratorMode::Start))
    }

    fn size(&self, column: Column, range: Range<Bytes>) -> u64 {
        super::footprint::size(self.cell.borrow_owner(), column, &[range])
    }
}
