//! Tests for encryption on client and peer connections.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use roost_client::{Client, Credentials, Options, Trust};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Certificate, Setup, TestCluster, poll_until, with_timeout};

use crate::dev_cluster::start;
use crate::rolling_restart::{GRACE_PERIOD, Load, MESSAGES_BETWEEN_RESTARTS, receive};
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

/// Tokens in the format that `roost token` generates.
const OLD_TOKEN: &str = "old-token-old-token-old-token-old-token-ol0";
const NEW_TOKEN: &str = "new-token-new-token-new-token-new-token-ne0";
/// Time allowed for a node to load a renewed certificate. It rereads the files every minute.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(150);

fn token_settings(tokens: &[&str]) -> String {
    format!("[cluster]\ntokens = {tokens:?}\n")
}

/// Connects to a server, and returns "ok" or the client's error message.
async fn try_connect(device: &Credentials, server: String, trust: Trust) -> Result<String> {
    let client = Client::connect(Options {
        trust,
        ..Options::new(vec![server], device.clone())
    })?;
    let outcome = async {
        tokio::select! {
            ready = client.ready() => {
                ready.map_or_else(|error| error.to_string(), |_| "ok".to_owned())
            }
            Some(state) = client.wait_for_problem() => state.to_string(),
        }
    };
    with_timeout(STEP_TIMEOUT, "the connection to succeed or fail", outcome).await
}

/// A client sends messages only to a server whose certificate it trusts. A different certificate, a
/// client without TLS, and TLS on a plaintext port each produce a clear error.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn clients_verify_the_certificate() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let pending = sender.send(BOB, "m-1", "encrypted", None).await?;
    let response = sender.wait_for_response(pending, STEP_TIMEOUT).await?;
    ensure!(response.is_accepted(), "{response:?}");
    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(&bob), None)?;
    listener.receive(1, STEP_TIMEOUT).await?;
    record_drained(&cluster.history, &bob);

    let other_dir = cluster.directory().join("elsewhere");
    fs::create_dir(&other_dir)?;
    let other_trust = Trust::File(Certificate::generate(&other_dir, 90)?.certificate);
    let node = cluster.local.node(1);
    let client = node.client_address();
    let http = node.http_address();
    for (server, trust, expected) in [
        (format!("https://{client}"), cluster.trust(), "ok"),
        (
            format!("https://{client}"),
            other_trust,
            "invalid peer certificate",
        ),
        (format!("http://{client}"), Trust::System, "requires TLS"),
        (
            format!("https://{http}"),
            cluster.trust(),
            "does not use TLS",
        ),
    ] {
        let outcome = try_connect(&ann, server.clone(), trust).await?;
        ensure!(outcome.contains(expected), "{server}: {outcome}");
    }
    cluster.finish().await
}

/// A renewed certificate is served without a restart, and existing sessions continue.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn serves_renewed_certificate_without_restart_slow() -> Result<()> {
    const EXPIRY_METRIC: &str = "roost_node_certificate_expiry_timestamp_seconds";
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    sender.client().ready().await?;
    let old_expiry = cluster
        .metric(1, EXPIRY_METRIC)
        .await?
        .context("the certificate expiry metric is missing")?;

    Certificate::generate(cluster.directory(), 180)?;
    let url = cluster.local.node(1).client_url();
    poll_until(
        RENEWAL_TIMEOUT,
        "the node to serve the new certificate",
        async || {
            let outcome = try_connect(&ann, url.clone(), cluster.trust()).await?;
            Ok((outcome == "ok").then_some(()))
        },
    )
    .await?;
    poll_until(
        STEP_TIMEOUT,
        "the certificate expiry metric to be updated",
        async || {
            let new_expiry = cluster.metric(1, EXPIRY_METRIC).await?;
            Ok(new_expiry.filter(|new_expiry| *new_expiry > old_expiry))
        },
    )
    .await?;
    let pending = sender.send(BOB, "m-1", "still here", None).await?;
    let response = sender.wait_for_response(pending, STEP_TIMEOUT).await?;
    ensure!(response.is_accepted(), "{response:?}");
    cluster.finish().await
}

