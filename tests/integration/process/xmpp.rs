//! Tests for XMPP interoperability with third-party clients, and for how invalid streams are
//! handled.

use std::collections::BTreeSet;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use roost_client::{
    Accounts, AttachOptions, Client, Credentials, Incoming, Subscription, Trust, message_text,
};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::xmpp_client::{Account, HEADER, XmppClient, attribute};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout, Command};

use crate::doc_examples::Python;
use crate::{ANN, BOB, STEP_TIMEOUT};

/// Adds a device with a password, for an XMPP client.
async fn add_xmpp_device(cluster: &TestCluster, phone: &Credentials) -> Result<Account> {
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    Account::add(&accounts, phone).await
}

/// Starts the slixmpp example client, connected to the given node.
fn start_client(
    cluster: &TestCluster,
    python: &Python,
    node_number: u16,
    account: &Account,
    args: &[&str],
) -> Result<(Child, Lines<BufReader<ChildStdout>>)> {
    let mut client = python.command("docs/examples/xmpp.py");
    client
        .env("PASSWORD", &account.password)
        .args(["--address", &format!("{}@localhost", account.user)])
        .args([
            "--server",
            &cluster.local.node(node_number).xmpp_address().to_string(),
        ])
        .args(["--timeout", &STEP_TIMEOUT.as_secs().to_string()])
        .args(args)
        .stdout(Stdio::piped());
    if let Trust::File(certificate) = cluster.trust() {
        client.arg("--ca").arg(certificate);
    }
    let mut child = client.spawn()?;
    let stdout = child.stdout.take().context("stdout is not piped")?;
    Ok((child, BufReader::new(stdout).lines()))
}

async fn next_json(lines: &mut Lines<BufReader<ChildStdout>>) -> Result<Option<Value>> {
    let line = with_timeout(STEP_TIMEOUT, "a line from the client", lines.next_line()).await??;
    Ok(line.map(|line| serde_json::from_str(&line)).transpose()?)
}

async fn remaining_json(mut lines: Lines<BufReader<ChildStdout>>) -> Result<Vec<Value>> {
    let mut values = Vec::new();
    while let Some(value) = next_json(&mut lines).await? {
        values.push(value);
    }
    Ok(values)
}

/// An XMPP-only app interoperates with native clients, including receipts. Ann sends with slixmpp
/// over STARTTLS while Bob is offline. Bob's XMPP client and phone both receive the message, and
/// Ann's client gets a receipt.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn xmpp_and_native_clients_interoperate() -> Result<()> {
    let python = Python::prepare().await?;
    let cluster = TestCluster::start(Setup::nodes(3).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let ann_account = add_xmpp_device(&cluster, &ann).await?;
    let bob_account = add_xmpp_device(&cluster, &bob).await?;
    let to = format!("{BOB}@localhost");
    let (_sender, mut sent) = start_client(
        &cluster,
        &python,
        1,
        &ann_account,
        &["--to", &to, "Good morning <&>"],
    )?;
    let accepted = next_json(&mut sent)
        .await?
        .context("the client printed nothing")?;
    let id = accepted["accepted"]
        .as_str()
        .context("the message was not accepted")?
        .to_owned();

    let (_receiver, received) =
        start_client(&cluster, &python, 2, &bob_account, &["--count", "1"])?;
    let received = remaining_json(received).await?;
    ensure!(
        matches!(
            &received[..],
            [received] if received["body"] == "Good morning <&>" && received["id"] == *id
        ),
        "{received:?}"
    );
    let delivered = remaining_json(sent).await?;
    ensure!(
        matches!(&delivered[..], [receipt] if receipt["delivered"] == *id),
        "{delivered:?}"
    );
    let phone = Client::connect(
        cluster
            .client_options(&bob)
            .attach(AttachOptions::default()),
    )?;
    let mut entries = phone.entries();
    // The phone also receives a notice that the XMPP device was added.
    let envelope = loop {
        match with_timeout(STEP_TIMEOUT, "a message on the phone", entries.next()).await? {
            Some(Incoming::Delivery(delivery)) => break delivery.envelope,
            Some(_) => {}
            None => bail!("the client has stopped"),
        }
    };
    ensure!(
        envelope.body == "Good morning <&>" && envelope.id == id,
        "{envelope:?}"
    );
    cluster.finish().await
}

