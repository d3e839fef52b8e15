//! Changes of the cluster's nodes while it serves: nodes join, leave, lose their disks or their zone, and get new addresses.
//!
//! Each change is disturbed: another node is killed in the middle of it or, if a node is missing already, loses its
//! connections. The cluster is created in a [race](super::bootstrap).

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;
use roost_admin_client::AdminError;
use roost_proto::admin::{RecoverShardRequest, Shard, StatusResponse};
use roost_proto::storage::NodeState;
use tokio::time::sleep;

use super::process::distinct_shards;
use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::{TestCluster, until};

/// Zones of the nodes, in turn.
const ZONES: u16 = 3;
/// How many nodes join at once.
const JOIN_AT_ONCE: usize = 2;
/// Limit until the replicas are placed as a change needs them.
const SETTLED_LIMIT: Duration = Duration::from_secs(60);
/// After the death of a node, the other two have everything that is accepted from then on. This is time for what was on its way.
const CAUGHT_UP_AFTER: Duration = Duration::from_secs(2);
/// Distance from a node's usual port for other nodes to its new one.
const PORTS_AWAY: u16 = 1_000;

/// Settings of all nodes: an empty disk takes the place of a silent node's after 3 s.
pub const SETTINGS: &str = "[cluster]\nreplace_after_ms = 3000\n";

/// Puts each node into a zone.
pub fn prepare(cluster: &mut TestCluster, nodes: u16) {
    for k in 1..=nodes {
        cluster.local.node_mut(k).overrides_mut().toml = zone(k);
    }
}

fn zone(k: u16) -> String {
    format!("[cluster]\nzone = \"zone-{}\"\n", k % ZONES)
}

/// What happens to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Two nodes with empty disks join at once.
    Join,
    /// The same, and one of them loses its disk while replicas move there.
    JoinAndLose,
    /// A node leaves, and its process ends.
    Remove,
    /// A node dies for good, and an administrator says so.
    Replace,
    /// A node starts again on an empty disk, and takes its own place.
    LostVolume,
    /// Two of a shard's three nodes start again on empty disks, because their volumes are not mounted. Then the volumes are back.
    Unmounted,
    /// Two of a shard's three nodes lose their disks, and an administrator recovers the shard from the third. Then they join again.
    Recovered,
    /// All nodes of a zone are killed.
    ZoneLost,
    /// A node starts again with another address for other nodes.
    Renamed,
}

/// A change of the cluster's nodes.
#[derive(Debug)]
pub struct Growth {
    change: Change,
    /// The nodes that it is about.
    nodes: Vec<u16>,
    /// The id of the first of them before the change; empty for a new node.
    id: String,
    /// The port at which other nodes reach it after [`Change::Renamed`].
    port: u16,
    is_disturbed: bool,
}

impl Growth {
    /// This change.
    #[must_use]
    pub fn of(change: Change) -> Self {
        Self {
            change,
            nodes: Vec::new(),
            id: String::new(),
            port: 0,
            is_disturbed: false,
        }
    }

    /// Lets new nodes join, as far as there are hosts without data.
    fn join(field: &mut Field, count: usize) -> Result<Vec<u16>> {
        let hosts = 1..=field.nodes();
        let is_new = |k: &u16| {
            !field.members.contains(k) && !field.cluster.local.node(*k).data_dir().exists()
        };
        let new: Vec<u16> = hosts.filter(is_new).take(count).collect();
        ensure!(!new.is_empty(), "every host has run a node already");
        for k in &new {
            field.cluster.fault(format!("node {k} joins"));
            field.cluster.local.node_mut(*k).start()?;
            field.members.push(*k);
        }
        Ok(new)
    }

    /// A node can only leave if there are more nodes than copies of a shard.
    async fn make_room(field: &mut Field) -> Result<()> {
        if field.members.len() > field.replicas {
            return Ok(());
        }
        let new = Self::join(field, 1)?;
        until(SETTLED_LIMIT, "a spare node has replicas", async || {
            Ok(Self::settled(field, &new).await?.then_some(()))
        })
        .await
    }

