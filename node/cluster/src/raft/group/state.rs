//! A group's state, as exposed to higher layers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::error::Fatal;
use openraft::metrics::RaftServerMetrics;
use roost_base::ids::{NodeId, ReplicaId};
use roost_state::storage::Error;
use tokio::sync::watch;

use super::super::apply::StateGenerations;
use super::super::error::{FirstError, Stopped};
use super::super::replication::LastContact;
use super::super::types::{LogId, Membership, Metrics, Raft, ServerState, Vote};

/// The current role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Leads the group and proposes entries.
    Leader,
    /// Follows a leader and votes in elections.
    Follower,
    /// Has started an election.
    Candidate,
    /// Receives entries but does not vote, because it is not yet a member or is still being added.
    Learner,
    /// The group has stopped. [`State::failure`] is set if the cause was an error.
    Stopped,
}

/// The reason why a group stopped without being shut down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupFailure {
    /// The log or the state is corrupt. The replica will never vote or acknowledge entries again,
    /// and must be replaced.
    Corrupt(String),
    /// The store failed, or was written by a newer version. The node must exit.
    Store(String),
    /// openraft's core stopped for another reason, which is a bug. The supervisor may reopen the
    /// group.
    Crashed(String),
}

/// This replica's view of the group's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The role of this replica.
    pub role: Role,
    /// The latest term that this replica has seen. **A term does not identify a leader**: in
    /// openraft, two replicas may be leader in the same term, one after the other, starting with
    /// the lower replica id. Only the pair (term, replica id) is unique and increasing.
    pub term: u64,
    /// The leader and its node, if known.
    pub leader: Option<(ReplicaId, NodeId)>,
    /// Index of the last log entry.
    pub last_log: Option<u64>,
    /// Index of the last committed entry passed to the state machine. A follower may defer applying
    /// it.
    pub last_applied: Option<u64>,
    /// Leader only: whether the first entry of the leader's own term has been applied, and with it
    /// everything accepted earlier. The leader must not serve reads or attachments until this is
    /// true.
    pub applied_own_term: bool,
    /// Leader only: time since a majority last responded.
    pub quorum_age: Option<Duration>,
    /// Leader only: the match index of each other replica.
    pub matched: BTreeMap<ReplicaId, Option<u64>>,
    /// All members and their nodes.
    pub members: BTreeMap<ReplicaId, NodeId>,
    /// The voters. During joint consensus, the union of the old and new sets.
    pub voters: Vec<ReplicaId>,
    /// Whether the group is in joint consensus, which requires a majority of both the old and the
    /// new voters.
    pub is_joint: bool,
    /// Index up to which the log has been purged.
    pub purged: Option<u64>,
    /// Generation of the current state. It increases when a snapshot is installed; no effects are
    /// emitted for the changes in that snapshot.
    pub generation: u32,
    /// Set if the group stopped because of a failure.
    pub failure: Option<GroupFailure>,
}

/// The leader and the voters, which rarely change. Code that runs per message or waits for a leader
/// change uses this instead of [`State`], which changes with every entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderInfo {
    /// See [`State::role`].
    pub role: Role,
    /// See [`State::term`].
    pub term: u64,
    /// See [`State::leader`].
    pub leader: Option<(ReplicaId, NodeId)>,
    /// See [`State::applied_own_term`].
    pub applied_own_term: bool,
    /// Leader only: whether a majority has responded since this replica became leader.
    pub has_quorum_ack: bool,
    /// The nodes of [`State::voters`]. A node appears twice while a replica on it is being
    /// replaced.
    pub voters: Vec<NodeId>,
}

/// End position of a replica's log. When several replicas are compared by term and then by index,
/// the one with the highest position has every entry that was committed on any of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    /// The term of the last entry.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
    /// Timestamp of the newest batch in the log, in milliseconds since the Unix epoch, or 0 if no
    /// batches are left in the log.
    pub newest_ms: u64,
}

impl LeaderInfo {
    /// Returns the distinct nodes of the voters.
    #[must_use]
    pub fn voting_nodes(&self) -> BTreeSet<NodeId> {
        self.voters.iter().copied().collect()
    }
}