/// go-sendxmpp, an independent XMPP implementation, can send over both STARTTLS and direct TLS. Its
/// Debian version cannot receive, because it fails when the server pings it.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn go_sendxmpp_sends_over_starttls_and_direct_tls() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let account = add_xmpp_device(&cluster, &ann).await?;
    let Trust::File(certificate) = cluster.trust() else {
        bail!("the node has no certificate");
    };
    let phone = Client::connect(
        cluster
            .client_options(&bob)
            .attach(AttachOptions::default()),
    )?;
    let mut entries = phone.entries();
    let port = cluster.local.node(1).xmpp_address().port();
    for (port, option) in [
        (port, "--timeout=20"),
        (port + DIRECT_TLS_PORT_OFFSET, "--tls"),
    ] {
        let mut client = Command::new("go-sendxmpp")
            .env("SSL_CERT_FILE", &certificate)
            .args(["--username", &format!("{ANN}@localhost")])
            .args(["--password", &account.password])
            .args(["--jserver", &format!("127.0.0.1:{port}")])
            .args([option, &format!("{BOB}@localhost")])
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut text = client.stdin.take().context("stdin is not piped")?;
        text.write_all(option.as_bytes()).await?;
        drop(text);
        let status = with_timeout(STEP_TIMEOUT, "the client to exit", client.wait()).await??;
        ensure!(status.success(), "go-sendxmpp {option} failed: {status}");
        let received = with_timeout(STEP_TIMEOUT, "the message to arrive", entries.next()).await?;
        let Some(Incoming::Delivery(delivery)) = received else {
            bail!("{received:?}");
        };
        let text = message_text(&delivery.envelope).unwrap_or_default();
        ensure!(text.trim() == option, "{text}");
    }
    cluster.finish().await
}

/// Two slixmpp clients on different nodes see each other's presence, typing state and names. The
/// phone, which uses the native protocol, has the same contact list.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn contacts_see_presence_typing_and_names() -> Result<()> {
    let python = Python::prepare().await?;
    let cluster = TestCluster::start(Setup::nodes(3).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let ann_account = add_xmpp_device(&cluster, &ann).await?;
    let bob_account = add_xmpp_device(&cluster, &bob).await?;
    let mut clients = python.command("tests/integration/process/slixmpp_contacts.py");
    clients
        .env("ANN", &ann_account.password)
        .env("BOB", &bob_account.password);
    for (node_number, user) in [(1, ANN), (2, BOB)] {
        let server = cluster.local.node(node_number).xmpp_address().to_string();
        clients.args([format!("{user}@localhost"), server]);
    }
    if let Trust::File(certificate) = cluster.trust() {
        clients.arg(certificate);
    }
    let status = with_timeout(3 * STEP_TIMEOUT, "the clients to exit", clients.status()).await??;
    ensure!(status.success(), "{status}");

    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let contacts = accounts.login(&ann)?.list_contacts().await?;
    ensure!(
        matches!(&contacts[..], [bob] if bob.user == BOB && bob.is_subscribed && bob.is_subscriber),
        "{contacts:?}"
    );
    cluster.finish().await
}

