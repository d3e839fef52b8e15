//! Groups: delivery, ordering and permissions.

use std::collections::BTreeMap;

use proptest::prelude::*;
use prost::Message as _;
use roost_base::ids::{ShardId, UserRef};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupEdit, GroupReceipts, MarkRead, Send, SendItem, SetBlocked, SetContact,
};
use roost_proto::v1::{
    Code, Envelope, GroupMember, GroupNotice, GroupRole, Kind, Notice, Receipt, Reference,
    Relation, Status, notice,
};

use crate::rows::{self, View as _};
use crate::shard::engine::outbox::COPIES_MAX;
use crate::shard::groups::group_receipts::count;
use crate::shard::groups::management::NAMES_MAX;
use crate::shard::{Leap, MEMBERS_MAX, to_group_member};

use crate::testing::shard_fixture::*;

/// Returns a shard on which Alice has created a group with Bob and Carol. Dave has an account but
/// is not a member.
fn shard_with_group() -> Shard {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    shard.add("dave", "phone");
    assert_eq!(shard.execute(create(&["bob", "carol"])), Ok(false));
    shard.drain_outbox();
    shard
}

fn create(members: &[&str]) -> Command {
    group_command("alice", true, "Friends", members, &[])
}

fn change(actor: &str, add: &[&str], remove: &[&str]) -> Command {
    group_command(actor, false, "", add, remove)
}

fn group_command(
    actor: &str,
    is_create: bool,
    name: &str,
    add: &[&str],
    remove: &[&str],
) -> Command {
    let to_strings = |users: &[&str]| users.iter().map(ToString::to_string).collect();
    let edit = GroupEdit {
        name: name.into(),
        add: to_strings(add),
        remove: to_strings(remove),
        ..GroupEdit::default()
    };
    let action = if is_create {
        Action::Create
    } else {
        Action::Edit
    };
    in_group(GROUP, actor, action(edit))
}

fn member(user: &str, role: GroupRole) -> GroupMember {
    GroupMember {
        user: user.into(),
        role: role.into(),
        is_invited: false,
    }
}

fn set_role(actor: &str, user: &str, role: GroupRole) -> Command {
    let edit = GroupEdit {
        roles: vec![member(user, role)],
        ..GroupEdit::default()
    };
    in_group(GROUP, actor, Action::Edit(edit))
}

fn members(shard: &Shard) -> Vec<GroupMember> {
    let (_, members) = shard.reader().group(GROUP.into()).unwrap();
    members.values().map(to_group_member).collect()
}

fn queue(shard: &Shard, user: &str) -> Vec<Envelope> {
    let slice = shard
        .reader()
        .entries(UserRef::new(user), 1, 9999, u64::MAX)
        .unwrap();
    let envelopes = slice.entries.into_iter().map(|(_, entry)| entry.envelope);
    envelopes.flatten().collect()
}

/// Returns the id, sender and group seq of each group message in a user's queue.
fn messages(shard: &Shard, user: &str) -> Vec<(String, String, u64)> {
    let queue = queue(shard, user).into_iter();
    let messages =
        queue.filter(|envelope| envelope.group == GROUP && envelope.kind() != Kind::Notice);
    messages
        .map(|envelope| {
            (
                envelope.id,
                envelope.from,
                envelope.message_ref.unwrap().seq,
            )
        })
        .collect()
}

fn notices(shard: &Shard, user: &str) -> Vec<notice::Notice> {
    let notices = queue(shard, user).into_iter();
    let notices = notices.filter(|envelope| envelope.kind() == Kind::Notice);
    notices
        .map(|envelope| Notice::decode(envelope.body).unwrap().notice.unwrap())
        .collect()
}

fn memberships(shard: &Shard, user: &str) -> Vec<(String, String)> {
    let rows = shard.named(rows::Membership, user).into_iter();
    rows.map(|(group, row)| (group, row.name)).collect()
}

#[test]
fn other_members_receive_each_message_once_in_order() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.send_one("bob", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", GROUP, item(2)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    // Seqs 1 and 2 are notices: one for the invitation and one for the join.
    let message = |from: &str, id: &str, seq| (id.to_owned(), from.to_owned(), seq);
    let [first, second, third] = [
        message("alice", "m1", 3),
        message("bob", "m1", 4),
        message("alice", "m2", 5),
    ];
    assert_eq!(messages(&shard, "alice"), std::slice::from_ref(&second));
    assert_eq!(messages(&shard, "bob"), [first.clone(), third.clone()]);
    assert_eq!(messages(&shard, "carol"), [first, second, third]);
    assert_eq!(messages(&shard, "dave"), []);
}

