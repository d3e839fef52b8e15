//! Sign-up by phone number: PIN requests, and registration with a PIN.
//!
//! Each request has its own PIN, so requests by third parties cannot lock out the number's owner.
//! PINs are never stored in rows or commands: a PIN is derived from its request and compared by
//! hash. The response to a request does not reveal whether the number has an account.

use roost_base::ids::{UserHash, UserRef};
use roost_base::rate_limiters::FairShare;
use roost_proto::storage::{
    Outcome, PinOutcome, PinRequest, Register, RequestPin, SendPin, SignUp, job, outcome,
};
use roost_proto::v1::{Code, Error as Rejection};

use super::settings::{self, LockPurpose};
use super::{devices, former_devices, lifecycle, lockout, ownership};
use crate::rows;
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, reject, rejection};
use crate::shard::engine::timers::{self, pin_expires_ms};
use crate::storage::Error;
use crate::time::DAY_MS;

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
pub(crate) fn request_pin(ctx: &mut Context<'_>, request: &RequestPin) -> Handled {
    if !request.user.starts_with('+') {
        return reject(Code::Invalid, "only phone numbers can sign up");
    }
    let phone_hash = ctx.user_hash(UserRef::new(&request.user));
    let mut row = ctx.txn.modify_or_default(rows::SignUp, phone_hash)?;
    if let Some(index) = find_request(&row, &request.request_secret_hash) {
        return if row.requests[index].call_id == request.call_id {
            Ok(pin_outcome(row.requests[index].requested_ms))
        } else {
            reject(Code::AlreadyExists, "this PIN was already requested")
        };
    }
    let now = ctx.now();
    let mut recent = row.clone();
    prune_requests(&mut recent, now);
    let wait_ms = pin_wait_ms(&recent, request.network, now);
    if wait_ms > 0 {
        let reason = "too many PINs were requested for this phone number";
        return Err(Rejection {
            retry_after_ms: wait_ms,
            ..rejection(Code::TooManyRequests, reason)
        }
        .into());
    }
    *row = recent;
    row.requests.push(PinRequest {
        request_secret_hash: request.request_secret_hash.clone(),
        requested_ms: now,
        network: request.network,
        call_id: request.call_id,
        ..PinRequest::default()
    });

    let pin = SendPin {
        user: request.user.clone(),
        request_secret_hash: request.request_secret_hash.clone(),
        requested_ms: now,
    };
    timers::add(ctx, now, job::Job::SendPin(pin));
    if !row.existed() {
        schedule_expiry(ctx, phone_hash, now);
    }
    Ok(pin_outcome(now))
}

fn pin_outcome(requested_ms: u64) -> Outcome {
    outcome::Outcome::Pin(PinOutcome { requested_ms }).into()
}

/// Registers a phone number with a PIN. The new device replaces all other devices. If those devices
/// have been offline for a long time, the new device gets a fresh account, because the number may
/// have been reassigned. Only the registration lock proves that the owner is the same. Retrying
/// with the same key returns the same outcome.
pub(crate) fn register(ctx: &mut Context<'_>, command: &Register) -> Handled {
    let user_id = UserRef::new(&command.user);
    let existing_outcome = ctx.account(user_id)?.and_then(|user| {
        let mut devices = user.devices.iter();
        let device = devices.find(|device| device.key_hash == command.key_hash)?;
        Some(devices::device_outcome(&user, device))
    });
    if let Some(existing_outcome) = existing_outcome {
        return Ok(existing_outcome);
    }
    let mut row = ctx
        .txn
        .modify_or_default(rows::SignUp, ctx.user_hash(user_id))?;
    let Some(index) = find_request(&row, &command.request_secret_hash)
        .filter(|index| is_redeemable(ctx, &row.requests[*index]))
    else {
        return pin_expired();
    };
    let request = &mut row.requests[index];
    let is_retry = request
        .failed_attempt_hashes
        .contains(&command.attempt_hash);
    if request.failed_attempt_hashes.len() >= PIN_ATTEMPTS_MAX && !is_retry {
        return pin_expired();
    }
    let pin = ctx.secret.pin(
        &command.user,
        &request.request_secret_hash,
        request.requested_ms,
    );
    if command.pin_hash != ctx.secret.code_hash(&command.user, &pin)[..] {
        if !is_retry {
            request.failed_attempt_hashes.push(command.attempt_hash);
        }
        return reject(Code::WrongPin, "the PIN is wrong");
    }
    lockout::check_suspension(ctx, user_id)?;
    let mut existing = lifecycle::find(ctx, user_id)?;
    let is_abandoned = existing
        .as_ref()
        .map(|user| settings::is_abandoned(ctx, user));
    let mut records = Vec::new();
    if is_abandoned.transpose()? == Some(true)
        && let Some(user) = existing.take()
    {
        records = former_devices::load(ctx, user_id)?;
        records.retain(|(_, row)| row.reason() == Code::DeviceWiped);
        let record = |device| former_devices::record(device, Code::RegisteredElsewhere);
        records.extend(user.devices.iter().map(record));
        lifecycle::remove(ctx, user)?;
    }
    let lock_hash = ctx.settings(user_id)?.lock_hash.clone();
    let is_same_owner =
        existing.is_some() && !lock_hash.is_empty() && lock_hash == command.lock_hash;
    if let Some(user) = existing {
        settings::verify_lock(ctx, &user, &command.lock_hash, LockPurpose::Registration)?;
        if !is_same_owner {
            ownership::transfer(ctx, user)?;
        }
    }
    // The long queue of an abandoned account is deleted in several steps, until which the client
    // retries.
    let mut user = lifecycle::find_or_create(ctx, user_id)?;
    request.closed = true;
    former_devices::insert(ctx, user_id, records)?;
    let mut add_outcome = devices::replace_all(ctx, &mut user, command, is_same_owner)?;
    if let Some(outcome::Outcome::Device(device)) = &mut add_outcome.outcome {
        device.is_pin_verified = true;
    }
    Ok(add_outcome)
}

/// Deletes expired requests, and deletes the phone number's row once it is empty. Runs as the
/// number's `expire_sign_up` job, whose row has already been deleted.
pub(crate) fn expire(ctx: &mut Context<'_>, phone_hash: &[u8]) -> Result<(), Error> {
    let phone_hash = UserHash(
        phone_hash
            .try_into()
            .expect("only this module creates the job"),
    );
    let mut row = ctx.txn.modify_or_default(rows::SignUp, phone_hash)?;
    prune_requests(&mut row, ctx.now());
    if let Some(last) = row.requests.last() {
        schedule_expiry(ctx, phone_hash, last.requested_ms);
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
fn is_redeemable(ctx: &Context<'_>, request: &PinRequest) -> bool {
    !request.closed && ctx.now() < pin_expires_ms(request.requested_ms)
}

fn find_request(row: &SignUp, request: &[u8]) -> Option<usize> {
    let mut requests = row.requests.iter();
    requests.position(|pin_request| pin_request.request_secret_hash == request)
}

fn pin_expired() -> Handled {
    reject(
        Code::PinExpired,
        "the PIN has expired or had too many failed attempts: request a new one",
    )
}

fn schedule_expiry(ctx: &mut Context<'_>, phone_hash: UserHash, requested_ms: u64) {
    let job = job::Job::ExpireSignUp(phone_hash.0.to_vec().into());
    timers::add(ctx, requested_ms.saturating_add(SMS_WINDOW_MS), job);
}
