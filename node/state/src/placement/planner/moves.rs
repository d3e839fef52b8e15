//! Determines which shards need a move, and chooses the targets.

use std::cmp::Reverse;

use roost_base::ids::ReplicaId;

use super::load_model::{LoadModel, NodeLoad, ShardReplicas};
use super::{AdminState, Move, Reason};

/// A move that a shard requires. Ordered by urgency.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequiredMove {
    reason: Reason,
    /// Number of replicas that are not lost. Shards with fewer live replicas come first.
    live_replicas: usize,
    shard: usize,
    /// Index of the replica to replace.
    replica_index: Option<usize>,
}

impl LoadModel {
    /// Returns the required moves, most urgent first. A move remains required until it has
    /// finished.
    pub(super) fn required_moves(&self) -> Vec<RequiredMove> {
        let required = (0..self.shards.len()).filter_map(|shard| self.required_move(shard));
        let mut required: Vec<RequiredMove> = required.collect();
        required.sort_unstable();
        required
    }

    /// Returns a shard's most urgent required move, provided that some node can be its target.
    fn required_move(&self, shard: usize) -> Option<RequiredMove> {
        let ShardReplicas {
            replicas,
            has_majority,
            ..
        } = &self.shards[shard];
        if !has_majority {
            return None;
        }
        let find_by_state = |state| {
            let mut replicas = replicas.iter();
            replicas.position(|replica| self.nodes[replica.1].state == state)
        };
        let required = |reason, replica| RequiredMove {
            reason,
            live_replicas: replicas
                .iter()
                .filter(|replica| !self.is_lost(replica.1))
                .count(),
            shard,
            replica_index: replica,
        };
        let required = if let Some(replica) = find_by_state(AdminState::Lost) {
            required(Reason::Lost, Some(replica))
        } else if replicas.len() < self.replication_factor && self.has_spare_node(replicas) {
            required(Reason::UnderReplicated, None)
        } else if let Some(replica) = find_by_state(AdminState::Leaving) {
            required(Reason::Leaving, Some(replica))
        } else {
            required(Reason::Zones, Some(self.crowded_replica(shard)?))
        };
        self.min_zone_crowding(&self.remaining_nodes(shard, required.replica_index))?;
        Some(required)
    }

    /// Whether a shard can add a replica and still have targets for the replicas on leaving nodes.
    /// Without this check, a small cluster could never replace a node.
    fn has_spare_node(&self, replicas: &[(ReplicaId, usize)]) -> bool {
        let count = |predicate: fn(&NodeLoad) -> bool| {
            let nodes = replicas.iter().map(|replica| &self.nodes[replica.1]);
            nodes.filter(|node| predicate(node)).count()
        };
        let targets: usize = self.zones.iter().map(|zone| zone.target_count).sum();
        targets
            > count(|node| node.accepts_replicas) + count(|node| node.state == AdminState::Leaving)
    }

    /// Returns the shard's replica that should move to another zone, if any.
    fn crowded_replica(&self, shard: usize) -> Option<usize> {
        let replicas = &self.shards[shard].replicas;
        (0..replicas.len()).find(|&replica| {
            let node = &self.nodes[replicas[replica].1];
            let remaining_nodes = self.remaining_nodes(shard, Some(replica));
            let crowding = self.zone_crowding(&remaining_nodes, node.zone);
            let min_crowding = || self.min_zone_crowding(&remaining_nodes);
            crowding > 0
                && node.state == AdminState::Serving
                && min_crowding().is_some_and(|min_crowding| min_crowding < crowding)
        })
    }

    /// Starts a required move, unless other moves of the shard or its nodes must finish first.
    pub(super) fn start_move(&mut self, required: RequiredMove) -> Option<(Move, Reason)> {
        let from = required
            .replica_index
            .map(|replica| self.shards[required.shard].replicas[replica].1);
        if required.reason != Reason::Lost
            && from.is_some_and(|from| !self.has_outgoing_capacity(from))
        {
            return None;
        }
        let to = self.choose_target(required.shard, required.replica_index, usize::MAX)?;
        Some(self.record_move(required.reason, required.shard, required.replica_index, to))
    }

