//! Simulated hosts for the nodes, and network faults between them.
//!
//! Hosts are numbered from 1, one per node. Host 0 runs the clients. Each host is a network
//! namespace with its own address on a shared bridge. All hosts live in a [`sandbox`], so a run
//! leaves nothing behind.
//!
//! Each host has one `nft` table with the rules for its incoming packets, which is always replaced
//! as a whole. Connections are reset with `ss -K`, which sends a TCP reset to the peer.

pub mod link_quality_probe;
mod name_server;
mod namespace;
mod nfqueue;
mod packet_corruption;
mod packet_delay;
mod port_forward;
pub mod sandbox;
mod snapshot_corruption;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
pub use link_quality_probe::{PACKET_BYTES_MIN, ProbeResult};
pub use name_server::{DnsFault, NameServer};
use namespace::{address, command, command_prefix, run_with_input};
use nfqueue::{CopyMode, Worker};
pub use packet_delay::Delay;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use roost_dev_cluster::{Cluster, Config, Overrides};
pub use snapshot_corruption::{CorruptionKind, Corruptor};
use tokio::net::UdpSocket;

/// The host that runs the clients.
pub const CLIENT_HOST: u16 = 0;
/// Size of the largest packet that passes [`Hosts::drop_large_packets`]. A TLS handshake fits.
pub const SMALL_PACKET_BYTES_MAX: usize = 1_200;
/// Name of each host's `nft` table.
const TABLE: &str = "chaos";

/// The hosts of one run.
#[derive(Debug)]
pub struct Hosts {
    nodes: u16,
    ingress_faults: BTreeMap<u16, IngressFaults>,
    workers: BTreeMap<u16, Worker>,
    throttled_hosts: BTreeSet<u16>,
    sockets: Vec<UdpSocket>,
    name_server: Option<NameServer>,
}

/// Faults applied to a host's incoming packets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct IngressFaults {
    /// Hosts whose packets are dropped.
    blocked_from: BTreeSet<u16>,
    /// Hosts whose large packets are dropped.
    large_dropped_from: BTreeSet<u16>,
    /// Source and destination of the TCP connections whose packets are dropped.
    silenced: BTreeSet<(SocketAddr, SocketAddr)>,
    /// Packet loss, in percent.
    loss_percent: u8,
}

impl Hosts {
    /// Creates a host for each node.
    ///
    /// # Errors
    /// Fails outside a sandbox, or if a command fails.
    pub async fn create(nodes: u16) -> Result<Self> {
        namespace::create(nodes).await?;
        let sockets = (0..=nodes)
            .map(link_quality_probe::socket)
            .collect::<Result<_>>()?;
        Ok(Self {
            nodes,
            ingress_faults: BTreeMap::new(),
            workers: BTreeMap::new(),
            throttled_hosts: BTreeSet::new(),
            sockets,
            name_server: None,
        })
    }

    /// Starts a name server, and makes all hosts use it.
    ///
    /// # Errors
    /// Fails if `/etc/resolv.conf` cannot be replaced inside the sandbox.
    pub async fn start_name_server(&mut self) -> Result<()> {
        self.name_server = Some(NameServer::start().await?);
        Ok(())
    }

    /// Returns the name server, if it has been started.
    #[must_use]
    pub fn name_server(&self) -> Option<&NameServer> {
        self.name_server.as_ref()
    }

    /// Configures a cluster to run its nodes on these hosts.
    #[must_use]
    pub fn configure(&self, config: Config) -> Config {
        (1..=self.nodes).fold(config, |config, host| {
            let overrides = Overrides {
                host: Some(IpAddr::V4(address(host))),
                prefix: command_prefix(host),
                ..Overrides::default()
            };
            config.node(host, overrides)
        })
    }

