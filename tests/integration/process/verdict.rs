//! The verdict under faults that the chaos suite does not inject (contract C15).

use std::fs;

use anyhow::{Result, ensure};
use roost_client::{Client, SendOptions};
use roost_test_harness::cli_runner::{self, Cli};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};

use crate::{ANN, BOB, STEP_TIMEOUT};

const DEGRADED: i32 = 3;

/// Waits until `roost status --check` exits with this code, and its output contains `text`.
async fn wait_for_status(cli: &Cli, code: i32, text: &str) -> Result<()> {
    poll_until(STEP_TIMEOUT, text, async || {
        let output = cli.run(&["status", "--check"]).await?;
        Ok((output.code == code && output.stdout.contains(text)).then_some(()))
    })
    .await
}

/// Follows the runbook, which must be possible although every node has the fault.
#[tokio::test]
#[ignore = "run with `cargo xtask test process`"]
async fn approved_restarts_save_the_data_of_deleted_stores() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(1)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let ann = Client::connect(cluster.client_options(&cluster.add_device(ANN, "phone").await?))?;
    cluster.add_device(BOB, "phone").await?;
    let send = async { ann.send(BOB, "saved", SendOptions::default()).await?.await };
    ensure!(
        with_timeout(STEP_TIMEOUT, "a response", send)
            .await??
            .is_accepted()
    );
    wait_for_status(&cli, cli_runner::OK, "\nhealthy").await?;

    for node in cluster.local.nodes() {
        fs::remove_dir_all(node.data_dir().join("store"))?;
    }
    wait_for_status(&cli, DEGRADED, "problem store_deleted: node-3").await?;
    poll_until(STEP_TIMEOUT, "the verdict's metric", async || {
        let verdict = cluster.metric(1, "roost_cluster_verdict").await?;
        Ok((verdict == Some(2.0)).then_some(()))
    })
    .await?;
    for node in 1..=3 {
        let command = ["node", "ok-to-stop", &format!("node-{node}")];
        poll_until(STEP_TIMEOUT, "the stop to be approved", async || {
            Ok((cli.run(&command).await?.code == cli_runner::OK).then_some(()))
        })
        .await?;
        cluster.kill(node).await?;
        cluster.local.node_mut(node).start()?;
    }
    wait_for_status(&cli, cli_runner::OK, "queues 1 message").await?;

    cluster.kill(2).await?;
    cluster.kill(3).await?;
    let unavailable = "UNAVAILABLE: shard_without_leader, node_unreachable";
    wait_for_status(&cli, cli_runner::UNAVAILABLE, unavailable).await?;
    cluster.tear_down().await
}

/// All shards commit, so only the results of the work itself can reveal these problems.
#[tokio::test]
#[ignore = "run with `cargo xtask test process`"]
async fn failing_work_is_reported_but_throttled_users_are_not() -> Result<()> {
    let settings = "[session]\nsessions_max = 8\nmessages_per_second = 1\n\
                    [app]\nprivate_hosts = ['127.0.0.1']";
    let setup = Setup::nodes(1).shards(1).toml(settings);
    let mut cluster = TestCluster::prepare(setup, |config| config)?;
    // The harness disables the rate limits with environment variables.
    cluster.local.node_mut(1).overrides_mut().env.clear();
    cluster.restart(1).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let connect = async |user: &str| {
        let device = cluster.add_device(user, "phone").await?;
        anyhow::Ok(Client::connect(cluster.client_options(&device))?)
    };
    for command in [
        &["account", "token", "shop"][..],
        &["account", "webhook", "shop", "http://127.0.0.1:1/"],
    ] {
        cli.run(command).await?.expect(cli_runner::OK)?;
    }
    let ann = connect(ANN).await?;
    for _ in 0..200 {
        drop(ann.send("shop", "hello", SendOptions::default()).await?);
    }
    wait_for_status(&cli, DEGRADED, "\nDEGRADED: webhook_failing\n").await?;
    ensure!(
        cluster
            .metric(1, "roost_session_limited_sends_total")
            .await?
            > Some(0.0)
    );

    let mut clients = Vec::new();
    for number in 0..9 {
        clients.push(connect(&format!("+1555100{number}")).await?);
    }
    wait_for_status(&cli, DEGRADED, "sessions_max (seen by node-1)").await?;
    cluster.tear_down().await
}
