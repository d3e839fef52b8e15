#![allow(clippy::unwrap_used)]

use roost_proto::peer::{Push, push};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    Ack, AddDevice, Inbound, InboundItem, MessageCopy, OutboxItem, ReceiptAck, command,
};
use roost_proto::v1::{Cursor, Envelope, Range, Receipt, Status};
use tokio::sync::mpsc;

use super::*;
use crate::testing::{NOON_MS, SHARD, add, leader, messages, noon_clock, propose, propose_after};

/// Creates a shard with accounts for Alice and Bob. Bob has five messages.
async fn delivery() -> (Arc<RaftGroup>, Arc<Delivery>) {
    delivery_with_limit(3).await
}

/// Like [`delivery`], but with capacity for `attachments_max` attachments.
async fn delivery_with_limit(attachments_max: usize) -> (Arc<RaftGroup>, Arc<Delivery>) {
    let group = leader().await;
    let commands = vec![add("alice"), add("bob"), messages("bob", 1..=5)];
    propose(&group, commands).await;
    let delivery = Delivery::start(
        SHARD,
        Arc::clone(&group),
        noon_clock(),
        attachments_max,
        Arc::default(),
        CancellationToken::new(),
    );
    (group, delivery)
}

fn user(name: &str) -> UserId {
    UserId::parse(name).unwrap()
}

/// The session's end of an attachment.
struct TestSession(mpsc::UnboundedReceiver<Push>);

impl TestSession {
    async fn next(&mut self) -> push::Push {
        self.0.recv().await.unwrap().push.unwrap()
    }

    /// Returns the seqs in the next push.
    async fn seqs(&mut self) -> Vec<u64> {
        match self.next().await {
            push::Push::Entries(entries) => entries.entries.iter().map(|entry| entry.seq).collect(),
            other => panic!("expected entries, got {other:?}"),
        }
    }

    /// Returns the receipt revisions in the next push.
    async fn revisions(&mut self) -> Vec<u64> {
        match self.next().await {
            push::Push::Receipts(page) => page
                .receipts
                .iter()
                .map(|receipt| receipt.revision)
                .collect(),
            other => panic!("expected receipts, got {other:?}"),
        }
    }

    /// Waits for 60 s and returns true if nothing was pushed in that time.
    async fn receives_nothing(&mut self) -> bool {
        tokio::time::timeout(std::time::Duration::from_secs(60), self.0.recv())
            .await
            .is_err()
    }

    async fn close_reason(&mut self) -> Option<Code> {
        match self.next().await {
            push::Push::AttachmentEnded(ended) => ended.error.map(|error| error.code()),
            other => panic!("expected the final push, got {other:?}"),
        }
    }
}

/// Attaches a session as the only attachment on `link`. If the request does not have a cursor, the
/// attachment is a watch.
fn attach(
    delivery: &Delivery,
    name: &str,
    link: u64,
    request: AttachRequest,
) -> (Result<(), Code>, TestSession) {
    attach_at(delivery, name, link, request, 0)
}

/// Like [`attach`], but subscribes only to receipts after the given revision.
fn attach_at(
    delivery: &Delivery,
    name: &str,
    link: u64,
    request: AttachRequest,
    receipts_after: u64,
) -> (Result<(), Code>, TestSession) {
    let (pushes, receiver) = mpsc::unbounded_channel();
    let request = AttachRequest {
        attachment: 1,
        device: 1,
        wants_receipts: true,
        ..request
    };
    let target = DeliveryTarget {
        link: LinkId(link),
        pushes,
    };
    let result = delivery.attach(user(name), &request, receipts_after, target);
    (result.map_err(|error| error.code()), TestSession(receiver))
}

/// Returns a request to receive a queue from its beginning, with the given window.
fn queue_request(entries: u32, bytes: u64) -> AttachRequest {
    AttachRequest {
        cursor: Some(Cursor {
            incarnation: 1,
            seq: 0,
        }),
        window_entries: entries,
        window_bytes: bytes,
        window_notifications: 9,
        memory_bytes: u64::MAX,
        ..AttachRequest::default()
    }
}

