//! Evaluates a finished run: runs the checker, enforces the outage limits, and writes the report.

use anyhow::Result;

use super::fault_stats::FaultStats;
use super::{
    LIVENESS_ACCEPTED_MIN, LIVENESS_DELIVERED_MIN, Options, SHARDS, Verdict, fault_stats,
    log_progress, operator_view, report,
};
use crate::nemesis::{self, FaultContext};
use roost_checker as checker;

/// Longest allowed outage of a shard with a majority. Typical outages are far shorter.
pub(super) const UNAVAILABLE_MAX_MS: u64 = 30_000;
/// Longest allowed outage under [`FAILOVER_FAULTS`], which only take out a leader. The limit is ten
/// times the typical outage.
const FAILOVER_UNAVAILABLE_MAX_MS: u64 = 10_000;
const FAILOVER_FAULTS: [&str; 6] = [
    "kill-one",
    "kill-leader",
    "pause-leader",
    "isolate-leader",
    "large-packets-out",
    "large-packets-in",
];
/// Limit on the 99th percentile of the time until a dead leader's shards accept messages again
/// (C8). Enforced only for runs with at least [`KILLS_MIN`] kills.
const FAILOVER_P99_MAX_MS: u64 = 2_000;
const KILLS_MIN: usize = 100;
/// Maximum length of the scenario name within the name of its report directory.
const NAME_MAX: usize = 60;

pub(super) async fn evaluate(
    options: &Options,
    mut ctx: FaultContext,
    failure: Option<anyhow::Error>,
) -> Result<Verdict> {
    ctx.cluster.local.kill_all().await?;
    let history = ctx.cluster.history.records()?;
    let violations = checker::check(&history);
    let outages = fault_stats::find_outages(&history, SHARDS);
    let all_stats = fault_stats::per_fault(&history, &outages);
    let mut failures: Vec<String> = failure
        .map(|error| format!("{error:#}"))
        .into_iter()
        .collect();
    failures.extend(check_liveness(&all_stats));
    failures.extend(check_failover_time(&all_stats));
    failures.extend(check_divergence(&ctx));
    let all_outages = fault_stats::find_all_outages(&history, SHARDS);
    failures.extend(operator_view::check_verdicts(
        &history,
        &all_outages,
        &all_stats,
    ));
    let verdict = Verdict::new(options, &history, violations, all_stats, &outages, failures);
    // The joined names of several faults can be too long for a file name.
    let name: String = options.scenario.name.chars().take(NAME_MAX).collect();
    let directory = options.report_dir.join(format!("{name}-{}", options.seed));
    std::fs::create_dir_all(&directory)?;
    report::write_report(&directory, options, &history, &verdict)?;
    log_progress(&format!(
        "report: {}",
        directory.join("report.html").display()
    ));
    if verdict.passed() {
        if options.scenario.requirements().disks {
            nemesis::disk::unmount_all(&ctx.cluster).await?;
        }
        ctx.cluster.tear_down().await?;
    }
    Ok(verdict)
}

/// Checks that each fault was verified, that the workload made progress, and that no shard was
/// unavailable for too long.
fn check_liveness(all_stats: &[FaultStats]) -> Vec<String> {
    let mut failures = Vec::new();
    for stats in all_stats {
        let name = &stats.fault;
        // All injections of a self-healing fault count as one fault.
        let is_same_fault = |other: &&FaultStats| {
            std::ptr::eq(*other, stats) || stats.is_self_healing && other.fault == stats.fault
        };
        let injections = || all_stats.iter().filter(is_same_fault);
        let accepted: u64 = injections().map(|stats| stats.accepted).sum();
        let delivered: u64 = injections().map(|stats| stats.delivered).sum();
        if stats.evidence.is_empty() {
            failures.push(format!("{name}: the fault's effect was not verified"));
        } else if stats.keeps_majority
            && (accepted < LIVENESS_ACCEPTED_MIN || delivered < LIVENESS_DELIVERED_MIN)
        {
            failures.push(format!(
                "insufficient traffic during {name}: {accepted} accepted, {delivered} delivered"
            ));
        }
        let outage_max_ms = if FAILOVER_FAULTS.contains(&name.as_str()) {
            FAILOVER_UNAVAILABLE_MAX_MS
        } else {
            UNAVAILABLE_MAX_MS
        };
        if stats.longest_unavailable_ms > outage_max_ms {
            failures.push(format!(
                "a shard with a majority was unavailable for {} ms during {name} or the recovery \
                 from it",
                stats.longest_unavailable_ms
            ));
        }
    }
    failures
}

/// Checks that the replicas' periodic consistency checks did not detect any divergence.
fn check_divergence(ctx: &FaultContext) -> Option<String> {
    // A host does not have a log if its node never ran.
    let mut logs = (1..=ctx.nodes()).filter_map(|node| ctx.cluster.log(node).ok());
    logs.find_map(|log| {
        let line = log
            .lines()
            .find(|line| line.contains("have different states"));
        line.map(str::to_owned)
    })
}

/// Checks how quickly the shards of killed leaders accept messages again.
fn check_failover_time(all_stats: &[FaultStats]) -> Option<String> {
    let mut times: Vec<u64> = all_stats
        .iter()
        .filter_map(|stats| stats.failover_ms)
        .collect();
    times.sort_unstable();
    let p99_index = (times.len() * 99).div_ceil(100).checked_sub(1)?;
    let is_slow = times.len() >= KILLS_MIN && times[p99_index] > FAILOVER_P99_MAX_MS;
    is_slow.then(|| {
        format!(
            "p99 failover time over {} leader kills is {} ms",
            times.len(),
            times[p99_index]
        )
    })
}
