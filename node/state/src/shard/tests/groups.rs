//! Groups: who gets their messages, in which order, and who may change them.

use prost::Message as _;
use roost_base::types::ShardId;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupEdit, GroupReceipts, OutboxHead, SendItem, SetBlocked, SetContact,
};
use roost_proto::v1::{
    Code, Envelope, GroupMember, GroupNotice, GroupRole, Kind, Notice, Receipt, Status, notice,
};

use crate::shard::engine::outbox::COPIES_MAX;
use crate::shard::groups::group_receipts::{MEMBERS_MAX, count};
use crate::shard::groups::management::NAMES_MAX;
use crate::shard::shown_member;
use crate::storage::keys::Key;
use crate::storage::{Batch as Writes, Column, Store as _, value};
use crate::testing::harness::*;

/// Alice has created a group with Bob and Carol; Dave has an account.
fn shard() -> Shard {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    shard.add("dave", "phone");
    assert_eq!(shard.done(create(&["bob", "carol"])), Ok(false));
    shard.settle();
    shard
}

fn create(members: &[&str]) -> Command {
    change_by("alice", true, "Friends", members, &[])
}

fn change(by: &str, add: &[&str], remove: &[&str]) -> Command {
    change_by(by, false, "", add, remove)
}

fn change_by(by: &str, creates: bool, name: &str, add: &[&str], remove: &[&str]) -> Command {
    let owned = |users: &[&str]| users.iter().map(ToString::to_string).collect();
    let edit = GroupEdit {
        name: name.into(),
        add: owned(add),
        remove: owned(remove),
        ..GroupEdit::default()
    };
    let action = if creates {
        Action::Create
    } else {
        Action::Edit
    };
    in_group(GROUP, by, action(edit))
}

fn member(user: &str, role: GroupRole) -> GroupMember {
    GroupMember {
        user: user.into(),
        role: role.into(),
        is_invited: false,
    }
}

fn give(by: &str, user: &str, role: GroupRole) -> Command {
    let edit = GroupEdit {
        roles: vec![member(user, role)],
        ..GroupEdit::default()
    };
    in_group(GROUP, by, Action::Edit(edit))
}

fn members(shard: &Shard) -> Vec<GroupMember> {
    let (_, members) = shard.read().group(GROUP).unwrap();
    members.iter().map(|(_, row)| shown_member(row)).collect()
}

fn queue(shard: &Shard, user: &str) -> Vec<Envelope> {
    let slice = shard.read().entries(user, 1, 9999, u64::MAX).unwrap();
    let envelopes = slice.entries.into_iter().map(|(_, entry)| entry.envelope);
    envelopes.flatten().collect()
}

/// The ids and senders of the group's messages, and their places in it.
fn messages(shard: &Shard, user: &str) -> Vec<(String, String, u64)> {
    let queue = queue(shard, user).into_iter();
    let messages = queue.filter(|it| it.group == GROUP && it.kind() != Kind::Notice);
    messages
        .map(|it| (it.id, it.from, it.message_ref.unwrap().seq))
        .collect()
}

fn notices(shard: &Shard, user: &str) -> Vec<notice::Notice> {
    let notices = queue(shard, user).into_iter();
    let notices = notices.filter(|it| it.kind() == Kind::Notice);
    notices
        .map(|it| Notice::decode(it.body).unwrap().notice.unwrap())
        .collect()
}

fn memberships(shard: &Shard, user: &str) -> Vec<(String, String)> {
    shard.read().memberships(user).unwrap()
}

