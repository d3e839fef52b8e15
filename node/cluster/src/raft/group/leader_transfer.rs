//! The steps of a hand-over of the leadership, as the layers above call them.

use std::time::Duration;

use roost_base::types::ReplicaId;

use super::super::error::Stopped;
use super::{RaftGroup, Role};

impl RaftGroup {
    /// Starts an election now, without a pre-vote. To hand over the leadership: pause proposals at the leader, wait there for
    /// [`RaftGroup::caught_up`] of the target, then call this at the target. The old leader grants its vote at once, unless it has
    /// led for less than `Timing::election_min`. The other followers do the same, unless the old leader's core has sent them
    /// an append within that time.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn elect(&self) -> Result<(), Stopped> {
        self.raft.trigger().elect().await.map_err(|_| Stopped)
    }

    /// How long a leader may pause proposals during a hand-over. If a node dies meanwhile, the pause is no longer than after
    /// the death of a leader. On slow disks there is time for the last entry to reach the target, and for the target's
    /// election.
    #[must_use]
    pub fn leader_transfer_timeout(&self) -> Duration {
        self.timing.election_timeout(true) + self.log.election_sync_time() * 2
    }

    /// Returns true when `target` has all entries of this leader's log, and false when this replica does not lead or no longer
    /// leads. Unless proposals are paused, it may never return.
    pub async fn wait_until_caught_up(&self, target: ReplicaId) -> bool {
        let mut state = self.state();
        let result = state
            .wait_for(|state| state.role != Role::Leader || state.is_caught_up(target))
            .await;
        result.is_ok_and(|state| state.role == Role::Leader)
    }

    /// Whether `target` has answered this replica within the longest election time-out. A leader sends several heartbeats in
    /// that time, so a replica that has not answered is dead, cut off or frozen.
    #[must_use]
    pub fn is_responsive(&self, target: ReplicaId) -> bool {
        self.contact
            .has_recent_response(target, self.timing.election_max)
    }
}
