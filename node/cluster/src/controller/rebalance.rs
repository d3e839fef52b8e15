//! Executes the planner's decisions. The meta shard's leader starts replica moves, cancels those
//! that cannot complete, sets the preferred leaders, and removes nodes that have left. The rest of
//! the cluster follows the meta shard's state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use roost_base::failure_detector::{NODE_DOWN_TIMEOUT, REPORT_AGE_MAX};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics;
use roost_proto::peer::{HealthProbe, RefreshPlacement, Request, request, response};
use roost_proto::storage::{self, CancelMove, PreferLeader, RetireNode, StartMove, command};
use roost_state::placement::planner;
use roost_state::placement::planner::{
    AdminState, Liveness, Move, Node, PlannerInput, Reason, Shard,
};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::ROUND_INTERVAL;
use super::join_requests::propose_change;
use crate::context::Placement;
use crate::peer::Lane;
use crate::router::Router;

/// Maximum number of concurrent moves to a node. The same limit applies to moves from a node. Each
/// move copies a shard.
const MOVES_PER_NODE: usize = 2;
/// Maximum number of preferred leader changes per round. Each causes a leader transfer.
const LEADER_CHANGES_MAX: usize = 4;

/// The planner's view of the cluster.
pub struct ClusterView {
    nodes: Vec<Node>,
    shards: Vec<Shard>,
    active_moves: Vec<Move>,
    replication_factor: usize,
}

impl ClusterView {
    /// Builds the view from this node's placement and the health of its peers.
    #[must_use]
    pub fn new(router: &Router) -> Self {
        let context = &router.context;
        let peer_health = &router.replicas.peer_health;
        let mut view = Self::from_placement(&router.placement(), |node| {
            if node == context.node_id {
                !context.health.disk_low() && !context.health.is_stopping()
            } else {
                // Only the planner's view must be exact. Other nodes use theirs to explain it.
                let is_planner = router.replicas.get(ShardId::META).is_some();
                peer_health.can_lead(node) || !(is_planner || peer_health.is_watched(node))
            }
        });
        for node in &mut view.nodes {
            node.liveness = match peer_health.time_since_report(node.id) {
                silence if silence >= NODE_DOWN_TIMEOUT => Liveness::Down,
                silence if silence >= REPORT_AGE_MAX => Liveness::Suspect,
                _ => Liveness::Alive,
            };
        }
        view
    }

    /// Builds the view from a placement. `accepts_replicas` returns whether a node may currently
    /// receive new replicas.
    pub fn from_placement(
        placement: &Placement,
        accepts_replicas: impl Fn(NodeId) -> bool,
    ) -> Self {
        let nodes = placement.nodes().iter().map(|(id, record)| Node {
            state: planner_node_state(placement, *id),
            accepts_replicas: accepts_replicas(*id),
            ..Node::new(*id, record.zone.clone())
        });
        let shards = placement.all_shards().map(|shard| Shard {
            shard,
            replicas: placement.replicas(shard).to_vec(),
        });
        Self {
            nodes: nodes.collect(),
            shards: shards.collect(),
            active_moves: placement
                .moves()
                .iter()
                .filter_map(to_planned_move)
                .collect(),
            replication_factor: placement.replication_factor as usize,
        }
    }

    /// Returns the input for the planner's functions.
    #[must_use]
    pub fn planner_input(&self) -> PlannerInput<'_> {
        PlannerInput {
            nodes: &self.nodes,
            shards: &self.shards,
            active_moves: &self.active_moves,
            replication_factor: self.replication_factor,
            moves_per_node: MOVES_PER_NODE,
        }
    }
}

fn planner_node_state(placement: &Placement, node: NodeId) -> AdminState {
    match placement.node_state(node) {
        Some(storage::NodeState::Drained) => AdminState::Drained,
        Some(storage::NodeState::Leaving) => AdminState::Leaving,
        Some(storage::NodeState::Lost) => AdminState::Lost,
        _ => AdminState::Serving,
    }
}

fn to_planned_move(replica_move: &storage::Move) -> Option<Move> {
    Some(Move {
        shard: ShardId(replica_move.shard),
        from: (replica_move.from != 0).then_some(ReplicaId(replica_move.from)),
        // The meta shard accepts only known nodes, so the id is valid.
        to: NodeId::parse(&replica_move.node).ok()?,
    })
}

