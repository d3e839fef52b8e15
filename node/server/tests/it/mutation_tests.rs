//! Shows that the simulation can fail. A node that deliberately breaks one guarantee must cause the
//! expected violation, in a run that passes without the failpoint.

use std::time::Instant;

use roost_base::failpoints::Failpoint;

use crate::simulation::operator::Procedure;
use crate::simulation::run::{FaultBias, Plan, RunResult};
use crate::simulation::{plan, process_per_seed};

/// Seeds to try for each failpoint.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=300;
/// Client timeout in virtual seconds. Shorter than usual, because clients of a broken cluster may
/// wait forever.
const CLIENT_TIMEOUT_S: u64 = 100;

/// Returns the violation that a failpoint must cause, or `None` if another test detects it.
fn expected_violation(failpoint: Failpoint) -> Option<&'static str> {
    Some(match failpoint {
        Failpoint::NoSync => "Lost",
        Failpoint::VoteNotSaved => "SeqReused",
        Failpoint::CommitAlone => "Lost",
        Failpoint::StaleReads => "Redelivered",
        Failpoint::SnapshotUnchecked => "Diverged",
        Failpoint::RowUnchecked => "BodyChanged",
        Failpoint::IdReused => "SeqReused",
        Failpoint::DeletedEarly => "RemovedEarly",
        Failpoint::NoDedup => "Duplicated",
        Failpoint::NoOrder => "OutOfOrder",
        Failpoint::CursorUnchecked => "Lost",
        Failpoint::OutboxTrimmed => "ReceiptMissing",
        Failpoint::RowsRepeated => "InvariantViolated",
        Failpoint::AnyClock => "ReceiptWithoutCause",
        Failpoint::SplitNotMirrored => "Lost",
        Failpoint::MovedUnchecked => "InvariantViolated",
        Failpoint::OutboxNotCopied => "InvariantViolated",
        Failpoint::ChildRepeatsRows => "InvariantViolated",
        Failpoint::MoveWithoutFiles => "FileLost",
        // See `cleaner_that_ignores_splits_is_detected` in the process tests.
        Failpoint::CleanerIgnoresSplits => return None,
        // See `recovery_that_ignores_splits_is_detected` in `roost-cluster`.
        Failpoint::RecoveryIgnoresSplits => return None,
        // See `message_content` in the process tests.
        Failpoint::ContentUnchecked => return None,
        // See `detect_false_verdict` in `xtask`.
        Failpoint::AlwaysHealthy => return None,
    })
}

/// For each failpoint, tries seeds until one causes the expected violation, then checks that the
/// same seed passes without the failpoint.
#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn every_failpoint_is_detected() {
    let mut undetected = Vec::new();
    for &failpoint in selected_failpoints().iter() {
        let Some(kind) = expected_violation(failpoint) else {
            continue;
        };
        let name = failpoint.name();
        let started_at = Instant::now();
        let mut plans: Vec<Plan> = SEEDS.map(|seed| plan_for(failpoint, seed)).collect();
        plans.sort_by_key(|plan| plan.seed < first_seed_to_try(failpoint));
        let mut runs = 0;
        let mut other_violations = Vec::new();
        let mut detection = None;
        process_per_seed::run_all(&plans, Some(name), |result| {
            runs += 1;
            match result {
                Ok(result) => {
                    other_violations
                        .extend(result.findings.iter().map(|finding| finding.kind.clone()));
                    detection = detection.take().or_else(|| first_violation(&result, kind));
                }
                Err(error) => other_violations.push(error),
            }
            detection.is_none()
        });
        other_violations.sort();
        other_violations.dedup();
        let elapsed_s = started_at.elapsed().as_secs_f64();
        match detection {
            Some((seed, description)) => {
                println!(
                    "{name}: {kind} with seed {seed}, {runs} runs, {elapsed_s:.1} s ({})",
                    other_violations.join(", ")
                );
                println!("    {description}");
                let baseline = process_per_seed::run_one(plan_for(failpoint, seed), None)
                    .expect("the run completes");
                assert!(
                    baseline.findings.is_empty(),
                    "{name}: seed {seed} has violations even without the failpoint: {:?}",
                    baseline.findings
                );
            }
            None => {
                println!(
                    "{name}: no {kind} in {runs} runs, {elapsed_s:.1} s ({})",
                    other_violations.join(", ")
                );
                undetected.push(name);
            }
        }
    }
    assert!(
        undetected.is_empty(),
        "undetected failpoints: {undetected:?}"
    );
}

/// Returns all failpoints, or the one named by `ROOST_FAILPOINTS`.
fn selected_failpoints() -> Vec<Failpoint> {
    let name = std::env::var("ROOST_FAILPOINTS").ok();
    let is_selected =
        |failpoint: &&Failpoint| name.as_deref().is_none_or(|name| failpoint.name() == name);
    let selected: Vec<Failpoint> = Failpoint::ALL.iter().filter(is_selected).copied().collect();
    assert!(!selected.is_empty(), "unknown failpoint {name:?}");
    selected
}

/// Returns the first seed to try. For a failpoint that only a few seeds expose, this is a seed
/// known to expose it. That seed and later ones are tried first to save time. Any code change may
/// alter which seeds expose a failpoint.
fn first_seed_to_try(failpoint: Failpoint) -> u64 {
    match failpoint {
        Failpoint::AnyClock => 110,
        Failpoint::CommitAlone => 9,
        Failpoint::StaleReads => 96,
        Failpoint::OutboxNotCopied => 112,
        Failpoint::RowUnchecked => 25,
        Failpoint::ChildRepeatsRows => 11,
        _ => *SEEDS.start(),
    }
}

/// Returns the default plan for a seed. Some guarantees matter only under a specific sequence of
/// faults, so their plans are biased toward it.
fn plan_for(failpoint: Failpoint, seed: u64) -> Plan {
    let fault_bias = match failpoint {
        Failpoint::StaleReads => FaultBias::IsolatedNode,
        Failpoint::VoteNotSaved => FaultBias::RestartBetweenLeaders,
        Failpoint::IdReused => FaultBias::DiskLoss,
        _ => FaultBias::None,
    };
    let splits = matches!(
        failpoint,
        Failpoint::SplitNotMirrored
            | Failpoint::MovedUnchecked
            | Failpoint::OutboxNotCopied
            | Failpoint::ChildRepeatsRows
    );
    let repairs_slowly = failpoint == Failpoint::MoveWithoutFiles;
    Plan {
        splits,
        files: repairs_slowly.then_some(Procedure::ReplaceDisksWithSlowRepairs),
        timeout_s: CLIENT_TIMEOUT_S * if repairs_slowly { 6 } else { 1 },
        fault_bias,
        ..plan(seed)
    }
}

/// Returns the seed and the first violation of this kind.
fn first_violation(result: &RunResult, kind: &str) -> Option<(u64, String)> {
    let mut findings = result.findings.iter();
    let finding = findings.find(|finding| finding.kind == kind)?;
    Some((result.seed, finding.description.clone()))
}