fn session_request(epoch: Epoch) -> AttachRequest {
    AttachRequest {
        epoch: Some(epoch),
        ..queue_request(0, 0)
    }
}

fn delivered_receipt(peer: &str, up_to_seq: u64) -> Receipt {
    Receipt {
        peer: peer.to_owned(),
        status: Status::Delivered.into(),
        incarnation: 1,
        up_to_seq,
        ..Receipt::default()
    }
}

#[tokio::test(start_paused = true)]
async fn pushes_stop_at_window_and_resume_on_grant() {
    let (_group, delivery) = delivery().await;
    let (result, mut receiver) = attach(&delivery, "bob", 7, queue_request(2, 1_000));
    result.unwrap();
    assert_eq!(receiver.seqs().await, [1, 2]);
    assert!(receiver.receives_nothing().await);
    let grant = |entries, bytes| GrantCredits {
        attachment: 1,
        entries,
        bytes,
        ..GrantCredits::default()
    };
    delivery.grant(LinkId(8), &grant(9, 9));
    assert!(
        receiver.receives_nothing().await,
        "a grant for another link should be ignored"
    );
    delivery.grant(LinkId(7), &grant(1, 10));
    assert_eq!(receiver.seqs().await, [3]);
    assert!(receiver.receives_nothing().await);
}

#[tokio::test(start_paused = true)]
async fn byte_window_always_admits_one_entry() {
    let (_group, delivery) = delivery().await;
    let (_, mut receiver) = attach(&delivery, "bob", 7, queue_request(100, 1));
    assert_eq!(
        receiver.seqs().await,
        [1],
        "an entry larger than the window should still be pushed"
    );
    assert!(receiver.receives_nothing().await);
}

#[tokio::test(start_paused = true)]
async fn new_entries_are_pushed_to_attached_sessions() {
    let (group, delivery) = delivery().await;
    let (_, mut receiver) = attach(&delivery, "bob", 7, queue_request(100, 1_000));
    assert_eq!(receiver.seqs().await, [1, 2, 3, 4, 5]);
    propose(&group, vec![messages("bob", 6..=6)]).await;
    delivery.wake([user("alice"), user("bob")].iter());
    assert_eq!(receiver.seqs().await, [6]);
    delivery.detach(LinkId(7), 1);
    assert!(
        receiver.0.recv().await.is_none(),
        "the attachment should be removed"
    );
}

/// Returns commands that add a second device for Alice and queue, for that device, copies of two
/// messages sent by her first device.
fn own_message_copies() -> [command::Command; 2] {
    let laptop = command::Command::AddDevice(AddDevice {
        user: "alice".to_owned(),
        name: "laptop".to_owned(),
        ..AddDevice::default()
    });
    let copy = |number| InboundItem {
        number,
        item: Some(OutboxItem {
            sender_device: 0,
            to: "alice".to_owned(),
            content: Some(Content::Copy(MessageCopy {
                envelope: Some(Envelope {
                    from: "alice".to_owned(),
                    device: 1,
                    to: "bob".to_owned(),
                    ..Envelope::default()
                }),
                expires_ms: NOON_MS + 1_000,
            })),
        }),
    };
    let copies = command::Command::Inbound(Inbound {
        shards: 1,
        source: SHARD.copy_outbox().0,
        items: (1..=2).map(copy).collect(),
    });
    [laptop, copies]
}

/// A client should not have to acknowledge every message that it sends, and must not mistake its
/// own messages for lost ones. The leader therefore reports the client's own messages, but only
/// together with the next incoming message.
#[tokio::test(start_paused = true)]
async fn own_messages_are_reported_with_next_push() {
    let (group, delivery) = delivery().await;
    let (_, mut phone) = attach(&delivery, "alice", 7, queue_request(9, 1_000));
    assert!(phone.receives_nothing().await);
    propose(&group, own_message_copies().to_vec()).await;
    wake(&delivery, "alice");
    assert!(phone.receives_nothing().await);

    propose(&group, vec![messages("alice", 1..=1)]).await;
    wake(&delivery, "alice");
    let push::Push::Entries(entries) = phone.next().await else {
        panic!("expected entries");
    };
    let own = [Range { first: 1, last: 2 }];
    assert_eq!(
        (&entries.skipped[..], &entries.own[..]),
        (&own[..], &own[..])
    );
    assert_eq!(entries.entries[0].seq, 3);
}

