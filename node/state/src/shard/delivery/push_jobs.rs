//! Schedules push notifications for offline devices, and stores each device's push target.
//!
//! A push is a timer job: the leader's node keeps calling the push service until the device
//! reconnects. A device has one job for alerts and calls, and one for silent pushes. A job that is
//! no longer needed when it is due is dropped ([`timers::is_external`]), and only a push that the
//! service has accepted counts against the device's rate limits.

use roost_base::ids::UserRef;
use roost_proto::accounts::PushService;
use roost_proto::storage::{
    Device, Job, JobId, PushKind, PushTarget, SendPush, SetPushTarget, SilentRequest, User,
    WakeDevices, job,
};
use roost_proto::v1::Code;

use super::push_eligibility::{
    self, has_silent_priority, needs_silent_push, required_notification, target_device,
};
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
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
/// Time that a user has to read a message on an attached device before it alerts the others.
const READ_GRACE_MS: u64 = 5 * 1000;
/// Delay of a silent push, in which further changes join it.
const SILENT_DELAY_MS: u64 = 3 * 1000;
/// Sustained interval between silent pushes to a device. Apple allows two or three per hour.
/// Further ones are combined and sent late.
const SILENT_INTERVAL_MS: u64 = 20 * 60 * 1000;
/// Maximum burst of silent pushes to a device. A stranger can cause one only while none of it is
/// used.
const SILENT_BURST: u64 = 3;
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
        let mut targets = ctx
            .txn
            .get_or_default(rows::Settings, user_id)?
            .push_targets
            .into_iter();
        let Some(target) = targets.find(|target| target.device == candidate.device) else {
            continue;
        };
        let push = SendPush {
            user: candidate.user.clone(),
            target: Some(target),
            ..SendPush::default()
        };
        if let Some(kind) = required_notification(&user, &user.devices[index], ctx.now()) {
            let may_be_reading = wake.attached_users.contains(&candidate.user);
            schedule_notification(ctx, &mut user, index, (kind, may_be_reading), push.clone());
        }
        if needs_silent_push(&user, &user.devices[index]) {
            schedule_silent(ctx, &mut user, index, push);
        }
    }
    Ok(done())
}

/// Schedules an alert or a call, which replaces the device's previous one.
fn schedule_notification(
    ctx: &mut Context<'_>,
    user: &mut User,
    index: usize,
    (kind, may_be_reading): (PushKind, bool),
    push: SendPush,
) {
    let (now, device) = (ctx.now(), &user.devices[index]);
    let (due_ms, expires_ms) = if kind == PushKind::Call {
        user.devices[index].next_urgent_push_ms = now.saturating_add(URGENT_INTERVAL_MS);
        (now, user.push.urgent_until_ms)
    } else {
        let doublings = device.missed_alerts.checked_sub(1);
        let interval_ms = doublings.map_or(0, |n| ALERT_INTERVAL_MS << n.min(ALERT_DOUBLINGS_MAX));
        let grace_ms = if may_be_reading { READ_GRACE_MS } else { 0 };
        let due_ms = now
            .max(device.last_alert_ms.saturating_add(interval_ms))
            .max(user.push.arrived_ms.saturating_add(grace_ms));
        let until_ms = user.pending_alerts(device, now).map(|it| it.until_ms).max();
        (
            due_ms,
            until_ms
                .unwrap_or(0)
                .min(due_ms.saturating_add(PUSH_TTL_MS)),
        )
    };
    let push = SendPush {
        kind: kind.into(),
        scheduled_ms: due_ms,
        expires_ms,
        ..push
    };
    let device = &mut user.devices[index];
    timers::cancel(ctx, &mut device.push_job);
    device.push_job = Some(timers::add(ctx, due_ms, job::Job::SendPush(push)));
    device.scheduled_seq = user.queue.last_seq();
}

/// Schedules a silent push for the time at which the device's budget allows it (GCRA).
fn schedule_silent(ctx: &mut Context<'_>, user: &mut User, index: usize, push: SendPush) {
    let credit_ms = match has_silent_priority(user, &user.devices[index]) {
        true => (SILENT_BURST - 1) * SILENT_INTERVAL_MS,
        false => 0,
    };
    let silent = user.devices[index].silent.get_or_insert_default();
    let allowed_ms = silent.refilled_ms.saturating_sub(credit_ms);
    let due_ms = allowed_ms.max(ctx.now().saturating_add(SILENT_DELAY_MS));
    silent.job = Some(add_silent(ctx, due_ms, push));
}

fn add_silent(ctx: &mut Context<'_>, due_ms: u64, push: SendPush) -> JobId {
    let push = SendPush {
        kind: PushKind::Silent.into(),
        scheduled_ms: due_ms,
        expires_ms: due_ms.saturating_add(PUSH_TTL_MS),
        ..push
    };
    timers::add(ctx, due_ms, job::Job::SendPush(push))
}

