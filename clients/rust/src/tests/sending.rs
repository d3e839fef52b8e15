//! Tests for sending: ordering, positions, rejections and windows.

use std::time::Duration;

use roost_api::v1::{Code, Status};

use super::mock_server::{MockServer, error, position_gap, with_timeout};
use crate::{Client, Error, Options, SendHandle, SendOptions};

async fn send(client: &Client, ids: &str) -> Vec<SendHandle> {
    let mut handles = Vec::new();
    for id in ids.chars() {
        let options = SendOptions::default().id(id);
        let handle = with_timeout(client.send("bob", "hello", options)).await;
        handles.push(handle.expect("the send should be queued"));
    }
    handles
}

async fn send_to(client: &Client, to: &str, id: &str) -> SendHandle {
    let options = SendOptions::default().id(id);
    with_timeout(client.send(to, "hello", options))
        .await
        .expect("the send should be queued")
}

async fn send_body(client: &Client, id: &str, body: &'static str) -> SendHandle {
    let options = SendOptions::default().id(id);
    with_timeout(client.send("bob", body, options))
        .await
        .expect("the send should be queued")
}

/// Awaits the results and formats them, for example as `"a:1 b:QUEUE_FULL"`.
async fn collect_results(handles: Vec<SendHandle>) -> String {
    let mut summary = Vec::new();
    for handle in handles {
        let response = with_timeout(handle)
            .await
            .expect("the send should complete");
        summary.push(match (response.message_ref, response.error) {
            (Some(message_ref), None) => format!("{}:{}", response.id, message_ref.seq),
            (_, Some(rejection)) => format!("{}:{}", response.id, rejection.code.as_str_name()),
            (None, None) => panic!("the result has neither a message ref nor an error"),
        });
    }
    summary.join(" ")
}

/// If the connection drops with responses outstanding, pending messages are resent in order and
/// unchanged, and every caller gets one result.
#[tokio::test]
async fn resends_pending_messages_after_reconnect() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let handles = send(&client, "abcd").await;
    let mut first = server.welcome().await;
    let (summary, sends) = first.recv_sends(4).await;
    assert_eq!(summary, "a1 b2 c3 d4");
    first.accept(&sends[0], 1).await;
    first.accept(&sends[2], 3).await;
    let (mut handles, rest) = {
        let mut rest = handles;
        let head = vec![rest.remove(0), rest.remove(1)];
        (head, rest)
    };
    assert_eq!(
        collect_results(std::mem::take(&mut handles)).await,
        "a:1 c:3"
    );
    drop(first);

    let mut second = server.welcome().await;
    let (summary, resent) = second.recv_sends(2).await;
    assert_eq!(summary, "b2 d4");
    assert_eq!((&resent[0], &resent[1]), (&sends[1], &sends[3]));
    second.accept(&resent[0], 2).await;
    second.accept(&resent[1], 4).await;
    assert_eq!(collect_results(rest).await, "b:2 d:4");
}

/// A message in the middle is rejected as overloaded, and later ones get position gaps. Once all
/// responses have arrived, the client resends once, starting at the rejected message.
#[tokio::test]
async fn resends_from_expected_position_after_gap() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let handles = send(&client, "abc").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.recv_sends(3).await;
    session.accept(&sends[0], 1).await;
    session.reject(&sends[1], error(Code::Overloaded)).await;
    session.assert_silent_for(Duration::from_millis(60)).await;
    session.reject(&sends[2], position_gap(2)).await;
    let (summary, resent) = session.recv_sends(2).await;
    assert_eq!(summary, "b2 c3");
    assert_eq!(resent[0].producer_id, sends[0].producer_id);
    session.accept(&resent[0], 2).await;
    session.accept(&resent[1], 3).await;
    assert_eq!(collect_results(handles).await, "a:1 b:2 c:3");
}

