//! Tests for `wait_status` with `Delivered` and `Read`.

use std::time::Duration;

use roost_api::v1::{self, Status, server_frame};

use super::mock_server::{MockServer, MockSession, error, wire_cursor, with_timeout};
use crate::{Client, Error, SendOptions, SendResult};

async fn start_watching_client() -> (MockServer, Client, MockSession) {
    let mut server = MockServer::start().await;
    let client = Client::connect(server.options().watch()).expect("the options should be valid");
    let session = server.welcome().await;
    assert!(session.hello.watch && session.hello.attach.is_none());
    (server, client, session)
}

/// Sends the message `id` and has the server accept it at `seq`.
async fn send_accepted(
    client: &Client,
    session: &mut MockSession,
    id: &str,
    seq: u64,
) -> (v1::Send, SendResult) {
    let options = SendOptions::default().id(id);
    let handle = client
        .send("bob", "hello", options)
        .await
        .expect("the send should be queued");
    let send = session.recv_send().await;
    session.accept(&send, seq).await;
    (
        send,
        with_timeout(handle)
            .await
            .expect("the message should be accepted"),
    )
}

/// Receipts may have been missed before the watch started, so the client queries immediately. Later
/// receipts resolve the remaining waits.
#[tokio::test]
async fn receipts_resolve_waits() {
    let (_server, client, mut session) = start_watching_client().await;
    session.send_watching().await;
    let (_, first) = send_accepted(&client, &mut session, "a", 1).await;
    let (_, second) = send_accepted(&client, &mut session, "b", 2).await;
    let serve = async {
        // The client may have sent the messages before or after it handled `Watching`, so it may or
        // may not query their status. The result is the same.
        session.send_receipt(Status::Delivered, 1).await;
        session.send_receipt(Status::Read, 2).await;
        loop {
            let send = session.recv_send().await;
            session.respond(&send, Status::Accepted, 0).await;
        }
    };
    let wait = async {
        let first = with_timeout(client.wait_status(&first, Status::Delivered)).await;
        let second = with_timeout(client.wait_status(&second, Status::Read)).await;
        (
            first.expect("the wait should succeed").status,
            second.expect("the wait should succeed").status,
        )
    };
    tokio::select! {
        (first, second) = wait => {
            assert!(first == Status::Delivered || first == Status::Read);
            assert_eq!(second, Status::Read);
        }
        () = serve => {}
    }
}

/// Receipts may have been missed before each `Watching` frame, so the client queries the status of
/// tracked messages.
#[tokio::test]
async fn each_watch_queries_tracked_messages() {
    let (mut server, client, mut session) = start_watching_client().await;
    session.send_watching().await;
    send_accepted(&client, &mut session, "a", 1).await;
    let (send, sent) = send_accepted(&client, &mut session, "b", 2).await;
    let wait = with_timeout(client.wait_status(&sent, Status::Delivered));
    let serve = async {
        drop(session);
        let mut session = server.welcome().await;
        session.send_watching().await;
        let query = session.recv_send().await;
        assert_eq!(
            (&query.id, query.status_of),
            (&send.id, Some(wire_cursor(2)))
        );
        session.respond(&query, Status::Accepted, 2).await;
        // A second watch, as after a leader change.
        session.send_watching().await;
        let query = session.recv_send().await;
        session.respond(&query, Status::Delivered, 2).await;
        session
    };
    let (result, _session) = tokio::join!(wait, serve);
    assert_eq!(
        result.expect("the wait should succeed").status,
        Status::Delivered
    );
}

