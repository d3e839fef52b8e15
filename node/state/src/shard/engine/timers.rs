//! Timers: `Job` rows, ordered by due time.

use roost_base::ids::UserRef;
use roost_proto::storage::{Device, Job, JobId, PushKind, SendPush, User, job};

use super::context::Context;
use crate::rows::{self, View as _};
use crate::storage::Error;

/// Lifetime of a PIN, measured from its request. If a PIN expires before it has been sent, it is
/// not sent at all.
pub const PIN_TTL_MS: u64 = 10 * 60 * 1000;

/// Adds a job. `due_ms` is in shard time.
pub(crate) fn add(ctx: &mut Context<'_>, due_ms: u64, work: job::Job) -> JobId {
    let number = ctx.applied.next_job;
    ctx.applied.next_job += 1;
    let id = JobId { due_ms, number };
    ctx.effects.has_external_job |= matches!(
        work,
        job::Job::SendPin(_) | job::Job::SendPush(_) | job::Job::CallWebhook(_)
    );
    let job = Job {
        failures: 0,
        job: Some(work),
    };
    put(ctx, id, job);
    id
}

/// Makes `slot` a job that is due at `due_ms`, unless it already has one that is due no later.
pub(crate) fn add_earliest(
    ctx: &mut Context<'_>,
    slot: &mut Option<JobId>,
    due_ms: u64,
    work: impl FnOnce() -> job::Job,
) {
    if slot.is_none_or(|job| job.due_ms > due_ms) {
        cancel(ctx, slot);
        *slot = Some(add(ctx, due_ms, work()));
    }
}

/// Returns the job with the given id, if it is still pending.
pub(crate) fn get(ctx: &Context<'_>, id: JobId) -> Result<Option<Job>, Error> {
    ctx.txn.get(rows::Job, (id.due_ms, id.number))
}

pub(crate) fn put(ctx: &Context<'_>, id: JobId, job: Job) {
    ctx.txn.put(rows::Job, (id.due_ms, id.number), job);
}

pub(crate) fn remove(ctx: &Context<'_>, id: JobId) {
    ctx.txn.delete(rows::Job, (id.due_ms, id.number));
}

/// Removes the job in `slot`, if there is one.
pub(crate) fn cancel(ctx: &Context<'_>, slot: &mut Option<JobId>) {
    if let Some(id) = slot.take() {
        remove(ctx, id);
    }
}

/// Whether a worker outside the shard must run this job. `RunJob` handles the rest: all internal
/// jobs, and obsolete external ones. `user` loads a user's row.
///
/// # Errors
/// Propagates errors from `user`.
pub fn is_external(
    id: JobId,
    job: &Job,
    now_ms: u64,
    user: impl FnOnce(UserRef<'_>) -> Result<Option<User>, Error>,
) -> Result<bool, Error> {
    if expires_ms(job).is_none_or(|expires_ms| now_ms >= expires_ms) {
        return Ok(false);
    }
    match &job.job {
        Some(job::Job::SendPush(wake)) if !wake.is_final => {
            let user = user(UserRef::new(&wake.user))?.unwrap_or_default();
            let device = user
                .devices
                .iter()
                .find(|it| push_job(it, wake) == Some(id));
            Ok(device.is_some_and(|device| is_push_needed(&user, device, wake, now_ms)))
        }
        Some(job::Job::CallWebhook(service)) => Ok(user(UserRef::new(service))?
            .as_ref()
            .is_some_and(User::has_pending_webhook)),
        _ => Ok(true),
    }
}

/// Returns a device's job for this kind of push.
pub(crate) fn push_job(device: &Device, wake: &SendPush) -> Option<JobId> {
    match wake.kind() {
        PushKind::Silent => device.silent.as_ref()?.job,
        PushKind::Alert | PushKind::Call => device.push_job,
    }
}

/// Whether a due push still has its reason. A later message does not stand in for one that was
/// withdrawn, because it needs its own grace period. Nor does a stranger's request.
fn is_push_needed(user: &User, device: &Device, wake: &SendPush, now_ms: u64) -> bool {
    match wake.kind() {
        PushKind::Call => true,
        PushKind::Alert => {
            let is_follow_up = device.scheduled_seq == device.pushed_seq;
            user.pending_alerts(device, now_ms).any(|it| {
                it.first_seq <= device.scheduled_seq
                    && (is_follow_up || it.last_seq > device.pushed_seq)
            })
        }
        PushKind::Silent => device.silent.as_ref().is_some_and(|it| {
            user.is_pending(device, it.accepted)
                || user.is_pending(device, it.stranger) && it.refilled_ms <= now_ms
        }),
    }
}

/// Returns the time at which an external job expires, or `None` for internal jobs.
#[must_use]
pub fn expires_ms(job: &Job) -> Option<u64> {
    match &job.job {
        Some(job::Job::SendPin(pin)) => Some(pin_expires_ms(pin.requested_ms)),
        Some(job::Job::SendPush(wake)) => Some(wake.expires_ms),
        Some(job::Job::CallWebhook(_)) => Some(u64::MAX),
        _ => None,
    }
}

/// Returns the time at which a PIN expires.
pub(crate) fn pin_expires_ms(requested_ms: u64) -> u64 {
    requested_ms.saturating_add(PIN_TTL_MS)
}
