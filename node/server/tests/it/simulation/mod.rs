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

use run::{Plan, Slant, Told};

/// Seeds of a quick run; `cargo xtask test` takes more.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=12;
/// The minimum that each seed must reach, so that a passing run means something.
const ACCEPTED_MIN: u64 = 200;
const CRASHES_MIN: u64 = 5;
/// Virtual time after which clients give up, seconds.
const LIMIT_S: u64 = 300;
/// Events that the seeds together must meet.
const MET: [&str; 13] = [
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
fn every_seed_keeps_every_promise() {
    if subprocess::play() {
        return;
    }
    let (seeds, began) = (seeds(), Instant::now());
    let plans: Vec<Plan> = seeds.iter().map(|&seed| plan(seed)).collect();
    let mut seen: BTreeMap<String, u64> = BTreeMap::new();
    let (mut accepted, mut virtual_s, mut failed) = (0, 0, Vec::new());
    subprocess::run_all(&plans, None, |told| {
        match told {
            Ok(told) => {
                for (what, times) in &told.seen {
                    *seen.entry(what.clone()).or_default() += times;
                }
                accepted += told.accepted;
                virtual_s += told.virtual_time.as_secs();
                failed.extend(judge(&told));
            }
            Err(error) => failed.push(error),
        }
        true
    });
    let counts: Vec<String> = seen.iter().map(|(what, n)| format!("{what} {n}")).collect();
    println!(
        "{} seeds: {accepted} accepted, {virtual_s} virtual s in {:.0} s; {}",
        seeds.len(),
        began.elapsed().as_secs_f64(),
        counts.join(", ")
    );
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
    let missing: Vec<_> = MET
        .iter()
        .filter(|what| seen.get(**what).is_none_or(|times| *times == 0))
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
fn one_seed_gives_the_same_run_twice() {
    let digest = |seed| subprocess::run_one(plan(seed), None).map(|told| told.digest);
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
fn disks_that_lie_are_noticed() {
    let lying = |seed| Plan {
        disks_lie: true,
        limit_s: 60,
        ..plan(seed)
    };
    let plans: Vec<Plan> = SEEDS.map(lying).collect();
    let mut noticed = false;
    subprocess::run_all(&plans, None, |told| {
        let lost = ["Lost", "TwoAnswers", "RemovedEarly"];
        let told = told.map(|told| told.found).unwrap_or_default();
        noticed |= told.iter().any(|found| lost.contains(&found.kind.as_str()));
        !noticed
    });
    assert!(noticed, "unsynced writes were lost, and no check noticed");
}

/// The usual plan of a seed.
pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        seed,
        disks_lie: false,
        slant: match seed % 10 {
            1 => Slant::Lonely,
            2 => Slant::Torn,
            3 => Slant::Emptied,
            4 | 7 => Slant::Moved,
            _ => Slant::None,
        },
        limit_s: LIMIT_S,
    }
}

/// What is wrong with a run, and the command that repeats it.
fn judge(told: &Told) -> Option<String> {
    let again = format!(
        "again: ROOST_SIMULATION_SEEDS={} cargo test --profile fast -p roost --test it simulation::every -- --nocapture",
        told.seed
    );
    if !told.found.is_empty() {
        let found: Vec<String> = told
            .found
            .iter()
            .map(|found| format!("{}: {}", found.kind, found.what))
            .collect();
        return Some(format!(
            "seed {}: {} violations; the whole history is in {:?}\n{}\n{}\n{again}",
            told.seed,
            found.len(),
            told.history,
            found.join("\n"),
            told.about.join("\n"),
        ));
    }
    let crashes = told.seen.get("crash").copied().unwrap_or(0);
    (told.accepted < ACCEPTED_MIN || crashes < CRASHES_MIN).then(|| {
        format!(
            "seed {} did too little: {} accepted, {crashes} crashes\n{again}",
            told.seed, told.accepted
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
