//! Tests that each request of an XMPP app is either carried out or answered with an error.

use anyhow::{Context as _, Result, ensure};
use roost_client::{Accounts, Client, Credentials, SendOptions};
use roost_test_harness::test_cluster::{Setup, TestCluster};
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};

use crate::{ANN, BOB, CAROL};

const MUC: &str = "http://jabber.org/protocol/muc";
const PING: &str = "<ping xmlns='urn:xmpp:ping'/>";
const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

/// Adds an XMPP device, which has the number 2, and brings it online.
async fn connect(cluster: &TestCluster, phone: &Credentials) -> Result<XmppClient> {
    let account = Account::add(&Accounts::new(cluster.local.client_urls())?, phone).await?;
    let mut app = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &account).await?;
    app.bind().await?;
    app.send_raw("<presence/>").await?;
    receive(&mut app, "<presence").await?;
    Ok(app)
}

/// Returns the next stanza that contains `text`.
async fn receive(app: &mut XmppClient, text: &str) -> Result<String> {
    loop {
        let stanza = app.read_stanza().await?;
        if stanza.contains(text) {
            return Ok(stanza);
        }
    }
}

/// Sends each request, and checks that its response contains the expected text.
async fn check_responses(
    app: &mut XmppClient,
    requests: impl IntoIterator<Item = (String, String)>,
) -> Result<()> {
    for (number, (request, expected)) in requests.into_iter().enumerate() {
        let id = format!(" id='request-{number}'");
        app.send_raw(&request.replacen(' ', &format!("{id} "), 1))
            .await?;
        let response = receive(app, &id).await.with_context(|| request.clone())?;
        ensure!(response.contains(&expected), "{request} got {response}");
    }
    Ok(())
}

fn iq(kind: &str, to: &str, payload: &str) -> String {
    format!("<iq type='{kind}' to='{to}'>{payload}</iq>")
}

fn admin(items: &str) -> String {
    iq(
        "set",
        "ROOM",
        &format!("<query xmlns='MUC#admin'>{items}</query>"),
    )
}

fn owner(content: &str) -> String {
    iq(
        "set",
        "ROOM",
        &format!("<query xmlns='MUC#owner'>{content}</query>"),
    )
}

fn form(prefix: &str, fields: &[(&str, &str)]) -> String {
    let field = |(name, value): &(_, _)| {
        format!("<field var='{prefix}{name}'><value>{value}</value></field>")
    };
    let fields: String = fields.iter().map(field).collect();
    format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>")
}

fn configure(fields: &[(&str, &str)]) -> String {
    owner(&form("muc#roomconfig_", fields))
}

/// Builds a request that changes Ann's account.
fn own(name: &str, namespace: &str, content: &str) -> String {
    iq(
        "set",
        "ANN@",
        &format!("<{name} xmlns='{namespace}'>{content}</{name}>"),
    )
}

fn publish(topic: &str, namespace: &str, option: (&str, &str)) -> String {
    let item =
        format!("<publish node='{topic}'><item><nick xmlns='{namespace}'/></item></publish>");
    let options = form("pubsub#", &[option]);
    own(
        "pubsub",
        PUBSUB,
        &format!("{item}<publish-options>{options}</publish-options>"),
    )
}

fn message(kind: &str, to: &str, content: &str) -> String {
    format!("<message type='{kind}' to='{to}'>{content}</message>")
}

