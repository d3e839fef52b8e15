//! Flame graphs of the nodes under load: which functions use processor time, or allocate memory.
//!
//! perf samples the nodes while a row is measured. `flamegraph.pl`, which Debian ships with a profiler for Perl, draws
//! the samples. Both use processor time, so the figures of such a run are not kept.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

const FLAMEGRAPH_SCRIPT: &str = "/usr/share/perl5/Devel/NYTProf/flamegraph.pl";
/// Samples per second on each processor. Odd, so that sampling does not coincide with a timer.
const SAMPLE_FREQUENCY: &str = "199";
/// Allocations per sample. Odd, so that sampling does not coincide with the allocations of one message.
const ALLOCATIONS_PER_SAMPLE: &str = "997";
/// perf's name for the place in the binary where memory is allocated. Rust and C++ share one allocator.
const ALLOCATION_PROBE: &str = "roost_bench:allocation";
/// Bytes of stack recorded with each sample, to find the callers.
const CALL_GRAPH: &str = "dwarf,16384";

/// A flame graph to be drawn.
#[derive(Clone, Debug)]
pub(crate) struct FlameGraph {
    pub(crate) svg: PathBuf,
    pub(crate) kind: ProfileKind,
}

/// What a flame graph counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ProfileKind {
    /// Processor time.
    Processor,
    /// The number of allocations.
    Allocations,
}

/// A running perf process.
pub(crate) struct Recording {
    perf: Child,
    flame: FlameGraph,
}

impl FlameGraph {
    /// Starts sampling the nodes.
    ///
    /// # Errors
    /// When perf is not installed or not permitted.
    pub(crate) fn record(&self, nodes: &[u32]) -> Result<Recording> {
        let mut perf = Command::new("perf");
        perf.args(["record", "--quiet", "--call-graph", CALL_GRAPH]);
        match self.kind {
            ProfileKind::Processor => {
                perf.args(["--event", "cpu-clock", "--freq", SAMPLE_FREQUENCY])
            }
            ProfileKind::Allocations => {
                probe_allocations(nodes)?;
                // With the period in each sample, the kernel would take every single allocation.
                perf.args([
                    "--event",
                    ALLOCATION_PROBE,
                    "--count",
                    ALLOCATIONS_PER_SAMPLE,
                    "--no-period",
                ])
            }
        };
        let nodes: Vec<String> = nodes.iter().map(u32::to_string).collect();
        perf.arg("--pid").arg(nodes.join(","));
        perf.arg("--output")
            .arg(self.perf_data_path())
            .stdout(Stdio::null());
        let perf = perf.spawn().context("cannot start perf")?;
        let flame = self.clone();
        Ok(Recording { perf, flame })
    }

    /// The file that perf writes.
    fn perf_data_path(&self) -> PathBuf {
        self.svg.with_extension("perf")
    }
}

impl Recording {
    /// Stops perf and draws its samples.
    ///
    /// # Errors
    /// When perf has no samples, or the graph cannot be drawn.
    pub(crate) fn render(mut self, scenario: &str) -> Result<()> {
        let pid = Pid::from_child(&self.perf);
        kill_process(pid, Signal::INT).context("perf has ended early")?;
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
            .arg(self.flame.perf_data_path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let samples = script.stdout.take().context("its output is piped")?;
        let stacks = fold_stacks(BufReader::new(samples))?;
        ensure!(script.wait()?.success(), "perf cannot read its recording");
        ensure!(!stacks.is_empty(), "perf has recorded no samples");
        std::fs::remove_file(self.flame.perf_data_path())?;
        let resource = match self.flame.kind {
            ProfileKind::Processor => "processor time",
            ProfileKind::Allocations => "allocations",
        };
        let title = format!("Row {scenario}: {resource} of all nodes");
        let mut renderer = Command::new(FLAMEGRAPH_SCRIPT)
            .args(["--minwidth", "2", "--width", "1600", "--title", &title])
            .stdin(Stdio::piped())
            .stdout(File::create(&self.flame.svg)?)
            .spawn()
            .with_context(|| format!("cannot start {FLAMEGRAPH_SCRIPT}"))?;
        let mut stdin = renderer.stdin.take().context("its input is piped")?;
        for (stack, count) in stacks {
            writeln!(stdin, "{stack} {count}")?;
        }
        drop(stdin);
        ensure!(renderer.wait()?.success(), "the graph could not be drawn");
        Ok(())
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        // perf may have ended before.
        let _ = self.perf.kill();
        let _ = self.perf.wait();
        remove_probes();
    }
}

/// Adds a kernel probe for each allocation of the nodes, which run the same binary.
fn probe_allocations(nodes: &[u32]) -> Result<()> {
    // A killed run may have left a probe.
    remove_probes();
    let node = nodes.first().context("no node runs")?;
    let binary = std::fs::read_link(format!("/proc/{node}/exe"))?;
    let mut probe = Command::new("perf");
    probe.args(["probe", "--quiet", "--exec"]).arg(binary);
    probe.arg("--add").arg(format!("{ALLOCATION_PROBE}=malloc"));
    let status = probe.status().context("cannot start perf")?;
    ensure!(
        status.success(),
        "perf cannot probe allocations; be root, and measure a release build"
    );
    Ok(())
}

fn remove_probes() {
    let mut command = Command::new("perf");
    command.args(["probe", "--quiet", "--del", "roost_bench:*"]);
    // There may be no probe.
    let _ = command.stderr(Stdio::null()).status();
}

/// The function where a task begins. Its callers are the runtime, the same for all tasks, so they are left out.
const TASK_ENTRY: &str = "tokio::runtime::task::raw::poll";

/// Counts equal stacks, each written from its outermost function to its innermost. For each sample perf prints the name
/// of the thread, then a line for each function from the innermost, then an empty line.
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
