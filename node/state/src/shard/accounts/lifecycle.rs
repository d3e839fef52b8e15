//! Account creation and removal.
//!
//! Device numbers are never reused, even after an account is removed and recreated. Recreating an
//! account increments its incarnation and starts a new queue. The rows of a removed account are
//! deleted in bounded steps. After that, only a tombstone with these numbers remains, under a hash
//! of the user id ([`erasure_tombstone`]), and the account can be recreated.

use std::ops::ControlFlow;

use roost_base::ids::UserRef;
use roost_proto::storage::{Outcome, RemoveAccount, Trim, User};
use roost_proto::v1::Code;

use super::settings::LockPurpose;
use super::{erasure_tombstone, peers, push_eligibility, settings, token_revocation, webhooks};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, partly_done, rejected, rejected_with};
use crate::shard::engine::results::{Progress, Verdict};
use crate::shard::engine::{outbox, timers};
use crate::shard::groups::user_group_list;
use crate::shard::queue::{acks, cleanup_schedule, delivery_tracking, eviction, receipt_inbox};
use crate::storage::Error;

/// Returns the account that an administrator or a phone number's owner is adding a device to, or a
/// new incarnation if the account does not exist. Any earlier account with the same id must be
/// fully deleted first.
pub(crate) fn get_or_create(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<ControlFlow<Outcome, User>, Error> {
    Ok(match ctx.txn.user(user_id)? {
        _ if user_id.is_group() => {
            ControlFlow::Break(rejected(Code::Invalid, "this id is reserved for groups"))
        }
        Some(user) if !user.removed => ControlFlow::Continue(user),
        Some(_) => ControlFlow::Break(rejected(
            Code::Overloaded,
            "the account is still being removed",
        )),
        None => ControlFlow::Continue(erasure_tombstone::new_user(ctx, user_id)?),
    })
}

/// Removes an account and all its data. Senders of undelivered messages are notified that their
/// messages have expired.
pub(crate) fn remove_account(
    ctx: &mut ApplyContext<'_, '_>,
    remove: &RemoveAccount,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&remove.user);
    let user = ctx.txn.user(user_id)?;
    let Some(user) = user.filter(|user| !user.is_group && !user.removed) else {
        // The user may have erased the account themselves, and kept a newer token.
        return token_revocation::revoke_after_erasure(ctx, user_id);
    };
    if let Err(rejection) = settings::check_can_manage(&user, remove.by_device) {
        return Ok(rejected_with(rejection));
    }
    if remove.by_device != 0 {
        let code = &remove.current_lock_hash;
        let verification = settings::verify_lock(ctx, user_id, &user, code, LockPurpose::Change)?;
        if let Verdict::Rejected(rejection) = verification {
            return Ok(rejected_with(rejection));
        }
    }
    self::remove(ctx, user_id, user)
}

/// Removes an account without checking authorization.
pub(crate) fn remove(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    mut user: User,
) -> Result<Outcome, Error> {
    user_group_list::leave_all(ctx, user_id)?;
    for mut device in std::mem::take(&mut user.devices) {
        ctx.close_sessions(user_id, device.device, Code::Unauthenticated);
        push_eligibility::reset(ctx, &mut device);
    }
    let mut account = settings::load(ctx, user_id)?;
    if let Some(job) = account.media_job {
        timers::remove(ctx, job);
    }
    token_revocation::revoke_all(ctx, user_id, &mut account);
    settings::put(ctx, user_id, &account);
    if let Some(job) = user.idle_device_job.take() {
        timers::remove(ctx, job);
    }
    webhooks::cancel(ctx, &mut user);
    user.removed = true;
    user.history_window = None;
    user.trimmable_seq = user.next_seq - 1;
    ctx.applied.accounts -= 1;
    cleanup_schedule::clear_expiry(ctx, user_id, &mut user);
    if run_cleanup(ctx, user_id, &mut user)? == CleanupStatus::Done {
        erasure_tombstone::erase(ctx, user_id, &user)?;
    } else {
        cleanup_schedule::schedule_trim(ctx, user_id, &mut user);
        ctx.txn.put_user(user_id, user);
    }
    Ok(done())
}

/// Deletes the next batch of rows that are no longer needed.
pub(crate) fn trim(ctx: &mut ApplyContext<'_, '_>, trim: &Trim) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&trim.user);
    let Some(mut user) = ctx.txn.user(user_id)?.filter(|user| user.trimming) else {
        return Ok(done());
    };
    let status = run_cleanup(ctx, user_id, &mut user)?;
    if status == CleanupStatus::Done && user.removed {
        erasure_tombstone::erase(ctx, user_id, &user)?;
        return Ok(done());
    }
    if status == CleanupStatus::Done {
        cleanup_schedule::clear_trim(ctx, user_id, &mut user);
    }
    ctx.txn.put_user(user_id, user);
    Ok(match status {
        CleanupStatus::Done => done(),
        CleanupStatus::More => partly_done(),
        CleanupStatus::Blocked => outbox::overloaded(),
    })
}

/// Result of a cleanup step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CleanupStatus {
    Done,
    More,
    /// The step made no progress, because the outbox is full and senders cannot be notified yet.
    Blocked,
}

fn run_cleanup(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<CleanupStatus, Error> {
    if user.removed
        && let Some(count) = peers::erase_step(ctx, user_id, user)?
    {
        return Ok(if count == 0 {
            CleanupStatus::Blocked
        } else {
            CleanupStatus::More
        });
    }
    let old_user = user.clone();
    acks::trim_entries(ctx, user_id, user)?;
    let receipts_trimmed = receipt_inbox::trim(ctx, user_id, user)? == Progress::Done;
    delivery_tracking::report_delivered(ctx, user_id, user)?;
    eviction::move_to_history(ctx, user_id, user)?;
    Ok(if receipts_trimmed && acks::is_trimmed_and_reported(user) {
        CleanupStatus::Done
    } else if receipts_trimmed && *user == old_user {
        // The step made no progress, so repeating it would not help.
        CleanupStatus::Blocked
    } else {
        CleanupStatus::More
    })
}
