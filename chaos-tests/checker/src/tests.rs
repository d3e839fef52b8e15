//! Tests with handwritten histories: a valid history, and for each kind of violation, a history
//! that contains only that violation.

use super::*;
use crate::history::{Digest, Event};

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";

/// Builds a history in which Ann sends to Bob as client 1. Bob's devices 1 and 2 receive as clients
/// 2 and 3.
#[derive(Clone)]
struct HistoryBuilder {
    events: Vec<(u64, Event)>,
    now_ms: u64,
}

fn device(user: &str, device: u32) -> Device {
    let user = user.to_owned();
    Device { user, device }
}

fn entry_ref(seq: u64) -> MessageRef {
    MessageRef {
        incarnation: 1,
        seq,
    }
}

/// Returns the ref of the message at `seq`. Refs are unrelated to queue positions.
fn message_ref(seq: u64) -> MessageRef {
    entry_ref(1_000_000 + 256 * seq)
}

fn key(id: &str) -> MessageKey {
    MessageKey {
        from: device(ANN, 1),
        to: BOB.to_owned(),
        id: id.to_owned(),
    }
}

const SENDER: ClientId = ClientId(1);
const FIRST_RECEIVER: ClientId = ClientId(2);
const SECOND_RECEIVER: ClientId = ClientId(3);

impl HistoryBuilder {
    fn new() -> Self {
        let mut history = Self {
            events: Vec::new(),
            now_ms: 0,
        };
        for device in [device(ANN, 1), device(BOB, 1), device(BOB, 2)] {
            history.add(Event::DeviceAdded { device });
        }
        history.start_client(SENDER, device(ANN, 1), None);
        history.start_client(FIRST_RECEIVER, device(BOB, 1), Some(entry_ref(0)));
        history.start_client(SECOND_RECEIVER, device(BOB, 2), Some(entry_ref(0)));
        history
    }

    fn add(&mut self, event: Event) -> &mut Self {
        self.now_ms += 1;
        self.events.push((self.now_ms, event));
        self
    }

    fn wait_ms(&mut self, ms: u64) -> &mut Self {
        self.now_ms += ms;
        self
    }

    fn start_client(
        &mut self,
        client: ClientId,
        device: Device,
        cursor: Option<MessageRef>,
    ) -> &mut Self {
        self.add(Event::Started {
            client,
            device,
            cursor,
        })
    }

    fn send_with_ttl(&mut self, id: &str, ttl_ms: Option<u64>) -> &mut Self {
        self.add(Event::Sent {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            body: Digest::of(id.as_bytes()),
            ttl_ms,
        })
    }

    fn send(&mut self, ids: &[&str]) -> &mut Self {
        for id in ids {
            self.send_with_ttl(id, None);
        }
        self
    }

    fn accepted(&mut self, id: &str, seq: u64) -> &mut Self {
        self.add(Event::Accepted {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            message_ref: message_ref(seq),
        })
    }

    fn rejected(&mut self, id: &str, code: &str, retryable: bool) -> &mut Self {
        self.add(Event::Rejected {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            code: code.to_owned(),
            retryable,
        })
    }

    fn delivered(&mut self, client: ClientId, id: &str, seq: u64) -> &mut Self {
        self.delivered_body(client, id, seq, id)
    }

    fn delivered_body(&mut self, client: ClientId, id: &str, seq: u64, body: &str) -> &mut Self {
        self.add(Event::Delivered {
            client,
            cursor: entry_ref(seq),
            message_ref: message_ref(seq),
            from: device(ANN, 1),
            id: id.to_owned(),
            body: Digest::of(body.as_bytes()),
        })
    }

    fn skipped(&mut self, client: ClientId, first: u64, last: u64) -> &mut Self {
        self.add(Event::Skipped {
            client,
            first: entry_ref(first),
            last,
        })
    }

