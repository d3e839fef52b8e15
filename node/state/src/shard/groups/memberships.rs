//! The groups that a user belongs to.
//!
//! Groups are in other shards, and a group only asks a user to become a member. The user's shard decides. People who are not in the
//! user's contact list can fill at most half of the user's groups, and each person at most as much as that leaves free.

use bytes::Bytes;
use roost_base::limits::Bound;
use roost_base::types::UserHash;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{AccountRow, GroupResponse, MembershipRow, Number, Recipient, User};
use roost_proto::v1::{Contact, Cursor, GroupNotice};

use crate::shard::accounts::settings;
use crate::shard::engine::apply_context::Step;
use crate::shard::engine::outbox;
use crate::shard::recovery::seq_gaps;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// To how many groups a user can belong. The user does not become a member of a further one.
const GROUPS_MAX: u32 = 1000;

/// To how many of them strangers can have added the user.
const OF_STRANGERS_MAX: u32 = GROUPS_MAX / 2;

/// A member, as its group names it.
pub(crate) struct Member<'a> {
    pub(crate) user: &'a str,
    pub(crate) number: u64,
    pub(crate) group: &'a str,
    /// The place of the group's message about this member.
    pub(crate) place: Cursor,
}

impl Member<'_> {
    /// The user's row for the group. `None` if the user is no member, or is one again under another number.
    fn row(&self, step: &mut Step<'_, '_>) -> Result<Option<MembershipRow>, Error> {
        let user: Option<&User> = step.txn.look(&Key::User(step.home(), self.user))?;
        if user.is_none_or(|user| user.removed) {
            // The account is being erased.
            return Ok(None);
        }
        let row: Option<MembershipRow> = step.txn.row(&self.key(step))?;
        let is_same = |row: &MembershipRow| {
            (row.number, row.incarnation) == (self.number, self.place.incarnation)
        };
        Ok(row.filter(is_same))
    }

    fn key(&self, step: &Step<'_, '_>) -> Key<'_> {
        Key::Membership(step.home(), self.user, self.group)
    }
}

/// Makes a user a member of a group, unless there is no such account, or it does not want that.
/// Returns the membership.
pub(crate) fn begin(
    step: &mut Step<'_, '_>,
    member: &Member<'_>,
    told: Option<&GroupNotice>,
) -> Result<Option<MembershipRow>, Error> {
    let (Some(told), Some(user)) = (told, step.account(member.user)?) else {
        return Ok(None);
    };
    if let Some(row) = member.row(step)? {
        return Ok(Some(row));
    }
    if settings::has_blocked(step, member.user, &user, &told.by)? {
        return Ok(None);
    }
    insert(step, member, &user, told, member.place.seq)
}

/// Whether a user is a member. A notice brings the group's name.
pub(crate) fn goes_on(
    step: &mut Step<'_, '_>,
    member: &Member<'_>,
    told: Option<&GroupNotice>,
) -> Result<bool, Error> {
    let Some(mut row) = member.row(step)? else {
        return Ok(false);
    };
    if let Some(told) = told
        && told.name != row.name
    {
        row.name.clone_from(&told.name);
        step.txn.put_row(&member.key(step), &row);
    }
    Ok(true)
}

/// Creates a membership again that a recovery of this shard has lost, and returns it.
///
/// Returns `None` if this shard's state includes `joined_at`. The membership has then ended, and it
/// is the group's shard that has lost the removal.
pub(crate) fn rejoin(
    step: &mut Step<'_, '_>,
    member: &Member<'_>,
    joined_at: Option<Cursor>,
    told: Option<&GroupNotice>,
) -> Result<Option<MembershipRow>, Error> {
    let (Some(joined_at), Some(user)) = (joined_at, step.account(member.user)?) else {
        return Ok(None);
    };
    if joined_at.incarnation != user.incarnation || !seq_gaps::contains(&user, joined_at) {
        return Ok(None);
    }
    // The user has accepted the inviter before. Without a notice, the reconciliation sets the name.
    let told = GroupNotice {
        name: told.map(|told| told.name.clone()).unwrap_or_default(),
        by: member.user.to_owned(),
        ..GroupNotice::default()
    };
    insert(
        step,
        member,
        &user,
        &told,
        member.place.seq.saturating_sub(1),
    )
}

/// Ends the membership of a user. False if the user was no member.
pub(crate) fn end(step: &mut Step<'_, '_>, member: &Member<'_>) -> Result<bool, Error> {
    let row = member.row(step)?;
    if let Some(row) = &row {
        remove(step, member, row)?;
    }
    Ok(row.is_some())
}

