//! Simulates a crash at every step of a rebuild. A crash is a copy of the data directory at that moment.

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

use super::super::bootstrap::Founding;
use super::super::local_replicas;
use super::{super as node, *};

const SHARDS: u32 = 4;
const OPEN_FILES_MAX: usize = 64;
const ASIDE: &str = "store.damaged";

/// The contents of all files in a directory, by relative path.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![dir.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path)
            } else {
                let name = path.strip_prefix(dir).unwrap().to_owned();
                found.insert(name, fs::read(&path).unwrap());
            }
        }
    }
    found
}

/// A copy of the data directory, as a kill at this moment leaves it.
fn crashed(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for name in contents(dir).into_keys() {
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
        ..roost_base::versions::announced(NodeRecord::default())
    };
    let nodes = ids.map(record).to_vec();
    let hash = token().hash().as_bytes().to_vec().into();
    placement::plan("c".to_owned(), nodes, SHARDS, 3, hash).unwrap()
}

/// The placement at the meta shard: unchanged since the founding.
fn placement(plan: &Plan) -> Placement {
    let state = ClusterState {
        epoch: 1,
        ..placement::founded(plan)
    };
    Placement::from_state(&state).unwrap()
}

/// Starts a node, up to the point where it has found its lost replicas.
fn start(config: &Config, plan: &Plan) -> (Arc<dyn Store>, Arc<Founding>) {
    let (store, kept) = open(config, OPEN_FILES_MAX).unwrap();
    let founding = node::open(config, "test", Arc::clone(&store), kept, None).unwrap();
    if value::get::<Plan>(&*store, &Key::Plan).unwrap().is_none() {
        founding.adopt(plan.clone(), None, token()).unwrap();
    }
    let (me, store_id) = (founding.context.me, founding.context.ages.opened().store);
    let locals = local_replicas::all(&*store).unwrap();
    let lost = lost(me, store_id, &placement(plan), &locals);
    local_replicas::write(&*store, &lost).unwrap();
    (store, founding)
}

/// A founded node whose store is damaged.
struct Damaged {
    dir: TempDir,
    me: NodeId,
    store_id: u64,
    plan: Plan,
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl Damaged {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let (store, kept) = open(&config, OPEN_FILES_MAX).unwrap();
        let founding = node::open(&config, "test", Arc::clone(&store), kept, None).unwrap();
        let (me, store_id) = (founding.context.me, founding.context.ages.opened().store);
        let plan = plan(me);
        founding.adopt(plan.clone(), None, token()).unwrap();
        let mut batch = Batch::default();
        batch.put(Column::State, "what only this node may have", "state");
        store.write(batch).unwrap();
        store.sync().unwrap();
        assert_eq!(
            local_replicas::all(&*store).unwrap().len() as u32,
            SHARDS + 1
        );
        drop((store, founding));
        let path = store_path(&config);
        corruption::condemn(&path, "for a test");
        let files = contents(&path);
        Self {
            dir,
            me,
            store_id,
            plan,
            files,
        }
    }

    /// Checks that the old store is complete, in its place or set aside, and that none of its replicas is opened again.
    fn check(&self, data_dir: &Path, when: &str) {
        let config = config(data_dir);
        let (store, founding) = start(&config, &self.plan);
        assert_eq!(founding.context.me, self.me, "{when}");
        assert_ne!(
            founding.context.ages.opened().store,
            self.store_id,
            "{when}"
        );
        let locals = local_replicas::all(&*store).unwrap();
        assert_eq!(locals.len() as u32, SHARDS + 1, "{when}");
        for local in &locals {
            assert_eq!(local.state(), ReplicaState::Lost, "{when}: {local:?}");
        }
        let aside = contents(&data_dir.join(ASIDE));
        assert!(
            aside == self.files,
            "{when}: the store set aside is not whole"
        );
    }
}

/// Goal: after a crash at any point between the damage and the new store's first rows, the next start ends like an
/// undisturbed one: the same node, a new store, every replica lost, the old store complete. Method: a copy of the data
/// directory after each step. The node starts twice from each copy.
#[test]
fn a_crash_at_any_step_of_setting_aside_ends_before_or_after_it() {
    let damaged = Damaged::new();
    let images: Rc<RefCell<Vec<(&str, TempDir)>>> = Rc::default();
    images
        .borrow_mut()
        .push(("before", crashed(damaged.dir.path())));
    let (taken, dir) = (Rc::clone(&images), damaged.dir.path().to_owned());
    let watcher = move |step| taken.borrow_mut().push((step, crashed(&dir)));
    let config = config(damaged.dir.path());
    let node = crash_points::watch(watcher, || start(&config, &damaged.plan));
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
        damaged.check(image.path(), step);
        damaged.check(image.path(), &format!("{step}, and once more"));
    }
    damaged.check(damaged.dir.path(), "undisturbed");
}

