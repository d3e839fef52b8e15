//! Opens a node's store, or, if the store cannot be trusted any more, an empty one in its place: the *rebuild*.
//!
//! When the store cannot tell which replica's data is damaged, the whole node is out of service (contract C9). It keeps
//! its node id and gives up all its replica ids. The damaged store is set aside by one rename, an empty one is made,
//! and the node learns its cluster again from the other nodes. The replicas that the meta shard has placed here are
//! then *lost*, and are replaced under new ids. Only after that is the old store deleted.
//!
//! Without the file `identity`, a node is a new one. A damaged store is not set aside while a shard needs this node for its
//! majority: the replica could not be replaced, and the damage may be repaired. If the store is gone, the node always asks the
//! others.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, bail};
use roost_base::config::Config;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_cluster::context::Placement;
use roost_cluster::rocks::{Options, RocksStore, corruption};
use roost_proto::storage::{IdentityFile, LocalReplica, NodeIdentity, ReplicaState};
use roost_state::storage;
use roost_state::storage::keys::Key;
use roost_state::storage::{Store, value};

use super::identity;

/// Maximum number of stores set aside: the first one, and those that were damaged before its rebuild ended. Each may
/// hold data that no other node has, so none is deleted to make room for the next.
const QUARANTINED_STORES_MAX: usize = 4;

/// Opens the store of a data directory. Also returns the node's identity, if the node has belonged to a cluster. A damaged
/// store is set aside and replaced by an empty one, if the node can be rebuilt.
///
/// # Errors
/// A store that cannot be opened for another reason, or that must not be rebuilt. The text says what to do.
pub(crate) fn open(
    config: &Config,
    open_files_max: usize,
) -> anyhow::Result<(Arc<dyn Store>, Option<IdentityFile>)> {
    let identity_file = identity::read(&config.data_dir)?;
    let path = store_path(config);
    let options = store_options(config, open_files_max);
    let opened = RocksStore::open(&path, &options);
    let corruption_reason = opened.as_ref().err().and_then(|error| error.corruption());
    let store = match (&identity_file, corruption_reason) {
        (Some(identity_file), Some(reason)) => {
            if !identity_file.is_replaceable {
                bail!(
                    "the store in {} is damaged: {reason}. When this node last ran, some shards had no majority on other nodes, \
                     so the node does not replace the store, and nothing is changed. Repair the disk or restore the files. If the \
                     other nodes serve every shard without this one, move the store away, and the node is rebuilt. To give up the \
                     data that only this node has, move its whole data directory away; it then starts as a new node",
                    path.display()
                );
            }
            let Some(quarantine) =
                quarantine_paths(&config.data_dir).find(|quarantine| !quarantine.exists())
            else {
                bail!(
                    "{reason}. {QUARANTINED_STORES_MAX} stores were set aside in {} before, and no rebuild has ended since. Check this \
                     disk first. If roost status shows every shard served without this node, remove them and start again; \
                     else keep them",
                    config.data_dir.display()
                );
            };
            tracing::error!(reason, aside = %quarantine.display(), "the store is damaged; it is set aside and rebuilt");
            corruption::set_aside(&path, &quarantine)?;
            RocksStore::open(&path, &options)
        }
        _ => opened,
    };
    let store: Arc<dyn Store> =
        Arc::new(store.with_context(|| format!("cannot open the store in {}", path.display()))?);
    // Also true after a crash between the rename of the old store and the new store's first row.
    if let Some(identity_file) = &identity_file
        && value::get::<NodeIdentity>(&*store, &Key::Identity)?.is_none()
    {
        tracing::error!(
            node = identity_file.node,
            cluster = identity_file.cluster_id,
            "the store is lost; the node is rebuilt"
        );
    }
    Ok((store, identity_file))
}

/// Marks the store as damaged if the error is damage in the node's own rows, and returns whether it is. No single replica
/// can be replaced to repair such rows, and every further start would fail. The next start rebuilds the node.
pub(crate) fn mark_if_corrupt(config: &Config, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref();
    let corruption = error.filter(|error| matches!(error, storage::Error::Corrupt { .. }));
    if let Some(corruption) = corruption {
        corruption::mark_corrupt(&store_path(config), &corruption.to_string());
    }
    corruption.is_some()
}

