//! Ensures that the cluster has links with only one process of each node (contract C14).
//!
//! A copy of a machine has the original's node id. The process that has a link open keeps its
//! place, and any other is rejected until the last of those links has closed. A process that has
//! died or is partitioned loses its links within the keep-alive timeout.
//!
//! The copy and the original may each reach different nodes, and could form two majorities with
//! them. A node therefore first *claims* a process, then asks the other nodes for their claims, and
//! *confirms* its own only if none differs. Of two nodes that do so at the same time, at least one
//! sees the other's claim, as in Dekker's algorithm. Two nodes that could not ask each other compare
//! all their claims when they connect.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_proto::peer::{InstanceClaim, InstanceClaims, ListClaims, Request, request, response};
use tokio::sync::OnceCell;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::{Lane, Peers, Timeouts};

/// Interval between attempts to compare all claims with a node that has just connected.
const COMPARE_INTERVAL: Duration = Duration::from_millis(100);

/// The error for a process whose node id is in use.
#[derive(Debug, thiserror::Error)]
#[error(
    "another process is already running as this node, on a copy of this data directory or on the \
     original; stop one of the two for good, and delete its data directory"
)]
pub struct DuplicateNode;

/// The process of each other node that this node has links with. A process is identified by its
/// instance id, which is random. Cheap to clone.
#[derive(Clone)]
pub struct Instances(Arc<Inner>);

struct Inner {
    own: u64,
    /// At most one entry for each node that has ever had a link.
    claims: Mutex<BTreeMap<NodeId, Weak<Claim>>>,
    /// The links over which to ask the other nodes, and the timeout for their responses.
    peers: OnceLock<(Weak<dyn Peers>, Duration)>,
}

/// Keeps other processes of a node out for as long as a link holds it.
pub(super) struct Claim {
    instance: u64,
    confirmed: OnceCell<()>,
    revoked: CancellationToken,
}

impl Instances {
    /// Creates the registry of the process with the instance id `own`.
    #[must_use]
    pub fn new(own: u64) -> Self {
        Self(Arc::new(Inner {
            own,
            claims: Mutex::default(),
            peers: OnceLock::new(),
        }))
    }

    /// Sets the links over which to ask the other nodes. Only the first call has an effect.
    pub fn set_peers(&self, peers: &Arc<dyn Peers>, timeouts: Timeouts) {
        // A node that does not respond must not make the opening of a link time out.
        let _ = (self.0.peers).set((Arc::downgrade(peers), timeouts.open / 4));
    }

    /// Whether this node, or one that it can ask, has a link with another process of `node` than
    /// `instance`.
    pub async fn is_duplicate(&self, node: NodeId, instance: u64) -> bool {
        self.claim(node, instance).await.is_err()
    }

    /// Handles another node's request for this node's claims.
    #[must_use]
    pub fn list(&self, request: &ListClaims) -> InstanceClaims {
        let claims = self.claims(NodeId::parse(&request.node).ok());
        let claims = claims.into_iter().map(|(node, claim)| InstanceClaim {
            node: node.to_string(),
            instance: claim.instance,
            is_confirmed: claim.confirmed.initialized(),
        });
        InstanceClaims {
            claims: claims.collect(),
        }
    }

    pub(super) fn own(&self) -> u64 {
        self.0.own
    }

    /// Registers a new link, in either direction, with a process of `node`.
    pub(super) async fn claim(
        &self,
        node: NodeId,
        instance: u64,
    ) -> Result<Arc<Claim>, DuplicateNode> {
        let claim = self.current_or_new_claim(node, instance);
        if claim.instance != instance {
            return Err(DuplicateNode);
        }
        let confirm = async || {
            let mut others = self.claims(None);
            others.retain(|(_, claim)| claim.confirmed.initialized());
            let others: Vec<NodeId> = others.into_iter().map(|(other, _)| other).collect();
            join_all(others.into_iter().map(|it| self.compare(it, Some(node)))).await;
            if claim.revoked.is_cancelled() {
                return Err(DuplicateNode);
            }
            tokio::spawn(self.clone().compare_all(node, Arc::downgrade(&claim)));
            Ok(())
        };
        claim.confirmed.get_or_try_init(confirm).await?;
        Ok(claim)
    }

    fn current_or_new_claim(&self, node: NodeId, instance: u64) -> Arc<Claim> {
        let mut claims = self.0.claims.lock();
        let claim = claims.get(&node).and_then(upgrade).unwrap_or_else(|| {
            Arc::new(Claim {
                instance,
                confirmed: OnceCell::new(),
                revoked: CancellationToken::new(),
            })
        });
        claims.insert(node, Arc::downgrade(&claim));
        claim
    }

    /// Returns the claim on `node`, or on all nodes if it is `None`.
    fn claims(&self, node: Option<NodeId>) -> Vec<(NodeId, Arc<Claim>)> {
        let claims = self.0.claims.lock();
        let selected = match node {
            Some(node) => claims.range(node..=node),
            None => claims.range(..),
        };
        let selected = selected.filter_map(|(node, claim)| Some((*node, upgrade(claim)?)));
        selected.collect()
    }

    /// Compares all claims with those of `peer`, unless its links close first.
    async fn compare_all(self, peer: NodeId, claim: Weak<Claim>) {
        loop {
            tokio::time::sleep(COMPARE_INTERVAL).await;
            if claim.strong_count() == 0 || self.compare(peer, None).await.is_some() {
                return;
            }
        }
    }

