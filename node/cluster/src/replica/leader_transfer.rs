//! Leader transfer: pause proposals, wait until the target has caught up, then start an election on
//! the target.
//!
//! The pause is necessary because the target's log must be as long as the leader's when it requests
//! votes.

use std::time::Duration;

use roost_base::ids::{NodeId, ReplicaId};
use roost_proto::peer::{Request, TransferLeader, request, response};

use super::{Error, Replica};
use crate::peer::{Lane, Peers};
use crate::raft::Role;

impl Replica {
    /// Whether another replica can take over quickly: it is a voter, has responded recently, and is
    /// nearly caught up.
    #[must_use]
    pub fn can_transfer_to(&self, target: ReplicaId) -> bool {
        let state = self.group.state().current();
        state.voters.contains(&target)
            && state.is_nearly_caught_up(target)
            && self.group.is_responsive(target)
    }

    /// Transfers leadership to another voter of the shard. Returns once another replica is the
    /// leader.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the target cannot take over (in which case proposals are not paused)
    /// or did not take over in time. This replica then remains the leader, or follows whichever
    /// replica was elected.
    pub async fn transfer_leadership(
        &self,
        peers: &dyn Peers,
        node: NodeId,
        target: ReplicaId,
    ) -> Result<(), Error> {
        if self.group.leader_info().borrow().role != Role::Leader {
            return Ok(());
        }
        // Avoid pausing proposals needlessly.
        if !self.can_transfer_to(target) {
            return Err(Error::Unknown);
        }
        // This pause is the only effect that clients notice.
        let pause_max = self.group.leader_transfer_timeout();
        self.proposer.set_paused(true);
        let transfer = self.transfer_while_paused(peers, node, target, pause_max);
        let result = tokio::time::timeout(pause_max, transfer).await;
        self.proposer.set_paused(false);
        result.unwrap_or(Err(Error::Unknown))
    }

    async fn transfer_while_paused(
        &self,
        peers: &dyn Peers,
        node: NodeId,
        target: ReplicaId,
        pause_max: Duration,
    ) -> Result<(), Error> {
        if !self.group.wait_until_caught_up(target).await {
            return Ok(());
        }
        let request = Request {
            request: Some(request::Request::TransferLeader(TransferLeader {
                replica: target.0,
            })),
        };
        let response = peers
            .call(node, Lane::Control, pause_max, request)
            .await
            .map_err(|_| Error::Unknown)?;
        if !matches!(
            response.response,
            Some(response::Response::TransferLeader(_))
        ) {
            return Err(Error::Unknown);
        }
        let mut leader_info = self.group.leader_info();
        let new_leader = leader_info.wait_for(|leader_info| {
            leader_info.role != Role::Leader && leader_info.leader.is_some()
        });
        // An error means that the group was dropped, which cannot happen while this replica exists.
        drop(new_leader.await);
        Ok(())
    }
}
