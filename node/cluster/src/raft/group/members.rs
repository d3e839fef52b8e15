//! Changes of a group's members, one at a time. Nothing here waits for a replica without a time limit, so a dead one holds up no
//! change that does not need it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::error::{ClientWriteError, RaftError};
use roost_base::types::{NodeId, ReplicaId};
use roost_state::placement;

use super::{RaftGroup, Role, State};

/// Maximum number of entries that a learner may lack when it gets its vote. It does not delay commits, because the other
/// members are a majority.
const VOTER_LAG_MAX: u64 = 64;

/// Why the members did not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This replica does not lead, or lost the lead during the change.
    #[error("this replica does not lead the shard")]
    NotLeader,
    /// Another change is running.
    #[error("another change of the shard's members is under way")]
    Busy,
    /// The group has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// The copies that a shard should have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Copies {
    /// The replicas and their nodes, the preferred leader first.
    pub all: Vec<(ReplicaId, NodeId)>,
    /// The one of them that is on its way. Until it has caught up, no other replica loses its vote or is removed.
    pub new: Option<ReplicaId>,
}

/// One step towards the copies that a shard should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add this replica, without a vote.
    Add(ReplicaId, NodeId),
    /// Wait until this replica has caught up.
    Await(ReplicaId),
    /// Let these replicas vote, and no others.
    SetVoters(BTreeSet<ReplicaId>),
    /// Hand the leadership over to a voter that stays.
    HandOver,
    /// Remove these replicas.
    Remove(BTreeSet<ReplicaId>),
    /// Nothing is left to do.
    Done,
}

/// The members of a group, as far as the next step depends on them.
#[derive(Debug)]
pub struct Members {
    /// The replica that leads the group.
    pub leader: ReplicaId,
    /// All replicas in the group.
    pub all: BTreeSet<ReplicaId>,
    /// The replicas with a vote. During a change of the voters, those of the old and the new set.
    pub voters: BTreeSet<ReplicaId>,
    /// The voters are changing. A former leader may have left the change half done.
    pub is_changing: bool,
    /// The replicas without a vote that answer and have caught up.
    pub near: BTreeSet<ReplicaId>,
}

impl Members {
    /// What the leader does next, so that the shard gets these copies. A copy that has not caught up delays only the steps that
    /// need it.
    #[must_use]
    pub fn next_step(&self, copies: &Copies) -> Step {
        let mut all = copies.all.iter();
        if let Some((id, node)) = all.find(|(id, _)| !self.all.contains(id)) {
            return Step::Add(*id, *node);
        }
        let voters = placement::voters(&copies.all).iter();
        let voters: BTreeSet<ReplicaId> = voters.map(|(id, _)| *id).collect();
        // A voter need not catch up: it may be down, and then the others are a majority.
        let is_late = |id: &&ReplicaId| !self.voters.contains(id) && !self.near.contains(id);
        if let Some(late) = copies.new.iter().chain(&voters).find(is_late) {
            return Step::Await(*late);
        }
        if !voters.contains(&self.leader) {
            return if self.voters.is_disjoint(&voters) {
                // No voter stays, so the next leader gets its vote before this one loses its own.
                Step::SetVoters(&self.voters | &voters)
            } else {
                Step::HandOver
            };
        }
        if self.is_changing || self.voters != voters {
            return Step::SetVoters(voters);
        }
        let gone = self.all.iter().copied();
        let gone: BTreeSet<ReplicaId> = gone
            .filter(|id| copies.all.iter().all(|(copy, _)| copy != id))
            .collect();
        if gone.is_empty() {
            Step::Done
        } else {
            Step::Remove(gone)
        }
    }
}

impl RaftGroup {
    /// What this replica does next as the leader, so that the shard gets these copies.
    #[must_use]
    pub fn next_step(&self, copies: &Copies) -> Step {
        let state = self.state().now();
        let members = Members {
            leader: self.replica,
            all: state.members.keys().copied().collect(),
            voters: state.voters.iter().copied().collect(),
            is_changing: state.voters_change,
            near: state
                .members
                .keys()
                .copied()
                .filter(|id| self.is_near(&state, *id))
                .collect(),
        };
        members.next_step(copies)
    }

    /// Changes the members by one step. New replicas need not be open yet.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn take_step(&self, step: Step) -> Result<(), ChangeError> {
        let numbers = |ids: BTreeSet<ReplicaId>| ids.into_iter().map(|id| id.0).collect();
        let change = match step {
            Step::Add(id, node) => ChangeMembers::AddNodes(BTreeMap::from([(id.0, node)])),
            Step::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(numbers(voters)),
            Step::Remove(gone) => ChangeMembers::RemoveNodes(numbers(gone)),
            Step::Await(_) | Step::HandOver | Step::Done => return Ok(()),
        };
        // A replica that loses its vote stays a learner until it is removed.
        let written = self.raft.change_membership(change, true).await;
        let written = written.map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(_)) => ChangeError::Busy,
            RaftError::Fatal(_) => ChangeError::Stopped,
        })?;
        // Wait until the state shows the new members.
        let mut state = self.state();
        let index = Some(written.log_id.index);
        let seen =
            state.wait_for(|state| state.role != Role::Leader || state.last_applied >= index);
        seen.await.map_err(|_| ChangeError::Stopped)?;
        Ok(())
    }

    /// Waits until a replica has caught up with this leader, but only for this time. Returns whether this replica still leads.
    pub async fn comes_near(&self, id: ReplicaId, within: Duration) -> bool {
        let mut state = self.state();
        let near = state.wait_for(|state| state.role != Role::Leader || self.is_near(state, id));
        match tokio::time::timeout(within, near).await {
            Ok(state) => state.is_ok_and(|state| state.role == Role::Leader),
            Err(_) => true,
        }
    }

    /// A dead replica is not near, even if it lacked nothing when it last answered.
    fn is_near(&self, state: &State, id: ReplicaId) -> bool {
        let matched = state.matched.get(&id).copied().flatten();
        let lacks_little =
            matched.is_some_and(|matched| Some(matched + VOTER_LAG_MAX) >= state.last_log);
        lacks_little && self.hears(id)
    }
}
