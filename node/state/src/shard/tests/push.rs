//! Which devices are woken, how often, and what ends a wake-up.

use roost_base::types::{DeviceId, UserId};
use roost_proto::accounts::PushService;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    DeviceName, FinishJob, JobId, RunJob, SendItem, SetPush, TouchDevice, Wake, WakeDevices, job,
};
use roost_proto::v1::{Code, Status};

use crate::shard::is_external;
use crate::testing::harness::*;

const MINUTE_MS: u64 = 60_000;

fn set_push(service: PushService, token: &str) -> Command {
    Command::SetPush(SetPush {
        user: "bob".to_owned(),
        by_device: 1,
        service: service.into(),
        token: token.to_owned(),
    })
}

/// Bob's phone can be woken.
fn shard() -> Shard {
    let mut shard = Shard::new();
    let set = set_push(PushService::Webhook, "token");
    assert_eq!(shard.done(set), Ok(false));
    shard
}

fn say(shard: &mut Shard, number: u64, urgent: bool) {
    let item = SendItem {
        urgent,
        ttl_ms: if urgent { MINUTE_MS } else { TTL_MS },
        ..item(number)
    };
    assert_eq!(shard.say("alice", "bob", item), Ok(Status::Accepted));
}

/// Plans the wake-ups that the shard has named, as the leader does while Bob is away.
fn plan(shard: &mut Shard) {
    let asleep = std::mem::take(&mut shard.effects.asleep).into_iter();
    let devices = asleep.map(|(user, device)| DeviceName {
        user: user.to_string(),
        device: device.0,
    });
    let devices = devices.collect();
    assert_eq!(
        shard.done(Command::WakeDevices(WakeDevices { devices })),
        Ok(false)
    );
}

/// The wake-ups that a worker must send.
fn wakes(shard: &Shard) -> Vec<(JobId, Wake)> {
    let jobs = shard.read().due_jobs(shard.now_ms, None, 99).unwrap();
    let jobs = jobs.into_iter().filter(|(id, job)| {
        is_external(*id, job, shard.now_ms, |name| shard.read().user(name)).unwrap()
    });
    let wakes = jobs.filter_map(|(id, job)| match job.job {
        Some(job::Job::Wake(wake)) => Some((id, wake)),
        _ => None,
    });
    wakes.collect()
}

fn finish(shard: &mut Shard, job: JobId, retry_at_ms: u64, token_is_invalid: bool) {
    let finish = Command::FinishJob(FinishJob {
        job: Some(job),
        retry_at_ms,
        token_is_invalid,
    });
    assert_eq!(shard.done(finish), Ok(false));
}

