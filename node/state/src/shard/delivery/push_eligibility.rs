//! Determines which devices need a push notification. Notifications mirror what is unread:
//!
//! - A new message alerts once, unless its [alert](super::alerts) has ended by then.
//! - A change to a message that a device may be showing wakes that device silently.
//!
//! The shard does not track which devices are offline. For each new message it reports the devices
//! that would need a push ([`Effects::push_candidates`](crate::shard::Effects::push_candidates)),
//! and the leader proposes `WakeDevices` for those that are not attached
//! ([`push_jobs`](super::push_jobs)), or that do not acknowledge a call. The recipient decides what
//! a message causes: see [`decide`].

use roost_base::ids::{DeviceId, UserId, UserRef};
use roost_proto::storage::{Alert, Device, PushKind, SendPush, SilentRequest, User};
use roost_proto::v1::{Envelope, Kind, Relation};

use super::alerts::{self, Change};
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

/// The reason for a silent push.
#[derive(Clone, Copy)]
struct Cause {
    /// The entry to fetch.
    seq: u64,
    /// The user's device that has caused it, and therefore needs no push; 0 for none.
    by_device: u32,
    is_stranger: bool,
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
    let has_push = user.push.arrived_ms > 0 || user.devices.iter().any(|device| device.has_push);
    if !has_push {
        return Ok(());
    }
    if let Some(change) = change_of(envelope) {
        let sender = sender_of(ctx, user, envelope)?;
        let by_device = if sender == Sender::Own {
            envelope.device
        } else {
            0
        };
        let is_stranger = sender == Sender::Stranger && !envelope.is_moderation;
        let cause = Cause {
            seq,
            by_device,
            is_stranger,
        };
        apply_change(ctx, user, chat_of(envelope), change, cause);
        return Ok(());
    }
    if !entries::has_sender(envelope) {
        return Ok(());
    }
    let arrival = describe(ctx, user, envelope, expires_ms)?;
    let Some(kind) = decide(arrival) else {
        return Ok(());
    };
    if kind == PushKind::Call {
        user.push.urgent_seq = seq;
        user.push.urgent_until_ms = expires_ms.min(ctx.now().saturating_add(URGENT_TTL_MS));
    }
    // The message of a call is still unread when the call is over.
    if arrival.effect == Effect::Shown {
        let ref_seq = envelope.message_ref.unwrap_or_default().seq;
        let alert = Alert {
            chat_hash: chat_hash(ctx, chat_of(envelope)),
            first_seq: seq,
            last_seq: seq,
            first_ref: ref_seq,
            last_ref: ref_seq,
            until_ms: expires_ms,
            is_from_stranger: arrival.sender == Sender::Stranger,
        };
        alerts::add(&mut user.push.alerts, alert);
        user.push.arrived_ms = ctx.now();
    }
    for index in 0..user.devices.len() {
        if kind == PushKind::Silent {
            request_silent(
                ctx,
                user,
                index,
                Cause {
                    seq,
                    by_device: 0,
                    is_stranger: false,
                },
            );
        }
        report_candidate(ctx, user, index);
    }
    Ok(())
}

/// Ends the alerts for a chat's entries up to `seq`, which a device has read, cleared, muted or
/// blocked. The notice that tells the other devices must already be in the queue.
pub(crate) fn settle(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    by_device: u32,
    chat: UserRef<'_>,
    seq: u64,
) {
    let cause = Cause {
        seq: user.queue.last_seq(),
        by_device,
        is_stranger: false,
    };
    apply_change(ctx, user, chat, Change::Settled(seq), cause);
}

/// Ends the alert for the entry `seq`, whose message has been withdrawn.
pub(crate) fn on_withdrawal(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
    message: &Envelope,
) {
    let change = match message.group.is_empty() {
        // All of a direct chat's entries are withdrawn, also those whose alerts were merged.
        true => Change::Settled(seq),
        false => Change::Deleted(message.message_ref.unwrap_or_default().seq),
    };
    let cause = Cause {
        seq,
        by_device: 0,
        is_stranger: false,
    };
    apply_change(ctx, user, chat_of(message), change, cause);
}

/// Reports the device at `index` to the leader if it needs a push while it is offline.
pub(crate) fn report_candidate(ctx: &mut Context<'_>, user: &Account<'_>, index: usize) {
    let device = &user.devices[index];
    if needs_push(user, device, ctx.now())
        && let Ok(user_id) = UserId::parse(user.id.as_str())
    {
        let candidate = (user_id, DeviceId(device.device));
        if needs_call_push(user, device, ctx.now()) {
            ctx.effects.called_devices.push(candidate.clone());
        }
        ctx.effects.push_candidates.push(candidate);
    }
}

/// Updates a chat's alerts, and wakes the devices that may be showing one of the affected messages:
/// those that have fetched it, or were alerted to it.
fn apply_change(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    chat: UserRef<'_>,
    change: Change,
    cause: Cause,
) {
    if user.push.alerts.is_empty() {
        return;
    }
    let chat_hash = chat_hash(ctx, chat);
    let Some((first_seq, last_seq)) = alerts::apply(&mut user.push.alerts, chat_hash, change)
    else {
        return;
    };
    for index in 0..user.devices.len() {
        let device = &user.devices[index];
        if first_seq <= device.cursor_seq.max(device.pushed_seq) && last_seq > device.history_seq {
            request_silent(ctx, user, index, cause);
            report_candidate(ctx, user, index);
        }
    }
}

