#![allow(clippy::unwrap_used)]

use roost_base::config::Config;
use roost_cluster::listener::{Listener, ListenerLimits};
use roost_cluster::peer::server::Server;
use roost_cluster::peer::{LinkLimits, Timeouts};
use roost_proto::storage::Member;
use tempfile::TempDir;

use super::super::{self as node, rebuild};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A node that responds to introductions and starts with an empty disk.
struct Node {
    bootstrap: Arc<Bootstrap>,
    address: String,
    _dir: TempDir,
}

impl Node {
    fn start() -> Self {
        let limits = ListenerLimits {
            connections_max: 100,
            first_request_timeout: TIMEOUT,
        };
        let listener = Listener::bind("peer", ([127, 0, 0, 1], 0).into(), limits).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config {
            data_dir: dir.path().to_owned(),
            ..Config::default()
        };
        config.listen.peer = listener.address().unwrap();
        config.cluster.tokens = vec!["a token".into()];
        let bootstrap = open(&config);
        let server = Server::new(
            Arc::clone(&bootstrap) as Arc<_>,
            LinkLimits::default(),
            Timeouts::LOCAL,
            bootstrap.context.shutdown.clone(),
        );
        tokio::spawn(server.run(listener, Arc::clone(&bootstrap.trust.server)));
        Self {
            bootstrap,
            address: config.listen.peer.to_string(),
            _dir: dir,
        }
    }

    fn record(&self) -> NodeRecord {
        self.bootstrap.context.record.clone()
    }

    /// Introduces this node to another one.
    async fn announce_to(&self, other: &Node) {
        let address = BTreeSet::from([other.address.clone()]);
        self.bootstrap.announce_to(address).await.unwrap();
    }
}

fn open(config: &Config) -> Arc<Bootstrap> {
    let (store, identity_file) = rebuild::open(config, 64).unwrap();
    node::open(config, "test", store, identity_file, None).unwrap()
}

/// Returns a cluster state with the given members.
fn cluster_state(plan: &BootstrapPlan, epoch: u64, nodes: &[&Node]) -> ClusterState {
    let member = |node: &&Node| Member {
        record: Some(node.record()),
        ..Member::default()
    };
    ClusterState {
        epoch,
        nodes: nodes.iter().map(member).collect(),
        ..placement::initial_state(plan)
    }
}

/// The nodes of a live cluster may not make contact until shortly after the bootstrap nodes start.
#[tokio::test]
async fn bootstrap_nodes_listen_for_existing_cluster_before_creating_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config {
        data_dir: dir.path().to_owned(),
        ..Config::default()
    };
    config.listen.peer = ([10, 0, 0, 1], 7500).into();
    let bootstrap = open(&config);
    assert!(bootstrap.reason_to_defer_creation(Duration::ZERO).is_some());
    assert_eq!(bootstrap.reason_to_defer_creation(DISCOVERY_WINDOW), None);
}

/// Regression test: after all bootstrap nodes had been replaced, their hosts restarted with empty
/// disks and the old settings, and created a second cluster with the same token.
#[tokio::test]
async fn empty_bootstrap_node_joins_cluster_that_contacts_it() {
    let current = Node::start();
    let empty = Node::start();
    let plan = current.bootstrap.wait_for_cluster().await.unwrap();
    let context = &current.bootstrap.context;
    context
        .update_placement(&cluster_state(&plan, 1, &[&current]))
        .unwrap();
    current.announce_to(&empty).await;

    let empty_bootstrap = Arc::clone(&empty.bootstrap);
    let joined = tokio::spawn(async move { empty_bootstrap.wait_for_cluster().await.unwrap() });
    while context.join_requests.pending().is_empty() {
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    let state_with_new_member = cluster_state(&plan, 2, &[&current, &empty]);
    context.update_placement(&state_with_new_member).unwrap();
    let joined = tokio::time::timeout(TIMEOUT, joined).await.unwrap();
    assert_eq!(joined.unwrap().cluster_id, plan.cluster_id);
}

/// Regression test: a node was down while all the other nodes in its cluster state were replaced.
/// It rejected the new members and never found its cluster again.
#[tokio::test]
async fn stale_node_discovers_current_members() {
    let stale = Node::start();
    let former = Node::start();
    let current = Node::start();
    let plan = stale.bootstrap.wait_for_cluster().await.unwrap();
    let token = || {
        AdminToken::read(&admin_secret_files::path(
            &stale.bootstrap.context.config.data_dir,
        ))
    };
    let context = &stale.bootstrap.context;
    context
        .update_placement(&cluster_state(&plan, 1, &[&stale, &former]))
        .unwrap();
    let latest = cluster_state(&plan, 7, &[&stale, &current]);
    let adopt_result = current
        .bootstrap
        .adopt(plan.clone(), Some(latest), token().unwrap());
    adopt_result.unwrap();

    let try_admit = || {
        stale
            .bootstrap
            .admit(&plan.cluster_id, current.bootstrap.context.node_id)
    };
    assert!(try_admit().is_err());
    current.announce_to(&stale).await;
    let targets = stale.bootstrap.addresses_to_probe(&BTreeSet::new());
    assert!(
        targets.contains(&former.address) && targets.contains(&current.address),
        "{targets:?}"
    );
    stale.bootstrap.announce_to(targets).await.unwrap();
    assert_eq!(try_admit(), Ok(()));
    assert_eq!(context.placement().epoch, 7);
}

/// An old cluster that is still running after a restore is reported, whichever side makes contact.
#[tokio::test]
async fn nodes_of_different_clusters_warn_about_each_other() {
    let restored = Node::start();
    let old = Node::start();
    let empty = Node::start();
    let warnings =
        |node: &Node| String::from_iter(node.bootstrap.context.health.problems().into_values());
    let restored_id = restored
        .bootstrap
        .wait_for_cluster()
        .await
        .unwrap()
        .cluster_id;
    let old_id = old.bootstrap.wait_for_cluster().await.unwrap().cluster_id;
    restored.announce_to(&empty).await;
    assert_eq!(warnings(&restored) + &warnings(&empty), "");

    restored.announce_to(&old).await;
    for (node, other, id) in [(&restored, &old, old_id), (&old, &restored, restored_id)] {
        let expected = format!(
            "another cluster is running at {} (cluster {id})",
            other.address
        );
        assert!(warnings(node).contains(&expected), "{}", warnings(node));
    }
}

/// Nodes that have all moved must hear from each other, but may know only a bootstrap node.
#[tokio::test]
async fn moved_nodes_find_each_other_through_a_third() {
    let nodes = [Node::start(), Node::start(), Node::start()];
    let [known, first, second] = &nodes;
    let token = || AdminToken::from_random([1; SECRET_BYTES]);
    let plan = known
        .bootstrap
        .new_plan(nodes.iter().map(Node::record).collect(), &token());
    let mut plan = plan.unwrap();
    for record in plan
        .nodes
        .iter_mut()
        .filter(|it| it.peer_address != known.address)
    {
        "127.0.0.1:1".clone_into(&mut record.peer_address);
    }
    for node in &nodes {
        node.bootstrap.adopt(plan.clone(), None, token()).unwrap();
    }
    let alone = tokio::time::timeout(5 * ROUND_INTERVAL, first.bootstrap.announce()).await;
    assert!(alone.is_err(), "one of two other nodes is not enough");
    let both = futures::future::try_join(first.bootstrap.announce(), second.bootstrap.announce());
    tokio::time::timeout(TIMEOUT, both).await.unwrap().unwrap();
}
