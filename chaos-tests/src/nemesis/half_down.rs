//! Half of the nodes dead, in a cluster where each shard is on only some of the nodes: some shards keep their majority.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rand::Rng as _;
use roost_client::Credentials;

use super::clock::Wrong;
use super::{Fault, Field, Step};
use crate::history::Event;
use crate::recording_client::{Witness, drained};
use crate::test_cluster::{RECOVERY_LIMIT, Servers};

/// Error of the clocks when the nodes start again. Shard time is then a minute behind, and a shard's leader asks other nodes
/// for the time before it serves.
const AWAY: Wrong = Wrong {
    ahead: 60,
    gains_ms: 0,
};

/// Every node is killed, and half of them start again, with their clocks a minute ahead. Each shard with a majority on these
/// nodes must accept and deliver a message. The heal starts the other nodes, with the same clocks.
#[derive(Debug, Default)]
pub struct Half {
    alive: Vec<u16>,
    /// A user of each shard that has its majority.
    users: Vec<Credentials>,
    is_served: bool,
}

impl Half {
    async fn add_users(&mut self, field: &mut Field) -> Result<()> {
        let alive: BTreeSet<u16> = self.alive.iter().copied().collect();
        let first: u32 = field.chance.random_range(0..1_000_000);
        let holders = field.cluster.holders().await?;
        for (shard, nodes) in &holders {
            if 2 * nodes.intersection(&alive).count() > nodes.len() {
                let mut names = (first..).map(|number| format!("+1556{number:07}"));
                let user = names.find(|user| field.cluster.shard_of(user) == *shard);
                let user = user.context("no name for the shard")?;
                self.users
                    .push(field.cluster.add_device(&user, "phone").await?);
            }
        }
        ensure!(
            (1..holders.len()).contains(&self.users.len()),
            "{} of {} shards have a majority among nodes {alive:?}",
            self.users.len(),
            holders.len()
        );
        Ok(())
    }

    fn start(&self, field: &mut Field, nodes: &[u16]) -> Result<()> {
        for k in nodes {
            AWAY.tell(&field.cluster, *k)?;
        }
        field.start(nodes)
    }
}

/// Sends a message from a user to itself, receives it and acknowledges it.
async fn note_to_self(field: &Field, servers: &Servers, user: &Credentials) -> Result<()> {
    let client = Witness::listen(&field.cluster.history, servers.options(user), None)?;
    let bodies = [b"half".to_vec()];
    let sent = client.send_all(&user.user, "half", &bodies, RECOVERY_LIMIT);
    let shard = field.cluster.shard_of(&user.user);
    sent.await
        .with_context(|| format!("shard {shard} has its majority but does not serve"))?;
    let deliveries = client.receive(1, RECOVERY_LIMIT).await?;
    client.ack(deliveries[0].cursor(), RECOVERY_LIMIT).await?;
    drained(&field.cluster.history, user);
    client.close().await;
    Ok(())
}

impl Fault for Half {
    fn name(&self) -> String {
        "kill -9 of all nodes; half of them start again".to_owned()
    }

    /// Some shards lose their majority.
    fn keeps_majority(&self) -> bool {
        false
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.alive = field.any_nodes(field.nodes() / 2);
            self.add_users(field).await?;
            let what = format!("kill -9 of all; nodes {:?} start again", self.alive);
            field.cluster.fault(what);
            field.cluster.history.record(Event::ClocksApart {
                up_to_ms: AWAY.ahead.unsigned_abs() * 1_000,
            });
            field.cluster.local.kill_all().await?;
            self.start(field, &self.alive)
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let dead = field.others(&self.alive);
            for k in &dead {
                let response = field.cluster.local.node(*k).get("/healthz").await;
                ensure!(response.is_err(), "node {k} still answers");
            }
            let served = self.users.len();
            Ok(format!(
                "nodes {dead:?} are dead; {served} shards have their majority"
            ))
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            if !self.is_served {
                let alive = field.cluster.servers().only(&self.alive);
                let notes = self.users.iter();
                try_join_all(notes.map(|user| note_to_self(field, &alive, user))).await?;
                self.is_served = true;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            let dead = field.others(&self.alive);
            self.start(field, &dead)
        })
    }
}
