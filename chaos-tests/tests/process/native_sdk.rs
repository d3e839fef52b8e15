//! Tests for `roost-sdk` against real nodes.

use anyhow::{Result, ensure};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_local::SmsSink;
use roost_sdk::{ConnectionState, DeliveryStatus, Options, Roost};

use crate::STEP_TIMEOUT;

const ANN: &str = "+4915100000001";
const BOB: &str = "+4915100000002";

/// Messages written offline arrive once and in order, even if the sender loses every response.
#[tokio::test]
async fn outbox_survives_restarts_without_duplicates() -> Result<()> {
    const MESSAGES: usize = 100;
    let directory = tempfile::tempdir()?;
    let mut sms_sink = SmsSink::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(1), |config| config.sms_sink(&sms_sink))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let (path, servers) = (
        |name| directory.path().join(name),
        cluster.local.client_urls(),
    );
    let open = |name| {
        Roost::open(Options {
            path: path(name).display().to_string(),
            servers: servers.clone(),
            storage_key: vec![7; 32],
        })
    };
    let (ann, bob) = (open(ANN).await?, open(BOB).await?);
    for (roost, phone) in [(&ann, ANN), (&bob, BOB)] {
        let request = roost.request_pin(phone.into()).await?;
        let sms = with_timeout(STEP_TIMEOUT, "the PIN", sms_sink.next()).await?;
        roost
            .sign_up(request, sms.pin().into(), "phone".into(), String::new())
            .await?;
    }

    cluster.kill(1).await?;
    let is_offline =
        async || Ok(matches!(ann.connection(), ConnectionState::Offline { .. }).then_some(()));
    poll_until(STEP_TIMEOUT, "the session to end", is_offline).await?;
    let texts: Vec<_> = (0..MESSAGES).map(|number| number.to_string()).collect();
    for text in &texts {
        ann.send(BOB.into(), text.clone()).await?;
    }
    drop(ann);
    // The copy is the store of a process that is killed before it stores any response.
    std::fs::copy(path(ANN), path("copy"))?;
    cluster.restart(1).await?;
    for name in [ANN, "copy"] {
        let ann = open(name).await?;
        poll_until(STEP_TIMEOUT, "all messages to be delivered", async || {
            let messages = ann.get_messages(BOB.into(), u32::MAX, None).await?;
            let delivered = messages
                .iter()
                .filter(|message| message.status == Some(DeliveryStatus::Delivered));
            Ok((delivered.count() == MESSAGES).then_some(()))
        })
        .await?;
    }
    let received = bob.get_messages(ANN.into(), u32::MAX, None).await?;
    ensure!(received.iter().map(|message| &message.text).eq(&texts));
    ensure!(
        bob.get_messages(ANN.into(), 2, Some(received[5].sort_key))
            .await?
            == received[3..5]
    );
    ensure!(bob.get_chats().await?[0].last_message == received[MESSAGES - 1]);
    cluster.finish().await
}