/// A client can receive an `<iq>` as soon as the server has echoed its presence, regardless of
/// which node it connects to.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn iq_reaches_a_client_that_has_just_come_online() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let phone = cluster.add_device(ANN, "phone").await?;
    let requester = add_xmpp_device(&cluster, &phone).await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.login(&phone)?;
    let responder = Account {
        user: phone.user.clone(),
        password: accounts.add_password_device("tablet").await?.password,
    };
    let mut sender = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &requester).await?;
    sender.bind().await?;
    for round in 0..15 {
        let node = cluster.local.node(1 + round % 3).xmpp_address();
        let mut receiver = XmppClient::log_in(node, &responder).await?;
        receiver.bind().await?;
        receiver.send_raw("<presence/>").await?;
        let echo = receiver.read_element().await?;
        let to = attribute(&echo, "from").context("the echoed presence has no `from` attribute")?;
        let query = "<query xmlns='jabber:iq:version'/>";
        sender
            .send_raw(&format!("<iq type='get' id='q' to='{to}'>{query}</iq>"))
            .await?;
        tokio::select! {
            arrived = receiver.read_until("jabber:iq:version") => drop(arrived?),
            error = sender.read_until("service-unavailable") => bail!("round {round}: {}", error?),
        }
        receiver.send_raw("</stream:stream>").await?;
        receiver.read_until("</stream:stream>").await?;
    }
    cluster.finish().await
}

/// slixmpp's own integration tests pass for two contacts on different nodes.
/// `slixmpp_upstream_suite.py` lists the skipped tests and the reasons.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn slixmpp_passes_its_own_tests() -> Result<()> {
    let python = Python::prepare().await?;
    let tests = python.source("slixmpp").await?.join("itests");
    let cluster = TestCluster::start(Setup::nodes(3).tls()).await?;
    let mut runner = python.command("tests/integration/process/slixmpp_upstream_suite.py");
    runner.arg(tests);
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let ann_account = accounts.login(&ann)?;
    let bob_account = accounts.login(&bob)?;
    ann_account.subscribe(BOB, Subscription::Subscribe).await?;
    bob_account.subscribe(ANN, Subscription::Subscribe).await?;
    for (client, other) in [(ann_account, BOB), (bob_account, ANN)] {
        poll_until(
            STEP_TIMEOUT,
            "the other user's subscription request",
            async || {
                client.subscribe(other, Subscription::Subscribed).await?;
                let contacts = client.list_contacts().await?;
                Ok(contacts
                    .iter()
                    .any(|other| other.is_subscriber)
                    .then_some(()))
            },
        )
        .await?;
    }
    for (node_number, user, phone) in [(1, ANN, &ann), (2, BOB, &bob)] {
        let account = add_xmpp_device(&cluster, phone).await?;
        runner
            .env(
                format!("CI_ACCOUNT{node_number}"),
                format!("{user}@localhost"),
            )
            .env(
                format!("CI_ACCOUNT{node_number}_PASSWORD"),
                account.password,
            )
            .arg(cluster.local.node(node_number).xmpp_address().to_string());
    }
    if let Trust::File(certificate) = cluster.trust() {
        runner.arg(certificate);
    }
    let status = with_timeout(6 * STEP_TIMEOUT, "the tests to finish", runner.status()).await??;
    ensure!(status.success(), "{status}");
    cluster.finish().await
}

