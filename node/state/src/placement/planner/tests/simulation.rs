//! Simulates the planner with 1,000 nodes.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests print how long planning takes"
)]

use std::time::{Duration, Instant};

use super::*;

const ZONES: u32 = 10;

/// Applies all moves and leader changes, a few moves at a time, and prints the totals.
fn converge_incrementally(cluster: &mut TestCluster, label: &str) -> usize {
    let mut moves = 0;
    let mut calls = 0;
    let mut longest_call = Duration::ZERO;
    loop {
        let start = Instant::now();
        let new_moves = next_moves(&cluster.input());
        longest_call = longest_call.max(start.elapsed());
        if new_moves.is_empty() {
            break;
        }
        calls += 1;
        moves += new_moves.len();
        let new_moves: BTreeMap<_, _> = new_moves.iter().map(|(m, _)| (m.shard, *m)).collect();
        for shard in &mut cluster.shards {
            if let Some(planned_move) = new_moves.get(&shard.shard) {
                cluster.last_replica += 1;
                shard.finish_move(planned_move, ReplicaId(cluster.last_replica));
            }
        }
    }
    let mut leaders = 0;
    let mut leader_calls = 0;
    loop {
        let changes: BTreeMap<_, _> = next_leaders(&cluster.input()).into_iter().collect();
        if changes.is_empty() {
            break;
        }
        leaders += changes.len();
        leader_calls += 1;
        for shard in &mut cluster.shards {
            if let Some(replica) = changes.get(&shard.shard) {
                shard.prefer_leader(*replica);
            }
        }
    }
    let loads = load_range(cluster, |_| true);
    let leader_counts = load_range(cluster, |position| position == 0);
    println!(
        "{label}: {moves} moves in {calls} steps, longest call {longest_call:?}; {leaders} leader \
         changes in {leader_calls} steps; replicas per node {loads:?}, leaders per node \
         {leader_counts:?}"
    );
    assert!(loads.1 - loads.0 <= 2 && leader_counts.1 - leader_counts.0 <= 1);
    for shard in &cluster.shards {
        let zones: BTreeSet<&str> = shard
            .replicas
            .iter()
            .map(|c| cluster.nodes[node_index(c.1)].zone.as_str())
            .collect();
        assert_eq!(zones.len(), 3, "{shard:?}");
    }
    moves
}

fn node_index(node: NodeId) -> usize {
    let [.., a, b, c, d] = *node.as_bytes();
    u32::from_be_bytes([a, b, c, d]) as usize - 1
}

/// Returns the minimum and maximum number of replicas on a serving node.
fn load_range(cluster: &TestCluster, is_counted: impl Fn(usize) -> bool) -> (usize, usize) {
    let mut loads = vec![0; cluster.nodes.len()];
    for (position, replica) in cluster
        .shards
        .iter()
        .flat_map(|shard| shard.replicas.iter().enumerate())
    {
        loads[node_index(replica.1)] += usize::from(is_counted(position));
    }
    let nodes = cluster.nodes.iter().zip(loads);
    let loads = nodes
        .filter(|(node, _)| node.state == AdminState::Serving)
        .map(|(_, load)| load);
    (loads.clone().min().unwrap(), loads.max().unwrap())
}

fn count_replicas(cluster: &TestCluster, is_removed: impl Fn(&Node) -> bool) -> usize {
    let replicas = cluster.shards.iter().flat_map(|shard| &shard.replicas);
    replicas
        .filter(|replica| is_removed(&cluster.nodes[node_index(replica.1)]))
        .count()
}

/// Marks nodes as lost or leaving, and checks that the number of moves is only slightly higher than
/// the number of replicas that those nodes hosted.
fn remove_nodes(
    cluster: &mut TestCluster,
    label: &str,
    state: AdminState,
    is_removed: impl Fn(&Node) -> bool,
) {
    let min_moves = count_replicas(cluster, &is_removed);
    for node in cluster.nodes.iter_mut().filter(|node| is_removed(node)) {
        node.state = state;
    }
    let moves = converge_incrementally(cluster, label);
    println!("  at least {min_moves} moves were necessary");
    assert!(
        moves * 100 <= min_moves * 105,
        "too many moves: {moves}, but only {min_moves} were necessary"
    );
}

/// A 1,000-node cluster stays balanced and safe through every change, with almost no unnecessary
/// moves.
#[test]
#[ignore = "run with `cargo xtask test slow`"]
fn thousand_nodes_rebalance_with_few_extra_moves_slow() {
    let zone = |number: u32| format!("zone-{}", number % ZONES);
    let nodes = (1..=1_000)
        .map(|number| node(number, &zone(number)))
        .collect();
    let start = Instant::now();
    let mut cluster = TestCluster::bootstrap(nodes, 16_384, 3);
    println!("bootstrapped in {:?}", start.elapsed());
    converge_incrementally(&mut cluster, "1,000 nodes in 10 zones");
    remove_nodes(&mut cluster, "a node is lost", AdminState::Lost, |node| {
        node.id == node_id(500)
    });
    remove_nodes(&mut cluster, "a zone is lost", AdminState::Lost, |node| {
        node.zone == "zone-3" && node.state == AdminState::Serving
    });
    for number in 1_001..=1_050 {
        cluster.nodes.push(node(number, &zone(number)));
    }
    converge_incrementally(&mut cluster, "50 nodes join");
    remove_nodes(
        &mut cluster,
        "50 nodes leave",
        AdminState::Leaving,
        |node| node_index(node.id) < 55 && node.state == AdminState::Serving,
    );
}
