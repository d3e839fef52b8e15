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
pub struct DesiredReplicas {
    /// The replicas and their nodes, the preferred leader first.
    pub replicas: Vec<(ReplicaId, NodeId)>,
    /// The one of them that is on its way. Until it has caught up, no other replica loses its vote or is removed.
    pub incoming: Option<ReplicaId>,
}

/// One step towards the copies that a shard should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Add this replica, without a vote.
    Add(ReplicaId, NodeId),
    /// Wait until this replica has caught up.
    AwaitCatchUp(ReplicaId),
    /// Let these replicas vote, and no others.
    SetVoters(BTreeSet<ReplicaId>),
    /// Hand the leadership over to a voter that stays.
    TransferLeader,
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
    pub caught_up: BTreeSet<ReplicaId>,
}

impl Members {
    /// What the leader does next, so that the shard gets these copies. A copy that has not caught up delays only the steps that
    /// need it.
    #[must_use]
    pub fn next_step(&self, desired: &DesiredReplicas) -> MembershipStep {
        let mut replicas = desired.replicas.iter();
        if let Some((id, node)) = replicas.find(|(id, _)| !self.all.contains(id)) {
            return MembershipStep::Add(*id, *node);
        }
        let voters = placement::voters(&desired.replicas).iter();
        let voters: BTreeSet<ReplicaId> = voters.map(|(id, _)| *id).collect();
        // A voter need not catch up: it may be down, and then the others are a majority.
        let is_lagging =
            |id: &&ReplicaId| !self.voters.contains(id) && !self.caught_up.contains(id);
        if let Some(lagging) = desired.incoming.iter().chain(&voters).find(is_lagging) {
            return MembershipStep::AwaitCatchUp(*lagging);
        }
        if !voters.contains(&self.leader) {
            return if self.voters.is_disjoint(&voters) {
                // No voter stays, so the next leader gets its vote before this one loses its own.
                MembershipStep::SetVoters(&self.voters | &voters)
            } else {
                MembershipStep::TransferLeader
            };
        }
        if self.is_changing || self.voters != voters {
            return MembershipStep::SetVoters(voters);
        }
        let removed = self.all.iter().copied();
        let removed: BTreeSet<ReplicaId> = removed
            .filter(|id| desired.replicas.iter().all(|(replica, _)| replica != id))
            .collect();
        if removed.is_empty() {
            MembershipStep::Done
        } else {
            MembershipStep::Remove(removed)
        }
    }
}

impl RaftGroup {
    /// What this replica does next as the leader, so that the shard gets these copies.
    #[must_use]
    pub fn next_step(&self, desired: &DesiredReplicas) -> MembershipStep {
        let state = self.state().current();
        let members = Members {
            leader: self.replica,
            all: state.members.keys().copied().collect(),
            voters: state.voters.iter().copied().collect(),
            is_changing: state.is_joint,
            caught_up: state
                .members
                .keys()
                .copied()
                .filter(|id| self.is_promotable(&state, *id))
                .collect(),
        };
        members.next_step(desired)
    }

    /// Changes the members by one step. New replicas need not be open yet.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn apply_step(&self, step: MembershipStep) -> Result<(), ChangeError> {
        let raw_ids = |ids: BTreeSet<ReplicaId>| ids.into_iter().map(|id| id.0).collect();
        let change = match step {
            MembershipStep::Add(id, node) => {
                ChangeMembers::AddNodes(BTreeMap::from([(id.0, node)]))
            }
            MembershipStep::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(raw_ids(voters)),
            MembershipStep::Remove(removed) => ChangeMembers::RemoveNodes(raw_ids(removed)),
            MembershipStep::AwaitCatchUp(_)
            | MembershipStep::TransferLeader
            | MembershipStep::Done => return Ok(()),
        };
        // A replica that loses its vote stays a learner until it is removed.
        let response = self.raft.change_membership(change, true).await;
        let response = response.map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(_)) => ChangeError::Busy,
            RaftError::Fatal(_) => ChangeError::Stopped,
        })?;
        // Wait until the state shows the new members.
        let mut state = self.state();
        let index = Some(response.log_id.index);
        let applied =
            state.wait_for(|state| state.role != Role::Leader || state.last_applied >= index);
        applied.await.map_err(|_| ChangeError::Stopped)?;
        Ok(())
    }

    /// Waits until a replica has caught up with this leader, but only for this time. Returns whether this replica still leads.
    pub async fn wait_for_learner(&self, id: ReplicaId, timeout: Duration) -> bool {
        let mut state = self.state();
        let caught_up =
            state.wait_for(|state| state.role != Role::Leader || self.is_promotable(state, id));
        match tokio::time::timeout(timeout, caught_up).await {
            Ok(state) => state.is_ok_and(|state| state.role == Role::Leader),
            Err(_) => true,
        }
    }

    /// A dead replica is not near, even if it lacked nothing when it last answered.
    fn is_promotable(&self, state: &State, id: ReplicaId) -> bool {
        let matched = state.matched.get(&id).copied().flatten();
        let is_caught_up =
            matched.is_some_and(|matched| Some(matched + VOTER_LAG_MAX) >= state.last_log);
        is_caught_up && self.is_responsive(id)
    }
}
