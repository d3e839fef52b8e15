//! Tracks when the other replicas last responded. This determines whether the replica starts an
//! election, grants a pre-vote, or may remain leader. Also stores the index from which other
//! replicas may still need the log.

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
    me: ReplicaId,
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
    needed_from: u64,
}

impl LastContact {
    pub(crate) fn new(me: ReplicaId) -> Self {
        let opened_at = Instant::now();
        let state = ContactState {
            opened_at,
            responses: BTreeMap::new(),
            core_responses: BTreeMap::new(),
            leader_contact: opened_at,
            members: Arc::default(),
            needed_from: 0,
        };
        Self {
            me,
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
        self.state.lock().needed_from = index;
    }

    /// Returns the index of the first log entry that another replica may lack, or 0 if unknown.
    pub(crate) fn needed_from(&self) -> u64 {
        self.state.lock().needed_from
    }

    pub(crate) fn has_recent_response(&self, replica: ReplicaId, window: Duration) -> bool {
        is_recent(&self.state.lock().responses, replica, window)
    }

    /// Returns the other members that have not responded within `window`, and their nodes.
    pub(crate) fn silent_members(&self, window: Duration) -> Vec<(ReplicaId, NodeId)> {
        let state = self.state.lock();
        let members = state.members.membership().nodes();
        let members = members.map(|(id, node)| (ReplicaId(*id), *node));
        members
            .filter(|(id, _)| *id != self.me && !is_recent(&state.responses, *id, window))
            .collect()
    }

    /// Returns the time of the last leader contact.
    pub(crate) fn last_leader_contact(&self) -> Instant {
        self.state.lock().leader_contact
    }

    /// Returns the time since the given replica last responded or, if it never has, since this
    /// replica was opened.
    pub(crate) fn silence_of(&self, replica: ReplicaId) -> Duration {
        self.state.lock().silence_of(replica)
    }

    /// Returns the time since a majority of the voters last responded; this replica always counts
    /// as responsive. During joint consensus, both sets need a majority.
    pub(crate) fn quorum_silence(&self) -> Duration {
        let state = self.state.lock();
        let age = |id: &u64| {
            if *id == self.me.0 {
                Duration::ZERO
            } else {
                state.silence_of(ReplicaId(*id))
            }
        };
        let sets = state.members.membership().get_joint_config();
        let silences = sets.iter().filter(|set| !set.is_empty()).map(|set| {
            let mut ages: Vec<Duration> = set.iter().map(age).collect();
            ages.sort_unstable();
            ages[ages.len() / 2]
        });
        silences.max().unwrap_or_default()
    }
}

impl ContactState {
    fn silence_of(&self, replica: ReplicaId) -> Duration {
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
    let at = responses.get(&replica);
    at.is_some_and(|at| at.elapsed() <= window)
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

    /// The quorum's silence is that of the least recently responsive member needed for a majority.
    #[tokio::test(start_paused = true)]
    async fn quorum_silence_tracks_majority_of_voters() {
        let contact = LastContact::new(ReplicaId(1));
        assert_eq!(contact.quorum_silence(), Duration::ZERO, "no voters yet");
        contact.set_members(&Arc::new(members(&[&[1, 2, 3]])));
        tokio::time::advance(SECOND).await;
        assert_eq!(
            contact.quorum_silence(),
            SECOND,
            "measured from when the group was opened"
        );
        contact.record_response(ReplicaId(2));
        assert_eq!(contact.quorum_silence(), Duration::ZERO);
        tokio::time::advance(SECOND).await;
        contact.record_response(ReplicaId(9));
        assert_eq!(contact.quorum_silence(), SECOND, "a learner does not count");
        contact.record_response(ReplicaId(2));
        let silent = |contact: &LastContact| {
            contact
                .silent_members(SECOND)
                .into_iter()
                .map(|(id, _)| id.0)
        };
        assert!(silent(&contact).eq([3]));
        contact.record_response(ReplicaId(3));
        assert_eq!(silent(&contact).count(), 0);
        contact.set_members(&Arc::new(members(&[&[1]])));
        assert_eq!(contact.quorum_silence(), Duration::ZERO, "the only voter");
    }

    /// While replica 3 is being replaced by 4, replica 2 alone completes both majorities. Neither 3
    /// nor 4 does.
    #[tokio::test(start_paused = true)]
    async fn joint_consensus_requires_both_majorities() {
        let contact = LastContact::new(ReplicaId(1));
        contact.set_members(&Arc::new(members(&[&[1, 2, 3], &[1, 2, 4]])));
        tokio::time::advance(SECOND).await;
        contact.record_response(ReplicaId(4));
        assert_eq!(contact.quorum_silence(), SECOND);
        contact.record_response(ReplicaId(2));
        assert_eq!(contact.quorum_silence(), Duration::ZERO);

        let members = members(&[&[1, 2, 3], &[1, 2, 4]]);
        let majority = |ids: &[u64]| is_majority(members.membership(), |id| ids.contains(&id.0));
        assert!(majority(&[1, 2]));
        assert!(!majority(&[1, 4]));
        assert!(majority(&[1, 3, 4]));
    }
}
