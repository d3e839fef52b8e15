//! Nothing that an author does evades a deletion, a suspension or a withdrawal.

use roost_base::auth::ClusterSecret;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::*;
use roost_proto::v1::{Code, Cursor, Kind, Reference, Relation, Status};

use super::app_users::{add_user, log_in};
use super::counter_invariants::assert_counters_match_rows;
use super::history::has_body;
use super::sign_up::{PHONE as EVE, pin_request, register, with_correct_pin};
use crate::rows;
use crate::shard::delivery::withdrawal::STEP_ROWS_MAX;
use crate::testing::shard_fixture::*;

const ANN: &str = "+4915100000001";
const CLUB: &str = "group.club";
const FILE: &str = "a";

/// An attempt by an author to keep a message or its file available.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Evasion {
    SendFileBefore,
    SendFileOftenBefore,
    SendFileElsewhereOftenBefore,
    SendFileAfter,
    ShareLate,
    Edit,
    ShareOnlyWithReporter,
    EditAsOtherIncarnation,
    EditBackdated,
    EditAsNextOwner,
    EditTheEdit,
    DeleteFirst,
    RemoveDevice,
    RegisterAgain,
    RemoveReporter,
    Leave,
    CreateGroupAgain,
    EraseAccount,
}

const EVASIONS: [Evasion; 18] = [
    Evasion::SendFileBefore,
    Evasion::SendFileOftenBefore,
    Evasion::SendFileElsewhereOftenBefore,
    Evasion::SendFileAfter,
    Evasion::ShareLate,
    Evasion::Edit,
    Evasion::ShareOnlyWithReporter,
    Evasion::EditAsOtherIncarnation,
    Evasion::EditBackdated,
    Evasion::EditAsNextOwner,
    Evasion::EditTheEdit,
    Evasion::DeleteFirst,
    Evasion::RemoveDevice,
    Evasion::RegisterAgain,
    Evasion::RemoveReporter,
    Evasion::Leave,
    Evasion::CreateGroupAgain,
    Evasion::EraseAccount,
];

/// Returns a shard on which Eve owns a group with Ann.
fn club() -> Shard {
    let mut shard = Shard::new();
    shard.add(ANN, "phone");
    shard.add(EVE, "phone");
    shard
        .execute(create_group(CLUB, EVE, &[ANN, "bob"]))
        .unwrap();
    shard.drain_outbox();
    shard
}

/// Returns a message that is the first of its own producer.
fn message(number: u64, body: &'static str) -> SendItem {
    SendItem {
        id: number.to_string(),
        producer_id: number,
        body: body.into(),
        ..item(1)
    }
}

fn revision(number: u64, relation: Relation, author: &str, seq: u64) -> SendItem {
    let message_ref = Some(Cursor {
        incarnation: 0,
        seq,
    });
    SendItem {
        relates_to: Some(Box::new(Reference {
            relation: relation.into(),
            author: author.into(),
            message_ref,
        })),
        ..message(number, "hello")
    }
}

fn change_file(shard: &mut Shard, step: Step) {
    let change = ChangeMedia {
        user: EVE.into(),
        by_device: 0,
        id: FILE.into(),
        step: Some(step),
    };
    shard.execute(Command::ChangeMedia(change)).unwrap();
}

fn remove_from_club(shard: &mut Shard, users: &[&str]) {
    let edit = GroupEdit {
        remove: users.iter().map(ToString::to_string).collect(),
        ..GroupEdit::default()
    };
    shard
        .execute(in_group(CLUB, EVE, Action::Edit(edit)))
        .unwrap();
}

fn delete_reported(chat: &str, author: &str, seq: u64) -> Command {
    let (author, to) = (author.to_owned(), chat.to_owned());
    if chat != CLUB {
        let from = author;
        return Command::DeleteMessage(DeleteMessage { from, to, seq });
    }
    let action = Some(moderation::Action::DeleteReported(ReportedMessage {
        author,
        seq,
    }));
    in_group(CLUB, "shop", Action::Moderate(Moderation { action }))
}

fn suspend(user: &str, suspended: bool) -> Command {
    let user = user.to_owned();
    Command::Suspend(Suspend { user, suspended })
}

fn withdraw(user: &str) -> Command {
    Command::WithdrawMessages(WithdrawMessages { user: user.into() })
}

