//! Decides which replicas move to which nodes, and which replica of each shard is preferred as its leader.
//!
//! Pure: every function looks at a [`Situation`] and names only what may start now. The caller carries that out and
//! asks again with the new situation. The same situation gives the same answer on every node, in whatever order its
//! nodes and shards are listed. Replicas stay where they are, unless they must move or a move evens out the load.
//!
//! Three rules always hold. A node has at most one copy of a shard. A new copy goes to a zone with the fewest copies of
//! the shard, so no zone gets a second one while there are as many zones as copies. Among the nodes of these zones the
//! least loaded one is chosen; the hash ring decides between equals.
//!
//! A zone may lie in an outer one, as a host lies in a data centre: `a/1` and `a/2` are two zones in `a`. A new copy then goes to
//! an outer zone with the fewest copies, and there to a zone with the fewest.

mod bootstrap;
mod leaders;
mod load_model;
mod moves;
#[cfg(test)]
mod tests;

pub use bootstrap::initial_placement;
pub use leaders::next_leaders;
use load_model::LoadModel;
use roost_base::types::{NodeId, ReplicaId, ShardId};

/// What a node may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminState {
    /// Everything.
    Serving,
    /// It keeps its replicas, but leads no shard and gets no new replica.
    Drained,
    /// All its replicas move away.
    Leaving,
    /// Its disk will not return. Its replicas are created again elsewhere.
    Lost,
}

/// Whether a node answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// It answers. Only a shard with a majority of such nodes can change its copies.
    Alive,
    /// It is silent, and may be restarting.
    Suspect,
    /// It has been silent for longer than a restart takes. Moves to it are given up.
    Down,
}

/// A node as the planner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its identity.
    pub id: NodeId,
    /// Nodes that may fail together have the same zone. What stands before a slash names the outer zone. A node with an empty zone
    /// is a zone of its own.
    pub zone: String,
    /// What it may be used for.
    pub state: AdminState,
    /// Whether it may get new copies now: it is reachable, and its disk has room.
    pub accepts_replicas: bool,
    /// Whether it is fit to lead shards.
    pub can_lead: bool,
    /// Whether it answers.
    pub liveness: Liveness,
}

impl Node {
    /// A healthy node.
    #[must_use]
    pub fn new(id: NodeId, zone: String) -> Self {
        Self {
            id,
            zone,
            state: AdminState::Serving,
            accepts_replicas: true,
            can_lead: true,
            liveness: Liveness::Alive,
        }
    }
}

/// A shard and its copies. The meta shard is a shard like any other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Its number.
    pub shard: ShardId,
    /// Its replicas and their nodes, the preferred leader first. A replica that a move under way creates is not among
    /// them.
    pub replicas: Vec<(ReplicaId, NodeId)>,
}

/// A shard gets a new replica, which replaces an old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The replica that is replaced. `None`: the shard gets one more copy.
    pub from: Option<ReplicaId>,
    /// The node that gets the new replica.
    pub to: NodeId,
}

/// All that a decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct PlannerInput<'a> {
    /// The nodes of the cluster. A copy on any other node is ignored.
    pub nodes: &'a [Node],
    /// All shards.
    pub shards: &'a [Shard],
    /// The moves that have started and not ended.
    pub active_moves: &'a [Move],
    /// The wanted number of copies of each shard: the replication factor.
    pub replication_factor: usize,
    /// The most moves that lead to a node at a time, and the most that lead away from it. Moves away from a lost node
    /// are not limited, because they cost it nothing. Moves of shards without a majority that answers do not count: they copy
    /// nothing, and would hold up others.
    pub moves_per_node: usize,
}

/// Why a replica moves, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Its node is lost.
    Lost,
    /// The shard has too few copies.
    UnderReplicated,
    /// Its node leaves.
    Leaving,
    /// Its zone has more copies of the shard than necessary.
    Zones,
    /// Its node has at least two replicas more than another node.
    Balance,
}

/// The moves that may start now. A shard has at most one move at a time. Moves for balance start only when no shard
/// needs a more urgent one, and each call starts at most one from each node.
#[must_use]
pub fn next_moves(input: &PlannerInput<'_>) -> Vec<(Move, Reason)> {
    let mut model = LoadModel::new(input);
    let needs = model.required_moves();
    if needs.is_empty() {
        return model.rebalance();
    }
    let started = needs.into_iter().filter_map(|need| model.start(need));
    started.collect()
}

/// The moves under way that cannot end: the target is lost, away or unknown, or leaves, or the shard has lost its majority.
/// They must be withdrawn. Otherwise they would prevent other moves of the shard and of the nodes for ever.
#[must_use]
pub fn next_cancellations(input: &PlannerInput<'_>) -> Vec<Move> {
    let model = LoadModel::new(input);
    let active_moves = input.active_moves.iter().copied();
    active_moves
        .filter(|planned| !model.can_finish(planned))
        .collect()
}

/// Why a node cannot leave now, in words for the operator. `None` if all its replicas have somewhere to go. The node
/// need not be [`Standing::Leaving`] yet.
#[must_use]
pub fn removal_blocker(input: &PlannerInput<'_>, leaving: NodeId) -> Option<String> {
    let mut nodes = input.nodes.to_vec();
    let node = nodes.iter_mut().find(|node| node.id == leaving)?;
    if node.state != AdminState::Lost {
        node.state = AdminState::Leaving;
    }
    let nodes = nodes.as_slice();
    let model = LoadModel::new(&PlannerInput { nodes, ..*input });
    let stuck = model.stuck_replicas(leaving);
    if stuck.without_majority > 0 {
        return Some(format!(
            "{} of its replicas cannot move, because most copies of their shards are lost; see `roost shard recover --help`",
            stuck.without_majority
        ));
    }
    let targets = nodes
        .iter()
        .filter(|node| node.is_eligible_target())
        .count();
    let reason = || {
        format!(
            "{} of its replicas have nowhere to go: their shards have up to {} copies, each on another node. Other nodes that \
             take copies now: {targets}. Add a node, or check whether the others are reachable and have free disk space",
            stuck.without_target, stuck.max_replica_count
        )
    };
    (stuck.without_target > 0).then(reason)
}

impl Shard {
    /// Ends a move: the new replica takes the place of the old one, or is the last.
    fn finish_move(&mut self, finished: &Move, replica: ReplicaId) {
        let mut replicas = self.replicas.iter_mut();
        match replicas.find(|entry| Some(entry.0) == finished.from) {
            Some(old) => *old = (replica, finished.to),
            None => self.replicas.push((replica, finished.to)),
        }
    }

    /// Puts a replica first, and keeps the order of the others.
    fn prefer_leader(&mut self, replica: ReplicaId) {
        if let Some(index) = self.replicas.iter().position(|entry| entry.0 == replica) {
            self.replicas[..=index].rotate_right(1);
        }
    }
}

impl Node {
    fn is_eligible_target(&self) -> bool {
        self.state == AdminState::Serving && self.accepts_replicas
    }

    fn is_eligible_leader(&self) -> bool {
        self.state == AdminState::Serving && self.can_lead
    }
}