/// A stalled conversation does not block another one.
#[tokio::test]
async fn stalled_conversation_does_not_block_others() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let bob = send(&client, "a").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.recv_sends(1).await;
    let mut overloaded = error(Code::Overloaded);
    overloaded.retry_after_ms = 600_000;
    session.reject(&sends[0], overloaded).await;
    let carol = send_to(&client, "carol", "x").await;
    let send = session.recv_send().await;
    assert_eq!((send.to.as_str(), send.position), ("carol", 1));
    session.accept(&send, 1).await;
    assert_eq!(collect_results(vec![carol]).await, "x:1");
    drop(bob);
}

/// The server's window limits the number of messages in flight, and `pending_max` makes further
/// `send` calls wait.
#[tokio::test]
async fn respects_window_and_pending_limit() {
    let mut server = MockServer::start().await;
    let options = Options {
        pending_max: 3,
        ..server.options()
    };
    let client = Client::connect(options).expect("the options should be valid");
    let mut session = server.accept().await;
    session.welcome(2, 0).await;
    let handles = send(&client, "abc").await;
    let (summary, sends) = session.recv_sends(2).await;
    assert_eq!(summary, "a1 b2");
    session.assert_silent_for(Duration::from_millis(60)).await;
    let fourth = client.send("bob", "hello", SendOptions::default().id("d"));
    tokio::pin!(fourth);
    let early_result = tokio::time::timeout(Duration::from_millis(60), &mut fourth).await;
    assert!(
        early_result.is_err(),
        "the fourth send should wait for capacity"
    );

    session.accept(&sends[0], 1).await;
    let fourth = with_timeout(fourth)
        .await
        .expect("the send should be queued");
    let (summary, third) = session.recv_sends(1).await;
    assert_eq!(summary, "c3");
    session.accept(&sends[1], 2).await;
    session.accept(&third[0], 3).await;
    let (summary, last) = session.recv_sends(1).await;
    assert_eq!(summary, "d4");
    session.accept(&last[0], 4).await;
    assert_eq!(collect_results(handles).await, "a:1 b:2 c:3");
    assert_eq!(collect_results(vec![fourth]).await, "d:4");
}

/// A conversation that gets no responses uses only its share of the server's window, leaving the
/// rest for other conversations. It resumes after a response.
#[tokio::test]
async fn unresponsive_conversation_does_not_exhaust_window() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let session = server.accept();
    let handles = send(&client, "abcd").await;
    let mut session = session.await;
    session.welcome_with_conversation_limit(3, 2).await;
    let (summary, sends) = session.recv_sends(2).await;
    assert_eq!(summary, "a1 b2");
    session.assert_silent_for(Duration::from_millis(60)).await;
    for id in ["x", "y"] {
        let carol = send_to(&client, "carol", id).await;
        let send = session.recv_send().await;
        assert_eq!((send.to.as_str(), send.id.as_str()), ("carol", id));
        session.accept(&send, 1).await;
        assert_eq!(collect_results(vec![carol]).await, format!("{id}:1"));
    }
    session.accept(&sends[0], 1).await;
    let (summary, _) = session.recv_sends(1).await;
    assert_eq!(summary, "c3");
    drop(handles);
}

/// The client's pending limit is also per conversation: a caller that sends to another recipient
/// does not wait.
#[tokio::test]
async fn unresponsive_conversation_does_not_block_other_callers() {
    let mut server = MockServer::start().await;
    let client = Client::connect(Options {
        pending_max: 3,
        conversation_pending_max: 2,
        ..server.options()
    });
    let client = client.expect("the options should be valid");
    let mut session = server.welcome().await;
    let handles = send(&client, "ab").await;
    let (_, sends) = session.recv_sends(2).await;
    let third = client.send("bob", "hello", SendOptions::default().id("c"));
    tokio::pin!(third);
    let early_result = tokio::time::timeout(Duration::from_millis(60), &mut third).await;
    assert!(
        early_result.is_err(),
        "the third send to Bob should wait for capacity"
    );
    let carol = send_to(&client, "carol", "x").await;
    let send = session.recv_send().await;
    session.accept(&send, 1).await;
    assert_eq!(collect_results(vec![carol]).await, "x:1");
    session.accept(&sends[0], 1).await;
    let third = with_timeout(third)
        .await
        .expect("the send should be queued");
    drop((handles, third));
}

