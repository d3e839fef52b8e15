//! Deletes entries whose time to live has elapsed, and moves the [`history`] window forward.
//!
//! When a queue is due for expiry, a pass scans all of its entries. The pass runs in bounded steps
//! and stores its progress in the user's row.

use roost_base::ids::UserRef;
use roost_proto::storage::Expire;

use super::entries::{self, EntryHeader};
use super::{acks, cleanup_schedule, delivery_tracking, history, receipt_inbox, withheld};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::{Handled, done, partly_done};
use crate::shard::engine::results::Progress;
use crate::storage::Error;

/// Maximum number of entries that one command scans, across all its users.
const EXPIRE_STEP_ENTRIES_MAX: usize = 4096;

/// Delay before trying again to delete expired entries whose senders could not be notified because
/// the outbox was full.
pub(crate) const EXPIRY_RETRY_DELAY_MS: u64 = 10_000;

/// Minimum time to live for an expired entry to count as missed. Senders choose the time to live,
/// so without a minimum any stranger could make a device alert its user at any time.
const MISSED_TTL_MIN_MS: u64 = 60 * 60 * 1_000;

/// Deletes expired entries from the given users' queues, in order, up to the limit for one step.
pub(crate) fn expire(ctx: &mut Context<'_>, expire: &Expire) -> Handled {
    let mut budget = EXPIRE_STEP_ENTRIES_MAX;
    let mut has_more = false;
    for user_id in &expire.users {
        if budget == 0 {
            has_more = true;
            break;
        }
        has_more |= continue_pass(ctx, UserRef::new(user_id), &mut budget)? == Progress::More;
    }
    Ok(if has_more { partly_done() } else { done() })
}

/// Continues the pass over one user's queue. Returns `More` if entries remain to be scanned.
fn continue_pass(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    budget: &mut usize,
) -> Result<Progress, Error> {
    // Reading the user's row also counts against the budget.
    *budget -= 1;
    if !ctx.owns(user_id) {
        return Ok(Progress::Done);
    }
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(Progress::Done);
    };
    if user.cleanup.expiry_due_ms == 0 || user.cleanup.expiry_due_ms > ctx.now() {
        return Ok(Progress::Done);
    }
    let first = user.cleanup.expiry_scan_seq.max(user.queue.trimmable_seq) + 1;
    // Scan at least one entry. Otherwise the user on whom the budget runs out would make no
    // progress.
    let max = (*budget).max(1);
    let scanned_entries = entries::load_headers(ctx, user_id, first, user.queue.next_seq, max)?;
    *budget -= scanned_entries.len().min(*budget);
    let is_complete = scanned_entries.len() < max;
    let last_seq = scanned_entries
        .last()
        .map_or(user.cleanup.expiry_scan_seq, |entry| entry.seq);
    let cutoff_ms = cleanup_schedule::expiry_cutoff_ms(ctx);
    // An acked entry is retained until its *delivered* receipt can be sent.
    let is_unreported = |entry: &EntryHeader| {
        entry.has_sender
            && entry.seq > user.queue.receipts_issued_seq
            && user.queue.is_delivered(entry.seq)
    };
    let (expired_entries, retained_entries): (Vec<_>, Vec<_>) = scanned_entries
        .into_iter()
        .partition(|entry| expiry_due_ms(ctx, &user, entry) <= cutoff_ms && !is_unreported(entry));
    let withheld = withheld::load(ctx, &user, None)?;
    *budget -= withheld.len().min(*budget);
    let (withheld, still_withheld): (Vec<_>, Vec<_>) = withheld
        .into_iter()
        .partition(|it| it.expires_ms <= cutoff_ms);
    if delivery_tracking::report_removed(ctx, &mut user, &expired_entries, withheld)?
        .is_outbox_full()
    {
        // Postpone this user so that a full outbox does not block the following users.
        let retry_ms = ctx.now().saturating_add(EXPIRY_RETRY_DELAY_MS);
        cleanup_schedule::set_expiry(ctx, &mut user, retry_ms);
        return Ok(Progress::Done);
    }
    user.cleanup.expiry_scan_seq = last_seq;
    if let Some(window) = &mut user.history.window {
        let old_entries = retained_entries
            .iter()
            .take_while(|entry| history::is_outside_window(ctx, user_id, entry.accepted_ms));
        window.released_seq =
            old_entries.fold(window.released_seq, |seq, entry| seq.max(entry.seq));
    }
    for entry in &retained_entries {
        let due_ms = entry_due_ms(ctx, &user, entry);
        user.cleanup.lower_next_pass(due_ms);
    }
    for message in &still_withheld {
        user.cleanup.lower_next_pass(message.expires_ms);
    }
    if let Some(last) = expired_entries.last() {
        user.queue.expired_seq = user.queue.expired_seq.max(last.seq);
        let last_missed = expired_entries
            .iter()
            .rfind(|entry| entry.expires_ms - entry.accepted_ms >= MISSED_TTL_MIN_MS);
        user.queue.missed_seq = user
            .queue
            .missed_seq
            .max(last_missed.map_or(0, |entry| entry.seq));
        entries::remove(ctx, &mut user, &expired_entries)?;
        advance_head(ctx, &mut user)?;
        acks::trim_and_report(ctx, &mut user)?;
        ctx.wake(user_id);
    }
    if user.history.window.is_some() {
        acks::trim_and_report(ctx, &mut user)?;
        acks::remove_copies(ctx, &mut user, first)?;
    }
    if is_complete {
        finish_pass(ctx, &mut user)?;
    }
    Ok(if is_complete {
        Progress::Done
    } else {
        Progress::More
    })
}

