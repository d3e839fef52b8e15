#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

mod simulation;

fn node_id(number: u32) -> NodeId {
    NodeId::from_random(u128::from(number).to_be_bytes())
}

fn node(number: u32, zone: &str) -> Node {
    Node::new(node_id(number), zone.to_owned())
}

/// A simulated cluster in which moves take time.
#[derive(Clone, Debug, Default)]
struct TestCluster {
    nodes: Vec<Node>,
    shards: Vec<Shard>,
    active_moves: Vec<Move>,
    replication_factor: usize,
    moves_per_node: usize,
    last_replica: u64,
}

/// A cost that every move must reduce, compared lexicographically. This guarantees that the planner
/// converges as long as the nodes do not change.
#[derive(Debug, PartialEq, PartialOrd)]
struct Cost {
    /// Number of replicas that are missing, lost, or on a leaving node.
    misplaced: usize,
    /// Sum of the squared replica counts over all shards and outer zones.
    outer_crowding: usize,
    /// Sum of the squared replica counts over all shards and zones.
    crowding: usize,
    /// Sum of the squared replica counts of the nodes.
    imbalance: usize,
}

impl TestCluster {
    /// Creates a newly bootstrapped cluster.
    fn bootstrap(nodes: Vec<Node>, shards: u32, replication_factor: usize) -> Self {
        let placements = initial_placement(&nodes, shards, replication_factor as u32);
        let shards = placements.iter().map(|shard| Shard {
            shard: ShardId(shard.shard),
            replicas: shard
                .replicas
                .iter()
                .map(|r| (ReplicaId(r.replica), NodeId::parse(&r.node).unwrap()))
                .collect(),
        });
        let shards: Vec<Shard> = shards.collect();
        let replicas = shards.iter().map(|shard| shard.replicas.len() as u64);
        Self {
            last_replica: replicas.sum(),
            nodes,
            shards,
            active_moves: Vec::new(),
            replication_factor,
            moves_per_node: 2,
        }
    }

