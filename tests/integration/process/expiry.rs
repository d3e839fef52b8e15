//! Tests for messages that expire before they are delivered.

use std::time::Duration;

use anyhow::{Result, ensure};
use roost_client::{Incoming, Status};
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// An expired message is removed, both its sender and its recipient are notified, and the
/// conversation continues.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn expiry_is_reported_to_sender_and_recipient() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann).watch())?;
    let mut responses = Vec::new();
    for (id, ttl) in [
        ("a", None),
        ("short", Some(Duration::from_secs(1))),
        ("b", None),
    ] {
        let pending = sender.send(BOB, id, id, ttl).await?;
        responses.push(sender.wait_for_response(pending, STEP_TIMEOUT).await?);
    }
    let expired = sender
        .wait_for_status(&responses[1], Status::Delivered, STEP_TIMEOUT)
        .await?;
    ensure!(expired.status == Status::Expired, "{expired:?}");
    cluster.wait_for_queue_length(BOB, 2).await?;

    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(&bob), None)?;
    let mut ids = Vec::new();
    let mut skipped = Vec::new();
    while ids.len() < 2 {
        match roost_test_harness::test_cluster::with_timeout(
            STEP_TIMEOUT,
            "an entry",
            listener.next(),
        )
        .await?
        {
            Some(Incoming::Delivery(delivery)) => ids.push(delivery.envelope.id),
            Some(Incoming::Skipped { first, last, .. }) => skipped.push((first, last)),
            other => anyhow::bail!("{other:?}"),
        }
    }
    ensure!(
        ids == ["a", "b"] && skipped == [(2, 2)],
        "{ids:?}, skipped {skipped:?}"
    );
    record_drained(&cluster.history, &bob);
    cluster.finish().await
}