    /// Exposes each node's admin port on the client host. These connections are not affected by
    /// network faults.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub fn expose_admin_ports(&self, cluster: &Cluster) -> Result<()> {
        let mut nodes = cluster.nodes().iter();
        nodes.try_for_each(|node| {
            port_forward::open(CLIENT_HOST, node.number(), node.admin_address())
        })
    }

    /// Exposes a port of the client host on every node's host. These connections are not affected
    /// by network faults.
    ///
    /// # Errors
    /// Fails if the port is in use on any host.
    pub fn expose_to_nodes(&self, address: SocketAddr) -> Result<()> {
        (1..=self.nodes).try_for_each(|host| port_forward::open(host, CLIENT_HOST, address))
    }

    /// Returns a source address for clients that are not part of the workload.
    #[must_use]
    pub fn external_address(&self) -> IpAddr {
        IpAddr::V4(namespace::EXTERNAL_ADDRESS)
    }

    /// Returns additional source addresses for clients outside the workload. Nodes treat each
    /// address as a separate network.
    #[must_use]
    pub fn network_addresses(&self) -> Vec<IpAddr> {
        namespace::network_addresses().map(IpAddr::V4).collect()
    }

    /// Returns the number of node hosts.
    #[must_use]
    pub fn nodes(&self) -> u16 {
        self.nodes
    }

    /// Drops all packets from host `from` to host `to`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub async fn block(&mut self, from: u16, to: u16) -> Result<()> {
        self.ingress_faults
            .entry(to)
            .or_default()
            .blocked_from
            .insert(from);
        self.apply_rules(to).await
    }

    /// Silently drops the packets from host `from` to host `to` that are larger than
    /// [`SMALL_PACKET_BYTES_MAX`].
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub async fn drop_large_packets(&mut self, from: u16, to: u16) -> Result<()> {
        let faults = self.ingress_faults.entry(to).or_default();
        faults.large_dropped_from.insert(from);
        self.apply_rules(to).await
    }

    /// Partitions two groups of hosts from each other, in both directions.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub async fn partition(&mut self, side_a: &[u16], side_b: &[u16]) -> Result<()> {
        for &a in side_a {
            for &b in side_b {
                self.block(a, b).await?;
                self.block(b, a).await?;
            }
        }
        Ok(())
    }

    /// Randomly drops a percentage of the packets sent to `host`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub async fn set_packet_loss(&mut self, host: u16, percent: u8) -> Result<()> {
        self.ingress_faults.entry(host).or_default().loss_percent = percent;
        self.apply_rules(host).await
    }

    /// Replaces the packet filter rules of `host` to match its current faults.
    async fn apply_rules(&self, host: u16) -> Result<()> {
        let no_faults = IngressFaults::default();
        let rules = format_rules(self.ingress_faults.get(&host).unwrap_or(&no_faults));
        run_with_input(&mut command(host, &["nft", "-f", "-"]), &rules)
            .await
            .map(drop)
    }

    /// Adds a random delay, generated from `seed`, to every packet sent to `host`.
    ///
    /// # Errors
    /// Fails if the packet queue cannot be set up.
    pub async fn delay(&mut self, host: u16, delay: Delay, seed: u64) -> Result<()> {
        let start = move || {
            Worker::start(host, CopyMode::Header, move |queue, stop| {
                packet_delay::delay_packets(queue, delay, StdRng::seed_from_u64(seed), stop);
            })
        };
        self.attach_worker(host, start).await
    }

    /// Corrupts snapshots in transit to `host`.
    ///
    /// # Errors
    /// Fails if the packet queue cannot be set up.
    pub async fn corrupt_snapshots(&mut self, host: u16, corruptor: Arc<Corruptor>) -> Result<()> {
        let start = move || {
            Worker::start(host, CopyMode::Full, move |queue, stop| {
                packet_corruption::corrupt_snapshots(queue, corruptor, stop);
            })
        };
        self.attach_worker(host, start).await
    }

    /// Starts a worker thread and routes all inbound packets of `host` through it.
    async fn attach_worker(
        &mut self,
        host: u16,
        start: impl FnOnce() -> Result<Worker> + Send + 'static,
    ) -> Result<()> {
        let worker = tokio::task::spawn_blocking(start).await??;
        let rule = format!(
            "iptables-nft -A INPUT -i e0 -j NFQUEUE --queue-num {}",
            worker.queue_number()
        );
        self.workers.insert(host, worker);
        run(host, &rule).await.map(drop)
    }

    /// Limits the inbound bandwidth of `host`.
    ///
    /// # Errors
    /// Fails if `tc` fails.
    pub async fn limit_bandwidth(&mut self, host: u16, bits_per_second: u64) -> Result<()> {
        let limit = format!("tbf rate {bits_per_second}bit burst 16kb latency 100ms");
        run(
            CLIENT_HOST,
            &format!("tc qdisc add dev v{host} root {limit}"),
        )
        .await?;
        self.throttled_hosts.insert(host);
        Ok(())
    }

    /// Heals all network faults.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub async fn heal(&mut self) -> Result<()> {
        for host in std::mem::take(&mut self.ingress_faults).into_keys() {
            self.apply_rules(host).await?;
        }
        for (host, worker) in std::mem::take(&mut self.workers) {
            // Stop routing packets to the thread first, then let it release the packets that it
            // holds.
            run(host, "iptables-nft -F INPUT").await?;
            tokio::task::spawn_blocking(move || drop(worker)).await?;
        }
        for host in std::mem::take(&mut self.throttled_hosts) {
            run(CLIENT_HOST, &format!("tc qdisc del dev v{host} root")).await?;
        }
        Ok(())
    }

    /// Resets every connection between `host` and other hosts. Returns the number of connections
    /// that were reset.
    ///
    /// # Errors
    /// Fails if `ss` fails.
    pub async fn reset_connections(&self, host: u16) -> Result<usize> {
        let output = run(host, &format!("ss -K -H -t dst {}", namespace::NETWORK)).await?;
        Ok(output.lines().filter(|line| line.contains("ESTAB")).count())
    }

    /// Returns the local and remote address of each established connection from or to `host`.
    ///
    /// # Errors
    /// Fails if `ss` fails.
    pub async fn connections(&self, host: u16) -> Result<Vec<(SocketAddr, SocketAddr)>> {
        let list = format!("ss -H -t -n state established dst {}", namespace::NETWORK);
        let parse = |line: &str| {
            let mut addresses = line.split_whitespace().filter_map(|it| it.parse().ok());
            let addresses = addresses.next().zip(addresses.next());
            addresses.with_context(|| format!("unexpected output from ss: {line}"))
        };
        run(host, &list).await?.lines().map(parse).collect()
    }

    /// Drops all packets of the established connections of `host`, in both directions.
    ///
    /// # Errors
    /// Fails if `ss` or `nft` fails.
    pub async fn silence_connections(&mut self, host: u16) -> Result<()> {
        let connections = self.connections(host).await?;
        let both_directions = connections.iter().flat_map(|&(a, b)| [(a, b), (b, a)]);
        for host in 0..=self.nodes {
            let faults = self.ingress_faults.entry(host).or_default();
            faults.silenced.extend(both_directions.clone());
            self.apply_rules(host).await?;
        }
        Ok(())
    }

    /// Sends probe packets of `bytes` bytes each from one host to another. Returns the packets that
    /// arrive within `timeout` of the last one being sent.
    ///
    /// # Errors
    /// Fails if the packets cannot be sent.
    pub async fn probe(
        &self,
        from: u16,
        to: u16,
        packets: usize,
        bytes: usize,
        timeout: Duration,
    ) -> Result<ProbeResult> {
        let socket = |host: u16| &self.sockets[usize::from(host)];
        link_quality_probe::send(socket(from), socket(to), packets, bytes, timeout).await
    }
}

