//! Process faults: kills, pauses and rolling restarts.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::{Fault, FaultContext, FaultFuture};
use crate::nemesis::EFFECT_TIMEOUT;
use roost_checker::history::Event;
use roost_test_harness::test_cluster::poll_until;

/// Maximum number of attempts to find a node that does not lose leadership while its shards are
/// being looked up.
const LEADER_ATTEMPTS_MAX: usize = 20;
/// Timeout for a node to drain and exit after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillTarget {
    /// A random node.
    One,
    /// A node that leads a shard.
    Leader,
    /// As many nodes as every shard can tolerate losing.
    Minority,
    /// Enough nodes that every shard loses its majority.
    Majority,
    /// Every node.
    All,
}

/// Kills nodes with SIGKILL. Healing restarts them.
#[derive(Debug)]
pub struct Kill {
    target: KillTarget,
    killed_nodes: Vec<u16>,
    pids: Vec<u32>,
}

impl Kill {
    /// Creates a fault that kills the given target.
    #[must_use]
    pub fn new(target: KillTarget) -> Self {
        Self {
            target,
            killed_nodes: Vec::new(),
            pids: Vec::new(),
        }
    }
}

impl Fault for Kill {
    fn description(&self) -> String {
        match self.target {
            KillTarget::One => "a node is killed with SIGKILL",
            KillTarget::Leader => "a leader is killed with SIGKILL",
            KillTarget::Minority => "a minority of the nodes is killed with SIGKILL",
            KillTarget::Majority => "a majority of the nodes is killed with SIGKILL",
            KillTarget::All => "all nodes are killed with SIGKILL",
        }
        .to_owned()
    }

    fn keeps_majority(&self) -> bool {
        !matches!(self.target, KillTarget::Majority | KillTarget::All)
    }

    fn targets(&self) -> Vec<u16> {
        self.killed_nodes.clone()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.killed_nodes = match self.target {
                KillTarget::One => ctx.random_nodes(1),
                KillTarget::Leader => {
                    let (leader, shards) = find_leader_with_shards(ctx).await?;
                    ctx.cluster.history.record(Event::LeaderKilled { shards });
                    vec![leader]
                }
                KillTarget::Minority => ctx.random_nodes(ctx.minority_size()),
                KillTarget::Majority => ctx.random_nodes(ctx.nodes() - ctx.minority_size()),
                KillTarget::All => ctx.random_nodes(ctx.nodes()),
            };
            self.pids = self
                .killed_nodes
                .iter()
                .filter_map(|node| ctx.cluster.local.node(*node).pid())
                .collect();
            ctx.cluster
                .record_fault(format!("sending SIGKILL to nodes {:?}", self.killed_nodes));
            if self.target == KillTarget::All {
                ctx.cluster.local.kill_all().await?;
            } else {
                for node in &self.killed_nodes {
                    ctx.cluster.local.node_mut(*node).kill().await?;
                }
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            ensure!(
                self.pids.len() == self.killed_nodes.len(),
                "some of the killed nodes were not running"
            );
            for (node, pid) in self.killed_nodes.iter().zip(&self.pids) {
                ensure!(
                    process_state(*pid)?.is_none(),
                    "process {pid} of node {node} still exists"
                );
                let response = ctx.cluster.local.node(*node).get("/healthz").await;
                ensure!(response.is_err(), "node {node} is still responding");
            }
            Ok(format!("processes {:?} no longer exist", self.pids))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { ctx.start(&self.killed_nodes) })
    }
}

/// Sends SIGSTOP to a shard leader, then SIGCONT once other nodes have taken over its shards. The
/// node resumes as a stale leader.
#[derive(Debug, Default)]
pub struct PauseLeader {
    node: Option<u16>,
}

