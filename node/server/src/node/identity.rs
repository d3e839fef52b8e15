//! The node's identity, stored both in a row of the store and in the `identity` file next to the
//! store.
//!
//! The file is made durable before any of the node's replicas votes or responds. A node that lost
//! its store can therefore detect the loss: it rebuilds under the same node id, and never poses as
//! a new node or as its former replicas. If the file is absent, none of the replicas in this data
//! directory have responded to anything yet.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use roost_base::ids::NodeId;
use roost_cluster::context::{NodeContext, Placement, system_wall_clock};
use roost_cluster::rocks::disk_step_hooks;
use roost_proto::storage::{IdentityFile, NodeIdentity};
use roost_state::placement::keeps_majority;
use roost_state::storage;
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Store, value};

const FILE_NAME: &str = "identity";
const TEMP_FILE_NAME: &str = "identity.new";

/// Writes the identity file for a member of `cluster`, unless its `current` contents are up to
/// date.
///
/// # Errors
/// Fails on I/O errors.
pub(crate) fn update_file(
    data_dir: &Path,
    node_id: NodeId,
    cluster: &Placement,
    current: Option<IdentityFile>,
) -> anyhow::Result<IdentityFile> {
    let is_replaceable = |shard| {
        let replicas = cluster.replicas(shard);
        keeps_majority(replicas, |(_, node)| *node == node_id)
    };
    let identity_file = IdentityFile {
        node: node_id.to_string(),
        cluster_id: cluster.cluster_id.clone(),
        is_rebuildable: cluster.all_shards().all(is_replaceable),
    };
    if current.as_ref() != Some(&identity_file) {
        write(data_dir, &identity_file)?;
    }
    Ok(identity_file)
}

/// Keeps the file up to date as the cluster changes.
pub(crate) async fn keep_updated(context: Arc<NodeContext>) {
    let data_dir = context.config.data_dir.clone();
    let node_id = context.node_id;
    let mut placements = context.placements.subscribe();
    let mut current = read(&data_dir).ok().flatten();
    loop {
        let data_dir = data_dir.clone();
        let previous = current.clone();
        let cluster = Arc::clone(&placements.borrow_and_update());
        let task = tokio::task::spawn_blocking(move || {
            update_file(&data_dir, node_id, &cluster, previous)
        });
        match task.await {
            Ok(Ok(task)) => current = Some(task),
            Ok(Err(error)) => tracing::warn!(%error, "failed to update the identity file"),
            Err(error) => tracing::warn!(%error, "identity file update task exited unexpectedly"),
        }
        if placements.changed().await.is_err() {
            return;
        }
    }
}

/// Reads the store's identity row, creating it in a new store. A node that lost its store keeps its
/// node id, but the store id is always new.
///
/// # Errors
/// Fails on a storage error.
pub(crate) fn load_or_create(
    store: &dyn Store,
    identity_file: Option<&IdentityFile>,
) -> Result<NodeIdentity, storage::Error> {
    if let Some(identity) = value::get(store, &Key::Identity)? {
        return Ok(identity);
    }
    let new_node = || NodeId::from_random(rand::random()).to_string();
    let identity = NodeIdentity {
        id: identity_file.map_or_else(new_node, |identity_file| identity_file.node.clone()),
        created_ms: system_wall_clock()(),
        store_id: rand::random(),
    };
    let mut batch = Batch::default();
    batch.put_row(&Key::Identity, &identity);
    store.write(batch)?;
    disk_step_hooks::reached("the identity is written");
    store.sync()?;
    disk_step_hooks::reached("the identity is durable");
    Ok(identity)
}

/// Reads the identity file, if it exists.
///
/// # Errors
/// Fails if the file is unreadable, is corrupt, or was written by a newer version.
pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Option<IdentityFile>> {
    let path = data_dir.join(FILE_NAME);
    let bytes = match fs::read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(error).with_context(|| format!("failed to read {}", path.display()));
        }
    };
    match value::decode::<IdentityFile>("identity", FILE_NAME.as_bytes(), bytes) {
        Ok(identity_file) => Ok(Some(identity_file)),
        // Not returned as a storage error, because the store itself may be intact.
        Err(error) => bail!(
            "the identity file {} is unusable ({error}); if the store next to it is intact, \
             remove the file and it will be recreated",
            path.display()
        ),
    }
}

/// Writes the file durably and atomically.
fn write(data_dir: &Path, identity_file: &IdentityFile) -> anyhow::Result<()> {
    let path = data_dir.join(FILE_NAME);
    let temp_path = data_dir.join(TEMP_FILE_NAME);
    let write = || -> io::Result<()> {
        let mut file = File::create(&temp_path)?;
        file.write_all(&value::encode(FILE_NAME.as_bytes(), identity_file))?;
        file.sync_all()?;
        fs::rename(&temp_path, &path)?;
        File::open(data_dir)?.sync_all()
    };
    write().with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn identity_file_round_trips_and_rejects_corruption() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        let identity_file = IdentityFile {
            node: NodeId::from_random([7; 16]).to_string(),
            cluster_id: "c".to_owned(),
            is_rebuildable: true,
        };
        // A crash may have left a partial temporary file.
        fs::write(dir.path().join(TEMP_FILE_NAME), "torn").unwrap();
        write(dir.path(), &identity_file).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(identity_file));
        let path = dir.path().join(FILE_NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[5] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(read(dir.path()).unwrap_err().to_string().contains("remove"));
    }
}
