//! Fault injection: power losses, partitions, dropped entries, link resets, a wiped disk, bit flips
//! and clock skew. Faults mostly occur one at a time, but sometimes overlap.
//!
//! For each seed, one node is chosen to have a faulty disk. All corruption happens on that disk, so
//! that a majority of every shard's replicas stays intact. At most one clock at a time exceeds the
//! allowed skew.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use roost_base::ids::ShardId;
use roost_cluster::peer::simulated_network::Degradation;
use roost_proto::storage::{CancelMove, command, outcome};
use tokio::time::sleep;

use super::cluster::{NODES, SHARDS};
use super::run::FaultBias;
use super::scenario_driver::Scenario;

const FAULT_COUNT: usize = 12;
/// Minimum number of crashes. Faults continue until it is reached.
const CRASHES_MIN: u64 = 6;
/// Fraction of faults that follow the plan's bias, if it has one.
const BIAS_PROBABILITY: f64 = 0.7;
/// Fraction of snapshot chunks that have a bit flipped in transit.
const CHUNK_CORRUPTION_PROBABILITY: f64 = 0.2;
/// Timeout for the meta shard to start or cancel a move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Clock skews to inject, in milliseconds: minutes or years.
const CLOCK_SKEWS_MS: [i64; 4] = [600_000, 315_360_000_000, 315_360_000_000, -315_360_000_000];

/// Injects all faults, and leaves the cluster running and connected.
pub(super) async fn inject_all(scenario: &Scenario, rng: &mut StdRng) {
    let mut injector = FaultInjector {
        faulty_disk_node: rng.random_range(0..NODES),
        scenario,
        crashes: 0,
    };
    if scenario.fault_bias == FaultBias::ReplicaMoves {
        let router = scenario.cluster.router(0).expect("all nodes are running");
        scenario.cluster.add_node(&router).await;
        injector.record_fault("a node joins".to_owned());
    }
    if scenario.final_shards > SHARDS {
        scenario
            .cluster
            .set_shard_target(scenario.final_shards)
            .await;
        injector.record_fault("the shards begin to split".to_owned());
    }
    scenario
        .cluster
        .network
        .corrupt_snapshots(CHUNK_CORRUPTION_PROBABILITY);
    for count in 0.. {
        if count >= FAULT_COUNT && injector.crashes >= CRASHES_MIN {
            break;
        }
        sleep(Duration::from_millis(rng.random_range(200..1_800))).await;
        if scenario.fault_bias != FaultBias::None && rng.random_bool(BIAS_PROBABILITY) {
            match scenario.fault_bias {
                FaultBias::None => {}
                FaultBias::IsolatedNode => injector.isolate(rng).await,
                FaultBias::RestartBetweenLeaders => injector.restart_between_leaders(rng).await,
                FaultBias::DiskLoss => injector.wipe_with_stale_peer(rng).await,
                FaultBias::ReplicaMoves => injector.move_replica(rng).await,
            }
            continue;
        }
        match rng.random_range(0..21) {
            0..=1 => injector.crash_all(rng).await,
            2..=8 => injector.crash_one(rng).await,
            9..=10 => injector.partition_one_way(rng).await,
            11..=13 => injector.isolate(rng).await,
            14 => injector.reset_links(rng),
            15..=16 => injector.skew_clock(rng).await,
            17 => injector.wipe(rng).await,
            18 => injector.drop_entries(rng).await,
            _ => injector.flip_bit(rng),
        }
    }
    let splits = scenario.cluster.latest_placement().shards - SHARDS;
    scenario.count_events("split during faults", splits.into());
    scenario.cluster.network.heal();
    scenario.cluster.network.corrupt_snapshots(0.0);
    injector.record_fault("no more faults".to_owned());
}

struct FaultInjector<'a> {
    scenario: &'a Scenario,
    faulty_disk_node: usize,
    crashes: u64,
}

