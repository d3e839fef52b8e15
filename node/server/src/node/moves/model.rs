//! An exhaustive search of the move protocol in a small cluster: every order of steps of the meta shard, the planner, the nodes and
//! the shard's leader, with a lost disk, an administrator who removes nodes and keeps them after all, and a meta shard that is recovered
//! from an old copy.
//!
//! The commands of the meta shard, the planner, and the leader's next step are the real ones. What is between them follows
//! `moves.rs`. A leader changes the members by the placement that it has read, although the meta shard may have a newer one, and may
//! lose its leadership or restart before that. A node deletes a replica some time after it has read that it may.
//!
//! In every state a majority of the voters still has all messages, and no deleted replica votes. From every state the moves can
//! come to an end without further faults.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash as _, Hasher as _};

use prost::Message as _;
use roost_cluster::controller::rebalance;
use roost_cluster::controller::rebalance::Survey;
use roost_cluster::raft::Members;
use roost_proto::storage::{
    CancelMove, ClusterState, Command, NodeRecord, NodeState, RecoverShard, ReplicaPlacement,
    SetNodeState, SyncCount,
};
use roost_state::placement::planner;
use roost_state::{meta, placement};
use xxhash_rust::xxh3::Xxh3;

use super::*;

const SHARD: ShardId = ShardId(0);

/// What a replica has on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Data {
    /// Nothing yet.
    Empty,
    /// Every accepted message.
    All,
    /// Lost with the disk.
    Lost,
    /// Deleted, because the cluster no longer needed the replica.
    Deleted,
}

/// Faults that may still happen.
#[derive(Clone, Copy, Debug, Hash)]
struct Faults {
    /// Lost disks.
    disks: u8,
    /// Changes of what a node is used for.
    orders: u8,
}

/// What a shard's leader has read from the meta shard.
#[derive(Clone, Debug, Hash)]
struct Aim {
    copies: Copies,
    order: Option<Report>,
}

/// What the leader reports when the members are right.
#[derive(Clone, Copy, Debug, Hash)]
struct Report {
    from: u64,
    to: u64,
    withdrawn: bool,
    was_cancelled: bool,
}

#[derive(Clone, Debug)]
struct World {
    cluster: ClusterState,
    /// The copy from which the meta shard may be recovered, once.
    old: Option<ClusterState>,
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    replicas: BTreeMap<u64, (NodeId, Data)>,
    /// Each node's store number; `None` while the node is dead.
    stores: BTreeMap<NodeId, Option<u64>>,
    /// Replicas that a node is about to delete.
    doomed: BTreeSet<u64>,
    aim: Option<Aim>,
    /// The report of a finished move, on its way to the meta shard.
    report: Option<Report>,
    faults: Faults,
    /// Nodes also delete replicas that are still on their way. The search must find that.
    is_careless: bool,
    /// A new copy never takes the place of a dead one. The search must find that.
    is_patient: bool,
}

fn node(number: u8) -> NodeId {
    NodeId::from_random([number; 16])
}

fn voters(copies: &[(ReplicaId, NodeId)]) -> BTreeSet<u64> {
    let voters = placement::voters(copies).iter();
    voters.map(|(id, _)| id.0).collect()
}

fn numbers(ids: impl IntoIterator<Item = ReplicaId>) -> BTreeSet<u64> {
    ids.into_iter().map(|id| id.0).collect()
}