fn group_notice(added: &[&str], removed: &[&str]) -> notice::Notice {
    let to_strings = |users: &[&str]| users.iter().map(ToString::to_string).collect();
    notice::Notice::GroupChanged(GroupNotice {
        group: GROUP.into(),
        name: "Friends".into(),
        by: "alice".into(),
        added: to_strings(added),
        removed: to_strings(removed),
        ..GroupNotice::default()
    })
}

#[test]
fn changes_notify_members_and_update_memberships() {
    let mut shard = shard_with_group();
    let membership = (GROUP.to_owned(), "Friends".to_owned());
    for user in ["alice", "bob", "carol"] {
        let expected_notices = [
            group_notice(&[user], &[]),
            group_notice(&["bob", "carol"], &[]),
        ];
        assert_eq!(notices(&shard, user), expected_notices);
        assert_eq!(memberships(&shard, user), std::slice::from_ref(&membership));
    }
    assert_eq!(
        shard.execute(change("alice", &["dave"], &["bob"])),
        Ok(false)
    );
    shard.drain_outbox();
    assert_eq!(memberships(&shard, "bob"), []);
    assert_eq!(memberships(&shard, "dave"), [membership]);
    assert_eq!(notices(&shard, "dave"), [group_notice(&["dave"], &[])]);
    assert_eq!(notices(&shard, "bob")[2..], [group_notice(&[], &["bob"])]);
    let expected_notices = [group_notice(&[], &["bob"]), group_notice(&["dave"], &[])];
    assert_eq!(notices(&shard, "carol")[2..], expected_notices);
    assert_eq!(shard.send_one("bob", GROUP, item(1)), Err(Code::NotFound));
    assert_eq!(shard.send_one("dave", GROUP, item(1)), Ok(Status::Accepted));
    shard.relay_outbox();
    assert_eq!(messages(&shard, "bob"), []);
    assert_eq!(messages(&shard, "carol").len(), 1);
}

/// Regression test: the user's other devices kept asking whether to accept the group.
#[test]
fn first_read_mark_accepts_group_on_all_devices() {
    let mut shard = shard_with_group();
    shard.add("bob", "laptop");
    let is_message_request =
        |shard: &Shard, user| shard.named(rows::Membership, user)[0].1.is_message_request;
    assert!(!is_message_request(&shard, "alice"));
    assert!(is_message_request(&shard, "bob"));

    let empty_mark = Command::MarkRead(MarkRead {
        user: "bob".into(),
        device: 1,
        from: GROUP.into(),
        up_to: cursor_at(0),
        message_ref: None,
        has_other_devices: true,
        is_private: false,
    });
    assert_eq!(shard.execute(empty_mark.clone()), Ok(false));
    assert!(
        is_message_request(&shard, "bob"),
        "the device has not received the invitation yet"
    );
    ack_all(&mut shard, "bob");
    for _ in 0..2 {
        assert_eq!(shard.execute(empty_mark.clone()), Ok(false));
    }
    assert!(!is_message_request(&shard, "bob"));
    let mut read_notices = notices(&shard, "bob");
    read_notices.retain(|notice| matches!(notice, notice::Notice::Read(it) if !it.is_private));
    assert_eq!(read_notices.len(), 1);
}

/// A message sent before the new member's shard has responded still reaches that member, after the
/// group notice.
#[test]
fn new_member_receives_messages_sent_while_join_is_pending() {
    let mut shard = shard_with_group();
    assert_eq!(shard.execute(change("alice", &["dave"], &[])), Ok(false));
    assert!(members(&shard)[3].is_invited);
    assert_eq!(shard.send_one("bob", GROUP, item(1)), Ok(Status::Accepted));
    shard.drain_outbox();
    assert!(!members(&shard)[3].is_invited);
    let kinds: Vec<Kind> = queue(&shard, "dave").iter().map(Envelope::kind).collect();
    assert_eq!(kinds, [Kind::Notice, Kind::Text]);
}

/// The cost of adding users who do not have an account is linear rather than quadratic, and members
/// are not notified about them. Compares the bytes sent between shards when adding 200 and 800 of
/// these users.
#[test]
fn cost_of_adding_unknown_users_is_linear() {
    let cost = |count: usize| {
        let mut shard = shard_with_group();
        let lengths_before = ["alice", "bob"].map(|user| queue(&shard, user).len());
        let many: Vec<_> = (0..count).map(|n| format!("nobody{n}")).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        assert_eq!(shard.execute(change("alice", &many, &[])), Ok(false));
        assert_eq!(
            shard.send_one("alice", GROUP, item(1)),
            Ok(Status::Accepted)
        );
        let bytes = shard.drain_outbox();
        assert_eq!(members(&shard).len(), 3);
        let lengths_after = ["alice", "bob"].map(|user| queue(&shard, user).len());
        assert_eq!(
            lengths_after,
            [lengths_before[0], lengths_before[1] + 1],
            "only the message should be queued"
        );
        assert_eq!(shard.ack("bob", 1, 3), Ok((3, false)));
        assert_eq!(shard.ack("carol", 1, 3), Ok((3, false)));
        shard.drain_outbox();
        assert_eq!(
            group_receipts(&shard, "alice").len(),
            1,
            "expected a receipt once all members have the message"
        );
        bytes
    };
    let few_bytes = cost(200);
    let many = cost(800);
    assert!(
        many < 5 * few_bytes,
        "cost is not linear: {few_bytes} bytes for 200 users, {many} bytes for 800"
    );
}