/// The task that runs the planner while this node leads the meta shard.
pub(super) struct Rebalancer {
    router: Arc<Router>,
}

impl Rebalancer {
    pub(super) fn new(router: Arc<Router>) -> Self {
        Self { router }
    }

    /// Runs a round periodically, and after each change to the placement, so that the next move
    /// starts as soon as one has finished. Never returns.
    pub(super) async fn run(self) {
        let mut placements = self.router.context.placements.subscribe();
        // The first round follows the controller's first health probes.
        let mut interval = interval_at(Instant::now() + ROUND_INTERVAL, ROUND_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        interval.tick().await;
        loop {
            let is_periodic = tokio::select! {
                biased;
                _ = interval.tick() => true,
                Ok(()) = placements.changed() => false,
            };
            self.run_round(is_periodic).await;
        }
    }

    /// Runs one planning round if this node leads the meta shard. An error ends the round; the next
    /// one picks up the remaining work.
    async fn run_round(&self, is_periodic: bool) {
        let meta = self.router.replicas.get(ShardId::META);
        let placement = self.router.placement();
        metrics::MOVING_REPLICAS
            .handle()
            .set(placement.moves().len() as f64);
        if placement.epoch == 0 || !meta.is_some_and(|meta| meta.is_serving()) {
            return;
        }
        if let Err(reason) = self.execute_plan(&placement, is_periodic).await {
            tracing::warn!(reason, "failed to update the cluster's placement");
        }
    }

    async fn execute_plan(&self, placement: &Placement, is_periodic: bool) -> Result<(), String> {
        let view = ClusterView::new(&self.router);
        let input = view.planner_input();
        let infeasible_shards: BTreeSet<ShardId> = planner::next_cancellations(&input)
            .into_iter()
            .map(|planned_move| planned_move.shard)
            .collect();
        let active_moves = placement
            .moves()
            .iter()
            .filter(|replica_move| !replica_move.cancel_requested);
        for replica_move in active_moves
            .filter(|replica_move| infeasible_shards.contains(&ShardId(replica_move.shard)))
        {
            let cancel = CancelMove {
                shard: replica_move.shard,
                new_replica: replica_move.to,
            };
            self.submit_change(command::Command::CancelMove(cancel))
                .await?;
            tracing::info!(
                shard = %ShardId(replica_move.shard),
                node = replica_move.node,
                "canceled a replica move that cannot complete"
            );
        }
        let next_moves = if placement.moves_paused {
            Vec::new()
        } else {
            planner::next_moves(&input)
        };
        // Replica counts are uneven halfway through a doubling, and a move would delay its shard's
        // split. If a node is short of space, the doubling may need the moves, however.
        let postpones_balancing = placement.target_shards > placement.shards
            && view.nodes.iter().all(|node| node.accepts_replicas);
        for (planned_move, reason) in next_moves {
            if postpones_balancing && reason == Reason::Balance {
                continue;
            }
            if let Some(start) = start_command(placement, &planned_move, reason) {
                let shard = planned_move.shard;
                let node = planned_move.to;
                self.submit_change(command::Command::StartMove(start))
                    .await?;
                tracing::info!(%shard, %node, ?reason, "replica move started");
                self.notify_participants(placement, &planned_move);
            }
        }
        if !is_periodic {
            return Ok(());
        }
        let leaders = planner::next_leaders(&input).into_iter();
        for (shard, replica) in leaders.take(LEADER_CHANGES_MAX) {
            let prefer = PreferLeader {
                shard: shard.0,
                replica: replica.0,
            };
            self.submit_change(command::Command::PreferLeader(prefer))
                .await?;
        }
        for node in removable_nodes(placement) {
            if !has_no_files(&self.router, placement, node).await {
                continue;
            }
            let retire = RetireNode {
                node: node.to_string(),
            };
            self.submit_change(command::Command::RetireNode(retire))
                .await?;
            tracing::info!(%node, "a node has left the cluster");
        }
        Ok(())
    }

    /// Tells the nodes that take part in a new move to read the placement. Errors are ignored,
    /// because each node also reads it periodically.
    fn notify_participants(&self, placement: &Placement, planned_move: &Move) {
        let hosts = placement.replicas(planned_move.shard).iter();
        let nodes = hosts.map(|(_, node)| *node).chain([planned_move.to]);
        for node in nodes.filter(|node| *node != self.router.context.node_id) {
            let peers = Arc::clone(&self.router.peers);
            self.router.context.spawn(async move {
                let request = Request {
                    request: Some(request::Request::RefreshPlacement(RefreshPlacement {})),
                };
                drop(
                    peers
                        .call(node, Lane::Control, ROUND_INTERVAL, request)
                        .await,
                );
            });
        }
    }

    async fn submit_change(&self, command: command::Command) -> Result<(), String> {
        let result = propose_change(&self.router, command, ROUND_INTERVAL).await;
        result.map_err(|error| error.message)
    }
}

/// Timeout for querying whether a leaving node still has files.
const FILES_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a node without replicas is also free of user files. Any files that it still has may not
/// have been copied to other nodes yet. Only the node itself can report this, so it stays in the
/// cluster until it responds. The exception is a lost node, which will never respond.
async fn has_no_files(router: &Router, placement: &Placement, node: NodeId) -> bool {
    if planner_node_state(placement, node) == AdminState::Lost {
        return true;
    }
    // Do not stall the round on a node that is known to be unresponsive.
    if router.replicas.peer_health.time_since_report(node) >= REPORT_AGE_MAX {
        return false;
    }
    let clock = Request {
        request: Some(request::Request::HealthProbe(HealthProbe {})),
    };
    let response = router
        .peers
        .call(node, Lane::Control, FILES_QUERY_TIMEOUT, clock);
    let response = response.await.ok().and_then(|response| response.response);
    matches!(response, Some(response::Response::HealthProbeResponse(clock)) if !clock.has_files)
}

/// Builds the command that starts a move. Returns `None` if the id of the target node's store is
/// not known yet.
pub fn start_command(
    placement: &Placement,
    planned_move: &Move,
    reason: Reason,
) -> Option<StartMove> {
    let target = placement.nodes().get(&planned_move.to)?;
    let reason = match reason {
        Reason::Lost => "its node is lost",
        Reason::UnderReplicated => "the shard has too few copies",
        Reason::Leaving => "its node is leaving",
        Reason::Zones => "its zone has more copies of the shard than necessary",
        Reason::Balance => "its node has more replicas than the other nodes",
    };
    Some(StartMove {
        shard: planned_move.shard.0,
        from: planned_move.from.map_or(0, |from| from.0),
        node: target.id.clone(),
        reason: reason.to_owned(),
        store_id: target.sync_count?.store_id,
    })
}

/// Returns the leaving or lost nodes that no longer host any replicas.
fn removable_nodes(placement: &Placement) -> Vec<NodeId> {
    let hosts: BTreeSet<NodeId> = placement
        .all_shards()
        .flat_map(|shard| placement.replicas(shard))
        .map(|(_, node)| *node)
        .collect();
    let is_target = |node: NodeId| {
        let node = node.to_string();
        placement
            .moves()
            .iter()
            .any(|replica_move| replica_move.node == node)
    };
    let is_departing = |node: &NodeId| {
        matches!(
            planner_node_state(placement, *node),
            AdminState::Leaving | AdminState::Lost
        )
    };
    let nodes = placement.nodes().keys().copied().filter(is_departing);
    nodes
        .filter(|node| !hosts.contains(node) && !is_target(*node))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_proto::peer::{HealthProbeResponse, Response};
    use roost_proto::storage::{ClusterState, Member, NodeRecord};

    use super::*;
    use crate::testing::{MockPeers, node, router};

    /// Regression test: a leaving node was retired while it was restarting, and was then rejected
    /// by the cluster even though it held the only copies of its files.
    #[tokio::test(start_paused = true)]
    async fn unresponsive_node_may_still_have_files() {
        let clock = |has_files| {
            let clock = HealthProbeResponse {
                has_files,
                ..HealthProbeResponse::default()
            };
            let response = Some(response::Response::HealthProbeResponse(clock));
            Some(Response { response })
        };
        for (reply, node_state, expected) in [
            (clock(false), storage::NodeState::Leaving, true),
            (clock(true), storage::NodeState::Leaving, false),
            (None, storage::NodeState::Leaving, false),
            (None, storage::NodeState::Lost, true),
        ] {
            let mock_peers = Arc::new(MockPeers::new(move |_, _| reply.clone()));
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
            let is_removable = has_no_files(&router(&mock_peers), &placement, node(2)).await;
            assert_eq!(is_removable, expected, "{node_state:?}");
        }
    }
}
