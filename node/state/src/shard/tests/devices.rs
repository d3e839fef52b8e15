//! Linking and removing devices, idle devices, blocking, and account suspension.

use bytes::Bytes;
use prost::Message as _;
use roost_proto::storage::command::Command;
use roost_proto::storage::*;
use roost_proto::v1::{Code, Kind, Notice, Status, notice};

use crate::rows;
use crate::shard::LINK_TTL_MS;

use crate::testing::shard_fixture::*;

fn create_link(by_device: u32, code: &'static str) -> Command {
    Command::CreateLinkCode(CreateLinkCode {
        user: "bob".into(),
        by_device,
        code_hash: Bytes::from_static(code.as_bytes()),
    })
}

/// Builds a command that adds a device to Bob's account with a link code.
fn link_device(name: &'static str, code: &'static str) -> AddDevice {
    AddDevice {
        user: "bob".into(),
        name: name.into(),
        key_hash: Bytes::from_static(name.as_bytes()),
        link_hash: Bytes::from_static(code.as_bytes()),
        ..AddDevice::default()
    }
}

fn add_device(shard: &mut Shard, add: AddDevice) -> Result<u32, Code> {
    match shard.apply_one(Command::AddDevice(add)) {
        outcome::Outcome::Device(added) => Ok(added.device),
        outcome::Outcome::Rejected(error) => Err(error.code()),
        other => panic!("expected a device outcome, got {other:?}"),
    }
}

fn block(peer: &str, blocked: bool) -> Command {
    Command::SetBlocked(SetBlocked {
        user: "bob".into(),
        by_device: 1,
        peer: peer.into(),
        blocked,
    })
}

fn touch_device(device: u32) -> Command {
    let user = "bob".into();
    Command::TouchDevice(TouchDevice {
        user,
        device,
        went_offline: false,
        push_job: None,
    })
}

/// Returns Bob's notices as (seq, event, device name).
fn notices(shard: &Shard) -> Vec<(u64, &'static str, String)> {
    let slice = shard
        .reader()
        .entries("bob".into(), 1, 99, u64::MAX)
        .unwrap();
    let notices = slice.entries.into_iter().filter_map(|(seq, entry)| {
        let envelope = entry.envelope.unwrap();
        if envelope.kind() != Kind::Notice {
            return None;
        }
        let notice = Notice::decode(envelope.body).unwrap();
        Some(match notice.notice.unwrap() {
            notice::Notice::DeviceAdded(device) => (seq, "added", device.name),
            notice::Notice::DeviceRemoved(device) if device.was_idle => (seq, "idle", device.name),
            notice::Notice::DeviceRemoved(device) => (seq, "removed", device.name),
            other => panic!("{other:?}"),
        })
    });
    notices.collect()
}

#[test]
fn link_code_adds_one_device_and_notifies_others() {
    let mut shard = Shard::new();
    assert_eq!(
        add_device(&mut shard, link_device("tv", "")),
        Ok(2),
        "an administrator does not need a link code"
    );
    assert_eq!(shard.execute(create_link(1, "code")), Ok(false));
    let rows_before = shard.rows();
    let rejection = Err(Code::WrongPin);
    assert_eq!(
        add_device(&mut shard, link_device("laptop", "other")),
        rejection
    );
    let unknown_user = AddDevice {
        user: "nobody".into(),
        ..link_device("laptop", "code")
    };
    assert_eq!(add_device(&mut shard, unknown_user), rejection);
    shard.now_ms += LINK_TTL_MS;
    assert_eq!(
        add_device(&mut shard, link_device("laptop", "code")),
        rejection
    );
    assert_eq!(shard.rows().len(), rows_before.len());

    assert_eq!(shard.execute(create_link(1, "code")), Ok(false));
    assert_eq!(add_device(&mut shard, link_device("laptop", "code")), Ok(3));
    assert_eq!(
        add_device(&mut shard, link_device("laptop", "code")),
        Ok(3),
        "a retry should return the same device"
    );
    assert_eq!(
        add_device(&mut shard, link_device("tablet", "code")),
        rejection
    );
    assert_eq!(notices(&shard), [(1, "added", "laptop".to_owned())]);
    assert_eq!(
        shard.user("bob").devices[2].cursor_seq,
        1,
        "the new device should not be notified of its own addition"
    );
}

