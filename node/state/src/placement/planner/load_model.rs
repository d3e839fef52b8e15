//! A situation in the form in which moves are chosen: nodes and shards by index, and the loads that the nodes will have
//! when all moves under way have ended.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use roost_base::types::{NodeId, ReplicaId, ShardId};

use super::{Contact, Move, Situation, Standing};
use crate::placement::keeps_majority;
use crate::placement::ring::Ring;

pub(super) struct Survey {
    /// In the order of their ids.
    pub(super) nodes: Vec<NodeLoad>,
    /// In the order of their numbers.
    pub(super) shards: Vec<Copies>,
    pub(super) zones: Vec<Zone>,
    /// The zones with nodes that take copies.
    taking_zones: Vec<usize>,
    /// The zones with open nodes: the least load of these, and the zone.
    pub(super) open_zones: BTreeSet<(usize, usize)>,
    pub(super) copies_wanted: usize,
    pub(super) moves_per_node: usize,
    /// Built only when it must decide between equals: with 1,000 nodes that takes longer than all the rest.
    ring: OnceCell<Ring>,
}

/// Stands for a copy in the same outer zone. More than any number of copies in the same zone.
const IN_OUTER_ZONE: usize = 1 << 10;

/// A node, and how many replicas it has and gets.
pub(super) struct NodeLoad {
    pub(super) id: NodeId,
    pub(super) zone: usize,
    pub(super) standing: Standing,
    pub(super) takes: bool,
    pub(super) contact: Contact,
    /// Number of replicas.
    pub(super) load: usize,
    /// Number of moves to the node, and away from it.
    pub(super) incoming: usize,
    pub(super) outgoing: usize,
}

/// A shard, and the replicas that it has now.
pub(super) struct Copies {
    pub(super) shard: ShardId,
    pub(super) copies: Vec<(ReplicaId, usize)>,
    pub(super) is_moving: bool,
    /// Whether most of the voters are not lost. Otherwise Raft can neither add nor remove a replica.
    pub(super) has_majority: bool,
    /// Whether most of the voters answer now. Otherwise the shard's moves wait.
    pub(super) answers: bool,
}

#[derive(Default)]
pub(super) struct Zone {
    /// The number of the larger zone in which it lies: that of the first zone there. A zone that lies in no other has its own.
    outer: usize,
    /// Number of nodes that take copies, including those to which no further move may start now.
    pub(super) takers: usize,
    /// Load and index of the nodes to which a move may start now.
    pub(super) open: BTreeSet<(usize, usize)>,
}

/// Replicas that cannot move away from their node.
#[derive(Default)]
pub(super) struct Stuck {
    /// Their shards have lost their majority.
    pub(super) without_majority: usize,
    /// Every node that takes copies has one already.
    pub(super) without_target: usize,
    /// The most copies of a shard without a target.
    pub(super) copies: usize,
}

impl Survey {
    pub(super) fn new(situation: &Situation<'_>) -> Self {
        let mut survey = Self {
            nodes: Vec::with_capacity(situation.nodes.len()),
            shards: Vec::with_capacity(situation.shards.len()),
            zones: Vec::new(),
            taking_zones: Vec::new(),
            open_zones: BTreeSet::new(),
            copies_wanted: situation.copies,
            moves_per_node: situation.moves_per_node,
            ring: OnceCell::new(),
        };
        survey.add_nodes(situation);
        survey.add_shards(situation);
        survey.add_moves(situation.under_way);
        for at in 0..survey.nodes.len() {
            survey.open(at);
        }
        let taking = survey.zones.iter().enumerate();
        let taking = taking.filter(|(_, zone)| zone.takers > 0);
        survey.taking_zones = taking.map(|(at, _)| at).collect();
        survey
    }

    fn add_nodes(&mut self, situation: &Situation<'_>) {
        let mut nodes: Vec<_> = situation.nodes.iter().collect();
        nodes.sort_unstable_by_key(|node| node.id);
        let (mut names, mut outer_names) = (BTreeMap::new(), BTreeMap::new());
        for node in nodes {
            let new = self.zones.len();
            let zone = match node.zone.as_str() {
                "" => new,
                name => *names.entry(name).or_insert(new),
            };
            if zone == new {
                let outer = match node.zone.split('/').next().unwrap_or_default() {
                    "" => new,
                    name => *outer_names.entry(name).or_insert(new),
                };
                self.zones.push(Zone {
                    outer,
                    ..Zone::default()
                });
            }
            self.zones[zone].takers += usize::from(node.may_take());
            self.nodes.push(NodeLoad {
                id: node.id,
                zone,
                standing: node.standing,
                takes: node.may_take(),
                contact: node.contact,
                load: 0,
                incoming: 0,
                outgoing: 0,
            });
        }
    }

    fn add_shards(&mut self, situation: &Situation<'_>) {
        for shard in situation.shards {
            let known = |&(replica, node)| Some((replica, self.index(node)?));
            let copies: Vec<_> = shard.copies.iter().filter_map(known).collect();
            for (_, node) in &copies {
                self.nodes[*node].load += 1;
            }
            let is_lost = |copy: &(_, usize)| self.is_lost(copy.1);
            let is_silent = |copy: &(_, usize)| self.nodes[copy.1].contact != Contact::Answers;
            let has_majority = keeps_majority(&copies, is_lost);
            let responses = keeps_majority(&copies, |copy| is_lost(copy) || is_silent(copy));
            self.shards.push(Copies {
                shard: shard.shard,
                has_majority,
                answers: responses,
                copies,
                is_moving: false,
            });
        }
        self.shards.sort_unstable_by_key(|shard| shard.shard);
    }