    fn acked(&mut self, client: ClientId, seq: u64) -> &mut Self {
        let cursor = entry_ref(seq);
        self.add(Event::AckCalled { client, cursor })
            .add(Event::AckCommitted { client, cursor })
    }

    fn read(&mut self, client: ClientId, seq: u64) -> &mut Self {
        let cursor = entry_ref(seq);
        let from = ANN.to_owned();
        self.add(Event::ReadCalled {
            client,
            from: from.clone(),
            cursor,
        })
        .add(Event::ReadCommitted {
            client,
            from,
            cursor,
        })
    }

    fn receipt(&mut self, id: &str, status: DeliveryStatus) -> &mut Self {
        self.add(Event::ReceiptReceived {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            status,
        })
    }

    /// Records that both of Bob's devices are drained and that Ann has waited for her receipts.
    fn finish(&mut self) -> &mut Self {
        for device in [device(BOB, 1), device(BOB, 2)] {
            self.add(Event::Drained { device });
        }
        self.add(Event::Settled { client: SENDER })
    }

    fn check(&self) -> Vec<Violation> {
        let records: Vec<Record> = self
            .events
            .iter()
            .map(|(at_ms, event)| Record {
                at_us: at_ms * 1000,
                event: event.clone(),
            })
            .collect();
        super::check(&records)
    }
}

/// Returns a history in which one message is sent, accepted and delivered to both devices.
fn one_delivered_message() -> HistoryBuilder {
    let mut history = HistoryBuilder::new();
    history.send(&["a"]).accepted("a", 1);
    history
        .delivered(FIRST_RECEIVER, "a", 1)
        .delivered(SECOND_RECEIVER, "a", 1);
    history
}

/// The checker does not report false positives. The history contains everything that can occur in a
/// correct run: retries, a rejection and an expiry within a conversation, a client that restarts
/// without a cursor, and every kind of receipt.
#[test]
fn valid_history_passes() {
    let mut history = HistoryBuilder::new();
    history.send(&["a", "b"]).send_with_ttl("short", Some(50));
    history.send(&["full", "c", "b"]);
    history
        .accepted("a", 1)
        .accepted("b", 2)
        .accepted("short", 3);
    history.rejected("full", "QUEUE_FULL", false);
    history.accepted("c", 4).accepted("b", 2);
    history
        .delivered(FIRST_RECEIVER, "a", 1)
        .acked(FIRST_RECEIVER, 1);
    history.delivered(FIRST_RECEIVER, "b", 2).wait_ms(100);
    let restarted_client = ClientId(9);
    history.start_client(restarted_client, device(BOB, 1), None);
    history
        .delivered(restarted_client, "b", 2)
        .skipped(restarted_client, 3, 3);
    history
        .delivered(restarted_client, "c", 4)
        .acked(restarted_client, 4);
    history
        .receipt("a", DeliveryStatus::Delivered)
        .receipt("short", DeliveryStatus::Expired);
    history.read(restarted_client, 4);
    for id in ["a", "b", "c"] {
        history.receipt(id, DeliveryStatus::Read);
    }
    history
        .delivered(SECOND_RECEIVER, "a", 1)
        .delivered(SECOND_RECEIVER, "b", 2);
    history
        .skipped(SECOND_RECEIVER, 3, 3)
        .delivered(SECOND_RECEIVER, "c", 4);
    history.finish();
    assert_eq!(history.check(), []);
}

/// Starting with a cursor acks everything up to it. In this history, that implicit ack is the only
/// possible cause of the receipt.
#[test]
fn initial_cursor_justifies_receipts() {
    let mut history = one_delivered_message();
    history.start_client(ClientId(9), device(BOB, 1), Some(entry_ref(1)));
    history.receipt("a", DeliveryStatus::Delivered).finish();
    assert_eq!(history.check(), []);
}

