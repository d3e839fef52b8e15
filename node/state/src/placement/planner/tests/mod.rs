#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

mod simulation;

fn id(number: u32) -> NodeId {
    NodeId::from_random(u128::from(number).to_be_bytes())
}

fn node(number: u32, zone: &str) -> Node {
    Node::new(id(number), zone.to_owned())
}

/// A cluster whose moves take time.
#[derive(Clone, Debug, Default)]
struct World {
    nodes: Vec<Node>,
    shards: Vec<Shard>,
    under_way: Vec<Move>,
    copies: usize,
    moves_per_node: usize,
    last_replica: u64,
}

/// What each move must reduce; earlier numbers count more. So moves end if the nodes stay as they are.
#[derive(Debug, PartialEq, PartialOrd)]
struct Disorder {
    /// Copies that are missing, lost or on a leaving node.
    wrong: usize,
    /// The sum over all shards and outer zones of the squares of the numbers of copies.
    outer_crowding: usize,
    /// The same for the zones themselves.
    crowding: usize,
    /// The sum of the squares of the nodes' numbers of replicas.
    imbalance: usize,
}

impl World {
    /// A cluster as it is founded.
    fn found(nodes: Vec<Node>, shards: u32, copies: usize) -> Self {
        let placed = place(&nodes, shards, copies as u32);
        let shards = placed.iter().map(|shard| Shard {
            shard: ShardId(shard.shard),
            copies: shard
                .replicas
                .iter()
                .map(|r| (ReplicaId(r.replica), NodeId::parse(&r.node).unwrap()))
                .collect(),
        });
        let shards: Vec<Shard> = shards.collect();
        let replicas = shards.iter().map(|shard| shard.copies.len() as u64);
        Self {
            last_replica: replicas.sum(),
            nodes,
            shards,
            under_way: Vec::new(),
            copies,
            moves_per_node: 2,
        }
    }

