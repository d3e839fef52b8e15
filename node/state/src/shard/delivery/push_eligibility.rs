//! Determines which devices need a push notification.
//!
//! The shard does not track which devices are offline. For each new message it reports the devices
//! that would need a push ([`Effects::push_candidates`](crate::shard::Effects::push_candidates)),
//! and the leader proposes `WakeDevices` for those that are not attached
//! ([`push_jobs`](super::push_jobs)). The recipient decides what a message causes:
//! see [`decide`].

use roost_base::ids::{DeviceId, UserId, UserRef};
use roost_proto::storage::{Device, PushKind, SendPush, User};
use roost_proto::v1::{Envelope, Kind};

use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::timers;
use crate::shard::queue::{consent, entries};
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

/// Records a new entry and reports the devices that need a push for it if they are offline.
pub(crate) fn on_append(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
    envelope: &Envelope,
    expires_ms: u64,
) -> Result<(), Error> {
    // A device that has had a push token may be about to get a new one.
    let has_had_push = user.push.alert_until_ms > 0 || user.push.silent_seq > 0;
    let has_push = has_had_push || user.devices.iter().any(|device| device.has_push);
    if !has_push || !entries::has_sender(envelope) {
        return Ok(());
    }
    let arrival = describe(ctx, user, envelope, expires_ms)?;
    let Some(kind) = decide(arrival) else {
        return Ok(());
    };
    match kind {
        PushKind::Silent => user.push.silent_seq = seq,
        PushKind::Alert => {}
        PushKind::Call => {
            user.push.urgent_seq = seq;
            user.push.urgent_until_ms = expires_ms.min(ctx.now().saturating_add(URGENT_TTL_MS));
        }
    }
    // The message of a call is still unread when the call is over.
    if arrival.effect == Effect::Shown {
        let is_waiting = |it: &Device| it.has_push && user.has_pending_alert(it, ctx.now());
        if !user.devices.iter().any(is_waiting) {
            user.push.alert_until_ms = 0;
        }
        let ref_seq = envelope.message_ref.unwrap_or_default().seq;
        user.push
            .record_alert(seq, chat_hash(ctx, chat_of(envelope)), ref_seq, expires_ms);
    }
    (0..user.devices.len()).for_each(|index| report_candidate(ctx, user, index));
    Ok(())
}

/// Reports the device at `index` to the leader if it needs a push while it is offline.
pub(crate) fn report_candidate(ctx: &mut Context<'_>, user: &Account<'_>, index: usize) {
    let device = &user.devices[index];
    if required_push(user, device, ctx.now()).is_some()
        && let Ok(user_id) = UserId::parse(user.id.as_str())
    {
        ctx.effects
            .push_candidates
            .push((user_id, DeviceId(device.device)));
    }
}

/// Withdraws the alert for a chat that the user has muted, or has read up to `ref_seq`.
pub(crate) fn withdraw_alert(
    ctx: &Context<'_>,
    user: &mut Account<'_>,
    chat: UserRef<'_>,
    ref_seq: u64,
) {
    if user.push.alert_chat_hash != 0 {
        user.push.withdraw_alert(chat_hash(ctx, chat), ref_seq);
    }
}

fn chat_of(envelope: &Envelope) -> UserRef<'_> {
    match envelope.group.as_str() {
        "" => UserRef::new(&envelope.from),
        group => UserRef::new(group),
    }
}

fn chat_hash(ctx: &Context<'_>, chat: UserRef<'_>) -> u64 {
    ctx.secret.hash_u64("alert", &[chat.as_str().as_bytes()])
}

fn describe(
    ctx: &Context<'_>,
    user: &Account<'_>,
    envelope: &Envelope,
    expires_ms: u64,
) -> Result<Arrival, Error> {
    let from = UserRef::new(&envelope.from);
    let sender = if from == user.id {
        Sender::Own
    } else if (from.is_service() || consent::has_accepted(ctx, user.id, from)?)
        // A blocked user's group messages are still delivered.
        && !consent::has_blocked(ctx, user, from)?
    {
        Sender::Accepted
    } else {
        Sender::Stranger
    };
    let is_short_lived = expires_ms < ctx.now().saturating_add(STRANGER_TTL_MIN_MS);
    let effect = if envelope.kind() == Kind::Notice || consent::is_update(envelope) {
        Effect::Update
    } else if envelope.is_hidden || is_short_lived && sender == Sender::Stranger {
        Effect::Hidden
    } else {
        Effect::Shown
    };
    Ok(Arrival {
        effect,
        sender,
        is_urgent: envelope.urgent,
        is_muted: ctx
            .txn
            .get_or_default(rows::ChatState, (user.id, chat_of(envelope)))?
            .is_muted(),
    })
}

/// Returns the push that a device needs if it is offline. `now_ms` is shard time.
#[must_use]
pub fn required_push(user: &User, device: &Device, now_ms: u64) -> Option<PushKind> {
    if !device.has_push || user.suspended {
        return None;
    }
    let seen_seq = user.acked_seq(device).max(device.history_seq);
    let is_urgent = user.push.urgent_seq > seen_seq && now_ms < user.push.urgent_until_ms;
    if is_urgent && now_ms >= device.next_urgent_push_ms {
        return Some(PushKind::Call);
    }
    // An alert that is not due yet covers the later messages too.
    let is_newer = user.push.alert_seq > device.pushed_seq && now_ms >= device.last_alert_ms;
    if user.has_pending_alert(device, now_ms) && (device.push_job.is_none() || is_newer) {
        return Some(PushKind::Alert);
    }
    let has_new_data = user.push.silent_seq > seen_seq.max(device.pushed_seq);
    (has_new_data && device.push_job.is_none()).then_some(PushKind::Silent)
}

/// Clears the push state of a device that has reconnected, so that the next message can wake it
/// again.
pub(crate) fn reset(ctx: &mut Context<'_>, device: &mut Device) {
    timers::cancel(ctx, &mut device.push_job);
    device.next_urgent_push_ms = 0;
    device.missed_alerts = 0;
    device.last_alert_ms = 0;
}

/// Returns the number of the device to wake.
pub(crate) fn target_device(wake: &SendPush) -> u32 {
    wake.target.as_ref().map_or(0, |target| target.device)
}
