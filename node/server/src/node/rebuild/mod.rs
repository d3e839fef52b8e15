//! Opens a node's store or, if the store can no longer be trusted, replaces it with an empty one: a
//! *rebuild*.
//!
//! If corruption cannot be attributed to a single replica, the whole node goes out of service
//! (contract C9). It keeps its node id and gives up all its replica ids. The corrupt store is
//! quarantined with a single rename, an empty store is created, and the node fetches the cluster
//! state from its peers. The replicas that the meta shard has placed here are then *lost*, and are
//! replaced under new ids. Only then is the old store deleted.
//!
//! A node without an `identity` file is a new node. A corrupt store is not quarantined while any
//! shard needs this node for its majority, because the replica could not be replaced and the
//! corruption may be repairable. If the store is missing, the node always fetches the cluster state
//! from its peers.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, bail};
use roost_base::config::Config;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_cluster::context::Placement;
use roost_cluster::rocks::{Options, RocksStore, quarantine};
use roost_proto::storage::{IdentityFile, LocalReplica, NodeIdentity, ReplicaState};
use roost_state::storage;
use roost_state::storage::keys::Key;
use roost_state::storage::{Store, value};

use super::identity;

/// Maximum number of quarantined stores: the original store, plus any replacements that became
/// corrupt before the rebuild finished. Each may hold data that no other node has, so a store is
/// never deleted to make space for another.
const QUARANTINED_STORES_MAX: usize = 4;

/// Opens the store in a data directory. Also returns the node's identity, if it has ever belonged
/// to a cluster. A corrupt store is quarantined and replaced with an empty one, provided that the
/// node can be rebuilt.
///
/// # Errors
/// Fails if the store cannot be opened for another reason, or must not be rebuilt. The message
/// explains what to do.
pub(crate) fn open(
    config: &Config,
    open_files_max: usize,
) -> anyhow::Result<(Arc<dyn Store>, Option<IdentityFile>)> {
    let identity_file = identity::read(&config.data_dir)?;
    let path = store_path(config);
    let options = store_options(config, open_files_max);
    let open_result = RocksStore::open(&path, &options);
    let corruption_reason = open_result
        .as_ref()
        .err()
        .and_then(|error| error.corruption());
    let store = match (&identity_file, corruption_reason) {
        (Some(identity_file), Some(reason)) => {
            if !identity_file.is_rebuildable {
                bail!(
                    "the store in {} is corrupt: {reason}. When this node last ran, some shards \
                     did not have a majority without it, so the node does not replace the store \
                     automatically; nothing was changed. Repair the disk or restore the files. If \
                     the other nodes can serve every shard without this node, move the store \
                     elsewhere to rebuild the node. To abandon the data that exists only on this \
                     node, move its whole data directory elsewhere; it then starts as a new node",
                    path.display()
                );
            }
            let Some(quarantine_path) = quarantine_paths(&config.data_dir)
                .find(|quarantine_path| !quarantine_path.exists())
            else {
                bail!(
                    "{reason}. {QUARANTINED_STORES_MAX} stores are already quarantined in {}, \
                     and no rebuild has finished since. Check the disk first. If `roost status` \
                     shows that every shard is available without this node, delete the \
                     quarantined stores and restart; otherwise keep them",
                    config.data_dir.display()
                );
            };
            tracing::error!(
                reason,
                quarantine_path = %quarantine_path.display(),
                "the store is corrupt; quarantining it and rebuilding"
            );
            quarantine::move_aside(&path, &quarantine_path)?;
            RocksStore::open(&path, &options)
        }
        _ => open_result,
    };
    let store: Arc<dyn Store> =
        Arc::new(store.with_context(|| format!("failed to open the store in {}", path.display()))?);
    // This condition also holds after a crash between renaming the old store and writing the new
    // store's first row.
    if let Some(identity_file) = &identity_file
        && value::get::<NodeIdentity>(&*store, &Key::Identity)?.is_none()
    {
        tracing::error!(
            node = identity_file.node,
            cluster = identity_file.cluster_id,
            "the store is lost; rebuilding the node"
        );
    }
    Ok((store, identity_file))
}

/// Marks the store as corrupt if `error` indicates corruption in the node's own rows, and returns
/// whether it did so. Replacing a replica cannot repair these rows, so every later start would
/// fail. With the mark, the next start rebuilds the node.
pub(crate) fn mark_if_corrupt(config: &Config, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref();
    let corruption = error.filter(|error| matches!(error, storage::Error::Corrupt { .. }));
    if let Some(corruption) = corruption {
        quarantine::mark_corrupt(&store_path(config), &corruption.to_string());
    }
    corruption.is_some()
}

