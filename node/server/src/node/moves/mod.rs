//! Replica moves: replacing failed or lost replicas, and relocating replicas to other nodes.
//!
//! The meta shard starts a move and assigns the new replica's id, which is tied to one node and one
//! store. That node opens the new replica with no data. The shard's leader adds it, removes the old
//! replica once the new one has caught up, and reports completion. The old replica's node then
//! deletes its data. Every step resumes after a restart, because the rows on the nodes and in the
//! meta shard show what remains to be done.
//!
//! A node deletes a replica, and a leader changes its shard's membership, only after a confirmed
//! read of the meta shard. A replica whose data was deleted therefore never becomes a member again.
//!
//! The leader makes one membership change at a time, and rechecks the placement before each change.
//! While waiting for a replica that may be dead, it makes the changes that do not depend on that
//! replica.

#[cfg(test)]
mod model_check;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics;
use roost_cluster::context::Placement;
use roost_cluster::controller::splits;
use roost_cluster::raft::{DesiredReplicas, MembershipStep, RaftGroup};
use roost_cluster::replica::Replica;
use roost_cluster::router::Router;
use roost_proto::storage::{
    FinishMove, LocalReplica, Move, ReplicaState, StartMove, command, outcome,
};

use super::replica_records;

/// Timeout for the meta shard's response in one round.
const META_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a leader waits for a replica to catch up before rechecking the placement.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an unresponsive learner is replaced by a new replica that has caught up. It is
/// longer than a node restart takes.
const SILENT_LEARNER_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after a failed leader transfer. Each attempt stalls the shard's proposals.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Executes this node's part of all moves.
pub(crate) struct Moves {
    router: Arc<Router>,
    /// Shards whose membership this node is changing.
    reconfiguring: Arc<Mutex<BTreeSet<ShardId>>>,
}

/// Error returned when the meta shard does not respond. It ends the round, because every further
/// request would also have to wait for the meta shard.
pub(crate) struct MetaUnavailable;

