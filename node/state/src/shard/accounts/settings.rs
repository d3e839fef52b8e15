//! Account settings: the registration lock, the device link code, blocked users and suspension.
//! They are stored in separate rows because the user's row is rewritten for nearly every message.

use std::ops::ControlFlow;

use roost_base::ids::{DeviceId, UserRef};
use roost_proto::storage::{
    AccountSettings, CreateLinkCode, Device, FormerDevice, Outcome, SetBlocked,
    SetRegistrationLock, Suspend, User,
};
use roost_proto::v1::{Code, Error as Rejection};

use crate::shard::engine::apply_context::{ApplyContext, DAY_MS};
use crate::shard::engine::rejection::{done, rejected, rejected_with, rejection};
use crate::shard::engine::results::Verdict;
use crate::shard::engine::uptime;
use crate::shard::queue::notices;
use crate::storage::Error;
use crate::storage::keys::{self, Key};

/// Lifetime of a device link code.
pub const LINK_TTL_MS: u64 = 5 * 60 * 1000;

/// Maximum number of users that an account can block. Blocking more fails with `QUEUE_FULL`.
const BLOCKS_MAX: u32 = 1000;

/// Maximum number of former devices tracked per account. Devices that were removed earlier are
/// rejected with `UNAUTHENTICATED` instead of `REGISTERED_ELSEWHERE`.
const FORMER_DEVICES_MAX: usize = 32;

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

/// Uptime without a connected device after which registering the phone number creates a fresh
/// account. Carriers reassign numbers after a few months, or after 45 days in some countries.
pub(crate) const ABANDONED_MS: u64 = 45 * DAY_MS;

/// Validates and returns the device that requests an account change. Returns `None` for an
/// administrator (device 0).
fn check_device(user: &User, by_device: u32) -> Result<Option<&Device>, Rejection> {
    if by_device == 0 {
        return Ok(None);
    }
    let mut devices = user.devices.iter();
    match devices.find(|device| device.device == by_device) {
        None => Err(rejection(Code::Unauthenticated, "no such device")),
        Some(_) if user.suspended => Err(rejection(Code::Suspended, "the account is suspended")),
        Some(device) => Ok(Some(device)),
    }
}

/// Like [`check_device`], but also rejects devices that log in with a password. Used for changes to
/// devices, link codes and locks.
pub(crate) fn check_can_manage(user: &User, by_device: u32) -> Result<(), Rejection> {
    match check_device(user, by_device)? {
        Some(device) if device.has_password => Err(rejection(
            Code::Forbidden,
            "a device that logs in with a password cannot manage the account",
        )),
        _ => Ok(()),
    }
}

/// Returns the account if the device may manage it, or the rejection otherwise.
pub(crate) fn authorize_management(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    by_device: u32,
) -> Result<ControlFlow<Outcome, User>, Error> {
    let Some(user) = ctx.account(user_id)? else {
        return Ok(ControlFlow::Break(rejected(
            Code::NotFound,
            "no such account",
        )));
    };
    Ok(match check_can_manage(&user, by_device) {
        Ok(()) => ControlFlow::Continue(user),
        Err(rejection) => ControlFlow::Break(rejected_with(rejection)),
    })
}

/// Like [`authorize_management`], but also allows devices that log in with a password.
pub(crate) fn authorize_device(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    by_device: u32,
) -> Result<ControlFlow<Outcome, User>, Error> {
    let Some(user) = ctx.account(user_id)? else {
        return Ok(ControlFlow::Break(rejected(
            Code::NotFound,
            "no such account",
        )));
    };
    Ok(match check_device(&user, by_device) {
        Ok(_) => ControlFlow::Continue(user),
        Err(rejection) => ControlFlow::Break(rejected_with(rejection)),
    })
}

/// Stores the hash of a device link code, replacing any earlier code.
pub(crate) fn create_link_code(
    ctx: &mut ApplyContext<'_, '_>,
    link: &CreateLinkCode,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&link.user);
    if let ControlFlow::Break(rejection) = authorize_management(ctx, user_id, link.by_device)? {
        return Ok(rejection);
    }
    let mut row = load(ctx, user_id)?;
    row.link_hash = link.code_hash.clone();
    row.link_expires_ms = ctx.now().saturating_add(LINK_TTL_MS);
    put(ctx, user_id, &row);
    Ok(done())
}

/// Whether a device link code is the current one and has not expired.
pub(crate) fn is_link_code_valid(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    code_hash: &[u8],
) -> Result<bool, Error> {
    let row = load(ctx, user_id)?;
    let is_match = !row.link_hash.is_empty() && row.link_hash == code_hash;
    Ok(is_match && ctx.now() < row.link_expires_ms)
}

