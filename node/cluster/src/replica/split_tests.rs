//! Splits of a shard with a single replica. The simulation covers splits in a cluster.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{ReplicaId, ShardId};
use roost_proto::peer::{FindRequiredMedia, PrepareSplit, ReadAccount, shard_request};
use roost_proto::storage::{LocalReplica, ReplicaState, Split, command};
use roost_state::shard::Leap;
use roost_state::storage::keys::{self, Key};
use roost_state::storage::{Batch, Column};
use roost_state::testing::shard_fixture::add;

use super::{Error, Replica, Replicas, reader};
use crate::blobs::BlobId;
use crate::raft::{self, SplitStep, Survivor};
use crate::rocks::DiskSpace;
use crate::space::Budget;
use crate::testing::{MockPeers, SHARD, node, replicas};

const PARENT: ReplicaId = ReplicaId(1);

struct Fixture {
    replicas: Arc<Replicas>,
    parent: Arc<Replica>,
    child: ShardId,
    /// A user who stays in the parent, and one who moves to the child.
    users: [String; 2],
}

impl Fixture {
    async fn new() -> Self {
        let replicas = replicas(&Arc::new(MockPeers::new(|_, _| None)));
        let child = SHARD.next_child(replicas.shard_count()).unwrap();
        replicas.learn_shard_count(child.0);
        let row = LocalReplica {
            shard: SHARD.0,
            replica: PARENT.0,
            state: ReplicaState::Active.into(),
            ..LocalReplica::default()
        };
        let mut batch = Batch::default();
        batch.put_row(&Key::Replica(PARENT), &row);
        replicas.context.store.write(batch).unwrap();
        let members = BTreeMap::from([(PARENT, node(1))]);
        let parent = replicas.open(&row, Some(members)).await.unwrap();
        settle().await;
        let users = [SHARD, child].map(|shard| {
            let mut names = (0..).map(|number| format!("user{number}"));
            names
                .find(|name| ShardId::of_str(name, child.0 + 1) == shard)
                .unwrap()
        });
        for user in &users {
            parent.propose(add(user, "phone")).await.unwrap();
        }
        Self {
            replicas,
            parent,
            child,
            users,
        }
    }

    async fn prepare(&self) {
        let replica = PARENT.0;
        let child = self.child.0;
        let response = self.replicas.prepare_split(PrepareSplit { replica, child });
        assert!(response.await.unwrap().is_complete);
    }

    fn has_child_state(&self) -> bool {
        let range = keys::replica_state_range(ReplicaId::of_split(self.child, 0));
        self.replicas
            .context
            .store
            .scan(Column::State, range)
            .next()
            .is_some()
    }
}

async fn settle() {
    tokio::time::sleep(Duration::from_secs(2)).await;
}

fn accounts(replica: &Replica) -> Vec<String> {
    let users = reader(&replica.view()).list_users(None, 9).unwrap();
    users
        .into_iter()
        .map(|(user, _)| user.to_string())
        .collect()
}

/// "No such account" would log the user out, and "no such file" would delete the file.
#[tokio::test(start_paused = true)]
async fn parent_redirects_requests_for_moved_users_and_their_files() {
    let fixture = Fixture::new().await;
    // The copy is not prepared, as on a replica that has restarted.
    let split = command::Command::Split(Split {
        child: fixture.child.0,
    });
    fixture.parent.propose(split).await.unwrap();
    settle().await;
    let child = fixture.replicas.get(fixture.child).unwrap();
    assert!(child.is_serving());
    assert_eq!(
        [accounts(&fixture.parent), accounts(&child)].concat(),
        fixture.users
    );

    let moved_user = &fixture.users[1];
    let file = BlobId::generate(&roost_base::ids::UserId::parse(moved_user).unwrap());
    for request in [
        shard_request::Request::ReadAccount(ReadAccount {
            user: moved_user.clone(),
        }),
        shard_request::Request::FindRequiredMedia(FindRequiredMedia {
            owners: Vec::new(),
            ids: vec![file.to_string()],
        }),
    ] {
        let response = fixture.parent.handle(request.clone()).await;
        assert!(matches!(response, Err(Error::Moved { .. })), "{response:?}");
        child.handle(request).await.unwrap();
    }
    let files = BTreeSet::from([file]);
    let orphans = fixture.parent.find_orphan_media(files.clone()).await;
    assert_eq!(orphans.unwrap(), BTreeSet::new());
    assert_eq!(child.find_orphan_media(files.clone()).await.unwrap(), files);
}

