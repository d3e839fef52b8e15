//! Which shards need a move, and the choice of its target.

use std::cmp::Reverse;

use roost_base::types::ReplicaId;

use super::load_model::{Copies, NodeLoad, Survey};
use super::{Move, Reason, Standing};

/// A move that a shard needs. The order is that of urgency.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Need {
    reason: Reason,
    /// Copies that are not lost. A shard with fewer comes first.
    alive: usize,
    shard: usize,
    /// Which of the shard's copies is replaced.
    copy: Option<usize>,
}

impl Survey {
    /// What shards need, the most urgent first. A need stays until its move has ended.
    pub(super) fn needs(&self) -> Vec<Need> {
        let needs = (0..self.shards.len()).filter_map(|shard| self.need(shard));
        let mut needs: Vec<Need> = needs.collect();
        needs.sort_unstable();
        needs
    }

    /// The most urgent need of a shard, if any node can meet it.
    fn need(&self, shard: usize) -> Option<Need> {
        let Copies {
            copies,
            has_majority,
            ..
        } = &self.shards[shard];
        if !has_majority {
            return None;
        }
        let on = |state| {
            let mut copies = copies.iter();
            copies.position(|copy| self.nodes[copy.1].standing == state)
        };
        let need = |reason, copy| Need {
            reason,
            alive: copies.iter().filter(|copy| !self.is_lost(copy.1)).count(),
            shard,
            copy,
        };
        let need = if let Some(copy) = on(Standing::Lost) {
            need(Reason::Lost, Some(copy))
        } else if copies.len() < self.copies_wanted && self.has_spare_node(copies) {
            need(Reason::Copies, None)
        } else if let Some(copy) = on(Standing::Leaving) {
            need(Reason::Leaving, Some(copy))
        } else {
            need(Reason::Zones, Some(self.crowded(shard)?))
        };
        self.fewest_in_zone(&self.staying(shard, need.copy))?;
        Some(need)
    }

    /// Whether a shard can get one more copy, and there are still nodes for the copies that must leave theirs.
    /// Otherwise a cluster with few nodes could never replace one.
    fn has_spare_node(&self, copies: &[(ReplicaId, usize)]) -> bool {
        let count = |such: fn(&NodeLoad) -> bool| {
            let nodes = copies.iter().map(|copy| &self.nodes[copy.1]);
            nodes.filter(|node| such(node)).count()
        };
        let takers: usize = self.zones.iter().map(|zone| zone.takers).sum();
        takers > count(|node| node.takes) + count(|node| node.standing == Standing::Leaving)
    }

    /// The copy of a shard that should move to another zone.
    fn crowded(&self, shard: usize) -> Option<usize> {
        let copies = &self.shards[shard].copies;
        (0..copies.len()).find(|&copy| {
            let node = &self.nodes[copies[copy].1];
            let staying = self.staying(shard, Some(copy));
            let here = self.in_zone(&staying, node.zone);
            let fewest = || self.fewest_in_zone(&staying);
            here > 0
                && node.standing == Standing::Serving
                && fewest().is_some_and(|fewest| fewest < here)
        })
    }

    /// Starts the move that a shard needs, unless other moves of the shard or of the nodes must end first.
    pub(super) fn start(&mut self, need: Need) -> Option<(Move, Reason)> {
        let from = need.copy.map(|copy| self.shards[need.shard].copies[copy].1);
        if need.reason != Reason::Lost && from.is_some_and(|from| !self.may_give(from)) {
            return None;
        }
        let to = self.target(need.shard, need.copy, usize::MAX)?;
        Some(self.record(need.reason, need.shard, need.copy, to))
    }

