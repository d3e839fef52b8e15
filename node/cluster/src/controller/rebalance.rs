//! Carries out what the planner decides. The meta shard's leader orders moves of replicas, withdraws those that cannot end,
//! sets the preferred leaders, and removes nodes that have left. The rest of the cluster follows the meta shard's state.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::failure_detector::{AWAY_AFTER, REPORT_AGE_MAX};
use roost_base::metrics;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::{ClockRequest, Request, request, response};
use roost_proto::storage::{self, CancelMove, PreferLeader, RetireNode, StartMove, command};
use roost_state::placement::planner;
use roost_state::placement::planner::{Contact, Move, Node, Reason, Shard, Situation, Standing};

use super::join_requests::change;
use super::{Controller, TICK};
use crate::context::Placement;
use crate::peer::Lane;
use crate::router::Router;

/// Moves that lead to a node at a time, and that lead away from it. Each copies a shard.
const MOVES_PER_NODE: usize = 2;
/// Maximum changes of preferred leaders in one round. Each leads to a hand-over.
const LEADERS_MAX: usize = 4;

/// The cluster as the planner sees it.
pub struct Survey {
    nodes: Vec<Node>,
    shards: Vec<Shard>,
    under_way: Vec<Move>,
    copies: usize,
}

impl Survey {
    /// By what this node knows of the cluster and of the other nodes.
    #[must_use]
    pub fn new(router: &Router) -> Self {
        let (context, vitals) = (&router.context, &router.replicas.vitals);
        let mut survey = Self::of(&router.placement(), |node| {
            if node == context.me {
                !context.health.disk_low() && !context.health.is_stopping()
            } else {
                vitals.may_lead(node)
            }
        });
        for node in &mut survey.nodes {
            node.contact = match vitals.silence(node.id) {
                silence if silence >= AWAY_AFTER => Contact::Away,
                silence if silence >= REPORT_AGE_MAX => Contact::Silent,
                _ => Contact::Answers,
            };
        }
        survey
    }

    /// By this placement. `takes` tells whether a node may get new copies now.
    pub fn of(placement: &Placement, takes: impl Fn(NodeId) -> bool) -> Self {
        let nodes = placement.nodes().iter().map(|(id, record)| Node {
            standing: standing(placement, *id),
            takes: takes(*id),
            ..Node::new(*id, record.zone.clone())
        });
        let shards = placement.all_shards().map(|shard| Shard {
            shard,
            copies: placement.replicas(shard).to_vec(),
        });
        Self {
            nodes: nodes.collect(),
            shards: shards.collect(),
            under_way: placement.moves().iter().filter_map(planned).collect(),
            copies: placement.copies as usize,
        }
    }

    /// What the planner's functions take.
    #[must_use]
    pub fn situation(&self) -> Situation<'_> {
        Situation {
            nodes: &self.nodes,
            shards: &self.shards,
            under_way: &self.under_way,
            copies: self.copies,
            moves_per_node: MOVES_PER_NODE,
        }
    }
}

fn standing(placement: &Placement, node: NodeId) -> Standing {
    match placement.standing(node) {
        Some(storage::NodeState::Drained) => Standing::Drained,
        Some(storage::NodeState::Leaving) => Standing::Leaving,
        Some(storage::NodeState::Lost) => Standing::Lost,
        _ => Standing::Serving,
    }
}

fn planned(order: &storage::Move) -> Option<Move> {
    Some(Move {
        shard: ShardId(order.shard),
        from: (order.from != 0).then_some(ReplicaId(order.from)),
        // The meta shard accepts only known nodes, so the id is valid.
        to: NodeId::parse(&order.node).ok()?,
    })
}

impl Controller {
    /// One round, if this node leads the meta shard. An error ends it: the next round sees what is missing.
    pub(super) async fn plan_moves(&self) {
        let meta = self.router.replicas.get(ShardId::META);
        let placement = self.router.placement();
        metrics::MOVING_REPLICAS
            .handle()
            .set(placement.moves().len() as f64);
        if placement.epoch == 0 || !meta.is_some_and(|meta| meta.serves()) {
            return;
        }
        if let Err(reason) = self.order(&placement).await {
            tracing::warn!(reason, "the cluster's placement cannot be changed");
        }
    }

