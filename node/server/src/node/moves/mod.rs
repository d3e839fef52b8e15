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
use roost_cluster::raft::{Copies, RaftGroup, Step};
use roost_cluster::replica::Replica;
use roost_cluster::router::Router;
use roost_proto::storage::{
    FinishMove, LocalReplica, Move, ReplicaState, StartMove, command, outcome,
};

use super::local_replicas;

/// Time limit for the meta shard's answer in one round.
const META_WITHIN: Duration = Duration::from_secs(5);
/// How long a leader waits for a replica to catch up before it looks at the placement again.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// A copy without a vote that has been silent for this long gives its place to a new copy that has caught up. A restart takes less
/// time.
const GIVES_WAY_AFTER: Duration = Duration::from_secs(20);
/// Pause after a failed hand-over of a shard's leadership. Each attempt delays the shard's proposals.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(10);

/// Carries out this node's part of all moves.
pub(crate) struct Moves {
    router: Arc<Router>,
    /// Shards whose members this node is changing.
    changing: Arc<Mutex<BTreeSet<ShardId>>>,
}

/// The meta shard did not answer. The round ends, because every further request would wait for it again.
pub(crate) struct MetaSilent;

impl Moves {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            changing: Arc::default(),
        }
    }

    /// The number of this node's store. Only replicas that were ordered for this store are opened.
    fn store_id(&self) -> u64 {
        self.router.context.ages.opened().store
    }

    /// Stops the replicas that the cluster no longer needs here, and deletes their data.
    pub(crate) async fn forget_moved(&self, rows: &mut [LocalReplica]) -> anyhow::Result<()> {
        let is_moved = |placement: &Placement, row: &LocalReplica| {
            let (shard, id) = (ShardId(row.shard), ReplicaId(row.replica));
            row.state() != ReplicaState::Retired && !placement.needs(shard, id)
        };
        let known = self.router.placement();
        if known.epoch == 0 || !rows.iter().any(|row| is_moved(&known, row)) {
            return Ok(());
        }
        // After a crash, the placement on this disk may be older than a replica here.
        let Ok(placement) = self.router.refresh_placement(META_WITHIN).await else {
            return Ok(());
        };
        for row in rows.iter_mut().filter(|row| is_moved(&placement, row)) {
            let shard = ShardId(row.shard);
            let open = self.router.replicas.get(shard);
            if open.is_some_and(|replica| replica.id().0 == row.replica) {
                self.router.replicas.close(shard).await;
            }
            local_replicas::forget(&*self.router.context.store, row)?;
            tracing::info!(%shard, replica = row.replica, "the data of a replica that was replaced or moved away is deleted");
        }
        Ok(())
    }

    /// Asks for the replacement of a replica that is out of service, unless the shard has a move already.
    pub(crate) async fn replace(&self, local: &LocalReplica) -> Result<(), MetaSilent> {
        let shard = ShardId(local.shard);
        let placement = self.router.placement();
        // The replacement is under way, or must wait for the end of another move. If the new replica of a move has failed,
        // the move continues with another one.
        let must_wait = placement
            .move_of(shard)
            .is_some_and(|known| known.to != local.replica || known.cancelled);
        if must_wait || !placement.needs(shard, ReplicaId(local.replica)) {
            return Ok(());
        }
        let ask = StartMove {
            shard: shard.0,
            from: local.replica,
            node: self.router.context.me.to_string(),
            reason: local.reason.clone(),
            store: self.store_id(),
        };
        let command = command::Command::StartMove(ask);
        let response = self.router.propose(ShardId::META, command, META_WITHIN);
        match response.await.map(|outcome| outcome.outcome) {
            Ok(Some(outcome::Outcome::Move(ordered))) => {
                tracing::info!(%shard, old = local.replica, new = ordered.to, "a replica will be replaced");
            }
            // The next round asks again.
            Ok(other) => {
                tracing::warn!(%shard, ?other, "the meta shard rejects to replace a replica")
            }
            Err(error) => {
                tracing::warn!(%shard, %error, "cannot ask the meta shard to replace a replica");
                return Err(MetaSilent);
            }
        }
        Ok(())
    }

    /// The row of a new replica, if the meta shard has ordered it for this store and it is not known here yet.
    pub(crate) fn ordered(&self, order: &Move, rows: &[LocalReplica]) -> Option<LocalReplica> {
        let is_mine =
            order.node == self.router.context.me.to_string() && order.store == self.store_id();
        let is_known = rows.iter().any(|row| row.replica == order.to);
        // A replica of the same shard that moved away earlier must be closed first.
        let is_free = self.router.replicas.get(ShardId(order.shard)).is_none();
        (is_mine && !is_known && is_free && !order.cancelled)
            .then(|| local_replicas::active(order.shard, order.to))
    }

    /// Brings the members of a shard in line with the placement, if this replica leads it. This runs in its own task, at most one
    /// for each shard, because each change waits for a majority.
    pub(crate) fn lead(&self, replica: &Arc<Replica>) {
        let (shard, placement) = (replica.shard(), self.router.placement());
        let is_settled = || {
            let aim = Aim::of(shard, &placement, replica.group());
            aim.order.is_none() && replica.group().next_step(&aim.copies) == Step::Done
        };
        let must_record = placement.must_record(shard, replica.id());
        if placement.epoch == 0 || !replica.serves() || !must_record && is_settled() {
            return;
        }
        if !self.changing.lock().insert(shard) {
            return;
        }
        let (router, replica) = (Arc::clone(&self.router), Arc::clone(replica));
        let changing = Arc::clone(&self.changing);
        self.router.context.spawn(async move {
            while advance(&router, &replica).await {}
            changing.lock().remove(&shard);
        });
    }
}

