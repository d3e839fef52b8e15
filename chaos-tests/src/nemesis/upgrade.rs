//! An upgrade to the next feature level: up, down and up again, with kills and partitions.
//!
//! The next program is the one that `ROOST_NEXT_BIN` names, such as the example in `CONTRIBUTING.md`. Without it, the binary under test
//! only pretends to know the next level.

use std::collections::VecDeque;
use std::env;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;
use tokio::time::sleep;

use super::network::{Partition, Shape};
use super::process::{Kill, Victims};
use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::cli::{self, Cli};
use crate::test_cluster::{until, within};

/// Limit for a node to drain and stop after SIGTERM.
const DRAIN_LIMIT: Duration = Duration::from_secs(30);
/// How long a kill or a partition lasts: enough for elections, and for messages under the new leaders.
const DISTURBED_FOR: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Action {
    /// The node starts again with the next program.
    Up(u16),
    /// The node starts again with this one.
    Down(u16),
    /// A leader is killed or cut off.
    Disturb,
    /// The upgrade cannot be finished, because this node is behind.
    FinishEarly(u16),
    Finish,
    /// The node cannot go back any more.
    DownLate(u16),
}

/// All steps of the upgrade.
#[derive(Debug, Default)]
pub struct MixedVersions {
    left: VecDeque<Action>,
    /// The active level before the upgrade.
    level: u32,
}

impl MixedVersions {
    fn plan(field: &mut Field) -> VecDeque<Action> {
        let mut all = Vec::new();
        for action in [Action::Up, Action::Down, Action::Up] {
            let mut steps: Vec<Action> = field
                .any_nodes(field.nodes())
                .into_iter()
                .map(action)
                .collect();
            if let Some(Action::Up(last)) = steps.last() {
                steps.insert(steps.len() - 1, Action::FinishEarly(*last));
            }
            steps.insert(field.chance.random_range(1..steps.len()), Action::Disturb);
            all.extend(steps);
        }
        all.extend([
            Action::Finish,
            Action::Disturb,
            Action::DownLate(field.any_node()),
        ]);
        all.into()
    }

    async fn next(&mut self, field: &mut Field) -> Result<()> {
        let Some(action) = self.left.pop_front() else {
            return Ok(());
        };
        field.cluster.fault(format!("{action:?}"));
        let roost = Cli::new(&field.cluster.local, field.cluster.directory())?;
        match action {
            Action::Up(k) => self.change(field, k, true).await,
            Action::Down(k) => self.change(field, k, false).await,
            Action::Disturb => disturb(field).await,
            Action::FinishEarly(k) => {
                let name = field.cluster.local.node(k).name();
                for (command, code) in [("finish", cli::REJECTED), ("status", cli::OK)] {
                    let output = roost.run(&["upgrade", command]).await?.expect(code)?;
                    let text = output.stdout + &output.stderr;
                    ensure!(text.contains(&format!("upgrade {name},")), "{text}");
                }
                Ok(())
            }
            Action::Finish => {
                let status = field.cluster.admin()?.status().await?;
                ensure!(
                    status.active_level == self.level,
                    "the level has risen by itself"
                );
                roost.run(&["upgrade", "finish"]).await?.expect(cli::OK)?;
                let active = field.cluster.admin()?.status().await?.active_level;
                ensure!(active == self.level + 1, "the active level is {active}");
                Ok(())
            }
            Action::DownLate(k) => {
                restart(field, k, false).await?;
                let ended = field.cluster.local.node_mut(k).wait();
                within(EFFECT_LIMIT, "the old program ends", ended).await??;
                let says_why = field.cluster.log(k)?.contains("run the newer program");
                ensure!(says_why, "node {k} has ended for another reason");
                choose(field, k, true);
                field.cluster.restart(k).await
            }
        }
    }

    /// Starts a node again with the next program or with this one, and waits until the cluster knows.
    async fn change(&self, field: &mut Field, k: u16, is_next: bool) -> Result<()> {
        restart(field, k, is_next).await?;
        field.cluster.local.node_mut(k).wait_ready().await?;
        let (name, level) = (
            field.cluster.local.node(k).name(),
            self.level + u32::from(is_next),
        );
        until(EFFECT_LIMIT, "a node announces its program", async || {
            let nodes = field.cluster.admin()?.status().await?.nodes;
            let is_known = nodes
                .iter()
                .any(|node| node.name == name && node.feature_level == level);
            Ok(is_known.then_some(()))
        })
        .await
    }
}

async fn restart(field: &mut Field, k: u16, is_next: bool) -> Result<()> {
    let status = field
        .cluster
        .local
        .node_mut(k)
        .terminate(DRAIN_LIMIT)
        .await?;
    ensure!(
        status.success(),
        "node {k} ended with an error after SIGTERM: {status}"
    );
    choose(field, k, is_next);
    field.start(&[k])
}

/// Sets the program for the next start of a node.
fn choose(field: &mut Field, k: u16, is_next: bool) {
    let overrides = field.cluster.local.node_mut(k).overrides_mut();
    overrides.binary = env::var_os("ROOST_NEXT_BIN")
        .filter(|_| is_next)
        .map(Into::into);
    let pretends = if is_next && overrides.binary.is_none() {
        "1"
    } else {
        ""
    };
    overrides
        .env
        .insert("ROOST_FAILPOINT_NEXT_LEVEL".into(), pretends.into());
}

async fn disturb(field: &mut Field) -> Result<()> {
    let mut fault: Box<dyn Fault> = match field.chance.random_range(0..4) {
        0 => Box::new(Partition::new(Shape::IsolateLeader)),
        1 => Box::new(Partition::new(Shape::Halves)),
        _ => Box::new(Kill::of(Victims::Leader)),
    };
    fault.inject(field).await?;
    fault.prove(field).await?;
    sleep(DISTURBED_FOR).await;
    fault.heal(field).await?;
    field.wait_whole().await
}

impl Fault for MixedVersions {
    fn name(&self) -> String {
        "an upgrade to the next feature level: up, down, up, and finished".to_owned()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            let is_first = |k: &u16| {
                !field
                    .cluster
                    .log(*k)
                    .is_ok_and(|log| log.contains("run the newer program"))
            };
            ensure!(
                field.members.iter().all(is_first),
                "a cluster can be upgraded only once"
            );
            self.level = field.cluster.admin()?.status().await?.active_level;
            self.left = Self::plan(field);
            self.next(field).await
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let nodes = field.cluster.admin()?.status().await?.nodes;
            let levels: Vec<u32> = nodes.iter().map(|node| node.feature_level).collect();
            ensure!(
                levels.iter().min() < levels.iter().max(),
                "all nodes run the same program"
            );
            Ok(format!("the nodes understand the levels {levels:?}"))
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            // All in one call: the steps have their own limits, and together may take longer than a fault.
            while let Some(action) = self.left.front().copied() {
                self.next(field)
                    .await
                    .with_context(|| format!("{action:?}"))?;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, _field: &'a mut Field) -> Step<'a> {
        Box::pin(async { Ok(()) })
    }
}
