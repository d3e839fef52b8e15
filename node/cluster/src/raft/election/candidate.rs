//! The candidate's side of an election: the timeout, the pre-vote, and the campaign.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use roost_base::ids::{NodeId, ReplicaId};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::super::replication::{Local, Remotes, is_majority};
use super::super::types::{
    Metrics, ServerState, StoredMembership, Vote, VoteRequest, random_below,
};

/// Maximum number of replicas on a node that campaign at the same time. Without a limit, thousands
/// of simultaneous elections would delay heartbeats, which would cause more elections.
const CAMPAIGNS_MAX: u32 = 32;

/// Minimum time for which a campaign counts toward the limit. This also limits the rate of
/// campaigns that fail quickly.
const CAMPAIGN_TIME_MIN: Duration = Duration::from_millis(100);
/// Number of consecutive failed campaigns after which a group is assumed to have lost its majority.
const FAILED_CAMPAIGNS_MAX: u32 = 4;

/// Limits the concurrent campaigns of a node's replicas. Clones share the limit.
#[derive(Clone, Debug)]
pub struct CampaignLimit {
    first_attempts: Arc<Semaphore>,
    /// A separate limit for groups that have lost their majority, so that they cannot delay other
    /// groups.
    retries: Arc<Semaphore>,
}

impl Default for CampaignLimit {
    fn default() -> Self {
        let permits = || Arc::new(Semaphore::new(CAMPAIGNS_MAX as usize));
        Self {
            first_attempts: permits(),
            retries: permits(),
        }
    }
}

impl CampaignLimit {
    /// Prevents newly opened replicas from campaigning until the returned guard is dropped.
    pub async fn pause(&self) -> impl Sized + use<> {
        Arc::clone(&self.first_attempts)
            .acquire_many_owned(CAMPAIGNS_MAX)
            .await
    }
}

/// Starts elections for this replica.
pub(crate) struct Candidate {
    pub local: Local,
    pub remotes: Remotes,
    pub limit: CampaignLimit,
    /// See [`GroupConfig::first_election_delay`](crate::raft::GroupConfig::first_election_delay).
    pub first_election_delay: Duration,
}

impl Candidate {
    /// Runs until the group stops.
    pub(crate) async fn run(self) {
        self.wait_for_preferred_leader().await;
        let mut unreachable = self.remotes.peers.unreachable_nodes();
        let mut failures = 0_u32;
        let mut contact_after_campaign = None;
        while let Some(last_contact) = self.wait_for_timeout(&mut unreachable).await {
            let has_failed = contact_after_campaign == Some(last_contact);
            failures = if has_failed {
                failures.saturating_add(1)
            } else {
                0
            };
            let permit = match failures {
                ..FAILED_CAMPAIGNS_MAX => self.limit.first_attempts.acquire().await,
                _ => self.limit.retries.acquire().await,
            };
            // A leader may have been elected while this replica was waiting for the permit.
            if self.local.contact.last_leader_contact() != last_contact {
                continue;
            }
            self.campaign().await;
            contact_after_campaign = Some(self.local.contact.last_leader_contact());
            let retry_delay = self.local.timing.election_min / 2;
            let retry_at = Instant::now() + retry_delay;
            // The campaign of a sole voter is already over, and did not involve other nodes.
            if !self.is_sole_voter() {
                tokio::time::sleep(retry_delay.min(CAMPAIGN_TIME_MIN)).await;
            }
            drop(permit);
            tokio::time::sleep_until(retry_at).await;
        }
    }

    fn is_sole_voter(&self) -> bool {
        let metrics = self.local.raft.metrics();
        metrics.borrow().membership_config.voter_ids().count() == 1
    }

    /// In a new group, waits until the first leader is elected or the first election delay ends.
    async fn wait_for_preferred_leader(&self) {
        // Start the delay only once campaigns are no longer paused.
        drop(self.limit.first_attempts.acquire().await);
        // No leader wrote the entry that a new group starts with.
        if self
            .local
            .log
            .last()
            .is_none_or(|last| last.leader_id.node_id == 0)
        {
            let mut server_metrics = self.local.raft.server_metrics();
            let first_leader = server_metrics.wait_for(|metrics| metrics.vote.is_committed());
            drop(tokio::time::timeout(self.first_election_delay, first_leader.map(drop)).await);
        }
    }