    /// Whether these nodes hold replicas, and no replica is on its way.
    async fn settled(field: &Field, nodes: &[u16]) -> Result<bool> {
        // A node that has just started may not answer yet.
        let Ok(status) = field.cluster.admin()?.status().await else {
            return Ok(false);
        };
        let is_in_use = |k: &u16| id_of(field, &status, *k).is_some_and(|id| holds(&status, id));
        Ok(status.moves.is_empty() && nodes.iter().all(is_in_use))
    }

    /// Two nodes that have two of the three replicas of a user shard. The meta shard keeps its majority, so that it could give up
    /// their disks.
    async fn majority_of_a_shard(field: &Field) -> Result<Vec<u16>> {
        let status = field.cluster.admin()?.status().await?;
        let on = |shard: &Shard, k: u16| {
            let id = id_of(field, &status, k);
            shard
                .replicas
                .iter()
                .any(|replica| Some(replica.node.as_str()) == id)
        };
        let (meta, shards) = status.shards.split_last().context("there are no shards")?;
        let pairs = field.members.iter().flat_map(|a| {
            let others = field.members.iter().filter(move |b| *b > a);
            others.map(move |b| (*a, *b))
        });
        let mut pairs = pairs.filter(|(a, b)| !(on(meta, *a) && on(meta, *b)));
        let pair = pairs.find(|(a, b)| shards.iter().any(|shard| on(shard, *a) && on(shard, *b)));
        let (a, b) = pair.context("no two nodes share a shard")?;
        Ok(vec![a, b])
    }

    /// Where the volume of node `k` is while it is not mounted.
    fn unmounted(field: &Field, k: u16) -> PathBuf {
        field.cluster.directory().join(format!("volume-{k}"))
    }

    /// Kills both nodes for good, and recovers each shard that has no majority left. The second node dies some time after the first, so
    /// that the third one has everything that was accepted, and nothing may be lost.
    async fn recover(field: &mut Field, nodes: &[u16]) -> Result<()> {
        let status = field.cluster.admin()?.status().await?;
        let ids: Vec<_> = nodes.iter().map(|k| id_of(field, &status, *k)).collect();
        let is_lost = |shard: &&Shard| {
            let replicas = || shard.replicas.iter().map(|replica| &*replica.node);
            ids.iter()
                .all(|id| replicas().any(|node| Some(node) == *id))
        };
        let shards = status.shards.iter().filter(is_lost);
        let shards: Vec<u32> = shards.map(|shard| shard.id).collect();
        for k in nodes {
            field.cluster.kill(*k).await?;
            fs::remove_dir_all(field.cluster.local.node(*k).data_dir())?;
            sleep(CAUGHT_UP_AFTER).await;
        }
        let names = nodes
            .iter()
            .map(|k| field.cluster.local.node(*k).name().to_owned());
        let lost: Vec<String> = names.collect();
        for shard in shards {
            field.cluster.fault(format!("shard {shard} is recovered"));
            until(SETTLED_LIMIT, "a shard is recovered", async || {
                let request = RecoverShardRequest {
                    shard,
                    lost: lost.clone(),
                    ..RecoverShardRequest::default()
                };
                match field.cluster.admin()?.recover_shard(request).await {
                    Ok(response) => Ok((!response.in_progress).then_some(())),
                    // The nodes may count as answering for a while.
                    Err(AdminError::Rejected(_) | AdminError::Unavailable(_)) => Ok(None),
                    Err(error) => Err(error.into()),
                }
            })
            .await?;
        }
        Ok(())
    }

    async fn set(field: &Field, k: u16, state: NodeState) -> Result<()> {
        let name = field.cluster.local.node(k).name().to_owned();
        until(
            EFFECT_LIMIT,
            &format!("node {k} is {state:?}"),
            async || match field.cluster.admin()?.set_node_state(&name, state).await {
                Ok(_) => Ok(Some(())),
                // A dead node may count as answering for a while, and the meta shard may have no leader.
                Err(AdminError::Rejected(_) | AdminError::Unavailable(_)) => Ok(None),
                Err(error) => Err(error.into()),
            },
        )
        .await
    }

