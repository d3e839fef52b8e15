//! Fan-out of a message from a group to all its members.
//!
//! A group accepts messages the same way as a user's queue: each id only once, and in the sender's
//! order. The message then goes through the outbox to the queues of all current members, in the
//! order in which the group accepted it. One outbox row carries a single copy of the message for
//! many members. Invited users are included, because only their own shard has a record of whether
//! they have joined.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    AccessList, GroupMessage, GroupReceipts, GroupResponse, GroupRow, MemberRow, Membership,
    Number, Recipient, SendItem, User,
};
use roost_proto::v1::{
    Code, Cursor, Envelope, Error as Rejection, GroupNotice, GroupRole, Kind, Notice, Relation,
    UndeliveredNotice, notice,
};

use super::user_group_list::{Member, MemberStatus};
use super::{file_recipients, group_receipts, user_group_list};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::rejection;
use crate::shard::engine::results::{Disposition, Verdict};
use crate::shard::engine::{numbered_rows, outbox};
use crate::shard::queue::eviction::{Capacity, Share};
use crate::shard::queue::{entries, eviction, redaction};
use crate::shard::recovery::seq_gaps;
use crate::storage::Error;
use crate::storage::keys::Key;

pub(crate) const NOT_A_MEMBER: &str = "there is no such group, or you are not a member";
pub(crate) const MUTED: &str = "you are muted in this group";

/// Returns the members of a group with their member numbers, in join order.
pub(crate) fn load_members(
    ctx: &ApplyContext<'_, '_>,
    group: UserRef<'_>,
) -> Result<Vec<(u64, MemberRow)>, Error> {
    let prefix = ctx.prefix();
    let key = |number| Key::Member(prefix, group, number);
    numbered_rows::rows(&*ctx.txn, 0..u64::MAX, key).collect()
}

/// Returns the number stored with a user's ban or mute, or `None` if there is none.
pub(crate) fn restriction(
    ctx: &ApplyContext<'_, '_>,
    group: UserRef<'_>,
    list: AccessList,
    user: UserRef<'_>,
) -> Result<Option<u64>, Error> {
    if !user.is_app_user() {
        return Ok(None);
    }
    let row: Option<Number> = ctx.txn.row(&Key::Access(ctx.prefix(), group, list, user))?;
    Ok(row.map(|row| row.number))
}

pub(crate) fn is_muted(
    ctx: &ApplyContext<'_, '_>,
    group: UserRef<'_>,
    user: UserRef<'_>,
) -> Result<bool, Error> {
    let ends_ms = restriction(ctx, group, AccessList::Mutes, user)?;
    Ok(ends_ms.is_some_and(|ends_ms| ctx.client_now() < ends_ms))
}

/// State of one sender in a group, loaded once for all messages of a command.
pub(crate) struct GroupSender {
    /// The sender's member number and row, if they are a member.
    sender: Option<(u64, MemberRow)>,
    /// The reason why the sender can only delete their own messages.
    restriction: Option<Rejection>,
    /// See `GroupReceipts.is_by_phone_user`.
    is_phone_user: bool,
    recipients: Vec<Recipient>,
    /// `MemberRow.added_at_seq` of each recipient.
    added_at_seqs: Vec<u64>,
}

impl GroupSender {
    pub(crate) fn load(
        ctx: &ApplyContext<'_, '_>,
        group: UserRef<'_>,
        user: UserRef<'_>,
    ) -> Result<Self, Error> {
        let row: Option<GroupRow> = ctx.txn.row(&Key::Group(ctx.prefix(), group))?;
        let row = row.unwrap_or_default();
        let mut members = load_members(ctx, group)?;
        let sender = members.iter().position(|(_, member)| user == member.user);
        let sender = sender.map(|sender| members.remove(sender));
        let is_member_only = |(_, member): &(u64, MemberRow)| member.role() < GroupRole::Admin;
        let restriction = match is_muted(ctx, group, user)? {
            _ if !row.service.is_empty() && user.is_service() => None,
            true => Some(MUTED),
            _ if row.only_admins_post && sender.as_ref().is_some_and(is_member_only) => {
                Some("only administrators can post to this group")
            }
            _ => None,
        };
        let added_at_seqs = members.iter().map(|(_, it)| it.added_at_seq).collect();
        let recipients = members.into_iter().map(|(number, member)| Recipient {
            user: member.user,
            member_number: number,
            joined_at: member.joined_at,
            left_ms: 0,
        });
        Ok(Self {
            sender,
            restriction: restriction.map(|reason| rejection(Code::Forbidden, reason)),
            is_phone_user: row.is_by_app_user && user.is_phone_user(),
            recipients: recipients.collect(),
            added_at_seqs,
        })
    }

