//! Nothing that one user sends can block the delivery of other users' messages.

use anyhow::{Result, ensure};
use roost_proto::accounts::CreateGroupRequest;
use roost_proto::v1::Subscription;
use roost_test_harness::test_cluster::Setup;
use roost_test_harness::xmpp_client::{XmppClient, attribute};

use super::raw_clients::GrpcConnection;
use super::{Barrier, accounts, add_users, log_in_xmpp, query, send_texts, start};

/// Reads until the message with this text arrives, responding to pings along the way. Returns
/// everything received.
async fn read_until(client: &mut XmppClient, text: &str) -> Result<String> {
    let mut received = String::new();
    loop {
        let element = client.read_element().await?;
        received += &element;
        if element.contains(&format!("<body>{text}</body>")) {
            return Ok(received);
        }
        if let Some(id) = attribute(&element, "id").filter(|_| element.contains("<ping ")) {
            client
                .send_raw(&format!("<iq type='result' id='{id}'/>"))
                .await?;
        }
    }
}

/// The group's messages are held until the client joins the room, and in the meantime they fill the
/// client's receive window.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn busy_group_does_not_stall_an_xmpp_client_that_ignores_it() -> Result<()> {
    let (cluster, _sms_inbox) = start(Setup::nodes(1).shards(1)).await?;
    let users = add_users(&cluster, 0..3).await?;
    let attacker = &users[0];
    let friend = &users[1];
    let victim = &users[2];
    let mut client = log_in_xmpp(&cluster, victim).await?;
    let create = CreateGroupRequest {
        group: "group.busy".to_owned(),
        name: "busy".to_owned(),
        members: vec![victim.user.clone()],
    };
    let grpc = GrpcConnection::connect(&cluster).await?;
    grpc.call_ok(attacker, "CreateGroup", &create).await?;
    send_texts(&cluster, attacker, &create.group, 300, b"x").await?;
    Barrier::new(&cluster).await?.wait().await?;
    send_texts(&cluster, friend, &victim.user, 1, b"hello").await?;
    client.send_raw("<presence/>").await?;
    read_until(&mut client, "hello").await?;
    cluster.tear_down().await
}

/// If the ack request were queued behind a large backlog, it would time out before it reached a
/// slow client.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn slow_xmpp_client_acknowledges_a_backlog_incrementally() -> Result<()> {
    const MESSAGES: u64 = 12;
    let (cluster, _sms_inbox) = start(Setup::nodes(1)).await?;
    let users = add_users(&cluster, 0..2).await?;
    let mut client = log_in_xmpp(&cluster, &users[1]).await?;
    send_texts(
        &cluster,
        &users[0],
        &users[1].user,
        MESSAGES,
        &[b'x'; 65_000],
    )
    .await?;
    client.send_raw("<presence/>").await?;
    let mut received = 0;
    let mut messages_since_ack_request = 0;
    while received < MESSAGES {
        let element = client.read_element().await?;
        if element.starts_with("<message") {
            (received, messages_since_ack_request) = (received + 1, messages_since_ack_request + 1);
            ensure!(
                messages_since_ack_request <= 3,
                "no ack request after {received} messages"
            );
        } else if let Some(id) = attribute(&element, "id").filter(|_| element.contains("<ping ")) {
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            client
                .send_raw(&format!("<iq type='result' id='{id}'/>"))
                .await?;
            messages_since_ack_request = 0;
        }
    }
    cluster.tear_down().await
}

/// The victim does not acknowledge anything during the flood, like a client on a slow link.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn limits_ephemeral_events_queued_ahead_of_a_message() -> Result<()> {
    const AHEAD_BYTES_MAX: usize = 512 << 10;
    let (cluster, _sms_inbox) = start(Setup::nodes(1).shards(1)).await?;
    let users = add_users(&cluster, 0..3).await?;
    let attacker = &users[0];
    let friend = &users[1];
    let victim = &users[2];
    for (from, to) in [(attacker, victim), (victim, attacker)] {
        let requester = accounts(&cluster)?.login(from)?;
        let approver = accounts(&cluster)?.login(to)?;
        requester
            .subscribe(&to.user, Subscription::Subscribe)
            .await?;
        Barrier::new(&cluster).await?.wait().await?;
        let approval = approver.subscribe(&from.user, Subscription::Subscribed);
        approval.await?;
    }
    Barrier::new(&cluster).await?.wait().await?;
    let mut client = log_in_xmpp(&cluster, victim).await?;
    client.send_raw("<presence/>").await?;
    send_texts(&cluster, friend, &victim.user, 1, b"first").await?;
    read_until(&mut client, "first").await?;

    let mut flooder = log_in_xmpp(&cluster, attacker).await?;
    let ping = "<iq type='get' id='p'><ping xmlns='urn:xmpp:ping'/></iq>";
    let result = format!(
        "<iq type='result' id='r' to='{}@localhost/2'>\
         <query xmlns='http://jabber.org/protocol/disco#info'>{}</query></iq>",
        victim.user,
        "x".repeat(3_500)
    );
    for _ in 0..100 {
        flooder.send_raw(&result.repeat(5)).await?;
        query(&mut flooder, "p", ping).await?;
    }
    send_texts(&cluster, attacker, &victim.user, 1, b"hello").await?;
    let bytes_ahead = read_until(&mut client, "hello").await?.len();
    ensure!(
        (64 << 10..AHEAD_BYTES_MAX).contains(&bytes_ahead),
        "{bytes_ahead} bytes were queued ahead of the message"
    );
    cluster.tear_down().await
}

/// A client whose parser fails on a message never acknowledges it, so the message would be
/// redelivered after each login.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn strips_xml_that_some_parsers_reject() -> Result<()> {
    let (cluster, _sms_inbox) = start(Setup::nodes(1)).await?;
    let users = add_users(&cluster, 0..2).await?;
    let mut attacker = log_in_xmpp(&cluster, &users[0]).await?;
    let mut victim = log_in_xmpp(&cluster, &users[1]).await?;
    let message = format!(
        "<message type='chat' id='m' to='{}@localhost'><body>hello</body>\
         <x xmlns='jabber:x:oob'><url/><\u{2070}poison/></x></message>",
        users[1].user
    );
    attacker.send_raw(&message).await?;
    victim.send_raw("<presence/>").await?;
    let received = read_until(&mut victim, "hello").await?;
    ensure!(
        received.contains("<url/>") && !received.contains("poison"),
        "{received}"
    );
    cluster.tear_down().await
}
