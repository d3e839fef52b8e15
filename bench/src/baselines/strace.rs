//! Counts how often processes ask the kernel to make data durable.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;

/// The system calls that make data durable.
const SYNC_CALLS: &str = "fsync,fdatasync,sync_file_range,msync,sync,syncfs";
/// Time-out until strace is attached.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// A running strace that counts.
pub(super) struct Trace {
    child: Child,
    /// Read continuously: a full pipe would block strace, and with it the traced processes.
    lines: JoinHandle<std::io::Result<String>>,
}

impl Trace {
    /// Traces all threads of these processes.
    ///
    /// # Errors
    /// When strace is not installed or not permitted.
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
            .context("cannot start strace")?;
        let mut stderr = BufReader::new(child.stderr.take().context("its errors are piped")?);
        let mut line = String::new();
        let attached = stderr.read_line(&mut line);
        let bytes = tokio::time::timeout(ATTACH_TIMEOUT, attached)
            .await
            .context("strace does not attach")??;
        anyhow::ensure!(bytes > 0 && line.contains("attached"), "strace: {line}");
        let lines = tokio::spawn(async move {
            let mut text = String::new();
            stderr.read_to_string(&mut text).await.map(|_| text)
        });
        Ok(Self { child, lines })
    }

    /// Ends the trace, and returns the number of calls.
    ///
    /// # Errors
    /// When strace has failed before.
    pub(super) async fn stop(mut self) -> Result<usize> {
        let pid = self.child.id().context("strace ended early")?;
        Command::new("kill")
            .args(["-INT", &pid.to_string()])
            .status()
            .await?;
        let text = self.lines.await??;
        self.child.wait().await?;
        Ok(count_calls(&text))
    }
}

/// One line per call. An interrupted call has a second line with "resumed", which does not count.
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
