//! Plans wake-ups for sleeping devices, and keeps where each device is woken.
//!
//! A wake-up is a job of the timetable: the leader's node asks a push service until the device is back.

use roost_base::types::{DeviceId, UserId};
use roost_proto::accounts::PushService;
use roost_proto::storage::{
    Device, Job, JobId, Outcome, PushTarget, SetPush, Wake, WakeDevices, job,
};
use roost_proto::v1::Code;

use super::push_pending::{Need, device_of, is_back, is_needed, need};
use super::settings;
use crate::shard::engine::apply_context::{DAY_MS, Step};
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::timers;
use crate::storage::Error;

/// How long a push service is asked to wake a device, if it does not answer.
const VALID_MS: u64 = 7 * DAY_MS;
/// How often the pause before the next wake-up of a device that does not come back is doubled: up to 16 days.
const DOUBLED_MAX: u32 = 4;
/// The pause between two urgent wake-ups of a device.
const URGENT_PAUSE_MS: u64 = 20 * 1000;
/// Length of a push service's token, in bytes.
pub const TOKEN_BYTES_MAX: usize = 1024;

/// Plans the wake-ups of devices that are away.
pub(crate) fn plan(step: &mut Step<'_, '_>, wake: &WakeDevices) -> Result<Outcome, Error> {
    for asleep in &wake.devices {
        if !step.owns(&asleep.user) {
            continue;
        }
        let Some((mut user, at)) = step.device(&asleep.user, asleep.device)? else {
            continue;
        };
        let now = step.now();
        let Some(need) = need(&user, &user.devices[at], now) else {
            continue;
        };
        let mut targets = settings::row(step, &asleep.user)?.push_targets.into_iter();
        let Some(target) = targets.find(|target| target.device == asleep.device) else {
            continue;
        };
        let urgent = need == Need::Urgent;
        let wake = Wake {
            user: asleep.user.clone(),
            target: Some(target),
            urgent,
            planned_ms: now,
            expires_ms: if urgent {
                user.urgent_until_ms
            } else {
                now.saturating_add(VALID_MS)
            },
            repeats: 0,
        };
        let job = timers::add(step, now, job::Job::Wake(wake));
        let device = &mut user.devices[at];
        if let Some(before) = device.wake_job.replace(job) {
            timers::remove(step, before);
        }
        if urgent {
            device.urgent_again_ms = now.saturating_add(URGENT_PAUSE_MS);
        }
        step.txn.put_user(&asleep.user, user);
    }
    Ok(done(false))
}

/// Ends a wake-up that no push service has taken in time, or that came too late. If another message still waits, the device needs
/// another one.
pub(crate) fn give_up(step: &mut Step<'_, '_>, id: JobId, wake: &Wake) -> Result<(), Error> {
    if let Some((mut user, at)) = step.device(&wake.user, device_of(wake))?
        && user.devices[at].wake_job == Some(id)
    {
        is_back(step, &mut user.devices[at]);
        if need(&user, &user.devices[at], step.now()).is_some()
            && let Ok(name) = UserId::parse(&wake.user)
        {
            step.effects.asleep.push((name, DeviceId(device_of(wake))));
        }
        step.txn.put_user(&wake.user, user);
    }
    Ok(())
}

/// Plans a wake-up for another time, unless the device is back.
pub(crate) fn put(
    step: &mut Step<'_, '_>,
    id: JobId,
    again: JobId,
    wake: &Wake,
    job: Job,
) -> Result<(), Error> {
    if let Some((mut user, at)) = step.device(&wake.user, device_of(wake))?
        && user.devices[at].wake_job == Some(id)
    {
        timers::put(step, again, &job);
        user.devices[at].wake_job = Some(again);
        step.txn.put_user(&wake.user, user);
    }
    Ok(())
}

/// Takes note that a push service has taken a wake-up. The device may never get it, and must not wait for its messages for ever. So it is
/// woken again after a day, and then after longer pauses, while a message waits for it.
pub(crate) fn repeat(step: &mut Step<'_, '_>, id: JobId, wake: &Wake) -> Result<(), Error> {
    let Some((user, at)) = step.device(&wake.user, device_of(wake))? else {
        return Ok(());
    };
    if !is_needed(&user, &user.devices[at]) {
        return give_up(step, id, wake);
    }
    let pause_ms = DAY_MS << wake.repeats.min(DOUBLED_MAX);
    let due_ms = step.now().saturating_add(pause_ms);
    let next = Wake {
        urgent: false,
        planned_ms: due_ms,
        expires_ms: due_ms.saturating_add(VALID_MS),
        repeats: wake.repeats + 1,
        ..wake.clone()
    };
    let job = Job {
        failures: 0,
        job: Some(job::Job::Wake(next)),
    };
    put(step, id, JobId { due_ms, ..id }, wake, job)
}

/// Forgets a token that its push service does not know any more, unless the device has another one by now.
pub(crate) fn forget_token(step: &mut Step<'_, '_>, wake: &Wake) -> Result<(), Error> {
    let row = settings::row(step, &wake.user)?;
    let target = wake.target.as_ref();
    if row.push_targets.iter().any(|known| Some(known) == target) {
        set_target(step, &wake.user, device_of(wake), None)
    } else {
        Ok(())
    }
}

/// Sets where a device is woken. Also a device with a password may do that.
pub(crate) fn set(step: &mut Step<'_, '_>, set: &SetPush) -> Result<Outcome, Error> {
    if let Err(rejected) = settings::member(step, &set.user, set.by_device)? {
        return Ok(rejected);
    }
    if set.token.len() > TOKEN_BYTES_MAX {
        return Ok(rejected(Code::TooLarge, "the push token is too long"));
    }
    let target = (set.service() != PushService::Unspecified).then(|| PushTarget {
        device: set.by_device,
        service: set.service,
        token: set.token.clone(),
    });
    set_target(step, &set.user, set.by_device, target)?;
    Ok(done(false))
}

/// Forgets where a removed device was woken.
pub(crate) fn forget_device(
    step: &mut Step<'_, '_>,
    name: &str,
    device: &Device,
) -> Result<(), Error> {
    if let Some(job) = device.wake_job {
        timers::remove(step, job);
    }
    replace_target(step, name, device.device, None)
}

fn set_target(
    step: &mut Step<'_, '_>,
    name: &str,
    number: u32,
    target: Option<PushTarget>,
) -> Result<(), Error> {
    if let Some((mut user, at)) = step.device(name, number)? {
        let device = &mut user.devices[at];
        device.has_push = target.is_some();
        is_back(step, device);
        step.txn.put_user(name, user);
    }
    replace_target(step, name, number, target)
}

fn replace_target(
    step: &mut Step<'_, '_>,
    name: &str,
    device: u32,
    target: Option<PushTarget>,
) -> Result<(), Error> {
    let mut row = settings::row(step, name)?;
    row.push_targets.retain(|known| known.device != device);
    row.push_targets.extend(target);
    settings::put(step, name, &row);
    Ok(())
}
