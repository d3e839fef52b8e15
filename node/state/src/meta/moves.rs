//! Replica moves. The meta shard schedules a move and assigns the new replica's id; the shard's
//! leader executes it and reports completion. A shard has at most one move at a time, and never has
//! two replicas on one node except during an in-place replacement.

use roost_base::ids::ReplicaId;
use roost_proto::storage::{
    CancelMove, ClusterState, FinishMove, Move, MoveOutcome, NodeState, Outcome, PauseMoves,
    PreferLeader, RecoverShard, Recovery, ReplicaPlacement, StartMove, outcome,
};
use roost_proto::v1::Code;

use super::queries::{member_mut, replace_or_add};
use crate::placement::voters;
use crate::shard::{done, rejected};

pub(super) fn start(cluster: &mut ClusterState, start: &StartMove) -> Outcome {
    if let Some(index) = find_move(cluster, start.shard) {
        return update_existing(cluster, index, start);
    }
    if let Err((code, reason)) = validate(cluster, start) {
        return rejected(code, reason);
    }
    let to = allocate_replica_id(cluster);
    cluster.moves.push(Move {
        shard: start.shard,
        from: start.from,
        to,
        node: start.node.clone(),
        reason: start.reason.clone(),
        store_id: start.store_id,
        cancel_requested: false,
    });
    move_outcome(to)
}

/// Handles a `StartMove` for a shard that already has a move. A duplicate command is a no-op. If
/// the command reports that the new replica has failed, the move continues with a fresh replica. A
/// move that only adds a replica may be changed to replace a non-voter instead.
fn update_existing(cluster: &mut ClusterState, index: usize, start: &StartMove) -> Outcome {
    let replicas = replicas_mut(cluster, start.shard)
        .cloned()
        .unwrap_or_default();
    let is_voter = voters(&replicas)
        .iter()
        .any(|existing| existing.replica == start.from);
    let is_replaceable = !is_voter
        && replicas
            .iter()
            .any(|existing| existing.replica == start.from);
    let existing = &mut cluster.moves[index];
    let is_same_target = existing.node == start.node && !existing.cancel_requested;
    match (is_same_target, start.from) {
        (true, from) if from == existing.from => move_outcome(existing.to),
        (true, from) if from == existing.to => {
            let to = allocate_replica_id(cluster);
            cluster.moves[index].to = to;
            cluster.moves[index].store_id = start.store_id;
            move_outcome(to)
        }
        (true, from) if existing.from == 0 && is_replaceable => {
            existing.from = from;
            let to = existing.to;
            cluster.epoch += 1;
            move_outcome(to)
        }
        _ => rejected(Code::Unavailable, "the shard has another move in progress"),
    }
}

fn validate(cluster: &mut ClusterState, start: &StartMove) -> Result<(), (Code, &'static str)> {
    let Some(target) = member_mut(cluster, &start.node) else {
        return Err((Code::NotFound, "unknown node id"));
    };
    let state = target.state();
    if state == NodeState::Lost {
        return Err((Code::Forbidden, "the node's disk is marked as lost"));
    }
    let replicas_max = cluster.replication_factor as usize;
    let Some(replicas) = replicas_mut(cluster, start.shard) else {
        return Err((Code::NotFound, "no such shard"));
    };
    let old_replica = replicas
        .iter()
        .find(|replica| replica.replica == start.from);
    if old_replica.is_none() && start.from != 0 {
        return Err((Code::NotFound, "the shard has no such replica"));
    }
    // A corrupt replica is replaced in place, regardless of the node's state.
    if old_replica.is_some_and(|old_replica| old_replica.node == start.node) {
        return Ok(());
    }
    if old_replica.is_none() && replicas.len() >= replicas_max {
        return Err((Code::AlreadyExists, "the shard is already fully replicated"));
    }
    if replicas.iter().any(|replica| replica.node == start.node) {
        return Err((Code::AlreadyExists, "the node has a replica of the shard"));
    }
    match state {
        NodeState::Serving => Ok(()),
        _ => Err((Code::Forbidden, "the node does not accept new replicas")),
    }
}

/// Requests cancellation of a move. Does nothing if the move has finished or has switched to a
/// different target replica.
pub(super) fn cancel(cluster: &mut ClusterState, cancel: &CancelMove) -> Outcome {
    let mut moves = cluster.moves.iter_mut();
    let active_move = moves.find(|active_move| {
        (active_move.shard, active_move.to) == (cancel.shard, cancel.new_replica)
    });
    if let Some(active_move) = active_move.filter(|active_move| !active_move.cancel_requested) {
        active_move.cancel_requested = true;
        cluster.epoch += 1;
    }
    done()
}

