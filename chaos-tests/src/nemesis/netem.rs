//! Degraded links: packet loss, a wrong MTU, delay, reordering, and limited bandwidth.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;

use super::{Fault, FaultContext, FaultFuture};
use crate::hosts::{CLIENT_HOST, Delay, PACKET_BYTES_MIN, SMALL_PACKET_BYTES_MAX};

/// Number of probe packets, enough to measure 1% loss.
const LOSS_PACKETS: usize = 2_000;
const LOSS_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Size of the probe packets that verify a bandwidth limit.
const BANDWIDTH_PROBE_BYTES: usize = 1_000;
/// Number of probe packets, enough for some to be reordered.
const DELAY_PACKETS: usize = 100;
/// Timeout for a delayed probe packet on a busy machine.
const DELAY_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Randomly drops packets to every node.
#[derive(Clone, Copy, Debug)]
pub struct PacketLoss {
    /// Packet loss, in percent.
    pub percent: u8,
}

impl Fault for PacketLoss {
    fn description(&self) -> String {
        format!("{}% packet loss to all nodes", self.percent)
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault(self.description());
            for node in 1..=ctx.nodes() {
                ctx.hosts.set_packet_loss(node, self.percent).await?;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let expected = f64::from(self.percent);
            let mut evidence = Vec::new();
            for to in 1..=ctx.nodes() {
                let from = if to == 1 { 2 } else { 1 };
                let result = ctx
                    .hosts
                    .probe(from, to, LOSS_PACKETS, PACKET_BYTES_MIN, LOSS_PROBE_TIMEOUT)
                    .await?;
                let loss_percent = result.loss_percent();
                ensure!(
                    loss_percent > expected / 3.0 && loss_percent < expected * 2.0 + 2.0,
                    "packet loss to host {to} is {loss_percent:.1}%, expected {expected}%"
                );
                evidence.push(format!("{loss_percent:.1}%"));
            }
            Ok(format!("probe packets lost: {}", evidence.join(", ")))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { heal_links(ctx).await })
    }
}

/// The packets of a node that a fault affects.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    /// Those that it sends to other nodes.
    Outbound,
    /// Those that other nodes send to it.
    Inbound,
}

/// Drops a leader's large packets, as a path with a lower MTU does if it also drops ICMP. Heartbeats
/// pass, and new connections open.
#[derive(Debug)]
pub struct LargePacketLoss {
    direction: Direction,
    /// The leader, and a user on a shard that it led.
    target: Option<(u16, String)>,
}

impl LargePacketLoss {
    /// Creates the fault.
    #[must_use]
    pub fn new(direction: Direction) -> Self {
        let target = None;
        Self { direction, target }
    }

    /// Returns the affected links, as (from, to) pairs.
    fn links(&self, ctx: &FaultContext, leader: u16) -> Vec<(u16, u16)> {
        let others = ctx.members_except(&[leader]).into_iter();
        let links = others.map(|other| match self.direction {
            Direction::Outbound => (leader, other),
            Direction::Inbound => (other, leader),
        });
        links.collect()
    }
}

impl Fault for LargePacketLoss {
    fn description(&self) -> String {
        let direction = match self.direction {
            Direction::Outbound => "from",
            Direction::Inbound => "to",
        };
        format!("packets over {SMALL_PACKET_BYTES_MAX} bytes {direction} a leader are dropped")
    }

