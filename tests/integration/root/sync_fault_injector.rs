//! Injects failing or hanging syncs into a real node. strace attaches to the sync thread and either
//! returns an error in place of the system call or delays it. Detaching immediately restores normal
//! syncs.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::test_cluster::poll_until;

/// The delay outlasts any test, so the fault persists until it is healed.
const HANG: &str = "delay_enter=600s";
const FAIL: &str = "error=EIO";
/// Name of the node's sync thread, the only thread that performs syncs.
const SYNC_THREAD: &str = "syncer";
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// An active fault, healed on drop.
#[derive(Debug)]
pub(crate) struct SyncFault {
    tracer: Child,
    trace: PathBuf,
}

impl SyncFault {
    /// Makes all of the node's syncs fail. Writes the trace to `directory`.
    pub(crate) async fn fail(pid: u32, directory: &Path) -> Result<Self> {
        Self::inject(pid, FAIL, directory).await
    }

    /// Makes all of the node's syncs hang.
    pub(crate) async fn hang(pid: u32, directory: &Path) -> Result<Self> {
        Self::inject(pid, HANG, directory).await
    }

    async fn inject(pid: u32, injection: &str, directory: &Path) -> Result<Self> {
        let trace = directory.join(format!("syncs-of-{pid}.strace"));
        let thread = find_sync_thread(pid)?;
        let tracer = Command::new("strace")
            .args(["-p", &thread.to_string(), "-e", "trace=fdatasync", "-e"])
            .arg(format!("inject=fdatasync:{injection}"))
            .arg("-o")
            .arg(&trace)
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("failed to start strace: apt-get install strace")?;
        let fault = Self { tracer, trace };
        poll_until(
            ATTACH_TIMEOUT,
            "strace to attach to the sync thread",
            async || {
                let tracer = tracer_pid(pid, thread);
                // A background sync may already have failed and stopped the node.
                let is_attached = fault.verify_injected().is_ok() || tracer? == fault.tracer.id();
                Ok(is_attached.then_some(()))
            },
        )
        .await?;
        Ok(fault)
    }

    /// Verifies from the trace that an error was injected into a sync.
    pub(crate) fn verify_injected(&self) -> Result<()> {
        let trace = fs::read_to_string(&self.trace)?;
        let has_failed = trace.contains("EIO") && trace.contains("(INJECTED)");
        ensure!(has_failed, "no sync failure was injected: {trace}");
        Ok(())
    }

    /// Restores normal syncs.
    pub(crate) fn heal(self) {
        drop(self);
    }
}

impl Drop for SyncFault {
    fn drop(&mut self) {
        // The kernel releases the thread when its tracer dies.
        let _ = self.tracer.kill();
        let _ = self.tracer.wait();
    }
}

/// Returns a command prefix that makes every sync fail from node startup. Writes the trace to
/// `trace`.
pub(crate) fn failing_sync_wrapper(trace: &Path) -> Vec<OsString> {
    let args = [
        "strace",
        "-f",
        "--seccomp-bpf",
        "-e",
        "trace=fsync,fdatasync",
        "-e",
        "inject=fsync,fdatasync:error=EIO",
        "-e",
        "signal=none",
        "-o",
    ];
    args.into_iter()
        .map(OsString::from)
        .chain([trace.into()])
        .collect()
}

fn find_sync_thread(pid: u32) -> Result<u32> {
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?;
        if fs::read_to_string(task.path().join("comm"))?.trim() == SYNC_THREAD {
            return Ok(task.file_name().to_string_lossy().parse()?);
        }
    }
    anyhow::bail!("process {pid} has no thread named {SYNC_THREAD}")
}

fn tracer_pid(pid: u32, thread: u32) -> Result<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/task/{thread}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("TracerPid:"));
    Ok(line
        .context("TracerPid is missing from the thread's status")?
        .trim()
        .parse()?)
}
