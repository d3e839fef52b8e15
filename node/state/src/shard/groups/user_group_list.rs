//! The groups that a user belongs to.
//!
//! Groups live in other shards and can only invite a user; the user's shard decides whether the
//! user joins. Inviters whom the user has not accepted can together use at most half of the
//! user's group quota. No single inviter can use more of the quota than the amount that is still
//! free. App groups have a separate quota, which only the app's backend can spend.

use std::collections::BTreeMap;

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_base::rate_limiters::FairShare;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    AccountSettings, GroupResponse, MembershipRow, Number, Recipient, User,
};
use roost_proto::v1::{Cursor, Envelope, GroupNotice, Relation};

use crate::shard::accounts::{chat_states, settings};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::queue::entries::{self, GroupRef};
use crate::shard::recovery::seq_gaps;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// Maximum number of app groups, and of other groups, that a user can belong to. Further
/// invitations are declined.
const GROUPS_MAX: u32 = 1000;

/// Maximum number of groups that strangers can add a user to.
const STRANGER_GROUPS_MAX: u32 = GROUPS_MAX / 2;

/// Maximum number of waiting entries that a registration examines. The new owner gets no edits of
/// the messages of groups that appear only later.
const INHERITED_SCAN_MAX: usize = 4096;

/// A member as identified by its group.
pub(crate) struct Member<'a> {
    pub(crate) user: UserRef<'a>,
    pub(crate) number: u64,
    pub(crate) group: UserRef<'a>,
    /// Message ref of the group message that is being applied to this member.
    pub(crate) message_ref: Cursor,
}

/// A user's relation to a group, according to the user's shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberStatus {
    Member,
    NotMember,
}

impl Member<'_> {
    /// Returns the user's membership row, or `None` if the user is not a member or has rejoined
    /// under a different member number.
    fn row(&self, ctx: &mut ApplyContext<'_, '_>) -> Result<Option<MembershipRow>, Error> {
        let user: Option<&User> = ctx.txn.hot_ref(&Key::User(ctx.prefix(), self.user))?;
        if user.is_none_or(|user| user.removed) {
            // The account is being erased.
            return Ok(None);
        }
        let row: Option<MembershipRow> = ctx.txn.row(&self.key(ctx))?;
        let is_same = |row: &MembershipRow| {
            (row.member_number, row.incarnation) == (self.number, self.message_ref.incarnation)
        };
        Ok(row.filter(is_same))
    }

    fn key(&self, ctx: &ApplyContext<'_, '_>) -> Key<'_> {
        Key::Membership(ctx.prefix(), self.user, self.group)
    }
}

/// Adds a user to a group and returns the membership. Returns `None` if the account does not exist
/// or the invitation is declined.
pub(crate) fn join(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    notice: Option<&GroupNotice>,
) -> Result<Option<MembershipRow>, Error> {
    let (Some(notice), Some(user)) = (notice, ctx.account(member.user)?) else {
        return Ok(None);
    };
    if let Some(row) = member.row(ctx)? {
        return Ok(Some(row));
    }
    if settings::has_blocked(ctx, member.user, &user, UserRef::new(&notice.by))? {
        return Ok(None);
    }
    insert(ctx, member, &user, notice, member.message_ref.seq)
}

/// Returns whether the user is still a member, and updates the group's name from the notice, if
/// any.
pub(crate) fn refresh(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    notice: Option<&GroupNotice>,
) -> Result<MemberStatus, Error> {
    let Some(mut row) = member.row(ctx)? else {
        return Ok(MemberStatus::NotMember);
    };
    if let Some(notice) = notice
        && notice.name != row.name
    {
        row.name.clone_from(&notice.name);
        ctx.txn.put_row(&member.key(ctx), &row);
    }
    Ok(MemberStatus::Member)
}

/// Recreates and returns a membership that was lost in a recovery of this shard.
///
/// Returns `None` if the join at `joined_at` was not lost. In that case the user has since left the
/// group, and the mismatch exists because the group's shard lost the removal.
pub(crate) fn rejoin(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    joined_at: Option<Cursor>,
    notice: Option<&GroupNotice>,
) -> Result<Option<MembershipRow>, Error> {
    let (Some(joined_at), Some(user)) = (joined_at, ctx.account(member.user)?) else {
        return Ok(None);
    };
    if joined_at.incarnation != user.incarnation || !seq_gaps::is_lost(&user, joined_at) {
        return Ok(None);
    }
    // Record the join as the user's own, because they had already accepted the invitation. If there
    // is no notice, reconciliation fills in the group's name later.
    let notice = GroupNotice {
        name: notice.map(|notice| notice.name.clone()).unwrap_or_default(),
        by: member.user.to_owned(),
        ..GroupNotice::default()
    };
    insert(
        ctx,
        member,
        &user,
        &notice,
        member.message_ref.seq.saturating_sub(1),
    )
}