/// An unresponsive shard does not prevent the other members from being notified of joins.
#[test]
fn joins_are_announced_despite_unresponsive_shard() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.execute(change("alice", &["dave", "nobody"], &[])),
        Ok(false)
    );
    let requests = shard.outbox_of(ShardId(0).copy_outbox());
    shard.apply_one(inbound(ShardId(0).copy_outbox(), requests));
    let mut responses = shard.outbox();
    for (_, response) in &mut responses {
        if let Some(Content::GroupResponse(response)) = &mut response.content {
            response.non_members.clear();
        }
    }
    shard.apply_one(inbound(ShardId(0).receipt_outbox(), responses));
    let is_notified = |shard: &Shard| notices(shard, "bob").contains(&group_notice(&["dave"], &[]));
    assert!(!is_notified(&shard));
    shard.now_ms += 1_000;
    shard.run_jobs();
    shard.relay_outbox();
    assert!(is_notified(&shard));
}

/// The last owner may leave; the longest-serving administrator or member then becomes the owner. An
/// empty group is erased.
#[test]
fn roles_restrict_changes_but_anyone_may_leave() {
    let mut shard = shard_with_group();
    for forbidden_change in [
        change("bob", &["dave"], &[]),
        change("bob", &[], &["carol"]),
        group_command("bob", false, "Bob's", &[], &["bob"]),
        set_role("bob", "bob", GroupRole::Admin),
    ] {
        assert_eq!(shard.execute(forbidden_change), Err(Code::Forbidden));
    }
    assert_eq!(
        shard.execute(set_role("alice", "carol", GroupRole::Admin)),
        Ok(false)
    );
    assert_eq!(shard.execute(change("carol", &["dave"], &[])), Ok(false));
    assert_eq!(shard.execute(change("carol", &[], &["dave"])), Ok(false));
    for forbidden_change in [
        change("carol", &[], &["alice"]),
        set_role("carol", "bob", GroupRole::Admin),
    ] {
        assert_eq!(shard.execute(forbidden_change), Err(Code::Forbidden));
    }
    let change_by_non_member = change("dave", &["dave"], &[]);
    assert_eq!(shard.execute(change_by_non_member), Err(Code::NotFound));
    assert_eq!(shard.execute(change("alice", &[], &["alice"])), Ok(false));
    let remaining = [
        member("bob", GroupRole::Member),
        member("carol", GroupRole::Owner),
    ];
    assert_eq!(members(&shard), remaining);
    assert_eq!(shard.execute(change("carol", &[], &["carol"])), Ok(false));
    assert_eq!(members(&shard), [member("bob", GroupRole::Owner)]);
    assert_eq!(shard.execute(change("bob", &[], &["bob"])), Ok(false));
    shard.drain_outbox();
    assert_eq!(members(&shard), []);
    assert_eq!(shard.send_one("bob", GROUP, item(1)), Err(Code::NotFound));
    shard.advance_days(31);
    shard.run_jobs();
    assert_eq!(shard.group(GROUP), None);
}

#[test]
fn invite_code_is_valid_until_member_is_removed() {
    let mut shard = shard_with_group();
    let invite = |actor, hash: &'static str| in_group(GROUP, actor, Action::Invite(hash.into()));
    let join = |actor, hash: &'static str| in_group(GROUP, actor, Action::Join(hash.into()));
    assert_eq!(shard.execute(join("dave", "")), Err(Code::NotFound));
    assert_eq!(shard.execute(join("dave", "first")), Err(Code::NotFound));
    assert_eq!(shard.execute(invite("bob", "first")), Err(Code::Forbidden));
    assert_eq!(shard.execute(invite("alice", "first")), Ok(false));
    assert_eq!(shard.execute(invite("alice", "second")), Ok(false));
    assert_eq!(shard.execute(join("dave", "first")), Err(Code::NotFound));
    assert_eq!(shard.execute(join("dave", "second")), Ok(false));
    shard.drain_outbox();
    assert_eq!(
        members(&shard).last(),
        Some(&member("dave", GroupRole::Member))
    );
    // The code stays valid when a member leaves voluntarily, and is revoked when a member is
    // removed.
    assert_eq!(shard.execute(change("dave", &[], &["dave"])), Ok(false));
    assert_eq!(shard.execute(join("dave", "second")), Ok(false));
    assert_eq!(shard.execute(change("alice", &[], &["dave"])), Ok(false));
    let rejoin = join("dave", "second");
    assert_eq!(shard.execute(rejoin), Err(Code::NotFound));
}

