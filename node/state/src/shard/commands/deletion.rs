//! Deletion of direct messages by an app's backend.
//!
//! The deletion is written in the author's name, so it takes the same path as their own: through
//! the recipient's queue, and as a copy to the author's devices. Unlike their own, it passes a
//! block.

use roost_base::ids::UserRef;
use roost_proto::storage::{DeleteMessage, Entry};
use roost_proto::v1::{Code, Cursor, Envelope, Kind, Reference, Relation};

use crate::shard::delivery::{inbox, notices};
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox::{self, entry_bytes};
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::queue::eviction::{self, Capacity};
use crate::shard::queue::{entries, redaction, refs};

/// Number of a user's direct messages whose deletion by a moderator is remembered, so that a retry
/// is ignored and their authors cannot edit them.
const MODERATED_MAX: usize = 256;

/// Deletes a message for both users. The shard cannot tell whether a delivered message was written
/// by `from`; if it was not, nothing changes on any device.
pub(crate) fn delete_message(
    ctx: &mut Context<'_>,
    DeleteMessage { from, to, seq }: &DeleteMessage,
) -> Handled {
    let from = UserRef::new(from);
    let to = UserRef::new(to);
    if !from.is_valid() || from.is_group() {
        return reject(Code::Invalid, "the author must be a user");
    }
    let (user, author) = (ctx.account(to)?, ctx.user_hash(from));
    let Some(mut user) =
        user.filter(|user| (1..=refs::last_possible(ctx, user, author)).contains(seq))
    else {
        return reject(Code::NotFound, "no such message");
    };
    let mut account = ctx.settings(to)?;
    let hash = redaction::moderated_hash(ctx, from, *seq);
    if account.moderated_hashes.contains(&hash) {
        return Ok(done());
    }
    let mut envelope = Envelope {
        id: format!("deletion.{seq}"),
        from: from.to_owned(),
        kind: Kind::Text.into(),
        sent_at_ms: ctx.client_now(),
        accepted_ms: ctx.client_now(),
        relates_to: Some(Box::new(Reference {
            relation: Relation::Deletion.into(),
            author: from.to_owned(),
            message_ref: Some(Cursor {
                incarnation: user.incarnation,
                seq: *seq,
            }),
        })),
        is_moderation: true,
        ..Envelope::default()
    };
    if !outbox::has_capacity_for_copy(ctx, &envelope)? {
        return outbox::overloaded();
    }
    let share = eviction::share_of(ctx, &envelope, author);
    let bytes = entry_bytes(&envelope);
    let capacity = eviction::ensure_capacity_without_retry(ctx, &mut user, share, bytes)?;
    let Capacity::Available { holder } = capacity else {
        let reason = "too many deletions are waiting for this user";
        return reject(Code::QueueFull, reason);
    };
    // The index of edits is keyed by the incarnation in this ref.
    envelope.message_ref = Some(refs::assign(ctx, &mut user, author));
    redaction::redact(ctx, &mut user, &envelope)?;
    // The author did not send it, so they must not learn when it is delivered.
    let entry = Entry {
        is_withheld: true,
        ..entries::new(ctx, envelope.clone(), notices::TTL_MS, holder)
    };
    inbox::append(ctx, &mut user, entry)?;
    if from != to {
        let copy = Envelope {
            to: to.to_owned(),
            ..envelope
        };
        outbox::enqueue_copy(ctx, copy, notices::TTL_MS)?;
    }
    if account.moderated_hashes.len() == MODERATED_MAX {
        account.moderated_hashes.remove(0);
    }
    account.moderated_hashes.push(hash);
    Ok(done())
}
