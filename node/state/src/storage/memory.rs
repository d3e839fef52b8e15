//! An in-memory store for tests. It loses unsynced writes on a crash and supports fault injection.
//!
//! A handle is one process's view of the disk. [`MemoryStore::crash`] kills that process and
//! returns the next process's handle, so tasks that outlive their node in a test can no longer
//! write. As with a page cache, unsynced batches that survive the crash are *visible* to the next
//! process but become durable only after its first sync, so a second crash may still lose them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{Batch, Column, Error, Op, PurgeStats, Read, Rows, Store, StoreUsage};
use crate::rows::is_write_once;

type Map = BTreeMap<Bytes, Bytes>;

/// An in-memory store with simulated crashes.
#[derive(Clone, Default)]
pub struct MemoryStore {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    disk: Mutex<Disk>,
    unblocked: Condvar,
}

#[derive(Default)]
struct Disk {
    durable: View,
    visible: View,
    /// Unsynced batches, in order. `visible` equals `durable` with these applied.
    unsynced: Vec<Batch>,
    sync_count: u64,
    /// Whether the process has crashed, after which none of its writes reach the disk.
    has_crashed: bool,
    syncs_blocked: bool,
    syncs_fail: bool,
    syncs_skipped: bool,
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a process crash in which only the first `surviving_batches` unsynced batches
    /// survive. This handle and its clones fail from then on. Returns the next process's handle,
    /// with sync faults cleared.
    #[must_use]
    pub fn crash(&self, surviving_batches: usize) -> Self {
        let mut disk = self.shared.disk.lock();
        disk.has_crashed = true;
        self.shared.unblocked.notify_all();
        let mut next_disk = Disk {
            durable: disk.durable.clone(),
            visible: disk.durable.clone(),
            ..Disk::default()
        };
        next_disk.visible.flipped_keys = disk.visible.flipped_keys.clone();
        for batch in disk.unsynced.iter().take(surviving_batches) {
            next_disk.visible.apply(batch);
            next_disk.unsynced.push(batch.clone());
        }
        Self {
            shared: Arc::new(Shared {
                disk: Mutex::new(next_disk),
                unblocked: Condvar::new(),
            }),
        }
    }

    /// Returns the writes since the last sync, in order.
    #[cfg(test)]
    pub(crate) fn unsynced_ops(&self) -> Vec<Op> {
        let disk = self.shared.disk.lock();
        disk.unsynced.iter().flat_map(|it| it.0.clone()).collect()
    }

    /// Returns the data that is guaranteed to survive a crash.
    #[must_use]
    pub fn durable(&self) -> Arc<dyn Read> {
        Arc::new(self.shared.disk.lock().durable.clone())
    }

    /// Returns the number of batches that a crash could lose now.
    #[must_use]
    pub fn unsynced_batches(&self) -> usize {
        self.shared.disk.lock().unsynced.len()
    }

    /// Returns the number of successful syncs.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        self.shared.disk.lock().sync_count
    }

    /// Sets whether subsequent syncs fail.
    pub fn fail_syncs(&self, fail: bool) {
        self.shared.disk.lock().syncs_fail = fail;
    }

    /// Sets whether syncs block. Passing `false` also releases the syncs that are currently
    /// blocked.
    pub fn block_syncs(&self, block: bool) {
        self.shared.disk.lock().syncs_blocked = block;
        self.shared.unblocked.notify_all();
    }

    /// Sets whether subsequent syncs report success without persisting anything. A durability test
    /// must detect this.
    pub fn skip_syncs(&self, skip: bool) {
        self.shared.disk.lock().syncs_skipped = skip;
    }

    /// Makes reads of this key return a value with one bit flipped, even across crashes, until the
    /// key is rewritten.
    pub fn flip_bit(&self, column: Column, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        let mut disk = self.shared.disk.lock();
        Arc::make_mut(&mut disk.visible.flipped_keys).insert((column, key));
    }

    fn lock_if_alive(&self, action: &'static str) -> Result<MutexGuard<'_, Disk>, Error> {
        let disk = self.shared.disk.lock();
        if disk.has_crashed {
            Err(io_error(action, "this process has crashed"))
        } else {
            Ok(disk)
        }
    }
}