/// A recreated account may belong to someone else, so the group removes the erased account and
/// notifies the remaining members.
#[test]
fn erased_account_leaves_its_groups() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.execute(remove_account("carol")), Ok(false));
    shard.add("carol", "phone");
    shard.drain_outbox();
    assert_eq!(queue(&shard, "carol"), []);
    assert_eq!(members(&shard).len(), 2);
    let received = notices(&shard, "bob");
    let Some(notice::Notice::GroupChanged(received)) = received.last() else {
        panic!("{received:?}");
    };
    assert_eq!(
        (&received.by[..], &received.removed[..]),
        ("carol", &["carol".to_owned()][..])
    );
}

/// Users cannot be added to a group by someone they have blocked, and an address without an account
/// does not become a member.
#[test]
fn does_not_add_unknown_users_or_users_who_blocked_inviter() {
    let mut shard = shard_with_group();
    let block = SetBlocked {
        user: "dave".into(),
        peer: "alice".into(),
        blocked: true,
        ..SetBlocked::default()
    };
    assert_eq!(shard.execute(Command::SetBlocked(block)), Ok(false));
    let before = queue(&shard, "dave").len();
    assert_eq!(
        shard.execute(change("alice", &["dave", "nobody"], &[])),
        Ok(false)
    );
    assert_eq!(members(&shard).len(), 5);
    shard.drain_outbox();
    assert_eq!(members(&shard).len(), 3);
    assert_eq!(queue(&shard, "dave").len(), before);
}

#[test]
fn only_admins_can_post_in_read_only_group() {
    let mut shard = shard_with_group();
    let edit = GroupEdit {
        only_admins_post: Some(true),
        ..GroupEdit::default()
    };
    let only_admins = in_group(GROUP, "alice", Action::Edit(edit));
    assert_eq!(shard.execute(only_admins), Ok(false));
    assert_eq!(shard.send_one("bob", GROUP, item(1)), Err(Code::Forbidden));
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
}

/// Returns a sender's receipts for their group messages as (status, first seq, last seq).
fn group_receipts(shard: &Shard, user: &str) -> Vec<(Status, u64, u64)> {
    let receipts = shard.receipts(user).into_iter();
    let from_group = receipts.filter(|receipt| receipt.peer == GROUP);
    let ranges = from_group.flat_map(|receipt: Receipt| {
        let status = receipt.status();
        let seq_ranges = receipt.ranges.into_iter();
        seq_ranges.map(move |range| (status, range.first, range.last))
    });
    ranges.collect()
}

fn ack_all(shard: &mut Shard, user: &str) {
    let last = *shard.seqs(user).last().unwrap();
    assert_eq!(shard.ack(user, 1, last), Ok((last, false)));
    shard.relay_outbox();
    shard.relay_outbox();
}

fn read_group(shard: &mut Shard, user: &str, seq: u64) {
    assert_eq!(shard.execute(read_in_group(user, 1, seq)), Ok(false));
    shard.relay_outbox();
    shard.relay_outbox();
}

/// The sender gets one receipt when the last member has received a message, and one when the last
/// member has read it.
#[test]
fn sender_gets_receipt_once_all_members_have_message() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.send_one("bob", GROUP, item(1)), Ok(Status::Accepted));
    assert_eq!(
        shard.send_one("alice", GROUP, item(2)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    ack_all(&mut shard, "bob");
    assert_eq!(group_receipts(&shard, "alice"), []);
    let receipts: GroupReceipts = shard
        .reader()
        .get(rows::GroupReceipts, (GROUP.into(), 3))
        .unwrap()
        .unwrap();
    assert_eq!(
        (count(&receipts.recipients), count(&receipts.delivered)),
        (2, 1)
    );
    ack_all(&mut shard, "carol");
    let delivered = [(Status::Delivered, 3, 3), (Status::Delivered, 5, 5)];
    assert_eq!(group_receipts(&shard, "alice"), delivered);
    assert_eq!(
        group_receipts(&shard, "bob"),
        [],
        "Alice has not received Bob's message yet"
    );
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Delivered)
    );

    read_group(&mut shard, "bob", 3);
    read_group(&mut shard, "carol", 5);
    assert_eq!(group_receipts(&shard, "alice")[2..], [(Status::Read, 3, 3)]);
    read_group(&mut shard, "bob", 5);
    assert_eq!(group_receipts(&shard, "alice")[3..], [(Status::Read, 5, 5)]);
    assert_eq!(shard.send_one("alice", GROUP, item(2)), Ok(Status::Read));
}

