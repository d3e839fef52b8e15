//! Tracks the addresses of other nodes, even when they change.
//!
//! The meta shard records every node's addresses, and a node whose address changed updates its
//! record (`controller`). To do that, the node must first be reachable, and all nodes may have
//! moved at once. So on startup, before opening any replica, a node sends an introduction to every
//! candidate address: the recorded ones and those in `cluster.initial_nodes`. If both sides belong
//! to this cluster, each records the other's address. The node repeats this until it has been in
//! contact with every other node.
//!
//! An announced address is tried before the recorded one, but does not replace it. A peer link
//! specifies which node it expects to reach, so a stale address costs only one failed attempt.
//!
//! # Nodes with stale state
//!
//! A node that was down or partitioned may only have records of nodes that have since left, and
//! would reject the current members. A bootstrap host may restart with an empty disk, and would
//! create a second cluster. To prevent both, a running node keeps introducing itself at every
//! address where it cannot reach a member: the addresses of unresponsive nodes, and the bootstrap
//! addresses. A node contacted by a peer with a newer state requests that state from the peer.
//! State obtained this way is used only for discovery: before a node deletes a replica or changes a
//! shard's membership, it reads the state from the meta shard.
//!
//! # Duplicate nodes
//!
//! A peer also reports whether any node has links with another process that has this node's id. If
//! that outlasts the links of a process that has died, this process exits (contract C14). At
//! startup, it does so before it opens a replica or gives up its store.
//!
//! A partition can hide the other process. A node whose address differs from the recorded one may
//! be a copy, so it waits until too few nodes are silent to form a majority with the original.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::ids::NodeId;
use roost_base::logging::Throttle;
use roost_cluster::context::Placement;
use roost_cluster::peer::DuplicateNode;
use roost_cluster::peer::grpc::ConnectError;
use roost_proto::peer::Introduction;
use roost_proto::storage::BootstrapPlan;
use roost_state::placement::{keeps_majority, voters};
use roost_state::storage;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Bootstrap, decision};

/// Interval between introductions to unresponsive nodes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which peers must report another process of this node before this one exits: 5 s, or 25
/// election timeouts if that is longer. Both exceed the keep-alive timeout of a link.
const DUPLICATE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// See [`DUPLICATE_TIMEOUT_MIN`].
const DUPLICATE_ELECTION_TIMEOUTS: u32 = 25;
/// Average number of nodes that probe a vacant bootstrap address per round. In a large cluster, the
/// nodes take turns.
const PROBERS_PER_ROUND: usize = 3;

