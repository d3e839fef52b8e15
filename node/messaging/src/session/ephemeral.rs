//! Ephemeral events: best-effort presence and typing notifications.
//!
//! A separate task, spawned on first use, sends a session's events so that they never delay
//! messages.

use std::sync::Arc;
use std::time::Duration;

use roost_base::ids::UserId;
use roost_cluster::replica::proposal_encoding::encode_lingering;
use roost_proto::peer::EphemeralRequest;
use roost_proto::storage::{FanOut, TouchDevice, command};
use roost_proto::v1::{EphemeralEvent, Error, Presence, ephemeral_event};
use tokio::sync::watch::error::RecvError;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::SessionContext;
use crate::accounts::ephemeral::{Audience, request, send, send_group_typing};

/// Maximum number of queued ephemeral events per session. Additional ones are dropped.
const PENDING_MAX: usize = 32;

/// Minimum interval between presence announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// A device that reconnects within this time does not appear offline.
const OFFLINE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Maximum total size of the text fields of a presence update, in bytes.
const PRESENCE_BYTES_MAX: usize = 2048;

/// The ephemeral events of one session.
pub(super) struct EphemeralEvents {
    context: Arc<SessionContext>,
    /// `None` until the first event, because most sessions never send any.
    sender: Option<Box<SenderHandle>>,
}

/// Channels to the sender task.
struct SenderHandle {
    presence: watch::Sender<Presence>,
    events: mpsc::Sender<Box<EphemeralRequest>>,
}

impl EphemeralEvents {
    pub(super) fn new(context: Arc<SessionContext>) -> Self {
        Self {
            context,
            sender: None,
        }
    }

    /// Sends an event from the client. A presence update without a recipient goes to every contact
    /// who may see it.
    pub(super) fn send(&mut self, event: EphemeralEvent) {
        let is_presence = matches!(event.event, Some(ephemeral_event::Event::Presence(_)));
        match event.event {
            Some(ephemeral_event::Event::Presence(presence)) if is_presence_too_long(&presence) => {
            }
            Some(ephemeral_event::Event::Presence(presence)) if event.to.is_empty() => {
                self.sender().presence.send_replace(presence);
            }
            // Only the server may send these event types.
            Some(
                ephemeral_event::Event::Pubsub(_)
                | ephemeral_event::Event::Iq(_)
                | ephemeral_event::Event::GroupTyping(_),
            ) => {}
            other => self.enqueue(event.to, other, is_presence),
        }
    }

    /// Handles an event addressed to the client. Returns the event to deliver, if any.
    pub(super) fn handle_incoming(&mut self, request: EphemeralRequest) -> Option<EphemeralEvent> {
        let event = request.event?;
        let identity = &self.context.identity;
        let is_own = event.device == identity.device && event.from == identity.user.as_str();
        if is_own && matches!(event.event, Some(ephemeral_event::Event::Presence(_))) {
            return None;
        }
        let presence = self
            .sender
            .as_ref()
            .map(|sender| sender.presence.borrow().clone());
        if let Some(presence) = presence.filter(|current| request.wants_presence && current.online)
        {
            let response = ephemeral_event::Event::Presence(presence);
            self.enqueue(event.from.clone(), Some(response), false);
        }
        event.event.is_some().then_some(event)
    }

    fn enqueue(&mut self, to: String, event: Option<ephemeral_event::Event>, wants_presence: bool) {
        let outgoing = request(&self.context.identity, to, event, wants_presence);
        // The event is dropped if the queue is full.
        let _ = self.sender().events.try_send(Box::new(outgoing));
    }

    fn sender(&mut self) -> &SenderHandle {
        self.sender.get_or_insert_with(|| {
            let (presence, presence_rx) = watch::channel(Presence::default());
            let (events, events_rx) = mpsc::channel(PENDING_MAX);
            let context = Arc::clone(&self.context);
            let shutdown = context.router.context.shutdown.clone();
            let task = run_sender(context, presence_rx, events_rx);
            tokio::spawn(async move { shutdown.run_until_cancelled(task).await });
            Box::new(SenderHandle { presence, events })
        })
    }
}

