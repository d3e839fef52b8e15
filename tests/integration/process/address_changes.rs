//! Address changes. A node is identified by its data directory; its name and addresses are only
//! attributes.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, ensure};
use roost_dev_cluster::free_base_port;
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster, binary, poll_until, with_timeout};
use serde_json::Value;

use crate::data_dir_scanner::copy_tree;
use crate::dev_cluster::{start, wait_for_nodes_to_exit};
use crate::{ANN, BOB, STEP_TIMEOUT};

fn urls(base_port: u16) -> Vec<String> {
    let ports = (1..=3).map(|node_number| base_port + node_number);
    ports
        .map(|port| format!("http://127.0.0.1:{port}"))
        .collect()
}

async fn status(cli: &Cli) -> Result<Value> {
    let output = cli
        .run(&["status", "--json"])
        .await?
        .expect(cli_runner::OK)?;
    Ok(output.json()?[0].clone())
}

/// Waits until the cluster record lists these client ports, and all nodes are connected.
async fn wait_for_ports(cli: &Cli, ports: [u16; 3]) -> Result<Value> {
    let expected = ports.map(|port| format!("127.0.0.1:{port}"));
    poll_until(
        STEP_TIMEOUT,
        "the new addresses to appear in the status",
        async || {
            let status = status(cli).await?;
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            let mut addresses: Vec<&str> = nodes
                .iter()
                .filter_map(|node| node["address"].as_str())
                .collect();
            addresses.sort_unstable();
            let has_converged =
                addresses == expected && nodes.iter().all(|node| node["ready"] == true);
            Ok(has_converged.then_some(status))
        },
    )
    .await
}

/// A cluster keeps working after all nodes change addresses simultaneously, even if a node takes
/// over another node's former port.
///
/// Runs `roost dev`, then reruns it on the same data with every port increased by one, so the nodes
/// can find each other only by announcing themselves to the addresses in `cluster.initial_nodes`. A
/// message to an offline user must arrive, and the cluster record must be updated. The test then
/// repeats this with previously unused ports.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn all_nodes_change_addresses_simultaneously() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data_dir = directory.path().join("dev");
    let token = data_dir.join("admin.token");
    // A port range for four nodes also fits three nodes whose ports are shifted by one.
    let first_base_port = free_base_port(4)?;
    let mut dev_process = start(&data_dir, first_base_port, &["--shards", "4"]).await?;
    let admin = urls(first_base_port + 250);
    let cli = Cli::from_servers(
        &urls(first_base_port),
        &admin,
        directory.path(),
        token.clone(),
    )?;
    for user in [ANN, BOB] {
        let add = ["account", "add", user, "--device", "phone"];
        cli.run(&add).await?.expect(cli_runner::OK)?;
    }
    let mut epoch = wait_for_ports(
        &cli,
        [1, 2, 3].map(|node_number| first_base_port + node_number),
    )
    .await?["epoch"]
        .as_u64();
    dev_process.kill().await?;
    wait_for_nodes_to_exit(first_base_port).await?;

    for (round, base_port) in [first_base_port + 1, free_base_port(3)?]
        .into_iter()
        .enumerate()
    {
        let mut dev_process = start(&data_dir, base_port, &[]).await?;
        let servers = urls(base_port);
        let admin = urls(base_port + 250);
        let cli = Cli::from_servers(&servers, &admin, directory.path(), token.clone())?;
        send_and_listen(&cli, &format!("round {round}")).await?;
        let status =
            wait_for_ports(&cli, [1, 2, 3].map(|node_number| base_port + node_number)).await?;
        ensure!(status["epoch"].as_u64() > epoch, "{status}");
        epoch = status["epoch"].as_u64();
        let version = &status["nodes"][0]["version"];
        ensure!(
            version["feature_level"] == 1 && version["feature_level_min"] == 1,
            "{status}"
        );
        dev_process.kill().await?;
        wait_for_nodes_to_exit(base_port).await?;
    }
    Ok(())
}

async fn send_and_listen(cli: &Cli, text: &str) -> Result<()> {
    cli.run(&["send", "--as", ANN, "--to", BOB, text])
        .await?
        .expect(cli_runner::OK)?;
    let listen = ["listen", "--as", BOB, "--count", "1", "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(received[0]["body"] == text, "{received:?}");
    Ok(())
}

/// When a node moves to new ports, the other nodes find it even though their settings contain its
/// old address. The cluster record is updated, and the node's replicas catch up, which requires
/// their leaders to connect to it.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn one_node_changes_its_address() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    cluster.kill(2).await?;
    let new_port = free_base_port(2)? + 2;
    change_address(&mut cluster, new_port);
    cluster.local.node_mut(2).start()?;
    let original_port = |node_number: u16| cluster.local.node(node_number).client_address().port();
    let mut ports = [original_port(1), new_port, original_port(3)];
    ports.sort_unstable();
    wait_for_ports(
        &cli.with_admin_server(cluster.local.node(1).admin_url()),
        ports,
    )
    .await?;
    poll_until(STEP_TIMEOUT, "node 2's replicas to catch up", async || {
        let status = status(&cli.with_admin_server(cluster.local.node(3).admin_url())).await?;
        let moved = format!("127.0.0.1:{new_port}");
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let id = nodes
            .iter()
            .find(|node| node["address"] == moved.as_str())
            .map(|node| node["id"].clone());
        let shards = status["shards"].as_array().cloned().unwrap_or_default();
        let replicas = shards
            .iter()
            .filter_map(|shard| shard["replicas"].as_array())
            .flatten();
        let mut moved = replicas.filter(|replica| Some(&replica["node"]) == id.as_ref());
        let is_caught_up =
            moved.all(|replica| replica["role"] != "unreachable" && replica["lag_entries"] == 0);
        Ok((id.is_some() && is_caught_up).then_some(()))
    })
    .await?;
    cluster.finish().await
}

