//! Removes the text of messages that were edited or deleted before all devices had them. The new text, or the deletion, is a message
//! of its own and follows.

use roost_proto::storage::{GroupReceipts, SendItem, User};
use roost_proto::v1::{Code, Envelope, Error as Rejection, GroupRole, Reference, Relation};

use super::{entries, message_index};
use crate::shard::accounts::media;
use crate::shard::engine::apply_context::Step;
use crate::shard::engine::rejection::rejection;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Rejects a change of somebody else's message. Groups have their own rule: [`check_in_group`].
pub(crate) fn check(from: &str, item: &SendItem) -> Result<(), Rejection> {
    match &item.relates_to {
        Some(about) if about.redacts() && about.author != from => Err(not_the_author()),
        _ => Ok(()),
    }
}

/// As [`check`], for a message to a group. It is known for 30 days who has sent a message.
pub(crate) fn check_in_group(
    step: &Step<'_, '_>,
    group: &str,
    (sender, role): (u64, GroupRole),
    about: Option<&Reference>,
) -> Result<Result<(), Rejection>, Error> {
    let Some(about) = about.filter(|about| about.redacts()) else {
        return Ok(Ok(()));
    };
    let seq = about.message_ref.unwrap_or_default().seq;
    let ticks: Option<GroupReceipts> = step.txn.row(&Key::GroupTicks(step.home(), group, seq))?;
    let is_admin = role >= GroupRole::Admin;
    let may = ticks.is_some_and(|ticks| sender == ticks.sender)
        || is_admin && about.relation() == Relation::Deletion;
    Ok(may.then_some(()).ok_or_else(not_the_author))
}

/// Removes the text of the message that `envelope` changes from a user's queue: the message, and its edits. If the user has sent the
/// message, its file is deleted with it. The caller stores `user`.
pub(crate) fn withdraw(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(about) = envelope
        .relates_to
        .as_deref()
        .filter(|about| about.redacts())
    else {
        return Ok(());
    };
    let place = about.message_ref.unwrap_or_default();
    let mut seqs = message_index::find(step, name, envelope, place.seq)?;
    // In a group, the group's shard has checked the sender's right.
    let is_alone = envelope.group.is_empty() && envelope.to.is_empty();
    if is_alone && [0, user.incarnation].contains(&place.incarnation) {
        seqs.push(place.seq);
    }
    if !is_alone && about.relation() == Relation::Deletion {
        media::take_back(step, name, envelope, place.seq)?;
    }
    let author = is_alone.then_some(&envelope.from[..]);
    for seq in seqs {
        if seq > user.done_seq {
            entries::empty(step, name, user, seq, author)?;
        }
    }
    Ok(())
}

fn not_the_author() -> Rejection {
    rejection(
        Code::Forbidden,
        "only its author, or an administrator of the group, may change a message",
    )
}
