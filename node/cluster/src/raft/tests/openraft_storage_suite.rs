//! Runs openraft's storage test suite against the in-memory store and the RocksDB store.

use std::sync::Arc;

use openraft::testing::{StoreBuilder, Suite};
use roost_base::ids::{ReplicaId, ShardId};
use roost_state::storage::Store;
use roost_state::storage::memory::MemoryStore;
use tempfile::TempDir;

use super::super::adapter::StateMachine;
use super::super::apply::{Applier, StateGenerations};
use super::super::log::LogStore;
use super::super::types::{StorageError, TypeConfig};
use super::cluster_fixture::Counter;
use crate::rocks::{Options, RocksStore};
use crate::syncer::Syncer;

const REPLICA: ReplicaId = ReplicaId(1);

async fn open(store: Arc<dyn Store>, syncer: Arc<Syncer>) -> (LogStore, StateMachine) {
    let generations = Arc::new(StateGenerations::open(store.clone(), ShardId(0), REPLICA).unwrap());
    let log = LogStore::open(
        REPLICA,
        store,
        syncer,
        crate::raft::CacheLimit::new(1 << 20),
        None,
    )
    .await
    .unwrap();
    let effects = Arc::new(|_| ());
    let applier = Applier::open(
        REPLICA,
        generations.clone(),
        Arc::new(Counter),
        effects,
        crate::raft::CacheLimit::new(1 << 20),
    )
    .unwrap();
    let machine = StateMachine::new(applier, generations, log.clone());
    (log, machine)
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine> for InMemory {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError> {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        let syncer = Arc::new(Syncer::inline(store.clone(), |error| panic!("{error}")));
        let (log, machine) = open(store, syncer).await;
        Ok(((), log, machine))
    }
}

#[test]
fn suite_passes_in_memory() {
    Suite::test_all(InMemory).unwrap();
}

struct OnDisk;

/// Each log has its own directory, which is removed when its guard is dropped.
impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(dir.path(), &Options::default()).unwrap();
        let store: Arc<dyn Store> = Arc::new(store);
        let syncer = Syncer::start(store.clone(), |error| panic!("{error}")).unwrap();
        let (log, machine) = open(store, Arc::new(syncer)).await;
        Ok((dir, log, machine))
    }
}

#[test]
fn suite_passes_on_disk() {
    Suite::test_all(OnDisk).unwrap();
}
