//! A small but complete cluster in one thread, on tokio's paused clock: three nodes, four shards and the meta shard.
//! Each node has its real core (replicas, Raft, router, outbox pump, sessions, controller, supervisor), over a network
//! in memory and a disk in memory that loses unsynced writes. Users send, receive, leave and return, while nodes lose
//! power and disks, clocks are wrong and links are cut. Others write to a group that people join and leave. In some runs a fourth
//! node joins, and replicas move. Then the checker for real clusters checks the history, and the replicas of each shard must hold
//! the same state. Shards must agree on the facts that two of them hold.
//!
//! Everything follows from the seed, including the random values that tokio and `HashMap` take from the system: each
//! seed runs in a separate process that replaces them (`child`). One seed gives the same history, and the same bytes on
//! every disk, each time.
//!
//! Left to tests with real processes: RocksDB, gRPC, real clocks, syncs of a real disk, threads.
//!
//! `ROOST_SIMULATION_SEEDS=17` or `=100-200` runs other seeds than the usual ones.

mod client;
mod cluster;
mod consistency_check;
mod counters;
mod disk;
mod disk_loss;
mod fan_out;
mod faults;
mod group;
mod instruction_counts;
mod isolated_leader;
mod long_queue;
mod node_absence;
mod observer;
mod partial_partition;
mod receipts;
mod receiver;
mod recorder;
mod recovery;
mod replica_equality;
pub(crate) mod run;
mod scenario;
mod sender;
mod shard_agreement;
pub(crate) mod subprocess;

use std::collections::BTreeMap;
use std::time::Instant;

use run::{FaultBias, Plan, RunResult};

/// Seeds of a quick run; `cargo xtask test` takes more.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=12;
/// The minimum that each seed must reach, so that a passing run means something.
const ACCEPTED_MIN: u64 = 200;
const CRASHES_MIN: u64 = 5;
/// Virtual time after which clients give up, seconds.
const CLIENT_TIMEOUT_S: u64 = 300;
/// Events that the seeds together must meet.
const REQUIRED_EVENTS: [&str; 13] = [
    "election",
    "lost vote",
    "log truncation",
    "snapshot install",
    "replaced replica",
    "moved replica",
    "outbox retry",
    "dedup hit",
    "expiry",
    "copy",
    "own message",
    "group message",
    "membership change",
];

/// Goal: no accepted message is lost, duplicated, out of order or ticked wrongly, and replicas never differ. Method:
/// see the module.
#[test]
fn every_seed_upholds_all_guarantees() {
    if subprocess::run_if_child() {
        return;
    }
    let (seeds, started) = (seeds(), Instant::now());
    let plans: Vec<Plan> = seeds.iter().map(|&seed| plan(seed)).collect();
    let mut event_counts: BTreeMap<String, u64> = BTreeMap::new();
    let (mut accepted, mut virtual_s, mut failures) = (0, 0, Vec::new());
    subprocess::run_all(&plans, None, |result| {
        match result {
            Ok(result) => {
                for (event, count) in &result.seen {
                    *event_counts.entry(event.clone()).or_default() += count;
                }
                accepted += result.accepted;
                virtual_s += result.virtual_time.as_secs();
                failures.extend(describe_failure(&result));
            }
            Err(error) => failures.push(error),
        }
        true
    });
    let counts: Vec<String> = event_counts
        .iter()
        .map(|(event, n)| format!("{event} {n}"))
        .collect();
    println!(
        "{} seeds: {accepted} accepted, {virtual_s} virtual s in {:.0} s; {}",
        seeds.len(),
        started.elapsed().as_secs_f64(),
        counts.join(", ")
    );
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    let missing: Vec<_> = REQUIRED_EVENTS
        .iter()
        .filter(|event| event_counts.get(**event).is_none_or(|count| *count == 0))
        .collect();
    // A single seed is run to investigate it, and need not meet everything.
    assert!(
        missing.is_empty() || seeds.len() == 1,
        "these seeds together never met {missing:?}"
    );
}

/// Goal: a seed is enough to repeat a run. Method: run it in two processes. The histories and every byte on every disk
/// are the same, and those of another seed are not.
#[test]
fn same_seed_reproduces_same_run() {
    let digest = |seed| subprocess::run_one(plan(seed), None).map(|result| result.digest);
    for seed in [1, 2, 3] {
        let first = digest(seed).expect("it runs");
        assert_eq!(
            Ok(&first),
            digest(seed).as_ref(),
            "seed {seed} gave another run"
        );
        assert_ne!(Ok(first), digest(seed + 1_000), "the seed matters");
    }
}

/// Goal: the simulation can fail. Method: disks report syncs that they do not do, until an accepted message is lost.
#[test]
fn detects_disks_that_skip_syncs() {
    let without_syncs = |seed| Plan {
        disks_lie: true,
        limit_s: 60,
        ..plan(seed)
    };
    let plans: Vec<Plan> = SEEDS.map(without_syncs).collect();
    let mut detected = false;
    subprocess::run_all(&plans, None, |result| {
        let loss_kinds = ["Lost", "ConflictingResponses", "RemovedEarly"];
        let result = result.map(|result| result.found).unwrap_or_default();
        detected |= result
            .iter()
            .any(|found| loss_kinds.contains(&found.kind.as_str()));
        !detected
    });
    assert!(detected, "unsynced writes were lost, and no check noticed");
}

/// The usual plan of a seed.
pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        seed,
        disks_lie: false,
        slant: match seed % 10 {
            1 => FaultBias::Lonely,
            2 => FaultBias::Torn,
            3 => FaultBias::Emptied,
            4 | 7 => FaultBias::Moved,
            _ => FaultBias::None,
        },
        limit_s: CLIENT_TIMEOUT_S,
    }
}

/// What is wrong with a run, and the command that repeats it.
fn describe_failure(result: &RunResult) -> Option<String> {
    let repro_command = format!(
        "again: ROOST_SIMULATION_SEEDS={} cargo test --profile fast -p roost-server --test it simulation::every -- --nocapture",
        result.seed
    );
    if !result.found.is_empty() {
        let found: Vec<String> = result
            .found
            .iter()
            .map(|found| format!("{}: {}", found.kind, found.what))
            .collect();
        return Some(format!(
            "seed {}: {} violations; the whole history is in {:?}\n{}\n{}\n{repro_command}",
            result.seed,
            found.len(),
            result.history,
            found.join("\n"),
            result.about.join("\n"),
        ));
    }
    let crashes = result.seen.get("crash").copied().unwrap_or(0);
    (result.accepted < ACCEPTED_MIN || crashes < CRASHES_MIN).then(|| {
        format!(
            "seed {} did too little: {} accepted, {crashes} crashes\n{repro_command}",
            result.seed, result.accepted
        )
    })
}

fn seeds() -> Vec<u64> {
    let Ok(text) = std::env::var("ROOST_SIMULATION_SEEDS") else {
        return SEEDS.collect();
    };
    let number = |text: &str| {
        let number = text.trim().parse::<u64>();
        number.unwrap_or_else(|_| panic!("ROOST_SIMULATION_SEEDS is a seed, or first-last"))
    };
    match text.split_once('-') {
        Some((first, last)) => (number(first)..=number(last)).collect(),
        None => vec![number(&text)],
    }
}