impl World {
    /// Nodes 1 to `nodes`. The first `holders` of them hold the shard, which should have three copies.
    fn new(nodes: u8, holders: u8, faults: Faults) -> Self {
        let record = |number| NodeRecord {
            id: node(number).to_string(),
            name: number.to_string(),
            peer_address: number.to_string(),
            sync_count: Some(SyncCount {
                store: 1,
                ..SyncCount::default()
            }),
            ..NodeRecord::default()
        };
        let founders = (1..=holders).map(record).collect();
        let plan = placement::plan("c".to_owned(), founders, 1, 3, bytes::Bytes::new()).unwrap();
        let mut state = ClusterState {
            epoch: 1,
            ..placement::founded(&plan)
        };
        // The meta shard moves in the same way, so one shard is enough.
        state.placement.retain(|placed| placed.shard == SHARD.0);
        let placed = Placement::from_state(&state).unwrap();
        let mut world = Self {
            voters: voters(placed.replicas(SHARD)),
            learners: BTreeSet::new(),
            replicas: placed
                .replicas(SHARD)
                .iter()
                .map(|(id, at)| (id.0, (*at, Data::All)))
                .collect(),
            stores: (1..=nodes).map(|number| (node(number), Some(1))).collect(),
            doomed: BTreeSet::new(),
            aim: None,
            report: None,
            cluster: state,
            old: None,
            faults,
            is_careless: false,
            is_patient: false,
        };
        world.learners = world.replicas.keys().copied().collect();
        world.learners.retain(|id| !world.voters.contains(id));
        for number in holders + 1..=nodes {
            let node = Some(record(number));
            world.apply(command::Command::JoinNode(roost_proto::storage::JoinNode {
                node,
            }));
        }
        world
    }

    fn placement(&self) -> Placement {
        Placement::from_state(&self.cluster).unwrap()
    }

    fn apply(&mut self, command: command::Command) {
        let command = Command {
            command: Some(command),
        };
        // A rejection changes nothing, as in the cluster.
        let _ = meta::dispatch(&mut self.cluster, &command, 0);
    }

    fn has(&self, id: u64, data: Data) -> bool {
        self.replicas.get(&id).is_some_and(|known| known.1 == data)
    }

    /// Whether a majority of these voters has all messages, and so can commit.
    fn commits(&self, voters: &BTreeSet<u64>) -> bool {
        let whole = voters.iter().filter(|id| self.has(**id, Data::All));
        2 * whole.count() > voters.len()
    }

    fn has_shape(&self, copies: &[(ReplicaId, NodeId)]) -> bool {
        let members: BTreeSet<u64> = self.voters.union(&self.learners).copied().collect();
        let wanted: BTreeSet<u64> = copies.iter().map(|(id, _)| id.0).collect();
        members == wanted && self.voters == voters(copies)
    }

    fn survey(&self) -> Survey {
        Survey::of(&self.placement(), |node| self.stores[&node].is_some())
    }

    /// Nothing moves, and nothing has to.
    fn is_calm(&self) -> bool {
        let survey = self.survey();
        let placement = self.placement();
        self.cluster.moves.is_empty()
            && !placement.must_record(SHARD, self.leader())
            && self.has_shape(placement.replicas(SHARD))
            && planner::next_moves(&survey.situation()).is_empty()
    }

    /// A text for the first broken invariant.
    fn broken(&self) -> Option<String> {
        let deleted = |id: &&u64| self.has(**id, Data::Deleted);
        if let Some(id) = self.voters.iter().find(deleted) {
            return Some(format!("replica {id} votes and was deleted"));
        }
        (!self.commits(&self.voters)).then(|| "the messages have no majority".to_owned())
    }