    fn input(&self) -> PlannerInput<'_> {
        PlannerInput {
            nodes: &self.nodes,
            shards: &self.shards,
            active_moves: &self.active_moves,
            replication_factor: self.replication_factor,
            moves_per_node: self.moves_per_node,
        }
    }

    fn node(&self, id: NodeId) -> &Node {
        self.nodes.iter().find(|node| node.id == id).unwrap()
    }

    fn set_state(&mut self, node: u32, state: AdminState) {
        let node = self
            .nodes
            .iter_mut()
            .find(|n| n.id == node_id(node))
            .unwrap();
        node.state = state;
    }

    fn finish_move(&mut self, index: usize) {
        let finished_move = self.active_moves.swap_remove(index);
        self.last_replica += 1;
        let mut shards = self.shards.iter_mut();
        let shard = shards
            .find(|shard| shard.shard == finished_move.shard)
            .unwrap();
        shard.finish_move(&finished_move, ReplicaId(self.last_replica));
    }

    /// Starts every action that may start now. Returns whether there were any.
    fn step(&mut self) -> bool {
        let canceled_moves = next_cancellations(&self.input());
        self.active_moves
            .retain(|planned_move| !canceled_moves.contains(planned_move));
        let leaders = next_leaders(&self.input());
        for (id, replica) in &leaders {
            let mut shards = self.shards.iter_mut();
            shards
                .find(|shard| shard.shard == *id)
                .unwrap()
                .prefer_leader(*replica);
        }
        let moves = next_moves(&self.input());
        for (planned_move, reason) in &moves {
            self.assert_valid_move(planned_move, *reason);
            let before = self.cost();
            self.active_moves.push(*planned_move);
            assert!(self.cost() < before, "{planned_move:?} {reason:?} {self:?}");
        }
        !(canceled_moves.is_empty() && leaders.is_empty() && moves.is_empty())
    }

    /// Starts and finishes moves until there is nothing left to do.
    fn run_until_stable(&mut self) {
        while self.step() || !self.active_moves.is_empty() {
            while !self.active_moves.is_empty() {
                self.finish_move(0);
            }
        }
    }

    /// Returns a node's outer zone and zone. A node without a zone forms its own zone.
    fn zone(&self, node: NodeId) -> (String, String) {
        let zone = match self.node(node).zone.as_str() {
            "" => node.to_string(),
            zone => zone.to_owned(),
        };
        let outer = zone.split('/').find(|part| !part.is_empty()).unwrap();
        (outer.to_owned(), zone)
    }

    /// Counts how many of `nodes` share the given node's outer zone, and how many share its zone.
    fn count_colocated<'a>(
        &self,
        nodes: impl Iterator<Item = &'a NodeId> + Clone,
        reference_node: NodeId,
    ) -> (usize, usize) {
        let (outer, zone) = self.zone(reference_node);
        let zones = nodes.map(|node| self.zone(*node));
        (
            zones.clone().filter(|other| other.0 == outer).count(),
            zones.filter(|other| other.1 == zone).count(),
        )
    }

    fn targets(&self) -> impl Iterator<Item = &Node> {
        let accepts_replicas =
            |node: &&Node| node.state == AdminState::Serving && node.accepts_replicas;
        self.nodes.iter().filter(accepts_replicas)
    }

    /// Returns the shards as they will be once all moves have finished.
    fn projected_shards(&self) -> Vec<Shard> {
        let mut cluster = self.clone();
        while !cluster.active_moves.is_empty() {
            cluster.finish_move(0);
        }
        cluster.shards
    }

    fn cost(&self) -> Cost {
        let mut misplaced = 0;
        let mut outer_crowding = 0;
        let mut crowding = 0;
        let mut loads = BTreeMap::new();
        for shard in self.projected_shards() {
            misplaced += self.replication_factor.saturating_sub(shard.replicas.len());
            let nodes: Vec<NodeId> = shard.replicas.iter().map(|entry| entry.1).collect();
            for node in &nodes {
                let state = self.node(*node).state;
                misplaced += usize::from(matches!(state, AdminState::Lost | AdminState::Leaving));
                // Summing this over all replicas gives the sum of squares.
                let (in_outer, in_zone) = self.count_colocated(nodes.iter(), *node);
                outer_crowding += in_outer;
                crowding += in_zone;
                *loads.entry(*node).or_insert(0) += 1;
            }
        }
        Cost {
            misplaced,
            outer_crowding,
            crowding,
            imbalance: loads.values().map(|load| load * load).sum(),
        }
    }

    /// Asserts the invariants for a move that is about to start.
    fn assert_valid_move(&self, planned_move: &Move, reason: Reason) {
        let context = || format!("{planned_move:?} {reason:?} {self:?}");
        let is_same_shard = |other: &Move| other.shard == planned_move.shard;
        assert!(
            !self.active_moves.iter().any(is_same_shard),
            "{}",
            context()
        );
        let shard = self
            .shards
            .iter()
            .find(|s| s.shard == planned_move.shard)
            .unwrap();
        let has_replica = |node: NodeId| shard.replicas.iter().any(|entry| entry.1 == node);
        assert!(!has_replica(planned_move.to), "{}", context());
        assert!(
            self.targets().any(|node| node.id == planned_move.to),
            "{}",
            context()
        );

        let others = shard
            .replicas
            .iter()
            .filter(|entry| Some(entry.0) != planned_move.from);
        let others: Vec<NodeId> = others.map(|entry| entry.1).collect();
        let crowding = self.count_colocated(others.iter(), planned_move.to);
        let zones: BTreeSet<String> = self.targets().map(|node| self.zone(node.id).0).collect();
        assert!(
            crowding.0 == 0 || zones.len() < self.replication_factor,
            "{}",
            context()
        );
        for node in self.targets().filter(|node| !has_replica(node.id)) {
            assert!(
                crowding <= self.count_colocated(others.iter(), node.id),
                "{}",
                context()
            );
        }

        let active_moves = || {
            self.active_moves
                .iter()
                .filter(|other| self.is_available(other.shard))
        };
        let incoming = active_moves().filter(|other| other.to == planned_move.to);
        assert!(incoming.count() < self.moves_per_node, "{}", context());
        let source = |active_move: &Move| {
            let mut replicas = self.shards.iter().flat_map(|shard| &shard.replicas);
            replicas
                .find(|entry| Some(entry.0) == active_move.from)
                .map(|entry| entry.1)
        };
        let from = source(planned_move);
        let state = from.map(|from| self.node(from).state);
        let expected = match reason {
            Reason::Lost => Some(AdminState::Lost),
            Reason::UnderReplicated => None,
            Reason::Leaving => Some(AdminState::Leaving),
            Reason::Zones | Reason::Balance => Some(AdminState::Serving),
        };
        assert_eq!(state, expected, "{}", context());
        if from.is_some() && reason != Reason::Lost {
            let outgoing = active_moves().filter(|other| source(other) == from);
            assert!(outgoing.count() < self.moves_per_node, "{}", context());
        }
    }

    /// Asserts that the placement of a converged cluster is safe and balanced.
    fn assert_converged(&self) {
        let mut loads: BTreeMap<NodeId, usize> = self.nodes.iter().map(|n| (n.id, 0)).collect();
        for (_, node) in self.shards.iter().flat_map(|shard| &shard.replicas) {
            *loads.get_mut(node).unwrap() += 1;
        }
        let nodes_of = |shard: &Shard| -> BTreeSet<NodeId> {
            shard.replicas.iter().map(|entry| entry.1).collect()
        };
        for shard in self.shards.iter().filter(|shard| self.has_majority(shard)) {
            let nodes = nodes_of(shard);
            assert_eq!(
                nodes.len(),
                shard.replicas.len(),
                "two replicas on one node: {self:?}"
            );
            let is_departing = |node: &NodeId| {
                matches!(
                    self.node(*node).state,
                    AdminState::Lost | AdminState::Leaving
                )
            };
            let is_healthy =
                nodes.len() >= self.replication_factor && !nodes.iter().any(is_departing);
            let has_target = self.targets().any(|node| !nodes.contains(&node.id));
            assert!(is_healthy || !has_target, "{shard:?} {self:?}");
            // There must not be any move left that would improve the balance without crowding a
            // zone.
            for from in nodes
                .iter()
                .filter(|node| self.node(**node).state == AdminState::Serving)
            {
                let others = nodes.iter().filter(|other| *other != from);
                for to in self.targets().filter(|to| !nodes.contains(&to.id)) {
                    let adds_crowding = self.count_colocated(others.clone(), to.id)
                        > self.count_colocated(others.clone(), *from);
                    assert!(
                        adds_crowding || loads[from] < loads[&to.id] + 2,
                        "{from} {to:?} {self:?}"
                    );
                }
            }
        }
        let leaving = self
            .nodes
            .iter()
            .filter(|node| node.state == AdminState::Leaving);
        for node in leaving {
            let is_removable = removal_blocker(&self.input(), node.id).is_none();
            assert_eq!(is_removable, self.is_empty(node.id), "{self:?}");
        }
    }

    fn is_empty(&self, node: NodeId) -> bool {
        let mut replicas = self.shards.iter().flat_map(|shard| &shard.replicas);
        replicas.all(|entry| entry.1 != node)
    }

    /// Asserts that the preferred leaders of a converged cluster are balanced.
    fn assert_leaders_balanced(&self) {
        let eligible = self
            .nodes
            .iter()
            .filter(|n| n.state == AdminState::Serving && n.can_lead);
        let mut leader_counts: BTreeMap<NodeId, usize> =
            eligible.map(|node| (node.id, 0)).collect();
        for shard in &self.shards {
            if let Some(leader_counts) = leader_counts.get_mut(&shard.replicas[0].1) {
                *leader_counts += 1;
            }
        }
        for shard in self.shards.iter().filter(|shard| shard.replicas.len() > 2) {
            let first = leader_counts.get(&shard.replicas[0].1);
            for (_, node) in &shard.replicas[1..] {
                let Some(other) = leader_counts.get(node) else {
                    continue;
                };
                assert!(
                    first.is_some_and(|first| *first < other + 2),
                    "{shard:?} {self:?}"
                );
            }
        }
        let is_fully_replicated = self.shards.iter().all(|shard| {
            let eligible = shard
                .replicas
                .iter()
                .filter(|entry| leader_counts.contains_key(&entry.1));
            eligible.count() == leader_counts.len() && shard.replicas.len() > 2
        });
        if is_fully_replicated && !leader_counts.is_empty() {
            let min_count = leader_counts.values().min();
            let max_count = leader_counts.values().max();
            assert!(max_count.unwrap() - min_count.unwrap() <= 1, "{self:?}");
        }
    }

    fn has_majority(&self, shard: &Shard) -> bool {
        self.majority_matches(shard, |node| node.state != AdminState::Lost)
    }

    /// Whether a shard can currently change its membership.
    fn is_available(&self, shard: ShardId) -> bool {
        let mut shards = self.shards.iter();
        let shard = shards.find(|candidate| candidate.shard == shard).unwrap();
        self.majority_matches(shard, |node| {
            node.state != AdminState::Lost && node.liveness == Liveness::Alive
        })
    }

    fn majority_matches(&self, shard: &Shard, predicate: impl Fn(&Node) -> bool) -> bool {
        let voters = if shard.replicas.len() == 2 {
            1
        } else {
            shard.replicas.len()
        };
        let voters = &shard.replicas[..voters];
        let others = voters.iter().filter(|entry| !predicate(self.node(entry.1)));
        others.count() * 2 < voters.len()
    }
}

