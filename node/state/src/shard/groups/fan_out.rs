//! Fan-out of a message from a group to all its members.
//!
//! A group accepts messages the same way as a user's queue: each id only once, and in the sender's
//! order. The message then goes through the outbox to the queues of all current members, in the
//! order in which the group accepted it. One outbox row carries a single copy of the message for
//! many members. Invited users are included, because only their own shard has a record of whether
//! they have joined. An edit goes only to the members who were sent its message, and a deletion
//! also to the former members who were.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{MemberRow, Membership, OutboxItem, Recipient, SendItem};
use roost_proto::v1::{
    Code, Envelope, GroupNotice, GroupRole, Kind, Notice, Reference, Relation, UndeliveredNotice,
    notice,
};

use super::group_state::{self, Group, MUTED, NOT_A_MEMBER};
use super::{file_recipients, former_members, group_receipts};
use crate::rows::{self, View as _};
use crate::shard::accounts::keys;
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, reject};
use crate::shard::queue::{message_index, redaction};
use crate::storage::Error;

/// Fans out a message to all members except its sender.
pub(crate) fn post(
    ctx: &mut Context<'_>,
    group: &mut Group<'_>,
    mut envelope: Envelope,
    item: &SendItem,
) -> Handled<()> {
    let Some(sender) = group.member(UserRef::new(&envelope.from)) else {
        return reject(Code::NotFound, NOT_A_MEMBER);
    };
    let restriction = restriction(ctx, group, sender.1)?;
    if let Some(reason) = restriction {
        let target = envelope.relates_to.as_deref_mut();
        let Some(target) = target.filter(|it| it.relation() == Relation::Deletion) else {
            return reject(Code::Forbidden, reason);
        };
        target.author.clone_from(&sender.1.user);
        // XMPP clients may show the fallback text of a deletion.
        (envelope.kind, envelope.body) = (Kind::Text.into(), Bytes::new());
    }
    if has_removed_member(group, sender.0, item) {
        let reason = "the group was restored or created again, and may have a removed member";
        return reject(Code::Forbidden, reason);
    }
    check_encryption(group, &envelope, item)?;
    if let Some(target) = envelope.relates_to.as_deref().filter(|it| it.redacts()) {
        authorize_redaction(ctx, group, sender, target, restriction)?;
    }
    let deleted_seq = deleted_seq(ctx, group, &envelope)?;
    let former = deleted_seq.map(|seq| former_members::who_were_sent(ctx, group, seq));
    let former = former.transpose()?.unwrap_or_default();
    let mut former: BTreeMap<_, _> = former.into_iter().map(|it| (it.user.clone(), it)).collect();
    // An edit repeats its message, so it goes only to those who were sent that.
    let edited_seq = message_index::edited_ref(&envelope).map(|target| target.seq);
    let end = edited_seq.or(deleted_seq.filter(|_| !former_members::is_full(group)));
    let sender = sender.0;
    let mut recipients = group_state::recipients(&group.members, |number, it| {
        let was_sent = end.is_none_or(|end| it.added_at_seq < end) || former.contains_key(&it.user);
        number != sender && was_sent
    });
    if !item.wrapped_keys.is_empty() {
        (recipients.iter_mut()).for_each(|it| it.wrapped_keys = item.keys_for(&it.user));
    }
    file_recipients::record(ctx, group.id, &envelope, &recipients, item.ttl_ms)?;
    group_receipts::start_tracking(ctx, group, sender, &recipients, &envelope)?;
    let envelope = group.assign_seq(envelope);
    let skipped_users = send(ctx, &recipients, &envelope, item.ttl_ms)?;
    if let Some(seq) = deleted_seq {
        for member in group.members.values() {
            former.remove(&member.user);
        }
        let former = former.into_values().collect();
        delete_for_former_members(ctx, seq, former, &envelope, item.ttl_ms)?;
    }
    Ok(notify_undelivered(ctx, &envelope, skipped_users)?)
}

/// Rejects a message that would be readable in an encrypted group, or was prepared for other
/// members or devices.
fn check_encryption(group: &Group<'_>, envelope: &Envelope, item: &SendItem) -> Handled<()> {
    let is_encrypted = envelope.kind() == Kind::Encrypted;
    if !group.id.is_encrypted_group() {
        return match is_encrypted {
            true => reject(Code::Forbidden, "this group is not encrypted"),
            false => Ok(()),
        };
    }
    let relation = envelope.relates_to.as_ref().map(|it| it.relation());
    if !(is_encrypted || relation == Some(Relation::Deletion) && envelope.body.is_empty()) {
        return reject(
            Code::Forbidden,
            "this group accepts only encrypted messages",
        );
    }
    keys::check_digest(item, || {
        keys::group_digest(group.id, group.members.values())
    })
}

/// Returns the seq of the message that `envelope` deletes, if the group still tracks that message.
fn deleted_seq(
    ctx: &Context<'_>,
    group: &Group<'_>,
    envelope: &Envelope,
) -> Result<Option<u64>, Error> {
    let target = envelope.relates_to.as_deref();
    let Some(target) = target.filter(|it| it.relation() == Relation::Deletion) else {
        return Ok(None);
    };
    let seq = target.message_ref.unwrap_or_default().seq;
    let receipts = ctx.txn.get(rows::GroupReceipts, (group.id, seq))?;
    let is_message = receipts.is_some_and(|it| {
        it.sender != 0 && matches!(it.relation(), Relation::Unspecified | Relation::Reply)
    });
    Ok(is_message.then_some(seq))
}

