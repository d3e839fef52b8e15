//! The nemesis, which injects faults, verifies that they take effect, and heals them.
//!
//! A fault is never skipped: it is an error if a fault has no effect or cannot be injected on these
//! hosts. Targets are chosen using the run's seed, so a seed reproduces a run as closely as real
//! processes allow.

pub mod backup;
pub mod bootstrap_kills;
pub mod clock_skew;
pub mod combined;
pub mod connection_flood;
pub mod connections;
pub mod disk;
pub mod disk_corruption;
pub mod disk_stall;
pub mod disk_wipe;
pub mod group_flood;
pub mod half_of_nodes_down;
pub mod kill_after_accept;
pub mod membership;
pub mod memory_pressure;
pub mod nearly_full_disk;
pub mod netem;
pub mod network;
pub mod process;
pub mod shard_split;
pub mod slow_sync;
pub mod snapshot_corruption;
pub mod syscall_errors;
pub mod upgrade;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::LocalBoxFuture;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::hosts::{Hosts, PACKET_BYTES_MIN, ProbeResult};
use crate::monitoring::Monitoring;
use roost_test_harness::test_cluster::{TestCluster, poll_until};

/// Timeout for a probe packet, whether the link is expected to be up or down.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const PROBE_PACKETS: usize = 10;
/// Timeout for a fault's effect to appear, such as a new leader or a dead process.
pub(crate) const EFFECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for every shard to be fully replicated again.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(90);
/// Directory where a node keeps its corrupt store until the rebuild completes.
const QUARANTINE_DIR: &str = "store.damaged";
/// Maximum number of times that `wait_healthy` restarts nodes that exited on their own.
const RESTARTS_MAX: usize = 4;

/// The cluster under test and the state shared by all faults.
#[derive(Debug)]
pub struct FaultContext {
    /// The cluster.
    pub cluster: TestCluster,
    /// The hosts and links that the nodes run on.
    pub hosts: Hosts,
    /// Random number generator, seeded by the run.
    pub rng: StdRng,
    /// Workload users, for looking up the leaders of their shards.
    pub users: Vec<String>,
    /// Nodes affected by an active fault. Other faults avoid them.
    pub faulted_nodes: Vec<u16>,
    /// Current cluster members. Nodes on the remaining hosts have either not joined yet or already
    /// left.
    pub members: Vec<u16>,
    /// Replication factor.
    pub replicas: usize,
    /// The node whose disk has been corrupted, if any. Corruption can stay latent until the data is
    /// read, so corrupting a second node could cost a shard its majority.
    pub bad_disk_node: Option<u16>,
    /// Prometheus, if the scenario checks the alerts and dashboards.
    pub monitoring: Option<Monitoring>,
}

/// The future returned by each phase of a fault.
pub type FaultFuture<'a, T = ()> = LocalBoxFuture<'a, Result<T>>;

/// A fault that can be injected, verified and healed.
pub trait Fault {
    /// Returns a description of the fault.
    fn description(&self) -> String;

    /// Whether a majority of every shard's replicas stays up and connected.
    fn keeps_majority(&self) -> bool {
        true
    }

    /// Whether the cluster repairs the fault automatically once it detects it. A self-healing fault
    /// lasts until the cluster is healthy, rather than for a fixed time.
    fn is_self_healing(&self) -> bool {
        false
    }

    /// Returns the nodes that other faults must avoid until this fault is healed. Only valid after
    /// injection.
    fn targets(&self) -> Vec<u16> {
        Vec::new()
    }

    /// Injects the fault.
    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a>;

    /// Verifies that the fault has an effect, and returns the evidence.
    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String>;

    /// Called repeatedly while the fault is active. Returns true once the fault has completed all
    /// its steps.
    fn advance<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async { Ok(true) })
    }

    /// Heals the fault. The caller waits for the cluster to recover.
    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a>;
}

impl FaultContext {
    /// Returns the number of node hosts.
    #[must_use]
    pub fn nodes(&self) -> u16 {
        self.hosts.nodes()
    }

    /// Returns the number of nodes that can be down while every shard keeps its majority.
    #[must_use]
    pub fn minority_size(&self) -> u16 {
        (self.replicas as u16 - 1) / 2
    }

    /// Picks a random node that is not affected by another fault.
    pub fn random_node(&mut self) -> u16 {
        let candidates = self.members_except(&self.faulted_nodes);
        candidates[self.rng.random_range(0..candidates.len())]
    }

    /// Picks `count` distinct nodes that are not affected by another fault, in random order.
    pub fn random_nodes(&mut self, count: u16) -> Vec<u16> {
        let mut nodes = self.members_except(&self.faulted_nodes);
        while nodes.len() > usize::from(count) {
            let index = self.rng.random_range(0..nodes.len());
            nodes.swap_remove(index);
        }
        nodes.shuffle(&mut self.rng);
        nodes
    }

    /// Returns the node whose disk may be corrupted, chosen once per run. Never node 1, which holds
    /// the admin token.
    ///
    /// # Errors
    /// Fails if another fault affects that node.
    pub fn bad_disk_node(&mut self) -> Result<u16> {
        let mut nodes = self.random_nodes(self.nodes());
        nodes.retain(|node| *node != 1 && self.bad_disk_node.is_none_or(|bad| bad == *node));
        let node = nodes
            .pop()
            .context("the node with the corrupt disk is affected by another fault")?;
        self.bad_disk_node = Some(node);
        Ok(node)
    }

    /// Returns all cluster members except the given nodes.
    #[must_use]
    pub fn members_except(&self, nodes: &[u16]) -> Vec<u16> {
        let members = self.members.iter().copied();
        members.filter(|node| !nodes.contains(node)).collect()
    }

