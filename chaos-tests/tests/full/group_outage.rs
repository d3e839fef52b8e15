//! A group of which one member cannot be reached for long.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, with_timeout};
use roost_client::{Accounts, AttachOptions, Client, Incoming, SendOptions};
use tokio::time::{Instant, sleep};

const OUTAGE_DURATION: Duration = Duration::from_secs(60);
const SEND_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Reads so many messages of the group, and returns their places.
async fn receive_seqs(client: &Client, count: usize) -> Result<Vec<u64>> {
    let (mut entries, mut seqs) = (client.entries(), Vec::new());
    while seqs.len() < count {
        let incoming = with_timeout(TIMEOUT, "a message of the group", entries.next()).await?;
        let incoming = incoming.context("the client has ended")?;
        client.ack(incoming.cursor());
        if let Incoming::Delivery(delivery) = incoming {
            seqs.push(delivery.envelope.message_ref.context("no place")?.seq);
        }
    }
    Ok(seqs)
}

/// Goal: a member whose shard has no majority holds up no other member, and gets everything once and in order when it is back. Method:
/// of five nodes, two that hold Bob's shard die for a minute. The shards of the group, of Ann and of Carol keep a majority.
#[tokio::test]
async fn unavailable_member_does_not_block_group() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(5).exclusive()).await?;
    let placement = cluster.replica_nodes().await?;
    let nodes_of = |user: &str| {
        placement
            .get(&cluster.shard_of(user))
            .cloned()
            .unwrap_or_default()
    };
    let bob = "+15550002";
    let down: BTreeSet<u16> = nodes_of(bob).into_iter().take(2).collect();
    let keeps_majority = |user: &String| nodes_of(user).intersection(&down).count() < 2;
    let mut others = (100..200)
        .map(|n| format!("+15550{n}"))
        .filter(keeps_majority);
    let (ann, carol) = (others.next(), others.next());
    let ann = cluster
        .add_device(&ann.context("no such user")?, "phone")
        .await?;
    let carol = cluster
        .add_device(&carol.context("no such user")?, "phone")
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
    let attached = |device| {
        cluster
            .client_options(device)
            .attach(AttachOptions::default())
    };
    let (writer, reader) = (
        Client::connect(cluster.client_options(&ann))?,
        Client::connect(attached(&carol))?,
    );
    let bob_options = attached(&bob);

    for node in &down {
        cluster.kill(*node).await?;
    }
    let (start, mut sent) = (Instant::now(), Vec::new());
    while start.elapsed() < OUTAGE_DURATION {
        let sending = writer.send(&group, "Is Bob here?", SendOptions::default());
        let response = with_timeout(TIMEOUT, "the first tick", sending)
            .await??
            .await?;
        sent.push(response.message_ref.context("rejected")?.seq);
        sleep(SEND_INTERVAL).await;
    }
    ensure!(
        receive_seqs(&reader, sent.len()).await? == sent,
        "Carol lacks some"
    );
    println!("{} messages while a member was out of reach", sent.len());
    for node in &down {
        cluster.restart(*node).await?;
    }
    let phone = Client::connect(bob_options)?;
    ensure!(
        receive_seqs(&phone, sent.len()).await? == sent,
        "Bob lacks some"
    );
    for client in [writer, reader, phone] {
        client.close().await;
    }
    cluster.finish().await
}
