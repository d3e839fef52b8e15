//! Computes the initial placement of all shards, using the same rules as later moves.

use std::collections::BTreeMap;

use roost_base::ids::{ReplicaId, ShardId};
use roost_proto::storage::{ReplicaPlacement, ShardPlacement};

use super::{Node, PlannerInput, Shard, next_leaders, next_moves};

/// Places every user shard and then the meta shard, each on `replication_factor` nodes, or on all
/// nodes if there are fewer. The preferred leader is listed first. Replica ids are numbered from 1
/// in the order they appear in the result.
#[must_use]
pub fn initial_placement(
    nodes: &[Node],
    shards: u32,
    replication_factor: u32,
) -> Vec<ShardPlacement> {
    let shards = (0..shards).map(ShardId).chain([ShardId::META]);
    let empty_shard = |shard| Shard {
        shard,
        replicas: Vec::new(),
    };
    let mut shards: Vec<Shard> = shards.map(empty_shard).collect();
    converge(nodes, &mut shards, replication_factor as usize);
    let mut replica = 0;
    let placements = shards.into_iter().map(|shard| {
        let replicas = shard.replicas.into_iter().map(|(_, node)| {
            replica += 1;
            let node = node.to_string();
            ReplicaPlacement { replica, node }
        });
        ShardPlacement {
            is_new: false,
            shard: shard.shard.0,
            replicas: replicas.collect(),
            is_outdated: false,
        }
    });
    placements.collect()
}

/// Applies moves and leader changes instantaneously until none remain.
fn converge(nodes: &[Node], shards: &mut [Shard], replication_factor: usize) {
    let mut next_replica_id = 1;
    loop {
        let moves = next_moves(&idle_input(nodes, shards, replication_factor)).into_iter();
        let moves: BTreeMap<_, _> = moves
            .map(|(planned_move, _)| (planned_move.shard, planned_move))
            .collect();
        if moves.is_empty() {
            break;
        }
        for shard in &mut *shards {
            if let Some(planned_move) = moves.get(&shard.shard) {
                shard.finish_move(planned_move, ReplicaId(next_replica_id));
                next_replica_id += 1;
            }
        }
    }
    loop {
        let leaders = next_leaders(&idle_input(nodes, shards, replication_factor)).into_iter();
        let leaders: BTreeMap<_, _> = leaders.collect();
        if leaders.is_empty() {
            return;
        }
        for shard in &mut *shards {
            if let Some(leader) = leaders.get(&shard.shard) {
                shard.prefer_leader(*leader);
            }
        }
    }
}

fn idle_input<'a>(
    nodes: &'a [Node],
    shards: &'a [Shard],
    replication_factor: usize,
) -> PlannerInput<'a> {
    PlannerInput {
        nodes,
        shards,
        active_moves: &[],
        replication_factor,
        moves_per_node: usize::MAX,
    }
}
