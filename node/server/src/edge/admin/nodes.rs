//! Node state changes requested by administrators.

use std::time::Duration;

use futures::future::join_all;
use roost_base::failure_detector::REPORT_AGE_MAX;
use roost_base::ids::NodeId;
use roost_cluster::context::Placement;
use roost_cluster::controller::disk_loss_impact::analyze_loss;
use roost_cluster::controller::join_requests::propose_change;
use roost_cluster::controller::rebalance::ClusterView;
use roost_cluster::router::health::NodeStatuses;
use roost_cluster::router::{Router, client_errors};
use roost_proto::admin::{SetNodeStateRequest, SetNodeStateResponse, ShardLoss};
use roost_proto::storage::{NodeState, SetNodeState, command};
use roost_proto::v1::Code;
use roost_state::placement::planner;
use tonic::Status;

use super::{REQUEST_TIMEOUT, STATUS_TIMEOUT, invalid_argument};
use crate::edge::to_status;

/// Interval between attempts to reach a node.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Sets a node's state, if that is currently possible.
pub(super) async fn set_node_state(
    router: &Router,
    request: &SetNodeStateRequest,
) -> Result<SetNodeStateResponse, Status> {
    if request.dry_run {
        return dry_run(router, &request.node).await;
    }
    let placement = router.refresh_placement(REQUEST_TIMEOUT).await;
    let placement = placement.map_err(|error| to_status(&client_errors::from_router(&error)))?;
    let node = match request.state() {
        NodeState::Lost => resolve_lost_node(&placement, &request.node)?,
        NodeState::Leaving => resolve_node(&placement, &request.node)
            .or_else(|_| resolve_lost_node(&placement, &request.node))?,
        _ => resolve_node(&placement, &request.node)?,
    };
    let response = SetNodeStateResponse {
        node: node.to_string(),
        losses: Vec::new(),
    };
    if placement.node_state(node).is_none() {
        // An earlier request has removed it.
        return Ok(response);
    }
    let reject = |reason: &str| {
        Err(to_status(&client_errors::permanent(
            Code::Forbidden,
            reason,
        )))
    };
    match request.state() {
        NodeState::Leaving => {
            if let Some(reason) =
                planner::removal_blocker(&ClusterView::new(router).planner_input(), node)
            {
                return reject(&reason);
            }
        }
        NodeState::Lost if is_reachable(router, node).await => {
            return reject(
                "the node is still responding, so its disk is not lost; remove it without --lost",
            );
        }
        _ => {}
    }
    let set_state = SetNodeState {
        node: node.to_string(),
        state: request.state,
        allows_quorum_loss: false,
    };
    let result = propose_change(
        router,
        command::Command::SetNodeState(set_state),
        REQUEST_TIMEOUT,
    )
    .await;
    result.map_err(|error| to_status(&error))?;
    Ok(response)
}

/// Reports the data that would be lost if the node's disk were lost.
async fn dry_run(router: &Router, name: &str) -> Result<SetNodeStateResponse, Status> {
    // Fall back to the cached placement, because the meta shard may not have a quorum.
    let result = router.refresh_placement(STATUS_TIMEOUT).await;
    let placement = result.unwrap_or_else(|_| router.placement());
    let node = resolve_node(&placement, name)?;
    let losses = analyze_loss(router, node, STATUS_TIMEOUT).await.into_iter();
    let losses = losses.map(|(shard, loss)| ShardLoss {
        shard: shard.0,
        loss: loss.to_string(),
    });
    Ok(SetNodeStateResponse {
        node: node.to_string(),
        losses: losses.collect(),
    })
}

/// Returns the reason, if any, why the replicas of a leaving or lost node cannot currently be
/// moved.
pub(super) fn blocked_reason(
    placement: &Placement,
    view: &ClusterView,
    node: NodeId,
) -> Option<String> {
    let is_departing = matches!(
        placement.node_state(node),
        Some(NodeState::Leaving | NodeState::Lost)
    );
    if is_departing && placement.moves_paused {
        return Some("moves are paused; see `roost shard resume-moves`".to_owned());
    }
    is_departing.then(|| planner::removal_blocker(&view.planner_input(), node))?
}

