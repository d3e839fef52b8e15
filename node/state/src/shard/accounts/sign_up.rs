//! Sign-up by phone number: PIN requests, and registration with a PIN.
//!
//! Each request has its own PIN, so requests by third parties cannot lock out the number's owner.
//! PINs are never stored in rows or commands: a PIN is derived from its request and compared by
//! hash. The response to a request does not reveal whether the number has an account.

use std::ops::ControlFlow;

use roost_base::ids::{UserHash, UserRef};
use roost_base::rate_limiters::FairShare;
use roost_proto::storage::{
    Outcome, PinOutcome, PinRequest, Register, RequestPin, SendPin, SignUp, job, outcome,
};
use roost_proto::v1::{Code, Error as Rejection};

use super::settings::LockPurpose;
use super::{chat_states, contacts, devices, lifecycle, settings};
use crate::shard::engine::apply_context::{ApplyContext, DAY_MS};
use crate::shard::engine::rejection::{done, rejected, rejected_with, rejection};
use crate::shard::engine::results::Verdict;
use crate::shard::engine::timers;
use crate::shard::engine::timers::pin_expires_ms;
use crate::shard::groups::user_group_list;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Maximum number of wrong PIN attempts per request. After that, a new PIN must be requested.
const PIN_ATTEMPTS_MAX: usize = 5;

/// Maximum number of SMS messages to one phone number within [`SMS_WINDOW_MS`]. Each requesting
/// network gets a fair share of this limit.
const SMS_PER_NUMBER_MAX: u64 = 10;

/// How long a request counts toward the number's SMS limit.
const SMS_WINDOW_MS: u64 = DAY_MS;

/// Backoff after the first SMS that a network requests for a number. It doubles with each further
/// SMS.
const SMS_BACKOFF_MS: u64 = 30 * 1000;
const SMS_BACKOFF_MAX_MS: u64 = 60 * 60 * 1000;

/// Records a PIN request and schedules the job that sends the PIN.
pub(crate) fn request_pin(
    ctx: &mut ApplyContext<'_, '_>,
    request: &RequestPin,
) -> Result<Outcome, Error> {
    if !request.user.starts_with('+') {
        return Ok(rejected(Code::Invalid, "only phone numbers can sign up"));
    }
    let phone_hash = ctx.user_hash(UserRef::new(&request.user));
    let stored_row = load(ctx, phone_hash)?;
    let is_new = stored_row.is_none();
    let mut row = stored_row.unwrap_or_default();
    if let Some(index) = find_request(&row, &request.request_secret_hash) {
        return Ok(if row.requests[index].call_id == request.call_id {
            pin_outcome(row.requests[index].requested_ms)
        } else {
            rejected(Code::AlreadyExists, "this PIN was already requested")
        });
    }
    let now = ctx.now();
    prune_requests(&mut row, now);
    let wait_ms = pin_wait_ms(&row, request.network, now);
    if wait_ms > 0 {
        let reason = "too many PINs were requested for this phone number";
        return Ok(too_many_requests(wait_ms, reason));
    }
    row.requests.push(PinRequest {
        request_secret_hash: request.request_secret_hash.clone(),
        requested_ms: now,
        network: request.network,
        call_id: request.call_id,
        ..PinRequest::default()
    });
    put(ctx, phone_hash, &row);
    let pin = SendPin {
        user: request.user.clone(),
        request_secret_hash: request.request_secret_hash.clone(),
        requested_ms: now,
    };
    timers::add(ctx, now, job::Job::SendPin(pin));
    if is_new {
        schedule_expiry(ctx, phone_hash, now);
    }
    Ok(pin_outcome(now))
}

fn pin_outcome(requested_ms: u64) -> Outcome {
    outcome::Outcome::Pin(PinOutcome { requested_ms }).into()
}

