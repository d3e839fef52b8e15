//! Pure functions that decide what to do after one round of introductions.

use std::collections::BTreeSet;

use anyhow::bail;
use roost_base::auth::AdminToken;
use roost_base::{config, versions};
use roost_cluster::peer::grpc::ConnectError;
use roost_proto::peer::Introduction;
use roost_proto::storage::{BootstrapPlan, ClusterState, NodeRecord};

/// The decision after one round.
pub(super) enum Decision {
    /// Join a cluster that has a record of this node.
    Join(Box<JoinInfo>),
    /// Create the cluster: all nodes are empty, their settings match, and this node is the first.
    Create(Vec<NodeRecord>),
    /// Create the cluster that a restore has written to all of its nodes.
    CreateRestored(Box<BootstrapPlan>),
    /// Wait to be admitted to an existing cluster, for the given reason.
    WaitToJoin(String),
    /// Wait, for the given reason.
    Wait(String),
}

/// The data that a cluster member sends to a joining node.
pub(super) struct JoinInfo {
    /// The cluster's bootstrap plan.
    pub(super) plan: BootstrapPlan,
    /// The current cluster state.
    pub(super) cluster: ClusterState,
    pub(super) token: AdminToken,
}

/// Decides what to do based on the responses to this node's introduction, `local`. The responses
/// are ordered by address, and come from the bootstrap nodes and from any node that has contacted
/// this node.
///
/// # Errors
/// Fails on irreconcilable settings, a copied data directory, or a cluster other than the one that
/// this node belonged to.
pub(super) fn decide(
    local: &Introduction,
    responses: Vec<(String, Result<Introduction, ConnectError>)>,
) -> anyhow::Result<Decision> {
    let successful_responses = || {
        let responses = responses.iter();
        responses.filter_map(|(address, response)| Some((address, response.as_ref().ok()?)))
    };
    for (address, response) in successful_responses() {
        check_not_cloned(local, address, response)?;
        if let Err(reason) = check_versions(response) {
            return wait(format!("the node at {address}: {reason}"));
        }
    }
    let members = successful_responses().filter(|(_, response)| response.plan.is_some());
    // Prefer a member that already has a record of this node.
    if let Some((address, response)) =
        members.max_by_key(|(_, response)| response.cluster.is_some())
    {
        return decide_join(local, address, response);
    }
    let is_token_mismatch =
        |response: &Result<_, _>| matches!(response, Err(ConnectError::TokenMismatch { .. }));
    if let Some((address, _)) = responses
        .iter()
        .find(|(_, response)| is_token_mismatch(response))
    {
        return wait(format!(
            "the node at {address} uses another token in cluster.tokens"
        ));
    }
    if !local.cluster_id.is_empty() {
        return wait(format!(
            "rebuilding: none of the nodes in cluster.initial_nodes that belong to cluster {} \
             are responding. Start the other nodes. If there are no other nodes, or they all \
             report this, no usable store is left: delete nothing (the quarantined stores are \
             kept) and see \"All nodes are corrupt\" in docs/operate/runbook.md",
            local.cluster_id
        ));
    }
    let own_address = local.node.as_ref().map(|node| &node.peer_address);
    if !own_address.is_some_and(|own_address| local.initial_nodes.contains(own_address)) {
        return wait(
            "this node's address is not in cluster.initial_nodes, so it must join an existing \
             cluster, but no cluster member is responding at those addresses",
        );
    }
    let mut initial_nodes = responses;
    initial_nodes.retain(|(address, _)| local.initial_nodes.contains(address));
    for (address, response) in &initial_nodes {
        if let Err(reason) = check_bootstrap_node(local, response.as_ref().ok()) {
            return wait(format!("the node at {address} {reason}"));
        }
    }
    decide_creation(
        local,
        initial_nodes
            .into_iter()
            .filter_map(|(_, response)| response.ok()?.node),
    )
}

fn wait(reason: impl Into<String>) -> anyhow::Result<Decision> {
    Ok(Decision::Wait(reason.into()))
}

