//! Leader transfer primitives for higher layers.

use std::time::Duration;

use roost_base::ids::ReplicaId;

use super::super::error::Stopped;
use super::{RaftGroup, Role};

impl RaftGroup {
    /// Starts an election immediately, without a pre-vote. To transfer leadership, pause proposals
    /// on the leader, call [`RaftGroup::wait_until_caught_up`] on the leader for the target, and
    /// then call this method on the target. The old leader grants its vote immediately, unless it
    /// has been leader for less than `Timing::election_min`. The other followers also grant theirs
    /// immediately, unless the old leader's core sent them an append within that time.
    ///
    /// # Errors
    /// [`Stopped`] if the group has stopped.
    pub async fn elect(&self) -> Result<(), Stopped> {
        self.raft.trigger().elect().await.map_err(|_| Stopped)
    }

    /// Returns the maximum time that a leader may pause proposals for a leader transfer. If a node
    /// dies during the transfer, the pause is no longer than a failover. On slow disks, the timeout
    /// allows enough time for the last entry to reach the target and for the target to be elected.
    #[must_use]
    pub fn leader_transfer_timeout(&self) -> Duration {
        self.timing.election_timeout(true) + self.log.election_sync_time() * 2
    }

    /// Returns true once `target` has all entries in this leader's log, or false if this replica is
    /// not, or is no longer, the leader. May never return unless proposals are paused.
    pub async fn wait_until_caught_up(&self, target: ReplicaId) -> bool {
        let mut state = self.state();
        let result = state
            .wait_for(|state| state.role != Role::Leader || state.is_caught_up(target))
            .await;
        result.is_ok_and(|state| state.role == Role::Leader)
    }

    /// Whether `target` has responded within the maximum election timeout. A leader sends several
    /// heartbeats in that time, so a replica that has not responded is dead, partitioned or frozen.
    #[must_use]
    pub fn is_responsive(&self, target: ReplicaId) -> bool {
        self.contact
            .has_recent_response(target, self.timing.election_max)
    }
}