impl Bootstrap {
    /// Returns the candidate peer addresses of a node, most likely first.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<String> {
        let placement = self.context.placement();
        let recorded_address = placement.nodes().get(&node);
        let recorded_address = recorded_address.map(|node| node.peer_address.clone());
        let mut addresses: Vec<String> = self
            .announced_address(node)
            .into_iter()
            .chain(recorded_address)
            .collect();
        addresses.dedup();
        addresses
    }

    /// Introduces this node at all known addresses, and records the nodes that respond. Returns
    /// once this process may open its replicas.
    ///
    /// # Errors
    /// Fails if another process runs on a copy of this node's data directory, if this node's store
    /// was rolled back, or if this node has left the cluster.
    pub(crate) async fn announce(&self) -> anyhow::Result<()> {
        let mut duplicate_since = None;
        let mut responses: Vec<Introduction> = Vec::new();
        let mut logged_reason = String::new();
        loop {
            let mut addresses = self.all_addresses();
            addresses.extend(responses.drain(..).flat_map(|it| it.new_addresses));
            addresses.remove(&self.context.record.peer_address);
            let result = self.announce_to(addresses).await;
            let is_duplicate = self.is_duplicate_confirmed(&result, &mut duplicate_since);
            let reason = match result {
                Err(error) if is_duplicate || duplicate_since.is_none() => return Err(error),
                Err(_) => "a peer is still connected to another process with this node's id".into(),
                Ok(new_responses) => {
                    responses = new_responses;
                    let Some(reason) = self.reason_to_defer_move(&responses) else {
                        return Ok(());
                    };
                    reason
                }
            };
            if reason != logged_reason {
                tracing::info!(reason, "the node is waiting for its cluster");
                logged_reason.clone_from(&reason);
            }
            self.context.health.set_waiting(reason);
            tokio::time::sleep(ROUND_INTERVAL / 4).await;
        }
    }

    /// Returns the reason, if any, why this process cannot take its node's place at a new address
    /// yet. `responses` are those of the members that know of no other process.
    fn reason_to_defer_move(&self, responses: &[Introduction]) -> Option<String> {
        let placement = self.context.placement();
        let node = self.context.node_id;
        let recorded = &placement.nodes().get(&node)?.peer_address;
        if *recorded == self.context.record.peer_address
            || *recorded == self.context.config.cluster.moved_from
        {
            return None;
        }
        let responders = responses.iter().filter_map(member_id).collect();
        let missing = missing_witnesses(&placement, node, &responders);
        let names = missing.iter().filter_map(|id| placement.nodes().get(id));
        let names: Vec<&str> = names.map(|record| record.name.as_str()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "this node's address has changed; waiting for {} to confirm that it no longer runs \
                 at {recorded}. If it has stopped there for good, set cluster.moved_from = \
                 \"{recorded}\" and restart it",
                names.join(", ")
            )
        })
    }

    /// Whether peers have been reporting another process of this node for so long that it must be
    /// alive. `since` holds the time of the first such report in a row.
    fn is_duplicate_confirmed(
        &self,
        result: &anyhow::Result<Vec<Introduction>>,
        since: &mut Option<Instant>,
    ) -> bool {
        let is_reported = result.as_ref().is_err_and(|it| it.is::<DuplicateNode>());
        *since = is_reported.then(|| since.unwrap_or_else(Instant::now));
        let election_timeout = Duration::from_millis(self.context.config.raft.election_timeout_ms);
        let timeout = DUPLICATE_TIMEOUT_MIN.max(election_timeout * DUPLICATE_ELECTION_TIMEOUTS);
        since.is_some_and(|since| since.elapsed() >= timeout)
    }

    /// Introduces this node at `addresses`, and returns the responses from this cluster.
    pub(super) async fn announce_to(
        &self,
        addresses: BTreeSet<String>,
    ) -> anyhow::Result<Vec<Introduction>> {
        let responses = self.send_introductions(addresses).await;
        for (address, response) in &responses {
            match response {
                Ok(response) => self.warn_if_foreign(address, Some(&response.cluster_id)),
                Err(ConnectError::TokenMismatch { .. }) => self.warn_if_foreign(address, None),
                Err(ConnectError::NoConnection { .. } | ConnectError::Rejected { .. }) => {}
            }
        }
        let responses = responses.iter();
        let responses =
            responses.filter_map(|(address, response)| Some((address, response.as_ref().ok()?)));
        if let Some((address, _)) = responses.clone().find(|(_, it)| it.is_duplicate) {
            let error = anyhow::Error::new(DuplicateNode);
            return Err(error.context(format!("rejected by the node at {address}")));
        }
        for (address, response) in responses.clone() {
            decision::check_not_cloned(&self.introduction(), address, response)?;
            decision::check_not_removed(response)?;
        }
        let cluster =
            |plan: &Option<BootstrapPlan>| plan.as_ref().map(|plan| plan.cluster_id.clone());
        let own_cluster = cluster(&self.plan.borrow());
        let responses = responses.filter(|(_, it)| cluster(&it.plan) == own_cluster);
        for (address, response) in responses.clone() {
            self.handle_response(address, response)?;
        }
        Ok(responses.map(|(_, response)| response.clone()).collect())
    }

    /// Keeps introducing this node to all nodes that it cannot reach, until this node leaves the
    /// cluster. `unreachable` holds the nodes that it cannot open a link to.
    ///
    /// # Errors
    /// Fails if a previously unresponsive node reveals that this node's store was rolled back, or
    /// that another process has taken this node's place.
    pub(crate) async fn discover_peers(
        &self,
        unreachable: watch::Receiver<BTreeSet<NodeId>>,
    ) -> anyhow::Result<()> {
        static REJECTION_LOG_THROTTLE: Throttle = Throttle::new();
        let mut duplicate_since = None;
        while !self.context.placement().has_left(self.context.node_id) {
            tokio::time::sleep(ROUND_INTERVAL).await;
            self.update_foreign_warning();
            let targets = self.addresses_to_probe(&unreachable.borrow());
            let result = self.announce_to(targets).await;
            let is_duplicate = self.is_duplicate_confirmed(&result, &mut duplicate_since);
            match result {
                Err(error) if is_duplicate || error.is::<storage::Error>() => return Err(error),
                Err(error) => {
                    if REJECTION_LOG_THROTTLE.record().is_some() {
                        tracing::warn!(%error, "rejected by a peer");
                    }
                }
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the peer address that a cluster member has announced.
    fn announced_address(&self, node: NodeId) -> Option<String> {
        self.announced_addresses.lock().get(&node).cloned()
    }

    /// Returns the announced addresses that the cluster state does not record yet.
    pub(super) fn new_addresses(&self) -> Vec<String> {
        let placement = self.context.placement();
        let mut addresses = self.announced_addresses.lock().clone();
        addresses.retain(|id, address| {
            let record = placement.nodes().get(id);
            record.is_some_and(|record| record.peer_address != *address)
        });
        addresses.into_values().collect()
    }

    /// Adopts the cluster state of a peer in this cluster, and records the peer's address.
    ///
    /// # Errors
    /// [`storage::Error::Corrupt`] if the response shows that this node's store was rolled back.
    fn handle_response(&self, address: &str, response: &Introduction) -> anyhow::Result<()> {
        if let Some(newer_state) = &response.cluster {
            self.context.update_placement(newer_state);
        }
        let node = response.node.clone().unwrap_or_default();
        let Some(id) = member_id(response).filter(|id| self.is_member(*id)) else {
            return Ok(());
        };
        if let Err(reason) = decision::check_versions(response) {
            tracing::warn!(
                address,
                reason,
                "cluster member has an incompatible version"
            );
        }
        self.context
            .sync_counts
            .check_own(response.known_sync_count.unwrap_or_default())?;
        self.record_address(id, node.peer_address);
        Ok(())
    }

    /// Returns all known addresses. If this node's address changed, the recorded one is included,
    /// because a clone of this node may be running there.
    fn all_addresses(&self) -> BTreeSet<String> {
        let placement = self.context.placement();
        let recorded_addresses = placement
            .nodes()
            .values()
            .map(|node| node.peer_address.clone());
        let addresses = recorded_addresses.chain(self.initial_nodes());
        addresses.chain(self.new_addresses()).collect()
    }

    /// Returns the addresses at which this node cannot reach a cluster member, plus the address of
    /// a peer with a newer state, if any.
    pub(super) fn addresses_to_probe(&self, unreachable: &BTreeSet<NodeId>) -> BTreeSet<String> {
        let placement = self.context.placement();
        let other_nodes = placement.nodes().keys().copied();
        let other_nodes = other_nodes.filter(|node| *node != self.context.node_id);
        let (reachable, unresponsive): (Vec<NodeId>, Vec<NodeId>) = other_nodes.partition(|node| {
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

fn member_id(response: &Introduction) -> Option<NodeId> {
    NodeId::parse(&response.node.as_ref()?.id).ok()
}

/// Returns the nodes, other than `responders`, with which another process of `node` could have a
/// majority of some shard.
fn missing_witnesses(
    placement: &Placement,
    node: NodeId,
    responders: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_ruled_out = |other: &NodeId| responders.contains(other) || placement.has_left(*other);
    let mut missing = BTreeSet::new();
    for shard in placement.all_shards() {
        let hosts: Vec<NodeId> = placement.hosts(shard).collect();
        if voters(&hosts).contains(&node) && keeps_majority(&hosts, is_ruled_out) {
            missing.extend(voters(&hosts).iter().filter(|it| !is_ruled_out(it)));
        }
    }
    missing.remove(&node);
    missing
}