/// Registers a phone number with a PIN. The new device replaces all other devices. If those devices
/// have been offline for a long time, the new device gets a fresh account, because the number may
/// have been reassigned. The contact list is kept only if the registration lock was given. Retrying
/// with the same key returns the same outcome.
pub(crate) fn register(
    ctx: &mut ApplyContext<'_, '_>,
    command: &Register,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&command.user);
    let existing_outcome = ctx.account(user_id)?.and_then(|user| {
        let mut devices = user.devices.iter();
        let device = devices.find(|device| device.key_hash == command.key_hash)?;
        Some(devices::device_outcome(&user, device))
    });
    if let Some(existing_outcome) = existing_outcome {
        return Ok(existing_outcome);
    }
    let phone_hash = ctx.user_hash(user_id);
    let mut row = load(ctx, phone_hash)?.unwrap_or_default();
    let Some(index) = find_request(&row, &command.request_secret_hash)
        .filter(|index| is_redeemable(ctx, &row.requests[*index]))
    else {
        return Ok(pin_expired());
    };
    let request = &mut row.requests[index];
    let is_retry = request
        .failed_attempt_hashes
        .contains(&command.attempt_hash);
    if request.failed_attempt_hashes.len() >= PIN_ATTEMPTS_MAX && !is_retry {
        return Ok(pin_expired());
    }
    let pin = ctx.secret.pin(
        &command.user,
        &request.request_secret_hash,
        request.requested_ms,
    );
    if command.pin_hash != ctx.secret.code_hash(&command.user, &pin)[..] {
        if !is_retry {
            request.failed_attempt_hashes.push(command.attempt_hash);
            put(ctx, phone_hash, &row);
        }
        return Ok(rejected(Code::WrongPin, "the PIN is wrong"));
    }
    request.closed = true;
    let mut user = match lifecycle::get_or_create(ctx, user_id)? {
        ControlFlow::Continue(user) if user.suspended => {
            return Ok(rejected(Code::Suspended, "the account is suspended"));
        }
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(rejection_outcome) => return Ok(rejection_outcome),
    };
    if settings::is_abandoned(ctx, user_id)? {
        let former_devices = user.devices.clone();
        let removal_outcome = lifecycle::remove(ctx, user_id, user)?;
        if removal_outcome != done() {
            return Ok(removal_outcome);
        }
        // A long queue is deleted in several steps. The client must retry until that is done.
        user = match lifecycle::get_or_create(ctx, user_id)? {
            ControlFlow::Continue(user) => user,
            ControlFlow::Break(rejection_outcome) => return Ok(rejection_outcome),
        };
        settings::record_former_devices(ctx, user_id, &former_devices, Code::RegisteredElsewhere)?;
    }
    let lock_hash = settings::load(ctx, user_id)?.lock_hash;
    let is_same_owner = !lock_hash.is_empty() && lock_hash == command.lock_hash;
    if let Verdict::Rejected(rejection) = settings::verify_lock(
        ctx,
        user_id,
        &user,
        &command.lock_hash,
        LockPurpose::Registration,
    )? {
        return Ok(rejected_with(rejection));
    }
    put(ctx, phone_hash, &row);
    if !is_same_owner {
        if user.next_device > 1 {
            user.owner_since_ms = ctx.client_now();
            user.former_owner_seq = user.delivered_seq.max(user.trimmable_seq);
            user_group_list::change_owner(ctx, user_id, &user)?;
        }
        contacts::remove_all(ctx, user_id)?;
        chat_states::remove_all(ctx, user_id)?;
    }
    let mut add_outcome = devices::replace_all(ctx, command, user)?;
    if let Some(outcome::Outcome::Device(device)) = &mut add_outcome.outcome {
        device.is_pin_verified = true;
    }
    Ok(add_outcome)
}

/// Deletes expired requests, and deletes the phone number's row once it is empty. Runs as the
/// number's `expire_sign_up` job, whose row has already been deleted.
pub(crate) fn expire(ctx: &mut ApplyContext<'_, '_>, phone_hash: &[u8]) -> Result<(), Error> {
    let phone_hash = UserHash(
        phone_hash
            .try_into()
            .expect("only this module creates the job"),
    );
    let Some(mut row) = load(ctx, phone_hash)? else {
        return Ok(());
    };
    prune_requests(&mut row, ctx.now());
    match row.requests.last() {
        Some(last) => {
            let requested_ms = last.requested_ms;
            put(ctx, phone_hash, &row);
            schedule_expiry(ctx, phone_hash, requested_ms);
        }
        None => ctx.txn.delete_row(&Key::SignUp(ctx.prefix(), phone_hash)),
    }
    Ok(())
}

/// Returns the time until a network may request another PIN for a number; 0 if it may do so now.
fn pin_wait_ms(row: &SignUp, network: u64, now_ms: u64) -> u64 {
    let network_requests = row
        .requests
        .iter()
        .filter(|request| request.network == network);
    let network_count = network_requests.clone().count() as u64;
    let quota = FairShare {
        max: SMS_PER_NUMBER_MAX,
        used: row.requests.len() as u64,
    };
    let allowed_at_ms = if quota.has_capacity(1) && quota.allows(network_count, 1) {
        network_requests.last().map_or(0, |last| {
            let backoff_ms =
                (SMS_BACKOFF_MS << (network_count - 1).min(16)).min(SMS_BACKOFF_MAX_MS);
            last.requested_ms.saturating_add(backoff_ms)
        })
    } else {
        row.requests.first().map_or(0, |oldest| {
            oldest.requested_ms.saturating_add(SMS_WINDOW_MS)
        })
    };
    allowed_at_ms.saturating_sub(now_ms)
}

fn prune_requests(row: &mut SignUp, now_ms: u64) {
    let is_in_window =
        |request: &PinRequest| request.requested_ms.saturating_add(SMS_WINDOW_MS) > now_ms;
    row.requests.retain(is_in_window);
}

/// Whether a PIN can still be entered for a request.
fn is_redeemable(ctx: &ApplyContext<'_, '_>, request: &PinRequest) -> bool {
    !request.closed && ctx.now() < pin_expires_ms(request.requested_ms)
}

fn find_request(row: &SignUp, request: &[u8]) -> Option<usize> {
    let mut requests = row.requests.iter();
    requests.position(|pin_request| pin_request.request_secret_hash == request)
}

fn too_many_requests(wait_ms: u64, reason: &str) -> Outcome {
    rejected_with(Rejection {
        retry_after_ms: wait_ms,
        ..rejection(Code::TooManyRequests, reason)
    })
}

fn pin_expired() -> Outcome {
    rejected(
        Code::PinExpired,
        "the PIN has expired or had too many failed attempts: request a new one",
    )
}

fn schedule_expiry(ctx: &mut ApplyContext<'_, '_>, phone_hash: UserHash, requested_ms: u64) {
    let job = job::Job::ExpireSignUp(phone_hash.0.to_vec().into());
    timers::add(ctx, requested_ms.saturating_add(SMS_WINDOW_MS), job);
}

fn load(ctx: &ApplyContext<'_, '_>, phone_hash: UserHash) -> Result<Option<SignUp>, Error> {
    ctx.txn.row(&Key::SignUp(ctx.prefix(), phone_hash))
}

fn put(ctx: &mut ApplyContext<'_, '_>, phone_hash: UserHash, row: &SignUp) {
    let key = Key::SignUp(ctx.prefix(), phone_hash);
    ctx.txn.put_row(&key, row);
}
