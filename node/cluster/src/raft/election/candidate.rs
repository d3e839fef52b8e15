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
        let mut lost = self.remotes.peers.lost();
        // The earliest time of the next attempt.
        let mut rested_at = Instant::now();
        loop {
            let spread = self.draw(self.local.timing.spread());
            loop {
                let look_at = match self.due(&metrics.borrow(), &lost.borrow_and_update()) {
                    Due::Over => return,
                    // If another replica becomes the leader, it gets at least the full time-out.
                    Due::Never => Instant::now() + self.patience(true),
                    Due::At(at) => {
                        let at = (at + spread).max(rested_at);
                        if at <= Instant::now() {
                            break;
                        }
                        at.min(self.next_look())
                    }
                };
                tokio::select! {
                    () = tokio::time::sleep_until(look_at) => {}
                    () = changed(&mut lost) => {}
                }
            }
            self.campaign().await;
            rested_at = Instant::now() + self.local.timing.election_min / 2;
        }
    }

    /// When to check again. Only a lost connection is noticed at once; other reasons for an earlier election may be noticed a
    /// little late. The time counts from the last sign of a leader, so that all groups with their leader on the same node check
    /// at the same moment. Many idle groups then wake up this node only once.
    fn next_look(&self) -> Instant {
        let heard_at = self.local.contact.leader_at();
        let interval = self.local.timing.election_max;
        let looks = heard_at.elapsed().as_nanos() / interval.as_nanos() + 1;
        heard_at + interval * u32::try_from(looks).unwrap_or(u32::MAX)
    }

    /// When the election time-out ends, without its random part.
    fn due(&self, metrics: &Metrics, lost: &BTreeSet<NodeId>) -> Due {
        if metrics.running_state.is_err() || metrics.state == ServerState::Shutdown {
            return Due::Over;
        }
        let members = metrics.membership_config.membership();
        let votes = members.voter_ids().any(|id| id == metrics.id);
        if !votes || metrics.state == ServerState::Leader {
            return Due::Never;
        }
        let heard_at = self.local.contact.leader_at();
        if members.voter_ids().count() == 1 {
            return Due::At(heard_at);
        }
        // An uncommitted vote is for a candidate: there is no leader.
        let leader = Some(metrics.vote.leader_id.node_id).filter(|_| metrics.vote.is_committed());
        let node = leader.and_then(|leader| members.get_node(&leader));
        let is_connected = node.is_some_and(|node| !lost.contains(node));
        Due::At(heard_at + self.patience(is_connected))
    }

    fn patience(&self, is_connected: bool) -> Duration {
        let syncs = self.local.log.election_syncs();
        self.local.timing.patience(is_connected).max(syncs)
    }

    /// Sends a pre-vote request to the voters, and starts an election if a majority grants it.
    async fn campaign(&self) {
        let before = self.local.contact.leader_at();
        if !self.local.log.syncs_within(self.local.timing.election_max)
            || !self.wins_pre_vote().await
        {
            return;
        }
        // Another candidate was faster, or the leader has returned.
        if self.local.contact.leader_at() != before {
            return;
        }
        self.local.contact.note_leader();
        // An error means that the group has stopped. The next round notices that.
        let _ = self.local.raft.trigger().elect().await;
        // openraft syncs the replica's own vote before it asks for others. The wait for their answers begins here.
        let _ = self.local.raft.with_raft_state(|_| ()).await;
        self.local.contact.note_leader();
    }

    /// Whether a majority of the voters grants this replica a pre-vote.
    async fn wins_pre_vote(&self) -> bool {
        let (request, members) = {
            let metrics = self.local.raft.metrics();
            let metrics = metrics.borrow();
            let vote = Vote::new(metrics.current_term + 1, metrics.id);
            let request = VoteRequest::new(vote, self.local.log.last());
            (request, Arc::clone(&metrics.membership_config))
        };
        let me = self.remotes.me;
        let mut granted = BTreeSet::from([me]);
        let mut responses: FuturesUnordered<_> = others(&members, me)
            .into_iter()
            .map(|(id, node)| {
                let (other, request) = (self.remotes.get(id, node), &request);
                async move {
                    let response = other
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

    fn draw(&self, below: Duration) -> Duration {
        let micros = u64::try_from(below.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(random_below(micros))
    }
}

/// When a replica should send its next pre-vote request.
enum Due {
    /// At this time, if there is no sign of a leader before.
    At(Instant),
    /// Not at all: the replica leads, or has no vote.
    Never,
    /// The group has ended.
    Over,
}

fn others(members: &StoredMembership, me: ReplicaId) -> BTreeMap<ReplicaId, NodeId> {
    let voters = members.voter_ids().map(ReplicaId);
    let at = |id: ReplicaId| Some((id, *members.membership().get_node(&id.0)?));
    voters.filter(|id| *id != me).filter_map(at).collect()
}

/// Returns when the set of lost nodes changes; never, if its sender is gone.
async fn changed(lost: &mut watch::Receiver<BTreeSet<NodeId>>) {
    if lost.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