impl Read for MemoryStore {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.lock_if_alive("reading")?.visible.get(column, key)
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        match self.lock_if_alive("reading") {
            Ok(disk) => Box::new(disk.visible.rows(column, range)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }
}

impl Store for MemoryStore {
    fn write(&self, batch: Batch) -> Result<(), Error> {
        let mut disk = self.lock_if_alive("writing")?;
        disk.visible.apply(&batch);
        disk.unsynced.push(batch);
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        let mut disk = self.lock_if_alive("syncing")?;
        // A sync does not cover batches that are written while it is blocked.
        let batch_count = disk.unsynced.len();
        while disk.syncs_blocked && !disk.has_crashed {
            self.shared.unblocked.wait(&mut disk);
        }
        if disk.has_crashed || disk.syncs_fail {
            return Err(io_error("syncing", "injected disk failure"));
        }
        disk.sync_count += 1;
        if disk.syncs_skipped {
            return Ok(());
        }
        // A concurrent sync may have persisted some of these batches.
        let batch_count = batch_count.min(disk.unsynced.len());
        let batches: Vec<Batch> = disk.unsynced.drain(..batch_count).collect();
        for batch in &batches {
            disk.durable.apply(batch);
        }
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn Read> {
        Arc::new(self.shared.disk.lock().visible.clone())
    }

    /// Does nothing, because deleted rows are removed immediately.
    fn purge(&self) -> Result<PurgeStats, Error> {
        self.lock_if_alive("purging").map(|_| PurgeStats::default())
    }

    /// Returns zeros, because this store has no limits.
    fn usage(&self) -> Result<StoreUsage, Error> {
        self.lock_if_alive("measuring")
            .map(|_| StoreUsage::default())
    }
}

/// A copy-on-write snapshot of the contents.
#[derive(Clone, Default)]
struct View {
    node: Arc<Map>,
    log: Arc<Map>,
    state: Arc<Map>,
    flipped_keys: Arc<BTreeSet<(Column, Bytes)>>,
}

impl View {
    fn map(&self, column: Column) -> &Arc<Map> {
        match column {
            Column::Node => &self.node,
            Column::Log => &self.log,
            Column::State => &self.state,
        }
    }

    fn map_mut(&mut self, column: Column) -> &mut Map {
        Arc::make_mut(match column {
            Column::Node => &mut self.node,
            Column::Log => &mut self.log,
            Column::State => &mut self.state,
        })
    }

    fn apply(&mut self, batch: &Batch) {
        for op in &batch.0 {
            match op {
                Op::Put(column, key, value) => {
                    self.clear_bit_flip(*column, key);
                    let old_value = self.map_mut(*column).insert(key.clone(), value.clone());
                    let is_write_once_row = *column == Column::State && is_write_once(key);
                    assert!(
                        !is_write_once_row || old_value.is_none(),
                        "an entry, receipt or outbox row was written twice: RocksDB would delete \
                         only its last value"
                    );
                }
                Op::Delete(column, key) => {
                    self.map_mut(*column).remove(key);
                }
                Op::DeleteRange(column, range) => {
                    let map = self.map_mut(*column);
                    let deleted_keys: Vec<Bytes> = keys_in(map, range).cloned().collect();
                    for key in deleted_keys {
                        map.remove(&key);
                    }
                }
            }
        }
    }

    fn clear_bit_flip(&mut self, column: Column, key: &Bytes) {
        if !self.flipped_keys.is_empty() {
            Arc::make_mut(&mut self.flipped_keys).remove(&(column, key.clone()));
        }
    }

    fn rows(&self, column: Column, range: Range<Bytes>) -> ViewRows {
        ViewRows {
            view: self.clone(),
            column,
            next: Bound::Included(range.start),
            end: range.end,
        }
    }

    fn read_value(&self, column: Column, key: &Bytes, value: &Bytes) -> Bytes {
        if self.flipped_keys.is_empty() || !self.flipped_keys.contains(&(column, key.clone())) {
            return value.clone();
        }
        let mut corrupt_value = value.to_vec();
        let middle = corrupt_value.len() / 2;
        if let Some(byte) = corrupt_value.get_mut(middle) {
            *byte ^= 1;
        }
        corrupt_value.into()
    }
}

impl Read for View {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let row = self.map(column).get_key_value(key);
        Ok(row.map(|(key, value)| self.read_value(column, key, value)))
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        Box::new(self.rows(column, range))
    }
}

/// A scan iterator. It owns its view, so writes can proceed concurrently. Each call to `next`
/// performs one map lookup.
struct ViewRows {
    view: View,
    column: Column,
    next: Bound<Bytes>,
    end: Bytes,
}

impl Iterator for ViewRows {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let (Bound::Included(from) | Bound::Excluded(from)) = &self.next else {
            return None;
        };
        // `BTreeMap::range` panics on an inverted range.
        if *from >= self.end {
            return None;
        }
        let rest = (self.next.clone(), Bound::Excluded(self.end.clone()));
        let (key, value) = self.view.map(self.column).range(rest).next()?;
        let row = (key.clone(), self.view.read_value(self.column, key, value));
        self.next = Bound::Excluded(row.0.clone());
        Some(Ok(row))
    }
}

