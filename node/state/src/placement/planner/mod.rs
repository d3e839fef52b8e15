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

pub use bootstrap::place;
pub use leaders::next_leaders;
use load_model::Survey;
use roost_base::types::{NodeId, ReplicaId, ShardId};

/// What a node may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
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
pub enum Contact {
    /// It answers. Only a shard with a majority of such nodes can change its copies.
    Answers,
    /// It is silent, and may be restarting.
    Silent,
    /// It has been silent for longer than a restart takes. Moves to it are given up.
    Away,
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
    pub standing: Standing,
    /// Whether it may get new copies now: it is reachable, and its disk has room.
    pub takes: bool,
    /// Whether it is fit to lead shards.
    pub leads: bool,
    /// Whether it answers.
    pub contact: Contact,
}

impl Node {
    /// A healthy node.
    #[must_use]
    pub fn new(id: NodeId, zone: String) -> Self {
        Self {
            id,
            zone,
            standing: Standing::Serving,
            takes: true,
            leads: true,
            contact: Contact::Answers,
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
    pub copies: Vec<(ReplicaId, NodeId)>,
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
pub struct Situation<'a> {
    /// The nodes of the cluster. A copy on any other node is ignored.
    pub nodes: &'a [Node],
    /// All shards.
    pub shards: &'a [Shard],
    /// The moves that have started and not ended.
    pub under_way: &'a [Move],
    /// The wanted number of copies of each shard: the replication factor.
    pub copies: usize,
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
    Copies,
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
pub fn next_moves(situation: &Situation<'_>) -> Vec<(Move, Reason)> {
    let mut survey = Survey::new(situation);
    let needs = survey.needs();
    if needs.is_empty() {
        return survey.even_out();
    }
    let started = needs.into_iter().filter_map(|need| survey.start(need));
    started.collect()
}

/// The moves under way that cannot end: the target is lost, away or unknown, or leaves, or the shard has lost its majority.
/// They must be withdrawn. Otherwise they would prevent other moves of the shard and of the nodes for ever.
#[must_use]
pub fn next_withdrawals(situation: &Situation<'_>) -> Vec<Move> {
    let survey = Survey::new(situation);
    let under_way = situation.under_way.iter().copied();
    under_way
        .filter(|planned| !survey.can_end(planned))
        .collect()
}

/// Why a node cannot leave now, in words for the operator. `None` if all its replicas have somewhere to go. The node
/// need not be [`Standing::Leaving`] yet.
#[must_use]
pub fn obstacle(situation: &Situation<'_>, leaving: NodeId) -> Option<String> {
    let mut nodes = situation.nodes.to_vec();
    let node = nodes.iter_mut().find(|node| node.id == leaving)?;
    if node.standing != Standing::Lost {
        node.standing = Standing::Leaving;
    }
    let nodes = nodes.as_slice();
    let survey = Survey::new(&Situation {
        nodes,
        ..*situation
    });
    let stuck = survey.stuck(leaving);
    if stuck.without_majority > 0 {
        return Some(format!(
            "{} of its replicas cannot move, because most copies of their shards are lost; see `roost shard recover --help`",
            stuck.without_majority
        ));
    }
    let takers = nodes.iter().filter(|node| node.may_take()).count();
    let why = || {
        format!(
            "{} of its replicas have nowhere to go: their shards have up to {} copies, each on another node. Other nodes that \
             take copies now: {takers}. Add a node, or check whether the others are reachable and have free disk space",
            stuck.without_target, stuck.copies
        )
    };
    (stuck.without_target > 0).then(why)
}

impl Shard {
    /// Ends a move: the new replica takes the place of the old one, or is the last.
    fn finish(&mut self, ended: &Move, replica: ReplicaId) {
        let mut copies = self.copies.iter_mut();
        match copies.find(|copy| Some(copy.0) == ended.from) {
            Some(old) => *old = (replica, ended.to),
            None => self.copies.push((replica, ended.to)),
        }
    }

    /// Puts a replica first, and keeps the order of the others.
    fn prefer(&mut self, replica: ReplicaId) {
        if let Some(at) = self.copies.iter().position(|copy| copy.0 == replica) {
            self.copies[..=at].rotate_right(1);
        }
    }
}

impl Node {
    fn may_take(&self) -> bool {
        self.standing == Standing::Serving && self.takes
    }

    fn may_lead(&self) -> bool {
        self.standing == Standing::Serving && self.leads
    }
}
