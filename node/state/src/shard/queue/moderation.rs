//! Deletion of direct messages by an app's backend.
//!
//! The deletion is written in the author's name, so it takes the same path as their own: through
//! the recipient's queue, and as a copy to the author's devices. Unlike their own, it passes a
//! block.

use roost_base::ids::UserRef;
use roost_proto::storage::{DeleteMessage, Outcome};
use roost_proto::v1::{Code, Cursor, Envelope, Kind, Reference, Relation};

use super::eviction::Capacity;
use super::{entries, eviction, notices, redaction};
use crate::shard::accounts::settings;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::storage::Error;

/// Deletes a message for both users. The shard cannot tell whether a delivered message was written
/// by `from`; if it was not, nothing changes on any device.
pub(crate) fn delete_message(
    ctx: &mut ApplyContext<'_, '_>,
    DeleteMessage { from, to, seq }: &DeleteMessage,
) -> Result<Outcome, Error> {
    let from = UserRef::new(from);
    let to = UserRef::new(to);
    let is_in_app = from.is_app_user() || from.is_service();
    if !is_in_app || !to.is_app_user() {
        let reason = "only a message from an app user or service account can be deleted";
        return Ok(rejected(Code::Invalid, reason));
    }
    let user = ctx.account(to)?;
    let Some(mut user) = user.filter(|user| (1..user.next_seq).contains(seq)) else {
        return Ok(rejected(Code::NotFound, "no such message"));
    };
    let mut account = settings::load(ctx, to)?;
    let hash = ctx
        .secret
        .hash_u64("deletion", &[from.as_str().as_bytes(), &seq.to_be_bytes()]);
    if account.last_deletion_hash == hash {
        return Ok(done());
    }
    let incarnation = user.incarnation;
    let position = |seq| Some(Cursor { incarnation, seq });
    let envelope = Envelope {
        id: format!("deletion.{seq}"),
        from: from.to_owned(),
        kind: Kind::Text.into(),
        sent_at_ms: ctx.client_now(),
        relates_to: Some(Box::new(Reference {
            relation: Relation::Deletion.into(),
            author: from.to_owned(),
            message_ref: position(*seq),
        })),
        is_moderation: true,
        ..Envelope::default()
    };
    if !outbox::has_capacity_for_copy(ctx, &envelope)? {
        return Ok(outbox::overloaded());
    }
    let share = redaction::moderator_share(ctx);
    let bytes = entries::entry_bytes(&envelope);
    let capacity = eviction::ensure_capacity_without_retry(ctx, to, &mut user, share, bytes)?;
    let Capacity::Available { is_counted } = capacity else {
        ctx.txn.put_user(to, user);
        let reason = "too many deletions are waiting for this user";
        return Ok(rejected(Code::QueueFull, reason));
    };
    redaction::redact(ctx, to, &mut user, &envelope)?;
    let holder = is_counted.then_some(share.holder());
    let entry = envelope.clone();
    let entry_seq = entries::append(ctx, to, &mut user, entry, notices::TTL_MS, holder)?;
    ctx.txn.put_user(to, user);
    if from != to {
        let copy = Envelope {
            to: to.to_owned(),
            message_ref: position(entry_seq),
            ..envelope
        };
        outbox::enqueue_copy(ctx, copy, notices::TTL_MS)?;
    }
    account.last_deletion_hash = hash;
    settings::put(ctx, to, &account);
    Ok(done())
}
