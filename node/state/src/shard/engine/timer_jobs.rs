//! Does jobs of the timetable.
//!
//! An external job needs the world outside the cluster. A worker of the leader's node does it, and then `FinishJob` deletes
//! it or gives it a later time. `RunJob` does all other jobs.

use roost_proto::storage::{FinishJob, Job, JobId, Outcome, RunJob, job};
use roost_proto::v1::Code;

use super::apply_context::Step;
use super::rejection::{done, rejected};
use super::timers;
use super::timers::{expires_ms, is_external};
use crate::shard::accounts::{devices, media, push_targets, sign_up, webhooks};
use crate::shard::groups::management;
use crate::shard::recovery::reconcile;
use crate::storage::Error;

/// How many jobs one command does.
const RUN_STEP_JOBS_MAX: usize = 16;

/// Does due jobs that change only this shard.
pub(crate) fn run(step: &mut Step<'_, '_>, run: &RunJob) -> Result<Outcome, Error> {
    let (mut count, now) = (0, step.now());
    // A job can make an external one before it useless. Repeating the command must find nothing to
    // do.
    loop {
        let before = count;
        for &id in run.jobs.iter().filter(|id| id.due_ms <= now) {
            let Some(job) = timers::get(step, id)? else {
                continue;
            };
            if is_external(id, &job, now, |name| step.txn.user(name))? {
                continue;
            }
            if count == RUN_STEP_JOBS_MAX {
                return Ok(done(true));
            }
            count += 1;
            run_one(step, id, &job)?;
        }
        if count == before {
            return Ok(done(false));
        }
    }
}

fn run_one(step: &mut Step<'_, '_>, id: JobId, job: &Job) -> Result<(), Error> {
    timers::remove(step, id);
    match &job.job {
        Some(job::Job::ExpireSignUp(user)) => sign_up::forget(step, user),
        Some(job::Job::CheckDevices(user)) => devices::remove_idle(step, user),
        Some(job::Job::Wake(wake)) => push_targets::give_up(step, id, wake),
        Some(job::Job::MaintainGroup(group)) => management::tend(step, group),
        Some(job::Job::ExpireFiles(user)) => media::end(step, user),
        Some(job::Job::CallWebhook(service)) => webhooks::go_on(step, service, id, None),
        Some(job::Job::Reconcile(scan)) => reconcile::run(step, id, scan),
        Some(job::Job::SendPin(_)) | None => Ok(()),
    }
}

/// Deletes an external job that is done, or plans its next attempt, unless the job expires before it.
pub(crate) fn finish(step: &mut Step<'_, '_>, finish: &FinishJob) -> Result<Outcome, Error> {
    let id = finish.job.unwrap_or_default();
    let Some(job) = timers::get(step, id)? else {
        return Ok(done(false));
    };
    let Some(expires_ms) = expires_ms(&job) else {
        return Ok(rejected(Code::Invalid, "not an external job"));
    };
    timers::remove(step, id);
    // The new time is always another one, so that repeating this command changes nothing.
    let earliest_ms = step.now().max(id.due_ms.saturating_add(1));
    let due_ms = finish.retry_at_ms.max(earliest_ms);
    let again = JobId { due_ms, ..id };
    let is_done = finish.retry_at_ms == 0;
    let next = Job {
        failures: job.failures.saturating_add(1),
        ..job.clone()
    };
    match &job.job {
        Some(job::Job::Wake(wake)) if finish.token_is_invalid => {
            push_targets::forget_token(step, wake)?
        }
        Some(job::Job::Wake(wake)) if is_done => push_targets::repeat(step, id, wake)?,
        Some(job::Job::Wake(wake)) if due_ms >= expires_ms => {
            push_targets::give_up(step, id, wake)?
        }
        Some(job::Job::Wake(wake)) => push_targets::put(step, id, again, wake, next)?,
        Some(job::Job::CallWebhook(service)) => {
            webhooks::go_on(step, service, id, (!is_done).then_some((again, next)))?;
        }
        _ if is_done || due_ms >= expires_ms => {}
        _ => timers::put(step, again, &next),
    }
    Ok(done(false))
}
