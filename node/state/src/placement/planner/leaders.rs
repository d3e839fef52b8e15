//! Balances preferred leaders across the nodes that are eligible to lead.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use roost_base::ids::{NodeId, ReplicaId, ShardId};

use super::PlannerInput;
use crate::placement::voters;

/// Returns the preferred leader changes to make now; each returned replica moves to the front of
/// its shard's replica list. Ineligible preferred leaders are replaced immediately. If all
/// preferred leaders are eligible, each node gives up leadership of at most one shard per call,
/// until the leader counts of eligible nodes differ by at most one.
#[must_use]
pub fn next_leaders(input: &PlannerInput<'_>) -> Vec<(ShardId, ReplicaId)> {
    let mut balancer = LeaderBalancer::new(input);
    let changes = balancer.replace_ineligible();
    if changes.is_empty() {
        return balancer.rebalance();
    }
    changes
}

struct LeaderBalancer {
    shards: Vec<ShardLeadership>,
    nodes: Vec<LeaderLoad>,
}

struct ShardLeadership {
    shard: ShardId,
    /// The preferred leader's node, if it is eligible.
    leader: Option<usize>,
    /// The other replicas that could lead, with their nodes.
    candidates: Vec<(ReplicaId, usize)>,
}

/// A node that is eligible to lead.
#[derive(Clone, Default)]
struct LeaderLoad {
    /// Number of shards whose preferred leader is on this node.
    leader_count: usize,
    /// The subset of those shards whose preferred leader has not changed in this call.
    transferable_shards: Vec<usize>,
}

/// The edge by which the search reached a node: the shard whose leadership would move there, its
/// replica on that node, and the node that currently leads it.
type Hop = (usize, ReplicaId, usize);

impl LeaderBalancer {
    fn new(input: &PlannerInput<'_>) -> Self {
        let mut eligible_nodes: Vec<NodeId> = Vec::with_capacity(input.nodes.len());
        eligible_nodes.extend(
            input
                .nodes
                .iter()
                .filter(|n| n.is_eligible_leader())
                .map(|n| n.id),
        );
        eligible_nodes.sort_unstable();
        let index = |node: NodeId| eligible_nodes.binary_search(&node).ok();
        let leaving_replicas: BTreeSet<ReplicaId> =
            input.active_moves.iter().filter_map(|m| m.from).collect();
        let shards = input.shards.iter().map(|shard| {
            let candidates = voters(&shard.replicas)
                .iter()
                .skip(1)
                .filter(|(replica, _)| !leaving_replicas.contains(replica));
            ShardLeadership {
                shard: shard.shard,
                leader: shard.replicas.first().and_then(|(_, node)| index(*node)),
                candidates: candidates
                    .filter_map(|&(replica, node)| Some((replica, index(node)?)))
                    .collect(),
            }
        });
        let mut shards: Vec<ShardLeadership> = shards.collect();
        shards.sort_unstable_by_key(|shard| shard.shard);
        let mut nodes = vec![LeaderLoad::default(); eligible_nodes.len()];
        for (position, shard) in shards.iter().enumerate() {
            if let Some(leader) = shard.leader {
                nodes[leader].leader_count += 1;
                nodes[leader].transferable_shards.push(position);
            }
        }
        Self { shards, nodes }
    }

    fn replace_ineligible(&mut self) -> Vec<(ShardId, ReplicaId)> {
        let nodes = &mut self.nodes;
        let leaderless_shards = self.shards.iter().filter(|shard| shard.leader.is_none());
        let changes = leaderless_shards.filter_map(|shard| {
            let candidates = shard.candidates.iter();
            let &(replica, node) = candidates.min_by_key(|(_, node)| nodes[*node].leader_count)?;
            nodes[node].leader_count += 1;
            Some((shard.shard, replica))
        });
        changes.collect()
    }

    /// Transfers leadership along paths of several shards, because an overloaded node may not have
    /// any shard in common with an underloaded node. Each path reduces the sum of the squared
    /// leader counts, so this converges in a finite number of calls.
    fn rebalance(&mut self) -> Vec<(ShardId, ReplicaId)> {
        let mut changes = Vec::new();
        let mut sources: Vec<usize> = (0..self.nodes.len()).collect();
        sources.sort_by_key(|&node| Reverse(self.nodes[node].leader_count));
        // Nodes visited by a failed search can be skipped by later searches, which start from nodes
        // with an equal or lower leader count.
        let mut visited = vec![None; self.nodes.len()];
        for from in sources {
            if visited[from].is_some() {
                continue;
            }
            let Some(mut to) = self.find_target(from, &mut visited) else {
                continue;
            };
            self.nodes[from].leader_count -= 1;
            self.nodes[to].leader_count += 1;
            while to != from {
                let Some((shard, replica, previous)) = visited[to] else {
                    break;
                };
                changes.push((self.shards[shard].shard, replica));
                self.nodes[previous]
                    .transferable_shards
                    .retain(|other| *other != shard);
                to = previous;
            }
            visited.fill(None);
        }
        changes
    }

    /// Finds the nearest node that leads at least two fewer shards than `from`.
    fn find_target(&self, from: usize, visited: &mut [Option<Hop>]) -> Option<usize> {
        let min_count = self.nodes.iter().map(|node| node.leader_count).min()?;
        if self.nodes[from].leader_count < min_count + 2 {
            return None;
        }
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            for &shard in &self.nodes[node].transferable_shards {
                for &(replica, next) in &self.shards[shard].candidates {
                    if next == from || visited[next].is_some() {
                        continue;
                    }
                    visited[next] = Some((shard, replica, node));
                    if self.nodes[next].leader_count + 2 <= self.nodes[from].leader_count {
                        return Some(next);
                    }
                    queue.push_back(next);
                }
            }
        }
        None
    }
}
