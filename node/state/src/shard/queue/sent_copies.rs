//! Takes copies of the messages that a user's devices have sent. They are entries for the user's other devices, with the
//! recipient in `Envelope.to`.
//!
//! A copy comes through the outbox of the recipient's shard ([`outbox`](crate::shard::engine::outbox)). The device that has sent the message
//! does not get it: reads leave the entry out ([`Slice::take_own`](crate::shard::read::Slice::take_own)), and it is deleted when all
//! other devices have acknowledged it ([`queue`](super::acks)).
//!
//! A read mark reaches the other devices as a notice that is addressed like a copy, so the same rules hold for it.

use roost_proto::storage::{MessageCopy, Outcome, Read, User};
use roost_proto::v1::{Envelope, ReadNotice, notice};

use super::eviction::Capacity;
use super::{delivery_receipts, entries, eviction, notices, read_marks, redaction};
use crate::shard::accounts::media;
use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;

/// Adds a copy to the queue of its sender. A copy that finds no room is dropped and counted. False if the sender's account or
/// the sending device does not exist.
pub(crate) fn accept(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    copy: &MessageCopy,
) -> Result<bool, Error> {
    let Some(envelope) = copy.envelope.clone().filter(|_| ctx.owns(name)) else {
        return Ok(false);
    };
    // Device numbers are never used again. So an account that was removed and created again gets no copies of earlier messages.
    let Some((mut user, _)) = ctx.device(name, envelope.device)? else {
        return Ok(false);
    };
    // The copy may be too late for the other devices, or have no room. The text that it takes back must still disappear.
    redaction::redact(ctx, name, &mut user, &envelope)?;
    media::record_sent(ctx, name, &envelope)?;
    let ttl_ms = copy.expires_ms.saturating_sub(ctx.now());
    if ttl_ms > 0 && user.devices.len() > 1 {
        append(ctx, name, &mut user, envelope, ttl_ms)?;
    }
    ctx.txn.put_user(name, user);
    Ok(true)
}

/// Sets a read mark, and tells the user's other devices if the mark has moved.
pub(crate) fn mark_read(ctx: &mut ApplyContext<'_, '_>, read: &Read) -> Result<Outcome, Error> {
    if !read.copies {
        return read_marks::mark_read(ctx, read);
    }
    let before = read_marks::current_mark(ctx, read)?;
    let outcome = read_marks::mark_read(ctx, read)?;
    if read_marks::current_mark(ctx, read)? > before {
        notify_read(ctx, read)?;
    }
    Ok(outcome)
}

/// The notice is dropped if the queue is more than half full: it must never take the room of a message.
fn notify_read(ctx: &mut ApplyContext<'_, '_>, read: &Read) -> Result<(), Error> {
    let Some((mut user, _)) = ctx.device(&read.user, read.device)? else {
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
    if user.devices.len() > 1 && eviction::is_half_free(ctx, &user, entries::entry_bytes(&envelope))
    {
        let ttl_ms = notices::TTL_MS;
        let seq = entries::append(ctx, &read.user, &mut user, envelope, ttl_ms, None)?;
        delivery_receipts::skip_newest(&mut user, seq);
        ctx.txn.put_user(&read.user, user);
    }
    Ok(())
}

/// Adds the copy to the queue, if there is room. The caller stores `user`.
fn append(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    envelope: Envelope,
    ttl_ms: u64,
) -> Result<(), Error> {
    let bytes = entries::entry_bytes(&envelope);
    let from = ctx.user_hash(name);
    match eviction::ensure_capacity(ctx, name, user, from, bytes)? {
        Capacity::Available { counted } => {
            let seq = entries::append(ctx, name, user, envelope, ttl_ms, counted.then_some(from))?;
            // The sending device has the message.
            delivery_receipts::skip_newest(user, seq);
        }
        Capacity::RetryLater | Capacity::Exhausted(_) => ctx.effects.dropped_copies += 1,
    }
    Ok(())
}
