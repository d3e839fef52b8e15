//! Wall clocks that jump or run too fast on one node.
//!
//! A node built with the feature `failpoints` reads the error of its clock from a file whenever it reads the time
//! (`roost_base::failpoints::wall_clock_ms`). The monotonic clock (time-outs, heartbeats) is not affected, as with a real wrong
//! wall clock.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use crate::history::Event;
use crate::test_cluster::{TestCluster, poll_until};

/// Clock offset beyond which a node gives up its leaderships.
const OFFSET_MAX_MS: u64 = 30_000;
/// Metric of the node: the offset of its clock from that of a majority.
const OFFSET_METRIC: &str = "roost_node_clock_offset_seconds";

/// The error of a wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockSkew {
    /// Offset in seconds; negative when the clock is behind.
    pub offset_seconds: i64,
    /// Milliseconds that the clock gains each second.
    pub drift_ms_per_second: i64,
}

impl ClockSkew {
    /// Sets the error of the clock of node `k`, which must be [prepared](prepare).
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn apply(self, cluster: &TestCluster, k: u16) -> Result<()> {
        let (file, text) = (
            skew_file(cluster, k),
            format!("{}000 {}", self.offset_seconds, self.drift_ms_per_second),
        );
        // Replace the file atomically, because the node may be reading it.
        let temp_file = file.with_extension("draft");
        fs::write(&temp_file, text)?;
        Ok(fs::rename(temp_file, file)?)
    }
}

/// Lets a node read the error of its clock from a file, before the node starts. The clock begins right.
///
/// # Errors
/// When the file cannot be written.
pub fn prepare(cluster: &mut TestCluster, k: u16) -> Result<()> {
    ClockSkew::default().apply(cluster, k)?;
    let file = skew_file(cluster, k);
    let env = &mut cluster.local.node_mut(k).overrides_mut().env;
    env.insert("ROOST_FAILPOINT_CLOCK".into(), file.into());
    Ok(())
}

fn skew_file(cluster: &TestCluster, k: u16) -> PathBuf {
    cluster.directory().join(format!("clock-{k}"))
}

/// A clock that jumps by some seconds, first in one direction, then in the other.
#[derive(Debug)]
pub struct ClockJump {
    seconds: i64,
    node: u16,
    offset_seconds: i64,
    /// Whether the second jump is done. The direction of the first one is random.
    is_reversed: bool,
}

impl ClockJump {
    /// A jump by this many seconds.
    #[must_use]
    pub fn by(seconds: i64) -> Self {
        Self {
            seconds,
            node: 0,
            offset_seconds: 0,
            is_reversed: false,
        }
    }

    fn jump(&mut self, ctx: &FaultContext, seconds: i64) -> Result<()> {
        self.offset_seconds = seconds;
        let description = format!("clock of node {} {seconds:+} s", self.node);
        ctx.cluster.record_fault(description);
        let skew = ClockSkew {
            offset_seconds: seconds,
            drift_ms_per_second: 0,
        };
        skew.apply(&ctx.cluster, self.node)
    }

    /// Waits for the expected offset in the node's own metric.
    async fn wait_for_jump(&self, ctx: &FaultContext) -> Result<f64> {
        let is_close = |offset: f64| (offset - self.offset_seconds as f64).abs() < 10.0;
        wait_offset(ctx, self.node, is_close).await
    }
}

impl Fault for ClockJump {
    fn description(&self) -> String {
        format!("clock wrong by {} s, ahead and behind", self.seconds)
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let first = if ctx.rng.random() {
                self.seconds
            } else {
                -self.seconds
            };
            self.jump(ctx, first)
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let measured = self.wait_for_jump(ctx).await?;
            Ok(format!(
                "node {} measures that its clock is wrong by {measured:+.0} s",
                self.node
            ))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            if !self.is_reversed {
                self.jump(ctx, -self.offset_seconds)?;
                self.wait_for_jump(ctx).await?;
                self.is_reversed = true;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { reset_clock(ctx, self.node).await })
    }
}

/// A clock that runs 10% too fast.
#[derive(Debug, Default)]
pub struct ClockDrift {
    node: u16,
}

impl Fault for ClockDrift {
    fn description(&self) -> String {
        "clock that runs 10% too fast".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            ctx.cluster
                .record_fault(format!("clock of node {} too fast", self.node));
            // The node treats its clock as right until its offset reaches this limit.
            ctx.cluster.history.record(Event::ClocksApart {
                up_to_ms: OFFSET_MAX_MS,
            });
            let skew = ClockSkew {
                offset_seconds: 0,
                drift_ms_per_second: 100,
            };
            skew.apply(&ctx.cluster, self.node)
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let first = wait_offset(ctx, self.node, |offset| offset > 0.3).await?;
            let second = wait_offset(ctx, self.node, |offset| offset > first + 0.2).await?;
            Ok(format!(
                "node {} measures that its clock is wrong by {first:.1} s, then by {second:.1} s",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { reset_clock(ctx, self.node).await })
    }
}

async fn reset_clock(ctx: &mut FaultContext, k: u16) -> Result<()> {
    ctx.cluster.record_fault(format!("clock of node {k} right"));
    ClockSkew::default().apply(&ctx.cluster, k)?;
    let measured = wait_offset(ctx, k, |offset| offset.abs() < 1.0).await?;
    ensure!(
        measured.abs() < 1.0,
        "the clock of node {k} is still wrong by {measured} s"
    );
    Ok(())
}

/// Waits for an offset in the node's own metric that is as `wanted`.
async fn wait_offset(ctx: &FaultContext, k: u16, predicate: impl Fn(f64) -> bool) -> Result<f64> {
    let description = format!("node {k} measures the expected offset of its clock");
    poll_until(EFFECT_TIMEOUT, &description, async || {
        let offset = ctx.cluster.metric(k, OFFSET_METRIC).await?;
        Ok(offset.filter(|offset| predicate(*offset)))
    })
    .await
    .context("its metric does not show it; is the node built with the feature `failpoints`?")
}