/// Indeterminate outcomes are not violations: a missing response, or devices that are not drained,
/// were added too late, or were removed.
#[test]
fn indeterminate_outcomes_are_not_violations() {
    let mut history = HistoryBuilder::new();
    history.send(&["unanswered"]).send(&["a"]).accepted("a", 2);
    history.add(Event::DeviceAdded {
        device: device(BOB, 3),
    });
    let removed = device(BOB, 2);
    history.add(Event::DeviceRemoved { device: removed });
    for number in [2, 3] {
        history.add(Event::Drained {
            device: device(BOB, number),
        });
    }
    history.add(Event::Settled { client: SENDER });
    assert_eq!(history.check(), []);
}

/// A message is accepted, but neither device receives it.
#[test]
fn detects_lost_message() {
    let mut history = HistoryBuilder::new();
    history.send(&["a"]).accepted("a", 1).finish();
    let lost = |number| Violation::Lost {
        message: key("a"),
        device: device(BOB, number),
    };
    assert_eq!(history.check(), [lost(1), lost(2)]);
}

/// A message is lost before its TTL elapses.
#[test]
fn detects_message_lost_before_expiry() {
    let mut history = HistoryBuilder::new();
    history
        .send_with_ttl("a", Some(60_000))
        .accepted("a", 1)
        .finish();
    assert_eq!(history.check().len(), 2);
}

/// The first device acks a message, and the second device never receives it.
#[test]
fn detects_message_removed_before_all_devices_received_it() {
    let mut history = HistoryBuilder::new();
    history.send(&["a"]).accepted("a", 1);
    history
        .delivered(FIRST_RECEIVER, "a", 1)
        .acked(FIRST_RECEIVER, 1);
    history.receipt("a", DeliveryStatus::Delivered).finish();
    let violation = Violation::RemovedEarly {
        message: key("a"),
        device: device(BOB, 2),
    };
    assert_eq!(history.check(), [violation]);
}

/// A delivery has an id that no client sent.
#[test]
fn detects_fabricated_message() {
    let mut history = one_delivered_message();
    history.delivered(FIRST_RECEIVER, "ghost", 2).finish();
    let violation = Violation::NeverSent {
        message: key("ghost"),
        device: device(BOB, 1),
    };
    assert_eq!(history.check(), [violation]);
}

/// A delivery has the right id but a different body.
#[test]
fn detects_changed_body() {
    let mut history = HistoryBuilder::new();
    history.send(&["a"]).accepted("a", 1);
    history
        .delivered_body(FIRST_RECEIVER, "a", 1, "A")
        .delivered(SECOND_RECEIVER, "a", 1);
    history.finish();
    let violation = Violation::BodyChanged {
        message: key("a"),
        device: device(BOB, 1),
    };
    assert_eq!(history.check(), [violation]);
}

/// A message is delivered after a final rejection.
#[test]
fn detects_delivery_after_rejection() {
    let mut history = HistoryBuilder::new();
    history.send(&["a"]).rejected("a", "QUEUE_FULL", false);
    history.delivered(FIRST_RECEIVER, "a", 1).finish();
    let violation = Violation::DeliveredAfterRejection {
        message: key("a"),
        device: device(BOB, 1),
    };
    assert_eq!(history.check(), [violation]);
}

/// Every kind of duplicate is detected: a second entry for the same message, the same entry
/// delivered twice to one client, and an entry at or below a client's initial cursor.
#[test]
fn detects_duplicates() {
    let duplicated = |first, second| Violation::Duplicated {
        message: key("a"),
        device: device(BOB, 1),
        first: entry_ref(first),
        second: entry_ref(second),
    };
    let mut second_entry = one_delivered_message();
    second_entry.delivered(FIRST_RECEIVER, "a", 2).finish();
    let changed = Violation::RefChanged {
        message: key("a"),
        accepted: message_ref(1),
        delivered: message_ref(2),
    };
    assert_eq!(second_entry.check(), [duplicated(1, 2), changed]);

    let mut same_entry = one_delivered_message();
    same_entry.delivered(FIRST_RECEIVER, "a", 1).finish();
    assert_eq!(same_entry.check(), [duplicated(1, 1)]);

    let mut behind_cursor = one_delivered_message();
    let restarted_client = ClientId(9);
    behind_cursor.start_client(restarted_client, device(BOB, 1), Some(entry_ref(1)));
    behind_cursor.delivered(restarted_client, "a", 1).finish();
    assert!(behind_cursor.check().contains(&duplicated(1, 1)));
}

