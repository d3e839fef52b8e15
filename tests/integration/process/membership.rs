//! Tests for membership changes: adding nodes, removing them, and losing them permanently.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_client::{AttachOptions, Client, Incoming};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use serde_json::Value;

use crate::dev_cluster::{dev_command, start, wait_for_nodes_to_exit};
use crate::media::{SAMPLE_MEDIA_DIR, count_copies};
use crate::{ANN, BOB, STEP_TIMEOUT};

/// Returns the nodes as listed by `roost node list --json`.
async fn list_nodes(cli: &Cli) -> Result<Vec<Value>> {
    let output = cli.run(&["node", "list", "--json"]).await?;
    output.expect(cli_runner::OK)?.json()
}

/// Waits until exactly these nodes are ready, and each shard has three replicas.
async fn wait_for_members(cli: &Cli, names: &[&str], shards: u64) -> Result<()> {
    poll_until(
        STEP_TIMEOUT,
        &format!("replicas to converge on {names:?}"),
        async || {
            let nodes = list_nodes(cli).await?;
            let mut actual: Vec<&str> = nodes
                .iter()
                .filter_map(|node| node["name"].as_str())
                .collect();
            actual.sort_unstable();
            let replicas = nodes.iter().filter_map(|node| node["replicas"].as_u64());
            let is_stable = |node: &Value| node["ready"] == true && node["incoming"] == 0;
            let has_converged =
                nodes.iter().all(is_stable) && replicas.sum::<u64>() == 3 * (shards + 1);
            Ok((actual == names && has_converged).then_some(()))
        },
    )
    .await
}

async fn send(cli: &Cli, text: &str) -> Result<()> {
    let output = cli.run(&["send", "--as", ANN, "--to", BOB, text]).await?;
    output.expect(cli_runner::OK)?;
    Ok(())
}

async fn expect_messages(cli: &Cli, texts: &[&str]) -> Result<()> {
    let count = texts.len().to_string();
    let listen = ["listen", "--as", BOB, "--count", &count, "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    let bodies: Vec<&str> = received
        .iter()
        .filter_map(|entry| entry["body"].as_str())
        .collect();
    ensure!(bodies == texts, "{bodies:?}");
    Ok(())
}

/// A single-node cluster replicates automatically when it grows to three nodes. Removing a node is
/// then rejected with a reason, and a queued message survives the loss of the first node's data
/// directory.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn single_node_cluster_grows_to_three() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data_dir = directory.path().join("dev");
    let base_port = roost_dev_cluster::free_base_port(3)?;
    let urls = |base: u16| -> Vec<String> {
        let ports = (1..=3).map(|node_number| base + node_number);
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    };
    let token = data_dir.join("admin.token");
    let cli = Cli::from_servers(
        &urls(base_port),
        &urls(base_port + 250),
        directory.path(),
        token,
    )?;
    let mut dev_process = start(&data_dir, base_port, &["--nodes", "1", "--shards", "4"]).await?;
    for user in [ANN, BOB] {
        let add = ["account", "add", user, "--device", "phone"];
        cli.run(&add).await?.expect(cli_runner::OK)?;
    }
    send(&cli, "to one node").await?;
    dev_process.kill().await?;
    wait_for_nodes_to_exit(base_port).await?;

    let mut dev_process = start(&data_dir, base_port, &["--nodes", "3"]).await?;
    wait_for_members(&cli, &["node-1", "node-2", "node-3"], 4).await?;
    let rejection = cli.run(&["node", "remove", "node-2"]).await?;
    let rejection = rejection.expect(cli_runner::REJECTED)?;
    ensure!(
        rejection.stderr.contains("nowhere to go"),
        "{}",
        rejection.stderr
    );
    // Killing `roost dev` also stops its nodes.
    dev_process.kill().await?;
    wait_for_nodes_to_exit(base_port).await?;

    // The first node loses its disk. It restarts with an empty disk, and waits to replace the old
    // member with the same name.
    fs::remove_dir_all(data_dir.join("node-1"))?;
    let dev_process = dev_command(&data_dir, base_port, &[])?.spawn()?;
    expect_messages(&cli, &["to one node"]).await?;
    drop(dev_process);
    wait_for_nodes_to_exit(base_port).await
}

