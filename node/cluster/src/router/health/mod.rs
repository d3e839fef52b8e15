//! The one definition of a cluster's health (contract C15).
//!
//! Each node reports its replicas and its own problems, and tests its links on the spot
//! ([`local_status`]). [`Assessment`] derives everything else from these reports. `roost status`,
//! `ok-to-stop`, `drain`, `/caughtup`, the console and the metrics only present its result.

mod assessment;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use assessment::Assessment;
use futures::future::join_all;
pub use report::local_status;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics;
use roost_base::problems::Code;
use roost_proto::admin::Verdict;
use roost_proto::peer::{FileReport, Request, StatusRequest, StatusResponse, request, response};

use super::Router;
use crate::context::Placement;
use crate::peer::Lane;

/// Timeout for a node's status. It is longer on slow networks, like that of any call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two updates of the verdict's metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// A request for a node's replicas and their files.
pub const REPLICAS_ONLY: StatusRequest = StatusRequest {
    is_brief: false,
    skips_links: true,
};

/// Each node's status, or `None` if it did not respond.
pub type NodeStatuses = BTreeMap<NodeId, Option<StatusResponse>>;

/// Queries the status of all nodes.
pub async fn query_nodes(
    router: &Router,
    placement: &Placement,
    request: StatusRequest,
) -> NodeStatuses {
    let nodes = placement.nodes().keys();
    let calls = nodes.map(|node| async move { (*node, query_node(router, *node, request).await) });
    join_all(calls).await.into_iter().collect()
}

/// Queries the status of one node. Returns `None` unless it responds in time.
pub async fn query_node(
    router: &Router,
    node: NodeId,
    request: StatusRequest,
) -> Option<StatusResponse> {
    let request = Request {
        request: Some(request::Request::Status(request)),
    };
    let call = (router.peers).call(node, Lane::Control, STATUS_TIMEOUT, request);
    match call.await.ok()?.response? {
        response::Response::Status(status) => Some(status),
        _ => None,
    }
}

/// Assesses the cluster as this node sees it, given the nodes' statuses.
#[must_use]
pub fn assess(router: &Router, placement: &Placement, statuses: &NodeStatuses) -> Assessment {
    let context = &router.context;
    let backup_age_max_ms = context.settings().storage.backup_age_max_ms;
    let backup_due_ms =
        (backup_age_max_ms > 0).then(|| (context.wall_clock)().saturating_sub(backup_age_max_ms));
    Assessment::new(placement, statuses, context.node_id, backup_due_ms)
}

/// Keeps the verdict's metrics up to date. Only the nodes of the meta shard compute it, so that the
/// number of calls does not grow with the square of the cluster's size. Never returns.
pub async fn export_metrics(router: Arc<Router>) {
    loop {
        let placement = router.placement();
        let is_meta_host = (placement.hosts(ShardId::META)).any(|it| it == router.context.node_id);
        let (verdict, problems) = if is_meta_host {
            let request = StatusRequest {
                is_brief: true,
                skips_links: false,
            };
            let statuses = query_nodes(&router, &placement, request).await;
            let assessment = assess(&router, &placement, &statuses);
            (assessment.verdict(), assessment.problems)
        } else {
            (Verdict::Unspecified, Vec::new())
        };
        metrics::VERDICT.handle().set(i32::from(verdict));
        for name in Code::ALL.iter().map(|code| code.name()) {
            let count = problems.iter().filter(|it| it.code == name).count();
            metrics::PROBLEMS.of(name).set(count as f64);
        }
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}

/// Returns the file reports of those of a shard's replicas that have one.
pub fn file_reports<'s>(
    placement: &Placement,
    statuses: &'s NodeStatuses,
    shard: ShardId,
) -> impl Iterator<Item = (ReplicaId, NodeId, &'s FileReport)> {
    placement.replicas(shard).iter().filter_map(|(id, node)| {
        let mut replicas = statuses.get(node)?.as_ref()?.replicas.iter();
        let replica = replicas.find(|replica| replica.replica == id.0)?;
        Some((*id, *node, replica.files.as_ref()?))
    })
}