fn request_silent(ctx: &Context<'_>, user: &mut User, index: usize, cause: Cause) {
    let device = &user.devices[index];
    if !device.has_push || device.device == cause.by_device {
        return;
    }
    let had_priority = has_silent_priority(user, device);
    let silent = user.devices[index].silent.get_or_insert_default();
    let request = Some(SilentRequest {
        seq: cause.seq,
        requested_ms: ctx.now(),
    });
    if cause.is_stranger {
        silent.stranger = request;
        return;
    }
    silent.accepted = request;
    // A job for a stranger's request may be due much later.
    if !had_priority && silent.job.is_some_and(|job| job.due_ms > ctx.now()) {
        timers::cancel(ctx, &mut silent.job);
    }
}

/// Returns what an entry changes about a received message, if anything. The copy of an edit or
/// deletion in a direct chat refers to one of the user's own.
fn change_of(envelope: &Envelope) -> Option<Change> {
    let target = envelope.relates_to.as_ref()?;
    let ref_seq = target.message_ref.unwrap_or_default().seq;
    match target.relation() {
        _ if !envelope.to.is_empty() && !UserId::is_group(&envelope.to) => None,
        Relation::Deletion => Some(Change::Deleted(ref_seq)),
        Relation::Edit => Some(Change::Edited(ref_seq)),
        Relation::Reaction | Relation::Reply | Relation::Unspecified => None,
    }
}

fn chat_of(envelope: &Envelope) -> UserRef<'_> {
    let names = [&envelope.group, &envelope.to];
    UserRef::new(
        names
            .into_iter()
            .find(|it| !it.is_empty())
            .unwrap_or(&envelope.from),
    )
}

fn chat_hash(ctx: &Context<'_>, chat: UserRef<'_>) -> u64 {
    ctx.secret.hash_u64("alert", &[chat.as_str().as_bytes()])
}

fn sender_of(ctx: &Context<'_>, user: &Account<'_>, envelope: &Envelope) -> Result<Sender, Error> {
    let from = UserRef::new(&envelope.from);
    Ok(if from == user.id {
        Sender::Own
    } else if (from.is_service() || consent::has_accepted(ctx, user.id, from)?)
        // A blocked user's group messages are still delivered.
        && !consent::has_blocked(ctx, user, from)?
    {
        Sender::Accepted
    } else {
        Sender::Stranger
    })
}

fn describe(
    ctx: &Context<'_>,
    user: &Account<'_>,
    envelope: &Envelope,
    expires_ms: u64,
) -> Result<Arrival, Error> {
    let sender = sender_of(ctx, user, envelope)?;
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

/// Whether a push must be scheduled for a device if it is offline. `now_ms` is shard time.
#[must_use]
pub fn needs_push(user: &User, device: &Device, now_ms: u64) -> bool {
    required_notification(user, device, now_ms).is_some() || needs_silent_push(user, device)
}

/// Whether a device has yet to acknowledge a call that may wake it. `now_ms` is shard time.
#[must_use]
pub fn needs_call_push(user: &User, device: &Device, now_ms: u64) -> bool {
    (device.next_urgent_push_ms..user.push.urgent_until_ms).contains(&now_ms)
        && user.push.urgent_seq > user.seen_seq(device)
        && device.has_push
        && !user.suspended
}

/// Returns the alert or call that must be scheduled for an offline device.
pub(super) fn required_notification(user: &User, device: &Device, now_ms: u64) -> Option<PushKind> {
    if !device.has_push || user.suspended {
        return None;
    }
    if needs_call_push(user, device, now_ms) {
        return Some(PushKind::Call);
    }
    let covered_seq = match device.push_job {
        None => 0,
        // A push that has not been sent yet covers the later messages too.
        Some(_) if device.pushed_seq < device.scheduled_seq => u64::MAX,
        Some(_) => device.pushed_seq,
    };
    let mut alerts = user.pending_alerts(device, now_ms);
    alerts
        .any(|it| it.last_seq > covered_seq)
        .then_some(PushKind::Alert)
}

/// Whether a silent push must be scheduled for an offline device.
pub(super) fn needs_silent_push(user: &User, device: &Device) -> bool {
    let silent = device.silent.as_ref().filter(|it| it.job.is_none());
    let mut requests = silent.into_iter().flat_map(|it| [it.accepted, it.stranger]);
    device.has_push && !user.suspended && requests.any(|it| user.is_pending(device, it))
}

/// Whether a silent push is pending that was not caused by a stranger.
pub(super) fn has_silent_priority(user: &User, device: &Device) -> bool {
    user.is_pending(device, device.silent.as_ref().and_then(|it| it.accepted))
}

/// Clears the alerts and calls of a device that has reconnected, so that the next message can wake
/// it again.
pub(crate) fn reset(ctx: &mut Context<'_>, device: &mut Device) {
    timers::cancel(ctx, &mut device.push_job);
    device.next_urgent_push_ms = 0;
    device.pushed_seq = 0;
    device.missed_alerts = 0;
    device.last_alert_ms = 0;
}

/// Like [`reset`], but also cancels a silent push. Those outlast a reconnect, so that the budget is
/// charged even if the device responds before the push service does.
pub(crate) fn cancel_all(ctx: &mut Context<'_>, device: &mut Device) {
    reset(ctx, device);
    if let Some(silent) = &mut device.silent {
        timers::cancel(ctx, &mut silent.job);
    }
}

/// Returns the number of the device to wake.
pub(crate) fn target_device(wake: &SendPush) -> u32 {
    wake.target.as_ref().map_or(0, |target| target.device)
}
