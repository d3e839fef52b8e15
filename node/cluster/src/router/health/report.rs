//! A node's report on itself.

use std::time::Duration;

use futures::future::{join, join_all};
use roost_base::ids::{NodeId, ShardId};
use roost_base::metrics::Exposition;
use roost_base::problems::Code;
use roost_proto::peer::{Fitness, Link, LinkState, StatusRequest, StatusResponse};
use tokio::time::Instant;

use crate::controller::watched_peers;
use crate::router::Router;

/// Timeout for the test of a link, unless the network is slow. At most half the timeout of the
/// status request, so that one dead node does not make all others seem unresponsive.
const LINK_TIMEOUT: Duration = Duration::from_secs(1);
/// Duration above which a test that passes is remembered as a failure, unless the network is slow.
/// Such delays, caused by retransmissions, make a shard lose its leader.
const LINK_DELAY_MAX: Duration = Duration::from_millis(500);
/// Time for which a failed test of a link is remembered. A lossy link passes some tests by chance.
const LINK_MEMORY: Duration = Duration::from_secs(15);

/// Returns this node's status, after testing its links and checking its files.
pub async fn local_status(router: &Router, request: StatusRequest) -> StatusResponse {
    let context = &router.context;
    let refresh_files = async {
        if !request.is_brief {
            router.inventory.refresh().await;
        }
    };
    let (links, ()) = join(test_links(router, request), refresh_files).await;
    let mut problems = context.problems();
    if router.replicas.has_reached_sms_limit() {
        let reason = "the cluster has reached sms.per_day_max, so nobody can sign up until \
             midnight UTC";
        problems.push((Code::SmsLimitReached, reason.to_owned()));
    }
    let fitness = problems.iter().map(|(code, _)| code.fitness()).min();
    let problems = (problems.into_iter()).map(|(code, description)| code.problem(description));
    let metrics = context.metrics.as_ref().filter(|_| !request.is_brief);
    StatusResponse {
        not_ready_reason: router.readiness().err(),
        replicas: (router.replicas).status(request, |replica| router.inventory.report(replica)),
        warnings: context.warnings(),
        load: metrics.map(Exposition::load),
        has_files: context.blobs.has_files(),
        problems: problems.collect(),
        fitness: fitness.unwrap_or(Fitness::Sound).into(),
        links,
    }
}

/// Sends a full-size packet to other nodes, on the connections that carry entries.
async fn test_links(router: &Router, request: StatusRequest) -> Vec<Link> {
    let Router {
        context, replicas, ..
    } = router;
    let placement = router.placement();
    let watches_all = replicas.get(ShardId::META).is_some();
    let mut peers = watched_peers(&placement, context.node_id, watches_all);
    peers.retain(|node| !request.skips_links && !placement.has_left(*node));
    let timeout_min = context.config.raft.call_timeout_min() / 2;
    let timeout = LINK_TIMEOUT.max(timeout_min);
    let test = async |node: NodeId| {
        let started_at = Instant::now();
        let has_passed = replicas.can_send_entries(node, timeout).await;
        let is_prompt = has_passed && started_at.elapsed() <= LINK_DELAY_MAX.max(timeout_min);
        let since_failure = replicas.peer_health.record_link_test(node, is_prompt);
        let state = if has_passed && since_failure.is_some_and(|it| it < LINK_MEMORY) {
            LinkState::Recovering
        } else if has_passed {
            LinkState::Up
        } else if replicas.peer_health.is_link_broken(node) {
            LinkState::OnlyHeartbeats
        } else {
            LinkState::Down
        };
        Link {
            node: node.to_string(),
            state: state.into(),
        }
    };
    join_all(peers.into_iter().map(test)).await
}
