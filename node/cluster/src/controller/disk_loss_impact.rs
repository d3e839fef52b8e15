//! Determines what the cluster would lose if a node's disk were lost. Nothing is lost if, for each
//! of the node's shards, the other replicas form a responsive majority that has every message.

use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::{NodeId, ShardId};
use roost_proto::peer::{CheckQuorum, CheckQuorumResponse, shard_request, shard_response};
use roost_proto::storage::NodeState;
use roost_state::placement;

use crate::context::Placement;
use crate::router::Router;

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
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing | Self::StillReachable => {
                "loses nothing, because most of its replicas are on other nodes and have every \
                 message"
            }
            Self::Unknown => {
                "may lose messages, because too few of its replicas on other nodes are responding"
            }
            Self::Majority => {
                "loses its majority: it is unavailable until you run `roost shard recover`, and \
                 messages that are stored only on this disk are lost"
            }
        })
    }
}

/// Returns the impact on each shard that has a replica on `node`. Each leader has `timeout` to
/// respond.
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
    join_all(losses).await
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
