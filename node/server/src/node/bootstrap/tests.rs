#![allow(clippy::unwrap_used)]

use roost_base::config::Config;
use roost_cluster::listener::{Bounds, Listener};
use roost_cluster::peer::LinkLimits;
use roost_cluster::peer::server::Server;
use roost_proto::storage::Member;
use tempfile::TempDir;

use super::super::{self as node, rebuild};
use super::*;

const LONG: Duration = Duration::from_secs(30);

/// A node that answers introductions, and has an empty disk at first.
struct Node {
    founding: Arc<Founding>,
    address: String,
    _dir: TempDir,
}

impl Node {
    fn start() -> Self {
        let bounds = Bounds {
            connections_max: 100,
            first_request_within: LONG,
        };
        let listener = Listener::bind("peer", ([127, 0, 0, 1], 0).into(), bounds).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config {
            data_dir: dir.path().to_owned(),
            ..Config::default()
        };
        config.listen.peer = listener.address().unwrap();
        config.cluster.tokens = vec!["a token".into()];
        let founding = open(&config);
        let server = Server::new(
            Arc::clone(&founding) as Arc<_>,
            LinkLimits::default(),
            founding.context.shutdown.clone(),
        );
        tokio::spawn(server.run(listener, Arc::clone(&founding.trust.server)));
        Self {
            founding,
            address: config.listen.peer.to_string(),
            _dir: dir,
        }
    }

    fn record(&self) -> NodeRecord {
        self.founding.context.record.clone()
    }

    /// Introduces this node to another one.
    async fn greet(&self, other: &Node) {
        let address = BTreeSet::from([other.address.clone()]);
        self.founding.greet_at(address).await.unwrap();
    }
}

fn open(config: &Config) -> Arc<Founding> {
    let (store, kept) = rebuild::open(config, 64).unwrap();
    node::open(config, "test", store, kept, None).unwrap()
}

/// A state of the cluster with these nodes.
fn state(plan: &Plan, epoch: u64, nodes: &[&Node]) -> ClusterState {
    let member = |node: &&Node| Member {
        record: Some(node.record()),
        ..Member::default()
    };
    ClusterState {
        epoch,
        nodes: nodes.iter().map(member).collect(),
        ..placement::founded(plan)
    }
}

/// Nodes of a cluster that lives may call only a moment after the founders' start.
#[tokio::test]
async fn founders_listen_for_a_cluster_before_they_create_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config {
        data_dir: dir.path().to_owned(),
        ..Config::default()
    };
    config.listen.peer = ([10, 0, 0, 1], 7500).into();
    let founding = open(&config);
    assert!(founding.doubt(Duration::ZERO).is_some());
    assert_eq!(founding.doubt(LISTEN_FOR), None);
}

/// New nodes had replaced all founders. The founders' hosts started again with empty disks and their old settings, and created
/// a second cluster with the same token.
#[tokio::test]
async fn a_founder_with_an_empty_disk_joins_the_cluster_that_looks_for_it() {
    let (present, founder) = (Node::start(), Node::start());
    let plan = present.founding.wait().await.unwrap();
    let context = &present.founding.context;
    context.learn(&state(&plan, 1, &[&present])).unwrap();
    present.greet(&founder).await;

    let waiting = Arc::clone(&founder.founding);
    let joined = tokio::spawn(async move { waiting.wait().await.unwrap() });
    while context.newcomers.waiting().is_empty() {
        tokio::time::sleep(ROUND).await;
    }
    let admitted = state(&plan, 2, &[&present, &founder]);
    context.learn(&admitted).unwrap();
    let joined = tokio::time::timeout(LONG, joined).await.unwrap();
    assert_eq!(joined.unwrap().cluster_id, plan.cluster_id);
}

/// A node was off while all nodes that it knew were replaced. It rejected the present ones, and never found its cluster again.
#[tokio::test]
async fn a_node_that_knows_only_past_nodes_learns_of_the_present_ones() {
    let (away, past, present) = (Node::start(), Node::start(), Node::start());
    let plan = away.founding.wait().await.unwrap();
    let token = || AdminToken::read(&admin_token::path(&away.founding.context.config.data_dir));
    let context = &away.founding.context;
    context.learn(&state(&plan, 1, &[&away, &past])).unwrap();
    let newest = state(&plan, 7, &[&away, &present]);
    let adopted = present
        .founding
        .adopt(plan.clone(), Some(newest), token().unwrap());
    adopted.unwrap();

    let admits = || {
        away.founding
            .admit(&plan.cluster_id, present.founding.context.me)
    };
    assert!(admits().is_err());
    present.greet(&away).await;
    let silent = away.founding.silent_addresses(&BTreeSet::new());
    assert!(
        silent.contains(&past.address) && silent.contains(&present.address),
        "{silent:?}"
    );
    away.founding.greet_at(silent).await.unwrap();
    assert_eq!(admits(), Ok(()));
    assert_eq!(context.placement().epoch, 7);
}

/// Goal: after a restore, an old cluster that still runs is reported, whichever side calls.
#[tokio::test]
async fn nodes_of_different_clusters_warn_about_each_other() {
    let (restored, old, empty) = (Node::start(), Node::start(), Node::start());
    let warnings = |node: &Node| node.founding.context.warnings().join("\n");
    let restored_id = restored.founding.wait().await.unwrap().cluster_id;
    let old_id = old.founding.wait().await.unwrap().cluster_id;
    restored.greet(&empty).await;
    assert_eq!(warnings(&restored) + &warnings(&empty), "");

    restored.greet(&old).await;
    for (node, other, id) in [(&restored, &old, old_id), (&old, &restored, restored_id)] {
        let expected = format!(
            "another cluster is running at {} (cluster {id})",
            other.address
        );
        assert!(warnings(node).contains(&expected), "{}", warnings(node));
    }
}
