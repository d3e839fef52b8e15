//! Tests that the recording client keeps its receive window open. If it did not, the history
//! checker would report the messages behind the window as lost.

use anyhow::Result;
use roost_client::AttachOptions;
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster};

use crate::{ANN, BOB, STEP_TIMEOUT};

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn ignored_entries_do_not_block_delivery() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let phone = cluster.add_device(ANN, "phone").await?;
    let laptop = cluster.add_device(ANN, "laptop").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let phone = RecordingClient::connect(&cluster.history, cluster.client_options(&phone))?;
    let bob = RecordingClient::connect(&cluster.history, cluster.client_options(&bob))?;

    // Fill the laptop's window with copies, which `receive` ignores.
    let window = AttachOptions::default().window_entries;
    let bodies = vec![vec![1]; window as usize];
    phone.send_all(BOB, "copy", &bodies, STEP_TIMEOUT).await?;
    cluster.wait_for_queue_length(ANN, window.into()).await?;
    bob.send_all(ANN, "reply", &[vec![2]], STEP_TIMEOUT).await?;

    let laptop = RecordingClient::listen(&cluster.history, cluster.client_options(&laptop), None)?;
    let deliveries = laptop.receive(1, STEP_TIMEOUT).await?;
    assert_eq!(deliveries[0].envelope.from, BOB);
    Ok(())
}
