//! What nodes are used for, as administrators set it.

use std::time::Duration;

use futures::future::join_all;
use roost_base::failure_detector::REPORT_AGE_MAX;
use roost_base::types::NodeId;
use roost_cluster::context::Placement;
use roost_cluster::controller::join_requests::change;
use roost_cluster::controller::loss_analysis::losses;
use roost_cluster::controller::rebalance::Survey;
use roost_cluster::router::{Router, client_errors};
use roost_proto::admin::{SetNodeStateRequest, SetNodeStateResponse, ShardLoss};
use roost_proto::storage::{NodeState, SetNodeState, command};
use roost_proto::v1::Code;
use roost_state::placement::planner;
use tonic::Status;

use super::{Answers, STATUS_WITHIN, WITHIN, invalid};
use crate::edge::status_of;

/// Pause between two attempts to reach a node.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Changes what a node is used for, if that is possible now.
pub(super) async fn set_standing(
    router: &Router,
    request: &SetNodeStateRequest,
) -> Result<SetNodeStateResponse, Status> {
    if request.dry_run {
        return dry_run(router, &request.node).await;
    }
    let placement = router.refresh_placement(WITHIN).await;
    let placement = placement.map_err(|error| status_of(&client_errors::from_router(&error)))?;
    let node = named(&placement, &request.node)?;
    let reject = |why: &str| Err(status_of(&client_errors::last(Code::Forbidden, why)));
    match request.state() {
        NodeState::Leaving => {
            if let Some(why) = planner::obstacle(&Survey::new(router).situation(), node) {
                return reject(&why);
            }
        }
        NodeState::Lost if answers(router, node).await => {
            return reject("the node answers, so its disk is not lost; remove it without --lost");
        }
        _ => {}
    }
    let set = SetNodeState {
        node: node.to_string(),
        state: request.state,
        accepts_loss: false,
    };
    let changed = change(router, command::Command::SetNodeState(set), WITHIN).await;
    changed.map_err(|error| status_of(&error))?;
    Ok(SetNodeStateResponse {
        node: node.to_string(),
        losses: Vec::new(),
    })
}

/// Tells what would be lost with the node's disk.
async fn dry_run(router: &Router, name: &str) -> Result<SetNodeStateResponse, Status> {
    // The meta shard may have no majority.
    let newest = router.refresh_placement(STATUS_WITHIN).await;
    let placement = newest.unwrap_or_else(|_| router.placement());
    let node = named(&placement, name)?;
    let losses = losses(router, node, STATUS_WITHIN).await.into_iter();
    let losses = losses.map(|(shard, loss)| ShardLoss {
        shard: shard.0,
        loss: loss.to_string(),
    });
    Ok(SetNodeStateResponse {
        node: node.to_string(),
        losses: losses.collect(),
    })
}

/// Why the replicas of a node that leaves or is lost cannot move now.
pub(super) fn obstacle(placement: &Placement, survey: &Survey, node: NodeId) -> Option<String> {
    let goes = matches!(
        placement.standing(node),
        Some(NodeState::Leaving | NodeState::Lost)
    );
    if goes && placement.moves_paused {
        return Some("moves are paused; see `roost shard resume-moves`".to_owned());
    }
    goes.then(|| planner::obstacle(&survey.situation(), node))?
}

/// What may hold up a node that leaves or is lost, apart from [`obstacle`]: other nodes that do not answer, and files of users that
/// only this node may have.
pub(super) fn waits_for(placement: &Placement, responses: &Answers, node: NodeId) -> String {
    let state = placement.standing(node);
    if !matches!(state, Some(NodeState::Leaving | NodeState::Lost)) {
        return String::new();
    }
    let mut all_placed = placement
        .all_shards()
        .flat_map(|shard| placement.replicas(shard));
    let has_replicas = all_placed.any(|(_, at)| *at == node);
    let files = match responses.get(&node).and_then(Option::as_ref) {
        _ if has_replicas || state == Some(NodeState::Lost) => None,
        Some(status) => status
            .has_files
            .then_some("other nodes fetch its files of users"),
        None => Some(
            "it does not answer, and may have files of users that no other node has: start it again, or remove it with --lost",
        ),
    };
    let is_silent = |other: &NodeId| {
        let is_used = placement.standing(*other) != Some(NodeState::Lost);
        *other != node && is_used && responses.get(other).is_some_and(Option::is_none)
    };
    let others = placement.nodes().iter();
    let silent = others.filter(|(id, _)| is_silent(id));
    let silent = silent.map(|(_, other)| format!("{} does not answer", other.name));
    let all: Vec<String> = files.map(str::to_owned).into_iter().chain(silent).collect();
    all.join("; ")
}

/// Rejects the end of an upgrade while a node is down: it may need the old binary again.
pub(super) async fn check_all_are_up(router: &Router, placement: &Placement) -> Result<(), Status> {
    let members = placement.nodes().iter();
    let members = members.filter(|(id, _)| !placement.has_left(**id));
    let probes = members.map(async |(id, node)| {
        // The link to a node that has just restarted may not be open yet.
        let reached = tokio::time::timeout(STATUS_WITHIN, async {
            while !router.replicas.answers(*id).await {
                tokio::time::sleep(PROBE_PAUSE).await;
            }
        });
        reached.await.is_err().then_some(node.name.as_str())
    });
    let down: Vec<&str> = join_all(probes).await.into_iter().flatten().collect();
    if down.is_empty() {
        return Ok(());
    }
    let why = format!(
        "the feature level does not rise while a node is down: start {}, or remove a node that \
         never returns with `roost node remove --lost`",
        down.join(", ")
    );
    Err(status_of(&client_errors::last(Code::Forbidden, &why)))
}

async fn answers(router: &Router, node: NodeId) -> bool {
    node == router.context.me
        || router.replicas.vitals.silence(node) < REPORT_AGE_MAX
        || router.replicas.answers(node).await
}

/// The node with this name or id.
pub(super) fn named(placement: &Placement, name: &str) -> Result<NodeId, Status> {
    let nodes = placement.nodes();
    let named = nodes
        .iter()
        .filter(|(id, node)| node.name == name || id.to_string() == name);
    let named: Vec<NodeId> = named.map(|(id, _)| *id).collect();
    match named.as_slice() {
        [node] => Ok(*node),
        [] => {
            let why = format!("the cluster has no node {name}; see `roost node list`");
            Err(status_of(&client_errors::last(Code::NotFound, &why)))
        }
        _ => Err(invalid(format!(
            "{} nodes have the name {name}; use the id of one",
            named.len()
        ))),
    }
}