/// Lets Eve send an abusive file to `chat` with these evasions. Returns the message's seq.
fn abuse(shard: &mut Shard, chat: &str, does: impl Fn(Evasion) -> bool) -> u64 {
    use Evasion::*;
    let with_file = |number, body| SendItem {
        kind: Kind::Data.into(),
        file_id: FILE.into(),
        ..message(number, body)
    };
    let send_file = |shard: &mut Shard, to, numbers: std::ops::Range<u64>| {
        for number in numbers {
            shard.accept(EVE, to, with_file(number, "other"));
        }
    };
    let reader = if does(ShareOnlyWithReporter) {
        ANN
    } else {
        chat
    };
    change_file(shard, Step::Begin(Media::default()));
    send_file(
        shard,
        "alice",
        100..100 + 64 * u64::from(does(SendFileElsewhereOftenBefore)),
    );
    shard.drain_outbox();
    if !does(ShareLate) {
        change_file(shard, Step::Share(reader.into()));
    }
    send_file(shard, chat, 10..10 + u64::from(does(SendFileBefore)));
    send_file(
        shard,
        chat,
        20..20 + 64 * u64::from(does(SendFileOftenBefore)),
    );
    let seq = shard.accept(EVE, chat, with_file(1, "hello"));
    send_file(shard, chat, 11..11 + u64::from(does(SendFileAfter)));
    let edit = |number| revision(number, Relation::Edit, EVE, seq);
    if does(Edit) {
        let edit_seq = shard.accept(EVE, chat, edit(2));
        if does(EditTheEdit) && chat == CLUB {
            shard
                .send_one(EVE, chat, revision(4, Relation::Edit, EVE, edit_seq))
                .ok();
        }
    }
    if does(EditAsOtherIncarnation) {
        let mut decoy = edit(5);
        let target = decoy.relates_to.as_mut().unwrap();
        target.message_ref.as_mut().unwrap().incarnation = 999;
        shard.send_one(EVE, chat, decoy).ok();
    }
    // The session sets `owner_since_ms`, but the client chooses the send time.
    for (evasion, number, owner_since_ms) in [
        (EditBackdated, 6, NOON_MS + 1),
        (EditBackdated, 7, NOON_MS + 1),
        (EditAsNextOwner, 8, NOON_MS + 2),
    ] {
        if does(evasion) {
            let edit = SendItem {
                owner_since_ms,
                ..edit(number)
            };
            shard.send_one(EVE, chat, edit).ok();
        }
    }
    if does(DeleteFirst) {
        let deletion = SendItem {
            body: "".into(),
            ..revision(9, Relation::Deletion, EVE, seq)
        };
        shard.accept(EVE, chat, deletion);
    }
    if does(RemoveDevice) {
        shard.add(EVE, "tablet");
        shard.execute(remove_device(EVE, "phone")).unwrap();
    }
    shard.drain_outbox();
    change_file(shard, Step::Share(reader.into()));
    if does(RegisterAgain) {
        shard.apply_one(pin_request(1, 1));
        register(shard, with_correct_pin(1, 1)).unwrap();
    }
    if does(RemoveReporter) {
        remove_from_club(shard, &[ANN, "bob"]);
    }
    if does(Leave) {
        remove_from_club(shard, &[EVE]);
    }
    if does(CreateGroupAgain) {
        shard.execute(create_group(CLUB, EVE, &[])).unwrap();
    }
    if does(EraseAccount) {
        shard.execute(remove_account(EVE)).unwrap();
    }
    shard.drain_outbox();
    seq
}

/// Covers every combination of up to two evasions, or three in a full run.
#[test]
fn deletion_removes_text_and_file_whatever_the_author_does() {
    let count_max = 2 + u32::from(crate::testing::is_full_run());
    let combinations = (0..1_u32 << EVASIONS.len()).filter(|bits| bits.count_ones() <= count_max);
    for (bits, chat) in combinations.flat_map(|bits| [(bits, ANN), (bits, CLUB)]) {
        let evasions = (0..).zip(EVASIONS).filter(|(bit, _)| bits >> bit & 1 == 1);
        let evasions: Vec<_> = evasions.map(|(_, evasion)| evasion).collect();
        let mut shard = club();
        let seq = abuse(&mut shard, chat, |it| evasions.contains(&it));
        let queue_end = shard.user(ANN).queue.next_seq;
        for _ in 0..2 {
            let result = shard.execute(delete_reported(chat, EVE, seq));
            assert_eq!(result, Ok(false), "{chat} {evasions:?}");
        }
        shard.drain_outbox();
        let deletions = shard.user(ANN).queue.next_seq - queue_end;
        let edit = shard.send_one(EVE, chat, revision(3, Relation::Edit, EVE, seq));
        let state = (
            deletions,
            edit.is_ok(),
            has_body(&shard),
            shard.all(rows::Media).len(),
        );
        assert_eq!(state, (1, false, false, 0), "{chat} {evasions:?}");
        assert_counters_match_rows(&shard);
    }
}

