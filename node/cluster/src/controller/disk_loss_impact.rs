//! Determines what the cluster would lose if a node's disk were lost. Nothing is lost if, for each
//! of the node's shards, the other replicas form a responsive majority that has every message, and
//! every file has a copy on another node.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::{NodeId, ShardId};
use roost_proto::peer::{CheckQuorum, CheckQuorumResponse, shard_request, shard_response};
use roost_proto::storage::NodeState;
use roost_state::placement;

use crate::context::Placement;
use crate::router::{Router, health};

/// Impact of losing a node's disk on one shard. The `Display` text is meant for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Nothing would be lost.
    Nothing,
    /// Nothing would be lost, but the node is still reachable from another node.
    StillReachable,
    /// Too few of the other replicas are responding to determine which messages they have.
    Unknown,
    /// The shard would lose its majority, because other disks are also lost or the node has the
    /// only voter.
    Majority,
    /// No other responding node has a copy of this many files.
    Files(u64),
    /// None of the other replicas has checked its files yet.
    UncheckedFiles,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing | Self::StillReachable => {
                "loses nothing, because most of its replicas are on other nodes and have every \
                 message, and every file has a copy on another node"
            }
            Self::Files(count) => {
                return write!(
                    f,
                    "loses the user files that no other responding node has: {count}"
                );
            }
            Self::UncheckedFiles => {
                "may lose user files, because its other replicas have not checked theirs yet"
            }
            Self::Unknown => {
                "may lose messages, because too few of its replicas on other nodes are responding"
            }
            Self::Majority => {
                "loses its majority: it is unavailable until you run `roost shard recover`, and \
                 messages and files that are stored only on this disk are lost"
            }
        })
    }
}

/// Returns the impact on each shard that has a replica, or the only copy of a file, on `node`. Each
/// node has `timeout` to respond.
pub async fn analyze_loss(
    router: &Router,
    node: NodeId,
    timeout: Duration,
) -> Vec<(ShardId, Loss)> {
    let placement = router.placement();
    let shards = placement.all_shards().filter(|shard| {
        let mut replicas = placement.replicas(*shard).iter();
        let replica_move = placement.move_of(*shard);
        replicas.any(|(_, host)| *host == node)
            || replica_move.is_some_and(|active_move| active_move.node == node.to_string())
    });
    let losses = shards.map(async |shard| {
        let majority = query_majority_without(router, shard, node, timeout).await;
        (shard, classify_loss(&placement, shard, node, majority))
    });
    let (losses, statuses) = futures::join!(
        join_all(losses),
        health::query_nodes(router, &placement, health::REPLICAS_ONLY)
    );
    let mut losses = BTreeMap::from_iter(losses);
    for shard in placement.user_shards() {
        let reports = health::file_reports(&placement, &statuses, shard);
        let reports = reports.filter(|(_, host, _)| *host != node);
        let counts = reports.map(|(.., report)| report.sole_copies.get(&node.to_string()).copied());
        let loss = match (
            losses.get(&shard),
            counts.map(Option::unwrap_or_default).max(),
        ) {
            (Some(Loss::Unknown | Loss::Majority), _) | (_, Some(0)) | (None, None) => continue,
            (_, Some(count)) => Loss::Files(count),
            (Some(_), None) => Loss::UncheckedFiles,
        };
        losses.insert(shard, loss);
    }
    losses.into_iter().collect()
}

/// Queries the shard's leader to find out whether a majority remains without `node`. Returns `None`
/// if the leader does not respond.
async fn query_majority_without(
    router: &Router,
    shard: ShardId,
    node: NodeId,
    timeout: Duration,
) -> Option<CheckQuorumResponse> {
    let request = shard_request::Request::CheckQuorum(CheckQuorum {
        excluded_node: node.to_string(),
    });
    match router.request(shard, request, timeout).await {
        Ok(shard_response::Response::CheckQuorumResponse(majority)) => Some(majority),
        _ => None,
    }
}

fn classify_loss(
    placement: &Placement,
    shard: ShardId,
    node: NodeId,
    majority: Option<CheckQuorumResponse>,
) -> Loss {
    let is_lost = |(_, host): &(_, NodeId)| {
        *host == node || placement.node_state(*host) == Some(NodeState::Lost)
    };
    match majority {
        Some(majority) if majority.has_quorum && majority.is_excluded_node_responding => {
            Loss::StillReachable
        }
        Some(majority) if majority.has_quorum => Loss::Nothing,
        _ if placement::keeps_majority(placement.replicas(shard), is_lost) => Loss::Unknown,
        _ => Loss::Majority,
    }
}
