//! A small but complete cluster that runs on one thread with tokio's paused clock: three nodes,
//! four shards and the meta shard. Each node runs its real core (replicas, Raft, router, outbox
//! relay, sessions, controller, supervisor) on an in-memory network and an in-memory disk that
//! loses unsynced writes. Users send, receive, disconnect and reconnect while nodes lose power and
//! disks, clocks are skewed and the network is partitioned. Other users write to a group whose
//! membership changes. In some runs, a fourth node joins and replicas move. Afterward, the checker
//! used for real clusters verifies the history, the replicas of each shard must hold the same
//! state, and shards must agree on the facts that they share. Users also send files, most of
//! which are downloaded only after an operator has replaced every disk or recovered every shard.
//!
//! The seed determines everything, including the random values that tokio and `HashMap` get from
//! the OS: each seed runs in a separate process that overrides them (`subprocess`). A seed always
//! produces the same history and the same bytes on every disk.
//!
//! RocksDB, gRPC, real clocks, real disk syncs and threads are covered only by tests with real
//! processes.
//!
//! Set `ROOST_SIMULATION_SEEDS=17` or `=100-200` to override the default seeds. Shards split in
//! every third seed, or in all of them if `ROOST_SIMULATION_SPLITS` is set.

mod client;
mod cluster;
mod consistency_check;
mod cross_shard_invariants;
mod degraded_links;
mod disk_loss;
mod fan_out;
mod faults;
mod file_workload;
mod group_workload;
mod instruction_counts;
mod instrumented_store;
mod isolated_leader;
mod large_cluster;
mod long_queue;
mod metrics_capture;
mod node_absence;
pub(crate) mod operator;
mod partial_partition;
pub(crate) mod process_per_seed;
mod raft_invariants;
mod receipt_watermarks;
mod receiver;
mod recorder;
mod replica_equality;
pub(crate) mod run;
mod scenario_driver;
mod sender;
mod shard_rollback;
mod work_per_message;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Instant;

use operator::Procedure;
use run::{FaultBias, Plan, RunResult};

/// Seeds for an unoptimized build: one for each fault bias.
const FIRST_SEEDS: RangeInclusive<u64> = 1..=4;
const MORE_SEEDS: RangeInclusive<u64> = 5..=64;
/// Number of seeds from which a run must cover all of [`REQUIRED_EVENTS`].
const COVERING_SEEDS_MIN: usize = 12;
/// Minimum activity that each seed must reach for a passing run to be meaningful.
const ACCEPTED_MESSAGES_MIN: u64 = 200;
const CRASHES_MIN: u64 = 5;
/// Virtual time after which clients give up, in seconds.
const CLIENT_TIMEOUT_S: u64 = 300;
/// Events that must each occur in at least one seed.
const REQUIRED_EVENTS: [&str; 20] = [
    "dropped entries",
    "file download",
    "corrupted file",
    "replaced disk",
    "recovered shard",
    "lost file",
    "split during faults",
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

/// No accepted message is lost, duplicated, reordered or given a wrong delivery status, and
/// replicas never diverge.
#[test]
fn every_seed_upholds_all_guarantees() {
    if !process_per_seed::run_if_child() {
        check_seeds(&seeds_or(FIRST_SEEDS));
    }
}

#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn more_seeds_uphold_all_guarantees() {
    check_seeds(&seeds_or(MORE_SEEDS));
}

