//! Nodes that ask to join the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::types::NodeId;
use roost_proto::storage::NodeRecord;
use tokio::time::Instant;

/// Maximum number of nodes that wait here. The others wait for their turn.
const JOIN_REQUESTS_MAX: usize = 64;
/// A node that has not asked for this long no longer waits here.
const JOIN_REQUEST_TTL: Duration = Duration::from_secs(3);
/// How often [`Newcomers::asks_again`] looks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The nodes that have introduced themselves to this node and are not of its cluster. Each asks again until the meta shard
/// has admitted it.
#[derive(Debug, Default)]
pub struct JoinRequests(Mutex<BTreeMap<NodeId, PendingJoin>>);

#[derive(Debug)]
struct PendingJoin {
    record: NodeRecord,
    requested_at: Instant,
    /// Why it was not admitted yet.
    rejection: Option<String>,
}

impl PendingJoin {
    fn is_active(&self) -> bool {
        self.requested_at.elapsed() < JOIN_REQUEST_TTL
    }
}

impl JoinRequests {
    /// Notes that a node asks to join. Returns what it waits for, as a text for its operator.
    pub fn submit(&self, node: NodeId, record: NodeRecord) -> String {
        let requested_at = Instant::now();
        let mut pending = self.0.lock();
        pending.retain(|_, join| join.is_active());
        if pending.len() >= JOIN_REQUESTS_MAX && !pending.contains_key(&node) {
            return "many other nodes are joining; it is its turn later".to_owned();
        }
        let join = pending.entry(node).or_insert_with(|| PendingJoin {
            record: NodeRecord::default(),
            requested_at,
            rejection: None,
        });
        (join.record, join.requested_at) = (record, requested_at);
        let rejection = join.rejection.clone();
        rejection.unwrap_or_else(|| "the cluster is asked to admit it".to_owned())
    }

    /// The nodes that wait.
    #[must_use]
    pub fn pending(&self) -> Vec<NodeRecord> {
        let pending = self.0.lock();
        let pending = pending.values().filter(|join| join.is_active());
        pending.map(|join| join.record.clone()).collect()
    }

    /// Waits until a node asks once more. Returns `false` if it no longer waits here: its host may run with the old disk again.
    pub async fn wait_for_retry(&self, node: NodeId) -> bool {
        let since = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.0.lock().get(&node).filter(|it| it.is_active()) {
                Some(join) if join.requested_at > since => return true,
                Some(_) => {}
                None => return false,
            }
        }
    }

    /// Notes the answer for a node: `None` if it was admitted, otherwise the reason.
    pub fn record_result(&self, node: NodeId, rejection: Option<String>) {
        let mut pending = self.0.lock();
        match rejection {
            None => drop(pending.remove(&node)),
            Some(_) => {
                if let Some(join) = pending.get_mut(&node) {
                    join.rejection = rejection;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(seed: u8) -> NodeId {
        NodeId::from_random([seed; 16])
    }

    /// Regression: a node's old disk was back, and was given up for the request of an empty one that had ended a second before.
    #[tokio::test(start_paused = true)]
    async fn earlier_request_does_not_prove_node_is_running() {
        let requests = JoinRequests::default();
        let submit = || requests.submit(node(1), NodeRecord::default());
        submit();
        let (has_retried, _) = tokio::join!(requests.wait_for_retry(node(1)), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            submit()
        });
        assert!(has_retried);
        assert!(!requests.wait_for_retry(node(1)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_pending_until_admitted_or_expired() {
        let requests = JoinRequests::default();
        let submit = |seed| requests.submit(node(seed), NodeRecord::default());
        assert!(submit(1).contains("is asked"));
        requests.record_result(node(1), Some("its name is taken".to_owned()));
        assert_eq!(submit(1), "its name is taken");
        assert_eq!(requests.pending().len(), 1);
        requests.record_result(node(1), None);
        assert!(requests.pending().is_empty());

        for seed in 0..JOIN_REQUESTS_MAX as u8 {
            submit(seed);
        }
        assert!(submit(200).contains("its turn later"));
        tokio::time::advance(JOIN_REQUEST_TTL).await;
        assert!(requests.pending().is_empty(), "they no longer ask");
        assert!(submit(200).contains("is asked"));
        assert_eq!(requests.pending().len(), 1);
    }
}