    fn situation(&self) -> Situation<'_> {
        Situation {
            nodes: &self.nodes,
            shards: &self.shards,
            under_way: &self.under_way,
            copies: self.copies,
            moves_per_node: self.moves_per_node,
        }
    }

    fn node(&self, id: NodeId) -> &Node {
        self.nodes.iter().find(|node| node.id == id).unwrap()
    }

    fn set(&mut self, node: u32, state: Standing) {
        let node = self.nodes.iter_mut().find(|n| n.id == id(node)).unwrap();
        node.standing = state;
    }

    fn finish(&mut self, at: usize) {
        let ended = self.under_way.swap_remove(at);
        self.last_replica += 1;
        let mut shards = self.shards.iter_mut();
        let shard = shards.find(|shard| shard.shard == ended.shard).unwrap();
        shard.finish(&ended, ReplicaId(self.last_replica));
    }

    /// Starts all that may start now. Returns whether there was anything.
    fn step(&mut self) -> bool {
        let withdrawn = next_withdrawals(&self.situation());
        self.under_way
            .retain(|planned| !withdrawn.contains(planned));
        let leaders = next_leaders(&self.situation());
        for (id, replica) in &leaders {
            let mut shards = self.shards.iter_mut();
            shards
                .find(|shard| shard.shard == *id)
                .unwrap()
                .prefer(*replica);
        }
        let moves = next_moves(&self.situation());
        for (planned, reason) in &moves {
            self.check(planned, *reason);
            let before = self.disorder();
            self.under_way.push(*planned);
            assert!(self.disorder() < before, "{planned:?} {reason:?} {self:?}");
        }
        !(withdrawn.is_empty() && leaders.is_empty() && moves.is_empty())
    }

    /// Lets every move end, until there is nothing more to do.
    fn play(&mut self) {
        while self.step() || !self.under_way.is_empty() {
            while !self.under_way.is_empty() {
                self.finish(0);
            }
        }
    }

    /// A node's outer zone and zone, where a node without a zone has its own.
    fn zone(&self, node: NodeId) -> (String, String) {
        let zone = match self.node(node).zone.as_str() {
            "" => node.to_string(),
            zone => zone.to_owned(),
        };
        let outer = zone.split('/').find(|part| !part.is_empty()).unwrap();
        (outer.to_owned(), zone)
    }

    /// How many of these nodes are in the outer zone of a node, and how many in its zone.
    fn beside<'a>(
        &self,
        nodes: impl Iterator<Item = &'a NodeId> + Clone,
        of: NodeId,
    ) -> (usize, usize) {
        let (outer, zone) = self.zone(of);
        let zones = nodes.map(|node| self.zone(*node));
        (
            zones.clone().filter(|other| other.0 == outer).count(),
            zones.filter(|other| other.1 == zone).count(),
        )
    }

    fn takers(&self) -> impl Iterator<Item = &Node> {
        let takes = |node: &&Node| node.standing == Standing::Serving && node.takes;
        self.nodes.iter().filter(takes)
    }

    /// The shards as they will be when all moves have ended.
    fn later(&self) -> Vec<Shard> {
        let mut world = self.clone();
        while !world.under_way.is_empty() {
            world.finish(0);
        }
        world.shards
    }

    fn disorder(&self) -> Disorder {
        let (mut wrong, mut outer_crowding, mut crowding) = (0, 0, 0);
        let mut loads = BTreeMap::new();
        for shard in self.later() {
            wrong += self.copies.saturating_sub(shard.copies.len());
            let nodes: Vec<NodeId> = shard.copies.iter().map(|copy| copy.1).collect();
            for node in &nodes {
                let state = self.node(*node).standing;
                wrong += usize::from(matches!(state, Standing::Lost | Standing::Leaving));
                // Summed over the copies, this is the sum of the squares.
                let (in_outer, in_zone) = self.beside(nodes.iter(), *node);
                outer_crowding += in_outer;
                crowding += in_zone;
                *loads.entry(*node).or_insert(0) += 1;
            }
        }
        Disorder {
            wrong,
            outer_crowding,
            crowding,
            imbalance: loads.values().map(|load| load * load).sum(),
        }
    }

    /// Checks the rules for a move that is about to start.
    fn check(&self, planned: &Move, reason: Reason) {
        let what = || format!("{planned:?} {reason:?} {self:?}");
        let of_shard = |other: &Move| other.shard == planned.shard;
        assert!(!self.under_way.iter().any(of_shard), "{}", what());
        let shard = self
            .shards
            .iter()
            .find(|s| s.shard == planned.shard)
            .unwrap();
        let has_copy = |node: NodeId| shard.copies.iter().any(|copy| copy.1 == node);
        assert!(!has_copy(planned.to), "{}", what());
        assert!(
            self.takers().any(|node| node.id == planned.to),
            "{}",
            what()
        );

        let others = shard
            .copies
            .iter()
            .filter(|copy| Some(copy.0) != planned.from);
        let others: Vec<NodeId> = others.map(|copy| copy.1).collect();
        let here = self.beside(others.iter(), planned.to);
        let zones: BTreeSet<String> = self.takers().map(|node| self.zone(node.id).0).collect();
        assert!(here.0 == 0 || zones.len() < self.copies, "{}", what());
        for node in self.takers().filter(|node| !has_copy(node.id)) {
            assert!(here <= self.beside(others.iter(), node.id), "{}", what());
        }

        let under_way = || {
            self.under_way
                .iter()
                .filter(|other| self.answers(other.shard))
        };
        let incoming = under_way().filter(|other| other.to == planned.to);
        assert!(incoming.count() < self.moves_per_node, "{}", what());
        let source = |of: &Move| {
            let mut copies = self.shards.iter().flat_map(|shard| &shard.copies);
            copies
                .find(|copy| Some(copy.0) == of.from)
                .map(|copy| copy.1)
        };
        let from = source(planned);
        let state = from.map(|from| self.node(from).standing);
        let expected = match reason {
            Reason::Lost => Some(Standing::Lost),
            Reason::Copies => None,
            Reason::Leaving => Some(Standing::Leaving),
            Reason::Zones | Reason::Balance => Some(Standing::Serving),
        };
        assert_eq!(state, expected, "{}", what());
        if from.is_some() && reason != Reason::Lost {
            let outgoing = under_way().filter(|other| source(other) == from);
            assert!(outgoing.count() < self.moves_per_node, "{}", what());
        }
    }

    /// Checks a cluster in which nothing is left to do.
    fn check_settled(&self) {
        let mut loads: BTreeMap<NodeId, usize> = self.nodes.iter().map(|n| (n.id, 0)).collect();
        for (_, node) in self.shards.iter().flat_map(|shard| &shard.copies) {
            *loads.get_mut(node).unwrap() += 1;
        }
        let nodes_of = |shard: &Shard| -> BTreeSet<NodeId> {
            shard.copies.iter().map(|copy| copy.1).collect()
        };
        for shard in self.shards.iter().filter(|shard| self.has_majority(shard)) {
            let nodes = nodes_of(shard);
            assert_eq!(
                nodes.len(),
                shard.copies.len(),
                "two copies on a node: {self:?}"
            );
            let gone = |node: &NodeId| {
                matches!(
                    self.node(*node).standing,
                    Standing::Lost | Standing::Leaving
                )
            };
            let is_whole = nodes.len() >= self.copies && !nodes.iter().any(gone);
            let has_room = self.takers().any(|node| !nodes.contains(&node.id));
            assert!(is_whole || !has_room, "{shard:?} {self:?}");
            // A single move would even out the load, and would not crowd a zone.
            for from in nodes
                .iter()
                .filter(|node| self.node(**node).standing == Standing::Serving)
            {
                let others = nodes.iter().filter(|other| *other != from);
                for to in self.takers().filter(|to| !nodes.contains(&to.id)) {
                    let crowds =
                        self.beside(others.clone(), to.id) > self.beside(others.clone(), *from);
                    assert!(
                        crowds || loads[from] < loads[&to.id] + 2,
                        "{from} {to:?} {self:?}"
                    );
                }
            }
        }
        let leaving = self
            .nodes
            .iter()
            .filter(|node| node.standing == Standing::Leaving);
        for node in leaving {
            let is_free = obstacle(&self.situation(), node.id).is_none();
            assert_eq!(is_free, self.is_empty(node.id), "{self:?}");
        }
    }

    fn is_empty(&self, node: NodeId) -> bool {
        let mut copies = self.shards.iter().flat_map(|shard| &shard.copies);
        copies.all(|copy| copy.1 != node)
    }

    /// Checks the preferred leaders of a cluster in which nothing is left to do.
    fn check_leaders(&self) {
        let fit = self
            .nodes
            .iter()
            .filter(|n| n.standing == Standing::Serving && n.leads);
        let mut leads: BTreeMap<NodeId, usize> = fit.map(|node| (node.id, 0)).collect();
        for shard in &self.shards {
            if let Some(leads) = leads.get_mut(&shard.copies[0].1) {
                *leads += 1;
            }
        }
        for shard in self.shards.iter().filter(|shard| shard.copies.len() > 2) {
            let first = leads.get(&shard.copies[0].1);
            for (_, node) in &shard.copies[1..] {
                let Some(other) = leads.get(node) else {
                    continue;
                };
                assert!(
                    first.is_some_and(|first| *first < other + 2),
                    "{shard:?} {self:?}"
                );
            }
        }
        let all_hold_all = self.shards.iter().all(|shard| {
            let fit = shard
                .copies
                .iter()
                .filter(|copy| leads.contains_key(&copy.1));
            fit.count() == leads.len() && shard.copies.len() > 2
        });
        if all_hold_all && !leads.is_empty() {
            let (least, most) = (leads.values().min(), leads.values().max());
            assert!(most.unwrap() - least.unwrap() <= 1, "{self:?}");
        }
    }

    fn has_majority(&self, shard: &Shard) -> bool {
        self.most_voters(shard, |node| node.standing != Standing::Lost)
    }

    /// Whether a shard can change its copies now.
    fn answers(&self, shard: ShardId) -> bool {
        let mut shards = self.shards.iter();
        let shard = shards.find(|known| known.shard == shard).unwrap();
        self.most_voters(shard, |node| {
            node.standing != Standing::Lost && node.contact == Contact::Answers
        })
    }

    fn most_voters(&self, shard: &Shard, are: impl Fn(&Node) -> bool) -> bool {
        let voters = if shard.copies.len() == 2 {
            1
        } else {
            shard.copies.len()
        };
        let voters = &shard.copies[..voters];
        let others = voters.iter().filter(|copy| !are(self.node(copy.1)));
        others.count() * 2 < voters.len()
    }
}

