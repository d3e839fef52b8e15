//! Hosts that run the nodes, and faults on the links between them.
//!
//! Hosts are numbered from 1, one for each node. Host 0 runs the clients. Every host is a network namespace on one bridge,
//! with its own address, inside a [`sandbox`], so that nothing is left behind when a run ends.
//!
//! One `nft` table per host holds the faults on its incoming packets. It is replaced as a whole. Connections are reset with
//! `ss -K`, which sends a TCP reset to the other side.

mod delay;
mod namespace;
mod nfqueue;
mod packet_corruption;
pub mod probe;
mod relay;
pub mod sandbox;
mod snapshot_corruption;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
pub use delay::Delay;
use namespace::{address, command, feed, prefix};
use nfqueue::{View, Worker};
pub use probe::{Arrivals, PACKET_BYTES};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use roost_local::{Cluster, Config, Overrides};
pub use snapshot_corruption::{Harm, Harms};
use tokio::net::UdpSocket;

/// The host of the clients.
pub const CLIENTS: u16 = 0;
/// The name of a host's table of packet rules.
const TABLE: &str = "chaos";

/// The hosts of one run.
#[derive(Debug)]
pub struct Hosts {
    nodes: u16,
    weather: BTreeMap<u16, Weather>,
    workers: BTreeMap<u16, Worker>,
    squeezed: BTreeSet<u16>,
    sockets: Vec<UdpSocket>,
}

/// Faults on a host's incoming packets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Weather {
    /// Packets from these hosts never arrive.
    cut: BTreeSet<u16>,
    /// Share of packets that are lost, in percent.
    loss_percent: u8,
}

impl Hosts {
    /// Creates a host for each node.
    ///
    /// # Errors
    /// Outside a cage, or when a command fails.
    pub async fn create(nodes: u16) -> Result<Self> {
        namespace::create(nodes).await?;
        let sockets = (0..=nodes).map(probe::socket).collect::<Result<_>>()?;
        Ok(Self {
            nodes,
            weather: BTreeMap::new(),
            workers: BTreeMap::new(),
            squeezed: BTreeSet::new(),
            sockets,
        })
    }

    /// A cluster whose nodes run on these hosts.
    #[must_use]
    pub fn adapt(&self, config: Config) -> Config {
        (1..=self.nodes).fold(config, |config, k| {
            let overrides = Overrides {
                host: Some(IpAddr::V4(address(k))),
                prefix: prefix(k),
                ..Overrides::default()
            };
            config.node(k, overrides)
        })
    }

    /// Opens each node's port for administration to the clients. Faults on links have no effect on its connections.
    ///
    /// # Errors
    /// When a port is in use.
    pub fn open(&self, cluster: &Cluster) -> Result<()> {
        let mut nodes = cluster.nodes().iter();
        nodes.try_for_each(|node| relay::open(CLIENTS, node.number(), node.admin_address()))
    }

    /// The same for a port of the clients that all nodes call.
    ///
    /// # Errors
    /// When the port is in use on a host.
    pub fn share(&self, port: SocketAddr) -> Result<()> {
        (1..=self.nodes).try_for_each(|k| relay::open(k, CLIENTS, port))
    }

    /// An address for clients outside the load.
    #[must_use]
    pub fn strangers(&self) -> IpAddr {
        IpAddr::V4(namespace::STRANGERS)
    }

    /// More addresses for such clients. For a node each is a network of its own.
    #[must_use]
    pub fn networks(&self) -> Vec<IpAddr> {
        namespace::networks().map(IpAddr::V4).collect()
    }

    /// Number of nodes that have a host.
    #[must_use]
    pub fn nodes(&self) -> u16 {
        self.nodes
    }

    /// Drops all packets from host `from` to host `to`.
    ///
    /// # Errors
    /// When `nft` fails.
    pub async fn cut(&mut self, from: u16, to: u16) -> Result<()> {
        self.weather.entry(to).or_default().cut.insert(from);
        self.apply(to).await
    }

    /// Cuts all links between two groups of hosts, in both directions.
    ///
    /// # Errors
    /// When `nft` fails.
    pub async fn part(&mut self, one: &[u16], other: &[u16]) -> Result<()> {
        for &a in one {
            for &b in other {
                self.cut(a, b).await?;
                self.cut(b, a).await?;
            }
        }
        Ok(())
    }

    /// Drops a random share of the packets to host `k`.
    ///
    /// # Errors
    /// When `nft` fails.
    pub async fn lose(&mut self, k: u16, percent: u8) -> Result<()> {
        self.weather.entry(k).or_default().loss_percent = percent;
        self.apply(k).await
    }

    /// Replaces the packet rules of host `k` by those of its faults.
    async fn apply(&self, k: u16) -> Result<()> {
        let none = Weather::default();
        let rules = rules(self.weather.get(&k).unwrap_or(&none));
        feed(&mut command(k, &["nft", "-f", "-"]), &rules)
            .await
            .map(drop)
    }

