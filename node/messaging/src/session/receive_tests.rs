#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use roost_base::config::Config;
use roost_cluster::testing::{Script, router};
use roost_proto::peer::Ended;
use roost_proto::v1::{Entry, Envelope, Receipt, Receipts};

use super::*;
use crate::session::tests::context;

fn cursor(seq: u64) -> Cursor {
    Cursor {
        incarnation: 1,
        seq,
    }
}

/// A session with a window of three entries.
fn receive(script: &Arc<Script>) -> Receive {
    receive_when(script, false)
}

fn receive_when(script: &Arc<Script>, on_first_frame: bool) -> Receive {
    receive_within(script, on_first_frame, 3, 100)
}

fn receive_within(
    script: &Arc<Script>,
    on_first_frame: bool,
    window_entries: u32,
    window_bytes: u64,
) -> Receive {
    let purpose = Purpose {
        attach: Some(Start {
            cursor: cursor(0),
            window_entries,
            window_bytes,
            epoch: Epoch {
                counter: 5,
                ..Epoch::default()
            },
            client: Epoch {
                counter: 2,
                ..Epoch::default()
            },
            on_first_frame,
            is_page: false,
        }),
        watch: false,
    };
    Receive::new(
        context(router(script), "bob", 1, Config::default()),
        purpose,
    )
}

fn entries(seqs: std::ops::RangeInclusive<u64>) -> Push {
    let entries = seqs.map(|seq| Entry {
        seq,
        envelope: Some(Envelope {
            body: bytes::Bytes::from_static(b"ten bytes!"),
            ..Envelope::default()
        }),
    });
    Push {
        push: Some(push::Push::Entries(Entries {
            incarnation: 1,
            entries: entries.collect(),
            ..Entries::default()
        })),
        ..Push::default()
    }
}

fn room(entries: u32, bytes: u64) -> Allowance {
    Allowance {
        entries,
        bytes,
        notices: 0,
    }
}

fn receipts(revisions: std::ops::RangeInclusive<u32>) -> Push {
    let receipts = revisions.map(|revision| Receipt {
        revision: revision.into(),
        ..Receipt::default()
    });
    Push {
        push: Some(push::Push::Receipts(Receipts {
            receipts: receipts.collect(),
            missed_up_to: 0,
        })),
        ..Push::default()
    }
}

/// Runs the session until nothing more happens, so that it attaches.
async fn settle(receive: &mut Receive) {
    let idle = tokio::time::timeout(Duration::from_secs(1), receive.next()).await;
    assert!(idle.is_err(), "nothing was pushed");
}

async fn attached(script: &Arc<Script>) -> Receive {
    let mut receive = receive(script);
    settle(&mut receive).await;
    let (request, pushes) = script.newest_attachment();
    assert_eq!((request.window_entries, request.window_bytes), (3, 100));
    pushes.unbounded_send(entries(1..=3)).unwrap();
    let received = receive.next().await;
    assert!(matches!(received, Event::Frame(Frame::Entries(_))));
    receive
}

fn attaching() -> Arc<Script> {
    Arc::new(Script::new(|_, _| None).attaching())
}

#[tokio::test(start_paused = true)]
async fn an_ack_makes_room_and_only_for_what_was_handed_over() {
    let script = attaching();
    let mut receive = attached(&script).await;
    for wrong in [
        None,
        Some(cursor(4)),
        Some(Cursor {
            incarnation: 2,
            seq: 1,
        }),
    ] {
        let rejected = receive.on_ack(wrong).unwrap_err().error.unwrap();
        assert_eq!(
            (rejected.code(), rejected.retryable),
            (Code::BadCursor, false)
        );
    }
    assert_eq!(receive.on_ack(Some(cursor(2))), Ok((cursor(2), true)));
    assert_eq!(receive.on_ack(Some(cursor(3))), Ok((cursor(3), true)));
    assert_eq!(
        receive.on_ack(Some(cursor(1))),
        Ok((cursor(1), false)),
        "again"
    );
    assert_eq!(script.granted(), [room(2, 20), room(1, 10)]);
}

