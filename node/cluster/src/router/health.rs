//! The one definition of a healthy cluster: every node has all the replicas that it should, and
//! each of them has caught up and has its files. Files of which no copy is left do not count.
//!
//! `roost status`, `roost node drain`, `roost node remove` and `/caughtup` all report [`problem`].

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics::Exposition;
use roost_proto::peer::{FileReport, Request, StatusRequest, StatusResponse, request, response};
use roost_proto::storage::NodeState;

use super::Router;
use crate::context::Placement;
use crate::peer::Lane;

/// Each node's status, or `None` if it did not respond.
pub type NodeStatuses = BTreeMap<NodeId, Option<StatusResponse>>;

/// The reason why a node is not healthy. The `Display` text follows the node's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The node's disk is lost.
    #[error("is lost, and its replicas have not been replaced yet")]
    Lost,
    /// The node did not report its status.
    #[error("is not responding")]
    Unresponsive,
    /// The node lacks this many files.
    #[error("has yet to copy user files: {0}")]
    MissingFiles(u64),
    /// This shard's replica is absent or behind, or its files have not been checked.
    #[error("has not caught up with shard {0}")]
    Behind(ShardId),
    /// The node does not serve clients.
    #[error("is not ready")]
    NotReady,
}

/// Returns this node's status, after checking its files.
pub async fn local_status(router: &Router) -> StatusResponse {
    router.inventory.refresh().await;
    let context = &router.context;
    StatusResponse {
        ready: router.readiness().is_ok(),
        replicas: router
            .replicas
            .status(|replica| router.inventory.report(replica)),
        warnings: context.warnings(),
        load: context.metrics.as_ref().map(Exposition::load),
        has_files: context.blobs.has_files(),
    }
}

/// Queries the status of all nodes. Each has `timeout` to respond.
pub async fn query_nodes(
    router: &Router,
    placement: &Placement,
    timeout: Duration,
) -> NodeStatuses {
    let calls = placement
        .nodes()
        .keys()
        .map(|node| async { (*node, query_node(router, *node, timeout).await) });
    join_all(calls).await.into_iter().collect()
}

/// Queries the status of one node. Returns `None` unless it responds within `timeout`.
pub async fn query_node(
    router: &Router,
    node: NodeId,
    timeout: Duration,
) -> Option<StatusResponse> {
    let request = Request {
        request: Some(request::Request::Status(StatusRequest {})),
    };
    match router
        .peers
        .call(node, Lane::Control, timeout, request)
        .await
        .ok()?
        .response?
    {
        response::Response::Status(status) => Some(status),
        _ => None,
    }
}

/// Returns the reason, if any, why a node with this status is not healthy.
#[must_use]
pub fn problem(
    placement: &Placement,
    node: NodeId,
    status: Option<&StatusResponse>,
) -> Option<Problem> {
    let state = placement.node_state(node);
    let mut has_duties = false;
    let mut behind = None;
    let mut missing = 0;
    for shard in placement.all_shards() {
        let replicas = placement.replicas(shard);
        let replica = replicas.iter().find(|(_, host)| *host == node);
        let needs_another = replicas.len() < placement.replication_factor as usize;
        if replica.is_some() || needs_another && state == Some(NodeState::Serving) {
            has_duties = true;
            match replica.and_then(|(id, _)| file_report(status?, *id)) {
                Some(report) => missing += report.missing,
                None => behind = behind.or(Some(Problem::Behind(shard))),
            }
        }
    }
    match status {
        _ if !has_duties => None,
        _ if state == Some(NodeState::Lost) => Some(Problem::Lost),
        None => Some(Problem::Unresponsive),
        Some(_) if missing > 0 => Some(Problem::MissingFiles(missing)),
        Some(status) => behind.or((!status.ready).then_some(Problem::NotReady)),
    }
}

/// Returns the file reports of those of a shard's replicas that have one.
pub fn file_reports<'s>(
    placement: &Placement,
    statuses: &'s NodeStatuses,
    shard: ShardId,
) -> impl Iterator<Item = (ReplicaId, NodeId, &'s FileReport)> {
    let replicas = placement.replicas(shard).iter();
    replicas.filter_map(|(id, node)| {
        Some((*id, *node, file_report(statuses.get(node)?.as_ref()?, *id)?))
    })
}

/// Returns the number of files of which no copy is left.
#[must_use]
pub fn lost_files(placement: &Placement, statuses: &NodeStatuses) -> u64 {
    let lost = |shard| {
        file_reports(placement, statuses, shard)
            .map(|(.., it)| it.lost)
            .max()
    };
    placement.user_shards().filter_map(lost).sum()
}

fn file_report(status: &StatusResponse, id: ReplicaId) -> Option<&FileReport> {
    status
        .replicas
        .iter()
        .find(|replica| replica.replica == id.0)?
        .files
        .as_ref()
}