/// A client can detect that it has received its entire backlog, even if the last entries are copies
/// of its own messages.
#[tokio::test(start_paused = true)]
async fn own_messages_at_end_of_backlog_are_reported_immediately() {
    let (group, delivery) = delivery().await;
    propose(&group, own_message_copies().to_vec()).await;
    let (_, mut phone) = attach(&delivery, "alice", 7, queue_request(9, 1_000));
    let push::Push::Entries(entries) = phone.next().await else {
        panic!("expected entries");
    };
    assert_eq!(entries.own, [Range { first: 1, last: 2 }]);
    assert!(phone.receives_nothing().await);
}

/// Regression: a client with packet loss was displaced by its own older session, which had
/// authenticated first but whose attach request arrived last.
#[tokio::test(start_paused = true)]
async fn newest_session_wins_regardless_of_attach_order() {
    let (_group, delivery) = delivery().await;
    let [old, new] = [(); 2].map(|()| delivery.next_epoch(1, ReplicaId(1)));
    let (result, mut receiver) = attach(&delivery, "bob", 1, session_request(new));
    assert_eq!(result, Ok(()));
    let (late_result, _) = attach(&delivery, "bob", 2, session_request(old));
    assert_eq!(late_result, Err(Code::Displaced));
    assert!(
        receiver.receives_nothing().await,
        "the newer session should stay attached"
    );

    // When the same session reattaches over another link, its old attachment closes without an
    // error.
    let (reattach_result, mut reattached_receiver) =
        attach(&delivery, "bob", 3, session_request(new));
    assert_eq!(reattach_result, Ok(()));
    assert_eq!(receiver.close_reason().await, None);

    let newest = delivery.next_epoch(2, ReplicaId(1));
    let (newest_result, _receiver) = attach(&delivery, "bob", 4, session_request(newest));
    assert_eq!(newest_result, Ok(()));
    assert_eq!(
        reattached_receiver.close_reason().await,
        Some(Code::Displaced)
    );
}

/// Two processes that share a device's credentials do not keep displacing each other. The one that
/// started last stays attached, even when the other reconnects.
#[tokio::test(start_paused = true)]
async fn most_recently_started_client_wins() {
    let (_group, delivery) = delivery().await;
    let [first, second, reconnect] = [(); 3].map(|()| delivery.next_epoch(1, ReplicaId(1)));
    let request_for = |client: Epoch, epoch: Epoch| AttachRequest {
        client_epoch: Some(client),
        ..session_request(epoch)
    };
    let (_, mut first_receiver) = attach(&delivery, "bob", 1, request_for(first, first));
    let (_, mut second_receiver) = attach(&delivery, "bob", 2, request_for(second, second));
    assert_eq!(first_receiver.close_reason().await, Some(Code::Displaced));
    let (result, _) = attach(&delivery, "bob", 3, request_for(first, reconnect));
    assert_eq!(result, Err(Code::Displaced));
    assert!(second_receiver.receives_nothing().await);
    // The first client can attach once the second has detached.
    delivery.detach(LinkId(2), 1);
    let (retry_result, _receiver) = attach(&delivery, "bob", 3, request_for(first, reconnect));
    assert_eq!(retry_result, Ok(()));
}

/// Adds one receipt for Alice from each peer in `peers`.
async fn add_receipts_for_alice(group: &RaftGroup, peers: std::ops::RangeInclusive<u64>) {
    let items = peers.map(|number| InboundItem {
        number,
        item: Some(OutboxItem {
            sender_device: 0,
            to: "alice".to_owned(),
            content: Some(Content::Receipt(delivered_receipt(
                &format!("peer{number}"),
                3,
            ))),
        }),
    });
    let inbound = command::Command::Inbound(Inbound {
        shards: 1,
        source: 0,
        items: items.collect(),
    });
    propose(group, vec![inbound]).await;
}

