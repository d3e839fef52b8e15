//! Requests from nodes to join the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_proto::storage::NodeRecord;
use tokio::time::Instant;

/// Maximum number of pending join requests on a node. Additional nodes must retry later.
const JOIN_REQUESTS_MAX: usize = 64;
/// Time after which a join request expires unless it is repeated.
const JOIN_REQUEST_TTL: Duration = Duration::from_secs(3);
/// Polling interval of [`JoinRequests::wait_for_retry`].
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Requests from nodes that have contacted this node but are not in its cluster. Each node retries
/// until the meta shard admits it.
#[derive(Debug, Default)]
pub struct JoinRequests(Mutex<BTreeMap<NodeId, PendingJoin>>);

#[derive(Debug)]
struct PendingJoin {
    record: NodeRecord,
    requested_at: Instant,
    /// The reason why the node has not been admitted yet.
    rejection: Option<String>,
}

impl PendingJoin {
    fn is_active(&self) -> bool {
        self.requested_at.elapsed() < JOIN_REQUEST_TTL
    }
}

impl JoinRequests {
    /// Records a join request. Returns a status message for the joining node's operator.
    pub fn submit(&self, node: NodeId, record: NodeRecord) -> String {
        let requested_at = Instant::now();
        let mut pending = self.0.lock();
        pending.retain(|_, join| join.is_active());
        if pending.len() >= JOIN_REQUESTS_MAX && !pending.contains_key(&node) {
            return "too many nodes are joining at once; waiting to retry".to_owned();
        }
        let join = pending.entry(node).or_insert_with(|| PendingJoin {
            record: NodeRecord::default(),
            requested_at,
            rejection: None,
        });
        (join.record, join.requested_at) = (record, requested_at);
        let rejection = join.rejection.clone();
        rejection.unwrap_or_else(|| "waiting for the cluster to admit this node".to_owned())
    }

    /// Returns the nodes with pending requests.
    #[must_use]
    pub fn pending(&self) -> Vec<NodeRecord> {
        let pending = self.0.lock();
        let pending = pending.values().filter(|join| join.is_active());
        pending.map(|join| join.record.clone()).collect()
    }

    /// Waits until a node repeats its request. Returns `false` if the request is no longer pending,
    /// in which case the node's host may have restarted with its old disk.
    pub async fn wait_for_retry(&self, node: NodeId) -> bool {
        let started_at = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self
                .0
                .lock()
                .get(&node)
                .filter(|request| request.is_active())
            {
                Some(join) if join.requested_at > started_at => return true,
                Some(_) => {}
                None => return false,
            }
        }
    }

    /// Records the result of a node's request: `None` if it was admitted, or else the reason for
    /// the rejection.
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

    /// Regression test: a node's old disk had come back online, but it was marked as lost because
    /// of a join request from an empty node that had stopped a second earlier.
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
        assert!(submit(1).contains("to admit this node"));
        requests.record_result(node(1), Some("its name is taken".to_owned()));
        assert_eq!(submit(1), "its name is taken");
        assert_eq!(requests.pending().len(), 1);
        requests.record_result(node(1), None);
        assert!(requests.pending().is_empty());

        for seed in 0..JOIN_REQUESTS_MAX as u8 {
            submit(seed);
        }
        assert!(submit(200).contains("waiting to retry"));
        tokio::time::advance(JOIN_REQUEST_TTL).await;
        assert!(
            requests.pending().is_empty(),
            "the requests should have expired"
        );
        assert!(submit(200).contains("to admit this node"));
        assert_eq!(requests.pending().len(), 1);
    }
}
