//! Schedules push notifications for offline devices, and stores each device's push target.
//!
//! A push is a timer job: the leader's node keeps calling the push service until the device
//! reconnects.

use roost_base::ids::UserRef;
use roost_proto::accounts::PushService;
use roost_proto::storage::{
    Device, Job, JobId, PushKind, PushTarget, SendPush, SetPushTarget, WakeDevices, job,
};
use roost_proto::v1::Code;

use super::push_eligibility::{self, required_push, target_device};
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::timers;
use crate::storage::Error;
use crate::time::DAY_MS;

/// How long a push is retried while the push service does not respond.
const PUSH_TTL_MS: u64 = 7 * DAY_MS;
/// Maximum number of times that the delay between pushes doubles while a device stays offline. This
/// caps the delay at 16 days.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;
/// Minimum interval between the first two alerts to a device that stays offline. It doubles with
/// each further alert, up to 64 minutes.
const ALERT_INTERVAL_MS: u64 = 15 * 1000;
const ALERT_DOUBLINGS_MAX: u32 = 8;
/// Minimum interval between urgent pushes to a device.
const URGENT_INTERVAL_MS: u64 = 20 * 1000;
/// Maximum length of a push token, in bytes.
pub const TOKEN_BYTES_MAX: usize = 1024;

/// Schedules pushes for offline devices.
pub(crate) fn schedule(ctx: &mut Context<'_>, wake: &WakeDevices) -> Handled {
    for candidate in &wake.devices {
        let user_id = UserRef::new(&candidate.user);
        if !ctx.owns(user_id) {
            continue;
        }
        let Some((mut user, index)) = ctx.device(user_id, candidate.device)? else {
            continue;
        };
        let now = ctx.now();
        let Some(kind) = required_push(&user, &user.devices[index], now) else {
            continue;
        };
        let mut targets = ctx
            .txn
            .get_or_default(rows::Settings, user_id)?
            .push_targets
            .into_iter();
        let Some(target) = targets.find(|target| target.device == candidate.device) else {
            continue;
        };
        let user = &mut *user;
        let device = &mut user.devices[index];
        let due_ms = charge(device, kind, now);
        let wake = SendPush {
            user: candidate.user.clone(),
            target: Some(target),
            kind: kind.into(),
            scheduled_ms: due_ms,
            expires_ms: match kind {
                PushKind::Call => user.push.urgent_until_ms,
                PushKind::Alert => user
                    .push
                    .alert_until_ms
                    .min(due_ms.saturating_add(PUSH_TTL_MS)),
                PushKind::Silent => due_ms.saturating_add(PUSH_TTL_MS),
            },
            resend_count: 0,
        };
        timers::cancel(ctx, &mut device.push_job);
        device.push_job = Some(timers::add(ctx, due_ms, job::Job::SendPush(wake)));
        device.pushed_seq = user.queue.last_seq();
    }
    Ok(done())
}

/// Counts a push against a device's rate limits, and returns the time at which it may be sent.
fn charge(device: &mut Device, kind: PushKind, now_ms: u64) -> u64 {
    match kind {
        PushKind::Silent => now_ms,
        PushKind::Call => {
            device.next_urgent_push_ms = now_ms.saturating_add(URGENT_INTERVAL_MS);
            // The call replaces any alert that is not due yet.
            device.last_alert_ms = device.last_alert_ms.min(now_ms);
            now_ms
        }
        PushKind::Alert => {
            let doublings = device.missed_alerts.checked_sub(1);
            let interval_ms =
                doublings.map_or(0, |n| ALERT_INTERVAL_MS << n.min(ALERT_DOUBLINGS_MAX));
            device.missed_alerts = device.missed_alerts.saturating_add(1);
            device.last_alert_ms = now_ms.max(device.last_alert_ms.saturating_add(interval_ms));
            device.last_alert_ms
        }
    }
}

/// Abandons a push that the push service did not accept in time, or that is no longer relevant. If
/// another message is still pending, the device becomes a push candidate again.
pub(crate) fn abandon(ctx: &mut Context<'_>, id: JobId, wake: &SendPush) -> Result<(), Error> {
    let user_id = UserRef::new(&wake.user);
    if let Some((mut user, index)) = ctx.device(user_id, target_device(wake))?
        && user.devices[index].push_job == Some(id)
    {
        let is_withdrawn = wake.kind() == PushKind::Alert
            && wake.resend_count == 0
            && !user.has_pending_alert(&user.devices[index], ctx.now());
        // The device has not reconnected, so its rate limits stay, except for an alert that it was
        // never meant to show.
        let device = &mut user.devices[index];
        device.missed_alerts = device.missed_alerts.saturating_sub(is_withdrawn.into());
        user.devices[index].push_job = None;
        push_eligibility::report_candidate(ctx, &user, index);
    }
    Ok(())
}

