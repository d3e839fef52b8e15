//! A group of which one member cannot be reached for long.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::{Accounts, AttachOptions, Client, Incoming, SendOptions};
use tokio::time::{Instant, sleep};

const DOWN: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(60);

/// Reads so many messages of the group, and returns their places.
async fn read(client: &Client, count: usize) -> Result<Vec<u64>> {
    let (mut entries, mut places) = (client.entries(), Vec::new());
    while places.len() < count {
        let incoming = within(LIMIT, "a message of the group", entries.next()).await?;
        let incoming = incoming.context("the client has ended")?;
        client.ack(incoming.cursor());
        if let Incoming::Delivery(delivery) = incoming {
            places.push(delivery.envelope.message_ref.context("no place")?.seq);
        }
    }
    Ok(places)
}

/// Goal: a member whose shard has no majority holds up no other member, and gets everything once and in order when it is back. Method:
/// of five nodes, two that hold Bob's shard die for a minute. The shards of the group, of Ann and of Carol keep a majority.
#[tokio::test]
async fn a_member_is_out_of_reach_for_a_minute() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(5).alone()).await?;
    let holders = cluster.holders().await?;
    let nodes_of = |user: &str| {
        holders
            .get(&cluster.shard_of(user))
            .cloned()
            .unwrap_or_default()
    };
    let bob = "+15550002";
    let down: BTreeSet<u16> = nodes_of(bob).into_iter().take(2).collect();
    let stays = |user: &String| nodes_of(user).intersection(&down).count() < 2;
    let mut others = (100..200).map(|n| format!("+15550{n}")).filter(stays);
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
        if stays(&group) {
            break group;
        }
    };
    let attached = |person| cluster.anywhere(person).attach(AttachOptions::default());
    let (writer, reader) = (
        Client::connect(cluster.anywhere(&ann))?,
        Client::connect(attached(&carol))?,
    );
    let bobs = attached(&bob);

    for node in &down {
        cluster.kill(*node).await?;
    }
    let (since, mut sent) = (Instant::now(), Vec::new());
    while since.elapsed() < DOWN {
        let sending = writer.send(&group, "Is Bob here?", SendOptions::default());
        let response = within(LIMIT, "the first tick", sending).await??.await?;
        sent.push(response.place.context("rejected")?.seq);
        sleep(PAUSE).await;
    }
    ensure!(read(&reader, sent.len()).await? == sent, "Carol lacks some");
    println!("{} messages while a member was out of reach", sent.len());
    for node in &down {
        cluster.restart(*node).await?;
    }
    let phone = Client::connect(bobs)?;
    ensure!(read(&phone, sent.len()).await? == sent, "Bob lacks some");
    for client in [writer, reader, phone] {
        client.close().await;
    }
    cluster.pass().await
}
