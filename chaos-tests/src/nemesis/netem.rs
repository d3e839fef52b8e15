//! Bad links: packets are lost, delayed, reordered, or dropped for lack of bandwidth.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::Rng as _;

use super::{Fault, Field, Step};
use crate::hosts::{CLIENTS, Delay, PACKET_BYTES};

/// Number of probe packets: enough to measure a loss of 1%.
const LOSS_PACKETS: usize = 2_000;
const LOSS_PATIENCE: Duration = Duration::from_millis(500);
/// Size of the probe packets that measure bandwidth.
const LARGE_BYTES: usize = 1_000;
/// Number of probe packets: enough for some to overtake others.
const DELAY_PACKETS: usize = 100;
/// Time-out of a delayed probe packet on a busy machine.
const DELAY_PATIENCE: Duration = Duration::from_secs(2);

/// Random loss of packets to every node.
#[derive(Clone, Copy, Debug)]
pub struct Loss {
    /// Packets lost, in percent.
    pub percent: u8,
}

impl Fault for Loss {
    fn name(&self) -> String {
        format!("{}% of all packets to nodes lost", self.percent)
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.cluster.fault(self.name());
            for k in 1..=field.nodes() {
                field.hosts.lose(k, self.percent).await?;
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let stated = f64::from(self.percent);
            let mut seen = Vec::new();
            for to in 1..=field.nodes() {
                let from = if to == 1 { 2 } else { 1 };
                let arrivals = field
                    .hosts
                    .probe(from, to, LOSS_PACKETS, PACKET_BYTES, LOSS_PATIENCE)
                    .await?;
                let lost = arrivals.lost_percent();
                ensure!(
                    lost > stated / 3.0 && lost < stated * 2.0 + 2.0,
                    "host {to} loses {lost:.1}%, not {stated}%"
                );
                seen.push(format!("{lost:.1}%"));
            }
            Ok(format!("probe packets lost: {}", seen.join(", ")))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { heal_links(field).await })
    }
}

/// Delayed packets to every node. They also overtake each other.
#[derive(Clone, Copy, Debug)]
pub struct Late {
    /// The range of the delay.
    pub delay: Delay,
}

impl Fault for Late {
    fn name(&self) -> String {
        let Delay { least, most } = self.delay;
        format!("all packets to nodes delayed by {least:?} to {most:?}")
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.cluster.fault(self.name());
            for k in 1..=field.nodes() {
                let seed = field.chance.random();
                field.hosts.delay(k, self.delay, seed).await?;
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let mut seen = Vec::new();
            for to in 1..=field.nodes() {
                let from = if to == 1 { 2 } else { 1 };
                let arrivals = field
                    .hosts
                    .probe(from, to, DELAY_PACKETS, PACKET_BYTES, DELAY_PATIENCE)
                    .await?;
                let (Some(fastest), Some(slowest)) = (arrivals.fastest(), arrivals.slowest())
                else {
                    anyhow::bail!("no probe packet arrived at host {to}");
                };
                ensure!(
                    fastest >= self.delay.least,
                    "a packet arrived at host {to} after only {fastest:?}"
                );
                let spread = self.delay.most - self.delay.least;
                ensure!(
                    slowest >= self.delay.least + spread / 2,
                    "no packet to host {to} took longer than {slowest:?}"
                );
                ensure!(
                    spread.is_zero() || arrivals.overtaken() > 0,
                    "no packet to host {to} overtook another"
                );
                seen.push(format!(
                    "{fastest:?} to {slowest:?}, {} of {} overtaken",
                    arrivals.overtaken(),
                    arrivals.sent
                ));
            }
            Ok(format!("probe packets took {}", seen.join("; ")))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { heal_links(field).await })
    }
}

/// Limited bandwidth to every node.
#[derive(Clone, Copy, Debug)]
pub struct Squeeze {
    /// Bandwidth to each node, in bits per second.
    pub bits_per_second: u64,
}

impl Fault for Squeeze {
    fn name(&self) -> String {
        format!(
            "bandwidth of {} kbit/s to each node",
            self.bits_per_second / 1000
        )
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.cluster.fault(self.name());
            for k in 1..=field.nodes() {
                field.hosts.squeeze(k, self.bits_per_second).await?;
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let mut seen = Vec::new();
            for to in 1..=field.nodes() {
                // A burst that is far larger than the bandwidth: some packets must be dropped.
                let arrivals = field
                    .hosts
                    .probe(CLIENTS, to, LOSS_PACKETS, LARGE_BYTES, LOSS_PATIENCE)
                    .await?;
                ensure!(
                    !arrivals.all(),
                    "the link to host {to} dropped none of {} probe packets",
                    arrivals.sent
                );
                seen.push(format!("{:.0}%", arrivals.lost_percent()));
            }
            Ok(format!(
                "dropped from a burst of probe packets: {}",
                seen.join(", ")
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { heal_links(field).await })
    }
}

async fn heal_links(field: &mut Field) -> Result<()> {
    field.cluster.fault("all links whole");
    field.hosts.heal().await?;
    field.prove_all_whole().await
}