/// Abandons a push that the push service did not accept in time, or that is no longer relevant. If
/// another message is still pending, the device becomes a push candidate again.
pub(crate) fn abandon(ctx: &mut Context<'_>, id: JobId, wake: &SendPush) -> Result<(), Error> {
    let Some((mut user, index)) = find_device(ctx, id, wake)? else {
        return Ok(());
    };
    let pushed_seq = user.devices[index].pushed_seq;
    let was_alerted = user
        .pending_alerts(&user.devices[index], ctx.now())
        .any(|it| it.first_seq <= pushed_seq);
    let device = &mut user.devices[index];
    *slot(device, wake) = None;
    // This push had replaced the follow-up of an earlier alert, which must not be repeated now.
    if wake.kind() == PushKind::Alert && was_alerted && pushed_seq < device.scheduled_seq {
        device.scheduled_seq = pushed_seq;
        device.push_job = Some(schedule_repeat(ctx, id, wake));
    }
    push_eligibility::report_candidate(ctx, &user, index);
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
    if let Some((mut user, index)) = find_device(ctx, id, wake)? {
        timers::put(ctx, new_id, job);
        *slot(&mut user.devices[index], wake) = Some(new_id);
    }
    Ok(())
}

/// Records that the push service has accepted a push.
pub(crate) fn record_sent(ctx: &mut Context<'_>, id: JobId, wake: &SendPush) -> Result<(), Error> {
    let Some((mut user, index)) = find_device(ctx, id, wake)? else {
        return Ok(());
    };
    let (now, last_seq) = (ctx.now(), user.queue.last_seq());
    let has_pending_alert = user
        .pending_alerts(&user.devices[index], now)
        .next()
        .is_some();
    let device = &mut user.devices[index];
    *slot(device, wake) = None;
    if wake.kind() == PushKind::Silent {
        let silent = device.silent.get_or_insert_default();
        silent.refilled_ms = silent
            .refilled_ms
            .max(now)
            .saturating_add(SILENT_INTERVAL_MS);
        // A later request may have come after the device had responded.
        let is_covered = |it: &mut SilentRequest| it.requested_ms < wake.scheduled_ms;
        silent.accepted.take_if(is_covered);
        silent.stranger.take_if(is_covered);
    } else {
        (device.scheduled_seq, device.pushed_seq) = (last_seq, last_seq);
        if wake.kind() == PushKind::Alert && wake.resend_count == 0 {
            device.missed_alerts = device.missed_alerts.saturating_add(1);
            device.last_alert_ms = now;
        }
        if has_pending_alert {
            device.push_job = Some(schedule_repeat(ctx, id, wake));
            return Ok(());
        }
    }
    push_eligibility::report_candidate(ctx, &user, index);
    Ok(())
}

/// Schedules the follow-up of an alert or a call. The device may never receive that push, and must
/// not miss its messages forever as a result. Even if no other message arrives, the push is
/// therefore repeated after a day, and then with increasing delays.
fn schedule_repeat(ctx: &Context<'_>, id: JobId, wake: &SendPush) -> JobId {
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
    let id = JobId { due_ms, ..id };
    timers::put(ctx, id, job);
    id
}

/// Borrows the account and returns the index of the device, unless the device's push was canceled.
fn find_device<'a>(
    ctx: &Context<'a>,
    id: JobId,
    wake: &'a SendPush,
) -> Result<Option<(Account<'a>, usize)>, Error> {
    let found = ctx.device(UserRef::new(&wake.user), target_device(wake))?;
    Ok(found.filter(|(user, index)| timers::push_job(&user.devices[*index], wake) == Some(id)))
}

/// Returns the field that holds a device's job for this kind of push.
fn slot<'a>(device: &'a mut Device, wake: &SendPush) -> &'a mut Option<JobId> {
    match wake.kind() {
        PushKind::Silent => &mut device.silent.get_or_insert_default().job,
        PushKind::Alert | PushKind::Call => &mut device.push_job,
    }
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

/// Deletes and returns the push target of a removed device.
pub(crate) fn remove_device(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    device: &Device,
) -> Result<Option<PushTarget>, Error> {
    push_eligibility::cancel_all(ctx, &mut device.clone());
    let targets = &mut ctx.settings(user_id)?.push_targets;
    let index = targets.iter().position(|it| it.device == device.device);
    Ok(index.map(|index| targets.remove(index)))
}

/// Schedules the silent push that makes a wiped device connect.
pub(crate) fn schedule_final(
    ctx: &mut Context<'_>,
    user: UserRef<'_>,
    target: PushTarget,
) -> JobId {
    let push = SendPush {
        user: user.to_owned(),
        target: Some(target),
        is_final: true,
        ..SendPush::default()
    };
    add_silent(ctx, ctx.now(), push)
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
        push_eligibility::cancel_all(ctx, device);
        push_eligibility::report_candidate(ctx, &user, index);
    }
    let mut settings = ctx.settings(user_id)?;
    settings
        .push_targets
        .retain(|it| it.device != device_number);
    settings.push_targets.extend(target);
    Ok(())
}
