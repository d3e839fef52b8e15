//! PIN requests, registration, and the registration lock.

use bytes::Bytes;
use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_base::ids::{DeviceId, UserRef};
use roost_proto::storage::command::Command;
use roost_proto::storage::*;
use roost_proto::v1::notice::Notice as NoticeKind;
use roost_proto::v1::{Code, Notice, Status, Subscription};

use crate::rows::{self, View as _};
use crate::shard::PIN_TTL_MS;
use crate::shard::accounts::settings::LOCK_ACTIVATION_DELAY_MS;

use crate::testing::shard_fixture::*;
use crate::time::first_ref;

pub(super) const PHONE: &str = "+4915112345678";
const MINUTE_MS: u64 = 60_000;

pub(super) fn pin_request(number: u8, network: u64) -> Command {
    Command::RequestPin(RequestPin {
        call_id: 1,
        user: PHONE.into(),
        request_secret_hash: vec![number; 32].into(),
        network,
    })
}

/// Builds a registration with device key `key`. [`register`] fills in the correct PIN.
pub(super) fn with_correct_pin(number: u8, key: u8) -> Register {
    Register {
        user: PHONE.into(),
        request_secret_hash: vec![number; 32].into(),
        attempt_hash: 100,
        pin_hash: Bytes::new(),
        lock_hash: Bytes::new(),
        name: "phone".into(),
        key_hash: vec![key; 32].into(),
        server_key: Bytes::new(),
        record: Default::default(),
    }
}

fn with_wrong_pin(number: u8, attempt: u64) -> Register {
    Register {
        attempt_hash: attempt,
        pin_hash: Bytes::from_static(b"wrong"),
        ..with_correct_pin(number, 200)
    }
}

/// Returns the device number, or the error code and retry delay.
pub(super) fn register(shard: &mut Shard, mut register: Register) -> Result<u32, (Code, u64)> {
    if register.pin_hash.is_empty() {
        register.pin_hash = pin_hash(shard, &register.request_secret_hash);
    }
    device_result(shard.apply_one(Command::Register(register)))
}

/// Returns the hash of a request's PIN, or an empty hash if the request is unknown.
fn pin_hash(shard: &Shard, request: &[u8]) -> Bytes {
    let secret = ClusterSecret::default();
    let row = shard
        .reader()
        .get(rows::SignUp, secret.user_hash(PHONE))
        .unwrap();
    let mut stored_request = row.into_iter().flat_map(|row| row.requests);
    let stored_request =
        stored_request.find(|stored_request| stored_request.request_secret_hash == request);
    stored_request.map_or_else(Bytes::new, |stored_request| {
        let pin = secret.pin(PHONE, request, stored_request.requested_ms);
        secret.code_hash(PHONE, &pin).to_vec().into()
    })
}

fn device_result(outcome: outcome::Outcome) -> Result<u32, (Code, u64)> {
    match outcome {
        outcome::Outcome::Device(added) => Ok(added.device),
        outcome::Outcome::Rejected(error) => Err((error.code(), error.retry_after_ms)),
        other => panic!("expected a device outcome, got {other:?}"),
    }
}

pub(super) fn request_pin(shard: &mut Shard, number: u8, network: u64) -> Result<(), u64> {
    match shard.apply_one(pin_request(number, network)) {
        outcome::Outcome::Pin(_) => Ok(()),
        outcome::Outcome::Rejected(error) if error.code() == Code::TooManyRequests => {
            Err(error.retry_after_ms)
        }
        other => panic!("expected a PIN or TOO_MANY_REQUESTS, got {other:?}"),
    }
}

fn jobs(shard: &Shard) -> Vec<(JobId, Job)> {
    shard.reader().due_jobs(u64::MAX, None, usize::MAX).unwrap()
}

/// Returns a shard with a registered account that has one device and no pending requests.
pub(super) fn registered_shard() -> Shard {
    let mut shard = Shard::new();
    assert_eq!(request_pin(&mut shard, 0, 1), Ok(()));
    assert_eq!(register(&mut shard, with_correct_pin(0, 1)), Ok(1));
    shard.now_ms += DAY_MS;
    shard.run_jobs();
    shard
}