    /// Returns the members who get a message. An edit repeats its message, so it goes only to those
    /// who were sent that.
    fn recipients_of(&self, envelope: &Envelope) -> Cow<'_, [Recipient]> {
        let edit = envelope
            .relates_to
            .as_ref()
            .filter(|it| it.relation() == Relation::Edit);
        let Some(target) = edit.and_then(|edit| edit.message_ref) else {
            return Cow::Borrowed(&self.recipients);
        };
        let recipients = self.recipients.iter().zip(&self.added_at_seqs);
        let earlier = recipients.filter(|(_, added_at_seq)| **added_at_seq < target.seq);
        earlier.map(|(recipient, _)| recipient.clone()).collect()
    }

    /// Whether a restore has undone a removal that the sender knew of when they wrote the message,
    /// or someone has created another group at this address.
    fn has_removed_member(&self, group: &User, item: &SendItem) -> bool {
        let removal = item.last_removal.as_deref();
        let excluded: BTreeSet<_> = item.excluded.iter().collect();
        let is_excluded = |recipient: &Recipient| excluded.contains(&recipient.user);
        removal.is_some_and(|&removal| {
            removal.incarnation != group.incarnation || seq_gaps::is_lost(group, removal)
        }) || !excluded.is_empty() && self.recipients.iter().any(is_excluded)
    }
}

/// Fans out a message to all members except the sender, or returns the rejection. The caller stores
/// `user`, the group's row.
pub(crate) fn post(
    ctx: &mut ApplyContext<'_, '_>,
    group: UserRef<'_>,
    user: &mut User,
    group_sender: &GroupSender,
    mut envelope: Envelope,
    item: &SendItem,
) -> Result<Verdict, Error> {
    let ttl_ms = item.ttl_ms;
    let Some((number, sender)) = &group_sender.sender else {
        return Ok(Verdict::Rejected(rejection(Code::NotFound, NOT_A_MEMBER)));
    };
    let number = *number;
    let mut role = sender.role();
    if let Some(restriction) = &group_sender.restriction {
        let target = envelope.relates_to.as_deref_mut();
        let Some(target) = target.filter(|it| it.relation() == Relation::Deletion) else {
            return Ok(Verdict::Rejected(restriction.clone()));
        };
        target.author.clone_from(&sender.user);
        // XMPP clients may show the fallback text of a deletion.
        (envelope.kind, envelope.body) = (Kind::Text.into(), Bytes::new());
        role = GroupRole::Member;
    }
    if group_sender.has_removed_member(user, item) {
        let reason = "the group was restored or created again, and may have a removed member";
        return Ok(Verdict::Rejected(rejection(Code::Forbidden, reason)));
    }
    let relates_to = envelope.relates_to.as_deref();
    if let Verdict::Rejected(error) =
        redaction::authorize_in_group(ctx, (group, user.incarnation), (number, role), relates_to)?
    {
        return Ok(Verdict::Rejected(error));
    }
    if let Some((restriction, target)) = group_sender.restriction.as_ref().zip(relates_to) {
        // Otherwise, a muted user could flood the group with deletions.
        let key = Key::GroupReceipts(
            ctx.prefix(),
            group,
            target.message_ref.unwrap_or_default().seq,
        );
        let mut receipts: GroupReceipts = ctx.txn.row(&key)?.unwrap_or_default();
        if std::mem::replace(&mut receipts.is_deleted_while_muted, true)
            || receipts.relation() == Relation::Deletion
        {
            return Ok(Verdict::Rejected(restriction.clone()));
        }
        ctx.txn.put_row(&key, &receipts);
    }
    let recipients = group_sender.recipients_of(&envelope);
    if let Verdict::Rejected(error) =
        file_recipients::record(ctx, group, &envelope, &recipients, ttl_ms)?
    {
        return Ok(Verdict::Rejected(error));
    }
    group_receipts::start_tracking(
        ctx,
        group,
        user,
        (number, group_sender.is_phone_user),
        &recipients,
        relates_to,
    )?;
    let envelope = assign_seq(group, user, envelope);
    let skipped_users = send(ctx, &recipients, &envelope, ttl_ms)?;
    notify_undelivered(ctx, group, &envelope, skipped_users)?;
    Ok(Verdict::Accepted(()))
}

