//! Determines which devices need a push notification.
//!
//! The shard does not track which devices are offline. For each new message it reports the devices
//! that would need a push ([`Effects::push_candidates`](crate::shard::Effects::push_candidates)),
//! and the leader proposes `WakeDevices` for those that are not attached
//! ([`push_targets`](super::push_targets_and_jobs)). Until a device reconnects, it gets another
//! push only for an urgent message, or after a delay in case the earlier push was lost.

use roost_base::ids::{DeviceId, UserId};
use roost_proto::storage::{Device, SendPush, User};
use roost_proto::v1::{Envelope, Kind, Reference};

use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::timers;

/// Time during which an urgent message triggers pushes. A user who places a call rarely waits
/// longer.
const URGENT_TTL_MS: u64 = 2 * 60 * 1000;

/// Records a new entry and reports the devices that need a push for it if they are offline. The
/// caller stores `user`.
pub(crate) fn on_append(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: &str,
    user: &mut User,
    seq: u64,
    envelope: &Envelope,
    expires_ms: u64,
) {
    if !user.devices.iter().any(|device| device.has_push) {
        return;
    }
    // Notices, copies of the user's own messages, and changes to earlier messages do not trigger a
    // push.
    let relates_to = envelope.relates_to.as_deref();
    let is_redaction = relates_to.is_some_and(Reference::redacts);
    if envelope.from.is_empty() || !envelope.to.is_empty() || is_redaction {
        return;
    }
    // Data that a user's devices exchange, such as a history transfer, is not displayed.
    if envelope.from == user_id && envelope.kind() == Kind::Data && !envelope.urgent {
        return;
    }
    user.last_push_seq = seq;
    if envelope.urgent {
        user.urgent_seq = seq;
        user.urgent_until_ms = expires_ms.min(ctx.now().saturating_add(URGENT_TTL_MS));
    }
    for device in &user.devices {
        if required_push(user, device, ctx.now()).is_some()
            && let Ok(user_id) = UserId::parse(user_id)
        {
            ctx.effects
                .push_candidates
                .push((user_id, DeviceId(device.device)));
        }
    }
}

/// The kind of push notification that an offline device needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushKind {
    /// A message is pending.
    Message,
    /// An urgent message is pending.
    Urgent,
}

/// Returns the push that a device needs if it is offline. `now_ms` is shard time.
#[must_use]
pub fn required_push(user: &User, device: &Device, now_ms: u64) -> Option<PushKind> {
    if !device.has_push || user.suspended {
        return None;
    }
    let is_urgent = user.urgent_seq > seen_seq(user, device) && now_ms < user.urgent_until_ms;
    if is_urgent && now_ms >= device.next_urgent_push_ms {
        return Some(PushKind::Urgent);
    }
    (has_pending_message(user, device) && device.push_job.is_none()).then_some(PushKind::Message)
}

/// Whether a message that triggers a push is pending for this device.
pub(crate) fn has_pending_message(user: &User, device: &Device) -> bool {
    user.last_push_seq > seen_seq(user, device)
}

/// Clears the push state of a device that has reconnected, so that the next message can wake it
/// again. The caller stores the user.
pub(crate) fn reset(ctx: &mut ApplyContext<'_, '_>, device: &mut Device) {
    if let Some(job) = device.push_job.take() {
        timers::remove(ctx, job);
    }
    device.next_urgent_push_ms = 0;
}

/// Returns the number of the device to wake.
pub(crate) fn target_device(wake: &SendPush) -> u32 {
    wake.target.as_ref().map_or(0, |target| target.device)
}

/// Returns the seq up to which entries are acknowledged, deleted, or history for this device.
fn seen_seq(user: &User, device: &Device) -> u64 {
    device
        .cursor_seq
        .max(device.history_seq)
        .max(user.trimmable_seq)
}
