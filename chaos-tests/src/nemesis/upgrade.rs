//! Upgrades the cluster to the next feature level. The nodes are upgraded, downgraded and upgraded
//! again, with kills and partitions in between.
//!
//! `ROOST_NEXT_BIN` is the path of the next version's binary, such as one built from the example in
//! `CONTRIBUTING.md`. If it is not set, the binary under test only pretends to support the next
//! level.

use std::collections::VecDeque;
use std::env;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use roost_dev_cluster::Node;
use tokio::time::sleep;

use super::network::{Partition, PartitionKind};
use super::process::{Kill, KillTarget};
use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{poll_until, with_timeout};

/// Timeout for a node to drain and exit after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Duration of a kill or partition, long enough for elections and for traffic under the new
/// leaders.
const DISRUPTION_DURATION: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Restarts the node with the next version.
    Upgrade(u16),
    /// Restarts the node with the current version.
    Downgrade(u16),
    /// Kills a leader or injects a partition.
    Disrupt,
    /// Checks that the upgrade cannot be finished while this node runs the old version.
    FinishEarly(u16),
    Finish,
    /// Checks that the node can no longer be downgraded.
    DowngradeLate(u16),
}

/// Runs all steps of the upgrade.
#[derive(Debug, Default)]
pub struct MixedVersions {
    remaining_actions: VecDeque<Action>,
    /// The active level before the upgrade.
    initial_level: u32,
}

impl MixedVersions {
    fn plan(ctx: &mut FaultContext) -> VecDeque<Action> {
        let mut actions = Vec::new();
        for action in [Action::Upgrade, Action::Downgrade, Action::Upgrade] {
            let mut steps: Vec<Action> = ctx
                .random_nodes(ctx.nodes())
                .into_iter()
                .map(action)
                .collect();
            if let Some(Action::Upgrade(last)) = steps.last() {
                steps.insert(steps.len() - 1, Action::FinishEarly(*last));
            }
            steps.insert(ctx.rng.random_range(1..steps.len()), Action::Disrupt);
            actions.extend(steps);
        }
        actions.extend([
            Action::Finish,
            Action::Disrupt,
            Action::DowngradeLate(ctx.random_node()),
        ]);
        actions.into()
    }

    async fn run_next_step(&mut self, ctx: &mut FaultContext) -> Result<()> {
        let Some(action) = self.remaining_actions.pop_front() else {
            return Ok(());
        };
        ctx.cluster.record_fault(format!("{action:?}"));
        let roost = Cli::new(&ctx.cluster.local, ctx.cluster.directory())?;
        match action {
            Action::Upgrade(node) => self.switch_version(ctx, node, true).await,
            Action::Downgrade(node) => self.switch_version(ctx, node, false).await,
            Action::Disrupt => disrupt(ctx).await,
            Action::FinishEarly(node) => {
                let name = ctx.cluster.local.node(node).name();
                for (command, code) in
                    [("finish", cli_runner::REJECTED), ("status", cli_runner::OK)]
                {
                    let output = roost.run(&["upgrade", command]).await?.expect(code)?;
                    let text = output.stdout + &output.stderr;
                    ensure!(text.contains(&format!("upgrade {name},")), "{text}");
                }
                Ok(())
            }
            Action::Finish => {
                let status = ctx.cluster.admin()?.status().await?;
                ensure!(
                    status.active_level == self.initial_level,
                    "the active level increased before the upgrade was finished"
                );
                roost
                    .run(&["upgrade", "finish"])
                    .await?
                    .expect(cli_runner::OK)?;
                let active_level = ctx.cluster.admin()?.status().await?.active_level;
                ensure!(
                    active_level == self.initial_level + 1,
                    "unexpected active level after the upgrade: {active_level}"
                );
                Ok(())
            }
            Action::DowngradeLate(node) => {
                restart(ctx, node, false).await?;
                let exit = ctx.cluster.local.node_mut(node).wait();
                with_timeout(
                    EFFECT_TIMEOUT,
                    "the node running the old version to exit",
                    exit,
                )
                .await??;
                let has_logged_reason = ctx.cluster.log(node)?.contains("run the newer version");
                ensure!(
                    has_logged_reason,
                    "node {node} exited for an unexpected reason"
                );
                Version::new(true).select_for(ctx.cluster.local.node_mut(node));
                ctx.cluster.restart(node).await
            }
        }
    }

