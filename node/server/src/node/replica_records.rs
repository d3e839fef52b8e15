//! The rows that record the state of each local replica: active, failed, lost or retired.

use roost_base::ids::{ReplicaId, ShardId};
use roost_proto::storage::{LocalReplica, ReplicaState};
use roost_state::storage;
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Column, Store, keys, value};

/// Returns all replicas on this node's disk, in any state.
///
/// # Errors
/// Fails on a storage error.
pub(crate) fn all(store: &dyn Store) -> Result<Vec<LocalReplica>, storage::Error> {
    let rows = store.scan(Column::Node, keys::replicas());
    rows.map(|row| {
        let (key, bytes) = row?;
        value::decode("local replica", &key, bytes)
    })
    .collect()
}

/// Returns the row for a replica that is serving or will serve.
pub(crate) fn active(shard: u32, replica: u64) -> LocalReplica {
    with_state(shard, replica, ReplicaState::Active)
}

/// Returns the row for a replica that was lost along with the node's store.
pub(crate) fn lost(shard: u32, replica: u64) -> LocalReplica {
    LocalReplica {
        reason: "lost along with the node's store".to_owned(),
        ..with_state(shard, replica, ReplicaState::Lost)
    }
}

/// Whether the replica has failed or was lost, and is awaiting replacement.
pub(crate) fn needs_replacement(local: &LocalReplica) -> bool {
    matches!(local.state(), ReplicaState::Failed | ReplicaState::Lost)
}

/// Writes rows durably.
///
/// # Errors
/// Fails on a storage error.
pub(crate) fn write(store: &dyn Store, rows: &[LocalReplica]) -> Result<(), storage::Error> {
    let mut batch = Batch::default();
    for row in rows {
        batch.put_row(&Key::Replica(ReplicaId(row.replica)), row);
    }
    store.write(batch)?;
    store.sync()
}

/// Durably marks a replica as failed, so that it is not reopened after a restart.
///
/// # Errors
/// Fails on a storage error.
pub(crate) fn mark_failed(
    store: &dyn Store,
    shard: ShardId,
    id: ReplicaId,
    reason: String,
) -> Result<(), storage::Error> {
    let failed = LocalReplica {
        reason,
        ..with_state(shard.0, id.0, ReplicaState::Failed)
    };
    write(store, &[failed])
}

/// Deletes the data of a replica that was replaced or moved away. Only its row remains, marked as
/// retired.
///
/// # Errors
/// Fails on a storage error.
pub(crate) fn retire(store: &dyn Store, row: &mut LocalReplica) -> Result<(), storage::Error> {
    let id = ReplicaId(row.replica);
    let mut batch = Batch::default();
    batch.delete_range(Column::Log, keys::replica_log_range(id));
    batch.delete_range(Column::State, keys::replica_state_range(id));
    row.set_state(ReplicaState::Retired);
    batch.put_row(&Key::Replica(id), row);
    store.write(batch)
}

fn with_state(shard: u32, replica: u64, state: ReplicaState) -> LocalReplica {
    LocalReplica {
        replica,
        shard,
        state: state.into(),
        ..LocalReplica::default()
    }
}
