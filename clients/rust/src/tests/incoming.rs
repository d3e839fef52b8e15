//! Tests for the incoming queue: deduplication, acks and read marks.

use std::time::Duration;

use futures::StreamExt as _;
use roost_api::v1::{self, Code, client_frame, server_frame};

use super::mock_server::{MockServer, MockSession, error, wire_cursor, with_timeout};
use crate::{AttachOptions, Client, Cursor, Error, Event, Incoming};

fn attached_client(server: &MockServer) -> Client {
    let options = server.options().attach(AttachOptions::default());
    Client::connect(options).expect("the options should be valid")
}

fn cursor(seq: u64) -> Cursor {
    wire_cursor(seq).into()
}

async fn recv_seqs(client: &Client, count: usize) -> Vec<u64> {
    let entries = client.entries().take(count);
    let entries: Vec<Incoming> = with_timeout(entries.collect()).await;
    entries.iter().map(|entry| entry.cursor().seq).collect()
}

async fn recv_ack(session: &mut MockSession) -> u64 {
    match session.recv_frame().await {
        client_frame::Frame::Ack(ack) => ack.cursor.expect("the ack should have a cursor").seq,
        other => panic!("expected an ack, got {other:?}"),
    }
}

async fn commit(session: &MockSession, seq: u64) {
    session
        .send_frame(server_frame::Frame::Ack(v1::AckResponse {
            cursor: Some(wire_cursor(seq)),
            error: None,
        }))
        .await;
}

/// The server redelivers unacknowledged entries after a reconnect, but the caller sees each entry
/// once.
#[tokio::test]
async fn drops_redelivered_entries() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let mut session = server.welcome().await;
    assert_eq!(
        session
            .hello
            .attach
            .clone()
            .expect("the hello should contain an attach request")
            .cursor,
        None
    );
    session.send_entries([1, 2, 3]).await;
    assert_eq!(recv_seqs(&client, 3).await, [1, 2, 3]);
    client.ack(cursor(1));
    assert_eq!(recv_ack(&mut session).await, 1);
    drop(session);

    let session = server.accept().await;
    let attach = session
        .hello
        .attach
        .clone()
        .expect("the hello should contain an attach request");
    assert_eq!(
        attach.cursor,
        Some(wire_cursor(1)),
        "the client should attach with the cursor that the caller acknowledged"
    );
    session.welcome(100, 1).await;
    session.send_entries([2, 3, 4]).await;
    session.send_entries([4, 5]).await;
    assert_eq!(recv_seqs(&client, 2).await, [4, 5]);
}

/// Regression: a session rejects acks for entries that were delivered only by an earlier session,
/// so a client that acknowledged right after a reconnect got a permanent rejection. Found by
/// killing nodes under load.
#[tokio::test]
async fn acks_entries_from_earlier_session_only_after_redelivery() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let session = server.welcome().await;
    session.send_entries([1, 2, 3]).await;
    assert_eq!(recv_seqs(&client, 3).await, [1, 2, 3]);
    drop(session);

    let mut session = server.welcome().await;
    client.ack(cursor(3));
    session.assert_silent_for(Duration::from_millis(60)).await;
    for seqs in [&[1, 2][..], &[3]] {
        session.send_entries(seqs.iter().copied()).await;
        let last = seqs[seqs.len() - 1];
        assert_eq!(recv_ack(&mut session).await, last);
        commit(&session, last).await;
    }
    assert_eq!(with_timeout(client.acked(cursor(3))).await, Ok(cursor(3)));
}

/// Only one ack is in flight at a time, and the next ack carries the newest cursor. `close` waits
/// until that cursor is committed.
#[tokio::test]
async fn close_flushes_acks() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let mut session = server.welcome().await;
    session.send_entries(1..=5).await;
    assert_eq!(recv_seqs(&client, 5).await.len(), 5);
    client.ack(cursor(1));
    assert_eq!(recv_ack(&mut session).await, 1);
    for seq in 2..=5 {
        client.ack(cursor(seq));
    }
    let close_task = tokio::spawn(client.close());
    session.assert_silent_for(Duration::from_millis(60)).await;
    commit(&session, 1).await;
    assert_eq!(recv_ack(&mut session).await, 5);
    assert!(!close_task.is_finished());
    commit(&session, 5).await;
    with_timeout(close_task)
        .await
        .expect("the close task panicked");
}

/// The cursor in a response skips expired entries, so it can be ahead of the requested cursor. The
/// client must still acknowledge these already committed entries, because the server frees window
/// capacity only for acknowledged entries. Regression: the client skipped this ack and never
/// regained that capacity.
#[tokio::test]
async fn acks_already_committed_cursor() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let mut session = server.welcome().await;
    session.send_entries([1, 2, 3]).await;
    assert_eq!(recv_seqs(&client, 3).await, [1, 2, 3]);
    client.ack(cursor(1));
    assert_eq!(recv_ack(&mut session).await, 1);
    commit(&session, 3).await;
    client.ack(cursor(3));
    assert_eq!(recv_ack(&mut session).await, 3);
}