/// Regression test: a removed device could relink with a code that it had obtained earlier.
#[test]
fn removing_device_revokes_link_code() {
    let mut shard = Shard::new();
    assert_eq!(add_device(&mut shard, link_device("stolen", "")), Ok(2));
    assert_eq!(shard.execute(create_link(2, "code")), Ok(false));
    assert_eq!(shard.execute(remove_device("bob", "stolen")), Ok(false));
    let result = add_device(&mut shard, link_device("thief", "code"));
    assert_eq!(result, Err(Code::WrongPin));
}

/// A notice does not generate receipts. It also does not delay the receipts of later messages if an
/// older device has not read it yet.
#[test]
fn notice_does_not_generate_or_delay_receipts() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(create_link(1, "code")), Ok(false));
    assert_eq!(add_device(&mut shard, link_device("laptop", "code")), Ok(2));
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 2, 2), Ok((2, false)));
    assert_eq!(pending_receipts(&shard), [delivered("alice", 1)]);
    assert_eq!(shard.execute(read("bob", 2, "", 1)), Err(Code::Invalid));
    shard.now_ms += TTL_MS + DAY_MS;
    assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
    assert_eq!(shard.seqs("bob"), [0; 0]);
    assert_eq!(pending_receipts(&shard), [delivered("alice", 1)]);
}

#[test]
fn full_queue_drops_notice() {
    let mut shard = Shard::new();
    shard.limits.queue_entries_max = 1;
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.execute(create_link(1, "code")), Ok(false));
    assert_eq!(add_device(&mut shard, link_device("laptop", "code")), Ok(2));
    assert_eq!(shard.seqs("bob"), [1]);
}

#[test]
fn password_device_cannot_manage_account() {
    let mut shard = Shard::new();
    let password_device = AddDevice {
        by_device: 1,
        has_password: true,
        link_hash: Bytes::new(),
        ..link_device("xmpp", "")
    };
    assert_eq!(add_device(&mut shard, password_device), Ok(2));
    let rows = shard.rows();
    assert_eq!(shard.execute(create_link(2, "code")), Err(Code::Forbidden));
    assert_eq!(
        shard.execute(create_link(3, "code")),
        Err(Code::Unauthenticated)
    );
    assert_eq!(shard.rows(), rows);
    // The device may still block other users.
    let block = Command::SetBlocked(SetBlocked {
        user: "bob".into(),
        by_device: 2,
        peer: "ann".into(),
        blocked: true,
    });
    assert_eq!(shard.execute(block), Ok(false));
}

#[test]
fn device_self_removal_is_idempotent() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    assert_eq!(shard.effects.reattach.len(), 1);
    let remove = Command::RemoveDevice(RemoveDevice {
        user: "bob".into(),
        name: "laptop".into(),
        by_device: 2,
        ..RemoveDevice::default()
    });
    assert_eq!(shard.execute(remove.clone()), Ok(false));
    assert_eq!(shard.effects.reattach.len(), 1);
    assert_eq!(shard.execute(remove), Ok(false));
    assert_eq!(notices(&shard), [(1, "removed", "laptop".to_owned())]);
}

#[test]
fn device_rename_is_idempotent() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    let rename = |name: &str, new_name: &str| {
        Command::RenameDevice(RenameDevice {
            user: "bob".into(),
            name: name.into(),
            new_name: new_name.into(),
            by_device: 1,
        })
    };
    assert_eq!(
        shard.execute(rename("laptop", "phone")),
        Err(Code::AlreadyExists)
    );
    assert_eq!(shard.execute(rename("laptop", "tv")), Ok(false));
    assert_eq!(shard.execute(rename("laptop", "tv")), Ok(false));
    assert_eq!(shard.execute(rename("laptop", "car")), Err(Code::NotFound));
    assert_eq!(shard.user("bob").devices[1].name, "tv");
}

