//! Runs Erlang nodes. They discover each other through a private port mapper (`epmd`), which
//! isolates them from other Erlang nodes on this machine.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use tokio::process::Command;

use super::system::System;

/// Cookie shared by the nodes of a cluster. Not a secret: the cluster lives for one run and listens
/// only on loopback.
const COOKIE: &str = "bench";

pub(super) struct Erlang {
    mapper_port: u16,
    home: PathBuf,
}

impl Erlang {
    /// Starts the port mapper as one of the system's processes.
    pub(super) fn start(system: &mut System, mapper_port: u16) -> Result<Self> {
        let mut mapper = Command::new("epmd");
        mapper.args(["-port", &mapper_port.to_string(), "-address", "127.0.0.1"]);
        system.spawn("epmd", &mut mapper)?;
        Ok(Self {
            mapper_port,
            home: system.directory.clone(),
        })
    }

    /// Builds a command for an executable that runs as a node or connects to one.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("HOME", &self.home)
            .env("ERL_CRASH_DUMP", self.home.join("crash.dump"))
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", self.mapper_port.to_string());
        command
    }

    /// Returns the flags for every node: no shell, no additional port mapper, loopback only, and
    /// exit on interrupt.
    pub(super) fn flags() -> [&'static str; 9] {
        [
            "-noinput",
            "-setcookie",
            COOKIE,
            "-start_epmd",
            "false",
            "+Bd",
            "-kernel",
            "inet_dist_use_interface",
            "{127,0,0,1}",
        ]
    }

    /// Evaluates expressions on a separate Erlang node that exists only to query the cluster's
    /// nodes.
    ///
    /// # Errors
    /// Fails if an expression fails, for example on a pattern mismatch.
    pub(super) async fn evaluate(&self, expressions: &str) -> Result<()> {
        let output = self
            .command("erl")
            .args(["-sname", "query@localhost", "-hidden"])
            .args(Self::flags())
            .args(["-eval", &format!("{expressions}, halt(0).")])
            .current_dir(&self.home)
            .kill_on_drop(true)
            .output()
            .await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(
            output.status.success(),
            "Erlang evaluation failed: {stdout}"
        );
        Ok(())
    }
}

/// Returns the Erlang node name for a node number.
pub(super) fn node_name(node_number: u16) -> String {
    format!("node{node_number}@localhost")
}