#[derive(Clone, Debug)]
enum Event {
    Join {
        zone: u8,
    },
    SetState {
        node: usize,
        state: AdminState,
    },
    SetAvailability {
        node: usize,
        accepts_replicas: bool,
        liveness: Liveness,
    },
    SetCanLead {
        node: usize,
        can_lead: bool,
    },
    FinishMove {
        index: usize,
    },
    Step,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let node_state = prop_oneof![
        3 => Just(AdminState::Serving),
        1 => Just(AdminState::Drained),
        2 => Just(AdminState::Leaving),
        1 => Just(AdminState::Lost),
    ];
    let event = prop_oneof![
        2 => (0_u8..9).prop_map(|zone| Event::Join { zone }),
        2 => (any::<usize>(), node_state)
            .prop_map(|(node, node_state)| Event::SetState { node, state: node_state }),
        1 => (any::<usize>(), 0..4_usize).prop_map(|(node, state)| Event::SetAvailability {
            node,
            accepts_replicas: state == 0,
            liveness: [Liveness::Alive, Liveness::Alive, Liveness::Suspect, Liveness::Down][state],
        }),
        1 => any::<(usize, bool)>()
            .prop_map(|(node, can_lead)| Event::SetCanLead { node, can_lead }),
        6 => any::<usize>().prop_map(|index| Event::FinishMove { index }),
        4 => Just(Event::Step),
    ];
    prop::collection::vec(event, 0..60)
}

