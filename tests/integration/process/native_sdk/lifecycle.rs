//! Restarts, pauses, second processes and restores.

use anyhow::{Result, ensure};
use roost_sdk::{ConnectionState, Options, ProfilePatch, PushService, Roost};
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::with_timeout;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::{ANN, BOB, Fixture, deliver, download, find, is_delivered, messages, texts};
use crate::STEP_TIMEOUT;
use crate::backups::restore;

/// Messages written offline arrive once and in order, even if the sender loses every response.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn outbox_survives_restarts_without_duplicates() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    ann.pause().await?;
    let sent: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    for text in &sent {
        ann.send(BOB.into(), text.clone(), None).await?;
    }
    ensure!(!ann.flush(0).await?);
    // The copy is the store of a process that is killed before it stores any response.
    std::fs::copy(fixture.path(ANN), fixture.path("copy"))?;
    for name in [ANN, "copy"] {
        let ann = fixture.open(name).await?;
        ensure!(ann.flush(60_000).await?);
        find(&ann, BOB, "99", is_delivered).await?;
        ensure!(messages(&ann, BOB).await?.iter().all(is_delivered));
    }
    ensure!(texts(&bob, ANN).await? == sent);
    let received = messages(&bob, ANN).await?;
    ensure!(
        bob.get_messages(ANN.into(), 2, Some(received[5].sort_key.clone()))
            .await?
            == received[3..5]
    );
    ensure!(
        bob.get_chats(None, None, None).await?[0]
            .last_message
            .as_ref()
            == received.last()
    );
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn second_client_fetches_a_push_and_never_displaces_the_app() -> Result<()> {
    let (mut fixture, ann, app) = Fixture::start("").await?;
    let extension = Roost::open(Options {
        is_background: true,
        ..fixture.options(BOB)
    })
    .await?;
    let profile = ProfilePatch {
        name: Some("Ann".into()),
        ..ProfilePatch::default()
    };
    ann.set_profile(profile).await?;
    deliver(&ann, BOB, "a").await?;
    ensure!(!extension.sync(60_000).await?);
    deliver(&ann, BOB, "b").await?;
    ensure!(app.connection() == ConnectionState::Online);

    app.set_push_target(PushService::Webhook, "token".into())
        .await?;
    app.pause().await?;
    ann.send(BOB.into(), "c".into(), None).await?;
    with_timeout(STEP_TIMEOUT, "a push notification", fixture.sms.next_push()).await?;
    let result = extension.sync_notifications(60_000).await?;
    ensure!(result.is_complete && extension.connection() == ConnectionState::Paused);
    ensure!(
        result.badge_count == 3
            && result.notifications[0].title == format!("\u{200e}{ANN} ~\u{2068}Ann\u{2069}"),
        "{result:?}"
    );
    ensure!(texts(&extension, ANN).await? == ["a", "b", "c"]);
    app.resume();
    deliver(&ann, BOB, "d").await?;
    ensure!(texts(&app, ANN).await? == ["a", "b", "c", "d"]);
    fixture.cluster.finish().await
}

/// The server's name does not resolve, so sessions, calls and files must all use the proxy.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sign_in_with_a_new_key_through_a_proxy_keeps_the_chats() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    deliver(&bob, ANN, "before").await?;
    let code = ann.create_link_code().await?.code;
    ann.pause().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = format!("http://ann:secret@{}", listener.local_addr()?);
    let node = fixture.cluster.local.node(1).client_address();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(client.read_u8().await?.into());
                }
                ensure!(head.starts_with("CONNECT chat.invalid:1 ") && head.contains("YW5uOnNl"));
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                let mut node = TcpStream::connect(node).await?;
                Ok(tokio::io::copy_bidirectional(&mut client, &mut node).await?)
            });
        }
    });
    let ann = Roost::open(Options {
        servers: vec!["http://chat.invalid:1".into()],
        proxy: Some(proxy),
        storage_key: vec![8; 32],
        ..fixture.options(ANN)
    })
    .await?;
    ensure!(
        ann.account()
            .await?
            .is_some_and(|account| account.is_removed)
    );
    ensure!(ann.sync(60_000).await.is_err());
    ann.link_device(ANN.into(), code, "new".into(), None)
        .await?;
    let bytes = fixture.send_file(&ann, 1_000).await?;
    ensure!(download(&bob).await? == bytes && texts(&ann, BOB).await? == ["before", "file"]);
    fixture.cluster.finish().await
}

/// A frame that takes seconds to arrive must not be mistaken for an empty queue, and a download
/// must be finished or reported.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sync_waits_for_a_slow_network() -> Result<()> {
    let (fixture, ann, app) = Fixture::start("").await?;
    app.pause().await?;
    ann.send(BOB.into(), "x".repeat(60_000), None).await?;
    ensure!(ann.sync(60_000).await?);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let servers = vec![listener.local_addr()?.to_string()];
    let node = fixture
        .cluster
        .local
        .node(1)
        .client_url()
        .replace("http://", "");
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward_slowly(client, node.clone()));
        }
    });
    let extension = Roost::open(Options {
        servers: servers.clone(),
        is_background: true,
        ..fixture.options(BOB)
    })
    .await?;
    ensure!(extension.sync(60_000).await? && messages(&extension, ANN).await?.len() == 1);

    fixture.send_file(&ann, 60_000).await?;
    ensure!(ann.sync(60_000).await? && extension.sync(60_000).await?);
    let message = find(&extension, ANN, "file", |_| true).await?;
    extension.download(message.clone()).await?;
    ensure!(!extension.sync(60_000).await?);
    let app = Roost::open(Options {
        servers,
        ..fixture.options(BOB)
    })
    .await?;
    app.pause().await?;
    ensure!(app.sync(60_000).await? && app.get_file(message).await?.is_some());
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn restore_loses_and_duplicates_nothing() -> Result<()> {
    let (mut fixture, ann, bob) = Fixture::start("").await?;
    deliver(&ann, BOB, "backed up").await?;
    let backups = Backups::create(&fixture.cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    let delivered = deliver(&ann, BOB, "delivered").await?;
    bob.pause().await?;
    ann.edit(delivered, "edited".into()).await?;
    let bytes = fixture.send_file(&ann, 1_000).await?;
    ensure!(ann.sync(60_000).await?);
    for text in ["first", "second"] {
        restore(&mut fixture.cluster, &backups, &[]).await?;
        bob.resume();
        [&ann, &bob].into_iter().for_each(Roost::reconnect);
        deliver(&ann, BOB, text).await?;
    }
    let received = texts(&bob, ANN).await?;
    ensure!(
        received == ["backed up", "edited", "file", "first", "second"],
        "{received:?}"
    );
    ensure!(download(&bob).await? == bytes);
    fixture.cluster.finish().await
}

/// Forwards a connection, with at most 20 KB/s toward the client.
async fn forward_slowly(client: TcpStream, node: String) -> Result<()> {
    let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
    let (mut from_client, mut to_client) = client.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
    let mut buffer = [0; 1_000];
    while let length @ 1.. = from_node.read(&mut buffer).await? {
        to_client.write_all(&buffer[..length]).await?;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    Ok(())
}