/// Decides whether to join the existing cluster of the node at `address`.
fn decide_join(
    local: &Introduction,
    address: &str,
    response: &Introduction,
) -> anyhow::Result<Decision> {
    let Some(plan) = response.plan.clone() else {
        bail!("the node at {address} does not belong to a cluster");
    };
    let peer_cluster_id = &plan.cluster_id;
    if !local.cluster_id.is_empty() && local.cluster_id != *peer_cluster_id {
        bail!(
            "the node at {address} belongs to cluster {peer_cluster_id}, but this node belongs \
             to {}",
            local.cluster_id
        );
    }
    check_not_removed(response)?;
    immutable_settings(local).check_immutable(response.shards, plan.replication_factor)?;
    match &response.cluster {
        Some(cluster) => Ok(Decision::Join(Box::new(JoinInfo {
            token: AdminToken::parse(&response.admin_token)?,
            cluster: cluster.clone(),
            plan,
        }))),
        None => Ok(Decision::WaitToJoin(format!(
            "joining cluster {peer_cluster_id}: {}",
            response.join_blocked_reason
        ))),
    }
}

/// # Errors
/// Fails if this node has left the responder's cluster.
pub(super) fn check_not_removed(response: &Introduction) -> anyhow::Result<()> {
    anyhow::ensure!(
        !response.has_left,
        "this node has left its cluster or its disk was declared lost, so it cannot rejoin; \
         delete its data directory to join as a new node"
    );
    Ok(())
}

/// Checks that a cluster can be created together with the responder.
///
/// # Errors
/// Returns the reason why not, phrased to follow "the node at ADDRESS".
fn check_bootstrap_node(
    local: &Introduction,
    response: Option<&Introduction>,
) -> Result<(), String> {
    let response = response.ok_or("is not responding")?;
    // That node's data directory may be all that remains of its cluster.
    if !response.cluster_id.is_empty() {
        return Err(format!(
            "belongs to cluster {} and has lost its store, so it cannot be part of a new cluster",
            response.cluster_id
        ));
    }
    if response.is_waiting_for_restore {
        return Err("is waiting for a restore; set cluster.restore on this node too".to_owned());
    }
    let settings = |introduction: &Introduction| {
        (
            immutable_settings(introduction).bootstrap_params(),
            introduction.initial_nodes.clone(),
        )
    };
    if settings(response) == settings(local) {
        Ok(())
    } else {
        Err(
            "has different [cluster] settings: shards, replication_factor and initial_nodes must \
             match on all nodes"
                .to_owned(),
        )
    }
}

/// Returns the node's settings that are fixed at cluster creation.
pub(super) fn immutable_settings(node: &Introduction) -> config::Cluster {
    config::Cluster {
        shards: node.shards,
        replication_factor: node.replication_factor,
        ..config::Cluster::default()
    }
}

/// Decides which node creates the cluster once all bootstrap nodes are ready. The first node in the
/// list does.
fn decide_creation(
    local: &Introduction,
    nodes: impl Iterator<Item = NodeRecord>,
) -> anyhow::Result<Decision> {
    let nodes: Vec<NodeRecord> = nodes.collect();
    let distinct_ids: BTreeSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    if distinct_ids.len() < nodes.len() {
        return wait("two addresses in cluster.initial_nodes point to the same node");
    }
    match nodes.first() {
        Some(first) if first.id == node_id(local) => Ok(Decision::Create(nodes)),
        Some(first) => wait(format!(
            "waiting for node {} to create the cluster",
            first.name
        )),
        None => bail!("cluster.initial_nodes is empty"),
    }
}

fn node_id(introduction: &Introduction) -> &str {
    let node = introduction.node.as_ref();
    node.map_or("", |node| &node.id)
}

/// # Errors
/// Fails if the data directory was copied: the response has this node's id but comes from another
/// process.
pub(super) fn check_not_cloned(
    local: &Introduction,
    address: &str,
    response: &Introduction,
) -> anyhow::Result<()> {
    if node_id(response) == node_id(local) && response.instance != local.instance {
        bail!(
            "the node at {address} runs on a copy of this data directory; each node needs its own"
        );
    }
    Ok(())
}

/// Checks that this node and a peer support a common feature level.
///
/// # Errors
/// Fails with a description of the mismatch if they do not.
pub(super) fn check_versions(other: &Introduction) -> Result<(), String> {
    let node = other.node.clone().unwrap_or_default();
    versions::check_levels(node.feature_level_min, node.feature_level_max)
}