/// Returns a zone name; 0 yields the empty zone.
fn zone(number: u8) -> &'static str {
    ["", "a", "b", "c", "d", "a/1", "a/2", "b/1", "/1"][usize::from(number)]
}

proptest! {
    /// Every shard has the right number of replicas, loads and leaders are balanced, and replica
    /// ids are sequential.
    #[test]
    fn initial_placement_is_balanced(
        count in 1_u32..12,
        bits in 0_u32..8,
        replication_factor in 1_usize..6,
    ) {
        let nodes: Vec<Node> = (1..=count).map(|number| node(number, "")).collect();
        let placements = initial_placement(&nodes, 1 << bits, replication_factor as u32);
        prop_assert_eq!(placements.len(), (1 << bits) + 1);
        let replicas = placements.iter().flat_map(|shard| &shard.replicas);
        prop_assert!(
            replicas.clone().map(|replica| replica.replica).eq(1..=replicas.clone().count() as u64)
        );
        for shard in &placements {
            let nodes: BTreeSet<&String> = shard.replicas.iter().map(|r| &r.node).collect();
            prop_assert_eq!(nodes.len(), shard.replicas.len());
            prop_assert_eq!(nodes.len(), replication_factor.min(count as usize));
        }
        let leaders = placements.iter().map(|shard| &shard.replicas[0].node);
        for node_ids in [replicas.map(|r| &r.node).collect::<Vec<_>>(), leaders.collect()] {
            let loads = nodes
                .iter()
                .map(|node| node_ids.iter().filter(|id| ***id == node.id.to_string()).count());
            let min_count = loads.clone().min();
            let max_count = loads.max();
            prop_assert!(max_count.unwrap() - min_count.unwrap() <= 1);
        }
    }

    /// The order of nodes, shards and moves does not affect the result.
    #[test]
    fn decisions_are_independent_of_input_order(
        order in Just((1..12).collect::<Vec<u32>>()).prop_shuffle(),
        lost in 1_u32..12,
    ) {
        let mut sorted =
            TestCluster::bootstrap((1..12).map(|n| node(n, zone((n % 5) as u8))).collect(), 32, 3);
        sorted.set_state(lost, AdminState::Lost);
        sorted.nodes.push(node(12, ""));
        sorted.step();
        sorted.finish_move(0);
        let mut shuffled = sorted.clone();
        shuffled
            .nodes
            .sort_by_key(|node| order.iter().position(|number| node_id(*number) == node.id));
        shuffled.shards.sort_by_key(|shard| order.get(shard.shard.0 as usize));
        shuffled.active_moves.reverse();
        prop_assert_eq!(next_moves(&sorted.input()), next_moves(&shuffled.input()));
        prop_assert_eq!(next_leaders(&sorted.input()), next_leaders(&shuffled.input()));
    }

    /// For any node events and any timing of moves, every move preserves the invariants and reduces
    /// the cost. In the end, shards are as safe and nodes as balanced as the available nodes allow.
    #[test]
    fn converges_after_arbitrary_events(
        initial_nodes in prop::collection::vec(0_u8..9, 1..6),
        shards in 0_u32..4,
        replication_factor in 1_usize..5,
        moves_per_node in 1_usize..4,
        events in events(),
        leaving in any::<usize>(),
    ) {
        let initial_nodes = initial_nodes.into_iter().zip(1..);
        let nodes = initial_nodes.map(|(at, number)| node(number, zone(at))).collect();
        let mut cluster = TestCluster::bootstrap(nodes, 1 << shards, replication_factor);
        cluster.moves_per_node = moves_per_node;
        prop_assert!(
            !cluster.clone().step(),
            "a new cluster must already be converged: {cluster:?}"
        );
        for event in events {
            let nodes = cluster.nodes.len();
            match event {
                Event::Join { zone: at } => cluster.nodes.push(node(nodes as u32 + 1, zone(at))),
                Event::SetState { node, state } => {
                    let node = &mut cluster.nodes[node % nodes];
                    if node.state != AdminState::Lost {
                        node.state = state;
                    }
                }
                Event::SetAvailability { node, accepts_replicas, liveness: new_liveness } => {
                    let node = &mut cluster.nodes[node % nodes];
                    (node.accepts_replicas, node.liveness) = (accepts_replicas, new_liveness);
                }
Event::SetCanLead { node, can_lead } => cluster.nodes[node % nodes].can_lead = can_lead,
                Event::FinishMove { index: at } if !cluster.active_moves.is_empty() => {
                    let at = at % cluster.active_moves.len();
                    cluster.finish_move(at);
                }
                Event::FinishMove { .. } => {}
                Event::Step => {
                    cluster.step();
                }
            }
        }
        for node in &mut cluster.nodes {
            node.liveness = Liveness::Alive;
        }
        cluster.run_until_stable();
        cluster.assert_converged();
        cluster.assert_leaders_balanced();
        // A node without a removal blocker can leave.
        let leaving = cluster.nodes[leaving % cluster.nodes.len()].id;
        let blocker = removal_blocker(&cluster.input(), leaving);
        let node = cluster.nodes.iter_mut().find(|node| node.id == leaving).unwrap();
        if blocker.is_none() && node.state != AdminState::Lost {
            node.state = AdminState::Leaving;
            cluster.run_until_stable();
            prop_assert!(cluster.is_empty(leaving), "{leaving} {cluster:?}");
        }
    }
}

