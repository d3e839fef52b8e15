//! Account settings: the registration lock, the device link code and blocked users.
//! They are stored in separate rows because the user's row is rewritten for nearly every message.

use bytes::Bytes;
use roost_base::ids::UserRef;
use roost_proto::storage::{
    AccountSettings, CreateLinkCode, SetBlocked, SetRegistrationLock, User,
};
use roost_proto::v1::{BlockNotice, Code, Error as Rejection, LockNotice, notice};

use crate::rows;
use crate::shard::delivery::{notices, push_eligibility};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::{Handled, done, reject, rejection};
use crate::shard::queue::consent;
use crate::storage::Error;
use crate::time::{self, ABANDONED_MS, DAY_MS};

/// Lifetime of a device link code.
pub const LINK_TTL_MS: u64 = 5 * 60 * 1000;

/// Maximum number of users that an account can block. Blocking more fails with `QUEUE_FULL`.
const BLOCKS_MAX: u32 = 1000;

/// Lockout duration after the first wrong registration lock code. It doubles with each further
/// wrong code.
const LOCK_BACKOFF_MS: u64 = 60 * 1000;
const LOCK_BACKOFF_MAX_MS: u64 = DAY_MS;

/// Uptime without a connected device after which a registration lock lapses.
const LOCK_IDLE_MS: u64 = 7 * DAY_MS;

/// Delay before an account's first registration lock takes effect. Anyone with brief access to one
/// of the account's devices can set the lock, so during this time the phone number's owner can
/// recover the account with just a PIN. An outage extends it.
pub(crate) const LOCK_ACTIVATION_DELAY_MS: u64 = 7 * DAY_MS;

/// Stores the hash of a device link code, replacing any earlier code.
pub(crate) fn create_link_code(ctx: &mut Context<'_>, link: &CreateLinkCode) -> Handled {
    let user_id = UserRef::new(&link.user);
    ctx.authorize_management(user_id, link.by_device)?;
    let mut row = ctx.settings(user_id)?;
    row.link_hash = link.code_hash.clone();
    row.link_expires_ms = ctx.now().saturating_add(LINK_TTL_MS);

    Ok(done())
}

/// Whether a device link code is the current one and has not expired.
pub(crate) fn is_link_code_valid(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    code_hash: &[u8],
) -> Result<bool, Error> {
    let row = ctx.settings(user_id)?;
    let is_match = !row.link_hash.is_empty() && row.link_hash == code_hash;
    Ok(is_match && ctx.now() < row.link_expires_ms)
}

/// Revokes the device link code. Each code can add only one device.
pub(crate) fn revoke_link_code(ctx: &Context<'_>, user_id: UserRef<'_>) -> Result<(), Error> {
    let mut row = ctx.settings(user_id)?;
    (row.link_hash, row.link_expires_ms) = Default::default();
    Ok(())
}

/// Sets or removes the registration lock, and notifies all devices.
pub(crate) fn set_lock(ctx: &mut Context<'_>, set: &SetRegistrationLock) -> Handled {
    let user_id = UserRef::new(&set.user);
    let mut user = ctx.authorize_management(user_id, set.by_device)?;
    if set.by_device != 0 {
        // When the command is retried, its new code is already stored, so the new code is accepted
        // in place of the current one. The new code can therefore be used to guess the current
        // code, and counts as part of the attempt.
        let stored_hash = ctx.settings(user_id)?.lock_hash.clone();
        let submitted_hash = if stored_hash == set.current_lock_hash || stored_hash == set.lock_hash
        {
            stored_hash
        } else {
            [&set.current_lock_hash[..], &set.lock_hash[..]]
                .concat()
                .into()
        };
        verify_lock(ctx, &user, &submitted_hash, LockPurpose::Change)?;
    }
    let mut row = ctx.settings(user_id)?;
    if row.lock_hash == set.lock_hash {
        return Ok(done());
    }
    let is_set = !set.lock_hash.is_empty();
    let since_ms = match (is_set, is_lock_active(ctx, &row)) {
        (false, _) => 0,
        (true, true) => row.lock_since_ms,
        (true, false) => time::waited_ms(&ctx.applied),
    };
    replace_lock(&mut row, set.lock_hash.clone(), since_ms);
    let name = user
        .device_index(set.by_device)
        .map(|index| user.devices[index].name.clone());
    let notice = LockNotice {
        device: set.by_device,
        name: name.unwrap_or_default(),
        is_set,
    };
    notices::append(ctx, &mut user, notice::Notice::LockChanged(notice))?;
    Ok(done())
}

/// The reason for verifying a registration lock. Each purpose has its own backoff.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockPurpose {
    Registration,
    Change,
}

