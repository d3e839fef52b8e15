//! The life of accounts.
//!
//! A device number is never used again, not even after the account was removed and created again. Creating an account
//! again raises its incarnation and starts a new queue. The rows of a removed account are deleted in bounded steps. Then
//! only these numbers remain, under a hash of the user id ([`erasure`]), and the account can be created again.

use roost_base::types::UserId;
use roost_proto::storage::{Outcome, RemoveAccount, Trim, User};
use roost_proto::v1::Code;

use super::settings::LockUse;
use super::{erasure, push_pending, settings, webhooks};
use crate::shard::engine::apply_context::Step;
use crate::shard::engine::rejection::{done, rejected, rejected_for};
use crate::shard::engine::{outbox, timers};
use crate::shard::groups::memberships;
use crate::shard::queue::{acks, cleanup_schedule, delivery_receipts, receipts};
use crate::storage::Error;

/// An account that an administrator or a phone number's owner adds a device to. If there is none, a new incarnation. An
/// earlier account of the same name must be deleted completely first.
pub(crate) fn open(step: &mut Step<'_, '_>, name: &str) -> Result<Result<User, Outcome>, Error> {
    Ok(match step.txn.user(name)? {
        _ if UserId::is_group(name) => Err(rejected(Code::Invalid, "only groups have such an id")),
        Some(user) if !user.removed => Ok(user),
        Some(_) => Err(rejected(
            Code::Overloaded,
            "the account's removal has not finished",
        )),
        None => Ok(erasure::new_user(step, name)?),
    })
}

/// Removes an account with all its data. Senders of undelivered messages are told that these have expired.
pub(crate) fn remove_account(
    step: &mut Step<'_, '_>,
    remove: &RemoveAccount,
) -> Result<Outcome, Error> {
    let user = step.txn.user(&remove.user)?;
    let Some(user) = user.filter(|user| !user.is_group) else {
        return Ok(if erasure::was_erased(step, &remove.user)? {
            // The command was applied before.
            done(false)
        } else {
            rejected(Code::NotFound, "no such account")
        });
    };
    if user.removed {
        return Ok(done(false));
    }
    if let Err(rejection) = settings::check_manager(&user, remove.by_device) {
        return Ok(rejected_for(rejection));
    }
    if remove.by_device != 0 {
        let code = &remove.current_hash;
        let opened = settings::open_lock(step, &remove.user, &user, code, LockUse::Change)?;
        if let Err(rejection) = opened {
            return Ok(rejected_for(rejection));
        }
    }
    self::remove(step, &remove.user, user)
}

/// Removes an account, whoever wants it.
pub(crate) fn remove(
    step: &mut Step<'_, '_>,
    name: &str,
    mut user: User,
) -> Result<Outcome, Error> {
    memberships::leave_all(step, name)?;
    for mut device in std::mem::take(&mut user.devices) {
        step.end_sessions(name, device.device, Code::Unauthenticated);
        push_pending::is_back(step, &mut device);
    }
    if let Some(job) = settings::row(step, name)?.media_job {
        timers::remove(step, job);
    }
    if let Some(job) = user.device_check.take() {
        timers::remove(step, job);
    }
    webhooks::cancel(step, &mut user);
    user.removed = true;
    user.done_seq = user.next_seq - 1;
    step.sums.accounts -= 1;
    cleanup_schedule::clear_expiry(step, name, &mut user);
    if clean(step, name, &mut user)? == Rest::Nothing {
        erasure::erase(step, name, &user)?;
    } else {
        cleanup_schedule::trim(step, name, &mut user);
        step.txn.put_user(name, user);
    }
    Ok(done(false))
}

/// Deletes the next step of rows that are no longer needed.
pub(crate) fn trim(step: &mut Step<'_, '_>, trim: &Trim) -> Result<Outcome, Error> {
    let Some(mut user) = step.txn.user(&trim.user)?.filter(|user| user.trimming) else {
        return Ok(done(false));
    };
    let rest = clean(step, &trim.user, &mut user)?;
    if rest == Rest::Nothing && user.removed {
        erasure::erase(step, &trim.user, &user)?;
        return Ok(done(false));
    }
    if rest == Rest::Nothing {
        cleanup_schedule::clear_trim(step, &trim.user, &mut user);
    }
    step.txn.put_user(&trim.user, user);
    Ok(match rest {
        Rest::Nothing => done(false),
        Rest::More => done(true),
        Rest::Blocked => outbox::full(),
    })
}

/// What is left after a cleaning step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    Nothing,
    More,
    /// This step has changed nothing: senders cannot be told yet, because the outbox is full.
    Blocked,
}

fn clean(step: &mut Step<'_, '_>, name: &str, user: &mut User) -> Result<Rest, Error> {
    let before = user.clone();
    acks::trim_entries(step, name, user)?;
    let receipts_gone = receipts::trim(step, name, user)?;
    delivery_receipts::tell(step, name, user)?;
    Ok(if receipts_gone && acks::is_settled(user) {
        Rest::Nothing
    } else if receipts_gone && *user == before {
        // This step has changed nothing, so the same step would change nothing again.
        Rest::Blocked
    } else {
        Rest::More
    })
}
