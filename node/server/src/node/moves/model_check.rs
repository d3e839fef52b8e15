//! Exhaustive model check of the move protocol in a small cluster. It explores every interleaving
//! of the meta shard, the planner, the nodes and the shard's leader. The faults are a lost disk, an
//! administrator who starts removing nodes and then cancels the removal, and a meta shard recovered
//! from a stale replica.
//!
//! The meta shard's commands, the planner and the leader's next step are the real code. The glue
//! between them mirrors `moves/mod.rs`. A leader changes the membership based on the placement that
//! it has read, even if the meta shard has a newer one, and may lose leadership or restart before
//! doing so. A node deletes a replica at some point after reading a placement that no longer needs
//! it.
//!
//! Safety: in every state, a majority of the voters has all messages, and no deleted replica is a
//! voter. Liveness: from every state, the moves can finish if there are no further faults.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash as _, Hasher as _};

use prost::Message as _;
use roost_cluster::controller::rebalance;
use roost_cluster::controller::rebalance::ClusterView;
use roost_cluster::raft::Members;
use roost_proto::storage::{
    CancelMove, ClusterState, Command, NodeRecord, NodeState, RecoverShard, ReplicaPlacement,
    SetNodeState, SyncCount,
};
use roost_state::placement::planner;
use roost_state::testing::is_full_run;
use roost_state::{meta, placement};
use xxhash_rust::xxh3::Xxh3;

use super::*;

const SHARD: ShardId = ShardId(0);

/// The contents of a replica's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ReplicaData {
    /// No data yet.
    Empty,
    /// The replica has every accepted message.
    Complete,
    /// The data was lost with the disk.
    Lost,
    /// Deleted, because the cluster no longer needed the replica.
    Deleted,
}

/// Number of faults that may still be injected.
#[derive(Clone, Copy, Debug, Hash)]
struct FaultBudget {
    /// Lost disks.
    disk_losses: u8,
    /// Node state changes by an administrator.
    node_state_changes: u8,
}

/// The target that a shard's leader has read from the meta shard.
#[derive(Clone, Debug, Hash)]
struct MembershipTarget {
    desired: DesiredReplicas,
    report: Option<Report>,
}

/// The report that the leader sends once the membership matches the target.
#[derive(Clone, Copy, Debug, Hash)]
struct Report {
    from: u64,
    to: u64,
    cancelled: bool,
    was_cancelled: bool,
}

#[derive(Clone, Debug)]
struct World {
    cluster: ClusterState,
    /// The stale state from which the meta shard may be recovered, at most once.
    stale_cluster: Option<ClusterState>,
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    replicas: BTreeMap<u64, (NodeId, ReplicaData)>,
    /// Each node's store id, or `None` while the node is dead.
    stores: BTreeMap<NodeId, Option<u64>>,
    /// Replicas that a node is about to delete.
    pending_deletion: BTreeSet<u64>,
    target: Option<MembershipTarget>,
    /// The report of a finished move, in flight to the meta shard.
    report: Option<Report>,
    faults: FaultBudget,
    /// Injected bug that the search must find: nodes also delete replicas that are still being
    /// added.
    deletes_early: bool,
    /// Injected bug that the search must find: a new replica never replaces a dead one.
    waits_for_dead_learner: bool,
}

fn node(number: u8) -> NodeId {
    NodeId::from_random([number; 16])
}

fn voters(desired: &[(ReplicaId, NodeId)]) -> BTreeSet<u64> {
    let voters = placement::voters(desired).iter();
    voters.map(|(id, _)| id.0).collect()
}

fn raw_ids(ids: impl IntoIterator<Item = ReplicaId>) -> BTreeSet<u64> {
    ids.into_iter().map(|id| id.0).collect()
}

