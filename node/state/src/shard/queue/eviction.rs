//! Queue capacity: how much of a queue a sender may use, and which entries are evicted to fit a new
//! entry.
//!
//! The messages and notices caused by one user may not take up more space than is still free in the
//! queue ([`FairShare`]). Shares are tracked only when more than an eighth of the queue is in use,
//! so most messages need just one comparison.
//!
//! Entries that any device has acked are retained for the other devices until their space is
//! needed, and are then evicted oldest first. Their senders get a *delivered* receipt if none was
//! sent yet, and the other devices see a skipped range. A queue is therefore full only if none of
//! its entries has been acked.

use roost_base::ids::UserHash;
use roost_base::rate_limiters::FairShare;
use roost_proto::storage::User;
use roost_proto::v1::{Code, Envelope};

use super::{delivery_tracking, entries};
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::storage::Error;

/// Maximum number of entries evicted to fit one message. If that does not free enough space, the
/// message gets a retryable rejection, and the retry evicts more entries.
const EVICT_STEP_ENTRIES_MAX: usize = 4096;

/// Maximum number of entries evicted at a time. Queues with a small limit evict fewer.
const EVICT_PAGE_ENTRIES_MAX: u64 = 64;

/// Whether a queue can accept another entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capacity {
    /// The entry fits. It counts toward the share of `holder` if more than an eighth of the queue
    /// is in use.
    Available { holder: Option<UserHash> },
    /// The entry does not fit yet, but a retry may succeed: entries are pending deletion, or the
    /// outbox is full.
    RetryLater,
    /// The entry does not fit, for the given reason.
    Exhausted(Code),
}

/// The part of a queue that an entry may use, and the hash under which its usage is counted.
#[derive(Clone, Copy)]
pub(crate) enum Share {
    /// As much as is still free.
    Sender(UserHash),
    /// For a service account's events about one chat's receipts: a sixteenth of the queue, while a
    /// quarter is free. One user's messages and receipts together never reach that limit.
    Receipts(UserHash),
    /// For a service account's other events: half of the queue's size, even if users have filled
    /// it.
    Reserved(UserHash),
}

impl Share {
    fn holder(self) -> UserHash {
        let (Self::Sender(holder) | Self::Receipts(holder) | Self::Reserved(holder)) = self;
        holder
    }

    /// Returns the reason why a holder that uses `held` of a limit cannot add `amount`.
    fn check(self, limit: FairShare, held: u64, amount: u64) -> Option<Code> {
        let used = held.saturating_add(amount);
        let total = limit.max;
        let (has_capacity, is_allowed) = match self {
            Self::Sender(_) => (limit.has_capacity(amount), limit.allows(held, amount)),
            Self::Receipts(_) => (
                limit.has_capacity(amount.saturating_add(total / 4)),
                held == 0 || used <= total / 16,
            ),
            Self::Reserved(_) => (true, used <= total / 2),
        };
        let codes = [
            (has_capacity, Code::QueueFull),
            (is_allowed, Code::SenderQuota),
        ];
        codes.into_iter().find(|(is_ok, _)| !is_ok).map(|it| it.1)
    }
}

/// Frees capacity for another entry, if possible.
pub(crate) fn ensure_capacity(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    share: Share,
    bytes: u64,
) -> Result<Capacity, Error> {
    if is_uncontended(ctx, user, bytes) {
        return Ok(Capacity::Available { holder: None });
    }
    let mut evicted_count = 0;
    while let Some(code) = exceeded_limit(ctx, user, share, bytes)? {
        if user.queue.trimmed_seq < user.queue.trimmable_seq
            || evicted_count >= EVICT_STEP_ENTRIES_MAX
        {
            return Ok(Capacity::RetryLater);
        }
        let freed_count = if user.history.window.is_some() {
            let count = move_to_history(ctx, user)?;
            (count > 0 || user.history.seq >= user.queue.delivered_seq).then_some(count)
        } else {
            evict(ctx, user)?
        };
        match freed_count {
            Some(0) => return Ok(Capacity::Exhausted(code)),
            Some(count) => evicted_count += count,
            None => return Ok(Capacity::RetryLater),
        }
    }
    Ok(Capacity::Available {
        holder: Some(share.holder()),
    })
}

/// Like [`ensure_capacity`], for an entry that will not be resent. It may exceed the limits while
/// other entries are being deleted. Any result but `Available` is final.
pub(crate) fn ensure_capacity_without_retry(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    share: Share,
    bytes: u64,
) -> Result<Capacity, Error> {
    Ok(match ensure_capacity(ctx, user, share, bytes)? {
        Capacity::RetryLater if may_overfill(ctx, user, bytes) => Capacity::Available {
            holder: Some(share.holder()),
        },
        capacity => capacity,
    })
}

/// The name under which moderators' deletions count toward a queue's limits.
pub(crate) const MODERATOR: &str = "#moderator";

/// Returns the part of a queue that a message from `sender` may use.
pub(crate) fn share_of(ctx: &Context<'_>, message: &Envelope, sender: UserHash) -> Share {
    match message.is_moderation {
        true => Share::Reserved(ctx.secret.user_hash(MODERATOR)),
        false => Share::Sender(sender),
    }
}

/// Whether queue usage is low enough that a new entry does not need to be charged to its holder's
/// share.
pub(crate) fn is_uncontended(ctx: &Context<'_>, user: &User, bytes: u64) -> bool {
    let (entries, total_bytes) = queue_limits(ctx, user);
    entries.is_uncontended(1) && total_bytes.is_uncontended(bytes)
}