/// An entry must not be redelivered after its ack was committed, as a deposed leader might do. This
/// applies to a client that starts later without a cursor; a client that started earlier, or
/// another device, may still receive the entry.
#[test]
fn detects_redelivery_after_committed_ack() {
    let restarted_client = ClientId(9);
    let mut started_before = one_delivered_message();
    started_before.start_client(restarted_client, device(BOB, 1), None);
    started_before
        .acked(FIRST_RECEIVER, 1)
        .delivered(restarted_client, "a", 1)
        .acked(SECOND_RECEIVER, 1);
    assert_eq!(
        started_before
            .receipt("a", DeliveryStatus::Delivered)
            .finish()
            .check(),
        []
    );

    let mut other_device = one_delivered_message();
    other_device
        .acked(SECOND_RECEIVER, 1)
        .start_client(restarted_client, device(BOB, 1), None);
    other_device
        .delivered(restarted_client, "a", 1)
        .receipt("a", DeliveryStatus::Delivered);
    assert_eq!(other_device.finish().check(), []);

    let mut started_after = one_delivered_message();
    started_after
        .acked(FIRST_RECEIVER, 1)
        .start_client(restarted_client, device(BOB, 1), None);
    started_after
        .delivered(restarted_client, "a", 1)
        .receipt("a", DeliveryStatus::Delivered);
    let redelivered = Violation::Redelivered {
        message: key("a"),
        device: device(BOB, 1),
    };
    assert_eq!(started_after.finish().check(), [redelivered]);
}

/// A reordered conversation is detected, both from responses that give the later message the
/// earlier ref and from deliveries alone.
#[test]
fn detects_reordered_messages() {
    let swapped = [Violation::OutOfOrder {
        earlier: key("a"),
        later: key("b"),
    }];
    let mut responses = HistoryBuilder::new();
    responses
        .send(&["a", "b"])
        .accepted("a", 2)
        .accepted("b", 1);
    assert_eq!(responses.check(), swapped);

    let mut deliveries = HistoryBuilder::new();
    deliveries.send(&["a", "b"]);
    deliveries
        .delivered(FIRST_RECEIVER, "b", 1)
        .delivered(FIRST_RECEIVER, "a", 2);
    assert_eq!(deliveries.check(), swapped);
}

/// Sequence numbers go backward, or are skipped without notice.
#[test]
fn detects_descending_or_missing_seqs() {
    let mut descending_history = HistoryBuilder::new();
    descending_history
        .send(&["a"])
        .skipped(FIRST_RECEIVER, 1, 3)
        .delivered(FIRST_RECEIVER, "a", 2);
    let first = entry_ref(3);
    let second = entry_ref(2);
    assert_eq!(
        descending_history.check(),
        [Violation::QueueOutOfOrder {
            device: device(BOB, 1),
            first,
            second
        }]
    );

    let mut gap_history = HistoryBuilder::new();
    gap_history.send(&["a"]).delivered(FIRST_RECEIVER, "a", 3);
    let first = entry_ref(0);
    let second = entry_ref(3);
    assert_eq!(
        gap_history.check(),
        [Violation::QueueGap {
            device: device(BOB, 1),
            first,
            second
        }]
    );
}