/// Unlike with common XMPP servers, a message in flight to an XMPP client is not lost when the
/// client's node dies. The client receives all remaining messages from another node.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn xmpp_client_receives_all_messages_after_its_node_is_killed() -> Result<()> {
    const MESSAGES: usize = 1000;
    let python = Python::prepare().await?;
    let mut cluster = TestCluster::start(Setup::nodes(3).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let account = add_xmpp_device(&cluster, &bob).await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options_via(1, &ann))?;
    let bodies = vec![b"hello".to_vec(); MESSAGES];
    sender.send_all(BOB, "m", &bodies, STEP_TIMEOUT).await?;

    let mut ids = BTreeSet::new();
    let mut record =
        |entry: &Value| ids.insert(entry["id"].as_str().unwrap_or_default().to_owned());
    let (_first, mut received) =
        start_client(&cluster, &python, 2, &account, &["--count", "1000000"])?;
    for _ in 0..MESSAGES / 10 {
        record(
            &next_json(&mut received)
                .await?
                .context("the client has exited")?,
        );
    }
    cluster.kill(2).await?;
    // Record the messages that the client received before it noticed the failure.
    for entry in remaining_json(received).await? {
        record(&entry);
    }
    let (mut second, mut received) =
        start_client(&cluster, &python, 3, &account, &["--count", "1000000"])?;
    let mut last = String::new();
    while last != format!("m-{MESSAGES}") {
        let entry = next_json(&mut received)
            .await?
            .context("the client has exited")?;
        record(&entry);
        entry["id"]
            .as_str()
            .unwrap_or_default()
            .clone_into(&mut last);
    }
    second.kill().await?;
    let sent = (1..=MESSAGES).map(|number| format!("m-{number}"));
    let missing_ids: Vec<String> = sent.filter(|id| !ids.contains(id)).collect();
    ensure!(missing_ids.is_empty(), "{missing_ids:?} did not arrive");
    cluster.finish().await
}

/// Offset of the direct TLS port from the STARTTLS port.
const DIRECT_TLS_PORT_OFFSET: u16 = 50;

/// Sends `text`, and returns everything that the node sends until it closes the connection.
async fn raw_exchange(cluster: &TestCluster, text: &str) -> Result<String> {
    let mut stream = TcpStream::connect(cluster.local.node(1).xmpp_address()).await?;
    // The node may close the connection before it has read everything.
    let _ = stream.write_all(text.as_bytes()).await;
    let mut response = Vec::new();
    let _ = with_timeout(
        STEP_TIMEOUT,
        "the node to close the stream",
        stream.read_to_end(&mut response),
    )
    .await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// A hostile stream gets the error that the RFC specifies, and does not affect other clients.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn hostile_streams_get_the_specified_error() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let client = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    client.client().ready().await?;
    let bad_login = "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' \
         mechanism='PLAIN'>AGFubgBub3QgdGhlIHBhc3N3b3Jk</auth>";
    let billion_laughs =
        "<!DOCTYPE lolz [<!ENTITY a 'lol'><!ENTITY b '&a;&a;&a;&a;'>]><stream>&b;</stream>";
    let cases = [
        (billion_laughs.to_owned(), "not-well-formed"),
        (format!("{HEADER}<a>&b;</a>"), "restricted-xml"),
        (HEADER.replace("localhost", "elsewhere"), "host-unknown"),
        (format!("{HEADER}</closed>"), "not-well-formed"),
        (format!("{HEADER}{}", "<a>".repeat(100)), "policy-violation"),
        (
            format!("{HEADER}<a b='{}'/>", "c".repeat(100_000)),
            "restricted-xml",
        ),
        (
            format!("{HEADER}<message><body>hi</body></message>"),
            "not-authorized",
        ),
        (
            format!("{HEADER}{}", bad_login.repeat(3)),
            "too many failed logins",
        ),
    ];
    for (text, error) in cases {
        let response = raw_exchange(&cluster, &text).await?;
        ensure!(
            response.contains(error) && response.ends_with("</stream:stream>"),
            "{text:.200}: {response}"
        );
    }
    client.client().ready().await?;
    cluster.finish().await
}

/// Plaintext sent before the TLS handshake is never processed after it (CVE-2011-0411 and its
/// successors).
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn discards_plaintext_sent_before_starttls() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let tls = "<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";
    let injection_response = raw_exchange(&cluster, &format!("{HEADER}{tls}{HEADER}")).await?;
    ensure!(
        injection_response.ends_with("<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>"),
        "{injection_response}"
    );
    let plaintext_response = raw_exchange(
        &cluster,
        &format!("{HEADER}<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl'/>"),
    )
    .await?;
    ensure!(
        plaintext_response.contains("this server requires STARTTLS")
            && !plaintext_response.contains("PLAIN"),
        "{plaintext_response}"
    );
    cluster.finish().await
}
