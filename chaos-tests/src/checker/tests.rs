//! Hand-made histories: one without violations, and for each violation one that contains only that violation.

use super::*;
use crate::history::{Digest, Event};

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";

/// Ann sends to Bob as client 1. Bob's devices 1 and 2 listen as clients 2 and 3.
#[derive(Clone)]
struct Story {
    events: Vec<(u64, Event)>,
    now_ms: u64,
}

fn device(user: &str, device: u32) -> Device {
    let user = user.to_owned();
    Device { user, device }
}

fn place(seq: u64) -> Place {
    Place {
        incarnation: 1,
        seq,
    }
}

fn key(id: &str) -> MessageKey {
    MessageKey {
        from: device(ANN, 1),
        to: BOB.to_owned(),
        id: id.to_owned(),
    }
}

const SENDER: ClientRun = ClientRun(1);
const FIRST: ClientRun = ClientRun(2);
const SECOND: ClientRun = ClientRun(3);

impl Story {
    fn new() -> Self {
        let mut story = Self {
            events: Vec::new(),
            now_ms: 0,
        };
        for device in [device(ANN, 1), device(BOB, 1), device(BOB, 2)] {
            story.add(Event::DeviceAdded { device });
        }
        story.starts(SENDER, device(ANN, 1), None);
        story.starts(FIRST, device(BOB, 1), Some(place(0)));
        story.starts(SECOND, device(BOB, 2), Some(place(0)));
        story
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

    fn starts(&mut self, client: ClientRun, device: Device, cursor: Option<Place>) -> &mut Self {
        self.add(Event::Started {
            client,
            device,
            cursor,
        })
    }

    fn sends_ttl(&mut self, id: &str, ttl_ms: Option<u64>) -> &mut Self {
        self.add(Event::Sent {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            body: Digest::of(id.as_bytes()),
            ttl_ms,
        })
    }

    fn sends(&mut self, ids: &[&str]) -> &mut Self {
        for id in ids {
            self.sends_ttl(id, None);
        }
        self
    }

    fn accepted(&mut self, id: &str, seq: u64) -> &mut Self {
        self.add(Event::Accepted {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            place: place(seq),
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

    fn delivered(&mut self, client: ClientRun, id: &str, seq: u64) -> &mut Self {
        self.delivered_body(client, id, seq, id)
    }

    fn delivered_body(&mut self, client: ClientRun, id: &str, seq: u64, body: &str) -> &mut Self {
        self.add(Event::Delivered {
            client,
            place: place(seq),
            from: device(ANN, 1),
            id: id.to_owned(),
            body: Digest::of(body.as_bytes()),
        })
    }

    fn skipped(&mut self, client: ClientRun, first: u64, last: u64) -> &mut Self {
        self.add(Event::Skipped {
            client,
            first: place(first),
            last,
        })
    }

    fn acked(&mut self, client: ClientRun, seq: u64) -> &mut Self {
        let cursor = place(seq);
        self.add(Event::AckCalled { client, cursor })
            .add(Event::AckCommitted { client, cursor })
    }

    fn read(&mut self, client: ClientRun, seq: u64) -> &mut Self {
        let cursor = place(seq);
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

    fn ticked(&mut self, id: &str, tick: Tick) -> &mut Self {
        self.add(Event::Ticked {
            client: SENDER,
            to: BOB.to_owned(),
            id: id.to_owned(),
            tick,
        })
    }

    /// Both of Bob's devices have received everything, and Ann has waited for her ticks.
    fn ends(&mut self) -> &mut Self {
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

/// One message that is sent, accepted and delivered to both devices.
fn one() -> Story {
    let mut story = Story::new();
    story.sends(&["a"]).accepted("a", 1);
    story.delivered(FIRST, "a", 1).delivered(SECOND, "a", 1);
    story
}

/// Goal: no false alarm. Method: everything that a correct run may contain, once: retries, a rejection and an expiry inside a
/// conversation, a client that starts again without a cursor, all ticks.
#[test]
fn a_clean_history_passes() {
    let mut story = Story::new();
    story.sends(&["a", "b"]).sends_ttl("short", Some(50));
    story.sends(&["full", "c", "b"]);
    story.accepted("a", 1).accepted("b", 2).accepted("short", 3);
    story.rejected("full", "QUEUE_FULL", false);
    story.accepted("c", 4).accepted("b", 2);
    story.delivered(FIRST, "a", 1).acked(FIRST, 1);
    story.delivered(FIRST, "b", 2).wait_ms(100);
    let again = ClientRun(9);
    story.starts(again, device(BOB, 1), None);
    story.delivered(again, "b", 2).skipped(again, 3, 3);
    story.delivered(again, "c", 4).acked(again, 4);
    story
        .ticked("a", Tick::Delivered)
        .ticked("short", Tick::Expired);
    story.read(again, 4);
    for id in ["a", "b", "c"] {
        story.ticked(id, Tick::Read);
    }
    story.delivered(SECOND, "a", 1).delivered(SECOND, "b", 2);
    story.skipped(SECOND, 3, 3).delivered(SECOND, "c", 4);
    story.ends();
    assert_eq!(story.check(), []);
}

/// Goal: a client that starts with a cursor acknowledges up to it. Method: a tick that only this cursor can have caused.
#[test]
fn a_cursor_brought_along_causes_ticks() {
    let mut story = one();
    story.starts(ClientRun(9), device(BOB, 1), Some(place(1)));
    story.ticked("a", Tick::Delivered).ends();
    assert_eq!(story.check(), []);
}

/// Goal: what the history leaves open is no violation. Method: a missing answer; devices that are not drained, added too
/// late, or removed.
#[test]
fn the_checker_does_not_guess() {
    let mut story = Story::new();
    story.sends(&["unanswered"]).sends(&["a"]).accepted("a", 2);
    story.add(Event::DeviceAdded {
        device: device(BOB, 3),
    });
    let removed = device(BOB, 2);
    story.add(Event::DeviceRemoved { device: removed });
    for number in [2, 3] {
        story.add(Event::Drained {
            device: device(BOB, number),
        });
    }
    story.add(Event::Settled { client: SENDER });
    assert_eq!(story.check(), []);
}

/// Goal and method: a message is accepted, and neither device receives it.
#[test]
fn a_lost_message_is_found() {
    let mut story = Story::new();
    story.sends(&["a"]).accepted("a", 1).ends();
    let lost = |number| Violation::Lost {
        message: key("a"),
        device: device(BOB, number),
    };
    assert_eq!(story.check(), [lost(1), lost(2)]);
}

/// Goal and method: a message is lost before its time to live ends.
#[test]
fn a_message_lost_before_its_time_is_found() {
    let mut story = Story::new();
    story.sends_ttl("a", Some(60_000)).accepted("a", 1).ends();
    assert_eq!(story.check().len(), 2);
}

/// Goal and method: the first device acknowledges a message, and the second device never receives it.
#[test]
fn a_message_removed_before_every_device_had_it_is_found() {
    let mut story = Story::new();
    story.sends(&["a"]).accepted("a", 1);
    story.delivered(FIRST, "a", 1).acked(FIRST, 1);
    story.ticked("a", Tick::Delivered).ends();
    let early = Violation::RemovedEarly {
        message: key("a"),
        device: device(BOB, 2),
    };
    assert_eq!(story.check(), [early]);
}

/// Goal and method: a delivery with an id that no client sent.
#[test]
fn an_invented_message_is_found() {
    let mut story = one();
    story.delivered(FIRST, "ghost", 2).ends();
    let invented = Violation::NeverSent {
        message: key("ghost"),
        device: device(BOB, 1),
    };
    assert_eq!(story.check(), [invented]);
}

/// Goal and method: a delivery with the right id and a different body.
#[test]
fn a_changed_body_is_found() {
    let mut story = Story::new();
    story.sends(&["a"]).accepted("a", 1);
    story
        .delivered_body(FIRST, "a", 1, "A")
        .delivered(SECOND, "a", 1);
    story.ends();
    let changed = Violation::BodyChanged {
        message: key("a"),
        device: device(BOB, 1),
    };
    assert_eq!(story.check(), [changed]);
}

/// Goal and method: a message is delivered after a final rejection.
#[test]
fn a_rejected_message_that_comes_is_found() {
    let mut story = Story::new();
    story.sends(&["a"]).rejected("a", "QUEUE_FULL", false);
    story.delivered(FIRST, "a", 1).ends();
    let came = Violation::RejectedYetDelivered {
        message: key("a"),
        device: device(BOB, 1),
    };
    assert_eq!(story.check(), [came]);
}

/// Goal: each kind of duplicate is found. Method: a second entry with the same message; the same entry twice to one client;
/// an entry at or below the cursor that a client started with.
#[test]
fn a_duplicate_is_found() {
    let duplicated = |first, again| Violation::Duplicated {
        message: key("a"),
        device: device(BOB, 1),
        first: place(first),
        again: place(again),
    };
    let mut second_entry = one();
    second_entry.delivered(FIRST, "a", 2).ends();
    assert_eq!(second_entry.check(), [duplicated(1, 2)]);

    let mut same_entry = one();
    same_entry.delivered(FIRST, "a", 1).ends();
    assert_eq!(same_entry.check(), [duplicated(1, 1)]);

    let mut behind_cursor = one();
    let again = ClientRun(9);
    behind_cursor.starts(again, device(BOB, 1), Some(place(1)));
    behind_cursor.delivered(again, "a", 1).ends();
    assert!(behind_cursor.check().contains(&duplicated(1, 1)));
}

/// Goal: an entry that is delivered after its acknowledgement was committed is found, as a deposed leader might deliver it.
/// Method: deliver it to a client that started later without a cursor. A client that started before, and the other device,
/// may receive it.
#[test]
fn a_delivery_after_the_acknowledgement_is_a_violation() {
    let again = ClientRun(9);
    let mut before = one();
    before.starts(again, device(BOB, 1), None);
    before
        .acked(FIRST, 1)
        .delivered(again, "a", 1)
        .acked(SECOND, 1);
    assert_eq!(before.ticked("a", Tick::Delivered).ends().check(), []);

    let mut other = one();
    other.acked(SECOND, 1).starts(again, device(BOB, 1), None);
    other.delivered(again, "a", 1).ticked("a", Tick::Delivered);
    assert_eq!(other.ends().check(), []);

    let mut after = one();
    after.acked(FIRST, 1).starts(again, device(BOB, 1), None);
    after.delivered(again, "a", 1).ticked("a", Tick::Delivered);
    let came_back = Violation::CameBack {
        message: key("a"),
        device: device(BOB, 1),
    };
    assert_eq!(after.ends().check(), [came_back]);
}

/// Goal: a conversation out of order is found. Method: answers that give the later message the earlier place; then the
/// deliveries alone, without answers.
#[test]
fn messages_out_of_order_are_found() {
    let swapped = [Violation::OutOfOrder {
        earlier: key("a"),
        later: key("b"),
    }];
    let mut responses = Story::new();
    responses
        .sends(&["a", "b"])
        .accepted("a", 2)
        .accepted("b", 1);
    assert_eq!(responses.check(), swapped);

    let mut deliveries = Story::new();
    deliveries.sends(&["a", "b"]);
    deliveries.delivered(FIRST, "b", 1).delivered(FIRST, "a", 2);
    assert_eq!(deliveries.check(), swapped);
}

/// Goal and method: descending sequence numbers, and missing numbers without an explanation.
#[test]
fn a_queue_that_goes_back_or_jumps_is_found() {
    let mut back = Story::new();
    back.sends(&["a"])
        .skipped(FIRST, 1, 3)
        .delivered(FIRST, "a", 2);
    let first = place(3);
    let then = place(2);
    assert_eq!(
        back.check(),
        [Violation::QueueOutOfOrder {
            device: device(BOB, 1),
            first,
            then
        }]
    );

    let mut jump = Story::new();
    jump.sends(&["a"]).delivered(FIRST, "a", 3);
    let first = place(0);
    let then = place(3);
    assert_eq!(
        jump.check(),
        [Violation::QueueGap {
            device: device(BOB, 1),
            first,
            then
        }]
    );
}

/// Goal: a device that has lost its cursor may miss only entries that it acknowledged before. Method: an earlier client's
/// acknowledgement of two entries is committed while the next client receives. Found by the simulation, where a cut had
/// delayed that acknowledgement.
#[test]
fn entries_acknowledged_by_an_earlier_client_are_no_gap() {
    const AGAIN: ClientRun = ClientRun(4);
    let story = |asked: u64| {
        let mut story = Story::new();
        story.sends(&["a", "b", "c"]);
        story.delivered(FIRST, "a", 1).delivered(FIRST, "b", 2);
        story.add(Event::AckCalled {
            client: FIRST,
            cursor: place(asked),
        });
        story.starts(AGAIN, device(BOB, 1), None);
        story.delivered(AGAIN, "a", 1).delivered(AGAIN, "c", 3);
        story.check()
    };
    assert_eq!(story(2), []);
    let gap = Violation::QueueGap {
        device: device(BOB, 1),
        first: place(1),
        then: place(3),
    };
    assert_eq!(story(1), [gap]);
}

/// Goal: an entry that was delivered and then removed without an acknowledgement is found. Method: a client dies with two
/// entries, of which it has acknowledged one or none, and the next client starts after both.
#[test]
fn an_entry_removed_without_an_acknowledgement_is_a_gap() {
    const AGAIN: ClientRun = ClientRun(4);
    for asked in [None, Some(1)] {
        let mut story = Story::new();
        story.sends(&["a", "b", "c"]);
        story.delivered(FIRST, "a", 1).delivered(FIRST, "b", 2);
        if let Some(asked) = asked {
            story.acked(FIRST, asked);
        }
        story.starts(AGAIN, device(BOB, 1), None);
        story.delivered(AGAIN, "c", 3);
        let gap = Violation::QueueGap {
            device: device(BOB, 1),
            first: place(asked.unwrap_or(0)),
            then: place(3),
        };
        assert_eq!(story.check(), [gap]);
    }
}

/// Goal: a gap in a conversation is found even if the sequence numbers have no gap and no answer arrived. Method: the second
/// of three messages is missing.
#[test]
fn a_gap_in_a_conversation_is_found() {
    let mut story = Story::new();
    story.sends(&["a", "b", "c"]);
    story.delivered(FIRST, "a", 1).delivered(FIRST, "c", 2);
    let gap = Violation::Gap {
        message: key("b"),
        device: device(BOB, 1),
    };
    assert_eq!(story.check(), [gap]);
}

/// Goal and method: one id with two places; one id that is accepted and also finally rejected.
#[test]
fn two_answers_are_found() {
    let two = |then: &str| {
        [Violation::TwoAnswers {
            message: key("a"),
            first: "accepted at 1:1".to_owned(),
            then: then.to_owned(),
        }]
    };
    let mut places = one();
    places.accepted("a", 2).ends();
    assert_eq!(places.check(), two("accepted at 1:2"));

    let mut rejected = Story::new();
    rejected.sends(&["a"]).accepted("a", 1);
    rejected.rejected("a", "QUEUE_FULL", false);
    assert_eq!(rejected.check(), two("QUEUE_FULL"));
}

/// Goal: each kind of wrong error is found. Method: a final code marked retryable and the reverse, a code that no send may
/// get, and `NOT_FOUND` for an existing user.
#[test]
fn a_wrong_error_is_found() {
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
        let mut story = Story::new();
        story.sends(&["a"]).rejected("a", code, retryable);
        let found = story.check();
        assert!(
            matches!(&found[..], [Violation::WrongError { code: told, .. }] if told == code),
            "{code}: {found:?}"
        );
    }
}

/// Goal: each tick needs an earlier cause. Method: each kind of tick without a cause, and a cause after the tick.
#[test]
fn a_tick_without_cause_is_found() {
    let baseless = |tick| {
        [Violation::TickWithoutCause {
            message: key("a"),
            tick,
            client: SENDER,
        }]
    };
    for tick in [Tick::Delivered, Tick::Read, Tick::Expired] {
        let mut story = one();
        story.ticked("a", tick);
        assert_eq!(story.check(), baseless(tick));
    }
    let mut early = one();
    early.ticked("a", Tick::Delivered).acked(FIRST, 1);
    assert_eq!(early.check(), baseless(Tick::Delivered));

    let mut not_read = one();
    not_read.acked(FIRST, 1).ticked("a", Tick::Read);
    assert_eq!(not_read.check(), baseless(Tick::Read));

    let mut kept = Story::new();
    kept.sends_ttl("a", Some(50)).accepted("a", 1);
    kept.delivered(FIRST, "a", 1).acked(FIRST, 1).wait_ms(100);
    kept.ticked("a", Tick::Expired);
    assert_eq!(kept.check(), baseless(Tick::Expired));
}

/// Goal: differences between clocks are no violation. Method: a message that expires early, with and without `ClocksApart`.
#[test]
fn a_time_to_live_is_as_exact_as_clocks() {
    let expires_early = |apart| {
        let mut story = Story::new();
        if apart {
            story.add(Event::ClocksApart { up_to_ms: 30 });
        }
        story.sends_ttl("a", Some(50)).accepted("a", 1).wait_ms(30);
        story.ticked("a", Tick::Expired).check()
    };
    assert_eq!(expires_early(true), []);
    assert_eq!(expires_early(false).len(), 1);
}

/// Goal: a device may miss an entry that another device had, if the queue was full and the device was told. Method: the same
/// history with and without each of these conditions.
#[test]
fn an_announced_eviction_from_a_full_queue_is_no_violation() {
    let violations = |entries: u64, is_acked: bool, is_told: bool| {
        let mut story = Story::new();
        story.add(Event::QueueBound { entries });
        story.sends(&["a", "b"]).accepted("a", 1).accepted("b", 2);
        story.delivered(FIRST, "a", 1).delivered(FIRST, "b", 2);
        if is_acked {
            story.acked(FIRST, 2);
        }
        if is_told {
            story.skipped(SECOND, 1, 1);
        }
        story.delivered(SECOND, "b", 2);
        for number in [1, 2] {
            story.add(Event::Drained {
                device: device(BOB, number),
            });
        }
        story.check()
    };
    let early = Violation::RemovedEarly {
        message: key("a"),
        device: device(BOB, 2),
    };
    assert_eq!(violations(2, true, true), []);
    assert_eq!(violations(100, true, true), std::slice::from_ref(&early));
    assert_eq!(violations(2, false, true), std::slice::from_ref(&early));
    assert!(violations(2, true, false).contains(&early));
}

/// After a log was taken back, other entries have the same places. Found by answers alone, and by deliveries.
#[test]
fn a_place_that_two_messages_have_had_is_found() {
    let reused = |message, first| Violation::PlaceReused {
        message: key(message),
        first: key(first),
        place: place(1),
    };
    let mut responses = Story::new();
    responses.sends(&["a"]).accepted("a", 1);
    responses.sends(&["b"]).accepted("b", 1);
    assert_eq!(responses.check(), [reused("b", "a")]);

    let mut came = Story::new();
    came.sends(&["a", "b"]).accepted("a", 1);
    came.delivered(FIRST, "b", 1);
    assert!(came.check().contains(&reused("b", "a")));
}

/// Goal and method: an acknowledgement or a read mark is committed, and the waiting sender is not told.
#[test]
fn a_missing_tick_is_found() {
    let missing = |tick| {
        [Violation::TickMissing {
            message: key("a"),
            tick,
            client: SENDER,
        }]
    };
    let mut delivered = one();
    delivered.acked(FIRST, 1).ends();
    assert_eq!(delivered.check(), missing(Tick::Delivered));

    let mut read = one();
    read.acked(FIRST, 1).read(FIRST, 1);
    read.ticked("a", Tick::Delivered).ends();
    assert_eq!(read.check(), missing(Tick::Read));

    let mut expired = Story::new();
    expired.sends_ttl("a", Some(50)).accepted("a", 1);
    expired.wait_ms(100).ends();
    assert_eq!(expired.check(), missing(Tick::Expired));
}

/// Goal and method: a tick from read back to delivered, and one from delivered to expired.
#[test]
fn a_tick_that_goes_back_is_found() {
    let mut story = Story::new();
    story.sends_ttl("a", Some(1)).accepted("a", 1);
    story.wait_ms(10).acked(FIRST, 1).read(FIRST, 1);
    story.ticked("a", Tick::Read).ticked("a", Tick::Delivered);
    story.ticked("a", Tick::Expired);
    let back = |then| Violation::TickBack {
        message: key("a"),
        first: Tick::Read,
        then,
        client: SENDER,
    };
    assert_eq!(story.check(), [back(Tick::Delivered), back(Tick::Expired)]);
}