impl Moves {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            reconfiguring: Arc::default(),
        }
    }

    /// Returns the id of this node's store. Only replicas assigned to this store are opened.
    fn store_id(&self) -> u64 {
        self.router.context.sync_counts.at_open().store_id
    }

    /// Stops the replicas that the cluster no longer needs here, and deletes their data.
    pub(crate) async fn retire_moved(&self, rows: &mut [LocalReplica]) -> anyhow::Result<()> {
        let is_moved = |placement: &Placement, row: &LocalReplica| {
            let shard = ShardId(row.shard);
            let id = ReplicaId(row.replica);
            row.state() != ReplicaState::Retired && !placement.needs_replica(shard, id)
        };
        let cached = self.router.placement();
        if cached.epoch == 0 || !rows.iter().any(|row| is_moved(&cached, row)) {
            return Ok(());
        }
        // Confirm with the meta shard, because after a crash the placement on disk may be older
        // than a local replica.
        let Ok(placement) = self.router.refresh_placement(META_TIMEOUT).await else {
            return Ok(());
        };
        for row in rows.iter_mut().filter(|row| is_moved(&placement, row)) {
            let shard = ShardId(row.shard);
            let open_replica = self.router.replicas.get(shard);
            if open_replica.is_some_and(|replica| replica.id().0 == row.replica) {
                self.router.replicas.close(shard).await;
            }
            replica_records::retire(&*self.router.context.store, row)?;
            tracing::info!(
                %shard,
                replica = row.replica,
                "deleted the data of a replaced or moved replica"
            );
        }
        Ok(())
    }

    /// Requests the replacement of an out-of-service replica, unless the shard already has a move.
    pub(crate) async fn request_replacement(
        &self,
        local: &LocalReplica,
    ) -> Result<(), MetaUnavailable> {
        let shard = ShardId(local.shard);
        let placement = self.router.placement();
        // Skip the request if the replacement is already in progress or another move must finish
        // first. The exception is a move whose new replica has failed: that move continues with a
        // different new replica.
        let must_wait = placement
            .move_of(shard)
            .is_some_and(|existing| existing.to != local.replica || existing.cancel_requested);
        if must_wait || !placement.needs_replica(shard, ReplicaId(local.replica)) {
            return Ok(());
        }
        let start = StartMove {
            shard: shard.0,
            from: local.replica,
            node: self.router.context.node_id.to_string(),
            reason: local.reason.clone(),
            store_id: self.store_id(),
        };
        let command = command::Command::StartMove(start);
        let response = self.router.propose(ShardId::META, command, META_TIMEOUT);
        match response.await.map(|outcome| outcome.outcome) {
            Ok(Some(outcome::Outcome::Move(new_move))) => {
                tracing::info!(
                    %shard,
                    old = local.replica,
                    new = new_move.new_replica,
                    "replica replacement scheduled"
                );
            }
            // The next round retries.
            Ok(other) => {
                tracing::warn!(%shard, ?other, "the meta shard rejected a replica replacement")
            }
            Err(error) => {
                tracing::warn!(
                    %shard,
                    %error,
                    "failed to request a replica replacement from the meta shard"
                );
                return Err(MetaUnavailable);
            }
        }
        Ok(())
    }

    /// Returns the row for a move's new replica, if it is assigned to this store and does not exist
    /// here yet.
    pub(crate) fn incoming_replica(
        &self,
        replica_move: &Move,
        rows: &[LocalReplica],
    ) -> Option<LocalReplica> {
        let is_for_this_store = replica_move.node == self.router.context.node_id.to_string()
            && replica_move.store_id == self.store_id();
        let is_known = rows.iter().any(|row| row.replica == replica_move.to);
        // A replica of the same shard that moved away earlier must be closed first.
        let is_free = self
            .router
            .replicas
            .get(ShardId(replica_move.shard))
            .is_none();
        (is_for_this_store && !is_known && is_free && !replica_move.cancel_requested)
            .then(|| replica_records::active(replica_move.shard, replica_move.to))
    }

    /// Reconciles a shard's membership with the placement, if this replica is the leader. Runs in a
    /// separate task, at most one per shard, because each change waits for a majority.
    pub(crate) fn reconcile_membership(&self, replica: &Arc<Replica>) {
        let shard = replica.shard();
        let placement = self.router.placement();
        let is_settled = || {
            let target = MembershipTarget::new(shard, &placement, replica.group());
            target.active_move.is_none()
                && replica.group().next_step(&target.desired) == MembershipStep::Done
        };
        let must_report = placement.must_report_replicas(shard, replica.id());
        if placement.epoch == 0 || !replica.is_serving() || !must_report && is_settled() {
            return;
        }
        if !self.reconfiguring.lock().insert(shard) {
            return;
        }
        let router = Arc::clone(&self.router);
        let replica = Arc::clone(replica);
        let reconfiguring = Arc::clone(&self.reconfiguring);
        self.router.context.spawn(async move {
            while advance_membership(&router, &replica).await {}
            reconfiguring.lock().remove(&shard);
        });
    }
}

/// The membership that a shard's leader must establish.
struct MembershipTarget {
    desired: DesiredReplicas,
    /// The shard's move, if any.
    active_move: Option<Move>,
    /// Whether the move is canceled, in which case `desired` excludes its new replica.
    is_cancelled: bool,
}

impl MembershipTarget {
    fn new(shard: ShardId, placement: &Placement, group: &RaftGroup) -> Self {
        let assigned_replicas = placement.replicas(shard);
        let replica_move = placement.move_of(shard);
        let state = group.state().current();
        let (desired, is_cancelled) = target_replicas(
            assigned_replicas,
            replica_move,
            &state.members,
            &state.voters,
        );
        Self {
            desired,
            active_move: replica_move.cloned(),
            is_cancelled,
        }
    }

    /// Returns the active move if it adds a replica and is blocked only by `lagging`, which has
    /// been unresponsive for too long. In that case the new replica replaces `lagging`, which is a
    /// learner and is further behind than the new replica.
    fn move_blocked_by(&self, lagging: ReplicaId, group: &RaftGroup) -> Option<&Move> {
        let replica_move = self.active_move.as_ref()?;
        let is_existing_replica = self.desired.incoming.is_some_and(|new| new != lagging);
        (replica_move.from == 0
            && is_existing_replica
            && group.time_since_response(lagging) > SILENT_LEARNER_TIMEOUT)
            .then_some(replica_move)
    }
}