    /// Waits until the election timeout expires. Returns the time of the last leader contact, or
    /// `None` if the group has stopped.
    async fn wait_for_timeout(
        &self,
        unreachable: &mut watch::Receiver<BTreeSet<NodeId>>,
    ) -> Option<Instant> {
        let metrics = self.local.raft.metrics();
        let jitter = self.random_duration(self.local.timing.election_jitter());
        loop {
            self.local.contact.wait_while_leased().await;
            let last_contact = self.local.contact.last_leader_contact();
            let deadline =
                self.election_deadline(&metrics.borrow(), &unreachable.borrow_and_update());
            let check_at = match deadline {
                ElectionDeadline::Stopped => return None,
                // If another replica becomes leader in the meantime, give it at least the full
                // timeout to make contact.
                ElectionDeadline::Never => Instant::now() + self.election_timeout(true),
                ElectionDeadline::Now => return Some(last_contact),
                ElectionDeadline::At(deadline) if deadline + jitter <= Instant::now() => {
                    return Some(last_contact);
                }
                ElectionDeadline::At(deadline) => (deadline + jitter).min(self.next_check_at()),
            };
            tokio::select! {
                () = tokio::time::sleep_until(check_at) => {}
                () = wait_for_change(unreachable) => {}
            }
        }
    }

    /// Returns when to check the election deadline next. Only a lost connection is noticed
    /// immediately; other reasons for an earlier election may be noticed slightly late. Checks are
    /// aligned to the last leader contact, so all groups whose leader is on the same node check at
    /// the same moment, and many idle groups wake this node only once.
    fn next_check_at(&self) -> Instant {
        let last_contact = self.local.contact.last_leader_contact();
        let interval = self.local.timing.election_max;
        let intervals = last_contact.elapsed().as_nanos() / interval.as_nanos() + 1;
        last_contact + interval * u32::try_from(intervals).unwrap_or(u32::MAX)
    }

    /// Returns when the election timeout expires, excluding jitter.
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
        if members.voter_ids().count() == 1 {
            return ElectionDeadline::Now;
        }
        let last_contact = self.local.contact.last_leader_contact();
        // An uncommitted vote refers to a candidate, which means that there is no leader.
        let vote = &metrics.vote;
        let leader = vote.is_committed().then_some(vote.leader_id.node_id);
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
        self.local.contact.wake();
        let previous_contact = self.local.contact.last_leader_contact();
        if !self
            .local
            .log
            .can_sync_in_time(self.local.timing.election_max)
            || !self.run_pre_vote().await
        {
            return;
        }
        // Another candidate got there first, or the leader is back.
        if self.local.contact.last_leader_contact() != previous_contact {
            return;
        }
        self.local.contact.record_leader_contact();
        // An error means that the group has stopped, which the next iteration detects.
        let _ = self.local.raft.trigger().elect().await;
        // openraft syncs this replica's own vote before it requests votes from the other replicas,
        // so the wait for their responses starts here.
        let _ = self.local.raft.with_raft_state(|_| ()).await;
        self.local.contact.record_leader_contact();
    }

    /// Requests pre-votes, and returns whether a majority of the voters granted one. Voters that
    /// this replica could not send entries to do not count.
    async fn run_pre_vote(&self) -> bool {
        let (request, members) = {
            let metrics = self.local.raft.metrics();
            let metrics = metrics.borrow();
            let vote = Vote::new(metrics.current_term + 1, metrics.id);
            let request = VoteRequest::new(vote, self.local.log.last());
            (request, Arc::clone(&metrics.membership_config))
        };
        let local_replica = self.remotes.local_replica;
        let mut granted = BTreeSet::from([local_replica]);
        let unreachable = self.remotes.peers.unreachable_nodes().borrow().clone();
        let mut responses: FuturesUnordered<_> = other_voters(&members, local_replica)
            .into_iter()
            .filter(|(_, node)| !unreachable.contains(node))
            .map(|(id, node)| {
                let remote = self.remotes.get(id, node);
                let request = &request;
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

/// Deadline for a replica's next pre-vote request.
enum ElectionDeadline {
    /// Expires at this time, unless the leader makes contact first.
    At(Instant),
    /// Expired: the replica is the only voter.
    Now,
    /// No deadline: the replica is the leader or is not a voter.
    Never,
    /// The group has stopped.
    Stopped,
}

fn other_voters(
    members: &StoredMembership,
    local_replica: ReplicaId,
) -> BTreeMap<ReplicaId, NodeId> {
    let voters = members.voter_ids().map(ReplicaId);
    let with_node = |id: ReplicaId| Some((id, *members.membership().get_node(&id.0)?));
    voters
        .filter(|id| *id != local_replica)
        .filter_map(with_node)
        .collect()
}

/// Completes when the set of unreachable nodes changes. Never completes if the sender was dropped.
async fn wait_for_change(unreachable: &mut watch::Receiver<BTreeSet<NodeId>>) {
    if unreachable.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
