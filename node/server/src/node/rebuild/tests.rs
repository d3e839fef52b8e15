//! Simulates a crash at every step of a rebuild by copying the data directory at that moment.

#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use roost_base::auth::AdminToken;
use roost_cluster::rocks::crash_points;
use roost_proto::storage::{ClusterState, NodeRecord, Plan};
use roost_state::placement;
use roost_state::storage::{Batch, Column};
use tempfile::TempDir;

use super::super::bootstrap::Bootstrap;
use super::super::local_replicas;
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

/// Copies the data directory as a kill at this moment would leave it.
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

fn plan(me: NodeId) -> Plan {
    let ids = [
        me,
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
fn placement(plan: &Plan) -> Placement {
    let state = ClusterState {
        epoch: 1,
        ..placement::initial_state(plan)
    };
    Placement::from_state(&state).unwrap()
}

/// Starts a node, up to the point where it has identified its lost replicas.
fn start(config: &Config, plan: &Plan) -> (Arc<dyn Store>, Arc<Bootstrap>) {
    let (store, identity_file) = open(config, OPEN_FILES_MAX).unwrap();
    let bootstrap = node::open(config, "test", Arc::clone(&store), identity_file, None).unwrap();
    if value::get::<Plan>(&*store, &Key::Plan).unwrap().is_none() {
        bootstrap.adopt(plan.clone(), None, token()).unwrap();
    }
    let (me, store_id) = (
        bootstrap.context.node_id,
        bootstrap.context.sync_counts.at_open().store,
    );
    let locals = local_replicas::all(&*store).unwrap();
    let lost = find_lost_replicas(me, store_id, &placement(plan), &locals);
    local_replicas::write(&*store, &lost).unwrap();
    (store, bootstrap)
}

/// A bootstrapped node with a corrupt store.
struct CorruptNode {
    dir: TempDir,
    me: NodeId,
    store_id: u64,
    plan: Plan,
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl CorruptNode {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let (store, identity_file) = open(&config, OPEN_FILES_MAX).unwrap();
        let bootstrap =
            node::open(&config, "test", Arc::clone(&store), identity_file, None).unwrap();
        let (me, store_id) = (
            bootstrap.context.node_id,
            bootstrap.context.sync_counts.at_open().store,
        );
        let plan = plan(me);
        bootstrap.adopt(plan.clone(), None, token()).unwrap();
        let mut batch = Batch::default();
        batch.put(Column::State, "what only this node may have", "state");
        store.write(batch).unwrap();
        store.sync().unwrap();
        assert_eq!(
            local_replicas::all(&*store).unwrap().len() as u32,
            SHARDS + 1
        );
        drop((store, bootstrap));
        let path = store_path(&config);
        corruption::mark_corrupt(&path, "for a test");
        let files = read_files(&path);
        Self {
            dir,
            me,
            store_id,
            plan,
            files,
        }
    }

    /// Checks that the old store is complete, whether in place or quarantined, and that none of its
    /// replicas is reopened.
    fn check(&self, data_dir: &Path, label: &str) {
        let config = config(data_dir);
        let (store, bootstrap) = start(&config, &self.plan);
        assert_eq!(bootstrap.context.node_id, self.me, "{label}");
        assert_ne!(
            bootstrap.context.sync_counts.at_open().store,
            self.store_id,
            "{label}"
        );
        let locals = local_replicas::all(&*store).unwrap();
        assert_eq!(locals.len() as u32, SHARDS + 1, "{label}");
        for local in &locals {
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
/// has the same result as an uninterrupted one: same node id, new store, all replicas lost, old
/// store complete. The node starts twice from a copy of the data directory taken after each step.
#[test]
fn quarantine_survives_crash_at_any_step() {
    let corrupt = CorruptNode::new();
    let images: Rc<RefCell<Vec<(&str, TempDir)>>> = Rc::default();
    images
        .borrow_mut()
        .push(("before", crash_image(corrupt.dir.path())));
    let (captured, dir) = (Rc::clone(&images), corrupt.dir.path().to_owned());
    let watcher = move |step| captured.borrow_mut().push((step, crash_image(&dir)));
    let config = config(corrupt.dir.path());
    let node = crash_points::watch(watcher, || start(&config, &corrupt.plan));
    drop(node);
    let images = images.take();
    let steps: Vec<&str> = images.iter().map(|(step, _)| *step).collect();
    for step in [
        "the store is set aside",
        "the sync mark is written",
        "the database is there",
        "the identity is durable",
        "the plan is written",
    ] {
        assert!(steps.contains(&step), "{step} is not among {steps:?}");
    }
    for (step, image) in &images {
        corrupt.check(image.path(), step);
        corrupt.check(image.path(), &format!("{step}, second start"));
    }
    corrupt.check(corrupt.dir.path(), "undisturbed");
}

/// A corrupt store is quarantined only if other nodes can replace it, based on the current cluster
/// rather than (as it once was) the replica count at creation. The only node of a cluster fails to
/// start with a corrupt store. After a repair, the cluster grows, and the next corrupt store is
/// quarantined.
#[tokio::test]
async fn corrupt_store_is_quarantined_only_if_replaceable() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let start = || {
        let (store, identity_file) = open(&config, OPEN_FILES_MAX).unwrap();
        node::open(&config, "test", store, identity_file, None).unwrap()
    };
    let bootstrap = start();
    let me = bootstrap.context.node_id;
    let grown = plan(me);
    let records = grown.nodes.iter().filter(|node| node.id == me.to_string());
    let hash = grown.admin_token_hash.clone();
    let alone = placement::plan("c".to_owned(), records.cloned().collect(), SHARDS, 3, hash);
    bootstrap.adopt(alone.unwrap(), None, token()).unwrap();
    drop(bootstrap);
    corruption::mark_corrupt(&store_path(&config), "for a test");
    let error = open(&config, OPEN_FILES_MAX).err().unwrap().to_string();
    assert!(error.contains("nothing was changed"), "{error}");
    fs::remove_file(store_path(&config).join("DAMAGED")).unwrap();

    let bootstrap = start();
    let state = ClusterState {
        epoch: 1,
        ..placement::initial_state(&grown)
    };
    bootstrap.context.update_placement(&state).unwrap();
    let becomes_replaceable = async {
        while !identity::read(dir.path()).unwrap().unwrap().is_replaceable {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = identity::keep_updated(Arc::clone(&bootstrap.context)) => {}
        () = becomes_replaceable => {}
    }
    drop(bootstrap);
    corruption::mark_corrupt(&store_path(&config), "for a test");
    drop(open(&config, OPEN_FILES_MAX).unwrap());
    assert!(has_quarantined_store(dir.path()));
}

/// A crash while deleting the old store does not bring back any of its data. The quarantined store
/// loses one file at a time; after each, the node starts and deletes the rest.
#[test]
fn old_store_deletion_resumes_after_crash() {
    let corrupt = CorruptNode::new();
    let config = config(corrupt.dir.path());
    drop(start(&config, &corrupt.plan));
    let quarantine = corrupt.dir.path().join(QUARANTINE_DIR);
    for name in corrupt.files.keys() {
        fs::remove_file(quarantine.join(name)).unwrap();
        let image = crash_image(corrupt.dir.path());
        let config = self::config(image.path());
        let (store, bootstrap) = start(&config, &corrupt.plan);
        assert_eq!(bootstrap.context.node_id, corrupt.me);
        let locals = local_replicas::all(&*store).unwrap();
        assert!(
            locals
                .iter()
                .all(|local| local.state() == ReplicaState::Lost)
        );
        delete_quarantined_stores(image.path()).unwrap();
        assert!(!image.path().join(QUARANTINE_DIR).exists());
    }
}

/// A node that is corrupted again before its rebuild finishes starts another rebuild under the same
/// id, and deletes no store. Once the maximum number of stores is quarantined, the next start fails
/// and changes nothing.
#[test]
fn store_corrupted_during_rebuild_is_also_quarantined() {
    let corrupt = CorruptNode::new();
    let config = config(corrupt.dir.path());
    let path = store_path(&config);
    let mut stores = Vec::new();
    for quarantine in quarantine_paths(corrupt.dir.path()) {
        stores.push((quarantine, read_files(&path)));
        let (store, bootstrap) = start(&config, &corrupt.plan);
        assert_eq!(bootstrap.context.node_id, corrupt.me);
        let locals = local_replicas::all(&*store).unwrap();
        assert_eq!(locals.len() as u32, SHARDS + 1);
        assert!(
            locals
                .iter()
                .all(|local| local.state() == ReplicaState::Lost)
        );
        drop((store, bootstrap));
        for (quarantine, before) in &stores {
            assert!(
                read_files(quarantine) == *before,
                "{} changed",
                quarantine.display()
            );
        }
        corruption::mark_corrupt(&path, "again");
    }
    assert_eq!(stores.len(), QUARANTINED_STORES_MAX);
    let before = read_files(corrupt.dir.path());
    for _ in 0..2 {
        let error = open(&config, OPEN_FILES_MAX).err().unwrap().to_string();
        assert!(
            error.contains("4 stores are already quarantined"),
            "{error}"
        );
        assert!(read_files(corrupt.dir.path()) == before);
    }
    assert!(delete_quarantined_stores(corrupt.dir.path()).unwrap());
    assert!(!has_quarantined_store(corrupt.dir.path()));
    drop(start(&config, &corrupt.plan));
}
