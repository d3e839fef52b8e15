//! Membership changes under load: nodes join, leave, lose their disks, go down with their zone, and
//! change addresses.
//!
//! Each change is disrupted midway: another node is killed or, if a node is already down, has its
//! connections reset. The cluster's bootstrap is also disrupted, by [random
//! kills](super::bootstrap_kills).

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use roost_admin_client::AdminError;
use roost_proto::admin::{RecoverShardRequest, Shard, StatusResponse};
use roost_proto::storage::NodeState;
use tokio::time::sleep;

use super::process::one_user_per_shard;
use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::{TestCluster, poll_until};

/// Number of zones, assigned to nodes round-robin.
const ZONES: u16 = 3;
/// Number of nodes that join concurrently.
const CONCURRENT_JOINS: usize = 2;
/// Timeout for replicas to reach the placement that a change requires.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for in-flight entries to replicate after a node dies. Everything accepted later
/// reaches both remaining nodes.
const CATCH_UP_DELAY: Duration = Duration::from_secs(2);
/// Offset from a node's default peer port to its new one.
const PORT_OFFSET: u16 = 1_000;

/// Settings for all nodes: a node that restarts on an empty disk replaces its unresponsive former
/// identity after 3 s.
pub const SETTINGS: &str = "[cluster]\nreplace_after_ms = 3000\n";

/// Assigns each node to a zone.
pub fn prepare(cluster: &mut TestCluster, nodes: u16) {
    for node in 1..=nodes {
        cluster.local.node_mut(node).overrides_mut().toml = zone_config(node);
    }
}

fn zone_config(node: u16) -> String {
    format!("[cluster]\nzone = \"zone-{}\"\n", node % ZONES)
}

/// The kind of membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Two nodes with empty disks join concurrently.
    Join,
    /// Like `Join`, but one of the new nodes loses its disk while replicas move to it.
    JoinAndLoseDisk,
    /// A node leaves, and its process stops.
    Remove,
    /// A node dies permanently, and an administrator declares it lost.
    Replace,
    /// A node restarts on an empty disk and replaces its former identity.
    LostVolume,
    /// Two of a shard's three nodes restart on empty disks because their volumes are not mounted.
    /// The volumes are then mounted again.
    UnmountedVolumes,
    /// Two of a shard's three nodes lose their disks, and an administrator recovers the shard from
    /// the third node. The two nodes then rejoin.
    ShardRecovery,
    /// All nodes in a zone are killed.
    ZoneLost,
    /// A node restarts with a different peer address.
    AddressChange,
}

/// A fault that changes the cluster's membership.
#[derive(Debug)]
pub struct MembershipChange {
    change: Change,
    /// The affected nodes.
    nodes: Vec<u16>,
    /// Id of the first affected node before the change; empty for a new node.
    old_node_id: String,
    /// The node's peer port after [`Change::AddressChange`].
    new_peer_port: u16,
    is_disrupted: bool,
}

impl MembershipChange {
    /// Creates the fault for the given change.
    #[must_use]
    pub fn new(change: Change) -> Self {
        Self {
            change,
            nodes: Vec::new(),
            old_node_id: String::new(),
            new_peer_port: 0,
            is_disrupted: false,
        }
    }

    /// Starts up to `count` new nodes on hosts that have no data yet.
    fn join(ctx: &mut FaultContext, count: usize) -> Result<Vec<u16>> {
        let hosts = 1..=ctx.nodes();
        let is_new = |node: &u16| {
            !ctx.members.contains(node) && !ctx.cluster.local.node(*node).data_dir().exists()
        };
        let new_nodes: Vec<u16> = hosts.filter(is_new).take(count).collect();
        ensure!(!new_nodes.is_empty(), "no unused hosts are left");
        for node in &new_nodes {
            ctx.cluster.record_fault(format!("node {node} joins"));
            ctx.cluster.local.node_mut(*node).start()?;
            ctx.members.push(*node);
        }
        Ok(new_nodes)
    }

    /// Adds a node if necessary. A node can leave only if the number of nodes exceeds the
    /// replication factor.
    async fn ensure_spare_node(ctx: &mut FaultContext) -> Result<()> {
        if ctx.members.len() > ctx.replicas {
            return Ok(());
        }
        let new_nodes = Self::join(ctx, 1)?;
        poll_until(
            PLACEMENT_TIMEOUT,
            "the spare node to receive replicas",
            async || Ok(Self::is_settled(ctx, &new_nodes).await?.then_some(())),
        )
        .await
    }