#[test]
fn every_other_member_gets_a_message_once_and_in_the_groups_order() {
    let mut shard = shard();
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("bob", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", GROUP, item(2)), Ok(Status::Accepted));
    shard.pump();
    // Places 1 and 2 hold two notices: a user was invited, and a user has joined.
    let at = |from: &str, id: &str, place| (id.to_owned(), from.to_owned(), place);
    let [first, second, third] = [
        at("alice", "m1", 3),
        at("bob", "m1", 4),
        at("alice", "m2", 5),
    ];
    assert_eq!(messages(&shard, "alice"), std::slice::from_ref(&second));
    assert_eq!(messages(&shard, "bob"), [first.clone(), third.clone()]);
    assert_eq!(messages(&shard, "carol"), [first, second, third]);
    assert_eq!(messages(&shard, "dave"), []);
}

fn news(added: &[&str], removed: &[&str]) -> notice::Notice {
    let owned = |users: &[&str]| users.iter().map(ToString::to_string).collect();
    notice::Notice::GroupChanged(GroupNotice {
        group: GROUP.into(),
        name: "Friends".into(),
        by: "alice".into(),
        added: owned(added),
        removed: owned(removed),
        ..GroupNotice::default()
    })
}

#[test]
fn members_learn_of_changes_and_know_their_groups() {
    let mut shard = shard();
    let membership = (GROUP.to_owned(), "Friends".to_owned());
    for user in ["alice", "bob", "carol"] {
        let told = [news(&[user], &[]), news(&["bob", "carol"], &[])];
        assert_eq!(notices(&shard, user), told);
        assert_eq!(memberships(&shard, user), std::slice::from_ref(&membership));
    }
    assert_eq!(shard.done(change("alice", &["dave"], &["bob"])), Ok(false));
    shard.settle();
    assert_eq!(memberships(&shard, "bob"), []);
    assert_eq!(memberships(&shard, "dave"), [membership]);
    assert_eq!(notices(&shard, "dave"), [news(&["dave"], &[])]);
    assert_eq!(notices(&shard, "bob")[2..], [news(&[], &["bob"])]);
    let told = [news(&[], &["bob"]), news(&["dave"], &[])];
    assert_eq!(notices(&shard, "carol")[2..], told);
    assert_eq!(shard.say("bob", GROUP, item(1)), Err(Code::NotFound));
    assert_eq!(shard.say("dave", GROUP, item(1)), Ok(Status::Accepted));
    shard.pump();
    assert_eq!(messages(&shard, "bob"), []);
    assert_eq!(messages(&shard, "carol").len(), 1);
}

/// Goal: a message that comes before the answer of the new member's shard reaches the new member, behind the notice about the group.
#[test]
fn a_new_member_gets_what_is_written_before_its_shard_has_answered() {
    let mut shard = shard();
    assert_eq!(shard.done(change("alice", &["dave"], &[])), Ok(false));
    assert!(members(&shard)[3].is_invited);
    assert_eq!(shard.say("bob", GROUP, item(1)), Ok(Status::Accepted));
    shard.settle();
    assert!(!members(&shard)[3].is_invited);
    let kinds: Vec<Kind> = queue(&shard, "dave").iter().map(Envelope::kind).collect();
    assert_eq!(kinds, [Kind::Notice, Kind::Text]);
}

/// Goal: users without an account cost as much as they are, not its square, and the members hear nothing of them. Method: the bytes that
/// the shards tell each other, for many of them and for four times as many.
#[test]
fn the_work_for_users_without_an_account_grows_with_their_number() {
    let cost = |count: usize| {
        let mut shard = shard();
        let before = ["alice", "bob"].map(|user| queue(&shard, user).len());
        let many: Vec<_> = (0..count).map(|n| format!("nobody{n}")).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        assert_eq!(shard.done(change("alice", &many, &[])), Ok(false));
        assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
        let bytes = shard.settle();
        assert_eq!(members(&shard).len(), 3);
        let after = ["alice", "bob"].map(|user| queue(&shard, user).len());
        assert_eq!(after, [before[0], before[1] + 1], "only the message");
        assert_eq!(shard.ack("bob", 1, 3), Ok((3, false)));
        assert_eq!(shard.ack("carol", 1, 3), Ok((3, false)));
        shard.settle();
        assert_eq!(told(&shard, "alice").len(), 1, "delivered to all members");
        bytes
    };
    let (few, many) = (cost(200), cost(800));
    assert!(many < 5 * few, "{few} and {many} bytes");
}

/// Goal: a shard that does not answer does not keep the others from being told who has joined.
#[test]
fn members_hear_of_new_ones_although_a_shard_does_not_answer() {
    let mut shard = shard();
    assert_eq!(
        shard.done(change("alice", &["dave", "nobody"], &[])),
        Ok(false)
    );
    let asked = shard.outbox_of(ShardId(0).copies());
    shard.one(inbound(ShardId(0).copies(), asked));
    let mut responses = shard.outbox();
    for (_, response) in &mut responses {
        if let Some(Content::GroupResponse(response)) = &mut response.content {
            response.absent.clear();
        }
    }
    shard.one(inbound(ShardId(0), responses));
    let heard = |shard: &Shard| notices(shard, "bob").contains(&news(&["dave"], &[]));
    assert!(!heard(&shard));
    shard.now_ms += 1_000;
    shard.run_jobs();
    shard.pump();
    assert!(heard(&shard));
}

/// The last owner may leave: the oldest administrator or member takes over. A group without members is erased.
#[test]
fn roles_decide_who_may_change_a_group_but_everybody_may_leave() {
    let mut shard = shard();
    for rejected in [
        change("bob", &["dave"], &[]),
        change("bob", &[], &["carol"]),
        change_by("bob", false, "Bob's", &[], &["bob"]),
        give("bob", "bob", GroupRole::Admin),
    ] {
        assert_eq!(shard.done(rejected), Err(Code::Forbidden));
    }
    assert_eq!(
        shard.done(give("alice", "carol", GroupRole::Admin)),
        Ok(false)
    );
    assert_eq!(shard.done(change("carol", &["dave"], &[])), Ok(false));
    assert_eq!(shard.done(change("carol", &[], &["dave"])), Ok(false));
    for rejected in [
        change("carol", &[], &["alice"]),
        give("carol", "bob", GroupRole::Admin),
    ] {
        assert_eq!(shard.done(rejected), Err(Code::Forbidden));
    }
    let stranger = change("dave", &["dave"], &[]);
    assert_eq!(shard.done(stranger), Err(Code::NotFound));
    assert_eq!(shard.done(change("alice", &[], &["alice"])), Ok(false));
    let left = [
        member("bob", GroupRole::Member),
        member("carol", GroupRole::Owner),
    ];
    assert_eq!(members(&shard), left);
    assert_eq!(shard.done(change("carol", &[], &["carol"])), Ok(false));
    assert_eq!(members(&shard), [member("bob", GroupRole::Owner)]);
    assert_eq!(shard.done(change("bob", &[], &["bob"])), Ok(false));
    shard.settle();
    assert_eq!(shard.read().user(GROUP).unwrap(), None);
    assert_eq!(members(&shard), []);
    assert_eq!(shard.say("bob", GROUP, item(1)), Err(Code::NotFound));
}

#[test]
fn a_code_lets_people_join_until_a_member_is_removed() {
    let mut shard = shard();
    let invite = |by, hash: &'static str| in_group(GROUP, by, Action::Invite(hash.into()));
    let join = |by, hash: &'static str| in_group(GROUP, by, Action::Join(hash.into()));
    assert_eq!(shard.done(join("dave", "")), Err(Code::NotFound));
    assert_eq!(shard.done(join("dave", "first")), Err(Code::NotFound));
    assert_eq!(shard.done(invite("bob", "first")), Err(Code::Forbidden));
    assert_eq!(shard.done(invite("alice", "first")), Ok(false));
    assert_eq!(shard.done(invite("alice", "second")), Ok(false));
    assert_eq!(shard.done(join("dave", "first")), Err(Code::NotFound));
    assert_eq!(shard.done(join("dave", "second")), Ok(false));
    shard.settle();
    assert_eq!(
        members(&shard).last(),
        Some(&member("dave", GroupRole::Member))
    );
    // The code goes on while members leave by themselves, and ends when one is removed.
    assert_eq!(shard.done(change("dave", &[], &["dave"])), Ok(false));
    assert_eq!(shard.done(join("dave", "second")), Ok(false));
    assert_eq!(shard.done(change("alice", &[], &["dave"])), Ok(false));
    let again = join("dave", "second");
    assert_eq!(shard.done(again), Err(Code::NotFound));
}

/// The new account may belong to another person. The group forgets the old one, and its members are told.
#[test]
fn an_account_that_is_erased_leaves_its_groups() {
    let mut shard = shard();
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.done(remove_account("carol")), Ok(false));
    shard.add("carol", "phone");
    shard.settle();
    assert_eq!(queue(&shard, "carol"), []);
    assert_eq!(members(&shard).len(), 2);
    let told = notices(&shard, "bob");
    let Some(notice::Notice::GroupChanged(told)) = told.last() else {
        panic!("{told:?}");
    };
    assert_eq!(
        (&told.by[..], &told.removed[..]),
        ("carol", &["carol".to_owned()][..])
    );
}

