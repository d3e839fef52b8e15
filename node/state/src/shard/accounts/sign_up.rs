//! Sign-up by phone number: requests for PINs, and the registration with a PIN.
//!
//! Each request has a PIN of its own, so requests by strangers do not keep the number's owner out. No row and no command holds
//! a PIN: it is computed from the request, and compared by its hash. The answers to a request are the same
//! whether or not the number has an account.

use roost_base::limits::Bound;
use roost_base::types::UserHash;
use roost_proto::storage::{
    Outcome, PinRequest, Register, RequestPin, SendPin, SignUp, job, outcome,
};
use roost_proto::v1::{Code, Error as Rejection};

use super::settings::LockUse;
use super::{devices, lifecycle, settings};
use crate::shard::engine::apply_context::{DAY_MS, Step};
use crate::shard::engine::rejection::{done, rejected, rejected_for, rejection};
use crate::shard::engine::timers;
use crate::shard::engine::timers::valid_until_ms;
use crate::storage::Error;
use crate::storage::keys::Key;

/// How often a wrong PIN can be entered for one request. Then another PIN must be requested.
const TRIES_MAX: usize = 5;

/// Text messages to one phone number within [`KEPT_MS`]. The networks that request them share this bound.
const TEXTS_MAX: u64 = 10;

/// How long a request counts in the number's text messages.
const KEPT_MS: u64 = DAY_MS;

/// The pause after the first text message that one network requests for a number. Each further message doubles it.
const PAUSE_MS: u64 = 30 * 1000;
const PAUSE_MAX_MS: u64 = 60 * 60 * 1000;

/// Records a request for a PIN, and the job that sends the PIN.
pub(crate) fn request_pin(step: &mut Step<'_, '_>, request: &RequestPin) -> Result<Outcome, Error> {
    if !request.user.starts_with('+') {
        return Ok(rejected(Code::Invalid, "only phone numbers can sign up"));
    }
    let number = step.hash(&request.user);
    let known = row(step, number)?;
    let is_new = known.is_none();
    let mut row = known.unwrap_or_default();
    if let Some(at) = find(&row, &request.request) {
        return Ok(if row.requests[at].call == request.call {
            done(false)
        } else {
            rejected(Code::AlreadyExists, "this PIN was requested before")
        });
    }
    let now = step.now();
    forget_old(&mut row, now);
    let wait_ms = wait_ms(&row, request.network, now);
    if wait_ms > 0 {
        let why = "too many PINs were requested for this phone number";
        return Ok(too_many(wait_ms, why));
    }
    row.requests.push(PinRequest {
        request: request.request.clone(),
        requested_ms: now,
        network: request.network,
        call: request.call,
        ..PinRequest::default()
    });
    put(step, number, &row);
    let pin = SendPin {
        user: request.user.clone(),
        request: request.request.clone(),
        requested_ms: now,
    };
    timers::add(step, now, job::Job::SendPin(pin));
    if is_new {
        plan_forgetting(step, number, now);
    }
    Ok(done(false))
}

/// Registers a phone number with a PIN. The new device replaces all others. If they were away for long, it gets a new account, because
/// the number may have a new owner. A repeated call with the same key gets the same answer.
pub(crate) fn register(step: &mut Step<'_, '_>, new: &Register) -> Result<Outcome, Error> {
    let known = step.account(&new.user)?.and_then(|user| {
        let mut devices = user.devices.iter();
        let device = devices.find(|device| device.key_hash == new.key_hash)?;
        Some(devices::added(&user, device))
    });
    if let Some(known) = known {
        return Ok(known);
    }
    let number = step.hash(&new.user);
    let mut row = row(step, number)?.unwrap_or_default();
    let Some(at) = find(&row, &new.request).filter(|at| is_open(step, &row.requests[*at])) else {
        return Ok(expired());
    };
    let request = &mut row.requests[at];
    let was_tried = request.attempts.contains(&new.attempt);
    if request.attempts.len() >= TRIES_MAX && !was_tried {
        return Ok(expired());
    }
    let pin = step
        .secret
        .pin(&new.user, &request.request, request.requested_ms);
    if new.pin_hash != step.secret.code_hash(&new.user, &pin)[..] {
        if !was_tried {
            request.attempts.push(new.attempt);
            put(step, number, &row);
        }
        return Ok(rejected(Code::WrongPin, "the PIN is wrong"));
    }
    request.closed = true;
    let mut user = match lifecycle::open(step, &new.user)? {
        Ok(user) if user.suspended => {
            return Ok(rejected(Code::Suspended, "the account is suspended"));
        }
        Ok(user) => user,
        Err(rejected) => return Ok(rejected),
    };
    if settings::is_abandoned(step, &new.user)? {
        let former = user.devices.clone();
        let removed = lifecycle::remove(step, &new.user, user)?;
        if removed != done(false) {
            return Ok(removed);
        }
        // A long queue is deleted in several steps. Until then the requester has to try again.
        user = match lifecycle::open(step, &new.user)? {
            Ok(user) => user,
            Err(rejected) => return Ok(rejected),
        };
        settings::keep_former(step, &new.user, &former, Code::RegisteredElsewhere)?;
    }
    if let Err(rejection) = settings::open_lock(
        step,
        &new.user,
        &user,
        &new.lock_hash,
        LockUse::Registration,
    )? {
        return Ok(rejected_for(rejection));
    }
    put(step, number, &row);
    let mut added = devices::replace(step, new, user)?;
    if let Some(outcome::Outcome::Device(device)) = &mut added.outcome {
        device.is_pin_verified = true;
    }
    Ok(added)
}