impl FaultInjector<'_> {
    async fn crash_one(&mut self, rng: &mut StdRng) {
        let node = rng.random_range(0..NODES);
        self.crash(rng, node);
        sleep(Duration::from_millis(rng.random_range(50..4_000))).await;
        self.restart(node).await;
    }

    /// Cuts power to all nodes at once.
    async fn crash_all(&mut self, rng: &mut StdRng) {
        for node in 0..self.scenario.cluster.node_count() {
            self.crash(rng, node);
        }
        for node in 0..self.scenario.cluster.node_count() {
            sleep(Duration::from_millis(rng.random_range(50..1_000))).await;
            self.restart(node).await;
        }
    }

    /// Blocks one direction of one link. Sometimes a node also crashes during the partition.
    async fn partition_one_way(&mut self, rng: &mut StdRng) {
        let cluster = &self.scenario.cluster;
        let (from, to) = random_pair(rng);
        self.record_fault(format!("traffic from node {from} to node {to} is blocked"));
        self.scenario.count_event("partition");
        cluster
            .network
            .block(cluster.node_id(from), cluster.node_id(to));
        sleep(Duration::from_millis(rng.random_range(100..4_000))).await;
        if rng.random_bool(0.3) {
            self.crash_one(rng).await;
        }
        self.record_fault("the partition heals".to_owned());
        cluster.network.heal();
    }

    /// Drops the entries, but not the heartbeats, that a node sends to one or all other nodes.
    async fn drop_entries(&mut self, rng: &mut StdRng) {
        let cluster = &self.scenario.cluster;
        let (from, only) = random_pair(rng);
        let affects_all = rng.random_bool(0.7);
        for to in (0..cluster.node_count()).filter(|to| affects_all && *to != from || *to == only) {
            self.record_fault(format!("entries from node {from} to node {to} are dropped"));
            let (from, to) = (cluster.node_id(from), cluster.node_id(to));
            cluster.network.degrade(from, to, Degradation::DropsEntries);
        }
        self.scenario.count_event("dropped entries");
        sleep(Duration::from_millis(rng.random_range(1_000..8_000))).await;
        self.record_fault("entries pass again".to_owned());
        cluster.network.heal();
    }

    /// Partitions a node from all other nodes.
    async fn isolate(&mut self, rng: &mut StdRng) {
        let cluster = &self.scenario.cluster;
        let node = rng.random_range(0..NODES);
        self.record_fault(format!("node {node} is isolated"));
        self.scenario.count_event("partition");
        for other in (0..cluster.node_count()).filter(|other| *other != node) {
            cluster
                .network
                .partition(cluster.node_id(node), cluster.node_id(other));
        }
        self.scenario.isolated_node.set(Some(node));
        sleep(Duration::from_millis(rng.random_range(500..6_000))).await;
        self.scenario.isolated_node.set(None);
        self.record_fault("the partition heals".to_owned());
        cluster.network.heal();
    }

    /// Isolates one node until the other two elect a leader. One of those two then restarts, and
    /// can reach only the previously isolated node.
    async fn restart_between_leaders(&mut self, rng: &mut StdRng) {
        let network = &self.scenario.cluster.network;
        let [former_leader, voter, leader] = self.shuffled_nodes(rng);
        let isolate = |node: usize| {
            for other in (0..NODES).filter(|other| *other != node) {
                let cluster = &self.scenario.cluster;
                network.partition(cluster.node_id(node), cluster.node_id(other));
            }
        };
        self.record_fault(format!("node {former_leader} is isolated"));
        self.scenario.count_event("partition");
        isolate(former_leader);
        sleep(Duration::from_millis(rng.random_range(1_500..3_000))).await;
        self.crash(rng, voter);
        network.heal();
        self.record_fault(format!("node {leader} is isolated"));
        isolate(leader);
        self.restart(voter).await;
        sleep(Duration::from_millis(rng.random_range(1_500..3_000))).await;
        self.record_fault("the partition heals".to_owned());
        network.heal();
    }

    /// Keeps one node down while messages are accepted. Another node then loses its disk, and for a
    /// while only the stale node and the wiped node are running.
    async fn wipe_with_stale_peer(&mut self, rng: &mut StdRng) {
        if !self.scenario.cluster.is_healthy() {
            return self.crash_one(rng).await;
        }
        let mut nodes = self.shuffled_nodes(rng);
        let faulty_node = nodes.iter().position(|node| *node == self.faulty_disk_node);
        nodes.swap(0, faulty_node.unwrap_or(0));
        let [faulty_node, stale_node, leader] = nodes;
        self.crash(rng, stale_node);
        sleep(Duration::from_millis(rng.random_range(1_000..2_000))).await;
        self.crash(rng, leader);
        self.crash(rng, faulty_node);
        self.record_fault(format!("node {faulty_node} loses its disk"));
        self.scenario.count_event("wiped disk");
        self.scenario.cluster.wipe(faulty_node);
        self.restart(stale_node).await;
        self.restart(faulty_node).await;
        sleep(Duration::from_millis(rng.random_range(1_500..3_000))).await;
        self.restart(leader).await;
    }

    /// Moves a replica to the node that does not have a replica of its shard. Often a node crashes
    /// during the move, and sometimes the move is canceled.
    async fn move_replica(&mut self, rng: &mut StdRng) {
        let cluster = &self.scenario.cluster;
        let shards = cluster.latest_placement().shards;
        let shard = match rng.random_range(0..=shards) {
            number if number == shards => ShardId::META,
            user_shard => ShardId(user_shard),
        };
        let start = cluster.plan_move(shard, rng.random_range(0..NODES));
        let router = (0..NODES).find_map(|node| cluster.router(node));
        let (Some(start), Some(router)) = (start, router) else {
            return;
        };
        self.record_fault(format!("{start:?}"));
        let command = command::Command::StartMove(start);
        let new_move = router.propose(ShardId::META, command, MOVE_TIMEOUT).await;
        let Ok(Some(outcome::Outcome::Move(new_move))) = new_move.map(|outcome| outcome.outcome)
        else {
            return;
        };
        if rng.random_bool(0.5) {
            sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
            let node = rng.random_range(0..cluster.node_count());
            self.crash(rng, node);
            sleep(Duration::from_millis(rng.random_range(50..2_000))).await;
            self.restart(node).await;
        }
        if rng.random_bool(0.2) {
            self.record_fault(format!(
                "the move to replica {} is cancelled",
                new_move.new_replica
            ));
            let command = command::Command::CancelMove(CancelMove {
                shard: shard.0,
                new_replica: new_move.new_replica,
            });
            // On failure, the move may continue, which is fine for this test.
            let _ = router.propose(ShardId::META, command, MOVE_TIMEOUT).await;
        }
        sleep(Duration::from_millis(rng.random_range(500..4_000))).await;
        if cluster.is_placed(shard, new_move.new_replica) {
            self.scenario.count_event("moved replica");
        }
    }

    /// Returns the bootstrap nodes in random order.
    fn shuffled_nodes(&self, rng: &mut StdRng) -> [usize; NODES] {
        let mut nodes = std::array::from_fn(|node| node);
        nodes.shuffle(rng);
        nodes
    }

    fn reset_links(&self, rng: &mut StdRng) {
        let cluster = &self.scenario.cluster;
        let (node_a, node_b) = random_pair(rng);
        self.record_fault(format!(
            "links between nodes {node_a} and {node_b} are reset"
        ));
        cluster
            .network
            .reset(cluster.node_id(node_a), cluster.node_id(node_b));
    }

    /// Skews one node's clock for a while. The node may be a leader, or become one in the meantime.
    async fn skew_clock(&mut self, rng: &mut StdRng) {
        let cluster = &self.scenario.cluster;
        let node = rng.random_range(0..NODES);
        let by_ms = CLOCK_SKEWS_MS[rng.random_range(0..CLOCK_SKEWS_MS.len())];
        self.record_fault(format!("the clock of node {node} is off by {by_ms} ms"));
        self.scenario.count_event("clock skew");
        cluster.shift_clock(node, by_ms);
        sleep(Duration::from_millis(rng.random_range(500..4_000))).await;
        if rng.random_bool(0.3) {
            self.crash_one(rng).await;
        }
        self.record_fault(format!("the clock of node {node} is corrected"));
        cluster.shift_clock(node, -by_ms);
    }

    /// Replaces the faulty disk with an empty one.
    async fn wipe(&mut self, rng: &mut StdRng) {
        if !self.scenario.cluster.is_healthy() {
            return;
        }
        let node = self.faulty_disk_node;
        self.crash(rng, node);
        self.record_fault(format!("node {node} loses its disk"));
        self.scenario.count_event("wiped disk");
        self.scenario.cluster.wipe(node);
        sleep(Duration::from_millis(rng.random_range(50..1_000))).await;
        self.restart(node).await;
    }

    /// Flips a bit in a file and in a queue entry on the faulty disk.
    fn flip_bit(&self, rng: &mut StdRng) {
        let volume = self.scenario.cluster.volume(self.faulty_disk_node);
        if let Some((id, bytes)) = volume.files().into_iter().choose(rng) {
            volume.corrupt(id, rng.random_range(0..bytes.len()));
            self.scenario.count_event("corrupted file");
        }
        let keys = self.scenario.cluster.entry_keys(self.faulty_disk_node);
        if keys.is_empty() {
            return;
        }
        let key = &keys[rng.random_range(0..keys.len())];
        self.record_fault(format!(
            "a bit flips on the disk of node {}",
            self.faulty_disk_node
        ));
        self.scenario.count_event("corrupted row");
        self.scenario.cluster.flip_bit(self.faulty_disk_node, key);
    }

    fn crash(&mut self, rng: &mut StdRng, node: usize) {
        let cluster = &self.scenario.cluster;
        if !cluster.is_up(node) {
            return;
        }
        let unsynced = cluster.unsynced_batch_count(node);
        let surviving_batches = rng.random_range(0..=unsynced);
        self.record_fault(format!(
            "node {node} loses power and keeps {surviving_batches} of {unsynced} unsynced batches"
        ));
        cluster.crash(node, surviving_batches);
        self.crashes += 1;
        self.scenario.count_event("crash");
    }

    async fn restart(&self, node: usize) {
        self.scenario.cluster.power_on(node).await;
        self.record_fault(format!("node {node} restarts"));
    }

    fn record_fault(&self, description: String) {
        self.scenario.recorder.record_fault(description);
    }
}

fn random_pair(rng: &mut StdRng) -> (usize, usize) {
    let from = rng.random_range(0..NODES);
    (from, (from + rng.random_range(1..NODES)) % NODES)
}