/// Goal: nobody can be pulled into a group by somebody he has blocked, and an address without account is no member.
#[test]
fn users_without_account_or_with_a_block_are_not_added() {
    let mut shard = shard();
    let block = SetBlocked {
        user: "dave".into(),
        peer: "alice".into(),
        blocked: true,
        ..SetBlocked::default()
    };
    assert_eq!(shard.done(Command::SetBlocked(block)), Ok(false));
    let before = queue(&shard, "dave").len();
    assert_eq!(
        shard.done(change("alice", &["dave", "nobody"], &[])),
        Ok(false)
    );
    assert_eq!(members(&shard).len(), 5);
    shard.settle();
    assert_eq!(members(&shard).len(), 3);
    assert_eq!(queue(&shard, "dave").len(), before);
}

#[test]
fn a_group_may_be_for_reading_only() {
    let mut shard = shard();
    let edit = GroupEdit {
        only_admins_post: Some(true),
        ..GroupEdit::default()
    };
    let only_admins = in_group(GROUP, "alice", Action::Edit(edit));
    assert_eq!(shard.done(only_admins), Ok(false));
    assert_eq!(shard.say("bob", GROUP, item(1)), Err(Code::Forbidden));
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
}

/// The receipts that a sender has for its messages in the group: status and seqs.
fn told(shard: &Shard, user: &str) -> Vec<(Status, u64, u64)> {
    let receipts = shard.receipts(user).into_iter();
    let of_group = receipts.filter(|receipt| receipt.peer == GROUP);
    let ranges = of_group.flat_map(|receipt: Receipt| {
        let status = receipt.status();
        let exactly = receipt.ranges.into_iter();
        exactly.map(move |range| (status, range.first, range.last))
    });
    ranges.collect()
}