#[test]
fn removes_idle_devices_except_last_one() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    shard.add("bob", "tv");
    let run_due_jobs = |shard: &mut Shard| {
        let due_jobs = shard.reader().due_jobs(shard.now_ms, None, 99).unwrap();
        let jobs: Vec<_> = due_jobs.into_iter().map(|(id, _)| id).collect();
        let count = jobs.len();
        assert_eq!(shard.execute(Command::RunJob(RunJob { jobs })), Ok(false));
        count
    };
    let device_names = |shard: &Shard| {
        let devices = shard.user("bob").devices.into_iter();
        devices.map(|device| device.name).collect::<Vec<_>>()
    };
    shard.advance_days(10);
    assert_eq!(shard.execute(touch_device(2)), Ok(false));
    assert_eq!(run_due_jobs(&mut shard), 0);
    shard.advance_days(21);
    assert_eq!(run_due_jobs(&mut shard), 1);
    assert_eq!(
        device_names(&shard),
        ["laptop"],
        "the most recently seen device should remain"
    );
    assert_eq!(shard.effects.closed_sessions.len(), 2);
    // The remaining device receives the notices.
    let removed_names = ["phone", "tv"].map(str::to_owned);
    let notified_names: Vec<_> = notices(&shard).into_iter().map(|notice| notice.2).collect();
    assert_eq!(notified_names, removed_names);
    shard.now_ms += 1000 * DAY_MS;
    assert_eq!(
        run_due_jobs(&mut shard),
        0,
        "no job should be scheduled for a single device"
    );
}

/// The time gap represents an outage, the age of a restored backup, or a clock jump.
#[test]
fn downtime_does_not_count_as_idle_time() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    shard.now_ms += 35 * DAY_MS;
    shard.run_jobs();
    assert_eq!(shard.user("bob").devices.len(), 2);
    shard.advance_days(31);
    shard.run_jobs();
    assert_eq!(shard.user("bob").devices.len(), 1);
}

#[test]
fn message_from_blocked_sender_is_never_reported_as_delivered() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    for _ in 0..2 {
        assert_eq!(shard.execute(block("alice", true)), Ok(false));
        assert_eq!(shard.user("bob").blocked_count, 1);
    }
    assert_eq!(shard.named(rows::Block, "bob"), [("alice".into(), ())]);
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.seqs("bob"),
        [1, 2],
        "expected one message and the block notice"
    );
    for _ in 0..2 {
        assert_eq!(shard.execute(block("alice", false)), Ok(false));
        assert_eq!(shard.user("bob").blocked_count, 0);
    }
    assert_eq!(
        shard.send_one("alice", "bob", item(3)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.ack("bob", 1, 4), Ok((4, false)));
    assert_eq!(shard.execute(read("bob", 1, "alice", 4)), Ok(false));
    assert_eq!(shard.send_one("alice", "bob", item(3)), Ok(Status::Read));
    assert_eq!(shard.send_one("alice", "bob", item(2)), Ok(Status::Expired));
    // The status stays the same even after Bob's account is recreated.
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    shard.add("bob", "phone");
    assert_eq!(shard.send_one("alice", "bob", item(2)), Ok(Status::Expired));
}

#[test]
fn suspended_account_is_rejected_but_still_receives_messages() {
    let mut shard = Shard::new();
    let suspend = |suspended| {
        let user = "bob".into();
        Command::Suspend(Suspend { user, suspended })
    };
    assert_eq!(shard.execute(suspend(true)), Ok(false));
    assert_eq!(shard.effects.closed_sessions[0].2, Code::Suspended);
    assert_eq!(shard.execute(create_link(1, "code")), Err(Code::Suspended));
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.execute(suspend(false)), Ok(false));
    assert_eq!(shard.execute(create_link(1, "code")), Ok(false));
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
}

#[test]
fn removing_account_deletes_its_settings() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    assert_eq!(shard.execute(block("alice", true)), Ok(false));
    assert_eq!(shard.execute(create_link(1, "code")), Ok(false));
    let remove = Command::RemoveAccount(RemoveAccount {
        user: "bob".into(),
        by_device: 1,
        ..RemoveAccount::default()
    });
    assert_eq!(shard.execute(remove.clone()), Ok(false));
    assert_eq!(shard.execute(remove), Ok(false));
    assert_eq!(
        shard.row_names(),
        ["Applied row", "User row", "FormerAccount row"]
    );
}

/// The laptop must not survive, or get the phone removed, by swapping names with it.
#[test]
fn removal_by_number_ignores_the_name() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    let remove = RemoveDevice {
        user: "bob".into(),
        name: "phone".into(),
        device: 2,
        by_device: 1,
        ..RemoveDevice::default()
    };
    shard.execute(Command::RemoveDevice(remove)).unwrap();
    let devices = shard.user("bob").devices;
    assert_eq!((devices.len(), devices[0].device), (1, 1));
}

