//! Recovery of shards that have permanently lost their quorum.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use roost_base::ids::{NodeId, ShardId};
use roost_cluster::context::Placement;
use roost_cluster::controller::join_requests::propose_change;
use roost_cluster::peer::Lane;
use roost_cluster::router::{Router, client_errors, health};
use roost_proto::admin::{RecoverShardRequest, RecoverShardResponse};
use roost_proto::peer::{RecoverRequest, RecoverResponse, Request, request, response};
use roost_proto::storage::{NodeState, SetNodeState, command};
use roost_proto::v1::Code;
use tonic::Status;

use super::nodes::{resolve_lost_node, resolve_node};
use super::{REQUEST_TIMEOUT, STATUS_TIMEOUT};
use crate::edge::to_status;

/// Timeout for a node to report the state of its replica of a shard. The node probes the other
/// nodes first.
const REPLICA_QUERY_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Timeout for a node to start a recovery.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Recovers a shard from the data of one replica, and records which nodes are lost. Calling it
/// again resumes an interrupted recovery.
pub(super) async fn recover(
    router: &Router,
    request: &RecoverShardRequest,
) -> Result<RecoverShardResponse, Status> {
    let shard = ShardId(request.shard);
    let reject = |reason: &str| to_status(&client_errors::permanent(Code::Forbidden, reason));
    // The refresh may fail, because the meta shard itself may have lost its quorum.
    let refresh_result = router.refresh_placement(STATUS_TIMEOUT).await;
    let placement = refresh_result.unwrap_or_else(|_| router.placement());
    // Accept unknown node ids, because a recovered meta shard may have no record of a node that
    // joined recently and then died.
    let lost_nodes = request
        .lost_nodes
        .iter()
        .map(|name| match NodeId::parse(name) {
            Ok(id) => Ok(id),
            Err(_) => resolve_lost_node(&placement, name),
        });
    let lost_nodes: Vec<NodeId> = lost_nodes.collect::<Result<_, _>>()?;
    let recover_request = RecoverRequest {
        shard: shard.0,
        lost_nodes: lost_nodes.iter().map(NodeId::to_string).collect(),
        dry_run: true,
    };
    let responses = query_replicas(router, &placement, &recover_request).await;
    for (node, name) in lost_nodes.iter().zip(&request.lost_nodes) {
        if responses.contains_key(node) {
            return Err(reject(&format!(
                "node {name} is still responding, so it is not lost. If it is running but has \
                 lost its store, stop it first"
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
        if !replica.is_leader && shard != ShardId::META {
            response.loss += &describe_file_loss(router, node, shard).await;
        }
    }
    if request.dry_run || replica.in_progress {
        return Ok(response);
    }
    if shard != ShardId::META {
        // If the supposedly lost nodes are still running behind a network partition, they hold the
        // meta shard's quorum, so this call fails.
        record_lost(router, &lost_nodes).await?;
    }
    let recover_request = RecoverRequest {
        dry_run: false,
        ..recover_request
    };
    let recovery = start_recovery(router, node, recover_request).await?;
    response.in_progress = recovery.in_progress;
    if shard == ShardId::META && !recovery.in_progress {
        record_lost(router, &lost_nodes).await?;
    }
    Ok(response)
}

/// Queries all nodes for their replica of the shard. Maps each node that responds to its report, or
/// to `None` if it has no replica.
async fn query_replicas(
    router: &Router,
    placement: &Placement,
    recover_request: &RecoverRequest,
) -> BTreeMap<NodeId, Option<RecoverResponse>> {
    let calls = placement.nodes().keys().map(async |node| {
        let response = call_node(
            router,
            *node,
            recover_request.clone(),
            REPLICA_QUERY_TIMEOUT,
        )
        .await;
        Some((*node, response?.ok()))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// Chooses the replica to recover from: the one on the named node, or else the one with the most
/// up-to-date log.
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
            "" => not_found("no reachable node has a replica of the shard"),
            name => not_found(&format!(
                "node {name} is not responding or has no replica of the shard"
            )),
        })
}

fn describe_loss(replica: &RecoverResponse, node: &str) -> String {
    if replica.is_leader {
        return "loses nothing, because it still has a leader".to_owned();
    }
    if replica.last_command_time_ms == 0 {
        return format!(
            "loses everything accepted after the last write that reached {node}; its time is \
             unknown, because that replica's log has no recent writes"
        );
    }
    let end = UNIX_EPOCH + Duration::from_millis(replica.last_command_time_ms);
    let end = humantime::format_rfc3339_seconds(end);
    format!(
        "loses everything accepted after {end}, which is where the log of the replica on {node} \
         ends"
    )
}

/// Returns a clause about the earlier files that the chosen replica lacks, if there may be any.
async fn describe_file_loss(router: &Router, node: NodeId, shard: ShardId) -> String {
    let status = health::query_node(router, node, health::REPLICAS_ONLY).await;
    let mut replicas = status.into_iter().flat_map(|status| status.replicas);
    let report = replicas
        .find(|replica| replica.shard == shard.0)
        .and_then(|it| it.files);
    match report.map(|report| report.missing) {
        Some(0) => String::new(),
        Some(count) => {
            format!("; also loses up to {count} earlier user files that it has not copied")
        }
        None => "; also loses any earlier user files that it has not copied".to_owned(),
    }
}

async fn start_recovery(
    router: &Router,
    node: NodeId,
    recover_request: RecoverRequest,
) -> Result<RecoverResponse, Status> {
    match call_node(router, node, recover_request, RECOVER_TIMEOUT).await {
        Some(Ok(response)) => Ok(response),
        Some(Err(reason)) => Err(to_status(&client_errors::permanent(
            Code::Forbidden,
            &reason,
        ))),
        None => {
            let reason = "the node with the chosen replica is not responding";
            Err(to_status(&client_errors::retryable(
                Code::Unavailable,
                reason,
                0,
            )))
        }
    }
}

/// Returns a node's response or error, or `None` if the node does not respond.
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
        _ => Err("the node sent an unexpected response".to_owned()),
    })
}

async fn record_lost(router: &Router, lost_nodes: &[NodeId]) -> Result<(), Status> {
    let placement = router.placement();
    for node in lost_nodes {
        if placement.node_state(*node).is_none() {
            continue;
        }
        let set_state = command::Command::SetNodeState(SetNodeState {
            node: node.to_string(),
            state: NodeState::Lost.into(),
            allows_quorum_loss: true,
        });
        let result = propose_change(router, set_state, REQUEST_TIMEOUT).await;
        result.map_err(|error| to_status(&error))?;
    }
    Ok(())
}

fn not_found(reason: &str) -> Status {
    to_status(&client_errors::permanent(Code::NotFound, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_report_gives_a_date_only_if_it_is_known() {
        for (last_command_time_ms, expected) in [(0, "unknown"), (1_800_000_000_000, "2027-01-15")]
        {
            let replica = RecoverResponse {
                last_command_time_ms,
                ..RecoverResponse::default()
            };
            let report = describe_loss(&replica, "node-1");
            assert!(report.contains(expected), "{report}");
        }
    }
}