pub(super) fn finish(cluster: &mut ClusterState, finish: &FinishMove) -> Outcome {
    let index = find_move(cluster, finish.shard);
    let matches_report = |active_move: &Move| {
        let report = (finish.from, finish.to, finish.saw_cancel_request);
        (
            active_move.from,
            active_move.to,
            active_move.cancel_requested,
        ) == report
    };
    // Nothing to do: the move has finished, never started, was canceled after the report was sent,
    // or has switched to a different target replica.
    let Some(index) = index.filter(|index| matches_report(&cluster.moves[*index])) else {
        return done();
    };
    let Move { node, to, .. } = cluster.moves.remove(index);
    cluster.epoch += 1;
    if finish.cancelled {
        return done();
    }
    let new_replica = ReplicaPlacement { replica: to, node };
    if let Some(replicas) = replicas_mut(cluster, finish.shard) {
        replace_or_add(replicas, finish.from, new_replica);
    }
    done()
}

/// Moves a replica to the front of its shard's replica list. The replica must be a voter.
pub(super) fn prefer_leader(cluster: &mut ClusterState, prefer: &PreferLeader) -> Outcome {
    let replicas = replicas_mut(cluster, prefer.shard);
    let old_index = replicas.and_then(|replicas| {
        let mut ids = voters(replicas).iter().map(|voter| voter.replica);
        let index = ids.position(|id| id == prefer.replica)?;
        replicas[..=index].rotate_right(1);
        Some(index)
    });
    match old_index {
        Some(0) => done(),
        Some(_) => {
            cluster.epoch += 1;
            done()
        }
        None => rejected(Code::NotFound, "the shard has no such voting replica"),
    }
}

/// Adopts the placement reported by a shard's leader after a recovery of that shard or of the meta
/// shard. The planner then adds any missing replicas.
pub(super) fn recover(cluster: &mut ClusterState, recover: &RecoverShard, now_ms: u64) -> Outcome {
    let mut shards = cluster.placement.iter();
    let Some(old_placement) = shards.find(|item| item.shard == recover.shard) else {
        return rejected(Code::NotFound, "no such shard");
    };
    let current = old_placement.replicas.iter().map(|item| item.replica);
    let moves = cluster.moves.iter();
    let moves = moves.filter(|item| item.shard == recover.shard);
    let known_ids: Vec<u64> = current.chain(moves.map(|item| item.to)).collect();
    let is_successor = |new_replica: &&ReplicaPlacement| {
        let mut known_ids = known_ids.iter();
        known_ids.any(|old_id| ReplicaId(new_replica.replica).is_successor_of(ReplicaId(*old_id)))
    };
    let successor = recover.replicas.iter().find(is_successor);
    if successor.is_none() && !old_placement.is_outdated {
        let mut reported_replicas = recover.replicas.iter();
        return if reported_replicas.any(|item| known_ids.contains(&item.replica)) {
            done()
        } else {
            rejected(Code::NotFound, "the shard has no such replica")
        };
    }
    let mut reported_replicas = recover.replicas.iter();
    if recover.replicas.is_empty()
        || !reported_replicas.all(|new_replica| member_mut(cluster, &new_replica.node).is_some())
    {
        return rejected(
            Code::Unavailable,
            "one of the shard's nodes is not known yet",
        );
    }
    if let Some(successor) = successor {
        let node = member_mut(cluster, &successor.node).and_then(|member| member.record.clone());
        cluster.recoveries.push(Recovery {
            shard: recover.shard,
            replica: successor.replica,
            node: node.unwrap_or_default().name,
            at_ms: now_ms,
        });
    }
    let replicas_max = cluster.replication_factor as usize;
    let mut shards = cluster.placement.iter_mut();
    if let Some(current) = shards.find(|item| item.shard == recover.shard) {
        (current.is_outdated, current.is_new) = (false, false);
        current.replicas.clear();
        for new_replica in &recover.replicas {
            let mut nodes = current.replicas.iter().map(|item| &item.node);
            if nodes.all(|node| *node != new_replica.node) && current.replicas.len() < replicas_max
            {
                current.replicas.push(new_replica.clone());
            }
        }
    }
    cluster.moves.retain(|item| item.shard != recover.shard);
    cluster.epoch += 1;
    done()
}

pub(super) fn pause(cluster: &mut ClusterState, pause: &PauseMoves) -> Outcome {
    if cluster.moves_paused != pause.paused {
        cluster.moves_paused = pause.paused;
        cluster.epoch += 1;
    }
    done()
}

fn find_move(cluster: &ClusterState, shard: u32) -> Option<usize> {
    cluster
        .moves
        .iter()
        .position(|active_move| active_move.shard == shard)
}

fn replicas_mut(cluster: &mut ClusterState, shard: u32) -> Option<&mut Vec<ReplicaPlacement>> {
    let mut shards = cluster.placement.iter_mut();
    let placement = shards.find(|entry| entry.shard == shard)?;
    Some(&mut placement.replicas)
}

/// Allocates a replica id that has never been used.
fn allocate_replica_id(cluster: &mut ClusterState) -> u64 {
    let id = cluster.next_replica;
    cluster.next_replica += 1;
    cluster.epoch += 1;
    id
}

fn move_outcome(to: u64) -> Outcome {
    Outcome::from(outcome::Outcome::Move(MoveOutcome { new_replica: to }))
}
