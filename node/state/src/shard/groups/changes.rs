//! Stores a changed group and notifies its members. [`management`](super::management) decides which
//! changes are made.

use std::collections::BTreeMap;

use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{JoinState, Membership, OutboxItem, Recipient};
use roost_proto::v1::{Cursor, Envelope, GroupNotice, GroupRole, Kind, MemberLeft};

use super::group_state::{GroupState, to_group_member};
use super::{fan_out, former_members};
use crate::shard::accounts::erasure_tombstone;
use crate::shard::engine::apply_context::{ApplyContext, DAY_MS};
use crate::shard::engine::results::Admission;
use crate::shard::engine::{outbox, timers};
use crate::storage::Error;
use crate::storage::keys::Key;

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

/// Stores a changed group and notifies its members. `notice` identifies who made the change.
/// Returns `OutboxFull` and writes nothing if the outbox is full.
pub(super) fn store(
    ctx: &mut ApplyContext<'_, '_>,
    before: &GroupState,
    after: &mut GroupState,
    notice: GroupNotice,
    cause: Cause,
) -> Result<Admission, Error> {
    let removed = before.recipients(|number| !after.members.contains_key(&number));
    let former_members = if cause == Cause::Response {
        &[][..]
    } else {
        &removed
    };
    let notice = GroupNotice {
        group: after.name.clone(),
        name: after.row.name.clone(),
        only_admins_post: after.row.only_admins_post,
        ..notice
    };
    let actor = (cause != Cause::Response).then(|| notice.by.clone());
    if notify_members(ctx, before, after, former_members, notice, cause)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    if !removed.is_empty() && after.user.next_seq > before.user.next_seq {
        after.row.last_removal_seq = before.user.next_seq;
    }
    if matches!(cause, Cause::Request | Cause::Removal) {
        for member in &removed {
            former_members::add(ctx, after, UserRef::new(&member.user))?;
        }
    }
    let prefix = ctx.prefix();
    if !after.exists() {
        return erase(ctx, after).map(|()| Admission::Admitted);
    }
    if after.is_closed() {
        after.row.name.clear();
        after.row.invite_hash.clear();
        ctx.txn.delete_row(&Key::Profile(prefix, after.id()));
    }
    for member in removed {
        report_departure(
            ctx,
            before,
            member.member_number,
            actor.as_deref().map(UserRef::new),
        )?;
        let key = Key::Member(prefix, after.id(), member.member_number);
        ctx.txn.delete_row(&key);
    }
    for (number, member) in &after.members {
        if before.members.get(number) != Some(member) {
            let key = Key::Member(prefix, after.id(), *number);
            ctx.txn.put_row(&key, member);
        }
    }
    if !before.exists() {
        erasure_tombstone::clear_tombstone(ctx, after.id(), &after.user)?;
    }
    ctx.txn.put_row(&Key::Group(prefix, after.id()), &after.row);
    after.put_user(ctx);
    Ok(Admission::Admitted)
}

pub(super) fn erase(ctx: &mut ApplyContext<'_, '_>, group: &mut GroupState) -> Result<(), Error> {
    if let Some(job) = group.user.group_job.take() {
        timers::remove(ctx, job);
    }
    erasure_tombstone::erase(ctx, group.id(), &group.user)
}

/// Tells the service account of an app group that a member is gone. `actor` is `None` if the
/// member's shard reported it. The outbox limit does not apply, because a member leaves only once.
fn report_departure(
    ctx: &mut ApplyContext<'_, '_>,
    group: &GroupState,
    number: u64,
    actor: Option<UserRef<'_>>,
) -> Result<(), Error> {
    let service = &group.row.service;
    let member = &group.members[&number];
    let never_joined = actor.is_none() && member.join_state() == JoinState::Pending;
    if service.is_empty() || never_joined {
        return Ok(());
    }
    let event = MemberLeft {
        group: group.name.clone(),
        user: member.user.clone(),
        by: actor
            .map_or(member.user.as_str(), UserRef::as_str)
            .to_owned(),
        added_at: Some(Cursor {
            incarnation: group.user.incarnation,
            seq: member.added_at_seq,
        }),
    };
    let item = OutboxItem {
        to: service.clone(),
        content: Some(Content::MemberLeft(event)),
    };
    outbox::enqueue_item(ctx, ctx.shard_of(UserRef::new(service)), item)
}

/// Notifies members of a change and invites new members. New members and `former_members` get a
/// notice about themselves only.
fn notify_members(
    ctx: &mut ApplyContext<'_, '_>,
    before: &GroupState,
    after: &mut GroupState,
    former_members: &[Recipient],
    notice: GroupNotice,
    cause: Cause,
) -> Result<Admission, Error> {
    let new_members = after.recipients(|number| !before.members.contains_key(&number));
    let existing_members = after.recipients(|number| before.members.contains_key(&number));
    let update = after.notice_since(before, notice.clone());
    if new_members.is_empty()
        && former_members.is_empty()
        && (existing_members.is_empty() || update.is_none())
    {
        return Ok(Admission::Admitted);
    }
    let envelope = next_notice(ctx, after, notice);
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
            return Ok(Admission::OutboxFull);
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
    Ok(Admission::Admitted)
}

/// Announces the users who have joined since the last announcement to all members. The caller
/// stores the group's user row.
pub(super) fn announce_joins(
    ctx: &mut ApplyContext<'_, '_>,
    group: &mut GroupState,
) -> Result<(), Error> {
    let mut joins_by_inviter: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (number, member) in &mut group.members {
        if member.join_state() == JoinState::Unannounced {
            member.set_join_state(JoinState::Done);
            let by = std::mem::take(&mut member.inviter);
            joins_by_inviter.entry(by).or_default().push(*number);
            let key = Key::Member(ctx.prefix(), UserRef::new(&group.name), *number);
            ctx.txn.put_row(&key, member);
        }
    }
    for (by, numbers) in joins_by_inviter {
        let members = || numbers.iter().map(|number| &group.members[number]);
        let notice = GroupNotice {
            group: group.name.clone(),
            name: group.row.name.clone(),
            only_admins_post: group.row.only_admins_post,
            added: members().map(|member| member.user.clone()).collect(),
            roles: members()
                .filter(|member| member.role() > GroupRole::Member)
                .map(to_group_member)
                .collect(),
            by,
            ..GroupNotice::default()
        };
        // If only one member joined, they do not need to be notified of their own join.
        let recipients = group.recipients(|number| numbers != [number]);
        let envelope = next_notice(ctx, group, notice);
        let missed_members = fan_out::send(ctx, &recipients, &envelope, NOTICE_TTL_MS)?;
        ctx.effects.dropped_copies += missed_members.len() as u64;
    }
    Ok(())
}

/// Builds a notice with the group's next seq.
pub(super) fn next_notice(
    ctx: &ApplyContext<'_, '_>,
    group: &mut GroupState,
    notice: GroupNotice,
) -> Envelope {
    let envelope = notice_envelope(ctx, Cursor::default(), notice);
    fan_out::assign_seq(UserRef::new(&group.name), &mut group.user, envelope)
}

pub(super) fn notice_envelope(
    ctx: &ApplyContext<'_, '_>,
    message_ref: Cursor,
    notice: GroupNotice,
) -> Envelope {
    Envelope {
        kind: Kind::Notice.into(),
        group: notice.group.clone(),
        message_ref: Some(message_ref),
        body: fan_out::notice_body(notice),
        sent_at_ms: ctx.client_now(),
        ..Envelope::default()
    }
}
