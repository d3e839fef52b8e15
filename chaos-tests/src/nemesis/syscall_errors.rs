//! Makes a node's system calls fail, using `strace` error injection.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::process::{Child, Command};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::{list_files, with_timeout};

/// The system calls to fail, and the error that they return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syscalls {
    /// Every sync, with `EIO`.
    Syncs,
    /// Every write to a file that exists when the fault starts, with `EIO`.
    Writes,
}

/// Makes a node's system calls fail. The node must exit with an error instead of continuing.
#[derive(Debug)]
pub struct SyscallErrors {
    syscalls: Syscalls,
    node: u16,
    strace: Option<Child>,
}

impl SyscallErrors {
    /// Creates a fault that makes `syscalls` fail.
    #[must_use]
    pub fn new(syscalls: Syscalls) -> Self {
        Self {
            syscalls,
            node: 0,
            strace: None,
        }
    }

    fn trace_path(&self, ctx: &FaultContext) -> PathBuf {
        ctx.cluster
            .directory()
            .join(format!("failing-calls-{}", self.node))
    }

    fn strace(&self, ctx: &FaultContext, pid: u32) -> Result<Command> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-p", &pid.to_string()]);
        match self.syscalls {
            Syscalls::Syncs => {
                let syncs = "fsync,fdatasync";
                strace.args(["-e", &format!("trace={syncs}")]);
                strace.args(["-e", &format!("inject={syncs}:error=EIO")]);
            }
            Syscalls::Writes => {
                let writes = "write,writev,pwrite64,pwritev,pwritev2";
                strace.args(["-e", &format!("trace={writes}")]);
                strace.args(["-e", &format!("inject={writes}:error=EIO")]);
                // Restrict this to files, because sockets and pipes use the same system calls.
                for file in list_files(&ctx.cluster.local.node(self.node).data_dir())? {
                    strace.arg("-P").arg(file);
                }
            }
        }
        strace.arg("-o").arg(self.trace_path(ctx));
        Ok(strace)
    }
}

impl Fault for SyscallErrors {
    fn description(&self) -> String {
        match self.syscalls {
            Syscalls::Syncs => "failing syncs",
            Syscalls::Writes => "failing writes",
        }
        .to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let pid = ctx.cluster.local.node(self.node).pid();
            let pid = pid.context("the node is not running")?;
            ctx.cluster.record_fault(format!(
                "injecting errors into {:?} on node {}",
                self.syscalls, self.node
            ));
            let strace = self
                .strace(ctx, pid)?
                .stdin(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn();
            self.strace = Some(strace.context("failed to start strace")?);
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let trace = self.trace_path(ctx);
            let node = ctx.cluster.local.node_mut(self.node);
            let exit = with_timeout(
                EFFECT_TIMEOUT,
                "the node to exit after its system calls failed",
                node.wait(),
            );
            let status = exit.await??;
            let failed_calls = count_injected(&trace)?;
            ensure!(failed_calls > 0, "no system call failed");
            ensure!(
                !status.success(),
                "node {} exited with code 0 even though its system calls failed",
                self.node
            );
            Ok(format!(
                "{failed_calls} system calls failed on node {}, and the node exited: {status}",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            if let Some(mut strace) = self.strace.take() {
                // `strace` exits together with the traced process.
                with_timeout(EFFECT_TIMEOUT, "strace to exit", strace.wait()).await??;
            }
            fs::remove_file(self.trace_path(ctx))?;
            ctx.start(&[self.node])
        })
    }
}

/// Counts the calls that `strace` marked as injected.
fn count_injected(trace: &Path) -> Result<usize> {
    let calls = fs::read_to_string(trace)?;
    let mut lines = calls.lines();
    Ok(lines
        .by_ref()
        .filter(|call| call.contains("INJECTED"))
        .count())
}
