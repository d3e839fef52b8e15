//! The cluster status, aggregated from the responses of all nodes.

use std::collections::BTreeSet;

use roost_base::ids::ShardId;
use roost_cluster::context::Placement;
use roost_cluster::controller::rebalance::ClusterView;
use roost_cluster::router::Router;
use roost_cluster::router::health::{self, Assessment, NodeStatuses};
use roost_proto::admin::{Node, Queues, Replica, Shard, StatusResponse};
use roost_proto::peer;
use roost_proto::storage::Move;
use roost_state::meta::AUTO_RAISE_DELAY_MS;

use super::{STATUS_TIMEOUT, nodes};

pub(super) async fn cluster_status(router: &Router) -> StatusResponse {
    // If the meta shard has no quorum, fall back to this node's cached placement.
    let result = router.refresh_placement(STATUS_TIMEOUT).await;
    let placement = result.unwrap_or_else(|_| router.placement());
    let responses = health::query_nodes(router, &placement, peer::StatusRequest::default()).await;
    let assessment = health::assess(router, &placement, &responses);
    let view = ClusterView::new(router);
    let nodes = placement.nodes().iter().map(|(id, node)| Node {
        id: id.to_string(),
        name: node.name.clone(),
        address: node.client_address.clone(),
        ready: responses[id]
            .as_ref()
            .is_some_and(|status| status.not_ready_reason.is_none()),
        feature_level_min: node.feature_level_min,
        feature_level_max: node.feature_level_max,
        load: responses[id].as_ref().and_then(|it| it.load.clone()),
        version: node.version.clone(),
        zone: node.zone.clone(),
        state: placement.node_state(*id).unwrap_or_default().into(),
        blocked_reason: nodes::blocked_reason(&placement, &view, *id).unwrap_or_default(),
        wait_reasons: nodes::wait_reasons(&placement, &responses, *id),
        stop_blocker: assessment
            .stop_blockers
            .get(id)
            .cloned()
            .unwrap_or_default(),
    });
    let mut nodes: Vec<Node> = nodes.collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let is_splitting = placement.target_shards > placement.shards;
    let split_advice = split_advice(&placement, &responses).filter(|_| !is_splitting);
    let listed: BTreeSet<ShardId> = placement.all_shards().collect();
    let mut replicas = responses.values().flatten().flat_map(|it| &it.replicas);
    StatusResponse {
        has_unlisted_shard: replicas.any(|replica| !listed.contains(&ShardId(replica.shard))),
        missing_file_copies: assessment.missing_file_copies,
        lost_files: assessment.lost_files,
        moves: unfinished_moves(&placement, &responses),
        target_shards: if is_splitting {
            placement.target_shards
        } else {
            0
        },
        cluster_id: placement.cluster_id.clone(),
        responder: router.context.node_id.to_string(),
        epoch: placement.epoch,
        nodes,
        shards: placement
            .all_shards()
            .map(|shard| shard_status(&placement, shard, &responses, &assessment))
            .collect(),
        queues: Some(queue_totals(&responses)),
        warnings: responses
            .into_values()
            .flatten()
            .flat_map(|status| status.warnings)
            .chain(split_advice)
            .chain(zone_warnings(&placement))
            .collect(),
        moves_paused: placement.moves_paused,
        recoveries: placement.recoveries.clone(),
        active_level: placement.active_level,
        auto_upgrade_ms: match placement.upgraded_ms {
            0 => 0,
            since_ms => since_ms + AUTO_RAISE_DELAY_MS,
        },
        backup_ms: placement.backup_ms,
        restores: placement.restores.clone(),
        verdict: assessment.verdict().into(),
        problems: assessment.problems,
    }
}

/// Returns the meta shard's moves, and a move for each replica that may lack files. The meta shard
/// forgets a move as soon as the new replica votes, so that the next one need not wait for files.
fn unfinished_moves(placement: &Placement, responses: &NodeStatuses) -> Vec<Move> {
    let mut moves = placement.moves().to_vec();
    for (node, status) in responses {
        for replica in status.iter().flat_map(|status| &status.replicas) {
            let mut placed = placement.replicas(ShardId(replica.shard)).iter();
            let reason = match &replica.files {
                _ if !placed.any(|(id, _)| id.0 == replica.replica) => continue,
                Some(files) if files.missing == 0 => continue,
                Some(files) => format!("it has yet to copy user files: {}", files.missing),
                None => "it has yet to catch up and check its user files".to_owned(),
            };
            moves.push(Move {
                shard: replica.shard,
                to: replica.replica,
                node: node.to_string(),
                reason,
                ..Move::default()
            });
        }
    }
    moves
}

fn displayed_role(replica: Option<&peer::ReplicaStatus>) -> &str {
    match replica {
        Some(peer::ReplicaStatus {
            files: Some(files), ..
        }) if files.missing > 0 => "copying files",
        Some(replica) => &replica.role,
        None => "unreachable",
    }
}