/// Goal: a damaged store is set aside only if other nodes can replace it, and the cluster as it is now decides that. It was once
/// decided by the number of copies at the cluster's creation. Method: the only node of a cluster rejects to start with a damaged
/// store. The damage is repaired, the cluster grows, and the next damaged store is set aside.
#[tokio::test]
async fn a_damaged_store_is_set_aside_once_others_can_replace_it() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let start = || {
        let (store, kept) = open(&config, OPEN_FILES_MAX).unwrap();
        node::open(&config, "test", store, kept, None).unwrap()
    };
    let founding = start();
    let me = founding.context.me;
    let grown = plan(me);
    let records = grown.nodes.iter().filter(|node| node.id == me.to_string());
    let hash = grown.admin_token_hash.clone();
    let alone = placement::plan("c".to_owned(), records.cloned().collect(), SHARDS, 3, hash);
    founding.adopt(alone.unwrap(), None, token()).unwrap();
    drop(founding);
    corruption::condemn(&store_path(&config), "for a test");
    let rejected = open(&config, OPEN_FILES_MAX).err().unwrap().to_string();
    assert!(rejected.contains("nothing is changed"), "{rejected}");
    fs::remove_file(store_path(&config).join("DAMAGED")).unwrap();

    let founding = start();
    let state = ClusterState {
        epoch: 1,
        ..placement::founded(&grown)
    };
    founding.context.learn(&state).unwrap();
    let is_noted = async {
        while !identity::read(dir.path()).unwrap().unwrap().is_replaceable {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = identity::follow(Arc::clone(&founding.context)) => {}
        () = is_noted => {}
    }
    drop(founding);
    corruption::condemn(&store_path(&config), "for a test");
    drop(open(&config, OPEN_FILES_MAX).unwrap());
    assert!(is_aside(dir.path()));
}

/// Goal: a crash during the deletion of the old store brings none of its data back. Method: the store set aside loses
/// one file after the other. Each time the node starts, and then deletes the rest.
#[test]
fn a_crash_while_the_old_store_is_deleted_is_followed_by_its_deletion() {
    let damaged = Damaged::new();
    let config = config(damaged.dir.path());
    drop(start(&config, &damaged.plan));
    let aside = damaged.dir.path().join(ASIDE);
    for name in damaged.files.keys() {
        fs::remove_file(aside.join(name)).unwrap();
        let image = crashed(damaged.dir.path());
        let config = self::config(image.path());
        let (store, founding) = start(&config, &damaged.plan);
        assert_eq!(founding.context.me, damaged.me);
        let locals = local_replicas::all(&*store).unwrap();
        assert!(
            locals
                .iter()
                .all(|local| local.state() == ReplicaState::Lost)
        );
        delete_aside(image.path()).unwrap();
        assert!(!image.path().join(ASIDE).exists());
    }
}

/// Goal: a node that is damaged again before its rebuild has ended starts another rebuild under the same id, and no
/// store is deleted. Method: each new store is damaged, until the maximum of stores set aside is reached. The next
/// start is rejected and changes nothing.
#[test]
fn a_store_that_is_damaged_during_its_rebuild_is_set_aside_too() {
    let damaged = Damaged::new();
    let config = config(damaged.dir.path());
    let path = store_path(&config);
    let mut stores = Vec::new();
    for aside in asides(damaged.dir.path()) {
        stores.push((aside, contents(&path)));
        let (store, founding) = start(&config, &damaged.plan);
        assert_eq!(founding.context.me, damaged.me);
        let locals = local_replicas::all(&*store).unwrap();
        assert_eq!(locals.len() as u32, SHARDS + 1);
        assert!(
            locals
                .iter()
                .all(|local| local.state() == ReplicaState::Lost)
        );
        drop((store, founding));
        for (aside, before) in &stores {
            assert!(contents(aside) == *before, "{} changed", aside.display());
        }
        corruption::condemn(&path, "again");
    }
    assert_eq!(stores.len(), ASIDE_MAX);
    let before = contents(damaged.dir.path());
    for _ in 0..2 {
        let rejected = open(&config, OPEN_FILES_MAX).err().unwrap().to_string();
        assert!(rejected.contains("4 stores were set aside"), "{rejected}");
        assert!(contents(damaged.dir.path()) == before);
    }
    assert!(delete_aside(damaged.dir.path()).unwrap());
    assert!(!is_aside(damaged.dir.path()));
    drop(start(&config, &damaged.plan));
}