    /// Kills another node and starts it again. If a node is missing already, the other loses its connections instead.
    async fn disturb(&mut self, field: &mut Field) -> Result<()> {
        self.is_disturbed = true;
        if self.change == Change::JoinAndLose {
            let k = self.nodes[0];
            field.cluster.kill(k).await?;
            field.cluster.fault(format!("node {k} loses its disk"));
            let node = field.cluster.local.node_mut(k);
            fs::remove_dir_all(node.data_dir())?;
            return Ok(node.start()?);
        }
        let others = field.others(&self.nodes);
        let other = others[field.chance.random_range(0..others.len())];
        if matches!(self.change, Change::Join | Change::Remove) {
            field.cluster.kill(other).await?;
            return field.start(&[other]);
        }
        field
            .cluster
            .fault(format!("reset of all connections of node {other}"));
        field.hosts.reset(other).await?;
        Ok(())
    }
}

/// The id of node `k`, if the cluster knows it.
fn id_of<'s>(field: &Field, status: &'s StatusResponse, k: u16) -> Option<&'s str> {
    let name = field.cluster.local.node(k).name();
    let mut nodes = status.nodes.iter();
    // Its former self counts as lost, if its disk was.
    let node = nodes.find(|node| node.name == name && node.state() != NodeState::Lost);
    node.map(|node| node.id.as_str())
}

fn holds(status: &StatusResponse, node: &str) -> bool {
    let mut replicas = status.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.any(|replica| replica.node == node)
}

impl Fault for Growth {
    fn name(&self) -> String {
        match self.change {
            Change::Join => "nodes join, and another one is killed meanwhile",
            Change::JoinAndLose => "nodes join, and one of them loses its disk meanwhile",
            Change::Remove => "a node leaves, and another one is killed meanwhile",
            Change::Replace => "a node is dead for good and replaced",
            Change::LostVolume => "a node starts again on an empty disk and takes its own place",
            Change::Unmounted => "two nodes run for a while without their volumes",
            Change::Recovered => "two of a shard's three disks are lost, and it is recovered",
            Change::ZoneLost => "kill -9 of all nodes of a zone",
            Change::Renamed => "a node starts again with another address",
        }
        .to_owned()
    }

    fn keeps_majority(&self) -> bool {
        !matches!(self.change, Change::Unmounted | Change::Recovered)
    }

