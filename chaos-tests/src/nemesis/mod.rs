//! Faults: each one is injected, proves its effect, and is healed.
//!
//! A fault without effect is an error, and so is a fault that the hosts cannot inject: no fault is skipped. The victims are
//! drawn from the run's seed, so that a seed repeats a run as far as real processes allow.

pub mod backup;
pub mod bootstrap;
pub mod clock;
pub mod combined;
pub mod connection_flood;
pub mod corruption;
pub mod disk;
pub mod disk_stall;
pub mod disk_wipe;
pub mod group_flood;
pub mod half_down;
pub mod known_loss_cases;
pub mod membership;
pub mod memory;
pub mod netem;
pub mod network;
pub mod process;
pub mod slow_sync;
pub mod snapshot_corruption;
pub mod syscalls;
pub mod upgrade;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::LocalBoxFuture;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::hosts::{Hosts, PACKET_BYTES, ProbeResult};
use crate::test_cluster::{TestCluster, poll_until};

/// Time-out of a probe packet, on a link that must be whole and on one that must be cut.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const PROBE_PACKETS: usize = 10;
/// Limit for an effect to show: a new leader, a dead process.
pub(crate) const EFFECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Limit until every shard has all its replicas again.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(90);
/// Directory in which a node keeps its damaged store until its rebuild is complete.
const QUARANTINE_DIR: &str = "store.damaged";
/// How many times `wait_whole` starts nodes that ended by themselves.
const RESTARTS_MAX: usize = 4;

/// The cluster under test and the faults' shared state.
#[derive(Debug)]
pub struct FaultContext {
    /// The cluster.
    pub cluster: TestCluster,
    /// Hosts and links that the nodes run on.
    pub hosts: Hosts,
    /// Random numbers, seeded by the run.
    pub rng: StdRng,
    /// Users of the workload, to look up the leaders of their shards.
    pub users: Vec<String>,
    /// Nodes that an active fault has struck. Other faults leave them alone.
    pub faulted: Vec<u16>,
    /// The nodes of the cluster. Other hosts have no node yet, or one that has left.
    pub members: Vec<u16>,
    /// Replicas of each shard.
    pub replicas: usize,
    /// The node whose disk is damaged, once there is one. Damage may stay undetected until it is read. With a second damaged
    /// node a shard could lose its majority.
    pub bad_disk_node: Option<u16>,
}

/// A step of a fault.
pub type FaultFuture<'a, T = ()> = LocalBoxFuture<'a, Result<T>>;

/// A fault that can be injected, proved and healed.
pub trait Fault {
    /// Description of the fault.
    fn description(&self) -> String;

    /// Whether a majority of every shard's replicas stays up and connected.
    fn keeps_majority(&self) -> bool {
        true
    }

    /// Whether the cluster repairs the damage by itself as soon as it detects it. Such a fault lasts until the cluster is
    /// whole, not for a set time.
    fn is_self_healing(&self) -> bool {
        false
    }

    /// Nodes that no other fault may strike until this one is healed. Known once it is injected.
    fn targets(&self) -> Vec<u16> {
        Vec::new()
    }

    /// Injects the fault.
    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a>;

    /// Proves that the fault has an effect, and returns the evidence.
    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String>;

    /// Called repeatedly while the fault lasts. Returns true when the fault has completed all its steps.
    fn advance<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async { Ok(true) })
    }

    /// Removes the fault. The caller waits until the cluster has recovered.
    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a>;
}

impl FaultContext {
    /// How many hosts for nodes there are.
    #[must_use]
    pub fn nodes(&self) -> u16 {
        self.hosts.nodes()
    }

    /// How many nodes may be missing while every shard keeps its majority.
    #[must_use]
    pub fn minority(&self) -> u16 {
        (self.replicas as u16 - 1) / 2
    }

    /// Any node that no other fault has struck.
    pub fn random_node(&mut self) -> u16 {
        let candidates = self.members_except(&self.faulted);
        candidates[self.rng.random_range(0..candidates.len())]
    }

    /// `count` different nodes that no other fault has struck, in random order.
    pub fn random_nodes(&mut self, count: u16) -> Vec<u16> {
        let mut nodes = self.members_except(&self.faulted);
        while nodes.len() > usize::from(count) {
            let index = self.rng.random_range(0..nodes.len());
            nodes.swap_remove(index);
        }
        nodes.shuffle(&mut self.rng);
        nodes
    }

    /// The node whose disk may be damaged: drawn once, then the same for the whole run. Never node 1, which holds the
    /// administrator's token.
    ///
    /// # Errors
    /// When another fault has struck that node.
    pub fn bad_disk_node(&mut self) -> Result<u16> {
        let mut nodes = self.random_nodes(self.nodes());
        nodes.retain(|node| *node != 1 && self.bad_disk_node.is_none_or(|bad| bad == *node));
        let node = nodes
            .pop()
            .context("another fault has struck the node with the damaged disk")?;
        self.bad_disk_node = Some(node);
        Ok(node)
    }

    /// All nodes of the cluster except these.
    #[must_use]
    pub fn members_except(&self, nodes: &[u16]) -> Vec<u16> {
        let members = self.members.iter().copied();
        members.filter(|node| !nodes.contains(node)).collect()
    }

