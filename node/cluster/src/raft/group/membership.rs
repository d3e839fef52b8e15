//! Membership changes, one at a time. Every wait for a replica has a timeout, so a dead replica
//! blocks only the changes that need it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::error::{ClientWriteError, RaftError};
use roost_base::ids::{NodeId, ReplicaId};
use roost_state::placement;

use super::{RaftGroup, Role, State};

/// Maximum number of entries by which a learner may lag when it is promoted to voter. This lag does
/// not delay commits, because the other members form a majority without it.
const VOTER_LAG_MAX: u64 = 64;

/// Error returned when a membership change fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This replica is not the leader, or lost leadership during the change.
    #[error("this replica is not the shard's leader")]
    NotLeader,
    /// Another change is in progress.
    #[error("another membership change is in progress for this shard")]
    Busy,
    /// The group has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// The desired set of replicas for a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DesiredReplicas {
    /// The replicas and their nodes, with the preferred leader first.
    pub replicas: Vec<(ReplicaId, NodeId)>,
    /// The replica that is being added. Until it has caught up, no other replica is demoted or
    /// removed.
    pub incoming: Option<ReplicaId>,
}

/// One step toward a shard's desired replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Add this replica as a learner.
    Add(ReplicaId, NodeId),
    /// Wait until this replica has caught up.
    AwaitCatchUp(ReplicaId),
    /// Make exactly these replicas the voters.
    SetVoters(BTreeSet<ReplicaId>),
    /// Transfer leadership to a voter that remains in the group.
    TransferLeader,
    /// Remove these replicas.
    Remove(BTreeSet<ReplicaId>),
    /// The membership already matches the desired replicas.
    Done,
}

/// The parts of a group's membership that determine the next step.
#[derive(Debug)]
pub struct Members {
    /// The group's leader.
    pub leader: ReplicaId,
    /// All replicas in the group.
    pub all: BTreeSet<ReplicaId>,
    /// The voters. During joint consensus, the union of the old and new sets.
    pub voters: BTreeSet<ReplicaId>,
    /// Whether the group is in joint consensus. A previous leader may have left the change
    /// incomplete.
    pub is_joint: bool,
    /// Learners that are responsive and have caught up.
    pub caught_up: BTreeSet<ReplicaId>,
}

impl Members {
    /// Returns the leader's next step toward the desired replicas. A lagging replica delays only
    /// the steps that need it.
    #[must_use]
    pub fn next_step(&self, desired: &DesiredReplicas) -> MembershipStep {
        let mut replicas = desired.replicas.iter();
        if let Some((id, node)) = replicas.find(|(id, _)| !self.all.contains(id)) {
            return MembershipStep::Add(*id, *node);
        }
        let voters = placement::voters(&desired.replicas).iter();
        let voters: BTreeSet<ReplicaId> = voters.map(|(id, _)| *id).collect();
        // An existing voter does not have to catch up. It may be down, in which case the other
        // voters form a majority.
        let is_lagging =
            |id: &&ReplicaId| !self.voters.contains(id) && !self.caught_up.contains(id);
        if let Some(lagging) = desired.incoming.iter().chain(&voters).find(is_lagging) {
            return MembershipStep::AwaitCatchUp(*lagging);
        }
        if !voters.contains(&self.leader) {
            return if self.voters.is_disjoint(&voters) {
                // None of the current voters will remain, so promote the next leader before
                // demoting this one.
                MembershipStep::SetVoters(&self.voters | &voters)
            } else {
                MembershipStep::TransferLeader
            };
        }
        if self.is_joint || self.voters != voters {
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
    /// Returns this leader's next step toward the desired replicas.
    #[must_use]
    pub fn next_step(&self, desired: &DesiredReplicas) -> MembershipStep {
        let state = self.state().current();
        let members = Members {
            leader: self.replica,
            all: state.members.keys().copied().collect(),
            voters: state.voters.iter().copied().collect(),
            is_joint: state.is_joint,
            caught_up: state
                .members
                .keys()
                .copied()
                .filter(|id| self.is_promotable(&state, *id))
                .collect(),
        };
        members.next_step(desired)
    }

    /// Applies one membership step. New replicas do not have to be open yet.
    ///
    /// # Errors
    /// [`ChangeError`] if this replica is not the leader, another change is in progress, or the
    /// group has stopped.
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
        // A demoted voter remains a learner until it is removed.
        #[expect(clippy::disallowed_methods, reason = "passed to `run_write`")]
        let write = self.raft.change_membership(change, true);
        let response = self.run_write(write).await.ok_or(ChangeError::NotLeader)?;
        let response = response.map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(_)) => ChangeError::Busy,
            RaftError::Fatal(_) => ChangeError::Stopped,
        })?;
        // Wait until the state reflects the new membership.
        let mut state = self.state();
        let index = Some(response.log_id.index);
        let applied =
            state.wait_for(|state| state.role != Role::Leader || state.last_applied >= index);
        applied.await.map_err(|_| ChangeError::Stopped)?;
        Ok(())
    }

    /// Waits up to `timeout` for a replica to catch up with this leader. Returns whether this
    /// replica is still the leader.
    pub async fn wait_for_learner(&self, id: ReplicaId, timeout: Duration) -> bool {
        let mut state = self.state();
        let caught_up =
            state.wait_for(|state| state.role != Role::Leader || self.is_promotable(state, id));
        match tokio::time::timeout(timeout, caught_up).await {
            Ok(state) => state.is_ok_and(|state| state.role == Role::Leader),
            Err(_) => true,
        }
    }

    /// Whether a replica is responsive and nearly caught up. A dead replica does not qualify, even
    /// if it was up to date when it last responded.
    fn is_promotable(&self, state: &State, id: ReplicaId) -> bool {
        let matched = state.matched.get(&id).copied().flatten();
        let is_caught_up =
            matched.is_some_and(|matched| Some(matched + VOTER_LAG_MAX) >= state.last_log);
        is_caught_up && self.is_responsive(id)
    }
}