fn check_seeds(seeds: &[u64]) {
    let started_at = Instant::now();
    let plans: Vec<Plan> = seeds.iter().map(|&seed| plan(seed)).collect();
    let mut event_counts: BTreeMap<String, u64> = BTreeMap::new();
    let mut accepted = 0;
    let mut virtual_s = 0;
    let mut failures = Vec::new();
    process_per_seed::run_all(&plans, None, |result| {
        match result {
            Ok(result) => {
                for (event, count) in &result.event_counts {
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
        started_at.elapsed().as_secs_f64(),
        counts.join(", ")
    );
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    let missing_events: Vec<_> = REQUIRED_EVENTS
        .iter()
        .filter(|event| event_counts.get(**event).is_none_or(|count| *count == 0))
        .collect();
    assert!(
        missing_events.is_empty() || seeds.len() < COVERING_SEEDS_MIN,
        "no seed covered {missing_events:?}"
    );
}

/// Running a seed in two processes yields identical histories and disk contents, while a different
/// seed yields different ones.
#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn same_seed_reproduces_same_run() {
    let digest = |seed| process_per_seed::run_one(plan(seed), None).map(|result| result.digest);
    for seed in [1, 2, 3] {
        let first = digest(seed).expect("the run completes");
        assert_eq!(
            Ok(&first),
            digest(seed).as_ref(),
            "seed {seed} is not reproducible"
        );
        assert_ne!(
            Ok(first),
            digest(seed + 1_000),
            "different seeds produced the same run"
        );
    }
}

/// The simulation can fail: if disks acknowledge syncs without performing them, it detects a lost
/// message.
#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn detects_disks_that_skip_syncs() {
    let without_syncs = |seed| Plan {
        skip_syncs: true,
        files: None,
        timeout_s: 60,
        ..plan(seed)
    };
    let plans: Vec<Plan> = (1..=12).map(without_syncs).collect();
    let mut detected = false;
    process_per_seed::run_all(&plans, None, |result| {
        let loss_kinds = ["Lost", "ConflictingResponses", "RemovedEarly"];
        let result = result.map(|result| result.findings).unwrap_or_default();
        detected |= result
            .iter()
            .any(|finding| loss_kinds.contains(&finding.kind.as_str()));
        !detected
    });
    assert!(
        detected,
        "unsynced writes were lost, but no check detected it"
    );
}

/// Returns the default plan for a seed.
pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        seed,
        skip_syncs: false,
        fault_bias: match seed % 10 {
            1 => FaultBias::IsolatedNode,
            2 => FaultBias::RestartBetweenLeaders,
            3 => FaultBias::DiskLoss,
            4 | 7 => FaultBias::ReplicaMoves,
            _ => FaultBias::None,
        },
        splits: seed.is_multiple_of(3) || std::env::var_os("ROOST_SIMULATION_SPLITS").is_some(),
        files: Some(match seed % 4 {
            0 => Procedure::ReplaceDisksAfterDryRun,
            1 => Procedure::ReplaceDisks,
            2 => Procedure::RecoverShards,
            _ => Procedure::CorruptAllCopies,
        }),
        timeout_s: CLIENT_TIMEOUT_S,
    }
}

/// Describes what went wrong in a run, if anything, and how to reproduce it.
fn describe_failure(result: &RunResult) -> Option<String> {
    let repro_command = format!(
        "to reproduce: ROOST_SIMULATION_SEEDS={} cargo xtask test simulation -- more_seeds",
        result.seed
    );
    if !result.findings.is_empty() {
        let findings: Vec<String> = result
            .findings
            .iter()
            .map(|finding| format!("{}: {}", finding.kind, finding.description))
            .collect();
        return Some(format!(
            "seed {}: {} violations; the full history is in {:?}\n{}\n{}\n{repro_command}",
            result.seed,
            findings.len(),
            result.history,
            findings.join("\n"),
            result.relevant_lines.join("\n"),
        ));
    }
    let crashes = result.event_counts.get("crash").copied().unwrap_or(0);
    (result.accepted < ACCEPTED_MESSAGES_MIN || crashes < CRASHES_MIN).then(|| {
        format!(
            "seed {} had too little activity: {} accepted messages, {crashes} \
             crashes\n{repro_command}",
            result.seed, result.accepted
        )
    })
}

fn seeds_or(default: RangeInclusive<u64>) -> Vec<u64> {
    let Ok(text) = std::env::var("ROOST_SIMULATION_SEEDS") else {
        return default.collect();
    };
    let number = |text: &str| {
        let number = text.trim().parse::<u64>();
        number.unwrap_or_else(|_| {
            panic!("ROOST_SIMULATION_SEEDS must be a seed or a range of the form FIRST-LAST")
        })
    };
    match text.split_once('-') {
        Some((first, last)) => (number(first)..=number(last)).collect(),
        None => vec![number(&text)],
    }
}
