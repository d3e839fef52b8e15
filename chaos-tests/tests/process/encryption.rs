//! Encryption, between clients and nodes and between nodes.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Certificate, Setup, TestCluster, until, within};
use roost_client::{Client, Credentials, Options, Trust};

use crate::dev::start;
use crate::rolling_restart::{BETWEEN, GRACE, Load, receive};
use crate::{ANN, BOB, CAROL, LIMIT};

/// Tokens in the format of `roost token`.
const OLD: &str = "old-token-old-token-old-token-old-token-ol0";
const NEW: &str = "new-token-new-token-new-token-new-token-ne0";
/// A node reads its certificate's files every minute.
const RENEWED_WITHIN: Duration = Duration::from_secs(150);

fn tokens(tokens: &[&str]) -> String {
    format!("[cluster]\ntokens = {tokens:?}\n")
}

/// What a client is told that connects to a server.
async fn connect(device: &Credentials, server: String, trust: Trust) -> Result<String> {
    let client = Client::connect(Options {
        trust,
        ..Options::new(vec![server], device.clone())
    })?;
    let told = async {
        tokio::select! {
            ready = client.ready() => ready.map_or_else(|error| error.to_string(), |_| "ok".to_owned()),
            Some(trouble) = client.troubled() => trouble.to_string(),
        }
    };
    within(LIMIT, "a session or its error", told).await
}

/// Goal: a client sends messages only to a server whose certificate it trusts, and every mistake has a clear error. Method: a
/// client with the right certificate, one with another, one without TLS, and one with TLS at a port without it.
#[tokio::test]
async fn clients_check_the_certificate() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    let pending = sender.send(BOB, "m-1", "encrypted", None).await?;
    let response = sender.answer(pending, LIMIT).await?;
    ensure!(response.is_accepted(), "{response:?}");
    let listener = Witness::listen(&cluster.history, cluster.anywhere(&bob), None)?;
    listener.receive(1, LIMIT).await?;
    drained(&cluster.history, &bob);

    let elsewhere = cluster.directory().join("elsewhere");
    fs::create_dir(&elsewhere)?;
    let other = Trust::File(Certificate::make(&elsewhere, 90)?.certificate);
    let node = cluster.local.node(1);
    let (client, http) = (node.client_address(), node.http_address());
    for (server, trust, expected) in [
        (format!("https://{client}"), cluster.trust(), "ok"),
        (
            format!("https://{client}"),
            other,
            "invalid peer certificate",
        ),
        (format!("http://{client}"), Trust::System, "needs TLS"),
        (
            format!("https://{http}"),
            cluster.trust(),
            "does not use TLS",
        ),
    ] {
        let told = connect(&ann, server.clone(), trust).await?;
        ensure!(told.contains(expected), "{server}: {told}");
    }
    cluster.pass().await
}

/// Goal: a renewed certificate is used without a restart, and sessions continue. Method: replace the files, and connect with a
/// client that trusts only the new certificate.
#[tokio::test]
async fn a_renewed_certificate_is_served() -> Result<()> {
    const EXPIRY: &str = "roost_node_certificate_expiry_timestamp_seconds";
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    cluster.add_device(BOB, "phone").await?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    sender.client().ready().await?;
    let old = cluster.metric(1, EXPIRY).await?.context("no expiry")?;

    Certificate::make(cluster.directory(), 180)?;
    let url = cluster.local.node(1).client_url();
    until(RENEWED_WITHIN, "the new certificate", async || {
        let told = connect(&ann, url.clone(), cluster.trust()).await?;
        Ok((told == "ok").then_some(()))
    })
    .await?;
    until(LIMIT, "the new expiry", async || {
        let new = cluster.metric(1, EXPIRY).await?;
        Ok(new.filter(|new| *new > old))
    })
    .await?;
    let pending = sender.send(BOB, "m-1", "still here", None).await?;
    let response = sender.answer(pending, LIMIT).await?;
    ensure!(response.is_accepted(), "{response:?}");
    cluster.pass().await
}

