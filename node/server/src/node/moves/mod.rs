//! Moves of replicas: replacements of failed and lost ones, and moves to other nodes.
//!
//! The meta shard orders a move and assigns the new replica's id, for one node and one store. That node opens the new
//! replica empty. The shard's leader adds it, removes the old one when the new one has caught up, and reports the end.
//! Then the node of the old replica deletes its data. Every step is resumed after a restart: the rows of the nodes and
//! of the meta shard show what remains to be done.
//!
//! A node deletes a replica, and a leader changes the members of its shard, only after a confirmed read of the meta
//! shard. So a replica whose data was deleted never becomes a member again.
//!
//! The leader makes one change at a time, and looks again before each. While it waits for a replica that may be dead, it does
//! what does not need that one.

#[cfg(test)]
mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::metrics;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_cluster::context::Placement;
use roost_cluster::raft::{DesiredReplicas, MembershipStep, RaftGroup};
use roost_cluster::replica::Replica;
use roost_cluster::router::Router;
use roost_proto::storage::{
    FinishMove, LocalReplica, Move, ReplicaState, StartMove, command, outcome,
};

use super::local_replicas;

/// Time limit for the meta shard's answer in one round.
const META_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader waits for a replica to catch up before it looks at the placement again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A copy without a vote that has been silent for this long gives its place to a new copy that has caught up. A restart takes less
/// time.
const SILENT_LEARNER_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a failed hand-over of a shard's leadership. Each attempt delays the shard's proposals.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Carries out this node's part of all moves.
pub(crate) struct Moves {
    router: Arc<Router>,
    /// Shards whose members this node is changing.
    reconfiguring: Arc<Mutex<BTreeSet<ShardId>>>,
}

/// The meta shard did not answer. The round ends, because every further request would wait for it again.
pub(crate) struct MetaUnavailable;

impl Moves {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            reconfiguring: Arc::default(),
        }
    }

    /// The number of this node's store. Only replicas that were ordered for this store are opened.
    fn store_id(&self) -> u64 {
        self.router.context.sync_counts.at_open().store
    }

    /// Stops the replicas that the cluster no longer needs here, and deletes their data.
    pub(crate) async fn retire_moved(&self, rows: &mut [LocalReplica]) -> anyhow::Result<()> {
        let is_moved = |placement: &Placement, row: &LocalReplica| {
            let (shard, id) = (ShardId(row.shard), ReplicaId(row.replica));
            row.state() != ReplicaState::Retired && !placement.needs_replica(shard, id)
        };
        let cached = self.router.placement();
        if cached.epoch == 0 || !rows.iter().any(|row| is_moved(&cached, row)) {
            return Ok(());
        }
        // After a crash, the placement on this disk may be older than a replica here.
        let Ok(placement) = self.router.refresh_placement(META_TIMEOUT).await else {
            return Ok(());
        };
        for row in rows.iter_mut().filter(|row| is_moved(&placement, row)) {
            let shard = ShardId(row.shard);
            let open = self.router.replicas.get(shard);
            if open.is_some_and(|replica| replica.id().0 == row.replica) {
                self.router.replicas.close(shard).await;
            }
            local_replicas::retire(&*self.router.context.store, row)?;
            tracing::info!(%shard, replica = row.replica, "the data of a replica that was replaced or moved away is deleted");
        }
        Ok(())
    }

    /// Asks for the replacement of a replica that is out of service, unless the shard has a move already.
    pub(crate) async fn request_replacement(
        &self,
        local: &LocalReplica,
    ) -> Result<(), MetaUnavailable> {
        let shard = ShardId(local.shard);
        let placement = self.router.placement();
        // The replacement is under way, or must wait for the end of another move. If the new replica of a move has failed,
        // the move continues with another one.
        let must_wait = placement
            .move_of(shard)
            .is_some_and(|existing| existing.to != local.replica || existing.cancelled);
        if must_wait || !placement.needs_replica(shard, ReplicaId(local.replica)) {
            return Ok(());
        }
        let start = StartMove {
            shard: shard.0,
            from: local.replica,
            node: self.router.context.node_id.to_string(),
            reason: local.reason.clone(),
            store: self.store_id(),
        };
        let command = command::Command::StartMove(start);
        let response = self.router.propose(ShardId::META, command, META_TIMEOUT);
        match response.await.map(|outcome| outcome.outcome) {
            Ok(Some(outcome::Outcome::Move(started))) => {
                tracing::info!(%shard, old = local.replica, new = started.to, "a replica will be replaced");
            }
            // The next round asks again.
            Ok(other) => {
                tracing::warn!(%shard, ?other, "the meta shard rejects to replace a replica")
            }
            Err(error) => {
                tracing::warn!(%shard, %error, "cannot ask the meta shard to replace a replica");
                return Err(MetaUnavailable);
            }
        }
        Ok(())
    }

    /// The row of a new replica, if the meta shard has ordered it for this store and it is not known here yet.
    pub(crate) fn incoming_replica(
        &self,
        replica_move: &Move,
        rows: &[LocalReplica],
    ) -> Option<LocalReplica> {
        let is_for_this_store = replica_move.node == self.router.context.node_id.to_string()
            && replica_move.store == self.store_id();
        let is_known = rows.iter().any(|row| row.replica == replica_move.to);
        // A replica of the same shard that moved away earlier must be closed first.
        let is_free = self
            .router
            .replicas
            .get(ShardId(replica_move.shard))
            .is_none();
        (is_for_this_store && !is_known && is_free && !replica_move.cancelled)
            .then(|| local_replicas::active(replica_move.shard, replica_move.to))
    }

    /// Brings the members of a shard in line with the placement, if this replica leads it. This runs in its own task, at most one
    /// for each shard, because each change waits for a majority.
    pub(crate) fn reconcile_membership(&self, replica: &Arc<Replica>) {
        let (shard, placement) = (replica.shard(), self.router.placement());
        let is_settled = || {
            let target = MembershipTarget::new(shard, &placement, replica.group());
            target.active_move.is_none()
                && replica.group().next_step(&target.copies) == MembershipStep::Done
        };
        let must_record = placement.must_report_replicas(shard, replica.id());
        if placement.epoch == 0 || !replica.is_serving() || !must_record && is_settled() {
            return;
        }
        if !self.reconfiguring.lock().insert(shard) {
            return;
        }
        let (router, replica) = (Arc::clone(&self.router), Arc::clone(replica));
        let reconfiguring = Arc::clone(&self.reconfiguring);
        self.router.context.spawn(async move {
            while advance(&router, &replica).await {}
            reconfiguring.lock().remove(&shard);
        });
    }
}