/// A shard without a quorum does not delay sends to other shards, no matter how many of its users
/// are recipients. The test fills the pipeline for ten such users in turn, rejects each message as
/// retryable, and sends to Carol in between.
#[tokio::test]
async fn stalled_conversations_do_not_block_other_callers() {
    let mut server = MockServer::start().await;
    let client = Client::connect(Options {
        pending_max: 4,
        conversation_pending_max: 2,
        ..server.options()
    });
    let client = client.expect("the options should be valid");
    let mut session = server.welcome().await;
    let mut unavailable = error(Code::Unavailable);
    unavailable.retry_after_ms = 600_000;
    let mut stalled_handles = Vec::new();
    for number in 0..10 {
        let recipient = format!("silent-{number}");
        for id in ["a", "b"] {
            stalled_handles.push(send_to(&client, &recipient, id).await);
        }
        let (_, sends) = session.recv_sends(2).await;
        for send in &sends {
            session.reject(send, unavailable.clone()).await;
        }
        let carol = send_to(&client, "carol", "x").await;
        let send = session.recv_send().await;
        assert_eq!(send.to, "carol");
        session.accept(&send, 1).await;
        assert_eq!(collect_results(vec![carol]).await, "x:1");
    }
    drop(stalled_handles);
}

/// If two callers use the same id, one message is sent and both get the same result.
#[tokio::test]
async fn sends_duplicate_id_once() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let handles = send(&client, "aa").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.recv_sends(1).await;
    session.accept(&sends[0], 1).await;
    assert_eq!(collect_results(handles).await, "a:1 a:1");
    session.assert_silent_for(Duration::from_millis(60)).await;
}

#[tokio::test]
async fn pending_messages_fail_with_termination_reason() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let handles = send(&client, "ab").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.recv_sends(2).await;
    session.respond(&sends[0], Status::Read, 1).await;
    session.goodbye(Code::Unauthenticated, &[]).await;
    let mut results = Vec::new();
    for handle in handles {
        results.push(with_timeout(handle).await);
    }
    assert!(matches!(&results[0], Ok(response) if response.status == Status::Read));
    assert!(matches!(&results[1], Err(Error::Unauthenticated(_))));
    let late_send = client.send("bob", "late", SendOptions::default()).await;
    match late_send {
        Ok(handle) => assert!(matches!(
            with_timeout(handle).await,
            Err(Error::Unauthenticated(_))
        )),
        Err(error) => assert!(matches!(error, Error::Unauthenticated(_))),
    }
}

/// A body over the server's limit is rejected locally and never sent, whether it was queued before
/// or after the handshake. Later messages continue on the same session.
#[tokio::test]
async fn rejects_oversized_body_locally() {
    let mut server = MockServer::start().await;
    let client = server.client();
    let before_handshake = vec![
        send_body(&client, "a", "hello").await,
        send_body(&client, "b", "more than ten").await,
        send_body(&client, "c", "hello").await,
    ];
    let mut session = server.welcome().await;
    let (summary, sends) = session.recv_sends(2).await;
    assert_eq!(summary, "a1 c2");
    session.accept(&sends[0], 1).await;
    session.accept(&sends[1], 2).await;
    assert_eq!(
        collect_results(before_handshake).await,
        "a:1 b:TOO_LARGE c:2"
    );

    let after_handshake = vec![
        send_body(&client, "d", "more than ten").await,
        send_body(&client, "e", "ten bytes!").await,
    ];
    let (summary, sends) = session.recv_sends(1).await;
    assert_eq!(summary, "e3");
    session.accept(&sends[0], 3).await;
    assert_eq!(collect_results(after_handshake).await, "d:TOO_LARGE e:3");
}
