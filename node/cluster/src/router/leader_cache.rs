//! Which node leads a shard, as far as this node knows, and whether it answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::failure_detector::ResponseTracker;
use roost_base::types::{NodeId, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replica::Replicas;

/// Attempts at other nodes before a node that did not answer is tried again.
const SKIP_ATTEMPTS: usize = 2;

/// What this node knows about the leaders of all shards.
pub(super) struct LeaderCache {
    replicas: Arc<Replicas>,
    /// See [`Peers::lost`](crate::peer::Peers::lost).
    lost: watch::Receiver<BTreeSet<NodeId>>,
    /// The node that last answered as the leader of each shard; only a hint.
    pub(super) hints: Mutex<BTreeMap<ShardId, NodeId>>,
    /// The shards with open requests, and the shards that were silent when their last request was given up. For the latter,
    /// the next request knows of the silence from its start. Bounded by the number of shards.
    pending: Mutex<BTreeMap<ShardId, PendingRequests>>,
}

/// This node's requests to one shard.
struct PendingRequests {
    count: usize,
    responses: ResponseTracker,
}

impl LeaderCache {
    pub(super) fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            lost: replicas.peers.unreachable_nodes(),
            replicas,
            hints: Mutex::default(),
            pending: Mutex::default(),
        }
    }

    /// Whether the shard does not answer this node. False if there was no request.
    pub(super) fn is_unresponsive(&self, shard: ShardId) -> bool {
        let pending = self.pending.lock();
        let requests = pending.get(&shard);
        requests.is_some_and(|requests| requests.responses.is_silent(Instant::now()))
    }

    /// Begins a request, which waits for its answer until the search is dropped.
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

    /// The node to ask next: the known leader, otherwise the nodes of the shard's replicas in turn. A node that does not
    /// match `fits` is chosen only if no other node does. Without `fits` a leader that has just failed would be asked
    /// again, because replicas here may still name it.
    pub(super) fn candidate(
        &self,
        shard: ShardId,
        attempts: usize,
        is_eligible: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let local = self.local_leader(shard).filter(&is_eligible);
        let leader = local.or_else(|| self.hints.lock().get(&shard).copied().filter(&is_eligible));
        if leader.is_some() {
            return leader;
        }
        let placement = self.replicas.context.placement();
        let replicas = placement.replicas(shard);
        let rotation = replicas
            .iter()
            .cycle()
            .skip(attempts % replicas.len().max(1));
        let mut rotation = rotation.take(replicas.len()).map(|(_, node)| *node);
        rotation
            .clone()
            .find(is_eligible)
            .or_else(|| rotation.next())
    }

    fn local_leader(&self, shard: ShardId) -> Option<NodeId> {
        *self.replicas.get(shard)?.leader().borrow()
    }

    /// Reports new leaders that a replica on this node learns of. The leader that the replica names now is no news: the
    /// hint that led to `node` may be newer.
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

/// One request's search for the leader of its shard.
pub(super) struct LeaderSearch<'a> {
    leaders: &'a LeaderCache,
    shard: ShardId,
    /// Nodes asked so far.
    attempts: usize,
    /// The leader that the last node has named.
    redirect: Option<NodeId>,
    /// The last node that could not answer.
    last_failed: Option<NodeId>,
    /// The last node that did not answer, and the number of `tries` up to which it is skipped.
    skipped: Option<(NodeId, usize)>,
}

