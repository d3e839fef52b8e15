//! Groups: their names and members, and who may change them.
//!
//! A group is an address of its own. It has a user's row, but no devices and no entries.
//!
//! Whoever is added is asked first, because the own shard of each user decides about that ([`memberships`](super::memberships)). The
//! others hear of new members when all shards have answered, or after [`NEWS_MS`]. Nobody hears of users who do not join. So the work
//! grows with the number of members, whoever they are.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use roost_base::types::{APP_GROUP, UserId};
use roost_proto::accounts::Profile;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{
    ChangeGroup, GroupEdit, GroupResponse, JoinState, MemberRow, Membership, Outcome, Recipient,
};
use roost_proto::v1::{Code, Cursor, Envelope, GroupNotice, GroupRole, Kind};

use super::fan_out::{self, NOT_A_MEMBER};
use super::group_receipts;
use super::group_receipts::MEMBERS_MAX;
use super::members::{Roster, is_person, only_removes, shown_member};
use crate::shard::accounts::erasure;
use crate::shard::engine::apply_context::{DAY_MS, Step};
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::{outbox, timers};
use crate::storage::Error;
use crate::storage::keys::Key;

/// Users that one change names.
pub const NAMES_MAX: usize = MEMBERS_MAX;

const FULL: &str = "a group has at most 1,024 members";

/// How long the news of a change waits for a member.
const NOTICE_TTL_MS: u64 = 30 * DAY_MS;

/// How long members wait for the news of others who have joined, if some shards do not answer.
const NEWS_MS: u64 = 1_000;

/// Bytes that a name in a notice takes besides its own.
const NAME_OVERHEAD_BYTES: usize = 4;

/// How many old ticks one job deletes.
const FORGET_STEP: usize = 256;

/// The shortest time between two jobs that delete old ticks.
const FORGET_EVERY_MS: u64 = 60 * 60 * 1000;

/// Creates or changes a group, and tells its members.
pub(crate) fn change(step: &mut Step<'_, '_>, change: &ChangeGroup) -> Result<Outcome, Error> {
    let (name, by) = (&change.group, &change.by);
    let action = change.action.as_ref();
    let Some(action) = action.filter(|_| UserId::is_group(name) && is_person(by)) else {
        return Ok(rejected(Code::Invalid, "this is no change of a group"));
    };
    if let Some(why) = flaw(name, action) {
        return Ok(rejected(Code::Invalid, why));
    }
    let before = match (step.txn.user(name)?, action) {
        // The command was applied before.
        (Some(_), Action::Create(_)) => return Ok(done(false)),
        (Some(user), _) => Roster::load(step, name, user)?,
        (None, Action::Create(_)) => Roster::new(step, name)?,
        (None, Action::Manage(edit)) if adds_a_member(edit) => Roster::new(step, name)?,
        (None, _) => return Ok(rejected(Code::NotFound, NOT_A_MEMBER)),
    };
    let mut after = before.clone();
    let nothing = GroupEdit::default();
    match action {
        Action::Create(edit) => {
            after.add(&[by], by);
            after.begin();
            apply(step, &before, after, by, edit)
        }
        Action::Manage(edit) => apply(step, &before, after, by, edit),
        Action::Edit(edit) => match before.check_right(by, edit) {
            Ok(()) => apply(step, &before, after, by, edit),
            Err(rejection) => Ok(rejection),
        },
        // Members are not told of a new code.
        Action::Invite(hash) => Ok(before.check_right(by, &nothing).err().unwrap_or_else(|| {
            after.row.invite_hash.clone_from(hash);
            step.txn.put_row(&Key::Group(step.home(), name), &after.row);
            done(false)
        })),
        Action::Join(hash) if hash.is_empty() || *hash != before.row.invite_hash => {
            Ok(rejected(Code::NotFound, "this invitation is not valid"))
        }
        Action::Join(_) if !after.add(&[by], by) => Ok(rejected(Code::QueueFull, FULL)),
        Action::Join(_) => apply(step, &before, after, by, &nothing),
    }
}

