//! Push notifications: which devices get them, how often, and when they are canceled.
//! [`notifications`](super::notifications) checks that they mirror what is unread.

use roost_base::ids::{DeviceId, UserId};
use roost_proto::accounts::PushService;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    DeviceRef, FinishJob, JobId, MergeChatStates, PushKind, RunJob, SendItem, SendPush,
    SetPushTarget, TouchDevice, WakeDevices, job,
};
use roost_proto::v1::{ChatState, Code, Flag, Status};

use crate::shard::delivery::push_eligibility::{Arrival, Effect, Sender, decide};
use crate::shard::is_external;
use crate::testing::shard_fixture::*;

/// A name would be that of a service account, which needs no acceptance.
const ALICE: &str = "+15550001";
const MINUTE_MS: u64 = 60_000;

fn set_push(service: PushService, token: &str) -> Command {
    Command::SetPushTarget(SetPushTarget {
        user: "bob".to_owned(),
        by_device: 1,
        service: service.into(),
        token: token.to_owned(),
    })
}

/// Returns a shard on which Bob's phone has a push token.
pub(super) fn shard_with_push_token() -> Shard {
    let mut shard = Shard::new();
    let command = set_push(PushService::Webhook, "token");
    assert_eq!(shard.execute(command), Ok(false));
    shard
}

fn send_to_bob(shard: &mut Shard, number: u64, urgent: bool) {
    let item = SendItem {
        urgent,
        ttl_ms: if urgent { MINUTE_MS } else { TTL_MS },
        ..item(number)
    };
    assert_eq!(shard.send_one(ALICE, "bob", item), Ok(Status::Accepted));
}

fn send_to_bob_as(shard: &mut Shard, sender: &str) {
    assert_eq!(shard.send_one(sender, "bob", item(1)), Ok(Status::Accepted));
}

/// Makes Bob accept Alice's chat, and mute it or not.
fn set_chat_with_alice(shard: &mut Shard, is_muted: bool) {
    let flag = |is_set| Some(Flag::after(None, is_set, NOON_MS));
    let command = Command::MergeChatStates(MergeChatStates {
        user: "bob".to_owned(),
        by_device: 1,
        chats: vec![ChatState {
            chat: ALICE.to_owned(),
            accepted: flag(true),
            muted: flag(is_muted),
            ..ChatState::default()
        }],
    });
    assert_eq!(shard.execute(command), Ok(false));
}

/// Schedules the pushes that the shard requested, as the leader does while Bob is offline.
fn schedule_pushes(shard: &mut Shard) {
    let candidates = std::mem::take(&mut shard.effects.push_candidates).into_iter();
    let devices = candidates.map(|(user, device)| DeviceRef {
        user: user.to_string(),
        device: device.0,
    });
    let devices = devices.collect();
    assert_eq!(
        shard.execute(Command::WakeDevices(WakeDevices {
            devices,
            ..WakeDevices::default()
        })),
        Ok(false)
    );
}

/// Returns the pushes that are due for a worker to send.
pub(super) fn due_pushes(shard: &Shard) -> Vec<(JobId, SendPush)> {
    let jobs = shard.reader().due_jobs(shard.now_ms, None, 99).unwrap();
    let jobs = jobs.into_iter().filter(|(id, job)| {
        is_external(*id, job, shard.now_ms, |user_id| {
            shard.reader().user(user_id)
        })
        .unwrap()
    });
    let pushes = jobs.filter_map(|(id, job)| match job.job {
        Some(job::Job::SendPush(wake)) => Some((id, wake)),
        _ => None,
    });
    pushes.collect()
}

pub(super) fn finish_job(shard: &mut Shard, job: JobId, retry_at_ms: u64, token_is_invalid: bool) {
    let command = Command::FinishJob(FinishJob {
        job: Some(job),
        retry_at_ms,
        token_is_invalid,
    });
    assert_eq!(shard.execute(command), Ok(false));
}