    /// Forgets what can have no effect any more, and numbers the replicas anew. Otherwise alike states would differ by their history.
    fn normal(mut self) -> Self {
        let orders = self.cluster.moves.iter();
        let orders: Vec<(u64, u64)> = orders.map(|order| (order.from, order.to)).collect();
        let is_current = |report: &Report| orders.contains(&(report.from, report.to));
        self.report = self.report.filter(is_current);
        let old = self.old.iter().flat_map(|old| &old.placement);
        let placed = self.cluster.placement.iter().chain(old);
        let placed = placed.flat_map(|shard| &shard.replicas);
        let aims = self.aim.iter().flat_map(|aim| &aim.copies.all);
        let mut named: BTreeSet<u64> = placed.map(|known| known.replica).collect();
        named.extend(aims.map(|(id, _)| id.0));
        named.extend(orders.iter().flat_map(|(from, to)| [*from, *to]));
        named.extend(self.voters.iter().chain(&self.learners));
        let is_there = |data: &Data| matches!(data, Data::All | Data::Empty);
        self.replicas
            .retain(|id, (_, data)| named.contains(id) || is_there(data));
        named.extend(self.replicas.keys());
        // 0 stands for no replica.
        named.insert(0);
        let number = |id: u64| named.iter().position(|known| *known == id).unwrap_or(0) as u64;
        let renumbered = |report: Report| Report {
            from: number(report.from),
            to: number(report.to),
            ..report
        };
        let all = |ids: &BTreeSet<u64>| ids.iter().map(|id| number(*id)).collect();
        (self.voters, self.learners) = (all(&self.voters), all(&self.learners));
        self.doomed = all(&self.doomed);
        let replicas = self.replicas.iter();
        self.replicas = replicas.map(|(id, known)| (number(*id), *known)).collect();
        let old = self.old.iter_mut().flat_map(|old| &mut old.placement);
        for placed in self.cluster.placement.iter_mut().chain(old) {
            for known in &mut placed.replicas {
                known.replica = number(known.replica);
            }
        }
        for order in &mut self.cluster.moves {
            (order.from, order.to) = (number(order.from), number(order.to));
        }
        if let Some(aim) = &mut self.aim {
            let copies = aim.copies.all.iter_mut().map(|(id, _)| id);
            for id in copies.chain(&mut aim.copies.new) {
                id.0 = number(id.0);
            }
            aim.order = aim.order.map(renumbered);
        }
        self.report = self.report.map(renumbered);
        self.cluster.next_replica = named.len() as u64;
        self.cluster.epoch = 1;
        self
    }

    fn key(&self) -> u128 {
        let mut hasher = Xxh3::new();
        hasher.write(&self.cluster.encode_to_vec());
        if let Some(old) = &self.old {
            hasher.write(&old.encode_to_vec());
        }
        let parts = (&self.voters, &self.learners, &self.replicas, &self.stores);
        parts.hash(&mut hasher);
        let parts = (&self.doomed, &self.aim, &self.report, &self.faults);
        parts.hash(&mut hasher);
        hasher.digest128()
    }

    /// Every state that one step leads to.
    fn next(&self) -> Vec<World> {
        let mut next = Vec::new();
        let mut step = |changed: &dyn Fn(&mut World)| {
            let mut world = self.clone();
            changed(&mut world);
            next.push(world);
        };
        step(&World::plan);
        step(&World::lead);
        step(&|world| world.aim = None);
        step(&|world| world.report = None);
        step(&World::deliver_report);
        for (id, known) in &self.replicas {
            match known.1 {
                Data::Empty if self.is_member(*id) && self.commits(&self.voters) => {
                    step(&|world| world.put(*id, Data::All));
                }
                _ if self.doomed.contains(id) => step(&|world| {
                    world.doomed.remove(id);
                    world.put(*id, Data::Deleted);
                }),
                _ => {}
            }
        }
        for (node, store) in &self.stores {
            if let Some(store) = store {
                step(&|world| world.open(*node, *store));
                step(&|world| world.forget(*node));
                step(&|world| world.replace(*node, *store));
            }
        }
        next
    }

    /// Every state that one fault leads to.
    fn faulty(&self) -> Vec<World> {
        let mut next = Vec::new();
        if self.old.is_some() {
            let mut world = self.clone();
            world.cluster = world.old.take().unwrap();
            meta::recover(&mut world.cluster);
            next.push(world);
        }
        for node in self.stores.keys() {
            let state = self.placement().standing(*node);
            let to = match state {
                Some(NodeState::Serving) => NodeState::Leaving,
                _ => NodeState::Serving,
            };
            if self.faults.orders > 0 && state != Some(NodeState::Lost) {
                let mut world = self.clone();
                world.faults.orders -= 1;
                world.set(*node, to);
                next.push(world);
            }
            if self.faults.disks > 0 && !self.is_all_that_votes(*node) {
                for returns in [true, false] {
                    let mut world = self.clone();
                    world.faults.disks -= 1;
                    world.lose_disk(*node, returns);
                    next.push(world);
                }
            }
        }
        next
    }