#[derive(Clone, Debug)]
enum Event {
    Joins {
        zone: u8,
    },
    Changes {
        node: usize,
        standing: Standing,
    },
    Takes {
        node: usize,
        takes: bool,
        contact: Contact,
    },
    Leads {
        node: usize,
        leads: bool,
    },
    Ends {
        at: usize,
    },
    Step,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let node_state = prop_oneof![
        3 => Just(Standing::Serving),
        1 => Just(Standing::Drained),
        2 => Just(Standing::Leaving),
        1 => Just(Standing::Lost),
    ];
    let event = prop_oneof![
        2 => (0_u8..9).prop_map(|zone| Event::Joins { zone }),
        2 => (any::<usize>(), node_state).prop_map(|(node, node_state)| Event::Changes { node, standing: node_state }),
        1 => (any::<usize>(), 0..4_usize).prop_map(|(node, state)| Event::Takes {
            node,
            takes: state == 0,
            contact: [Contact::Answers, Contact::Answers, Contact::Silent, Contact::Away][state],
        }),
        1 => any::<(usize, bool)>().prop_map(|(node, leads)| Event::Leads { node, leads }),
        6 => any::<usize>().prop_map(|at| Event::Ends { at }),
        4 => Just(Event::Step),
    ];
    prop::collection::vec(event, 0..60)
}