/// Goal: a node with another token is not admitted, although it belongs to the cluster, and says why. Method: start node 3 again
/// with another token, then with the right one.
#[tokio::test]
async fn a_node_with_another_token_is_not_admitted() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).toml(tokens(&[OLD]))).await?;
    cluster.kill(3).await?;
    cluster.local.node_mut(3).overrides_mut().toml = tokens(&[NEW]);
    cluster.local.node_mut(3).start()?;
    until(LIMIT, "the reason in the log of node 3", async || {
        let log = cluster.log(3)?;
        Ok(log
            .contains("does not accept the other's token")
            .then_some(()))
    })
    .await?;
    let ready = cluster.local.node(3).get("/readyz").await?;
    ensure!(ready.status == 503, "node 3 is ready: {}", ready.body);

    cluster.kill(3).await?;
    cluster.local.node_mut(3).overrides_mut().toml = String::new();
    cluster.restart(3).await?;
    cluster.pass().await
}

/// Goal: the token is changed without an interruption. Method: three rolling restarts under load: add the new token, use it,
/// drop the old one. Every message must be accepted and arrive once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_is_changed_by_rolling_restarts() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).toml(tokens(&[OLD])).alone()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let listeners = [
        cluster.add_device(BOB, "phone").await?,
        cluster.add_device(CAROL, "phone").await?,
    ];
    let load = Load::default();
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    let totals = [(); 2].map(|()| tokio::sync::watch::Sender::new(None));
    let mut receiving = Vec::new();
    for (device, total) in listeners.iter().zip(&totals) {
        let witness = Witness::listen(&cluster.history, cluster.anywhere(device), None)?;
        receiving.push(receive(witness, total.subscribe()));
    }
    let sending = async {
        let sent = load.clone().send(sender).await?;
        for (total, sent) in totals.iter().zip(sent) {
            total.send_replace(Some(sent));
        }
        Ok(())
    };
    let restarts = async {
        for step in [&[OLD, NEW][..], &[NEW, OLD], &[NEW]] {
            for k in 1..=3 {
                load.wait_accepted(BETWEEN).await?;
                cluster.fault(format!("node {k} restarts with {} tokens", step.len()));
                let node = cluster.local.node_mut(k);
                let ended = node.terminate(GRACE).await?;
                ensure!(ended.success(), "node {k}: {ended}");
                node.overrides_mut().toml = tokens(step);
                cluster.restart(k).await?;
            }
        }
        load.wait_accepted(BETWEEN).await?;
        load.end();
        Ok::<_, anyhow::Error>(())
    };
    let all = async { futures::try_join!(sending, try_join_all(receiving), restarts) };
    within(8 * LIMIT, "the load and nine restarts", all).await??;
    for device in &listeners {
        drained(&cluster.history, device);
    }
    cluster.pass().await
}

/// Goal: TLS can be tried on one host. Method: `roost dev --tls`, and a message through the command line.
#[tokio::test]
async fn dev_makes_a_certificate_that_commands_trust() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data_dir = directory.path().join("dev");
    let base_port = roost_local::free_base_port(1)?;
    let more = ["--tls", "--nodes", "1", "--shards", "4"];
    let mut running = start(&data_dir, base_port, &more).await?;
    // Without a scheme: the certificate's file means TLS.
    let servers = [format!("127.0.0.1:{}", base_port + 1)];
    let admin = [format!("127.0.0.1:{}", base_port + 251)];
    let token = data_dir.join("admin.token");
    let cli = Cli::at(&servers, &admin, directory.path(), token)?;
    let cli = cli.ca(data_dir.join("tls.crt"));
    for user in [ANN, BOB] {
        let add = ["account", "add", user, "--device", "phone"];
        cli.run(&add).await?.expect(cli::OK)?;
    }
    let send = ["send", "--as", ANN, "--to", BOB, "hello"];
    cli.run(&send).await?.expect(cli::OK)?;
    running.kill().await?;
    Ok(())
}