/// What a shard's leader has to bring about.
struct MembershipTarget {
    copies: DesiredReplicas,
    /// The shard's move.
    active_move: Option<Move>,
    /// The move's new replica is not among the copies, because the move is withdrawn.
    is_cancelled: bool,
}

impl MembershipTarget {
    fn new(shard: ShardId, placement: &Placement, group: &RaftGroup) -> Self {
        let (placed, replica_move) = (placement.replicas(shard), placement.move_of(shard));
        let state = group.state().current();
        let (copies, is_cancelled) =
            target_copies(placed, replica_move, &state.members, &state.voters);
        Self {
            copies,
            active_move: replica_move.cloned(),
            is_cancelled,
        }
    }

    /// The move that adds a copy, if it waits only for this replica, which has been silent for long. The new copy then takes the
    /// place of the silent one, which has no vote and lacks what the new one has.
    fn move_blocked_by(&self, lagging: ReplicaId, group: &RaftGroup) -> Option<&Move> {
        let replica_move = self.active_move.as_ref()?;
        let is_old = self.copies.incoming.is_some_and(|new| new != lagging);
        (replica_move.from == 0 && is_old && group.silence_of(lagging) > SILENT_LEARNER_TIMEOUT)
            .then_some(replica_move)
    }
}

/// Makes the next change of the members of a shard that this replica leads. Returns whether another one may follow at once.
async fn advance(router: &Router, replica: &Replica) -> bool {
    let (shard, group) = (replica.shard(), replica.group());
    // The placement that this node knows is good enough to wait.
    let placement = router.placement();
    let cached = MembershipTarget::new(shard, &placement, group);
    if let MembershipStep::AwaitCatchUp(lagging) = group.next_step(&cached.copies)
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
        // Errors are ignored: the next round tries again.
        let _ = router
            .report_replicas(shard, &members(&placement, replica))
            .await;
        return false;
    }
    let target = MembershipTarget::new(shard, &placement, group);
    if target.copies.replicas.is_empty() {
        return false;
    }
    match group.next_step(&target.copies) {
        MembershipStep::AwaitCatchUp(lagging) => match target.move_blocked_by(lagging, group) {
            Some(replica_move) => replace_silent_learner(router, replica_move, lagging).await,
            None => false,
        },
        MembershipStep::TransferLeader => {
            transfer_leadership(router, replica, &target.copies.replicas).await;
            false
        }
        MembershipStep::Done => {
            if let Some(replica_move) = &target.active_move {
                finish_move(router, replica_move, target.is_cancelled).await;
            }
            false
        }
        step => {
            let changed = group.apply_step(step).await;
            let changed = changed.inspect_err(
                |error| tracing::warn!(%shard, %error, "the members of a shard cannot be changed yet"),
            );
            changed.is_ok()
        }
    }
}

/// The members of a shard that this replica leads: itself, then those with a vote, then the others. A node that the meta shard does not
/// know after its recovery tells its record soon, unless it is gone. Then the shard goes on without it.
fn members(placement: &Placement, leader: &Replica) -> Vec<(ReplicaId, NodeId)> {
    let (me, group) = (leader.id(), leader.group());
    let state = group.state().current();
    let members = state.members.iter().map(|(id, node)| (*id, *node));
    let mut members: Vec<_> = members
        .filter(|(id, node)| {
            let is_known = *id == me || placement.node_state(*node).is_some();
            is_known || group.silence_of(*id) < SILENT_LEARNER_TIMEOUT
        })
        .collect();
    members.sort_by_key(|(id, _)| (*id != me, !state.voters.contains(id)));
    members
}

