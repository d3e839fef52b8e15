//! Simulates a crash at every step of a rebuild by copying the data directory at that moment.

#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use roost_base::auth::AdminToken;
use roost_cluster::rocks::disk_step_hooks;
use roost_proto::storage::{BootstrapPlan, ClusterState, NodeRecord};
use roost_state::placement;
use roost_state::storage::{Batch, Column};
use tempfile::TempDir;

use super::super::bootstrap::Bootstrap;
use super::super::replica_records;
use super::{super as node, *};

const SHARDS: u32 = 4;
const OPEN_FILES_MAX: usize = 64;
const QUARANTINE_DIR: &str = "store.damaged";

/// Returns the contents of all files in a directory, by relative path.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![dir.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path)
            } else {
                let name = path.strip_prefix(dir).unwrap().to_owned();
                files.insert(name, fs::read(&path).unwrap());
            }
        }
    }
    files
}

/// Copies the data directory as it would be left if the process were killed now.
fn crash_image(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for name in read_files(dir).into_keys() {
        let to = copy.path().join(&name);
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(dir.join(name), to).unwrap();
    }
    copy
}

fn config(data_dir: &Path) -> Config {
    let mut config = Config {
        data_dir: data_dir.to_owned(),
        ..Config::default()
    };
    config.cluster.shards = SHARDS;
    config
}

fn token() -> AdminToken {
    AdminToken::from_random([7; 32])
}

fn plan(node_id: NodeId) -> BootstrapPlan {
    let ids = [
        node_id,
        NodeId::from_random([1; 16]),
        NodeId::from_random([2; 16]),
    ];
    let record = |id: NodeId| NodeRecord {
        id: id.to_string(),
        name: id.to_string(),
        ..roost_base::versions::with_feature_levels(NodeRecord::default())
    };
    let nodes = ids.map(record).to_vec();
    let hash = token().hash().as_bytes().to_vec().into();
    placement::plan("c".to_owned(), nodes, SHARDS, 3, hash).unwrap()
}

/// Returns the meta shard's placement, unchanged since bootstrap.
fn placement(plan: &BootstrapPlan) -> Placement {
    let state = ClusterState {
        epoch: 1,
        ..placement::initial_state(plan)
    };
    Placement::from_state(&state).unwrap()
}

/// Starts a node, up to the point where it has identified its lost replicas.
fn start(config: &Config, plan: &BootstrapPlan) -> (Arc<dyn Store>, Arc<Bootstrap>) {
    let (store, identity_file) = open(config, OPEN_FILES_MAX).unwrap();
    let bootstrap = node::open(config, "test", Arc::clone(&store), identity_file, None).unwrap();
    if value::get::<BootstrapPlan>(&*store, &Key::Plan)
        .unwrap()
        .is_none()
    {
        bootstrap.adopt(plan.clone(), None, token()).unwrap();
    }
    let node_id = bootstrap.context.node_id;
    let store_id = bootstrap.context.sync_counts.at_open().store_id;
    let local_rows = replica_records::all(&*store).unwrap();
    let lost = find_lost_replicas(node_id, store_id, &placement(plan), &local_rows);
    replica_records::write(&*store, &lost).unwrap();
    (store, bootstrap)
}

/// A bootstrapped node with a corrupt store.
struct CorruptNode {
    dir: TempDir,
    node_id: NodeId,
    store_id: u64,
    plan: BootstrapPlan,
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl CorruptNode {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let (store, identity_file) = open(&config, OPEN_FILES_MAX).unwrap();
        let bootstrap =
            node::open(&config, "test", Arc::clone(&store), identity_file, None).unwrap();
        let node_id = bootstrap.context.node_id;
        let store_id = bootstrap.context.sync_counts.at_open().store_id;
        let plan = plan(node_id);
        bootstrap.adopt(plan.clone(), None, token()).unwrap();
        let mut batch = Batch::default();
        batch.put(Column::State, "what only this node may have", "state");
        store.write(batch).unwrap();
        store.sync().unwrap();
        assert_eq!(
            replica_records::all(&*store).unwrap().len() as u32,
            SHARDS + 1
        );
        drop((store, bootstrap));
        let path = store_path(&config);
        quarantine::mark_corrupt(&path, "for a test");
        let files = read_files(&path);
        Self {
            dir,
            node_id,
            store_id,
            plan,
            files,
        }
    }

