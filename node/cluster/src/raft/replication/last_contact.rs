//! Tracks when the other replicas last responded. This determines whether this replica starts an
//! election, grants a pre-vote, or may remain leader. Also stores the first log index that other
//! replicas may still need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::{NodeId, ReplicaId};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::super::types::{Membership, StoredMembership};
use super::lease::Lease;

/// Last contact times, with one entry per current or former member. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LastContact {
    local_replica: ReplicaId,
    state: Arc<Mutex<ContactState>>,
    /// Notified when leases are ended early.
    leases_ended: Arc<Notify>,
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
    /// Time of the last request, election or membership change.
    last_activity: Instant,
    /// The lease that this replica holds as a follower.
    leader_lease: Option<Lease>,
    /// The leases that this replica has granted as the leader.
    follower_leases: BTreeMap<ReplicaId, Lease>,
    /// Time until which this leader acts as if no majority responded.
    resigned_until: Option<Instant>,
}

impl ContactState {
    fn has_resigned(&self) -> bool {
        self.resigned_until
            .is_some_and(|until| Instant::now() < until)
    }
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
            last_activity: opened_at,
            leader_lease: None,
            follower_leases: BTreeMap::new(),
            resigned_until: None,
        };
        Self {
            local_replica,
            state: Arc::new(Mutex::new(state)),
            leases_ended: Arc::default(),
        }
    }

    /// Records a response from another replica.
    pub(crate) fn record_response(&self, replica: ReplicaId) {
        self.state.lock().responses.insert(replica, Instant::now());
    }

    /// Records a response from openraft's core on another replica to the local core. The append has
    /// ended that replica's lease.
    pub(crate) fn record_core_response(&self, replica: ReplicaId) {
        let mut state = self.state.lock();
        state.core_responses.insert(replica, Instant::now());
        if state.follower_leases.remove(&replica).is_some() {
            self.leases_ended.notify_one();
        }
    }

    /// Whether the cores of all connected members without a lease have responded within `window`. A
    /// member is connected if it has responded to anything within `contact_window`.
    pub(crate) fn have_cores_responded(&self, contact_window: Duration, window: Duration) -> bool {
        let state = self.state.lock();
        state.other_members(self.local_replica).all(|(id, _)| {
            state.follower_leases.contains_key(&id)
                || !is_recent(state.last_response(id), contact_window)
                || is_recent(state.core_responses.get(&id).copied(), window)
        })
    }

    /// Records contact from a leader, or from a candidate that this replica voted for. This ends
    /// the replica's lease.
    pub(crate) fn record_leader_contact(&self) {
        let mut state = self.state.lock();
        (state.leader_contact, state.resigned_until) = (Instant::now(), None);
        if state.leader_lease.take().is_some() {
            self.leases_ended.notify_one();
        }
    }

    /// Makes this leader act as if no majority responded, for `duration` or until it has a
    /// successor.
    pub(crate) fn resign(&self, duration: Duration) {
        self.state.lock().resigned_until = Some(Instant::now() + duration);
    }

    pub(crate) fn has_resigned(&self) -> bool {
        self.state.lock().has_resigned()
    }

    /// Records a heartbeat that grants this replica a lease.
    pub(crate) fn accept_leader_lease(&self, lease: Lease) {
        let mut state = self.state.lock();
        (state.leader_contact, state.leader_lease) = (Instant::now(), Some(lease));
    }

    /// Records that a follower has accepted a lease, unless the group has been active within
    /// `idle_time`, which means that it woke up while the offer was in flight.
    pub(crate) fn add_follower_lease(&self, replica: ReplicaId, lease: Lease, idle_time: Duration) {
        let mut state = self.state.lock();
        if state.last_activity.elapsed() >= idle_time {
            state.follower_leases.insert(replica, lease);
        }
    }

    /// Records activity, which ends all leases on this side.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.last_activity = now;
        if state.leader_lease.is_none() && state.follower_leases.is_empty() {
            return;
        }
        state.leader_contact = state.last_leader_contact();
        state.leader_lease = None;
        for (id, lease) in std::mem::take(&mut state.follower_leases) {
            let last_response = state.responses.entry(id).or_insert(now);
            *last_response = lease.last_contact().max(*last_response);
            // Allow regular heartbeats for a while, because they end the lease on the follower.
            state.core_responses.insert(id, now);
        }
        self.leases_ended.notify_one();
    }

    /// Whether there has been no activity for `idle_time`.
    pub(crate) fn is_idle(&self, idle_time: Duration) -> bool {
        self.state.lock().last_activity.elapsed() >= idle_time
    }

    /// Whether this replica holds an active lease.
    pub(crate) fn has_leader_lease(&self) -> bool {
        let state = self.state.lock();
        let lease = state.leader_lease.as_ref();
        lease.is_some_and(|lease| lease.is_active(Instant::now()))
    }

    /// Whether this replica has granted any leases since the group was last active.
    pub(crate) fn has_follower_leases(&self) -> bool {
        !self.state.lock().follower_leases.is_empty()
    }

    /// Whether the group is idle and all other members hold active leases.
    pub(crate) fn are_all_followers_leased(&self, idle_time: Duration) -> bool {
        let state = self.state.lock();
        let now = Instant::now();
        let lease = |id| state.follower_leases.get(&id);
        now - state.last_activity >= idle_time
            && state
                .other_members(self.local_replica)
                .all(|(id, _)| lease(id).is_some_and(|lease| lease.is_active(now)))
    }

    /// Waits for as long as leases make an election unnecessary.
    pub(crate) async fn wait_while_leased(&self) {
        loop {
            let (leader_lease, has_follower_leases) = {
                let state = self.state.lock();
                (
                    state.leader_lease.clone(),
                    !state.follower_leases.is_empty(),
                )
            };
            match leader_lease.filter(|lease| lease.is_active(Instant::now())) {
                Some(lease) => tokio::select! {
                    () = lease.wait_until_inactive() => {}
                    () = self.leases_ended.notified() => {}
                },
                None if has_follower_leases => self.leases_ended.notified().await,
                None => return,
            }
        }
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
        is_recent(self.state.lock().last_response(replica), window)
    }

    /// Returns the other members that need a heartbeat, and their nodes. A member does not need one
    /// if it has responded within `window`, or if its lease is active and not due for renewal.
    pub(crate) fn members_due_for_heartbeat(&self, window: Duration) -> Vec<(ReplicaId, NodeId)> {
        let state = self.state.lock();
        let now = Instant::now();
        let is_due = |(id, _): &(ReplicaId, NodeId)| match state.follower_leases.get(id) {
            Some(lease) => !lease.is_active(now) || lease.needs_renewal(now),
            None => !is_recent(state.last_response(*id), window),
        };
        state
            .other_members(self.local_replica)
            .filter(is_due)
            .collect()
    }

    /// Returns the time of the last leader contact.
    pub(crate) fn last_leader_contact(&self) -> Instant {
        self.state.lock().last_leader_contact()
    }

    /// Returns the time since the given replica last responded or, if it never has, since this
    /// replica was opened.
    pub(crate) fn time_since_response(&self, replica: ReplicaId) -> Duration {
        self.state.lock().time_since_response(replica)
    }

    /// Returns the time since a majority of the voters last responded; this replica always counts
    /// as responsive. During joint consensus, both sets need a majority. The time is infinite on a
    /// leader that has [resigned](LastContact::resign).
    pub(crate) fn time_since_quorum(&self) -> Duration {
        let state = self.state.lock();
        if state.has_resigned() {
            return Duration::MAX;
        }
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
    fn other_members(&self, local: ReplicaId) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        let members = self.members.membership().nodes();
        let members = members.map(|(id, node)| (ReplicaId(*id), *node));
        members.filter(move |(id, _)| *id != local)
    }

    fn last_leader_contact(&self) -> Instant {
        let leased = self.leader_lease.iter().map(Lease::last_contact);
        leased.fold(self.leader_contact, Instant::max)
    }

    fn last_response(&self, replica: ReplicaId) -> Option<Instant> {
        let leased = self.follower_leases.get(&replica).map(Lease::last_contact);
        leased.max(self.responses.get(&replica).copied())
    }

    fn time_since_response(&self, replica: ReplicaId) -> Duration {
        self.last_response(replica)
            .unwrap_or(self.opened_at)
            .elapsed()
    }
}

fn is_recent(time: Option<Instant>, window: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() <= window)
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
                .members_due_for_heartbeat(SECOND)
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
