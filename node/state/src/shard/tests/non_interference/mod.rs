//! Non-interference: a user's private activity has no effect on what an observer can see.
//!
//! Each property generates two histories from a seed. They have the same public steps at the same
//! shard times, and different private activity between them. Everything that the observer can see
//! must be equal in both. [`allowed`] lists the exceptions.

mod actions;
mod allowed;
mod histories;
mod observer;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use histories::Side;
use world::World;

use crate::testing::{is_full_run, seed};

#[test]
fn stranger_learns_nothing_about_private_activity() {
    check(histories::stranger, &["Delivered", "Expired"]);
}

#[test]
fn blocked_sender_cannot_tell_a_block_from_an_offline_user() {
    check(histories::blocked, &["Delivered", "Expired"]);
}

#[test]
fn new_owner_inherits_only_undelivered_messages() {
    check(histories::new_owner, &["Delivered"]);
}

#[test]
fn registration_with_the_lock_keeps_the_data() {
    let (before, after) = histories::same_owner(seed());
    assert_eq!(before, after);
}

/// Compares the two histories of each seed. The observer must get receipts with all of `statuses`
/// in some seed, which shows that the histories exercise them.
fn check(history: fn(u64, Side) -> World, statuses: &[&str]) {
    let count = if is_full_run() { 200 } else { 3 };
    let mut failed_seeds = BTreeSet::new();
    let mut leaks: BTreeMap<&str, (usize, String)> = BTreeMap::new();
    let mut receipts = String::new();
    for seed in (0..count).map(|index| seed().wrapping_mul(1_000).wrapping_add(index)) {
        let [left, right] = [Side::Left, Side::Right].map(|side| history(seed, side));
        assert_ne!(
            left.secrets, right.secrets,
            "seed {seed} has nothing to hide"
        );
        for (channel, example) in differences(&left, &right) {
            failed_seeds.insert(seed);
            let example = format!("seed {seed}, {example}");
            leaks.entry(channel).or_insert((0, example)).0 += 1;
        }
        let seen = left
            .seen
            .iter()
            .filter(|((_, channel), _)| *channel == "receipts");
        receipts.extend(seen.flat_map(|(_, values)| values).map(String::as_str));
    }
    let report = leaks.iter().map(|(channel, (seeds, example))| {
        format!("\n{channel} in {seeds} seeds, as in {example}")
    });
    let report: String = report.collect();
    assert!(
        leaks.is_empty(),
        "{} of {count} seeds leak:{report}",
        failed_seeds.len()
    );
    for status in statuses {
        assert!(receipts.contains(status), "no receipt is {status}");
    }
}

/// Returns the first difference in each channel.
fn differences(left: &World, right: &World) -> BTreeMap<&'static str, String> {
    let keys: BTreeSet<_> = left.seen.keys().chain(right.seen.keys()).collect();
    let mut differences = BTreeMap::new();
    for key @ (step, channel) in keys {
        let [left, right] = [left, right].map(|it| it.seen.get(key).map_or(&[][..], Vec::as_slice));
        if left != right {
            let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
            let [left, right] = [left, right].map(|it| it.get(common).map_or("-", String::as_str));
            let describe = || format!("step {step}:\n  left:  {left}\n  right: {right}");
            differences.entry(*channel).or_insert_with(describe);
        }
    }
    differences
}