/// Returns a warning if the cluster has outgrown its shards.
fn split_advice(placement: &Placement, responses: &NodeStatuses) -> Option<String> {
    /// Number of accounts above which one leader and one snapshot become a bottleneck.
    const ACCOUNTS_MAX: u64 = 500_000;
    /// Number of nodes up to which any shard count is reasonable.
    const SMALL_CLUSTER_NODES: usize = 8;
    let accounts = leaders(responses).map(|it| it.accounts).max();
    let shards = placement.shards as usize;
    let nodes = placement.nodes().len();
    let reason = match accounts {
        Some(accounts) if accounts > ACCOUNTS_MAX => format!("a shard has {accounts} accounts"),
        _ if nodes > shards.max(SMALL_CLUSTER_NODES) => {
            format!("{nodes} nodes share {shards} shards")
        }
        _ => return None,
    };
    Some(format!("{reason}; add shards with `roost shard double`"))
}

/// Returns a warning for each zone whose failure would leave a shard without a quorum.
fn zone_warnings(placement: &Placement) -> impl Iterator<Item = String> {
    let zones = placement.all_shards().filter_map(|shard| {
        let replicas = placement.replicas(shard).iter();
        let nodes = replicas.filter_map(|(_, node)| placement.nodes().get(node));
        let zones: Vec<&str> = nodes.map(|node| node.zone.as_str()).collect();
        majority_zone(&zones)
    });
    zones.collect::<BTreeSet<_>>().into_iter().map(|zone| {
        format!(
            "shards would be unavailable if zone {zone} failed, because it holds a majority of \
             their replicas; run nodes in at least three zones (see `roost node list`)"
        )
    })
}

/// Returns the zone that holds a majority of a shard's replicas, given each replica's
/// `cluster.zone`.
///
/// Ignores two layouts that are usually deliberate: fewer than three replicas, and an outer zone
/// that contains all replicas, such as a single data center.
fn majority_zone<'a>(zones: &[&'a str]) -> Option<&'a str> {
    if zones.len() < 3 {
        return None;
    }
    let majority = |names: &[&'a str]| {
        names.iter().copied().find(|name| {
            let count = names.iter().filter(|other| *other == name).count();
            !name.is_empty() && 2 * count > names.len()
        })
    };
    let outer_zones: Vec<&str> = zones
        .iter()
        .filter_map(|zone| zone.split('/').next())
        .collect();
    majority(&outer_zones)
        .filter(|zone| outer_zones.iter().any(|other| other != zone))
        .or_else(|| majority(zones))
}

fn leaders(responses: &NodeStatuses) -> impl Iterator<Item = &peer::ReplicaStatus> {
    let replicas = responses.values().flatten().flat_map(|it| &it.replicas);
    replicas.filter(|replica| replica.is_leader)
}

fn shard_status(
    placement: &Placement,
    shard: ShardId,
    responses: &NodeStatuses,
    assessment: &Assessment,
) -> Shard {
    let leader = assessment.leaders.get(&shard);
    let leader_status = leader.and_then(|(node, _)| {
        let mut replicas = responses.get(node)?.as_ref()?.replicas.iter();
        replicas.find(|replica| replica.shard == shard.0)
    });
    let last_log = leader_status.map_or(0, |replica| replica.last_log_index);
    let replicas = placement.replicas(shard).iter().map(|(id, node)| {
        let replica_status = responses
            .get(node)
            .and_then(Option::as_ref)
            .and_then(|status| {
                status
                    .replicas
                    .iter()
                    .find(|replica| replica.replica == id.0)
            });
        Replica {
            node: node.to_string(),
            role: displayed_role(replica_status).to_owned(),
            lag_entries: replica_status.map_or(last_log, |replica| {
                last_log.saturating_sub(replica.applied_index)
            }),
            replica: id.0,
            snapshot_bytes: replica_status.and_then(|replica| replica.snapshot_bytes),
        }
    });
    Shard {
        id: shard.0,
        leader: leader.map(|(node, _)| node.to_string()).unwrap_or_default(),
        term: leader.map_or(0, |(_, term)| *term),
        time_ahead_ms: leader_status.map_or(0, |replica| replica.time_ahead_ms),
        replicas: replicas.collect(),
    }
}

fn queue_totals(responses: &NodeStatuses) -> Queues {
    let mut queues = Queues::default();
    for replica in leaders(responses) {
        queues.entries += replica.queued_entries;
        queues.bytes += replica.queued_bytes;
        queues.oldest_entry_age_ms = queues.oldest_entry_age_ms.max(replica.oldest_entry_age_ms);
    }
    queues
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_zone_that_holds_a_majority() {
        for (zones, expected) in [
            (&["a", "b", "b"][..], Some("b")),
            (&["a", "a", "a"], Some("a")),
            (&["a/1", "b/2", "b/3"], Some("b")),
            (&["a/1", "a/2", "a/2"], Some("a/2")),
            (&["/1", "/2", "/2"], Some("/2")),
            (&["a", "b", "c"], None),
            (&["a", "a", "b", "c"], None),
            (&["a", "a", "b", "b", "c"], None),
            (&["a/1", "a/2", "a/3"], None),
            (&["/1", "/2", "/3"], None),
            (&["", "", ""], None),
            (&["a"], None),
        ] {
            assert_eq!(majority_zone(zones), expected, "{zones:?}");
        }
    }
}
