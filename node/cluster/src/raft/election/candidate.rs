//! The candidate's side of an election: its time-out, the pre-vote, and the start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use roost_base::types::{NodeId, ReplicaId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::super::replication::{Local, Remotes, is_majority};
use super::super::types::{
    Metrics, ServerState, StoredMembership, Vote, VoteRequest, random_below,
};

/// Starts elections for this replica.
pub(crate) struct Candidate {
    pub local: Local,
    pub remotes: Remotes,
}

impl Candidate {
    /// Runs until the group ends.
    pub(crate) async fn run(self) {
        let metrics = self.local.raft.metrics();
        let mut unreachable = self.remotes.peers.unreachable_nodes();
        // The earliest time of the next attempt.
        let mut next_attempt_at = Instant::now();
        loop {
            let jitter = self.random_duration(self.local.timing.election_jitter());
            loop {
                let check_at = match self
                    .election_deadline(&metrics.borrow(), &unreachable.borrow_and_update())
                {
                    ElectionDeadline::Stopped => return,
                    // If another replica becomes the leader, it gets at least the full time-out.
                    ElectionDeadline::Never => Instant::now() + self.election_timeout(true),
                    ElectionDeadline::At(at) => {
                        let at = (at + jitter).max(next_attempt_at);
                        if at <= Instant::now() {
                            break;
                        }
                        at.min(self.next_check_at())
                    }
                };
                tokio::select! {
                    () = tokio::time::sleep_until(check_at) => {}
                    () = changed(&mut unreachable) => {}
                }
            }
            self.campaign().await;
            next_attempt_at = Instant::now() + self.local.timing.election_min / 2;
        }
    }

    /// When to check again. Only a lost connection is noticed at once; other reasons for an earlier election may be noticed a
    /// little late. The time counts from the last sign of a leader, so that all groups with their leader on the same node check
    /// at the same moment. Many idle groups then wake up this node only once.
    fn next_check_at(&self) -> Instant {
        let last_contact = self.local.contact.last_leader_contact();
        let interval = self.local.timing.election_max;
        let intervals = last_contact.elapsed().as_nanos() / interval.as_nanos() + 1;
        last_contact + interval * u32::try_from(intervals).unwrap_or(u32::MAX)
    }

    /// When the election time-out ends, without its random part.
    fn election_deadline(
        &self,
        metrics: &Metrics,
        unreachable: &BTreeSet<NodeId>,
    ) -> ElectionDeadline {
        if metrics.running_state.is_err() || metrics.state == ServerState::Shutdown {
            return ElectionDeadline::Stopped;
        }
        let members = metrics.membership_config.membership();
        let is_voter = members.voter_ids().any(|id| id == metrics.id);
        if !is_voter || metrics.state == ServerState::Leader {
            return ElectionDeadline::Never;
        }
        let last_contact = self.local.contact.last_leader_contact();
        if members.voter_ids().count() == 1 {
            return ElectionDeadline::At(last_contact);
        }
        // An uncommitted vote is for a candidate: there is no leader.
        let leader = Some(metrics.vote.leader_id.node_id).filter(|_| metrics.vote.is_committed());
        let node = leader.and_then(|leader| members.get_node(&leader));
        let is_connected = node.is_some_and(|node| !unreachable.contains(node));
        ElectionDeadline::At(last_contact + self.election_timeout(is_connected))
    }

    fn election_timeout(&self, is_connected: bool) -> Duration {
        let sync_time = self.local.log.election_sync_time();
        self.local
            .timing
            .election_timeout(is_connected)
            .max(sync_time)
    }

    /// Sends a pre-vote request to the voters, and starts an election if a majority grants it.
    async fn campaign(&self) {
        let before = self.local.contact.last_leader_contact();
        if !self
            .local
            .log
            .can_sync_in_time(self.local.timing.election_max)
            || !self.run_pre_vote().await
        {
            return;
        }
        // Another candidate was faster, or the leader has returned.
        if self.local.contact.last_leader_contact() != before {
            return;
        }
        self.local.contact.record_leader_contact();
        // An error means that the group has stopped. The next round notices that.
        let _ = self.local.raft.trigger().elect().await;
        // openraft syncs the replica's own vote before it asks for others. The wait for their answers begins here.
        let _ = self.local.raft.with_raft_state(|_| ()).await;
        self.local.contact.record_leader_contact();
    }

    /// Whether a majority of the voters grants this replica a pre-vote.
    async fn run_pre_vote(&self) -> bool {
        let (request, members) = {
            let metrics = self.local.raft.metrics();
            let metrics = metrics.borrow();
            let vote = Vote::new(metrics.current_term + 1, metrics.id);
            let request = VoteRequest::new(vote, self.local.log.last());
            (request, Arc::clone(&metrics.membership_config))
        };
        let me = self.remotes.me;
        let mut granted = BTreeSet::from([me]);
        let mut responses: FuturesUnordered<_> = other_voters(&members, me)
            .into_iter()
            .map(|(id, node)| {
                let (remote, request) = (self.remotes.get(id, node), &request);
                async move {
                    let response = remote
                        .pre_vote(request, self.local.timing.election_min)
                        .await;
                    response
                        .is_ok_and(|response| response.vote_granted)
                        .then_some(id)
                }
            })
            .collect();
        loop {
            if is_majority(members.membership(), |id| granted.contains(&id)) {
                return true;
            }
            match responses.next().await {
                Some(grant) => granted.extend(grant),
                None => return false,
            }
        }
    }

    fn random_duration(&self, max: Duration) -> Duration {
        let micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(random_below(micros))
    }
}

/// When a replica should send its next pre-vote request.
enum ElectionDeadline {
    /// At this time, if there is no sign of a leader before.
    At(Instant),
    /// Not at all: the replica leads, or has no vote.
    Never,
    /// The group has ended.
    Stopped,
}

fn other_voters(members: &StoredMembership, me: ReplicaId) -> BTreeMap<ReplicaId, NodeId> {
    let voters = members.voter_ids().map(ReplicaId);
    let with_node = |id: ReplicaId| Some((id, *members.membership().get_node(&id.0)?));
    voters
        .filter(|id| *id != me)
        .filter_map(with_node)
        .collect()
}

/// Returns when the set of lost nodes changes; never, if its sender is gone.
async fn changed(unreachable: &mut watch::Receiver<BTreeSet<NodeId>>) {
    if unreachable.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