/// Whether a session would drop this presence update because of its size.
#[must_use]
pub fn is_presence_too_long(presence: &Presence) -> bool {
    let fields = [
        &presence.show,
        &presence.text,
        &presence.avatar,
        &presence.payload,
    ];
    fields.iter().map(|text| text.len()).sum::<usize>() > PRESENCE_BYTES_MAX
}

/// Sends events until the session ends, and then notifies the contacts that the user is offline.
async fn run_sender(
    context: Arc<SessionContext>,
    mut presence: watch::Receiver<Presence>,
    mut events: mpsc::Receiver<Box<EphemeralRequest>>,
) {
    let mut last_announced = Presence::default();
    let mut next_announce_at = Instant::now();
    loop {
        tokio::select! {
            Ok(current) = next_presence(&mut presence, next_announce_at) => {
                // Boxed, because every online session has this task but rarely announces anything.
                match Box::pin(announce(&context, &last_announced, &current)).await {
                    Ok(()) => last_announced = current,
                    // Retry for as long as the session is open.
                    Err(_) if presence.has_changed().is_ok() => presence.mark_changed(),
                    Err(_) => {}
                }
                next_announce_at = Instant::now() + ANNOUNCE_INTERVAL;
            }
            Some(request) = events.recv() => Box::pin(forward(&context, *request)).await,
            else => break,
        }
    }
    if !last_announced.online {
        return;
    }
    sleep(OFFLINE_GRACE_PERIOD).await;
    Box::pin(announce_offline(&context)).await;
}

/// Sends an event to its recipient, or a typing notification to the members of a group.
async fn forward(context: &SessionContext, request: EphemeralRequest) {
    let router = &*context.router;
    let identity = &context.identity;
    if let Some(event) = &request.event
        && let Some(ephemeral_event::Event::Typing(is_typing)) = event.event
        && UserId::is_group(&event.to)
        && let Ok(group) = UserId::parse(&event.to)
    {
        let send_events = send_group_typing(router, identity, &group, is_typing);
        // The event is dropped while the user is over their fan-out limit.
        drop(context.limiter.broadcast(&identity.user, send_events).await);
    } else {
        send(router, request).await;
    }
}

/// Announces the user's new presence to their contacts. Fails while the user is over their fan-out
/// limit.
async fn announce(
    context: &SessionContext,
    last_announced: &Presence,
    current: &Presence,
) -> Result<(), Error> {
    let router = &*context.router;
    let identity = &context.identity;
    let send_events = async {
        let Some(audience) = Audience::load(router, identity).await else {
            return FanOut::default();
        };
        let just_went_online = current.online && !last_announced.online;
        let current = ephemeral_event::Event::Presence(current.clone());
        audience
            .broadcast(router, identity, &current, just_went_online)
            .await
    };
    context
        .limiter
        .broadcast(&identity.user, send_events)
        .await?;
    if last_announced.online && !current.online {
        record_last_seen(context).await;
    }
    Ok(())
}

/// Notifies the contacts that the user is offline, unless the device has reconnected.
async fn announce_offline(context: &SessionContext) {
    let router = &*context.router;
    let identity = &context.identity;
    let audience = Audience::load(router, identity).await;
    if let Some(audience) = audience.filter(|audience| !audience.is_attached) {
        let offline = ephemeral_event::Event::Presence(Presence::default());
        // An offline announcement is charged but never rejected, because there is at most one for
        // each earlier online announcement.
        let fan_out = Some(audience.broadcast(router, identity, &offline, false).await);
        context
            .limiter
            .rates
            .charge_fan_out(&identity.user, fan_out);
        record_last_seen(context).await;
    }
}

/// Records when the user was last seen.
async fn record_last_seen(context: &SessionContext) {
    let touch = command::Command::TouchDevice(TouchDevice {
        user: context.identity.user.to_string(),
        device: context.identity.device,
        went_offline: true,
        push_job: None,
    });
    if let Err(error) = context.propose(encode_lingering(touch)).await {
        tracing::debug!(%error, "failed to record when a user was last seen");
    }
}

/// Waits for the next presence update and returns it, no earlier than `not_before`. Fails if the
/// session has ended.
async fn next_presence(
    presence: &mut watch::Receiver<Presence>,
    not_before: Instant,
) -> Result<Presence, RecvError> {
    sleep_until(not_before).await;
    presence.changed().await?;
    Ok(presence.borrow_and_update().clone())
}
