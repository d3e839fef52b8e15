//! The groups that a user belongs to.
//!
//! Groups live in other shards and can only invite a user; the user's shard decides whether the
//! user joins. Inviters whom the user has not accepted can together use at most half of the
//! user's group quota. No single inviter can use more of the quota than the amount that is still
//! free. App groups have a separate quota, which only the app's backend can spend.

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_base::rate_limiters::FairShare;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{AccountSettings, GroupResponse, MembershipRow, Recipient, User};
use roost_proto::v1::{Cursor, Envelope, GroupNotice};

use crate::rows::{self, RowMut, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox;
use crate::shard::queue::{consent, message_index, seq_gaps};
use crate::storage::Error;

/// Maximum number of app groups, and of other groups, that a user can belong to. Further
/// invitations are declined.
const GROUPS_MAX: u32 = 1000;

/// Maximum number of groups that strangers can add a user to.
const STRANGER_GROUPS_MAX: u32 = GROUPS_MAX / 2;

/// A member as identified by its group.
pub(crate) struct Member<'a> {
    pub(crate) number: u64,
    pub(crate) group: UserRef<'a>,
    /// Message ref of the group message that is being applied to this member.
    pub(crate) message_ref: Cursor,
}

/// Borrows a user's membership, unless the user is not a member or has rejoined under a different
/// member number.
pub(crate) fn find<'t>(
    ctx: &Context<'t>,
    user_id: UserRef<'_>,
    member: &Member<'_>,
) -> Result<Option<RowMut<'t, rows::Membership>>, Error> {
    let row = ctx.txn.modify(rows::Membership, (user_id, member.group))?;
    Ok(row.filter(|row| {
        (row.member_number, row.incarnation) == (member.number, member.message_ref.incarnation)
    }))
}

/// Adds a user to a group and returns the membership. Returns `None` if the invitation is declined.
pub(crate) fn join(
    ctx: &Context<'_>,
    user: &Account<'_>,
    member: &Member<'_>,
    notice: Option<&GroupNotice>,
) -> Result<Option<MembershipRow>, Error> {
    let existing = find(ctx, user.id, member)?.map(|row| row.clone());
    match (notice, existing) {
        (Some(_), Some(row)) => Ok(Some(row)),
        (Some(notice), None) if !consent::has_blocked(ctx, user, UserRef::new(&notice.by))? => {
            insert(ctx, user, member, notice, member.message_ref.seq)
        }
        _ => Ok(None),
    }
}

/// Recreates and returns a membership that was lost in a recovery of this shard.
///
/// Returns `None` if the join at `joined_at` was not lost. In that case the user has since left the
/// group, and the mismatch exists because the group's shard lost the removal.
pub(crate) fn rejoin(
    ctx: &Context<'_>,
    user: &Account<'_>,
    member: &Member<'_>,
    joined_at: Option<Cursor>,
    notice: Option<&GroupNotice>,
) -> Result<Option<MembershipRow>, Error> {
    let is_lost = |it: Cursor| {
        it.incarnation == user.incarnation
            && seq_gaps::is_lost(&user.queue.lost_seqs, queue_end(user), it)
    };
    if !joined_at.is_some_and(is_lost) {
        return Ok(None);
    }
    // Record the join as the user's own, because they had already accepted the invitation. If there
    // is no notice, reconciliation fills in the group's name later.
    let notice = GroupNotice {
        name: notice.map(|notice| notice.name.clone()).unwrap_or_default(),
        by: user.id.to_owned(),
        ..GroupNotice::default()
    };
    insert(
        ctx,
        user,
        member,
        &notice,
        member.message_ref.seq.saturating_sub(1),
    )
}

/// Deletes a membership and releases its quota.
pub(crate) fn remove(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    group: UserRef<'_>,
    row: RowMut<'_, rows::Membership>,
) -> Result<(), Error> {
    let mut account = ctx.settings(user_id)?;
    *group_count(&mut account, group) -= 1;
    account.groups_added_by_strangers -= u32::from(row.is_inviter_stranger);
    if let Ok(inviter) = row.inviter_hash[..].try_into() {
        let mut share = ctx
            .txn
            .modify_or_default(rows::InviterShare, (user_id, UserHash(inviter)))?;
        share.number = share.number.saturating_sub(1);
    }
    row.delete();
    Ok(())
}

/// Whether a group message edits one that went to an earlier owner of the account.
pub(crate) fn is_edit_for_former_owner(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    envelope: &Envelope,
) -> Result<bool, Error> {
    let key = (user_id, UserRef::new(&envelope.group));
    let Some(mut row) = ctx.txn.modify(rows::Membership, key)? else {
        return Ok(false);
    };
    if row.former_owner_seq == u64::MAX {
        row.former_owner_seq = envelope
            .message_ref
            .unwrap_or_default()
            .seq
            .saturating_sub(1);
    }
    Ok(message_index::edited_ref(envelope).is_some_and(|it| it.seq <= row.former_owner_seq))
}

