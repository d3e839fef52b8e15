//! Sends: order, positions, rejections, windows.

use std::time::Duration;

use roost_api::v1::{Code, Status};

use super::server::{Server, error, gap, soon};
use crate::{Client, Error, Options, SendHandle, SendOptions};

async fn send(client: &Client, ids: &str) -> Vec<SendHandle> {
    let mut handles = Vec::new();
    for id in ids.chars() {
        let options = SendOptions::default().id(id);
        let handle = soon(client.send("bob", "hello", options)).await;
        handles.push(handle.expect("taken"));
    }
    handles
}

async fn send_to(client: &Client, to: &str, id: &str) -> SendHandle {
    let options = SendOptions::default().id(id);
    soon(client.send(to, "hello", options))
        .await
        .expect("taken")
}

async fn send_body(client: &Client, id: &str, body: &'static str) -> SendHandle {
    let options = SendOptions::default().id(id);
    soon(client.send("bob", body, options))
        .await
        .expect("taken")
}

/// E.g. `"a:1 b:QUEUE_FULL"`.
async fn answers(handles: Vec<SendHandle>) -> String {
    let mut words = Vec::new();
    for handle in handles {
        let response = soon(handle).await.expect("an answer");
        words.push(match (response.place, response.error) {
            (Some(place), None) => format!("{}:{}", response.id, place.seq),
            (_, Some(rejection)) => format!("{}:{}", response.id, rejection.code.as_str_name()),
            (None, None) => panic!("neither place nor error"),
        });
    }
    words.join(" ")
}

/// The connection breaks with answers outstanding. The unanswered messages are sent again, in order and unchanged, and
/// every caller gets one answer.
#[tokio::test]
async fn a_new_session_gets_what_is_unanswered() {
    let mut server = Server::start().await;
    let client = server.client();
    let handles = send(&client, "abcd").await;
    let mut first = server.welcome().await;
    let (words, sends) = first.hear_sends(4).await;
    assert_eq!(words, "a1 b2 c3 d4");
    first.accept(&sends[0], 1).await;
    first.accept(&sends[2], 3).await;
    let (mut handles, rest) = {
        let mut rest = handles;
        let head = vec![rest.remove(0), rest.remove(1)];
        (head, rest)
    };
    assert_eq!(answers(std::mem::take(&mut handles)).await, "a:1 c:3");
    drop(first);

    let mut second = server.welcome().await;
    let (words, again) = second.hear_sends(2).await;
    assert_eq!(words, "b2 d4");
    assert_eq!((&again[0], &again[1]), (&sends[1], &sends[3]));
    second.accept(&again[0], 2).await;
    second.accept(&again[1], 4).await;
    assert_eq!(answers(rest).await, "b:2 d:4");
}

/// One message in the middle is rejected as overloaded, and those behind it get position gaps. When all are answered,
/// the client sends them again once, from the rejected message on.
#[tokio::test]
async fn a_gap_is_filled_from_the_expected_position() {
    let mut server = Server::start().await;
    let client = server.client();
    let handles = send(&client, "abc").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.hear_sends(3).await;
    session.accept(&sends[0], 1).await;
    session.reject(&sends[1], error(Code::Overloaded)).await;
    session.hear_nothing_for(Duration::from_millis(60)).await;
    session.reject(&sends[2], gap(2)).await;
    let (words, again) = session.hear_sends(2).await;
    assert_eq!(words, "b2 c3");
    assert_eq!(again[0].producer_id, sends[0].producer_id);
    session.accept(&again[0], 2).await;
    session.accept(&again[1], 3).await;
    assert_eq!(answers(handles).await, "a:1 b:2 c:3");
}

/// A stalled conversation does not stop another one.
#[tokio::test]
async fn conversations_stand_still_alone() {
    let mut server = Server::start().await;
    let client = server.client();
    let bob = send(&client, "a").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.hear_sends(1).await;
    let mut overloaded = error(Code::Overloaded);
    overloaded.retry_after_ms = 600_000;
    session.reject(&sends[0], overloaded).await;
    let carol = send_to(&client, "carol", "x").await;
    let send = session.hear_send().await;
    assert_eq!((send.to.as_str(), send.position), ("carol", 1));
    session.accept(&send, 1).await;
    assert_eq!(answers(vec![carol]).await, "x:1");
    drop(bob);
}

/// The server's window limits messages in flight; the client's own limit applies to callers.
#[tokio::test]
async fn windows_are_kept() {
    let mut server = Server::start().await;
    let options = Options {
        pending_max: 3,
        ..server.options()
    };
    let client = Client::connect(options).expect("sound options");
    let mut session = server.accept().await;
    session.welcome(2, 0).await;
    let handles = send(&client, "abc").await;
    let (words, sends) = session.hear_sends(2).await;
    assert_eq!(words, "a1 b2");
    session.hear_nothing_for(Duration::from_millis(60)).await;
    let fourth = client.send("bob", "hello", SendOptions::default().id("d"));
    tokio::pin!(fourth);
    let early = tokio::time::timeout(Duration::from_millis(60), &mut fourth).await;
    assert!(early.is_err(), "the fourth waits for room");

    session.accept(&sends[0], 1).await;
    let fourth = soon(fourth).await.expect("taken");
    let (words, third) = session.hear_sends(1).await;
    assert_eq!(words, "c3");
    session.accept(&sends[1], 2).await;
    session.accept(&third[0], 3).await;
    let (words, last) = session.hear_sends(1).await;
    assert_eq!(words, "d4");
    session.accept(&last[0], 4).await;
    assert_eq!(answers(handles).await, "a:1 b:2 c:3");
    assert_eq!(answers(vec![fourth]).await, "d:4");
}