/// Some clients show an edit of an unknown message as a new one.
#[test]
fn direct_edit_can_be_deleted_by_its_own_seq() {
    let mut shard = club();
    let seq = shard.accept(EVE, ANN, revision(1, Relation::Edit, EVE, 1 << 52));
    shard.execute(delete_reported(ANN, EVE, seq)).unwrap();
    shard.drain_outbox();
    assert!(!has_body(&shard));
}

#[test]
fn deletion_spares_the_files_of_other_users() {
    for leavers in [&["bob"][..], &["bob", EVE]] {
        let mut shard = club();
        abuse(&mut shard, CLUB, |it| it == Evasion::SendFileOftenBefore);
        let seq = shard.accept("bob", CLUB, message(1, "reported"));
        for user in leavers {
            remove_from_club(&mut shard, &[user]);
        }
        shard.execute(delete_reported(CLUB, "bob", seq)).unwrap();
        shard.drain_outbox();
        assert_eq!(shard.all(rows::Media).len(), 1, "{leavers:?}");
    }
}

#[test]
fn report_with_the_wrong_author_deletes_nothing() {
    let mut shard = club();
    let seq = shard.accept("bob", CLUB, message(1, "hello"));
    assert_eq!(
        shard.execute(delete_reported(CLUB, EVE, seq)),
        Err(Code::NotFound)
    );
}

/// Covers every order of these steps, for both ways to log in.
#[test]
fn suspension_lasts_until_it_is_lifted() {
    const APP_USER: &str = "user.ann";
    for (user, sequence) in [APP_USER, EVE]
        .into_iter()
        .flat_map(|user| (0..5_u32.pow(4)).map(move |it| (user, it)))
    {
        let mut shard = Shard::empty();
        assert_eq!(shard.execute(suspend(user, true)), Err(Code::NotFound));
        shard.add(user, "first");
        let mut is_suspended = false;
        for step in (0..4).map(|digit| sequence / 5_u32.pow(digit) % 5) {
            let command = match step {
                0 | 1 => suspend(user, step == 0),
                2 => remove_account(user),
                3 if user == APP_USER => add_user(user, None),
                3 => add(user, "first"),
                _ => Command::ReplayLockout(ReplayLockout {
                    user: user.into(),
                    user_hash: ClusterSecret::default().user_hash(user).0.to_vec().into(),
                    tokens: None,
                    suspended: Some(true),
                }),
            };
            shard.apply_one(command);
            is_suspended = [true, false, is_suspended, is_suspended, true][step as usize];
        }
        let result = if user == APP_USER {
            log_in(&mut shard, 1, 1).err()
        } else {
            shard.apply_one(pin_request(1, 1));
            register(&mut shard, with_correct_pin(1, 1))
                .err()
                .map(|it| it.0)
        };
        assert_eq!(
            result,
            is_suspended.then_some(Code::Suspended),
            "{user} {sequence}"
        );
    }
}

fn bodies(shard: &Shard, user: &str) -> Vec<String> {
    let slice = shard.reader().entries(user.into(), 1, usize::MAX, u64::MAX);
    let messages = slice
        .unwrap()
        .entries
        .into_iter()
        .filter_map(|it| it.1.envelope);
    let messages = messages.filter(|it| it.kind() == Kind::Text);
    messages
        .map(|it| String::from_utf8_lossy(&it.body).into_owned())
        .collect()
}

fn run_jobs_for(shard: &mut Shard, seconds: u64) {
    for _ in 0..seconds {
        shard.run_jobs();
        shard.now_ms += 1_000;
    }
}