#[test]
fn member_with_full_queue_is_reported_to_sender() {
    let mut shard = shard_with_group();
    shard.limits.queue_entries_max = 1;
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    shard.limits = limits();
    shard.relay_outbox();
    let received = notices(&shard, "alice");
    let Some(notice::Notice::Undelivered(received)) = received.last() else {
        panic!("{received:?}");
    };
    assert_eq!(
        (&received.id[..], &received.members[..]),
        ("m1", &["bob".to_owned(), "carol".to_owned()][..])
    );
}

/// When a newly added device acknowledges a later message, a full queue must not evict entries that
/// the older devices have not received yet.
#[test]
fn full_queue_retains_undelivered_group_messages() {
    let mut shard = shard_with_group();
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    shard.add("bob", "laptop");
    assert_eq!(
        shard.send_one("carol", "bob", item(1)),
        Ok(Status::Accepted)
    );
    let last = *shard.seqs("bob").last().unwrap();
    assert_eq!(shard.ack("bob", 2, last), Ok((last, false)));
    shard.limits.queue_entries_max = shard.user("bob").queue.entries;
    while shard.send_one("dave", "bob", item(1)) == Err(Code::Overloaded) {}
    assert_eq!(messages(&shard, "bob").len(), 1);
}

/// An undelivered message is removed from all members' queues when it expires, and is never
/// reported as delivered.
#[test]
fn group_message_expires_after_ttl() {
    let mut shard = shard_with_group();
    let short_lived_item = SendItem {
        ttl_ms: TTL_MS / 2,
        ..item(1)
    };
    assert_eq!(
        shard.send_one("alice", GROUP, short_lived_item),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", GROUP, item(2)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    ack_all(&mut shard, "bob");
    shard.now_ms += TTL_MS / 2;
    assert_eq!(shard.execute(expire(&["bob", "carol"])), Ok(false));
    shard.relay_outbox();
    let remaining: Vec<_> = messages(&shard, "carol").into_iter().collect();
    assert_eq!(remaining, [("m2".to_owned(), "alice".to_owned(), 4)]);
    ack_all(&mut shard, "carol");
    assert_eq!(group_receipts(&shard, "alice"), [(Status::Delivered, 4, 4)]);
}

/// Found by fuzzing: a group created without an owner was erased immediately and then recreated by
/// a retried command.
#[test]
fn rejects_creating_group_without_owner() {
    let mut shard = Shard::new();
    for (actor, remove) in [("alice", &["alice"][..]), (GROUP, &[])] {
        let create = group_command(actor, true, "Friends", &[], remove);
        assert_eq!(shard.execute(create), Err(Code::Invalid));
    }
}

#[test]
fn enforces_member_limit() {
    let mut shard = shard_with_group();
    let users: Vec<_> = (0..=NAMES_MAX).map(|n| format!("user{n}")).collect();
    let users: Vec<_> = users.iter().map(String::as_str).collect();
    assert_eq!(
        shard.execute(change("alice", &users, &[])),
        Err(Code::Invalid)
    );
    assert_eq!(
        shard.execute(change("alice", &users[1..], &[])),
        Err(Code::QueueFull)
    );
    assert_eq!(shard.execute(change("alice", &users[4..], &[])), Ok(false));
    assert_eq!(members(&shard).len(), MEMBERS_MAX);
}

/// An unreachable shard never prevents members from leaving or being removed; the shard is notified
/// later. The test overwrites the outbox head so that the outbox appears too full for messages, and
/// then too full for notices as well.
#[test]
fn removing_and_leaving_succeed_with_full_outbox() {
    let mut shard = shard_with_group();
    let fill_outbox = |shard: &Shard, rows| {
        let outbox = ShardId(0).copy_outbox();
        shard.edit(|txn| {
            let mut head = txn.modify(rows::OutboxHead, outbox).unwrap().unwrap();
            head.next_number += rows - head.rows;
            head.rows = rows;
        });
    };
    let rename = || group_command("alice", false, "Enemies", &[], &[]);
    fill_outbox(&shard, COPIES_MAX);
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.outbox_of(ShardId(0).copy_outbox()), []);
    assert_eq!(shard.execute(rename()), Ok(false));
    fill_outbox(&shard, 2 * COPIES_MAX);
    assert_eq!(
        shard.execute(rename()),
        Ok(false),
        "the group already has this name"
    );
    let second_rename = group_command("alice", false, "Friends", &[], &[]);
    assert_eq!(shard.execute(second_rename), Err(Code::Overloaded));
    assert_eq!(shard.execute(change("alice", &[], &["carol"])), Ok(false));
    assert_eq!(shard.execute(change("bob", &[], &["bob"])), Ok(false));
    assert_eq!(members(&shard).len(), 1);
    // The outbox is not trimmed, because most of the rows that its head counts do not exist.
    let outbox = ShardId(0).copy_outbox();
    shard.apply_one(inbound(outbox, shard.outbox_of(outbox)));
    for user in ["bob", "carol"] {
        assert_eq!(memberships(&shard, user), []);
    }
}

