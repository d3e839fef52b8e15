//! Stores a changed group and notifies its members. [`management`](super::management) decides which
//! changes are made.

use std::collections::BTreeMap;

use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{FormerAccount, GroupRow, JoinState, MemberRow, Membership, Recipient};
use roost_proto::v1::{Cursor, Envelope, GroupNotice, GroupRole, Kind, MemberLeft};

use super::group_state::{self, Draft, Group, to_group_member};
use super::{fan_out, former_members};
use crate::rows;
use crate::shard::accounts::erasure_tombstone;
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::Handled;
use crate::shard::engine::results::Update;
use crate::shard::engine::{outbox, timers};
use crate::storage::Error;
use crate::time::DAY_MS;

/// Time to live of a change notice in a member's queue.
pub(super) const NOTICE_TTL_MS: u64 = 30 * DAY_MS;

/// Encoding overhead of each name in a notice, in bytes.
const NAME_OVERHEAD_BYTES: usize = 4;

/// Cause of a group change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// A member requested the change. The change is rejected if the outbox to any member's shard is
    /// too full for the notice.
    Request,
    /// The change only removes members, so it is never rejected. If the outbox to a shard is full,
    /// the remaining members on that shard miss the notice, but the removed member always gets it.
    Removal,
    /// Like `Removal`, for a moderator's deletion of the group.
    Deletion,
    /// The change results from a response sent by a member's shard, so that shard does not need to
    /// be notified.
    Response,
}

/// Replaces a group with its changed draft and notifies its members. `notice` identifies who made
/// the change. Returns the group, unless it is now erased. If the outbox is full, rejects the
/// change.
pub(super) fn store<'a>(
    ctx: &mut Context<'_>,
    mut group: Group<'a>,
    draft: Draft<'_>,
    notice: GroupNotice,
    cause: Cause,
) -> Handled<Option<Group<'a>>> {
    let removed = group_state::recipients(&group.members, |number, _| {
        !draft.members.contains_key(&number)
    });
    let former_members = if cause == Cause::Response {
        &[][..]
    } else {
        &removed
    };
    let actor = (cause != Cause::Response).then(|| notice.by.clone());
    let notice = describe(group.id, &draft.row, notice);
    let is_announced =
        notify_members(ctx, &group, &draft, former_members, notice, cause)? == Update::Applied;
    let before = std::mem::replace(&mut group.members, draft.members);
    let service = std::mem::replace(&mut *group.row, draft.row).service;
    if is_announced {
        if !removed.is_empty() {
            group.row.last_removal_seq = group.row.next_seq;
        }
        group.row.next_seq += 1;
    }
    let is_deleted = cause == Cause::Deletion && group.is_closed();
    if cause != Cause::Response && !is_deleted {
        for member in &removed {
            former_members::add(ctx, &mut group, &before[&member.member_number])?;
        }
    }
    if !group.is_needed() {
        erase(ctx, group)?;
        return Ok(None);
    }
    if group.is_closed() {
        group.row.name.clear();
        group.row.invite_hash.clear();
        ctx.txn.delete(rows::Profile, group.id);
    }
    for Recipient { member_number, .. } in removed {
        report_departure(
            ctx,
            &group,
            &service,
            &before[&member_number],
            actor.as_deref(),
        )?;
        ctx.txn.delete(rows::Member, (group.id, member_number));
    }
    for (number, member) in &group.members {
        if before.get(number) != Some(member) {
            ctx.txn
                .put(rows::Member, (group.id, *number), member.clone());
        }
    }
    if !group.row.existed() {
        erasure_tombstone::clear(ctx, group.id)?;
    }
    Ok(Some(group))
}

pub(super) fn erase(ctx: &Context<'_>, mut group: Group<'_>) -> Result<(), Error> {
    timers::cancel(ctx, &mut group.row.job);
    let numbers = FormerAccount {
        incarnation: group.row.incarnation,
        ..FormerAccount::default()
    };
    drop(group.row);
    erasure_tombstone::erase(ctx, group.id, numbers)
}

/// Tells the service account of an app group that a member is gone. `actor` is `None` if the
/// member's shard reported it. The outbox limit does not apply, because a member leaves only once.
fn report_departure(
    ctx: &mut Context<'_>,
    group: &Group<'_>,
    service: &str,
    member: &MemberRow,
    actor: Option<&str>,
) -> Result<(), Error> {
    let never_joined = actor.is_none() && member.join_state() == JoinState::Pending;
    if service.is_empty() || never_joined {
        return Ok(());
    }
    let event = MemberLeft {
        group: group.id.to_owned(),
        user: member.user.clone(),
        by: actor.unwrap_or(&member.user).to_owned(),
        added_at: Some(Cursor {
            seq: member.added_at_seq,
            ..group.next_ref()
        }),
    };
    let item = outbox::item(service, Content::MemberLeft(event));
    outbox::enqueue_item(ctx, ctx.shard_of(UserRef::new(service)), item)
}

