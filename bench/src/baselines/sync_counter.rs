//! Counts the sync system calls of a set of processes.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;

/// The system calls that make data durable.
const SYNC_CALLS: &str = "fsync,fdatasync,sync_file_range,msync,sync,syncfs";
/// Timeout for strace to attach.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// A running strace process that records sync calls.
pub(super) struct Trace {
    child: Child,
    /// Task that drains strace's output continuously, because a full pipe would block strace and
    /// the traced processes.
    output: JoinHandle<std::io::Result<String>>,
}

impl Trace {
    /// Attaches to all threads of the given processes.
    ///
    /// # Errors
    /// Fails if strace is not installed or lacks permission.
    pub(super) async fn attach(pids: &[u32]) -> Result<Self> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-e", SYNC_CALLS]);
        for pid in pids {
            strace.args(["-p", &pid.to_string()]);
        }
        let mut child = strace
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("failed to start strace")?;
        let mut stderr = BufReader::new(child.stderr.take().context("stderr is not piped")?);
        let mut line = String::new();
        let first_line = stderr.read_line(&mut line);
        let bytes = tokio::time::timeout(ATTACH_TIMEOUT, first_line)
            .await
            .context("timed out waiting for strace to attach")??;
        anyhow::ensure!(
            bytes > 0 && line.contains("attached"),
            "strace failed to attach: {line}"
        );
        let output = tokio::spawn(async move {
            let mut text = String::new();
            stderr.read_to_string(&mut text).await.map(|_| text)
        });
        Ok(Self { child, output })
    }

    /// Stops tracing and returns the number of calls.
    ///
    /// # Errors
    /// Fails if strace has already exited.
    pub(super) async fn stop(mut self) -> Result<usize> {
        let pid = self
            .child
            .id()
            .and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let pid = pid.context("strace exited early")?;
        kill_process(pid, Signal::INT).context("failed to stop strace")?;
        let text = self.output.await??;
        self.child.wait().await?;
        Ok(count_calls(&text))
    }
}

/// Counts the sync calls in strace's output. The extra "resumed" line of an interrupted call is
/// ignored.
fn count_calls(text: &str) -> usize {
    let names: Vec<&str> = SYNC_CALLS.split(',').collect();
    let is_call = |line: &&str| {
        let call = line.rsplit("] ").next().unwrap_or(line);
        names.iter().any(|name| {
            call.strip_prefix(name)
                .is_some_and(|rest| rest.starts_with('('))
        })
    };
    text.lines().filter(is_call).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_call_once() {
        let text = "strace: Process 7 attached with 3 threads\n\
                    [pid 7] fdatasync(3 <unfinished ...>\n[pid 8] fsync(4) = 0\n\
                    [pid 7] <... fdatasync resumed>) = 0\nfsync(5) = 0\n[pid 9] fsyncing\n";
        assert_eq!(count_calls(text), 3);
    }
}
