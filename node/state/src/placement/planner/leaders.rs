//! Spreads the preferred leaders evenly over the nodes that are fit to lead.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use roost_base::types::{NodeId, ReplicaId, ShardId};

use super::Situation;
use crate::placement::voters;

/// The changes of preferred leaders that should happen now: each named replica becomes the first of its shard. A shard
/// whose preferred leader is not fit gets another one at once. If there is no such shard, each node gives away at most
/// one leadership, until the numbers of the fit nodes differ by at most one.
#[must_use]
pub fn next_leaders(situation: &Situation<'_>) -> Vec<(ShardId, ReplicaId)> {
    let mut leaders = Leaders::new(situation);
    let replaced = leaders.replace_unfit();
    if replaced.is_empty() {
        return leaders.even_out();
    }
    replaced
}

struct Leaders {
    shards: Vec<Led>,
    nodes: Vec<Leader>,
}

struct Led {
    shard: ShardId,
    /// The node of the preferred leader, if it is fit.
    leader: Option<usize>,
    /// The other replicas that could lead, and their nodes.
    others: Vec<(ReplicaId, usize)>,
}

/// A node that is fit to lead.
#[derive(Clone, Default)]
struct Leader {
    /// The number of shards that prefer it.
    leads: usize,
    /// Those of them whose preferred leader has not changed in this call.
    gives: Vec<usize>,
}

/// The way by which a search came to a node: the shard whose leadership would move there, its replica there, and the
/// node that has the leadership.
type Step = (usize, ReplicaId, usize);

impl Leaders {
    fn new(situation: &Situation<'_>) -> Self {
        let mut fit: Vec<NodeId> = Vec::with_capacity(situation.nodes.len());
        fit.extend(
            situation
                .nodes
                .iter()
                .filter(|n| n.may_lead())
                .map(|n| n.id),
        );
        fit.sort_unstable();
        let index = |node: NodeId| fit.binary_search(&node).ok();
        let leaving: BTreeSet<ReplicaId> =
            situation.under_way.iter().filter_map(|m| m.from).collect();
        let shards = situation.shards.iter().map(|shard| {
            let others = voters(&shard.copies)
                .iter()
                .skip(1)
                .filter(|(replica, _)| !leaving.contains(replica));
            Led {
                shard: shard.shard,
                leader: shard.copies.first().and_then(|(_, node)| index(*node)),
                others: others
                    .filter_map(|&(replica, node)| Some((replica, index(node)?)))
                    .collect(),
            }
        });
        let mut shards: Vec<Led> = shards.collect();
        shards.sort_unstable_by_key(|shard| shard.shard);
        let mut nodes = vec![Leader::default(); fit.len()];
        for (at, shard) in shards.iter().enumerate() {
            if let Some(leader) = shard.leader {
                nodes[leader].leads += 1;
                nodes[leader].gives.push(at);
            }
        }
        Self { shards, nodes }
    }

    fn replace_unfit(&mut self) -> Vec<(ShardId, ReplicaId)> {
        let nodes = &mut self.nodes;
        let unfit = self.shards.iter().filter(|shard| shard.leader.is_none());
        let replaced = unfit.filter_map(|shard| {
            let others = shard.others.iter();
            let &(replica, node) = others.min_by_key(|(_, node)| nodes[*node].leads)?;
            nodes[node].leads += 1;
            Some((shard.shard, replica))
        });
        replaced.collect()
    }

    /// Moves leaderships along chains of shards, because a node may share no shard with the one that leads too few.
    /// Each chain reduces the sum of the squares of the numbers, so this ends after a limited number of calls.
    fn even_out(&mut self) -> Vec<(ShardId, ReplicaId)> {
        let mut changes = Vec::new();
        let mut givers: Vec<usize> = (0..self.nodes.len()).collect();
        givers.sort_by_key(|&node| Reverse(self.nodes[node].leads));
        // What an unsuccessful search has reached is of no use to a later one, which begins at a node that leads no
        // more.
        let mut reached = vec![None; self.nodes.len()];
        for from in givers {
            if reached[from].is_some() {
                continue;
            }
            let Some(mut to) = self.search(from, &mut reached) else {
                continue;
            };
            self.nodes[from].leads -= 1;
            self.nodes[to].leads += 1;
            while to != from {
                let Some((shard, replica, before)) = reached[to] else {
                    break;
                };
                changes.push((self.shards[shard].shard, replica));
                self.nodes[before].gives.retain(|given| *given != shard);
                to = before;
            }
            reached.fill(None);
        }
        changes
    }

    /// The nearest node that leads at least two shards fewer.
    fn search(&self, from: usize, reached: &mut [Option<Step>]) -> Option<usize> {
        let least = self.nodes.iter().map(|node| node.leads).min()?;
        if self.nodes[from].leads < least + 2 {
            return None;
        }
        let mut waiting = VecDeque::from([from]);
        while let Some(node) = waiting.pop_front() {
            for &shard in &self.nodes[node].gives {
                for &(replica, next) in &self.shards[shard].others {
                    if next == from || reached[next].is_some() {
                        continue;
                    }
                    reached[next] = Some((shard, replica, node));
                    if self.nodes[next].leads + 2 <= self.nodes[from].leads {
                        return Some(next);
                    }
                    waiting.push_back(next);
                }
            }
        }
        None
    }
}