/// Strangers cannot use up a user's group quota.
#[test]
fn one_stranger_cannot_exhaust_membership_limit() {
    let mut shard = shard_with_group();
    let add = |shard: &mut Shard, actor: &str, group: &str| {
        let create = create_group(&format!("group.{group}"), actor, &["bob"]);
        let before = memberships(shard, "bob").len();
        assert_eq!(shard.execute(create), Ok(false));
        shard.drain_outbox();
        memberships(shard, "bob").len() > before
    };
    let joined = (0..600).filter(|n| add(&mut shard, "dave", &format!("dave{n}")));
    assert_eq!(
        joined.count(),
        249,
        "one stranger should get half of the stranger quota"
    );
    assert!(add(&mut shard, "carol", "carol"));
    let add_contact = SetContact {
        user: "bob".into(),
        by_device: 1,
        peer: "alice".into(),
        ..SetContact::default()
    };
    assert_eq!(shard.execute(Command::SetContact(add_contact)), Ok(false));
    let joined = (0..400).filter(|n| add(&mut shard, "alice", &format!("alice{n}")));
    assert!(joined.count() > 300);
    let edit = GroupEdit {
        remove: vec!["bob".into()],
        ..GroupEdit::default()
    };
    let leave = in_group("group.dave0", "bob", Action::Edit(edit));
    assert_eq!(shard.execute(leave), Ok(false));
    shard.drain_outbox();
    assert!(add(&mut shard, "dave", "again"));
}

/// Delivery does not wait for a member whose account was removed, whether before or after the
/// message reached their shard.
#[test]
fn delivery_status_ignores_removed_accounts() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    assert_eq!(
        shard.send_one("alice", GROUP, item(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.execute(remove_account("carol")), Ok(false));
    shard.drain_outbox();
    assert_eq!(group_receipts(&shard, "alice"), []);
    ack_all(&mut shard, "bob");
    assert_eq!(group_receipts(&shard, "alice"), [(Status::Delivered, 3, 4)]);
}

/// Receipt sets stay proportional to the group size regardless of churn, and members who used the
/// same member slot are not confused with each other.
#[test]
fn new_member_reuses_slot_of_former_member() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    for _ in 0..40 {
        assert_eq!(shard.execute(change("alice", &[], &["carol"])), Ok(false));
        assert_eq!(shard.execute(change("alice", &["dave"], &[])), Ok(false));
        shard.drain_outbox();
        assert_eq!(shard.execute(change("alice", &[], &["dave"])), Ok(false));
        assert_eq!(shard.execute(change("alice", &["carol"], &[])), Ok(false));
        shard.drain_outbox();
    }
    assert_eq!(
        shard.send_one("alice", GROUP, item(2)),
        Ok(Status::Accepted)
    );
    let seq = shard.group(GROUP).unwrap().next_seq - 1;
    shard.drain_outbox();
    let receipts = shard
        .reader()
        .get(rows::GroupReceipts, (GROUP.into(), seq))
        .unwrap()
        .unwrap();
    assert_eq!(receipts.recipients.len(), 1);
    ack_all(&mut shard, "bob");
    assert_eq!(
        group_receipts(&shard, "alice"),
        [],
        "Carol has not received either message yet"
    );
    ack_all(&mut shard, "carol");
    let delivered = [(Status::Delivered, 3, 3), (Status::Delivered, seq, seq)];
    assert_eq!(group_receipts(&shard, "alice"), delivered);
}

#[test]
fn receipts_expire_after_30_days_even_in_idle_group() {
    let mut shard = shard_with_group();
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    shard.now_ms += DAY_MS;
    let later_item = SendItem {
        sent_at_ms: shard.now_ms,
        ..item(2)
    };
    assert_eq!(
        shard.send_one("alice", GROUP, later_item),
        Ok(Status::Accepted)
    );
    let remaining = |shard: &Shard| {
        let rows = [3, 4].map(|seq| {
            shard
                .reader()
                .get(rows::GroupReceipts, (GROUP.into(), seq))
                .unwrap()
        });
        rows.map(|receipts| receipts.is_some())
    };
    shard.now_ms += 29 * DAY_MS;
    shard.run_jobs();
    assert_eq!(remaining(&shard), [false, true]);
    shard.now_ms += DAY_MS;
    shard.run_jobs();
    assert_eq!(remaining(&shard), [false, false]);
    let jobs = shard.reader().due_jobs(u64::MAX, None, 9).unwrap();
    assert_eq!(jobs, [], "no jobs should remain");
}

