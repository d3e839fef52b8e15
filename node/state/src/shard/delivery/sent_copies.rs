//! Accepts copies of the messages that a user's devices have sent. A copy is a queue entry for the
//! user's other devices, with the recipient in `Envelope.to`.
//!
//! Copies arrive through the outbox of the recipient's shard. The
//! sending device does not receive its own copy: reads omit the entry
//! (`Slice::remove_own_copies`), and it is deleted
//! once all other devices have acknowledged it .
//!
//! A read mark reaches the other devices as a notice that is addressed like a copy, so the same
//! rules apply.

use roost_proto::storage::{Entry, MarkRead, MessageCopy};
use roost_proto::v1::{Envelope, ReadNotice, notice};

use super::{inbox, media, notices};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::engine::results::Disposition;
use crate::shard::queue::eviction::{self, Capacity, Share};
use crate::shard::queue::read_marks::Audience;
use crate::shard::queue::{entries, history};
use crate::storage::Error;

/// Appends a copy to its sender's queue. A copy that does not fit is dropped and counted. Returns
/// `Dropped` if the sending device does not exist.
pub(crate) fn accept(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    copy: &MessageCopy,
) -> Result<Disposition, Error> {
    // Device numbers are never reused, so a recreated account does not receive copies of the old
    // account's messages.
    let is_own = |it: &&Envelope| it.is_moderation || user.device_index(it.device).is_some();
    if let Some(envelope) = &copy.envelope {
        // Removing the device must not put its message's file out of a moderator's reach.
        media::record_sent(ctx, user.id, envelope)?;
    }
    let Some(envelope) = copy.envelope.as_ref().filter(is_own) else {
        return Ok(Disposition::Dropped);
    };
    // Apply the redaction even if the copy has expired or does not fit.
    inbox::redact(ctx, user, envelope)?;
    let ttl_ms = copy.expires_ms.saturating_sub(ctx.now());
    if ttl_ms > 0 && is_needed(ctx, user, envelope) {
        append(ctx, user, envelope.clone(), ttl_ms)?;
    }
    Ok(Disposition::Applied)
}

/// Notifies the other devices of a read mark by the device at `index`. The notice is dropped if the
/// queue is more than half full, so that it never displaces a message.
pub(crate) fn notify_read(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    index: usize,
    read: &MarkRead,
    audience: Audience,
) -> Result<(), Error> {
    let seq = read.up_to.unwrap_or_default().seq;
    let hash = ctx
        .secret
        .hash_u64("read", &[read.from.as_bytes(), &seq.to_be_bytes()]);
    let is_private = audience != Audience::Chat;
    if std::mem::replace(&mut user.devices[index].last_read_hash, hash) == hash && is_private {
        return Ok(());
    }
    let notice = notice::Notice::Read(ReadNotice {
        from: read.from.clone(),
        up_to: read.up_to,
        is_private,
    });
    let envelope = Envelope {
        from: read.user.clone(),
        device: read.device,
        // A copy needs a recipient.
        to: match read.from.as_str() {
            "" => read.user.clone(),
            chat => chat.to_owned(),
        },
        ..notices::envelope(ctx, notice)
    };
    if is_needed(ctx, user, &envelope) && eviction::is_half_free(ctx, user, entry_bytes(&envelope))
    {
        let ttl_ms = notices::TTL_MS.max(ctx.limits.history_ms);
        append_delivered(ctx, user, entries::new(ctx, envelope, ttl_ms, None))?;
    }
    Ok(())
}

/// Whether another device, or the history, needs a copy. A copy behind an undelivered message
/// counts against the queue's limits, so the history gets it only while the queue is nearly empty.
fn is_needed(ctx: &Context<'_>, user: &Account<'_>, copy: &Envelope) -> bool {
    // An edit replaces the text that it has just removed from the history.
    let is_redaction = copy
        .relates_to
        .as_ref()
        .is_some_and(|target| target.redacts());
    let has_room = eviction::is_uncontended(ctx, user, entry_bytes(copy));
    user.devices.len() > 1
        || copy.is_moderation && !history::is_api_only(user)
        || history::is_enabled(ctx, user) && (has_room || is_redaction)
}

/// Appends the copy to the queue if it fits.
pub(crate) fn append(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    envelope: Envelope,
    ttl_ms: u64,
) -> Result<(), Error> {
    // The author must not be able to keep a moderator's deletion out by using up their share.
    let sender = if envelope.is_moderation {
        eviction::MODERATOR
    } else {
        user.id.as_str()
    };
    let share = Share::Sender(ctx.secret.user_hash(sender));
    match eviction::ensure_capacity(ctx, user, share, entry_bytes(&envelope))? {
        Capacity::Available { holder } => {
            append_delivered(ctx, user, entries::new(ctx, envelope, ttl_ms, holder))?
        }
        Capacity::RetryLater | Capacity::Exhausted(_) => ctx.effects.dropped_copies += 1,
    }
    Ok(())
}

/// Appends an entry that the sending device already has.
fn append_delivered(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    entry: Entry,
) -> Result<(), Error> {
    inbox::append(ctx, user, entry)?;
    user.queue.mark_newest_delivered();
    eviction::move_to_history(ctx, user).map(drop)
}