/// Removes a user's membership. Returns the status before the removal.
pub(crate) fn leave(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
) -> Result<MemberStatus, Error> {
    let Some(row) = member.row(ctx)? else {
        return Ok(MemberStatus::NotMember);
    };
    remove(ctx, member, &row)?;
    Ok(MemberStatus::Member)
}

/// Records which of each group's messages the account's former owner has received. The caller has
/// set `user.former_owner_seq`.
pub(crate) fn change_owner(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
) -> Result<(), Error> {
    let first = user.former_owner_seq + 1;
    let inherited =
        entries::load_headers(ctx, user_id, first, user.next_seq - 1, INHERITED_SCAN_MAX)?;
    let mut first_seqs = BTreeMap::new();
    for entry in inherited.into_iter().filter(|entry| entry.has_sender) {
        if let Some(GroupRef {
            group, message_ref, ..
        }) = entry.in_group
        {
            first_seqs
                .entry((group, message_ref.incarnation))
                .or_insert(message_ref.seq);
        }
    }
    for (group, mut row) in load_all(ctx, user_id)? {
        let first_seq = first_seqs.get(&(group.clone(), row.incarnation));
        row.former_owner_seq = first_seq.map_or(u64::MAX, |seq| seq.saturating_sub(1));
        ctx.txn.put_row(
            &Key::Membership(ctx.prefix(), user_id, UserRef::new(&group)),
            &row,
        );
    }
    Ok(())
}

/// Whether a group message edits one that went to an earlier owner of the account.
pub(crate) fn is_edit_for_former_owner(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    envelope: &Envelope,
) -> Result<bool, Error> {
    let key = Key::Membership(ctx.prefix(), user_id, UserRef::new(&envelope.group));
    let Some(mut row) = ctx.txn.row::<MembershipRow>(&key)? else {
        return Ok(false);
    };
    if row.former_owner_seq == u64::MAX {
        row.former_owner_seq = envelope
            .message_ref
            .unwrap_or_default()
            .seq
            .saturating_sub(1);
        ctx.txn.put_row(&key, &row);
    }
    let edit = envelope
        .relates_to
        .as_ref()
        .filter(|it| it.relation() == Relation::Edit);
    let target = edit.and_then(|edit| edit.message_ref);
    Ok(target.is_some_and(|target| target.seq <= row.former_owner_seq))
}

/// Notifies all of a user's groups that the account is being removed. The rows are deleted with the
/// account.
pub(crate) fn leave_all(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>) -> Result<(), Error> {
    let responses = load_all(ctx, user_id)?.into_iter().map(|(group, row)| {
        let response = GroupResponse {
            incarnation: row.incarnation,
            non_members: vec![recipient(user_id, &row)],
            ..GroupResponse::default()
        };
        (group, Content::GroupResponse(response))
    });
    let admission = outbox::enqueue_receipts(ctx, responses.collect())?;
    debug_assert!(
        !admission.is_outbox_full(),
        "group responses are exempt from the outbox limit"
    );
    Ok(())
}