/// Zone 0 is no zone.
fn zone(number: u8) -> &'static str {
    ["", "a", "b", "c", "d", "a/1", "a/2", "b/1", "/1"][usize::from(number)]
}

proptest! {
    /// Every shard has the right number of copies, loads and leaders are even, and replicas are numbered in order.
    #[test]
    fn a_new_cluster_is_even(count in 1_u32..12, bits in 0_u32..8, copies in 1_usize..6) {
        let nodes: Vec<Node> = (1..=count).map(|number| node(number, "")).collect();
        let placed = place(&nodes, 1 << bits, copies as u32);
        prop_assert_eq!(placed.len(), (1 << bits) + 1);
        let replicas = placed.iter().flat_map(|shard| &shard.replicas);
        prop_assert!(replicas.clone().map(|replica| replica.replica).eq(1..=replicas.clone().count() as u64));
        for shard in &placed {
            let nodes: BTreeSet<&String> = shard.replicas.iter().map(|r| &r.node).collect();
            prop_assert_eq!(nodes.len(), shard.replicas.len());
            prop_assert_eq!(nodes.len(), copies.min(count as usize));
        }
        let leaders = placed.iter().map(|shard| &shard.replicas[0].node);
        for of in [replicas.map(|r| &r.node).collect::<Vec<_>>(), leaders.collect()] {
            let loads = nodes.iter().map(|node| of.iter().filter(|id| ***id == node.id.to_string()).count());
            let (least, most) = (loads.clone().min(), loads.max());
            prop_assert!(most.unwrap() - least.unwrap() <= 1);
        }
    }

    /// The order in which nodes, shards and moves are listed makes no difference.
    #[test]
    fn every_node_decides_alike(
        order in Just((1..12).collect::<Vec<u32>>()).prop_shuffle(),
        lost in 1_u32..12,
    ) {
        let mut sorted = World::found((1..12).map(|n| node(n, zone((n % 5) as u8))).collect(), 32, 3);
        sorted.set(lost, Standing::Lost);
        sorted.nodes.push(node(12, ""));
        sorted.step();
        sorted.finish(0);
        let mut shuffled = sorted.clone();
        shuffled.nodes.sort_by_key(|node| order.iter().position(|number| id(*number) == node.id));
        shuffled.shards.sort_by_key(|shard| order.get(shard.shard.0 as usize));
        shuffled.under_way.reverse();
        prop_assert_eq!(next_moves(&sorted.situation()), next_moves(&shuffled.situation()));
        prop_assert_eq!(next_leaders(&sorted.situation()), next_leaders(&shuffled.situation()));
    }

    /// Whatever happens to the nodes, and whenever moves end: every move keeps the rules and reduces the disorder, and
    /// at the end every shard is as safe and every node as loaded as the nodes allow.
    #[test]
    fn a_cluster_settles_whatever_happens(
        founders in prop::collection::vec(0_u8..9, 1..6),
        shards in 0_u32..4,
        copies in 1_usize..5,
        moves_per_node in 1_usize..4,
        events in events(),
        leaving in any::<usize>(),
    ) {
        let founders = founders.into_iter().zip(1..);
        let nodes = founders.map(|(at, number)| node(number, zone(at))).collect();
        let mut world = World::found(nodes, 1 << shards, copies);
        world.moves_per_node = moves_per_node;
        prop_assert!(!world.clone().step(), "a new cluster is settled: {world:?}");
        for event in events {
            let nodes = world.nodes.len();
            match event {
                Event::Joins { zone: at } => world.nodes.push(node(nodes as u32 + 1, zone(at))),
                Event::Changes { node, standing: state } => {
                    let node = &mut world.nodes[node % nodes];
                    if node.standing != Standing::Lost {
                        node.standing = state;
                    }
                }
                Event::Takes { node, takes, contact } => {
                    let node = &mut world.nodes[node % nodes];
                    (node.takes, node.contact) = (takes, contact);
                }
Event::Leads { node, leads } => world.nodes[node % nodes].leads = leads,
                Event::Ends { at } if !world.under_way.is_empty() => {
                    let at = at % world.under_way.len();
                    world.finish(at);
                }
                Event::Ends { .. } => {}
                Event::Step => {
                    world.step();
                }
            }
        }
        for node in &mut world.nodes {
            node.contact = Contact::Answers;
        }
        world.play();
        world.check_settled();
        world.check_leaders();
        // A node that has no obstacle leaves.
        let leaving = world.nodes[leaving % world.nodes.len()].id;
        let obstacle = obstacle(&world.situation(), leaving);
        let node = world.nodes.iter_mut().find(|node| node.id == leaving).unwrap();
        if obstacle.is_none() && node.standing != Standing::Lost {
            node.standing = Standing::Leaving;
            world.play();
            prop_assert!(world.is_empty(leaving), "{leaving} {world:?}");
        }
    }
}

