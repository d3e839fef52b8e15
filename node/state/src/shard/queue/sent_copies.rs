//! Accepts copies of the messages that a user's devices have sent. A copy is a queue entry for the
//! user's other devices, with the recipient in `Envelope.to`.
//!
//! Copies arrive through the [`outbox`](crate::shard::engine::outbox) of the recipient's shard. The
//! sending device does not receive its own copy: reads omit the entry
//! ([`Slice::remove_own_copies`](crate::shard::read::Slice::remove_own_copies)), and it is deleted
//! once all other devices have acknowledged it ([`acks`](super::acks)).
//!
//! A read mark reaches the other devices as a notice that is addressed like a copy, so the same
//! rules apply.

use roost_base::ids::UserRef;
use roost_proto::storage::{MarkRead, MessageCopy, Outcome, User};
use roost_proto::v1::{Envelope, ReadNotice, notice};

use super::eviction::{Capacity, Share};
use super::{delivery_tracking, entries, eviction, history, notices, read_marks, redaction};
use crate::shard::accounts::{devices, media};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::results::Disposition;
use crate::storage::Error;

/// Appends a copy to its sender's queue. A copy that does not fit is dropped and counted. Returns
/// `Dropped` if the sender's account or the sending device does not exist.
pub(crate) fn accept(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    copy: &MessageCopy,
) -> Result<Disposition, Error> {
    let Some(envelope) = copy.envelope.clone().filter(|_| ctx.owns(user_id)) else {
        return Ok(Disposition::Dropped);
    };
    // Device numbers are never reused, so a recreated account does not receive copies of the old
    // account's messages.
    let user = if envelope.is_moderation {
        ctx.account(user_id)?
    } else {
        ctx.device(user_id, envelope.device)?.map(|(user, _)| user)
    };
    let Some(mut user) = user else {
        return Ok(Disposition::Dropped);
    };
    // Apply the redaction even if the copy has expired or does not fit.
    redaction::redact(ctx, user_id, &mut user, &envelope)?;
    media::record_sent(ctx, user_id, &envelope)?;
    let ttl_ms = copy.expires_ms.saturating_sub(ctx.now());
    if ttl_ms > 0 && is_needed(ctx, user_id, &user, &envelope) {
        append(ctx, user_id, &mut user, envelope, ttl_ms)?;
    }
    ctx.txn.put_user(user_id, user);
    Ok(Disposition::Applied)
}

/// Sets a read mark and notifies the user's other devices if it advanced.
pub(crate) fn mark_read(ctx: &mut ApplyContext<'_, '_>, read: &MarkRead) -> Result<Outcome, Error> {
    if !read.has_other_devices && ctx.limits.history_ms == 0 {
        return read_marks::mark_read(ctx, read);
    }
    let old_seq = read_marks::current_mark(ctx, read)?;
    let outcome = read_marks::mark_read(ctx, read)?;
    if read_marks::current_mark(ctx, read)? > old_seq {
        notify_read(ctx, read)?;
    }
    Ok(outcome)
}

/// Notifies the other devices of a read mark. The notice is dropped if the queue is more than half
/// full, so that it never displaces a message.
fn notify_read(ctx: &mut ApplyContext<'_, '_>, read: &MarkRead) -> Result<(), Error> {
    let user_id = UserRef::new(&read.user);
    let Some((mut user, _)) = ctx.device(user_id, read.device)? else {
        return Ok(());
    };
    let notice = notice::Notice::Read(ReadNotice {
        from: read.from.clone(),
        up_to: read.up_to,
    });
    let envelope = Envelope {
        from: read.user.clone(),
        device: read.device,
        to: read.from.clone(),
        ..notices::envelope(ctx, notice)
    };
    if is_needed(ctx, user_id, &user, &envelope)
        && eviction::is_half_free(ctx, &user, entries::entry_bytes(&envelope))
    {
        let ttl_ms = notices::TTL_MS.max(ctx.limits.history_ms);
        let seq = entries::append(ctx, user_id, &mut user, envelope, ttl_ms, None)?;
        delivery_tracking::mark_newest_delivered(&mut user, seq);
        eviction::move_to_history(ctx, user_id, &mut user)?;
        ctx.txn.put_user(user_id, user);
    }
    Ok(())
}

/// Whether another device, or the history, needs a copy. A copy behind an undelivered message
/// counts against the queue's limits, so the history gets it only while the queue is nearly empty.
fn is_needed(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
    copy: &Envelope,
) -> bool {
    // An edit replaces the text that it has just removed from the history.
    let is_redaction = copy
        .relates_to
        .as_ref()
        .is_some_and(|target| target.redacts());
    let has_room = eviction::is_uncontended(ctx, user, entries::entry_bytes(copy));
    user.devices.len() > 1
        || copy.is_moderation && !devices::is_api_only(user_id, user)
        || history::is_enabled(ctx, user_id, user) && (has_room || is_redaction)
}

/// Appends the copy to the queue if it fits. The caller stores `user`.
pub(crate) fn append(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    envelope: Envelope,
    ttl_ms: u64,
) -> Result<(), Error> {
    let bytes = entries::entry_bytes(&envelope);
    // The author must not be able to keep a moderator's deletion out by using up their share.
    let sender = ctx.secret.user_hash(if envelope.is_moderation {
        redaction::MODERATOR
    } else {
        user_id.as_str()
    });
    match eviction::ensure_capacity(ctx, user_id, user, Share::Sender(sender), bytes)? {
        Capacity::Available { is_counted } => {
            let seq = entries::append(
                ctx,
                user_id,
                user,
                envelope,
                ttl_ms,
                is_counted.then_some(sender),
            )?;
            // The sending device already has the message.
            delivery_tracking::mark_newest_delivered(user, seq);
            eviction::move_to_history(ctx, user_id, user)?;
        }
        Capacity::RetryLater | Capacity::Exhausted(_) => ctx.effects.dropped_copies += 1,
    }
    Ok(())
}
