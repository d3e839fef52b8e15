//! Shard placement in a test cluster: a user's shard, its leader, and the nodes that hold its
//! replicas.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use roost_proto::admin::StatusResponse;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::{POLL_INTERVAL, RECOVERY_TIMEOUT, TestCluster};

/// Id of the meta shard in a status response.
const META_SHARD: u32 = u32::MAX;

impl TestCluster {
    /// Returns the shard of a user.
    #[must_use]
    pub fn shard_of(&self, user: &str) -> u32 {
        shard_of(user, self.shards)
    }

    /// Returns the number of the node that leads a shard according to `node_number`, or `None` if
    /// that node is not aware of a leader.
    ///
    /// # Errors
    /// Fails if the queried node does not respond.
    pub async fn leader_seen_by(&self, node_number: u16, shard: u32) -> Result<Option<u16>> {
        let status = self.admin_via(node_number)?.status().await?;
        Ok(self.leader_in(&status, shard))
    }

    fn leader_in(&self, status: &StatusResponse, shard: u32) -> Option<u16> {
        let shard_status = status.shards.iter().find(|entry| entry.id == shard)?;
        let mut nodes = status.nodes.iter();
        let node = nodes.find(|node| node.id == shard_status.leader)?;
        self.node_number(&node.name)
    }

    /// Waits until a user's shard has a leader and returns that node's number.
    ///
    /// # Errors
    /// Fails if there is no leader in time.
    pub async fn leader_of(&self, user: &str) -> Result<u16> {
        let shard = self.shard_of(user);
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while Instant::now() < deadline {
            // Each attempt queries a random node, because an isolated node still responds but is
            // not aware of any leaders.
            if let Ok(status) = self.admin()?.status().await
                && let Some(node_number) = self.leader_in(&status, shard)
            {
                return Ok(node_number);
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("shard {shard} still has no leader after {RECOVERY_TIMEOUT:?}")
    }

    /// Returns the nodes that hold a replica of the meta shard, leader first.
    ///
    /// # Errors
    /// Fails if the cluster does not respond or the shard has no leader.
    pub async fn meta_replica_nodes(&self) -> Result<Vec<u16>> {
        let status = self.admin()?.status().await?;
        let leader = self
            .leader_in(&status, META_SHARD)
            .context("the meta shard has no leader")?;
        let mut nodes = vec![leader];
        let meta = status.shards.iter().filter(|shard| shard.id == META_SHARD);
        for replica in meta.flat_map(|shard| &shard.replicas) {
            let node = status.nodes.iter().find(|node| node.id == replica.node);
            let node_number = node.and_then(|node| self.node_number(&node.name));
            nodes.extend(node_number.filter(|node_number| *node_number != leader));
        }
        Ok(nodes)
    }

    /// Returns the nodes that hold a replica of each user shard.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub async fn replica_nodes(&self) -> Result<BTreeMap<u32, BTreeSet<u16>>> {
        let status = self.admin()?.status().await?;
        let number = |id: &str| {
            let entry = status.nodes.iter().find(|node| node.id == id)?;
            self.node_number(&entry.name)
        };
        let shards = status.shards.iter().filter(|shard| shard.id < self.shards);
        let placement = shards.map(|shard| {
            let nodes = shard.replicas.iter().map(|replica| number(&replica.node));
            let nodes: Option<BTreeSet<u16>> = nodes.collect();
            Ok((shard.id, nodes.context("a replica is on an unknown node")?))
        });
        placement.collect()
    }

    /// Whether every shard has exactly `replicas` replicas, all of them voters.
    ///
    /// # Errors
    /// Fails if the cluster has not written its admin token.
    pub async fn is_fully_replicated(&self, replicas: usize) -> Result<bool> {
        // A node that has just become ready may not respond yet.
        let Ok(status) = self.admin()?.status().await else {
            return Ok(false);
        };
        Ok(status.shards.iter().all(|shard| {
            let is_voter = |role: &str| matches!(role, "leader" | "follower");
            let voters = shard
                .replicas
                .iter()
                .filter(|replica| is_voter(&replica.role));
            voters.count() == replicas && shard.replicas.len() == replicas
        }))
    }

    /// Returns the number of user shards.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Records that the shards have split into this number.
    pub fn set_shards(&mut self, shards: u32) {
        self.shards = shards;
    }

    fn node_number(&self, name: &str) -> Option<u16> {
        let nodes = self.local.nodes();
        nodes
            .iter()
            .find(|node| node.name() == name)
            .map(roost_dev_cluster::Node::number)
    }
}

/// Returns the shard of a user, computed with the documented hash: XXH3-64 over the id's UTF-8
/// bytes, modulo `shards`, which must be a power of two.
#[must_use]
pub fn shard_of(user: &str, shards: u32) -> u32 {
    (xxh3_64(user.as_bytes()) % u64::from(shards)) as u32
}