/// Nodes join and leave while a user is offline, and nothing is lost.
///
/// A fourth node joins and receives replicas, and then bootstrap node 1 is removed. The removal
/// completes only once the other three nodes have the queued photo. The removed node cannot rejoin
/// with its old disk.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn nodes_join_and_leave_without_data_loss() -> Result<()> {
    let setup = Setup::nodes(4).shards(4);
    let mut cluster = TestCluster::prepare(setup, |config| config.bootstrap_nodes(3))?;
    for node_number in 1..=3 {
        cluster.local.node_mut(node_number).start()?;
    }
    for node_number in 1..=3 {
        cluster.local.node_mut(node_number).wait_ready().await?;
    }
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    for user in [ANN, BOB] {
        let add = ["account", "add", user, "--device", "phone"];
        cli.run(&add).await?.expect(cli_runner::OK)?;
    }
    send(&cli, "to three nodes").await?;
    let photo = format!("{SAMPLE_MEDIA_DIR}coffee.jpg");
    let send_photo = ["send", "--as", ANN, "--to", BOB, "--file", &photo, ""];
    cli.run(&send_photo).await?.expect(cli_runner::OK)?;
    cluster.local.node_mut(4).start()?;
    cluster.local.node_mut(4).wait_ready().await?;
    wait_for_members(&cli, &["node-1", "node-2", "node-3", "node-4"], 4).await?;

    let output = cli
        .run(&["node", "remove", "node-1"])
        .await?
        .expect(cli_runner::OK)?;
    ensure!(output.stdout.contains("has left"), "{}", output.stdout);
    let copies = count_copies(&cluster, &[2, 3, 4])?;
    ensure!(
        copies == 3,
        "expected 3 copies of the photo, found {copies}"
    );
    poll_until(
        STEP_TIMEOUT,
        "the removed node to report its removal",
        async || {
            let response = cluster.local.node(1).get("/readyz").await?;
            Ok(response.body.contains("has left the cluster").then_some(()))
        },
    )
    .await?;
    // The removed node is no longer told of changes, so it is asked only as a last resort. Each
    // client starts at a random server.
    for _ in 0..40 {
        let status = cluster.admin()?.status().await?;
        let is_member = status.nodes.iter().any(|node| node.id == status.responder);
        ensure!(is_member, "the removed node reported the status");
    }
    let last_resort = cli.with_admin_server(cluster.local.admin_urls().remove(0));
    last_resort.run(&["status"]).await?.expect(cli_runner::OK)?;
    cluster.kill(1).await?;
    wait_for_members(&cli, &["node-2", "node-3", "node-4"], 4).await?;
    send(&cli, "to the others").await?;
    let texts = ["to three nodes", "coffee.jpg (48 kB)", "to the others"];
    expect_messages(&cli, &texts).await?;

    cluster.local.node_mut(1).start()?;
    let error = cluster.local.node_mut(1).wait_ready().await.err();
    let error = error
        .context("the removed node unexpectedly became ready")?
        .to_string();
    ensure!(error.contains("has left its cluster"), "{error}");
    cluster.finish().await
}

/// Receives messages up to the one with the text `last`, and returns their texts.
async fn receive(phone: &Client, last: &str) -> Result<Vec<String>> {
    let receive = async {
        let mut texts = Vec::new();
        while texts.last().is_none_or(|text| text != last) {
            let incoming = phone.entries().next().await;
            if let Incoming::Delivery(delivery) =
                incoming.context("the phone's client has stopped")?
            {
                phone.ack(delivery.cursor());
                texts.push(String::from_utf8(delivery.envelope.body.to_vec())?);
            }
        }
        Ok(texts)
    };
    with_timeout(STEP_TIMEOUT, &format!("message {last:?}"), receive).await?
}

/// After losing a majority of its disks, the cluster can continue with the remaining data, but only
/// if an administrator requests a recovery. Messages sent afterward are not lost.
///
/// When nodes 2 and 3 are lost, Bob's phone is offline, and Bob's tablet has received a message
/// that node 1 does not have. Recovery is rejected if the lost nodes are not named, or if a named
/// node is still running. Afterward, the phone receives the queued message, both devices receive
/// all new messages, and the lost nodes cannot rejoin.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn recovers_from_losing_a_majority() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(2)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    for user in [ANN, BOB] {
        let add = ["account", "add", user, "--device", "phone"];
        cli.run(&add).await?.expect(cli_runner::OK)?;
    }
    let tablet = cluster.add_device(BOB, "tablet").await?;
    let tablet = Client::connect(
        cluster
            .client_options(&tablet)
            .attach(AttachOptions::default()),
    )?;
    send(&cli, "still here").await?;
    receive(&tablet, "still here").await?;
    let recover = async |shard: &str, options: &[&str]| {
        let recover = ["shard", "recover", shard, "--accept-data-loss"];
        cli.run(&[&recover[..], options].concat()).await
    };
    let lost_args = ["--lost", "node-2,node-3"];
    for (shard, lost_args, reason) in [
        ("0", &[][..], "does not need recovery"),
        ("meta", &lost_args[..], "node-2 is still responding"),
    ] {
        let rejection = recover(shard, lost_args)
            .await?
            .expect(cli_runner::REJECTED)?;
        ensure!(rejection.stderr.contains(reason), "{}", rejection.stderr);
    }
    cluster.kill(1).await?;
    send(&cli, "only on lost disks").await?;
    receive(&tablet, "only on lost disks").await?;
    cluster.kill(2).await?;
    cluster.kill(3).await?;
    cluster.local.node_mut(1).start()?;

    let report = poll_until(STEP_TIMEOUT, "node 1 to respond", async || {
        let report = recover("all", &[&lost_args[..], &["--dry-run"]].concat()).await?;
        Ok((report.code == cli_runner::OK).then_some(report.stdout))
    })
    .await?;
    let loss_warnings = report.matches("loses everything accepted after").count();
    ensure!(loss_warnings == 3, "{report}");
    for shard in ["0", "meta"] {
        let rejection = recover(shard, &[]).await?.expect(cli_runner::REJECTED)?;
        ensure!(rejection.stderr.contains("--lost"), "{}", rejection.stderr);
    }
    recover("all", &lost_args).await?.expect(cli_runner::OK)?;
    let new_texts = ["one", "two", "three"];
    for text in new_texts {
        send(&cli, text).await?;
    }
    let received = receive(&tablet, "three").await?;
    ensure!(received == new_texts, "{received:?}");
    expect_messages(&cli, &["still here", "one", "two", "three"]).await?;
    let status = cli.run(&["status"]).await?.expect(cli_runner::OK)?;
    let report = status.stdout.matches("was recovered from node-1").count();
    ensure!(report == 3, "{}", status.stdout);

    cluster.local.node_mut(2).start()?;
    let error = cluster.local.node_mut(2).wait_ready().await.err();
    let error = error
        .context("the lost node unexpectedly became ready")?
        .to_string();
    ensure!(error.contains("has left its cluster"), "{error}");
    cluster.finish().await
}