pub(super) fn set_lock(by_device: u32, new: &'static str, current: &'static str) -> Command {
    Command::SetRegistrationLock(SetRegistrationLock {
        user: PHONE.into(),
        by_device,
        lock_hash: Bytes::from_static(new.as_bytes()),
        current_lock_hash: Bytes::from_static(current.as_bytes()),
    })
}

/// Returns a shard whose account has an active registration lock. Its device has stayed connected.
fn locked_shard() -> Shard {
    let mut shard = registered_shard();
    assert_eq!(shard.execute(set_lock(1, "right", "")), Ok(false));
    shard.advance_days(LOCK_ACTIVATION_DELAY_MS / DAY_MS);
    touch_device(&mut shard);
    shard
}

fn touch_device(shard: &mut Shard) {
    let touch = TouchDevice {
        user: PHONE.into(),
        device: 1,
        went_offline: false,
        push_job: None,
    };
    assert_eq!(shard.execute(Command::TouchDevice(touch)), Ok(false));
}

#[test]
fn sms_requests_back_off_per_network_and_leave_quota_for_others() {
    let mut shard = Shard::empty();
    for (number, delay_ms) in (0..).zip([30_000, 60_000, 120_000, 240_000]) {
        assert_eq!(request_pin(&mut shard, number, 1), Ok(()));
        assert!(shard.effects.has_external_job);
        let rows = shard.rows();
        assert_eq!(
            request_pin(&mut shard, number, 1),
            Ok(()),
            "retrying the same request should succeed"
        );
        assert_eq!(request_pin(&mut shard, 99, 1), Err(delay_ms));
        assert_eq!(shard.rows(), rows);
        shard.now_ms += delay_ms;
    }
    assert_eq!(request_pin(&mut shard, 4, 1), Ok(()));
    shard.now_ms += 60 * MINUTE_MS;
    let day_later_ms = NOON_MS + DAY_MS - shard.now_ms;
    assert_eq!(request_pin(&mut shard, 5, 1), Err(day_later_ms));
    for number in 5..10 {
        assert_eq!(request_pin(&mut shard, number, number.into()), Ok(()));
    }
    assert_eq!(request_pin(&mut shard, 10, 10), Err(day_later_ms));
    shard.now_ms = NOON_MS + DAY_MS;
    assert_eq!(request_pin(&mut shard, 10, 10), Ok(()));
}

#[test]
fn five_distinct_wrong_pin_attempts_invalidate_request() {
    let mut shard = Shard::empty();
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    assert_eq!(request_pin(&mut shard, 2, 2), Ok(()));
    for attempt in [1, 1, 2, 2, 3, 4, 5, 5] {
        let response = register(&mut shard, with_wrong_pin(1, attempt));
        assert_eq!(response, Err((Code::WrongPin, 0)));
    }
    let expired = Err((Code::PinExpired, 0));
    assert_eq!(register(&mut shard, with_wrong_pin(1, 6)), expired);
    assert_eq!(register(&mut shard, with_correct_pin(1, 1)), expired);
    assert_eq!(
        register(&mut shard, with_correct_pin(3, 1)),
        expired,
        "this PIN was never requested"
    );
    assert_eq!(register(&mut shard, with_correct_pin(2, 1)), Ok(1));
    assert_eq!(
        register(&mut shard, with_correct_pin(2, 1)),
        Ok(1),
        "a retry after a lost response should succeed"
    );
    assert_eq!(
        register(&mut shard, with_correct_pin(2, 2)),
        expired,
        "a PIN should be valid only once"
    );
    assert_eq!(shard.reader().applied().unwrap().accounts, 1);
}

#[test]
fn pin_expires_after_ten_minutes() {
    let mut shard = Shard::empty();
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    shard.now_ms += PIN_TTL_MS;
    let response = register(&mut shard, with_correct_pin(1, 1));
    assert_eq!(response, Err((Code::PinExpired, 0)));
    assert_eq!(jobs(&shard).len(), 2);
    shard.run_jobs();
    assert_eq!(jobs(&shard).len(), 1, "an expired PIN should not be sent");
}

