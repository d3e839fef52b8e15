//! Caches each shard's last known leader and tracks whether the shard is responsive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::failure_detector::ResponseTracker;
use roost_base::ids::{NodeId, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replica::Replicas;

/// Number of attempts on other nodes before an unresponsive node is tried again.
const SKIP_ATTEMPTS: usize = 2;

/// This node's view of the leaders of all shards.
pub(super) struct LeaderCache {
    replicas: Arc<Replicas>,
    /// See [`Peers::unreachable_nodes`](crate::peer::Peers::unreachable_nodes).
    unreachable_nodes: watch::Receiver<BTreeSet<NodeId>>,
    /// The node that last responded as each shard's leader; only a hint.
    pub(super) hints: Mutex<BTreeMap<ShardId, NodeId>>,
    /// The shards that have pending requests. A shard that was unresponsive when its last request
    /// was abandoned also stays in the map, so that the next request sees immediately that it is
    /// unresponsive. Bounded by the number of shards.
    pending: Mutex<BTreeMap<ShardId, PendingRequests>>,
}

/// This node's pending requests to one shard.
struct PendingRequests {
    count: usize,
    responses: ResponseTracker,
}

impl LeaderCache {
    pub(super) fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            unreachable_nodes: replicas.peers.unreachable_nodes(),
            replicas,
            hints: Mutex::default(),
            pending: Mutex::default(),
        }
    }

    /// Whether the shard has stopped responding to this node. False if no request has been sent to
    /// it.
    pub(super) fn is_unresponsive(&self, shard: ShardId) -> bool {
        let pending = self.pending.lock();
        let requests = pending.get(&shard);
        requests.is_some_and(|requests| requests.responses.is_silent(Instant::now()))
    }

    /// Starts a request, which counts as pending until the search is dropped.
    pub(super) fn begin_search(&self, shard: ShardId) -> LeaderSearch<'_> {
        let mut pending = self.pending.lock();
        let requests = pending.entry(shard).or_insert_with(|| PendingRequests {
            count: 0,
            responses: ResponseTracker::new(Instant::now()),
        });
        requests.count += 1;
        LeaderSearch {
            leaders: self,
            shard,
            attempts: 0,
            redirect: None,
            last_failed: None,
            skipped: None,
        }
    }

    /// Returns the next node to try: the known leader, otherwise the shard's replicas in
    /// round-robin order. A node that fails `is_eligible` is chosen only if no node is eligible.
    /// Without this filter, a leader that has just failed would be retried, because local replicas
    /// may still report it.
    pub(super) fn next_candidate(
        &self,
        shard: ShardId,
        attempts: usize,
        is_eligible: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let local_leader = self.local_leader(shard).filter(&is_eligible);
        let leader =
            local_leader.or_else(|| self.hints.lock().get(&shard).copied().filter(&is_eligible));
        if leader.is_some() {
            return leader;
        }
        let placement = self.replicas.context.placement();
        let hosts = placement.hosts(shard);
        let count = hosts.len();
        let mut rotation = hosts.cycle().skip(attempts % count.max(1)).take(count);
        rotation
            .clone()
            .find(is_eligible)
            .or_else(|| rotation.next())
    }

    fn local_leader(&self, shard: ShardId) -> Option<NodeId> {
        *self.replicas.get(shard)?.leader().borrow()
    }

    /// Watches for new leaders that the local replica learns of. The leader that the replica
    /// currently reports is ignored, because the hint that pointed to `node` may be more recent.
    pub(super) fn watch_leader(&self, shard: ShardId, node: NodeId) -> LeaderWatch {
        let leaders = self.replicas.get(shard).map(|replica| replica.leader());
        let initial = leaders.as_ref().and_then(|leaders| *leaders.borrow());
        LeaderWatch {
            leaders,
            initial,
            node,
        }
    }
}

/// One request's search for its shard's leader.
pub(super) struct LeaderSearch<'a> {
    leaders: &'a LeaderCache,
    shard: ShardId,
    /// Number of nodes tried so far.
    attempts: usize,
    /// The leader that the last node redirected to.
    redirect: Option<NodeId>,
    /// The last node that failed to serve the request.
    last_failed: Option<NodeId>,
    /// The last node that did not respond. It is skipped until `attempts` exceeds the accompanying
    /// number.
    skipped: Option<(NodeId, usize)>,
}