fn wake(delivery: &Delivery, name: &str) {
    delivery.wake([user(name)].iter());
}

fn watch_request(window_notices: u32) -> AttachRequest {
    AttachRequest {
        window_notifications: window_notices,
        ..AttachRequest::default()
    }
}

#[tokio::test(start_paused = true)]
async fn watch_does_not_displace_sessions_and_sees_only_new_receipts() {
    let (group, delivery) = delivery().await;
    add_receipts_for_alice(&group, 1..=1).await;
    let (_, mut device) = attach_at(&delivery, "alice", 1, queue_request(9, 999), 0);
    let (_, mut watch) = attach_at(&delivery, "alice", 2, watch_request(9), 1);
    assert_eq!(
        device.revisions().await,
        [1],
        "the device should receive revision 1, which it has not acknowledged"
    );
    assert!(watch.receives_nothing().await);
    add_receipts_for_alice(&group, 2..=2).await;
    wake(&delivery, "bob");
    assert!(watch.receives_nothing().await);
    wake(&delivery, "alice");
    assert_eq!(watch.revisions().await, [2]);
    assert_eq!(device.revisions().await, [2]);
    wake(&delivery, "alice");
    assert!(
        watch.receives_nothing().await && device.receives_nothing().await,
        "receipts should be pushed only once"
    );
}

/// Regression: if a watch did not read its pushes, every receipt was buffered in memory, on both
/// the leader and the session's node.
#[tokio::test(start_paused = true)]
async fn receipts_respect_flow_control() {
    let (group, delivery) = delivery().await;
    let (_, mut watch) = attach_at(&delivery, "alice", 1, watch_request(2), 0);
    add_receipts_for_alice(&group, 1..=5).await;
    wake(&delivery, "alice");
    assert_eq!(watch.revisions().await, [1, 2]);
    assert!(
        watch.receives_nothing().await,
        "pushes should stop after the watch has used its two credits"
    );
    let grant = GrantCredits {
        attachment: 1,
        notifications: 9,
        ..GrantCredits::default()
    };
    delivery.grant(LinkId(1), &grant);
    assert_eq!(watch.revisions().await, [3, 4, 5]);
}

/// Receipts that all devices have acknowledged are deleted. A watch that has not received them must
/// be notified of the gap.
#[tokio::test(start_paused = true)]
async fn slow_watch_is_notified_of_missed_receipts() {
    let (group, delivery) = delivery().await;
    let (_, mut watch) = attach_at(&delivery, "alice", 1, watch_request(1), 0);
    add_receipts_for_alice(&group, 1..=3).await;
    wake(&delivery, "alice");
    assert_eq!(watch.revisions().await, [1]);
    let receipt_acks = vec![ReceiptAck {
        user: "alice".to_owned(),
        device: 1,
        revision: 3,
    }];
    let cleanup = roost_proto::storage::Cleanup {
        receipt_acks,
        outbox_trims: Vec::new(),
    };
    propose_after(&group, Some(cleanup), Vec::new()).await;
    add_receipts_for_alice(&group, 4..=4).await;
    let grant = GrantCredits {
        attachment: 1,
        notifications: 9,
        ..GrantCredits::default()
    };
    delivery.grant(LinkId(1), &grant);
    let push::Push::Receipts(page) = watch.next().await else {
        panic!("expected receipts");
    };
    assert_eq!((page.missed_up_to, page.receipts.len()), (3, 1));
    assert_eq!(page.receipts[0].revision, 4);
    assert!(watch.receives_nothing().await);
}