/// Makes the next membership change in a shard that this replica leads. Returns whether another
/// change may follow immediately.
async fn advance_membership(router: &Router, replica: &Replica) -> bool {
    let shard = replica.shard();
    let group = replica.group();
    // The cached placement is sufficient if the decision is merely to wait.
    let placement = router.placement();
    let cached = MembershipTarget::new(shard, &placement, group);
    if let MembershipStep::AwaitCatchUp(lagging) = group.next_step(&cached.desired)
        && cached.move_blocked_by(lagging, group).is_none()
        && !placement.must_report_replicas(shard, replica.id())
    {
        return group.wait_for_learner(lagging, RECHECK_INTERVAL).await;
    }
    let term = group.leader_info().borrow().term;
    let Ok(placement) = router.refresh_placement(META_TIMEOUT).await else {
        return false;
    };
    // Another leader may have finished the move since the placement was read.
    if group.leader_info().borrow().term != term {
        return false;
    }
    if placement.must_report_replicas(shard, replica.id()) {
        // Ignore errors, since the next round retries.
        let _ = router
            .report_replicas(shard, &current_members(&placement, replica))
            .await;
        if placement.is_new(shard) {
            splits::notify_next_parents(router).await;
        }
        return false;
    }
    // A replica that is removed before it applies a split would not create the child's replica.
    if group.has_new_child() {
        return false;
    }
    let target = MembershipTarget::new(shard, &placement, group);
    if target.desired.replicas.is_empty() {
        return false;
    }
    match group.next_step(&target.desired) {
        MembershipStep::AwaitCatchUp(lagging) => match target.move_blocked_by(lagging, group) {
            Some(replica_move) => replace_silent_learner(router, replica_move, lagging).await,
            None => false,
        },
        MembershipStep::TransferLeader => {
            transfer_leadership(router, replica, &target.desired.replicas).await;
            false
        }
        MembershipStep::Done => {
            if let Some(replica_move) = &target.active_move {
                finish_move(router, replica_move, target.is_cancelled).await;
            }
            false
        }
        step => {
            let result = group.apply_step(step).await;
            let result = result.inspect_err(
                |error| tracing::warn!(%shard, %error, "cannot change the shard's membership yet"),
            );
            result.is_ok()
        }
    }
}

/// Returns the members of a shard that `leader` leads: the leader, then the other voters, then the
/// learners. If a recovered meta shard has no record of a member's node, that node will send its
/// record shortly. If that node is dead, the member is left out and the shard continues without it.
fn current_members(placement: &Placement, leader: &Replica) -> Vec<(ReplicaId, NodeId)> {
    let leader_id = leader.id();
    let group = leader.group();
    let state = group.state().current();
    let members = state.members.iter().map(|(id, node)| (*id, *node));
    let mut members: Vec<_> = members
        .filter(|(id, node)| {
            let is_known = *id == leader_id || placement.node_state(*node).is_some();
            is_known || group.time_since_response(*id) < SILENT_LEARNER_TIMEOUT
        })
        .collect();
    members.sort_by_key(|(id, _)| (*id != leader_id, !state.voters.contains(id)));
    members
}

/// Updates a move so that its new replica replaces the `lagging` replica. Returns whether the meta
/// shard accepted the update.
async fn replace_silent_learner(router: &Router, replica_move: &Move, lagging: ReplicaId) -> bool {
    let start = StartMove {
        shard: replica_move.shard,
        from: lagging.0,
        node: replica_move.node.clone(),
        reason: replica_move.reason.clone(),
        store_id: replica_move.store_id,
    };
    let command = command::Command::StartMove(start);
    let response = router.propose(ShardId::META, command, META_TIMEOUT).await;
    let shard = ShardId(replica_move.shard);
    let to = replica_move.to;
    let replaced = matches!(
        response.map(|outcome| outcome.outcome),
        Ok(Some(outcome::Outcome::Move(_)))
    );
    tracing::info!(
        %shard,
        old = %lagging,
        new = to,
        replaced,
        "replacing an unresponsive learner with a new replica"
    );
    replaced
}