/// Assigns the group's next seq to a message or notice. The caller stores `user`, the group's row.
pub(crate) fn assign_seq(group: UserRef<'_>, user: &mut User, envelope: Envelope) -> Envelope {
    let message_ref = Cursor {
        incarnation: user.incarnation,
        seq: user.next_seq,
    };
    user.next_seq += 1;
    Envelope {
        group: group.to_owned(),
        message_ref: Some(message_ref),
        ..envelope
    }
}

/// Enqueues a message or notice for the given members. Returns the members that were skipped
/// because the outbox for their shard is full.
pub(crate) fn send(
    ctx: &mut ApplyContext<'_, '_>,
    to: &[Recipient],
    envelope: &Envelope,
    ttl_ms: u64,
) -> Result<Vec<String>, Error> {
    let skipped_users = outbox::backlogged_recipients(ctx, to, envelope)?;
    if skipped_users.is_empty() {
        outbox::enqueue_group_message(ctx, to, envelope, ttl_ms, Membership::Unchanged)?;
    } else {
        let reachable_members = to
            .iter()
            .filter(|recipient| !skipped_users.contains(&recipient.user));
        let reachable_members: Vec<_> = reachable_members.cloned().collect();
        outbox::enqueue_group_message(
            ctx,
            &reachable_members,
            envelope,
            ttl_ms,
            Membership::Unchanged,
        )?;
    }
    Ok(skipped_users)
}

/// Appends a group message or notice to the queues of the members in this shard, and reports to the
/// group who has joined and who is not a member. Returns `Dropped` if there is nothing to append.
pub(crate) fn deliver(
    ctx: &mut ApplyContext<'_, '_>,
    message: &GroupMessage,
) -> Result<Disposition, Error> {
    let Some(envelope) = &message.envelope else {
        return Ok(Disposition::Dropped);
    };
    let group = UserRef::new(&envelope.group);
    let ttl_ms = message.expires_ms.saturating_sub(ctx.now());
    let change = decode_group_notice(envelope);
    let message_ref = envelope.message_ref.unwrap_or_default();
    let mut response = GroupResponse {
        incarnation: message_ref.incarnation,
        // A membership check is not a message, so it does not produce receipts.
        message_ref: if message.membership() == Membership::Check {
            0
        } else {
            message_ref.seq
        },
        ..GroupResponse::default()
    };
    // A notice is charged to the user who changed the group, so that a user cannot obtain a larger
    // queue share by using more groups.
    let sender = UserRef::new(change.as_ref().map_or(&envelope.from, |change| &change.by));
    let holder = ctx.user_hash(sender);
    let mut undelivered_users = Vec::new();
    for recipient in &message.to {
        let member = Member {
            user: UserRef::new(&recipient.user),
            number: recipient.member_number,
            group,
            message_ref,
        };
        if !ctx.owns(member.user) {
            continue;
        }
        let membership = message.membership();
        let status = update_membership(
            ctx,
            &member,
            recipient,
            membership,
            change.as_ref(),
            &mut response,
        )?;
        if status == MemberStatus::NotMember || membership == Membership::Check {
            continue;
        }
        let envelope = Envelope {
            member: recipient.member_number,
            body: match &change {
                Some(change) => notice_body_for(change, member.user, membership),
                None => envelope.body.clone(),
            },
            ..envelope.clone()
        };
        if append(ctx, member.user, envelope, ttl_ms, holder)? == Disposition::Dropped {
            undelivered_users.push(recipient.user.clone());
        }
    }
    notify_undelivered(ctx, group, envelope, undelivered_users)?;
    if !(response.joined.is_empty() && response.non_members.is_empty()) {
        let response = Content::GroupResponse(response);
        outbox::enqueue_receipts(ctx, vec![(envelope.group.clone(), response)])?;
    }
    Ok(Disposition::Applied)
}

