//! Decides what follows from the answers of one round of introductions. Pure functions.

use std::collections::BTreeSet;

use anyhow::bail;
use roost_base::auth::AdminToken;
use roost_base::{config, versions};
use roost_cluster::peer::grpc::ConnectError;
use roost_proto::peer::Introduction;
use roost_proto::storage::{ClusterState, NodeRecord, Plan};

/// The decision after one round.
pub(super) enum Decision {
    /// Join a cluster that knows this node.
    Join(Box<JoinInfo>),
    /// Create the cluster: all nodes are empty and have the same settings, and this node is the first.
    Create(Vec<NodeRecord>),
    /// Wait, for this reason.
    Wait(String),
}

/// What a node of the cluster tells a new one.
pub(super) struct JoinInfo {
    /// The plan that the cluster was created with.
    pub(super) plan: Plan,
    /// Its state now.
    pub(super) cluster: ClusterState,
    pub(super) token: AdminToken,
}

/// Decides by the answers to `mine`, in the order of their addresses. They are from the founding nodes, and from a node that
/// has called this one.
///
/// # Errors
/// Settings that can never match, a copied data directory, or another cluster than the one that this node belonged to.
pub(super) fn decide(
    local: &Introduction,
    responses: Vec<(String, Result<Introduction, ConnectError>)>,
) -> anyhow::Result<Decision> {
    let successful = || {
        let responses = responses.iter();
        responses.filter_map(|(address, response)| Some((address, response.as_ref().ok()?)))
    };
    for (address, response) in successful() {
        check_not_cloned(local, address, response)?;
        if let Err(reason) = check_versions(response) {
            return wait(format!("the node at {address}: {reason}"));
        }
    }
    let members = successful().filter(|(_, response)| response.plan.is_some());
    // A node that does not know this one yet may answer beside one that does.
    if let Some((address, response)) =
        members.max_by_key(|(_, response)| response.cluster.is_some())
    {
        return join(local, address, response);
    }
    let is_token_mismatch =
        |response: &Result<_, _>| matches!(response, Err(ConnectError::TokenMismatch { .. }));
    if let Some((address, _)) = responses
        .iter()
        .find(|(_, response)| is_token_mismatch(response))
    {
        return wait(format!(
            "the node at {address} has another token in cluster.tokens"
        ));
    }
    if !local.cluster_id.is_empty() {
        return wait(format!(
            "rebuilding: no node of cluster.initial_nodes that knows cluster {} answers. Start the other nodes. If \
             there is none, or all of them say this, no store is left in use: delete nothing, the stores set aside are kept, and see \"All \
             nodes are damaged\" in docs/RUNBOOK.md",
            local.cluster_id
        ));
    }
    let own_address = local.node.as_ref().map(|node| &node.peer_address);
    if !own_address.is_some_and(|own_address| local.initial_nodes.contains(own_address)) {
        return wait(
            "this node's address is not in cluster.initial_nodes, so it joins the cluster of those nodes; none of them \
             belongs to a cluster and answers",
        );
    }
    let mut initial_nodes = responses;
    initial_nodes.retain(|(address, _)| local.initial_nodes.contains(address));
    for (address, response) in &initial_nodes {
        if let Err(reason) = check_bootstrap_node(local, response.as_ref().ok()) {
            return wait(format!("the node at {address} {reason}"));
        }
    }
    create(
        local,
        initial_nodes
            .into_iter()
            .filter_map(|(_, response)| response.ok()?.node),
    )
}

fn wait(reason: impl Into<String>) -> anyhow::Result<Decision> {
    Ok(Decision::Wait(reason.into()))
}

/// A cluster exists, and the node at `address` belongs to it.
fn join(local: &Introduction, address: &str, response: &Introduction) -> anyhow::Result<Decision> {
    let Some(plan) = response.plan.clone() else {
        bail!("the node at {address} belongs to no cluster");
    };
    let peer_cluster_id = &plan.cluster_id;
    if !local.cluster_id.is_empty() && local.cluster_id != *peer_cluster_id {
        bail!(
            "the node at {address} belongs to cluster {peer_cluster_id}, and this one to {}",
            local.cluster_id
        );
    }
    check_not_removed(response)?;
    fixed_settings(local).check_immutable(plan.shards, plan.replication_factor)?;
    match &response.cluster {
        Some(cluster) => Ok(Decision::Join(Box::new(JoinInfo {
            token: AdminToken::parse(&response.admin_token)?,
            cluster: cluster.clone(),
            plan,
        }))),
        None => wait(format!(
            "the node joins cluster {peer_cluster_id}: {}",
            response.waits_for
        )),
    }
}

/// # Errors
/// This node has left the cluster of the node that gave this answer.
pub(super) fn check_not_removed(response: &Introduction) -> anyhow::Result<()> {
    anyhow::ensure!(
        !response.has_left,
        "this node has left its cluster, or its disk counts as lost, so the cluster never admits it again; delete its data \
         directory to let it join as a new node"
    );
    Ok(())
}

/// Checks that a cluster can be created with the node that gave this answer.
///
/// # Errors
/// What is in the way, as the rest of a sentence about that node.
fn check_bootstrap_node(
    local: &Introduction,
    response: Option<&Introduction>,
) -> Result<(), String> {
    let response = response.ok_or("does not answer")?;
    // The data directory of that node may be all that is left of its cluster.
    if !response.cluster_id.is_empty() {
        return Err(format!(
            "belongs to cluster {} and has lost its store; no new cluster is created with it",
            response.cluster_id
        ));
    }
    let settings = |introduction: &Introduction| {
        (
            fixed_settings(introduction).bootstrap_params(),
            introduction.initial_nodes.clone(),
        )
    };
    if settings(response) == settings(local) {
        Ok(())
    } else {
        Err(
            "has other settings in [cluster]: shards, replication_factor and initial_nodes must be the same on all"
                .to_owned(),
        )
    }
}

/// The settings of a node that are fixed when a cluster is created.
pub(super) fn fixed_settings(node: &Introduction) -> config::Cluster {
    config::Cluster {
        shards: node.shards,
        replication_factor: node.replication_factor,
        ..config::Cluster::default()
    }
}

/// All nodes can create the cluster. The first one does.
fn create(
    local: &Introduction,
    nodes: impl Iterator<Item = NodeRecord>,
) -> anyhow::Result<Decision> {
    let nodes: Vec<NodeRecord> = nodes.collect();
    let distinct: BTreeSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    if distinct.len() < nodes.len() {
        return wait("two addresses in cluster.initial_nodes lead to the same node");
    }
    match nodes.first() {
        Some(first) if first.id == node_id(local) => Ok(Decision::Create(nodes)),
        Some(first) => wait(format!("node {} creates the cluster", first.name)),
        None => bail!("cluster.initial_nodes names no node"),
    }
}

fn node_id(introduction: &Introduction) -> &str {
    let node = introduction.node.as_ref();
    node.map_or("", |node| &node.id)
}

/// # Errors
/// A copied data directory: the answer has this node's id, but is from another process.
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

/// Checks that this node and another one support a common feature level.
///
/// # Errors
/// The reason why they do not.
pub(super) fn check_versions(other: &Introduction) -> Result<(), String> {
    let node = other.node.clone().unwrap_or_default();
    versions::check_levels(node.feature_level_min, node.feature_level)
}