/// Describes what may delay the removal of a leaving or lost node, apart from [`blocked_reason`]:
/// other nodes that are not responding, and user files that may exist only on this node.
pub(super) fn wait_reasons(
    placement: &Placement,
    responses: &NodeStatuses,
    node: NodeId,
) -> String {
    let state = placement.node_state(node);
    if !matches!(state, Some(NodeState::Leaving | NodeState::Lost)) {
        return String::new();
    }
    let mut all_replicas = placement
        .all_shards()
        .flat_map(|shard| placement.replicas(shard));
    let has_replicas = all_replicas.any(|(_, host)| *host == node);
    let files_reason = match responses.get(&node).and_then(Option::as_ref) {
        _ if has_replicas || state == Some(NodeState::Lost) => None,
        Some(status) => status
            .has_files
            .then_some("other nodes are fetching its user files"),
        None => Some(
            "it is not responding and may have user files that no other node has: restart it, or \
             remove it with --lost",
        ),
    };
    let is_unreachable = |other: &NodeId| {
        let is_not_lost = placement.node_state(*other) != Some(NodeState::Lost);
        *other != node && is_not_lost && responses.get(other).is_some_and(Option::is_none)
    };
    let others = placement.nodes().iter();
    let unreachable = others.filter(|(id, _)| is_unreachable(id));
    let unreachable = unreachable.map(|(_, other)| format!("{} is not responding", other.name));
    let reasons: Vec<String> = files_reason
        .map(str::to_owned)
        .into_iter()
        .chain(unreachable)
        .collect();
    reasons.join("; ")
}

/// Fails if any node is down. An upgrade must not be finished in that case, because that node may
/// need to run the old binary again.
pub(super) async fn ensure_all_nodes_up(
    router: &Router,
    placement: &Placement,
) -> Result<(), Status> {
    let members = placement.nodes().iter();
    let members = members.filter(|(id, _)| !placement.has_left(**id));
    let probes = members.map(async |(id, node)| {
        // The connection to a node that has just restarted may not be open yet.
        let probe = tokio::time::timeout(STATUS_TIMEOUT, async {
            while !router.replicas.is_reachable(*id).await {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
        probe.await.is_err().then_some(node.name.as_str())
    });
    let down_nodes: Vec<&str> = join_all(probes).await.into_iter().flatten().collect();
    if down_nodes.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "cannot raise the feature level while a node is down: start {}, or remove a permanently \
         lost node with `roost node remove --lost`",
        down_nodes.join(", ")
    );
    Err(to_status(&client_errors::permanent(
        Code::Forbidden,
        &reason,
    )))
}

async fn is_reachable(router: &Router, node: NodeId) -> bool {
    let health = &router.replicas.peer_health;
    node == router.context.node_id
        || health.is_watched(node) && health.time_since_report(node) < REPORT_AGE_MAX
        || router.replicas.is_reachable(node).await
}

/// Like [`resolve_node`], but prefers a lost node to its replacement, and also finds nodes that
/// have left. This makes removals repeatable.
pub(super) fn resolve_lost_node(placement: &Placement, name: &str) -> Result<NodeId, Status> {
    let mut members = members_named(placement, name).peekable();
    if members.peek().is_none()
        && let Some(node) = placement.retired_node(name)
    {
        return Ok(node);
    }
    let lost = members.find(|id| placement.has_left(*id));
    lost.map_or_else(|| resolve_node(placement, name), Ok)
}

fn members_named(placement: &Placement, name: &str) -> impl Iterator<Item = NodeId> {
    let nodes = placement.nodes().iter();
    let nodes = nodes.filter(move |(id, node)| node.name == name || id.to_string() == name);
    nodes.map(|(id, _)| *id)
}

/// Returns the member with this name or id. Prefers a replacement to the lost node.
pub(super) fn resolve_node(placement: &Placement, name: &str) -> Result<NodeId, Status> {
    let mut candidates: Vec<NodeId> = members_named(placement, name).collect();
    if candidates.iter().any(|id| !placement.has_left(*id)) {
        candidates.retain(|id| !placement.has_left(*id));
    }
    match candidates.as_slice() {
        [node] => Ok(*node),
        [] => {
            let reason = format!("node {name} is not in the cluster; see `roost node list`");
            Err(to_status(&client_errors::permanent(
                Code::NotFound,
                &reason,
            )))
        }
        _ => Err(invalid_argument(format!(
            "{} nodes are named {name}; specify the node id instead",
            candidates.len()
        ))),
    }
}
