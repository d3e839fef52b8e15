//! The planner input in indexed form, for choosing moves. Nodes and shards are referenced by index,
//! and loads are projected as if all active moves had finished.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use roost_base::ids::{NodeId, ReplicaId, ShardId};

use super::{AdminState, Liveness, Move, PlannerInput};
use crate::placement::keeps_majority;
use crate::placement::ring::Ring;

pub(super) struct LoadModel {
    /// Nodes, sorted by id.
    pub(super) nodes: Vec<NodeLoad>,
    /// Shards, sorted by id.
    pub(super) shards: Vec<ShardReplicas>,
    pub(super) zones: Vec<Zone>,
    /// Zones with at least one node that accepts replicas.
    target_zones: Vec<usize>,
    /// Zones that have a node that can accept a move now, as pairs of the lowest load among those
    /// nodes and the zone index.
    pub(super) available_zones: BTreeSet<(usize, usize)>,
    pub(super) replication_factor: usize,
    pub(super) moves_per_node: usize,
    /// Built lazily, only to break ties: with 1,000 nodes, building the ring takes longer than the
    /// rest of the planning.
    ring: OnceCell<Ring>,
}

/// Crowding weight of a replica in the same outer zone. Outweighs any number of replicas in the
/// same zone.
const OUTER_ZONE_WEIGHT: usize = 1 << 10;

/// A node and its projected load.
pub(super) struct NodeLoad {
    pub(super) id: NodeId,
    pub(super) zone: usize,
    pub(super) state: AdminState,
    pub(super) accepts_replicas: bool,
    pub(super) liveness: Liveness,
    /// Number of replicas.
    pub(super) load: usize,
    /// Number of moves to and from the node.
    pub(super) incoming: usize,
    pub(super) outgoing: usize,
}

/// A shard and its current replicas.
pub(super) struct ShardReplicas {
    pub(super) shard: ShardId,
    pub(super) replicas: Vec<(ReplicaId, usize)>,
    pub(super) is_moving: bool,
    /// Whether a majority of the voters is not lost. Without a majority, Raft cannot add or remove
    /// replicas.
    pub(super) has_majority: bool,
    /// Whether a majority of the voters is responding. If not, the shard's moves have to wait.
    pub(super) is_available: bool,
}

#[derive(Default)]
pub(super) struct Zone {
    /// Id of the enclosing outer zone, which is the index of the first zone within it. A top-level
    /// zone uses its own index.
    outer: usize,
    /// Number of nodes that accept replicas, including those currently at their move limit.
    pub(super) target_count: usize,
    /// Load and index of each node that can accept a move now.
    pub(super) available_targets: BTreeSet<(usize, usize)>,
}

/// Counts of replicas that cannot move off their node.
#[derive(Default)]
pub(super) struct StuckReplicas {
    /// Replicas whose shards have lost their majority.
    pub(super) without_majority: usize,
    /// Replicas whose shards are already on every node that accepts replicas.
    pub(super) without_target: usize,
    /// Largest replica count among the shards without a target.
    pub(super) max_replica_count: usize,
}

impl LoadModel {
    pub(super) fn new(input: &PlannerInput<'_>) -> Self {
        let mut model = Self {
            nodes: Vec::with_capacity(input.nodes.len()),
            shards: Vec::with_capacity(input.shards.len()),
            zones: Vec::new(),
            target_zones: Vec::new(),
            available_zones: BTreeSet::new(),
            replication_factor: input.replication_factor,
            moves_per_node: input.moves_per_node,
            ring: OnceCell::new(),
        };
        model.add_nodes(input);
        model.add_shards(input);
        model.add_moves(input.active_moves);
        for index in 0..model.nodes.len() {
            model.add_target(index);
        }
        let target_zones = model.zones.iter().enumerate();
        let target_zones = target_zones.filter(|(_, zone)| zone.target_count > 0);
        model.target_zones = target_zones.map(|(index, _)| index).collect();
        model
    }