fn reasons(cluster: &TestCluster) -> Vec<Reason> {
    let moves = next_moves(&cluster.input()).into_iter();
    moves.map(|(_, reason)| reason).collect()
}

/// Golden test for the node numbers assigned to 32 shards and the meta shard.
#[test]
fn placement_of_32_shards_on_3_nodes_is_stable() {
    let nodes = [1, 2, 3].map(|seed| Node::new(NodeId::from_random([seed; 16]), String::new()));
    let number = |id: &str| nodes.iter().position(|n| n.id.to_string() == id).unwrap() + 1;
    let placements = initial_placement(&nodes, 32, 3).into_iter().map(|shard| {
        let nodes = shard.replicas.iter().map(|r| number(&r.node).to_string());
        nodes.collect::<String>()
    });
    assert_eq!(placements.collect::<Vec<_>>().join(" "), GOLDEN);
}

const GOLDEN: &str = "123 312 231 132 213 321 123 312 231 123 312 231 312 231 123 123 213 \
    312 321 132 231 123 312 231 312 123 231 321 213 132 213 321 132";

/// Regression: pods on the same host failed together, and some shards had two replicas on that
/// host. Uses six nodes on four hosts, two of which share a data center.
#[test]
fn spreads_replicas_across_hosts_and_data_centers() {
    for (zones, outer, hosts) in [
        (["a/1", "a/1", "a/2", "b/3", "b/3", "c/4"], 3, 3),
        (["a/1", "a/1", "a/2", "b/3", "b/3", "b/4"], 2, 3),
        (["/1", "/1", "/2", "/3", "/3", "/4"], 3, 3),
    ] {
        let nodes = zones.iter().zip(1..).map(|(zone, n)| node(n, zone));
        let cluster = TestCluster::bootstrap(nodes.collect(), 32, 3);
        for shard in &cluster.shards {
            let zones = shard.replicas.iter().map(|entry| cluster.zone(entry.1));
            let (outers, zones): (BTreeSet<_>, BTreeSet<_>) = zones.unzip();
            assert_eq!((outers.len(), zones.len()), (outer, hosts), "{shard:?}");
        }
    }
}