/// Returns the replicas that a shard's leader must establish, and whether the move's new replica is
/// excluded because the move is canceled. Once the new replica is a voter, it is too late to
/// cancel.
fn target_replicas(
    assigned_replicas: &[(ReplicaId, NodeId)],
    replica_move: Option<&Move>,
    members: &BTreeMap<ReplicaId, NodeId>,
    voters: &[ReplicaId],
) -> (DesiredReplicas, bool) {
    let without_incoming = |all: Vec<_>| DesiredReplicas {
        replicas: all,
        incoming: None,
    };
    let Some(replica_move) = replica_move else {
        return (without_incoming(assigned_replicas.to_vec()), false);
    };
    let from = ReplicaId(replica_move.from);
    let to = ReplicaId(replica_move.to);
    if !replica_move.cancel_requested || voters.contains(&to) {
        let desired = DesiredReplicas {
            replicas: replicas_after_move(assigned_replicas, replica_move),
            incoming: Some(to),
        };
        return (desired, false);
    }
    if replica_move.from == 0 || members.contains_key(&from) {
        return (without_incoming(assigned_replicas.to_vec()), true);
    }
    // The old replica was already replaced by an earlier new replica, which was then lost. Both may
    // be dead, so keep the current members until the next move, or until the old replica is added
    // again.
    let mut other_members: Vec<_> = members.iter().map(|(id, node)| (*id, *node)).collect();
    other_members.retain(|(id, _)| *id != to);
    other_members.sort_by_key(|(id, _)| !voters.contains(id));
    (without_incoming(other_members), true)
}

/// Returns the replicas that a shard will have after its move, preferred leader first.
fn replicas_after_move(
    assigned_replicas: &[(ReplicaId, NodeId)],
    replica_move: &Move,
) -> Vec<(ReplicaId, NodeId)> {
    let mut replicas = assigned_replicas.to_vec();
    // The meta shard accepts only known nodes, so the id is valid.
    if let Ok(node) = NodeId::parse(&replica_move.node) {
        let new = (ReplicaId(replica_move.to), node);
        match replicas
            .iter_mut()
            .find(|(id, _)| id.0 == replica_move.from)
        {
            Some(old) => *old = new,
            None => replicas.push(new),
        }
    }
    replicas
}

async fn finish_move(router: &Router, replica_move: &Move, cancelled: bool) {
    let finish = FinishMove {
        shard: replica_move.shard,
        from: replica_move.from,
        to: replica_move.to,
        cancelled,
        saw_cancel_request: replica_move.cancel_requested,
    };
    let command = command::Command::FinishMove(finish);
    let proposal = router.propose(ShardId::META, command, META_TIMEOUT);
    // On failure, the move remains in the meta shard and the next round finishes it.
    if proposal.await.is_err() {
        return;
    }
    let shard = ShardId(replica_move.shard);
    let from = replica_move.from;
    let to = replica_move.to;
    if cancelled {
        tracing::info!(%shard, from, to, "replica move cancelled")
    } else {
        metrics::MOVES.handle().increment(1);
        tracing::info!(%shard, from, to, node = replica_move.node, "replica moved");
    }
}

/// Transfers leadership to a replica that remains in the shard.
async fn transfer_leadership(router: &Router, replica: &Replica, replicas: &[(ReplicaId, NodeId)]) {
    let shard = replica.shard();
    let is_eligible = |(id, node): &&(ReplicaId, NodeId)| {
        let may_lead = router.replicas.peer_health.can_lead(*node);
        *id != replica.id() && may_lead && replica.can_transfer_to(*id)
    };
    let Some((id, node)) = replicas.iter().find(is_eligible) else {
        tracing::warn!(
            %shard,
            "the leader must be replaced, but no other replica is eligible to lead yet"
        );
        return;
    };
    let result = replica
        .transfer_leadership(&*router.peers, *node, *id)
        .await;
    tracing::info!(
        %shard,
        %node,
        ok = result.is_ok(),
        "attempted a leader transfer because the leader's replica is being replaced"
    );
    if result.is_err() {
        tokio::time::sleep(TRANSFER_RETRY_DELAY).await;
    }
}