/// Applies `membership` to one recipient, and records the result in `response` for the group.
/// Returns `Member` if the recipient should get the message.
fn update_membership(
    ctx: &mut ApplyContext<'_, '_>,
    member: &Member<'_>,
    recipient: &Recipient,
    membership: Membership,
    change: Option<&GroupNotice>,
    response: &mut GroupResponse,
) -> Result<MemberStatus, Error> {
    let membership_row = match membership {
        Membership::Leave => return user_group_list::leave(ctx, member),
        Membership::Former => {
            // The id may belong to a new account by now.
            let user = ctx.account(member.user)?;
            return Ok(match user {
                Some(user) if user.owner_since_ms < recipient.left_ms => MemberStatus::Member,
                _ => MemberStatus::NotMember,
            });
        }
        Membership::Join => user_group_list::join(ctx, member, change)?,
        Membership::Unchanged | Membership::Check => {
            if user_group_list::refresh(ctx, member, change)? == MemberStatus::Member {
                return Ok(MemberStatus::Member);
            }
            user_group_list::rejoin(ctx, member, recipient.joined_at, change)?
        }
    };
    match &membership_row {
        Some(row) => response
            .joined
            .push(user_group_list::recipient(member.user, row)),
        None => response.non_members.push(recipient.clone()),
    }
    Ok(membership_row.map_or(MemberStatus::NotMember, |_| MemberStatus::Member))
}

/// Appends an entry to a member's queue. Returns `Dropped` if the queue is full.
fn append(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    envelope: Envelope,
    ttl_ms: u64,
    holder: UserHash,
) -> Result<Disposition, Error> {
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(Disposition::Dropped);
    };
    if user.owner_since_ms > 0
        && user_group_list::is_edit_for_former_owner(ctx, user_id, &envelope)?
    {
        return Ok(Disposition::Applied);
    }
    // Remove the text that the message redacts, even if the message itself has expired or does not
    // fit in the queue.
    redaction::redact(ctx, user_id, &mut user, &envelope)?;
    if ttl_ms == 0 {
        ctx.txn.put_user(user_id, user);
        return Ok(Disposition::Applied);
    }
    let bytes = entries::entry_bytes(&envelope);
    let share = match envelope.is_moderation {
        true => redaction::moderator_share(ctx),
        false => Share::Sender(holder),
    };
    let capacity = eviction::ensure_capacity_without_retry(ctx, user_id, &mut user, share, bytes)?;
    let mut disposition = Disposition::Dropped;
    if let Capacity::Available { is_counted } = capacity {
        entries::append(
            ctx,
            user_id,
            &mut user,
            envelope,
            ttl_ms,
            is_counted.then_some(share.holder()),
        )?;
        disposition = Disposition::Applied;
    }
    ctx.txn.put_user(user_id, user);
    Ok(disposition)
}

/// Notifies the sender of a message about the members that will not receive it. Notices that cannot
/// be delivered are not reported.
fn notify_undelivered(
    ctx: &mut ApplyContext<'_, '_>,
    group: UserRef<'_>,
    envelope: &Envelope,
    members: Vec<String>,
) -> Result<(), Error> {
    if members.is_empty() {
        return Ok(());
    }
    ctx.effects.dropped_copies += members.len() as u64;
    if !envelope.from.is_empty() {
        let content = Content::Undelivered(UndeliveredNotice {
            group: group.to_owned(),
            id: envelope.id.clone(),
            members,
        });
        outbox::enqueue_receipts(ctx, vec![(envelope.from.clone(), content)])?;
    }
    Ok(())
}

/// Returns the group change in a notice, if any.
fn decode_group_notice(envelope: &Envelope) -> Option<GroupNotice> {
    if envelope.kind() != Kind::Notice {
        return None;
    }
    match Notice::decode(envelope.body.clone()).ok()?.notice? {
        notice::Notice::GroupChanged(change) => Some(change),
        _ => None,
    }
}

/// Builds the notice body for one member. A joining or leaving member sees only their own change.
fn notice_body_for(change: &GroupNotice, user: UserRef<'_>, membership: Membership) -> Bytes {
    let mut change = change.clone();
    let user = vec![user.to_owned()];
    match membership {
        Membership::Join => change.added = user,
        Membership::Unchanged | Membership::Check | Membership::Former => {}
        Membership::Leave => change.removed = user,
    }
    notice_body(change)
}

/// Encodes the body of a group notice.
pub(crate) fn notice_body(change: GroupNotice) -> Bytes {
    let notice = Notice {
        notice: Some(notice::Notice::GroupChanged(change)),
    };
    notice.encode_to_vec().into()
}