    /// Whether the shard still has one or two voters, and one of them is on this node. No rule could save such a shard.
    fn is_all_that_votes(&self, node: NodeId) -> bool {
        let mut voters = self.voters.iter();
        self.voters.len() < 3 && voters.any(|id| self.home(*id) == node)
    }

    /// The node of a replica; node 0 if the replica was never opened.
    fn home(&self, id: u64) -> NodeId {
        self.replicas.get(&id).map_or(node(0), |known| known.0)
    }

    fn is_member(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    fn put(&mut self, id: u64, data: Data) {
        if let Some(known) = self.replicas.get_mut(&id) {
            known.1 = data;
        }
    }

    fn set(&mut self, node: NodeId, state: NodeState) {
        self.apply(command::Command::SetNodeState(SetNodeState {
            node: node.to_string(),
            state: state.into(),
            ..SetNodeState::default()
        }));
    }

    /// The node comes back with an empty store, or is dead for good, and the administrator says so.
    fn lose_disk(&mut self, node: NodeId, returns: bool) {
        let here = self.replicas.iter().filter(|(_, known)| known.0 == node);
        let held: Vec<u64> = here
            .filter(|(_, known)| matches!(known.1, Data::All | Data::Empty))
            .map(|(id, _)| *id)
            .collect();
        for id in held {
            self.put(id, Data::Lost);
            self.doomed.remove(&id);
        }
        self.stores.insert(node, returns.then_some(2));
        if !returns {
            self.set(node, NodeState::Lost);
        }
    }

    /// One order of the planner. See `controller::planning`.
    fn plan(&mut self) {
        let survey = self.survey();
        let situation = survey.situation();
        if let Some(vain) = planner::next_withdrawals(&situation).first() {
            let order = self.placement().move_of(vain.shard).cloned().unwrap();
            let cancel = CancelMove {
                shard: order.shard,
                to: order.to,
            };
            self.apply(command::Command::CancelMove(cancel));
        } else if let Some((planned, reason)) = planner::next_moves(&situation).first() {
            let start = rebalance::start(&self.placement(), planned, *reason).unwrap();
            self.apply(command::Command::StartMove(start));
        }
    }

    /// See [`Moves::ordered`].
    fn open(&mut self, me: NodeId, store: u64) {
        let placement = self.placement();
        let Some(order) = placement.move_of(SHARD) else {
            return;
        };
        let mut here = self.replicas.values().filter(|known| known.0 == me);
        let is_free = here.all(|known| matches!(known.1, Data::Lost | Data::Deleted));
        let is_mine = order.node == me.to_string() && order.store == store;
        if is_mine && is_free && !order.cancelled && !self.replicas.contains_key(&order.to) {
            self.replicas.insert(order.to, (me, Data::Empty));
        }
    }

    /// See [`Moves::forget_moved`].
    fn forget(&mut self, me: NodeId) {
        let placement = self.placement();
        let is_useless = |(id, known): &(&u64, &(NodeId, Data))| {
            let is_here = known.0 == me && matches!(known.1, Data::All | Data::Empty);
            let mut placed = placement.replicas(SHARD).iter();
            let is_placed = placed.any(|(placed, _)| placed.0 == **id);
            let is_needed = placement.needs(SHARD, ReplicaId(**id));
            is_here && !is_placed && (self.is_careless || !is_needed)
        };
        let useless = self.replicas.iter().filter(is_useless);
        self.doomed.extend(useless.map(|(id, _)| *id));
    }

    /// See [`Moves::replace`] and `rebuild::lost`.
    fn replace(&mut self, me: NodeId, store: u64) {
        let placement = self.placement();
        let order = placement.move_of(SHARD);
        let placed = placement.replicas(SHARD).iter();
        let placed = placed.filter(|(_, at)| *at == me).map(|(id, _)| id.0);
        let ordered = order
            .filter(|order| order.node == me.to_string() && order.store != store)
            .map(|order| order.to);
        let is_lost = |id: &u64| {
            self.replicas
                .get(id)
                .is_none_or(|known| known.1 == Data::Lost)
        };
        let Some(lost) = placed.chain(ordered).find(is_lost) else {
            return;
        };
        if order.is_some_and(|known| known.to != lost || known.cancelled) {
            return;
        }
        self.apply(command::Command::StartMove(StartMove {
            shard: SHARD.0,
            from: lost,
            node: me.to_string(),
            reason: String::new(),
            store,
        }));
    }

    /// The leader's next step: it reads the placement, or changes the members. See [`advance`].
    fn lead(&mut self) {
        if !self.commits(&self.voters) {
            return;
        }
        let Some(aim) = self.aim.take() else {
            let placement = self.placement();
            if placement.must_record(SHARD, self.leader()) {
                self.tell_replicas();
                return;
            }
            let order = placement.move_of(SHARD);
            let members = self.voters.union(&self.learners);
            let members = members.map(|id| (ReplicaId(*id), self.home(*id)));
            let voters: Vec<ReplicaId> = self.voters.iter().map(|id| ReplicaId(*id)).collect();
            let placed = placement.replicas(SHARD);
            let (copies, withdrawn) = wanted(placed, order, &members.collect(), &voters);
            let order = order.map(|order| Report {
                from: order.from,
                to: order.to,
                withdrawn,
                was_cancelled: order.cancelled,
            });
            if order.is_some() || !self.has_shape(&copies.all) {
                self.aim = Some(Aim { copies, order });
            }
            return;
        };
        match self.members(&aim.copies).next_step(&aim.copies) {
            Step::Add(new, _) => drop(self.learners.insert(new.0)),
            Step::Await(late) => self.give_way(&aim, late),
            Step::SetVoters(voters) => {
                let voters = numbers(voters);
                if self.commits(&voters) {
                    let before = std::mem::replace(&mut self.voters, voters);
                    self.learners.extend(before);
                    self.learners.retain(|id| !self.voters.contains(id));
                }
            }
            Step::HandOver => unreachable!("a replica that stays leads, if there is one"),
            Step::Remove(gone) => {
                let gone = numbers(gone);
                self.learners.retain(|id| !gone.contains(id));
            }
            Step::Done => self.report = aim.order.or(self.report),
        }
    }

    /// Any replica that can lead.
    fn leader(&self) -> ReplicaId {
        let mut voters = self.voters.iter();
        ReplicaId(*voters.find(|id| self.has(**id, Data::All)).unwrap())
    }

    /// See [`super::members`]. Replicas that were never opened are left out, because only their nodes' orders say where they are.
    fn tell_replicas(&mut self) {
        let members = self.voters.union(&self.learners).copied();
        let mut members: Vec<u64> = members
            .filter(|id| self.replicas.contains_key(id))
            .collect();
        members.sort_by_key(|id| (*id != self.leader().0, !self.voters.contains(id)));
        let replicas = members.into_iter().map(|replica| ReplicaPlacement {
            replica,
            node: self.home(replica).to_string(),
        });
        self.apply(command::Command::RecoverShard(RecoverShard {
            shard: SHARD.0,
            replicas: replicas.collect(),
        }));
    }

    fn members(&self, copies: &Copies) -> Members {
        let wanted = voters(&copies.all);
        let whole = |id: &&u64| self.has(**id, Data::All);
        let fit = || self.voters.iter().filter(whole);
        let leader = fit().find(|id| wanted.contains(id)).or(fit().next());
        let ids = |ids: &BTreeSet<u64>| ids.iter().map(|id| ReplicaId(*id)).collect();
        Members {
            leader: ReplicaId(*leader.unwrap()),
            all: ids(&self.voters.union(&self.learners).copied().collect()),
            voters: ids(&self.voters),
            is_changing: false,
            near: ids(&self.learners.iter().filter(whole).copied().collect()),
        }
    }

    /// See [`super::Aim::held_up_by`] and [`super::give_way`].
    fn give_way(&mut self, aim: &Aim, late: ReplicaId) {
        let mut orders = self.cluster.moves.iter();
        let order = orders.find(|order| aim.copies.new == Some(ReplicaId(order.to)));
        let is_held_up = |order: &&Move| order.from == 0 && order.to != late.0;
        if let Some(order) = order.filter(is_held_up).filter(|_| !self.is_patient) {
            self.apply(command::Command::StartMove(StartMove {
                shard: SHARD.0,
                from: late.0,
                node: order.node.clone(),
                reason: String::new(),
                store: order.store,
            }));
        }
    }

    fn deliver_report(&mut self) {
        if let Some(report) = self.report.take() {
            self.apply(command::Command::FinishMove(FinishMove {
                shard: SHARD.0,
                from: report.from,
                to: report.to,
                cancelled: report.withdrawn,
                was_cancelled: report.was_cancelled,
            }));
        }
    }
}

/// Visits every state. Returns their number.
fn search(first: World) -> usize {
    let mut worlds = vec![first.normal()];
    let mut numbers: HashMap<u128, usize> = HashMap::from([(worlds[0].key(), 0)]);
    // For each state those that lead to it without a fault.
    let mut before = vec![Vec::new()];
    let mut calm = Vec::new();
    let mut number = 0;
    while let Some(world) = worlds.get(number).cloned() {
        assert_eq!(world.broken(), None, "{world:#?}");
        if world.is_calm() {
            calm.push(number);
        }
        let steps = world.next().into_iter().map(|next| (next, true));
        let faults = world.faulty().into_iter().map(|next| (next, false));
        for (next, is_step) in steps.chain(faults) {
            let next = next.normal();
            let at = *numbers.entry(next.key()).or_insert(worlds.len());
            if at == worlds.len() {
                before.push(Vec::new());
                worlds.push(next);
            }
            if is_step && at != number {
                before[at].push(number);
            }
        }
        number += 1;
    }
    let mut ends = vec![false; worlds.len()];
    while let Some(at) = calm.pop() {
        if !std::mem::replace(&mut ends[at], true) {
            calm.extend(&before[at]);
        }
    }
    if let Some(stuck) = ends.iter().position(|ends| !ends) {
        panic!("the moves never end from here on: {:#?}", worlds[stuck]);
    }
    worlds.len()
}

#[test]
fn a_shard_keeps_its_messages_while_nodes_leave_and_a_disk_is_lost() {
    let faults = Faults {
        disks: 1,
        orders: 3,
    };
    println!("{} states", search(World::new(4, 3, faults)));
}

#[test]
fn a_single_copy_becomes_three_while_nodes_leave() {
    let faults = Faults {
        disks: 0,
        orders: 3,
    };
    println!("{} states", search(World::new(4, 1, faults)));
}

/// A second copy was lost while the third one was on its way, and the shard stayed at one voter for ever.
#[test]
fn a_single_copy_becomes_three_although_a_disk_is_lost() {
    let faults = Faults {
        disks: 1,
        orders: 0,
    };
    println!("{} states", search(World::new(4, 1, faults)));
}

/// The copy did not know the last moves, and nodes deleted replicas that had all messages.
#[test]
fn a_shard_keeps_its_messages_while_the_meta_shard_is_recovered_from_an_old_copy() {
    let faults = Faults {
        disks: 0,
        orders: 0,
    };
    let mut world = World::new(3, 1, faults);
    world.old = Some(world.cluster.clone());
    println!("{} states", search(world));
}

#[test]
#[should_panic(expected = "the moves never end")]
fn a_new_copy_that_waits_for_a_dead_one_is_found() {
    let faults = Faults {
        disks: 1,
        orders: 0,
    };
    search(World {
        is_patient: true,
        ..World::new(3, 1, faults)
    });
}

#[test]
#[should_panic(expected = "votes and was deleted")]
fn a_replica_that_is_deleted_too_early_is_found() {
    let faults = Faults {
        disks: 0,
        orders: 1,
    };
    search(World {
        is_careless: true,
        ..World::new(4, 3, faults)
    });
}