/// Bytes of write-ahead log. Beyond it, the oldest writes in memory are flushed to files, so that the log can be truncated. A
/// start replays all of it twice, so this also bounds the time of a start.
const WAL_BYTES_MAX: u64 = 256 << 20;

/// The store's settings from the node's.
fn store_options(config: &Config, open_files_max: usize) -> Options {
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    Options {
        block_cache_bytes: bytes(config.storage.block_cache_bytes()),
        write_buffer_bytes: bytes(config.storage.write_buffer_bytes()),
        wal_bytes_max: WAL_BYTES_MAX,
        open_files_max: i32::try_from(open_files_max).unwrap_or(i32::MAX),
        ..Options::default()
    }
}

/// The directory of the store's files.
fn store_path(config: &Config) -> PathBuf {
    config.data_dir.join("store")
}

/// The paths for stores that are set aside, in order of use.
fn quarantine_paths(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let name = |n| match n {
        1 => "store.damaged".to_owned(),
        n => format!("store.damaged-{n}"),
    };
    (1..=QUARANTINED_STORES_MAX).map(move |n| data_dir.join(name(n)))
}

/// The replicas that the cluster has placed on this node and that its disk does not know: they were in a former store.
/// An order to replace a replica names the store that may open the new replica. An order for a former store may have
/// been carried out there, so its new replica is lost too.
pub(crate) fn find_lost_replicas(
    me: NodeId,
    store_id: u64,
    placement: &Placement,
    locals: &[LocalReplica],
) -> Vec<LocalReplica> {
    // The founding plan lacks the replicas that were replaced since. Only the meta shard's placement counts.
    if placement.epoch == 0 && !failpoints::on(Failpoint::IdReused) {
        return Vec::new();
    }
    let placed = assigned_replicas(me, placement).map(|(shard, id)| (shard.0, id.0));
    let incoming = placement.moves().iter();
    let incoming = incoming
        .filter(|replica_move| {
            replica_move.node == me.to_string() && replica_move.store != store_id
        })
        .map(|replica_move| (replica_move.shard, replica_move.to));
    placed
        .chain(incoming)
        .filter(|(_, id)| !locals.iter().any(|local| local.replica == *id))
        .map(|(shard, id)| super::local_replicas::lost(shard, id))
        .collect()
}

/// Progress of the rebuild as text, or `None` if the node is not rebuilding.
pub(crate) fn progress(
    me: NodeId,
    placement: &Placement,
    locals: &[LocalReplica],
) -> Option<String> {
    if placement.epoch == 0 && locals.is_empty() {
        return Some(
            "rebuilding: waits for the meta shard to say which replicas were here".to_owned(),
        );
    }
    let is_lost = |id: ReplicaId| {
        let mut lost_replicas = locals
            .iter()
            .filter(|local| local.state() == ReplicaState::Lost);
        lost_replicas.any(|local| local.replica == id.0)
    };
    let placed: Vec<_> = assigned_replicas(me, placement).collect();
    let waiting = placed.iter().filter(|(_, id)| is_lost(*id)).count();
    (waiting > 0).then(|| {
        let (replaced, total) = (placed.len() - waiting, placed.len());
        format!("rebuilding: {replaced} of {total} replicas renewed")
    })
}

/// Whether any store is set aside.
pub(crate) fn has_quarantined_store(data_dir: &Path) -> bool {
    quarantine_paths(data_dir).any(|quarantine| quarantine.exists())
}

/// Deletes the stores that were set aside, once they are no longer needed. Returns true if there was any. Blocks.
///
/// # Errors
/// I/O errors. Another call continues the deletion.
pub(crate) fn delete_quarantined_stores(data_dir: &Path) -> io::Result<bool> {
    let mut deleted = false;
    for quarantine in quarantine_paths(data_dir) {
        match fs::remove_dir_all(quarantine) {
            Ok(()) => deleted = true,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}

fn assigned_replicas(
    me: NodeId,
    placement: &Placement,
) -> impl Iterator<Item = (ShardId, ReplicaId)> {
    placement.all_shards().flat_map(move |shard| {
        let replicas = placement.replicas(shard).iter();
        replicas
            .filter(move |(_, node)| *node == me)
            .map(move |(id, _)| (shard, *id))
    })
}

#[cfg(test)]
mod tests;
