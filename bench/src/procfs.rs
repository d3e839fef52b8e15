//! OS counters: CPU time, memory and disk writes of processes, and loopback traffic.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// `USER_HZ`, the time unit in `/proc/PID/stat` on every Linux that Rust's standard library
/// supports.
const TICKS_PER_SECOND: u64 = 100;

/// Resource usage of a set of processes since they started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// User and kernel time of all threads, including those that have exited.
    pub(crate) cpu: Duration,
    /// Current resident memory.
    pub(crate) memory_bytes: u64,
    /// Bytes written to disk, excluding data deleted before writeback.
    pub(crate) written_bytes: u64,
}

/// CPU time of the whole machine since it booted, in ticks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MachineCpu {
    busy: u64,
    total: u64,
}

impl MachineCpu {
    pub(crate) fn read() -> Result<Self> {
        let stat = fs::read_to_string("/proc/stat")?;
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
        let fields = stat.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks: Vec<u64> = fields
            .collect::<Result<_, _>>()
            .context("failed to parse /proc/stat")?;
        let total = ticks.iter().sum();
        let busy = total - ticks.iter().skip(3).take(2).sum::<u64>();
        Ok(Self { busy, total })
    }

    /// Returns the utilization of all CPUs since an earlier reading.
    pub(crate) fn percent_since(self, earlier: Self) -> f64 {
        100.0 * (self.busy - earlier.busy) as f64 / (self.total - earlier.total) as f64
    }
}

/// Returns the total usage of the given processes.
///
/// # Errors
/// Fails if one of the processes has exited.
pub(crate) fn usage(pids: &[u32]) -> Result<Usage> {
    pids.iter().try_fold(Usage::default(), |sum, pid| {
        let process = process_usage(*pid)
            .with_context(|| format!("failed to read the resource usage of process {pid}"))?;
        Ok(Usage {
            cpu: sum.cpu + process.cpu,
            memory_bytes: sum.memory_bytes + process.memory_bytes,
            written_bytes: sum.written_bytes + process.written_bytes,
        })
    })
}

/// Returns the total number of open file descriptors, including sockets.
pub(crate) fn open_files(pids: &[u32]) -> Result<usize> {
    let count = |pid| Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count());
    pids.iter().map(count).sum()
}

fn process_usage(pid: u32) -> Result<Usage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let io = fs::read_to_string(format!("/proc/{pid}/io"))?;
    Ok(Usage {
        cpu: parse_cpu_time(&stat).context("failed to parse the CPU time in /proc/PID/stat")?,
        memory_bytes: parse_field(&status, "VmRSS:")
            .context("failed to parse VmRSS in /proc/PID/status")?
            * 1024,
        written_bytes: parse_written_bytes(&io)
            .context("failed to parse write_bytes in /proc/PID/io")?,
    })
}

/// Parses the CPU time from fields 14 and 15. Fields are counted from the end of the command name,
/// because the name may contain any character.
fn parse_cpu_time(stat: &str) -> Option<Duration> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let kernel: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(
        (user + kernel) * 1000 / TICKS_PER_SECOND,
    ))
}

fn parse_written_bytes(io: &str) -> Option<u64> {
    let cancelled_bytes = parse_field(io, "cancelled_write_bytes:")?;
    let written_bytes = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes:"))?;
    Some(
        written_bytes
            .trim()
            .parse::<u64>()
            .ok()?
            .saturating_sub(cancelled_bytes),
    )
}

fn parse_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Returns the bytes that all processes have sent over loopback, including headers.
pub(crate) fn loopback_bytes() -> Result<u64> {
    let devices = fs::read_to_string("/proc/net/dev")?;
    let lo = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"));
    let received_bytes = lo.and_then(|counts| counts.split_whitespace().next());
    received_bytes
        .and_then(|bytes| bytes.parse().ok())
        .context("no loopback interface in /proc/net/dev")
}

/// Converts bytes to MiB.
pub(crate) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_time_after_a_name_with_parentheses() {
        let stat = "42 (a) (b)) S 1 42 42 0 -1 4194560 900 0 2 0 150 50 7 8 20 0 5 0 1 2 3";
        assert_eq!(parse_cpu_time(stat), Some(Duration::from_secs(2)));
    }

    #[test]
    fn excludes_cancelled_writes() {
        let io = "rchar: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 1024\n";
        assert_eq!(parse_written_bytes(io), Some(3072));
    }

    #[test]
    fn measures_the_current_process() -> Result<()> {
        let usage = usage(&[std::process::id()])?;
        assert!(usage.memory_bytes > 0, "{usage:?}");
        loopback_bytes().map(drop)
    }
}
