//! App users, app groups and service accounts.

use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::service_change::Change;
use roost_proto::storage::*;
use roost_proto::v1::{Code, GroupRole, Status};

use crate::shard::TOKEN_LIFE_MAX_MS;
use crate::testing::shard_fixture::*;

const ANN: &str = "user.ann";
const TEAM: &str = "group.app.team";

/// Logs Ann in with a token issued at noon. Returns her device number.
pub(super) fn log_in(shard: &mut Shard, token: u8, key: u8) -> Result<u32, Code> {
    let device = TokenDevice {
        name: format!("browser-{key}"),
        key_hash: vec![key; 32].into(),
        token_hash: vec![token; 32].into(),
        expires_ms: NOON_MS + TOKEN_LIFE_MAX_MS,
        issued_ms: NOON_MS,
        record: Default::default(),
    };
    match shard.apply_one(add_user(ANN, Some(device))) {
        outcome::Outcome::Device(added) => Ok(added.device),
        outcome::Outcome::Rejected(error) => Err(error.code()),
        other => panic!("expected a device outcome, got {other:?}"),
    }
}

pub(super) fn add_user(user: &str, device: Option<TokenDevice>) -> Command {
    Command::AddAppUser(AddAppUser {
        user: user.into(),
        name: "Ann".into(),
        device,
        removes_avatar: false,
    })
}

pub(super) fn change_service(service: &str, change: Change) -> Command {
    Command::ChangeService(ChangeService {
        user: service.into(),
        key_hash: vec![9; 32].into(),
        change: Some(ServiceChange {
            change: Some(change),
        }),
    })
}

fn webhook(url: &str) -> Change {
    Change::Webhook(Webhook {
        url: url.into(),
        salt: 1,
        wants_events: false,
    })
}

/// Returns the scheduled webhook calls with their failure counts.
fn webhook_jobs(shard: &Shard) -> Vec<(JobId, u32)> {
    let jobs = shard
        .reader()
        .due_jobs(u64::MAX, None, 99)
        .unwrap()
        .into_iter();
    let calls = jobs.filter(|(_, row)| matches!(row.job, Some(job::Job::CallWebhook(_))));
    calls.map(|(id, job)| (id, job.failures)).collect()
}

fn finish_job(shard: &mut Shard, job: JobId, retry_at_ms: u64) {
    let finish_job = Command::FinishJob(FinishJob {
        job: Some(job),
        retry_at_ms,
        token_is_invalid: false,
    });
    assert_eq!(shard.execute(finish_job), Ok(false));
}

#[test]
fn token_adds_only_one_device() {
    let mut shard = Shard::new();
    assert_eq!(log_in(&mut shard, 1, 1), Ok(1));
    assert_eq!(log_in(&mut shard, 1, 1), Ok(1));
    assert_eq!(log_in(&mut shard, 1, 2), Err(Code::Forbidden));
    assert_eq!(log_in(&mut shard, 2, 2), Ok(2));
    assert_eq!(shard.seqs(ANN), [1], "the first device should be notified");
    assert_eq!(log_in(&mut shard, 1, 2), Err(Code::Forbidden));

    assert_eq!(shard.execute(remove_device(ANN, "browser-1")), Ok(false));
    assert_eq!(log_in(&mut shard, 1, 1), Err(Code::Forbidden));
    shard.now_ms += TOKEN_LIFE_MAX_MS;
    assert_eq!(log_in(&mut shard, 3, 3), Err(Code::Unauthenticated));
}

#[test]
fn token_cannot_take_over_other_accounts() {
    let mut shard = Shard::new();
    for other in ["alice", "+4915100000001", TEAM] {
        assert_eq!(shard.execute(add_user(other, None)), Err(Code::Invalid));
    }
    for user in [ANN, "+4915100000001", TEAM] {
        let result = shard.execute(change_service(user, webhook("https://example.com")));
        assert_eq!(result, Err(Code::Invalid));
    }
}

#[test]
fn messages_queue_until_first_login_and_suspension_blocks_login() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(add_user(ANN, None)), Ok(false));
    assert_eq!(shard.send_one("bob", ANN, item(1)), Ok(Status::Accepted));
    for (suspended, response) in [(true, Err(Code::Suspended)), (false, Ok(1))] {
        let user = ANN.into();
        let suspend = Command::Suspend(Suspend { user, suspended });
        assert_eq!(shard.execute(suspend), Ok(false));
        assert_eq!(log_in(&mut shard, 1, 1), response);
    }
    assert_eq!(shard.user(ANN).devices[0].cursor_seq, 0);
    assert_eq!(shard.seqs(ANN), [1]);
}

