//! When the webhook of a service is called.
//!
//! While entries wait for a webhook, its service has exactly one job in the timetable. Each attempt brings some entries to the program
//! and acknowledges them. Then the next call is planned, if entries are left.

use roost_proto::storage::{Job, JobId, User, job};
use roost_proto::v1::Envelope;

use super::step::Step;
use super::timetable::{self, needs_call};
use crate::storage::Error;

/// Notes a new entry. The caller stores `user`.
pub(super) fn note(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    seq: u64,
    envelope: &Envelope,
) {
    let Some(calls) = &mut user.webhook else {
        return;
    };
    // A device does not get the copies of its own messages.
    if envelope.to.is_empty() || envelope.device != calls.device {
        calls.seq = seq;
        if calls.job.is_none() {
            plan(step, name, user);
        }
    }
}

/// Plans a call for now, if entries wait. It takes the place of a later one. The caller stores `user`.
pub(super) fn plan(step: &mut Step<'_, '_>, name: &str, user: &mut User) {
    cancel(step, user);
    if needs_call(user)
        && let Some(calls) = &mut user.webhook
    {
        let call = job::Job::CallWebhook(name.to_owned());
        calls.job = Some(timetable::add(step, step.now(), call));
    }
}

/// Deletes the planned call. The caller stores `user`.
pub(super) fn cancel(step: &mut Step<'_, '_>, user: &mut User) {
    if let Some(job) = user.webhook.as_mut().and_then(|calls| calls.job.take()) {
        timetable::remove(step, job);
    }
}

/// Continues after the job `id`, which is deleted already: with the same job `again` after a failure, or else with the next entries.
pub(super) fn go_on(
    step: &mut Step<'_, '_>,
    name: &str,
    id: JobId,
    again: Option<(JobId, Job)>,
) -> Result<(), Error> {
    let Some(mut user) = step.account(name)? else {
        return Ok(());
    };
    let Some(calls) = user.webhook.as_mut().filter(|calls| calls.job == Some(id)) else {
        return Ok(());
    };
    calls.job = again.as_ref().map(|(id, _)| *id);
    match again {
        Some((id, job)) => timetable::put(step, id, &job),
        None => plan(step, name, &mut user),
    }
    step.txn.put_user(name, user);
    Ok(())
}
