//! Tests for deduplication when the same message ID is sent repeatedly.

use anyhow::{Context as _, Result, ensure};
use roost_client::SendResult;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// Sends a message with the ID `once` several times. Waits for each response, because the client
/// library would hold back a second send until the first completes.
async fn send_repeatedly(client: &RecordingClient, count: usize) -> Result<Vec<SendResult>> {
    let mut responses = Vec::new();
    for _ in 0..count {
        let pending = client.send(BOB, "once", "the same", None).await?;
        responses.push(client.wait_for_response(pending, STEP_TIMEOUT).await?);
    }
    Ok(responses)
}

/// Sends with the same ID produce one entry and always get the same response.
///
/// The message is sent 100 times over two connections to different nodes, with one send in flight
/// on each. The recipient's shard leader is killed during the last 50 sends. The next message must
/// be the second entry.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn hundred_sends_of_one_id_create_one_entry() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let leader = cluster.leader_of(BOB).await?;
    let other_nodes = [1 + leader % 3, 1 + (leader + 1) % 3];
    let first_client = RecordingClient::connect(
        &cluster.history,
        cluster.client_options_via(other_nodes[0], &ann),
    )?;
    let second_client = RecordingClient::connect(
        &cluster.history,
        cluster.client_options_via(other_nodes[1], &ann),
    )?;

    let (first, second) = futures::try_join!(
        send_repeatedly(&first_client, 25),
        send_repeatedly(&second_client, 25)
    )?;
    let sends = async {
        futures::try_join!(
            send_repeatedly(&first_client, 25),
            send_repeatedly(&second_client, 25)
        )
    };
    let ((third, fourth), ()) = futures::try_join!(sends, cluster.kill(leader))?;
    let responses: Vec<SendResult> = [first, second, third, fourth].concat();
    let message_ref = responses[0]
        .message_ref
        .context("the message was rejected")?;
    ensure!(responses.len() == 100, "got {} responses", responses.len());
    ensure!(
        responses
            .iter()
            .all(|response| response.message_ref == Some(message_ref)),
        "{responses:?}"
    );

    let last = first_client.send(BOB, "last", "another", None).await?;
    first_client.wait_for_response(last, STEP_TIMEOUT).await?;
    let listener = RecordingClient::listen(
        &cluster.history,
        cluster.client_options_via(other_nodes[1], &bob),
        None,
    )?;
    let deliveries = listener.receive(2, STEP_TIMEOUT).await?;
    let ids: Vec<&str> = deliveries
        .iter()
        .map(|entry| entry.envelope.id.as_str())
        .collect();
    ensure!(ids == ["once", "last"], "{ids:?}");
    record_drained(&cluster.history, &bob);
    cluster.finish().await
}