/// A conversation without answers uses only its share of the server's window, and others continue in the rest. After an
/// answer it continues, too.
#[tokio::test]
async fn a_conversation_without_answers_leaves_room_in_the_window() {
    let mut server = Server::start().await;
    let client = server.client();
    let session = server.accept();
    let handles = send(&client, "abcd").await;
    let mut session = session.await;
    session.welcome_sharing(3, 2).await;
    let (words, sends) = session.hear_sends(2).await;
    assert_eq!(words, "a1 b2");
    session.hear_nothing_for(Duration::from_millis(60)).await;
    for id in ["x", "y"] {
        let carol = send_to(&client, "carol", id).await;
        let send = session.hear_send().await;
        assert_eq!((send.to.as_str(), send.id.as_str()), ("carol", id));
        session.accept(&send, 1).await;
        assert_eq!(answers(vec![carol]).await, format!("{id}:1"));
    }
    session.accept(&sends[0], 1).await;
    let (words, _) = session.hear_sends(1).await;
    assert_eq!(words, "c3");
    drop(handles);
}

/// The same for the client's own limit: a caller that sends to another recipient does not wait.
#[tokio::test]
async fn a_conversation_without_answers_leaves_room_for_other_callers() {
    let mut server = Server::start().await;
    let client = Client::connect(Options {
        pending_max: 3,
        conversation_pending_max: 2,
        ..server.options()
    });
    let client = client.expect("sound options");
    let mut session = server.welcome().await;
    let handles = send(&client, "ab").await;
    let (_, sends) = session.hear_sends(2).await;
    let third = client.send("bob", "hello", SendOptions::default().id("c"));
    tokio::pin!(third);
    let early = tokio::time::timeout(Duration::from_millis(60), &mut third).await;
    assert!(early.is_err(), "the third to Bob waits for room");
    let carol = send_to(&client, "carol", "x").await;
    let send = session.hear_send().await;
    session.accept(&send, 1).await;
    assert_eq!(answers(vec![carol]).await, "x:1");
    session.accept(&sends[0], 1).await;
    let third = soon(third).await.expect("taken");
    drop((handles, third));
}

/// Goal: a shard without a majority delays no caller that sends elsewhere, however many of its users get messages. Method: fill
/// the pipeline to ten such users one after the other, reject each message for now, and send a message to Carol in between.
#[tokio::test]
async fn conversations_that_stand_still_leave_room_for_other_callers() {
    let mut server = Server::start().await;
    let client = Client::connect(Options {
        pending_max: 4,
        conversation_pending_max: 2,
        ..server.options()
    });
    let client = client.expect("sound options");
    let mut session = server.welcome().await;
    let mut unavailable = error(Code::Unavailable);
    unavailable.retry_after_ms = 600_000;
    let mut standing = Vec::new();
    for number in 0..10 {
        let silent = format!("silent-{number}");
        for id in ["a", "b"] {
            standing.push(send_to(&client, &silent, id).await);
        }
        let (_, sends) = session.hear_sends(2).await;
        for send in &sends {
            session.reject(send, unavailable.clone()).await;
        }
        let carol = send_to(&client, "carol", "x").await;
        let send = session.hear_send().await;
        assert_eq!(send.to, "carol");
        session.accept(&send, 1).await;
        assert_eq!(answers(vec![carol]).await, "x:1");
    }
    drop(standing);
}

/// Two callers use one id: one message is sent, and both get the same answer.
#[tokio::test]
async fn an_id_waits_for_its_answer_once() {
    let mut server = Server::start().await;
    let client = server.client();
    let handles = send(&client, "aa").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.hear_sends(1).await;
    session.accept(&sends[0], 1).await;
    assert_eq!(answers(handles).await, "a:1 a:1");
    session.hear_nothing_for(Duration::from_millis(60)).await;
}

#[tokio::test]
async fn unanswered_messages_fail_with_the_reason_of_the_end() {
    let mut server = Server::start().await;
    let client = server.client();
    let handles = send(&client, "ab").await;
    let mut session = server.welcome().await;
    let (_, sends) = session.hear_sends(2).await;
    session.answer(&sends[0], Status::Read, 1).await;
    session.goodbye(Code::Unauthenticated, &[]).await;
    let mut results = Vec::new();
    for handle in handles {
        results.push(soon(handle).await);
    }
    assert!(matches!(&results[0], Ok(response) if response.status == Status::Read));
    assert!(matches!(&results[1], Err(Error::Unauthenticated(_))));
    let late = client.send("bob", "late", SendOptions::default()).await;
    match late {
        Ok(handle) => assert!(matches!(soon(handle).await, Err(Error::Unauthenticated(_)))),
        Err(error) => assert!(matches!(error, Error::Unauthenticated(_))),
    }
}

/// A body larger than the server accepts is rejected at once and never sent, both before the greeting and after it. The
/// messages behind it continue on the same session.
#[tokio::test]
async fn a_body_that_is_too_large_is_rejected_here() {
    let mut server = Server::start().await;
    let client = server.client();
    let early = vec![
        send_body(&client, "a", "hello").await,
        send_body(&client, "b", "more than ten").await,
        send_body(&client, "c", "hello").await,
    ];
    let mut session = server.welcome().await;
    let (words, sends) = session.hear_sends(2).await;
    assert_eq!(words, "a1 c2");
    session.accept(&sends[0], 1).await;
    session.accept(&sends[1], 2).await;
    assert_eq!(answers(early).await, "a:1 b:TOO_LARGE c:2");

    let late = vec![
        send_body(&client, "d", "more than ten").await,
        send_body(&client, "e", "ten bytes!").await,
    ];
    let (words, sends) = session.hear_sends(1).await;
    assert_eq!(words, "e3");
    session.accept(&sends[0], 3).await;
    assert_eq!(answers(late).await, "d:TOO_LARGE e:3");
}
