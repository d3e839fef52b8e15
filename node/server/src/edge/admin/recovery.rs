//! Recovery of shards that have lost their majority for good.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use roost_base::types::{NodeId, ShardId};
use roost_cluster::context::Placement;
use roost_cluster::controller::join_requests::change;
use roost_cluster::peer::Lane;
use roost_cluster::router::{Router, client_errors};
use roost_proto::admin::{RecoverShardRequest, RecoverShardResponse};
use roost_proto::peer::{RecoverRequest, RecoverResponse, Request, request, response};
use roost_proto::storage::{NodeState, SetNodeState, command};
use roost_proto::v1::Code;
use tonic::Status;

use super::nodes::named;
use super::{STATUS_WITHIN, WITHIN};
use crate::edge::status_of;

/// Time limit for a node to say what it has of a shard. It asks the other nodes first whether they are there.
const SURVEY_WITHIN: Duration = Duration::from_millis(2_500);
/// Time limit for a node to begin a recovery.
const RECOVER_WITHIN: Duration = Duration::from_secs(3);

/// Lets a shard continue with the data of one replica, and records which nodes are lost. A repeated call continues where the last one
/// stopped.
pub(super) async fn recover(
    router: &Router,
    request: &RecoverShardRequest,
) -> Result<RecoverShardResponse, Status> {
    let shard = ShardId(request.shard);
    let reject = |why: &str| status_of(&client_errors::last(Code::Forbidden, why));
    // The meta shard may be the one without a majority.
    let newest = router.refresh_placement(STATUS_WITHIN).await;
    let placement = newest.unwrap_or_else(|_| router.placement());
    // A recovered meta shard may not know a node that joined late and died.
    let lost = request.lost.iter().map(|name| match NodeId::parse(name) {
        Ok(id) => Ok(id),
        Err(_) => named(&placement, name),
    });
    let lost: Vec<NodeId> = lost.collect::<Result<_, _>>()?;
    let ask = RecoverRequest {
        shard: shard.0,
        lost: lost.iter().map(NodeId::to_string).collect(),
        dry_run: true,
    };
    let responses = survey(router, &placement, &ask).await;
    for (node, name) in lost.iter().zip(&request.lost) {
        if responses.contains_key(node) {
            return Err(reject(&format!(
                "node {name} answers, so it is not lost. If it runs but has lost its store, stop it first"
            )));
        }
    }
    let (node, copy) = choose(&placement, &request.node, responses)?;
    if !copy.blocked_reason.is_empty() {
        return Err(reject(&copy.blocked_reason));
    }
    let name = placement.nodes().get(&node).map(|node| node.name.clone());
    let mut response = RecoverShardResponse {
        in_progress: copy.in_progress,
        node: name.unwrap_or_default(),
        loss: String::new(),
    };
    if request.dry_run {
        response.loss = loss(&copy, &response.node);
    }
    if request.dry_run || copy.in_progress {
        return Ok(response);
    }
    if shard != ShardId::META {
        // If the lost nodes still run behind a broken network, they hold the majority of the meta shard, and this fails.
        record_lost(router, &lost).await?;
    }
    let ask = RecoverRequest {
        dry_run: false,
        ..ask
    };
    let recovered = ask_node(router, node, ask).await?;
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
    ask: &RecoverRequest,
) -> BTreeMap<NodeId, Option<RecoverResponse>> {
    let asked = placement.nodes().keys().map(async |node| {
        let response = call(router, *node, ask.clone(), SURVEY_WITHIN).await;
        Some((*node, response?.ok()))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The replica that continues: the one on the named node, or else the one whose log ends last.
fn choose(
    placement: &Placement,
    name: &str,
    responses: BTreeMap<NodeId, Option<RecoverResponse>>,
) -> Result<(NodeId, RecoverResponse), Status> {
    let wanted = match name {
        "" => None,
        name => Some(named(placement, name)?),
    };
    let copies = responses
        .into_iter()
        .filter_map(|(node, copy)| Some((node, copy?)));
    let wanted = copies.filter(|(node, _)| wanted.is_none_or(|wanted| wanted == *node));
    let order = |copy: &RecoverResponse| {
        let end = (copy.last_term, copy.last_index);
        (copy.in_progress, copy.is_leader, end)
    };
    wanted
        .max_by_key(|(_, copy)| order(copy))
        .ok_or_else(|| match name {
            "" => not_found("no node that answers has a replica of the shard"),
            name => not_found(&format!(
                "node {name} does not answer, or has no replica of the shard"
            )),
        })
}

fn loss(copy: &RecoverResponse, node: &str) -> String {
    if copy.is_leader {
        return "loses nothing: it has a leader".to_owned();
    }
    let end = UNIX_EPOCH + Duration::from_millis(copy.newest_ms);
    let end = humantime::format_rfc3339_seconds(end);
    format!("loses what was accepted after {end}, when the replica on {node} ends")
}

async fn ask_node(
    router: &Router,
    node: NodeId,
    ask: RecoverRequest,
) -> Result<RecoverResponse, Status> {
    match call(router, node, ask, RECOVER_WITHIN).await {
        Some(Ok(recovered)) => Ok(recovered),
        Some(Err(why)) => Err(status_of(&client_errors::last(Code::Forbidden, &why))),
        None => {
            let why = "the node whose replica is to continue does not answer";
            Err(status_of(&client_errors::retryable(
                Code::Unavailable,
                why,
                0,
            )))
        }
    }
}

/// A node's answer, or its error. `None` if the node does not answer.
async fn call(
    router: &Router,
    node: NodeId,
    ask: RecoverRequest,
    within: Duration,
) -> Option<Result<RecoverResponse, String>> {
    let ask = Request {
        request: Some(request::Request::Recover(ask)),
    };
    let response = router.peers.call(node, Lane::Control, within, ask).await;
    Some(match response.ok()?.response {
        Some(response::Response::Recover(response)) => Ok(response),
        Some(response::Response::Failure(failure)) => Err(failure.message),
        _ => Err("the node answered something else than it was asked".to_owned()),
    })
}

async fn record_lost(router: &Router, lost: &[NodeId]) -> Result<(), Status> {
    let placement = router.placement();
    for node in lost {
        if placement.standing(*node).is_none() {
            continue;
        }
        let set = command::Command::SetNodeState(SetNodeState {
            node: node.to_string(),
            state: NodeState::Lost.into(),
            accepts_loss: true,
        });
        let recorded = change(router, set, WITHIN).await;
        recorded.map_err(|error| status_of(&error))?;
    }
    Ok(())
}

fn not_found(why: &str) -> Status {
    status_of(&client_errors::last(Code::NotFound, why))
}