/// A single-node cluster gains replicas as nodes join one by one.
#[test]
fn single_node_grows_into_cluster() {
    let mut cluster = TestCluster::bootstrap(vec![node(1, "")], 8, 3);
    for replica_count in 2..=3 {
        cluster.nodes.push(node(replica_count, ""));
        assert_eq!(reasons(&cluster), [Reason::UnderReplicated; 2]);
        cluster.run_until_stable();
        let mut shards = cluster.shards.iter();
        assert!(shards.all(|shard| shard.replicas.len() == replica_count as usize));
    }
    cluster.assert_leaders_balanced();
    cluster.nodes.push(node(4, ""));
    assert_eq!(reasons(&cluster), [Reason::Balance; 2]);
}

/// A single-node cluster can migrate to another machine even though its shards are
/// under-replicated.
#[test]
fn single_node_can_be_replaced() {
    let mut cluster = TestCluster::bootstrap(vec![node(1, "")], 8, 3);
    cluster.nodes.push(node(2, ""));
    cluster.set_state(1, AdminState::Leaving);
    assert_eq!(removal_blocker(&cluster.input(), node_id(1)), None);
    cluster.run_until_stable();
    assert!(cluster.is_empty(node_id(1)));
}

/// Lost replicas take priority over leaving replicas, and both take priority over rebalancing, even
/// while their last moves are in progress.
#[test]
fn most_urgent_moves_start_first() {
    let mut cluster = TestCluster::bootstrap((1..=5).map(|n| node(n, "")).collect(), 16, 3);
    cluster.set_state(1, AdminState::Leaving);
    cluster.set_state(2, AdminState::Lost);
    cluster.nodes.extend([node(6, ""), node(7, "")]);
    let mut last = Reason::Lost;
    loop {
        let reasons = reasons(&cluster);
        let most_urgent = reasons.iter().min().copied();
        assert!(
            most_urgent.is_none_or(|reason| reason >= last),
            "{reasons:?}"
        );
        assert!(
            reasons.iter().all(|r| *r != Reason::Balance) || most_urgent == Some(Reason::Balance)
        );
        last = most_urgent.unwrap_or(last);
        if !cluster.step() && cluster.active_moves.is_empty() {
            break;
        }
        if !cluster.active_moves.is_empty() {
            cluster.finish_move(0);
        }
    }
    assert!(last == Reason::Balance, "{last:?}");
}

#[test]
fn drained_node_keeps_replicas_but_not_leadership() {
    let mut cluster = TestCluster::bootstrap((1..=4).map(|n| node(n, "")).collect(), 16, 3);
    cluster.set_state(1, AdminState::Drained);
    assert_eq!(reasons(&cluster), []);
    let led_shards = cluster
        .shards
        .iter()
        .filter(|shard| shard.replicas[0].1 == node_id(1));
    assert_eq!(next_leaders(&cluster.input()).len(), led_shards.count());
    cluster.run_until_stable();
    assert!(
        cluster
            .shards
            .iter()
            .all(|shard| shard.replicas[0].1 != node_id(1))
    );
    cluster.assert_leaders_balanced();
}

/// With two replicas, only the first is a voter, so the second never becomes the leader.
#[test]
fn non_voter_never_leads() {
    let mut cluster = TestCluster::bootstrap(vec![node(1, "")], 8, 3);
    cluster.nodes.push(node(2, ""));
    cluster.run_until_stable();
    cluster.set_state(1, AdminState::Drained);
    assert_eq!(next_leaders(&cluster.input()), []);
}

