//! Tests that each request of an XMPP app is either carried out or answered with an error.

use anyhow::{Result, ensure};
use roost_client::{Accounts, Client, Credentials, SendOptions};
use roost_test_harness::test_cluster::{Setup, TestCluster};
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};

use crate::{ANN, BOB, CAROL};

const MUC: &str = "http://jabber.org/protocol/muc";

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