impl LeaderSearch<'_> {
    /// The node to ask next. `None` if the shard is not placed.
    pub(super) fn next_node(&mut self) -> Option<NodeId> {
        let (attempts, redirect) = (self.attempts, self.redirect.take());
        self.attempts += 1;
        redirect.or_else(|| {
            let is_eligible =
                |node: &NodeId| Some(*node) != self.last_failed && !self.is_unreachable(*node);
            self.leaders.candidate(self.shard, attempts, is_eligible)
        })
    }

    /// The shard's nodes that cannot be reached from this node. Another node may pass the request on to them.
    pub(super) fn unreachable(&self) -> Vec<String> {
        let placement = self.leaders.replicas.context.placement();
        let nodes = placement.replicas(self.shard).iter().map(|(_, node)| *node);
        nodes
            .filter(|node| self.is_unreachable(*node))
            .map(|node| node.to_string())
            .collect()
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        let skipped = self.skipped.filter(|(_, until)| self.attempts <= *until);
        skipped.is_some_and(|(skipped, _)| skipped == node)
            || self.leaders.lost.borrow().contains(&node)
    }

    /// Returns when `node`, which is asked now, does not answer.
    pub(super) async fn wait_until_unresponsive(&self, node: NodeId) {
        let sent_at = Instant::now();
        while let Some(deadline) = self.unresponsive_at(node, sent_at) {
            tokio::time::sleep_until(deadline).await;
        }
    }

    /// `None` if the time has passed.
    fn unresponsive_at(&self, node: NodeId, sent_at: Instant) -> Option<Instant> {
        let shards = self.leaders.pending.lock();
        let deadline = shards.get(&self.shard)?.responses.silent_at(node, sent_at);
        Some(deadline).filter(|at| *at > Instant::now())
    }

    /// A node has answered as the leader.
    pub(super) fn record_response(&self, node: NodeId) {
        self.leaders.hints.lock().insert(self.shard, node);
        if let Some(requests) = self.leaders.pending.lock().get_mut(&self.shard) {
            requests.responses.record(node, Instant::now());
        }
    }

    /// A node could not answer: others are asked first.
    pub(super) fn last_failed(&mut self, node: NodeId) {
        self.leaders.hints.lock().remove(&self.shard);
        self.last_failed = Some(node);
    }

    /// There is a new leader, which may be the node that has failed.
    pub(super) fn clear_failure(&mut self) {
        self.last_failed = None;
    }

    /// A node did not answer: it counts as out of reach for the next attempts.
    pub(super) fn skip(&mut self, node: NodeId) {
        self.skipped = Some((node, self.attempts + SKIP_ATTEMPTS));
    }

    /// Node `by` has named another node as the leader. Returns whether to ask that node without a back-off.
    pub(super) fn follow_redirect(&mut self, responder: NodeId, leader: NodeId) -> bool {
        if self.is_unreachable(leader) {
            // The node that named this leader is this node itself, or it could not reach the leader either.
            self.last_failed = Some(responder);
            return false;
        }
        self.redirect = Some(leader);
        // Only every second time: old hints could make two nodes name each other forever.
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

/// Reports when a node other than `node` leads the shard.
pub(super) struct LeaderWatch {
    leaders: Option<watch::Receiver<Option<NodeId>>>,
    /// The leader at the start. This node counts as news only after another node has led.
    initial: Option<NodeId>,
    node: NodeId,
}

impl LeaderWatch {
    /// Returns when a replica on this node learns that a node other than `node` leads. Never returns without such a
    /// replica.
    pub(super) async fn wait_for_move(&mut self) {
        let node = self.node;
        self.wait_for_change(|leader| leader != node).await;
    }

    /// Returns when a replica on this node learns of a new leader, which may be `node`.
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

    /// Goal: a leader that is slow but answers is not treated as frozen. Method: one request waits while other requests
    /// are answered, first by the same node and then by another node.
    #[tokio::test(start_paused = true)]
    async fn waits_for_slow_leader_that_responds_to_other_requests() {
        let router = router(&Arc::new(MockPeers::new(|_, _| None)));
        let started = Instant::now();
        let search = router.leaders.begin_search(SHARD);
        let others = async {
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
        let (timed_out, ()) = futures::join!(timed_out, others);
        assert_eq!(
            timed_out,
            Duration::from_secs(9),
            "the last answer came after 6 s"
        );
    }

    /// Goal: the leader that a replica here named when a session attached is no news, but becomes news after another node has
    /// led. Otherwise the session would stay at a frozen leader. Method: the first node leads, then the node that was asked,
    /// then the first node again.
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
                leader_watch.wait_for_move().now_or_never().is_none(),
                "{leader:?}"
            );
        }
        sender.send_replace(Some(node(1)));
        assert!(leader_watch.wait_for_move().now_or_never().is_some());
    }
}
