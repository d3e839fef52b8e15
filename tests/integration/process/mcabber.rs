//! Tests interoperability with mcabber, a terminal XMPP client.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use roost_client::{Accounts, AttachOptions, Client, Incoming, Trust, message_text};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use roost_test_harness::xmpp_client::Account;
use tokio::process::Command;

use crate::{ANN, BOB, STEP_TIMEOUT};

/// A native client can chat with mcabber, which predates most XMPP extensions. mcabber reads
/// commands from a pipe, and logs its conversations to files.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn mcabber_exchanges_messages_with_a_native_client() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let account = Account::add(&accounts, &ann).await?;
    let Trust::File(certificate) = cluster.trust() else {
        bail!("the nodes have no certificate");
    };
    let home = tempfile::tempdir()?;
    let path = |name: &str| home.path().join(name);
    fs::create_dir(path("log"))?;
    let settings = format!(
        "set jid = {ANN}@localhost\nset password = {}\nset server = 127.0.0.1\nset port = \
         {}\nset tls = 1\nset ssl_ca = {}\nset ssl_ignore_checks = 1\nset logging = 1\nset \
         logging_dir = {}\nset fifo_name = {}\nmodule load fifo\n",
        account.password,
        cluster.local.node(1).xmpp_address().port(),
        certificate.display(),
        path("log").display(),
        path("commands").display(),
    );
    fs::write(path("settings"), settings)?;
    // mcabber requires a terminal, which `script` provides. `--pdeathsig` kills mcabber along with
    // `script`; otherwise it can survive the loss of its terminal and spin forever.
    let client = format!(
        "exec setpriv --pdeathsig KILL mcabber -f {}",
        path("settings").display()
    );
    let _client = Command::new("script")
        .args(["-qec", &client, "/dev/null"])
        .env("HOME", home.path())
        .env("TERM", "xterm")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("this test requires the `script` command")?;

    let phone = Client::connect(
        cluster
            .client_options(&bob)
            .attach(AttachOptions::default()),
    )?;
    let command = format!("say_to {BOB}@localhost Good evening\n");
    // Retry, because commands are lost until the client has logged in.
    let received = poll_until(STEP_TIMEOUT, "a message from mcabber", async || {
        if path("commands").exists() {
            fs::write(path("commands"), &command)?;
        }
        let received = tokio::time::timeout(STEP_TIMEOUT / 20, phone.entries().next()).await;
        Ok(received.ok().flatten())
    })
    .await?;
    let Incoming::Delivery(delivery) = received else {
        bail!("{received:?}");
    };
    let text = message_text(&delivery.envelope).unwrap_or_default();
    ensure!(text == "Good evening", "{text}");

    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&bob))?;
    let response = b"The same to you".to_vec();
    sender
        .send_all(ANN, "answer", &[response], STEP_TIMEOUT)
        .await?;
    let log = path("log").join(format!("{BOB}@localhost"));
    poll_until(
        STEP_TIMEOUT,
        "the reply to appear in mcabber's log",
        async || {
            let log = fs::read_to_string(&log).unwrap_or_default();
            Ok(log.contains("The same to you").then_some(()))
        },
    )
    .await?;
    cluster.finish().await
}
