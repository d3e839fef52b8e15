//! Places all shards at once, by the same rules by which replicas move later.

use std::collections::BTreeMap;

use roost_base::types::{ReplicaId, ShardId};
use roost_proto::storage::{ReplicaPlacement, ShardPlacement};

use super::{Node, Shard, Situation, next_leaders, next_moves};

/// Places every user shard and, last, the meta shard, each on `copies` nodes, or on all nodes if there are fewer. The
/// preferred leader comes first. Replica ids count from 1 in the order of the result.
#[must_use]
pub fn place(nodes: &[Node], shards: u32, copies: u32) -> Vec<ShardPlacement> {
    let shards = (0..shards).map(ShardId).chain([ShardId::META]);
    let without_copies = |shard| Shard {
        shard,
        copies: Vec::new(),
    };
    let mut shards: Vec<Shard> = shards.map(without_copies).collect();
    settle(nodes, &mut shards, copies as usize);
    let mut replica = 0;
    let placed = shards.into_iter().map(|shard| {
        let replicas = shard.copies.into_iter().map(|(_, node)| {
            replica += 1;
            let node = node.to_string();
            ReplicaPlacement { replica, node }
        });
        ShardPlacement {
            shard: shard.shard.0,
            replicas: replicas.collect(),
            is_outdated: false,
        }
    });
    placed.collect()
}

/// Carries out all moves and changes of leaders, as if they took no time, until none is left.
fn settle(nodes: &[Node], shards: &mut [Shard], copies: usize) {
    let mut next = 1;
    loop {
        let moves = next_moves(&at_rest(nodes, shards, copies)).into_iter();
        let moves: BTreeMap<_, _> = moves.map(|(planned, _)| (planned.shard, planned)).collect();
        if moves.is_empty() {
            break;
        }
        for shard in &mut *shards {
            if let Some(planned) = moves.get(&shard.shard) {
                shard.finish(planned, ReplicaId(next));
                next += 1;
            }
        }
    }
    loop {
        let leaders = next_leaders(&at_rest(nodes, shards, copies)).into_iter();
        let leaders: BTreeMap<_, _> = leaders.collect();
        if leaders.is_empty() {
            return;
        }
        for shard in &mut *shards {
            if let Some(leader) = leaders.get(&shard.shard) {
                shard.prefer(*leader);
            }
        }
    }
}

fn at_rest<'a>(nodes: &'a [Node], shards: &'a [Shard], copies: usize) -> Situation<'a> {
    Situation {
        nodes,
        shards,
        under_way: &[],
        copies,
        moves_per_node: usize::MAX,
    }
}