#[test]
fn new_phone_replaces_all_devices_and_inherits_queue() {
    let mut shard = registered_shard();
    shard.add(PHONE, "laptop");
    let make_item = |position| SendItem {
        sent_at_ms: NOON_MS + DAY_MS,
        ..item(position)
    };
    for position in 1..=3 {
        let result = shard.send_one("alice", PHONE, make_item(position));
        assert_eq!(result, Ok(Status::Accepted));
    }
    assert_eq!(shard.ack(PHONE, 1, 2), Ok((2, false)));
    assert_eq!(request_pin(&mut shard, 5, 1), Ok(()));
    assert_eq!(register(&mut shard, with_correct_pin(5, 9)), Ok(3));
    let closed_sessions = shard.effects.closed_sessions.iter();
    let closed_sessions: Vec<_> = closed_sessions
        .map(|(_, device, reason)| (device.0, *reason))
        .collect();
    let expected_reason = Code::RegisteredElsewhere;
    assert_eq!(
        closed_sessions,
        [(1, expected_reason), (2, expected_reason)]
    );
    let former_device = shard
        .reader()
        .former_device(PHONE.into(), 1)
        .unwrap()
        .unwrap();
    assert_eq!(
        (former_device.reason(), former_device.key_hash[0]),
        (expected_reason, 1)
    );

    let user = shard.user(PHONE);
    assert_eq!((user.devices.len(), user.devices[0].cursor_seq), (1, 2));
    assert_eq!(user.idle_device_job, None);
    // The message that no device acknowledged. A notice would name the former owner's devices.
    assert_eq!(shard.seqs(PHONE), [3]);
    assert_eq!(shard.ack(PHONE, 1, 3), Err(Code::Unauthenticated));
    assert_eq!(shard.ack(PHONE, 3, 3), Ok((3, false)));
    let watermark = |index| {
        (
            "alice".into(),
            Status::Delivered,
            first_ref(shard.now_ms) + index,
            vec![],
        )
    };
    assert_eq!(pending_receipts(&shard), [1, 2].map(watermark));
}

#[test]
fn contacts_survive_registration_only_with_the_lock_code() {
    for (mut shard, code) in [(registered_shard(), ""), (locked_shard(), "right")] {
        for (user, peer, action) in [
            (PHONE, "bob", Subscription::Subscribe),
            ("bob", PHONE, Subscription::Subscribed),
            ("alice", PHONE, Subscription::Subscribe),
        ] {
            let subscribe = Subscribe {
                user: user.into(),
                by_device: 0,
                peer: peer.into(),
                action: action.into(),
            };
            assert_eq!(shard.execute(Command::Subscribe(subscribe)), Ok(false));
            shard.drain_outbox();
        }
        assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
        let command = Register {
            lock_hash: Bytes::from_static(code.as_bytes()),
            ..with_correct_pin(1, 9)
        };
        assert_eq!(register(&mut shard, command), Ok(2));
        shard.drain_outbox();

        let is_kept = !code.is_empty();
        let contact = |user, peer| {
            shard
                .reader()
                .contact(UserRef::new(user), UserRef::new(peer))
                .unwrap()
                .unwrap()
        };
        assert_eq!(contact(PHONE, "bob").is_listed, is_kept);
        assert_eq!(contact(PHONE, "alice").is_pending_in, is_kept);
        assert_eq!(contact("bob", PHONE).is_subscriber, is_kept);
        assert_eq!(contact("alice", PHONE).is_pending_out, is_kept);
        // The queued notices would reveal the contacts. Only the same owner is told about the
        // replaced device.
        let mut slice = shard
            .reader()
            .entries(PHONE.into(), 1, 99, u64::MAX)
            .unwrap();
        slice.remove_own_copies(DeviceId(2), &mut Vec::new());
        assert_eq!(slice.entries.len(), usize::from(is_kept));
    }
}

