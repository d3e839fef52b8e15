//! Redacts messages that were edited or deleted before all devices received them. The edit or
//! deletion itself follows as a separate message.

use roost_proto::storage::{GroupReceipts, SendItem, User};
use roost_proto::v1::{Code, Envelope, Error as Rejection, GroupRole, Reference, Relation};

use super::{entries, message_index};
use crate::shard::accounts::media;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::rejection;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Rejects an edit or deletion of another user's message. For groups, see [`authorize_in_group`].
pub(crate) fn authorize(from: &str, item: &SendItem) -> Result<(), Rejection> {
    match &item.relates_to {
        Some(relates_to) if relates_to.redacts() && relates_to.author != from => {
            Err(not_author_error())
        }
        _ => Ok(()),
    }
}

/// Like [`authorize`], but for a group message. The group records the sender of each message for 30
/// days.
pub(crate) fn authorize_in_group(
    ctx: &ApplyContext<'_, '_>,
    (group, incarnation): (&str, u64),
    (sender, role): (u64, GroupRole),
    relates_to: Option<&Reference>,
) -> Result<Result<(), Rejection>, Error> {
    let Some(relates_to) = relates_to.filter(|relates_to| relates_to.redacts()) else {
        return Ok(Ok(()));
    };
    let target = relates_to.message_ref.unwrap_or_default();
    // Devices would ignore such a deletion, although it would redact the queues.
    if ![0, incarnation].contains(&target.incarnation) {
        return Ok(Err(not_author_error()));
    }
    let receipts: Option<GroupReceipts> =
        ctx.txn
            .row(&Key::GroupReceipts(ctx.prefix(), group, target.seq))?;
    let is_admin = role >= GroupRole::Admin;
    let is_allowed = receipts
        .is_some_and(|receipts| sender == receipts.sender && !receipts.is_deleted)
        || is_admin && relates_to.relation() == Relation::Deletion;
    Ok(is_allowed.then_some(()).ok_or_else(not_author_error))
}

/// Redacts the message that `envelope` edits or deletes, and its earlier edits, in a user's queue.
/// If the user sent the message, deleting it also deletes its file. The caller stores `user`.
pub(crate) fn redact(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: &str,
    user: &mut User,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(relates_to) = envelope
        .relates_to
        .as_deref()
        .filter(|relates_to| relates_to.redacts())
    else {
        return Ok(());
    };
    let message_ref = relates_to.message_ref.unwrap_or_default();
    let mut seqs = message_index::find(ctx, user_id, envelope, message_ref.seq)?;
    // For a group message, the group's shard has already authorized the sender.
    let is_direct = envelope.group.is_empty() && envelope.to.is_empty();
    if is_direct {
        if ![0, user.incarnation].contains(&message_ref.incarnation) {
            return Ok(());
        }
        seqs.push(message_ref.seq);
    }
    if !is_direct && relates_to.relation() == Relation::Deletion {
        media::delete_for_message(ctx, user_id, envelope, message_ref.seq)?;
    }
    let author = is_direct.then_some(&envelope.from[..]);
    for seq in seqs {
        if seq > user.trimmable_seq {
            entries::redact_body(ctx, user_id, user, seq, author)?;
        }
    }
    Ok(())
}

fn not_author_error() -> Rejection {
    rejection(
        Code::Forbidden,
        "only the author or an administrator of the group may edit or delete a message",
    )
}
