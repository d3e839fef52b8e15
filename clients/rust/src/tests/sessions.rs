//! Tests for server selection and session termination.

use std::time::Duration;

use futures::StreamExt as _;
use roost_api::v1::{self, Code, Epoch, client_frame, server_frame};
use tokio::net::TcpListener;

use super::mock_server::{MockServer, options, with_timeout};
use crate::suspend_aware_clock::tests::simulate_suspend;
use crate::{AttachOptions, Client, ConnectionState, Error, Incoming, Options, SendOptions};

#[tokio::test]
async fn termination_reports_reason() {
    let mut server = MockServer::start().await;
    for (code, expected) in [
        (Code::Displaced, "another session"),
        (Code::Unauthenticated, "credentials"),
        (Code::DeviceWiped, "credentials"),
        (Code::Invalid, "INVALID"),
    ] {
        let client = server.client();
        server.accept().await.goodbye(code, &[]).await;
        let error = with_timeout(client.ready())
            .await
            .expect_err("the client should terminate");
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!error.is_retryable());
        assert_eq!(with_timeout(client.ended()).await, error);
        let send_result = with_timeout(client.send("bob", "x", SendOptions::default())).await;
        assert!(
            send_result.is_err()
                || with_timeout(send_result.expect("the send should be queued"))
                    .await
                    .is_err()
        );
    }
}

/// The client skips a server that is down and a server that accepts connections but never responds,
/// after one attempt each.
#[tokio::test]
async fn fails_over_to_other_servers() {
    let mut server = MockServer::start().await;
    let closed_listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("failed to bind a port");
    let closed_address = closed_listener
        .local_addr()
        .expect("failed to get the listen address")
        .to_string();
    drop(closed_listener);
    let silent_listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("failed to bind a port");
    let silent_address = silent_listener
        .local_addr()
        .expect("failed to get the listen address")
        .to_string();
    let client = Client::connect(Options {
        connect_timeout: Duration::from_millis(200),
        ..options(vec![
            closed_address,
            silent_address,
            server.address.to_string(),
        ])
    })
    .expect("the options should be valid");
    let _session = server.welcome().await;
    assert_eq!(with_timeout(client.ready()).await.as_deref(), Ok("node-1"));
    assert_eq!(client.connection_state(), None);
}

#[tokio::test]
async fn follows_goodbye_redirect() {
    let mut first = MockServer::start().await;
    let mut second = MockServer::start().await;
    let client = first.client();
    let session = first.welcome().await;
    with_timeout(client.ready())
        .await
        .expect("the client should connect");
    let hints = [second.address.to_string()];
    session.goodbye(Code::Redirect, &hints).await;
    let _session = second.welcome().await;
}

/// The client drops a connection that stays open but receives nothing.
#[tokio::test]
async fn reconnects_after_idle_timeout() {
    let mut server = MockServer::start().await;
    let options = Options {
        ping_interval: Duration::from_millis(50),
        idle_timeout: Duration::from_millis(150),
        ..server.options()
    };
    let _client = Client::connect(options).expect("the options should be valid");
    let silent_session = server.welcome().await;
    // The client reconnects while the first session is still open.
    let mut second = server.accept().await;
    second.welcome(100, 0).await;
    // Pongs keep the session alive.
    second.assert_silent_for(Duration::from_millis(500)).await;
    drop(silent_session);
}

/// A frozen or disconnected host does not refuse connections. The client tries the next server long
/// before the first attempt times out.
#[tokio::test]
async fn unresponsive_server_does_not_delay_failover() {
    let silent_listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("failed to bind a port");
    let mut server = MockServer::start().await;
    let servers = [
        silent_listener
            .local_addr()
            .expect("failed to get the listen address"),
        server.address,
    ];
    for _ in 0..4 {
        // The client starts at a random server.
        let options = Options {
            connect_timeout: Duration::from_secs(3600),
            ..options(servers.map(|server| server.to_string()).into())
        };
        let client = Client::connect(options).expect("the options should be valid");
        let handle = client.send("bob", "x", SendOptions::default().id("a"));
        let handle = handle.await.expect("the send should be queued");
        let mut session = server.welcome().await;
        let send = session.recv_send().await;
        session.accept(&send, 1).await;
        assert!(
            with_timeout(handle)
                .await
                .expect("the send should complete")
                .is_accepted()
        );
    }
}

/// Regression: after system sleep, new messages were backdated by the length of the sleep, and were
/// permanently rejected if it exceeded the dedup window. A short sleep does not end the session.
#[tokio::test]
async fn message_timestamp_includes_system_sleep() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let mut session = server.welcome().await;
    with_timeout(client.ready())
        .await
        .expect("the client should connect");
    simulate_suspend(Duration::from_secs(5));
    let _handle = client.send("bob", "x", SendOptions::default()).await;
    let send = session.recv_send().await;
    // The server time in the `Welcome` was 1,000,000 ms.
    let elapsed_ms = send.sent_at_ms.checked_sub(1_005_000);
    assert!(
        elapsed_ms.is_some_and(|elapsed_ms| elapsed_ms < 60_000),
        "{}",
        send.sent_at_ms
    );
}

