//! Splits shards until the cluster has its target number of shards.
//!
//! The leader of each upcoming parent has every replica copy its state. Many shards do so at once,
//! but they propose `Split` one at a time, in order. Any
//! node that has a replica of the child reports it to the meta shard. All progress is derived from
//! the replicas and the placement, so a new leader or a restarted node simply continues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::{PrepareSplit, RefreshPlacement, Request, request, response};
use roost_proto::storage::{AddShard, ReplicaPlacement, Split, command};
use tokio::time::timeout;

use super::ROUND_INTERVAL;
use super::join_requests::propose_change;
use crate::context::Placement;
use crate::peer::Lane;
use crate::replica::{Replica, reader};
use crate::router::Router;

/// Timeout for a replica to report the progress of its copy.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for all replicas to receive the leader's log, once their copies are complete.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of shards that a node copies for splits that have not happened yet. Each needs
/// the space for a second copy of the shard, so a node with little [space](crate::space) has fewer.
const COPIES_PER_NODE_MAX: usize = 4;

/// Prepares and runs the splits of the shards that this node leads. Never returns.
pub(super) async fn run(router: Arc<Router>) {
    tokio::join!(split_in_order(&router), prepare_ahead(&router));
}

/// Advances the copies for later splits, and keeps complete ones from being discarded.
async fn prepare_ahead(router: &Router) {
    loop {
        let children = upcoming_children(&router.placement());
        let steps = children.into_iter().skip(1).map(async |child| {
            let parent = router.replicas.get(child.parent()?)?;
            if !parent.is_serving() || parent.view().has_split(child) {
                return None;
            }
            // An error is reported once it is this shard's turn.
            let members = check_ready(router, &parent).await.ok()?;
            prepare_all(router, &members, child).await.ok()
        });
        if !join_all(steps).await.contains(&Some(false)) {
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }
}

/// Returns the next children whose parents may copy their state now, in order. A child stays in the
/// list until it exists, unless replicas move.
fn upcoming_children(placement: &Placement) -> Vec<ShardId> {
    let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
    let last = placement.target_shards.min(2 * placement.shards);
    let children = (placement.shards..last).map(ShardId).filter(|child| {
        let parent = child.or_ancestor(placement.shards);
        let mut has_room = parent.next_child(placement.shards) == Some(*child);
        for node in placement.hosts(parent) {
            let count = copies.entry(node).or_default();
            *count += 1;
            has_room &= *count <= COPIES_PER_NODE_MAX;
        }
        has_room
    });
    children.collect()
}

/// Runs a round periodically and after each relevant event.
async fn split_in_order(router: &Router) {
    let mut placements = router.context.placements.subscribe();
    let mut last_warning = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
            () = router.replicas.child_opened.notified() => {}
            Ok(()) = placements.changed() => {}
        }
        let warning = run_round(router).await.err();
        if let Some(reason) = warning.as_ref().filter(|_| warning != last_warning) {
            tracing::info!(reason, "a shard split is waiting");
        }
        last_warning.clone_from(&warning);
        router.context.health.set_warning("split", warning);
    }
}

/// Returns a message for the operator if a split cannot proceed.
async fn run_round(router: &Router) -> Result<(), String> {
    let placement = router.placement();
    let child = ShardId(placement.shards);
    if let Some(replica) = router.replicas.get(child) {
        let result = report_child(router, &replica).await;
        return result.map_err(|reason| format!("shard {child} is not recorded yet: {reason}"));
    }
    let previous_is_new = placement.is_new(ShardId(child.0.saturating_sub(1)));
    if !is_wanted(router, child) || previous_is_new {
        return Ok(());
    }
    let parent = child.parent().and_then(|id| router.replicas.get(id));
    match parent {
        Some(parent) if parent.is_serving() && !parent.view().has_split(child) => {
            let result = split(router, &parent, child).await;
            result.map_err(|reason| format!("shard {} cannot split yet: {reason}", parent.shard()))
        }
        _ => Ok(()),
    }
}

/// Whether the child should exist. If other shards already know the child, its parent was recovered
/// from before the split, and must split again regardless of the target.
fn is_wanted(router: &Router, child: ShardId) -> bool {
    child.0 < (router.placement().target_shards).max(router.replicas.shard_count())
}

async fn split(router: &Router, parent: &Replica, child: ShardId) -> Result<(), String> {
    let members = loop {
        let members = check_ready(router, parent).await?;
        if !is_wanted(router, child) {
            return Ok(());
        }
        if prepare_all(router, &members, child).await? {
            break members;
        }
        router.context.health.set_warning("split", None);
    };
    // A replica that lags now could need a snapshot, which it would get only after the split.
    let mut state = parent.group().state();
    let last_log = state.current().last_log;
    let caught_up = state.wait_for(|state| {
        let mut followers = members.iter().filter(|(id, _)| *id != parent.id());
        followers.all(|(id, _)| state.matched.get(id).copied().flatten() >= last_log)
    });
    let wait_max = router.context.config.raft.scale(CATCH_UP_TIMEOUT);
    if !matches!(timeout(wait_max, caught_up).await, Ok(Ok(_))) {
        return Err("one of its replicas is lagging".to_owned());
    }
    if parent.is_outbox_trim_paused() {
        return Err("a backup is starting".to_owned());
    }
    // The repeated command has no effect, but tells the followers that the first one is committed.
    for _ in 0..2 {
        let command = command::Command::Split(Split { child: child.0 });
        parent.propose(command).await.map_err(|it| it.to_string())?;
    }
    tracing::info!(shard = %parent.shard(), %child, "shard split");
    Ok(())
}

