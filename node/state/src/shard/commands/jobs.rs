//! Runs timer jobs.
//!
//! An external job calls a system outside the cluster. A worker on the leader's node runs it, and
//! `FinishJob` then deletes or reschedules it. `RunJob` runs all other jobs.

use roost_base::ids::UserRef;
use roost_proto::storage::{FinishJob, Job, JobId, RunJob, job};
use roost_proto::v1::Code;

use crate::rows::{self, View as _};
use crate::shard::accounts::{devices, sign_up};
use crate::shard::delivery::{media, push_jobs, webhooks, withdrawal};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, partly_done, reject};
use crate::shard::engine::timers::{self, expires_ms, is_external};
use crate::shard::groups::{file_recipients, management};
use crate::shard::recovery::reconcile;
use crate::storage::Error;

/// Maximum number of jobs that one command runs.
const RUN_STEP_JOBS_MAX: usize = 16;

/// Runs due jobs that affect only this shard.
pub(crate) fn run(ctx: &mut Context<'_>, run: &RunJob) -> Handled {
    let mut count = 0;
    let now = ctx.now();
    // A job can make an external job earlier in the list obsolete. Repeat until a pass does not run
    // any job, so that a retry of the command is a no-op.
    loop {
        let previous_count = count;
        for &id in run.jobs.iter().filter(|id| id.due_ms <= now) {
            let Some(job) = timers::get(ctx, id)? else {
                continue;
            };
            if is_external(id, &job, now, |user_id| ctx.txn.get(rows::User, user_id))? {
                continue;
            }
            if count == RUN_STEP_JOBS_MAX {
                return Ok(partly_done());
            }
            count += 1;
            run_one(ctx, id, &job)?;
        }
        if count == previous_count {
            return Ok(done());
        }
    }
}

fn run_one(ctx: &mut Context<'_>, id: JobId, job: &Job) -> Result<(), Error> {
    timers::remove(ctx, id);
    match &job.job {
        Some(job::Job::ExpireSignUp(user)) => sign_up::expire(ctx, user),
        Some(job::Job::RemoveIdleDevices(user)) => devices::remove_idle(ctx, UserRef::new(user)),
        Some(job::Job::SendPush(wake)) => push_jobs::abandon(ctx, id, wake),
        Some(job::Job::MaintainGroup(group)) => {
            management::run_maintenance(ctx, UserRef::new(group))
        }
        Some(job::Job::ExpireFiles(user)) => media::expire_files(ctx, UserRef::new(user)),
        Some(job::Job::ExpireFileRecipients(file)) => {
            file_recipients::expire(ctx, file);
            Ok(())
        }
        Some(job::Job::CallWebhook(service)) => {
            webhooks::resume(ctx, UserRef::new(service), id, None)
        }
        Some(job::Job::Withdraw(scan)) => withdrawal::run(ctx, scan),
        Some(job::Job::Reconcile(scan)) => reconcile::run(ctx, id, scan),
        Some(job::Job::SendPin(_) | job::Job::ForgetUpload(_)) | None => Ok(()),
    }
}

/// Deletes a completed external job, or schedules its next attempt unless the job expires first.
pub(crate) fn finish(ctx: &mut Context<'_>, finish: &FinishJob) -> Handled {
    let id = finish.job.unwrap_or_default();
    let Some(job) = timers::get(ctx, id)? else {
        return Ok(done());
    };
    let Some(expires_ms) = expires_ms(&job) else {
        return reject(Code::Invalid, "not an external job");
    };
    timers::remove(ctx, id);
    // The new due time always differs from the old one, so that a retry of this command is a no-op.
    let earliest_ms = ctx.now().max(id.due_ms.saturating_add(1));
    let due_ms = finish.retry_at_ms.max(earliest_ms);
    let retry_id = JobId { due_ms, ..id };
    let is_done = finish.retry_at_ms == 0;
    let retry_job = Job {
        failures: job.failures.saturating_add(1),
        ..job.clone()
    };
    match &job.job {
        Some(job::Job::SendPush(wake)) if finish.token_is_invalid => {
            push_jobs::remove_token(ctx, wake)?
        }
        Some(job::Job::SendPush(wake)) if is_done => push_jobs::record_sent(ctx, id, wake)?,
        Some(job::Job::SendPush(wake)) if due_ms >= expires_ms => {
            push_jobs::abandon(ctx, id, wake)?
        }
        Some(job::Job::SendPush(wake)) => {
            push_jobs::reschedule(ctx, id, retry_id, wake, retry_job)?
        }
        Some(job::Job::CallWebhook(service)) => {
            webhooks::resume(
                ctx,
                UserRef::new(service),
                id,
                (!is_done).then_some((retry_id, retry_job)),
            )?;
        }
        _ if is_done || due_ms >= expires_ms => {}
        _ => timers::put(ctx, retry_id, retry_job),
    }
    Ok(done())
}