/// Notifies members of a change and invites new members. New members and `former_members` get a
/// notice about themselves only. Returns `Applied` if this has used the next seq.
fn notify_members(
    ctx: &mut Context<'_>,
    before: &Group<'_>,
    after: &Draft<'_>,
    former_members: &[Recipient],
    notice: GroupNotice,
    cause: Cause,
) -> Handled<Update> {
    let new_members = group_state::recipients(&after.members, |number, _| {
        !before.members.contains_key(&number)
    });
    let existing_members = group_state::recipients(&after.members, |number, _| {
        before.members.contains_key(&number)
    });
    let update = after.notice_since(before, notice.clone());
    if new_members.is_empty()
        && former_members.is_empty()
        && (existing_members.is_empty() || update.is_none())
    {
        return Ok(Update::Skipped);
    }
    let envelope = notice_envelope(
        ctx,
        Cursor {
            incarnation: after.row.incarnation,
            seq: after.row.next_seq,
        },
        notice,
    );
    let update = update.map(|update| Envelope {
        body: fan_out::notice_body(update),
        ..envelope.clone()
    });
    if cause == Cause::Request {
        let mut blocked_members = outbox::backlogged_recipients(ctx, &new_members, &envelope)?;
        if let Some(update) = &update {
            blocked_members.extend(outbox::backlogged_recipients(
                ctx,
                &existing_members,
                update,
            )?);
        }
        if !blocked_members.is_empty() {
            return outbox::overloaded();
        }
    }
    outbox::enqueue_group_message(
        ctx,
        &new_members,
        &envelope,
        NOTICE_TTL_MS,
        Membership::Join,
    )?;
    if !new_members.is_empty() {
        // Charge in advance for the notice that `announce_joins` will send. It lists each new
        // member once, or twice if they are an administrator or owner.
        let name_sizes = new_members.iter().map(|new_members| {
            match after.members[&new_members.member_number].role() {
                GroupRole::Admin | GroupRole::Owner => {
                    2 * (new_members.user.len() + NAME_OVERHEAD_BYTES)
                }
                GroupRole::Member | GroupRole::Unspecified => {
                    new_members.user.len() + NAME_OVERHEAD_BYTES
                }
            }
        });
        let bytes = envelope.encoded_len() + name_sizes.sum::<usize>();
        ctx.record_fan_out(after.members.len(), bytes);
    }
    outbox::enqueue_group_message(
        ctx,
        former_members,
        &envelope,
        NOTICE_TTL_MS,
        Membership::Leave,
    )?;
    if let Some(update) = &update {
        let missed_members = fan_out::send(ctx, &existing_members, update, NOTICE_TTL_MS)?;
        ctx.effects.dropped_copies += missed_members.len() as u64;
    }
    Ok(Update::Applied)
}

/// Announces the users who have joined since the last announcement to all members.
pub(super) fn announce_joins(ctx: &mut Context<'_>, group: &mut Group<'_>) -> Result<(), Error> {
    let mut joins_by_inviter: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (number, member) in &mut group.members {
        if member.join_state() == JoinState::Unannounced {
            member.set_join_state(JoinState::Done);
            let by = std::mem::take(&mut member.inviter);
            joins_by_inviter.entry(by).or_default().push(*number);
            ctx.txn
                .put(rows::Member, (group.id, *number), member.clone());
        }
    }
    for (by, numbers) in joins_by_inviter {
        let members = || numbers.iter().map(|number| &group.members[number]);
        let notice = GroupNotice {
            added: members().map(|member| member.user.clone()).collect(),
            roles: members()
                .filter(|member| member.role() > GroupRole::Member)
                .map(to_group_member)
                .collect(),
            by,
            ..GroupNotice::default()
        };
        // If only one member joined, they do not need to be notified of their own join.
        let recipients = group_state::recipients(&group.members, |number, _| numbers != [number]);
        announce(ctx, group, &recipients, notice)?;
    }
    Ok(())
}

/// Sends a notice with the group's next seq to some members.
pub(super) fn announce(
    ctx: &mut Context<'_>,
    group: &mut Group<'_>,
    to: &[Recipient],
    notice: GroupNotice,
) -> Result<(), Error> {
    let notice = describe(group.id, &group.row, notice);
    let envelope = group.assign_seq(notice_envelope(ctx, Cursor::default(), notice));
    let missed_members = fan_out::send(ctx, to, &envelope, NOTICE_TTL_MS)?;
    ctx.effects.dropped_copies += missed_members.len() as u64;
    Ok(())
}

/// Adds a group's address and settings to a notice.
pub(super) fn describe(group: UserRef<'_>, row: &GroupRow, notice: GroupNotice) -> GroupNotice {
    GroupNotice {
        group: group.to_owned(),
        name: row.name.clone(),
        only_admins_post: row.only_admins_post,
        ..notice
    }
}

pub(super) fn notice_envelope(
    ctx: &Context<'_>,
    message_ref: Cursor,
    notice: GroupNotice,
) -> Envelope {
    Envelope {
        kind: Kind::Notice.into(),
        group: notice.group.clone(),
        message_ref: Some(message_ref),
        body: fan_out::notice_body(notice),
        sent_at_ms: ctx.client_now(),
        accepted_ms: ctx.client_now(),
        ..Envelope::default()
    }
}
