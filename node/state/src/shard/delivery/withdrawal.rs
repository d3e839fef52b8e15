//! Withdraws a suspended user's messages that no device of their recipient has received.
//!
//! Nothing indexes entries by their sender, because that would slow down every message. Each shard
//! therefore scans its undelivered entries, with one scan for all withdrawn senders. A withdrawn
//! entry loses its content at once, and then expires like any other.

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{JobId, Number, WithdrawalScan, job};
use roost_proto::v1::{Envelope, Relation};

use super::push_eligibility;
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::results::Disposition;
use crate::shard::engine::timers;
use crate::shard::queue::entries;
use crate::storage::Error;

/// Maximum number of users and entries that one step of a withdrawal reads.
pub(crate) const STEP_ROWS_MAX: usize = 2_048;

/// Time after which a withdrawal is repeated, for the messages that groups were still fanning out.
const REPEAT_DELAY_MS: u64 = 10_000;

/// Starts to withdraw the messages of the sender with this hash. A small shard finishes at once.
pub(crate) fn start(ctx: &mut Context<'_>, sender: &Bytes) -> Result<Disposition, Error> {
    let Ok(sender) = sender[..].try_into() else {
        return Ok(Disposition::Dropped);
    };
    let number = ctx.client_now();
    (ctx.txn).put(rows::Withdrawal, UserHash(sender), Number { number });
    if let Some(id) = ctx.applied.withdrawal_scan {
        // Restarting a pass could keep it from ever reaching the last users.
        let job = timers::get(ctx, id)?.and_then(|row| row.job);
        if matches!(job, Some(job::Job::Withdraw(scan)) if !scan.user.is_empty()) {
            return Ok(Disposition::Applied);
        }
        timers::remove(ctx, id);
    }
    run(ctx, &WithdrawalScan::default())?;
    Ok(Disposition::Applied)
}

/// Runs one step of a pass, and schedules the next. The job's row has already been deleted.
pub(crate) fn run(ctx: &mut Context<'_>, scan: &WithdrawalScan) -> Result<(), Error> {
    let mut scan = scan.clone();
    if scan.user.is_empty() {
        scan.started_ms = ctx.client_now();
    }
    let mut budget = STEP_ROWS_MAX;
    while budget > 0 {
        if !scan.user.is_empty() && scan_queue(ctx, &mut scan, &mut budget)? {
            break;
        }
        let after = Some(UserRef::new(&scan.user));
        let next = ctx.txn.scan_after(rows::User, (), after).next();
        let Some((user, _)) = next.transpose()? else {
            return finish_pass(ctx, scan.started_ms);
        };
        (scan.user, scan.seq, budget) = (user, 0, budget - 1);
    }
    ctx.applied.withdrawal_scan = Some(schedule(ctx, 0, scan));
    Ok(())
}

/// Continues the scan of one queue. Returns whether that has used up the budget.
fn scan_queue(
    ctx: &mut Context<'_>,
    scan: &mut WithdrawalScan,
    budget: &mut usize,
) -> Result<bool, Error> {
    let user_id = UserRef::new(&scan.user);
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(false);
    };
    let (first, last) = (
        scan.seq.max(user.queue.undelivered_after()) + 1,
        user.queue.last_seq(),
    );
    for entry in entries::load_headers(ctx, user_id, first, last, *budget)? {
        (scan.seq, *budget) = (entry.seq, *budget - 1);
        let sender = ctx.secret.user_hash(&entry.from);
        if let Some(until) = (ctx.txn.get(rows::Withdrawal, sender)?).filter(|_| entry.has_sender) {
            withdraw(ctx, &mut user, entry.seq, until.number)?;
        }
    }
    Ok(*budget == 0)
}

fn withdraw(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
    until_ms: u64,
) -> Result<(), Error> {
    let entry = ctx.txn.get_or_default(rows::Entry, (user.id, seq))?;
    let message = entry.envelope.unwrap_or_default();
    if message.accepted_ms > until_ms {
        Ok(())
    } else if is_deletion(&message) {
        entries::redact_body(ctx, user, seq, entries::redact_all)
    } else {
        push_eligibility::on_withdrawal(ctx, user, seq, &message);
        entries::withdraw(ctx, user, seq)
    }
}

/// A deletion must still arrive, or the message that it deletes would stay.
fn is_deletion(message: &Envelope) -> bool {
    let relates_to = message.relates_to.as_ref();
    relates_to.is_some_and(|it| it.relation() == Relation::Deletion)
}

/// Forgets the senders for whom this pass was the repetition.
fn finish_pass(ctx: &mut Context<'_>, started_ms: u64) -> Result<(), Error> {
    let mut has_more = false;
    for row in ctx.txn.scan(rows::Withdrawal, ()) {
        let (sender, until) = row?;
        match until.number.saturating_add(REPEAT_DELAY_MS) <= started_ms {
            true => ctx.txn.delete(rows::Withdrawal, sender),
            false => has_more = true,
        }
    }
    let next = has_more.then(|| schedule(ctx, REPEAT_DELAY_MS, WithdrawalScan::default()));
    ctx.applied.withdrawal_scan = next;
    Ok(())
}

fn schedule(ctx: &mut Context<'_>, delay_ms: u64, scan: WithdrawalScan) -> JobId {
    let due_ms = ctx.now().saturating_add(delay_ms);
    timers::add(ctx, due_ms, job::Job::Withdraw(scan))
}
