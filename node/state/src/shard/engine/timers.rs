//! Timers: `Job` rows, ordered by due time.

use roost_base::ids::UserRef;
use roost_proto::storage::{Job, JobId, PushKind, User, job};

use super::apply_context::ApplyContext;
use crate::shard::accounts::push_eligibility::has_pending_message;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Lifetime of a PIN, measured from its request. If a PIN expires before it has been sent, it is
/// not sent at all.
pub const PIN_TTL_MS: u64 = 10 * 60 * 1000;

/// Adds a job. `due_ms` is in shard time.
pub(crate) fn add(ctx: &mut ApplyContext<'_, '_>, due_ms: u64, work: job::Job) -> JobId {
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
    put(ctx, id, &job);
    id
}

/// Returns the job with the given id, if it is still pending.
pub(crate) fn get(ctx: &ApplyContext<'_, '_>, id: JobId) -> Result<Option<Job>, Error> {
    ctx.txn.row(&Key::Job(ctx.prefix(), id.due_ms, id.number))
}

pub(crate) fn put(ctx: &mut ApplyContext<'_, '_>, id: JobId, job: &Job) {
    let key = Key::Job(ctx.prefix(), id.due_ms, id.number);
    ctx.txn.put_row(&key, job);
}

pub(crate) fn remove(ctx: &mut ApplyContext<'_, '_>, id: JobId) {
    let key = Key::Job(ctx.prefix(), id.due_ms, id.number);
    ctx.txn.delete_row(&key);
}

/// Schedules maintenance for a group at `due_ms`, unless it is already scheduled earlier. The
/// caller stores `user`, the group's row.
pub(crate) fn schedule_group_maintenance(
    ctx: &mut ApplyContext<'_, '_>,
    group: UserRef<'_>,
    user: &mut User,
    due_ms: u64,
) {
    if user.group_job.is_some_and(|job| job.due_ms <= due_ms) {
        return;
    }
    if let Some(later_job) = user.group_job {
        remove(ctx, later_job);
    }
    let job = job::Job::MaintainGroup(group.to_owned());
    user.group_job = Some(add(ctx, due_ms, job));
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
        Some(job::Job::SendPush(wake)) => {
            let user = user(UserRef::new(&wake.user))?.unwrap_or_default();
            let device = user.devices.iter().find(|it| it.push_job == Some(id));
            Ok(device.is_some_and(|device| {
                wake.kind() != PushKind::Alert || has_pending_message(&user, device, now_ms)
            }))
        }
        Some(job::Job::CallWebhook(service)) => Ok(user(UserRef::new(service))?
            .as_ref()
            .is_some_and(has_pending_webhook)),
        _ => Ok(true),
    }
}

/// Whether entries are pending for this service account's webhook.
pub(crate) fn has_pending_webhook(user: &User) -> bool {
    user.webhook.as_ref().is_some_and(|calls| {
        let mut devices = user.devices.iter();
        let device = devices.find(|device| device.device == calls.device);
        device.is_some_and(|device| calls.seq > device.cursor_seq.max(user.trimmable_seq))
    })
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
