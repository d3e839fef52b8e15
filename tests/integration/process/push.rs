//! Tests for push notifications to offline devices.

use anyhow::{Context as _, Result, ensure};
use futures::{Stream, StreamExt as _};
use roost_client::wire::accounts::PushService;
use roost_client::{Accounts, AttachOptions, Client, Incoming, SendOptions, SendResult, Status};
use roost_dev_cluster::{PushNotification, SmsSink};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use crate::{ANN, BOB, STEP_TIMEOUT};

async fn send_to_bob(ann: &Client, urgent: bool) -> Result<SendResult> {
    let options = SendOptions {
        urgent,
        ..SendOptions::default()
    };
    let response = with_timeout(
        STEP_TIMEOUT,
        "capacity to send a message",
        ann.send(BOB, "Are you there?", options),
    )
    .await??;
    Ok(response.await?)
}

async fn acknowledge(
    phone: &Client,
    entries: &mut (impl Stream<Item = Incoming> + Unpin),
    count: usize,
) -> Result<()> {
    for _ in 0..count {
        let entry = with_timeout(STEP_TIMEOUT, "a message", entries.next()).await?;
        let cursor = entry.context("the client has stopped")?.cursor();
        phone.ack(cursor);
        with_timeout(STEP_TIMEOUT, "the ack to be committed", phone.acked(cursor)).await??;
    }
    Ok(())
}

/// An offline device gets one push notification, fetches its messages, and gets another
/// notification for the next message, even if the push service fails temporarily. The test ends
/// with an urgent message: its notification must arrive next, which proves that no extra
/// notification was sent. An attached device is notified too, of a call that it does not acknowledge.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn offline_device_receives_push_notifications() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut sink = SmsSink::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(3), |config| config.sms_sink(&sink))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let account = accounts.login(&bob)?;
    account
        .set_push_target(PushService::Webhook, "Bob's old phone")
        .await?;
    account
        .set_push_target(PushService::Webhook, "Bob's phone")
        .await?;

    // Only a contact can place a call.
    let contact = roost_proto::accounts::SetContactRequest {
        user: ANN.to_owned(),
        ..Default::default()
    };
    account.set_contact(contact).await?;

    let ann = Client::connect(cluster.client_options(&ann).watch())?;
    sink.reject_next(503);
    sink.reject_next(503);
    let first = send_to_bob(&ann, false).await?;
    let notification = |urgent| PushNotification {
        user: BOB.to_owned(),
        device: bob.device,
        token: "Bob's phone".to_owned(),
        urgent,
    };
    ensure!(
        with_timeout(STEP_TIMEOUT, "a push notification", sink.next_push()).await?
            == notification(false)
    );
    let second = send_to_bob(&ann, false).await?;

    let phone = Client::connect(
        cluster
            .client_options(&bob)
            .attach(AttachOptions::default()),
    )?;
    let mut entries = phone.entries();
    // The notice about the contact precedes the messages.
    acknowledge(&phone, &mut entries, 3).await?;
    for response in [first, second] {
        let delivered = ann.wait_status(&response, Status::Delivered);
        with_timeout(STEP_TIMEOUT, "the delivery receipt", delivered).await??;
    }
    phone.close().await;

    send_to_bob(&ann, false).await?;
    ensure!(
        with_timeout(STEP_TIMEOUT, "the next push notification", sink.next_push()).await?
            == notification(false)
    );
    send_to_bob(&ann, false).await?;
    send_to_bob(&ann, true).await?;
    ensure!(
        with_timeout(
            STEP_TIMEOUT,
            "the urgent push notification",
            sink.next_push()
        )
        .await?
            == notification(true)
    );

    let options = cluster.client_options(&bob);
    let phone = Client::connect(options.attach(AttachOptions::default()))?;
    let mut entries = phone.entries();
    acknowledge(&phone, &mut entries, 3).await?;
    send_to_bob(&ann, true).await?;
    with_timeout(STEP_TIMEOUT, "the call", entries.next()).await?;
    // The server closes a session that acknowledges nothing for 30 s, and then notifies it anyway.
    let push = with_timeout(
        STEP_TIMEOUT / 3,
        "the call's notification",
        sink.next_push(),
    );
    ensure!(push.await? == notification(true));
    phone.close().await;
    ann.close().await;
    cluster.finish().await
}
