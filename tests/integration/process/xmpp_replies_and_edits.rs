//! Tests for replies, reactions, edits and deletions between an XMPP app and native clients.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_client::Relation::{Deletion, Edit, Reaction, Reply};
use roost_client::{
    Accounts, AttachOptions, Client, Cursor, Delivery, Entries, Incoming, Kind, Reference,
    Relation, SendOptions, message_text,
};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};

use crate::{ANN, BOB, STEP_TIMEOUT};

const CORRECTIONS_XMLNS: &str = "xmlns='urn:xmpp:message-correct:0'";
const REACTIONS_XMLNS: &str = "xmlns='urn:xmpp:reactions:0'";
const REPLIES_XMLNS: &str = "xmlns='urn:xmpp:reply:0'";
const RETRACTIONS_XMLNS: &str = "xmlns='urn:xmpp:message-retract:1'";

/// A native client and an XMPP app that chat with each other, directly or in a group.
struct ClientPair {
    app: XmppClient,
    native: Client,
    entries: Entries,
    /// Recipient of the native client's messages. `attributes` holds the XML attributes of the
    /// app's messages.
    chat: String,
    attributes: String,
}

impl ClientPair {
    /// Sends from the app, and returns the next message that the native client receives.
    async fn send_from_app(&mut self, id: &str, content: &str) -> Result<Delivery> {
        let message = format!("<message {} id='{id}'>{content}</message>", self.attributes);
        self.app.send_raw(&message).await?;
        self.next_delivery().await
    }

    async fn next_delivery(&mut self) -> Result<Delivery> {
        loop {
            let next = with_timeout(STEP_TIMEOUT, "a message", self.entries.next()).await?;
            if let Incoming::Delivery(delivery) = next.context("the client has stopped")? {
                return Ok(delivery);
            }
        }
    }

    /// Sends from the native client, and returns the `message_ref` once the app has received
    /// `expected`.
    async fn send_from_native(
        &mut self,
        text: &'static str,
        options: SendOptions,
        expected: &str,
    ) -> Result<Cursor> {
        let message_ref = send(&self.native, &self.chat, text, options).await?;
        let received = self.app.read_until(expected).await?;
        ensure!(
            !received.contains("garbage") && !received.contains("bytes of data"),
            "{received}"
        );
        Ok(message_ref)
    }
}

async fn send(
    client: &Client,
    to: &str,
    text: &'static str,
    options: SendOptions,
) -> Result<Cursor> {
    let pending = client.send(to, text, options).await?;
    let response = with_timeout(STEP_TIMEOUT, "the response", pending).await??;
    response
        .message_ref
        .with_context(|| format!("{response:?}"))
}

pub(crate) fn relating_to(relation: Relation, author: &str, message_ref: Cursor) -> SendOptions {
    let reference = Reference {
        relation: relation.into(),
        author: author.to_owned(),
        message_ref: Some(message_ref.into()),
    };
    SendOptions {
        relates_to: Some(reference),
        ..SendOptions::default()
    }
}

fn ref_of(delivery: &Delivery) -> Cursor {
    delivery.envelope.message_ref.unwrap_or_default().into()
}

fn check_delivery(delivery: &Delivery, text: &str, expected: SendOptions) -> Result<()> {
    let envelope = &delivery.envelope;
    let has_text = message_text(envelope).is_some_and(|actual| actual == text);
    ensure!(
        has_text && envelope.relates_to.as_deref() == expected.relates_to.as_ref(),
        "{envelope:?}"
    );
    Ok(())
}

async fn open_stream(
    cluster: &TestCluster,
    account: &Account,
    stanzas: &str,
) -> Result<XmppClient> {
    let mut app = XmppClient::log_in(cluster.local.node(1).xmpp_address(), account).await?;
    app.bind().await?;
    app.send_raw(stanzas).await?;
    Ok(app)
}

/// Replies, reactions, edits and deletions are translated between XMPP apps and native clients.
///
/// While Bob is offline, Ann's app corrects a message that has not been accepted yet. On its next
/// stream, the app interacts with Bob's native client, with Ann's phone, and with a group that Ann
/// owns.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn relations_are_translated_between_xmpp_and_native_clients() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let account = Account::add(&accounts, &ann).await?;
    let attributes = format!("type='chat' to='{BOB}@localhost'");
    let stanzas = format!(
        "<presence/><message {attributes} id='a1'><body>Tee?</body></message><message \
         {attributes} id='a2'><body>Tea?</body><replace {CORRECTIONS_XMLNS} id='a1'/></message>"
    );
    let mut first_stream = open_stream(&cluster, &account, &stanzas).await?;
    cluster.wait_for_queue_length(BOB, 2).await?;
    first_stream.send_raw("</stream:stream>").await?;
    first_stream.read_until("</stream:stream>").await?;

    let carbons = "<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq><presence/>";
    let native = Client::connect(
        cluster
            .client_options(&bob)
            .attach(AttachOptions::default()),
    )?;
    let mut pair = ClientPair {
        app: open_stream(&cluster, &account, carbons).await?,
        entries: native.entries(),
        native,
        chat: ANN.to_owned(),
        attributes,
    };
    let redacted_delivery = pair.next_delivery().await?;
    ensure!(
        redacted_delivery.envelope.is_redacted,
        "{redacted_delivery:?}"
    );
    let a1 = ref_of(&redacted_delivery);
    check_delivery(
        &pair.next_delivery().await?,
        "Tea?",
        relating_to(Edit, ANN, a1),
    )?;
    check_direct_chat(&mut pair, a1).await?;

    let phone = Client::connect(cluster.client_options(&ann))?;
    send(&phone, BOB, "", relating_to(Deletion, ANN, a1)).await?;
    pair.app
        .read_until("<sent xmlns='urn:xmpp:carbons:2'>")
        .await?;
    pair.app
        .read_until(&format!("<retract {RETRACTIONS_XMLNS} id='a1'/>"))
        .await?;
    pair.next_delivery().await?;

    let accounts = accounts.login(&ann)?;
    pair.chat = accounts
        .create_group("Tea", vec![BOB.to_owned()])
        .await?
        .group;
    check_room(&mut pair).await?;
    cluster.finish().await
}

