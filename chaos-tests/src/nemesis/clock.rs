//! Wall clocks that jump or run too fast on one node.
//!
//! A node built with the feature `failpoints` reads the error of its clock from a file whenever it reads the time
//! (`roost_base::failpoints::wall_clock_ms`). The monotonic clock (time-outs, heartbeats) is not affected, as with a real wrong
//! wall clock.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::history::Event;
use crate::test_cluster::{TestCluster, until};

/// Clock offset beyond which a node gives up its leaderships.
const OFFSET_MAX_MS: u64 = 30_000;
/// Metric of the node: the offset of its clock from that of a majority.
const OFFSET: &str = "roost_node_clock_offset_seconds";

/// The error of a wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wrong {
    /// Offset in seconds; negative when the clock is behind.
    pub ahead: i64,
    /// Milliseconds that the clock gains each second.
    pub gains_ms: i64,
}

impl Wrong {
    /// Sets the error of the clock of node `k`, which must be [prepared](prepare).
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn tell(self, cluster: &TestCluster, k: u16) -> Result<()> {
        let (file, text) = (
            file(cluster, k),
            format!("{}000 {}", self.ahead, self.gains_ms),
        );
        // Replace the file atomically, because the node may be reading it.
        let draft = file.with_extension("draft");
        fs::write(&draft, text)?;
        Ok(fs::rename(draft, file)?)
    }
}

/// Lets a node read the error of its clock from a file, before the node starts. The clock begins right.
///
/// # Errors
/// When the file cannot be written.
pub fn prepare(cluster: &mut TestCluster, k: u16) -> Result<()> {
    Wrong::default().tell(cluster, k)?;
    let file = file(cluster, k);
    let env = &mut cluster.local.node_mut(k).overrides_mut().env;
    env.insert("ROOST_FAILPOINT_CLOCK".into(), file.into());
    Ok(())
}

fn file(cluster: &TestCluster, k: u16) -> PathBuf {
    cluster.directory().join(format!("clock-{k}"))
}

/// A clock that jumps by some seconds, first in one direction, then in the other.
#[derive(Debug)]
pub struct Jump {
    seconds: i64,
    node: u16,
    now: i64,
    /// Whether the second jump is done. The direction of the first one is random.
    turned: bool,
}

impl Jump {
    /// A jump by this many seconds.
    #[must_use]
    pub fn by(seconds: i64) -> Self {
        Self {
            seconds,
            node: 0,
            now: 0,
            turned: false,
        }
    }

    fn jump(&mut self, field: &Field, by: i64) -> Result<()> {
        self.now = by;
        let what = format!("clock of node {} {by:+} s", self.node);
        field.cluster.fault(what);
        let wrong = Wrong {
            ahead: by,
            gains_ms: 0,
        };
        wrong.tell(&field.cluster, self.node)
    }

    /// Waits for the expected offset in the node's own metric.
    async fn read(&self, field: &Field) -> Result<f64> {
        let near = |offset: f64| (offset - self.now as f64).abs() < 10.0;
        wait_offset(field, self.node, near).await
    }
}

impl Fault for Jump {
    fn name(&self) -> String {
        format!("clock wrong by {} s, ahead and behind", self.seconds)
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            let first = if field.chance.random() {
                self.seconds
            } else {
                -self.seconds
            };
            self.jump(field, first)
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let read = self.read(field).await?;
            Ok(format!(
                "node {} measures that its clock is wrong by {read:+.0} s",
                self.node
            ))
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            if !self.turned {
                self.jump(field, -self.now)?;
                self.read(field).await?;
                self.turned = true;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { heal(field, self.node).await })
    }
}

/// A clock that runs 10% too fast.
#[derive(Debug, Default)]
pub struct Drift {
    node: u16,
}

impl Fault for Drift {
    fn name(&self) -> String {
        "clock that runs 10% too fast".to_owned()
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            field
                .cluster
                .fault(format!("clock of node {} too fast", self.node));
            // The node treats its clock as right until its offset reaches this limit.
            field.cluster.history.record(Event::ClocksApart {
                up_to_ms: OFFSET_MAX_MS,
            });
            let wrong = Wrong {
                ahead: 0,
                gains_ms: 100,
            };
            wrong.tell(&field.cluster, self.node)
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let first = wait_offset(field, self.node, |offset| offset > 0.3).await?;
            let then = wait_offset(field, self.node, |offset| offset > first + 0.2).await?;
            Ok(format!(
                "node {} measures that its clock is wrong by {first:.1} s, then by {then:.1} s",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { heal(field, self.node).await })
    }
}

async fn heal(field: &mut Field, k: u16) -> Result<()> {
    field.cluster.fault(format!("clock of node {k} right"));
    Wrong::default().tell(&field.cluster, k)?;
    let read = wait_offset(field, k, |offset| offset.abs() < 1.0).await?;
    ensure!(
        read.abs() < 1.0,
        "the clock of node {k} is still wrong by {read} s"
    );
    Ok(())
}

/// Waits for an offset in the node's own metric that is as `wanted`.
async fn wait_offset(field: &Field, k: u16, wanted: impl Fn(f64) -> bool) -> Result<f64> {
    let what = format!("node {k} measures the expected offset of its clock");
    until(EFFECT_LIMIT, &what, async || {
        let offset = field.cluster.metric(k, OFFSET).await?;
        Ok(offset.filter(|offset| wanted(*offset)))
    })
    .await
    .context("its metric does not show it; is the node built with the feature `failpoints`?")
}
