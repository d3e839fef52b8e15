//! Flame graphs of the nodes under load, showing CPU time or allocations per function.
//!
//! perf samples the nodes during a scenario, and `flamegraph.pl`, which Debian ships with a Perl
//! profiler, renders the samples. Both consume CPU, so the results of a profiled run are not saved.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

const FLAMEGRAPH_SCRIPT: &str = "/usr/share/perl5/Devel/NYTProf/flamegraph.pl";
/// Samples per second per CPU. Odd, to avoid sampling in lockstep with a timer.
const SAMPLE_FREQUENCY: &str = "199";
/// Allocations per sample. Odd, to avoid sampling in lockstep with the per-message allocations.
const ALLOCATIONS_PER_SAMPLE: &str = "997";
/// Name of the perf probe on the binary's allocation function. Rust and C++ share one allocator.
const ALLOCATION_PROBE: &str = "roost_bench:allocation";
/// Unwinding method, and the bytes of stack recorded per sample.
const CALL_GRAPH: &str = "dwarf,16384";

/// A requested flame graph.
#[derive(Clone, Debug)]
pub(crate) struct FlameGraph {
    pub(crate) svg: PathBuf,
    pub(crate) kind: ProfileKind,
}

/// The resource that a flame graph profiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ProfileKind {
    /// CPU time.
    Cpu,
    /// Number of allocations.
    Allocations,
}

/// A running perf process.
pub(crate) struct Recording {
    perf: Child,
    flame_graph: FlameGraph,
}

impl FlameGraph {
    /// Starts sampling the nodes.
    ///
    /// # Errors
    /// Fails if perf is not installed or lacks permission.
    pub(crate) fn record(&self, pids: &[u32]) -> Result<Recording> {
        let mut perf = Command::new("perf");
        perf.args(["record", "--quiet", "--call-graph", CALL_GRAPH]);
        match self.kind {
            ProfileKind::Cpu => perf.args(["--event", "cpu-clock", "--freq", SAMPLE_FREQUENCY]),
            ProfileKind::Allocations => {
                add_allocation_probe(pids)?;
                // Without `--no-period`, the kernel would sample every allocation.
                perf.args([
                    "--event",
                    ALLOCATION_PROBE,
                    "--count",
                    ALLOCATIONS_PER_SAMPLE,
                    "--no-period",
                ])
            }
        };
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        perf.arg("--pid").arg(pids.join(","));
        perf.arg("--output")
            .arg(self.perf_data_path())
            .stdout(Stdio::null());
        let perf = perf.spawn().context("failed to start perf")?;
        let flame_graph = self.clone();
        Ok(Recording { perf, flame_graph })
    }

    /// Returns the path of perf's output file.
    fn perf_data_path(&self) -> PathBuf {
        self.svg.with_extension("perf")
    }
}

impl Recording {
    /// Stops perf and renders its samples.
    ///
    /// # Errors
    /// Fails if there are no samples or rendering fails.
    pub(crate) fn render(mut self, scenario: &str) -> Result<()> {
        let pid = Pid::from_child(&self.perf);
        kill_process(pid, Signal::INT).context("perf exited early")?;
        self.perf.wait()?;
        remove_probes();
        let mut script = Command::new("perf")
            .args([
                "script",
                "--no-inline",
                "--fields",
                "comm,ip,sym",
                "--input",
            ])
            .arg(self.flame_graph.perf_data_path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let samples = script.stdout.take().context("stdout is not piped")?;
        let stacks = fold_stacks(BufReader::new(samples))?;
        ensure!(
            script.wait()?.success(),
            "perf failed to read its recording"
        );
        ensure!(!stacks.is_empty(), "perf recorded no samples");
        std::fs::remove_file(self.flame_graph.perf_data_path())?;
        let resource = match self.flame_graph.kind {
            ProfileKind::Cpu => "CPU time",
            ProfileKind::Allocations => "allocations",
        };
        let title = format!("Scenario {scenario}: {resource} of all nodes");
        let mut renderer = Command::new(FLAMEGRAPH_SCRIPT)
            .args(["--minwidth", "2", "--width", "1600", "--title", &title])
            .stdin(Stdio::piped())
            .stdout(File::create(&self.flame_graph.svg)?)
            .spawn()
            .with_context(|| format!("failed to start {FLAMEGRAPH_SCRIPT}"))?;
        let mut stdin = renderer.stdin.take().context("stdin is not piped")?;
        for (stack, count) in stacks {
            writeln!(stdin, "{stack} {count}")?;
        }
        drop(stdin);
        ensure!(
            renderer.wait()?.success(),
            "failed to render the flame graph"
        );
        Ok(())
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        // perf may have exited already.
        let _ = self.perf.kill();
        let _ = self.perf.wait();
        remove_probes();
    }
}

/// Adds a kernel probe that fires on every allocation. All nodes run the same binary.
fn add_allocation_probe(pids: &[u32]) -> Result<()> {
    // A killed run may have left a probe behind.
    remove_probes();
    let pid = pids.first().context("no node is running")?;
    let binary = std::fs::read_link(format!("/proc/{pid}/exe"))?;
    let mut probe = Command::new("perf");
    probe.args(["probe", "--quiet", "--exec"]).arg(binary);
    probe.arg("--add").arg(format!("{ALLOCATION_PROBE}=malloc"));
    let status = probe.status().context("failed to start perf")?;
    ensure!(
        status.success(),
        "perf failed to probe allocations; run as root and use a release build"
    );
    Ok(())
}

fn remove_probes() {
    let mut command = Command::new("perf");
    command.args(["probe", "--quiet", "--del", "roost_bench:*"]);
    // The probe may not exist.
    let _ = command.stderr(Stdio::null()).status();
}

/// Entry point of a task. Its callers are runtime frames common to all tasks, so they are omitted.
const TASK_ENTRY: &str = "tokio::runtime::task::raw::poll";

/// Counts identical stacks, each keyed from outermost to innermost frame. For each sample, perf
/// prints the thread name, one line per frame (innermost first), and a blank line.
fn fold_stacks(script: impl BufRead) -> Result<BTreeMap<String, u64>> {
    let mut stacks = BTreeMap::new();
    let mut frames: Vec<String> = Vec::new();
    let mut thread = None;
    let mut is_complete = false;
    for line in script.lines().chain([Ok(String::new())]) {
        let line = line?;
        let line = line.trim();
        if line.is_empty() {
            if let Some(thread) = thread.take() {
                frames.push(thread);
                frames.reverse();
                *stacks.entry(frames.join(";")).or_default() += 1;
            }
            frames.clear();
            is_complete = false;
        } else if thread.is_none() {
            thread = Some(line.to_owned());
        } else if !is_complete {
            let (_, function) = line.split_once(' ').unwrap_or(("", line));
            is_complete = function == TASK_ENTRY;
            if !is_complete {
                frames.push(function.replace(';', ","));
            }
        }
    }
    Ok(stacks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folds_identical_stacks() -> Result<()> {
        let worker = |at| {
            format!("worker \n\t {at} inner<a; b>\n\t 44 outer\n\t 33 {TASK_ENTRY}\n\t 22 main\n\n")
        };
        let script = worker(55) + &worker(56) + "syncer \n\t 7 write\n";
        let stacks = fold_stacks(script.as_bytes())?;
        let expected = [("syncer;write", 1), ("worker;outer;inner<a, b>", 2)];
        let expected = expected.map(|(stack, count)| (stack.to_owned(), count));
        assert_eq!(stacks, BTreeMap::from(expected));
        Ok(())
    }
}
