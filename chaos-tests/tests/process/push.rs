//! Phones that sleep, and are woken through a push service.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::wire::accounts::PushService;
use roost_client::{Accounts, Answer, AttachOptions, Client, SendOptions, Status};
use roost_local::{Texts, Wake};

use crate::{ANN, BOB, LIMIT};

async fn say(ann: &Client, urgent: bool) -> Result<Answer> {
    let options = SendOptions {
        urgent,
        ..SendOptions::default()
    };
    let response = within(
        LIMIT,
        "the first tick",
        ann.send(BOB, "Are you there?", options),
    )
    .await??;
    Ok(response.await?)
}

/// Goal: a phone that sleeps is woken once, gets its messages, and is woken again for the next one, also if the push service fails for a
/// while. Method: a webhook that rejects the first calls. An urgent message at the end shows that there was no other wake-up before it.
#[tokio::test]
async fn a_sleeping_phone_is_woken() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut texts = Texts::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(3), |config| config.texts(&texts))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let account = accounts.login(&bob)?;
    account
        .set_push_target(PushService::Webhook, "Bob's old phone")
        .await?;
    account
        .set_push_target(PushService::Webhook, "Bob's phone")
        .await?;

    let ann = Client::connect(cluster.anywhere(&ann).watch())?;
    texts.reject_next(503);
    texts.reject_next(503);
    let first = say(&ann, false).await?;
    let woken = |urgent| Wake {
        user: BOB.to_owned(),
        device: bob.device,
        token: "Bob's phone".to_owned(),
        urgent,
    };
    ensure!(within(LIMIT, "a wake-up", texts.next_wake()).await? == woken(false));
    let second = say(&ann, false).await?;

    let phone = Client::connect(cluster.anywhere(&bob).attach(AttachOptions::default()))?;
    let mut entries = phone.entries();
    for _ in 0..2 {
        let entry = within(LIMIT, "a message", entries.next()).await?;
        let cursor = entry.context("the client has ended")?.cursor();
        phone.ack(cursor);
        within(LIMIT, "the commit of an ack", phone.acked(cursor)).await??;
    }
    for response in [first, second] {
        let told = ann.wait_status(&response, Status::Delivered);
        within(LIMIT, "the second tick", told).await??;
    }
    phone.close().await;

    say(&ann, false).await?;
    ensure!(within(LIMIT, "the next wake-up", texts.next_wake()).await? == woken(false));
    say(&ann, false).await?;
    say(&ann, true).await?;
    ensure!(within(LIMIT, "a call", texts.next_wake()).await? == woken(true));
    ann.close().await;
    cluster.pass().await
}
