//! The way into a user's queue, which also informs push notifications and webhooks.

use roost_proto::storage::Entry;
use roost_proto::v1::Envelope;

use super::{media, push_eligibility, webhooks};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::engine::results::Disposition;
use crate::shard::queue::eviction::{self, Capacity, Share};
use crate::shard::queue::{entries, redaction};
use crate::storage::Error;

/// Appends an entry. The caller must have ensured capacity.
pub(crate) fn append(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    mut entry: Entry,
) -> Result<(), Error> {
    if let Some(envelope) = &mut entry.envelope {
        let seq = user.queue.next_seq;
        push_eligibility::on_append(ctx, user, seq, envelope, entry.expires_ms)?;
        webhooks::on_append(ctx, user, seq, envelope)?;
    }
    entries::append(ctx, user, entry)
}

/// Appends a message that will not be resent, unless it does not fit in this share of the queue.
pub(crate) fn offer(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    envelope: Envelope,
    ttl_ms: u64,
    share: Share,
) -> Result<Disposition, Error> {
    let bytes = entry_bytes(&envelope);
    let capacity = eviction::ensure_capacity_without_retry(ctx, user, share, bytes)?;
    let Capacity::Available { holder } = capacity else {
        return Ok(Disposition::Dropped);
    };
    append(ctx, user, entries::new(ctx, envelope, ttl_ms, holder))?;
    Ok(Disposition::Applied)
}

/// Redacts what a group message or a sent copy edits or deletes. If the user sent the deleted
/// message, also deletes its file.
pub(crate) fn redact(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    envelope: &Envelope,
) -> Result<(), Error> {
    media::delete_for_message(ctx, user.id, envelope)?;
    redaction::redact(ctx, user, envelope)
}
