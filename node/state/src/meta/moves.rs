//! Moves of replicas. The meta shard orders a move and assigns the new replica's id. The shard's leader carries it out
//! and reports the end. A shard has at most one move at a time, and never two replicas on one node, except while a
//! replica is replaced on its own node.

use roost_base::types::ReplicaId;
use roost_proto::storage::{
    CancelMove, ClusterState, FinishMove, Move, MoveOutcome, NodeState, Outcome, PauseMoves,
    PreferLeader, RecoverShard, Recovery, ReplicaPlacement, StartMove, outcome,
};
use roost_proto::v1::Code;

use super::queries::{member, put};
use crate::placement::voters;
use crate::shard::{done, rejected};

pub(super) fn start(cluster: &mut ClusterState, start: &StartMove) -> Outcome {
    if let Some(at) = position(cluster, start.shard) {
        return again(cluster, at, start);
    }
    if let Err((code, reason)) = check(cluster, start) {
        return rejected(code, reason);
    }
    let to = draw(cluster);
    cluster.moves.push(Move {
        shard: start.shard,
        from: start.from,
        to,
        node: start.node.clone(),
        reason: start.reason.clone(),
        store: start.store,
        cancelled: false,
    });
    ordered(to)
}

/// The shard has a move already. If the command repeats its order, nothing changes. If the command reports that its new
/// replica has failed, the move continues with another one. If the move adds a copy, that may take the place of a copy without a
/// vote instead.
fn again(cluster: &mut ClusterState, at: usize, start: &StartMove) -> Outcome {
    let placed = replicas(cluster, start.shard).cloned().unwrap_or_default();
    let votes = voters(&placed)
        .iter()
        .any(|known| known.replica == start.from);
    let gives_way = !votes && placed.iter().any(|known| known.replica == start.from);
    let known = &mut cluster.moves[at];
    let is_same = known.node == start.node && !known.cancelled;
    match (is_same, start.from) {
        (true, from) if from == known.from => ordered(known.to),
        (true, from) if from == known.to => {
            let to = draw(cluster);
            cluster.moves[at].to = to;
            cluster.moves[at].store = start.store;
            ordered(to)
        }
        (true, from) if known.from == 0 && gives_way => {
            known.from = from;
            let to = known.to;
            cluster.epoch += 1;
            ordered(to)
        }
        _ => rejected(Code::Unavailable, "the shard has another move under way"),
    }
}

fn check(cluster: &mut ClusterState, start: &StartMove) -> Result<(), (Code, &'static str)> {
    let Some(target) = member(cluster, &start.node) else {
        return Err((Code::NotFound, "no node of this cluster has this id"));
    };
    let state = target.state();
    if state == NodeState::Lost {
        return Err((Code::Forbidden, "the node's disk counts as lost"));
    }
    let copies_max = cluster.replication_factor as usize;
    let Some(replicas) = replicas(cluster, start.shard) else {
        return Err((Code::NotFound, "the cluster has no such shard"));
    };
    let old = replicas.iter().find(|known| known.replica == start.from);
    if old.is_none() && start.from != 0 {
        return Err((Code::NotFound, "the shard has no such replica"));
    }
    // A damaged replica is replaced on its own node, whatever else the node is used for.
    if old.is_some_and(|old| old.node == start.node) {
        return Ok(());
    }
    if old.is_none() && replicas.len() >= copies_max {
        return Err((Code::AlreadyExists, "the shard has all its copies"));
    }
    if replicas.iter().any(|known| known.node == start.node) {
        return Err((Code::AlreadyExists, "the node has a replica of the shard"));
    }
    match state {
        NodeState::Serving => Ok(()),
        _ => Err((Code::Forbidden, "the node gets no new replicas")),
    }
}

/// Orders the withdrawal of a move. A move that is finished, or continues with another new replica, is not changed.
pub(super) fn cancel(cluster: &mut ClusterState, cancel: &CancelMove) -> Outcome {
    let mut moves = cluster.moves.iter_mut();
    let known = moves.find(|known| (known.shard, known.to) == (cancel.shard, cancel.to));
    if let Some(known) = known.filter(|known| !known.cancelled) {
        known.cancelled = true;
        cluster.epoch += 1;
    }
    done(false)
}

