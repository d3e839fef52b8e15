//! The end of a run: the checker's violations, the bounds of outages, and the report.

use anyhow::Result;

use super::fault_stats::Row;
use super::{LIFE_ACCEPTED, LIFE_DELIVERED, Options, SHARDS, Verdict, fault_stats, report, say};
use crate::checker;
use crate::nemesis::{self, Field};

/// Longest allowed silence of a shard with a majority. Usual silences are far shorter.
const UNAVAILABLE_MAX_MS: u64 = 30_000;
/// The same for [`SERVED_SOON`], where only a leader is gone: ten times the usual silence.
const SOON_MAX_MS: u64 = 10_000;
const SERVED_SOON: [&str; 4] = ["kill-one", "kill-leader", "pause-leader", "isolate-leader"];
/// C8, checked from [`KILLS_MIN`] kills on: the 99th percentile of the time until a dead leader's shards accept messages
/// again.
const SERVED_AGAIN_MAX_MS: u64 = 2_000;
const KILLS_MIN: usize = 100;
/// Longest part of a scenario's name in the name of its report directory.
const NAME_MAX: usize = 60;

pub(super) async fn judge(
    options: &Options,
    mut field: Field,
    failure: Option<anyhow::Error>,
) -> Result<Verdict> {
    field.cluster.local.kill_all().await?;
    let history = field.cluster.history.records()?;
    let violations = checker::check(&history);
    let gaps = fault_stats::gaps(&history, SHARDS);
    let rows = fault_stats::rows(&history, &gaps);
    let mut failures: Vec<String> = failure
        .map(|error| format!("{error:#}"))
        .into_iter()
        .collect();
    failures.extend(lifeless(&rows));
    failures.extend(too_slow(&rows));
    failures.extend(diverged(&field));
    let verdict = Verdict::new(options, &history, violations, rows, &gaps, failures);
    // The joined names of several faults can be too long for a file name.
    let name: String = options.scenario.name.chars().take(NAME_MAX).collect();
    let directory = options.out.join(format!("{name}-{}", options.seed));
    std::fs::create_dir_all(&directory)?;
    report::write(&directory, options, &history, &verdict)?;
    say(&format!(
        "report: {}",
        directory.join("report.html").display()
    ));
    if verdict.passed() {
        if options.scenario.needs().disks {
            nemesis::disk::take_off(&field.cluster).await?;
        }
        field.cluster.forget().await?;
    }
    Ok(verdict)
}

/// Checks that each fault was proved, that the load went on, and that no shard was silent for too long.
fn lifeless(rows: &[Row]) -> Vec<String> {
    let mut found = Vec::new();
    for row in rows {
        let name = &row.fault;
        // When the cluster repairs a fault by itself, several strikes count as one fault.
        let alike = |other: &&Row| {
            std::ptr::eq(*other, row) || row.mends_itself && other.fault == row.fault
        };
        let strikes = || rows.iter().filter(alike);
        let accepted: u64 = strikes().map(|row| row.accepted).sum();
        let delivered: u64 = strikes().map(|row| row.delivered).sum();
        if row.proof.is_empty() {
            found.push(format!("{name}: the fault has no proof of its effect"));
        } else if row.majority && (accepted < LIFE_ACCEPTED || delivered < LIFE_DELIVERED) {
            found.push(format!(
                "too little traffic under {name}: {accepted} accepted, {delivered} delivered"
            ));
        }
        let silence_max_ms = if SERVED_SOON.contains(&name.as_str()) {
            SOON_MAX_MS
        } else {
            UNAVAILABLE_MAX_MS
        };
        if row.longest_unavailable_ms > silence_max_ms {
            found.push(format!(
                "a shard with a majority did not answer for {} ms around {name}",
                row.longest_unavailable_ms
            ));
        }
    }
    found
}

/// Checks that the replicas, which compare their states all the time, have found no difference.
fn diverged(field: &Field) -> Option<String> {
    // A host whose node has never run has no log.
    let mut logs = (1..=field.nodes()).filter_map(|k| field.cluster.log(k).ok());
    logs.find_map(|log| {
        let line = log
            .lines()
            .find(|line| line.contains("have different states"));
        line.map(str::to_owned)
    })
}

/// Checks how fast the shards of dead leaders accept messages again.
fn too_slow(rows: &[Row]) -> Option<String> {
    let mut times: Vec<u64> = rows.iter().filter_map(|row| row.served_again_ms).collect();
    times.sort_unstable();
    let at = (times.len() * 99).div_ceil(100).checked_sub(1)?;
    let slow = times.len() >= KILLS_MIN && times[at] > SERVED_AGAIN_MAX_MS;
    slow.then(|| {
        format!(
            "after {} kills of leaders the 99th percentile of the time until their shards accepted again is {} ms",
            times.len(),
            times[at]
        )
    })
}