    fn add_nodes(&mut self, input: &PlannerInput<'_>) {
        let mut nodes: Vec<_> = input.nodes.iter().collect();
        nodes.sort_unstable_by_key(|node| node.id);
        let mut names = BTreeMap::new();
        let mut outer_names = BTreeMap::new();
        for node in nodes {
            let new_index = self.zones.len();
            let zone = match node.zone.as_str() {
                "" => new_index,
                name => *names.entry(name).or_insert(new_index),
            };
            if zone == new_index {
                let outer = match node.zone.split('/').next().unwrap_or_default() {
                    "" => new_index,
                    name => *outer_names.entry(name).or_insert(new_index),
                };
                self.zones.push(Zone {
                    outer,
                    ..Zone::default()
                });
            }
            self.zones[zone].target_count += usize::from(node.is_eligible_target());
            self.nodes.push(NodeLoad {
                id: node.id,
                zone,
                state: node.state,
                accepts_replicas: node.is_eligible_target(),
                liveness: node.liveness,
                load: 0,
                incoming: 0,
                outgoing: 0,
            });
        }
    }

    fn add_shards(&mut self, input: &PlannerInput<'_>) {
        for shard in input.shards {
            let resolve = |&(replica, node)| Some((replica, self.node_index(node)?));
            let replicas: Vec<_> = shard.replicas.iter().filter_map(resolve).collect();
            for (_, node) in &replicas {
                self.nodes[*node].load += 1;
            }
            let is_lost = |entry: &(_, usize)| self.is_lost(entry.1);
            let is_unresponsive =
                |entry: &(_, usize)| self.nodes[entry.1].liveness != Liveness::Alive;
            let has_majority = keeps_majority(&replicas, is_lost);
            let is_available =
                keeps_majority(&replicas, |entry| is_lost(entry) || is_unresponsive(entry));
            self.shards.push(ShardReplicas {
                shard: shard.shard,
                has_majority,
                is_available,
                replicas,
                is_moving: false,
            });
        }
        self.shards.sort_unstable_by_key(|shard| shard.shard);
    }

    fn add_moves(&mut self, active_moves: &[Move]) {
        for active_move in active_moves {
            let to = self.node_index(active_move.to);
            let shard = self
                .shards
                .binary_search_by_key(&active_move.shard, |s| s.shard);
            let Ok(shard) = shard else { continue };
            let shard = &mut self.shards[shard];
            shard.is_moving = true;
            let weight = usize::from(shard.is_available);
            if let Some(to) = to {
                self.nodes[to].load += 1;
                self.nodes[to].incoming += weight;
            }
            let mut replicas = shard.replicas.iter();
            if let Some((_, from)) = replicas.find(|entry| Some(entry.0) == active_move.from) {
                self.nodes[*from].load -= 1;
                self.nodes[*from].outgoing += weight;
            }
        }
    }

    pub(super) fn is_lost(&self, node: usize) -> bool {
        self.nodes[node].state == AdminState::Lost
    }

    pub(super) fn node_index(&self, node: NodeId) -> Option<usize> {
        let position = self.nodes.binary_search_by_key(&node, |node| node.id);
        position.ok()
    }

    /// Returns the nodes of a shard's replicas, excluding the one that is moving.
    pub(super) fn remaining_nodes(
        &self,
        shard: usize,
        moving_replica: Option<usize>,
    ) -> Vec<usize> {
        let replicas = self.shards[shard].replicas.iter().enumerate();
        let remaining_nodes = replicas.filter(|(entry, _)| Some(*entry) != moving_replica);
        remaining_nodes.map(|(_, (_, node))| *node).collect()
    }

    /// Returns a score for how crowded a zone is with the given nodes. A node in the same outer
    /// zone adds more to the score than any number of nodes in the same zone.
    pub(super) fn zone_crowding(&self, nodes: &[usize], zone: usize) -> usize {
        let outer = |zone: usize| self.zones[zone].outer;
        let zones = nodes.iter().map(|node| self.nodes[*node].zone);
        let zones = zones.filter(|other| outer(*other) == outer(zone));
        zones
            .map(|other| OUTER_ZONE_WEIGHT + usize::from(other == zone))
            .sum()
    }