/// Configures node 2 with its new address and the unchanged addresses of the other nodes.
fn change_address(cluster: &mut TestCluster, client_port: u16) {
    let peer = format!("127.0.0.1:{}", client_port + 100);
    let other_peers = [1, 3].map(|node_number| cluster.local.node(node_number).peer_address());
    let toml = format!(
        "[listen]\nclient = \"127.0.0.1:{client_port}\"\npeer = \"{peer}\"\n\
         [cluster]\ninitial_nodes = [\"{}\", \"{peer}\", \"{}\"]\n",
        other_peers[0], other_peers[1]
    );
    cluster.local.node_mut(2).overrides_mut().toml = toml;
}

/// A node started from a copy of a data directory must never run alongside the original node,
/// because both would vote (contract C14). Whichever starts second exits with an error that gives
/// the reason, even if it does not know the other's address. While a silent node could be with the
/// original, the copy waits for the operator.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn only_one_process_runs_as_a_node() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4)).await?;
    cluster.kill(2).await?;
    let copy = cluster.directory().join("copy");
    copy_tree(&cluster.local.node(2).data_dir(), &copy)?;
    let config = std::fs::read_to_string(cluster.local.node(2).config_file())?;
    cluster.restart(2).await?;
    let base = free_base_port(1)?;
    let node = cluster.local.node(2);
    let old_port = node.client_address().port();
    let from = node.data_dir();
    let to = copy.to_string_lossy().into_owned();
    let mut config = config.replace(&*from.to_string_lossy(), &to);
    for port_offset in [0, 100, 200, 250, 300, 400, 450] {
        let address = |port| format!("127.0.0.1:{}", port + port_offset);
        config = config.replace(&address(old_port), &address(base + 1));
    }
    let file = cluster.directory().join("copy.toml");
    std::fs::write(&file, &config)?;
    let stderr = expect_startup_failure(&file).await?;
    ensure!(stderr.contains("copy of this data directory"), "{stderr}");

    // While the original is down, the copy takes its place with a new store.
    cluster.kill(2).await?;
    std::fs::remove_dir_all(copy.join("store"))?;
    cluster.local.node(3).pause()?;
    let log = cluster.directory().join("copy.log");
    let wait_for_log = async |text: &str| {
        poll_until(STEP_TIMEOUT, text, async || {
            Ok(std::fs::read_to_string(&log)?.contains(text).then_some(()))
        })
        .await
    };
    let mut waiting_copy = spawn_node(&file, File::create(&log)?.into())?;
    wait_for_log("waiting for node-3 to confirm").await?;
    waiting_copy.kill().await?;
    let old_address = cluster.local.node(2).peer_address();
    let moved_from = format!("[cluster]\nmoved_from = \"{old_address}\"\n");
    std::fs::write(&file, config.replace("[cluster]\n", &moved_from))?;
    let mut running_copy = spawn_node(&file, File::create(&log)?.into())?;
    wait_for_log("node started").await?;
    cluster.local.node(3).resume()?;
    let copy_address = format!("127.0.0.1:{}", base + 1);
    poll_until(STEP_TIMEOUT, "the copy to be recorded", async || {
        let nodes = cluster.admin_via(1)?.status().await?.nodes;
        Ok(nodes.into_iter().find(|node| node.address == copy_address))
    })
    .await?;
    let stderr = expect_startup_failure(&cluster.local.node(2).config_file()).await?;
    ensure!(stderr.contains("already running as this node"), "{stderr}");
    ensure!(running_copy.try_wait()?.is_none(), "the copy has exited");
    running_copy.kill().await?;
    cluster.restart(2).await?;
    cluster.finish().await
}

/// Starts a node that the cluster under test does not manage.
fn spawn_node(config: &Path, stderr: Stdio) -> Result<tokio::process::Child> {
    let mut node = tokio::process::Command::new(binary()?);
    node.arg("node")
        .arg("--config")
        .arg(config)
        .kill_on_drop(true);
    // Keep stdin open, because a test node exits when its stdin is closed.
    node.stdin(Stdio::piped());
    Ok(node.stdout(Stdio::null()).stderr(stderr).spawn()?)
}

async fn expect_startup_failure(config: &Path) -> Result<String> {
    let mut node = spawn_node(config, Stdio::piped())?;
    let _stdin = node.stdin.take();
    let output = with_timeout(
        STEP_TIMEOUT,
        "the node with the copied data directory to exit",
        node.wait_with_output(),
    )
    .await??;
    ensure!(!output.status.success(), "{output:?}");
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}
