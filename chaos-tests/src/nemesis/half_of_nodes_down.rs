//! Takes down half of the nodes. Each shard is replicated on only some of the nodes, so some shards
//! keep their majority.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rand::RngExt as _;
use roost_client::Credentials;

use super::clock_skew::ClockSkew;
use super::{Fault, FaultContext, FaultFuture};
use roost_checker::history::Event;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{RECOVERY_TIMEOUT, Servers};

/// Clock skew applied when the nodes restart. Shard time is then a minute behind, so a shard's
/// leader queries other nodes for the time before it serves.
const RESTART_SKEW: ClockSkew = ClockSkew {
    offset_seconds: 60,
    drift_ms_per_second: 0,
};

/// Kills every node and restarts half of them with their clocks a minute ahead. Each shard with a
/// majority on those nodes must accept and deliver a message. Healing starts the remaining nodes
/// with the same skew.
#[derive(Debug, Default)]
pub struct HalfDown {
    live_nodes: Vec<u16>,
    /// One user for each shard that still has a majority.
    users: Vec<Credentials>,
    has_verified_delivery: bool,
}

impl HalfDown {
    async fn add_users(&mut self, ctx: &mut FaultContext) -> Result<()> {
        let live_nodes: BTreeSet<u16> = self.live_nodes.iter().copied().collect();
        let first_number: u32 = ctx.rng.random_range(0..1_000_000);
        let replica_nodes = ctx.cluster.replica_nodes().await?;
        for (shard, nodes) in &replica_nodes {
            if 2 * nodes.intersection(&live_nodes).count() > nodes.len() {
                let mut names = (first_number..).map(|number| format!("+1556{number:07}"));
                let user = names.find(|user| ctx.cluster.shard_of(user) == *shard);
                let user = user.context("no user id maps to the shard")?;
                self.users
                    .push(ctx.cluster.add_device(&user, "phone").await?);
            }
        }
        ensure!(
            (1..replica_nodes.len()).contains(&self.users.len()),
            "{} of {} shards have a majority among nodes {live_nodes:?}",
            self.users.len(),
            replica_nodes.len()
        );
        Ok(())
    }

    fn start(&self, ctx: &mut FaultContext, nodes: &[u16]) -> Result<()> {
        for node in nodes {
            RESTART_SKEW.apply(&ctx.cluster, *node)?;
        }
        ctx.start(nodes)
    }
}

/// Sends a message from a user to themselves, receives it and acks it.
async fn send_to_self(ctx: &FaultContext, servers: &Servers, user: &Credentials) -> Result<()> {
    let client = RecordingClient::listen(&ctx.cluster.history, servers.options(user), None)?;
    let bodies = [b"half".to_vec()];
    let request = client.send_all(&user.user, "half", &bodies, RECOVERY_TIMEOUT);
    let shard = ctx.cluster.shard_of(&user.user);
    request
        .await
        .with_context(|| format!("shard {shard} has a majority but is not serving"))?;
    let deliveries = client.receive(1, RECOVERY_TIMEOUT).await?;
    client.ack(deliveries[0].cursor(), RECOVERY_TIMEOUT).await?;
    record_drained(&ctx.cluster.history, user);
    client.close().await;
    Ok(())
}

impl Fault for HalfDown {
    fn description(&self) -> String {
        "all nodes are killed with SIGKILL and half of them are restarted".to_owned()
    }

    /// Some shards lose their majority.
    fn keeps_majority(&self) -> bool {
        false
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.live_nodes = ctx.random_nodes(ctx.nodes() / 2);
            self.add_users(ctx).await?;
            let description = format!(
                "killing all nodes and restarting nodes {:?}",
                self.live_nodes
            );
            ctx.cluster.record_fault(description);
            ctx.cluster.history.record(Event::ClockSkew {
                max_skew_ms: RESTART_SKEW.offset_seconds.unsigned_abs() * 1_000,
            });
            ctx.cluster.local.kill_all().await?;
            self.start(ctx, &self.live_nodes)
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let dead_nodes = ctx.members_except(&self.live_nodes);
            for node in &dead_nodes {
                let response = ctx.cluster.local.node(*node).get("/healthz").await;
                ensure!(response.is_err(), "node {node} is still responding");
            }
            let served_shards = self.users.len();
            Ok(format!(
                "nodes {dead_nodes:?} are down; {served_shards} shards have a majority"
            ))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            if !self.has_verified_delivery {
                let live_servers = ctx.cluster.servers().only(&self.live_nodes);
                let users = self.users.iter();
                try_join_all(users.map(|user| send_to_self(ctx, &live_servers, user))).await?;
                self.has_verified_delivery = true;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let dead_nodes = ctx.members_except(&self.live_nodes);
            self.start(ctx, &dead_nodes)
        })
    }
}
