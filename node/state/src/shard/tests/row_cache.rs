//! Tests for the row cache, with more users than it can hold.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_proto::storage::command::Command;
use roost_proto::storage::{self, Send};

use crate::shard::{Machine as _, RowCache, Txn};
use crate::storage::{Batch as WriteBatch, Store as _};
use crate::testing::shard_fixture::*;

const USERS: usize = 3_000;
const SENDERS: usize = 5;
const COMMANDS: usize = 9_000;

/// Generates messages to random users and their acks.
fn generate_log() -> Vec<Command> {
    let mut rng = SmallRng::seed_from_u64(1 + crate::testing::seed());
    let mut log: Vec<Command> = (0..USERS)
        .map(|user| add(&user_name(user), "phone"))
        .collect();
    let mut positions = vec![[0_u64; SENDERS]; USERS];
    for _ in 0..COMMANDS {
        let user = rng.random_range(0..USERS);
        let sender = rng.random_range(0..=SENDERS);
        log.push(match positions[user].get_mut(sender) {
            Some(position) => {
                *position += 1;
                Command::Send(Send {
                    from: user_name(sender),
                    device: 1,
                    to: user_name(user),
                    items: vec![item(*position)],
                    ..Send::default()
                })
            }
            None => ack(&user_name(user), 1, 1, positions[user].iter().sum()),
        });
    }
    log
}

fn user_name(user: usize) -> String {
    format!("user{user}")
}

/// A replica that caches rows and applies several batches at a time reaches the same state as one
/// that applies each command separately.
#[test]
fn row_cache_does_not_affect_state() {
    let log = generate_log();
    let mut uncached = Shard::empty();
    let cached = Shard::empty();
    let mut cache = RowCache::default();
    let mut peak_bytes = 0;
    for batches in log.chunks(300) {
        let mut txn = Txn::with_cache(&cached.store, STATE_PREFIX, cache);
        for commands in batches.chunks(70) {
            let commands = commands.iter().cloned().map(Some);
            let batch = storage::Batch {
                shards: 1,
                time_ms: cached.now_ms,
                time_ahead_ms: 0,
                clock_step_ms: 0,
                limits: Some(cached.limits),
                feature_level: 1,
                commands: commands
                    .map(|command| storage::Command { command })
                    .collect(),
                cleanup: None,
            };
            cached.machine.apply(&mut txn, &batch).unwrap();
        }
        let (ops, next_cache) = txn.finish();
        cached.store.write(WriteBatch(ops.into_ops())).unwrap();
        peak_bytes = peak_bytes.max(next_cache.bytes());
        cache = next_cache;
    }
    assert!(
        cache.bytes() < peak_bytes,
        "the cache never evicted any rows, so the test needs more users"
    );
    for command in log {
        uncached.apply_one(command);
    }
    assert_eq!(cached.rows(), uncached.rows());
}
