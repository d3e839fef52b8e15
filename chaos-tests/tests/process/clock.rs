//! Wrong wall clocks on one node, and on all nodes.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::nemesis::clock::{self, Wrong};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until};

use crate::file_search::random_bodies;
use crate::{ANN, BOB, CAROL, LIMIT};

const WRONG: u16 = 3;
const TEN_YEARS: Wrong = Wrong {
    ahead: 10 * 365 * 24 * 60 * 60,
    gains_ms: 0,
};
const MESSAGES: usize = 20;
const HOUR_S: i64 = 3_600;
/// Allowed error of a message's date on a busy machine.
const SLACK_S: i64 = 600;

/// Goal: if one node's clock is ten years ahead, no message expires, all clients are served, the error is measured, and the
/// node leads no shard. Method: send messages to two offline users, restart one node with a clock ten years ahead, and send
/// more through it and through another node. It leads no shard any more. Kill another node, so that this node is needed for
/// a majority. Every message is delivered, some through the node with the wrong clock.
#[tokio::test]
async fn a_clock_ten_years_ahead_expires_nothing() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4).alone()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let offline = [
        cluster.add_device(BOB, "phone").await?,
        cluster.add_device(CAROL, "phone").await?,
    ];
    let bodies = random_bodies(MESSAGES, 100);
    let right = Witness::connect(&cluster.history, cluster.through(1, &ann))?;
    for to in [BOB, CAROL] {
        right.send_all(to, "before", &bodies, LIMIT).await?;
    }

    cluster.kill(WRONG).await?;
    clock::prepare(&mut cluster, WRONG)?;
    TEN_YEARS.tell(&cluster, WRONG)?;
    cluster.restart(WRONG).await?;
    let ahead = until(LIMIT, "the node's clock is measured", async || {
        let offset = cluster
            .metric(WRONG, "roost_node_clock_offset_seconds")
            .await?;
        Ok(offset.filter(|offset| *offset > 0.0))
    });
    println!(
        "node {WRONG} says that its clock is {} s ahead",
        ahead.await?
    );

    let wrong = Witness::connect(&cluster.history, cluster.through(WRONG, &ann))?;
    for to in [BOB, CAROL] {
        wrong.send_all(to, "through-wrong", &bodies, LIMIT).await?;
        right.send_all(to, "through-right", &bodies, LIMIT).await?;
    }
    until(LIMIT, "the node leads nothing", async || {
        let status = cluster.admin_through(1)?.status().await?;
        let name = cluster.local.node(WRONG).name();
        let node = status.nodes.iter().find(|node| node.name == name);
        let node = node.context("the status does not contain the node")?;
        let mut leaders = status.shards.iter().map(|shard| &shard.leader);
        let settled = leaders.all(|leader| !leader.is_empty() && *leader != node.id);
        Ok(settled.then(|| println!("it leads nothing; warnings: {:?}", status.warnings)))
    })
    .await?;

    cluster.kill(1).await?;
    let last = Witness::connect(&cluster.history, cluster.through(WRONG, &ann))?;
    for to in [BOB, CAROL] {
        last.send_all(to, "last", &bodies, LIMIT).await?;
    }
    for (device, k) in offline.iter().zip([2, WRONG]) {
        let listener = Witness::listen(&cluster.history, cluster.through(k, device), None)?;
        let deliveries = listener.receive(4 * MESSAGES, LIMIT).await?;
        listener
            .ack(deliveries[4 * MESSAGES - 1].cursor(), LIMIT)
            .await?;
        drained(&cluster.history, device);
    }
    cluster.pass().await
}

/// Goal: when the clocks of all nodes were an hour ahead, messages have the right date as soon as the clocks are right
/// again. This also holds for a client that stays connected, and after a restart of all nodes. The cluster reports how far
/// its own time is ahead. Method: a user sends notes to itself and checks their dates.
#[tokio::test]
async fn clocks_that_were_an_hour_ahead_are_right_for_clients_at_once() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(4).alone(), |config| config)?;
    (1..=3).try_for_each(|k| clock::prepare(&mut cluster, k))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let set_clocks = |cluster: &TestCluster, ahead| {
        let wrong = Wrong { ahead, gains_ms: 0 };
        (1..=3).try_for_each(|k| wrong.tell(cluster, k))
    };
    set_clocks(&cluster, HOUR_S)?;
    let client = until(LIMIT, "a client is told the wrong time", async || {
        let client = Witness::listen(&cluster.history, cluster.anywhere(&ann), None)?;
        let wrong = dated_ahead_s(&client).await? >= HOUR_S - SLACK_S;
        Ok(wrong.then_some(client))
    })
    .await?;
    set_clocks(&cluster, 0)?;
    until_dated_right(&client).await?;

    let ahead = until(LIMIT, "the shard's time in the metrics", async || {
        let leader = cluster.leader_of(ANN).await?;
        let ahead = cluster
            .metric(leader, "roost_shard_time_ahead_seconds")
            .await?;
        Ok(ahead.filter(|ahead| *ahead > 0.0))
    });
    println!("its shards are {} s ahead", ahead.await?);
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let status = cli.run(&["status"]).await?.expect(cli::OK)?.stdout;
    ensure!(status.contains(" ahead | "), "{status}");

    cluster.fault("kill -9 of all nodes");
    cluster.local.kill_all().await?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    until_dated_right(&client).await?;
    client.close().await;
    let client = Witness::listen(&cluster.history, cluster.anywhere(&ann), None)?;
    until_dated_right(&client).await?;
    drained(&cluster.history, &ann);
    cluster.pass().await
}

async fn until_dated_right(client: &Witness) -> Result<()> {
    until(LIMIT, "the right date", async || {
        let right = dated_ahead_s(client).await?.abs() < SLACK_S;
        Ok(right.then_some(()))
    })
    .await
}

/// Sends a note from a user to itself, and returns how far its date is ahead.
async fn dated_ahead_s(client: &Witness) -> Result<i64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let prefix = format!("note-{}", now.as_millis());
    client
        .send_all(ANN, &prefix, &[b"note".to_vec()], LIMIT)
        .await?;
    let note = client.receive(1, LIMIT).await?.remove(0);
    client.ack(note.cursor(), LIMIT).await?;
    Ok((note.envelope.sent_at_ms / 1_000).cast_signed() - now.as_secs().cast_signed())
}