/// Regression: timeouts do not advance during system sleep, so the client waited on a connection
/// that the server had already closed.
#[tokio::test]
async fn reconnects_after_long_system_sleep() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let first = server.welcome().await;
    with_timeout(client.ready())
        .await
        .expect("the client should connect");
    simulate_suspend(Duration::from_secs(3600));
    let handle = client.send("bob", "x", SendOptions::default()).await;
    let mut second = server.welcome().await;
    let send = second.recv_send().await;
    second.accept(&send, 1).await;
    let response = with_timeout(handle.expect("the send should be queued")).await;
    assert!(response.expect("the send should complete").is_accepted());
    // Keep the first session open until here, even though the client has abandoned it.
    drop(first);
}

/// The client reconnects if the server responds to pings but not to a message.
#[tokio::test]
async fn reconnects_after_response_timeout() {
    let mut server = MockServer::start().await;
    let options = Options {
        ping_interval: Duration::from_millis(50),
        response_timeout: Duration::from_millis(200),
        ..server.options()
    };
    let client = Client::connect(options).expect("the options should be valid");
    let handle = client.send("bob", "x", SendOptions::default().id("a"));
    let handle = handle.await.expect("the send should be queued");
    let mut first = server.welcome().await;
    first.recv_send().await;
    with_timeout(first.respond_to_pings()).await;
    let mut second = server.welcome().await;
    let send = second.recv_send().await;
    second.accept(&send, 1).await;
    assert!(
        with_timeout(handle)
            .await
            .expect("the send should complete")
            .is_accepted()
    );
}

#[tokio::test]
async fn connection_state_reports_cause() {
    let closed_listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("failed to bind a port");
    let address = closed_listener
        .local_addr()
        .expect("failed to get the listen address")
        .to_string();
    drop(closed_listener);
    let client = Client::connect(options(vec![address])).expect("the options should be valid");
    let state = async {
        loop {
            match client.connection_state() {
                Some(state) => return state,
                None => tokio::task::yield_now().await,
            }
        }
    };
    let state = with_timeout(state).await;
    assert!(
        matches!(&state, ConnectionState::Disconnected(reason) if reason.contains("refused")),
        "{state}"
    );
}

#[tokio::test]
async fn rejects_invalid_options() {
    for servers in [vec![], vec!["a:1".to_owned(), "https://b:1".to_owned()]] {
        let client = Client::connect(options(servers));
        assert!(matches!(client, Err(Error::Invalid(_))));
    }
}

/// `close` returns without waiting if no server is reachable.
#[tokio::test]
async fn close_without_session_returns_promptly() {
    let client = Client::connect(options(vec!["127.0.0.1:1".to_owned()]))
        .expect("the options should be valid");
    let handle = client.send("bob", "x", SendOptions::default()).await;
    with_timeout(client.close()).await;
    let result = with_timeout(handle.expect("the send should be queued")).await;
    assert!(matches!(result, Err(Error::Closed)));
}

/// Regression: a client was displaced by its own older session, whose attach request arrived late.
/// Each session now sends a first frame to prove that its client is alive, and includes the epoch
/// of the client's first session.
#[tokio::test]
async fn each_session_sends_first_frame_and_client_epoch() {
    let mut server = MockServer::start().await;
    let options = server.options().attach(AttachOptions::default());
    let _client = Client::connect(options).expect("the options should be valid");
    let epoch = |counter| {
        Some(Epoch {
            term: 1,
            replica: 1,
            counter,
        })
    };
    for (counter, expected) in [(1, None), (5, epoch(1)), (7, epoch(1))] {
        let mut session = server.accept().await;
        let attach = session
            .hello
            .attach
            .clone()
            .expect("the hello should contain an attach request");
        assert!(attach.on_first_frame);
        assert_eq!(
            attach.client, expected,
            "the client should send the epoch of its first session"
        );
        session.welcome_with_epoch(100, 0, epoch(counter)).await;
        let first = session.recv_any_frame().await;
        assert!(matches!(first, client_frame::Frame::Ping(_)), "{first:?}");
    }
}

/// A client works with a newer server: it ignores an unknown frame, delivers a message of an
/// unknown kind, and follows the `retryable` flag of an unknown error code.
#[tokio::test]
async fn session_survives_unknown_frames_kinds_and_codes() {
    const UNKNOWN: i32 = 1_000;
    let mut server = MockServer::start().await;
    let client = Client::connect(server.options().attach(AttachOptions::default()))
        .expect("the options should be valid");
    let mut session = server.welcome().await;
    session.send_unknown_frame().await;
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
    session
        .send_frame(server_frame::Frame::Entries(entries))
        .await;
    let incoming = with_timeout(client.entries().next()).await;
    assert!(
        matches!(
            &incoming,
            Some(Incoming::Delivery(delivery)) if delivery.envelope.kind == UNKNOWN
        ),
        "{incoming:?}"
    );

    let response = with_timeout(client.send("bob", "x", SendOptions::default())).await;
    for retryable in [true, false] {
        let send = session.recv_send().await;
        let error = v1::Error {
            code: UNKNOWN,
            retryable,
            ..v1::Error::default()
        };
        session.reject(&send, error).await;
    }
    let response = with_timeout(response.expect("the send should be queued"))
        .await
        .expect("the send should complete");
    assert!(response.error.is_some_and(|error| !error.retryable));
}