/// Why an action is rejected before any row is read.
fn flaw(group: &str, action: &Action) -> Option<&'static str> {
    let is_of_app = group.starts_with(APP_GROUP);
    let edit = match action {
        // A user could otherwise take the address before the app does, and get the app's messages to it.
        Action::Create(_) if is_of_app => {
            return Some("only services make groups with such an address");
        }
        Action::Manage(_) if !is_of_app => return Some("this is no group of the app"),
        Action::Create(edit) | Action::Edit(edit) | Action::Manage(edit) => edit,
        Action::Invite(_) | Action::Join(_) => return None,
    };
    if edit.add.len() + edit.remove.len() + edit.roles.len() > NAMES_MAX {
        return Some("a change of a group names at most 1,024 people");
    }
    // The group could end at once, and a repeated command would create it again.
    let may_end = matches!(action, Action::Create(_)) && !edit.remove.is_empty();
    may_end.then_some("a new group has no member to remove")
}

fn adds_a_member(edit: &GroupEdit) -> bool {
    let removed: BTreeSet<&String> = edit.remove.iter().collect();
    let mut add = edit.add.iter();
    add.any(|user| is_person(user) && !removed.contains(user))
}

/// Applies an edit to `after`, and stores and tells all that differs from `before`.
fn apply(
    step: &mut Step<'_, '_>,
    before: &Roster,
    mut after: Roster,
    by: &str,
    edit: &GroupEdit,
) -> Result<Outcome, Error> {
    if !after.apply(by, edit) {
        return Ok(rejected(Code::QueueFull, FULL));
    }
    let profile_key = Key::Profile(step.home(), &before.name);
    let profile = edit.avatar.as_ref().map(|new| Profile {
        avatar: new.avatar.clone(),
        avatar_type: new.avatar_type.clone(),
        ..Profile::default()
    });
    // A repeated command sends no second notice.
    let has_new_picture = profile.is_some() && step.txn.row(&profile_key)? != profile;
    if after != *before || has_new_picture {
        let is_removal = !edit.remove.is_empty() && only_removes(edit);
        let cause = if is_removal {
            Cause::Removal
        } else {
            Cause::Wish
        };
        let told = GroupNotice {
            by: by.to_owned(),
            has_new_avatar: has_new_picture,
            ..GroupNotice::default()
        };
        if !store(step, before, &mut after, told, cause)? {
            return Ok(outbox::full());
        }
    }
    if let Some(profile) = profile
        && !after.members.is_empty()
    {
        step.txn.put_row(&profile_key, &profile);
    }
    Ok(done(false))
}

/// Takes the answer of a shard about some members. False if there is no such group.
pub(crate) fn hear(
    step: &mut Step<'_, '_>,
    name: &str,
    response: &GroupResponse,
) -> Result<bool, Error> {
    if !step.owns(name) {
        return Ok(false);
    }
    let user = step.txn.user(name)?.filter(|user| user.is_group);
    let Some(user) = user.filter(|user| user.incarnation == response.incarnation) else {
        end_unlisted(step, name, response.incarnation, &response.joined)?;
        return Ok(false);
    };
    let absent: Vec<u64> = response.absent.iter().map(|member| member.number).collect();
    group_receipts::drop_recipients(step, name, &user, response.message_ref, &absent)?;
    let before = Roster::load(step, name, user)?;
    let mut after = before.clone();
    let mut unlisted = Vec::new();
    for member in &response.joined {
        let Some(row) = after.member(member) else {
            unlisted.push(member.clone());
            continue;
        };
        row.joined_at = member.joined_at;
        if row.join_state() == JoinState::Pending {
            row.set_join_state(JoinState::Unannounced);
        }
    }
    end_unlisted(step, name, response.incarnation, &unlisted)?;
    let mut told = GroupNotice::default();
    for member in &response.absent {
        if after.member(member).is_some() {
            told.by.clone_from(&member.user);
            after.remove(&member.user);
        }
    }
    after.find_owner();
    if after != before && store(step, &before, &mut after, told, Cause::Answer)? {
        let is_waiting = |row: &MemberRow| row.join_state() == JoinState::Pending;
        if after.members.values().any(is_waiting) {
            let due_ms = step.now().saturating_add(NEWS_MS);
            timers::tend_by(step, name, &mut after.user, due_ms);
        } else {
            tell_news(step, &mut after)?
        }
        after.put_user(step);
    }
    Ok(true)
}