/// Runs a command on `host` and returns its output.
async fn run(host: u16, command_line: &str) -> Result<String> {
    let command_line: Vec<&str> = command_line.split(' ').collect();
    run_with_input(&mut command(host, &command_line), "").await
}

/// Formats an `nft` script that atomically replaces a host's table.
fn format_rules(faults: &IngressFaults) -> String {
    let mut text = format!("table inet {TABLE}\ndelete table inet {TABLE}\n");
    text += &format!("table inet {TABLE} {{ chain input {{ type filter hook input priority 0;\n");
    for from in &faults.blocked_from {
        let _ = writeln!(text, "ip saddr {} counter drop", address(*from));
    }
    for from in &faults.large_dropped_from {
        let source = address(*from);
        let _ = writeln!(
            text,
            "ip saddr {source} meta length > {SMALL_PACKET_BYTES_MAX} counter drop"
        );
    }
    for (from, to) in &faults.silenced {
        let source = format!("ip saddr {} tcp sport {}", from.ip(), from.port());
        let _ = writeln!(
            text,
            "{source} ip daddr {} tcp dport {} drop",
            to.ip(),
            to.port()
        );
    }
    if faults.loss_percent > 0 {
        let _ = writeln!(
            text,
            "iif e0 numgen random mod 100 < {} counter drop",
            faults.loss_percent
        );
    }
    text + "}\n}\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_drop_blocked_hosts_and_apply_packet_loss() {
        let blocked_from = [2, CLIENT_HOST].into();
        let text = format_rules(&IngressFaults {
            blocked_from,
            loss_percent: 7,
            ..IngressFaults::default()
        });
        assert!(text.contains("ip saddr 10.77.0.2 counter drop"), "{text}");
        assert!(text.contains("ip saddr 10.77.0.254 counter drop"), "{text}");
        assert!(text.contains("mod 100 < 7 counter drop"), "{text}");
        assert!(
            !format_rules(&IngressFaults::default()).contains("drop"),
            "{text}"
        );
    }
}