    /// A node that leads a shard and that no other fault has struck, with a user of that shard.
    ///
    /// # Errors
    /// When no such leader is found in time.
    pub async fn random_leader(&mut self) -> Result<(u16, String)> {
        let index = self.rng.random_range(0..self.users.len());
        let mut users = self.users.clone();
        users.rotate_left(index);
        poll_until(
            EFFECT_TIMEOUT,
            "a leader that no other fault has struck",
            async || {
                for user in &users {
                    let leader = self.cluster.leader_of(user).await?;
                    if !self.faulted.contains(&leader) {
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
    /// When they cannot be sent.
    pub async fn probe(&self, from: u16, to: u16) -> Result<ProbeResult> {
        self.hosts
            .probe(from, to, PROBE_PACKETS, PACKET_BYTES, PROBE_TIMEOUT)
            .await
    }

    /// Checks that no packet passes from one host to the other.
    ///
    /// # Errors
    /// When a packet arrives.
    pub async fn verify_link_down(&self, from: u16, to: u16) -> Result<()> {
        let result = self.probe(from, to).await?;
        ensure!(
            result.all_lost(),
            "the link from host {from} to host {to} is not cut: {} of {} packets arrived",
            result.packets.len(),
            result.sent
        );
        Ok(())
    }

    /// Checks that every packet passes from one host to the other.
    ///
    /// # Errors
    /// When a packet is lost.
    pub async fn verify_link_up(&self, from: u16, to: u16) -> Result<()> {
        let result = self.probe(from, to).await?;
        ensure!(
            result.all_received(),
            "the link from host {from} to host {to} is not whole: {} of {} packets arrived",
            result.packets.len(),
            result.sent
        );
        Ok(())
    }

    /// Checks that every link between nodes and clients is whole.
    ///
    /// # Errors
    /// When a packet is lost on any link.
    pub async fn verify_all_links_up(&self) -> Result<()> {
        for from in 0..=self.nodes() {
            for to in (0..=self.nodes()).filter(|to| *to != from) {
                self.verify_link_up(from, to).await?;
            }
        }
        Ok(())
    }

    /// Waits until a node outside `than` leads the user's shard, as seen by the nodes outside `than`.
    ///
    /// # Errors
    /// When there is no such leader in time.
    pub async fn wait_other_leader(&self, user: &str, excluded: &[u16]) -> Result<u16> {
        let shard = self.cluster.shard_of(user);
        let description = format!("a leader of shard {shard} outside nodes {excluded:?}");
        poll_until(EFFECT_TIMEOUT, &description, async || {
            for k in self.members_except(excluded) {
                // A node that has just joined the majority may not answer yet.
                if let Ok(Some(leader)) = self.cluster.leader_seen_by(k, shard).await
                    && !excluded.contains(&leader)
                {
                    return Ok(Some(leader));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Starts those of these nodes that do not run. Does not wait until they are ready.
    ///
    /// # Errors
    /// When a process does not start.
    pub fn start(&mut self, nodes: &[u16]) -> Result<()> {
        for k in nodes {
            let node = self.cluster.local.node_mut(*k);
            if !node.is_running() {
                node.start().context("after the heal")?;
            }
        }
        Ok(())
    }

    /// Waits until every node is ready and every shard has all its replicas, each with a vote. Restarts a node that ends
    /// meanwhile because it finds damage on its disk, as a service manager would.
    ///
    /// # Errors
    /// When the cluster is not whole in time.
    pub async fn wait_healthy(&mut self) -> Result<()> {
        let mut restarts_left = RESTARTS_MAX;
        loop {
            while let Err(error) = self.wait_ready().await {
                let stopped = self.stopped_nodes();
                if stopped.is_empty() || restarts_left == 0 {
                    return Err(error);
                }
                restarts_left -= 1;
                self.cluster
                    .record_fault(format!("nodes {stopped:?} ended and are started again"));
                self.start(&stopped)?;
            }
            let description = "every shard has all its replicas, and no node keeps a damaged store";
            let healthy = poll_until(HEALTHY_TIMEOUT, description, async || {
                // A node may find damage only now, and end.
                if !self.stopped_nodes().is_empty() {
                    return Ok(Some(false));
                }
                Ok(self.is_healthy().await?.then_some(true))
            });
            if healthy.await? {
                return Ok(());
            }
        }
    }

    async fn wait_ready(&mut self) -> Result<()> {
        for k in &self.members {
            self.cluster.local.node_mut(*k).wait_ready().await?;
        }
        Ok(())
    }

    /// Nodes of the cluster that do not run.
    fn stopped_nodes(&mut self) -> Vec<u16> {
        let mut stopped = self.members.clone();
        stopped.retain(|k| !self.cluster.local.node_mut(*k).is_running());
        stopped
    }

    async fn is_healthy(&self) -> Result<bool> {
        let mut nodes = self.cluster.local.nodes().iter();
        if nodes.any(|node| node.data_dir().join(QUARANTINE_DIR).exists()) {
            return Ok(false);
        }
        self.cluster.has_replicas(self.replicas).await
    }
}