/// Asks the shards of these members to confirm their memberships.
pub(crate) fn check_members(
    step: &mut Step<'_, '_>,
    group: &Roster,
    members: &[Recipient],
) -> Result<(), Error> {
    let told = GroupNotice {
        group: group.name.clone(),
        name: group.row.name.clone(),
        ..GroupNotice::default()
    };
    let place = Cursor {
        incarnation: group.user.incarnation,
        seq: group.user.next_seq - 1,
    };
    let envelope = notice_at(step, place, told);
    outbox::post(step, members, &envelope, NOTICE_TTL_MS, Membership::Check)
}

/// Ends memberships that their users' shards hold and the group does not list. Usually the user was
/// just removed, and this changes nothing. After a recovery, the group or the removal was lost.
fn end_unlisted(
    step: &mut Step<'_, '_>,
    group: &str,
    incarnation: u64,
    members: &[Recipient],
) -> Result<(), Error> {
    for member in members {
        let told = GroupNotice {
            group: group.to_owned(),
            by: member.user.clone(),
            ..GroupNotice::default()
        };
        let envelope = notice_at(
            step,
            Cursor {
                incarnation,
                seq: 0,
            },
            told,
        );
        let to = std::slice::from_ref(member);
        outbox::post(step, to, &envelope, NOTICE_TTL_MS, Membership::Leave)?;
    }
    Ok(())
}

/// Looks after a group: tells its members who has joined, and deletes old ticks. This is the work of the group's job, which is deleted
/// already.
pub(crate) fn tend(step: &mut Step<'_, '_>, name: &str) -> Result<(), Error> {
    let Some(mut user) = step.txn.user(name)?.filter(|user| user.is_group) else {
        return Ok(());
    };
    user.group_job = None;
    if let Some(due_ms) = group_receipts::forget(step, name, &mut user, FORGET_STEP)? {
        let due_ms = if due_ms <= step.now() {
            due_ms
        } else {
            due_ms.max(step.now().saturating_add(FORGET_EVERY_MS))
        };
        timers::tend_by(step, name, &mut user, due_ms);
    }
    let mut group = Roster::load(step, name, user)?;
    tell_news(step, &mut group)?;
    group.put_user(step);
    Ok(())
}

/// Why a group changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// A member wants it. Rejected if a shard has no room for the news.
    Wish,
    /// Nothing keeps a member in a group. The members of a shard without room miss the news, but not the one who is removed.
    Removal,
    /// The shard of some members has answered, and needs no answer itself.
    Answer,
}

/// Stores a changed group, and tells its members. `told` says who has changed it. False, with nothing written, if there is no room.
fn store(
    step: &mut Step<'_, '_>,
    before: &Roster,
    after: &mut Roster,
    told: GroupNotice,
    cause: Cause,
) -> Result<bool, Error> {
    let gone = before.recipients(|number| !after.members.contains_key(&number));
    let former = if cause == Cause::Answer {
        &[][..]
    } else {
        &gone
    };
    let told = GroupNotice {
        group: after.name.clone(),
        name: after.row.name.clone(),
        only_admins_post: after.row.only_admins_post,
        ..told
    };
    if !tell(step, before, after, former, told, cause)? {
        return Ok(false);
    }
    if !gone.is_empty() && after.user.next_seq > before.user.next_seq {
        after.row.last_removal_seq = before.user.next_seq;
    }
    let home = step.home();
    if after.members.is_empty() {
        if let Some(job) = after.user.group_job.take() {
            timers::remove(step, job);
        }
        erasure::erase(step, &after.name, &after.user)?;
        return Ok(true);
    }
    for member in gone {
        let key = Key::Member(home, &after.name, member.number);
        step.txn.delete_row(&key);
    }
    for (number, member) in &after.members {
        if before.members.get(number) != Some(member) {
            let key = Key::Member(home, &after.name, *number);
            step.txn.put_row(&key, member);
        }
    }
    if before.members.is_empty() {
        erasure::undo(step, &after.name, &after.user)?;
    }
    step.txn.put_row(&Key::Group(home, &after.name), &after.row);
    after.put_user(step);
    Ok(true)
}