    /// Returns the lowest crowding score among the zones that have a node that accepts replicas and
    /// is not in `remaining_nodes`, or `None` if there is no such zone.
    pub(super) fn min_zone_crowding(&self, remaining_nodes: &[usize]) -> Option<usize> {
        let has_unused_target = |zone: usize| {
            let local = remaining_nodes.iter().map(|node| &self.nodes[*node]);
            let targets = local
                .filter(|node| node.accepts_replicas && node.zone == zone)
                .count();
            self.zones[zone].target_count > targets
        };
        let mut min_crowding = None;
        for &zone in &self.target_zones {
            let local = self.zone_crowding(remaining_nodes, zone);
            // The replicas occupy only a few zones, so the search usually exits here early.
            if local == 0 {
                return Some(0);
            }
            if has_unused_target(zone)
                && min_crowding.is_none_or(|min_crowding| local < min_crowding)
            {
                min_crowding = Some(local);
            }
        }
        min_crowding
    }

    pub(super) fn ring(&self) -> &Ring {
        self.ring.get_or_init(|| {
            let targets = self.nodes.iter().filter(|node| node.accepts_replicas);
            Ring::new(&targets.map(|node| node.id).collect::<Vec<_>>())
        })
    }

    /// Makes a node available as a move target if it can accept another move.
    pub(super) fn add_target(&mut self, index: usize) {
        let node = &self.nodes[index];
        if node.accepts_replicas && node.incoming < self.moves_per_node {
            let entry = (node.load, index);
            self.update_targets(node.zone, |targets| targets.insert(entry));
        }
    }

    /// Removes a node from the move targets. Must be called before its load changes.
    pub(super) fn remove_target(&mut self, index: usize) {
        let node = &self.nodes[index];
        let entry = (node.load, index);
        self.update_targets(node.zone, |targets| targets.remove(&entry));
    }

    fn update_targets(
        &mut self,
        index: usize,
        change: impl FnOnce(&mut BTreeSet<(usize, usize)>) -> bool,
    ) {
        let targets = &mut self.zones[index].available_targets;
        if let Some((min_load, _)) = targets.first() {
            self.available_zones.remove(&(*min_load, index));
        }
        change(targets);
        if let Some((min_load, _)) = targets.first() {
            self.available_zones.insert((*min_load, index));
        }
    }

    /// Whether an active move can still finish.
    pub(super) fn can_finish(&self, active_move: &Move) -> bool {
        let is_viable = |to: &NodeLoad| {
            to.liveness != Liveness::Down
                && matches!(to.state, AdminState::Serving | AdminState::Drained)
        };
        let to = self.node_index(active_move.to);
        let shard = self
            .shards
            .binary_search_by_key(&active_move.shard, |s| s.shard);
        to.is_some_and(|to| is_viable(&self.nodes[to]))
            && shard.is_ok_and(|shard| self.shards[shard].has_majority)
    }

    /// Counts the replicas that cannot move off a node.
    pub(super) fn stuck_replicas(&self, node: NodeId) -> StuckReplicas {
        let mut counts = StuckReplicas::default();
        let node = self.node_index(node);
        for (shard, shard_replicas) in self.shards.iter().enumerate() {
            let mut nodes = shard_replicas.replicas.iter().map(|entry| Some(entry.1));
            let Some(entry) = nodes.position(|host| host == node) else {
                continue;
            };
            if !shard_replicas.has_majority {
                counts.without_majority += 1;
            } else if self
                .min_zone_crowding(&self.remaining_nodes(shard, Some(entry)))
                .is_none()
            {
                counts.without_target += 1;
                counts.max_replica_count =
                    counts.max_replica_count.max(shard_replicas.replicas.len());
            }
        }
        counts
    }
}
