//! Test fixtures, also available to dependent crates through the `test-util` feature.

#![allow(clippy::new_without_default, clippy::unwrap_used, missing_docs)]

pub mod erasure_fixture;
pub mod shard_fixture;

use roost_base::ids::{NodeId, ShardId};
use roost_proto::storage::{AddDevice, Limits, Send, SendItem, command};
use roost_proto::v1::Kind;

/// The only shard.
pub const SHARD: ShardId = ShardId(0);
/// Noon on 2024-10-04 (UTC).
pub const NOON_MS: u64 = 20_000 * 86_400_000 + 43_200_000;

/// Returns the seed of this test run, for randomized tests that do not use proptest. It is 0 unless
/// the environment overrides it, as `cargo xtask test --full` does.
#[expect(clippy::disallowed_methods, reason = "only tests call this")]
pub fn seed() -> u64 {
    std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| {
        seed.parse().expect("PROPTEST_RNG_SEED must be a number")
    })
}

/// Whether expensive tests should run all of their cases. They do with any seed but the default.
pub fn is_full_run() -> bool {
    seed() != 0
}

/// Returns the seeds below `count` in a full run, and otherwise every fifth of them.
pub fn seeds(count: u64) -> impl Iterator<Item = u64> {
    (0..count).step_by(if is_full_run() { 1 } else { 5 })
}

/// Property tests must not generate their own seed, because runs would not be reproducible.
#[test]
fn property_tests_use_fixed_seed() {
    use proptest::test_runner::{Config, RngSeed};
    assert_eq!(Config::default().rng_seed, RngSeed::Fixed(seed()));
}

/// Returns a fixed node id for a number.
pub fn node(number: u8) -> NodeId {
    NodeId::from_random([number; 16])
}

/// Returns limits that are high enough not to affect tests.
pub fn limits() -> Limits {
    Limits {
        queue_entries_max: 1_000,
        queue_bytes_max: 1 << 20,
        dedup_window_ms: 7 * 86_400_000,
        sender_ids_max: 1_000,
        producers_max: 16,
        devices_max: 8,
        outbox_rows_max: 1_000,
        receipt_bytes_max: 1 << 20,
        receipt_age_max_ms: 30 * 86_400_000,
        device_idle_max_ms: 30 * 86_400_000,
        sms_per_day_max: 1_000,
        media_bytes_max: 200_000,
        media_ttl_ms: 30 * 86_400_000,
        history_ms: 0,
        restricts_app_users: false,
    }
}

/// Builds a command that adds a device for a user.
pub fn add(user: &str) -> command::Command {
    command::Command::AddDevice(AddDevice {
        user: user.to_owned(),
        name: "phone".to_owned(),
        key_hash: bytes::Bytes::new(),
        ..AddDevice::default()
    })
}

/// Builds a command that sends a 10-byte message from Alice's first device at each of the given
/// positions of producer 1.
pub fn messages(to: &str, positions: std::ops::RangeInclusive<u64>) -> command::Command {
    let items = positions.map(|position| SendItem {
        id: format!("m{position}"),
        producer_id: 1,
        position,
        kind: Kind::Data.into(),
        body: bytes::Bytes::from_static(b"ten bytes!"),
        sent_at_ms: NOON_MS,
        ttl_ms: 86_400_000,
        ..SendItem::default()
    });
    command::Command::Send(Send {
        from: "alice".to_owned(),
        device: 1,
        to: to.to_owned(),
        items: items.collect(),
        ..Send::default()
    })
}