/// Returns requests of the room's owner that Roost does not carry out, with their error conditions.
/// `ANN@` stands for her JID, and `ANN` for her nickname.
#[rustfmt::skip]
fn rejected_requests() -> Vec<(&'static str, String)> {
    const UNSUPPORTED: &str = "feature-not-implemented";
    const UNKNOWN: &str = "service-unavailable";
    const INFO: &str = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    const NICK: &str = "http://jabber.org/protocol/nick";
    let to_room = |it| message("normal", "ROOM", &format!("<x xmlns='MUC#user'>{it}</x>"));
    vec![
        (UNSUPPORTED, admin("<item jid='BOB@' affiliation='outcast'/>")),
        (UNSUPPORTED, admin("<item nick='BOB' role='none'/><item nick='ANN' role='visitor'/>")),
        (UNSUPPORTED, admin("<item nick='BOB' role='moderator'/>")),
        ("item-not-found", admin("<item nick='CAROL' role='none'/>")),
        ("item-not-found", admin("<item jid='+15550009@localhost' affiliation='member'/>")),
        ("not-acceptable", admin("<item jid='ROOM' affiliation='member'/>")),
        ("not-acceptable", admin("<item jid='BOB@' nick='Bobby' affiliation='member'/>")),
        ("conflict", admin("<item jid='ANN@' affiliation='admin'/>")),
        ("bad-request", admin("<item jid='BOB@' affiliation='king'/>")),
        ("bad-request", admin("<item jid='BOB@'/>")),
        ("bad-request", admin(&"<item nick='BOB' role='none'/>".repeat(2))),
        ("bad-request", admin("")),
        ("bad-request", iq("get", "ROOM", "<query xmlns='MUC#admin'><item/></query>")),
        (UNSUPPORTED, owner("<destroy/>")),
        ("not-acceptable", configure(&[("roomname", "Tea"), ("roomsecret", "secret")])),
        ("not-acceptable", configure(&[("membersonly", "0")])),
        ("not-acceptable", configure(&[("moderatedroom", "maybe")])),
        ("not-acceptable", configure(&[("roomname", "")])),
        (UNSUPPORTED, message("groupchat", "ROOM", "<subject>Tea</subject>")),
        ("bad-request", message("groupchat", "ROOM/BOB", "<body>Only for you</body>")),
        ("item-not-found", message("chat", "ROOM/?", "<body>Hello</body>")),
        ("item-not-found", to_room("<invite to='BOB@'/><invite to='+15550009@localhost'/>")),
        (UNSUPPORTED, to_room("<decline to='BOB@'/>")),
        (UNSUPPORTED, message("chat", "BOB@", "<attention xmlns='urn:xmpp:attention:0'/>")),
        ("not-acceptable", "<presence to='ROOM/Annie'/>".into()),
        ("not-acceptable", "<presence to='other@groups.localhost/ANN'/>".into()),
        ("jid-malformed", "<presence to='ROOM'><x xmlns='MUC'/></presence>".into()),
        ("bad-request", "<presence to='ROOM' type='subscribe'/>".into()),
        ("remote-server-not-found", "<presence to='a@b.test/c'><x xmlns='MUC'/></presence>".into()),
        (UNSUPPORTED, "<presence to='BOB@'/>".into()),
        ("not-acceptable", format!("<presence ><status>{}</status></presence>", "z".repeat(3_000))),
        ("bad-request", iq("put", "localhost", PING)),
        ("bad-request", iq("get", "localhost", &PING.repeat(2))),
        ("remote-server-not-found", iq("get", "a@b.test", INFO)),
        (UNKNOWN, iq("get", "BOB@/desktop", INFO)),
        (UNKNOWN, iq("get", "BOB@/9", INFO)),
        (UNKNOWN, iq("get", "ROOM/BOB", PING)),
        (UNKNOWN, iq("get", "groups.localhost", &INFO.replace("/>", " node='a'/>"))),
        (UNKNOWN, iq("set", "localhost", "<vCard xmlns='vcard-temp'/>")),
        ("not-acceptable", own("vCard", "vcard-temp", "<ORG><ORGNAME>Tea</ORGNAME></ORG>")),
        ("not-acceptable", own("vCard", "vcard-temp", "<FN>Ann</FN><NICKNAME>A</NICKNAME>")),
        ("bad-request", own("query", "jabber:iq:roster", "<item jid='BOB@'/><item jid='CAROL@'/>")),
        ("not-acceptable", own("block", "urn:xmpp:blocking", "<item jid='ROOM/BOB'/>")),
        ("remote-server-not-found", own("unblock", "urn:xmpp:blocking", "<item/>")),
        (UNKNOWN, own("query", "jabber:iq:private", "<a xmlns='a'/><b xmlns='b'/>")),
        (UNKNOWN, own("pubsub", PUBSUB, "<publish node='a'><item/><item/></publish>")),
        (UNKNOWN, own("pubsub", PUBSUB, "<retract node='a'><item id=''/></retract>")),
        ("bad-request", publish(NICK, "a", ("access_model", "open"))),
        ("not-acceptable", publish(NICK, NICK, ("access_model", "whitelist"))),
        ("not-acceptable", publish("a", "a", ("persist_items", "false"))),
        ("not-acceptable", publish("a", "a", ("max_items", "1000000"))),
    ]
}

/// Returns requests that Roost carries out, each with a part of its response.
#[rustfmt::skip]
fn accepted_requests() -> Vec<(&'static str, String)> {
    const RESULT: &str = "type='result'";
    let moderators = "<query xmlns='MUC#admin'><item role='moderator'/></query>";
    vec![
        ("nick='ANN'", iq("get", "ROOM", moderators)),
        (RESULT, iq("get", "ROOM/ANN", PING)),
        (RESULT, publish("a", "a", ("persist_items", "true"))),
        (RESULT, own("vCard", "vcard-temp", "<FN>Ann</FN><EMAIL><PREF/><USERID/></EMAIL>")),
        (RESULT, configure(&[])),
        (RESULT, configure(&[("roomname", "Tea"), ("membersonly", "true"), ("publicroom", "0")])),
        (RESULT, admin("<item nick='BOB' role='none'/><item jid='CAROL@' affiliation='member'/>")),
    ]
}

/// Joins the room once the app has been invited to it.
async fn join(app: &mut XmppClient, room: &str) -> Result<()> {
    let invitation = receive(app, "<invite ").await?;
    ensure!(attribute(&invitation, "from") == Some(room), "{invitation}");
    app.send_raw(&format!(
        "<presence to='{room}/me'><x xmlns='{MUC}'/></presence>"
    ))
    .await?;
    receive(app, "<subject/>").await.map(drop)
}