/// Verifies the registration lock code, if the account has a lock. After a wrong code, all attempts
/// are rejected until the backoff has elapsed, even with the correct code.
pub(crate) fn verify_lock(
    ctx: &mut Context<'_>,
    user: &Account<'_>,
    code_hash: &[u8],
    purpose: LockPurpose,
) -> Handled<()> {
    let mut row = ctx.settings(user.id)?;
    if row.lock_hash.is_empty() {
        return Ok(());
    }
    let is_correct = row.lock_hash == code_hash;
    let is_active = is_lock_active(ctx, &row);
    if !is_active && (is_correct || purpose == LockPurpose::Change) {
        return Ok(());
    }
    if !is_active || is_inactive(ctx, user, &row, LOCK_IDLE_MS) {
        // Remove the lock, because the phone number's owner may not know the code: someone else may
        // have set it, or the number may have been reassigned.
        replace_lock(&mut row, Bytes::new(), 0);
        return Ok(());
    }
    let attempts = match purpose {
        LockPurpose::Registration => &mut row.registration_attempts,
        LockPurpose::Change => &mut row.change_attempts,
    };
    let mut state = attempts.clone().unwrap_or_default();
    let delay_ms = state.locked_until_ms.saturating_sub(ctx.now());
    if delay_ms > 0 {
        let reason = "too many wrong registration lock codes: wait before trying again";
        return locked(reason, delay_ms);
    }
    if code_hash.is_empty() {
        let reason = "the account has a registration lock: its code is also required";
        return locked(reason, 0);
    }
    if is_correct {
        *attempts = None;

        return Ok(());
    }
    let mut delay_ms = 0;
    if state.wrong_hash != code_hash {
        delay_ms = (LOCK_BACKOFF_MS << state.failures.min(16)).min(LOCK_BACKOFF_MAX_MS);
        state.failures += 1;
        state.locked_until_ms = ctx.now().saturating_add(delay_ms);
        state.wrong_hash = Bytes::copy_from_slice(code_hash);
        *attempts = Some(state);
    }
    let reason = "wrong registration lock code";
    locked(reason, delay_ms)
}

/// Whether an existing account has been offline for so long that its phone number may have been
/// reassigned.
pub(crate) fn is_abandoned(ctx: &Context<'_>, user: &Account<'_>) -> Result<bool, Error> {
    Ok(is_inactive(
        ctx,
        user,
        &*ctx.settings(user.id)?,
        ABANDONED_MS,
    ))
}

/// Blocks or unblocks another user.
pub(crate) fn set_blocked(ctx: &mut Context<'_>, set: &SetBlocked) -> Handled {
    let user_id = UserRef::new(&set.user);
    let peer = UserRef::new(&set.peer);
    let mut user = ctx.authorize_device(user_id, set.by_device)?;
    if !peer.is_valid() || set.peer == set.user {
        return reject(Code::Invalid, "this user cannot be blocked");
    }
    let is_blocked = consent::has_blocked(ctx, &user, peer)?;
    if is_blocked == set.blocked {
        return Ok(done());
    }

    if set.blocked {
        if user.blocked_count >= BLOCKS_MAX {
            return reject(Code::QueueFull, "too many blocked users");
        }
        user.blocked_count += 1;
        ctx.txn.put(rows::Block, (user_id, peer), ());
    } else {
        user.blocked_count -= 1;
        ctx.txn.delete(rows::Block, (user_id, peer));
    }
    let notice = BlockNotice {
        user: set.peer.clone(),
        blocked: set.blocked,
    };
    notices::append(ctx, &mut user, notice::Notice::BlockChanged(notice))?;
    if set.blocked {
        push_eligibility::settle(ctx, &mut user, set.by_device, peer, u64::MAX);
    }
    Ok(done())
}

/// Whether none of the account's devices has been connected for `period_ms` of uptime.
fn is_inactive(ctx: &Context<'_>, user: &User, row: &AccountSettings, period_ms: u64) -> bool {
    let devices = user.devices.iter().map(|device| device.active_until);
    let mut starts = devices.chain([row.active_until]);
    starts.all(|start| time::remaining_ms(&ctx.applied, start, period_ms) == 0)
}

/// Whether the account has a registration lock that has taken effect.
fn is_lock_active(ctx: &Context<'_>, row: &AccountSettings) -> bool {
    let active_from_ms = row.lock_since_ms.saturating_add(LOCK_ACTIVATION_DELAY_MS);
    !row.lock_hash.is_empty() && time::waited_ms(&ctx.applied) >= active_from_ms
}

/// Replaces the lock, and clears the record of failed attempts.
fn replace_lock(row: &mut AccountSettings, lock_hash: Bytes, since_ms: u64) {
    (row.lock_hash, row.lock_since_ms) = (lock_hash, since_ms);
    (row.registration_attempts, row.change_attempts) = (None, None);
}

fn locked(reason: &str, retry_after_ms: u64) -> Handled<()> {
    Err(Rejection {
        retry_after_ms,
        ..rejection(Code::Locked, reason)
    }
    .into())
}