fn ack_all(shard: &mut Shard, user: &str) {
    let last = *shard.seqs(user).last().unwrap();
    assert_eq!(shard.ack(user, 1, last), Ok((last, false)));
    shard.pump();
    shard.pump();
}

fn read_group(shard: &mut Shard, user: &str, seq: u64) {
    assert_eq!(shard.done(read_in_group(user, 1, seq)), Ok(false));
    shard.pump();
    shard.pump();
}

/// Goal: the sender is told when the last member has a message, and when the last one has read it, once each.
#[test]
fn a_sender_is_told_when_everybody_has_a_message() {
    let mut shard = shard();
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("bob", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", GROUP, item(2)), Ok(Status::Accepted));
    shard.pump();
    ack_all(&mut shard, "bob");
    assert_eq!(told(&shard, "alice"), []);
    let ticks: GroupReceipts = shard.read().group_ticks(GROUP, 3).unwrap().unwrap();
    assert_eq!((count(&ticks.recipients), count(&ticks.delivered)), (2, 1));
    ack_all(&mut shard, "carol");
    let delivered = [(Status::Delivered, 3, 3), (Status::Delivered, 5, 5)];
    assert_eq!(told(&shard, "alice"), delivered);
    assert_eq!(told(&shard, "bob"), [], "Alice does not have it");
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Delivered));

    read_group(&mut shard, "bob", 3);
    read_group(&mut shard, "carol", 5);
    assert_eq!(told(&shard, "alice")[2..], [(Status::Read, 3, 3)]);
    read_group(&mut shard, "bob", 5);
    assert_eq!(told(&shard, "alice")[3..], [(Status::Read, 5, 5)]);
    assert_eq!(shard.say("alice", GROUP, item(2)), Ok(Status::Read));
}