    async fn order(&self, placement: &Placement) -> Result<(), String> {
        let survey = Survey::new(&self.router);
        let situation = survey.situation();
        let vain: BTreeSet<ShardId> = planner::next_withdrawals(&situation)
            .into_iter()
            .map(|planned| planned.shard)
            .collect();
        let under_way = placement.moves().iter().filter(|order| !order.cancelled);
        for order in under_way.filter(|order| vain.contains(&ShardId(order.shard))) {
            let cancel = CancelMove {
                shard: order.shard,
                to: order.to,
            };
            self.change(command::Command::CancelMove(cancel)).await?;
            tracing::info!(shard = %ShardId(order.shard), node = order.node, "the move of a replica cannot end and is withdrawn");
        }
        let next = if placement.moves_paused {
            Vec::new()
        } else {
            planner::next_moves(&situation)
        };
        for (planned, reason) in next {
            if let Some(start) = start(placement, &planned, reason) {
                let (shard, node) = (planned.shard, planned.to);
                self.change(command::Command::StartMove(start)).await?;
                tracing::info!(%shard, %node, ?reason, "a replica will move");
            }
        }
        let leaders = planner::next_leaders(&situation).into_iter();
        for (shard, replica) in leaders.take(LEADERS_MAX) {
            let prefer = PreferLeader {
                shard: shard.0,
                replica: replica.0,
            };
            self.change(command::Command::PreferLeader(prefer)).await?;
        }
        for node in empty(placement) {
            if !has_no_files(&self.router, placement, node).await {
                continue;
            }
            let retire = RetireNode {
                node: node.to_string(),
            };
            self.change(command::Command::RetireNode(retire)).await?;
            tracing::info!(%node, "a node has left the cluster");
        }
        Ok(())
    }

    async fn change(&self, command: command::Command) -> Result<(), String> {
        let changed = change(&self.router, command, TICK).await;
        changed.map_err(|error| error.message)
    }
}

/// Time limit for a node to say whether it can leave.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// Whether a node without replicas has no files of users either that others may not have yet. Only the node itself knows, so
/// without its answer it stays. A lost disk will never answer.
async fn has_no_files(router: &Router, placement: &Placement, node: NodeId) -> bool {
    if standing(placement, node) == Standing::Lost {
        return true;
    }
    // The round does not wait for a node that is known to be silent.
    if router.replicas.vitals.silence(node) >= REPORT_AGE_MAX {
        return false;
    }
    let clock = Request {
        request: Some(request::Request::Clock(ClockRequest {})),
    };
    let response = router.peers.call(node, Lane::Control, ASK_WITHIN, clock);
    let response = response.await.ok().and_then(|response| response.response);
    matches!(response, Some(response::Response::Clock(clock)) if !clock.has_files)
}

/// The order of a move. `None` while the store of its target is not known.
pub fn start(placement: &Placement, planned: &Move, reason: Reason) -> Option<StartMove> {
    let target = placement.nodes().get(&planned.to)?;
    let reason = match reason {
        Reason::Lost => "its node is lost",
        Reason::Copies => "the shard has too few copies",
        Reason::Leaving => "its node leaves",
        Reason::Zones => "its zone has more copies of the shard than necessary",
        Reason::Balance => "its node has more replicas than others",
    };
    Some(StartMove {
        shard: planned.shard.0,
        from: planned.from.map_or(0, |from| from.0),
        node: target.id.clone(),
        reason: reason.to_owned(),
        store: target.sync_count?.store,
    })
}

/// The nodes that leave or are lost, and have no replica any more.
fn empty(placement: &Placement) -> Vec<NodeId> {
    let holders: BTreeSet<NodeId> = placement
        .all_shards()
        .flat_map(|shard| placement.replicas(shard))
        .map(|(_, node)| *node)
        .collect();
    let is_target = |node: NodeId| {
        let node = node.to_string();
        placement.moves().iter().any(|order| order.node == node)
    };
    let goes = |node: &NodeId| {
        matches!(
            standing(placement, *node),
            Standing::Leaving | Standing::Lost
        )
    };
    let nodes = placement.nodes().keys().copied().filter(goes);
    nodes
        .filter(|node| !holders.contains(node) && !is_target(*node))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use roost_proto::peer::{ClockResponse, Response};
    use roost_proto::storage::{ClusterState, Member, NodeRecord};

    use super::*;
    use crate::testing::{Script, node, router};

    /// A node that left was restarted, and counted as gone. The only copies of its files were rejected with it.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_does_not_answer_may_still_have_files() {
        let clock = |has_files| {
            let clock = ClockResponse {
                has_files,
                ..ClockResponse::default()
            };
            let response = Some(response::Response::Clock(clock));
            Some(Response { response })
        };
        for (reply, node_state, may_go) in [
            (clock(false), storage::NodeState::Leaving, true),
            (clock(true), storage::NodeState::Leaving, false),
            (None, storage::NodeState::Leaving, false),
            (None, storage::NodeState::Lost, true),
        ] {
            let script = Arc::new(Script::new(move |_, _| reply.clone()));
            let member = Member {
                record: Some(NodeRecord {
                    id: node(2).to_string(),
                    ..NodeRecord::default()
                }),
                state: node_state.into(),
            };
            let state = ClusterState {
                nodes: vec![member],
                ..ClusterState::default()
            };
            let placement = Placement::from_state(&state).unwrap();
            let gone = has_no_files(&router(&script), &placement, node(2)).await;
            assert_eq!(gone, may_go, "{node_state:?}");
        }
    }
}
