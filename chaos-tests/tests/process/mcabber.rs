//! A client for the terminal.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::recording_client::Witness;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until};
use roost_chaos_tests::xmpp::Account;
use roost_client::{Accounts, AttachOptions, Client, Incoming, Trust, text_of};
use tokio::process::Command;

use crate::{ANN, BOB, LIMIT};

/// Goal: two people talk, one of them in a terminal with mcabber, which is older than most of XMPP's extensions. Method: mcabber takes
/// commands from a pipe and writes its conversations into files.
#[tokio::test]
async fn mcabber_talks() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3).tls()).await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let account = Account::add(&accounts, &ann).await?;
    let Trust::File(certificate) = cluster.trust() else {
        bail!("the nodes have no certificate");
    };
    let home = tempfile::tempdir()?;
    let at = |name: &str| home.path().join(name);
    fs::create_dir(at("log"))?;
    let settings = format!(
        "set jid = {ANN}@localhost\nset password = {}\nset server = 127.0.0.1\nset port = {}\nset tls = 1\n\
         set ssl_ca = {}\nset ssl_ignore_checks = 1\nset logging = 1\nset logging_dir = {}\nset fifo_name = {}\n\
         module load fifo\n",
        account.password,
        cluster.local.node(1).xmpp_address().port(),
        certificate.display(),
        at("log").display(),
        at("commands").display(),
    );
    fs::write(at("settings"), settings)?;
    // mcabber needs a terminal, and `script` makes one.
    let client = format!("mcabber -f {}", at("settings").display());
    let _client = Command::new("script")
        .args(["-qec", &client, "/dev/null"])
        .env("HOME", home.path())
        .env("TERM", "xterm")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("this test needs script")?;

    let phone = Client::connect(cluster.anywhere(&bob).attach(AttachOptions::default()))?;
    let say = format!("say_to {BOB}@localhost Good evening\n");
    // A command is lost before the client has logged in.
    let came = until(LIMIT, "a message of mcabber", async || {
        if at("commands").exists() {
            fs::write(at("commands"), &say)?;
        }
        let came = tokio::time::timeout(LIMIT / 20, phone.entries().next()).await;
        Ok(came.ok().flatten())
    })
    .await?;
    let Incoming::Delivery(delivery) = came else {
        bail!("{came:?}");
    };
    let text = text_of(&delivery.envelope).unwrap_or_default();
    ensure!(text == "Good evening", "{text}");

    let sender = Witness::connect(&cluster.history, cluster.anywhere(&bob))?;
    let response = b"The same to you".to_vec();
    sender.send_all(ANN, "answer", &[response], LIMIT).await?;
    let log = at("log").join(format!("{BOB}@localhost"));
    until(LIMIT, "the answer in the terminal", async || {
        let log = fs::read_to_string(&log).unwrap_or_default();
        Ok(log.contains("The same to you").then_some(()))
    })
    .await?;
    cluster.pass().await
}
