//! Processes that are killed, paused, or restarted one after the other.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::{Fault, Field, Step};
use crate::history::Event;
use crate::nemesis::EFFECT_LIMIT;
use crate::test_cluster::until;

/// How many leaders are tried until one still leads its shards after they have been looked up.
const ASKED_MAX: usize = 20;
/// Limit for a node to drain and stop after SIGTERM.
const DRAIN_LIMIT: Duration = Duration::from_secs(30);

/// Which nodes a kill strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victims {
    /// Any node.
    One,
    /// A node that leads a shard.
    Leader,
    /// As many nodes as every shard can lose.
    Minority,
    /// Every node.
    All,
}

/// Kills nodes with SIGKILL. The heal starts them again.
#[derive(Debug)]
pub struct Kill {
    victims: Victims,
    dead: Vec<u16>,
    processes: Vec<u32>,
}

impl Kill {
    /// A kill of these nodes.
    #[must_use]
    pub fn of(victims: Victims) -> Self {
        Self {
            victims,
            dead: Vec::new(),
            processes: Vec::new(),
        }
    }
}

impl Fault for Kill {
    fn name(&self) -> String {
        match self.victims {
            Victims::One => "kill -9 of a node",
            Victims::Leader => "kill -9 of a leader",
            Victims::Minority => "kill -9 of a minority",
            Victims::All => "kill -9 of all nodes",
        }
        .to_owned()
    }

    fn keeps_majority(&self) -> bool {
        self.victims != Victims::All
    }

    fn victims(&self) -> Vec<u16> {
        self.dead.clone()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.dead = match self.victims {
                Victims::One => field.any_nodes(1),
                Victims::Leader => {
                    let (leader, shards) = leader_of_some(field).await?;
                    field.cluster.history.record(Event::LeaderDies { shards });
                    vec![leader]
                }
                Victims::Minority => field.any_nodes(field.minority()),
                Victims::All => field.any_nodes(field.nodes()),
            };
            self.processes = self
                .dead
                .iter()
                .filter_map(|k| field.cluster.local.node(*k).pid())
                .collect();
            field
                .cluster
                .fault(format!("kill -9 of nodes {:?}", self.dead));
            if self.victims == Victims::All {
                field.cluster.local.kill_all().await?;
            } else {
                for k in &self.dead {
                    field.cluster.local.node_mut(*k).kill().await?;
                }
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            ensure!(
                self.processes.len() == self.dead.len(),
                "not every killed node had a process"
            );
            for (k, process) in self.dead.iter().zip(&self.processes) {
                ensure!(
                    state(*process)?.is_none(),
                    "process {process} of node {k} still exists"
                );
                let response = field.cluster.local.node(*k).get("/healthz").await;
                ensure!(response.is_err(), "node {k} still answers");
            }
            Ok(format!("processes {:?} are gone", self.processes))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { field.start(&self.dead) })
    }
}

/// Sends SIGSTOP to a node that leads a shard, and SIGCONT after other nodes have taken over its shards. The node then
/// resumes with leaderships that it has lost.
#[derive(Debug, Default)]
pub struct PauseLeader {
    node: Option<u16>,
}

impl Fault for PauseLeader {
    fn name(&self) -> String {
        "pause of a leader for longer than the election time-out".to_owned()
    }

    fn victims(&self) -> Vec<u16> {
        self.node.into_iter().collect()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            let (leader, _) = field.any_leader().await?;
            field.cluster.fault(format!("SIGSTOP to node {leader}"));
            field.cluster.local.node(leader).pause()?;
            self.node = Some(leader);
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let k = self.node.context("no node is paused")?;
            let process = field.cluster.local.node(k).pid().context("no process")?;
            let stopped = until(EFFECT_LIMIT, "the process is stopped", async || {
                Ok((state(process)? == Some('T')).then_some(()))
            });
            stopped.await?;
            let mut seen = Vec::new();
            for user in distinct_shards(field) {
                seen.push(field.wait_other_leader(&user, &[k]).await?);
            }
            Ok(format!(
                "the process of node {k} is stopped (state T); nodes {seen:?} lead the shards"
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            let k = self.node.take().context("no node is paused")?;
            field.cluster.fault(format!("SIGCONT to node {k}"));
            field.cluster.local.node(k).resume()?;
            Ok(())
        })
    }
}

/// A node that leads shards with users, and those shards. Leaderships may move during the look-up.
async fn leader_of_some(field: &mut Field) -> Result<(u16, Vec<u32>)> {
    for _ in 0..ASKED_MAX {
        let (leader, _) = field.any_leader().await?;
        let mut led = Vec::new();
        for user in distinct_shards(field) {
            if field.cluster.leader_of(&user).await? == leader {
                led.push(field.cluster.shard_of(&user));
            }
        }
        if !led.is_empty() {
            return Ok((leader, led));
        }
    }
    bail!("no node kept its leaderships during the look-up")
}

/// One user of each shard that has users.
pub(super) fn distinct_shards(field: &Field) -> Vec<String> {
    let mut shards = std::collections::BTreeMap::new();
    for user in &field.users {
        shards.insert(field.cluster.shard_of(user), user.clone());
    }
    shards.into_values().collect()
}

/// Stops every node in turn with SIGTERM and starts it again, as an upgrade does.
#[derive(Debug, Default)]
pub struct RollingRestart {
    left: Vec<u16>,
    restarted: Vec<String>,
}

impl RollingRestart {
    async fn next(&mut self, field: &mut Field) -> Result<()> {
        let Some(k) = self.left.pop() else {
            return Ok(());
        };
        field.cluster.fault(format!("SIGTERM to node {k}"));
        let node = field.cluster.local.node_mut(k);
        let before = node.pid();
        let status = node.terminate(DRAIN_LIMIT).await?;
        if !status.success() {
            bail!("node {k} ended with an error after SIGTERM: {status}");
        }
        field.cluster.restart(k).await?;
        let after = field.cluster.local.node(k).pid();
        ensure!(before != after, "node {k} was not restarted");
        self.restarted
            .push(format!("node {k} {before:?} -> {after:?}"));
        Ok(())
    }
}

impl Fault for RollingRestart {
    fn name(&self) -> String {
        "rolling restart of all nodes".to_owned()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.left = field.any_nodes(field.nodes());
            self.next(field).await
        })
    }

    fn prove<'a>(&'a mut self, _field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            ensure!(!self.restarted.is_empty(), "no node was restarted");
            Ok(format!(
                "process ids before and after: {}",
                self.restarted.join(", ")
            ))
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            self.next(field).await?;
            Ok(self.left.is_empty())
        })
    }

    fn heal<'a>(&'a mut self, _field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            ensure!(
                self.left.is_empty(),
                "nodes {:?} were not restarted",
                self.left
            );
            Ok(())
        })
    }
}

/// The process state in `/proc`, one letter; `None` when the process is gone.
fn state(process: u32) -> Result<Option<char>> {
    match fs::read_to_string(format!("/proc/{process}/stat")) {
        Ok(stat) => {
            let state = stat
                .rsplit_once(") ")
                .and_then(|(_, rest)| rest.chars().next());
            state
                .map(Some)
                .context("/proc gives no state for the process")
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