#[test]
fn reports_removal_blocker_to_operator() {
    let mut cluster = TestCluster::bootstrap((1..=3).map(|n| node(n, "")).collect(), 4, 3);
    let current_blocker = |cluster: &TestCluster| removal_blocker(&cluster.input(), node_id(1));
    let reason = current_blocker(&cluster).unwrap();
    assert!(
        reason.starts_with("5 of its replicas have nowhere to go"),
        "{reason}"
    );
    cluster.set_state(1, AdminState::Leaving);
    assert_eq!(reasons(&cluster), []);
    cluster.nodes.push(node(4, ""));
    assert_eq!(current_blocker(&cluster), None);
    cluster.nodes[3].accepts_replicas = false;
    assert!(current_blocker(&cluster).is_some());
}

/// If a node dies while replicas are moving to it and is never marked as lost, the replicas move to
/// other nodes instead.
#[test]
fn cancels_moves_to_down_node() {
    let mut cluster = TestCluster::bootstrap((1..=5).map(|n| node(n, "")).collect(), 16, 3);
    cluster.nodes.push(node(6, ""));
    cluster.step();
    assert!(
        cluster
            .active_moves
            .iter()
            .all(|planned_move| planned_move.to == node_id(6))
    );
    (cluster.nodes[5].accepts_replicas, cluster.nodes[5].liveness) = (false, Liveness::Suspect);
    assert_eq!(
        next_cancellations(&cluster.input()),
        [],
        "moves must not be canceled while the node may be restarting"
    );
    cluster.nodes[5].liveness = Liveness::Down;
    assert_eq!(next_cancellations(&cluster.input()), cluster.active_moves);
    cluster.set_state(1, AdminState::Leaving);
    cluster.run_until_stable();
    assert!(cluster.is_empty(node_id(1)) && cluster.is_empty(node_id(6)));
}

/// Regression: one node was lost while another was down. Shards with replicas on both nodes could
/// not move, but their moves counted toward the per-node move limit. Other shards therefore stayed
/// under-replicated until the second node returned.
#[test]
fn unavailable_shard_does_not_block_others() {
    let mut cluster = TestCluster::bootstrap((1..=5).map(|n| node(n, "")).collect(), 16, 3);
    cluster.set_state(4, AdminState::Lost);
    cluster.step();
    (cluster.nodes[4].accepts_replicas, cluster.nodes[4].liveness) = (false, Liveness::Suspect);
    let stuck_moves = std::mem::take(&mut cluster.active_moves);
    let stuck_moves: Vec<Move> = stuck_moves
        .into_iter()
        .filter(|m| !cluster.is_available(m.shard))
        .collect();
    let mut finished_count = 0;
    loop {
        cluster.active_moves.extend(&stuck_moves);
        cluster.step();
        cluster
            .active_moves
            .retain(|planned_move| !stuck_moves.contains(planned_move));
        if cluster.active_moves.is_empty() {
            break;
        }
        while !cluster.active_moves.is_empty() {
            cluster.finish_move(0);
            finished_count += 1;
        }
    }
    assert!(finished_count > 0);
    for shard in &cluster.shards {
        let is_on = |number| {
            shard
                .replicas
                .iter()
                .any(|entry| entry.1 == node_id(number))
        };
        assert!(!is_on(4) || is_on(5), "{shard:?}");
    }
}

/// A move to a node that has since been lost would block its shard forever. So would a move of a
/// shard that has lost its majority, which would also count toward the per-node move limit.
#[test]
fn cancels_moves_that_cannot_finish() {
    let mut cluster = TestCluster::bootstrap((1..=6).map(|n| node(n, "")).collect(), 16, 3);
    cluster.set_state(1, AdminState::Lost);
    cluster.step();
    let target = cluster.active_moves[0].to;
    let number = (1..=6).find(|number| node_id(*number) == target).unwrap();
    assert_eq!(next_cancellations(&cluster.input()), []);
    cluster.set_state(number, AdminState::Lost);
    let canceled_moves = next_cancellations(&cluster.input());
    assert!(canceled_moves.contains(&cluster.active_moves[0]));
    cluster.run_until_stable();
    for shard in &cluster.shards {
        let lost = shard
            .replicas
            .iter()
            .filter(|entry| cluster.node(entry.1).state == AdminState::Lost);
        assert!([0, 2].contains(&lost.count()), "{shard:?}");
    }
}