/// Ann creates a group while her app and Bob's are online. Both apps learn of the room and join it.
/// Ann calls Bob, sends requests that must fail without effect, and then replaces Bob with Carol.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn request_is_carried_out_or_gets_an_error() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann_phone = cluster.add_device(ANN, "phone").await?;
    let bob_phone = cluster.add_device(BOB, "phone").await?;
    cluster.add_device(CAROL, "phone").await?;
    let mut ann = connect(&cluster, &ann_phone).await?;
    let mut bob = connect(&cluster, &bob_phone).await?;

    let account = Accounts::new(cluster.local.client_urls())?.login(&ann_phone)?;
    let group = account
        .create_group("Club", vec![BOB.to_owned()])
        .await?
        .group;
    let room = group.replace("group.", "") + "@groups.localhost";
    let phone = Client::connect(cluster.client_options(&ann_phone))?;
    phone
        .send(&*group, "Welcome", SendOptions::default())
        .await?
        .await?;
    join(&mut ann, &room).await?;
    join(&mut bob, &room).await?;
    let welcome = receive(&mut bob, "Welcome").await?;
    ensure!(
        attribute(&welcome, "type") == Some("groupchat"),
        "{welcome}"
    );

    check_call(&mut ann, &mut bob).await?;
    let fill = |text: &str| {
        let text = text.replace("ROOM", &room).replace("MUC", MUC);
        let users = [("ANN", ANN), ("BOB", BOB), ("CAROL", CAROL)].into_iter();
        users.fold(text, |text, (name, user)| {
            let text = text.replace(&format!("{name}@"), &format!("{user}@localhost"));
            text.replace(name, &user[1..])
        })
    };
    let kick_owner = fill(&admin("<item nick='ANN' role='none'/>"));
    check_responses(&mut bob, [(kick_owner, "<forbidden ".to_owned())]).await?;
    let before = account.group(&group).await?;
    let rejected = rejected_requests().into_iter();
    let rejected = rejected.map(|(condition, request)| (fill(&request), format!("<{condition} ")));
    check_responses(&mut ann, rejected).await?;
    let after = account.group(&group).await?;
    ensure!(
        (&after.name, &after.members) == (&before.name, &before.members),
        "{after:?}"
    );

    let accepted = accepted_requests().into_iter();
    check_responses(
        &mut ann,
        accepted.map(|(text, request)| (fill(&request), fill(text))),
    )
    .await?;
    let after = account.group(&group).await?;
    let members = after.members.iter().map(|member| &*member.user);
    ensure!(after.name == "Tea" && members.eq([ANN, CAROL]), "{after:?}");
    receive(&mut bob, "<status code='321'/><status code='110'/>").await?;

    // A room's creator remains its owner, under the assigned nickname.
    ann.send_raw(&fill(
        "<presence to='new@groups.localhost/me'><x xmlns='MUC'/></presence>",
    ))
    .await?;
    receive(&mut ann, "<status code='303'/>").await?;
    ann.send_raw(&message(
        "groupchat",
        "new@groups.localhost",
        "<body>First</body>",
    ))
    .await?;
    let stanzas = ann.read_until("First").await?;
    ensure!(
        stanzas.contains("'owner'") && !stanzas.contains("'member'"),
        "{stanzas}"
    );
    cluster.finish().await
}

/// Checks that the messages of a call name their devices (XEP-0353), and that the offer reaches the
/// device that answered only once its user has shared their presence.
async fn check_call(ann: &mut XmppClient, bob: &mut XmppClient) -> Result<()> {
    let (caller, callee) = (format!("{ANN}@localhost/2"), format!("{BOB}@localhost/2"));
    let signal = |name, to| {
        format!("<message to='{to}'><{name} xmlns='urn:xmpp:jingle-message:0' id='c'/></message>")
    };
    ann.send_raw(&signal("propose", format!("{BOB}@localhost")))
        .await?;
    let proposal = receive(bob, "<propose").await?;
    ensure!(attribute(&proposal, "from") == Some(&caller), "{proposal}");
    bob.send_raw(&signal("proceed", caller.clone())).await?;
    let answer = receive(ann, "<proceed").await?;
    ensure!(attribute(&answer, "from") == Some(&callee), "{answer}");

    let offer =
        format!("<iq type='set' id='o' to='{callee}'><jingle xmlns='urn:xmpp:jingle:1'/></iq>");
    ann.send_raw(&offer).await?;
    receive(ann, "<service-unavailable").await?;
    ann.send_raw(&format!(
        "<presence type='subscribe' to='{BOB}@localhost'/>"
    ))
    .await?;
    receive(bob, "type='subscribe'").await?;
    bob.send_raw(&format!(
        "<presence type='subscribed' to='{ANN}@localhost'/>"
    ))
    .await?;
    receive(ann, "type='subscribed'").await?;
    ann.send_raw(&offer).await?;
    receive(bob, "<jingle").await?;
    bob.send_raw(&format!("<iq type='result' id='o' to='{caller}'/>"))
        .await?;
    let response = receive(ann, " id='o'").await?;
    ensure!(attribute(&response, "type") == Some("result"), "{response}");
    Ok(())
}
