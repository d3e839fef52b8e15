//! Detects a store that was rolled back to an old copy of itself, by counting syncs.
//!
//! Each store counts its syncs, and a node syncs every vote and entry before it responds. Each node
//! reports its count to the other nodes once per second. A new process starts by performing a sync.
//! If another node has already seen the resulting count, the store has lost votes or entries: a
//! virtual machine was rolled back, an old backup was restored, or a disk acknowledged a sync that
//! it never performed. Links to and from a node with a rolled-back store are rejected, and that
//! node rebuilds itself. The count is also recorded whenever a link opens, which covers processes
//! that run for less than a second.
//!
//! The latest counts are held only in the memory of running nodes. The meta shard stores each
//! node's count as of its last start.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_proto::storage::{Number, SyncCount};
use roost_state::storage::keys::Key;
use roost_state::storage::{Error, Store, value};

use super::Instances;

/// The sync count of this node's store, and the last known counts of the other nodes.
pub struct SyncCounts {
    /// The processes that this node has links with.
    pub instances: Instances,
    store: Arc<dyn Store>,
    /// This node's count after the first sync of this process.
    at_open: SyncCount,
    /// Last known count of each other node.
    peer_counts: Mutex<BTreeMap<NodeId, SyncCount>>,
}

impl SyncCounts {
    /// Creates the tracker for a process that has just opened `store`. `id` identifies the store
    /// and `instance` the process.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn new(id: u64, instance: u64, store: Arc<dyn Store>) -> Result<Self, Error> {
        let count_at_open = SyncCount {
            store_id: id,
            instance,
            syncs: last_sync(&*store)?,
        };
        Ok(Self {
            instances: Instances::new(instance),
            store,
            at_open: count_at_open,
            peer_counts: Mutex::default(),
        })
    }

    /// Returns this node's count when the process opened the store. Other nodes check this value.
    #[must_use]
    pub fn at_open(&self) -> SyncCount {
        self.at_open
    }

    /// Returns this node's current count. Other nodes record this value.
    #[must_use]
    pub fn current(&self) -> SyncCount {
        // Errors are ignored: corruption of this row is detected on the next start.
        let last = last_sync(&*self.store).unwrap_or_default();
        SyncCount {
            // The last sync may still be in progress: a sync writes its own number first.
            syncs: last.saturating_sub(1),
            ..self.at_open
        }
    }

    /// Records the sync count that another node reported. Late reports from an earlier process are
    /// ignored.
    pub fn record(&self, node: NodeId, count: SyncCount) {
        let mut peer_counts = self.peer_counts.lock();
        let last_known = peer_counts.entry(node).or_default();
        if count.store_id != last_known.store_id || count.syncs > last_known.syncs {
            *last_known = count;
        }
    }

    /// Returns the last known count of another node's store, or the default if there is none.
    #[must_use]
    pub fn last_known(&self, node: NodeId) -> SyncCount {
        self.peer_counts
            .lock()
            .get(&node)
            .copied()
            .unwrap_or_default()
    }

    /// Checks that another node's store, which had `count_at_open` when it was opened, has not lost
    /// data.
    ///
    /// # Errors
    /// Fails if the store is an old copy. The error is a message that both nodes log.
    pub fn check(&self, node: NodeId, count_at_open: SyncCount) -> Result<(), String> {
        check_rollback(count_at_open, self.last_known(node))
    }

    /// Checks this node's store against the count that another node last saw.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the store is an old copy.
    pub fn check_own(&self, last_known: SyncCount) -> Result<(), Error> {
        check_rollback(self.at_open, last_known).map_err(|detail| Error::Corrupt {
            row_kind: "store",
            detail,
        })
    }
}

/// Returns the number of the store's last sync, or 0 if the store does not count syncs.
fn last_sync(store: &dyn Store) -> Result<u64, Error> {
    let last: Option<Number> = value::get(store, &Key::SyncMark)?;
    Ok(last.map_or(0, |last| last.number))
}

/// Compares the count at open with the last known count. Only a new process on the same store is
/// checked, because a process that has been seen before may open more links at any time.
fn check_rollback(count_at_open: SyncCount, last_known: SyncCount) -> Result<(), String> {
    let is_new_process = count_at_open.store_id == last_known.store_id
        && count_at_open.instance != last_known.instance;
    if is_new_process && count_at_open.syncs <= last_known.syncs {
        return Err(format!(
            "this is an old copy of this data directory: the process started at sync {}, but \
             another node has already seen sync {}",
            count_at_open.syncs, last_known.syncs
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_state::storage::Batch;
    use roost_state::storage::memory::MemoryStore;

    use super::*;

    /// Creates the sync counts of a process whose store's last sync has the number `sync`.
    fn process_counts(store: u64, instance: u64, sync: u64) -> SyncCounts {
        let disk = MemoryStore::new();
        let mut batch = Batch::default();
        batch.put_row(&Key::SyncMark, &Number { number: sync });
        disk.write(batch).unwrap();
        SyncCounts::new(store, instance, Arc::new(disk)).unwrap()
    }

    /// Regression: a rolled-back virtual machine rejoined undetected, and voted despite having lost
    /// votes and entries.
    #[test]
    fn rejects_store_that_repeats_a_sync() {
        let node = NodeId::from_random([1; 16]);
        let peer = process_counts(9, 1, 0);
        assert_eq!(peer.check(node, process_counts(7, 1, 5).at_open()), Ok(()));
        peer.record(node, process_counts(7, 1, 9).current());
        for (description, process, is_valid) in [
            (
                "a later link from the same process",
                process_counts(7, 1, 5),
                true,
            ),
            ("the next start", process_counts(7, 2, 9), true),
            (
                "a different store after a rebuild",
                process_counts(6, 2, 1),
                true,
            ),
            ("an old copy", process_counts(7, 2, 8), false),
        ] {
            assert_eq!(
                peer.check(node, process.at_open()).is_ok(),
                is_valid,
                "{description}"
            );
            let own_result = process.check_own(peer.last_known(node));
            assert_eq!(own_result.is_ok(), is_valid, "{description}");
        }
        peer.record(node, process_counts(7, 0, 4).current());
        assert_eq!(
            peer.last_known(node).syncs,
            8,
            "a late report should be ignored"
        );
    }
}