/// Revokes the device link code. Each code can add only one device.
pub(crate) fn revoke_link_code(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<(), Error> {
    let row = AccountSettings {
        link_hash: bytes::Bytes::new(),
        link_expires_ms: 0,
        ..load(ctx, user_id)?
    };
    put(ctx, user_id, &row);
    Ok(())
}

/// Sets or removes the registration lock, and notifies all devices.
pub(crate) fn set_lock(
    ctx: &mut ApplyContext<'_, '_>,
    set: &SetRegistrationLock,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&set.user);
    let mut user = match authorize_management(ctx, user_id, set.by_device)? {
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(outcome) => return Ok(outcome),
    };
    if set.by_device != 0 {
        // When the command is retried, its new code is already stored, so the new code is accepted
        // in place of the current one. The new code can therefore be used to guess the current
        // code, and counts as part of the attempt.
        let stored_hash = load(ctx, user_id)?.lock_hash;
        let submitted_hash = if stored_hash == set.current_lock_hash || stored_hash == set.lock_hash
        {
            stored_hash
        } else {
            [&set.current_lock_hash[..], &set.lock_hash[..]]
                .concat()
                .into()
        };
        if let Verdict::Rejected(rejection) =
            verify_lock(ctx, user_id, &user, &submitted_hash, LockPurpose::Change)?
        {
            return Ok(rejected_with(rejection));
        }
    }
    let old_row = load(ctx, user_id)?;
    if old_row.lock_hash == set.lock_hash {
        return Ok(done());
    }
    let is_set = !set.lock_hash.is_empty();
    let was_active = is_lock_active(ctx, &old_row);
    let row = AccountSettings {
        lock_hash: set.lock_hash.clone(),
        lock_since_ms: match (is_set, was_active) {
            (false, _) => 0,
            (true, true) => old_row.lock_since_ms,
            (true, false) => uptime::waited_ms(&ctx.applied),
        },
        ..clear_attempts(old_row)
    };
    put(ctx, user_id, &row);
    notices::notify_lock_change(ctx, user_id, &mut user, set.by_device, is_set)?;
    ctx.txn.put_user(user_id, user);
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
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
    code_hash: &[u8],
    purpose: LockPurpose,
) -> Result<Verdict, Error> {
    let mut row = load(ctx, user_id)?;
    if row.lock_hash.is_empty() {
        return Ok(Verdict::Accepted(()));
    }
    let is_correct = row.lock_hash == code_hash;
    let is_active = is_lock_active(ctx, &row);
    if !is_active && (is_correct || purpose == LockPurpose::Change) {
        return Ok(Verdict::Accepted(()));
    }
    if !is_active || is_inactive(ctx, user, &row, LOCK_IDLE_MS) {
        // Remove the lock, because the phone number's owner may not know the code: someone else may
        // have set it, or the number may have been reassigned.
        row.lock_hash = bytes::Bytes::new();
        row.lock_since_ms = 0;
        put(ctx, user_id, &clear_attempts(row));
        return Ok(Verdict::Accepted(()));
    }
    let attempts = match purpose {
        LockPurpose::Registration => &mut row.registration_attempts,
        LockPurpose::Change => &mut row.change_attempts,
    };
    let state = attempts.get_or_insert_default();
    let delay_ms = state.locked_until_ms.saturating_sub(ctx.now());
    if delay_ms > 0 {
        let reason = "too many wrong registration lock codes: wait before trying again";
        return Ok(Verdict::Rejected(locked_error(reason, delay_ms)));
    }
    if code_hash.is_empty() {
        let reason = "the account has a registration lock: its code is also required";
        return Ok(Verdict::Rejected(locked_error(reason, 0)));
    }
    if is_correct {
        *attempts = None;
        put(ctx, user_id, &row);
        return Ok(Verdict::Accepted(()));
    }
    let mut delay_ms = 0;
    if state.wrong_hash != code_hash {
        delay_ms = (LOCK_BACKOFF_MS << state.failures.min(16)).min(LOCK_BACKOFF_MAX_MS);
        state.failures += 1;
        state.locked_until_ms = ctx.now().saturating_add(delay_ms);
        state.wrong_hash = bytes::Bytes::copy_from_slice(code_hash);
        put(ctx, user_id, &row);
    }
    let reason = "wrong registration lock code";
    Ok(Verdict::Rejected(locked_error(reason, delay_ms)))
}