fn keys_in<'a>(map: &'a Map, range: &Range<Bytes>) -> impl DoubleEndedIterator<Item = &'a Bytes> {
    let end = range.end.clone().max(range.start.clone());
    map.range(range.start.clone()..end).map(|(key, _)| key)
}

fn io_error(action: &'static str, message: &str) -> Error {
    Error::Io {
        action,
        message: message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn put(store: &MemoryStore, key: &'static str) {
        let mut batch = Batch::default();
        batch.put(Column::State, key, "value");
        store.write(batch).unwrap();
    }

    fn keys(store: &dyn Read) -> Vec<String> {
        let full_range = Bytes::new()..Bytes::from_static(b"\xff");
        let rows = store
            .scan(Column::State, full_range)
            .map(|row| row.unwrap().0);
        rows.map(|key| String::from_utf8(key.to_vec()).unwrap())
            .collect()
    }

    #[test]
    fn crash_keeps_synced_batches_and_prefix_of_unsynced() {
        let store = MemoryStore::new();
        put(&store, "a");
        store.sync().unwrap();
        put(&store, "b");
        put(&store, "c");
        assert_eq!((store.sync_count(), store.unsynced_batches()), (1, 2));
        let restarted_store = store.crash(1);
        assert_eq!(keys(&restarted_store), ["a", "b"]);
        // The new process has not synced `b`, so a second crash may lose it.
        assert_eq!(keys(&restarted_store.crash(0)), ["a"]);
    }

    #[test]
    fn old_handle_fails_after_crash() {
        let store = MemoryStore::new();
        let restarted_store = store.crash(0);
        assert!(store.write(Batch::default()).is_err());
        assert!(store.sync().is_err());
        assert!(store.get(Column::Node, b"a").is_err());
        assert!(keys(&restarted_store).is_empty());
    }

    #[test]
    fn snapshots_and_scans_ignore_later_writes() {
        let store = MemoryStore::new();
        put(&store, "a");
        put(&store, "b");
        let snapshot = store.snapshot();
        let mut scan = store.scan(
            Column::State,
            Bytes::from_static(b"a")..Bytes::from_static(b"z"),
        );
        assert_eq!(scan.next().unwrap().unwrap().0, "a");
        put(&store, "c");
        assert_eq!(scan.count(), 1);
        assert_eq!(keys(&*snapshot), ["a", "b"]);
        assert_eq!(keys(&store), ["a", "b", "c"]);
    }

    #[test]
    fn batch_is_applied_in_order() {
        let store = MemoryStore::new();
        put(&store, "a");
        let mut batch = Batch::default();
        batch.put(Column::State, "b", "1");
        batch.delete_range(
            Column::State,
            Bytes::from_static(b"a")..Bytes::from_static(b"c"),
        );
        batch.put(Column::State, "b", "2");
        store.write(batch).unwrap();
        assert_eq!(keys(&store), ["b"]);
        let range = Bytes::from_static(b"a")..Bytes::from_static(b"c");
        let rows: Vec<_> = store.scan(Column::State, range).collect();
        assert_eq!(rows.len(), 1);
        assert_eq!(rows[0].as_ref().unwrap().1, "2");
    }

    #[test]
    fn injected_faults_take_effect() {
        let store = MemoryStore::new();
        put(&store, "a");
        store.fail_syncs(true);
        assert!(store.sync().is_err());
        store.fail_syncs(false);
        store.skip_syncs(true);
        store.sync().unwrap();
        assert_eq!(store.unsynced_batches(), 1);
        store.flip_bit(Column::State, b"a");
        let corrupted = store.get(Column::State, b"a").unwrap().unwrap();
        assert_ne!(corrupted, "value");
        put(&store, "a");
        assert_eq!(store.get(Column::State, b"a").unwrap().unwrap(), "value");
    }

    /// A blocked sync succeeds when it is released and fails when its process crashes.
    #[expect(
        clippy::disallowed_methods,
        reason = "a blocked sync needs its own thread"
    )]
    #[test]
    fn blocked_sync_returns_on_release_or_crash() {
        let store = MemoryStore::new();
        put(&store, "a");
        store.block_syncs(true);
        let sync = || {
            let store = store.clone();
            std::thread::spawn(move || store.sync())
        };
        let released_sync = sync();
        store.block_syncs(false);
        released_sync.join().unwrap().unwrap();
        assert_eq!(store.unsynced_batches(), 0);
        store.block_syncs(true);
        let killed_sync = sync();
        let _next = store.crash(0);
        assert!(killed_sync.join().unwrap().is_err());
    }
}
