//! Decides which replicas move to which nodes, and which replica of each shard is the preferred
//! leader.
//!
//! All functions are pure: they inspect a [`PlannerInput`] and return only the actions that may
//! start now. The caller executes them and calls the planner again with the updated input. The same
//! input gives the same result on every node, regardless of the order of its nodes and shards.
//! Replicas stay in place unless they must move or a move improves the balance.
//!
//! Three invariants always hold. A node has at most one replica of a shard. A new replica goes to a
//! zone with the fewest replicas of that shard, so a zone never gets a second replica as long as
//! there are as many zones as replicas. Within those zones the least loaded node is chosen, and the
//! hash ring breaks ties.
//!
//! Zones can be nested, like hosts in a data center: `a/1` and `a/2` are two zones in the outer
//! zone `a`. A new replica then goes to an outer zone with the fewest replicas, and within that
//! outer zone to a zone with the fewest replicas.

mod bootstrap;
mod leaders;
mod load_model;
mod moves;
#[cfg(test)]
mod tests;

pub use bootstrap::initial_placement;
pub use leaders::next_leaders;
use load_model::LoadModel;
use roost_base::ids::{NodeId, ReplicaId, ShardId};

/// Administrative state of a node, which determines what it may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminState {
    /// No restrictions.
    Serving,
    /// The node keeps its replicas, but does not lead any shards or receive new replicas.
    Drained,
    /// All of the node's replicas are moved away.
    Leaving,
    /// The node's disk is permanently lost. Its replicas are rebuilt elsewhere.
    Lost,
}

/// Whether a node is responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The node responds. A shard can change its membership only if a majority of its nodes
    /// respond.
    Alive,
    /// The node is not responding, but may be restarting.
    Suspect,
    /// The node has been unresponsive for longer than a restart takes. Moves to it are canceled.
    Down,
}

/// The planner's view of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Node id.
    pub id: NodeId,
    /// Failure domain: nodes that may fail together share a zone. The part before a slash is the
    /// outer zone. A node with an empty zone forms its own zone.
    pub zone: String,
    /// Administrative state.
    pub state: AdminState,
    /// Whether the node can accept new replicas now: it is reachable and has free disk space.
    pub accepts_replicas: bool,
    /// Whether the node is healthy enough to lead shards.
    pub can_lead: bool,
    /// Whether the node is responding.
    pub liveness: Liveness,
}

impl Node {
    /// Creates a healthy node.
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

/// A shard and its replicas. The meta shard is treated like any other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Shard id.
    pub shard: ShardId,
    /// Replicas and their nodes, with the preferred leader first. Excludes any replica that an
    /// active move is creating.
    pub replicas: Vec<(ReplicaId, NodeId)>,
}

/// The creation of a new replica of a shard, optionally replacing an old replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The replica to replace, or `None` to add a replica.
    pub from: Option<ReplicaId>,
    /// The node that receives the new replica.
    pub to: NodeId,
}

/// All inputs to a planning decision.
#[derive(Clone, Copy, Debug)]
pub struct PlannerInput<'a> {
    /// The nodes of the cluster. Replicas on nodes that are not listed here are ignored.
    pub nodes: &'a [Node],
    /// All shards.
    pub shards: &'a [Shard],
    /// Moves in progress.
    pub active_moves: &'a [Move],
    /// Desired number of replicas per shard.
    pub replication_factor: usize,
    /// Maximum number of concurrent moves to a node, and likewise from a node. Moves from a lost
    /// node are unlimited because they do not put any load on it. Moves of shards without a
    /// responsive majority do not count, because they are not copying anything and would block
    /// other moves.
    pub moves_per_node: usize,
}

/// Reason for a move, in decreasing order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The replica's node is lost.
    Lost,
    /// The shard has too few replicas.
    UnderReplicated,
    /// The replica's node is leaving.
    Leaving,
    /// The replica's zone has more replicas of the shard than necessary.
    Zones,
    /// The replica's node has at least two more replicas than another node.
    Balance,
}

/// Returns the moves that may start now. A shard has at most one move at a time. Rebalancing moves
/// start only when no shard needs a more urgent move, and each call starts at most one rebalancing
/// move per source node.
#[must_use]
pub fn next_moves(input: &PlannerInput<'_>) -> Vec<(Move, Reason)> {
    let mut model = LoadModel::new(input);
    let required_moves = model.required_moves();
    if required_moves.is_empty() {
        return model.rebalance();
    }
    let moves = required_moves
        .into_iter()
        .filter_map(|required_move| model.start_move(required_move));
    moves.collect()
}

/// Returns the active moves that cannot finish: the target is lost, down, unknown or leaving, or
/// the shard has lost its majority. These moves must be canceled, or they would forever block other
/// moves that involve the same shard or nodes.
#[must_use]
pub fn next_cancellations(input: &PlannerInput<'_>) -> Vec<Move> {
    let model = LoadModel::new(input);
    let active_moves = input.active_moves.iter().copied();
    active_moves
        .filter(|active_move| !model.can_finish(active_move))
        .collect()
}

/// Returns an operator-facing explanation of why a node cannot be removed now, or `None` if all its
/// replicas have a target. The node does not have to be [`AdminState::Leaving`] yet.
#[must_use]
pub fn removal_blocker(input: &PlannerInput<'_>, node_id: NodeId) -> Option<String> {
    let mut nodes = input.nodes.to_vec();
    let node = nodes.iter_mut().find(|node| node.id == node_id)?;
    if node.state != AdminState::Lost {
        node.state = AdminState::Leaving;
    }
    let nodes = nodes.as_slice();
    let model = LoadModel::new(&PlannerInput { nodes, ..*input });
    let stuck_replicas = model.stuck_replicas(node_id);
    if stuck_replicas.without_majority > 0 {
        return Some(format!(
            "{} of its replicas cannot move because most replicas of their shards are lost; see \
             `roost shard recover --help`",
            stuck_replicas.without_majority
        ));
    }
    let targets = nodes
        .iter()
        .filter(|node| node.is_eligible_target())
        .count();
    let reason = || {
        format!(
            "{} of its replicas have nowhere to go: their shards have up to {} replicas, each on \
             a different node. Other nodes currently accepting replicas: {targets}. Add a node, \
             or check that the others are reachable and have free disk space",
            stuck_replicas.without_target, stuck_replicas.max_replica_count
        )
    };
    (stuck_replicas.without_target > 0).then(reason)
}

impl Shard {
    /// Applies a finished move: the new replica replaces the old one, or is appended.
    fn finish_move(&mut self, finished_move: &Move, replica: ReplicaId) {
        let mut replicas = self.replicas.iter_mut();
        match replicas.find(|entry| Some(entry.0) == finished_move.from) {
            Some(old) => *old = (replica, finished_move.to),
            None => self.replicas.push((replica, finished_move.to)),
        }
    }

    /// Moves a replica to the front of the replica list, preserving the order of the other
    /// replicas.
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