#[test]
fn lock_code_is_required_and_wrong_codes_back_off() {
    let mut shard = locked_shard();
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    let with_lock_code = |code: &'static str| Register {
        lock_hash: Bytes::from_static(code.as_bytes()),
        ..with_correct_pin(1, 9)
    };
    let locked = |delay_ms| Err((Code::Locked, delay_ms));
    assert_eq!(
        register(&mut shard, with_wrong_pin(1, 1)),
        Err((Code::WrongPin, 0))
    );
    assert_eq!(register(&mut shard, with_lock_code("")), locked(0));
    for (code, delay_ms) in [("one", MINUTE_MS), ("two", 2 * MINUTE_MS)] {
        assert_eq!(register(&mut shard, with_lock_code(code)), locked(delay_ms));
        shard.now_ms += 1;
        assert_eq!(
            register(&mut shard, with_lock_code(code)),
            locked(delay_ms - 1)
        );
        assert_eq!(
            register(&mut shard, with_lock_code("right")),
            locked(delay_ms - 1)
        );
        shard.now_ms += delay_ms;
        assert_eq!(
            register(&mut shard, with_lock_code(code)),
            locked(0),
            "the same wrong code should count only once"
        );
    }
    assert_eq!(register(&mut shard, with_lock_code("right")), Ok(2));
    assert_eq!(
        shard
            .reader()
            .account(PHONE.into())
            .unwrap()
            .registration_attempts,
        None
    );
}

/// A stolen device can neither change the lock nor trigger a backoff for the owner.
#[test]
fn changing_lock_requires_current_code() {
    let mut shard = locked_shard();
    let change_lock = |new, current| set_lock(1, new, current);
    assert_eq!(
        shard.execute(change_lock("right", "")),
        Ok(false),
        "a retry should succeed"
    );
    // Both the new code and the current code count as guesses. After a wrong guess, even the
    // correct code is subject to the backoff.
    for (new, current) in [("guess", ""), ("right", ""), ("thief", "right")] {
        assert_eq!(shard.execute(change_lock(new, current)), Err(Code::Locked));
    }
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    let owner_registration = Register {
        lock_hash: Bytes::from_static(b"right"),
        ..with_correct_pin(1, 9)
    };
    assert_eq!(register(&mut shard, owner_registration), Ok(2));
}

#[test]
fn lock_expires_after_one_week_of_inactivity() {
    for days in [7, 8] {
        let mut shard = locked_shard();
        // Removing the device must not release the lock immediately.
        assert_eq!(shard.execute(remove_device(PHONE, "phone")), Ok(false));
        shard.advance_days(days);
        assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
        let response = register(&mut shard, with_correct_pin(1, 9));
        match days {
            7 => assert_eq!(response, Err((Code::Locked, 0))),
            _ => assert_eq!(response, Ok(2)),
        }
    }
}

/// Regression test: someone with brief access to the phone linked a device, set the account's first
/// lock and removed the phone, locking out the number's owner. In this test, a stranger sets the
/// lock, and the owner tries to register again without the code, both before and after the lock
/// becomes active.
#[test]
fn first_lock_notifies_devices_and_activates_after_one_week() {
    for (delay_ms, response) in [
        (LOCK_ACTIVATION_DELAY_MS - 1, Ok(3)),
        (LOCK_ACTIVATION_DELAY_MS, Err((Code::Locked, 0))),
    ] {
        let mut shard = registered_shard();
        shard.add(PHONE, "stranger");
        assert_eq!(shard.execute(set_lock(2, "theirs", "")), Ok(false));
        assert_eq!(
            shard.execute(set_lock(2, "theirs", "")),
            Ok(false),
            "a retry should succeed"
        );
        let entries = shard
            .reader()
            .entries(PHONE.into(), 1, usize::MAX, u64::MAX);
        let entries = entries.unwrap().entries.into_iter();
        let notices = entries.filter_map(|(_, entry)| {
            let notice = Notice::decode(entry.envelope?.body).ok()?;
            notice.notice
        });
        let lock_changes: Vec<_> = notices
            .filter_map(|notice| match notice {
                NoticeKind::LockChanged(changed) => Some((changed.name, changed.is_set)),
                _ => None,
            })
            .collect();
        assert_eq!(lock_changes, [("stranger".to_owned(), true)]);

        // The owner cannot object during an outage.
        shard.now_ms += 9 * DAY_MS;
        shard.apply(Vec::new());
        shard.serve_for(delay_ms);
        assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
        assert_eq!(register(&mut shard, with_correct_pin(1, 9)), response);
        if response.is_ok() {
            let account = shard.reader().account(PHONE.into()).unwrap();
            assert!(
                account.lock_hash.is_empty(),
                "the stranger's lock should be removed"
            );
        }
    }
}