/// If a majority of nodes restart without their stores, `shard recover` prints instructions, and
/// following them recovers the cluster.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn running_nodes_without_stores_do_not_form_a_quorum() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(1)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let cli = cli.with_admin_server(cluster.local.node(1).admin_url());
    cluster.add_device(ANN, "phone").await?;
    for node_number in [2, 3] {
        cluster.kill(node_number).await?;
    }
    for node_number in [2, 3] {
        let node = cluster.local.node_mut(node_number);
        fs::remove_dir_all(node.data_dir().join("store"))?;
        node.start()?;
    }
    let recover = ["shard", "recover", "all", "--accept-data-loss"];
    let advice = "stop these nodes and repeat the command with --lost node-2,node-3";
    poll_until(
        STEP_TIMEOUT,
        &format!("the advice {advice:?}"),
        async || {
            let output = cli.run(&recover).await?;
            let text = output.stdout + &output.stderr;
            ensure!(!text.contains("does not need recovery"), "{text}");
            Ok(text.contains(advice).then_some(()))
        },
    )
    .await?;

    for node_number in [2, 3] {
        cluster.kill(node_number).await?;
    }
    let recover = [&recover[..], &["--lost", "node-2,node-3"]].concat();
    poll_until(STEP_TIMEOUT, "the shard recovery to succeed", async || {
        Ok((cli.run(&recover).await?.code == cli_runner::OK).then_some(()))
    })
    .await?;
    cluster.add_device(BOB, "phone").await?;
    cluster.finish().await
}

/// `roost probe` reports readiness and delivery, and allows stopping a node only after its removal.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn probe_refuses_to_scale_down_until_the_node_has_left() -> Result<()> {
    let setup = Setup::nodes(4).shards(2).toml("canary_interval_ms = 500");
    let cluster = TestCluster::start(setup).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let [first, last] = [1, 4].map(|node| cluster.local.node(node).http_address().to_string());
    cli.run(&["probe", "delivery", &first, &last])
        .await?
        .expect(cli_runner::OK)?;
    let scale = [
        "probe",
        "scale",
        &first,
        "--keep=node-1",
        "--keep=node-2",
        "--keep=node-3",
    ];
    let refusal = cli.run(&scale).await?.expect(cli_runner::REJECTED)?;
    ensure!(refusal.stderr.contains(": node-4;"), "{}", refusal.stderr);

    cli.run(&["node", "remove", "node-4"])
        .await?
        .expect(cli_runner::OK)?;
    poll_until(
        STEP_TIMEOUT,
        "the probes to report the removal",
        async || {
            let ready = cli
                .run(&["probe", "ready", &last])
                .await?
                .expect(cli_runner::UNAVAILABLE);
            Ok(ready
                .and(cli.run(&scale).await?.expect(cli_runner::OK))
                .ok())
        },
    )
    .await?;
    cluster.finish().await
}

/// Nodes can end up in too few zones without any failure, for example after scaling down.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn status_warns_while_one_zone_holds_a_majority() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(2)).await?;
    for (node, zone, expects_warning) in [(2, "a/2", false), (3, "a/3", true), (3, "b/3", false)] {
        cluster.local.node_mut(node).overrides_mut().toml = format!("[cluster]\nzone = '{zone}'");
        cluster.kill(node).await?;
        cluster.restart(node).await?;
        let warnings = poll_until(STEP_TIMEOUT, "the node's new zone", async || {
            let status = cluster.admin()?.status().await?;
            let has_moved = status.nodes.iter().any(|node| node.zone == zone);
            Ok(has_moved.then_some(status.warnings))
        })
        .await?;
        let has_warning = warnings
            .iter()
            .any(|text| text.contains("if zone a failed"));
        ensure!(has_warning == expects_warning, "{zone}: {warnings:?}");
    }
    cluster.tear_down().await
}
