//! Determines which devices need a push notification.
//!
//! The shard does not track which devices are offline. For each new message it reports the devices
//! that would need a push ([`Effects::push_candidates`](crate::shard::Effects::push_candidates)),
//! and the leader proposes `WakeDevices` for those that are not attached
//! ([`push_targets`](super::push_targets_and_jobs)). The recipient decides what a message causes:
//! see [`decide`].

use roost_base::ids::{DeviceId, UserId, UserRef};
use roost_proto::storage::{Device, PushKind, SendPush, User};
use roost_proto::v1::{Envelope, Kind, Relation};

use super::{chat_states, settings};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::timers;
use crate::shard::queue::entries;
use crate::storage::Error;

/// Time during which an urgent message triggers pushes. A user who places a call rarely waits
/// longer.
const URGENT_TTL_MS: u64 = 2 * 60 * 1000;

/// Minimum time to live of a stranger's message that causes an alert. A shorter one could expire
/// before the app fetches it, which would leave the user without a chat to block.
const STRANGER_TTL_MIN_MS: u64 = 60 * 60 * 1000;

/// The effect of an entry on the recipient's chat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// A new message.
    Shown,
    /// Data for the app.
    Hidden,
    /// A notice, a copy of the user's own message, or a change to an earlier message.
    Update,
}

/// The recipient's relationship to a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// Another of the recipient's devices.
    Own,
    /// A contact, an accepted user, or a service account.
    Accepted,
    Stranger,
}

/// The inputs of [`decide`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) effect: Effect,
    pub(crate) sender: Sender,
    pub(crate) is_urgent: bool,
    pub(crate) is_muted: bool,
}

/// Returns the push that an entry causes. Only an accepted sender can cause a call, and an alert
/// always has a message to show. iOS displays every alert, so the app cannot filter them itself.
pub(crate) fn decide(arrival: Arrival) -> Option<PushKind> {
    match (arrival.effect, arrival.sender) {
        _ if arrival.is_muted => None,
        (Effect::Update, _) => None,
        (_, Sender::Own | Sender::Accepted) if arrival.is_urgent => Some(PushKind::Call),
        (Effect::Shown, Sender::Accepted | Sender::Stranger) => Some(PushKind::Alert),
        (Effect::Hidden, Sender::Accepted) => Some(PushKind::Silent),
        (Effect::Hidden, Sender::Stranger) | (_, Sender::Own) => None,
    }
}

/// Records a new entry and reports the devices that need a push for it if they are offline. The
/// caller stores `user`.
pub(crate) fn on_append(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    seq: u64,
    envelope: &Envelope,
    expires_ms: u64,
) -> Result<(), Error> {
    // A device that has had a push token may be about to get a new one.
    let has_had_push = user.alert_until_ms > 0 || user.silent_seq > 0;
    let has_push = has_had_push || user.devices.iter().any(|device| device.has_push);
    if !has_push || !entries::has_sender(envelope) {
        return Ok(());
    }
    let arrival = describe(ctx, user_id, user, envelope, expires_ms)?;
    let record_alert = |user: &mut User| {
        let is_waiting = |it: &Device| it.has_push && has_pending_message(user, it, ctx.now());
        if !user.devices.iter().any(is_waiting) {
            user.alert_until_ms = 0;
        }
        let hash = chat_hash(ctx, chat_of(envelope));
        if user.alert_chat_hash != hash {
            (user.alert_chat_hash, user.earlier_alert_seq) = (hash, user.alert_seq);
        }
        user.alert_seq = seq;
        user.alert_ref_seq = envelope.message_ref.map_or(seq, |it| it.seq);
        user.alert_until_ms = user.alert_until_ms.max(expires_ms);
    };
    match decide(arrival) {
        None => return Ok(()),
        Some(PushKind::Silent) => user.silent_seq = seq,
        Some(PushKind::Alert) => record_alert(user),
        Some(PushKind::Call) => {
            user.urgent_seq = seq;
            user.urgent_until_ms = expires_ms.min(ctx.now().saturating_add(URGENT_TTL_MS));
            // The message is still unread when the call is over.
            if arrival.effect == Effect::Shown {
                record_alert(user);
            }
        }
    }
    for device in &user.devices {
        if required_push(user, device, ctx.now()).is_some()
            && let Ok(user_id) = UserId::parse(user_id.as_str())
        {
            ctx.effects
                .push_candidates
                .push((user_id, DeviceId(device.device)));
        }
    }
    Ok(())
}