/// Regression test: the next owner of a phone number inherited the previous owner's contacts,
/// groups, blocked users, profile and messages.
#[test]
fn registration_after_long_inactivity_resets_account() {
    for (days, is_reset) in [(45, false), (46, true)] {
        let mut shard = registered_shard();
        touch_device(&mut shard);
        let user = PHONE.to_owned();
        let by_device = 1;
        let [contact, blocked] = ["alice", "bob"].map(str::to_owned);
        let profile = roost_proto::accounts::UpdateProfileRequest {
            name: Some("Ann".to_owned()),
            ..Default::default()
        };
        for command in [
            Command::SetContact(SetContact {
                user: user.clone(),
                by_device,
                peer: contact,
                ..SetContact::default()
            }),
            Command::SetBlocked(SetBlocked {
                user: user.clone(),
                by_device,
                peer: blocked,
                blocked: true,
            }),
            Command::SetProfile(SetProfile {
                user: user.clone(),
                by_device,
                update: Some(profile),
            }),
            create_group(GROUP, "alice", &[&user]),
        ] {
            assert_eq!(shard.execute(command), Ok(false));
            shard.relay_outbox();
        }
        shard.add(PHONE, "lost");
        let wipe = RemoveDevice {
            user: user.clone(),
            name: "lost".into(),
            wipe: true,
            ..RemoveDevice::default()
        };
        assert_eq!(shard.execute(Command::RemoveDevice(wipe)), Ok(false));
        shard.advance_days(days);
        let late_item = SendItem {
            sent_at_ms: shard.now_ms,
            ..item(1)
        };
        assert_eq!(
            shard.send_one("alice", PHONE, late_item),
            Ok(Status::Accepted)
        );
        assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
        assert_eq!(register(&mut shard, with_correct_pin(1, 9)), Ok(3));

        let reader = shard.reader();
        let is_retained = [
            !shard.named(rows::Block, PHONE).is_empty(),
            !reader
                .get_or_default(rows::Profile, PHONE.into())
                .unwrap()
                .name
                .is_empty(),
            !shard.named(rows::Membership, PHONE).is_empty(),
            !shard.seqs(PHONE).is_empty(),
        ];
        assert_eq!(
            is_retained,
            [false, false, !is_reset, !is_reset],
            "after {days} days"
        );
        assert_eq!(reader.contacts(PHONE.into()).unwrap(), []);
        let user = shard.user(PHONE);
        assert_eq!((user.devices.len(), user.suspended), (1, false));
        assert_eq!(user.incarnation, 1 + u64::from(is_reset));
        let former_devices = shard.all(rows::FormerDevice).into_iter();
        let reasons = Vec::from_iter(former_devices.map(|(_, row)| row.reason()));
        assert_eq!(reasons, [Code::RegisteredElsewhere, Code::DeviceWiped]);
        shard.relay_outbox();
        let members = shard.reader().group("group.friends".into()).unwrap().1;
        assert_eq!(members.len(), 2 - usize::from(is_reset));
    }
}

/// Regression test: after an administrator removed a stolen phone and a lock whose code had been
/// forgotten, the next registration erased the account.
#[test]
fn account_survives_removal_of_phone_and_lock() {
    let mut shard = locked_shard();
    assert_eq!(shard.execute(remove_device(PHONE, "phone")), Ok(false));
    assert_eq!(shard.execute(set_lock(0, "", "")), Ok(false));
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    assert_eq!(register(&mut shard, with_correct_pin(1, 9)), Ok(2));
    assert_eq!(shard.user(PHONE).incarnation, 1);
}

#[test]
fn sign_up_state_is_deleted_one_day_after_last_request() {
    let mut shard = Shard::empty();
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    shard.now_ms += DAY_MS / 2;
    assert_eq!(request_pin(&mut shard, 2, 1), Ok(()));
    shard.now_ms += DAY_MS / 2;
    shard.run_jobs();
    assert_eq!(
        jobs(&shard).len(),
        1,
        "the newer request has not expired yet"
    );
    shard.now_ms += DAY_MS / 2;
    shard.run_jobs();
    assert_eq!(shard.row_names(), ["Applied row"]);
}

