//! Tests for stream resumption and delayed receipts (XEP-0198 and XEP-0184), with a client that can
//! drop its connection at any point.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_client::{Accounts, AttachOptions, Client, Incoming};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use roost_test_harness::xmpp_client::{Account, XmppClient};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// Logs in on the given node.
async fn log_in(cluster: &TestCluster, node_number: u16, account: &Account) -> Result<XmppClient> {
    XmppClient::log_in(cluster.local.node(node_number).xmpp_address(), account).await
}

/// A client whose connection broke resumes its stream on the same node (XEP-0198, section 5). It
/// receives both an unacknowledged message and one sent while it was offline. No other user can
/// resume the stream.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn resumes_a_broken_stream() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let ann_account = Account::add(&accounts, &ann).await?;
    let bob_account = Account::add(&accounts, &bob).await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let mut first_stream = log_in(&cluster, 1, &bob_account).await?;
    first_stream.bind().await?;
    let enable = "<enable xmlns='urn:xmpp:sm:3' resume='true'/><presence/>";
    first_stream.send_raw(enable).await?;
    let enabled = first_stream.read_until("resume='true'").await?;
    let id = enabled
        .split("id='")
        .nth(1)
        .context("<enabled> has no stream ID")?;
    let id = id.split('\'').next().unwrap_or_default();
    sender
        .send_all(BOB, "one", &[b"the first".to_vec()], STEP_TIMEOUT)
        .await?;
    first_stream.read_until("the first").await?;
    drop(first_stream);
    sender
        .send_all(BOB, "two", &[b"the second".to_vec()], STEP_TIMEOUT)
        .await?;

    let resume = format!("<resume xmlns='urn:xmpp:sm:3' previd='{id}' h='0'/>");
    let mut stranger = log_in(&cluster, 1, &ann_account).await?;
    stranger.send_raw(&resume).await?;
    stranger.read_until("item-not-found").await?;
    let mut second_stream = log_in(&cluster, 1, &bob_account).await?;
    second_stream.send_raw(&resume).await?;
    let resumed =
        second_stream.read_until("<resumed").await? + &second_stream.read_until("/>").await?;
    ensure!(resumed.contains("h='1'"), "{resumed}");
    second_stream.read_until("the first").await?;
    second_stream.read_until("the second").await?;
    cluster.finish().await
}

/// A message is accepted even if the client closes the stream in the same packet.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn message_sent_just_before_stream_close_is_accepted() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let account = Account::add(&accounts, &ann).await?;
    let mut client = log_in(&cluster, 1, &account).await?;
    let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>";
    let message = format!("<message type='chat' to='{BOB}@localhost'><body>Bye</body></message>");
    client
        .send_raw(&format!("{bind}{message}</stream:stream>"))
        .await?;
    client.read_until("</stream:stream>").await?;
    ensure!(
        cluster.queued_entries(BOB).await? == 1,
        "no message is queued for {bob:?}"
    );
    cluster.finish().await
}

/// The delivery receipt arrives even if the sender disconnected before the delivery, and then logs
/// in on another node.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn receipts_are_queued_for_an_offline_sender() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let account = Account::add(&accounts, &ann).await?;
    let mut first_stream = log_in(&cluster, 1, &account).await?;
    first_stream.bind().await?;
    first_stream
        .send_raw(&format!(
            "<enable xmlns='urn:xmpp:sm:3'/><presence/><message type='chat' id='7' \
             to='{BOB}@localhost'><body>Hi</body><request xmlns='urn:xmpp:receipts'/></message>"
        ))
        .await?;
    first_stream.read_until("h='2'").await?;
    first_stream.send_raw("</stream:stream>").await?;
    first_stream.read_until("</stream:stream>").await?;

    let phone = Client::connect(
        cluster
            .client_options(&bob)
            .attach(AttachOptions::default()),
    )?;
    let mut entries = phone.entries();
    let received = with_timeout(STEP_TIMEOUT, "the message to arrive", entries.next()).await?;
    let Some(Incoming::Delivery(delivery)) = received else {
        anyhow::bail!("{received:?}");
    };
    phone.ack(delivery.cursor());
    phone.acked(delivery.cursor()).await?;

    let mut second_stream = log_in(&cluster, 2, &account).await?;
    second_stream.bind().await?;
    second_stream.send_raw("<presence/>").await?;
    second_stream
        .read_until("<received xmlns='urn:xmpp:receipts' id='7'")
        .await?;
    cluster.finish().await
}