/// Withdraws the alert for a chat that the user has muted, or has read up to `ref_seq`. Returns
/// whether `user` has changed.
pub(crate) fn withdraw_alert(
    ctx: &ApplyContext<'_, '_>,
    user: &mut User,
    chat: UserRef<'_>,
    ref_seq: u64,
) -> bool {
    let is_covered = user.alert_chat_hash != 0
        && ref_seq >= user.alert_ref_seq
        && user.alert_chat_hash == chat_hash(ctx, chat);
    if is_covered {
        (user.alert_chat_hash, user.alert_seq) = (0, user.earlier_alert_seq);
    }
    is_covered
}

fn chat_of(envelope: &Envelope) -> UserRef<'_> {
    match envelope.group.as_str() {
        "" => UserRef::new(&envelope.from),
        group => UserRef::new(group),
    }
}

fn chat_hash(ctx: &ApplyContext<'_, '_>, chat: UserRef<'_>) -> u64 {
    ctx.secret.hash_u64("alert", &[chat.as_str().as_bytes()])
}

fn describe(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
    envelope: &Envelope,
    expires_ms: u64,
) -> Result<Arrival, Error> {
    let from = UserRef::new(&envelope.from);
    let sender = if from == user_id {
        Sender::Own
    } else if (from.is_service() || chat_states::has_accepted(ctx, user_id, from)?)
        // A blocked user's group messages are still delivered.
        && !settings::has_blocked(ctx, user_id, user, from)?
    {
        Sender::Accepted
    } else {
        Sender::Stranger
    };
    let is_short_lived = expires_ms < ctx.now().saturating_add(STRANGER_TTL_MIN_MS);
    let relation = envelope.relates_to.as_ref().map(|it| it.relation());
    let effect = match relation {
        _ if envelope.kind() == Kind::Notice => Effect::Update,
        Some(Relation::Reaction | Relation::Edit | Relation::Deletion) => Effect::Update,
        _ if envelope.is_hidden || is_short_lived && sender == Sender::Stranger => Effect::Hidden,
        Some(Relation::Reply | Relation::Unspecified) | None => Effect::Shown,
    };
    Ok(Arrival {
        effect,
        sender,
        is_urgent: envelope.urgent,
        is_muted: chat_states::load(ctx, user_id, chat_of(envelope))?.is_muted(),
    })
}

/// Returns the push that a device needs if it is offline. `now_ms` is shard time.
#[must_use]
pub fn required_push(user: &User, device: &Device, now_ms: u64) -> Option<PushKind> {
    if !device.has_push || user.suspended {
        return None;
    }
    let is_urgent = user.urgent_seq > seen_seq(user, device) && now_ms < user.urgent_until_ms;
    if is_urgent && now_ms >= device.next_urgent_push_ms {
        return Some(PushKind::Call);
    }
    // An alert that is not due yet covers the later messages too.
    let is_newer = user.alert_seq > device.pushed_seq && now_ms >= device.last_alert_ms;
    if has_pending_message(user, device, now_ms) && (device.push_job.is_none() || is_newer) {
        return Some(PushKind::Alert);
    }
    let has_new_data = user.silent_seq > seen_seq(user, device).max(device.pushed_seq);
    (has_new_data && device.push_job.is_none()).then_some(PushKind::Silent)
}

/// Whether a message that triggers an alert is pending for this device.
pub(crate) fn has_pending_message(user: &User, device: &Device, now_ms: u64) -> bool {
    user.alert_seq > seen_seq(user, device) && now_ms < user.alert_until_ms
}

/// Clears the push state of a device that has reconnected, so that the next message can wake it
/// again. The caller stores the user.
pub(crate) fn reset(ctx: &mut ApplyContext<'_, '_>, device: &mut Device) {
    if let Some(job) = device.push_job.take() {
        timers::remove(ctx, job);
    }
    device.next_urgent_push_ms = 0;
    device.missed_alerts = 0;
    device.last_alert_ms = 0;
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