    /// Starts moves from the most loaded nodes to the least loaded ones, one from each node.
    pub(super) fn even_out(&mut self) -> Vec<(Move, Reason)> {
        let mut held = vec![Vec::new(); self.nodes.len()];
        for (shard, copies) in self.shards.iter().enumerate() {
            for (copy, (_, node)) in copies.copies.iter().enumerate() {
                held[*node].push((shard, copy));
            }
        }
        // A preferred leader moves last, because it would have to hand over the leadership.
        for held in &mut held {
            held.sort_by_key(|(_, copy)| *copy == 0);
        }
        let mut sources: Vec<usize> = (0..self.nodes.len()).collect();
        sources.retain(|&node| self.nodes[node].standing == Standing::Serving);
        sources.sort_by_key(|&node| Reverse(self.nodes[node].load));
        let relieved = sources.into_iter().filter_map(|source| {
            let (least, _) = self.open_zones.first()?;
            let can_give = self.nodes[source].load >= least + 2 && self.may_give(source);
            let mut held = held[source].iter().filter(|_| can_give);
            held.find_map(|&(shard, copy)| self.relieve(source, shard, copy))
        });
        relieved.collect()
    }

    /// Moves a copy to a node with at least two replicas fewer, if there is one and the zones stay as even as they are.
    fn relieve(&mut self, source: usize, shard: usize, copy: usize) -> Option<(Move, Reason)> {
        let load_max = self.nodes[source].load.checked_sub(2)?;
        let to = self.target(shard, Some(copy), load_max)?;
        // The source may be in a zone where no node takes copies now. Then every other zone may have more copies.
        let staying = self.staying(shard, Some(copy));
        let in_zone_of = |node: usize| self.in_zone(&staying, self.nodes[node].zone);
        let is_even = in_zone_of(to) <= in_zone_of(source);
        is_even.then(|| self.record(Reason::Balance, shard, Some(copy), to))
    }

    fn may_give(&self, node: usize) -> bool {
        self.nodes[node].outgoing < self.moves_per_node
    }

    /// The node that should get a copy of a shard: one of the least loaded in the zones with the fewest copies. `None`
    /// if the shard cannot move now, or no such node has at most `load_max` replicas.
    fn target(&self, shard: usize, moves: Option<usize>, load_max: usize) -> Option<usize> {
        let staying = self.staying(shard, moves);
        let Copies {
            shard,
            copies,
            is_moving,
            answers: responses,
            ..
        } = &self.shards[shard];
        if *is_moving || !responses {
            return None;
        }
        let fewest = self.fewest_in_zone(&staying)?;
        let is_new = |node: usize| copies.iter().all(|copy| copy.1 != node);
        let mut best: Vec<(usize, usize)> = Vec::new();
        for &(least, zone) in &self.open_zones {
            // Ends when no later zone has a better node, or when there are two equals: then the ring decides.
            let known = |at: usize| best.get(at).map_or(usize::MAX, |(load, _)| *load);
            if least > known(0).min(load_max) || least == known(1) {
                break;
            }
            if self.in_zone(&staying, zone) == fewest {
                let open = self.zones[zone].open.iter().copied();
                best.extend(open.filter(|(_, node)| is_new(*node)).take(2));
                best.sort_unstable();
            }
        }
        let &(load, node) = best.first().filter(|(load, _)| *load <= load_max)?;
        if best.get(1).is_none_or(|other| other.0 > load) {
            return Some(node);
        }
        let mut preference = self
            .ring()
            .preference(*shard)
            .filter_map(|id| self.index(id));
        preference.find(|&node| {
            let zone = self.nodes[node].zone;
            self.zones[zone].open.contains(&(load, node))
                && self.in_zone(&staying, zone) == fewest
                && is_new(node)
        })
    }

    /// Counts a new move among those under way.
    fn record(
        &mut self,
        reason: Reason,
        shard: usize,
        copy: Option<usize>,
        to: usize,
    ) -> (Move, Reason) {
        self.shards[shard].is_moving = true;
        let from = copy.map(|copy| self.shards[shard].copies[copy]);
        if let Some((_, from)) = from {
            self.close(from);
            self.nodes[from].load -= 1;
            self.nodes[from].outgoing += 1;
            self.open(from);
        }
        self.close(to);
        self.nodes[to].load += 1;
        self.nodes[to].incoming += 1;
        self.open(to);
        let planned = Move {
            shard: self.shards[shard].shard,
            from: from.map(|(replica, _)| replica),
            to: self.nodes[to].id,
        };
        (planned, reason)
    }
}