    /// Whether all of `nodes` hold replicas and no move is in progress.
    async fn is_settled(ctx: &FaultContext, nodes: &[u16]) -> Result<bool> {
        // A node that has just started may not respond yet.
        let Ok(status) = ctx.cluster.admin()?.status().await else {
            return Ok(false);
        };
        let is_in_use =
            |node: &u16| node_id(ctx, &status, *node).is_some_and(|id| has_replica(&status, id));
        Ok(status.moves.is_empty() && nodes.iter().all(is_in_use))
    }

    /// Finds two nodes that hold two of the three replicas of a user shard. The meta shard must
    /// keep its majority without them, so that it is still able to declare their disks lost.
    async fn find_shard_majority(ctx: &FaultContext) -> Result<Vec<u16>> {
        let status = ctx.cluster.admin()?.status().await?;
        let has_replica_on = |shard: &Shard, node: u16| {
            let id = node_id(ctx, &status, node);
            shard
                .replicas
                .iter()
                .any(|replica| Some(replica.node.as_str()) == id)
        };
        let (meta, shards) = status
            .shards
            .split_last()
            .context("the cluster has no shards")?;
        let pairs = ctx.members.iter().flat_map(|a| {
            let other_nodes = ctx.members.iter().filter(move |b| *b > a);
            other_nodes.map(move |b| (*a, *b))
        });
        let mut pairs =
            pairs.filter(|(a, b)| !(has_replica_on(meta, *a) && has_replica_on(meta, *b)));
        let pair = pairs.find(|(a, b)| {
            shards
                .iter()
                .any(|shard| has_replica_on(shard, *a) && has_replica_on(shard, *b))
        });
        let (a, b) = pair.context("no two nodes share a shard")?;
        Ok(vec![a, b])
    }

    /// Returns the location of a node's volume while it is unmounted.
    fn unmounted_path(ctx: &FaultContext, node: u16) -> PathBuf {
        ctx.cluster.directory().join(format!("volume-{node}"))
    }

    /// Kills both nodes permanently and recovers each shard that lost its majority. The second kill
    /// is delayed so that the third node has every accepted message, because this fault must not
    /// lose any.
    async fn recover(ctx: &mut FaultContext, nodes: &[u16]) -> Result<()> {
        let status = ctx.cluster.admin()?.status().await?;
        let ids: Vec<_> = nodes
            .iter()
            .map(|node_number| node_id(ctx, &status, *node_number))
            .collect();
        let is_lost = |shard: &&Shard| {
            let replicas = || shard.replicas.iter().map(|replica| &*replica.node);
            ids.iter()
                .all(|id| replicas().any(|node| Some(node) == *id))
        };
        let shards = status.shards.iter().filter(is_lost);
        let shards: Vec<u32> = shards.map(|shard| shard.id).collect();
        for node_number in nodes {
            ctx.cluster.kill(*node_number).await?;
            fs::remove_dir_all(ctx.cluster.local.node(*node_number).data_dir())?;
            sleep(CATCH_UP_DELAY).await;
        }
        let names = nodes
            .iter()
            .map(|node_number| ctx.cluster.local.node(*node_number).name().to_owned());
        let lost_nodes: Vec<String> = names.collect();
        for shard in shards {
            ctx.cluster
                .record_fault(format!("recovering shard {shard}"));
            poll_until(PLACEMENT_TIMEOUT, "the shard to be recovered", async || {
                let request = RecoverShardRequest {
                    shard,
                    lost_nodes: lost_nodes.clone(),
                    ..RecoverShardRequest::default()
                };
                match ctx.cluster.admin()?.recover_shard(request).await {
                    Ok(response) => Ok((!response.in_progress).then_some(())),
                    // The nodes may still be considered responsive for a while.
                    Err(AdminError::Rejected(_) | AdminError::Unavailable(_)) => Ok(None),
                    Err(error) => Err(error.into()),
                }
            })
            .await?;
        }
        Ok(())
    }

    async fn set_node_state(ctx: &FaultContext, node: u16, state: NodeState) -> Result<()> {
        let name = ctx.cluster.local.node(node).name().to_owned();
        poll_until(
            EFFECT_TIMEOUT,
            &format!("node {node} to be marked {state:?}"),
            async || match ctx.cluster.admin()?.set_node_state(&name, state).await {
                Ok(_) => Ok(Some(())),
                // A dead node may still be considered responsive for a while, and the meta shard
                // may have no leader.
                Err(AdminError::Rejected(_) | AdminError::Unavailable(_)) => Ok(None),
                Err(error) => Err(error.into()),
            },
        )
        .await
    }