/// Every command reports the size of its fan-out, so that the sender can be charged for it.
#[test]
fn reported_fan_out_covers_entries_and_bytes_written() {
    let mut shard = shard_with_group();
    let users: Vec<_> = (0..200).map(|n| format!("user{n}")).collect();
    for user in &users {
        shard.add(user, "phone");
    }
    let users: Vec<_> = users.iter().map(String::as_str).collect();
    let message = Command::Send(roost_proto::storage::Send {
        from: "alice".into(),
        device: 1,
        to: GROUP.into(),
        items: vec![item(1), item(2)],
        ..Default::default()
    });
    for command in [
        change("alice", &users, &[]),
        message,
        group_command("alice", false, "another name", &[], &[]),
        change("alice", &[], &users[..100]),
        change("bob", &[], &["bob"]),
    ] {
        let before = shard.reader().applied().unwrap();
        let fan_out = shard.apply(vec![command]).remove(0).fan_out.unwrap();
        shard.drain_outbox();
        let after = shard.reader().applied().unwrap();
        let entries = after.queued_entries - before.queued_entries;
        let bytes = after.queued_bytes - before.queued_bytes;
        assert!(
            (entries..2 * entries).contains(&fan_out.entries),
            "{entries} entries were queued, but the reported fan-out is {fan_out:?}"
        );
        assert!(
            bytes <= fan_out.bytes,
            "{bytes} bytes were queued, but the reported fan-out is {fan_out:?}"
        );
    }
}

#[test]
fn group_notices_count_toward_share_of_originating_user() {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    shard.limits.queue_entries_max = 80;
    for number in 0..200 {
        let create = create_group(&format!("group.{number}"), "carol", &["bob"]);
        assert_eq!(shard.execute(create), Ok(false));
        shard.drain_outbox();
    }
    assert_eq!(shard.user("bob").queue.entries, 45);
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
}

/// A row of an earlier batch may already have been sent, so it is never extended.
#[test]
fn members_share_a_receipt_row_only_within_a_batch() {
    for (batch_size, rows) in [(1, 2), (2, 1)] {
        let mut shard = shard_with_group();
        assert_eq!(
            shard.send_one("alice", GROUP, item(1)),
            Ok(Status::Accepted)
        );
        shard.drain_outbox();
        let acks =
            ["bob", "carol"].map(|user| ack(user, 1, 1, shard.user(user).queue.next_seq - 1));
        for batch in acks.chunks(batch_size) {
            shard.apply(batch.to_vec());
        }
        assert_eq!(shard.outbox().len(), rows);
        shard.drain_outbox();
        assert_eq!(
            shard.send_one("alice", GROUP, item(1)),
            Ok(Status::Delivered)
        );
    }
}

/// A group as a member stores it: the name, `only_admins_post`, and each member's role.
type Replica = (String, bool, BTreeMap<String, GroupRole>);

fn replica_of(shard: &Shard) -> Replica {
    let row = shard.group(GROUP).unwrap();
    let roles = members(shard)
        .into_iter()
        .map(|it| (it.user.clone(), it.role()));
    (row.name, row.only_admins_post, roles.collect())
}

fn apply_notice((name, only_admins_post, roles): &mut Replica, change: GroupNotice) {
    assert_eq!(change.has_new_name, change.name != *name);
    assert_eq!(
        change.has_new_posting_rule,
        change.only_admins_post != *only_admins_post
    );
    (*name, *only_admins_post) = (change.name, change.only_admins_post);
    roles.retain(|user, _| !change.removed.contains(user));
    roles.extend(
        change
            .added
            .into_iter()
            .map(|user| (user, GroupRole::Member)),
    );
    roles.extend(change.roles.iter().map(|it| (it.user.clone(), it.role())));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Bob never leaves. Changes overlap with the responses of the members' shards.
    #[test]
    fn notices_keep_a_members_copy_of_the_group_exact(
        steps in prop::collection::vec((0..9, 0..4_usize, any::<bool>()), 1..30),
    ) {
        let mut shard = shard_with_group();
        let (mut replica, seen) = (replica_of(&shard), notices(&shard, "bob").len());
        for (step, user, flag) in steps {
            let user = ["alice", "carol", "dave", "nobody"][user];
            let mut roles = replica_of(&shard).2.into_iter();
            let owner = roles.find(|it| it.1 == GroupRole::Owner).unwrap().0;
            let role = if flag { GroupRole::Admin } else { GroupRole::Owner };
            let rule = GroupEdit { only_admins_post: Some(flag), ..GroupEdit::default() };
            shard.apply_one(match step {
                0 | 1 => change(&owner, &[user], &[]),
                2 => change(if flag { user } else { &owner }, &[], &[user]),
                3 => set_role(&owner, user, role),
                4 => group_command(&owner, false, user, &[], &[]),
                5 => in_group(GROUP, &owner, Action::Edit(rule)),
                6 if flag => remove_account(user),
                6 => add(user, "phone"),
                _ => {
                    shard.relay_outbox();
                    continue;
                }
            });
        }
        shard.drain_outbox();
        shard.now_ms += 1_000;
        shard.run_jobs();
        shard.drain_outbox();
        for notice in notices(&shard, "bob").into_iter().skip(seen) {
            if let notice::Notice::GroupChanged(change) = notice {
                apply_notice(&mut replica, change);
            }
        }
        prop_assert_eq!(replica, replica_of(&shard));
    }
}

