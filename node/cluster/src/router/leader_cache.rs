//! Which node leads a shard, as far as this node knows, and whether it answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::failure_detector::Answers;
use roost_base::types::{NodeId, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replica::Replicas;

/// Attempts at other nodes before a node that did not answer is tried again.
const OTHERS: usize = 2;

/// What this node knows about the leaders of all shards.
pub(super) struct Leaders {
    replicas: Arc<Replicas>,
    /// See [`Peers::lost`](crate::peer::Peers::lost).
    lost: watch::Receiver<BTreeSet<NodeId>>,
    /// The node that last answered as the leader of each shard; only a hint.
    pub(super) hints: Mutex<BTreeMap<ShardId, NodeId>>,
    /// The shards with open requests, and the shards that were silent when their last request was given up. For the latter,
    /// the next request knows of the silence from its start. Bounded by the number of shards.
    asked: Mutex<BTreeMap<ShardId, OpenRequests>>,
}

/// This node's requests to one shard.
struct OpenRequests {
    number: usize,
    answers: Answers,
}

impl Leaders {
    pub(super) fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            lost: replicas.peers.lost(),
            replicas,
            hints: Mutex::default(),
            asked: Mutex::default(),
        }
    }

    /// Whether the shard does not answer this node. False if there was no request.
    pub(super) fn is_silent(&self, shard: ShardId) -> bool {
        let asked = self.asked.lock();
        let requests = asked.get(&shard);
        requests.is_some_and(|requests| requests.answers.is_silent(Instant::now()))
    }

    /// Begins a request, which waits for its answer until the search is dropped.
    pub(super) fn search(&self, shard: ShardId) -> Search<'_> {
        let mut asked = self.asked.lock();
        let requests = asked.entry(shard).or_insert_with(|| OpenRequests {
            number: 0,
            answers: Answers::none(Instant::now()),
        });
        requests.number += 1;
        Search {
            leaders: self,
            shard,
            tries: 0,
            named: None,
            failed: None,
            skipped: None,
        }
    }

    /// The node to ask next: the known leader, otherwise the nodes of the shard's replicas in turn. A node that does not
    /// match `fits` is chosen only if no other node does. Without `fits` a leader that has just failed would be asked
    /// again, because replicas here may still name it.
    pub(super) fn candidate(
        &self,
        shard: ShardId,
        tries: usize,
        fits: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let seen = self.seen_here(shard).filter(&fits);
        let known = seen.or_else(|| self.hints.lock().get(&shard).copied().filter(&fits));
        if known.is_some() {
            return known;
        }
        let placement = self.replicas.context.placement();
        let replicas = placement.replicas(shard);
        let turn = replicas.iter().cycle().skip(tries % replicas.len().max(1));
        let mut turn = turn.take(replicas.len()).map(|(_, node)| *node);
        turn.clone().find(fits).or_else(|| turn.next())
    }

    fn seen_here(&self, shard: ShardId) -> Option<NodeId> {
        *self.replicas.get(shard)?.leader().borrow()
    }

    /// Reports new leaders that a replica on this node learns of. The leader that the replica names now is no news: the
    /// hint that led to `node` may be newer.
    pub(super) fn news(&self, shard: ShardId, node: NodeId) -> News {
        let leaders = self.replicas.get(shard).map(|replica| replica.leader());
        let before = leaders.as_ref().and_then(|leaders| *leaders.borrow());
        News {
            leaders,
            before,
            node,
        }
    }
}

/// One request's search for the leader of its shard.
pub(super) struct Search<'a> {
    leaders: &'a Leaders,
    shard: ShardId,
    /// Nodes asked so far.
    tries: usize,
    /// The leader that the last node has named.
    named: Option<NodeId>,
    /// The last node that could not answer.
    failed: Option<NodeId>,
    /// The last node that did not answer, and the number of `tries` up to which it is skipped.
    skipped: Option<(NodeId, usize)>,
}

