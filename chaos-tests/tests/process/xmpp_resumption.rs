//! Resumption of streams and late receipts (XEP-0198 and 0184), with a client that can drop its connection at any point.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::recording_client::Witness;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_chaos_tests::xmpp::{Account, XmppClient};
use roost_client::{Accounts, AttachOptions, Client, Incoming};

use crate::{ANN, BOB, LIMIT};

/// Logs in at node `k`.
async fn log_in(cluster: &TestCluster, k: u16, account: &Account) -> Result<XmppClient> {
    XmppClient::log_in(cluster.local.node(k).xmpp_address(), account).await
}

/// Goal: a client whose connection broke goes on where it was, at the same node (XEP-0198, section 5). Method: it has received a
/// message and not acknowledged it, and another one comes while it is away. Nobody else can take its stream.
#[tokio::test]
async fn a_broken_stream_is_resumed() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let (anns, bobs) = (
        Account::add(&accounts, &ann).await?,
        Account::add(&accounts, &bob).await?,
    );
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    let mut first = log_in(&cluster, 1, &bobs).await?;
    first.bind().await?;
    let enable = "<enable xmlns='urn:xmpp:sm:3' resume='true'/><presence/>";
    first.say(enable).await?;
    let enabled = first.until("resume='true'").await?;
    let id = enabled.split("id='").nth(1).context("no id")?;
    let id = id.split('\'').next().unwrap_or_default();
    sender
        .send_all(BOB, "one", &[b"the first".to_vec()], LIMIT)
        .await?;
    first.until("the first").await?;
    drop(first);
    sender
        .send_all(BOB, "two", &[b"the second".to_vec()], LIMIT)
        .await?;

    let resume = format!("<resume xmlns='urn:xmpp:sm:3' previd='{id}' h='0'/>");
    let mut stranger = log_in(&cluster, 1, &anns).await?;
    stranger.say(&resume).await?;
    stranger.until("item-not-found").await?;
    let mut second = log_in(&cluster, 1, &bobs).await?;
    second.say(&resume).await?;
    let resumed = second.until("<resumed").await? + &second.until("/>").await?;
    ensure!(resumed.contains("h='1'"), "{resumed}");
    second.until("the first").await?;
    second.until("the second").await?;
    cluster.pass().await
}

/// Goal: a program that sends a message and leaves at once has sent it. Method: everything in one packet.
#[tokio::test]
async fn a_message_before_the_end_of_the_stream_is_sent() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let account = Account::add(&accounts, &ann).await?;
    let mut client = log_in(&cluster, 1, &account).await?;
    let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>";
    let message = format!("<message type='chat' to='{BOB}@localhost'><body>Bye</body></message>");
    client
        .say(&format!("{bind}{message}</stream:stream>"))
        .await?;
    client.until("</stream:stream>").await?;
    ensure!(
        cluster.queued_entries(BOB).await? == 1,
        "{bob:?} gets nothing"
    );
    cluster.pass().await
}

/// Goal: the second tick comes, even if the sender has left before the message was delivered. Method: Ann writes to Bob, who is away,
/// and leaves. Bob reads the message, and Ann logs in at another node.
#[tokio::test]
async fn ticks_wait_for_the_sender() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let account = Account::add(&accounts, &ann).await?;
    let mut first = log_in(&cluster, 1, &account).await?;
    first.bind().await?;
    first
        .say(&format!(
            "<enable xmlns='urn:xmpp:sm:3'/><presence/><message type='chat' id='7' to='{BOB}@localhost'><body>Hi</body>\
             <request xmlns='urn:xmpp:receipts'/></message>"
        ))
        .await?;
    first.until("h='2'").await?;
    first.say("</stream:stream>").await?;
    first.until("</stream:stream>").await?;

    let phone = Client::connect(cluster.anywhere(&bob).attach(AttachOptions::default()))?;
    let mut entries = phone.entries();
    let came = within(LIMIT, "the message", entries.next()).await?;
    let Some(Incoming::Delivery(delivery)) = came else {
        anyhow::bail!("{came:?}");
    };
    phone.ack(delivery.cursor());
    phone.acked(delivery.cursor()).await?;

    let mut second = log_in(&cluster, 2, &account).await?;
    second.bind().await?;
    second.say("<presence/>").await?;
    second
        .until("<received xmlns='urn:xmpp:receipts' id='7'")
        .await?;
    cluster.pass().await
}