impl LeaderSearch<'_> {
    /// Returns the next node to try, or `None` if the shard has no replicas in the placement.
    pub(super) fn next_node(&mut self) -> Option<NodeId> {
        let attempts = self.attempts;
        let redirect = self.redirect.take();
        self.attempts += 1;
        redirect.or_else(|| {
            let is_eligible =
                |node: &NodeId| Some(*node) != self.last_failed && !self.is_unreachable(*node);
            self.leaders
                .next_candidate(self.shard, attempts, is_eligible)
        })
    }

    /// Returns the shard's nodes that are unreachable from this node. Another node may forward the
    /// request to them.
    pub(super) fn unreachable_nodes(&self) -> Vec<String> {
        let placement = self.leaders.replicas.context.placement();
        let nodes = placement.hosts(self.shard);
        nodes
            .filter(|node| self.is_unreachable(*node))
            .map(|node| node.to_string())
            .collect()
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        let skipped = self.skipped.filter(|(_, until)| self.attempts <= *until);
        skipped.is_some_and(|(skipped, _)| skipped == node)
            || self.leaders.unreachable_nodes.borrow().contains(&node)
    }

    /// Completes once `node`, the current target, is considered unresponsive.
    pub(super) async fn wait_until_unresponsive(&self, node: NodeId) {
        let sent_at = Instant::now();
        while let Some(deadline) = self.unresponsive_at(node, sent_at) {
            tokio::time::sleep_until(deadline).await;
        }
    }

    /// Returns the time at which `node` will be considered unresponsive, or `None` if that time has
    /// passed.
    fn unresponsive_at(&self, node: NodeId, sent_at: Instant) -> Option<Instant> {
        let shards = self.leaders.pending.lock();
        let raft = &self.leaders.replicas.context.config.raft;
        let responses = shards.get(&self.shard)?.responses;
        let deadline = responses.silent_at(node, sent_at, raft.call_timeout_min());
        Some(deadline).filter(|at| *at > Instant::now())
    }

    /// Records that a node responded as the leader.
    pub(super) fn record_response(&self, node: NodeId) {
        self.leaders.hints.lock().insert(self.shard, node);
        if let Some(requests) = self.leaders.pending.lock().get_mut(&self.shard) {
            requests.responses.record(node, Instant::now());
        }
    }

    /// Records that a node failed to serve the request, so that other nodes are tried first.
    pub(super) fn record_failure(&mut self, node: NodeId) {
        self.leaders.hints.lock().remove(&self.shard);
        self.last_failed = Some(node);
    }

    /// Clears the last failure after an election, because the failed node may be the new leader.
    pub(super) fn clear_failure(&mut self) {
        self.last_failed = None;
    }

    /// Treats a node that did not respond as unreachable for the next few attempts.
    pub(super) fn skip(&mut self, node: NodeId) {
        self.skipped = Some((node, self.attempts + SKIP_ATTEMPTS));
    }

    /// Handles a redirect from `responder` to `leader`. Returns whether to follow it without a
    /// backoff.
    pub(super) fn follow_redirect(&mut self, responder: NodeId, leader: NodeId) -> bool {
        if self.is_unreachable(leader) {
            // The responder is either this node itself, or could not reach the leader either.
            self.last_failed = Some(responder);
            return false;
        }
        self.redirect = Some(leader);
        // Skip the backoff only on every other attempt, because stale hints could make two nodes
        // redirect to each other forever.
        self.attempts % 2 == 1
    }
}

impl Drop for LeaderSearch<'_> {
    fn drop(&mut self) {
        let mut pending = self.leaders.pending.lock();
        if let Some(requests) = pending.get_mut(&self.shard) {
            requests.count -= 1;
            if requests.count == 0 && !requests.responses.is_silent(Instant::now()) {
                pending.remove(&self.shard);
            }
        }
    }
}

/// Detects when a node other than `node` becomes the shard's leader.
pub(super) struct LeaderWatch {
    leaders: Option<watch::Receiver<Option<NodeId>>>,
    /// The leader at the time the watch was created. Seeing it again counts as a change only if
    /// another node has been the leader in between.
    initial: Option<NodeId>,
    node: NodeId,
}

impl LeaderWatch {
    /// Completes when the local replica learns that a node other than `node` is the leader. Never
    /// completes if there is no local replica.
    pub(super) async fn wait_for_other_leader(&mut self) {
        let node = self.node;
        self.wait_for_change(|leader| leader != node).await;
    }

    /// Completes when a local replica learns of a new leader, which may be `node`.
    pub(super) async fn wait_for_election(&mut self) {
        self.wait_for_change(|_| true).await;
    }

    async fn wait_for_change(&mut self, is_eligible: impl Fn(NodeId) -> bool) {
        let initial = &mut self.initial;
        let is_change = |leader: &Option<NodeId>| {
            let leader = leader.filter(|leader| Some(*leader) != *initial);
            *initial = initial.filter(|_| leader.is_none());
            leader.is_some_and(&is_eligible)
        };
        if let Some(leaders) = &mut self.leaders
            && leaders.wait_for(is_change).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;
    use crate::testing::{MockPeers, SHARD, node, router};

    /// A slow but responsive leader is not treated as frozen. One request keeps waiting while other
    /// requests get responses, first from the same node and then from a different one.
    #[tokio::test(start_paused = true)]
    async fn waits_for_slow_leader_that_responds_to_other_requests() {
        let router = router(&Arc::new(MockPeers::new(|_, _| None)));
        let started = Instant::now();
        let search = router.leaders.begin_search(SHARD);
        let other_requests = async {
            for responder in [1, 1, 1, 2, 2] {
                let other = router.leaders.begin_search(SHARD);
                tokio::time::sleep(Duration::from_secs(2)).await;
                other.record_response(node(responder));
            }
        };
        let timed_out = async {
            search.wait_until_unresponsive(node(1)).await;
            started.elapsed()
        };
        let (timed_out, ()) = futures::join!(timed_out, other_requests);
        assert_eq!(
            timed_out,
            Duration::from_secs(9),
            "the timeout should restart at node 1's last response, at 6 s"
        );
    }

    /// The leader that the local replica reported when a session attached is ignored at first, but
    /// counts as a change once another node has been the leader in between. Otherwise the session
    /// would stay attached to a frozen leader.
    #[tokio::test]
    async fn reelected_leader_counts_as_change() {
        let (sender, leaders) = watch::channel(Some(node(1)));
        let mut leader_watch = LeaderWatch {
            leaders: Some(leaders),
            initial: Some(node(1)),
            node: node(2),
        };
        for leader in [None, Some(node(1)), Some(node(2))] {
            sender.send_replace(leader);
            assert!(
                leader_watch
                    .wait_for_other_leader()
                    .now_or_never()
                    .is_none(),
                "{leader:?}"
            );
        }
        sender.send_replace(Some(node(1)));
        assert!(
            leader_watch
                .wait_for_other_leader()
                .now_or_never()
                .is_some()
        );
    }
}