fn revision(position: u64, relation: Relation, seq: u64) -> SendItem {
    let target = Reference {
        relation: relation.into(),
        author: "alice".into(),
        message_ref: cursor_at(seq),
    };
    SendItem {
        relates_to: Some(Box::new(target)),
        body: "fallback".into(),
        ..item(position)
    }
}

#[test]
fn deletion_reaches_exactly_those_who_were_sent_its_message() {
    let mut shard = shard_with_group();
    for user in ["erin", "fay", "gus", "hal"] {
        shard.add(user, "phone");
    }
    let edit = |shard: &mut Shard, add: &[&str], remove: &[&str]| {
        assert_eq!(shard.execute(change("alice", add, remove)), Ok(false));
        shard.drain_outbox();
    };
    let block = SetBlocked {
        user: "hal".into(),
        by_device: 1,
        peer: "alice".into(),
        blocked: true,
    };
    assert_eq!(shard.execute(Command::SetBlocked(block)), Ok(false));
    // Erin is a member before and after the message, and Hal's shard declines only after it.
    edit(&mut shard, &["erin"], &[]);
    edit(&mut shard, &[], &["erin"]);
    shard.execute(change("alice", &["hal"], &[])).unwrap();
    let seq = shard.accept("alice", GROUP, item(1));
    edit(
        &mut shard,
        &["dave", "erin", "fay"],
        &["bob", "carol", "hal"],
    );
    edit(&mut shard, &["carol"], &["dave", "erin"]);

    shard.accept("alice", GROUP, revision(2, Relation::Edit, seq));
    shard.accept("alice", GROUP, revision(3, Relation::Reaction, seq));
    let deletion_seq = shard.accept("alice", GROUP, revision(4, Relation::Deletion, seq));
    shard.accept("alice", GROUP, revision(5, Relation::Deletion, seq));
    shard.drain_outbox();
    let count = |user| messages(&shard, user).len();
    let counts = ["bob", "carol", "dave", "erin", "fay", "hal"].map(count);
    assert_eq!(counts, [2, 4, 0, 0, 1, 0]);
    let mut envelopes = queue(&shard, "bob");
    envelopes.retain(|it| it.from == "alice");
    assert!(envelopes[0].is_redacted && envelopes.iter().all(|it| it.body.is_empty()));
    assert_eq!(envelopes[1].message_ref, cursor_at(deletion_seq));
    assert_eq!(memberships(&shard, "bob"), []);

    shard
        .ack("bob", 1, shard.user("bob").queue.last_seq())
        .unwrap();
    let reported = shard
        .outbox()
        .into_iter()
        .flat_map(|(_, item)| match item.content {
            Some(Content::GroupReceipt(receipt)) => receipt.delivered,
            _ => Vec::new(),
        });
    assert_eq!(Vec::from_iter(reported.map(|it| it.last)), [seq]);
}

#[test]
fn message_resent_after_a_restore_keeps_its_order() {
    let mut shard = shard_with_group();
    shard.add("alice", "laptop");
    shard.apply_leap(Leap::restore(1));
    let lost = shard.group(GROUP).unwrap().next_seq;
    shard.apply_leap(Leap::restore(2));
    shard.renumber();
    for (position, original_order, restore_count, order) in [
        (1, lost + 5, 1, lost + 5),
        (2, lost + 4, 1, lost + 4),
        (3, 1, 1, lost),
        (4, lost - 1, 2, lost - 1),
        (5, lost + 5, 0, 0),
        (6, u64::MAX, 1, 0),
        (7, 0, 1, 0),
    ] {
        let resend = SendItem {
            original_order,
            restore_count,
            ..item(position)
        };
        let query = SendItem {
            status_of: cursor_at(lost).map(Box::new),
            ..item(position)
        };
        let responses = shard.send(Send {
            from: "alice".into(),
            device: 1,
            to: GROUP.into(),
            items: vec![resend, item(position), query],
            has_other_devices: true,
            ..Send::default()
        });
        assert_eq!(
            Vec::from_iter(responses.iter().map(|it| it.order)),
            [order; 3]
        );
        shard.drain_outbox();
        for user in ["alice", "bob", "carol"] {
            let envelope = queue(&shard, user).pop().unwrap();
            assert_eq!((envelope.id, envelope.order), (item(position).id, order));
            assert!(envelope.message_ref.unwrap().seq > lost + 5);
        }
    }
}