/// Regression: pushes that only list expired entries did not require a credit, so every expiry pass
/// buffered another push for a client that was not reading.
#[tokio::test(start_paused = true)]
async fn pushes_of_only_expired_entries_require_credit() {
    let (group, delivery) = delivery().await;
    let request = AttachRequest {
        window_notifications: 0,
        ..queue_request(9, 999)
    };
    let (_, mut receiver) = attach_at(&delivery, "bob", 1, request, 0);
    assert_eq!(receiver.seqs().await, [1, 2, 3, 4, 5]);
    propose(&group, vec![messages("bob", 6..=6)]).await;
    let ack = command::Command::Ack(Ack {
        read: None,
        user: "bob".to_owned(),
        device: 1,
        cursor: Some(Cursor {
            incarnation: 1,
            seq: 6,
        }),
        unreadable: Vec::new(),
    });
    propose(&group, vec![ack]).await;
    wake(&delivery, "bob");
    assert!(
        receiver.receives_nothing().await,
        "the deletion of entry 6 should not be reported without a credit"
    );
    let grant = GrantCredits {
        attachment: 1,
        notifications: 1,
        ..GrantCredits::default()
    };
    delivery.grant(LinkId(1), &grant);
    assert_eq!(receiver.seqs().await, [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn attachments_close_with_their_device_link_or_leader() {
    let (_group, delivery) = delivery().await;
    let watch = AttachRequest::default;
    let (_, mut bob) = attach(&delivery, "bob", 1, watch());
    let (_, mut alice) = attach(&delivery, "alice", 2, watch());
    let (_, mut carol) = attach(&delivery, "carol", 3, watch());
    let (result, _) = attach(&delivery, "dave", 4, watch());
    assert_eq!(
        result,
        Err(Code::Overloaded),
        "the fourth attachment should exceed the limit"
    );

    delivery.disconnect_device(&user("bob"), DeviceId(1), Code::RegisteredElsewhere);
    assert_eq!(bob.close_reason().await, Some(Code::RegisteredElsewhere));
    delivery.handle_link_closed(LinkId(2));
    assert!(alice.0.recv().await.is_none());
    delivery.close_all(None);
    assert_eq!(
        carol.close_reason().await,
        None,
        "the attachment should close without an error, so that the session reattaches elsewhere"
    );
    assert_eq!(delivery.table.lock().counts(), (0, 0));
}

/// A device may have any number of watches. Regression: one user's watches could fill the entire
/// attachment table and lock out other users.
#[tokio::test(start_paused = true)]
async fn watches_of_one_user_leave_capacity_for_others() {
    let (_group, delivery) = delivery_with_limit(8).await;
    let watches = (1..=8).map(|link| attach(&delivery, "alice", link, AttachRequest::default()).0);
    let accepted_count = watches.filter(Result::is_ok).count();
    assert_eq!(accepted_count, 4);
    let (bob, _receiver) = attach(&delivery, "bob", 9, AttachRequest::default());
    assert_eq!(bob, Ok(()));
    let (own_queue, _receiver) = attach(&delivery, "alice", 10, queue_request(1, 1));
    assert_eq!(
        own_queue,
        Ok(()),
        "the user's own device should still be able to attach"
    );
}

/// Regression: a session that attached while a corrupt replica was stopping waited forever,
/// receiving neither pushes nor the end of its attachment.
#[tokio::test(start_paused = true)]
async fn stopped_replica_rejects_attachments() {
    let (_group, delivery) = delivery().await;
    let cursor = Some(Cursor {
        incarnation: 1,
        seq: 0,
    });
    let request = AttachRequest {
        cursor,
        ..AttachRequest::default()
    };
    let (first, mut receiver) = attach(&delivery, "bob", 1, request.clone());
    assert!(first.is_ok());
    delivery.close();
    assert_eq!(
        receiver.close_reason().await,
        None,
        "the attachment should close without an error, so that the session reattaches"
    );
    let (late_result, _receiver) = attach(&delivery, "bob", 2, request);
    assert_eq!(late_result, Err(Code::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn user_who_keeps_becoming_ready_does_not_starve_others() {
    let (_group, delivery) = delivery().await;
    let _alice = attach(&delivery, "alice", 1, queue_request(99, 1 << 20));
    let _bob = attach(&delivery, "bob", 2, queue_request(99, 1 << 20));
    let mut table = delivery.table.lock();
    let served = [(); 4].map(|()| {
        table.wake(&user("alice"));
        table.wake(&user("bob"));
        table.next_ready().unwrap()
    });
    assert_eq!(served, ["alice", "bob", "alice", "bob"].map(user));
}
