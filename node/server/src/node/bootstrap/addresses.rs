//! The addresses of the other nodes, even after they have changed.
//!
//! The meta shard records every node's addresses, and a node whose address changed updates its record (`controller`). But
//! to do that, the node must first be reachable, and all nodes may have moved at the same time. So a node that starts first
//! introduces itself at all addresses where other nodes may be: the recorded ones and those of `cluster.initial_nodes`. It
//! does so before it opens any replica. Both sides note each other's address, if both are in this cluster. The node repeats
//! this until it has heard of every other node.
//!
//! An announced address is tried before the recorded one, but does not replace it. A link names the node that it wants,
//! so an outdated address costs only one failed attempt.
//!
//! # Nodes that have missed something
//!
//! A node that was off or cut off may know only nodes that have left since, and rejects the present ones. A founder's host may
//! start again with an empty disk, and would create a second cluster. So a running node goes on introducing itself at each
//! address where it reaches no node of its cluster: those of silent nodes, and the founding addresses. A node that was called by
//! one with a newer state asks that one for it. Such a state only helps to find the cluster: before a node deletes a replica or
//! changes the members of a shard, it reads the state from the meta shard.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::telemetry::Throttle;
use roost_base::types::NodeId;
use roost_cluster::peer::grpc::ConnectError;
use roost_proto::peer::Introduction;
use roost_proto::storage::Plan;
use roost_state::storage;
use tokio::sync::watch;

use super::{Bootstrap, round};

/// Time limit for an answer, which takes four round trips with TLS. A node that accepts connections but does not answer delays
/// this node's start by this time, a dead host by less.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between introductions to nodes that do not answer.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How many nodes, on average, call a founding address without a node in each round. In a large cluster the nodes take turns.
const PROBERS_PER_ROUND: usize = 3;

impl Bootstrap {
    /// The addresses at which a node may listen for other nodes, the likeliest first.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<String> {
        let placement = self.context.placement();
        let recorded = placement.nodes().get(&node);
        let recorded = recorded.map(|node| node.peer_address.clone());
        let mut addresses: Vec<String> = self
            .announced_address(node)
            .into_iter()
            .chain(recorded)
            .collect();
        addresses.dedup();
        addresses
    }

    /// Introduces this node at all known addresses, and notes the nodes that answer.
    ///
    /// # Errors
    /// When another process runs on a copy of this node's data directory, this node's store is an old copy, or this node has
    /// left the cluster.
    pub(crate) async fn announce(&self) -> anyhow::Result<()> {
        self.announce_to(self.all_addresses()).await
    }

    pub(super) async fn announce_to(&self, addresses: BTreeSet<String>) -> anyhow::Result<()> {
        let responses = self.send_introductions(addresses, RESPONSE_TIMEOUT).await;
        for (address, response) in &responses {
            match response {
                Ok(response) => self.check_foreign(address, Some(&response.cluster_id)),
                Err(ConnectError::TokenMismatch { .. }) => self.check_foreign(address, None),
                Err(ConnectError::NoConnection { .. } | ConnectError::Rejected { .. }) => {}
            }
        }
        let responses = responses.iter();
        let responses =
            responses.filter_map(|(address, response)| Some((address, response.as_ref().ok()?)));
        for (address, response) in responses.clone() {
            round::check_not_cloned(&self.introduction(), address, response)?;
            round::check_not_removed(response)?;
        }
        for (address, response) in responses {
            self.handle_response(address, response)?;
        }
        Ok(())
    }

    /// Introduces this node at the addresses of all nodes that it does not reach, until this node has left the cluster. `lost`
    /// are the nodes to which no link opens.
    ///
    /// # Errors
    /// When a node that was silent until now knows that this node's store is an old copy.
    pub(crate) async fn discover_peers(
        &self,
        unreachable: watch::Receiver<BTreeSet<NodeId>>,
    ) -> anyhow::Result<()> {
        static REJECTED: Throttle = Throttle::new();
        while !self.context.placement().has_left(self.context.node_id) {
            tokio::time::sleep(ROUND_INTERVAL).await;
            self.report_foreign();
            let unresponsive = self.addresses_to_probe(&unreachable.borrow());
            match self.announce_to(unresponsive).await {
                Err(error) if error.is::<storage::Error>() => return Err(error),
                Err(error) => {
                    if REJECTED.record().is_some() {
                        tracing::warn!(%error, "another node rejects this one");
                    }
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// The address that a node of this cluster has announced for other nodes.
    fn announced_address(&self, node: NodeId) -> Option<String> {
        self.announced_addresses.lock().get(&node).cloned()
    }

    /// Takes over what the other node knows of the cluster, and notes its address, if it belongs to this cluster.
    ///
    /// # Errors
    /// [`storage::Error::Corrupt`] when the other node knows that this node's store is an old copy.
    fn handle_response(&self, address: &str, response: &Introduction) -> anyhow::Result<()> {
        let cluster = |plan: &Option<Plan>| plan.as_ref().map(|plan| plan.cluster_id.clone());
        if cluster(&response.plan) != cluster(&self.plan.borrow()) {
            return Ok(());
        }
        if let Some(newer) = &response.cluster {
            self.context.update_placement(newer);
        }
        let node = response.node.clone().unwrap_or_default();
        let id = NodeId::parse(&node.id).ok();
        let Some(id) = id.filter(|id| self.is_member(*id)) else {
            return Ok(());
        };
        if let Err(reason) = round::check_versions(response) {
            tracing::warn!(
                address,
                reason,
                "a node of this cluster cannot work with this one"
            );
        }
        self.context
            .sync_counts
            .check_own(response.known_sync_count.unwrap_or_default())?;
        self.record_address(id, node.peer_address);
        Ok(())
    }

    /// All known addresses except this node's own. If this node's address changed, the recorded one is included,
    /// because a copy of this node may answer there.
    fn all_addresses(&self) -> BTreeSet<String> {
        let placement = self.context.placement();
        let recorded = placement
            .nodes()
            .values()
            .map(|node| node.peer_address.clone());
        let own_address = &self.context.record.peer_address;
        let addresses = recorded.chain(self.initial_nodes());
        addresses.filter(|address| address != own_address).collect()
    }

    /// The addresses at which this node reaches no node of its cluster, and the address of a node that knows more than this one.
    pub(super) fn addresses_to_probe(&self, unreachable: &BTreeSet<NodeId>) -> BTreeSet<String> {
        let placement = self.context.placement();
        let others = placement.nodes().keys().copied();
        let others = others.filter(|node| *node != self.context.node_id);
        let (reachable, unresponsive): (Vec<NodeId>, Vec<NodeId>) = others.partition(|node| {
            self.announced_address(*node).is_some() && !unreachable.contains(node)
        });
        let addresses = |nodes: Vec<NodeId>| nodes.into_iter().flat_map(|id| self.addresses_of(id));
        let mut targets: BTreeSet<String> = addresses(unresponsive).collect();
        if rand::random_range(0..placement.nodes().len().max(1)) < PROBERS_PER_ROUND {
            targets.extend(self.initial_nodes());
            let plan = self.plan.borrow();
            let plan_nodes = plan.iter().flat_map(|plan| &plan.nodes);
            targets.extend(plan_nodes.map(|node| node.peer_address.clone()));
        }
        for address in addresses(reachable) {
            targets.remove(&address);
        }
        targets.extend(self.newer_peer.lock().take());
        targets.remove(&self.context.record.peer_address);
        targets
    }
}