impl World {
    /// Creates nodes 1 to `nodes`. The first `hosts` of them host the shard, whose replication
    /// factor is three.
    fn new(nodes: u8, hosts: u8, faults: FaultBudget) -> Self {
        let record = |number| NodeRecord {
            id: node(number).to_string(),
            name: number.to_string(),
            peer_address: number.to_string(),
            sync_count: Some(SyncCount {
                store_id: 1,
                ..SyncCount::default()
            }),
            ..NodeRecord::default()
        };
        let initial_nodes = (1..=hosts).map(record).collect();
        let plan =
            placement::plan("c".to_owned(), initial_nodes, 1, 3, bytes::Bytes::new()).unwrap();
        let mut state = ClusterState {
            epoch: 1,
            ..placement::initial_state(&plan)
        };
        // The meta shard's replicas move in the same way, so modeling one shard is enough.
        state
            .placement
            .retain(|initial_placement| initial_placement.shard == SHARD.0);
        let initial_placement = Placement::from_state(&state).unwrap();
        let mut world = Self {
            voters: voters(initial_placement.replicas(SHARD)),
            learners: BTreeSet::new(),
            replicas: initial_placement
                .replicas(SHARD)
                .iter()
                .map(|(id, host)| (id.0, (*host, ReplicaData::Complete)))
                .collect(),
            stores: (1..=nodes).map(|number| (node(number), Some(1))).collect(),
            pending_deletion: BTreeSet::new(),
            target: None,
            report: None,
            cluster: state,
            stale_cluster: None,
            faults,
            deletes_early: false,
            waits_for_dead_learner: false,
        };
        world.learners = world.replicas.keys().copied().collect();
        world.learners.retain(|id| !world.voters.contains(id));
        for number in hosts + 1..=nodes {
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
        // Ignore the result: as in a real cluster, a rejected command does not change anything.
        let _ = meta::dispatch(&mut self.cluster, &command, 0);
    }

    fn has_data(&self, id: u64, data: ReplicaData) -> bool {
        self.replicas.get(&id).is_some_and(|entry| entry.1 == data)
    }

    /// Whether a majority of these voters has all messages, and so can commit.
    fn can_commit(&self, voters: &BTreeSet<u64>) -> bool {
        let complete = voters
            .iter()
            .filter(|id| self.has_data(**id, ReplicaData::Complete));
        2 * complete.count() > voters.len()
    }

    fn membership_matches(&self, desired: &[(ReplicaId, NodeId)]) -> bool {
        let members: BTreeSet<u64> = self.voters.union(&self.learners).copied().collect();
        let expected: BTreeSet<u64> = desired.iter().map(|(id, _)| id.0).collect();
        members == expected && self.voters == voters(desired)
    }

    fn cluster_view(&self) -> ClusterView {
        ClusterView::from_placement(&self.placement(), |node| self.stores[&node].is_some())
    }

    /// Whether no move is in progress and none is needed.
    fn is_quiescent(&self) -> bool {
        let view = self.cluster_view();
        let placement = self.placement();
        self.cluster.moves.is_empty()
            && !placement.must_report_replicas(SHARD, self.leader())
            && self.membership_matches(placement.replicas(SHARD))
            && planner::next_moves(&view.planner_input()).is_empty()
    }

    /// Describes the first violated invariant, if any.
    fn violated_invariant(&self) -> Option<String> {
        let deleted = |id: &&u64| self.has_data(**id, ReplicaData::Deleted);
        if let Some(id) = self.voters.iter().find(deleted) {
            return Some(format!("replica {id} is a voter but was deleted"));
        }
        (!self.can_commit(&self.voters))
            .then(|| "no majority of voters has all messages".to_owned())
    }

    /// Drops state that can no longer have any effect, and renumbers the replicas. Otherwise,
    /// equivalent states would count as different because of how they were reached.
    fn canonicalize(mut self) -> Self {
        let moves = self.cluster.moves.iter();
        let moves: Vec<(u64, u64)> = moves
            .map(|replica_move| (replica_move.from, replica_move.to))
            .collect();
        let is_current = |report: &Report| moves.contains(&(report.from, report.to));
        self.report = self.report.filter(is_current);
        let stale_placement = self
            .stale_cluster
            .iter()
            .flat_map(|stale_placement| &stale_placement.placement);
        let placed = self.cluster.placement.iter().chain(stale_placement);
        let placed = placed.flat_map(|shard| &shard.replicas);
        let target_entries = self
            .target
            .iter()
            .flat_map(|target| &target.desired.replicas);
        let mut referenced: BTreeSet<u64> = placed.map(|entry| entry.replica).collect();
        referenced.extend(target_entries.map(|(id, _)| id.0));
        referenced.extend(moves.iter().flat_map(|(from, to)| [*from, *to]));
        referenced.extend(self.voters.iter().chain(&self.learners));
        let is_live =
            |data: &ReplicaData| matches!(data, ReplicaData::Complete | ReplicaData::Empty);
        self.replicas
            .retain(|id, (_, data)| referenced.contains(id) || is_live(data));
        referenced.extend(self.replicas.keys());
        // 0 means no replica.
        referenced.insert(0);
        let renumber = |id: u64| {
            referenced
                .iter()
                .position(|entry| *entry == id)
                .unwrap_or(0) as u64
        };
        let renumber_report = |report: Report| Report {
            from: renumber(report.from),
            to: renumber(report.to),
            ..report
        };
        let renumber_all = |ids: &BTreeSet<u64>| ids.iter().map(|id| renumber(*id)).collect();
        (self.voters, self.learners) = (renumber_all(&self.voters), renumber_all(&self.learners));
        self.pending_deletion = renumber_all(&self.pending_deletion);
        let replicas = self.replicas.iter();
        self.replicas = replicas
            .map(|(id, entry)| (renumber(*id), *entry))
            .collect();
        let stale_placement = self
            .stale_cluster
            .iter_mut()
            .flat_map(|stale_placement| &mut stale_placement.placement);
        for placed in self.cluster.placement.iter_mut().chain(stale_placement) {
            for entry in &mut placed.replicas {
                entry.replica = renumber(entry.replica);
            }
        }
        for replica_move in &mut self.cluster.moves {
            (replica_move.from, replica_move.to) =
                (renumber(replica_move.from), renumber(replica_move.to));
        }
        if let Some(target) = &mut self.target {
            let desired = target.desired.replicas.iter_mut().map(|(id, _)| id);
            for id in desired.chain(&mut target.desired.incoming) {
                id.0 = renumber(id.0);
            }
            target.report = target.report.map(renumber_report);
        }
        self.report = self.report.map(renumber_report);
        self.cluster.next_replica = referenced.len() as u64;
        self.cluster.epoch = 1;
        self
    }

    fn fingerprint(&self) -> u128 {
        let mut hasher = Xxh3::new();
        hasher.write(&self.cluster.encode_to_vec());
        if let Some(stale_cluster) = &self.stale_cluster {
            hasher.write(&stale_cluster.encode_to_vec());
        }
        let parts = (&self.voters, &self.learners, &self.replicas, &self.stores);
        parts.hash(&mut hasher);
        let parts = (
            &self.pending_deletion,
            &self.target,
            &self.report,
            &self.faults,
        );
        parts.hash(&mut hasher);
        hasher.digest128()
    }

    /// Returns all states reachable in one step.
    fn successors(&self) -> Vec<World> {
        let mut next = Vec::new();
        let mut step = |action: &dyn Fn(&mut World)| {
            let mut world = self.clone();
            action(&mut world);
            next.push(world);
        };
        step(&World::run_planner);
        step(&World::step_leader);
        step(&|world| world.target = None);
        step(&|world| world.report = None);
        step(&World::deliver_report);
        for (id, entry) in &self.replicas {
            match entry.1 {
                ReplicaData::Empty if self.is_member(*id) && self.can_commit(&self.voters) => {
                    step(&|world| world.set_data(*id, ReplicaData::Complete));
                }
                _ if self.pending_deletion.contains(id) => step(&|world| {
                    world.pending_deletion.remove(id);
                    world.set_data(*id, ReplicaData::Deleted);
                }),
                _ => {}
            }
        }
        for (node, store) in &self.stores {
            if let Some(store) = store {
                step(&|world| world.open_replica(*node, *store));
                step(&|world| world.retire_moved(*node));
                step(&|world| world.request_replacement(*node, *store));
            }
        }
        next
    }

    /// Returns all states reachable through one fault.
    fn fault_successors(&self) -> Vec<World> {
        let mut next = Vec::new();
        if self.stale_cluster.is_some() {
            let mut world = self.clone();
            world.cluster = world.stale_cluster.take().unwrap();
            meta::recover(&mut world.cluster);
            next.push(world);
        }
        for node in self.stores.keys() {
            let state = self.placement().node_state(*node);
            let new_state = match state {
                Some(NodeState::Serving) => NodeState::Leaving,
                _ => NodeState::Serving,
            };
            if self.faults.node_state_changes > 0 && state != Some(NodeState::Lost) {
                let mut world = self.clone();
                world.faults.node_state_changes -= 1;
                world.set_node_state(*node, new_state);
                next.push(world);
            }
            if self.faults.disk_losses > 0 && !self.hosts_essential_voter(*node) {
                for rejoins in [true, false] {
                    let mut world = self.clone();
                    world.faults.disk_losses -= 1;
                    world.lose_disk(*node, rejoins);
                    next.push(world);
                }
            }
        }
        next
    }

    /// Whether the shard has only one or two voters and `node` hosts one of them. No protocol could
    /// survive losing that voter.
    fn hosts_essential_voter(&self, node: NodeId) -> bool {
        let mut voters = self.voters.iter();
        self.voters.len() < 3 && voters.any(|id| self.node_of(*id) == node)
    }

    /// Returns a replica's node, or node 0 if the replica was never opened.
    fn node_of(&self, id: u64) -> NodeId {
        self.replicas.get(&id).map_or(node(0), |entry| entry.0)
    }

    fn is_member(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    fn set_data(&mut self, id: u64, data: ReplicaData) {
        if let Some(entry) = self.replicas.get_mut(&id) {
            entry.1 = data;
        }
    }

    fn set_node_state(&mut self, node: NodeId, state: NodeState) {
        self.apply(command::Command::SetNodeState(SetNodeState {
            node: node.to_string(),
            state: state.into(),
            ..SetNodeState::default()
        }));
    }

    /// Loses a node's disk. The node either returns with an empty store, or stays dead and is
    /// marked as lost by the administrator.
    fn lose_disk(&mut self, node: NodeId, rejoins: bool) {
        let local = self.replicas.iter().filter(|(_, entry)| entry.0 == node);
        let lost: Vec<u64> = local
            .filter(|(_, entry)| matches!(entry.1, ReplicaData::Complete | ReplicaData::Empty))
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            self.set_data(id, ReplicaData::Lost);
            self.pending_deletion.remove(&id);
        }
        self.stores.insert(node, rejoins.then_some(2));
        if !rejoins {
            self.set_node_state(node, NodeState::Lost);
        }
    }

    /// Applies one decision of the planner. See `controller::planning`.
    fn run_planner(&mut self) {
        let view = self.cluster_view();
        let input = view.planner_input();
        if let Some(obsolete) = planner::next_cancellations(&input).first() {
            let replica_move = self.placement().move_of(obsolete.shard).cloned().unwrap();
            let cancel = CancelMove {
                shard: replica_move.shard,
                new_replica: replica_move.to,
            };
            self.apply(command::Command::CancelMove(cancel));
        } else if let Some((planned, reason)) = planner::next_moves(&input).first() {
            let start = rebalance::start_command(&self.placement(), planned, *reason).unwrap();
            self.apply(command::Command::StartMove(start));
        }
    }

    /// See [`Moves::incoming_replica`].
    fn open_replica(&mut self, node_id: NodeId, store: u64) {
        let placement = self.placement();
        let Some(replica_move) = placement.move_of(SHARD) else {
            return;
        };
        let mut local = self.replicas.values().filter(|entry| entry.0 == node_id);
        let is_free =
            local.all(|entry| matches!(entry.1, ReplicaData::Lost | ReplicaData::Deleted));
        let is_assigned_here =
            replica_move.node == node_id.to_string() && replica_move.store_id == store;
        if is_assigned_here
            && is_free
            && !replica_move.cancel_requested
            && !self.replicas.contains_key(&replica_move.to)
        {
            self.replicas
                .insert(replica_move.to, (node_id, ReplicaData::Empty));
        }
    }

    /// See [`Moves::retire_moved`].
    fn retire_moved(&mut self, node_id: NodeId) {
        let placement = self.placement();
        let is_unneeded = |(id, entry): &(&u64, &(NodeId, ReplicaData))| {
            let is_local =
                entry.0 == node_id && matches!(entry.1, ReplicaData::Complete | ReplicaData::Empty);
            let mut assigned = placement.replicas(SHARD).iter();
            let is_placed = assigned.any(|(assigned, _)| assigned.0 == **id);
            let is_needed = placement.needs_replica(SHARD, ReplicaId(**id));
            is_local && !is_placed && (self.deletes_early || !is_needed)
        };
        let unneeded = self.replicas.iter().filter(is_unneeded);
        self.pending_deletion.extend(unneeded.map(|(id, _)| *id));
    }

    /// See [`Moves::request_replacement`] and `rebuild::find_lost_replicas`.
    fn request_replacement(&mut self, node_id: NodeId, store: u64) {
        let placement = self.placement();
        let replica_move = placement.move_of(SHARD);
        let assigned = placement.replicas(SHARD).iter();
        let assigned = assigned
            .filter(|(_, host)| *host == node_id)
            .map(|(id, _)| id.0);
        let incoming = replica_move
            .filter(|replica_move| {
                replica_move.node == node_id.to_string() && replica_move.store_id != store
            })
            .map(|replica_move| replica_move.to);
        let is_lost = |id: &u64| {
            self.replicas
                .get(id)
                .is_none_or(|entry| entry.1 == ReplicaData::Lost)
        };
        let Some(lost) = assigned.chain(incoming).find(is_lost) else {
            return;
        };
        if replica_move.is_some_and(|entry| entry.to != lost || entry.cancel_requested) {
            return;
        }
        self.apply(command::Command::StartMove(StartMove {
            shard: SHARD.0,
            from: lost,
            node: node_id.to_string(),
            reason: String::new(),
            store_id: store,
        }));
    }

    /// Takes the leader's next step: reads the placement or changes the membership. See
    /// [`advance`].
    fn step_leader(&mut self) {
        if !self.can_commit(&self.voters) {
            return;
        }
        let Some(target) = self.target.take() else {
            let placement = self.placement();
            if placement.must_report_replicas(SHARD, self.leader()) {
                self.report_replicas();
                return;
            }
            let replica_move = placement.move_of(SHARD);
            let members = self.voters.union(&self.learners);
            let members = members.map(|id| (ReplicaId(*id), self.node_of(*id)));
            let voters: Vec<ReplicaId> = self.voters.iter().map(|id| ReplicaId(*id)).collect();
            let assigned = placement.replicas(SHARD);
            let (desired, cancelled) =
                target_replicas(assigned, replica_move, &members.collect(), &voters);
            let replica_move = replica_move.map(|replica_move| Report {
                from: replica_move.from,
                to: replica_move.to,
                cancelled,
                was_cancelled: replica_move.cancel_requested,
            });
            if replica_move.is_some() || !self.membership_matches(&desired.replicas) {
                self.target = Some(MembershipTarget {
                    desired,
                    report: replica_move,
                });
            }
            return;
        };
        match self.members(&target.desired).next_step(&target.desired) {
            MembershipStep::Add(new, _) => drop(self.learners.insert(new.0)),
            MembershipStep::AwaitCatchUp(lagging) => self.replace_silent_learner(&target, lagging),
            MembershipStep::SetVoters(voters) => {
                let voters = raw_ids(voters);
                if self.can_commit(&voters) {
                    let previous = std::mem::replace(&mut self.voters, voters);
                    self.learners.extend(previous);
                    self.learners.retain(|id| !self.voters.contains(id));
                }
            }
            MembershipStep::TransferLeader => {
                unreachable!("the model always picks a remaining replica as leader if there is one")
            }
            MembershipStep::Remove(removed) => {
                let removed = raw_ids(removed);
                self.learners.retain(|id| !removed.contains(id));
            }
            MembershipStep::Done => self.report = target.report.or(self.report),
        }
    }

    /// Returns any replica that can lead.
    fn leader(&self) -> ReplicaId {
        let mut voters = self.voters.iter();
        ReplicaId(
            *voters
                .find(|id| self.has_data(**id, ReplicaData::Complete))
                .unwrap(),
        )
    }

    /// See [`super::current_members`]. Replicas that were never opened are omitted, because only
    /// their moves record which node they are on.
    fn report_replicas(&mut self) {
        let members = self.voters.union(&self.learners).copied();
        let mut members: Vec<u64> = members
            .filter(|id| self.replicas.contains_key(id))
            .collect();
        members.sort_by_key(|id| (*id != self.leader().0, !self.voters.contains(id)));
        let replicas = members.into_iter().map(|replica| ReplicaPlacement {
            replica,
            node: self.node_of(replica).to_string(),
        });
        self.apply(command::Command::RecoverShard(RecoverShard {
            shard: SHARD.0,
            replicas: replicas.collect(),
        }));
    }

    fn members(&self, desired: &DesiredReplicas) -> Members {
        let expected = voters(&desired.replicas);
        let complete = |id: &&u64| self.has_data(**id, ReplicaData::Complete);
        let candidates = || self.voters.iter().filter(complete);
        let leader = candidates()
            .find(|id| expected.contains(id))
            .or(candidates().next());
        let ids = |ids: &BTreeSet<u64>| ids.iter().map(|id| ReplicaId(*id)).collect();
        Members {
            leader: ReplicaId(*leader.unwrap()),
            all: ids(&self.voters.union(&self.learners).copied().collect()),
            voters: ids(&self.voters),
            is_joint: false,
            caught_up: ids(&self.learners.iter().filter(complete).copied().collect()),
        }
    }

    /// See [`super::MembershipTarget::move_blocked_by`] and [`super::replace_silent_learner`].
    fn replace_silent_learner(&mut self, target: &MembershipTarget, lagging: ReplicaId) {
        let mut moves = self.cluster.moves.iter();
        let replica_move =
            moves.find(|replica_move| target.desired.incoming == Some(ReplicaId(replica_move.to)));
        let is_blocked =
            |replica_move: &&Move| replica_move.from == 0 && replica_move.to != lagging.0;
        if let Some(replica_move) = replica_move
            .filter(is_blocked)
            .filter(|_| !self.waits_for_dead_learner)
        {
            self.apply(command::Command::StartMove(StartMove {
                shard: SHARD.0,
                from: lagging.0,
                node: replica_move.node.clone(),
                reason: String::new(),
                store_id: replica_move.store_id,
            }));
        }
    }

    fn deliver_report(&mut self) {
        if let Some(report) = self.report.take() {
            self.apply(command::Command::FinishMove(FinishMove {
                shard: SHARD.0,
                from: report.from,
                to: report.to,
                cancelled: report.cancelled,
                saw_cancel_request: report.was_cancelled,
            }));
        }
    }
}

/// Visits every reachable state and returns the number of states.
fn search(initial_state: World) -> usize {
    let mut worlds = vec![initial_state.canonicalize()];
    let mut indexes: HashMap<u128, usize> = HashMap::from([(worlds[0].fingerprint(), 0)]);
    // The fault-free predecessors of each state.
    let mut predecessors = vec![Vec::new()];
    let mut quiescent = Vec::new();
    let mut current = 0;
    while let Some(world) = worlds.get(current).cloned() {
        assert_eq!(world.violated_invariant(), None, "{world:#?}");
        if world.is_quiescent() {
            quiescent.push(current);
        }
        let steps = world.successors().into_iter().map(|next| (next, true));
        let faults = world
            .fault_successors()
            .into_iter()
            .map(|next| (next, false));
        for (next, is_step) in steps.chain(faults) {
            let next = next.canonicalize();
            let index = *indexes.entry(next.fingerprint()).or_insert(worlds.len());
            if index == worlds.len() {
                predecessors.push(Vec::new());
                worlds.push(next);
            }
            if is_step && index != current {
                predecessors[index].push(current);
            }
        }
        current += 1;
    }
    let mut can_settle = vec![false; worlds.len()];
    while let Some(index) = quiescent.pop() {
        if !std::mem::replace(&mut can_settle[index], true) {
            quiescent.extend(&predecessors[index]);
        }
    }
    if let Some(stuck) = can_settle.iter().position(|can_settle| !can_settle) {
        panic!(
            "the moves never finish from this state: {:#?}",
            worlds[stuck]
        );
    }
    worlds.len()
}

/// Returns the number of node state changes to explore. Each multiplies the number of states.
fn node_state_changes() -> u8 {
    if is_full_run() { 3 } else { 2 }
}

#[test]
fn messages_survive_node_removal_and_disk_loss() {
    let faults = FaultBudget {
        disk_losses: 1,
        node_state_changes: node_state_changes(),
    };
    println!("{} states", search(World::new(4, 3, faults)));
}

#[test]
fn single_replica_grows_to_three_while_nodes_leave() {
    let faults = FaultBudget {
        disk_losses: 0,
        node_state_changes: node_state_changes(),
    };
    println!("{} states", search(World::new(4, 1, faults)));
}

/// Regression test: the second replica was lost while the third was being added, and the shard
/// stayed at one voter forever.
#[test]
fn single_replica_grows_to_three_despite_disk_loss() {
    let faults = FaultBudget {
        disk_losses: 1,
        node_state_changes: 0,
    };
    println!("{} states", search(World::new(4, 1, faults)));
}

/// Regression test: the stale state was missing the latest moves, so nodes deleted replicas that
/// had all messages.
#[test]
fn messages_survive_meta_shard_recovery_from_stale_replica() {
    let faults = FaultBudget {
        disk_losses: 0,
        node_state_changes: 0,
    };
    let mut world = World::new(3, 1, faults);
    world.stale_cluster = Some(world.cluster.clone());
    println!("{} states", search(world));
}

#[test]
#[should_panic(expected = "the moves never finish")]
fn detects_move_blocked_by_dead_learner() {
    let faults = FaultBudget {
        disk_losses: 1,
        node_state_changes: 0,
    };
    search(World {
        waits_for_dead_learner: true,
        ..World::new(3, 1, faults)
    });
}

#[test]
#[should_panic(expected = "is a voter but was deleted")]
fn detects_premature_replica_deletion() {
    let faults = FaultBudget {
        disk_losses: 0,
        node_state_changes: 1,
    };
    search(World {
        deletes_early: true,
        ..World::new(4, 3, faults)
    });
}