/// A device that lost its cursor may miss only entries that it has already acked. Here, an earlier
/// client's ack of two entries commits while the next client is already receiving. The simulation
/// found this case when a partition delayed the ack.
#[test]
fn entries_acked_by_earlier_client_are_not_a_gap() {
    const RESTARTED_CLIENT: ClientId = ClientId(4);
    let history = |acked_seq: u64| {
        let mut history = HistoryBuilder::new();
        history.send(&["a", "b", "c"]);
        history
            .delivered(FIRST_RECEIVER, "a", 1)
            .delivered(FIRST_RECEIVER, "b", 2);
        history.add(Event::AckCalled {
            client: FIRST_RECEIVER,
            cursor: entry_ref(acked_seq),
        });
        history.start_client(RESTARTED_CLIENT, device(BOB, 1), None);
        history
            .delivered(RESTARTED_CLIENT, "a", 1)
            .delivered(RESTARTED_CLIENT, "c", 3);
        history.check()
    };
    assert_eq!(history(2), []);
    let gap = Violation::QueueGap {
        device: device(BOB, 1),
        first: entry_ref(1),
        second: entry_ref(3),
    };
    assert_eq!(history(1), [gap]);
}

/// An entry that was delivered and then removed without an ack is detected. A client crashes after
/// receiving two entries and acking at most the first, and the next client resumes after both
/// entries.
#[test]
fn entry_removed_without_ack_is_a_gap() {
    const RESTARTED_CLIENT: ClientId = ClientId(4);
    for acked_seq in [None, Some(1)] {
        let mut history = HistoryBuilder::new();
        history.send(&["a", "b", "c"]);
        history
            .delivered(FIRST_RECEIVER, "a", 1)
            .delivered(FIRST_RECEIVER, "b", 2);
        if let Some(acked_seq) = acked_seq {
            history.acked(FIRST_RECEIVER, acked_seq);
        }
        history.start_client(RESTARTED_CLIENT, device(BOB, 1), None);
        history.delivered(RESTARTED_CLIENT, "c", 3);
        let gap = Violation::QueueGap {
            device: device(BOB, 1),
            first: entry_ref(acked_seq.unwrap_or(0)),
            second: entry_ref(3),
        };
        assert_eq!(history.check(), [gap]);
    }
}

/// A gap in a conversation is detected even if the sequence numbers are consecutive and no response
/// arrived.
#[test]
fn detects_gap_in_conversation() {
    let mut history = HistoryBuilder::new();
    history.send(&["a", "b", "c"]);
    history
        .delivered(FIRST_RECEIVER, "a", 1)
        .delivered(FIRST_RECEIVER, "c", 2);
    let gap = Violation::Gap {
        message: key("b"),
        device: device(BOB, 1),
    };
    assert_eq!(history.check(), [gap]);
}

/// One id gets two message refs, or is both accepted and permanently rejected.
#[test]
fn detects_conflicting_responses() {
    let conflict = |second: &str| {
        [Violation::ConflictingResponses {
            message: key("a"),
            first: "accepted at 1:1000256".to_owned(),
            second: second.to_owned(),
        }]
    };
    let mut two_refs = one_delivered_message();
    two_refs.accepted("a", 2).finish();
    assert_eq!(two_refs.check(), conflict("accepted at 1:1000512"));

    let mut rejected = HistoryBuilder::new();
    rejected.send(&["a"]).accepted("a", 1);
    rejected.rejected("a", "QUEUE_FULL", false);
    assert_eq!(rejected.check(), conflict("QUEUE_FULL"));
}

/// Every kind of incorrect error is detected: a final code flagged as retryable and vice versa, a
/// code that is never valid for a send, and `NOT_FOUND` for an existing user.
#[test]
fn detects_wrong_error_codes() {
    let cases = [
        ("QUEUE_FULL", true),
        ("OVERLOADED", false),
        ("INTERNAL", false),
        ("NONSENSE", true),
        ("NOT_FOUND", false),
        ("ID_TOO_OLD", false),
        ("POSITION_TAKEN", false),
    ];
    for (code, retryable) in cases {
        let mut history = HistoryBuilder::new();
        history.send(&["a"]).rejected("a", code, retryable);
        let violations = history.check();
        assert!(
            matches!(
                &violations[..],
                [Violation::WrongError { code: actual, .. }] if actual == code
            ),
            "{code}: {violations:?}"
        );
    }
}