/// What a shard's leader has to bring about.
struct Aim {
    copies: Copies,
    /// The shard's move.
    order: Option<Move>,
    /// The move's new replica is not among the copies, because the move is withdrawn.
    is_withdrawn: bool,
}

impl Aim {
    fn of(shard: ShardId, placement: &Placement, group: &RaftGroup) -> Self {
        let (placed, order) = (placement.replicas(shard), placement.move_of(shard));
        let state = group.state().now();
        let (copies, is_withdrawn) = wanted(placed, order, &state.members, &state.voters);
        Self {
            copies,
            order: order.cloned(),
            is_withdrawn,
        }
    }

    /// The move that adds a copy, if it waits only for this replica, which has been silent for long. The new copy then takes the
    /// place of the silent one, which has no vote and lacks what the new one has.
    fn held_up_by(&self, late: ReplicaId, group: &RaftGroup) -> Option<&Move> {
        let order = self.order.as_ref()?;
        let is_old = self.copies.new.is_some_and(|new| new != late);
        (order.from == 0 && is_old && group.silence_of(late) > GIVES_WAY_AFTER).then_some(order)
    }
}

/// Makes the next change of the members of a shard that this replica leads. Returns whether another one may follow at once.
async fn advance(router: &Router, replica: &Replica) -> bool {
    let (shard, group) = (replica.shard(), replica.group());
    // The placement that this node knows is good enough to wait.
    let placement = router.placement();
    let known = Aim::of(shard, &placement, group);
    if let Step::Await(late) = group.next_step(&known.copies)
        && known.held_up_by(late, group).is_none()
        && !placement.must_record(shard, replica.id())
    {
        return group.comes_near(late, LOOK_AGAIN).await;
    }
    let term = group.lead().borrow().term;
    let Ok(placement) = router.refresh_placement(META_WITHIN).await else {
        return false;
    };
    // Another leader may have finished the move since the placement was read.
    if group.lead().borrow().term != term {
        return false;
    }
    if placement.must_record(shard, replica.id()) {
        // Errors are ignored: the next round tries again.
        let _ = router
            .tell_replicas(shard, &members(&placement, replica))
            .await;
        return false;
    }
    let aim = Aim::of(shard, &placement, group);
    if aim.copies.all.is_empty() {
        return false;
    }
    match group.next_step(&aim.copies) {
        Step::Await(late) => match aim.held_up_by(late, group) {
            Some(order) => give_way(router, order, late).await,
            None => false,
        },
        Step::HandOver => {
            hand_over(router, replica, &aim.copies.all).await;
            false
        }
        Step::Done => {
            if let Some(order) = &aim.order {
                finish(router, order, aim.is_withdrawn).await;
            }
            false
        }
        step => {
            let changed = group.take_step(step).await;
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
    let state = group.state().now();
    let members = state.members.iter().map(|(id, node)| (*id, *node));
    let mut members: Vec<_> = members
        .filter(|(id, node)| {
            let is_known = *id == me || placement.standing(*node).is_some();
            is_known || group.silence_of(*id) < GIVES_WAY_AFTER
        })
        .collect();
    members.sort_by_key(|(id, _)| (*id != me, !state.voters.contains(id)));
    members
}

/// Lets the new copy of a move take the place of an old one. Returns whether the meta shard has changed the order.
async fn give_way(router: &Router, order: &Move, late: ReplicaId) -> bool {
    let start = StartMove {
        shard: order.shard,
        from: late.0,
        node: order.node.clone(),
        reason: order.reason.clone(),
        store: order.store,
    };
    let command = command::Command::StartMove(start);
    let response = router.propose(ShardId::META, command, META_WITHIN).await;
    let (shard, to) = (ShardId(order.shard), order.to);
    let gives_way = matches!(
        response.map(|outcome| outcome.outcome),
        Ok(Some(outcome::Outcome::Move(_)))
    );
    tracing::info!(%shard, old = %late, new = to, gives_way, "a silent copy without a vote gives way to a new one");
    gives_way
}

/// The copies that a shard's leader brings about, and whether the move's new replica is not among them, because the move is
/// withdrawn. Once the new replica votes, it is too late to withdraw the move.
fn wanted(
    placed: &[(ReplicaId, NodeId)],
    order: Option<&Move>,
    members: &BTreeMap<ReplicaId, NodeId>,
    voters: &[ReplicaId],
) -> (Copies, bool) {
    let settled = |all: Vec<_>| Copies { all, new: None };
    let Some(order) = order else {
        return (settled(placed.to_vec()), false);
    };
    let (from, to) = (ReplicaId(order.from), ReplicaId(order.to));
    if !order.cancelled || voters.contains(&to) {
        let copies = Copies {
            all: moved(placed, order),
            new: Some(to),
        };
        return (copies, false);
    }
    if order.from == 0 || members.contains_key(&from) {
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
fn moved(placed: &[(ReplicaId, NodeId)], order: &Move) -> Vec<(ReplicaId, NodeId)> {
    let mut copies = placed.to_vec();
    // The meta shard accepts only known nodes, so the id is valid.
    if let Ok(node) = NodeId::parse(&order.node) {
        let new = (ReplicaId(order.to), node);
        match copies.iter_mut().find(|(id, _)| id.0 == order.from) {
            Some(old) => *old = new,
            None => copies.push(new),
        }
    }
    copies
}

async fn finish(router: &Router, order: &Move, withdrawn: bool) {
    let finish = FinishMove {
        shard: order.shard,
        from: order.from,
        to: order.to,
        cancelled: withdrawn,
        was_cancelled: order.cancelled,
    };
    let command = command::Command::FinishMove(finish);
    let finished = router.propose(ShardId::META, command, META_WITHIN);
    // Without an answer, the meta shard still has the move, and the next round finishes it.
    if finished.await.is_err() {
        return;
    }
    let (shard, from, to) = (ShardId(order.shard), order.from, order.to);
    if withdrawn {
        tracing::info!(%shard, from, to, "the move of a replica was withdrawn")
    } else {
        metrics::MOVES.handle().increment(1);
        tracing::info!(%shard, from, to, node = order.node, "a replica has moved");
    }
}

/// Hands the leadership over to a replica that stays.
async fn hand_over(router: &Router, replica: &Replica, copies: &[(ReplicaId, NodeId)]) {
    let shard = replica.shard();
    let is_fit = |(id, node): &&(ReplicaId, NodeId)| {
        let may_lead = router.replicas.vitals.may_lead(*node);
        *id != replica.id() && may_lead && replica.can_hand_over_to(*id)
    };
    let Some((id, node)) = copies.iter().find(is_fit) else {
        tracing::warn!(%shard, "the leader is to be replaced, and no other replica can lead yet");
        return;
    };
    let handed = replica.hand_over(&*router.peers, *node, *id).await;
    tracing::info!(%shard, %node, ok = handed.is_ok(), "leadership handed over, because its replica is to be replaced");
    if handed.is_err() {
        tokio::time::sleep(HAND_OVER_AGAIN).await;
    }
}
