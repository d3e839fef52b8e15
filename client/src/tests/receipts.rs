//! Waiting for the statuses `Delivered` and `Read`.

use std::time::Duration;

use roost_api::v1::{self, Status, server_frame};

use super::server::{Server, Session, error, place, soon};
use crate::{Answer, Client, Error, SendOptions};

async fn watching() -> (Server, Client, Session) {
    let mut server = Server::start().await;
    let client = Client::connect(server.options().watch()).expect("sound options");
    let session = server.welcome().await;
    assert!(session.hello.watch && session.hello.attach.is_none());
    (server, client, session)
}

/// Sends `id`; the server accepts it at `seq`.
async fn sent(client: &Client, session: &mut Session, id: &str, seq: u64) -> (v1::Send, Answer) {
    let options = SendOptions::default().id(id);
    let handle = client.send("bob", "hello", options).await.expect("taken");
    let send = session.hear_send().await;
    session.accept(&send, seq).await;
    (send, soon(handle).await.expect("accepted"))
}

/// Receipts may have been missed before the watch began, so the client asks at once. Receipts settle the rest.
#[tokio::test]
async fn receipts_settle_what_is_open() {
    let (_server, client, mut session) = watching().await;
    session.watching().await;
    let (_, first) = sent(&client, &mut session, "a", 1).await;
    let (_, second) = sent(&client, &mut session, "b", 2).await;
    let serve = async {
        // The client may have sent before or after it handled the notice, so it may ask or not. The result is the same.
        session.receipt(Status::Delivered, 1).await;
        session.receipt(Status::Read, 2).await;
        loop {
            let send = session.hear_send().await;
            session.answer(&send, Status::Accepted, 0).await;
        }
    };
    let wait = async {
        let first = soon(client.wait_status(&first, Status::Delivered)).await;
        let second = soon(client.wait_status(&second, Status::Read)).await;
        (
            first.expect("settled").status,
            second.expect("settled").status,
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

/// Receipts may have been missed before each notice. The client asks for the status of open messages.
#[tokio::test]
async fn each_watch_asks_about_what_is_open() {
    let (mut server, client, mut session) = watching().await;
    session.watching().await;
    sent(&client, &mut session, "a", 1).await;
    let (send, response) = sent(&client, &mut session, "b", 2).await;
    let wait = soon(client.wait_status(&response, Status::Delivered));
    let serve = async {
        drop(session);
        let mut session = server.welcome().await;
        session.watching().await;
        let question = session.hear_send().await;
        assert_eq!(
            (&question.id, question.status_of),
            (&send.id, Some(place(2)))
        );
        session.answer(&question, Status::Accepted, 2).await;
        // Again, after a change of leader.
        session.watching().await;
        let question = session.hear_send().await;
        session.answer(&question, Status::Delivered, 2).await;
        session
    };
    let (settled, _session) = tokio::join!(wait, serve);
    assert_eq!(settled.expect("settled").status, Status::Delivered);
}

/// A conversation whose questions are rejected or get no answer delays only its own questions.
#[tokio::test]
async fn questions_wait_in_their_own_conversation() {
    let (mut server, client, mut session) = watching().await;
    let mut open = Vec::new();
    for (to, id) in [("bob", "a"), ("bob", "b"), ("bob", "c"), ("carol", "x")] {
        let options = SendOptions::default().id(id);
        let handle = client.send(to, "hello", options).await.expect("taken");
        let send = session.hear_send().await;
        session.accept(&send, 1).await;
        open.push(soon(handle).await.expect("accepted"));
    }
    drop(session);
    let mut session = server.accept().await;
    session.welcome_sharing(3, 2).await;
    session.watching().await;
    let waits = open
        .iter()
        .map(|response| client.wait_status(response, Status::Delivered));
    let mut waits: Vec<_> = waits.map(Box::pin).collect();
    let carols = waits.pop().expect("four waits");
    let bobs = futures::future::join_all(waits);
    let serve = async {
        let mut of_bob = Vec::new();
        for _ in 0..3 {
            let question = session.hear_send().await;
            if question.to == "carol" {
                session.answer(&question, Status::Delivered, 1).await;
            } else {
                of_bob.push(question);
            }
        }
        session.hear_nothing_for(Duration::from_millis(60)).await;
        of_bob
    };
    // Two of Bob's three questions stay unanswered. Carol's is asked and answered meanwhile.
    let asked = tokio::select! {
        _ = bobs => panic!("nothing of Bob's was answered"),
        (settled, asked) = async { tokio::join!(soon(carols), soon(serve)) } => {
            assert_eq!(settled.expect("settled").status, Status::Delivered);
            asked
        }
    };
    assert_eq!(asked.len(), 2, "{asked:?}");

    // The rejected questions pause for long. The client still asks about open messages in another conversation.
    let mut overloaded = error(v1::Code::Overloaded);
    overloaded.retry_after_ms = 600_000;
    for question in &asked {
        session.reject(question, overloaded.clone()).await;
    }
    session.watching().await;
    let again = open.last().expect("Carol's");
    let wait = soon(client.wait_status(again, Status::Delivered));
    let serve = async {
        loop {
            let question = session.hear_send().await;
            if question.to == "carol" {
                session.answer(&question, Status::Delivered, 1).await;
                return;
            }
            session.reject(&question, overloaded.clone()).await;
        }
    };
    let (settled, ()) = tokio::join!(wait, soon(serve));
    assert_eq!(settled.expect("settled").status, Status::Delivered);
}

/// A watermark does not cover messages that were reported expired before. So a message of an earlier watch waits for
/// the answer to its question.
#[tokio::test]
async fn a_mark_does_not_hide_an_expiry() {
    let (mut server, client, mut session) = watching().await;
    session.watching().await;
    sent(&client, &mut session, "a", 1).await;
    let (_, response) = sent(&client, &mut session, "b", 2).await;
    drop(session);
    let wait = soon(client.wait_status(&response, Status::Delivered));
    let serve = async {
        let mut session = server.welcome().await;
        session.watching().await;
        session.receipt(Status::Delivered, 3).await;
        let question = session.hear_send().await;
        session.answer(&question, Status::Expired, 2).await;
        session
    };
    let (settled, _session) = tokio::join!(wait, serve);
    assert_eq!(settled.expect("settled").status, Status::Expired);
}

/// Goal: a message that is delivered while an earlier one still waits is reported, and the earlier one is not.
#[tokio::test]
async fn a_message_delivered_ahead_of_others_is_told() {
    let (_server, client, mut session) = watching().await;
    session.watching().await;
    let (_, first) = sent(&client, &mut session, "a", 1).await;
    let (_, second) = sent(&client, &mut session, "b", 2).await;
    let receipt = |status: Status| v1::Receipt {
        peer: "bob".to_owned(),
        status: status as i32,
        incarnation: place(0).incarnation,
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
    let serve = session.say(server_frame::Frame::Receipts(v1::Receipts {
        receipts: vec![delivered, expired],
        missed_up_to: 0,
    }));
    let first = soon(client.wait_status(&first, Status::Delivered));
    let second = soon(client.wait_status(&second, Status::Delivered));
    let (first, second, ()) = tokio::join!(first, second, serve);
    assert_eq!(first.expect("settled").status, Status::Expired);
    assert_eq!(second.expect("settled").status, Status::Delivered);
}

/// A question that no server can answer any more ends the wait.
#[tokio::test]
async fn a_forgotten_message_ends_the_wait() {
    let (mut server, client, mut session) = watching().await;
    let (_, response) = sent(&client, &mut session, "a", 1).await;
    let wait = soon(client.wait_status(&response, Status::Delivered));
    let serve = async {
        drop(session);
        let mut session = server.welcome().await;
        session.watching().await;
        let question = session.hear_send().await;
        session.reject(&question, error(v1::Code::Overloaded)).await;
        let question = session.hear_send().await;
        session.reject(&question, error(v1::Code::IdTooOld)).await;
        session
    };
    let (settled, _session) = tokio::join!(wait, serve);
    assert!(
        matches!(settled, Err(Error::Rejected(rejection)) if rejection.code == v1::Code::IdTooOld)
    );
}
