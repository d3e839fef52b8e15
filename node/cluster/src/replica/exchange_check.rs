//! Tests whether this node could replicate entries of a given size, without involving a Raft group.
//! The test entries take the same lane as real ones, and both nodes sync their stores.

use std::time::Duration;

use futures::future::{join, join_all};
use roost_base::ids::NodeId;
use roost_proto::peer::{
    CheckExchange, CheckExchangeResponse, Request, TestEntry, TestEntryResponse, request, response,
};

use super::{Error, Replicas};
use crate::peer::{FULL_PACKET_BYTES, Lane};

impl Replicas {
    /// Handles a leader's request to test the links to the other replicas.
    pub async fn check_exchange(&self, check: &CheckExchange) -> CheckExchangeResponse {
        let bytes = usize::try_from(check.bytes).unwrap_or(usize::MAX);
        let timeout = Duration::from_millis(check.timeout_ms);
        let nodes = check.nodes.iter().flat_map(|node| NodeId::parse(node));
        let results = join_all(nodes.map(|node| self.can_replicate(node, bytes, timeout))).await;
        CheckExchangeResponse {
            nodes: results.into_iter().map(u32::from).sum(),
        }
    }

    /// Whether `bytes` of entries, and at least one full-size packet, reach `node` and are synced
    /// within `timeout`.
    pub async fn can_replicate(&self, node: NodeId, bytes: usize, timeout: Duration) -> bool {
        let send = async {
            // Start small, so that the test adds little to a link that is already saturated.
            let mut sent = 0;
            loop {
                let size = sent.min(bytes - sent).max(FULL_PACKET_BYTES);
                sent += size;
                let is_last = sent >= bytes;
                let is_received = self.send_test_entry(node, size, is_last, timeout).await;
                if is_last || !is_received {
                    return is_received;
                }
            }
        };
        let result = tokio::time::timeout(timeout, join(send, self.context.syncer.sync())).await;
        matches!(result, Ok((true, Ok(()))))
    }

    /// Whether a full-size packet reaches `node` within `timeout`, on the path that entries take.
    pub async fn can_send_entries(&self, node: NodeId, timeout: Duration) -> bool {
        let send = self.send_test_entry(node, FULL_PACKET_BYTES, false, timeout);
        tokio::time::timeout(timeout, send).await == Ok(true)
    }

    /// Handles a test entry from another node.
    ///
    /// # Errors
    /// [`Error::Stopping`] if the store can no longer sync.
    pub async fn handle_test_entry(&self, entry: &TestEntry) -> Result<TestEntryResponse, Error> {
        if entry.syncs {
            let result = self.context.syncer.sync().await;
            result.map_err(|_| Error::Stopping)?;
        }
        Ok(TestEntryResponse {})
    }

    async fn send_test_entry(
        &self,
        node: NodeId,
        bytes: usize,
        syncs: bool,
        timeout: Duration,
    ) -> bool {
        let padding = vec![0; bytes].into();
        let request = Request {
            request: Some(request::Request::TestEntry(TestEntry { padding, syncs })),
        };
        let reply = self.peers.call(node, Lane::Traffic, timeout, request).await;
        reply.is_ok_and(|reply| matches!(reply.response, Some(response::Response::TestEntry(_))))
    }
}