#[test]
fn a_member_without_room_is_named_to_the_sender() {
    let mut shard = shard();
    shard.limits.queue_entries_max = 1;
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    shard.pump();
    shard.limits = limits();
    shard.pump();
    let told = notices(&shard, "alice");
    let Some(notice::Notice::Undelivered(told)) = told.last() else {
        panic!("{told:?}");
    };
    assert_eq!(
        (&told.id[..], &told.members[..]),
        ("m1", &["bob".to_owned(), "carol".to_owned()][..])
    );
}

/// Goal: a device that was added later acknowledges a message, and what older devices still miss is not dropped from a full queue.
#[test]
fn a_full_queue_keeps_undelivered_messages_of_groups() {
    let mut shard = shard();
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    shard.pump();
    shard.add("bob", "laptop");
    assert_eq!(shard.say("carol", "bob", item(1)), Ok(Status::Accepted));
    let last = *shard.seqs("bob").last().unwrap();
    assert_eq!(shard.ack("bob", 2, last), Ok((last, false)));
    shard.limits.queue_entries_max = shard.user("bob").entries;
    while shard.say("dave", "bob", item(1)) == Err(Code::Overloaded) {}
    assert_eq!(messages(&shard, "bob").len(), 1);
}

/// A message that no device has when its time is over is gone from the queues of all members, and is never delivered to everybody.
#[test]
fn a_message_to_a_group_disappears_when_its_time_is_over() {
    let mut shard = shard();
    let short = SendItem {
        ttl_ms: TTL_MS / 2,
        ..item(1)
    };
    assert_eq!(shard.say("alice", GROUP, short), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", GROUP, item(2)), Ok(Status::Accepted));
    shard.pump();
    ack_all(&mut shard, "bob");
    shard.now_ms += TTL_MS / 2;
    assert_eq!(shard.done(expire(&["bob", "carol"])), Ok(false));
    shard.pump();
    let left: Vec<_> = messages(&shard, "carol").into_iter().collect();
    assert_eq!(left, [("m2".to_owned(), "alice".to_owned(), 4)]);
    ack_all(&mut shard, "carol");
    assert_eq!(told(&shard, "alice"), [(Status::Delivered, 4, 4)]);
}

/// Found by fuzzing: such a group ended at once, and was created again by a repeated command.
#[test]
fn a_group_does_not_begin_without_its_owner() {
    let mut shard = Shard::new();
    for (by, remove) in [("alice", &["alice"][..]), (GROUP, &[])] {
        let create = change_by(by, true, "Friends", &[], remove);
        assert_eq!(shard.done(create), Err(Code::Invalid));
    }
}

#[test]
fn a_group_has_a_bound() {
    let mut shard = shard();
    let many: Vec<_> = (0..=NAMES_MAX).map(|n| format!("user{n}")).collect();
    let many: Vec<_> = many.iter().map(String::as_str).collect();
    assert_eq!(shard.done(change("alice", &many, &[])), Err(Code::Invalid));
    assert_eq!(
        shard.done(change("alice", &many[1..], &[])),
        Err(Code::QueueFull)
    );
    assert_eq!(shard.done(change("alice", &many[4..], &[])), Ok(false));
    assert_eq!(members(&shard).len(), MEMBERS_MAX);
}

/// Goal: members of a shard that is out of reach keep nobody in a group, and learn of a removal later. Method: the outbox says that it is
/// full of messages, and then that it is full of notices, too.
#[test]
fn a_member_can_always_be_removed_and_can_always_leave() {
    let mut shard = shard();
    let fill = |shard: &Shard, rows| {
        let key = Key::OutboxHead(HOME, ShardId(0).copies()).encode();
        let head: OutboxHead =
            value::get(&shard.store, &Key::OutboxHead(HOME, ShardId(0).copies()))
                .unwrap()
                .unwrap();
        let mut writes = Writes::default();
        let full = OutboxHead { rows, ..head };
        writes.put(Column::State, key.clone(), value::encode(&key, &full));
        shard.store.write(writes).unwrap();
    };
    let rename = || change_by("alice", false, "Enemies", &[], &[]);
    fill(&shard, COPIES_MAX);
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(shard.outbox_of(ShardId(0).copies()), []);
    assert_eq!(shard.done(rename()), Ok(false));
    fill(&shard, 2 * COPIES_MAX);
    assert_eq!(shard.done(rename()), Ok(false), "it has this name");
    let other = change_by("alice", false, "Friends", &[], &[]);
    assert_eq!(shard.done(other), Err(Code::Overloaded));
    assert_eq!(shard.done(change("alice", &[], &["carol"])), Ok(false));
    assert_eq!(shard.done(change("bob", &[], &["bob"])), Ok(false));
    assert_eq!(members(&shard).len(), 1);
    shard.pump();
    for user in ["bob", "carol"] {
        assert_eq!(memberships(&shard, user), []);
    }
}

/// Goal: strangers cannot use up the groups to which a user may belong.
#[test]
fn strangers_leave_room_for_friends_and_for_other_strangers() {
    let mut shard = shard();
    let add = |shard: &mut Shard, by: &str, group: &str| {
        let create = create_group(&format!("group.{group}"), by, &["bob"]);
        let before = memberships(shard, "bob").len();
        assert_eq!(shard.done(create), Ok(false));
        shard.settle();
        memberships(shard, "bob").len() > before
    };
    let joined = (0..600).filter(|n| add(&mut shard, "dave", &format!("dave{n}")));
    assert_eq!(joined.count(), 249, "half of what strangers may fill");
    assert!(add(&mut shard, "carol", "carol"));
    let list = SetContact {
        user: "bob".into(),
        by_device: 1,
        peer: "alice".into(),
        ..SetContact::default()
    };
    assert_eq!(shard.done(Command::SetContact(list)), Ok(false));
    let joined = (0..400).filter(|n| add(&mut shard, "alice", &format!("alice{n}")));
    assert!(joined.count() > 300);
    let edit = GroupEdit {
        remove: vec!["bob".into()],
        ..GroupEdit::default()
    };
    let leave = in_group("group.dave0", "bob", Action::Edit(edit));
    assert_eq!(shard.done(leave), Ok(false));
    shard.settle();
    assert!(add(&mut shard, "dave", "again"));
}

/// Goal: nobody waits for a member whose account has ended, before or after the message has reached its shard.
#[test]
fn a_message_counts_as_delivered_without_those_whose_accounts_have_ended() {
    let mut shard = shard();
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    shard.pump();
    assert_eq!(shard.say("alice", GROUP, item(2)), Ok(Status::Accepted));
    assert_eq!(shard.done(remove_account("carol")), Ok(false));
    shard.settle();
    assert_eq!(told(&shard, "alice"), []);
    ack_all(&mut shard, "bob");
    assert_eq!(told(&shard, "alice"), [(Status::Delivered, 3, 4)]);
}

/// Goal: ticks stay as small as the group, however many have come and gone, and do not mix up members who had the same place.
#[test]
fn a_new_member_takes_the_place_of_a_former_one() {
    let mut shard = shard();
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    for _ in 0..40 {
        assert_eq!(shard.done(change("alice", &[], &["carol"])), Ok(false));
        assert_eq!(shard.done(change("alice", &["dave"], &[])), Ok(false));
        shard.settle();
        assert_eq!(shard.done(change("alice", &[], &["dave"])), Ok(false));
        assert_eq!(shard.done(change("alice", &["carol"], &[])), Ok(false));
        shard.settle();
    }
    assert_eq!(shard.say("alice", GROUP, item(2)), Ok(Status::Accepted));
    let place = shard.user(GROUP).next_seq - 1;
    shard.settle();
    let ticks = shard.read().group_ticks(GROUP, place).unwrap().unwrap();
    assert_eq!(ticks.recipients.len(), 1);
    ack_all(&mut shard, "bob");
    assert_eq!(told(&shard, "alice"), [], "Carol has neither message");
    ack_all(&mut shard, "carol");
    let delivered = [(Status::Delivered, 3, 3), (Status::Delivered, place, place)];
    assert_eq!(told(&shard, "alice"), delivered);
}

#[test]
fn ticks_end_after_a_month_also_in_a_silent_group() {
    let mut shard = shard();
    assert_eq!(shard.say("alice", GROUP, item(1)), Ok(Status::Accepted));
    shard.now_ms += DAY_MS;
    let later = SendItem {
        sent_at_ms: shard.now_ms,
        ..item(2)
    };
    assert_eq!(shard.say("alice", GROUP, later), Ok(Status::Accepted));
    let left = |shard: &Shard| {
        let known = [3, 4].map(|seq| shard.read().group_ticks(GROUP, seq).unwrap());
        known.map(|ticks| ticks.is_some())
    };
    shard.now_ms += 29 * DAY_MS;
    shard.run_jobs();
    assert_eq!(left(&shard), [false, true]);
    shard.now_ms += DAY_MS;
    shard.run_jobs();
    assert_eq!(left(&shard), [false, false]);
    let jobs = shard.read().due_jobs(u64::MAX, None, 9).unwrap();
    assert_eq!(jobs, [], "nothing is left to do");
}

/// Goal: no command writes to the members of a group without reporting it, so its sender pays.
#[test]
fn a_command_reports_at_least_the_entries_and_bytes_that_it_causes() {
    let mut shard = shard();
    let many: Vec<_> = (0..200).map(|n| format!("user{n}")).collect();
    for user in &many {
        shard.add(user, "phone");
    }
    let many: Vec<_> = many.iter().map(String::as_str).collect();
    let message = Command::Send(roost_proto::storage::Send {
        from: "alice".into(),
        device: 1,
        to: GROUP.into(),
        items: vec![item(1), item(2)],
        ..Default::default()
    });
    for command in [
        change("alice", &many, &[]),
        message,
        change_by("alice", false, "another name", &[], &[]),
        change("alice", &[], &many[..100]),
        change("bob", &[], &["bob"]),
    ] {
        let before = shard.read().applied().unwrap();
        let reported = shard.apply(vec![command]).remove(0).fan_out.unwrap();
        shard.settle();
        let after = shard.read().applied().unwrap();
        let entries = after.queued_entries - before.queued_entries;
        let bytes = after.queued_bytes - before.queued_bytes;
        assert!(
            (entries..2 * entries).contains(&reported.entries),
            "{entries}: {reported:?}"
        );
        assert!(bytes <= reported.bytes, "{bytes}: {reported:?}");
    }
}

#[test]
fn the_notices_of_all_groups_count_in_the_share_of_the_user_who_causes_them() {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    shard.limits.queue_entries_max = 80;
    for number in 0..200 {
        let create = create_group(&format!("group.{number}"), "carol", &["bob"]);
        assert_eq!(shard.done(create), Ok(false));
        shard.settle();
    }
    assert_eq!(shard.user("bob").entries, 45);
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
}