fn touch(push_job: Option<JobId>) -> Command {
    Command::TouchDevice(TouchDevice {
        user: "bob".to_owned(),
        device: 1,
        went_offline: false,
        push_job,
    })
}

#[test]
fn decision_table() {
    use Effect::{Hidden, Shown, Update};
    use PushKind::{Alert, Call, Silent};
    use Sender::{Accepted, Own, Stranger};
    // The pushes for an ordinary and for an urgent message.
    let table = [
        (Shown, Accepted, [Some(Alert), Some(Call)]),
        (Shown, Stranger, [Some(Alert), Some(Alert)]),
        (Shown, Own, [None, Some(Call)]),
        (Hidden, Accepted, [Some(Silent), Some(Call)]),
        (Hidden, Stranger, [None, None]),
        (Hidden, Own, [None, Some(Call)]),
        (Update, Accepted, [None, None]),
        (Update, Stranger, [None, None]),
        (Update, Own, [None, None]),
    ];
    for (effect, sender, pushes) in table {
        for (is_urgent, push) in [false, true].into_iter().zip(pushes) {
            for is_muted in [false, true] {
                let arrival = Arrival {
                    effect,
                    sender,
                    is_urgent,
                    is_muted,
                };
                assert_eq!(decide(arrival), push.filter(|_| !is_muted), "{arrival:?}");
            }
        }
    }
}

#[test]
fn recipient_decides_with_the_chat_state() {
    let mut shard = shard_with_push_token();
    let mut number = 0;
    let mut push = |shard: &mut Shard, is_hidden, urgent| {
        number += 1;
        let item = SendItem {
            is_hidden,
            urgent,
            ..item(number)
        };
        assert_eq!(shard.send_one(ALICE, "bob", item), Ok(Status::Accepted));
        schedule_pushes(shard);
        shard.now_ms += 3_000;
        let kind = due_pushes(shard).pop().map(|(id, wake)| {
            finish_job(shard, id, 0, false);
            wake.kind()
        });
        // Finishing a job can make the device a candidate again.
        schedule_pushes(shard);
        assert_eq!(due_pushes(shard), [], "a push must not repeat at once");
        shard.ack("bob", 1, number).unwrap();
        kind
    };
    assert_eq!(push(&mut shard, true, true), None);
    assert_eq!(push(&mut shard, false, true), Some(PushKind::Alert));
    set_chat_with_alice(&mut shard, false);
    assert_eq!(push(&mut shard, true, false), Some(PushKind::Silent));
    assert_eq!(push(&mut shard, true, true), Some(PushKind::Call));
    set_chat_with_alice(&mut shard, true);
    assert_eq!(push(&mut shard, false, true), None);
}

/// A missed push must not silence a phone, and a busy chat must not flood it.
#[test]
fn later_messages_push_again_with_backoff() {
    let mut shard = shard_with_push_token();
    let mut number = 0;
    let mut send_two = |shard: &mut Shard| {
        for _ in 0..2 {
            number += 1;
            send_to_bob(shard, number, false);
            schedule_pushes(shard);
        }
    };
    send_to_bob_as(&mut shard, "carol");
    let bob = (UserId::parse("bob").unwrap(), DeviceId(1));
    assert_eq!(shard.effects.push_candidates, [bob]);
    schedule_pushes(&mut shard);
    for delay_s in [15, 30, 60] {
        let (id, wake) = due_pushes(&shard).remove(0);
        assert_eq!(wake.target.unwrap().token, "token");
        finish_job(&mut shard, id, 0, false);
        send_two(&mut shard);
        shard.now_ms += delay_s * 1000 - 1;
        assert_eq!(due_pushes(&shard), []);
        shard.now_ms += 1;
    }
    // The device reconnects before the push service responds.
    assert_eq!(shard.ack("bob", 1, 7), Ok((7, false)));
    assert_eq!(shard.reader().due_jobs(u64::MAX, None, 9).unwrap(), []);
    send_to_bob_as(&mut shard, "dave");
    schedule_pushes(&mut shard);
    assert_eq!(due_pushes(&shard).len(), 1);
}

