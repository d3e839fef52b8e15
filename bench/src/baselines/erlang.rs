//! Erlang nodes. They find each other through a port mapper of their own, so they see no other node of this machine.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use tokio::process::Command;

use super::system::System;

/// The cookie that the nodes of one cluster share. Not a secret: it exists for one run, on the loopback interface.
const COOKIE: &str = "bench";

pub(super) struct Erlang {
    mapper_port: u16,
    home: PathBuf,
}

impl Erlang {
    /// Starts the port mapper, as a process of the system.
    pub(super) fn start(system: &mut System, mapper_port: u16) -> Result<Self> {
        let mut mapper = Command::new("epmd");
        mapper.args(["-port", &mapper_port.to_string(), "-address", "127.0.0.1"]);
        system.spawn("epmd", &mut mapper)?;
        Ok(Self {
            mapper_port,
            home: system.directory.clone(),
        })
    }

    /// A command for a program that becomes a node, or talks to one.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("HOME", &self.home)
            .env("ERL_CRASH_DUMP", self.home.join("crash.dump"))
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", self.mapper_port.to_string());
        command
    }

    /// Flags for every node: no shell, no other port mapper, connections only on loopback, and an interrupt ends the node.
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

    /// Evaluates expressions in a separate node that only queries the others.
    ///
    /// # Errors
    /// When an expression fails, for example because a pattern does not match.
    pub(super) async fn evaluate(&self, expressions: &str) -> Result<()> {
        let output = self
            .command("erl")
            .args(["-sname", "asking@localhost", "-hidden"])
            .args(Self::flags())
            .args(["-eval", &format!("{expressions}, halt(0).")])
            .current_dir(&self.home)
            .kill_on_drop(true)
            .output()
            .await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "Erlang says: {stdout}");
        Ok(())
    }
}

/// The name of the `k`th node.
pub(super) fn node_name(k: u16) -> String {
    format!("node{k}@localhost")
}
