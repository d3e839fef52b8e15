//! Replies, reactions, edits and deletions between an XMPP app and native clients.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_chaos_tests::xmpp::{Account, XmppClient, attribute};
use roost_client::Relation::{Deletion, Edit, Reaction, Reply};
use roost_client::{
    Accounts, AttachOptions, Client, Cursor, Delivery, Entries, Incoming, Kind, Reference,
    Relation, SendOptions, text_of,
};

use crate::{ANN, BOB, LIMIT};

const CORRECTIONS: &str = "xmlns='urn:xmpp:message-correct:0'";
const REACTIONS: &str = "xmlns='urn:xmpp:reactions:0'";
const REPLIES: &str = "xmlns='urn:xmpp:reply:0'";
const RETRACTIONS: &str = "xmlns='urn:xmpp:message-retract:1'";

/// A native client and an XMPP app that write to each other, or to one group.
struct Pair {
    app: XmppClient,
    native: Client,
    entries: Entries,
    /// Where the native client writes to, and the attributes of the app's messages.
    chat: String,
    attributes: String,
}

impl Pair {
    /// Sends from the app, and returns the next message that the native client gets.
    async fn app_says(&mut self, id: &str, content: &str) -> Result<Delivery> {
        let message = format!("<message {} id='{id}'>{content}</message>", self.attributes);
        self.app.say(&message).await?;
        self.delivery().await
    }

    async fn delivery(&mut self) -> Result<Delivery> {
        loop {
            let next = within(LIMIT, "a message", self.entries.next()).await?;
            if let Incoming::Delivery(delivery) = next.context("the client has ended")? {
                return Ok(delivery);
            }
        }
    }

    /// Sends from the native client, and returns the message's place once the app has got `expected`.
    async fn native_says(
        &mut self,
        text: &'static str,
        options: SendOptions,
        expected: &str,
    ) -> Result<Cursor> {
        let place = send(&self.native, &self.chat, text, options).await?;
        let came = self.app.until(expected).await?;
        ensure!(
            !came.contains("garbage") && !came.contains("bytes of data"),
            "{came}"
        );
        Ok(place)
    }
}

async fn send(
    client: &Client,
    to: &str,
    text: &'static str,
    options: SendOptions,
) -> Result<Cursor> {
    let sending = client.send(to, text, options).await?;
    let response = within(LIMIT, "the answer", sending).await??;
    response.place.with_context(|| format!("{response:?}"))
}

pub(crate) fn about(relation: Relation, author: &str, place: Cursor) -> SendOptions {
    let about = Reference {
        relation: relation.into(),
        author: author.to_owned(),
        message_ref: Some(place.into()),
    };
    SendOptions {
        about: Some(about),
        ..SendOptions::default()
    }
}

fn check(came: &Delivery, text: &str, expected: SendOptions) -> Result<()> {
    let envelope = &came.envelope;
    let has_text = text_of(envelope).is_some_and(|it| it == text);
    ensure!(
        has_text && envelope.relates_to.as_deref() == expected.about.as_ref(),
        "{envelope:?}"
    );
    Ok(())
}

async fn open(cluster: &TestCluster, account: &Account, stanzas: &str) -> Result<XmppClient> {
    let mut app = XmppClient::log_in(cluster.local.node(1).xmpp_address(), account).await?;
    app.bind().await?;
    app.say(stanzas).await?;
    Ok(app)
}

/// Goal: replies, reactions, edits and deletions pass between XMPP apps and native clients. Method: Ann's app corrects a message before
/// it is accepted, while Bob is away. Her next stream goes on with Bob's native client, with her phone, and in a group that she owns.
#[tokio::test]
async fn references_are_translated() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let account = Account::add(&accounts, &ann).await?;
    let attributes = format!("type='chat' to='{BOB}@localhost'");
    let stanzas = format!(
        "<presence/><message {attributes} id='a1'><body>Tee?</body></message><message {attributes} id='a2'><body>Tea?</body>\
         <replace {CORRECTIONS} id='a1'/></message>"
    );
    let mut first = open(&cluster, &account, &stanzas).await?;
    cluster.wait_queued(BOB, 2).await?;
    first.say("</stream:stream>").await?;
    first.until("</stream:stream>").await?;

    let carbons = "<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq><presence/>";
    let native = Client::connect(cluster.anywhere(&bob).attach(AttachOptions::default()))?;
    let mut pair = Pair {
        app: open(&cluster, &account, carbons).await?,
        entries: native.entries(),
        native,
        chat: ANN.to_owned(),
        attributes,
    };
    let withdrawn = pair.delivery().await?;
    ensure!(withdrawn.envelope.is_redacted, "{withdrawn:?}");
    let a1 = withdrawn.cursor();
    check(&pair.delivery().await?, "Tea?", about(Edit, ANN, a1))?;
    alone(&mut pair, a1).await?;

    let phone = Client::connect(cluster.anywhere(&ann))?;
    send(&phone, BOB, "", about(Deletion, ANN, a1)).await?;
    pair.app.until("<sent xmlns='urn:xmpp:carbons:2'>").await?;
    pair.app
        .until(&format!("<retract {RETRACTIONS} id='a1'/>"))
        .await?;
    pair.delivery().await?;

    let accounts = accounts.login(&ann)?;
    pair.chat = accounts
        .create_group("Tea", vec![BOB.to_owned()])
        .await?
        .group;
    in_room(&mut pair).await?;
    cluster.pass().await
}