/// A device whose push was lost eventually gets its messages, but only a few pushes are wasted on
/// an abandoned phone.
#[test]
fn lost_push_is_resent_with_exponential_backoff() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    for days in [1, 2, 4, 8] {
        let (id, _) = due_pushes(&shard).remove(0);
        finish_job(&mut shard, id, 0, false);
        shard.now_ms += days * DAY_MS - 1;
        assert_eq!(due_pushes(&shard), []);
        shard.now_ms += 1;
    }
    // Even after the backoff has grown, a request to an unresponsive push service is retried
    // quickly.
    let (id, _) = due_pushes(&shard).remove(0);
    let retry_ms = shard.now_ms + MINUTE_MS;
    finish_job(&mut shard, id, retry_ms, false);
    shard.now_ms = retry_ms;
    let (id, _) = due_pushes(&shard).remove(0);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.reader().due_jobs(u64::MAX, None, 9).unwrap(), []);
    finish_job(&mut shard, id, 0, false);
    assert_eq!(shard.reader().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// After an account is erased, no job refers to its user.
#[test]
fn removing_account_cancels_its_pushes() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    assert_eq!(shard.reader().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// Reconnecting re-enables pushes without an ack, because the message may have expired and left
/// nothing to acknowledge.
#[test]
fn reconnecting_reenables_pushes() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    let (job, _) = due_pushes(&shard).remove(0);
    finish_job(&mut shard, job, 0, false);
    assert_eq!(shard.execute(touch(Some(job))), Ok(false));
    send_to_bob(&mut shard, 2, false);
    assert_eq!(shard.effects.push_candidates.len(), 1);
}

/// A connection is recorded with a delay. By then, the device may be offline again with a new
/// message pending.
#[test]
fn recording_an_earlier_connection_keeps_a_later_push() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    let (job_at_login, _) = due_pushes(&shard).remove(0);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    send_to_bob(&mut shard, 2, false);
    schedule_pushes(&mut shard);
    for push_job in [Some(job_at_login), None] {
        assert_eq!(shard.execute(touch(push_job)), Ok(false));
        assert_eq!(due_pushes(&shard).len(), 1);
    }
}

#[test]
fn urgent_message_triggers_new_push_with_rate_limit() {
    let mut shard = shard_with_push_token();
    set_chat_with_alice(&mut shard, false);
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    send_to_bob(&mut shard, 2, true);
    schedule_pushes(&mut shard);
    let urgent_pushes = due_pushes(&shard);
    assert_eq!(
        urgent_pushes.len(),
        1,
        "the urgent push should replace the regular push"
    );
    assert_eq!(urgent_pushes[0].1.kind(), PushKind::Call);
    assert_eq!(urgent_pushes[0].1.expires_ms, NOON_MS + MINUTE_MS);
    let hidden_call = SendItem {
        urgent: true,
        is_hidden: true,
        ..item(3)
    };
    shard.send_one(ALICE, "bob", hidden_call).unwrap();
    assert_eq!(shard.effects.push_candidates, []);
    shard.now_ms += MINUTE_MS;
    assert_eq!(
        due_pushes(&shard),
        [],
        "the urgent push should have expired"
    );
    let jobs = vec![urgent_pushes[0].0];
    assert_eq!(shard.execute(Command::RunJob(RunJob { jobs })), Ok(false));
    assert_eq!(
        shard.effects.push_candidates.len(),
        1,
        "the first message is still pending and should trigger a push"
    );
    send_to_bob(&mut shard, 4, true);
    assert_eq!(shard.effects.push_candidates.len(), 1);
}