    /// Starts moves from the most loaded nodes to the least loaded ones, at most one per source
    /// node.
    pub(super) fn rebalance(&mut self) -> Vec<(Move, Reason)> {
        let mut hosted_replicas = vec![Vec::new(); self.nodes.len()];
        for (shard, replicas) in self.shards.iter().enumerate() {
            for (replica, (_, node)) in replicas.replicas.iter().enumerate() {
                hosted_replicas[*node].push((shard, replica));
            }
        }
        // Preferred leaders move last, because moving one requires a leader transfer.
        for hosted_replicas in &mut hosted_replicas {
            hosted_replicas.sort_by_key(|(_, replica)| *replica == 0);
        }
        let mut sources: Vec<usize> = (0..self.nodes.len()).collect();
        sources.retain(|&node| self.nodes[node].state == AdminState::Serving);
        sources.sort_by_key(|&node| Reverse(self.nodes[node].load));
        let moves = sources.into_iter().filter_map(|source| {
            let (min_load, _) = self.available_zones.first()?;
            let can_offload =
                self.nodes[source].load >= min_load + 2 && self.has_outgoing_capacity(source);
            let mut hosted_replicas = hosted_replicas[source].iter().filter(|_| can_offload);
            hosted_replicas.find_map(|&(shard, replica)| self.try_offload(source, shard, replica))
        });
        moves.collect()
    }

    /// Moves a replica to a node with at least two fewer replicas than the source, provided that
    /// such a node exists and the spread across zones does not get worse.
    fn try_offload(
        &mut self,
        source: usize,
        shard: usize,
        replica: usize,
    ) -> Option<(Move, Reason)> {
        let load_max = self.nodes[source].load.checked_sub(2)?;
        let to = self.choose_target(shard, Some(replica), load_max)?;
        // If no node in the source's zone currently accepts replicas, every other zone may be more
        // crowded.
        let remaining_nodes = self.remaining_nodes(shard, Some(replica));
        let crowding_of = |node: usize| self.zone_crowding(&remaining_nodes, self.nodes[node].zone);
        let keeps_spread = crowding_of(to) <= crowding_of(source);
        keeps_spread.then(|| self.record_move(Reason::Balance, shard, Some(replica), to))
    }

    fn has_outgoing_capacity(&self, node: usize) -> bool {
        self.nodes[node].outgoing < self.moves_per_node
    }

    /// Chooses the target node for a replica: one of the least loaded nodes in the zones with the
    /// fewest replicas. Returns `None` if the shard cannot move now, or if all such nodes have more
    /// than `load_max` replicas.
    fn choose_target(
        &self,
        shard: usize,
        moving_replica: Option<usize>,
        load_max: usize,
    ) -> Option<usize> {
        let remaining_nodes = self.remaining_nodes(shard, moving_replica);
        let ShardReplicas {
            shard,
            replicas,
            is_moving,
            is_available,
            ..
        } = &self.shards[shard];
        if *is_moving || !is_available {
            return None;
        }
        let min_crowding = self.min_zone_crowding(&remaining_nodes)?;
        let is_new = |node: usize| replicas.iter().all(|replica| replica.1 != node);
        let mut candidates: Vec<(usize, usize)> = Vec::new();
        for &(min_load, zone) in &self.available_zones {
            // Stop once the remaining zones cannot have a better node, or once two nodes are tied.
            // The ring breaks ties.
            let best_load =
                |index: usize| candidates.get(index).map_or(usize::MAX, |(load, _)| *load);
            if min_load > best_load(0).min(load_max) || min_load == best_load(1) {
                break;
            }
            if self.zone_crowding(&remaining_nodes, zone) == min_crowding {
                let targets = self.zones[zone].available_targets.iter().copied();
                candidates.extend(targets.filter(|(_, node)| is_new(*node)).take(2));
                candidates.sort_unstable();
            }
        }
        let &(load, node) = candidates.first().filter(|(load, _)| *load <= load_max)?;
        if candidates.get(1).is_none_or(|other| other.0 > load) {
            return Some(node);
        }
        let mut preference = self
            .ring()
            .preference(*shard)
            .filter_map(|id| self.node_index(id));
        preference.find(|&node| {
            let zone = self.nodes[node].zone;
            self.zones[zone].available_targets.contains(&(load, node))
                && self.zone_crowding(&remaining_nodes, zone) == min_crowding
                && is_new(node)
        })
    }

    /// Records a new move as active.
    fn record_move(
        &mut self,
        reason: Reason,
        shard: usize,
        replica_index: Option<usize>,
        to: usize,
    ) -> (Move, Reason) {
        self.shards[shard].is_moving = true;
        let from = replica_index.map(|replica_index| self.shards[shard].replicas[replica_index]);
        if let Some((_, from)) = from {
            self.remove_target(from);
            self.nodes[from].load -= 1;
            self.nodes[from].outgoing += 1;
            self.add_target(from);
        }
        self.remove_target(to);
        self.nodes[to].load += 1;
        self.nodes[to].incoming += 1;
        self.add_target(to);
        let planned_move = Move {
            shard: self.shards[shard].shard,
            from: from.map(|(replica, _)| replica),
            to: self.nodes[to].id,
        };
        (planned_move, reason)
    }
}