/// Rejected or pending queries delay only their own conversation.
#[tokio::test]
async fn blocked_queries_do_not_delay_other_conversations() {
    let (mut server, client, mut session) = start_watching_client().await;
    let mut accepted_results = Vec::new();
    for (to, id) in [("bob", "a"), ("bob", "b"), ("bob", "c"), ("carol", "x")] {
        let options = SendOptions::default().id(id);
        let handle = client
            .send(to, "hello", options)
            .await
            .expect("the send should be queued");
        let send = session.recv_send().await;
        session.accept(&send, 1).await;
        accepted_results.push(
            with_timeout(handle)
                .await
                .expect("the message should be accepted"),
        );
    }
    drop(session);
    let mut session = server.accept().await;
    session.welcome_with_conversation_limit(3, 2).await;
    session.send_watching().await;
    let waits = accepted_results
        .iter()
        .map(|sent| client.wait_status(sent, Status::Delivered));
    let mut waits: Vec<_> = waits.map(Box::pin).collect();
    let carol_wait = waits.pop().expect("there should be four waits");
    let bob_waits = futures::future::join_all(waits);
    let serve = async {
        let mut bob_queries = Vec::new();
        for _ in 0..3 {
            let query = session.recv_send().await;
            if query.to == "carol" {
                session.respond(&query, Status::Delivered, 1).await;
            } else {
                bob_queries.push(query);
            }
        }
        session.assert_silent_for(Duration::from_millis(60)).await;
        bob_queries
    };
    // Two of Bob's three queries stay pending, while Carol's completes.
    let queries = tokio::select! {
        _ = bob_waits => panic!("Bob's waits completed even though the queries got no response"),
        (result, queries) = async {
            tokio::join!(with_timeout(carol_wait), with_timeout(serve))
        } => {
            assert_eq!(result.expect("the wait should succeed").status, Status::Delivered);
            queries
        }
    };
    assert_eq!(queries.len(), 2, "{queries:?}");

    // The rejected queries back off for a long time. The client still queries messages in another
    // conversation.
    let mut overloaded = error(v1::Code::Overloaded);
    overloaded.retry_after_ms = 600_000;
    for query in &queries {
        session.reject(query, overloaded.clone()).await;
    }
    session.send_watching().await;
    let carol_result = accepted_results
        .last()
        .expect("there should be a result for Carol");
    let wait = with_timeout(client.wait_status(carol_result, Status::Delivered));
    let serve = async {
        loop {
            let query = session.recv_send().await;
            if query.to == "carol" {
                session.respond(&query, Status::Delivered, 1).await;
                return;
            }
            session.reject(&query, overloaded.clone()).await;
        }
    };
    let (result, ()) = tokio::join!(wait, with_timeout(serve));
    assert_eq!(
        result.expect("the wait should succeed").status,
        Status::Delivered
    );
}

/// A `Delivered` watermark does not prove that every earlier message was delivered: some may have
/// expired. For a message from an earlier watch, the client therefore waits for the response to its
/// status query.
#[tokio::test]
async fn watermark_does_not_mask_expiry() {
    let (mut server, client, mut session) = start_watching_client().await;
    session.send_watching().await;
    send_accepted(&client, &mut session, "a", 1).await;
    let (_, sent) = send_accepted(&client, &mut session, "b", 2).await;
    drop(session);
    let wait = with_timeout(client.wait_status(&sent, Status::Delivered));
    let serve = async {
        let mut session = server.welcome().await;
        session.send_watching().await;
        session.send_receipt(Status::Delivered, 3).await;
        let query = session.recv_send().await;
        session.respond(&query, Status::Expired, 2).await;
        session
    };
    let (result, _session) = tokio::join!(wait, serve);
    assert_eq!(
        result.expect("the wait should succeed").status,
        Status::Expired
    );
}

/// If a message is delivered ahead of an earlier message, only the later message is reported as
/// delivered.
#[tokio::test]
async fn reports_out_of_order_delivery() {
    let (_server, client, mut session) = start_watching_client().await;
    session.send_watching().await;
    let (_, first) = send_accepted(&client, &mut session, "a", 1).await;
    let (_, second) = send_accepted(&client, &mut session, "b", 2).await;
    let receipt = |status: Status| v1::Receipt {
        peer: "bob".to_owned(),
        status: status as i32,
        incarnation: wire_cursor(0).incarnation,
        ..v1::Receipt::default()
    };
    let seq = |seq| {
        vec![v1::Range {
            first: seq,
            last: seq,
        }]
    };
    let delivered = v1::Receipt {
        ranges: seq(2),
        ..receipt(Status::Delivered)
    };
    let expired = v1::Receipt {
        ranges: seq(1),
        ..receipt(Status::Expired)
    };
    let serve = session.send_frame(server_frame::Frame::Receipts(v1::Receipts {
        receipts: vec![delivered, expired],
        missed_up_to: 0,
    }));
    let first = with_timeout(client.wait_status(&first, Status::Delivered));
    let second = with_timeout(client.wait_status(&second, Status::Delivered));
    let (first, second, ()) = tokio::join!(first, second, serve);
    assert_eq!(
        first.expect("the wait should succeed").status,
        Status::Expired
    );
    assert_eq!(
        second.expect("the wait should succeed").status,
        Status::Delivered
    );
}

/// The wait fails if the server no longer has a record of the message.
#[tokio::test]
async fn wait_fails_when_id_is_too_old() {
    let (mut server, client, mut session) = start_watching_client().await;
    let (_, sent) = send_accepted(&client, &mut session, "a", 1).await;
    let wait = with_timeout(client.wait_status(&sent, Status::Delivered));
    let serve = async {
        drop(session);
        let mut session = server.welcome().await;
        session.send_watching().await;
        let query = session.recv_send().await;
        session.reject(&query, error(v1::Code::Overloaded)).await;
        let query = session.recv_send().await;
        session.reject(&query, error(v1::Code::IdTooOld)).await;
        session
    };
    let (result, _session) = tokio::join!(wait, serve);
    assert!(
        matches!(result, Err(Error::Rejected(rejection)) if rejection.code == v1::Code::IdTooOld)
    );
}
