//! Which devices need a wake-up through a push service.
//!
//! The shard does not know which devices are away. With each new message it names the devices that would need a wake-up
//! ([`Effects::asleep`](crate::shard::Effects::asleep)), and the leader proposes `WakeDevices` for those that are not attached
//! ([`wakes`](super::push_targets)). Only urgent messages wake a device again before it was back, and time: a push may be lost.

use roost_base::types::{DeviceId, UserId};
use roost_proto::storage::{Device, User, Wake};
use roost_proto::v1::{Envelope, Reference};

use crate::shard::engine::apply_context::Step;
use crate::shard::engine::timers;

/// An urgent message wakes devices for this long. A caller hardly waits longer.
const URGENT_MS: u64 = 2 * 60 * 1000;

/// Notes a new entry, and names the devices that need a wake-up for it if they are away. The caller stores `user`.
pub(crate) fn note(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    seq: u64,
    envelope: &Envelope,
    expires_ms: u64,
) {
    if !user.devices.iter().any(|device| device.has_push) {
        return;
    }
    // Neither notices, copies of the user's own messages, nor changes of earlier messages wake a device.
    let about = envelope.relates_to.as_deref();
    let changes = about.is_some_and(Reference::redacts);
    if envelope.from.is_empty() || !envelope.to.is_empty() || changes {
        return;
    }
    user.wake_seq = seq;
    if envelope.urgent {
        user.urgent_seq = seq;
        user.urgent_until_ms = expires_ms.min(step.now().saturating_add(URGENT_MS));
    }
    for device in &user.devices {
        if need(user, device, step.now()).is_some()
            && let Ok(name) = UserId::parse(name)
        {
            step.effects.asleep.push((name, DeviceId(device.device)));
        }
    }
}

/// The wake-up that a device needs if it is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A message waits.
    Message,
    /// An urgent message waits.
    Urgent,
}

/// What a device must be woken for, if it is away. `now_ms` is shard time.
#[must_use]
pub fn need(user: &User, device: &Device, now_ms: u64) -> Option<Need> {
    if !device.has_push || user.suspended {
        return None;
    }
    let seen_seq = device.cursor_seq.max(user.done_seq);
    let is_urgent = user.urgent_seq > seen_seq && now_ms < user.urgent_until_ms;
    if is_urgent && now_ms >= device.urgent_again_ms {
        return Some(Need::Urgent);
    }
    (is_needed(user, device) && device.wake_job.is_none()).then_some(Need::Message)
}

/// Whether a message that wakes devices waits for this one.
pub(crate) fn is_needed(user: &User, device: &Device) -> bool {
    user.wake_seq > device.cursor_seq.max(user.done_seq)
}

/// Ends the wake-up of a device that is back: the next message may wake it again. The caller stores the user.
pub(crate) fn is_back(step: &mut Step<'_, '_>, device: &mut Device) {
    if let Some(job) = device.wake_job.take() {
        timers::remove(step, job);
    }
    device.urgent_again_ms = 0;
}

/// The number of the device that is woken.
pub(crate) fn device_of(wake: &Wake) -> u32 {
    wake.target.as_ref().map_or(0, |target| target.device)
}