impl State {
    /// Whether this replica is the leader and may serve reads and attachments.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.role == Role::Leader && self.applied_own_term
    }

    /// Whether a replica's log is close enough to this leader's to catch up during a short pause in
    /// proposals.
    #[must_use]
    pub fn is_nearly_caught_up(&self, replica: ReplicaId) -> bool {
        /// Roughly the number of entries that a follower appends in a few round trips.
        const LAG_ENTRIES_MAX: u64 = 1_000;
        let matched = self.matched.get(&replica).copied().flatten();
        self.role == Role::Leader
            && self.last_log.is_some()
            && matched.map(|index| index + LAG_ENTRIES_MAX) >= self.last_log
    }

    /// Whether a replica's log is known to contain all entries of this leader's log.
    #[must_use]
    pub fn is_caught_up(&self, replica: ReplicaId) -> bool {
        let matched = self.matched.get(&replica).copied().flatten();
        self.role == Role::Leader && self.last_log.is_some() && matched == self.last_log
    }
}

/// Watches a group's state. Each read builds a new [`State`]; use [`LeaderInfo`] for frequent
/// reads.
#[derive(Clone)]
pub struct StateWatch {
    metrics: watch::Receiver<Metrics>,
    generations: Arc<StateGenerations>,
    first_error: FirstError,
}

type ServerMetrics = RaftServerMetrics<u64, NodeId>;

impl StateWatch {
    pub(super) fn new(
        raft: &Raft,
        generations: Arc<StateGenerations>,
        first_error: FirstError,
    ) -> Self {
        let metrics = raft.metrics();
        Self {
            metrics,
            generations,
            first_error,
        }
    }

    /// Returns the current state.
    #[must_use]
    pub fn current(&self) -> State {
        // Check this first: metrics read after the channel has closed are final.
        let is_closed = self.metrics.has_changed().is_err();
        let mut state = self.build_state(&self.metrics.borrow());
        if is_closed && state.role != Role::Stopped {
            state.role = Role::Stopped;
            state.failure = Some(GroupFailure::Crashed("openraft's core panicked".to_owned()));
        }
        state
    }

    /// Waits until the state satisfies `predicate`, and returns that state. Wakes the caller for
    /// every entry.
    ///
    /// # Errors
    /// [`Stopped`] if the group stops without satisfying `predicate`.
    pub async fn wait_for(&mut self, predicate: impl Fn(&State) -> bool) -> Result<State, Stopped> {
        loop {
            self.metrics.mark_unchanged();
            let state = self.current();
            if predicate(&state) {
                return Ok(state);
            }
            if self.metrics.changed().await.is_err() {
                return Some(self.current()).filter(predicate).ok_or(Stopped);
            }
        }
    }

    /// Returns [`State::last_applied`] without building the rest of the state.
    pub(super) fn last_applied(&self) -> Option<u64> {
        self.metrics.borrow().last_applied.map(|id| id.index)
    }

    /// Leader only: whether the entire log is applied here and stored on `replica`.
    pub(super) fn is_fully_replicated_to(&self, replica: ReplicaId) -> bool {
        let metrics = self.metrics.borrow();
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|all| *all.get(&replica.0)?);
        matched.is_some()
            && matched == metrics.last_applied
            && matched.map(|id| id.index) == metrics.last_log_index
    }

    /// Leader only: returns the index of the first log entry that another replica is not known to
    /// have.
    pub(super) fn min_retained_index(&self) -> Option<u64> {
        let metrics = self.metrics.borrow();
        let replication = metrics.replication.as_ref()?;
        let members = metrics.membership_config.membership().nodes();
        let mut other_members = members.filter(|(id, _)| **id != metrics.id);
        let next_index = |last: Option<u64>| last.map_or(0, |last| last + 1);
        other_members.try_fold(next_index(metrics.last_log_index), |lowest, (id, _)| {
            // A new leader's metrics do not include the other replicas at first, in which case the
            // result is unknown.
            let matched = replication.get(id)?;
            Some(lowest.min(next_index(matched.map(|id| id.index))))
        })
    }

    fn build_state(&self, metrics: &Metrics) -> State {
        let membership = metrics.membership_config.membership();
        let role = role(metrics.state);
        let replication = metrics.replication.iter().flatten();
        let failure = metrics.running_state.as_ref().err();
        State {
            role,
            term: metrics.current_term,
            leader: leader(metrics.current_leader, membership),
            last_log: metrics.last_log_index,
            last_applied: metrics.last_applied.map(|id| id.index),
            applied_own_term: role == Role::Leader
                && has_applied_own_term(metrics.vote, metrics.last_applied),
            quorum_age: metrics.millis_since_quorum_ack.map(Duration::from_millis),
            matched: replication
                .filter(|(id, _)| **id != metrics.id)
                .map(|(id, matched)| (ReplicaId(*id), matched.map(|id| id.index)))
                .collect(),
            members: membership
                .nodes()
                .map(|(id, node)| (ReplicaId(*id), *node))
                .collect(),
            voters: membership.voter_ids().map(ReplicaId).collect(),
            is_joint: membership.get_joint_config().len() > 1,
            purged: metrics.purged.map(|id| id.index),
            generation: self.generations.prefix().generation,
            failure: failure.and_then(|fatal| classify_failure(fatal, &self.first_error)),
        }
    }
}