/// Lets the new copy of a move take the place of an old one. Returns whether the meta shard has changed the order.
async fn replace_silent_learner(router: &Router, replica_move: &Move, lagging: ReplicaId) -> bool {
    let start = StartMove {
        shard: replica_move.shard,
        from: lagging.0,
        node: replica_move.node.clone(),
        reason: replica_move.reason.clone(),
        store: replica_move.store,
    };
    let command = command::Command::StartMove(start);
    let response = router.propose(ShardId::META, command, META_TIMEOUT).await;
    let (shard, to) = (ShardId(replica_move.shard), replica_move.to);
    let replaced = matches!(
        response.map(|outcome| outcome.outcome),
        Ok(Some(outcome::Outcome::Move(_)))
    );
    tracing::info!(%shard, old = %lagging, new = to, replaced, "a silent copy without a vote gives way to a new one");
    replaced
}

/// The copies that a shard's leader brings about, and whether the move's new replica is not among them, because the move is
/// withdrawn. Once the new replica votes, it is too late to withdraw the move.
fn target_copies(
    placed: &[(ReplicaId, NodeId)],
    replica_move: Option<&Move>,
    members: &BTreeMap<ReplicaId, NodeId>,
    voters: &[ReplicaId],
) -> (DesiredReplicas, bool) {
    let settled = |all: Vec<_>| DesiredReplicas {
        replicas: all,
        incoming: None,
    };
    let Some(replica_move) = replica_move else {
        return (settled(placed.to_vec()), false);
    };
    let (from, to) = (ReplicaId(replica_move.from), ReplicaId(replica_move.to));
    if !replica_move.cancelled || voters.contains(&to) {
        let copies = DesiredReplicas {
            replicas: copies_after_move(placed, replica_move),
            incoming: Some(to),
        };
        return (copies, false);
    }
    if replica_move.from == 0 || members.contains_key(&from) {
        return (settled(placed.to_vec()), true);
    }
    // An earlier new replica had replaced the old one, and was lost. Both may be dead, so the members stay as they are until
    // the next move, or until the old replica is added again.
    let mut others: Vec<_> = members.iter().map(|(id, node)| (*id, *node)).collect();
    others.retain(|(id, _)| *id != to);
    others.sort_by_key(|(id, _)| !voters.contains(id));
    (settled(others), true)
}

/// The copies that a shard will have after its move, the preferred leader first.
fn copies_after_move(
    placed: &[(ReplicaId, NodeId)],
    replica_move: &Move,
) -> Vec<(ReplicaId, NodeId)> {
    let mut copies = placed.to_vec();
    // The meta shard accepts only known nodes, so the id is valid.
    if let Ok(node) = NodeId::parse(&replica_move.node) {
        let new = (ReplicaId(replica_move.to), node);
        match copies.iter_mut().find(|(id, _)| id.0 == replica_move.from) {
            Some(old) => *old = new,
            None => copies.push(new),
        }
    }
    copies
}

async fn finish_move(router: &Router, replica_move: &Move, cancelled: bool) {
    let finish = FinishMove {
        shard: replica_move.shard,
        from: replica_move.from,
        to: replica_move.to,
        cancelled,
        was_cancelled: replica_move.cancelled,
    };
    let command = command::Command::FinishMove(finish);
    let finished = router.propose(ShardId::META, command, META_TIMEOUT);
    // Without an answer, the meta shard still has the move, and the next round finishes it.
    if finished.await.is_err() {
        return;
    }
    let (shard, from, to) = (
        ShardId(replica_move.shard),
        replica_move.from,
        replica_move.to,
    );
    if cancelled {
        tracing::info!(%shard, from, to, "the move of a replica was withdrawn")
    } else {
        metrics::MOVES.handle().increment(1);
        tracing::info!(%shard, from, to, node = replica_move.node, "a replica has moved");
    }
}

/// Hands the leadership over to a replica that stays.
async fn transfer_leadership(router: &Router, replica: &Replica, copies: &[(ReplicaId, NodeId)]) {
    let shard = replica.shard();
    let is_eligible = |(id, node): &&(ReplicaId, NodeId)| {
        let may_lead = router.replicas.peer_health.can_lead(*node);
        *id != replica.id() && may_lead && replica.can_transfer_to(*id)
    };
    let Some((id, node)) = copies.iter().find(is_eligible) else {
        tracing::warn!(%shard, "the leader is to be replaced, and no other replica can lead yet");
        return;
    };
    let result = replica
        .transfer_leadership(&*router.peers, *node, *id)
        .await;
    tracing::info!(%shard, %node, ok = result.is_ok(), "leadership handed over, because its replica is to be replaced");
    if result.is_err() {
        tokio::time::sleep(TRANSFER_RETRY_DELAY).await;
    }
}