    /// Picks a shard leader that is not affected by another fault, and returns it along with a user
    /// on that shard.
    ///
    /// # Errors
    /// Fails if no such leader is found in time.
    pub async fn random_leader(&mut self) -> Result<(u16, String)> {
        let index = self.rng.random_range(0..self.users.len());
        let mut users = self.users.clone();
        users.rotate_left(index);
        poll_until(
            EFFECT_TIMEOUT,
            "a leader that is not affected by another fault",
            async || {
                for user in &users {
                    let leader = self.cluster.leader_of(user).await?;
                    if !self.faulted_nodes.contains(&leader) {
                        return Ok(Some((leader, user.clone())));
                    }
                }
                Ok(None)
            },
        )
        .await
    }

    /// Sends a few probe packets over a link.
    ///
    /// # Errors
    /// Fails if the packets cannot be sent.
    pub async fn probe(&self, from: u16, to: u16) -> Result<ProbeResult> {
        self.hosts
            .probe(from, to, PROBE_PACKETS, PACKET_BYTES_MIN, PROBE_TIMEOUT)
            .await
    }

    /// Verifies that all packets from one host to the other are dropped.
    ///
    /// # Errors
    /// Fails if a packet arrives.
    pub async fn verify_link_down(&self, from: u16, to: u16) -> Result<()> {
        let result = self.probe(from, to).await?;
        ensure!(
            result.all_lost(),
            "the link from host {from} to host {to} should be down: {} of {} packets arrived",
            result.packets.len(),
            result.sent
        );
        Ok(())
    }

    /// Verifies that all packets from one host to the other arrive.
    ///
    /// # Errors
    /// Fails if a packet is lost.
    pub async fn verify_link_up(&self, from: u16, to: u16) -> Result<()> {
        let result = self.probe(from, to).await?;
        ensure!(
            result.all_received(),
            "the link from host {from} to host {to} should be up: {} of {} packets arrived",
            result.packets.len(),
            result.sent
        );
        Ok(())
    }

    /// Verifies that all links between nodes and clients are up.
    ///
    /// # Errors
    /// Fails if a packet is lost on any link.
    pub async fn verify_all_links_up(&self) -> Result<()> {
        for from in 0..=self.nodes() {
            for to in (0..=self.nodes()).filter(|to| *to != from) {
                self.verify_link_up(from, to).await?;
            }
        }
        Ok(())
    }

    /// Waits until a node outside `excluded` leads the user's shard, as seen by the nodes outside
    /// `excluded`.
    ///
    /// # Errors
    /// Fails if there is no such leader in time.
    pub async fn wait_for_other_leader(&self, user: &str, excluded: &[u16]) -> Result<u16> {
        let shard = self.cluster.shard_of(user);
        let description = format!("a leader of shard {shard} outside nodes {excluded:?}");
        poll_until(EFFECT_TIMEOUT, &description, async || {
            for node in self.members_except(excluded) {
                // A node that has just joined the majority may not respond yet.
                if let Ok(Some(leader)) = self.cluster.leader_seen_by(node, shard).await
                    && !excluded.contains(&leader)
                {
                    return Ok(Some(leader));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Starts any of the given nodes that are not running. Does not wait for them to become ready.
    ///
    /// # Errors
    /// Fails if a process cannot be started.
    pub fn start(&mut self, nodes: &[u16]) -> Result<()> {
        for node_number in nodes {
            let node = self.cluster.local.node_mut(*node_number);
            if !node.is_running() {
                node.start()
                    .context("failed to start a node after healing")?;
            }
        }
        Ok(())
    }

    /// Waits until every node is ready and every shard has all its replicas as voters. Like a
    /// service manager, restarts any node that exits because it detects disk corruption.
    ///
    /// # Errors
    /// Fails if the cluster does not become healthy in time.
    pub async fn wait_healthy(&mut self) -> Result<()> {
        let mut remaining_restarts = RESTARTS_MAX;
        loop {
            while let Err(error) = self.wait_ready().await {
                let stopped_nodes = self.stopped_nodes();
                if stopped_nodes.is_empty() || remaining_restarts == 0 {
                    return Err(error);
                }
                remaining_restarts -= 1;
                self.cluster
                    .record_fault(format!("restarting nodes {stopped_nodes:?}, which exited"));
                self.start(&stopped_nodes)?;
            }
            let description =
                "every shard to be fully replicated and all corrupt stores to be rebuilt";
            let health_check = poll_until(HEALTHY_TIMEOUT, description, async || {
                // A node may detect corruption and exit even after it has become ready.
                if !self.stopped_nodes().is_empty() {
                    return Ok(Some(false));
                }
                Ok(self.is_healthy().await?.then_some(true))
            });
            if health_check.await? {
                return Ok(());
            }
        }
    }

    async fn wait_ready(&mut self) -> Result<()> {
        for node in &self.members {
            self.cluster.local.node_mut(*node).wait_ready().await?;
        }
        Ok(())
    }

    /// Returns the cluster members that are not running.
    fn stopped_nodes(&mut self) -> Vec<u16> {
        let mut stopped = self.members.clone();
        stopped.retain(|node| !self.cluster.local.node_mut(*node).is_running());
        stopped
    }

    async fn is_healthy(&self) -> Result<bool> {
        let mut nodes = self.cluster.local.nodes().iter();
        if nodes.any(|node| node.data_dir().join(QUARANTINE_DIR).exists()) {
            return Ok(false);
        }
        self.cluster.is_fully_replicated(self.replicas).await
    }
}