/// Regression: a client with a long backlog acknowledged its first few entries and then waited for the answer. The
/// acknowledgement was delayed to merge with others, so the client received at most one window per 150 ms.
#[tokio::test(start_paused = true)]
async fn little_is_much_while_much_is_in_the_clients_hands() {
    let script = attaching();
    let mut receive = receive_within(&script, false, 100, 10_000);
    settle(&mut receive).await;
    let (_, pushes) = script.newest_attachment();
    pushes.unbounded_send(entries(1..=27)).unwrap();
    receive.next().await;
    assert_eq!(receive.on_ack(Some(cursor(1))), Ok((cursor(1), true)));
    assert_eq!(receive.on_ack(Some(cursor(2))), Ok((cursor(2), true)));
    assert_eq!(receive.on_ack(Some(cursor(3))), Ok((cursor(3), false)));
}

#[tokio::test(start_paused = true)]
async fn room_is_granted_by_the_quarter() {
    let script = attaching();
    let mut receive = receive_within(&script, false, 12, 1000);
    settle(&mut receive).await;
    let (_, pushes) = script.newest_attachment();
    pushes.unbounded_send(entries(1..=9)).unwrap();
    receive.next().await;
    for seq in 1..=9 {
        receive.on_ack(Some(cursor(seq))).unwrap();
    }
    assert_eq!(script.granted(), [room(3, 30); 3]);

    let mut receive = receive_within(&script, false, 100, 80);
    settle(&mut receive).await;
    let (_, pushes) = script.newest_attachment();
    pushes.unbounded_send(entries(1..=3)).unwrap();
    receive.next().await;
    receive.on_ack(Some(cursor(1))).unwrap();
    receive.on_ack(Some(cursor(2))).unwrap();
    assert_eq!(
        script.granted().last(),
        Some(&room(2, 20)),
        "bytes count too"
    );
}

#[tokio::test(start_paused = true)]
async fn a_broken_link_is_attached_again_from_what_was_handed_over() {
    let script = attaching();
    let mut receive = attached(&script).await;
    receive.on_ack(Some(cursor(1))).unwrap();
    script.drop_attachments();
    settle(&mut receive).await;
    let (request, _) = script.newest_attachment();
    assert_eq!(request.cursor, Some(cursor(3)));
    assert_eq!((request.window_entries, request.window_bytes), (1, 80));
}

/// Regression: a client acknowledged its full window while the session attached again, and was never sent anything more.
#[tokio::test(start_paused = true)]
async fn room_made_while_attaching_is_granted_afterwards() {
    let script = attaching();
    let mut receive = attached(&script).await;
    script.drop_attachments();
    assert!(receive.next().now_or_never().is_none(), "it attaches again");
    receive.on_ack(Some(cursor(3))).unwrap();
    assert!(script.granted().is_empty(), "no leader to grant it to");
    settle(&mut receive).await;
    let (request, _) = script.newest_attachment();
    assert_eq!(request.window_entries, 0);
    assert_eq!(script.granted(), [room(3, 30)]);
}

/// Regression: clients stayed unanswered at a node that was cut off, although the other nodes had a majority. Found by a
/// partition after a rolling restart, when all senders were connected to that node.
#[tokio::test(start_paused = true)]
async fn where_no_leader_is_found_the_client_is_sent_elsewhere() {
    let script = Arc::new(Script::new(|_, _| None));
    let mut receive = receive(&script);
    match receive.next().await {
        Event::Over(error) => {
            assert_eq!((error.code(), error.retryable), (Code::Redirect, true));
        }
        Event::Frame(frame) => panic!("unexpected {frame:?}"),
        Event::Signal(signal) => panic!("unexpected {signal:?}"),
    }
}

/// Regression: a client disconnected before its welcome came, and connected elsewhere. The old session then displaced the new
/// one.
#[tokio::test(start_paused = true)]
async fn a_session_attaches_once_its_client_has_shown_that_it_is_there() {
    let script = attaching();
    let mut receive = receive_when(&script, true);
    settle(&mut receive).await;
    assert!(script.attachments().is_empty(), "no frame has come");
    receive.client_is_here();
    settle(&mut receive).await;
    receive.client_is_here();
    settle(&mut receive).await;
    let attachments = script.attachments();
    assert_eq!(attachments.len(), 1, "once");
    let counters = (attachments[0].client, attachments[0].epoch);
    assert_eq!(
        (counters.0.unwrap().counter, counters.1.unwrap().counter),
        (2, 5)
    );
}