/// A node with the wrong token is not admitted, even though it is a cluster member, and it logs the
/// reason.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn node_with_wrong_token_is_not_admitted() -> Result<()> {
    let mut cluster =
        TestCluster::start(Setup::nodes(3).toml(token_settings(&[OLD_TOKEN]))).await?;
    cluster.kill(3).await?;
    cluster.local.node_mut(3).overrides_mut().toml = token_settings(&[NEW_TOKEN]);
    cluster.local.node_mut(3).start()?;
    poll_until(
        STEP_TIMEOUT,
        "node 3 to log the token mismatch",
        async || {
            let log = cluster.log(3)?;
            Ok(log
                .contains("does not accept the other's token")
                .then_some(()))
        },
    )
    .await?;
    let ready = cluster.local.node(3).get("/readyz").await?;
    ensure!(
        ready.status == 503,
        "node 3 is unexpectedly ready: {}",
        ready.body
    );

    cluster.kill(3).await?;
    cluster.local.node_mut(3).overrides_mut().toml = String::new();
    cluster.restart(3).await?;
    cluster.finish().await
}

/// The cluster token can be rotated without downtime through three rolling restarts under load: add
/// the new token, switch to it, and remove the old one. Every message must be accepted and
/// delivered exactly once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn rolling_restarts_rotate_the_cluster_token_slow() -> Result<()> {
    let mut cluster =
        TestCluster::start(Setup::nodes(3).toml(token_settings(&[OLD_TOKEN]))).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let listeners = [
        cluster.add_device(BOB, "phone").await?,
        cluster.add_device(CAROL, "phone").await?,
    ];
    let load = Load::default();
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let totals = [(); 2].map(|()| tokio::sync::watch::Sender::new(None));
    let mut receivers = Vec::new();
    for (device, total) in listeners.iter().zip(&totals) {
        let listener =
            RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
        receivers.push(receive(listener, total.subscribe()));
    }
    let send_task = async {
        let sent = load.clone().run_sender(sender).await?;
        for (total, sent) in totals.iter().zip(sent) {
            total.send_replace(Some(sent));
        }
        Ok(())
    };
    let restarts = async {
        for tokens in [
            &[OLD_TOKEN, NEW_TOKEN][..],
            &[NEW_TOKEN, OLD_TOKEN],
            &[NEW_TOKEN],
        ] {
            for node_number in 1..=3 {
                load.wait_accepted(MESSAGES_BETWEEN_RESTARTS).await?;
                cluster.record_fault(format!(
                    "restart node {node_number} with {} tokens",
                    tokens.len()
                ));
                let node = cluster.local.node_mut(node_number);
                let status = node.terminate(GRACE_PERIOD).await?;
                ensure!(
                    status.success(),
                    "node {node_number} did not exit cleanly: {status}"
                );
                node.overrides_mut().toml = token_settings(tokens);
                cluster.restart(node_number).await?;
            }
        }
        load.wait_accepted(MESSAGES_BETWEEN_RESTARTS).await?;
        load.stop();
        Ok::<_, anyhow::Error>(())
    };
    let all_tasks = async { futures::try_join!(send_task, try_join_all(receivers), restarts) };
    with_timeout(
        8 * STEP_TIMEOUT,
        "the load and nine restarts to finish",
        all_tasks,
    )
    .await??;
    for device in &listeners {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// `roost dev --tls` runs a local cluster with TLS that the CLI can use.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn dev_generates_a_certificate_that_the_cli_trusts() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data_dir = directory.path().join("dev");
    let base_port = roost_dev_cluster::free_base_port(1)?;
    let extra_args = ["--tls", "--nodes", "1", "--shards", "4"];
    let mut dev_process = start(&data_dir, base_port, &extra_args).await?;
    // No scheme is needed, because the certificate file implies TLS.
    let servers = [format!("127.0.0.1:{}", base_port + 1)];
    let admin = [format!("127.0.0.1:{}", base_port + 251)];
    let token = data_dir.join("admin.token");
    let cli = Cli::from_servers(&servers, &admin, directory.path(), token)?;
    let cli = cli.ca(data_dir.join("tls.crt"));
    for user in [ANN, BOB] {
        let add = ["account", "add", user, "--device", "phone"];
        cli.run(&add).await?.expect(cli_runner::OK)?;
    }
    let send = ["send", "--as", ANN, "--to", BOB, "hello"];
    cli.run(&send).await?.expect(cli_runner::OK)?;
    dev_process.kill().await?;
    Ok(())
}