/// Every receipt needs an earlier cause. Covers each status without a cause, and a cause that is
/// recorded after its receipt.
#[test]
fn detects_unexpected_receipt() {
    let unexpected = |status| {
        [Violation::ReceiptWithoutCause {
            message: key("a"),
            status,
            client: SENDER,
        }]
    };
    for status in [
        DeliveryStatus::Delivered,
        DeliveryStatus::Read,
        DeliveryStatus::Expired,
    ] {
        let mut history = one_delivered_message();
        history.receipt("a", status);
        assert_eq!(history.check(), unexpected(status));
    }
    let mut early_receipt = one_delivered_message();
    early_receipt
        .receipt("a", DeliveryStatus::Delivered)
        .acked(FIRST_RECEIVER, 1);
    assert_eq!(early_receipt.check(), unexpected(DeliveryStatus::Delivered));

    let mut not_read = one_delivered_message();
    not_read
        .acked(FIRST_RECEIVER, 1)
        .receipt("a", DeliveryStatus::Read);
    assert_eq!(not_read.check(), unexpected(DeliveryStatus::Read));

    let mut acked_in_time = HistoryBuilder::new();
    acked_in_time.send_with_ttl("a", Some(50)).accepted("a", 1);
    acked_in_time
        .delivered(FIRST_RECEIVER, "a", 1)
        .acked(FIRST_RECEIVER, 1)
        .wait_ms(100);
    acked_in_time.receipt("a", DeliveryStatus::Expired);
    assert_eq!(acked_in_time.check(), unexpected(DeliveryStatus::Expired));
}

/// A message that expires early is a violation, unless `ClockSkew` allows for the skew.
#[test]
fn ttl_check_allows_for_clock_skew() {
    let expires_early = |has_skew| {
        let mut history = HistoryBuilder::new();
        if has_skew {
            history.add(Event::ClockSkew { max_skew_ms: 30 });
        }
        history
            .send_with_ttl("a", Some(50))
            .accepted("a", 1)
            .wait_ms(30);
        history.receipt("a", DeliveryStatus::Expired).check()
    };
    assert_eq!(expires_early(true), []);
    assert_eq!(expires_early(false).len(), 1);
}

/// A device may miss an entry if another device acked it, the queue was full, and the device was
/// notified. All three conditions are required.
#[test]
fn reported_eviction_from_full_queue_is_allowed() {
    let violations = |entries: u64, is_acked: bool, is_notified: bool| {
        let mut history = HistoryBuilder::new();
        history.add(Event::QueueLimit { entries });
        history.send(&["a", "b"]).accepted("a", 1).accepted("b", 2);
        history
            .delivered(FIRST_RECEIVER, "a", 1)
            .delivered(FIRST_RECEIVER, "b", 2);
        if is_acked {
            history.acked(FIRST_RECEIVER, 2);
        }
        if is_notified {
            history.skipped(SECOND_RECEIVER, 1, 1);
        }
        history.delivered(SECOND_RECEIVER, "b", 2);
        for number in [1, 2] {
            history.add(Event::Drained {
                device: device(BOB, number),
            });
        }
        history.check()
    };
    let violation = Violation::RemovedEarly {
        message: key("a"),
        device: device(BOB, 2),
    };
    assert_eq!(violations(2, true, true), []);
    assert_eq!(
        violations(100, true, true),
        std::slice::from_ref(&violation)
    );
    assert_eq!(violations(2, false, true), std::slice::from_ref(&violation));
    assert!(violations(2, true, false).contains(&violation));
}

