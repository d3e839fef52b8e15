//! Network partitions, flapping links and connection resets.
//!
//! Clients can still reach every node, so they also try nodes on the minority side of a partition.

use anyhow::{Context as _, Result, ensure};

use super::{Fault, FaultContext, FaultFuture};

/// The topology of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionKind {
    /// A majority and a minority cannot reach each other.
    MajorityMinority,
    /// A leader is cut off from all other nodes in both directions.
    IsolateLeader,
    /// Packets from a leader to other nodes are dropped. Packets to the leader arrive.
    DropOutbound,
    /// Packets from other nodes to a leader are dropped. Packets from the leader arrive.
    DropInbound,
    /// Two halves of the cluster cannot reach each other, but one node can reach both.
    Bridge,
}

/// A partition that lasts until it is healed.
#[derive(Debug)]
pub struct Partition {
    kind: PartitionKind,
    /// Blocked links, as (from, to) pairs.
    blocked_links: Vec<(u16, u16)>,
    /// The isolated leader, and a user on a shard that it led.
    isolated_leader: Option<(u16, String)>,
}

impl Partition {
    /// Creates a partition of the given kind.
    #[must_use]
    pub fn new(kind: PartitionKind) -> Self {
        Self {
            kind,
            blocked_links: Vec::new(),
            isolated_leader: None,
        }
    }

    async fn plan(&mut self, ctx: &mut FaultContext) -> Result<()> {
        self.blocked_links.clear();
        match self.kind {
            PartitionKind::MajorityMinority => {
                // Nodes affected by another fault go on the minority side.
                let mut minority = ctx.faulted_nodes.clone();
                minority.extend(ctx.random_nodes(ctx.minority_size()));
                minority.truncate(ctx.minority_size().into());
                let majority = ctx.members_except(&minority);
                self.block_between(&minority, &majority);
            }
            PartitionKind::Bridge => {
                let bridge = ctx.random_node();
                let mut first_half = ctx.members_except(&[bridge]);
                let second_half = first_half.split_off(first_half.len() / 2);
                self.block_between(&first_half, &second_half);
            }
            PartitionKind::IsolateLeader
            | PartitionKind::DropInbound
            | PartitionKind::DropOutbound => {
                let (leader, user) = ctx.random_leader().await?;
                for other in ctx.members_except(&[leader]) {
                    if self.kind != PartitionKind::DropOutbound {
                        self.blocked_links.push((other, leader));
                    }
                    if self.kind != PartitionKind::DropInbound {
                        self.blocked_links.push((leader, other));
                    }
                }
                self.isolated_leader = Some((leader, user));
            }
        }
        Ok(())
    }

    fn block_between(&mut self, side_a: &[u16], side_b: &[u16]) {
        for &a in side_a {
            for &b in side_b {
                self.blocked_links.extend([(a, b), (b, a)]);
            }
        }
    }

    async fn apply(&self, ctx: &mut FaultContext) -> Result<()> {
        ctx.cluster
            .record_fault(format!("links blocked: {:?}", self.blocked_links));
        for (from, to) in &self.blocked_links {
            ctx.hosts.block(*from, *to).await?;
        }
        Ok(())
    }

    /// Verifies that every blocked link is down and every other link is up.
    async fn verify_links(&self, ctx: &FaultContext) -> Result<String> {
        for from in 0..=ctx.nodes() {
            for to in (0..=ctx.nodes()).filter(|to| *to != from) {
                if self.blocked_links.contains(&(from, to)) {
                    ctx.verify_link_down(from, to).await?;
                } else {
                    ctx.verify_link_up(from, to).await?;
                }
            }
        }
        Ok(format!(
            "probe packets were dropped on all {} blocked one-way links and delivered on all \
             other links",
            self.blocked_links.len()
        ))
    }
}

impl Fault for Partition {
    fn description(&self) -> String {
        match self.kind {
            PartitionKind::MajorityMinority => "partition into a majority and a minority",
            PartitionKind::IsolateLeader => "leader isolated from all other nodes",
            PartitionKind::DropOutbound => {
                "asymmetric partition: packets from a leader are dropped"
            }
            PartitionKind::DropInbound => "asymmetric partition: packets to a leader are dropped",
            PartitionKind::Bridge => "bridge partition: only one node can reach both sides",
        }
        .to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        self.isolated_leader
            .iter()
            .map(|(leader, _)| *leader)
            .collect()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.plan(ctx).await?;
            self.apply(ctx).await
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let link_evidence = self.verify_links(ctx).await?;
            let Some((leader, user)) = &self.isolated_leader else {
                return Ok(link_evidence);
            };
            let new_leader = ctx.wait_for_other_leader(user, &[*leader]).await?;
            Ok(format!(
                "{link_evidence}; node {new_leader} took over a shard from node {leader}"
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("all links healed");
            ctx.hosts.heal().await?;
            ctx.verify_all_links_up().await
        })
    }
}

/// Repeatedly isolates and reconnects a leader.
#[derive(Debug)]
pub struct Flapping {
    partition: Partition,
    is_partitioned: bool,
    toggles: usize,
}

impl Default for Flapping {
    fn default() -> Self {
        Self {
            partition: Partition::new(PartitionKind::IsolateLeader),
            is_partitioned: false,
            toggles: 0,
        }
    }
}

impl Flapping {
    /// Blocks the links if they are up, or heals them if they are down, and verifies the result.
    async fn toggle(&mut self, ctx: &mut FaultContext) -> Result<()> {
        if self.is_partitioned {
            ctx.cluster.record_fault("all links healed");
            ctx.hosts.heal().await?;
        } else {
            self.partition.apply(ctx).await?;
        }
        self.is_partitioned = !self.is_partitioned;
        self.toggles += 1;
        let (from, to) = *self
            .partition
            .blocked_links
            .first()
            .context("no link was chosen")?;
        if self.is_partitioned {
            ctx.verify_link_down(from, to).await
        } else {
            ctx.verify_link_up(from, to).await
        }
    }
}

impl Fault for Flapping {
    fn description(&self) -> String {
        "flapping links between a leader and the other nodes".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        self.partition.targets()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.partition.plan(ctx).await?;
            self.toggle(ctx).await
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            self.toggle(ctx).await?;
            self.toggle(ctx).await?;
            Ok(format!(
                "links toggled {} times, each verified with probe packets",
                self.toggles
            ))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            self.toggle(ctx).await?;
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("all links healed");
            ctx.hosts.heal().await?;
            ctx.verify_all_links_up().await
        })
    }
}

/// Repeatedly resets all peer and client connections of a random node.
#[derive(Debug, Default)]
pub struct ConnectionResets {
    rounds: usize,
    connections: usize,
}

impl ConnectionResets {
    async fn reset_random_node(&mut self, ctx: &mut FaultContext) -> Result<()> {
        let node = ctx.random_node();
        let count = ctx.hosts.reset_connections(node).await?;
        ctx.cluster
            .record_fault(format!("{count} connections of node {node} reset"));
        self.rounds += 1;
        self.connections += count;
        Ok(())
    }
}

impl Fault for ConnectionResets {
    fn description(&self) -> String {
        "connection resets".to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { self.reset_random_node(ctx).await })
    }

    fn verify<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            ensure!(self.connections > 0, "there were no connections to reset");
            Ok(format!("{} connections reset", self.connections))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            self.reset_random_node(ctx).await?;
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ensure!(self.connections > 0, "no connections were reset");
            Ok(())
        })
    }
}