    /// Revokes the claims on `node`, or on all nodes, that conflict with those of `peer`. Returns
    /// `None` if the peer does not respond.
    async fn compare(&self, peer: NodeId, node: Option<NodeId>) -> Option<()> {
        let (peers, timeout) = self.0.peers.get()?;
        let request = Request {
            request: Some(request::Request::ListClaims(ListClaims {
                node: node.map(|node| node.to_string()).unwrap_or_default(),
            })),
        };
        let peers = peers.upgrade()?;
        let reply = peers.call(peer, Lane::Control, *timeout, request).await;
        let response::Response::Claims(list) = reply.ok()?.response? else {
            return None;
        };
        for theirs in list.claims {
            for (node, own) in self.claims(Some(NodeId::parse(&theirs.node).ok()?)) {
                // A process that is still knocking cannot displace one that has links.
                let must_yield = theirs.is_confirmed || !own.confirmed.initialized();
                if own.instance != theirs.instance && must_yield {
                    tracing::debug!(%node, %peer, "the peer has another process of the node");
                    own.revoked.cancel();
                }
            }
        }
        Some(())
    }
}

impl Claim {
    /// Completes when the links that hold this claim must close.
    pub(super) fn revoked(&self) -> WaitForCancellationFutureOwned {
        self.revoked.clone().cancelled_owned()
    }
}

/// Returns the claim if it is still held and has not been revoked.
fn upgrade(claim: &Weak<Claim>) -> Option<Arc<Claim>> {
    claim.upgrade().filter(|it| !it.revoked.is_cancelled())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::FutureExt as _;
    use futures::future::{BoxFuture, join};
    use roost_proto::peer::{AttachRequest, Detach, GrantCredits, Response};
    use tokio::time::sleep;

    use super::super::simulated_network::Network;
    use super::super::{LinkId, LinkLimits, LinkPushes, Service};
    use super::*;
    use crate::testing::node;

    const ORIGINAL: u64 = 10;
    const COPY: u64 = 11;

    /// Node 1 or 2 of a cluster whose node 3 has been copied.
    struct Witness {
        instances: Instances,
        is_reachable: Arc<AtomicBool>,
    }

    impl Service for Witness {
        fn call(&self, _: NodeId, request: Request) -> BoxFuture<'static, Response> {
            match request.request {
                Some(request::Request::ListClaims(request))
                    if self.is_reachable.load(Ordering::Relaxed) =>
                {
                    let response = Some(response::Response::Claims(self.instances.list(&request)));
                    std::future::ready(Response { response }).boxed()
                }
                _ => std::future::pending().boxed(),
            }
        }

        fn attach(
            &self,
            _: NodeId,
            _: LinkId,
            _: LinkPushes,
            _: AttachRequest,
        ) -> BoxFuture<'static, Response> {
            std::future::pending().boxed()
        }

        fn grant(&self, _: LinkId, _: GrantCredits) {}

        fn detach(&self, _: LinkId, _: Detach) {}

        fn link_closed(&self, _: LinkId) {}
    }

    /// Returns nodes 1 and 2, and their links.
    fn witnesses(is_reachable: &Arc<AtomicBool>) -> [(Instances, Arc<dyn Peers>); 2] {
        let network = Network::new(7, LinkLimits::default());
        [1, 2].map(|number| {
            let instances = Instances::new(number.into());
            let peers: Arc<dyn Peers> =
                Arc::new(network.links(node(number), CancellationToken::new()));
            instances.set_peers(&peers, Timeouts::LOCAL);
            let witness = Witness {
                instances: instances.clone(),
                is_reachable: Arc::clone(is_reachable),
            };
            network.serve(node(number), Arc::new(witness));
            (instances, peers)
        })
    }

    /// The original reaches only node 1, and the copy only node 2.
    #[tokio::test(start_paused = true)]
    async fn two_nodes_never_admit_different_processes_of_a_third() {
        for delay_ms in (0..20).chain([5_000]) {
            let [(one, _one), (two, _two)] = witnesses(&Arc::new(true.into()));
            let _links = (one.claim(node(2), 2).await, two.claim(node(1), 1).await);
            let (original, copy) = join(one.claim(node(3), ORIGINAL), async {
                sleep(Duration::from_millis(delay_ms)).await;
                two.claim(node(3), COPY).await
            })
            .await;
            assert!(original.is_err() || copy.is_err(), "{delay_ms} ms");
            if let Ok(original) = original {
                for _ in 0..100 {
                    assert!(two.is_duplicate(node(3), COPY).await);
                }
                assert!(!original.revoked.is_cancelled());
            }
            drop(copy);
            assert!(two.claim(node(3), COPY).await.is_ok(), "a restart");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_node_does_not_block_a_link_and_is_compared_later() {
        let is_reachable = Arc::new(AtomicBool::new(false));
        let [(one, _one), (two, _two)] = witnesses(&is_reachable);
        let _links = (one.claim(node(2), 2).await, two.claim(node(1), 1).await);
        let original = one.claim(node(3), ORIGINAL).await.unwrap();
        let copy = two.claim(node(3), COPY).await.unwrap();
        is_reachable.store(true, Ordering::Relaxed);
        sleep(Timeouts::LOCAL.open).await;
        assert!(original.revoked.is_cancelled() || copy.revoked.is_cancelled());
    }
}
