//! Sessions: which server a client uses, and when a session ends.

use std::time::Duration;

use futures::StreamExt as _;
use roost_api::v1::{self, Code, Epoch, client_frame, server_frame};
use tokio::net::TcpListener;

use super::server::{Server, options, soon};
use crate::clock::tests::sleep;
use crate::{AttachOptions, Client, ConnectionState, Error, Incoming, Options, SendOptions};

#[tokio::test]
async fn the_end_for_good_has_a_reason() {
    let mut server = Server::start().await;
    for (code, expected) in [
        (Code::Displaced, "another session"),
        (Code::Unauthenticated, "credentials"),
        (Code::Invalid, "INVALID"),
    ] {
        let client = server.client();
        server.accept().await.goodbye(code, &[]).await;
        let error = soon(client.ready()).await.expect_err("over");
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!error.is_retryable());
        assert_eq!(soon(client.ended()).await, error);
        let sent = soon(client.send("bob", "x", SendOptions::default())).await;
        assert!(sent.is_err() || soon(sent.expect("a handle")).await.is_err());
    }
}

/// A server that is gone, and a server that accepts connections and never speaks, cost one attempt each.
#[tokio::test]
async fn other_servers_are_tried() {
    let mut server = Server::start().await;
    let gone = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let gone_address = gone.local_addr().expect("bound").to_string();
    drop(gone);
    let mute = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let mute_address = mute.local_addr().expect("bound").to_string();
    let client = Client::connect(Options {
        connect_timeout: Duration::from_millis(200),
        ..options(vec![gone_address, mute_address, server.address.to_string()])
    })
    .expect("sound options");
    let _session = server.welcome().await;
    assert_eq!(soon(client.ready()).await.as_deref(), Ok("node-1"));
    assert_eq!(client.trouble(), None);
}

#[tokio::test]
async fn a_goodbye_says_where_to_go() {
    let mut first = Server::start().await;
    let mut second = Server::start().await;
    let client = first.client();
    let session = first.welcome().await;
    soon(client.ready()).await.expect("up");
    let elsewhere = [second.address.to_string()];
    session.goodbye(Code::Redirect, &elsewhere).await;
    let _session = second.welcome().await;
}

/// The client gives up an open connection on which nothing arrives any more.
#[tokio::test]
async fn silence_is_death() {
    let mut server = Server::start().await;
    let options = Options {
        ping_after: Duration::from_millis(50),
        silence_max: Duration::from_millis(150),
        ..server.options()
    };
    let _client = Client::connect(options).expect("sound options");
    let silent = server.welcome().await;
    // The client connects again while the first session is still open.
    let mut second = server.accept().await;
    second.welcome(100, 0).await;
    // Answered pings keep the session open.
    second.hear_nothing_for(Duration::from_millis(500)).await;
    drop(silent);
}

/// A frozen or disconnected host rejects nothing. The next server is asked long before the first attempt times out.
#[tokio::test]
async fn a_silent_server_does_not_hold_up_the_next() {
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let mut server = Server::start().await;
    let servers = [silent.local_addr().expect("bound"), server.address];
    for _ in 0..4 {
        // The client starts at a random server.
        let options = Options {
            connect_timeout: Duration::from_secs(3600),
            ..options(servers.map(|server| server.to_string()).into())
        };
        let client = Client::connect(options).expect("sound options");
        let handle = client.send("bob", "x", SendOptions::default().id("a"));
        let handle = handle.await.expect("taken");
        let mut session = server.welcome().await;
        let send = session.hear_send().await;
        session.accept(&send, 1).await;
        assert!(soon(handle).await.expect("an answer").is_accepted());
    }
}

/// Regression: after a sleep of the machine new messages were dated too early by the length of the sleep. They were
/// rejected permanently if the sleep was longer than the server remembers ids. A short sleep does not end the session.
#[tokio::test]
async fn a_message_that_follows_a_sleep_has_its_own_time() {
    let mut server = Server::start().await;
    let client = server.client();
    let mut session = server.welcome().await;
    soon(client.ready()).await.expect("up");
    sleep(Duration::from_secs(5));
    let _handle = client.send("bob", "x", SendOptions::default()).await;
    let send = session.hear_send().await;
    // The server's time in the greeting was 1,000,000 ms.
    let age = send.sent_at_ms.checked_sub(1_005_000);
    assert!(age.is_some_and(|age| age < 60_000), "{}", send.sent_at_ms);
}

/// Regression: time-outs do not run during a sleep, so the client waited for a connection that its server had closed before.
#[tokio::test]
async fn a_session_does_not_outlive_a_long_sleep() {
    let mut server = Server::start().await;
    let client = server.client();
    let first = server.welcome().await;
    soon(client.ready()).await.expect("up");
    sleep(Duration::from_secs(3600));
    let handle = client.send("bob", "x", SendOptions::default()).await;
    let mut second = server.welcome().await;
    let send = second.hear_send().await;
    second.accept(&send, 1).await;
    let response = soon(handle.expect("taken")).await;
    assert!(response.expect("an answer").is_accepted());
    // Held open until here, although the client has left this session.
    drop(first);
}

