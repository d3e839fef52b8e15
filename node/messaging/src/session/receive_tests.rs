#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use roost_base::config::Config;
use roost_cluster::testing::{MockPeers, router};
use roost_proto::peer::{AttachmentEnded, MemoryReturned};
use roost_proto::v1::{Entries, Entry, Envelope, Receipt, Receipts};

use super::*;
use crate::session::tests::context;

fn cursor(seq: u64) -> Cursor {
    Cursor {
        incarnation: 1,
        seq,
    }
}

/// Returns a session with a window of three entries.
fn receive(peers: &Arc<MockPeers>) -> ReceiveState {
    receive_with_deferral(peers, false)
}

fn receive_with_deferral(peers: &Arc<MockPeers>, on_first_frame: bool) -> ReceiveState {
    receive_with_window(peers, on_first_frame, 3, 100)
}

fn receive_with_window(
    peers: &Arc<MockPeers>,
    on_first_frame: bool,
    window_entries: u32,
    window_bytes: u64,
) -> ReceiveState {
    let context = context(router(peers), "bob", 1, Config::default());
    ReceiveState::new(context, mode(on_first_frame, window_entries, window_bytes))
}

fn mode(on_first_frame: bool, window_entries: u32, window_bytes: u64) -> SessionMode {
    SessionMode {
        attach: Some(ReceiveOptions {
            cursor: cursor(0),
            window_entries,
            window_bytes,
            epoch: Epoch {
                counter: 5,
                ..Epoch::default()
            },
            client_epoch: Epoch {
                counter: 2,
                ..Epoch::default()
            },
            attach_on_first_frame: on_first_frame,
            is_browser: false,
            frees_credits_on_send: false,
        }),
        watch: false,
    }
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

fn credits(entries: u32, bytes: u64) -> Credits {
    Credits {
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

/// Runs the session until it is idle, so that it attaches.
async fn settle(receive: &mut ReceiveState) {
    let idle = tokio::time::timeout(Duration::from_secs(1), receive.next()).await;
    assert!(idle.is_err(), "expected the session to stay idle");
}

async fn attached_session(peers: &Arc<MockPeers>) -> ReceiveState {
    let mut receive = receive(peers);
    settle(&mut receive).await;
    let (request, pushes) = peers.last_attachment();
    assert_eq!((request.window_entries, request.window_bytes), (3, 100));
    pushes.unbounded_send(entries(1..=3)).unwrap();
    let event = receive.next().await;
    assert!(matches!(event, ReceiveEvent::Frame(Frame::Entries(_))));
    receive
}

fn attachable_shard() -> Arc<MockPeers> {
    Arc::new(MockPeers::new(|_, _| None).with_attachments())
}

#[tokio::test(start_paused = true)]
async fn ack_frees_credits_only_for_sent_entries() {
    let peers = attachable_shard();
    let mut receive = attached_session(&peers).await;
    for invalid_cursor in [
        None,
        Some(cursor(4)),
        Some(Cursor {
            incarnation: 2,
            seq: 1,
        }),
    ] {
        let error = receive.on_ack(invalid_cursor).unwrap_err().error.unwrap();
        assert_eq!((error.code(), error.retryable), (Code::BadCursor, false));
    }
    assert_eq!(receive.on_ack(Some(cursor(2))), Ok((cursor(2), true)));
    assert_eq!(receive.on_ack(Some(cursor(3))), Ok((cursor(3), true)));
    assert_eq!(
        receive.on_ack(Some(cursor(1))),
        Ok((cursor(1), false)),
        "a repeated ack should be accepted"
    );
    assert_eq!(peers.granted_credits(), [credits(2, 20), credits(1, 10)]);
}

/// Regression test: a client with a long backlog acknowledged its first few entries and then waited
/// for the response. The ack lingered so that it could be merged with later acks, which limited the
/// client to one window per 150 ms.
#[tokio::test(start_paused = true)]
async fn small_ack_reports_backlog_while_many_entries_are_outstanding() {
    let peers = attachable_shard();
    let mut receive = receive_with_window(&peers, false, 100, 10_000);
    settle(&mut receive).await;
    let (_, pushes) = peers.last_attachment();
    pushes.unbounded_send(entries(1..=27)).unwrap();
    receive.next().await;
    assert_eq!(receive.on_ack(Some(cursor(1))), Ok((cursor(1), true)));
    assert_eq!(receive.on_ack(Some(cursor(2))), Ok((cursor(2), true)));
    assert_eq!(receive.on_ack(Some(cursor(3))), Ok((cursor(3), false)));
}

#[tokio::test(start_paused = true)]
async fn grants_credits_in_quarter_windows() {
    let peers = attachable_shard();
    let mut receive = receive_with_window(&peers, false, 12, 1000);
    settle(&mut receive).await;
    let (_, pushes) = peers.last_attachment();
    pushes.unbounded_send(entries(1..=9)).unwrap();
    receive.next().await;
    for seq in 1..=9 {
        receive.on_ack(Some(cursor(seq))).unwrap();
    }
    assert_eq!(peers.granted_credits(), [credits(3, 30); 3]);

    let mut receive = receive_with_window(&peers, false, 100, 80);
    settle(&mut receive).await;
    let (_, pushes) = peers.last_attachment();
    pushes.unbounded_send(entries(1..=3)).unwrap();
    receive.next().await;
    receive.on_ack(Some(cursor(1))).unwrap();
    receive.on_ack(Some(cursor(2))).unwrap();
    assert_eq!(
        peers.granted_credits().last(),
        Some(&credits(2, 20)),
        "freed bytes should also trigger a grant"
    );
}

#[tokio::test(start_paused = true)]
async fn reattaches_after_last_sent_entry() {
    let peers = attachable_shard();
    let mut receive = attached_session(&peers).await;
    receive.on_ack(Some(cursor(1))).unwrap();
    peers.drop_attachments();
    settle(&mut receive).await;
    let (request, _) = peers.last_attachment();
    assert_eq!(request.cursor, Some(cursor(3)));
    assert_eq!((request.window_entries, request.window_bytes), (1, 80));
}

/// Regression test: a client acknowledged its full window while the session was reattaching, and
/// never received anything again.
#[tokio::test(start_paused = true)]
async fn credits_freed_while_attaching_are_granted_afterwards() {
    let peers = attachable_shard();
    let mut receive = attached_session(&peers).await;
    peers.drop_attachments();
    assert!(
        receive.next().now_or_never().is_none(),
        "the session should be reattaching"
    );
    receive.on_ack(Some(cursor(3))).unwrap();
    assert!(
        peers.granted_credits().is_empty(),
        "credits should not be granted before the session is attached"
    );
    settle(&mut receive).await;
    let (request, _) = peers.last_attachment();
    assert_eq!(request.window_entries, 0);
    assert_eq!(peers.granted_credits(), [credits(3, 30)]);
}

/// Regression test: clients of a partitioned node did not get any responses, although the other
/// nodes had a majority. This was found by partitioning a node after a rolling restart had left all
/// senders connected to it.
#[tokio::test(start_paused = true)]
async fn redirects_client_when_no_leader_is_found() {
    let peers = Arc::new(MockPeers::new(|_, _| None));
    let mut receive = receive(&peers);
    match receive.next().await {
        ReceiveEvent::Closed(error) | ReceiveEvent::Evicted(error) => {
            assert_eq!((error.code(), error.retryable), (Code::Redirect, true));
        }
        ReceiveEvent::Frame(frame) => panic!("unexpected {frame:?}"),
        ReceiveEvent::Ephemeral(event) => panic!("unexpected {event:?}"),
    }
}

/// Regression test: a client disconnected before its `Welcome` arrived and reconnected elsewhere.
/// The old session then displaced the new one.
#[tokio::test(start_paused = true)]
async fn deferred_session_attaches_on_first_client_frame() {
    let peers = attachable_shard();
    let mut receive = receive_with_deferral(&peers, true);
    settle(&mut receive).await;
    assert!(
        peers.attachments().is_empty(),
        "the session should not attach before the first frame"
    );
    receive.on_client_frame();
    settle(&mut receive).await;
    receive.on_client_frame();
    settle(&mut receive).await;
    let attachments = peers.attachments();
    assert_eq!(attachments.len(), 1, "the session should attach only once");
    let counters = (attachments[0].client_epoch, attachments[0].epoch);
    assert_eq!(
        (counters.0.unwrap().counter, counters.1.unwrap().counter),
        (2, 5)
    );
}

#[tokio::test(start_paused = true)]
async fn forwarded_receipts_free_credits_and_resume_after_reattach() {
    let peers = attachable_shard();
    let mut receive = attached_session(&peers).await;
    let (first, pushes) = peers.last_attachment();
    assert_eq!(
        (first.window_notifications, first.receipts_after),
        (WINDOW_NOTICES, None)
    );
    let quarter = WINDOW_NOTICES / 4;
    pushes.unbounded_send(receipts(1..=quarter - 1)).unwrap();
    pushes.unbounded_send(receipts(quarter..=quarter)).unwrap();
    receive.next().await;
    assert!(
        peers.granted_credits().is_empty(),
        "credits must be granted in batches"
    );
    receive.next().await;
    let expected_credits = Credits {
        notices: quarter,
        ..Credits::default()
    };
    assert_eq!(peers.granted_credits(), [expected_credits]);
    drop(pushes);
    peers.drop_attachments();
    settle(&mut receive).await;
    let (second_request, _) = peers.last_attachment();
    assert_eq!(second_request.receipts_after, Some(quarter.into()));
}

/// Regression test: a removed device could keep sending for as long as it stayed connected, because
/// only receiving sessions were notified of the removal.
#[tokio::test(start_paused = true)]
async fn send_only_session_ends_when_device_is_removed() {
    let peers = attachable_shard();
    let mode = SessionMode {
        attach: None,
        watch: false,
    };
    let context = context(router(&peers), "bob", 1, Config::default());
    let mut receive = ReceiveState::new(context, mode);
    settle(&mut receive).await;
    peers.drop_attachments();
    settle(&mut receive).await;
    let (request, pushes) = peers.last_attachment();
    assert_eq!((request.cursor, request.wants_receipts), (None, false));
    let removal_error = client_errors::permanent(Code::Unauthenticated, "the device was removed");
    let ended = push::Push::AttachmentEnded(AttachmentEnded {
        error: Some(removal_error.clone()),
        ..AttachmentEnded::default()
    });
    let push = Push {
        push: Some(ended),
        ..Push::default()
    };
    pushes.unbounded_send(push).unwrap();
    match receive.next().await {
        ReceiveEvent::Closed(error) => assert_eq!(error, removal_error),
        ReceiveEvent::Evicted(error) => panic!("unexpected {error:?}"),
        ReceiveEvent::Frame(frame) => panic!("unexpected {frame:?}"),
        ReceiveEvent::Ephemeral(event) => panic!("unexpected {event:?}"),
    }
}

/// A frozen tab loses its session, while a slow browser and other clients keep theirs.
#[tokio::test(start_paused = true)]
async fn browser_session_closes_without_acks() {
    let peers = attachable_shard();
    let mut receive = attached_session(&peers).await;
    let wait_for_close = async |receive: &mut ReceiveState, seconds| match tokio::time::timeout(
        Duration::from_secs(seconds),
        receive.next(),
    )
    .await
    {
        Ok(ReceiveEvent::Closed(error)) => Some((error.code(), error.retryable)),
        Ok(_) => panic!("unexpected event; nothing was pushed"),
        Err(_) => None,
    };
    assert_eq!(
        wait_for_close(&mut receive, 100).await,
        None,
        "the ack timeout should apply only to browsers"
    );

    receive.window.as_mut().unwrap().options.is_browser = true;
    assert!(receive.on_ack(Some(cursor(1))).is_ok());
    assert_eq!(wait_for_close(&mut receive, 29).await, None);
    assert!(receive.on_ack(Some(cursor(3))).is_ok());
    assert_eq!(
        wait_for_close(&mut receive, 100).await,
        None,
        "the ack timeout should apply only while entries are outstanding"
    );

    let (_, pushes) = peers.last_attachment();
    pushes.unbounded_send(entries(4..=4)).unwrap();
    assert!(matches!(receive.next().await, ReceiveEvent::Frame(_)));
    assert_eq!(wait_for_close(&mut receive, 29).await, None);
    assert!(
        receive.on_ack(Some(cursor(3))).is_ok(),
        "a repeated ack should be accepted"
    );
    let ended = wait_for_close(&mut receive, 2).await;
    assert_eq!(ended, Some((Code::SlowConsumer, true)));
}

#[tokio::test(start_paused = true)]
async fn session_that_acks_too_slowly_is_evicted_only_if_others_need_its_memory() {
    const BODY_BYTES: usize = 60_000;
    let peers = Arc::new(MockPeers::new(|_, _| None).with_attachments());
    let mut config = Config::default();
    config.session.in_flight_bytes_max = 3 * BODY_BYTES as u64;
    let context = context(router(&peers), "bob", 1, config);
    let needs_memory = async || {
        let mut receive = ReceiveState::new(Arc::clone(&context), mode(false, 9, 1 << 20));
        settle(&mut receive).await;
        let (request, pushes) = peers.last_attachment();
        let push = Some(push::Push::MemoryReturned(MemoryReturned {
            bytes: request.memory_bytes,
            needed_bytes: BODY_BYTES as u64 + 512,
        }));
        pushes
            .unbounded_send(Push {
                attachment: 0,
                push,
            })
            .unwrap();
        (receive, pushes)
    };
    let (mut stalled, pushes) = needs_memory().await;
    let mut large = entries(1..=2);
    if let Some(push::Push::Entries(page)) = &mut large.push {
        page.entries[1].envelope.as_mut().unwrap().body = vec![0; BODY_BYTES].into();
    }
    pushes.unbounded_send(large).unwrap();
    assert!(matches!(stalled.next().await, ReceiveEvent::Frame(_)));
    for _ in 0..60 {
        settle(&mut stalled).await;
    }
    stalled.on_ack(Some(cursor(1))).unwrap();

    let (mut waiting, _pushes) = needs_memory().await;
    settle(&mut waiting).await;
    let is_waiting = |it: &ReceiveState| it.window.as_ref().unwrap().memory.is_exhausted();
    assert!(is_waiting(&waiting));
    let event = tokio::time::timeout(Duration::from_secs(2), stalled.next()).await;
    assert!(matches!(event, Ok(ReceiveEvent::Evicted(_))));
    drop(stalled);
    settle(&mut waiting).await;
    assert!(!is_waiting(&waiting));
}