#[tokio::test(start_paused = true)]
async fn unused_copy_is_deleted() {
    let fixture = Fixture::new().await;
    fixture.prepare().await;
    assert!(fixture.has_child_state());
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert!(
        !fixture.has_child_state(),
        "after the leader stopped asking"
    );

    fixture.prepare().await;
    raft::discard_interrupted_splits(&*fixture.replicas.context.store).unwrap();
    assert!(!fixture.has_child_state(), "after a crash");
    fixture.parent.stop().await;

    let fixture = Fixture::new().await;
    fixture.prepare().await;
    fixture.parent.stop().await;
    assert!(!fixture.has_child_state(), "after the replica was closed");
}

#[tokio::test(start_paused = true)]
async fn parent_recovered_from_before_a_split_gives_up_the_childs_users() {
    let Fixture {
        replicas,
        child,
        users,
        ..
    } = Fixture::new().await;
    replicas.close(SHARD).await;
    let recovery = raft::recover(Survivor {
        shard: SHARD,
        replica: PARENT,
        node: node(1),
        store: Arc::clone(&replicas.context.store),
        syncer: Arc::clone(&replicas.context.syncer),
        machine: replicas.machine(SHARD),
        leap: Leap::recovery(0),
        children: vec![(
            child,
            vec![(ReplicaId(8), node(2)), (ReplicaId(9), node(1))],
        )],
    });
    recovery.await.unwrap();
    let successor = LocalReplica {
        shard: SHARD.0,
        replica: PARENT.successor().0,
        ..LocalReplica::default()
    };
    let parent = replicas.open(&successor, None).await.unwrap();
    assert_eq!(
        accounts(&parent),
        users[..1],
        "the parent kept a user of the child"
    );
    // The child's own recovery can start from this replica.
    replicas.open_recovered_children(SHARD).unwrap();
    settle().await;
    let child = replicas.get(child).unwrap();
    assert_eq!(child.id(), ReplicaId(9));
    assert_eq!([accounts(&parent), accounts(&child)].concat(), users);
}

/// Reruns the previous test in a process that has the failpoint enabled.
#[test]
fn recovery_that_ignores_splits_is_detected() {
    if !failpoints::ARE_AVAILABLE {
        return;
    }
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .arg("parent_recovered_from_before_a_split_gives_up_the_childs_users")
        .env("ROOST_FAILPOINT", Failpoint::RecoveryIgnoresSplits.name())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        stdout.contains("the parent kept a user of the child"),
        "{stdout}"
    );
}

#[tokio::test(start_paused = true)]
async fn copy_exists_only_while_there_is_space_for_it() {
    const DISK_BYTES: u64 = 1 << 20;
    let fixture = Fixture::new().await;
    let free_bytes = Arc::new(AtomicU64::default());
    let measured = Arc::clone(&free_bytes);
    let space = Arc::new(Budget::new(move || {
        Some(DiskSpace {
            available_bytes: measured.load(Ordering::Relaxed),
            total_bytes: DISK_BYTES,
            available_inodes: 0,
            total_inodes: 0,
        })
    }));
    for has_space in [false, true, false, true] {
        free_bytes.store(if has_space { DISK_BYTES } else { 0 }, Ordering::Relaxed);
        let step = fixture.parent.group().prepare_split(fixture.child, &space);
        assert_eq!(step.unwrap() == SplitStep::Complete, has_space);
        assert_eq!(fixture.has_child_state(), has_space);
        assert_eq!(space.reserved_bytes(), 0);
    }
}