/// A permanent rejection is reported once, not once per partial ack.
#[tokio::test]
async fn rejected_partial_ack_fails_whole_ack() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let session = server.welcome().await;
    session.send_entries([1, 2, 3]).await;
    assert_eq!(recv_seqs(&client, 3).await, [1, 2, 3]);
    drop(session);
    let mut session = server.welcome().await;
    client.ack(cursor(3));
    session.send_entries([1, 2]).await;
    assert_eq!(recv_ack(&mut session).await, 2);
    session
        .send_frame(server_frame::Frame::Ack(v1::AckResponse {
            cursor: Some(wire_cursor(2)),
            error: Some(error(Code::Unauthenticated)),
        }))
        .await;
    let result = with_timeout(client.acked(cursor(3))).await;
    assert!(matches!(result, Err(Error::Rejected(_))), "{result:?}");
    session.assert_silent_for(Duration::from_millis(60)).await;
}

#[tokio::test]
async fn rejected_ack_is_reported_and_not_retried() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let mut events = client.events();
    let mut session = server.welcome().await;
    client.ack(cursor(9));
    assert_eq!(recv_ack(&mut session).await, 9);
    session
        .send_frame(server_frame::Frame::Ack(v1::AckResponse {
            // The rejection echoes the requested cursor, which must not count as committed.
            cursor: Some(wire_cursor(9)),
            error: Some(error(Code::BadCursor)),
        }))
        .await;
    let result = with_timeout(client.acked(cursor(9))).await;
    assert!(matches!(result, Err(Error::Rejected(rejection)) if rejection.code == Code::BadCursor));
    while let Some(event) = with_timeout(events.next()).await {
        if matches!(event, Ok(Event::AckRejected(_))) {
            break;
        }
    }
    session.assert_silent_for(Duration::from_millis(60)).await;
}

/// A read mark waits for the preceding ack, and is retried after a retryable rejection.
#[tokio::test]
async fn read_mark_follows_its_ack_and_is_repeated_with_it() {
    let mut server = MockServer::start().await;
    let client = attached_client(&server);
    let mut session = server.welcome().await;
    let position = crate::ReadPosition {
        chat: "bob".to_owned(),
        message_ref: Some(cursor(700)),
        up_to: cursor(2),
    };
    let mark_read = async { with_timeout(client.mark_read(position)).await };
    let serve = async {
        session.assert_silent_for(Duration::from_millis(60)).await;
        client.ack(cursor(2));
        let not_delivered = v1::Error {
            retryable: false,
            ..error(Code::NotDelivered)
        };
        for (ack_failure, failure) in [
            (Some(Some(error(Code::Unavailable))), Some(not_delivered)),
            (Some(None), Some(error(Code::Overloaded))),
            (None, None),
        ] {
            if ack_failure.is_some() {
                assert_eq!(recv_ack(&mut session).await, 2);
            }
            let mark = session.recv_frame().await;
            let client_frame::Frame::Read(mark) = mark else {
                panic!("expected a read mark, got {mark:?}");
            };
            assert_eq!(mark.up_to, Some(wire_cursor(2)));
            assert_eq!(mark.message_ref, Some(wire_cursor(700)));
            if let Some(error) = ack_failure {
                let cursor = Some(wire_cursor(2));
                let response = server_frame::Frame::Ack(v1::AckResponse { cursor, error });
                session.send_frame(response).await;
            }
            session
                .send_frame(server_frame::Frame::Read(v1::ReadResponse {
                    from: mark.from,
                    up_to: mark.up_to,
                    error: failure,
                }))
                .await;
        }
    };
    let (result, ()) = tokio::join!(mark_read, serve);
    assert_eq!(result, Ok(cursor(2)));
}

/// If the client's cursor belongs to another incarnation, for example after a restore, the client
/// resumes at the server's cursor and reports an event.
#[tokio::test]
async fn resets_rejected_cursor() {
    let mut server = MockServer::start().await;
    let options = server.options().attach(AttachOptions {
        cursor: Some(cursor(70)),
        ..AttachOptions::default()
    });
    let client = Client::connect(options).expect("the options should be valid");
    let mut events = client.events();
    let session = server.accept().await;
    session.goodbye(Code::BadCursor, &[]).await;
    let session = server.accept().await;
    assert_eq!(
        session
            .hello
            .attach
            .clone()
            .expect("the hello should contain an attach request")
            .cursor,
        None
    );
    session.welcome(100, 2).await;
    session.send_entries([3]).await;
    assert_eq!(recv_seqs(&client, 1).await, [3]);
    assert_eq!(
        with_timeout(events.next()).await,
        Some(Ok(Event::CursorReset))
    );
}
