//! Detects a store that was replaced by an old copy of itself, by counting syncs.
//!
//! Each store counts its syncs, and a node syncs every vote and entry before it answers. Each node tells the others its
//! count once a second. A new process begins with a sync of its own. If another node has already heard of that count,
//! the store has lost votes or entries: a virtual machine was rolled back, an old backup was restored, or a disk
//! reported a sync that it had not done. The nodes open no link to or from such a node, and it rebuilds itself. The
//! count is also noted whenever a link opens, so that a process that lives for less than a second is remembered.
//!
//! Only running nodes remember the newest counts. The meta shard keeps the count of each node's last start.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::types::NodeId;
use roost_proto::storage::{Number, SyncCount};
use roost_state::storage::keys::Key;
use roost_state::storage::{Error, Store, value};

/// The sync counts of this node's store, and the last known ones of the other nodes.
pub struct StoreAges {
    store: Arc<dyn Store>,
    /// This node's count after the first sync of this process.
    opened: SyncCount,
    /// One count for each other node.
    others: Mutex<BTreeMap<NodeId, SyncCount>>,
}

impl StoreAges {
    /// For a process that has just opened this store. `id` is the store's number, `instance` the process's.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn new(id: u64, instance: u64, store: Arc<dyn Store>) -> Result<Self, Error> {
        let opened = SyncCount {
            store: id,
            instance,
            syncs: last_sync(&*store)?,
        };
        Ok(Self {
            store,
            opened,
            others: Mutex::default(),
        })
    }

    /// This node's count when the process opened the store. Other nodes check this one.
    #[must_use]
    pub fn opened(&self) -> SyncCount {
        self.opened
    }

    /// This node's current count. Other nodes remember this one.
    #[must_use]
    pub fn now(&self) -> SyncCount {
        // Errors are ignored here: damage to this row is detected at the next start.
        let last = last_sync(&*self.store).unwrap_or_default();
        SyncCount {
            // The last sync may still be running: a sync writes its own number first.
            syncs: last.saturating_sub(1),
            ..self.opened
        }
    }

    /// Notes the sync count that another node reported. A late report of an earlier process is ignored.
    pub fn note(&self, node: NodeId, age: SyncCount) {
        let mut others = self.others.lock();
        let known = others.entry(node).or_default();
        if age.store != known.store || age.syncs > known.syncs {
            *known = age;
        }
    }

    /// The last known count of another node's store, or the default if none is known.
    #[must_use]
    pub fn remembered(&self, node: NodeId) -> SyncCount {
        self.others.lock().get(&node).copied().unwrap_or_default()
    }

    /// Checks that the store of another node, opened at this count, has lost nothing.
    ///
    /// # Errors
    /// The reason, as text for the logs of both nodes.
    pub fn check(&self, node: NodeId, opened: SyncCount) -> Result<(), String> {
        compare(opened, self.remembered(node))
    }

    /// Checks this node's store against the count that another node remembers.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the store is an old copy.
    pub fn check_own(&self, remembered: SyncCount) -> Result<(), Error> {
        compare(self.opened, remembered).map_err(|detail| Error::Corrupt {
            what: "store",
            detail,
        })
    }
}

/// The number of the store's last sync; 0 in a store that does not count syncs.
fn last_sync(store: &dyn Store) -> Result<u64, Error> {
    let last: Option<Number> = value::get(store, &Key::SyncMark)?;
    Ok(last.map_or(0, |last| last.number))
}

/// Compares the count at opening with the remembered one. A process that is already known may open more links at any
/// time, so only a new process on the same store is checked.
fn compare(opened: SyncCount, remembered: SyncCount) -> Result<(), String> {
    let is_next = opened.store == remembered.store && opened.instance != remembered.instance;
    if is_next && opened.syncs <= remembered.syncs {
        return Err(format!(
            "this is an old copy of this data directory: this process begins with sync {}, but another node already knows sync {}",
            opened.syncs, remembered.syncs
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

    /// A process whose store has this number as its last sync.
    fn process(store: u64, instance: u64, sync: u64) -> StoreAges {
        let disk = MemoryStore::new();
        let mut batch = Batch::default();
        batch.put_row(&Key::SyncMark, &Number { number: sync });
        disk.write(batch).unwrap();
        StoreAges::new(store, instance, Arc::new(disk)).unwrap()
    }

    /// Regression: a virtual machine that was rolled back joined again unnoticed, and voted without the votes and
    /// entries that it had lost.
    #[test]
    fn a_store_that_repeats_a_sync_is_rejected() {
        let node = NodeId::from_random([1; 16]);
        let peer = process(9, 1, 0);
        assert_eq!(peer.check(node, process(7, 1, 5).opened()), Ok(()));
        peer.note(node, process(7, 1, 9).now());
        for (what, process, is_well) in [
            ("a later link of the same process", process(7, 1, 5), true),
            ("the next start", process(7, 2, 9), true),
            (
                "another store: the node was rebuilt",
                process(6, 2, 1),
                true,
            ),
            ("an old copy", process(7, 2, 8), false),
        ] {
            assert_eq!(
                peer.check(node, process.opened()).is_ok(),
                is_well,
                "{what}"
            );
            let own = process.check_own(peer.remembered(node));
            assert_eq!(own.is_ok(), is_well, "{what}");
        }
        peer.note(node, process(7, 0, 4).now());
        assert_eq!(peer.remembered(node).syncs, 8, "that came late");
    }
}
