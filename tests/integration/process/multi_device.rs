//! Tests for multiple devices per user: an entry is retained until every device has acknowledged
//! it.

use anyhow::{Context as _, Result, ensure};
use roost_client::{Credentials, Incoming, Status};
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use crate::{ANN, BOB, STEP_TIMEOUT};

async fn receive_and_ack(cluster: &TestCluster, device: &Credentials, count: usize) -> Result<()> {
    let client = RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
    let deliveries = client.receive(count, STEP_TIMEOUT).await?;
    if let Some(last) = deliveries.last() {
        client.ack(last.cursor(), STEP_TIMEOUT).await?;
    }
    client.close().await;
    Ok(())
}

/// Entries stay queued for an offline device, but do not delay the other devices. The first device
/// to acknowledge a message triggers the sender's delivery receipt. Entries are not retained for a
/// removed device, and a new device receives only messages sent after it was added.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn entries_are_retained_until_every_device_acks() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let laptop = cluster.add_device(BOB, "laptop").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann).watch())?;

    let mut responses = Vec::new();
    for number in 1..=3 {
        let pending = sender
            .send(BOB, &format!("m-{number}"), "hello", None)
            .await?;
        responses.push(sender.wait_for_response(pending, STEP_TIMEOUT).await?);
    }
    receive_and_ack(&cluster, &phone, 3).await?;
    for response in &responses {
        let response = sender
            .wait_for_status(response, Status::Delivered, STEP_TIMEOUT)
            .await?;
        ensure!(response.status == Status::Delivered, "{response:?}");
    }
    ensure!(
        cluster.queued_entries(BOB).await? == 3,
        "the laptop's entries were removed"
    );
    receive_and_ack(&cluster, &laptop, 3).await?;
    cluster.wait_for_queue_length(BOB, 0).await?;

    let tablet = cluster.add_device(BOB, "tablet").await?;
    let pending = sender.send(BOB, "m-4", "hello", None).await?;
    sender.wait_for_response(pending, STEP_TIMEOUT).await?;
    receive_and_ack(&cluster, &phone, 1).await?;
    receive_and_ack(&cluster, &laptop, 1).await?;
    ensure!(
        cluster.queued_entries(BOB).await? == 1,
        "the tablet's entry was removed"
    );
    cluster.remove_device(&tablet).await?;
    cluster.wait_for_queue_length(BOB, 0).await?;
    let removed_client =
        RecordingClient::listen(&cluster.history, cluster.client_options(&tablet), None)?;
    let error = removed_client.client().ended().await;
    ensure!(
        matches!(error, roost_client::Error::Unauthenticated(_)),
        "{error}"
    );

    for device in [&phone, &laptop] {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Messages sent from one device reach the user's other device once and in order, even if that
/// device is offline and the shard leader dies. Each copy has the `message_ref` that was returned
/// to the sender. The queue is then empty, even though the sending device has not acknowledged
/// anything.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sent_messages_reach_the_users_other_device() -> Result<()> {
    const MESSAGES: usize = 100;
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let phone = cluster.add_device(ANN, "phone").await?;
    let laptop = cluster.add_device(ANN, "laptop").await?;
    cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&phone))?;
    let mut sent = Vec::new();
    for number in 1..=MESSAGES {
        let id = format!("m-{number}");
        let pending = sender.send(BOB, &id, "hello", None).await?;
        let response = sender.wait_for_response(pending, STEP_TIMEOUT).await?;
        sent.push((id, response.message_ref));
    }
    let leader = cluster.leader_of(ANN).await?;
    cluster.kill(leader).await?;

    let listener = RecordingClient::listen(
        &cluster.history,
        cluster.client_options_via(leader % 3 + 1, &laptop),
        None,
    )?;
    let mut copies = Vec::new();
    let receive_copies = async {
        loop {
            let incoming = listener.next().await.context("the client has stopped")?;
            let Incoming::Copy(copy) = &incoming else {
                anyhow::bail!("expected a copy, got {incoming:?}");
            };
            ensure!(copy.envelope.to == BOB, "{copy:?}");
            copies.push((
                copy.envelope.id.clone(),
                copy.envelope.message_ref.map(Into::into),
            ));
            if copies.len() == MESSAGES {
                return Ok(copy.cursor());
            }
        }
    };
    let last = with_timeout(STEP_TIMEOUT, "copies of the sent messages", receive_copies).await??;
    ensure!(copies == sent, "{copies:?}");
    listener.ack(last, STEP_TIMEOUT).await?;
    cluster.wait_for_queue_length(ANN, 0).await?;
    cluster.finish().await
}

/// A removed device is disconnected from every node, regardless of the kind of session and which
/// node is the leader.
///
/// The device has a send-only session and a watching session on each node. In one round, its shard
/// leader is killed after the removal. Every client must stop permanently, so that no more messages
/// from the device are accepted.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn removed_device_is_disconnected_from_every_node() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    cluster.add_device(BOB, "phone").await?;
    for leader_dies in [false, true] {
        let stolen_device = cluster.add_device(ANN, "stolen").await?;
        let mut sessions = Vec::new();
        for node_number in 1..=3 {
            let watch_options = cluster
                .client_options_via(node_number, &stolen_device)
                .watch();
            for options in [
                cluster.client_options_via(node_number, &stolen_device),
                watch_options,
            ] {
                let client = RecordingClient::connect(&cluster.history, options)?;
                let id = format!("{leader_dies}-{}", sessions.len());
                let pending = client.send(BOB, &id, "mine", None).await?;
                ensure!(
                    client
                        .wait_for_response(pending, STEP_TIMEOUT)
                        .await?
                        .is_accepted()
                );
                sessions.push((node_number, client));
            }
        }
        let leader = cluster.leader_of(ANN).await?;
        cluster.remove_device(&stolen_device).await?;
        if leader_dies {
            cluster.kill(leader).await?;
            // Each client is configured with only one node.
            sessions.retain(|(node_number, _)| *node_number != leader);
        }
        for (node_number, client) in &sessions {
            let error =
                with_timeout(STEP_TIMEOUT, "a session to close", client.client().ended()).await?;
            let is_unauthenticated = matches!(error, roost_client::Error::Unauthenticated(_));
            ensure!(
                is_unauthenticated,
                "unexpected error from node {node_number}: {error}"
            );
        }
    }
    cluster.finish().await
}
