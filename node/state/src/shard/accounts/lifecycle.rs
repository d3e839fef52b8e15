//! Account creation and removal.
//!
//! Device numbers are never reused, even after an account is removed and recreated. Recreating an
//! account increments its incarnation and starts a new queue. The rows of a removed account are
//! deleted in bounded steps. After that, only a tombstone with these numbers remains, under a hash
//! of the user id ([`erasure_tombstone`]), and the account can be recreated.

use roost_base::ids::UserRef;
use roost_proto::storage::{FormerAccount, RemoveAccount, Trim, User};
use roost_proto::v1::Code;

use super::settings::{self, LockPurpose};
use super::{departures, erasure_tombstone, former_devices, memberships, peers, token_revocation};
use crate::rows;
use crate::shard::delivery::{push_eligibility, webhooks};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::{Handled, done, partly_done, reject};
use crate::shard::engine::results::Progress;
use crate::shard::engine::{outbox, timers};
use crate::shard::queue::{acks, cleanup_schedule, delivery_tracking, eviction, receipt_inbox};
use crate::storage::Error;

/// Borrows the account that a device is about to be added to, or returns `None` if it must be
/// created first. Any earlier account with the same id must be fully deleted.
pub(crate) fn find<'a>(ctx: &Context<'a>, user_id: UserRef<'a>) -> Handled<Option<Account<'a>>> {
    match ctx.user(user_id)? {
        _ if user_id.is_group() => reject(Code::Invalid, "this id is reserved for groups"),
        Some(user) if user.removed => {
            reject(Code::Overloaded, "the account is still being removed")
        }
        user => Ok(user),
    }
}

/// Like [`find`], but creates a missing account. The command must not be rejected after that.
pub(crate) fn find_or_create<'a, 't: 'a>(
    ctx: &mut Context<'t>,
    user_id: UserRef<'a>,
) -> Handled<Account<'a>> {
    if let Some(user) = find(ctx, user_id)? {
        return Ok(user);
    }
    let start = erasure_tombstone::successor(ctx, user_id)?;
    erasure_tombstone::clear(ctx, user_id)?;
    let mut user = User {
        incarnation: start.incarnation,
        next_device: start.next_device,
        suspended: start.suspended,
        ..User::default()
    };
    (user.queue.next_seq, user.receipts.next_revision) = (1, start.next_revision);
    if start.erased_ms > 0 {
        (user.owner.since_ms, user.owner.since_device) = (start.erased_ms, start.next_device);
    }
    ctx.txn.put(rows::User, user_id, user);
    ctx.applied.accounts += 1;
    let mut settings = ctx.settings(user_id)?;
    settings.lookup_budget_refilled_ms = start.lookup_budget_refilled_ms;
    settings.revoked_tokens = start.revoked_tokens;
    settings.predecessor_erased_ms = start.erased_ms;
    Ok(ctx.user(user_id)?.expect("the row was just written"))
}

/// Removes an account and all its data. Senders of undelivered messages are notified that their
/// messages have expired.
pub(crate) fn remove_account(ctx: &mut Context<'_>, remove: &RemoveAccount) -> Handled {
    let user_id = UserRef::new(&remove.user);
    if ctx.account(user_id)?.is_none() {
        // The user may have erased the account themselves, and kept a newer token.
        return token_revocation::revoke_after_erasure(ctx, user_id);
    }
    let user = ctx.authorize_management(user_id, remove.by_device)?;
    if remove.by_device != 0 {
        settings::verify_lock(ctx, &user, &remove.current_lock_hash, LockPurpose::Change)?;
    }
    self::remove(ctx, user)?;
    Ok(done())
}

/// Removes an account without checking authorization.
pub(crate) fn remove(ctx: &mut Context<'_>, mut user: Account<'_>) -> Result<(), Error> {
    memberships::leave_all(ctx, &user)?;
    for mut device in std::mem::take(&mut user.devices) {
        ctx.close_sessions(user.id, device.device, Code::Unauthenticated);
        push_eligibility::cancel_all(ctx, &mut device);
    }
    for (_, mut former) in former_devices::load(ctx, user.id)? {
        timers::cancel(ctx, &mut former.push_job);
    }
    timers::cancel(ctx, &mut ctx.settings(user.id)?.media_job);
    token_revocation::revoke_all(ctx, user.id, &mut *ctx.settings(user.id)?);
    timers::cancel(ctx, &mut user.idle_device_job);
    webhooks::cancel(ctx, &mut user);
    user.removed = true;
    user.history.window = None;
    user.queue.trimmable_seq = user.queue.last_seq();
    ctx.applied.accounts -= 1;
    cleanup_schedule::clear_expiry(ctx, &mut user);
    if run_cleanup(ctx, &mut user)? == CleanupStatus::Done {
        return erase(ctx, user);
    }
    cleanup_schedule::schedule_trim(ctx, &mut user);
    Ok(())
}

fn erase(ctx: &Context<'_>, user: Account<'_>) -> Result<(), Error> {
    let numbers = FormerAccount {
        incarnation: user.incarnation,
        next_device: user.next_device,
        next_revision: user.receipts.next_revision,
        suspended: user.suspended,
        ..FormerAccount::default()
    };
    let user_id = user.id;
    drop(user);
    erasure_tombstone::erase(ctx, user_id, numbers)
}

/// Deletes the next batch of rows that are no longer needed.
pub(crate) fn trim(ctx: &mut Context<'_>, trim: &Trim) -> Handled {
    let user = ctx.user(UserRef::new(&trim.user))?;
    let Some(mut user) = user.filter(|user| user.cleanup.trimming) else {
        return Ok(done());
    };
    match run_cleanup(ctx, &mut user)? {
        CleanupStatus::Done if user.removed => erase(ctx, user)?,
        CleanupStatus::Done => cleanup_schedule::clear_trim(ctx, &mut user),
        CleanupStatus::More => return Ok(partly_done()),
        CleanupStatus::Blocked => return outbox::overloaded(),
    }
    Ok(done())
}

/// Result of a cleanup step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CleanupStatus {
    Done,
    More,
    /// The step made no progress, because the outbox is full and senders cannot be notified yet.
    Blocked,
}

fn run_cleanup(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<CleanupStatus, Error> {
    if user.removed
        && let Some(count) = peers::erase_step(ctx, user)?
    {
        return Ok(if count == 0 {
            CleanupStatus::Blocked
        } else {
            CleanupStatus::More
        });
    }
    if user.removed && departures::erase_step(ctx, user.id)? == Progress::More {
        return Ok(CleanupStatus::More);
    }
    let old_user = User::clone(user);
    acks::trim_entries(ctx, user)?;
    let receipts_trimmed = receipt_inbox::trim(ctx, user)? == Progress::Done;
    delivery_tracking::report_delivered(ctx, user)?;
    eviction::move_to_history(ctx, user)?;
    let has_withheld = user.removed && user.queue.withheld > 0;
    Ok(
        if receipts_trimmed && user.queue.is_trimmed_and_reported() && !has_withheld {
            CleanupStatus::Done
        } else if receipts_trimmed && **user == old_user {
            // The step made no progress, so repeating it would not help.
            CleanupStatus::Blocked
        } else {
            CleanupStatus::More
        },
    )
}