/// Tells the members of a change, and asks new ones. New and `former` members get a notice about themselves alone.
fn tell(
    step: &mut Step<'_, '_>,
    before: &Roster,
    after: &mut Roster,
    former: &[Recipient],
    told: GroupNotice,
    cause: Cause,
) -> Result<bool, Error> {
    let new = after.recipients(|number| !before.members.contains_key(&number));
    let old = after.recipients(|number| before.members.contains_key(&number));
    let news = after.news_since(before, told.clone());
    if new.is_empty() && former.is_empty() && (old.is_empty() || news.is_none()) {
        return Ok(true);
    }
    let envelope = notice(step, after, told);
    let news = news.map(|news| Envelope {
        body: fan_out::body(news),
        ..envelope.clone()
    });
    if cause == Cause::Wish {
        let mut full = outbox::without_room(step, &new, &envelope)?;
        if let Some(news) = &news {
            full.extend(outbox::without_room(step, &old, news)?);
        }
        if !full.is_empty() {
            return Ok(false);
        }
    }
    outbox::post(step, &new, &envelope, NOTICE_TTL_MS, Membership::Join)?;
    if !new.is_empty() {
        // Pays in advance for `tell_news`, which names each new member, twice if they have a role.
        let names = new
            .iter()
            .map(|new| match after.members[&new.number].role() {
                GroupRole::Admin | GroupRole::Owner => 2 * (new.user.len() + NAME_OVERHEAD_BYTES),
                GroupRole::Member | GroupRole::Unspecified => new.user.len() + NAME_OVERHEAD_BYTES,
            });
        let bytes = envelope.encoded_len() + names.sum::<usize>();
        step.count_fan_out(after.members.len(), bytes);
    }
    outbox::post(step, former, &envelope, NOTICE_TTL_MS, Membership::Leave)?;
    if let Some(news) = &news {
        let missed = fan_out::send(step, &old, news, NOTICE_TTL_MS)?;
        step.effects.dropped_copies += missed.len() as u64;
    }
    Ok(true)
}

/// Tells all members who has joined since the last time. The caller stores the group's user.
fn tell_news(step: &mut Step<'_, '_>, group: &mut Roster) -> Result<(), Error> {
    let mut joined: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (number, member) in &mut group.members {
        if member.join_state() == JoinState::Unannounced {
            member.set_join_state(JoinState::Done);
            let by = std::mem::take(&mut member.by);
            joined.entry(by).or_default().push(*number);
            let key = Key::Member(step.home(), &group.name, *number);
            step.txn.put_row(&key, member);
        }
    }
    for (by, numbers) in joined {
        let members = || numbers.iter().map(|number| &group.members[number]);
        let told = GroupNotice {
            group: group.name.clone(),
            name: group.row.name.clone(),
            only_admins_post: group.row.only_admins_post,
            added: members().map(|member| member.user.clone()).collect(),
            roles: members()
                .filter(|member| member.role() > GroupRole::Member)
                .map(shown_member)
                .collect(),
            by,
            ..GroupNotice::default()
        };
        // A single new member knows of itself already.
        let to = group.recipients(|number| numbers != [number]);
        let envelope = notice(step, group, told);
        let missed = fan_out::send(step, &to, &envelope, NOTICE_TTL_MS)?;
        step.effects.dropped_copies += missed.len() as u64;
    }
    Ok(())
}

/// A notice at the next place in the group.
fn notice(step: &Step<'_, '_>, group: &mut Roster, told: GroupNotice) -> Envelope {
    let envelope = notice_at(step, Cursor::default(), told);
    fan_out::placed(&group.name, &mut group.user, envelope)
}

fn notice_at(step: &Step<'_, '_>, place: Cursor, told: GroupNotice) -> Envelope {
    Envelope {
        kind: Kind::Notice.into(),
        group: told.group.clone(),
        message_ref: Some(place),
        body: fan_out::body(told),
        sent_at_ms: step.clients_now(),
        ..Envelope::default()
    }
}
