//! A group in which one member is unreachable for a long time.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_client::{Accounts, AttachOptions, Client, Incoming, SendOptions};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use tokio::time::{Instant, sleep};

const OUTAGE_DURATION: Duration = Duration::from_secs(60);
const SEND_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Receives `count` group messages and returns their seqs.
async fn receive_seqs(client: &Client, count: usize) -> Result<Vec<u64>> {
    let mut entries = client.entries();
    let mut seqs = Vec::new();
    while seqs.len() < count {
        let incoming = with_timeout(TIMEOUT, "a group message", entries.next()).await?;
        let incoming = incoming.context("the client has stopped")?;
        client.ack(incoming.cursor());
        if let Incoming::Delivery(delivery) = incoming {
            seqs.push(
                delivery
                    .envelope
                    .message_ref
                    .context("the message has no message ref")?
                    .seq,
            );
        }
    }
    Ok(seqs)
}

/// A member whose shard has lost its majority does not block other members, and afterward receives
/// every message exactly once and in order. Two of five nodes, both with a replica of Bob's shard,
/// are down for a minute. The group's shard and the shards of Ann and Carol keep their majorities.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn unavailable_member_does_not_block_group() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(5)).await?;
    let placement = cluster.replica_nodes().await?;
    let nodes_of = |user: &str| {
        placement
            .get(&cluster.shard_of(user))
            .cloned()
            .unwrap_or_default()
    };
    let bob = "+15550002";
    let down_nodes: BTreeSet<u16> = nodes_of(bob).into_iter().take(2).collect();
    let keeps_majority = |user: &String| nodes_of(user).intersection(&down_nodes).count() < 2;
    let mut candidates = (100..200)
        .map(|n| format!("+15550{n}"))
        .filter(keeps_majority);
    let ann = candidates.next();
    let carol = candidates.next();
    let ann = cluster
        .add_device(
            &ann.context("no user id maps to a shard that keeps its majority")?,
            "phone",
        )
        .await?;
    let carol = cluster
        .add_device(
            &carol.context("no user id maps to a shard that keeps its majority")?,
            "phone",
        )
        .await?;
    let bob = cluster.add_device(bob, "phone").await?;
    let account = Accounts::new(cluster.local.client_urls())?
        .trust(cluster.trust())
        .login(&ann)?;
    let group = loop {
        let members = vec![bob.user.clone(), carol.user.clone()];
        let group = account.create_group("Friends", members).await?.group;
        if keeps_majority(&group) {
            break group;
        }
    };
    let attach_options = |device| {
        cluster
            .client_options(device)
            .attach(AttachOptions::default())
    };
    let writer = Client::connect(cluster.client_options(&ann))?;
    let reader = Client::connect(attach_options(&carol))?;
    let bob_options = attach_options(&bob);

    for node in &down_nodes {
        cluster.kill(*node).await?;
    }
    let start = Instant::now();
    let mut sent_seqs = Vec::new();
    while start.elapsed() < OUTAGE_DURATION {
        let request = writer.send(&group, "Is Bob here?", SendOptions::default());
        let response = with_timeout(TIMEOUT, "the message to be accepted", request)
            .await??
            .await?;
        sent_seqs.push(
            response
                .message_ref
                .context("the message was rejected")?
                .seq,
        );
        sleep(SEND_INTERVAL).await;
    }
    ensure!(
        receive_seqs(&reader, sent_seqs.len()).await? == sent_seqs,
        "Carol is missing messages"
    );
    println!(
        "{} messages sent while a member was unreachable",
        sent_seqs.len()
    );
    for node in &down_nodes {
        cluster.restart(*node).await?;
    }
    let phone = Client::connect(bob_options)?;
    ensure!(
        receive_seqs(&phone, sent_seqs.len()).await? == sent_seqs,
        "Bob is missing messages"
    );
    for client in [writer, reader, phone] {
        client.close().await;
    }
    cluster.finish().await
}