/// Whether another entry fits without evicting others.
pub(crate) fn has_capacity(ctx: &Context<'_>, user: &User, bytes: u64) -> bool {
    let (entries, total_bytes) = queue_limits(ctx, user);
    entries.has_capacity(1) && total_bytes.has_capacity(bytes)
}

/// Whether a notice caused by another user fits. These notices must leave half of the queue free,
/// because strangers can trigger any number of them without being charged.
pub(crate) fn is_half_free(ctx: &Context<'_>, user: &User, bytes: u64) -> bool {
    let (entries, total_bytes) = queue_limits(ctx, user);
    entries.allows(user.queue.entries, 1) && total_bytes.allows(user.queue.bytes, bytes)
}

/// Whether a message that will not be resent may exceed the queue's limits while entries are
/// pending deletion. These messages may fill the queue to twice its limits.
fn may_overfill(ctx: &Context<'_>, user: &User, bytes: u64) -> bool {
    let doubled = |limit: FairShare| FairShare {
        max: limit.max.saturating_mul(2),
        ..limit
    };
    let (entries, total_bytes) = queue_limits(ctx, user);
    doubled(entries).has_capacity(1) && doubled(total_bytes).has_capacity(bytes)
}

fn queue_limits(ctx: &Context<'_>, user: &User) -> (FairShare, FairShare) {
    let entries = FairShare {
        max: ctx.limits.queue_entries_max,
        used: user.queue.entries,
    };
    let bytes = FairShare {
        max: ctx.limits.queue_bytes_max,
        used: user.queue.bytes,
    };
    (entries, bytes)
}

/// Returns the reason why another entry does not fit, or `None` if it does.
fn exceeded_limit(
    ctx: &mut Context<'_>,
    user: &Account<'_>,
    share: Share,
    bytes: u64,
) -> Result<Option<Code>, Error> {
    let (entries, total_bytes) = queue_limits(ctx, user);
    let held = ctx
        .txn
        .get_or_default(rows::QueueShare, (user.id, share.holder()))?;
    let codes = [
        share.check(entries, held.entries, 1),
        share.check(total_bytes, held.bytes, bytes),
    ];
    // `QUEUE_FULL` takes precedence.
    Ok(codes.into_iter().flatten().min())
}

/// Deletes one page of the oldest entries that any device has acked, and returns their count.
/// Returns `None` if the receipts do not fit in the outbox.
fn evict(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<Option<usize>, Error> {
    // A history can be full with a few large entries, and one page must not empty it.
    let entry_count = user
        .history
        .window
        .map_or(ctx.limits.queue_entries_max, |_| user.history.entries);
    let page_size = (entry_count / 64).clamp(1, EVICT_PAGE_ENTRIES_MAX) as usize;
    let oldest = entries::load_headers(
        ctx,
        user.id,
        user.queue.trimmable_seq + 1,
        user.queue.delivered_seq,
        page_size,
    )?;
    let Some(last) = oldest.last().map(|entry| entry.seq) else {
        return Ok(Some(0));
    };
    if delivery_tracking::report_removed(ctx, user, &oldest, Vec::new())?.is_outbox_full() {
        return Ok(None);
    }
    entries::remove(ctx, user, &oldest)?;
    (user.queue.trimmable_seq, user.queue.trimmed_seq) = (last, last);
    user.queue.missed_seq = user.queue.missed_seq.max(last);
    user.queue.receipts_issued_seq = user.queue.receipts_issued_seq.max(last);
    let is_missed = |seq| user.devices.iter().any(|device| device.cursor_seq < seq);
    ctx.effects.evicted_entries +=
        oldest.iter().filter(|entry| is_missed(entry.seq)).count() as u64;
    ctx.wake(user.id);
    Ok(Some(oldest.len()))
}

/// Moves a bounded number of delivered entries from the queue's quota to the history's quota, and
/// evicts the oldest entries if that is exceeded. Returns the number of moved entries.
pub(crate) fn move_to_history(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
) -> Result<usize, Error> {
    if user.history.window.is_none() || user.history.seq >= user.queue.receipts_issued_seq {
        return Ok(0);
    }
    let first = user.history.seq.max(user.queue.trimmed_seq) + 1;
    let last = user.queue.receipts_issued_seq;
    let delivered = entries::load_headers(ctx, user.id, first, last, EVICT_STEP_ENTRIES_MAX)?;
    entries::release_quota(ctx, user, &delivered)?;
    for entry in &delivered {
        user.history.entries += 1;
        user.history.bytes += entry.bytes;
        ctx.applied.history_bytes += entry.bytes;
    }
    user.history.seq = match delivered.last() {
        Some(entry) if delivered.len() == EVICT_STEP_ENTRIES_MAX => entry.seq,
        _ => last,
    };
    evict_excess_history(ctx, user)?;
    Ok(delivered.len())
}

fn evict_excess_history(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    let mut evicted_count = 0;
    while (user.history.entries > ctx.limits.queue_entries_max
        || user.history.bytes > ctx.limits.queue_bytes_max)
        && user.queue.trimmed_seq == user.queue.trimmable_seq
        && evicted_count < EVICT_STEP_ENTRIES_MAX
    {
        match evict(ctx, user)? {
            Some(0) | None => break,
            Some(count) => evicted_count += count,
        }
    }
    Ok(())
}