impl Fault for PauseLeader {
    fn description(&self) -> String {
        "leader paused for longer than the election timeout".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        self.node.into_iter().collect()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let (leader, _) = ctx.random_leader().await?;
            ctx.cluster
                .record_fault(format!("sending SIGSTOP to node {leader}"));
            ctx.cluster.local.node(leader).pause()?;
            self.node = Some(leader);
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let node = self.node.context("no node is paused")?;
            let pid = ctx
                .cluster
                .local
                .node(node)
                .pid()
                .context("the node is not running")?;
            let stopped = poll_until(
                EFFECT_TIMEOUT,
                "the process to be stopped by SIGSTOP",
                async || Ok((process_state(pid)? == Some('T')).then_some(())),
            );
            stopped.await?;
            let mut leaders = Vec::new();
            for user in one_user_per_shard(ctx) {
                leaders.push(ctx.wait_for_other_leader(&user, &[node]).await?);
            }
            Ok(format!(
                "the process of node {node} is stopped (state T); nodes {leaders:?} lead the shards"
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let node = self.node.take().context("no node is paused")?;
            ctx.cluster
                .record_fault(format!("sending SIGCONT to node {node}"));
            ctx.cluster.local.node(node).resume()?;
            Ok(())
        })
    }
}

/// Finds a node that leads at least one shard with workload users, and returns it along with those
/// shards. Retries because leadership may move during the lookup.
async fn find_leader_with_shards(ctx: &mut FaultContext) -> Result<(u16, Vec<u32>)> {
    for _ in 0..LEADER_ATTEMPTS_MAX {
        let (leader, _) = ctx.random_leader().await?;
        let mut led_shards = Vec::new();
        for user in one_user_per_shard(ctx) {
            if ctx.cluster.leader_of(&user).await? == leader {
                led_shards.push(ctx.cluster.shard_of(&user));
            }
        }
        if !led_shards.is_empty() {
            return Ok((leader, led_shards));
        }
    }
    bail!("leadership kept moving during the lookup")
}

/// Returns one user for each shard that has users.
pub(super) fn one_user_per_shard(ctx: &FaultContext) -> Vec<String> {
    let mut shards = std::collections::BTreeMap::new();
    for user in &ctx.users {
        shards.insert(ctx.cluster.shard_of(user), user.clone());
    }
    shards.into_values().collect()
}

/// Stops each node in turn with SIGTERM and restarts it, as an upgrade does.
#[derive(Debug, Default)]
pub struct RollingRestart {
    remaining_nodes: Vec<u16>,
    evidence: Vec<String>,
}

impl RollingRestart {
    async fn restart_next(&mut self, ctx: &mut FaultContext) -> Result<()> {
        let Some(node_number) = self.remaining_nodes.pop() else {
            return Ok(());
        };
        ctx.cluster
            .record_fault(format!("sending SIGTERM to node {node_number}"));
        let node = ctx.cluster.local.node_mut(node_number);
        let old_pid = node.pid();
        let status = node.terminate(DRAIN_TIMEOUT).await?;
        if !status.success() {
            bail!("node {node_number} exited with an error after SIGTERM: {status}");
        }
        ctx.cluster.restart(node_number).await?;
        let new_pid = ctx.cluster.local.node(node_number).pid();
        ensure!(old_pid != new_pid, "node {node_number} was not restarted");
        self.evidence
            .push(format!("node {node_number} {old_pid:?} -> {new_pid:?}"));
        Ok(())
    }
}

impl Fault for RollingRestart {
    fn description(&self) -> String {
        "rolling restart of all nodes".to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.remaining_nodes = ctx.random_nodes(ctx.nodes());
            self.restart_next(ctx).await
        })
    }

    fn verify<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            ensure!(!self.evidence.is_empty(), "no node was restarted");
            Ok(format!(
                "process ids before and after: {}",
                self.evidence.join(", ")
            ))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            self.restart_next(ctx).await?;
            Ok(self.remaining_nodes.is_empty())
        })
    }

    fn heal<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ensure!(
                self.remaining_nodes.is_empty(),
                "nodes {:?} were not restarted",
                self.remaining_nodes
            );
            Ok(())
        })
    }
}

/// Returns the one-letter process state from `/proc`, or `None` if the process no longer exists.
fn process_state(pid: u32) -> Result<Option<char>> {
    match fs::read_to_string(format!("/proc/{pid}/stat")) {
        Ok(stat) => {
            let state = stat
                .rsplit_once(") ")
                .and_then(|(_, rest)| rest.chars().next());
            state
                .map(Some)
                .context("failed to parse the process state from /proc")
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