/// Returns all memberships of a user, each with the address of its group.
pub(crate) fn load_all(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<Vec<(String, MembershipRow)>, Error> {
    let mut memberships = Vec::new();
    for row in ctx.txn.scan(keys::memberships_of(ctx.prefix(), user_id)) {
        let (key, bytes) = row?;
        if let Key::Membership(_, _, group) = Key::decode(Column::State, &key)? {
            memberships.push((group.to_owned(), value::decode("membership", &key, bytes)?));
        }
    }
    Ok(memberships)
}

/// Returns the `Recipient` that identifies a member in responses to its group.
pub(crate) fn recipient(user_id: UserRef<'_>, row: &MembershipRow) -> Recipient {
    Recipient {
        left_ms: 0,
        user: user_id.to_owned(),
        member_number: row.member_number,
        joined_at: row.joined_at,
    }
}

/// Stores and returns a new membership. Returns `None` if the user's group quota is exhausted.
fn insert(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    user: &User,
    notice: &GroupNotice,
    read_seq: u64,
) -> Result<Option<MembershipRow>, Error> {
    // A row with a different member number is left over from a group that the cluster has lost.
    if let Some(stale_row) = ctx.txn.row(&member.key(ctx))? {
        remove(ctx, member, &stale_row)?;
    }
    let Some(row) = reserve_quota(ctx, member, UserRef::new(&notice.by))? else {
        return Ok(None);
    };
    let row = MembershipRow {
        name: notice.name.clone(),
        member_number: member.number,
        incarnation: member.message_ref.incarnation,
        read_seq,
        joined_at: Some(Cursor {
            incarnation: user.incarnation,
            seq: user.next_seq,
        }),
        ..row
    };
    ctx.txn.put_row(&member.key(ctx), &row);
    Ok(Some(row))
}

/// Charges the user's group quota for a group that `inviter_name` added them to. Returns `None` if
/// the quota is exhausted.
fn reserve_quota(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    inviter_name: UserRef<'_>,
) -> Result<Option<MembershipRow>, Error> {
    let user_id = member.user;
    let mut account = settings::load(ctx, user_id)?;
    let count = group_count(&mut account, member.group);
    let group_quota = fair_share(GROUPS_MAX, *count);
    if inviter_name == user_id || member.group.is_app_group() {
        *count += 1;
        let row = group_quota.has_capacity(1).then(MembershipRow::default);
        if row.is_some() {
            settings::put(ctx, user_id, &account);
        }
        return Ok(row);
    }
    let is_by_stranger = !chat_states::has_accepted(ctx, user_id, inviter_name)?;
    let inviter_hash = ctx.user_hash(inviter_name);
    let key = Key::InviterShare(ctx.prefix(), user_id, inviter_hash);
    let Number {
        number: inviter_count,
    } = ctx.txn.row(&key)?.unwrap_or_default();
    let shared_quota = if is_by_stranger {
        fair_share(STRANGER_GROUPS_MAX, account.groups_added_by_strangers)
    } else {
        group_quota
    };
    if !(group_quota.has_capacity(1)
        && shared_quota.has_capacity(1)
        && shared_quota.allows(inviter_count, 1))
    {
        return Ok(None);
    }
    account.groups += 1;
    account.groups_added_by_strangers += u32::from(is_by_stranger);
    settings::put(ctx, user_id, &account);
    ctx.txn.put_row(
        &key,
        &Number {
            number: inviter_count + 1,
        },
    );
    Ok(Some(MembershipRow {
        inviter_hash: Bytes::copy_from_slice(&inviter_hash.0),
        is_inviter_stranger: is_by_stranger,
        is_message_request: is_by_stranger,
        ..MembershipRow::default()
    }))
}

/// Deletes a user's membership row and releases its quota.
fn remove(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    row: &MembershipRow,
) -> Result<(), Error> {
    let user_id = member.user;
    ctx.txn.delete_row(&member.key(ctx));
    let mut account = settings::load(ctx, user_id)?;
    *group_count(&mut account, member.group) -= 1;
    account.groups_added_by_strangers -= u32::from(row.is_inviter_stranger);
    settings::put(ctx, user_id, &account);
    if let Ok(inviter_hash) = <[u8; 16]>::try_from(&row.inviter_hash[..]) {
        let key = Key::InviterShare(ctx.prefix(), user_id, UserHash(inviter_hash));
        let Number {
            number: inviter_count,
        } = ctx.txn.row(&key)?.unwrap_or_default();
        match inviter_count {
            0 | 1 => ctx.txn.delete_row(&key),
            _ => ctx.txn.put_row(
                &key,
                &Number {
                    number: inviter_count - 1,
                },
            ),
        }
    }
    Ok(())
}

/// Returns the counter that a group belongs to.
fn group_count<'a>(account: &'a mut AccountSettings, group: UserRef<'_>) -> &'a mut u32 {
    if group.is_app_group() {
        &mut account.app_groups
    } else {
        &mut account.groups
    }
}

fn fair_share(max: u32, used: u32) -> FairShare {
    FairShare {
        max: max.into(),
        used: used.into(),
    }
}