/// Checks relations in a direct chat. `a1` refers to a message that the app sent on its earlier
/// stream.
async fn check_direct_chat(pair: &mut ClientPair, a1: Cursor) -> Result<()> {
    let default_options = SendOptions::default;
    send(
        &pair.native,
        ANN,
        "garbage",
        default_options().kind(Kind::Data),
    )
    .await?;
    let reaction = format!("<reactions {REACTIONS_XMLNS} id='a1'><reaction>👍</reaction>");
    pair.send_from_native("👍", relating_to(Reaction, ANN, a1), &reaction)
        .await?;
    let reply = format!("<reply {REPLIES_XMLNS} id='a1' to='{ANN}@localhost'/>");
    let b1 = pair
        .send_from_native("Yes", relating_to(Reply, ANN, a1).id("b1"), &reply)
        .await?;
    let correction = format!("<body>No</body><replace {CORRECTIONS_XMLNS} id='b1'/>");
    pair.send_from_native("No", relating_to(Edit, BOB, b1), &correction)
        .await?;

    let reply = format!("<body>Why?</body><reply {REPLIES_XMLNS} id='b1'/>");
    let a3 = pair.send_from_app("a3", &reply).await?;
    check_delivery(&a3, "Why?", relating_to(Reply, BOB, b1))?;
    let reaction = reaction.replace("a1", "b1") + "</reactions>";
    check_delivery(
        &pair.send_from_app("a4", &reaction).await?,
        "👍",
        relating_to(Reaction, BOB, b1),
    )?;
    let retract = |id| format!("<retract {RETRACTIONS_XMLNS} id='{id}'/>");
    let own_retraction = pair.send_from_app("a5", &retract("a3")).await?;
    check_delivery(&own_retraction, "", relating_to(Deletion, ANN, ref_of(&a3)))?;
    let foreign_retraction = pair.send_from_app("a6", &retract("b1")).await?;
    check_delivery(
        &foreign_retraction,
        "(an earlier message was deleted)",
        default_options(),
    )?;
    pair.send_from_native("", relating_to(Deletion, BOB, b1), &retract("b1"))
        .await?;
    Ok(())
}

async fn check_room(pair: &mut ClientPair) -> Result<()> {
    let room = pair.chat.replace("group.", "") + "@groups.localhost";
    let nickname = ANN.replace('+', "");
    let id = |message_ref: Cursor| format!("id='{}.{}'", message_ref.incarnation, message_ref.seq);
    let join = format!(
        "<presence to='{room}/{nickname}'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
    );
    pair.app.send_raw(&join).await?;
    pair.app.read_until("<subject/>").await?;
    pair.attributes = format!("type='groupchat' to='{room}'");
    let g1 = pair.send_from_app("g1", "<body>Cofee?</body>").await?;
    let g1 = g1
        .envelope
        .message_ref
        .context("the message has no `message_ref`")?
        .into();
    let correction = format!("<body>Coffee?</body><replace {CORRECTIONS_XMLNS} id='g1'/>");
    check_delivery(
        &pair.send_from_app("g2", &correction).await?,
        "Coffee?",
        relating_to(Edit, ANN, g1),
    )?;

    let reply = format!("<reply {REPLIES_XMLNS} {} to='{room}/{nickname}'/>", id(g1));
    let h1 = pair
        .send_from_native("Yes", relating_to(Reply, "", g1).id("h1"), &reply)
        .await?;
    let correction = format!("<body>No</body><replace {CORRECTIONS_XMLNS} id='h1'/>");
    pair.send_from_native("No", relating_to(Edit, "", h1), &correction)
        .await?;
    let reaction = format!(
        "<reactions {REACTIONS_XMLNS} {}><reaction>👎</reaction></reactions>",
        id(h1)
    );
    check_delivery(
        &pair.send_from_app("g3", &reaction).await?,
        "👎",
        relating_to(Reaction, BOB, h1),
    )?;

    let moderate = format!(
        "<iq type='set' id='m' to='{room}'><moderate xmlns='urn:xmpp:message-moderate:1' \
         {}><retract {RETRACTIONS_XMLNS}/></moderate></iq>",
        id(h1)
    );
    pair.app.send_raw(&moderate).await?;
    check_delivery(
        &pair.next_delivery().await?,
        "",
        relating_to(Deletion, "", h1),
    )?;
    let received = pair.app.read_until("</retract>").await?;
    let (before, retraction) = received.split_at(
        received
            .rfind("<message")
            .context("no <message> stanza was received")?,
    );
    ensure!(
        before.contains("type='result'") && before.contains("id='m'"),
        "{before}"
    );
    ensure!(
        attribute(retraction, "from") == Some(&*room) && retraction.contains(&id(h1)),
        "{retraction}"
    );
    Ok(())
}