/// Tells all groups of a user that its account ends. The rows are deleted with the account.
pub(crate) fn leave_all(step: &mut Step<'_, '_>, name: &str) -> Result<(), Error> {
    let left = all(step, name)?.into_iter().map(|(group, row)| {
        let response = GroupResponse {
            incarnation: row.incarnation,
            absent: vec![recipient(name, &row)],
            ..GroupResponse::default()
        };
        (group, Content::GroupResponse(response))
    });
    let has_room = outbox::owe(step, left.collect())?;
    debug_assert!(has_room, "answers to groups always have room");
    Ok(())
}

/// Returns all memberships of a user, each with the address of its group.
pub(crate) fn all(step: &Step<'_, '_>, name: &str) -> Result<Vec<(String, MembershipRow)>, Error> {
    let mut memberships = Vec::new();
    for row in step.txn.scan(keys::memberships_of(step.home(), name)) {
        let (key, bytes) = row?;
        if let Key::Membership(_, _, group) = Key::decode(Column::State, &key)? {
            memberships.push((group.to_owned(), value::decode("membership", &key, bytes)?));
        }
    }
    Ok(memberships)
}

/// Returns a member as the answers to its group name it.
pub(crate) fn recipient(name: &str, row: &MembershipRow) -> Recipient {
    Recipient {
        user: name.to_owned(),
        number: row.number,
        joined_at: row.joined_at,
    }
}

/// Stores a new membership and returns it. Returns `None` if the user has no room for it.
fn insert(
    step: &mut Step<'_, '_>,
    member: &Member<'_>,
    user: &User,
    told: &GroupNotice,
    read_seq: u64,
) -> Result<Option<MembershipRow>, Error> {
    // Under another number the user was a member of a group that the cluster has lost.
    if let Some(former) = step.txn.row(&member.key(step))? {
        remove(step, member, &former)?;
    }
    let Some(row) = count_in(step, member.user, &told.by)? else {
        return Ok(None);
    };
    let row = MembershipRow {
        name: told.name.clone(),
        number: member.number,
        incarnation: member.place.incarnation,
        read_seq,
        joined_at: Some(Cursor {
            incarnation: user.incarnation,
            seq: user.next_seq,
        }),
        ..row
    };
    step.txn.put_row(&member.key(step), &row);
    Ok(Some(row))
}

/// Counts one more group for a user, to which `by` has added it. `None` if there is no room.
fn count_in(step: &mut Step<'_, '_>, name: &str, by: &str) -> Result<Option<MembershipRow>, Error> {
    let mut account = settings::row(step, name)?;
    let groups = bound(GROUPS_MAX, account.groups);
    if by == name {
        account.groups += 1;
        let row = groups.has_room(1).then(MembershipRow::default);
        if row.is_some() {
            settings::put(step, name, &account);
        }
        return Ok(row);
    }
    let contact: Option<Contact> = step.txn.row(&Key::Contact(step.home(), name, by))?;
    let is_by_stranger = !contact.is_some_and(|contact| contact.is_listed);
    let inviter = step.hash(by);
    let key = Key::InviterShare(step.home(), name, inviter);
    let Number { number: held } = step.txn.row(&key)?.unwrap_or_default();
    let shared = if is_by_stranger {
        bound(OF_STRANGERS_MAX, account.groups_of_strangers)
    } else {
        groups
    };
    if !(groups.has_room(1) && shared.has_room(1) && shared.allows(held, 1)) {
        return Ok(None);
    }
    account.groups += 1;
    account.groups_of_strangers += u32::from(is_by_stranger);
    settings::put(step, name, &account);
    step.txn.put_row(&key, &Number { number: held + 1 });
    Ok(Some(MembershipRow {
        by: Bytes::copy_from_slice(&inviter.0),
        is_by_stranger,
        ..MembershipRow::default()
    }))
}

/// Deletes a user's row for a group, and all that counts it.
fn remove(step: &mut Step<'_, '_>, member: &Member<'_>, row: &MembershipRow) -> Result<(), Error> {
    let name = member.user;
    step.txn.delete_row(&member.key(step));
    let account = settings::row(step, name)?;
    let account = AccountRow {
        groups: account.groups - 1,
        groups_of_strangers: account.groups_of_strangers - u32::from(row.is_by_stranger),
        ..account
    };
    settings::put(step, name, &account);
    if let Ok(inviter) = <[u8; 16]>::try_from(&row.by[..]) {
        let key = Key::InviterShare(step.home(), name, UserHash(inviter));
        let Number { number: held } = step.txn.row(&key)?.unwrap_or_default();
        match held {
            0 | 1 => step.txn.delete_row(&key),
            _ => step.txn.put_row(&key, &Number { number: held - 1 }),
        }
    }
    Ok(())
}

fn bound(max: u32, taken: u32) -> Bound {
    Bound {
        max: max.into(),
        taken: taken.into(),
    }
}
