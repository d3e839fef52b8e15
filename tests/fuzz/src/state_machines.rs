//! Fuzz target that applies commands of all kinds, involving a few users, to the state machines.
//!
//! The commands are applied in two ways: in batches with the row cache, as on a node; and
//! individually, twice each, because a proposal with an unknown outcome is retried. Both must
//! produce the same state.

use roost_base::ids::ReplicaId;
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::{Batch, Command, outcome};
use roost_proto::v1::Subscription;
use roost_state::command_generator;
use roost_state::meta::MetaShard;
use roost_state::shard::read::Reader;
use roost_state::shard::{Machine, RowCache, Txn};
use roost_state::storage::keys::StatePrefix;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch as Writes, Store as _};

const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(7),
    generation: 1,
};
/// Maximum number of commands per input. The limit is in the dozens, because the interesting
/// commands may be the first ones for an account.
const COMMANDS_MAX: usize = 64;
const BATCH_MAX: usize = 4;

pub(crate) fn apply(input: &[u8]) {
    let log = command_generator::generate_log(input, COMMANDS_MAX);
    let mut rest = &log[..];
    let batches: Vec<_> =
        std::iter::from_fn(|| command_generator::next_batch(&mut rest, BATCH_MAX)).collect();
    check_batching_and_retries(&command_generator::machine(), &batches);
    check_batching_and_retries(&MetaShard, &batches);
}

/// Returns pseudorandom seeds, since any byte sequence decodes to commands.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let generate = |seed: u32| {
        let bytes =
            (0..1_000_u32).map(|index| ((index + seed).wrapping_mul(0x9e37_79b1) >> 24) as u8);
        bytes.collect()
    };
    [0, 5_000, 70_000].map(generate).to_vec()
}

fn check_batching_and_retries(machine: &impl Machine, batches: &[Batch]) {
    let store = MemoryStore::new();
    let mut cache = RowCache::default();
    for batch in batches {
        let mut txn = Txn::with_cache(&store, STATE_PREFIX, cache);
        let applied = machine
            .apply(&mut txn, batch)
            .expect("failed to apply the batch");
        assert_eq!(applied.outcomes.len(), batch.commands.len());
        let (writes, rows) = txn.finish();
        store
            .write(Writes(writes.into_ops()))
            .expect("failed to write to the store");
        cache = rows;
    }
    let unbatched_store = MemoryStore::new();
    for batch in batches {
        // The cleanup precedes all commands of its batch.
        let cleanup = Batch {
            commands: Vec::new(),
            ..batch.clone()
        };
        let mut txn = Txn::new(&unbatched_store, STATE_PREFIX);
        machine
            .apply(&mut txn, &cleanup)
            .expect("failed to apply the cleanup");
        let write_result = unbatched_store.write(Writes(txn.into_ops()));
        write_result.expect("failed to write to the store");
        for command in &batch.commands {
            if !apply_one(machine, &unbatched_store, batch, command) {
                let first_digest = digest(&unbatched_store);
                apply_one(machine, &unbatched_store, batch, command);
                assert_eq!(
                    digest(&unbatched_store),
                    first_digest,
                    "a retry changed the state: {command:?}"
                );
            }
        }
    }
    assert_eq!(
        digest(&store),
        digest(&unbatched_store),
        "batching changed the state"
    );
}

fn digest(store: &MemoryStore) -> u128 {
    let digest = Reader::new(store, STATE_PREFIX).digest();
    digest.expect("failed to compute the digest")
}

/// Applies a command. Returns true if applying it again would not be a pure retry: the command has
/// more work to do, a message with a retryable rejection may be accepted the second time, or a
/// presence subscription request is sent again.
fn apply_one(
    machine: &impl Machine,
    store: &MemoryStore,
    batch: &Batch,
    command: &Command,
) -> bool {
    let single_command_batch = Batch {
        commands: vec![command.clone()],
        cleanup: None,
        ..batch.clone()
    };
    let mut txn = Txn::new(store, STATE_PREFIX);
    let applied = machine
        .apply(&mut txn, &single_command_batch)
        .expect("failed to apply the command");
    let write_result = store.write(Writes(txn.into_ops()));
    write_result.expect("failed to write to the store");
    let mut outcomes = applied.outcomes.into_iter();
    match outcomes.next().and_then(|outcome| outcome.outcome) {
        Some(outcome::Outcome::Done(done)) => {
            let is_repeatable = match &command.command {
                Some(Kind::SweepDedupEntries(_)) => true,
                Some(Kind::Subscribe(subscribe)) => subscribe.action() == Subscription::Subscribe,
                _ => false,
            };
            done.more || is_repeatable
        }
        Some(outcome::Outcome::Ack(ack)) => ack.more,
        Some(outcome::Outcome::Send(sent)) => {
            let mut errors = sent
                .responses
                .iter()
                .filter_map(|response| response.error.as_ref());
            errors.any(|error| error.retryable)
        }
        _ => false,
    }
}