    fn victims(&self) -> Vec<u16> {
        self.nodes.clone()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            if matches!(self.change, Change::Join | Change::JoinAndLose) {
                self.nodes = Self::join(field, JOIN_AT_ONCE)?;
                return Ok(());
            }
            if matches!(self.change, Change::Remove | Change::Replace) {
                Self::make_room(field).await?;
            }
            if self.change == Change::Recovered {
                self.nodes = Self::majority_of_a_shard(field).await?;
                return Self::recover(field, &self.nodes).await;
            }
            let k = field.any_node();
            self.nodes = match self.change {
                Change::ZoneLost => {
                    let members = field.members.iter().copied();
                    members.filter(|other| other % ZONES == k % ZONES).collect()
                }
                Change::Unmounted => Self::majority_of_a_shard(field).await?,
                _ => vec![k],
            };
            let k = self.nodes[0];
            let status = field.cluster.admin()?.status().await?;
            let id = id_of(field, &status, k).context("the cluster does not know the node")?;
            self.id = id.to_owned();
            if self.change == Change::Remove {
                field.cluster.fault(format!("node {k} leaves"));
                return Self::set(field, k, NodeState::Leaving).await;
            }
            for k in &self.nodes {
                field.cluster.kill(*k).await?;
                if self.change == Change::Unmounted {
                    let volume = Self::unmounted(field, *k);
                    let node = field.cluster.local.node_mut(*k);
                    fs::rename(node.data_dir(), volume)?;
                    node.start()?;
                }
            }
            let node = field.cluster.local.node_mut(k);
            match self.change {
                Change::Replace => Self::set(field, k, NodeState::Lost).await,
                Change::LostVolume => {
                    fs::remove_dir_all(node.data_dir())?;
                    Ok(node.start()?)
                }
                Change::Renamed => {
                    let mut address = node.peer_address();
                    // The second time it gets its usual address back.
                    let usual = zone(k);
                    if node.overrides_mut().toml == usual {
                        address.set_port(address.port() + PORTS_AWAY);
                    }
                    self.port = address.port();
                    node.overrides_mut().toml = format!("{usual}[listen]\npeer = \"{address}\"\n");
                    Ok(node.start()?)
                }
                _ => Ok(()),
            }
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let (nodes, k) = (&self.nodes, self.nodes[0]);
            if self.change == Change::ZoneLost {
                let mut leaders = Vec::new();
                for user in distinct_shards(field) {
                    leaders.push(field.wait_other_leader(&user, nodes).await?);
                }
                return Ok(format!(
                    "nodes {nodes:?} are dead; nodes {leaders:?} lead the shards"
                ));
            }
            if self.change == Change::Unmounted {
                for k in nodes {
                    let node = field.cluster.local.node(*k);
                    until(EFFECT_LIMIT, "an empty disk has to wait", async || {
                        let response = node.get("/readyz").await;
                        let waits = response
                            .is_ok_and(|response| response.body.contains("needs that disk"));
                        Ok(waits.then_some(()))
                    })
                    .await?;
                }
                return Ok(format!(
                    "the cluster still needs the disks of nodes {nodes:?}"
                ));
            }
            if self.change == Change::Recovered {
                let recoveries = field.cluster.admin()?.status().await?.recoveries.len();
                ensure!(recoveries > 0, "no shard was recovered");
                return Ok(format!(
                    "the disks of nodes {nodes:?} are lost; recoveries: {recoveries}"
                ));
            }
            until(EFFECT_LIMIT, "the change has an effect", async || {
                let Ok(status) = field.cluster.admin()?.status().await else {
                    return Ok(None);
                };
                let now = id_of(field, &status, k);
                let old = status.nodes.iter().find(|node| node.id == self.id);
                let state = old.map(|node| node.state());
                let moved = "this node announced its record to the meta shard";
                let effect = match self.change {
                    Change::Join | Change::JoinAndLose => {
                        now.map(|id| format!("node {k} belongs to the cluster as {id}"))
                    }
                    Change::LostVolume => now
                        .filter(|id| *id != self.id)
                        .map(|id| format!("node {k} belongs to the cluster again, as {id}")),
                    Change::Renamed => {
                        let log = field.cluster.log(k)?;
                        let told = log.lines().rev().find(|line| line.contains(moved));
                        told.filter(|line| line.contains(&self.port.to_string()))
                            .map(|_| format!("the cluster knows node {k} at port {}", self.port))
                    }
                    _ => match state {
                        Some(NodeState::Serving) => None,
                        Some(state) => Some(format!("node {k} is {state:?}")),
                        None => Some(format!("node {k} has left already")),
                    },
                };
                Ok(effect)
            })
            .await
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            if !self.is_disturbed {
                self.disturb(field).await?;
            }
            match self.change {
                Change::Join | Change::JoinAndLose | Change::LostVolume => {
                    Self::settled(field, &self.nodes).await
                }
                Change::Remove | Change::Replace => {
                    let Ok(status) = field.cluster.admin()?.status().await else {
                        return Ok(false);
                    };
                    let is_gone = status.nodes.iter().all(|node| node.id != self.id);
                    Ok(is_gone && status.moves.is_empty())
                }
                Change::Unmounted | Change::Recovered | Change::ZoneLost | Change::Renamed => {
                    Ok(true)
                }
            }
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            match self.change {
                Change::Remove | Change::Replace => {
                    let k = self.nodes[0];
                    field.members.retain(|member| *member != k);
                    if field.cluster.local.node_mut(k).is_running() {
                        field.cluster.kill(k).await?;
                    }
                    Ok(())
                }
                Change::Unmounted => {
                    for k in &self.nodes {
                        field.cluster.kill(*k).await?;
                        let volume = Self::unmounted(field, *k);
                        let directory = field.cluster.local.node(*k).data_dir();
                        fs::remove_dir_all(&directory)?;
                        fs::rename(volume, directory)?;
                    }
                    field.start(&self.nodes)
                }
                _ => field.start(&self.nodes),
            }
        })
    }
}