    /// Checks that the old store is complete, whether in place or quarantined, and that none of its
    /// replicas are reopened.
    fn check(&self, data_dir: &Path, label: &str) {
        let config = config(data_dir);
        let (store, bootstrap) = start(&config, &self.plan);
        assert_eq!(bootstrap.context.node_id, self.node_id, "{label}");
        assert_ne!(
            bootstrap.context.sync_counts.at_open().store_id,
            self.store_id,
            "{label}"
        );
        let local_rows = replica_records::all(&*store).unwrap();
        assert_eq!(local_rows.len() as u32, SHARDS + 1, "{label}");
        for local in &local_rows {
            assert_eq!(local.state(), ReplicaState::Lost, "{label}: {local:?}");
        }
        let quarantine = read_files(&data_dir.join(QUARANTINE_DIR));
        assert!(
            quarantine == self.files,
            "{label}: the quarantined store is incomplete"
        );
    }
}

/// After a crash at any point between the corruption and the new store's first rows, the next start
/// has the same result as an uninterrupted start: the node keeps its id, has a new store, marks all
/// replicas as lost, and leaves the old store complete. The test copies the data directory after
/// each step, and starts the node twice from each copy.
#[test]
fn quarantine_survives_crash_at_any_step() {
    let corrupt_node = CorruptNode::new();
    let images: Rc<RefCell<Vec<(&str, TempDir)>>> = Rc::default();
    images
        .borrow_mut()
        .push(("before", crash_image(corrupt_node.dir.path())));
    let captured_images = Rc::clone(&images);
    let dir = corrupt_node.dir.path().to_owned();
    let watcher = move |step| captured_images.borrow_mut().push((step, crash_image(&dir)));
    let config = config(corrupt_node.dir.path());
    let node = disk_step_hooks::watch(watcher, || start(&config, &corrupt_node.plan));
    drop(node);
    let images = images.take();
    let steps: Vec<&str> = images.iter().map(|(step, _)| *step).collect();
    for step in [
        "the store is moved aside",
        "the sync marker is written",
        "the database is opened",
        "the identity is durable",
        "the plan is written",
    ] {
        assert!(steps.contains(&step), "{step} is not among {steps:?}");
    }
    for (step, image) in &images {
        corrupt_node.check(image.path(), step);
        corrupt_node.check(image.path(), &format!("{step}, second start"));
    }
    corrupt_node.check(corrupt_node.dir.path(), "undisturbed");
}

/// A corrupt store is quarantined only if other nodes can replace its replicas. A single-node
/// cluster fails to start with a corrupt store. After the store is repaired and the cluster has
/// grown, the next corrupt store is quarantined.
///
/// Regression test: the decision used to be based on the replica count at cluster creation instead
/// of the current cluster.
#[tokio::test]
async fn corrupt_store_is_quarantined_only_if_replaceable() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let start = || {
        let (store, identity_file) = open(&config, OPEN_FILES_MAX).unwrap();
        node::open(&config, "test", store, identity_file, None).unwrap()
    };
    let bootstrap = start();
    let node_id = bootstrap.context.node_id;
    let three_node_plan = plan(node_id);
    let records = three_node_plan
        .nodes
        .iter()
        .filter(|node| node.id == node_id.to_string());
    let hash = three_node_plan.admin_token_hash.clone();
    let single_node_plan =
        placement::plan("c".to_owned(), records.cloned().collect(), SHARDS, 3, hash);
    bootstrap
        .adopt(single_node_plan.unwrap(), None, token())
        .unwrap();
    drop(bootstrap);
    quarantine::mark_corrupt(&store_path(&config), "for a test");
    let error = open(&config, OPEN_FILES_MAX).err().unwrap().to_string();
    assert!(error.contains("nothing was changed"), "{error}");
    fs::remove_file(store_path(&config).join("DAMAGED")).unwrap();

    let bootstrap = start();
    let state = ClusterState {
        epoch: 1,
        ..placement::initial_state(&three_node_plan)
    };
    bootstrap.context.update_placement(&state).unwrap();
    let becomes_replaceable = async {
        while !identity::read(dir.path()).unwrap().unwrap().is_rebuildable {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = identity::keep_updated(Arc::clone(&bootstrap.context)) => {}
        () = becomes_replaceable => {}
    }
    drop(bootstrap);
    quarantine::mark_corrupt(&store_path(&config), "for a test");
    drop(open(&config, OPEN_FILES_MAX).unwrap());
    assert!(has_quarantined_store(dir.path()));
}