/// Records that the account's last device was removed. The registration lock stays active for a
/// while afterward.
pub(crate) fn record_last_device_removed(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<(), Error> {
    let row = AccountSettings {
        active_until: uptime::end_of_today(&ctx.applied),
        ..load(ctx, user_id)?
    };
    put(ctx, user_id, &row);
    Ok(())
}

/// Whether an existing account has been offline for so long that its phone number may have been
/// reassigned.
pub(crate) fn is_abandoned(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<bool, Error> {
    let Some(user) = ctx.account(user_id)? else {
        return Ok(false);
    };
    let row = load(ctx, user_id)?;
    Ok(is_inactive(ctx, &user, &row, ABANDONED_MS))
}

/// Blocks or unblocks another user.
pub(crate) fn set_blocked(
    ctx: &mut ApplyContext<'_, '_>,
    set: &SetBlocked,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&set.user);
    let peer = UserRef::new(&set.peer);
    let mut user = match authorize_device(ctx, user_id, set.by_device)? {
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(rejection) => return Ok(rejection),
    };
    if !peer.is_valid() || set.peer == set.user {
        return Ok(rejected(Code::Invalid, "this user cannot be blocked"));
    }
    let is_blocked = has_blocked(ctx, user_id, &user, peer)?;
    if is_blocked == set.blocked {
        return Ok(done());
    }
    let key = Key::Block(ctx.prefix(), user_id, peer);
    if set.blocked {
        if user.blocked_count >= BLOCKS_MAX {
            return Ok(rejected(Code::QueueFull, "too many blocked users"));
        }
        user.blocked_count += 1;
        ctx.txn.put_empty(&key);
    } else {
        user.blocked_count -= 1;
        ctx.txn.delete_row(&key);
    }
    notices::notify_block_change(ctx, user_id, &mut user, peer, set.blocked)?;
    ctx.txn.put_user(user_id, user);
    Ok(done())
}

/// Whether the user has blocked `peer`. Most users have not blocked anyone, so this rarely reads a
/// row.
pub(crate) fn has_blocked(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
    peer: UserRef<'_>,
) -> Result<bool, Error> {
    let key = Key::Block(ctx.prefix(), user_id, peer);
    Ok(user.blocked_count > 0 && ctx.txn.get(&key.bytes())?.is_some())
}

/// Suspends an account or lifts the suspension. Messages to a suspended account are still accepted.
pub(crate) fn suspend(ctx: &mut ApplyContext<'_, '_>, suspend: &Suspend) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&suspend.user);
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(rejected(Code::NotFound, "no such account"));
    };
    if user.suspended != suspend.suspended {
        user.suspended = suspend.suspended;
        if user.suspended {
            for device in &user.devices {
                ctx.close_sessions(user_id, device.device, Code::Suspended);
            }
        }
        ctx.txn.put_user(user_id, user);
    }
    Ok(done())
}

/// Records why these devices were removed, and evicts the oldest records beyond the limit.
pub(crate) fn record_former_devices(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    devices: &[Device],
    reason: Code,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    for device in devices {
        let former_device = FormerDevice {
            key_hash: device.key_hash.clone(),
            reason: reason.into(),
        };
        let key = Key::FormerDevice(prefix, user_id, DeviceId(device.device));
        ctx.txn.put_row(&key, &former_device);
    }
    let rows = ctx.txn.scan(keys::former_devices_of(prefix, user_id));
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let excess = rows.len().saturating_sub(FORMER_DEVICES_MAX);
    for (key, _) in rows.into_iter().take(excess) {
        ctx.txn.delete(key);
    }
    Ok(())
}

/// Whether none of the account's devices has been connected for `period_ms` of uptime.
fn is_inactive(
    ctx: &ApplyContext<'_, '_>,
    user: &User,
    row: &AccountSettings,
    period_ms: u64,
) -> bool {
    let devices = user.devices.iter().map(|device| device.active_until);
    let mut starts = devices.chain([row.active_until]);
    starts.all(|start| uptime::remaining_ms(&ctx.applied, start, period_ms) == 0)
}

/// Whether the account has a registration lock that has taken effect.
fn is_lock_active(ctx: &ApplyContext<'_, '_>, row: &AccountSettings) -> bool {
    let active_from_ms = row.lock_since_ms.saturating_add(LOCK_ACTIVATION_DELAY_MS);
    !row.lock_hash.is_empty() && uptime::waited_ms(&ctx.applied) >= active_from_ms
}

/// Clears the record of failed attempts. `active_until` is kept, because without it an account
/// without devices would appear abandoned.
fn clear_attempts(row: AccountSettings) -> AccountSettings {
    AccountSettings {
        registration_attempts: None,
        change_attempts: None,
        ..row
    }
}

fn locked_error(reason: &str, retry_after_ms: u64) -> Rejection {
    Rejection {
        retry_after_ms,
        ..rejection(Code::Locked, reason)
    }
}

pub(crate) fn load(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<AccountSettings, Error> {
    let row: Option<AccountSettings> = ctx.txn.row(&Key::AccountSettings(ctx.prefix(), user_id))?;
    Ok(row.unwrap_or_default())
}

pub(crate) fn put(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>, row: &AccountSettings) {
    let key = Key::AccountSettings(ctx.prefix(), user_id);
    if *row == AccountSettings::default() {
        ctx.txn.delete_row(&key)
    } else {
        ctx.txn.put_row(&key, row)
    }
}