/// Returns the members of a shard that is healthy and stable enough to split.
async fn check_ready(
    router: &Router,
    parent: &Replica,
) -> Result<Vec<(ReplicaId, NodeId)>, String> {
    parent.group().refresh_responsiveness().await;
    let placement = router.placement();
    let state = parent.group().state().current();
    let placed = placement.replicas(parent.shard());
    let is_settled = !state.is_joint
        && placement.move_of(parent.shard()).is_none()
        && placed.len() == state.members.len()
        && placed.iter().all(|(id, _)| state.members.contains_key(id));
    if !is_settled || !parent.is_serving() {
        return Err("its replicas or its leader are changing".to_owned());
    }
    let is_silent = |id: ReplicaId| id != parent.id() && !parent.group().is_responsive(id);
    if let Some((_, node)) = placed.iter().find(|(id, _)| is_silent(*id)) {
        return Err(format!(
            "node {} is not responding",
            router.replicas.node_name(*node)
        ));
    }
    let applied = reader(&parent.view()).applied();
    let applied = applied.map_err(|error| parent.handle_read_error(error).to_string())?;
    match applied.reconciliation {
        Some(_) => Err("it is reconciling its data after a recovery".to_owned()),
        None => Ok(placed.to_vec()),
    }
}

/// Advances the copies of all members. Returns whether they are complete.
async fn prepare_all(
    router: &Router,
    members: &[(ReplicaId, NodeId)],
    child: ShardId,
) -> Result<bool, String> {
    let copies = members.iter().map(|it| prepare(router, *it, child));
    Ok(!try_join_all(copies).await?.contains(&false))
}

/// Advances the copy of one replica. Returns whether it is complete.
async fn prepare(
    router: &Router,
    (replica, node): (ReplicaId, NodeId),
    child: ShardId,
) -> Result<bool, String> {
    let request = Request {
        request: Some(request::Request::PrepareSplit(PrepareSplit {
            replica: replica.0,
            child: child.0,
        })),
    };
    let response = router
        .peers
        .call(node, Lane::Bulk, PREPARE_TIMEOUT, request);
    let reason = match response.await.map(|response| response.response) {
        Ok(Some(response::Response::PrepareSplit(response))) => return Ok(response.is_complete),
        Ok(Some(response::Response::Failure(failure))) => failure.message,
        Ok(_) => "unexpected response".to_owned(),
        Err(error) => error.to_string(),
    };
    let node = router.replicas.node_name(node);
    Err(format!("node {node} failed to copy it: {reason}"))
}

/// Adds a child to the placement, voters first.
async fn report_child(router: &Router, child: &Replica) -> Result<(), String> {
    let state = child.group().state().current();
    let mut members: Vec<_> = state.members.iter().collect();
    members.sort_by_key(|(id, _)| !state.voters.contains(id));
    let replicas = members.into_iter().map(|(id, node)| ReplicaPlacement {
        replica: id.0,
        node: node.to_string(),
    });
    let add = command::Command::AddShard(AddShard {
        shard: child.shard().0,
        replicas: replicas.collect(),
    });
    let result = propose_change(router, add, ROUND_INTERVAL).await;
    result.map_err(|error| error.message)?;
    let result = router.refresh_placement(ROUND_INTERVAL).await;
    result.map(drop).map_err(|error| error.to_string())
}

/// Tells the nodes of the next parents to read the placement, so that they do not wait for their
/// periodic read. Errors are ignored.
pub async fn notify_next_parents(router: &Router) {
    let Ok(placement) = router.refresh_placement(ROUND_INTERVAL).await else {
        return;
    };
    let parents = upcoming_children(&placement).into_iter();
    let parents = parents
        .filter_map(ShardId::parent)
        .take(COPIES_PER_NODE_MAX);
    let nodes: BTreeSet<NodeId> = parents.flat_map(|it| placement.hosts(it)).collect();
    let calls = nodes.into_iter().map(|node| {
        let request = Request {
            request: Some(request::Request::RefreshPlacement(RefreshPlacement {})),
        };
        router
            .peers
            .call(node, Lane::Control, ROUND_INTERVAL, request)
    });
    join_all(calls).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::placement;

    #[test]
    fn copies_are_bounded_per_node_and_grow_with_the_cluster() {
        let mut counts = Vec::new();
        for nodes in [3, 24] {
            let mut placement = placement(nodes, 8 * u32::from(nodes).next_power_of_two());
            placement.target_shards = 2 * placement.shards;
            let children = upcoming_children(&placement);
            assert_eq!(children.first(), Some(&ShardId(placement.shards)));
            let parents = children.iter().filter_map(|child| child.parent());
            let hosts: Vec<NodeId> = parents.flat_map(|it| placement.hosts(it)).collect();
            for node in placement.nodes().keys() {
                assert!(hosts.iter().filter(|it| *it == node).count() <= COPIES_PER_NODE_MAX);
            }
            counts.push(children.len());
        }
        assert!(counts[1] >= 4 * counts[0], "{counts:?}");
    }
}