/// The server answers pings, but a message gets no answer for too long.
#[tokio::test]
async fn a_server_that_does_not_answer_is_left() {
    let mut server = Server::start().await;
    let options = Options {
        ping_after: Duration::from_millis(50),
        answer_timeout: Duration::from_millis(200),
        ..server.options()
    };
    let client = Client::connect(options).expect("sound options");
    let handle = client.send("bob", "x", SendOptions::default().id("a"));
    let handle = handle.await.expect("taken");
    let mut first = server.welcome().await;
    first.hear_send().await;
    soon(first.answer_pings()).await;
    let mut second = server.welcome().await;
    let send = second.hear_send().await;
    second.accept(&send, 1).await;
    assert!(soon(handle).await.expect("an answer").is_accepted());
}

#[tokio::test]
async fn trouble_says_what_stands_in_the_way() {
    let gone = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = gone.local_addr().expect("bound").to_string();
    drop(gone);
    let client = Client::connect(options(vec![address])).expect("sound options");
    let trouble = async {
        loop {
            match client.trouble() {
                Some(trouble) => return trouble,
                None => tokio::task::yield_now().await,
            }
        }
    };
    let trouble = soon(trouble).await;
    assert!(
        matches!(&trouble, ConnectionState::Disconnected(why) if why.contains("rejected")),
        "{trouble}"
    );
}

#[tokio::test]
async fn options_are_checked() {
    for servers in [vec![], vec!["a:1".to_owned(), "https://b:1".to_owned()]] {
        let client = Client::connect(options(servers));
        assert!(matches!(client, Err(Error::Invalid(_))));
    }
}

/// No server is reachable, and closing does not wait for one.
#[tokio::test]
async fn closing_without_a_session_is_quick() {
    let client = Client::connect(options(vec!["127.0.0.1:1".to_owned()])).expect("sound options");
    let handle = client.send("bob", "x", SendOptions::default()).await;
    soon(client.close()).await;
    let result = soon(handle.expect("taken")).await;
    assert!(matches!(result, Err(Error::Closed)));
}

/// Regression: a client was displaced by its own older session, whose request to attach arrived later. Now each session
/// sends a first frame, which shows that its client is there, and names the epoch of the client's first session.
#[tokio::test]
async fn each_session_shows_that_its_client_is_there_and_whose_it_is() {
    let mut server = Server::start().await;
    let options = server.options().attach(AttachOptions::default());
    let _client = Client::connect(options).expect("sound options");
    let epoch = |counter| {
        Some(Epoch {
            term: 1,
            replica: 1,
            counter,
        })
    };
    for (counter, expected) in [(1, None), (5, epoch(1)), (7, epoch(1))] {
        let mut session = server.accept().await;
        let attach = session.hello.attach.clone().expect("it attaches");
        assert!(attach.on_first_frame);
        assert_eq!(attach.client, expected, "that of the first session");
        session.welcome_as(100, 0, epoch(counter)).await;
        let first = session.hear_any().await;
        assert!(matches!(first, client_frame::Frame::Ping(_)), "{first:?}");
    }
}

/// Goal: a client goes on with a newer server. It ignores an unknown frame, hands over a message of an unknown kind, and goes by the flag
/// of an unknown error code.
#[tokio::test]
async fn unknown_frames_kinds_and_codes_do_not_end_a_session() {
    const UNKNOWN: i32 = 1_000;
    let mut server = Server::start().await;
    let client =
        Client::connect(server.options().attach(AttachOptions::default())).expect("sound options");
    let mut session = server.welcome().await;
    session.say_unknown().await;
    let envelope = Some(v1::Envelope {
        from: "bob".to_owned(),
        kind: UNKNOWN,
        ..v1::Envelope::default()
    });
    let entries = v1::Entries {
        incarnation: 1,
        entries: vec![v1::Entry { seq: 1, envelope }],
        ..v1::Entries::default()
    };
    session.say(server_frame::Frame::Entries(entries)).await;
    let incoming = soon(client.entries().next()).await;
    assert!(
        matches!(&incoming, Some(Incoming::Delivery(it)) if it.envelope.kind == UNKNOWN),
        "{incoming:?}"
    );

    let response = soon(client.send("bob", "x", SendOptions::default())).await;
    for retryable in [true, false] {
        let send = session.hear_send().await;
        let error = v1::Error {
            code: UNKNOWN,
            retryable,
            ..v1::Error::default()
        };
        session.reject(&send, error).await;
    }
    let response = soon(response.expect("a handle")).await.expect("an answer");
    assert!(response.error.is_some_and(|error| !error.retryable));
}