/// A crash while deleting the old store does not bring back any of its data. The test removes the
/// quarantined store's files one at a time. After each removal, the node starts from a copy and
/// deletes the remaining files.
#[test]
fn old_store_deletion_resumes_after_crash() {
    let corrupt_node = CorruptNode::new();
    let config = config(corrupt_node.dir.path());
    drop(start(&config, &corrupt_node.plan));
    let quarantine = corrupt_node.dir.path().join(QUARANTINE_DIR);
    for name in corrupt_node.files.keys() {
        fs::remove_file(quarantine.join(name)).unwrap();
        let image = crash_image(corrupt_node.dir.path());
        let config = self::config(image.path());
        let (store, bootstrap) = start(&config, &corrupt_node.plan);
        assert_eq!(bootstrap.context.node_id, corrupt_node.node_id);
        let local_rows = replica_records::all(&*store).unwrap();
        assert!(
            local_rows
                .iter()
                .all(|local| local.state() == ReplicaState::Lost)
        );
        delete_quarantined_stores(image.path()).unwrap();
        assert!(!image.path().join(QUARANTINE_DIR).exists());
    }
}

/// If a node's store becomes corrupt again before its rebuild finishes, the node starts another
/// rebuild under the same id and keeps all quarantined stores. Once the maximum number of stores is
/// quarantined, the next start fails without changing anything.
#[test]
fn store_corrupted_during_rebuild_is_also_quarantined() {
    let corrupt_node = CorruptNode::new();
    let config = config(corrupt_node.dir.path());
    let path = store_path(&config);
    let mut stores = Vec::new();
    for quarantine in quarantine_paths(corrupt_node.dir.path()) {
        stores.push((quarantine, read_files(&path)));
        let (store, bootstrap) = start(&config, &corrupt_node.plan);
        assert_eq!(bootstrap.context.node_id, corrupt_node.node_id);
        let local_rows = replica_records::all(&*store).unwrap();
        assert_eq!(local_rows.len() as u32, SHARDS + 1);
        assert!(
            local_rows
                .iter()
                .all(|local| local.state() == ReplicaState::Lost)
        );
        drop((store, bootstrap));
        for (quarantine, files_before) in &stores {
            assert!(
                read_files(quarantine) == *files_before,
                "{} changed",
                quarantine.display()
            );
        }
        quarantine::mark_corrupt(&path, "again");
    }
    assert_eq!(stores.len(), QUARANTINED_STORES_MAX);
    let files_before = read_files(corrupt_node.dir.path());
    for _ in 0..2 {
        let error = open(&config, OPEN_FILES_MAX).err().unwrap().to_string();
        assert!(
            error.contains("4 stores are already quarantined"),
            "{error}"
        );
        assert!(read_files(corrupt_node.dir.path()) == files_before);
    }
    assert!(delete_quarantined_stores(corrupt_node.dir.path()).unwrap());
    assert!(!has_quarantined_store(corrupt_node.dir.path()));
    drop(start(&config, &corrupt_node.plan));
}