/// Sends the deletion of the message with this seq to former members, without any content. It is
/// sent only once, so that nobody can flood a user who has left.
fn delete_for_former_members(
    ctx: &mut Context<'_>,
    seq: u64,
    mut to: Vec<Recipient>,
    deletion: &Envelope,
    ttl_ms: u64,
) -> Result<(), Error> {
    if to.is_empty() {
        return Ok(());
    }
    let key = (UserRef::new(&deletion.group), seq);
    let mut receipts = ctx.txn.modify_or_default(rows::GroupReceipts, key)?;
    if receipts.is_deleted_for_former_members {
        return Ok(());
    }
    let deletion = Envelope {
        kind: Kind::Text.into(),
        body: Bytes::new(),
        file_id: String::new(),
        urgent: false,
        ..deletion.clone()
    };
    let skipped_users = outbox::backlogged_recipients(ctx, &to, &deletion)?;
    let skipped_users = BTreeSet::from_iter(skipped_users);
    to.retain(|it| !skipped_users.contains(&it.user));
    ctx.effects.dropped_copies += skipped_users.len() as u64;
    receipts.is_deleted_for_former_members = skipped_users.is_empty();
    outbox::enqueue_group_message(ctx, &to, &deletion, ttl_ms, Membership::Former)
}

/// Returns the reason why a member can only delete their own messages, if there is one.
fn restriction(
    ctx: &Context<'_>,
    group: &Group<'_>,
    member: &MemberRow,
) -> Result<Option<&'static str>, Error> {
    let user = UserRef::new(&member.user);
    Ok(match group_state::is_muted(ctx, group.id, user)? {
        _ if !group.row.service.is_empty() && user.is_service() => None,
        true => Some(MUTED),
        _ if group.row.only_admins_post && member.role() < GroupRole::Admin => {
            Some("only administrators can post to this group")
        }
        _ => None,
    })
}

/// Whether a restore has undone a removal that the sender knew of when they wrote the message, or
/// someone has created another group at this address.
fn has_removed_member(group: &Group<'_>, sender: u64, item: &SendItem) -> bool {
    let excluded: BTreeSet<_> = item.excluded.iter().collect();
    let mut others = group
        .members
        .iter()
        .filter(|(number, _)| **number != sender);
    item.last_removal.as_deref().is_some_and(|&removal| {
        removal.incarnation != group.row.incarnation || group.has_lost(removal)
    }) || !excluded.is_empty() && others.any(|(_, member)| excluded.contains(&member.user))
}

/// Rejects an edit or deletion of another user's message, unless an administrator deletes it. The
/// group records the sender of each message for 30 days.
fn authorize_redaction(
    ctx: &Context<'_>,
    group: &Group<'_>,
    sender: (u64, &MemberRow),
    target: &Reference,
    restriction: Option<&str>,
) -> Handled<()> {
    let target_ref = target.message_ref.unwrap_or_default();
    let mut receipts = ctx
        .txn
        .modify_or_default(rows::GroupReceipts, (group.id, target_ref.seq))?;
    let is_admin = restriction.is_none() && sender.1.role() >= GroupRole::Admin;
    let is_allowed = group_state::is_author(sender, &receipts) && !receipts.is_deleted
        || is_admin && target.relation() == Relation::Deletion;
    // Devices would ignore a deletion for another incarnation, although it would redact the queues.
    if !is_allowed || ![0, group.row.incarnation].contains(&target_ref.incarnation) {
        return Err(redaction::not_author_error().into());
    }
    // A moderator's deletion of a message would not find the edit of its edit.
    let is_message = matches!(receipts.relation(), Relation::Unspecified | Relation::Reply);
    if target.relation() == Relation::Edit && !is_message {
        return reject(Code::Invalid, "an edit must refer to the original message");
    }
    if let Some(reason) = restriction {
        // Otherwise, a muted user could flood the group with deletions.
        if receipts.is_deleted_while_muted || receipts.relation() == Relation::Deletion {
            return reject(Code::Forbidden, reason);
        }
        receipts.is_deleted_while_muted = true;
    }
    Ok(())
}

/// Enqueues a message or notice for the given members. Returns the members that were skipped
/// because the outbox for their shard is full.
pub(crate) fn send(
    ctx: &mut Context<'_>,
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

/// Notifies the sender of a message about the members that will not receive it. Notices that cannot
/// be delivered are not reported.
pub(crate) fn notify_undelivered(
    ctx: &mut Context<'_>,
    envelope: &Envelope,
    members: Vec<String>,
) -> Result<(), Error> {
    if members.is_empty() {
        return Ok(());
    }
    ctx.effects.dropped_copies += members.len() as u64;
    if !envelope.from.is_empty() {
        let content = Content::Undelivered(UndeliveredNotice {
            group: envelope.group.clone(),
            id: envelope.id.clone(),
            members,
        });
        let item = OutboxItem {
            sender_device: envelope.device,
            ..outbox::item(&envelope.from, content)
        };
        outbox::enqueue_receipts(ctx, vec![item])?;
    }
    Ok(())
}

/// Encodes the body of a group notice.
pub(crate) fn notice_body(change: GroupNotice) -> Bytes {
    let notice = Notice {
        notice: Some(notice::Notice::GroupChanged(change)),
    };
    notice.encode_to_vec().into()
}