    fn targets(&self) -> Vec<u16> {
        self.target.iter().map(|(leader, _)| *leader).collect()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let (leader, user) = ctx.random_leader().await?;
            ctx.cluster
                .record_fault(format!("node {leader}: {}", self.description()));
            for (from, to) in self.links(ctx, leader) {
                ctx.hosts.drop_large_packets(from, to).await?;
            }
            self.target = Some((leader, user));
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let (leader, user) = self.target.as_ref().context("no leader was chosen")?;
            for (from, to) in self.links(ctx, *leader) {
                ctx.verify_link_up(from, to).await?;
                let hosts = &ctx.hosts;
                let large = hosts.probe(from, to, 1, SMALL_PACKET_BYTES_MAX, LOSS_PROBE_TIMEOUT);
                ensure!(
                    !large.await?.all_received(),
                    "a large packet passed from host {from} to host {to}"
                );
            }
            let new_leader = ctx.wait_for_other_leader(user, &[*leader]).await?;
            Ok(format!(
                "small probe packets were delivered and large ones dropped; node {new_leader} took \
                 over a shard from node {leader}"
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { heal_links(ctx).await })
    }
}

/// Delays packets to every node, which also reorders them.
#[derive(Clone, Copy, Debug)]
pub struct PacketDelay {
    /// The range of the delay.
    pub delay: Delay,
}

impl Fault for PacketDelay {
    fn description(&self) -> String {
        let Delay { min, max } = self.delay;
        format!("all packets to nodes delayed by {min:?} to {max:?}")
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault(self.description());
            for node in 1..=ctx.nodes() {
                let seed = ctx.rng.random();
                ctx.hosts.delay(node, self.delay, seed).await?;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let mut evidence = Vec::new();
            for to in 1..=ctx.nodes() {
                let from = if to == 1 { 2 } else { 1 };
                let result = ctx
                    .hosts
                    .probe(
                        from,
                        to,
                        DELAY_PACKETS,
                        PACKET_BYTES_MIN,
                        DELAY_PROBE_TIMEOUT,
                    )
                    .await?;
                let (Some(min_latency), Some(max_latency)) =
                    (result.min_latency(), result.max_latency())
                else {
                    anyhow::bail!("no probe packets arrived at host {to}");
                };
                ensure!(
                    min_latency >= self.delay.min,
                    "a packet arrived at host {to} after only {min_latency:?}"
                );
                let spread = self.delay.max - self.delay.min;
                ensure!(
                    max_latency >= self.delay.min + spread / 2,
                    "the highest latency to host {to} was only {max_latency:?}"
                );
                ensure!(
                    spread.is_zero() || result.reordered_count() > 0,
                    "no packets to host {to} were reordered"
                );
                evidence.push(format!(
                    "{min_latency:?} to {max_latency:?}, {} of {} reordered",
                    result.reordered_count(),
                    result.sent
                ));
            }
            Ok(format!("probe packets took {}", evidence.join("; ")))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { heal_links(ctx).await })
    }
}

/// Limits the bandwidth to every node.
#[derive(Clone, Copy, Debug)]
pub struct BandwidthLimit {
    /// Bandwidth to each node, in bits per second.
    pub bits_per_second: u64,
}

impl Fault for BandwidthLimit {
    fn description(&self) -> String {
        format!(
            "bandwidth to each node limited to {} kbit/s",
            self.bits_per_second / 1000
        )
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault(self.description());
            for node in 1..=ctx.nodes() {
                ctx.hosts
                    .limit_bandwidth(node, self.bits_per_second)
                    .await?;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let mut evidence = Vec::new();
            for to in 1..=ctx.nodes() {
                // The burst far exceeds the bandwidth, so some packets must be dropped.
                let result = ctx
                    .hosts
                    .probe(
                        CLIENT_HOST,
                        to,
                        LOSS_PACKETS,
                        BANDWIDTH_PROBE_BYTES,
                        LOSS_PROBE_TIMEOUT,
                    )
                    .await?;
                ensure!(
                    !result.all_received(),
                    "the link to host {to} did not drop any of the {} probe packets",
                    result.sent
                );
                evidence.push(format!("{:.0}%", result.loss_percent()));
            }
            Ok(format!(
                "packet loss during a probe burst: {}",
                evidence.join(", ")
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { heal_links(ctx).await })
    }
}

async fn heal_links(ctx: &mut FaultContext) -> Result<()> {
    ctx.cluster.record_fault("all links healed");
    ctx.hosts.heal().await?;
    ctx.verify_all_links_up().await
}