fn reasons(world: &World) -> Vec<Reason> {
    let moves = next_moves(&world.situation()).into_iter();
    moves.map(|(_, reason)| reason).collect()
}

/// Golden: the nodes (by their number here) of 32 shards and the meta shard.
#[test]
fn three_nodes_and_32_shards_are_placed_as_ever() {
    let nodes = [1, 2, 3].map(|seed| Node::new(NodeId::from_random([seed; 16]), String::new()));
    let number = |id: &str| nodes.iter().position(|n| n.id.to_string() == id).unwrap() + 1;
    let words = place(&nodes, 32, 3).into_iter().map(|shard| {
        let nodes = shard.replicas.iter().map(|r| number(&r.node).to_string());
        nodes.collect::<String>()
    });
    assert_eq!(words.collect::<Vec<_>>().join(" "), GOLDEN);
}

const GOLDEN: &str = "123 312 231 132 213 321 123 312 231 123 312 231 312 231 123 123 213 \
    312 321 132 231 123 312 231 312 123 231 321 213 132 213 321 132";

/// Pods on the same host failed together, and shards had two copies there. Six nodes on four hosts, two of them in one data centre.
#[test]
fn copies_are_on_different_hosts_and_in_different_data_centres() {
    for (zones, outer, hosts) in [
        (["a/1", "a/1", "a/2", "b/3", "b/3", "c/4"], 3, 3),
        (["a/1", "a/1", "a/2", "b/3", "b/3", "b/4"], 2, 3),
        (["/1", "/1", "/2", "/3", "/3", "/4"], 3, 3),
    ] {
        let nodes = zones.iter().zip(1..).map(|(zone, n)| node(n, zone));
        let world = World::found(nodes.collect(), 32, 3);
        for shard in &world.shards {
            let zones = shard.copies.iter().map(|copy| world.zone(copy.1));
            let (outers, zones): (BTreeSet<_>, BTreeSet<_>) = zones.unzip();
            assert_eq!((outers.len(), zones.len()), (outer, hosts), "{shard:?}");
        }
    }
}

