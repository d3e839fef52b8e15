//! Recovery of shards that have lost their majority for good.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use roost_base::types::{NodeId, ShardId};
use roost_cluster::context::Placement;
use roost_cluster::controller::join_requests::propose_change;
use roost_cluster::peer::Lane;
use roost_cluster::router::{Router, client_errors};
use roost_proto::admin::{RecoverShardRequest, RecoverShardResponse};
use roost_proto::peer::{RecoverRequest, RecoverResponse, Request, request, response};
use roost_proto::storage::{NodeState, SetNodeState, command};
use roost_proto::v1::Code;
use tonic::Status;

use super::nodes::resolve_node;
use super::{REQUEST_TIMEOUT, STATUS_TIMEOUT};
use crate::edge::to_status;

/// Time limit for a node to say what it has of a shard. It asks the other nodes first whether they are there.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Time limit for a node to begin a recovery.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Lets a shard continue with the data of one replica, and records which nodes are lost. A repeated call continues where the last one
/// stopped.
pub(super) async fn recover(
    router: &Router,
    request: &RecoverShardRequest,
) -> Result<RecoverShardResponse, Status> {
    let shard = ShardId(request.shard);
    let reject = |reason: &str| to_status(&client_errors::permanent(Code::Forbidden, reason));
    // The meta shard may be the one without a majority.
    let refreshed = router.refresh_placement(STATUS_TIMEOUT).await;
    let placement = refreshed.unwrap_or_else(|_| router.placement());
    // A recovered meta shard may not know a node that joined late and died.
    let lost = request.lost.iter().map(|name| match NodeId::parse(name) {
        Ok(id) => Ok(id),
        Err(_) => resolve_node(&placement, name),
    });
    let lost: Vec<NodeId> = lost.collect::<Result<_, _>>()?;
    let recover_request = RecoverRequest {
        shard: shard.0,
        lost: lost.iter().map(NodeId::to_string).collect(),
        dry_run: true,
    };
    let responses = survey(router, &placement, &recover_request).await;
    for (node, name) in lost.iter().zip(&request.lost) {
        if responses.contains_key(node) {
            return Err(reject(&format!(
                "node {name} answers, so it is not lost. If it runs but has lost its store, stop it first"
            )));
        }
    }
    let (node, replica) = choose_replica(&placement, &request.node, responses)?;
    if !replica.blocked_reason.is_empty() {
        return Err(reject(&replica.blocked_reason));
    }
    let name = placement.nodes().get(&node).map(|node| node.name.clone());
    let mut response = RecoverShardResponse {
        in_progress: replica.in_progress,
        node: name.unwrap_or_default(),
        loss: String::new(),
    };
    if request.dry_run {
        response.loss = describe_loss(&replica, &response.node);
    }
    if request.dry_run || replica.in_progress {
        return Ok(response);
    }
    if shard != ShardId::META {
        // If the lost nodes still run behind a broken network, they hold the majority of the meta shard, and this fails.
        record_lost(router, &lost).await?;
    }
    let recover_request = RecoverRequest {
        dry_run: false,
        ..recover_request
    };
    let recovered = start_recovery(router, node, recover_request).await?;
    response.in_progress = recovered.in_progress;
    if shard == ShardId::META && !recovered.in_progress {
        record_lost(router, &lost).await?;
    }
    Ok(response)
}

/// What each node that answers has of the shard; `None` if that is nothing.
async fn survey(
    router: &Router,
    placement: &Placement,
    recover_request: &RecoverRequest,
) -> BTreeMap<NodeId, Option<RecoverResponse>> {
    let calls = placement.nodes().keys().map(async |node| {
        let response = call_node(router, *node, recover_request.clone(), SURVEY_TIMEOUT).await;
        Some((*node, response?.ok()))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// The replica that continues: the one on the named node, or else the one whose log ends last.
fn choose_replica(
    placement: &Placement,
    name: &str,
    responses: BTreeMap<NodeId, Option<RecoverResponse>>,
) -> Result<(NodeId, RecoverResponse), Status> {
    let requested = match name {
        "" => None,
        name => Some(resolve_node(placement, name)?),
    };
    let replicas = responses
        .into_iter()
        .filter_map(|(node, replica)| Some((node, replica?)));
    let requested =
        replicas.filter(|(node, _)| requested.is_none_or(|requested| requested == *node));
    let rank = |replica: &RecoverResponse| {
        let end = (replica.last_term, replica.last_index);
        (replica.in_progress, replica.is_leader, end)
    };
    requested
        .max_by_key(|(_, replica)| rank(replica))
        .ok_or_else(|| match name {
            "" => not_found("no node that answers has a replica of the shard"),
            name => not_found(&format!(
                "node {name} does not answer, or has no replica of the shard"
            )),
        })
}

fn describe_loss(replica: &RecoverResponse, node: &str) -> String {
    if replica.is_leader {
        return "loses nothing: it has a leader".to_owned();
    }
    let end = UNIX_EPOCH + Duration::from_millis(replica.newest_ms);
    let end = humantime::format_rfc3339_seconds(end);
    format!("loses what was accepted after {end}, when the replica on {node} ends")
}

async fn start_recovery(
    router: &Router,
    node: NodeId,
    recover_request: RecoverRequest,
) -> Result<RecoverResponse, Status> {
    match call_node(router, node, recover_request, RECOVER_TIMEOUT).await {
        Some(Ok(recovered)) => Ok(recovered),
        Some(Err(reason)) => Err(to_status(&client_errors::permanent(
            Code::Forbidden,
            &reason,
        ))),
        None => {
            let reason = "the node whose replica is to continue does not answer";
            Err(to_status(&client_errors::retryable(
                Code::Unavailable,
                reason,
                0,
            )))
        }
    }
}

/// A node's answer, or its error. `None` if the node does not answer.
async fn call_node(
    router: &Router,
    node: NodeId,
    recover_request: RecoverRequest,
    timeout: Duration,
) -> Option<Result<RecoverResponse, String>> {
    let recover_request = Request {
        request: Some(request::Request::Recover(recover_request)),
    };
    let response = router
        .peers
        .call(node, Lane::Control, timeout, recover_request)
        .await;
    Some(match response.ok()?.response {
        Some(response::Response::Recover(response)) => Ok(response),
        Some(response::Response::Failure(failure)) => Err(failure.message),
        _ => Err("the node answered something else than it was asked".to_owned()),
    })
}

async fn record_lost(router: &Router, lost: &[NodeId]) -> Result<(), Status> {
    let placement = router.placement();
    for node in lost {
        if placement.node_state(*node).is_none() {
            continue;
        }
        let set = command::Command::SetNodeState(SetNodeState {
            node: node.to_string(),
            state: NodeState::Lost.into(),
            accepts_loss: true,
        });
        let recorded = propose_change(router, set, REQUEST_TIMEOUT).await;
        recorded.map_err(|error| to_status(&error))?;
    }
    Ok(())
}

fn not_found(reason: &str) -> Status {
    to_status(&client_errors::permanent(Code::NotFound, reason))
}