/// Maximum size of the write-ahead log. Beyond it, the oldest in-memory writes are flushed so that
/// the log can be truncated. Startup replays the whole log twice, so this also limits startup time.
const WAL_BYTES_MAX: u64 = 256 << 20;

/// Number of CPUs per flush or compaction thread.
const CPUS_PER_BACKGROUND_JOB: usize = 4;

/// Derives the store options from the node's settings and the machine's resources.
fn store_options(config: &Config, open_files_max: usize) -> Options {
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Options {
        background_jobs_max: (cpus / CPUS_PER_BACKGROUND_JOB).clamp(2, 16) as i32,
        block_cache_bytes: bytes(config.storage.block_cache_bytes()),
        write_buffer_bytes: bytes(config.storage.write_buffer_bytes()),
        wal_bytes_max: WAL_BYTES_MAX,
        open_files_max: i32::try_from(open_files_max).unwrap_or(i32::MAX),
        ..Options::default()
    }
}

/// Returns the store's directory.
fn store_path(config: &Config) -> PathBuf {
    config.data_dir.join("store")
}

/// Returns the paths for quarantined stores, in order of use.
fn quarantine_paths(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let name = |number| match number {
        1 => "store.damaged".to_owned(),
        number => format!("store.damaged-{number}"),
    };
    (1..=QUARANTINED_STORES_MAX).map(move |number| data_dir.join(name(number)))
}

/// Returns the replicas that are placed on this node but missing from its disk, because they were
/// in a previous store. Each move specifies which store may open its new replica. If that is a
/// previous store, the replica may already have been opened there, so it also counts as lost.
pub(crate) fn find_lost_replicas(
    node_id: NodeId,
    store_id: u64,
    placement: &Placement,
    local_rows: &[LocalReplica],
) -> Vec<LocalReplica> {
    // The bootstrap plan does not reflect later replacements. Only the meta shard's placement is
    // authoritative.
    if placement.epoch == 0 && !failpoints::is_enabled(Failpoint::IdReused) {
        return Vec::new();
    }
    let assigned = assigned_replicas(node_id, placement).map(|(shard, id)| (shard.0, id.0));
    let incoming = placement.moves().iter();
    let incoming = incoming
        .filter(|replica_move| {
            replica_move.node == node_id.to_string() && replica_move.store_id != store_id
        })
        .map(|replica_move| (replica_move.shard, replica_move.to));
    let local_ids: BTreeSet<u64> = local_rows.iter().map(|local| local.replica).collect();
    assigned
        .chain(incoming)
        .filter(|(_, id)| !local_ids.contains(id))
        .map(|(shard, id)| super::replica_records::lost(shard, id))
        .collect()
}

/// Describes the progress of the rebuild, or returns `None` if the node is not rebuilding.
pub(crate) fn progress(
    node_id: NodeId,
    placement: &Placement,
    local_rows: &[LocalReplica],
) -> Option<String> {
    if placement.epoch == 0 && local_rows.is_empty() {
        return Some(
            "rebuilding: waiting for the meta shard to report which replicas were on this node"
                .to_owned(),
        );
    }
    let lost_rows = local_rows
        .iter()
        .filter(|local| local.state() == ReplicaState::Lost);
    let lost_ids: BTreeSet<u64> = lost_rows.map(|local| local.replica).collect();
    let assigned: Vec<_> = assigned_replicas(node_id, placement).collect();
    let pending_count = assigned
        .iter()
        .filter(|(_, id)| lost_ids.contains(&id.0))
        .count();
    (pending_count > 0).then(|| {
        let replaced = assigned.len() - pending_count;
        let total = assigned.len();
        format!("rebuilding: {replaced} of {total} replicas replaced")
    })
}

/// Whether any store is quarantined.
pub(crate) fn has_quarantined_store(data_dir: &Path) -> bool {
    quarantine_paths(data_dir).any(|quarantine| quarantine.exists())
}

/// Deletes the quarantined stores once they are no longer needed. Returns whether there were any.
/// This function blocks.
///
/// # Errors
/// Fails on I/O errors. Calling it again resumes the deletion.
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
    node_id: NodeId,
    placement: &Placement,
) -> impl Iterator<Item = (ShardId, ReplicaId)> {
    placement.all_shards().flat_map(move |shard| {
        let replicas = placement.replicas(shard).iter();
        replicas
            .filter(move |(_, node)| *node == node_id)
            .map(move |(id, _)| (shard, *id))
    })
}

#[cfg(test)]
mod tests;