#[test]
fn sign_out_needs_the_devices_key_hash_and_reveals_nothing() {
    let mut shard = Shard::new();
    let laptop = AddDevice {
        user: "bob".into(),
        name: "laptop".into(),
        key_hash: vec![7; 32].into(),
        ..AddDevice::default()
    };
    assert_eq!(add_device(&mut shard, laptop), Ok(2));
    for (user, by_device, key, devices) in [
        ("nobody", 2, 7, 2),
        ("bob", 2, 8, 2),
        ("bob", 1, 7, 2),
        ("bob", 0, 7, 2),
        ("bob", 2, 7, 1),
        ("bob", 2, 7, 1),
    ] {
        let sign_out = RemoveDevice {
            user: user.into(),
            by_device,
            key_hash: vec![key; 32].into(),
            ..RemoveDevice::default()
        };
        assert_eq!(shard.execute(Command::RemoveDevice(sign_out)), Ok(false));
        assert_eq!(shard.user("bob").devices.len(), devices);
    }
    assert_eq!(notices(&shard), [(1, "removed", "laptop".to_owned())]);
}

#[test]
fn wiped_device_is_woken_and_outlasts_later_wipes() {
    let mut shard = Shard::new();
    let wipe = |shard: &mut Shard, device| {
        shard.add("bob", "laptop");
        let set_push = SetPushTarget {
            user: "bob".into(),
            by_device: device,
            service: roost_proto::accounts::PushService::Fcm.into(),
            token: "token".into(),
        };
        assert_eq!(shard.execute(Command::SetPushTarget(set_push)), Ok(false));
        let remove = RemoveDevice {
            user: "bob".into(),
            device,
            wipe: true,
            ..RemoveDevice::default()
        };
        assert_eq!(shard.execute(Command::RemoveDevice(remove)), Ok(false));
    };
    wipe(&mut shard, 2);
    assert_eq!(shard.effects.closed_sessions[0].2, Code::DeviceWiped);
    shard.run_jobs();
    let jobs = shard.all(rows::Job);
    let [
        (
            _,
            Job {
                job: Some(job::Job::SendPush(push)),
                ..
            },
        ),
    ] = &jobs[..]
    else {
        panic!("expected one push for a worker, got {jobs:?}");
    };
    assert_eq!(push.kind(), PushKind::Silent);

    (3..=300).for_each(|device| wipe(&mut shard, device));
    assert_eq!(shard.all(rows::FormerDevice).len(), 256);
    for device in [2, 300] {
        assert_eq!(shard.ack("bob", device, 0), Err(Code::DeviceWiped));
    }
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    assert_eq!(shard.all(rows::Job), []);
}

fn wipe(shard: &mut Shard, user: &str, name: &str, device: u32) -> Result<bool, Code> {
    shard.execute(Command::RemoveDevice(RemoveDevice {
        user: user.into(),
        name: name.into(),
        device,
        wipe: true,
        ..RemoveDevice::default()
    }))
}

#[test]
fn wipe_succeeds_only_if_the_device_is_wiped() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    for (name, device) in [("laptop", 0), ("laptop", 0), ("", 2)] {
        assert_eq!(wipe(&mut shard, "bob", name, device), Ok(false));
    }
    shard.add("bob", "laptop");
    for _ in 0..2 {
        assert_eq!(shard.execute(remove_device("bob", "laptop")), Ok(false));
    }
    for (name, device) in [("laptop", 0), ("", 3), ("", 9)] {
        assert_eq!(wipe(&mut shard, "bob", name, device), Err(Code::NotFound));
    }
    assert_eq!(wipe(&mut shard, "bob", "", 2), Ok(false));
}

#[test]
fn replaced_device_can_be_wiped_only_by_the_same_owner() {
    use super::sign_up::{
        PHONE, register, registered_shard, request_pin, set_lock, with_correct_pin,
    };
    for (lock, outcome) in [("code", Ok(false)), ("", Err(Code::NotFound))] {
        let mut shard = registered_shard();
        assert_eq!(shard.execute(set_lock(1, lock, "")), Ok(false));
        shard.advance_days(1);
        request_pin(&mut shard, 2, 1).unwrap();
        let mut command = with_correct_pin(2, 2);
        command.lock_hash = lock.into();
        assert_eq!(register(&mut shard, command), Ok(2));
        assert_eq!(wipe(&mut shard, PHONE, "", 1), outcome);
        assert_eq!(
            shard.ack(PHONE, 1, 0) == Err(Code::DeviceWiped),
            outcome.is_ok()
        );
    }
}