    fn add_moves(&mut self, under_way: &[Move]) {
        for planned in under_way {
            let to = self.index(planned.to);
            let shard = self
                .shards
                .binary_search_by_key(&planned.shard, |s| s.shard);
            let Ok(shard) = shard else { continue };
            let shard = &mut self.shards[shard];
            shard.is_moving = true;
            let counts = usize::from(shard.answers);
            if let Some(to) = to {
                self.nodes[to].load += 1;
                self.nodes[to].incoming += counts;
            }
            let mut copies = shard.copies.iter();
            if let Some((_, from)) = copies.find(|copy| Some(copy.0) == planned.from) {
                self.nodes[*from].load -= 1;
                self.nodes[*from].outgoing += counts;
            }
        }
    }

    pub(super) fn is_lost(&self, node: usize) -> bool {
        self.nodes[node].standing == Standing::Lost
    }

    pub(super) fn index(&self, node: NodeId) -> Option<usize> {
        let found = self.nodes.binary_search_by_key(&node, |node| node.id);
        found.ok()
    }

    /// The nodes of a shard's copies, without the copy that moves.
    pub(super) fn staying(&self, shard: usize, moves: Option<usize>) -> Vec<usize> {
        let copies = self.shards[shard].copies.iter().enumerate();
        let staying = copies.filter(|(copy, _)| Some(*copy) != moves);
        staying.map(|(_, (_, node))| *node).collect()
    }

    /// How crowded a zone is by these nodes. Each node in the same outer zone counts more than all in the zone itself.
    pub(super) fn in_zone(&self, nodes: &[usize], zone: usize) -> usize {
        let outer = |zone: usize| self.zones[zone].outer;
        let here = nodes.iter().map(|node| self.nodes[*node].zone);
        let here = here.filter(|other| outer(*other) == outer(zone));
        here.map(|other| IN_OUTER_ZONE + usize::from(other == zone))
            .sum()
    }

    /// How crowded the emptiest zone is that has another node which takes copies. `None` if no zone has one.
    pub(super) fn fewest_in_zone(&self, staying: &[usize]) -> Option<usize> {
        let has_another = |zone: usize| {
            let here = staying.iter().map(|node| &self.nodes[*node]);
            let takers = here.filter(|node| node.takes && node.zone == zone).count();
            self.zones[zone].takers > takers
        };
        let mut fewest = None;
        for &zone in &self.taking_zones {
            let here = self.in_zone(staying, zone);
            // The copies are in few zones, so the search soon ends here.
            if here == 0 {
                return Some(0);
            }
            if has_another(zone) && fewest.is_none_or(|fewest| here < fewest) {
                fewest = Some(here);
            }
        }
        fewest
    }

    pub(super) fn ring(&self) -> &Ring {
        self.ring.get_or_init(|| {
            let takers = self.nodes.iter().filter(|node| node.takes);
            Ring::new(&takers.map(|node| node.id).collect::<Vec<_>>())
        })
    }

    /// Lets moves to a node start, if it can take one more.
    pub(super) fn open(&mut self, at: usize) {
        let node = &self.nodes[at];
        if node.takes && node.incoming < self.moves_per_node {
            let entry = (node.load, at);
            self.change_open(node.zone, |open| open.insert(entry));
        }
    }

    /// Must be called before the load of a node changes.
    pub(super) fn close(&mut self, at: usize) {
        let node = &self.nodes[at];
        let entry = (node.load, at);
        self.change_open(node.zone, |open| open.remove(&entry));
    }

    fn change_open(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut BTreeSet<(usize, usize)>) -> bool,
    ) {
        let open = &mut self.zones[at].open;
        if let Some((least, _)) = open.first() {
            self.open_zones.remove(&(*least, at));
        }
        change(open);
        if let Some((least, _)) = open.first() {
            self.open_zones.insert((*least, at));
        }
    }

    /// Whether a move under way can end.
    pub(super) fn can_end(&self, planned: &Move) -> bool {
        let stays = |to: &NodeLoad| {
            to.contact != Contact::Away
                && matches!(to.standing, Standing::Serving | Standing::Drained)
        };
        let to = self.index(planned.to);
        let shard = self
            .shards
            .binary_search_by_key(&planned.shard, |s| s.shard);
        to.is_some_and(|to| stays(&self.nodes[to]))
            && shard.is_ok_and(|shard| self.shards[shard].has_majority)
    }

    /// The replicas of a node that cannot move away.
    pub(super) fn stuck(&self, node: NodeId) -> Stuck {
        let mut stuck = Stuck::default();
        let node = self.index(node);
        for (shard, copies) in self.shards.iter().enumerate() {
            let mut nodes = copies.copies.iter().map(|copy| Some(copy.1));
            let Some(copy) = nodes.position(|holder| holder == node) else {
                continue;
            };
            if !copies.has_majority {
                stuck.without_majority += 1;
            } else if self
                .fewest_in_zone(&self.staying(shard, Some(copy)))
                .is_none()
            {
                stuck.without_target += 1;
                stuck.copies = stuck.copies.max(copies.copies.len());
            }
        }
        stuck
    }
}
