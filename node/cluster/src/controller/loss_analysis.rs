//! What the cluster would lose with a node's disk. Nothing, if the other replicas of each of the node's shards are a majority that
//! answers and has every message.

use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use roost_base::types::{NodeId, ShardId};
use roost_proto::peer::{Majority, ReadMajority, shard_request, shard_response};
use roost_proto::storage::NodeState;
use roost_state::placement;

use crate::context::Placement;
use crate::router::Router;

/// What a shard would lose with a node's disk. As text, it is for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Nothing.
    Nothing,
    /// Nothing, but another node still hears the node.
    NothingYet,
    /// It is not known what the other replicas have, because too few of them answer now.
    Unknown,
    /// The shard would have no majority, because other disks are lost, too, or the node has the only replica that votes.
    Majority,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing | Self::NothingYet => {
                "loses nothing, because most of its replicas are on other nodes and have every message"
            }
            Self::Unknown => {
                "may lose messages, because too few of its replicas on other nodes answer now"
            }
            Self::Majority => {
                "loses its majority: it serves nobody until `roost shard recover`, and messages that no other disk has are lost"
            }
        })
    }
}

/// What each shard with a replica on this node would lose. Every leader may take `within` to answer.
pub async fn losses(router: &Router, node: NodeId, within: Duration) -> Vec<(ShardId, Loss)> {
    let placement = router.placement();
    let shards = placement.all_shards().filter(|shard| {
        let mut placed = placement.replicas(*shard).iter();
        let order = placement.move_of(*shard);
        placed.any(|(_, at)| *at == node) || order.is_some_and(|to| to.node == node.to_string())
    });
    let losses = shards.map(async |shard| {
        let rest = majority_without(router, shard, node, within).await;
        (shard, loss(&placement, shard, node, rest))
    });
    join_all(losses).await
}

/// What the shard's leader says. `None` without an answer.
async fn majority_without(
    router: &Router,
    shard: ShardId,
    node: NodeId,
    within: Duration,
) -> Option<Majority> {
    let ask = shard_request::Request::ReadMajority(ReadMajority {
        without: node.to_string(),
    });
    match router.request(shard, ask, within).await {
        Ok(shard_response::Response::Majority(majority)) => Some(majority),
        _ => None,
    }
}

fn loss(placement: &Placement, shard: ShardId, node: NodeId, rest: Option<Majority>) -> Loss {
    let is_lost =
        |(_, at): &(_, NodeId)| *at == node || placement.standing(*at) == Some(NodeState::Lost);
    match rest {
        Some(rest) if rest.remains && rest.node_responds => Loss::NothingYet,
        Some(rest) if rest.remains => Loss::Nothing,
        _ if placement::keeps_majority(placement.replicas(shard), is_lost) => Loss::Unknown,
        _ => Loss::Majority,
    }
}
