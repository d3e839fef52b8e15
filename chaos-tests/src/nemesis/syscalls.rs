//! System calls of a node that fail: `strace` injects the errors.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::process::{Child, Command};

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::{files, within};

/// Which system calls fail, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Calls {
    /// Every sync, with `EIO`.
    Syncs,
    /// Every write to a file that the node has when the fault begins, with `EIO`.
    Writes,
}

/// A node whose system calls fail. It must end with an error instead of continuing.
#[derive(Debug)]
pub struct Failing {
    calls: Calls,
    node: u16,
    strace: Option<Child>,
}

impl Failing {
    /// A fault in which `calls` fail.
    #[must_use]
    pub fn new(calls: Calls) -> Self {
        Self {
            calls,
            node: 0,
            strace: None,
        }
    }

    fn trace(&self, field: &Field) -> PathBuf {
        field
            .cluster
            .directory()
            .join(format!("failing-calls-{}", self.node))
    }

    fn strace(&self, field: &Field, process: u32) -> Result<Command> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-p", &process.to_string()]);
        match self.calls {
            Calls::Syncs => {
                let syncs = "fsync,fdatasync";
                strace.args(["-e", &format!("trace={syncs}")]);
                strace.args(["-e", &format!("inject={syncs}:error=EIO")]);
            }
            Calls::Writes => {
                let writes = "write,writev,pwrite64,pwritev,pwritev2";
                strace.args(["-e", &format!("trace={writes}")]);
                strace.args(["-e", &format!("inject={writes}:error=EIO")]);
                // Only files: sockets and pipes use the same system calls.
                for file in files(&field.cluster.local.node(self.node).data_dir())? {
                    strace.arg("-P").arg(file);
                }
            }
        }
        strace.arg("-o").arg(self.trace(field));
        Ok(strace)
    }
}

impl Fault for Failing {
    fn name(&self) -> String {
        match self.calls {
            Calls::Syncs => "syncs that fail",
            Calls::Writes => "writes that fail",
        }
        .to_owned()
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            let process = field.cluster.local.node(self.node).pid();
            let process = process.context("no process")?;
            field
                .cluster
                .fault(format!("{:?} of node {} fail", self.calls, self.node));
            let strace = self
                .strace(field, process)?
                .stdin(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn();
            self.strace = Some(strace.context("starting strace")?);
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let trace = self.trace(field);
            let node = field.cluster.local.node_mut(self.node);
            let ended = within(
                EFFECT_LIMIT,
                "the exit of a node whose system calls fail",
                node.wait(),
            );
            let status = ended.await??;
            let failed = injected(&trace)?;
            ensure!(failed > 0, "no system call failed");
            ensure!(
                !status.success(),
                "node {} ended with exit code 0 although its system calls failed",
                self.node
            );
            Ok(format!(
                "{failed} system calls of node {} failed, and the node ended: {status}",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            if let Some(mut strace) = self.strace.take() {
                // `strace` ends with the traced process.
                within(EFFECT_LIMIT, "the exit of strace", strace.wait()).await??;
            }
            fs::remove_file(self.trace(field))?;
            field.start(&[self.node])
        })
    }
}

/// Counts the calls that `strace` marked as injected.
fn injected(trace: &Path) -> Result<usize> {
    let calls = fs::read_to_string(trace)?;
    let mut lines = calls.lines();
    Ok(lines
        .by_ref()
        .filter(|call| call.contains("INJECTED"))
        .count())
}