#[tokio::test(start_paused = true)]
async fn receipts_are_granted_as_they_are_handed_on_and_go_on_where_they_were() {
    let script = attaching();
    let mut receive = attached(&script).await;
    let (first, pushes) = script.newest_attachment();
    assert_eq!(
        (first.window_notices, first.receipts_after),
        (WINDOW_NOTICES, None)
    );
    let quarter = WINDOW_NOTICES / 4;
    pushes.unbounded_send(receipts(1..=quarter - 1)).unwrap();
    pushes.unbounded_send(receipts(quarter..=quarter)).unwrap();
    receive.next().await;
    assert!(script.granted().is_empty(), "not one by one");
    receive.next().await;
    let granted = Allowance {
        notices: quarter,
        ..Allowance::default()
    };
    assert_eq!(script.granted(), [granted]);
    drop(pushes);
    script.drop_attachments();
    settle(&mut receive).await;
    let (again, _) = script.newest_attachment();
    assert_eq!(again.receipts_after, Some(quarter.into()));
}

/// Regression: a removed device could send for as long as it stayed connected, because only sessions that receive were told.
#[tokio::test(start_paused = true)]
async fn a_session_that_only_sends_hears_that_its_device_was_removed() {
    let script = attaching();
    let purpose = Purpose {
        attach: None,
        watch: false,
    };
    let context = context(router(&script), "bob", 1, Config::default());
    let mut receive = Receive::new(context, purpose);
    settle(&mut receive).await;
    script.drop_attachments();
    settle(&mut receive).await;
    let (request, pushes) = script.newest_attachment();
    assert_eq!((request.cursor, request.receipts), (None, false));
    let removed = client_errors::last(Code::Unauthenticated, "the device was removed");
    let ended = push::Push::Ended(Ended {
        error: Some(removed.clone()),
        ..Ended::default()
    });
    let push = Push {
        push: Some(ended),
        ..Push::default()
    };
    pushes.unbounded_send(push).unwrap();
    match receive.next().await {
        Event::Over(error) => assert_eq!(error, removed),
        Event::Frame(frame) => panic!("unexpected {frame:?}"),
        Event::Signal(signal) => panic!("unexpected {signal:?}"),
    }
}

/// Goal: a frozen tab does not keep its session, while a slow page and other clients do.
#[tokio::test(start_paused = true)]
async fn a_page_that_acknowledges_nothing_loses_its_session() {
    let script = attaching();
    let mut receive = attached(&script).await;
    let end_within = async |receive: &mut Receive, seconds| match tokio::time::timeout(
        Duration::from_secs(seconds),
        receive.next(),
    )
    .await
    {
        Ok(Event::Over(error)) => Some((error.code(), error.retryable)),
        Ok(_) => panic!("nothing was pushed"),
        Err(_) => None,
    };
    assert_eq!(end_within(&mut receive, 100).await, None, "no page");

    receive.window.as_mut().unwrap().start.is_page = true;
    assert!(receive.on_ack(Some(cursor(1))).is_ok());
    assert_eq!(end_within(&mut receive, 29).await, None);
    assert!(receive.on_ack(Some(cursor(3))).is_ok());
    assert_eq!(end_within(&mut receive, 100).await, None, "it holds none");

    let (_, pushes) = script.newest_attachment();
    pushes.unbounded_send(entries(4..=4)).unwrap();
    assert!(matches!(receive.next().await, Event::Frame(_)));
    assert_eq!(end_within(&mut receive, 29).await, None);
    assert!(receive.on_ack(Some(cursor(3))).is_ok(), "a repetition");
    let ended = end_within(&mut receive, 2).await;
    assert_eq!(ended, Some((Code::SlowConsumer, true)));
}
