//! Tests for queue limits: which messages are rejected, and how the conversation continues
//! afterward.

use anyhow::{Result, bail, ensure};
use futures::future::try_join_all;
use roost_checker::history::Event;
use roost_client::{Code, Incoming, SendResult};
use roost_test_harness::recording_client::{PendingSend, RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster};

use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const QUEUE_ENTRIES_MAX: usize = 50;
/// Maximum number of entries from one sender: the first eighth of the queue, plus half of the rest.
const SENDER_QUOTA: usize = 28;

async fn send_pipelined(
    sender: &RecordingClient,
    ids: std::ops::Range<usize>,
) -> Result<Vec<SendResult>> {
    let mut pending: Vec<PendingSend> = Vec::new();
    for id in ids {
        pending.push(sender.send(BOB, &format!("m-{id}"), "hello", None).await?);
    }
    try_join_all(
        pending
            .into_iter()
            .map(|pending| sender.wait_for_response(pending, STEP_TIMEOUT)),
    )
    .await
}

/// If a sender exhausts its share of a queue in the middle of a pipeline, each further message is
/// permanently rejected, and a retry gets the same rejection. Other senders are unaffected. Once
/// there is capacity, the same client's next messages are accepted in order.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rejects_rest_of_pipeline_once_sender_quota_is_reached() -> Result<()> {
    let toml = format!("[queue]\nentries_max = {QUEUE_ENTRIES_MAX}\n");
    let cluster = TestCluster::start(Setup::nodes(1).toml(toml)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;

    let responses = send_pipelined(&sender, 0..80).await?;
    let (accepted, rejected) = responses.split_at(SENDER_QUOTA);
    ensure!(accepted.iter().all(SendResult::is_accepted), "{accepted:?}");
    for response in rejected {
        let error = response.error.as_ref();
        let is_over_quota =
            error.is_some_and(|error| error.code == Code::SenderQuota && !error.retryable);
        ensure!(
            is_over_quota && response.message_ref.is_none(),
            "{response:?}"
        );
    }

    let carol = cluster.add_device(CAROL, "phone").await?;
    let other_sender = RecordingClient::connect(&cluster.history, cluster.client_options(&carol))?;
    ensure!(send_pipelined(&other_sender, 0..1).await?[0].is_accepted());

    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(&bob), None)?;
    let deliveries = listener.receive(SENDER_QUOTA + 1, STEP_TIMEOUT).await?;
    listener
        .ack(deliveries[SENDER_QUOTA].cursor(), STEP_TIMEOUT)
        .await?;
    let responses = send_pipelined(&sender, 80..100).await?;
    ensure!(
        responses.iter().all(SendResult::is_accepted),
        "{responses:?}"
    );
    let retry_responses = send_pipelined(&sender, 60..61).await?;
    let code = retry_responses[0].error.as_ref().map(|error| error.code);
    ensure!(code == Some(Code::SenderQuota), "{retry_responses:?}");
    let later = listener.receive(20, STEP_TIMEOUT).await?;
    let seqs: Vec<_> = deliveries.iter().chain(&later).map(|it| it.seq).collect();
    ensure!(seqs.iter().copied().eq(1..=49), "{seqs:?}");
    record_drained(&cluster.history, &bob);
    cluster.finish().await
}

/// A device that stays offline does not block messages to the user's other device, and is notified
/// of the entries it missed when it reconnects.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn abandoned_device_does_not_block_the_queue() -> Result<()> {
    let toml = format!("[queue]\nentries_max = {QUEUE_ENTRIES_MAX}\n");
    let cluster = TestCluster::start(Setup::nodes(1).toml(toml)).await?;
    cluster.history.record(Event::QueueLimit {
        entries: QUEUE_ENTRIES_MAX as u64,
    });
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let tablet = cluster.add_device(BOB, "tablet").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann).watch())?;
    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(&phone), None)?;
    for start in (0..200).step_by(20) {
        let responses = send_pipelined(&sender, start..start + 20).await?;
        ensure!(
            responses.iter().all(SendResult::is_accepted),
            "{responses:?}"
        );
        let deliveries = listener.receive(20, STEP_TIMEOUT).await?;
        listener.ack(deliveries[19].cursor(), STEP_TIMEOUT).await?;
    }

    let tablet_listener =
        RecordingClient::listen(&cluster.history, cluster.client_options(&tablet), None)?;
    let Some(Incoming::Skipped { first: 1, last, .. }) = tablet_listener.next().await else {
        bail!("the tablet was not notified that it missed the first messages");
    };
    ensure!(
        (170..180).contains(&last),
        "entries 1 to {last} were skipped"
    );
    let remaining_deliveries = tablet_listener
        .receive(200 - last as usize, STEP_TIMEOUT)
        .await?;
    tablet_listener
        .ack(
            remaining_deliveries[remaining_deliveries.len() - 1].cursor(),
            STEP_TIMEOUT,
        )
        .await?;
    cluster.wait_for_queue_length(BOB, 0).await?;
    for device in [&phone, &tablet] {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}
