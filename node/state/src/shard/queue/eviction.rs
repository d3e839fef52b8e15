//! Room in a queue: how much of it a sender may hold, and which entries are evicted for a new one.
//!
//! All messages and notices that one user causes hold at most as much of a queue as is still free ([`Bound`]). They are
//! counted only when more than an eighth of the queue is taken, so most messages need only one comparison.
//!
//! Entries that some device has acknowledged are kept for the other devices until their room is needed. Then the oldest
//! of them are evicted. Their senders have been told that they are delivered, or are told now. The other devices find a
//! skipped range. So a queue is full only if no device has acknowledged any of its entries.

use roost_base::limits::FairShare;
use roost_base::types::UserHash;
use roost_proto::storage::User;
use roost_proto::v1::Code;

use super::{delivery_receipts, entries};
use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;

/// How many entries are evicted for one message. If it needs more room, it is rejected for now, and the retry evicts
/// more.
const EVICT_STEP_ENTRIES_MAX: usize = 4096;

/// How many entries are evicted at once, at most; fewer from a queue with a small bound.
const EVICT_PAGE_ENTRIES_MAX: u64 = 64;

/// Whether a queue takes one more entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capacity {
    /// Yes. If more than an eighth of the queue is taken, the entry is `counted` in its sender's share.
    Available { counted: bool },
    /// Not yet, but a retry may succeed: entries wait for their deletion, or the outbox is full.
    RetryLater,
    /// No, for this reason.
    Exhausted(Code),
}

/// Makes room for one more entry of a sender, if there can be any. The caller stores `user`.
pub(crate) fn ensure_capacity(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    from: UserHash,
    bytes: u64,
) -> Result<Capacity, Error> {
    if is_uncontended(ctx, user, bytes) {
        return Ok(Capacity::Available { counted: false });
    }
    let mut evicted = 0;
    while let Some(code) = exceeded_limit(ctx, name, user, from, bytes)? {
        if user.trimmed_seq < user.done_seq || evicted >= EVICT_STEP_ENTRIES_MAX {
            return Ok(Capacity::RetryLater);
        }
        match evict(ctx, name, user)? {
            Some(0) => return Ok(Capacity::Exhausted(code)),
            Some(count) => evicted += count,
            None => return Ok(Capacity::RetryLater),
        }
    }
    Ok(Capacity::Available { counted: true })
}

/// Whether the queue is so empty that one more entry need not count in its holder's share.
pub(crate) fn is_uncontended(ctx: &ApplyContext<'_, '_>, user: &User, bytes: u64) -> bool {
    let (entries, total_bytes) = queue_limits(ctx, user);
    entries.is_uncontended(1) && total_bytes.is_uncontended(bytes)
}

/// Whether there is room for one more entry without removing others.
pub(crate) fn has_capacity(ctx: &ApplyContext<'_, '_>, user: &User, bytes: u64) -> bool {
    let (entries, total_bytes) = queue_limits(ctx, user);
    entries.has_capacity(1) && total_bytes.has_capacity(bytes)
}

/// Whether there is room for a notice that another user has caused. All of them leave half of the queue free: strangers can cause any
/// number, and nobody answers for them.
pub(crate) fn is_half_free(ctx: &ApplyContext<'_, '_>, user: &User, bytes: u64) -> bool {
    let (entries, total_bytes) = queue_limits(ctx, user);
    entries.allows(user.entries, 1) && total_bytes.allows(user.bytes, bytes)
}

/// Whether a message that nobody sends again still finds room while entries wait for their deletion: up to twice the bounds.
pub(crate) fn may_overfill(ctx: &ApplyContext<'_, '_>, user: &User, bytes: u64) -> bool {
    let doubled = |limit: FairShare| FairShare {
        max: limit.max.saturating_mul(2),
        ..limit
    };
    let (entries, total_bytes) = queue_limits(ctx, user);
    doubled(entries).has_capacity(1) && doubled(total_bytes).has_capacity(bytes)
}

fn queue_limits(ctx: &ApplyContext<'_, '_>, user: &User) -> (FairShare, FairShare) {
    let entries = FairShare {
        max: ctx.limits.queue_entries_max,
        used: user.entries,
    };
    let bytes = FairShare {
        max: ctx.limits.queue_bytes_max,
        used: user.bytes,
    };
    (entries, bytes)
}

/// Why a queue has no room for one more entry of a sender. `None` if there is room.
fn exceeded_limit(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &User,
    from: UserHash,
    bytes: u64,
) -> Result<Option<Code>, Error> {
    let (entries, total_bytes) = queue_limits(ctx, user);
    if !entries.has_capacity(1) || !total_bytes.has_capacity(bytes) {
        return Ok(Some(Code::QueueFull));
    }
    let held = entries::load_share(ctx, name, from)?;
    let is_allowed = entries.allows(held.entries, 1) && total_bytes.allows(held.bytes, bytes);
    Ok((!is_allowed).then_some(Code::SenderQuota))
}

/// Deletes one page of the oldest entries that some device has acknowledged, and returns their number. `None` if the
/// outbox has no room for the receipts.
fn evict(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
) -> Result<Option<usize>, Error> {
    let page = (ctx.limits.queue_entries_max / 64).clamp(1, EVICT_PAGE_ENTRIES_MAX) as usize;
    let oldest = entries::headers(ctx, name, user.done_seq + 1, user.delivered_seq, page)?;
    let Some(last) = oldest.last().map(|entry| entry.seq) else {
        return Ok(Some(0));
    };
    if !delivery_receipts::report_removed(ctx, name, user, &oldest)? {
        return Ok(None);
    }
    entries::remove(ctx, name, user, &oldest)?;
    (user.done_seq, user.trimmed_seq) = (last, last);
    user.reported_seq = user.reported_seq.max(last);
    ctx.effects.evicted_entries += oldest.len() as u64;
    ctx.wake(name);
    Ok(Some(oldest.len()))
}