/// Notifies all of a user's groups that the account is being removed. The rows are deleted with the
/// account.
pub(crate) fn leave_all(ctx: &mut Context<'_>, user: &Account<'_>) -> Result<(), Error> {
    respond(ctx, user, load_all(ctx, user.id)?, |response| {
        &mut response.non_members
    })
}

/// Sends these memberships, as the user's shard sees them, to their groups.
pub(crate) fn confirm(
    ctx: &mut Context<'_>,
    user: &Account<'_>,
    groups: Vec<(String, MembershipRow)>,
) -> Result<(), Error> {
    respond(ctx, user, groups, |response| &mut response.joined)
}

/// Returns all memberships of a user, each with the address of its group.
pub(crate) fn load_all(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
) -> Result<Vec<(String, MembershipRow)>, Error> {
    let rows = ctx.txn.scan(rows::Membership, user_id);
    rows.map(|row| row.map(|((_, group), row)| (group, row)))
        .collect()
}

/// Returns the `Recipient` that identifies a member in responses to its group.
pub(crate) fn recipient(user: &Account<'_>, row: &MembershipRow) -> Recipient {
    Recipient {
        user: user.id.to_owned(),
        member_number: row.member_number,
        joined_at: row.joined_at,
        owner_since_ms: user.owner.since_ms,
        keys_digest: user.keys_digest,
        ..Recipient::default()
    }
}

/// Sends each group a response that has the user in `list`. These are exempt from the outbox limit.
fn respond(
    ctx: &mut Context<'_>,
    user: &Account<'_>,
    groups: Vec<(String, MembershipRow)>,
    list: fn(&mut GroupResponse) -> &mut Vec<Recipient>,
) -> Result<(), Error> {
    let responses = groups.into_iter().map(|(group, row)| {
        let mut response = GroupResponse {
            incarnation: row.incarnation,
            ..GroupResponse::default()
        };
        list(&mut response).push(recipient(user, &row));
        outbox::item(&group, Content::GroupResponse(response))
    });
    outbox::enqueue_receipts(ctx, responses.collect()).map(drop)
}

fn queue_end(user: &User) -> Cursor {
    Cursor {
        incarnation: user.incarnation,
        seq: user.queue.next_seq,
    }
}

/// Stores and returns a new membership. Returns `None` if the user's group quota is exhausted.
fn insert(
    ctx: &Context<'_>,
    user: &Account<'_>,
    member: &Member<'_>,
    notice: &GroupNotice,
    read_seq: u64,
) -> Result<Option<MembershipRow>, Error> {
    // A row with a different member number is left over from a group that the cluster has lost.
    if let Some(stale_row) = ctx.txn.modify(rows::Membership, (user.id, member.group))? {
        remove(ctx, user.id, member.group, stale_row)?;
    }
    let Some(row) = reserve_quota(ctx, user.id, member.group, UserRef::new(&notice.by))? else {
        return Ok(None);
    };
    let row = MembershipRow {
        name: notice.name.clone(),
        member_number: member.number,
        incarnation: member.message_ref.incarnation,
        read_seq,
        joined_at: Some(queue_end(user)),
        ..row
    };
    ctx.txn
        .put(rows::Membership, (user.id, member.group), row.clone());
    Ok(Some(row))
}

/// Charges the user's group quota for a group that `inviter` added them to. Returns `None` if the
/// quota is exhausted.
fn reserve_quota(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    group: UserRef<'_>,
    inviter: UserRef<'_>,
) -> Result<Option<MembershipRow>, Error> {
    let mut account = ctx.settings(user_id)?;
    let mut quota = fair_share(GROUPS_MAX, *group_count(&mut account, group));
    if !quota.has_capacity(1) {
        return Ok(None);
    }
    let mut row = MembershipRow::default();
    if inviter != user_id && !group.is_app_group() {
        let is_by_stranger = !consent::has_accepted(ctx, user_id, inviter)?;
        if is_by_stranger {
            quota = fair_share(STRANGER_GROUPS_MAX, account.groups_added_by_strangers);
        }
        let inviter_hash = ctx.user_hash(inviter);
        let mut share = ctx
            .txn
            .modify_or_default(rows::InviterShare, (user_id, inviter_hash))?;
        if !(quota.has_capacity(1) && quota.allows(share.number, 1)) {
            return Ok(None);
        }
        share.number += 1;
        account.groups_added_by_strangers += u32::from(is_by_stranger);
        row.inviter_hash = Bytes::copy_from_slice(&inviter_hash.0);
        (row.is_inviter_stranger, row.is_message_request) = (is_by_stranger, is_by_stranger);
    }
    *group_count(&mut account, group) += 1;
    Ok(Some(row))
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