/// Deletes requests that no longer count, and with the last one everything about the phone number. This is the work of the
/// number's `forget_sign_up` job, which is deleted already.
pub(crate) fn forget(step: &mut Step<'_, '_>, number: &[u8]) -> Result<(), Error> {
    let number = UserHash(number.try_into().expect("only this module writes the job"));
    let Some(mut row) = row(step, number)? else {
        return Ok(());
    };
    forget_old(&mut row, step.now());
    match row.requests.last() {
        Some(last) => {
            let requested_ms = last.requested_ms;
            put(step, number, &row);
            plan_forgetting(step, number, requested_ms);
        }
        None => step.txn.delete_row(&Key::SignUp(step.home(), number)),
    }
    Ok(())
}

/// How long a network must wait before it can request another PIN for a number; 0 if it need not wait.
fn wait_ms(row: &SignUp, network: u64, now_ms: u64) -> u64 {
    let of_network = row.requests.iter().filter(|known| known.network == network);
    let held = of_network.clone().count() as u64;
    let texts = Bound {
        max: TEXTS_MAX,
        taken: row.requests.len() as u64,
    };
    let free_from_ms = if texts.has_room(1) && texts.allows(held, 1) {
        of_network.last().map_or(0, |last| {
            let pause_ms = (PAUSE_MS << (held - 1).min(16)).min(PAUSE_MAX_MS);
            last.requested_ms.saturating_add(pause_ms)
        })
    } else {
        row.requests
            .first()
            .map_or(0, |oldest| oldest.requested_ms.saturating_add(KEPT_MS))
    };
    free_from_ms.saturating_sub(now_ms)
}

fn forget_old(row: &mut SignUp, now_ms: u64) {
    let counts = |request: &PinRequest| request.requested_ms.saturating_add(KEPT_MS) > now_ms;
    row.requests.retain(counts);
}

/// Whether a PIN can still be entered for a request.
fn is_open(step: &Step<'_, '_>, request: &PinRequest) -> bool {
    !request.closed && step.now() < valid_until_ms(request.requested_ms)
}

fn find(row: &SignUp, request: &[u8]) -> Option<usize> {
    let mut requests = row.requests.iter();
    requests.position(|known| known.request == request)
}

fn too_many(wait_ms: u64, why: &str) -> Outcome {
    rejected_for(Rejection {
        retry_after_ms: wait_ms,
        ..rejection(Code::TooManyRequests, why)
    })
}

fn expired() -> Outcome {
    rejected(
        Code::PinExpired,
        "the PIN has expired, or was entered wrongly too often: request another one",
    )
}

fn plan_forgetting(step: &mut Step<'_, '_>, number: UserHash, requested_ms: u64) {
    let job = job::Job::ExpireSignUp(number.0.to_vec().into());
    timers::add(step, requested_ms.saturating_add(KEPT_MS), job);
}

fn row(step: &Step<'_, '_>, number: UserHash) -> Result<Option<SignUp>, Error> {
    step.txn.row(&Key::SignUp(step.home(), number))
}

fn put(step: &mut Step<'_, '_>, number: UserHash, row: &SignUp) {
    let key = Key::SignUp(step.home(), number);
    step.txn.put_row(&key, row);
}