pub(super) fn finish(cluster: &mut ClusterState, finish: &FinishMove) -> Outcome {
    let at = position(cluster, finish.shard);
    let is_meant = |known: &Move| {
        let read = (finish.from, finish.to, finish.was_cancelled);
        (known.from, known.to, known.cancelled) == read
    };
    // The move is finished, was never begun, is to be withdrawn since the report, or continues with another new replica. There
    // is nothing to change.
    let Some(at) = at.filter(|at| is_meant(&cluster.moves[*at])) else {
        return done(false);
    };
    let Move { node, to, .. } = cluster.moves.remove(at);
    cluster.epoch += 1;
    if finish.cancelled {
        return done(false);
    }
    let new = ReplicaPlacement { replica: to, node };
    if let Some(replicas) = replicas(cluster, finish.shard) {
        put(replicas, finish.from, new);
    }
    done(false)
}

/// Puts a replica first in its shard's placement. It must be one that votes.
pub(super) fn prefer_leader(cluster: &mut ClusterState, prefer: &PreferLeader) -> Outcome {
    let replicas = replicas(cluster, prefer.shard);
    let placed = replicas.and_then(|replicas| {
        let mut ids = voters(replicas).iter().map(|known| known.replica);
        let at = ids.position(|id| id == prefer.replica)?;
        replicas[..=at].rotate_right(1);
        Some(at)
    });
    match placed {
        Some(0) => done(false),
        Some(_) => {
            cluster.epoch += 1;
            done(false)
        }
        None => rejected(Code::NotFound, "the shard has no such replica that votes"),
    }
}

/// Takes over the replicas of a shard from its leader, after a recovery of the shard or of the meta shard. The planner then adds the
/// copies that are missing.
pub(super) fn recover(cluster: &mut ClusterState, recover: &RecoverShard, now_ms: u64) -> Outcome {
    let mut shards = cluster.placement.iter();
    let Some(before) = shards.find(|known| known.shard == recover.shard) else {
        return rejected(Code::NotFound, "the cluster has no such shard");
    };
    let placed = before.replicas.iter().map(|known| known.replica);
    let moves = cluster.moves.iter();
    let moves = moves.filter(|known| known.shard == recover.shard);
    let used: Vec<u64> = placed.chain(moves.map(|known| known.to)).collect();
    let succeeds = |new: &&ReplicaPlacement| {
        let mut used = used.iter();
        used.any(|old| ReplicaId(new.replica).succeeds(ReplicaId(*old)))
    };
    let successor = recover.replicas.iter().find(succeeds);
    if successor.is_none() && !before.is_outdated {
        let mut told = recover.replicas.iter();
        return if told.any(|known| used.contains(&known.replica)) {
            done(false)
        } else {
            rejected(Code::NotFound, "the shard has no such replica")
        };
    }
    let mut told = recover.replicas.iter();
    if recover.replicas.is_empty() || !told.all(|new| member(cluster, &new.node).is_some()) {
        return rejected(Code::Unavailable, "a node of the shard is not known yet");
    }
    if let Some(successor) = successor {
        let node = member(cluster, &successor.node).and_then(|member| member.record.clone());
        cluster.recoveries.push(Recovery {
            shard: recover.shard,
            replica: successor.replica,
            node: node.unwrap_or_default().name,
            at_ms: now_ms,
        });
    }
    let copies_max = cluster.replication_factor as usize;
    let mut shards = cluster.placement.iter_mut();
    if let Some(placed) = shards.find(|known| known.shard == recover.shard) {
        placed.is_outdated = false;
        placed.replicas.clear();
        for new in &recover.replicas {
            let mut nodes = placed.replicas.iter().map(|known| &known.node);
            if nodes.all(|node| *node != new.node) && placed.replicas.len() < copies_max {
                placed.replicas.push(new.clone());
            }
        }
    }
    cluster.moves.retain(|known| known.shard != recover.shard);
    cluster.epoch += 1;
    done(false)
}

pub(super) fn pause(cluster: &mut ClusterState, pause: &PauseMoves) -> Outcome {
    if cluster.moves_paused != pause.paused {
        cluster.moves_paused = pause.paused;
        cluster.epoch += 1;
    }
    done(false)
}

fn position(cluster: &ClusterState, shard: u32) -> Option<usize> {
    cluster.moves.iter().position(|known| known.shard == shard)
}

fn replicas(cluster: &mut ClusterState, shard: u32) -> Option<&mut Vec<ReplicaPlacement>> {
    let mut shards = cluster.placement.iter_mut();
    let placement = shards.find(|known| known.shard == shard)?;
    Some(&mut placement.replicas)
}

/// A replica id that was never used.
fn draw(cluster: &mut ClusterState) -> u64 {
    let id = cluster.next_replica;
    cluster.next_replica += 1;
    cluster.epoch += 1;
    id
}

fn ordered(to: u64) -> Outcome {
    Outcome::from(outcome::Outcome::Move(MoveOutcome { to }))
}