#[test]
fn sms_is_retried_until_pin_expires() {
    let mut shard = Shard::empty();
    assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
    let finish = |job, delay_ms| {
        Command::FinishJob(FinishJob {
            job: Some(job),
            retry_at_ms: NOON_MS + delay_ms,
            ..FinishJob::default()
        })
    };
    let (first, _) = jobs(&shard)[0];
    for _ in 0..2 {
        assert_eq!(shard.execute(finish(first, 5_000)), Ok(false));
        let (retry, job) = jobs(&shard)[0].clone();
        assert_eq!((retry.due_ms, job.failures), (NOON_MS + 5_000, 1));
    }
    let (retry, _) = jobs(&shard)[0];
    assert_eq!(shard.execute(finish(retry, PIN_TTL_MS)), Ok(false));
    assert_eq!(jobs(&shard).len(), 1, "only the cleanup job should remain");
    let (cleanup, _) = jobs(&shard)[0];
    assert_eq!(shard.execute(finish(cleanup, 0)), Err(Code::Invalid));
}

/// After a SIM swap, the new device must not learn what the account has sent or received.
#[test]
fn registration_discards_the_history() {
    let mut shard = Shard::new();
    shard.limits.history_ms = DAY_MS;
    shard.add(PHONE, "phone");
    shard.add(PHONE, "tablet");
    shard.send_one("bob", PHONE, item(1)).unwrap();
    shard.ack(PHONE, 1, 1).unwrap();
    shard.send_one("bob", PHONE, item(2)).unwrap();
    // The copy of this message is queued behind an undelivered message.
    shard.send_one(PHONE, "bob", item(1)).unwrap();
    shard.ack("bob", 1, 1).unwrap();
    shard.drain_outbox();
    request_pin(&mut shard, 1, 1).unwrap();
    register(&mut shard, with_correct_pin(1, 1)).unwrap();
    assert_eq!(super::history::received_ids(&shard, PHONE), ["m2"]);
    shard.add(PHONE, "laptop");
    assert_eq!(super::history::received_ids(&shard, PHONE), ["m2"]);
    let user = shard.user(PHONE);
    assert_eq!((user.history.entries, user.receipts.bytes), (0, 0));
}

/// An edit repeats its message, so the next owner of a number gets it only with that message.
#[test]
fn next_owner_gets_no_edits_of_acknowledged_messages() {
    use roost_proto::v1::{Reference, Relation};
    for (chat, has_waiting) in [(PHONE, true), (PHONE, false), (GROUP, true), (GROUP, false)] {
        let mut shard = registered_shard();
        shard
            .execute(create_group(GROUP, "alice", &[PHONE]))
            .unwrap();
        shard.drain_outbox();
        let mut position = 0;
        let mut send = |shard: &mut Shard, edited_seq: Option<u64>| {
            position += 1;
            let relates_to = edited_seq.map(|seq| Reference {
                relation: Relation::Edit.into(),
                author: "alice".to_owned(),
                message_ref: cursor_at(seq),
            });
            let item = SendItem {
                relates_to: relates_to.map(Box::new),
                sent_at_ms: shard.now_ms,
                ..item(position)
            };
            let seq = shard.accept("alice", chat, item);
            shard.drain_outbox();
            seq
        };
        let acknowledged = send(&mut shard, None);
        shard
            .ack(PHONE, 1, shard.user(PHONE).queue.next_seq - 1)
            .unwrap();
        let waiting = has_waiting.then(|| send(&mut shard, None));
        request_pin(&mut shard, 2, 2).unwrap();
        register(&mut shard, with_correct_pin(2, 2)).unwrap();
        let mut is_edit_delivered = |shard: &mut Shard, seq| {
            let end = shard.user(PHONE).queue.next_seq;
            send(shard, Some(seq));
            shard.user(PHONE).queue.next_seq > end
        };
        assert!(!is_edit_delivered(&mut shard, acknowledged), "{chat}");
        assert!(
            waiting.is_none_or(|seq| is_edit_delivered(&mut shard, seq)),
            "{chat}"
        );
    }
}