/// See [`State::applied_own_term`]. Compares the leader id, not just the term, because two replicas
/// may be leader in the same term, one after the other.
fn has_applied_own_term(vote: Vote, applied: Option<LogId>) -> bool {
    applied.map(|id| id.leader_id) == Some(vote.leader_id)
}

/// Tracks a group's leadership until the group stops. Returns a receiver and the task that updates
/// it.
///
/// openraft's full metrics change several times per entry, and reading every change would add
/// significantly to Raft's own cost. This task therefore mostly watches the server metrics, which
/// rarely change.
pub(super) fn watch_leadership(
    raft: &Raft,
    contact: LastContact,
) -> (
    watch::Receiver<LeaderInfo>,
    impl Future<Output = ()> + use<>,
) {
    let mut server_metrics = raft.server_metrics();
    let mut metrics = raft.metrics();
    let initial = {
        let server_metrics = server_metrics.borrow_and_update();
        contact.set_members(&server_metrics.membership_config);
        leader_info(&server_metrics, &metrics.borrow_and_update())
    };
    let (sender, receiver) = watch::channel(initial);
    let task = async move {
        loop {
            let is_new_leader = {
                let info = sender.borrow();
                info.role == Role::Leader && !(info.applied_own_term && info.has_quorum_ack)
            };
            let changed = tokio::select! {
                changed = server_metrics.changed() => changed,
                changed = metrics.changed(), if is_new_leader => changed,
            };
            contact.wake();
            let mut current = {
                let server_metrics = server_metrics.borrow_and_update();
                contact.set_members(&server_metrics.membership_config);
                leader_info(&server_metrics, &metrics.borrow_and_update())
            };
            if changed.is_err() {
                current.role = Role::Stopped;
            }
            sender.send_if_modified(|previous| {
                let modified = *previous != current;
                *previous = current;
                modified
            });
            if changed.is_err() {
                return;
            }
        }
    };
    (receiver, task)
}

/// Builds the `LeaderInfo`. `metrics` may be slightly older than `server_metrics`; in that case
/// `metrics` is about to change, which triggers another call.
fn leader_info(server_metrics: &ServerMetrics, metrics: &Metrics) -> LeaderInfo {
    let membership = server_metrics.membership_config.membership();
    let role = role(server_metrics.state);
    let is_leader = role == Role::Leader;
    let voters = membership.voter_ids();
    LeaderInfo {
        role,
        term: server_metrics.vote.leader_id.term,
        leader: leader(server_metrics.current_leader, membership),
        applied_own_term: is_leader
            && has_applied_own_term(server_metrics.vote, metrics.last_applied),
        has_quorum_ack: is_leader && metrics.millis_since_quorum_ack.is_some(),
        voters: voters
            .filter_map(|id| membership.get_node(&id).copied())
            .collect(),
    }
}

fn leader(leader: Option<u64>, membership: &Membership) -> Option<(ReplicaId, NodeId)> {
    let leader = leader?;
    Some((ReplicaId(leader), *membership.get_node(&leader)?))
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}

fn classify_failure(fatal: &Fatal<u64>, first_error: &FirstError) -> Option<GroupFailure> {
    match (fatal, first_error.get()) {
        (_, Some(error @ Error::Corrupt { .. })) => Some(GroupFailure::Corrupt(error.to_string())),
        (_, Some(error)) => Some(GroupFailure::Store(error.to_string())),
        (Fatal::Stopped, None) => None,
        (fatal, None) => Some(GroupFailure::Crashed(fatal.to_string())),
    }
}