    /// Kills and restarts another node. If a node is already down, resets the other node's
    /// connections instead.
    async fn disrupt(&mut self, ctx: &mut FaultContext) -> Result<()> {
        self.is_disrupted = true;
        if self.change == Change::JoinAndLoseDisk {
            let node_number = self.nodes[0];
            ctx.cluster.kill(node_number).await?;
            ctx.cluster
                .record_fault(format!("node {node_number} loses its disk"));
            let node = ctx.cluster.local.node_mut(node_number);
            fs::remove_dir_all(node.data_dir())?;
            return Ok(node.start()?);
        }
        let other_nodes = ctx.members_except(&self.nodes);
        let other = other_nodes[ctx.rng.random_range(0..other_nodes.len())];
        if matches!(self.change, Change::Join | Change::Remove) {
            ctx.cluster.kill(other).await?;
            return ctx.start(&[other]);
        }
        ctx.cluster
            .record_fault(format!("resetting all connections of node {other}"));
        ctx.hosts.reset_connections(other).await?;
        Ok(())
    }
}

/// Returns a node's id, if the node is registered in the cluster.
fn node_id<'s>(
    ctx: &FaultContext,
    status: &'s StatusResponse,
    node_number: u16,
) -> Option<&'s str> {
    let name = ctx.cluster.local.node(node_number).name();
    let mut nodes = status.nodes.iter();
    // If the node lost its disk, its previous identity is listed as lost.
    let node = nodes.find(|node| node.name == name && node.state() != NodeState::Lost);
    node.map(|node| node.id.as_str())
}

fn has_replica(status: &StatusResponse, node: &str) -> bool {
    let mut replicas = status.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.any(|replica| replica.node == node)
}

impl Fault for MembershipChange {
    fn description(&self) -> String {
        match self.change {
            Change::Join => "nodes join while another node is killed",
            Change::JoinAndLoseDisk => "nodes join, and one of them loses its disk during the join",
            Change::Remove => "a node leaves while another node is killed",
            Change::Replace => "a node dies permanently and is replaced",
            Change::LostVolume => {
                "a node restarts on an empty disk and replaces its former identity"
            }
            Change::UnmountedVolumes => "two nodes temporarily run without their volumes",
            Change::ShardRecovery => "a shard loses two of its three disks and is recovered",
            Change::ZoneLost => "all nodes in a zone are killed with SIGKILL",
            Change::AddressChange => "a node restarts with a different peer address",
        }
        .to_owned()
    }

    fn keeps_majority(&self) -> bool {
        !matches!(
            self.change,
            Change::UnmountedVolumes | Change::ShardRecovery
        )
    }