/// Returns the time at which the expiry pass must next read an entry that it retains.
fn entry_due_ms(ctx: &Context<'_>, user: &Account<'_>, entry: &EntryHeader) -> u64 {
    let due_ms = expiry_due_ms(ctx, user, entry);
    if due_ms <= cleanup_schedule::expiry_cutoff_ms(ctx) {
        ctx.now().saturating_add(EXPIRY_RETRY_DELAY_MS)
    } else if entry.seq > user.history.released_seq() {
        due_ms.min(history::release_due_ms(ctx, user.id, entry.accepted_ms))
    } else {
        due_ms
    }
}

/// Returns the time from which a pass deletes an entry as expired, whatever caused the pass.
fn expiry_due_ms(ctx: &Context<'_>, user: &Account<'_>, entry: &EntryHeader) -> u64 {
    // If the window is as long as the default time to live, all entries expire inside it. They
    // share the regular passes instead of causing one each.
    let is_long_lived = entry.expires_ms - entry.accepted_ms > ctx.limits.history_ms / 2;
    if entry.seq <= user.history.seq && is_long_lived {
        history::next_pass_ms(ctx, user.id, entry.expires_ms)
    } else {
        entry.expires_ms
    }
}

/// Advances `trimmable_seq` past the expired entries at the head of the queue.
fn advance_head(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    let head = entries::load_headers(
        ctx,
        user.id,
        user.queue.trimmable_seq + 1,
        user.queue.next_seq,
        1,
    )?;
    let head_seq = head.first().map_or(user.queue.next_seq, |entry| entry.seq);
    let is_trimmed = user.queue.trimmed_seq == user.queue.trimmable_seq;
    user.queue.trimmable_seq = head_seq - 1;
    if is_trimmed {
        user.queue.trimmed_seq = user.queue.trimmable_seq;
    }
    Ok(())
}

fn finish_pass(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    let next_ms = user.cleanup.expiry_next_ms;
    cleanup_schedule::clear_expiry(ctx, user);
    // `next_ms` is 0 if the pass did not retain any entries. In that case, all remaining rows are
    // already pending deletion.
    if next_ms != 0 {
        cleanup_schedule::schedule_expiry(ctx, user, next_ms);
    }
    if user.history.window.is_none() {
        return Ok(());
    }
    if !history::is_enabled(ctx, user) {
        user.history.window = None;
        acks::trim_and_report(ctx, user)?;
    }
    receipt_inbox::advance_history_window(ctx, user)?;
    receipt_inbox::start_trim(ctx, user)
}