#[test]
fn a_device_is_woken_once_until_it_is_back() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    let bob = (UserId::parse("bob").unwrap(), DeviceId(1));
    assert_eq!(shard.effects.asleep, [bob]);
    plan(&mut shard);
    let (id, wake) = wakes(&shard).remove(0);
    assert_eq!(wake.target.unwrap().token, "token");
    finish(&mut shard, id, 0, false);
    say(&mut shard, 2, false);
    assert_eq!(shard.effects.asleep, [], "one wake-up is enough");
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    say(&mut shard, 3, false);
    plan(&mut shard);
    assert_eq!(wakes(&shard).len(), 1);
    // The device is back before the push service has answered.
    assert_eq!(shard.ack("bob", 1, 3), Ok((3, false)));
    assert_eq!(shard.read().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// Goal: a device whose push was lost gets its messages some day, and a phone that lies in a drawer costs few pushes.
#[test]
fn a_lost_push_is_repeated_after_longer_and_longer_pauses() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    plan(&mut shard);
    for days in [1, 2, 4, 8] {
        let (id, _) = wakes(&shard).remove(0);
        finish(&mut shard, id, 0, false);
        shard.now_ms += days * DAY_MS - 1;
        assert_eq!(wakes(&shard), []);
        shard.now_ms += 1;
    }
    // A push service that does not answer is asked again soon, also now.
    let (id, _) = wakes(&shard).remove(0);
    let retry_ms = shard.now_ms + MINUTE_MS;
    finish(&mut shard, id, retry_ms, false);
    shard.now_ms = retry_ms;
    let (id, _) = wakes(&shard).remove(0);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.read().due_jobs(u64::MAX, None, 9).unwrap(), []);
    finish(&mut shard, id, 0, false);
    assert_eq!(shard.read().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// Goal: no job names a user whose account is erased.
#[test]
fn the_wake_ups_of_an_account_end_with_it() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    plan(&mut shard);
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(shard.read().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// The message may have expired, so that there is nothing to acknowledge.
#[test]
fn a_device_that_has_connected_is_back() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    plan(&mut shard);
    let see = Command::TouchDevice(TouchDevice {
        user: "bob".to_owned(),
        device: 1,
        has_left: false,
    });
    assert_eq!(shard.done(see), Ok(false));
    say(&mut shard, 2, false);
    assert_eq!(shard.effects.asleep.len(), 1);
}

#[test]
fn a_call_wakes_a_device_again_but_not_all_the_time() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    plan(&mut shard);
    say(&mut shard, 2, true);
    plan(&mut shard);
    let urgent = wakes(&shard);
    assert_eq!(urgent.len(), 1, "the call replaces the message's wake-up");
    assert!(urgent[0].1.urgent);
    assert_eq!(urgent[0].1.expires_ms, NOON_MS + MINUTE_MS);
    say(&mut shard, 3, true);
    assert_eq!(shard.effects.asleep, []);
    shard.now_ms += MINUTE_MS;
    assert_eq!(wakes(&shard), [], "nobody calls any more");
    let jobs = vec![urgent[0].0];
    assert_eq!(shard.done(Command::RunJob(RunJob { jobs })), Ok(false));
    assert_eq!(
        shard.effects.asleep.len(),
        1,
        "the first message still waits"
    );
    say(&mut shard, 4, true);
    assert_eq!(shard.effects.asleep.len(), 1);
}

#[test]
fn an_invalid_token_is_forgotten() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    plan(&mut shard);
    let (id, _) = wakes(&shard).remove(0);
    finish(&mut shard, id, 0, true);
    say(&mut shard, 2, false);
    assert_eq!(shard.effects.asleep, []);
    // A device that has got a new token meanwhile keeps it.
    assert_eq!(shard.done(set_push(PushService::Fcm, "new")), Ok(false));
    say(&mut shard, 3, false);
    plan(&mut shard);
    let (id, _) = wakes(&shard).remove(0);
    assert_eq!(shard.done(set_push(PushService::Fcm, "newer")), Ok(false));
    finish(&mut shard, id, 0, true);
    say(&mut shard, 4, false);
    plan(&mut shard);
    assert_eq!(wakes(&shard)[0].1.target.as_ref().unwrap().token, "newer");
    assert_eq!(
        shard.done(set_push(PushService::Unspecified, "")),
        Ok(false)
    );
    assert_eq!(wakes(&shard), []);
    say(&mut shard, 5, false);
    assert_eq!(shard.effects.asleep, []);
    let long = "x".repeat(crate::shard::TOKEN_BYTES_MAX + 1);
    let rejected = shard.done(set_push(PushService::Fcm, &long));
    assert_eq!(rejected, Err(Code::TooLarge));
}

/// Goal: after a week in which the push service took nothing, the next message tries again.
#[test]
fn a_wake_up_that_nobody_takes_ends() {
    let mut shard = shard();
    say(&mut shard, 1, false);
    plan(&mut shard);
    let (id, _) = wakes(&shard).remove(0);
    finish(&mut shard, id, NOON_MS + MINUTE_MS, false);
    shard.now_ms += MINUTE_MS;
    let (again, _) = wakes(&shard).remove(0);
    assert_eq!(again.number, id.number);
    shard.now_ms += 7 * DAY_MS;
    assert_eq!(wakes(&shard), []);
    let jobs = vec![again];
    assert_eq!(shard.done(Command::RunJob(RunJob { jobs })), Ok(false));
    // The chain is forgotten by now.
    let now = SendItem {
        id: "later".to_owned(),
        producer_id: 2,
        sent_at_ms: shard.now_ms,
        ..item(1)
    };
    assert_eq!(shard.say("alice", "bob", now), Ok(Status::Accepted));
    assert_eq!(shard.effects.asleep.len(), 1);
}