/// `a1` is the place of a message that the app has sent in its earlier stream.
async fn alone(pair: &mut Pair, a1: Cursor) -> Result<()> {
    let plain = SendOptions::default;
    send(&pair.native, ANN, "garbage", plain().kind(Kind::Data)).await?;
    let reaction = format!("<reactions {REACTIONS} id='a1'><reaction>+1</reaction>");
    pair.native_says("+1", about(Reaction, ANN, a1), &reaction)
        .await?;
    let reply = format!("<reply {REPLIES} id='a1' to='{ANN}@localhost'/>");
    let b1 = pair
        .native_says("Yes", about(Reply, ANN, a1).id("b1"), &reply)
        .await?;
    let correction = format!("<body>No</body><replace {CORRECTIONS} id='b1'/>");
    pair.native_says("No", about(Edit, BOB, b1), &correction)
        .await?;

    let reply = format!("<body>Why?</body><reply {REPLIES} id='b1'/>");
    let a3 = pair.app_says("a3", &reply).await?;
    check(&a3, "Why?", about(Reply, BOB, b1))?;
    let reaction = reaction.replace("a1", "b1") + "</reactions>";
    check(
        &pair.app_says("a4", &reaction).await?,
        "+1",
        about(Reaction, BOB, b1),
    )?;
    let retract = |id| format!("<retract {RETRACTIONS} id='{id}'/>");
    let own = pair.app_says("a5", &retract("a3")).await?;
    check(&own, "", about(Deletion, ANN, a3.cursor()))?;
    let his = pair.app_says("a6", &retract("b1")).await?;
    check(&his, "(an earlier message was deleted)", plain())?;
    pair.native_says("", about(Deletion, BOB, b1), &retract("b1"))
        .await?;
    Ok(())
}

async fn in_room(pair: &mut Pair) -> Result<()> {
    let room = pair.chat.replace("group.", "") + "@groups.localhost";
    let anns = ANN.replace('+', "");
    let id = |place: Cursor| format!("id='{}.{}'", place.incarnation, place.seq);
    let enter = format!(
        "<presence to='{room}/{anns}'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
    );
    pair.app.say(&enter).await?;
    pair.app.until("<subject/>").await?;
    pair.attributes = format!("type='groupchat' to='{room}'");
    let g1 = pair.app_says("g1", "<body>Cofee?</body>").await?;
    let g1 = g1.envelope.message_ref.context("no place")?.into();
    let correction = format!("<body>Coffee?</body><replace {CORRECTIONS} id='g1'/>");
    check(
        &pair.app_says("g2", &correction).await?,
        "Coffee?",
        about(Edit, ANN, g1),
    )?;

    let reply = format!("<reply {REPLIES} {} to='{room}/{anns}'/>", id(g1));
    let h1 = pair
        .native_says("Yes", about(Reply, "", g1).id("h1"), &reply)
        .await?;
    let correction = format!("<body>No</body><replace {CORRECTIONS} id='h1'/>");
    pair.native_says("No", about(Edit, "", h1), &correction)
        .await?;
    let reaction = format!(
        "<reactions {REACTIONS} {}><reaction>-1</reaction></reactions>",
        id(h1)
    );
    check(
        &pair.app_says("g3", &reaction).await?,
        "-1",
        about(Reaction, BOB, h1),
    )?;

    let moderate = format!(
        "<iq type='set' id='m' to='{room}'><moderate xmlns='urn:xmpp:message-moderate:1' {}><retract {RETRACTIONS}/></moderate></iq>",
        id(h1)
    );
    pair.app.say(&moderate).await?;
    check(&pair.delivery().await?, "", about(Deletion, "", h1))?;
    let came = pair.app.until("</retract>").await?;
    let (before, retraction) = came.split_at(came.rfind("<message").context("no message")?);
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