/// A cluster that begins with one node gets its copies when nodes come, one by one.
#[test]
fn a_single_node_becomes_a_cluster() {
    let mut world = World::found(vec![node(1, "")], 8, 3);
    for copies in 2..=3 {
        world.nodes.push(node(copies, ""));
        assert_eq!(reasons(&world), [Reason::Copies; 2]);
        world.play();
        let mut shards = world.shards.iter();
        assert!(shards.all(|shard| shard.copies.len() == copies as usize));
    }
    world.check_leaders();
    world.nodes.push(node(4, ""));
    assert_eq!(reasons(&world), [Reason::Balance; 2]);
}

/// A cluster of one node moves to another machine, although its shards lack copies.
#[test]
fn a_single_node_can_be_replaced() {
    let mut world = World::found(vec![node(1, "")], 8, 3);
    world.nodes.push(node(2, ""));
    world.set(1, Standing::Leaving);
    assert_eq!(obstacle(&world.situation(), id(1)), None);
    world.play();
    assert!(world.is_empty(id(1)));
}

/// Lost replicas come before leaving ones, and both before balance, even while their last moves are under way.
#[test]
fn the_most_urgent_moves_start_first() {
    let mut world = World::found((1..=5).map(|n| node(n, "")).collect(), 16, 3);
    world.set(1, Standing::Leaving);
    world.set(2, Standing::Lost);
    world.nodes.extend([node(6, ""), node(7, "")]);
    let mut last = Reason::Lost;
    loop {
        let reasons = reasons(&world);
        let most_urgent = reasons.iter().min().copied();
        assert!(
            most_urgent.is_none_or(|reason| reason >= last),
            "{reasons:?}"
        );
        assert!(
            reasons.iter().all(|r| *r != Reason::Balance) || most_urgent == Some(Reason::Balance)
        );
        last = most_urgent.unwrap_or(last);
        if !world.step() && world.under_way.is_empty() {
            break;
        }
        if !world.under_way.is_empty() {
            world.finish(0);
        }
    }
    assert!(last == Reason::Balance, "{last:?}");
}

#[test]
fn a_drained_node_keeps_its_replicas_and_leads_nothing() {
    let mut world = World::found((1..=4).map(|n| node(n, "")).collect(), 16, 3);
    world.set(1, Standing::Drained);
    assert_eq!(reasons(&world), []);
    let led = world
        .shards
        .iter()
        .filter(|shard| shard.copies[0].1 == id(1));
    assert_eq!(next_leaders(&world.situation()).len(), led.count());
    world.play();
    assert!(world.shards.iter().all(|shard| shard.copies[0].1 != id(1)));
    world.check_leaders();
}

