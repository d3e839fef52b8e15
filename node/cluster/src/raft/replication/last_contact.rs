//! Tracks when the other replicas last responded. This determines whether this replica starts an
//! election, grants a pre-vote, or may remain leader. Also stores the first log index that other
//! replicas may still need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::{NodeId, ReplicaId};
use tokio::time::Instant;

use super::super::types::{Membership, StoredMembership};

/// Last contact times, with one entry per current or former member. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LastContact {
    local_replica: ReplicaId,
    state: Arc<Mutex<ContactState>>,
}

#[derive(Debug)]
struct ContactState {
    /// Time at which the group was opened. It stands in for the last response of a replica that has
    /// never responded.
    opened_at: Instant,
    /// Time of each other replica's last response.
    responses: BTreeMap<ReplicaId, Instant>,
    /// Time at which openraft's core on each other replica last responded to the local core. Most
    /// heartbeats bypass both cores.
    core_responses: BTreeMap<ReplicaId, Instant>,
    /// Time of the last contact from a leader, or from a candidate that this replica voted for.
    leader_contact: Instant,
    members: Arc<StoredMembership>,
    min_retained_index: u64,
}

impl LastContact {
    pub(crate) fn new(local_replica: ReplicaId) -> Self {
        let opened_at = Instant::now();
        let state = ContactState {
            opened_at,
            responses: BTreeMap::new(),
            core_responses: BTreeMap::new(),
            leader_contact: opened_at,
            members: Arc::default(),
            min_retained_index: 0,
        };
        Self {
            local_replica,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Records a response from another replica.
    pub(crate) fn record_response(&self, replica: ReplicaId) {
        self.state.lock().responses.insert(replica, Instant::now());
    }

    /// Records a response from openraft's core on another replica to the local core.
    pub(crate) fn record_core_response(&self, replica: ReplicaId) {
        self.state
            .lock()
            .core_responses
            .insert(replica, Instant::now());
    }

    /// Whether the cores of all connected members have responded within `window`. A member is
    /// connected if it has responded to anything within `contact_window`.
    pub(crate) fn have_cores_responded(&self, contact_window: Duration, window: Duration) -> bool {
        let state = self.state.lock();
        let mut members = state
            .members
            .membership()
            .nodes()
            .map(|(id, _)| ReplicaId(*id));
        members.all(|id| {
            !is_recent(&state.responses, id, contact_window)
                || is_recent(&state.core_responses, id, window)
        })
    }

    /// Records contact from a leader, or from a candidate that this replica voted for.
    pub(crate) fn record_leader_contact(&self) {
        self.state.lock().leader_contact = Instant::now();
    }

    pub(crate) fn set_members(&self, members: &Arc<StoredMembership>) {
        self.state.lock().members = Arc::clone(members);
    }

    /// Sets the index before which the log is durable on all replicas. The leader computes it and
    /// reports it to its followers.
    pub(crate) fn set_needed_from(&self, index: u64) {
        self.state.lock().min_retained_index = index;
    }

    /// Returns the index of the first log entry that another replica may still need, or 0 if
    /// unknown.
    pub(crate) fn min_retained_index(&self) -> u64 {
        self.state.lock().min_retained_index
    }

    pub(crate) fn has_recent_response(&self, replica: ReplicaId, window: Duration) -> bool {
        is_recent(&self.state.lock().responses, replica, window)
    }

    /// Returns the other members that have not responded within `window`, and their nodes.
    pub(crate) fn members_without_recent_response(
        &self,
        window: Duration,
    ) -> Vec<(ReplicaId, NodeId)> {
        let state = self.state.lock();
        let members = state.members.membership().nodes();
        let members = members.map(|(id, node)| (ReplicaId(*id), *node));
        members
            .filter(|(id, _)| {
                *id != self.local_replica && !is_recent(&state.responses, *id, window)
            })
            .collect()
    }

    /// Returns the time of the last leader contact.
    pub(crate) fn last_leader_contact(&self) -> Instant {
        self.state.lock().leader_contact
    }

    /// Returns the time since the given replica last responded or, if it never has, since this
    /// replica was opened.
    pub(crate) fn time_since_response(&self, replica: ReplicaId) -> Duration {
        self.state.lock().time_since_response(replica)
    }

    /// Returns the time since a majority of the voters last responded; this replica always counts
    /// as responsive. During joint consensus, both sets need a majority.
    pub(crate) fn time_since_quorum(&self) -> Duration {
        let state = self.state.lock();
        let age = |id: &u64| {
            if *id == self.local_replica.0 {
                Duration::ZERO
            } else {
                state.time_since_response(ReplicaId(*id))
            }
        };
        let sets = state.members.membership().get_joint_config();
        let quorum_ages = sets.iter().filter(|set| !set.is_empty()).map(|set| {
            let mut ages: Vec<Duration> = set.iter().map(age).collect();
            ages.sort_unstable();
            ages[ages.len() / 2]
        });
        quorum_ages.max().unwrap_or_default()
    }
}

impl ContactState {
    fn time_since_response(&self, replica: ReplicaId) -> Duration {
        self.responses
            .get(&replica)
            .unwrap_or(&self.opened_at)
            .elapsed()
    }
}

fn is_recent(
    responses: &BTreeMap<ReplicaId, Instant>,
    replica: ReplicaId,
    window: Duration,
) -> bool {
    let responded_at = responses.get(&replica);
    responded_at.is_some_and(|responded_at| responded_at.elapsed() <= window)
}

/// Whether the replicas that satisfy `includes` are a majority of the voters. During joint
/// consensus, both sets need a majority.
pub(crate) fn is_majority(members: &Membership, includes: impl Fn(ReplicaId) -> bool) -> bool {
    members.get_joint_config().iter().all(|set| {
        let count = set.iter().filter(|id| includes(ReplicaId(**id))).count();
        2 * count > set.len()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn members(sets: &[&[u64]]) -> StoredMembership {
        let sets: Vec<BTreeSet<u64>> = sets
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect();
        let all = sets.iter().flatten().copied();
        let nodes: BTreeMap<u64, NodeId> =
            all.map(|id| (id, NodeId::from_bytes([0; 16]))).collect();
        StoredMembership::new(None, Membership::new(sets, nodes))
    }

    /// The time since a quorum responded is that of the slowest member needed to form a majority.
    #[tokio::test(start_paused = true)]
    async fn time_since_quorum_tracks_majority_of_voters() {
        let contact = LastContact::new(ReplicaId(1));
        assert_eq!(
            contact.time_since_quorum(),
            Duration::ZERO,
            "should be zero while there are no voters"
        );
        contact.set_members(&Arc::new(members(&[&[1, 2, 3]])));
        tokio::time::advance(SECOND).await;
        assert_eq!(
            contact.time_since_quorum(),
            SECOND,
            "should be measured from when the group was opened"
        );
        contact.record_response(ReplicaId(2));
        assert_eq!(contact.time_since_quorum(), Duration::ZERO);
        tokio::time::advance(SECOND).await;
        contact.record_response(ReplicaId(9));
        assert_eq!(
            contact.time_since_quorum(),
            SECOND,
            "a learner's response should not count"
        );
        contact.record_response(ReplicaId(2));
        let quiet_ids = |contact: &LastContact| {
            contact
                .members_without_recent_response(SECOND)
                .into_iter()
                .map(|(id, _)| id.0)
        };
        assert!(quiet_ids(&contact).eq([3]));
        contact.record_response(ReplicaId(3));
        assert_eq!(quiet_ids(&contact).count(), 0);
        contact.set_members(&Arc::new(members(&[&[1]])));
        assert_eq!(
            contact.time_since_quorum(),
            Duration::ZERO,
            "a single voter should be its own majority"
        );
    }

    /// While replica 3 is being replaced by replica 4, a response from replica 2 completes both
    /// majorities. A response from only replica 3 or only replica 4 does not.
    #[tokio::test(start_paused = true)]
    async fn joint_consensus_requires_both_majorities() {
        let contact = LastContact::new(ReplicaId(1));
        contact.set_members(&Arc::new(members(&[&[1, 2, 3], &[1, 2, 4]])));
        tokio::time::advance(SECOND).await;
        contact.record_response(ReplicaId(4));
        assert_eq!(contact.time_since_quorum(), SECOND);
        contact.record_response(ReplicaId(2));
        assert_eq!(contact.time_since_quorum(), Duration::ZERO);

        let members = members(&[&[1, 2, 3], &[1, 2, 4]]);
        let has_majority =
            |ids: &[u64]| is_majority(members.membership(), |id| ids.contains(&id.0));
        assert!(has_majority(&[1, 2]));
        assert!(!has_majority(&[1, 4]));
        assert!(has_majority(&[1, 3, 4]));
    }
}