#[test]
fn invalid_token_is_removed() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    let (id, _) = due_pushes(&shard).remove(0);
    finish_job(&mut shard, id, 0, true);
    send_to_bob(&mut shard, 2, false);
    assert_eq!(shard.effects.push_candidates, []);
    // A token that the device registered in the meantime is retained.
    assert_eq!(shard.execute(set_push(PushService::Fcm, "new")), Ok(false));
    send_to_bob(&mut shard, 3, false);
    schedule_pushes(&mut shard);
    let (id, _) = due_pushes(&shard).remove(0);
    assert_eq!(
        shard.execute(set_push(PushService::Fcm, "newer")),
        Ok(false)
    );
    finish_job(&mut shard, id, 0, true);
    send_to_bob(&mut shard, 4, false);
    schedule_pushes(&mut shard);
    assert_eq!(
        due_pushes(&shard)[0].1.target.as_ref().unwrap().token,
        "newer"
    );
    assert_eq!(
        shard.execute(set_push(PushService::Unspecified, "")),
        Ok(false)
    );
    assert_eq!(due_pushes(&shard), []);
    send_to_bob(&mut shard, 5, false);
    assert_eq!(shard.effects.push_candidates, []);
    let long_token = "x".repeat(crate::shard::TOKEN_BYTES_MAX + 1);
    let result = shard.execute(set_push(PushService::Fcm, &long_token));
    assert_eq!(result, Err(Code::TooLarge));
}

/// After the push service has failed for a week, the next message triggers a new attempt.
#[test]
fn undeliverable_push_expires() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    let (id, _) = due_pushes(&shard).remove(0);
    finish_job(&mut shard, id, NOON_MS + MINUTE_MS, false);
    shard.now_ms += MINUTE_MS;
    let (retry, _) = due_pushes(&shard).remove(0);
    assert_eq!(retry.number, id.number);
    shard.now_ms += 7 * DAY_MS;
    assert_eq!(due_pushes(&shard), []);
    let jobs = vec![retry];
    assert_eq!(shard.execute(Command::RunJob(RunJob { jobs })), Ok(false));
    // The producer has expired by now.
    let message = SendItem {
        id: "later".to_owned(),
        producer_id: 2,
        sent_at_ms: shard.now_ms,
        ..item(1)
    };
    assert_eq!(shard.send_one(ALICE, "bob", message), Ok(Status::Accepted));
    assert_eq!(shard.effects.push_candidates.len(), 1);
}

#[test]
fn stranger_cannot_alert_without_leaving_a_message() {
    let mut shard = shard_with_push_token();
    let item = SendItem {
        ttl_ms: 1,
        ..item(1)
    };
    shard.send_one("+4915100000009", "bob", item).unwrap();
    assert!(shard.effects.push_candidates.is_empty());
}

#[test]
fn registering_a_token_keeps_the_pending_push_and_ends_the_old_devices() {
    let mut shard = shard_with_push_token();
    send_to_bob(&mut shard, 1, false);
    schedule_pushes(&mut shard);
    for token in ["token", "rotated"] {
        shard
            .execute(set_push(PushService::Webhook, token))
            .unwrap();
        schedule_pushes(&mut shard);
        assert_eq!(due_pushes(&shard).len(), 1, "{token}");
    }
    shard.add("bob", "same phone");
    let command = Command::SetPushTarget(SetPushTarget {
        user: "bob".to_owned(),
        by_device: 2,
        service: PushService::Webhook.into(),
        token: "rotated".to_owned(),
    });
    shard.execute(command).unwrap();
    let devices = shard.user("bob").devices;
    assert_eq!(
        Vec::from_iter(devices.iter().map(|it| it.has_push)),
        [false, true]
    );
}

#[test]
fn missed_call_is_followed_by_an_alert() {
    let mut shard = shard_with_push_token();
    set_chat_with_alice(&mut shard, false);
    send_to_bob(&mut shard, 1, false);
    send_to_bob(&mut shard, 2, true);
    schedule_pushes(&mut shard);
    let (job, _) = due_pushes(&shard).remove(0);
    finish_job(&mut shard, job, 0, false);
    shard.now_ms += MINUTE_MS;
    assert_eq!(due_pushes(&shard)[0].1.kind(), PushKind::Alert);
}