/// Reschedules a push, unless the device has reconnected.
pub(crate) fn reschedule(
    ctx: &mut Context<'_>,
    id: JobId,
    new_id: JobId,
    wake: &SendPush,
    job: Job,
) -> Result<(), Error> {
    let user_id = UserRef::new(&wake.user);
    if let Some((mut user, index)) = ctx.device(user_id, target_device(wake))?
        && user.devices[index].push_job == Some(id)
    {
        timers::put(ctx, new_id, job);
        user.devices[index].push_job = Some(new_id);
    }
    Ok(())
}

/// Schedules a follow-up after a push service has accepted a push. The device may never receive
/// that push, and must not miss its messages forever as a result. Even if no other message
/// arrives, the push is therefore repeated after a day, and then with increasing delays.
pub(crate) fn schedule_repeat(
    ctx: &mut Context<'_>,
    id: JobId,
    wake: &SendPush,
) -> Result<(), Error> {
    let device = ctx.device(UserRef::new(&wake.user), target_device(wake))?;
    if !device.is_some_and(|(user, index)| user.has_pending_alert(&user.devices[index], ctx.now()))
    {
        return abandon(ctx, id, wake);
    }
    let (due_ms, resend_count) = if wake.kind() == PushKind::Call {
        // A push service discards a call when it is over.
        (wake.expires_ms.max(ctx.now()), wake.resend_count)
    } else {
        let delay_ms = DAY_MS << wake.resend_count.min(BACKOFF_DOUBLINGS_MAX);
        (ctx.now().saturating_add(delay_ms), wake.resend_count + 1)
    };
    let next_wake = SendPush {
        kind: PushKind::Alert.into(),
        scheduled_ms: due_ms,
        expires_ms: due_ms.saturating_add(PUSH_TTL_MS),
        resend_count,
        ..wake.clone()
    };
    let job = Job {
        failures: 0,
        job: Some(job::Job::SendPush(next_wake)),
    };
    reschedule(ctx, id, JobId { due_ms, ..id }, wake, job)
}

/// Removes a token that the push service has reported as invalid, unless the device has already
/// replaced it.
pub(crate) fn remove_token(ctx: &mut Context<'_>, wake: &SendPush) -> Result<(), Error> {
    let user_id = UserRef::new(&wake.user);
    let row = ctx.txn.get_or_default(rows::Settings, user_id)?;
    let target = wake.target.as_ref();
    if row
        .push_targets
        .iter()
        .any(|stored_target| Some(stored_target) == target)
    {
        set_target(ctx, user_id, target_device(wake), None)
    } else {
        Ok(())
    }
}

/// Sets a device's push target. Also allowed for devices that log in with a password.
pub(crate) fn set(ctx: &mut Context<'_>, set: &SetPushTarget) -> Handled {
    let user_id = UserRef::new(&set.user);
    ctx.authorize_device(user_id, set.by_device)?;
    if set.token.len() > TOKEN_BYTES_MAX {
        return reject(Code::TooLarge, "the push token is too long");
    }
    let target = (set.service() != PushService::Unspecified).then(|| PushTarget {
        device: set.by_device,
        service: set.service,
        token: set.token.clone(),
    });
    let stored = ctx.settings(user_id)?.push_targets.clone();
    if target
        .as_ref()
        .is_some_and(|target| stored.contains(target))
    {
        return Ok(done());
    }
    // An app that has signed in again is a new device with the old token.
    let is_same = |it: &&PushTarget| (it.service, &it.token) == (set.service, &set.token);
    for old in stored
        .iter()
        .filter(is_same)
        .filter(|it| !it.token.is_empty())
    {
        set_target(ctx, user_id, old.device, None)?;
    }
    set_target(ctx, user_id, set.by_device, target)?;
    Ok(done())
}

/// Deletes the push target of a removed device.
pub(crate) fn remove_device(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    device: &Device,
) -> Result<(), Error> {
    timers::cancel(ctx, &mut device.push_job.clone());
    ctx.settings(user_id)?
        .push_targets
        .retain(|it| it.device != device.device);
    Ok(())
}

fn set_target(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    device_number: u32,
    target: Option<PushTarget>,
) -> Result<(), Error> {
    if let Some((mut user, index)) = ctx.device(user_id, device_number)? {
        let device = &mut user.devices[index];
        device.has_push = target.is_some();
        push_eligibility::reset(ctx, device);
        push_eligibility::report_candidate(ctx, &user, index);
    }
    let mut settings = ctx.settings(user_id)?;
    settings
        .push_targets
        .retain(|it| it.device != device_number);
    settings.push_targets.extend(target);
    Ok(())
}
