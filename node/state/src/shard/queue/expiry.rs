//! Time to live: deletes expired entries.
//!
//! A pass looks at every entry of a due queue. It runs in bounded steps and stores its progress in the user's row.

use roost_proto::storage::{Expire, Outcome, User};

use super::entries::EntryHeader;
use super::{acks, cleanup_schedule, delivery_receipts, entries};
use crate::shard::engine::apply_context::Step;
use crate::shard::engine::rejection::done;
use crate::storage::Error;

/// How many entries one command looks at, over all users that it names.
const EXPIRE_STEP_ENTRIES_MAX: usize = 4096;

/// How long expired entries are kept when their senders cannot be told yet, because the outbox is full.
pub(crate) const EXPIRY_POSTPONED_MS: u64 = 10_000;

/// Deletes expired entries from the queues of these users, in order, up to the bound of one step.
pub(crate) fn expire(step: &mut Step<'_, '_>, expire: &Expire) -> Result<Outcome, Error> {
    let mut budget = EXPIRE_STEP_ENTRIES_MAX;
    let mut more = false;
    for name in &expire.users {
        if budget == 0 {
            more = true;
            break;
        }
        more |= pass(step, name, &mut budget)?;
    }
    Ok(done(more))
}

/// Continues the pass over one user's queue. True if it has not reached the end.
fn pass(step: &mut Step<'_, '_>, name: &str, budget: &mut usize) -> Result<bool, Error> {
    // Reading the user's row counts, too.
    *budget -= 1;
    if !step.owns(name) {
        return Ok(false);
    }
    let Some(mut user) = step.txn.user(name)?.filter(|user| !user.removed) else {
        return Ok(false);
    };
    if user.expiry_due_ms == 0 || user.expiry_due_ms > step.now() {
        return Ok(false);
    }
    let first = user.expiry_seq.max(user.done_seq) + 1;
    // Look at one entry at least. Otherwise the last user of a full command would make no progress.
    let max = (*budget).max(1);
    let seen = entries::headers(step, name, first, user.next_seq, max)?;
    *budget -= seen.len().min(*budget);
    let ended = seen.len() < max;
    let last_seq = seen.last().map_or(user.expiry_seq, |entry| entry.seq);
    let now = step.now();
    // An acknowledged entry is kept until its sender can be told *delivered*.
    let untold = |entry: &EntryHeader| {
        entry.has_sender
            && entry.seq > user.reported_seq
            && delivery_receipts::covers(&user, entry.seq)
    };
    let (gone, kept): (Vec<_>, Vec<_>) = seen
        .into_iter()
        .partition(|entry| entry.expires_ms <= now && !untold(entry));
    if !delivery_receipts::report(step, name, &user, &gone)? {
        // Postpone this user, so that a full outbox does not hold up the users after it.
        let later_ms = now.saturating_add(EXPIRY_POSTPONED_MS);
        cleanup_schedule::set_expiry(step, name, &mut user, later_ms);
        step.txn.put_user(name, user);
        return Ok(false);
    }
    user.expiry_seq = last_seq;
    for entry in &kept {
        let again_ms = if entry.expires_ms <= now {
            now.saturating_add(EXPIRY_POSTPONED_MS)
        } else {
            entry.expires_ms
        };
        user.expiry_next_ms = match user.expiry_next_ms {
            0 => again_ms,
            next_ms => next_ms.min(again_ms),
        };
    }
    if let Some(last) = gone.last() {
        user.expired_seq = user.expired_seq.max(last.seq);
        entries::remove(step, name, &mut user, &gone)?;
        close_head(step, name, &mut user)?;
        acks::settle(step, name, &mut user)?;
        step.wake(name);
    }
    if ended {
        end_pass(step, name, &mut user);
    }
    step.txn.put_user(name, user);
    Ok(!ended)
}

/// Moves `done_seq` over the expired entries at the head of the queue.
fn close_head(step: &mut Step<'_, '_>, name: &str, user: &mut User) -> Result<(), Error> {
    let head = entries::headers(step, name, user.done_seq + 1, user.next_seq, 1)?;
    let next = head.first().map_or(user.next_seq, |entry| entry.seq);
    let trimmed = user.trimmed_seq == user.done_seq;
    user.done_seq = next - 1;
    if trimmed {
        user.trimmed_seq = user.done_seq;
    }
    Ok(())
}

fn end_pass(step: &mut Step<'_, '_>, name: &str, user: &mut User) {
    let next_ms = user.expiry_next_ms;
    cleanup_schedule::clear_expiry(step, name, user);
    // `next_ms` is 0 if the pass has kept no entry. Then all remaining rows only wait for their deletion.
    if next_ms != 0 {
        cleanup_schedule::expire_by(step, name, user, next_ms);
    }
}