    /// Restarts a node with the next or the current version, and waits until the cluster registers
    /// the change.
    async fn switch_version(
        &self,
        ctx: &mut FaultContext,
        node_number: u16,
        use_next_version: bool,
    ) -> Result<()> {
        restart(ctx, node_number, use_next_version).await?;
        ctx.cluster.local.node_mut(node_number).wait_ready().await?;
        let name = ctx.cluster.local.node(node_number).name();
        let level = self.initial_level + u32::from(use_next_version);
        poll_until(
            EFFECT_TIMEOUT,
            "the node to announce its version",
            async || {
                let nodes = ctx.cluster.admin()?.status().await?.nodes;
                let is_announced = nodes
                    .iter()
                    .any(|node| node.name == name && node.feature_level_max == level);
                Ok(is_announced.then_some(()))
            },
        )
        .await
    }
}

async fn restart(ctx: &mut FaultContext, node: u16, use_next_version: bool) -> Result<()> {
    let status = ctx
        .cluster
        .local
        .node_mut(node)
        .terminate(DRAIN_TIMEOUT)
        .await?;
    ensure!(
        status.success(),
        "node {node} exited with an error after SIGTERM: {status}"
    );
    Version::new(use_next_version).select_for(ctx.cluster.local.node_mut(node));
    ctx.start(&[node])
}

/// The version that a process runs: either the binary under test or its successor.
pub(super) struct Version {
    /// Binary to run instead of the binary under test.
    binary: Option<PathBuf>,
    /// Value of [`Self::FAILPOINT`].
    failpoint: &'static str,
}

impl Version {
    /// Environment variable that makes the binary under test announce the next feature level.
    const FAILPOINT: &str = "ROOST_FAILPOINT_NEXT_LEVEL";

    fn new(is_next: bool) -> Self {
        let binary = env::var_os("ROOST_NEXT_BIN")
            .filter(|_| is_next)
            .map(PathBuf::from);
        let failpoint = if is_next && binary.is_none() { "1" } else { "" };
        Self { binary, failpoint }
    }

    /// Returns the version that the cluster runs between faults.
    pub(super) fn of_cluster(ctx: &FaultContext) -> Self {
        Self::new(was_upgraded(ctx))
    }

    /// Selects this version for the node's next start.
    pub(super) fn select_for(&self, node: &mut Node) {
        let overrides = node.overrides_mut();
        overrides.binary.clone_from(&self.binary);
        overrides
            .env
            .insert(Self::FAILPOINT.into(), self.failpoint.into());
    }

    /// Returns a copy of `cli` that runs this version.
    pub(super) fn cli(&self, cli: &Cli) -> Cli {
        let cli = cli.env(vec![(Self::FAILPOINT.into(), self.failpoint.into())]);
        match &self.binary {
            Some(binary) => cli.with_binary(binary.clone()),
            None => cli,
        }
    }
}

/// Returns whether an upgrade has run to its last step, the rejected downgrade.
fn was_upgraded(ctx: &FaultContext) -> bool {
    ctx.members.iter().any(|node| {
        ctx.cluster
            .log(*node)
            .is_ok_and(|log| log.contains("run the newer version"))
    })
}

async fn disrupt(ctx: &mut FaultContext) -> Result<()> {
    let mut fault: Box<dyn Fault> = match ctx.rng.random_range(0..4) {
        0 => Box::new(Partition::new(PartitionKind::IsolateLeader)),
        1 => Box::new(Partition::new(PartitionKind::MajorityMinority)),
        _ => Box::new(Kill::new(KillTarget::Leader)),
    };
    fault.inject(ctx).await?;
    fault.verify(ctx).await?;
    sleep(DISRUPTION_DURATION).await;
    fault.heal(ctx).await?;
    ctx.wait_healthy().await
}

impl Fault for MixedVersions {
    fn description(&self) -> String {
        "upgrade to the next feature level: upgrade, downgrade, upgrade, finish".to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ensure!(!was_upgraded(ctx), "a cluster can be upgraded only once");
            self.initial_level = ctx.cluster.admin()?.status().await?.active_level;
            self.remaining_actions = Self::plan(ctx);
            self.run_next_step(ctx).await
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let nodes = ctx.cluster.admin()?.status().await?.nodes;
            let levels: Vec<u32> = nodes.iter().map(|node| node.feature_level_max).collect();
            ensure!(
                levels.iter().min() < levels.iter().max(),
                "all nodes run the same version"
            );
            Ok(format!("the nodes support levels {levels:?}"))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            // Run all steps in one call: each has its own timeout, and together they may exceed a
            // fault's time limit.
            while let Some(action) = self.remaining_actions.front().copied() {
                self.run_next_step(ctx)
                    .await
                    .with_context(|| format!("{action:?}"))?;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async { Ok(()) })
    }
}