impl Search<'_> {
    /// The node to ask next. `None` if the shard is not placed.
    pub(super) fn next_node(&mut self) -> Option<NodeId> {
        let (tries, named) = (self.tries, self.named.take());
        self.tries += 1;
        named.or_else(|| {
            let fits = |node: &NodeId| Some(*node) != self.failed && !self.is_out_of_reach(*node);
            self.leaders.candidate(self.shard, tries, fits)
        })
    }

    /// The shard's nodes that cannot be reached from this node. Another node may pass the request on to them.
    pub(super) fn unreachable(&self) -> Vec<String> {
        let placement = self.leaders.replicas.context.placement();
        let nodes = placement.replicas(self.shard).iter().map(|(_, node)| *node);
        nodes
            .filter(|node| self.is_out_of_reach(*node))
            .map(|node| node.to_string())
            .collect()
    }

    fn is_out_of_reach(&self, node: NodeId) -> bool {
        let skipped = self.skipped.filter(|(_, until)| self.tries <= *until);
        skipped.is_some_and(|(skipped, _)| skipped == node)
            || self.leaders.lost.borrow().contains(&node)
    }

    /// Returns when `node`, which is asked now, does not answer.
    pub(super) async fn no_answer_from(&self, node: NodeId) {
        let asked = Instant::now();
        while let Some(silent_at) = self.silent_at(node, asked) {
            tokio::time::sleep_until(silent_at).await;
        }
    }

    /// `None` if the time has passed.
    fn silent_at(&self, node: NodeId, asked: Instant) -> Option<Instant> {
        let shards = self.leaders.asked.lock();
        let silent_at = shards.get(&self.shard)?.answers.silent_at(node, asked);
        Some(silent_at).filter(|at| *at > Instant::now())
    }

    /// A node has answered as the leader.
    pub(super) fn answered(&self, node: NodeId) {
        self.leaders.hints.lock().insert(self.shard, node);
        if let Some(requests) = self.leaders.asked.lock().get_mut(&self.shard) {
            requests.answers.note(node, Instant::now());
        }
    }

    /// A node could not answer: others are asked first.
    pub(super) fn failed(&mut self, node: NodeId) {
        self.leaders.hints.lock().remove(&self.shard);
        self.failed = Some(node);
    }

    /// There is a new leader, which may be the node that has failed.
    pub(super) fn forget_failure(&mut self) {
        self.failed = None;
    }

    /// A node did not answer: it counts as out of reach for the next attempts.
    pub(super) fn skip(&mut self, node: NodeId) {
        self.skipped = Some((node, self.tries + OTHERS));
    }

    /// Node `by` has named another node as the leader. Returns whether to ask that node without a back-off.
    pub(super) fn follow(&mut self, by: NodeId, leader: NodeId) -> bool {
        if self.is_out_of_reach(leader) {
            // The node that named this leader is this node itself, or it could not reach the leader either.
            self.failed = Some(by);
            return false;
        }
        self.named = Some(leader);
        // Only every second time: old hints could make two nodes name each other forever.
        self.tries % 2 == 1
    }
}

impl Drop for Search<'_> {
    fn drop(&mut self) {
        let mut asked = self.leaders.asked.lock();
        if let Some(requests) = asked.get_mut(&self.shard) {
            requests.number -= 1;
            if requests.number == 0 && !requests.answers.is_silent(Instant::now()) {
                asked.remove(&self.shard);
            }
        }
    }
}

/// Reports when a node other than `node` leads the shard.
pub(super) struct News {
    leaders: Option<watch::Receiver<Option<NodeId>>>,
    /// The leader at the start. This node counts as news only after another node has led.
    before: Option<NodeId>,
    node: NodeId,
}

impl News {
    /// Returns when a replica on this node learns that a node other than `node` leads. Never returns without such a
    /// replica.
    pub(super) async fn moved(&mut self) {
        let node = self.node;
        self.learn(|leader| leader != node).await;
    }

    /// Returns when a replica on this node learns of a new leader, which may be `node`.
    pub(super) async fn elected(&mut self) {
        self.learn(|_| true).await;
    }

    async fn learn(&mut self, fits: impl Fn(NodeId) -> bool) {
        let before = &mut self.before;
        let is_news = |leader: &Option<NodeId>| {
            let leader = leader.filter(|leader| Some(*leader) != *before);
            *before = before.filter(|_| leader.is_none());
            leader.is_some_and(&fits)
        };
        if let Some(leaders) = &mut self.leaders
            && leaders.wait_for(is_news).await.is_ok()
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
    use crate::testing::{SHARD, Script, node, router};

    /// Goal: a leader that is slow but answers is not treated as frozen. Method: one request waits while other requests
    /// are answered, first by the same node and then by another node.
    #[tokio::test(start_paused = true)]
    async fn a_slow_leader_that_answers_other_requests_is_waited_for() {
        let router = router(&Arc::new(Script::new(|_, _| None)));
        let began = Instant::now();
        let search = router.leaders.search(SHARD);
        let others = async {
            for by in [1, 1, 1, 2, 2] {
                let other = router.leaders.search(SHARD);
                tokio::time::sleep(Duration::from_secs(2)).await;
                other.answered(node(by));
            }
        };
        let given_up = async {
            search.no_answer_from(node(1)).await;
            began.elapsed()
        };
        let (given_up, ()) = futures::join!(given_up, others);
        assert_eq!(
            given_up,
            Duration::from_secs(9),
            "the last answer came after 6 s"
        );
    }

    /// Goal: the leader that a replica here named when a session attached is no news, but becomes news after another node has
    /// led. Otherwise the session would stay at a frozen leader. Method: the first node leads, then the node that was asked,
    /// then the first node again.
    #[tokio::test]
    async fn a_leader_that_leads_again_is_news() {
        let (sender, leaders) = watch::channel(Some(node(1)));
        let mut news = News {
            leaders: Some(leaders),
            before: Some(node(1)),
            node: node(2),
        };
        for leader in [None, Some(node(1)), Some(node(2))] {
            sender.send_replace(leader);
            assert!(news.moved().now_or_never().is_none(), "{leader:?}");
        }
        sender.send_replace(Some(node(1)));
        assert!(news.moved().now_or_never().is_some());
    }
}