    fn targets(&self) -> Vec<u16> {
        self.nodes.clone()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            if matches!(self.change, Change::Join | Change::JoinAndLoseDisk) {
                self.nodes = Self::join(ctx, CONCURRENT_JOINS)?;
                return Ok(());
            }
            if matches!(self.change, Change::Remove | Change::Replace) {
                Self::ensure_spare_node(ctx).await?;
            }
            if self.change == Change::ShardRecovery {
                self.nodes = Self::find_shard_majority(ctx).await?;
                return Self::recover(ctx, &self.nodes).await;
            }
            let node_number = ctx.random_node();
            self.nodes = match self.change {
                Change::ZoneLost => {
                    let members = ctx.members.iter().copied();
                    members
                        .filter(|other| other % ZONES == node_number % ZONES)
                        .collect()
                }
                Change::UnmountedVolumes => Self::find_shard_majority(ctx).await?,
                // The nodes take turns, so that repetitions replace every disk.
                Change::LostVolume => {
                    ctx.members.rotate_right(1);
                    vec![ctx.members[0]]
                }
                _ => vec![node_number],
            };
            let node_number = self.nodes[0];
            let status = ctx.cluster.admin()?.status().await?;
            let id = node_id(ctx, &status, node_number)
                .context("the node is not registered in the cluster")?;
            self.old_node_id = id.to_owned();
            if self.change == Change::Remove {
                ctx.cluster
                    .record_fault(format!("node {node_number} leaves"));
                return Self::set_node_state(ctx, node_number, NodeState::Leaving).await;
            }
            for node_number in &self.nodes {
                ctx.cluster.kill(*node_number).await?;
                if self.change == Change::UnmountedVolumes {
                    let volume = Self::unmounted_path(ctx, *node_number);
                    let node = ctx.cluster.local.node_mut(*node_number);
                    fs::rename(node.data_dir(), volume)?;
                    node.start()?;
                }
            }
            let node = ctx.cluster.local.node_mut(node_number);
            match self.change {
                Change::Replace => Self::set_node_state(ctx, node_number, NodeState::Lost).await,
                Change::LostVolume => {
                    fs::remove_dir_all(node.data_dir())?;
                    Ok(node.start()?)
                }
                Change::AddressChange => {
                    let mut address = node.peer_address();
                    // A second address change restores the default address.
                    let base_config = zone_config(node_number);
                    if node.overrides_mut().toml == base_config {
                        address.set_port(address.port() + PORT_OFFSET);
                    }
                    self.new_peer_port = address.port();
                    node.overrides_mut().toml =
                        format!("{base_config}[listen]\npeer = \"{address}\"\n");
                    Ok(node.start()?)
                }
                _ => Ok(()),
            }
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let nodes = &self.nodes;
            let node_number = self.nodes[0];
            if self.change == Change::ZoneLost {
                let mut leaders = Vec::new();
                for user in one_user_per_shard(ctx) {
                    leaders.push(ctx.wait_for_other_leader(&user, nodes).await?);
                }
                return Ok(format!(
                    "nodes {nodes:?} are dead; nodes {leaders:?} lead the shards"
                ));
            }
            if self.change == Change::UnmountedVolumes {
                for node_number in nodes {
                    let node = ctx.cluster.local.node(*node_number);
                    poll_until(
                        EFFECT_TIMEOUT,
                        "the node with an empty disk to report that its old disk is needed",
                        async || {
                            let response = node.get("/readyz").await;
                            let is_waiting = response
                                .is_ok_and(|response| response.body.contains("needs that disk"));
                            Ok(is_waiting.then_some(()))
                        },
                    )
                    .await?;
                }
                return Ok(format!(
                    "the cluster still needs the disks of nodes {nodes:?}"
                ));
            }
            poll_until(
                EFFECT_TIMEOUT,
                "the membership change to take effect",
                async || {
                    let Ok(status) = ctx.cluster.admin()?.status().await else {
                        return Ok(None);
                    };
                    let current_id = node_id(ctx, &status, node_number);
                    let old_node = status.nodes.iter().find(|node| node.id == self.old_node_id);
                    let state = old_node.map(|node| node.state());
                    let announcement = "updated this node's record in the meta shard";
                    let effect = match self.change {
                        Change::Join | Change::JoinAndLoseDisk => current_id
                            .map(|id| format!("node {node_number} joined the cluster as {id}")),
                        Change::LostVolume => current_id
                            .filter(|id| *id != self.old_node_id)
                            .map(|id| format!("node {node_number} rejoined the cluster as {id}")),
                        Change::ShardRecovery => match status.recoveries.len() {
                            0 => None,
                            count => Some(format!(
                                "the disks of nodes {nodes:?} are lost; recoveries: {count}"
                            )),
                        },
                        Change::AddressChange => {
                            let log = ctx.cluster.log(node_number)?;
                            let log_line =
                                log.lines().rev().find(|line| line.contains(announcement));
                            log_line
                                .filter(|line| line.contains(&self.new_peer_port.to_string()))
                                .map(|_| {
                                    format!(
                                        "node {node_number} is registered with peer port {}",
                                        self.new_peer_port
                                    )
                                })
                        }
                        _ => match state {
                            Some(NodeState::Serving) => None,
                            Some(state) => Some(format!("node {node_number} is {state:?}")),
                            None => Some(format!("node {node_number} has already left")),
                        },
                    };
                    Ok(effect)
                },
            )
            .await
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            if !self.is_disrupted {
                self.disrupt(ctx).await?;
            }
            match self.change {
                Change::Join | Change::JoinAndLoseDisk | Change::LostVolume => {
                    Self::is_settled(ctx, &self.nodes).await
                }
                Change::Remove | Change::Replace => {
                    let Ok(status) = ctx.cluster.admin()?.status().await else {
                        return Ok(false);
                    };
                    let is_removed = status.nodes.iter().all(|node| node.id != self.old_node_id);
                    Ok(is_removed && status.moves.is_empty())
                }
                Change::UnmountedVolumes
                | Change::ShardRecovery
                | Change::ZoneLost
                | Change::AddressChange => Ok(true),
            }
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            match self.change {
                Change::Remove | Change::Replace => {
                    let node = self.nodes[0];
                    ctx.members.retain(|member| *member != node);
                    if ctx.cluster.local.node_mut(node).is_running() {
                        ctx.cluster.kill(node).await?;
                    }
                    Ok(())
                }
                Change::UnmountedVolumes => {
                    for node in &self.nodes {
                        ctx.cluster.kill(*node).await?;
                        let volume = Self::unmounted_path(ctx, *node);
                        let directory = ctx.cluster.local.node(*node).data_dir();
                        fs::remove_dir_all(&directory)?;
                        fs::rename(volume, directory)?;
                    }
                    ctx.start(&self.nodes)
                }
                _ => ctx.start(&self.nodes),
            }
        })
    }
}