/// Of two copies only the first votes, so the second one never becomes the leader.
#[test]
fn a_copy_that_does_not_vote_never_leads() {
    let mut world = World::found(vec![node(1, "")], 8, 3);
    world.nodes.push(node(2, ""));
    world.play();
    world.set(1, Standing::Drained);
    assert_eq!(next_leaders(&world.situation()), []);
}

#[test]
fn the_operator_learns_why_a_node_cannot_leave() {
    let mut world = World::found((1..=3).map(|n| node(n, "")).collect(), 4, 3);
    let obstacle_now = |world: &World| obstacle(&world.situation(), id(1));
    let why = obstacle_now(&world).unwrap();
    assert!(
        why.starts_with("5 of its replicas have nowhere to go"),
        "{why}"
    );
    world.set(1, Standing::Leaving);
    assert_eq!(reasons(&world), []);
    world.nodes.push(node(4, ""));
    assert_eq!(obstacle_now(&world), None);
    world.nodes[3].takes = false;
    assert!(obstacle_now(&world).is_some());
}

/// A node dies while replicas move to it, and nobody says that it is lost. The replicas go elsewhere.
#[test]
fn moves_to_a_node_that_is_away_are_withdrawn() {
    let mut world = World::found((1..=5).map(|n| node(n, "")).collect(), 16, 3);
    world.nodes.push(node(6, ""));
    world.step();
    assert!(world.under_way.iter().all(|planned| planned.to == id(6)));
    (world.nodes[5].takes, world.nodes[5].contact) = (false, Contact::Silent);
    assert_eq!(next_withdrawals(&world.situation()), [], "it restarts");
    world.nodes[5].contact = Contact::Away;
    assert_eq!(next_withdrawals(&world.situation()), world.under_way);
    world.set(1, Standing::Leaving);
    world.play();
    assert!(world.is_empty(id(1)) && world.is_empty(id(6)));
}

/// A node was lost while another one was down. Shards that were on both could not move, but their moves took the turns of others,
/// which then had one copy less until the second node was back.
#[test]
fn a_shard_that_does_not_answer_holds_up_no_other() {
    let mut world = World::found((1..=5).map(|n| node(n, "")).collect(), 16, 3);
    world.set(4, Standing::Lost);
    world.step();
    (world.nodes[4].takes, world.nodes[4].contact) = (false, Contact::Silent);
    let stuck: Vec<Move> = world.under_way.drain(..).collect();
    let stuck: Vec<Move> = stuck
        .into_iter()
        .filter(|m| !world.answers(m.shard))
        .collect();
    let mut turns = 0;
    loop {
        world.under_way.extend(&stuck);
        world.step();
        world.under_way.retain(|planned| !stuck.contains(planned));
        if world.under_way.is_empty() {
            break;
        }
        while !world.under_way.is_empty() {
            world.finish(0);
            turns += 1;
        }
    }
    assert!(turns > 0);
    for shard in &world.shards {
        let is_on = |number| shard.copies.iter().any(|copy| copy.1 == id(number));
        assert!(!is_on(4) || is_on(5), "{shard:?}");
    }
}

/// A move to a node that is lost in the meantime would keep its shard from ever moving again. So would a move of a
/// shard that has lost its majority, and it would also take the place of other moves.
#[test]
fn moves_that_cannot_end_are_withdrawn() {
    let mut world = World::found((1..=6).map(|n| node(n, "")).collect(), 16, 3);
    world.set(1, Standing::Lost);
    world.step();
    let target = world.under_way[0].to;
    let number = (1..=6).find(|number| id(*number) == target).unwrap();
    assert_eq!(next_withdrawals(&world.situation()), []);
    world.set(number, Standing::Lost);
    let withdrawn = next_withdrawals(&world.situation());
    assert!(withdrawn.contains(&world.under_way[0]));
    world.play();
    for shard in &world.shards {
        let lost = shard
            .copies
            .iter()
            .filter(|copy| world.node(copy.1).standing == Standing::Lost);
        assert!([0, 2].contains(&lost.count()), "{shard:?}");
    }
}
