//! Tests for wall clock skew on one node and on all nodes.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::nemesis::clock_skew;
use roost_chaos_tests::nemesis::clock_skew::ClockSkew;
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};

use crate::data_dir_scanner::random_bodies;
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const SKEWED_NODE: u16 = 3;
const TEN_YEARS: ClockSkew = ClockSkew {
    offset_seconds: 10 * 365 * 24 * 60 * 60,
    drift_ms_per_second: 0,
};
const MESSAGES: usize = 20;
const HOUR_S: i64 = 3_600;
/// Tolerance for a message's timestamp on a busy machine, in seconds.
const TOLERANCE_S: i64 = 600;

/// If one node's clock is ten years ahead, messages do not expire early, all clients are served,
/// the offset is measured, and the node gives up leadership of all its shards.
///
/// Messages are sent to two offline users before and after the node restarts with the skewed clock.
/// Another node is then killed, so that the skewed node is needed for a quorum. Every message must
/// be delivered, some through the skewed node.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn clock_ten_years_ahead_does_not_expire_messages() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let offline_devices = [
        cluster.add_device(BOB, "phone").await?,
        cluster.add_device(CAROL, "phone").await?,
    ];
    let bodies = random_bodies(MESSAGES, 100);
    let normal_sender =
        RecordingClient::connect(&cluster.history, cluster.client_options_via(1, &ann))?;
    for to in [BOB, CAROL] {
        normal_sender
            .send_all(to, "before", &bodies, STEP_TIMEOUT)
            .await?;
    }

    cluster.kill(SKEWED_NODE).await?;
    clock_skew::prepare(&mut cluster, SKEWED_NODE)?;
    TEN_YEARS.apply(&cluster, SKEWED_NODE)?;
    cluster.restart(SKEWED_NODE).await?;
    let offset_seconds = poll_until(
        STEP_TIMEOUT,
        "the node's clock offset to be measured",
        async || {
            let offset = cluster
                .metric(SKEWED_NODE, "roost_node_clock_offset_seconds")
                .await?;
            Ok(offset.filter(|offset| *offset > 0.0))
        },
    );
    println!(
        "node {SKEWED_NODE} reports that its clock is {} s ahead",
        offset_seconds.await?
    );

    let skewed_sender = RecordingClient::connect(
        &cluster.history,
        cluster.client_options_via(SKEWED_NODE, &ann),
    )?;
    for to in [BOB, CAROL] {
        skewed_sender
            .send_all(to, "through-wrong", &bodies, STEP_TIMEOUT)
            .await?;
        normal_sender
            .send_all(to, "through-right", &bodies, STEP_TIMEOUT)
            .await?;
    }
    poll_until(
        STEP_TIMEOUT,
        "the node to step down from all shards",
        async || {
            let status = cluster.admin_via(1)?.status().await?;
            let name = cluster.local.node(SKEWED_NODE).name();
            let node = status.nodes.iter().find(|node| node.name == name);
            let node = node.context("the node is missing from the cluster status")?;
            let mut leaders = status.shards.iter().map(|shard| &shard.leader);
            let has_stepped_down = leaders.all(|leader| !leader.is_empty() && *leader != node.id);
            let mut problems = status.problems.iter();
            let is_reported = problems.any(|it| it.code == "clock_skew" && it.nodes == [&*node.id]);
            Ok((has_stepped_down && is_reported).then_some(()))
        },
    )
    .await?;

    cluster.kill(1).await?;
    let last_sender = RecordingClient::connect(
        &cluster.history,
        cluster.client_options_via(SKEWED_NODE, &ann),
    )?;
    for to in [BOB, CAROL] {
        last_sender
            .send_all(to, "last", &bodies, STEP_TIMEOUT)
            .await?;
    }
    for (device, node_number) in offline_devices.iter().zip([2, SKEWED_NODE]) {
        let listener = RecordingClient::listen(
            &cluster.history,
            cluster.client_options_via(node_number, device),
            None,
        )?;
        let deliveries = listener.receive(4 * MESSAGES, STEP_TIMEOUT).await?;
        listener
            .ack(deliveries[4 * MESSAGES - 1].cursor(), STEP_TIMEOUT)
            .await?;
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// If all clocks run an hour ahead and are then corrected, message timestamps are correct again
/// immediately. This also holds for a client that stays connected, and after a restart of all
/// nodes. The cluster reports how far shard time is ahead of the wall clock.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn timestamps_recover_immediately_after_clocks_are_corrected() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(4), |config| config)?;
    (1..=3).try_for_each(|node_number| clock_skew::prepare(&mut cluster, node_number))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let set_clocks = |cluster: &TestCluster, offset_seconds| {
        let skew = ClockSkew {
            offset_seconds,
            drift_ms_per_second: 0,
        };
        (1..=3).try_for_each(|node_number| skew.apply(cluster, node_number))
    };
    set_clocks(&cluster, HOUR_S)?;
    let client = poll_until(
        STEP_TIMEOUT,
        "a client to receive the skewed time",
        async || {
            let client =
                RecordingClient::listen(&cluster.history, cluster.client_options(&ann), None)?;
            let skew = measure_skew_s(&client).await? >= HOUR_S - TOLERANCE_S;
            Ok(skew.then_some(client))
        },
    )
    .await?;
    set_clocks(&cluster, 0)?;
    wait_for_correct_timestamps(&client).await?;

    let offset_seconds = poll_until(
        STEP_TIMEOUT,
        "the shard time offset to appear in the metrics",
        async || {
            let leader = cluster.leader_of(ANN).await?;
            let offset_seconds = cluster
                .metric(leader, "roost_shard_time_ahead_seconds")
                .await?;
            Ok(offset_seconds.filter(|offset_seconds| *offset_seconds > 0.0))
        },
    );
    println!("shard time is {} s ahead", offset_seconds.await?);
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let status = cli.run(&["status"]).await?.expect(cli_runner::OK)?.stdout;
    ensure!(status.contains(" ahead | "), "{status}");

    cluster.record_fault("killing all nodes");
    cluster.local.kill_all().await?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    wait_for_correct_timestamps(&client).await?;
    client.close().await;
    let client = RecordingClient::listen(&cluster.history, cluster.client_options(&ann), None)?;
    wait_for_correct_timestamps(&client).await?;
    record_drained(&cluster.history, &ann);
    cluster.finish().await
}

async fn wait_for_correct_timestamps(client: &RecordingClient) -> Result<()> {
    poll_until(STEP_TIMEOUT, "a correct timestamp", async || {
        let is_correct = measure_skew_s(client).await?.abs() < TOLERANCE_S;
        Ok(is_correct.then_some(()))
    })
    .await
}

/// Sends a message from a user to themselves, and returns how far its timestamp is ahead of the
/// real time, in seconds.
async fn measure_skew_s(client: &RecordingClient) -> Result<i64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let prefix = format!("note-{}", now.as_millis());
    client
        .send_all(ANN, &prefix, &[b"note".to_vec()], STEP_TIMEOUT)
        .await?;
    let message = client.receive(1, STEP_TIMEOUT).await?.remove(0);
    client.ack(message.cursor(), STEP_TIMEOUT).await?;
    Ok((message.envelope.sent_at_ms / 1_000).cast_signed() - now.as_secs().cast_signed())
}