#[test]
fn login_at_device_limit_replaces_oldest_device() {
    let mut shard = Shard::new();
    shard.limits.devices_max = 2;
    for number in 1..=3 {
        assert_eq!(log_in(&mut shard, number, number), Ok(number.into()));
    }
    let devices = shard.user(ANN).devices.into_iter();
    assert_eq!(
        devices.map(|device| device.device).collect::<Vec<_>>(),
        [2, 3]
    );
}

#[test]
fn only_service_accounts_manage_app_groups() {
    let mut shard = Shard::new();
    let edit = |add: &[&str]| GroupEdit {
        name: "Team".into(),
        add: add.iter().map(ToString::to_string).collect(),
        ..GroupEdit::default()
    };
    let manage = |group, add| in_group(group, "billing", Action::EditAsService(edit(add)));
    assert_eq!(
        shard.execute(create_group(TEAM, "bob", &[])),
        Err(Code::Invalid)
    );
    assert_eq!(shard.execute(manage(GROUP, &["bob"])), Err(Code::Invalid));
    assert_eq!(
        shard.execute(manage(TEAM, &["+4915100000001"])),
        Err(Code::Invalid)
    );
    for add in [&["alice"], &["alice"], &["bob"]] {
        assert_eq!(shard.execute(manage(TEAM, add)), Ok(false));
        shard.drain_outbox();
    }
    let (_, members) = shard.reader().group(TEAM.into()).unwrap();
    let members: Vec<_> = members
        .values()
        .map(|row| (&row.user[..], row.role()))
        .collect();
    let member = GroupRole::Member;
    assert_eq!(members, [("alice", member), ("bob", member)]);
    assert_eq!(shard.send_one("bob", TEAM, item(1)), Ok(Status::Accepted));
    let edit_by_alice = in_group(TEAM, "alice", Action::Edit(edit(&["carol"])));
    assert_eq!(shard.execute(edit_by_alice), Err(Code::Forbidden));
}

/// A message that arrives at any point during a webhook call triggers another call, and no job
/// remains once the queue is empty.
#[test]
fn webhook_has_one_job_while_entries_are_pending() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.execute(change_service("bot", webhook("https://a"))),
        Ok(false)
    );
    assert_eq!(webhook_jobs(&shard), []);
    assert_eq!(shard.send_one("bob", "bot", item(1)), Ok(Status::Accepted));
    let [(first, 0)] = webhook_jobs(&shard)[..] else {
        panic!("expected exactly one webhook job");
    };
    finish_job(&mut shard, first, NOON_MS + 1_000);
    assert_eq!(shard.send_one("bob", "bot", item(2)), Ok(Status::Accepted));
    let [(retry, 1)] = webhook_jobs(&shard)[..] else {
        panic!("a new message must not reset the backoff");
    };
    assert_eq!(retry.due_ms, NOON_MS + 1_000);

    assert_eq!(shard.ack("bot", 1, 1), Ok((1, false)));
    for _ in 0..2 {
        finish_job(&mut shard, retry, 0);
    }
    let [(next, 0)] = webhook_jobs(&shard)[..] else {
        panic!("expected exactly one webhook job for the second message");
    };
    assert_eq!(next.due_ms, NOON_MS);
    // The node crashes after acking the message, without finishing the job.
    assert_eq!(shard.ack("bot", 1, 2), Ok((2, false)));
    shard.run_jobs();
    assert_eq!(webhook_jobs(&shard), []);
    assert_eq!(shard.send_one("bob", "bot", item(3)), Ok(Status::Accepted));
    assert_eq!(webhook_jobs(&shard).len(), 1);
}

#[test]
fn messages_stay_queued_while_webhook_is_unset() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(change_service("bot", webhook(""))), Ok(false));
    assert_eq!(shard.send_one("bob", "bot", item(1)), Ok(Status::Accepted));
    for (url, job_count) in [("https://a", 1), ("", 0), ("https://b", 1)] {
        assert_eq!(
            shard.execute(change_service("bot", webhook(url))),
            Ok(false)
        );
        assert_eq!(webhook_jobs(&shard).len(), job_count, "{url}");
    }
    assert_eq!(shard.execute(remove_account("bot")), Ok(false));
    assert_eq!(webhook_jobs(&shard), []);
}
