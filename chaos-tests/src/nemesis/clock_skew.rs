//! Makes one node's wall clock jump or drift.
//!
//! A node built with debug assertions reads its clock skew from a file whenever it reads
//! the time (`roost_base::failpoints::wall_clock_ms`). As with real skew, the monotonic clock
//! (timeouts, heartbeats) is unaffected.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_checker::history::Event;
use roost_test_harness::test_cluster::{TestCluster, poll_until};

/// Clock offset beyond which a node steps down as leader.
const OFFSET_MAX_MS: u64 = 30_000;
/// Metric in which a node reports its clock offset relative to the majority.
const OFFSET_METRIC: &str = "roost_node_clock_offset_seconds";

/// The skew of a wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockSkew {
    /// Offset in seconds; negative if the clock is behind.
    pub offset_seconds: i64,
    /// Milliseconds that the clock gains per second.
    pub drift_ms_per_second: i64,
}

impl ClockSkew {
    /// Applies this skew to `node`, which must have been [prepared](prepare).
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn apply(self, cluster: &TestCluster, node: u16) -> Result<()> {
        let file = skew_file(cluster, node);
        let text = format!("{}000 {}", self.offset_seconds, self.drift_ms_per_second);
        // Replace the file atomically, because the node may be reading it.
        let temp_file = file.with_extension("tmp");
        fs::write(&temp_file, text)?;
        Ok(fs::rename(temp_file, file)?)
    }
}

/// Configures a node to read its clock skew from a file. Call this before the node starts. The
/// initial skew is zero.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn prepare(cluster: &mut TestCluster, node: u16) -> Result<()> {
    ClockSkew::default().apply(cluster, node)?;
    let file = skew_file(cluster, node);
    let env = &mut cluster.local.node_mut(node).overrides_mut().env;
    env.insert("ROOST_FAILPOINT_CLOCK".into(), file.into());
    Ok(())
}

fn skew_file(cluster: &TestCluster, node: u16) -> PathBuf {
    cluster.directory().join(format!("clock-{node}"))
}

/// Makes a clock jump by a number of seconds, first in one direction and then in the other.
#[derive(Debug)]
pub struct ClockJump {
    seconds: i64,
    node: u16,
    offset_seconds: i64,
    /// Whether the second jump has happened. The first jump's direction is random.
    is_reversed: bool,
}

impl ClockJump {
    /// Creates a jump of the given number of seconds.
    #[must_use]
    pub fn new(seconds: i64) -> Self {
        Self {
            seconds,
            node: 0,
            offset_seconds: 0,
            is_reversed: false,
        }
    }

    fn jump(&mut self, ctx: &FaultContext, seconds: i64) -> Result<()> {
        self.offset_seconds = seconds;
        let description = format!("clock of node {} skewed by {seconds:+} s", self.node);
        ctx.cluster.record_fault(description);
        let skew = ClockSkew {
            offset_seconds: seconds,
            drift_ms_per_second: 0,
        };
        skew.apply(&ctx.cluster, self.node)
    }

    /// Waits until the node's own metric reports the expected offset.
    async fn wait_for_jump(&self, ctx: &FaultContext) -> Result<f64> {
        let is_close = |offset: f64| (offset - self.offset_seconds as f64).abs() < 10.0;
        wait_for_offset(ctx, self.node, is_close).await
    }
}

impl Fault for ClockJump {
    fn description(&self) -> String {
        format!("clock jumps forward and backward by {} s", self.seconds)
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let first_jump_seconds = if ctx.rng.random() {
                self.seconds
            } else {
                -self.seconds
            };
            self.jump(ctx, first_jump_seconds)
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let measured_offset = self.wait_for_jump(ctx).await?;
            Ok(format!(
                "node {} reports a clock offset of {measured_offset:+.0} s",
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

/// Makes a clock run 10% too fast.
#[derive(Debug, Default)]
pub struct ClockDrift {
    node: u16,
}

impl Fault for ClockDrift {
    fn description(&self) -> String {
        "clock running 10% too fast".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            ctx.cluster
                .record_fault(format!("clock of node {} too fast", self.node));
            // The node considers its clock correct until the offset reaches this limit.
            ctx.cluster.history.record(Event::ClockSkew {
                max_skew_ms: OFFSET_MAX_MS,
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
            let first = wait_for_offset(ctx, self.node, |offset| offset > 0.3).await?;
            let second = wait_for_offset(ctx, self.node, |offset| offset > first + 0.2).await?;
            Ok(format!(
                "node {} reports a clock offset of {first:.1} s, then {second:.1} s",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { reset_clock(ctx, self.node).await })
    }
}

async fn reset_clock(ctx: &mut FaultContext, node: u16) -> Result<()> {
    ctx.cluster
        .record_fault(format!("clock of node {node} reset"));
    ClockSkew::default().apply(&ctx.cluster, node)?;
    let measured_offset = wait_for_offset(ctx, node, |offset| offset.abs() < 1.0).await?;
    ensure!(
        measured_offset.abs() < 1.0,
        "the clock of node {node} is still off by {measured_offset} s"
    );
    Ok(())
}

/// Waits until the node's own metric reports an offset that satisfies `predicate`.
async fn wait_for_offset(
    ctx: &FaultContext,
    node: u16,
    predicate: impl Fn(f64) -> bool,
) -> Result<f64> {
    let description = format!("node {node} to report the expected clock offset");
    poll_until(EFFECT_TIMEOUT, &description, async || {
        let offset = ctx.cluster.metric(node, OFFSET_METRIC).await?;
        Ok(offset.filter(|offset| predicate(*offset)))
    })
    .await
    .context(
        "the metric does not show the offset; is the node a release build, which has no failpoints?",
    )
}