/// After a log is rolled back, different entries get the same refs. This is detected both from
/// responses alone and from deliveries.
#[test]
fn detects_reused_message_ref() {
    let reused = |message, first| Violation::SeqReused {
        message: key(message),
        first: key(first),
        message_ref: message_ref(1),
    };
    let mut responses = HistoryBuilder::new();
    responses.send(&["a"]).accepted("a", 1);
    responses.send(&["b"]).accepted("b", 1);
    assert_eq!(responses.check(), [reused("b", "a")]);

    let mut delivered = HistoryBuilder::new();
    delivered.send(&["a", "b"]).accepted("a", 1);
    delivered.delivered(FIRST_RECEIVER, "b", 1);
    assert!(delivered.check().contains(&reused("b", "a")));
}

#[test]
fn senders_may_share_a_ref_but_not_a_queue_position() {
    let violations = |seq| {
        let (client, from) = (ClientId(9), device("+15550003", 1));
        let (id, body) = ("a".to_owned(), Digest::of(b"a"));
        let mut history = one_delivered_message();
        history.start_client(client, from.clone(), None);
        history.add(Event::Sent {
            client,
            to: BOB.to_owned(),
            id: id.clone(),
            body: body.clone(),
            ttl_ms: None,
        });
        history.add(Event::Delivered {
            client: FIRST_RECEIVER,
            cursor: entry_ref(seq),
            message_ref: message_ref(1),
            from,
            id,
            body,
        });
        history.check()
    };
    assert_eq!(violations(2), []);
    let is_reuse = |violation: &Violation| matches!(violation, Violation::SeqReused { .. });
    assert!(violations(1).iter().any(is_reuse));
}

#[test]
fn detects_different_refs_for_sender_and_recipient() {
    let mut history = HistoryBuilder::new();
    history.send(&["a"]).accepted("a", 2);
    history.delivered(FIRST_RECEIVER, "a", 1);
    let violation = Violation::RefChanged {
        message: key("a"),
        accepted: message_ref(2),
        delivered: message_ref(1),
    };
    assert_eq!(history.check(), [violation]);
}

/// An ack or a read mark is committed, but the waiting sender is not notified.
#[test]
fn detects_missing_receipt() {
    let missing = |status| {
        [Violation::ReceiptMissing {
            message: key("a"),
            status,
            client: SENDER,
        }]
    };
    let mut delivered = one_delivered_message();
    delivered.acked(FIRST_RECEIVER, 1).finish();
    assert_eq!(delivered.check(), missing(DeliveryStatus::Delivered));

    let mut read = one_delivered_message();
    read.acked(FIRST_RECEIVER, 1).read(FIRST_RECEIVER, 1);
    read.receipt("a", DeliveryStatus::Delivered).finish();
    assert_eq!(read.check(), missing(DeliveryStatus::Read));

    let mut expired = HistoryBuilder::new();
    expired.send_with_ttl("a", Some(50)).accepted("a", 1);
    expired.wait_ms(100).finish();
    assert_eq!(expired.check(), missing(DeliveryStatus::Expired));
}

/// The status goes from read back to delivered, and from delivered to expired.
#[test]
fn detects_status_regression() {
    let mut history = HistoryBuilder::new();
    history.send_with_ttl("a", Some(1)).accepted("a", 1);
    history
        .wait_ms(10)
        .delivered(FIRST_RECEIVER, "a", 1)
        .acked(FIRST_RECEIVER, 1)
        .read(FIRST_RECEIVER, 1);
    history
        .receipt("a", DeliveryStatus::Read)
        .receipt("a", DeliveryStatus::Delivered);
    history.receipt("a", DeliveryStatus::Expired);
    let regression = |second| Violation::StatusRegressed {
        message: key("a"),
        first: DeliveryStatus::Read,
        second,
        client: SENDER,
    };
    assert_eq!(
        history.check(),
        [
            regression(DeliveryStatus::Delivered),
            regression(DeliveryStatus::Expired)
        ]
    );
}
