//! A running baseline system: its processes, data and addresses.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::roost::Roost;

/// Interval between connection attempts while a baseline starts.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Processes and data of a baseline. Dropping it kills the processes and removes the data.
pub(super) struct System {
    pub(super) directory: PathBuf,
    /// Server addresses as `host:port`, or URLs for Roost.
    pub(super) servers: Vec<String>,
    children: Vec<Child>,
    /// A Roost cluster, used instead of `children`.
    pub(super) roost: Option<Roost>,
}

impl System {
    /// Creates a system with an empty directory, without starting any process.
    pub(super) fn new(directory: &Path) -> Result<Self> {
        if directory.exists() {
            fs::remove_dir_all(directory)?;
        }
        fs::create_dir_all(directory)?;
        Ok(Self {
            directory: fs::canonicalize(directory)?,
            servers: Vec::new(),
            children: Vec::new(),
            roost: None,
        })
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.roost {
            Some(roost) => roost.target().pids,
            None => self.children.iter().filter_map(Child::id).collect(),
        }
    }

    /// Spawns one of the system's processes, logging its output to `NAME.log`.
    pub(super) fn spawn(&mut self, name: &str, command: &mut Command) -> Result<()> {
        let log = fs::File::create(self.directory.join(name).with_extension("log"))?;
        let child = command
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| {
                format!("failed to start {name}; install it with `cargo xtask bench --baselines`")
            })?;
        self.children.push(child);
        Ok(())
    }

    /// Waits until all servers are listening.
    pub(super) async fn wait_listening(&mut self) -> Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        for server in &self.servers {
            while let Err(error) = TcpStream::connect(server).await {
                for child in &mut self.children {
                    let exit_status = child.try_wait()?;
                    ensure!(
                        exit_status.is_none(),
                        "a process exited during startup: {exit_status:?}"
                    );
                }
                if Instant::now() > deadline {
                    bail!("no process is listening on {server}: {error}");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

impl Drop for System {
    fn drop(&mut self) {
        // Killing a process that has already exited may fail, which is harmless.
        self.children
            .iter_mut()
            .for_each(|child| drop(child.start_kill()));
        let deadline = Instant::now() + EXIT_TIMEOUT;
        let is_running = |child: &mut Child| matches!(child.try_wait(), Ok(None));
        while self.children.iter_mut().any(is_running) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        // Leftover files only waste disk space, and the next run in this directory removes them.
        drop(fs::remove_dir_all(&self.directory));
    }
}