#[test]
fn withdrawal_takes_only_the_senders_undelivered_messages() {
    for is_erased in [false, true] {
        let mut shard = club();
        shard.add("bob", "laptop");
        let seq = shard.accept(EVE, "bob", message(1, "delivered"));
        shard
            .ack("bob", 1, shard.user("bob").queue.last_seq())
            .unwrap();
        shard.accept(EVE, "bob", message(2, "hello"));
        shard.accept("alice", "bob", message(1, "innocent"));
        // This queue takes several steps, and comes before Bob's.
        let items = (1..=2 * STEP_ROWS_MAX as u64).map(item).collect();
        let (from, to) = (EVE.into(), "alice".into());
        shard.send(Send {
            from,
            device: 1,
            to,
            items,
            ..Send::default()
        });
        shard.accept(EVE, CLUB, message(1, "hello"));
        shard.accept(EVE, "bob", revision(3, Relation::Deletion, EVE, seq + 99));
        shard.drain_outbox();
        assert_eq!(shard.execute(withdraw(EVE)), Err(Code::Invalid));
        if is_erased {
            shard.execute(remove_account(EVE)).unwrap();
        }
        shard.execute(suspend(EVE, true)).unwrap();
        shard.execute(withdraw(EVE)).unwrap();
        shard.drain_outbox();
        run_jobs_for(&mut shard, 3);
        assert!(!has_body(&shard));

        shard.execute(suspend(EVE, false)).unwrap();
        shard.accept(EVE, "alice", message(7, "later"));
        run_jobs_for(&mut shard, 25);
        for user in ["alice", "bob", ANN] {
            while shard.execute(expire(&[user])).unwrap() {}
        }
        assert_eq!(bodies(&shard, "bob"), ["delivered", "innocent", ""]);
        assert_eq!(bodies(&shard, "alice"), ["later"]);
        assert_eq!(
            shard.user("bob").queue.missed_seq,
            0,
            "no device is alerted"
        );
        let retry = shard.send_one(EVE, "bob", message(2, "hello"));
        assert_eq!(retry, Ok(Status::Expired));
        assert_eq!(shard.all(rows::Withdrawal), []);
        assert_counters_match_rows(&shard);
    }
}

#[test]
fn withdrawal_catches_a_fan_out_that_was_under_way() {
    let mut shard = club();
    shard.execute(suspend(EVE, true)).unwrap();
    shard.execute(withdraw(EVE)).unwrap();
    shard.accept(EVE, CLUB, message(1, "hello"));
    shard.drain_outbox();
    assert!(has_body(&shard));
    run_jobs_for(&mut shard, 11);
    assert!(!has_body(&shard));
}

#[test]
fn streamed_answer_takes_two_entries() {
    for chat in [ANN, CLUB] {
        let mut shard = club();
        let before = shard.user(ANN).queue.entries;
        let seq = shard.accept("bob", chat, message(1, "first"));
        for number in 2..50 {
            shard.accept("bob", chat, revision(number, Relation::Edit, "bob", seq));
            shard.drain_outbox();
        }
        assert_eq!(shard.user(ANN).queue.entries, before + 2);
        assert_eq!(bodies(&shard, ANN), ["", "hello"]);
        let mut slice = shard.reader().entries(ANN.into(), 1, 99, u64::MAX).unwrap();
        slice.remove_own_copies(roost_base::ids::DeviceId(1), &mut Vec::new());
        assert_eq!(slice.skipped, [], "the device sees no gap");
        assert_counters_match_rows(&shard);
    }
}

/// The verdict of the before-send hook applies only to an id that has no response yet.
#[test]
fn retry_keeps_its_response_whatever_the_session_says() {
    let verdicts = [None, Some(Code::PolicyViolation), Some(Code::Unavailable)];
    for (first, second) in verdicts
        .into_iter()
        .flat_map(|it| verdicts.map(|other| (it, other)))
    {
        let mut shard = Shard::new();
        let mut send = |verdict: Option<Code>, position| {
            let rejection = verdict.and_then(session_rejection);
            (shard.send_one(
                "alice",
                "bob",
                SendItem {
                    rejection,
                    ..item(position)
                },
            ))
            .err()
        };
        assert_eq!(send(first, 1), first);
        let last = if first == Some(Code::Unavailable) {
            second
        } else {
            first
        };
        assert_eq!(send(second, 1), last);
        assert_eq!(
            send(None, 2).is_some(),
            last == Some(Code::Unavailable),
            "order is kept"
        );
    }
}
