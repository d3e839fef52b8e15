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

const DRAWS: &str = "/usr/share/perl5/Devel/NYTProf/flamegraph.pl";
/// Samples per second on each processor. Odd, so that sampling does not coincide with a timer.
const LOOKS: &str = "199";
/// Allocations per sample. Odd, so that sampling does not coincide with the allocations of one message.
const ALLOCATIONS: &str = "997";
/// perf's name for the place in the binary where memory is allocated. Rust and C++ share one allocator.
const ALLOCATION: &str = "roost_bench:allocation";
/// Bytes of stack recorded with each sample, to find the callers.
const STACK: &str = "dwarf,16384";

/// A flame graph to be drawn.
#[derive(Clone, Debug)]
pub(crate) struct Flame {
    pub(crate) svg: PathBuf,
    pub(crate) of: Of,
}

/// What a flame graph counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Of {
    /// Processor time.
    Processor,
    /// The number of allocations.
    Allocations,
}

/// A running perf process.
pub(crate) struct Recording {
    perf: Child,
    flame: Flame,
}

impl Flame {
    /// Starts sampling the nodes.
    ///
    /// # Errors
    /// When perf is not installed or not permitted.
    pub(crate) fn record(&self, nodes: &[u32]) -> Result<Recording> {
        let mut perf = Command::new("perf");
        perf.args(["record", "--quiet", "--call-graph", STACK]);
        match self.of {
            Of::Processor => perf.args(["--event", "cpu-clock", "--freq", LOOKS]),
            Of::Allocations => {
                probe_allocations(nodes)?;
                // With the period in each sample, the kernel would take every single allocation.
                perf.args(["--event", ALLOCATION, "--count", ALLOCATIONS, "--no-period"])
            }
        };
        let nodes: Vec<String> = nodes.iter().map(u32::to_string).collect();
        perf.arg("--pid").arg(nodes.join(","));
        perf.arg("--output").arg(self.data()).stdout(Stdio::null());
        let perf = perf.spawn().context("cannot start perf")?;
        let flame = self.clone();
        Ok(Recording { perf, flame })
    }

    /// The file that perf writes.
    fn data(&self) -> PathBuf {
        self.svg.with_extension("perf")
    }
}

impl Recording {
    /// Stops perf and draws its samples.
    ///
    /// # Errors
    /// When perf has no samples, or the graph cannot be drawn.
    pub(crate) fn draw(mut self, row: &str) -> Result<()> {
        let pid = Pid::from_child(&self.perf);
        kill_process(pid, Signal::INT).context("perf has ended early")?;
        self.perf.wait()?;
        forget_probes();
        let mut script = Command::new("perf")
            .args([
                "script",
                "--no-inline",
                "--fields",
                "comm,ip,sym",
                "--input",
            ])
            .arg(self.flame.data())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let seen = script.stdout.take().context("its output is piped")?;
        let stacks = fold(BufReader::new(seen))?;
        ensure!(script.wait()?.success(), "perf cannot read its recording");
        ensure!(!stacks.is_empty(), "perf has recorded no samples");
        std::fs::remove_file(self.flame.data())?;
        let what = match self.flame.of {
            Of::Processor => "processor time",
            Of::Allocations => "allocations",
        };
        let title = format!("Row {row}: {what} of all nodes");
        let mut drawn = Command::new(DRAWS)
            .args(["--minwidth", "2", "--width", "1600", "--title", &title])
            .stdin(Stdio::piped())
            .stdout(File::create(&self.flame.svg)?)
            .spawn()
            .with_context(|| format!("cannot start {DRAWS}"))?;
        let mut to = drawn.stdin.take().context("its input is piped")?;
        for (stack, count) in stacks {
            writeln!(to, "{stack} {count}")?;
        }
        drop(to);
        ensure!(drawn.wait()?.success(), "the graph could not be drawn");
        Ok(())
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        // perf may have ended before.
        let _ = self.perf.kill();
        let _ = self.perf.wait();
        forget_probes();
    }
}

/// Adds a kernel probe for each allocation of the nodes, which run the same binary.
fn probe_allocations(nodes: &[u32]) -> Result<()> {
    // A killed run may have left a probe.
    forget_probes();
    let node = nodes.first().context("no node runs")?;
    let binary = std::fs::read_link(format!("/proc/{node}/exe"))?;
    let mut probe = Command::new("perf");
    probe.args(["probe", "--quiet", "--exec"]).arg(binary);
    probe.arg("--add").arg(format!("{ALLOCATION}=malloc"));
    let probed = probe.status().context("cannot start perf")?;
    ensure!(
        probed.success(),
        "perf cannot probe allocations; be root, and measure a release build"
    );
    Ok(())
}

fn forget_probes() {
    let mut forget = Command::new("perf");
    forget.args(["probe", "--quiet", "--del", "roost_bench:*"]);
    // There may be no probe.
    let _ = forget.stderr(Stdio::null()).status();
}

/// The function where a task begins. Its callers are the runtime, the same for all tasks, so they are left out.
const TASK: &str = "tokio::runtime::task::raw::poll";

/// Counts equal stacks, each written from its outermost function to its innermost. For each sample perf prints the name
/// of the thread, then a line for each function from the innermost, then an empty line.
fn fold(script: impl BufRead) -> Result<BTreeMap<String, u64>> {
    let mut stacks = BTreeMap::new();
    let mut frames: Vec<String> = Vec::new();
    let mut thread = None;
    let mut is_whole = false;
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
            is_whole = false;
        } else if thread.is_none() {
            thread = Some(line.to_owned());
        } else if !is_whole {
            let (_, function) = line.split_once(' ').unwrap_or(("", line));
            is_whole = function == TASK;
            if !is_whole {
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
    fn equal_stacks_are_counted() -> Result<()> {
        let worker =
            |at| format!("worker \n\t {at} inner<a; b>\n\t 44 outer\n\t 33 {TASK}\n\t 22 main\n\n");
        let script = worker(55) + &worker(56) + "syncer \n\t 7 write\n";
        let stacks = fold(script.as_bytes())?;
        let expected = [("syncer;write", 1), ("worker;outer;inner<a, b>", 2)];
        let expected = expected.map(|(stack, count)| (stack.to_owned(), count));
        assert_eq!(stacks, BTreeMap::from(expected));
        Ok(())
    }
}
