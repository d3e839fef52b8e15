//! Runs one seed on the current thread and reports the result.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Once;
use std::time::{Duration, Instant};

use roost_checker as checker;
use serde::{Deserialize, Serialize};

use super::metrics_capture::Counters;
use super::operator::Procedure;
use super::recorder;
use super::scenario_driver::Scenario;

/// The kind of fault that dominates a run, for guarantees that matter only under that fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FaultBias {
    /// No bias.
    None,
    /// A node is partitioned from the others without being aware of it.
    IsolatedNode,
    /// A node restarts after a new leader is elected, and can then reach only the former leader.
    RestartBetweenLeaders,
    /// A node returns with an empty disk, and can reach only a node that was down while messages
    /// were accepted.
    DiskLoss,
    /// A fourth node has joined, and replicas move between the nodes.
    ReplicaMoves,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// Whether disks acknowledge syncs without performing them.
    pub(crate) skip_syncs: bool,
    /// The dominant kind of fault.
    pub(crate) fault_bias: FaultBias,
    /// Whether the four shards split into 16 during the run.
    pub(crate) splits: bool,
    /// The procedure between the last fault and the last downloads, or `None` for a run
    /// without files.
    pub(crate) files: Option<Procedure>,
    /// Virtual time after which clients give up, in seconds. A passing run takes only a fraction of
    /// this time.
    pub(crate) timeout_s: u64,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunResult {
    pub(crate) seed: u64,
    pub(crate) accepted: u64,
    /// Number of occurrences of each event.
    pub(crate) event_counts: BTreeMap<String, u64>,
    pub(crate) findings: Vec<Finding>,
    /// Digest of the history and of every byte on every disk.
    pub(crate) digest: String,
    pub(crate) virtual_time: Duration,
    pub(crate) real_time: Duration,
    /// Path of the history file, if there were violations.
    pub(crate) history: Option<PathBuf>,
    /// The history lines relevant to the violations.
    pub(crate) relevant_lines: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// The checker's name for the violation, or the name of a violation found by inspecting
    /// internal state: `Diverged`, `TermRegressed`, `IdReused` or `InvariantViolated`.
    pub(crate) kind: String,
    pub(crate) description: String,
}

/// Maximum number of history lines in a result.
const HISTORY_LINES_MAX: usize = 60;

/// Runs a plan. A panic in any cluster task counts as a violation, even though tokio would
/// continue.
pub(crate) fn run(plan: Plan) -> RunResult {
    thread_local!(static PANICS: Cell<usize> = const { Cell::new(0) });
    static PANIC_HOOK_INSTALLED: Once = Once::new();
    PANIC_HOOK_INSTALLED.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.set(PANICS.get() + 1);
            default_hook(info);
        }));
    });
    let panics_before = PANICS.get();
    let started_at = Instant::now();
    let counters = Counters::default();
    let mut outcome = metrics::with_local_recorder(&counters, || {
        runtime().block_on(async { Scenario::new(plan).await.run().await })
    });
    let retries = counters.get(roost_base::metrics::OUTBOX_RETRIES.name());
    outcome.event_counts.insert("outbox retry", retries);
    if PANICS.get() > panics_before {
        let panic_message = "a task panicked; see above".to_owned();
        outcome.violations.push(panic_message);
    }
    let violations = checker::check(&outcome.records);
    let violations = violations.iter().map(|violation| Finding {
        kind: violation_kind(violation),
        description: violation.to_string(),
    });
    let internal_findings = |kind: &'static str, descriptions: Vec<String>| {
        descriptions.into_iter().map(move |description| Finding {
            kind: kind.to_owned(),
            description,
        })
    };
    let findings: Vec<Finding> = violations
        .chain(outcome.file_findings)
        .chain(internal_findings("Diverged", outcome.diverged))
        .chain(internal_findings("TermRegressed", outcome.term_regressions))
        .chain(internal_findings("IdReused", outcome.reused_ids))
        .chain(internal_findings("InvariantViolated", outcome.violations))
        .collect();
    let mut history = None;
    let mut relevant_lines = Vec::new();
    if !findings.is_empty() {
        let name = format!("{}-{}", plan.seed, std::process::id());
        history = Some(recorder::save_history(&name, &outcome.records));
        let messages: Vec<String> = findings
            .iter()
            .map(|finding| finding.description.clone())
            .collect();
        relevant_lines = recorder::relevant_lines(&outcome.records, &messages, HISTORY_LINES_MAX);
    }
    RunResult {
        seed: plan.seed,
        accepted: outcome.accepted as u64,
        event_counts: outcome
            .event_counts
            .into_iter()
            .map(|(description, count)| (description.to_owned(), count))
            .collect(),
        findings,
        digest: format!("{:032x}", outcome.digest),
        virtual_time: outcome.virtual_time,
        real_time: started_at.elapsed(),
        history,
        relevant_lines,
    }
}

/// Returns a single-threaded runtime in which time advances only while all tasks are idle.
pub(super) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime builds")
}

/// Returns the name of the violation's variant.
fn violation_kind(violation: &checker::Violation) -> String {
    let debug = format!("{violation:?}");
    let name = debug.split([' ', '{', '(']).next();
    name.unwrap_or_default().to_owned()
}