    /// Delays every packet to host `k` by a random time, drawn from the seed.
    ///
    /// # Errors
    /// When the queue cannot be set up.
    pub async fn delay(&mut self, k: u16, delay: Delay, seed: u64) -> Result<()> {
        let start = move || {
            Worker::start(k, View::Head, move |queue, stop| {
                delay::hold(queue, delay, StdRng::seed_from_u64(seed), stop);
            })
        };
        self.hand_to(k, start).await
    }

    /// Damages snapshots on their way to host `k`.
    ///
    /// # Errors
    /// When the queue cannot be set up.
    pub async fn harm(&mut self, k: u16, harms: Arc<Harms>) -> Result<()> {
        let start = move || {
            Worker::start(k, View::Whole, move |queue, stop| {
                packet_corruption::snapshots(queue, harms, stop);
            })
        };
        self.hand_to(k, start).await
    }

    /// Starts a thread and sends it every packet to host `k`.
    async fn hand_to(
        &mut self,
        k: u16,
        start: impl FnOnce() -> Result<Worker> + Send + 'static,
    ) -> Result<()> {
        let worker = tokio::task::spawn_blocking(start).await??;
        let rule = format!(
            "iptables-nft -A INPUT -i e0 -j NFQUEUE --queue-num {}",
            worker.number()
        );
        self.workers.insert(k, worker);
        run(k, &rule).await.map(drop)
    }

    /// Limits the bandwidth to host `k`.
    ///
    /// # Errors
    /// When `tc` fails.
    pub async fn squeeze(&mut self, k: u16, bits_per_second: u64) -> Result<()> {
        let limit = format!("tbf rate {bits_per_second}bit burst 16kb latency 100ms");
        run(CLIENTS, &format!("tc qdisc add dev v{k} root {limit}")).await?;
        self.squeezed.insert(k);
        Ok(())
    }

    /// Removes all faults from all links.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn heal(&mut self) -> Result<()> {
        for k in std::mem::take(&mut self.weather).into_keys() {
            self.apply(k).await?;
        }
        for (k, worker) in std::mem::take(&mut self.workers) {
            // First stop sending packets to the thread, then let it release those that it holds.
            run(k, "iptables-nft -F INPUT").await?;
            tokio::task::spawn_blocking(move || drop(worker)).await?;
        }
        for k in std::mem::take(&mut self.squeezed) {
            run(CLIENTS, &format!("tc qdisc del dev v{k} root")).await?;
        }
        Ok(())
    }

    /// Resets every connection of host `k` to other hosts, and returns their number.
    ///
    /// # Errors
    /// When `ss` fails.
    pub async fn reset(&self, k: u16) -> Result<usize> {
        let killed = run(k, &format!("ss -K -H -t dst {}", namespace::NETWORK)).await?;
        Ok(killed.lines().filter(|line| line.contains("ESTAB")).count())
    }

    /// Sends probe packets of `bytes` bytes from one host to another. Returns those that arrived until `patience` after the
    /// last.
    ///
    /// # Errors
    /// When they cannot be sent.
    pub async fn probe(
        &self,
        from: u16,
        to: u16,
        packets: usize,
        bytes: usize,
        patience: Duration,
    ) -> Result<Arrivals> {
        let socket = |k: u16| &self.sockets[usize::from(k)];
        probe::send(socket(from), socket(to), packets, bytes, patience).await
    }
}

/// Runs a command on host `k` and returns its output.
async fn run(k: u16, words: &str) -> Result<String> {
    let words: Vec<&str> = words.split(' ').collect();
    feed(&mut command(k, &words), "").await
}

/// The table of a host. It replaces the previous table atomically.
fn rules(weather: &Weather) -> String {
    let mut text = format!("table inet {TABLE}\ndelete table inet {TABLE}\n");
    text += &format!("table inet {TABLE} {{ chain input {{ type filter hook input priority 0;\n");
    for from in &weather.cut {
        let _ = writeln!(text, "ip saddr {} counter drop", address(*from));
    }
    if weather.loss_percent > 0 {
        let _ = writeln!(
            text,
            "iif e0 numgen random mod 100 < {} counter drop",
            weather.loss_percent
        );
    }
    text + "}\n}\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_drops_packets_of_cut_hosts_and_a_share_of_all() {
        let cut = [2, CLIENTS].into();
        let text = rules(&Weather {
            cut,
            loss_percent: 7,
        });
        assert!(text.contains("ip saddr 10.77.0.2 counter drop"), "{text}");
        assert!(text.contains("ip saddr 10.77.0.254 counter drop"), "{text}");
        assert!(text.contains("mod 100 < 7 counter drop"), "{text}");
        assert!(!rules(&Weather::default()).contains("drop"), "{text}");
    }
}
