//! Signals: what may be lost, such as that somebody is online or writes.
//!
//! A task of its own sends the signals of a session, once there are any, so that they never delay messages.

use std::sync::Arc;
use std::time::Duration;

use roost_cluster::replica::proposal::encode_lingering;
use roost_proto::peer::EphemeralRequest;
use roost_proto::storage::{FanOut, TouchDevice, command};
use roost_proto::v1::{EphemeralEvent, Error, Presence, ephemeral_event};
use tokio::sync::watch::error::RecvError;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::SessionContext;
use crate::accounts::ephemeral::{Audience, request, send};

/// Signals of a session that wait. Further ones are dropped.
const WAITING_MAX: usize = 32;

/// The shortest time between two announcements of a presence.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

/// A device that connects again within this time has not left.
const LEFT_AFTER: Duration = Duration::from_secs(5);

/// Bytes of the texts in a presence.
const PRESENCE_BYTES_MAX: usize = 2048;

/// The signals of one session.
pub(super) struct Signals {
    context: Arc<SessionContext>,
    /// `None` until there is a signal: most sessions never send any.
    voice: Option<Box<Voice>>,
}

/// The way to the task that sends.
struct Voice {
    presence: watch::Sender<Presence>,
    others: mpsc::Sender<Box<EphemeralRequest>>,
}

impl Signals {
    pub(super) fn new(context: Arc<SessionContext>) -> Self {
        Self {
            context,
            voice: None,
        }
    }

    /// Sends a signal of the client. A presence without a recipient is for every contact that may see it.
    pub(super) fn send(&mut self, signal: EphemeralEvent) {
        let is_presence = matches!(signal.event, Some(ephemeral_event::Event::Presence(_)));
        match signal.event {
            Some(ephemeral_event::Event::Presence(presence)) if is_too_long(&presence) => {}
            Some(ephemeral_event::Event::Presence(presence)) if signal.to.is_empty() => {
                self.voice().presence.send_replace(presence);
            }
            // Only the server itself sends these.
            Some(ephemeral_event::Event::Pubsub(_) | ephemeral_event::Event::Iq(_)) => {}
            said => self.say(signal.to, said, is_presence),
        }
    }

    /// Takes a signal for the client. Returns what the client gets.
    pub(super) fn take(&mut self, request: EphemeralRequest) -> Option<EphemeralEvent> {
        let signal = request.event?;
        let by = &self.context.identity;
        let is_own = signal.device == by.device && signal.from == by.user.as_str();
        if is_own && matches!(signal.event, Some(ephemeral_event::Event::Presence(_))) {
            return None;
        }
        let presence = self
            .voice
            .as_ref()
            .map(|voice| voice.presence.borrow().clone());
        if let Some(presence) = presence.filter(|now| request.wants_presence && now.online) {
            let response = ephemeral_event::Event::Presence(presence);
            self.say(signal.from.clone(), Some(response), false);
        }
        signal.event.is_some().then_some(signal)
    }

    fn say(&mut self, to: String, signal: Option<ephemeral_event::Event>, asks: bool) {
        let said = request(&self.context.identity, to, signal, asks);
        // A full queue drops the signal.
        let _ = self.voice().others.try_send(Box::new(said));
    }

    fn voice(&mut self) -> &Voice {
        self.voice.get_or_insert_with(|| {
            let (presence, announced) = watch::channel(Presence::default());
            let (others, waiting) = mpsc::channel(WAITING_MAX);
            let context = Arc::clone(&self.context);
            let stopping = context.router.context.shutdown.clone();
            let speaking = speak(context, announced, waiting);
            tokio::spawn(async move { stopping.run_until_cancelled(speaking).await });
            Box::new(Voice { presence, others })
        })
    }
}

fn is_too_long(presence: &Presence) -> bool {
    let texts = [
        &presence.show,
        &presence.text,
        &presence.avatar,
        &presence.payload,
    ];
    texts.iter().map(|text| text.len()).sum::<usize>() > PRESENCE_BYTES_MAX
}

/// Sends signals until the session has ended, and then tells the contacts that the user has left.
async fn speak(
    context: Arc<SessionContext>,
    mut presence: watch::Receiver<Presence>,
    mut others: mpsc::Receiver<Box<EphemeralRequest>>,
) {
    let (mut told, mut next_at) = (Presence::default(), Instant::now());
    loop {
        tokio::select! {
            Ok(now) = changed(&mut presence, next_at) => {
                // Boxed, because every session that is online has this task, and seldom announces anything.
                match Box::pin(announce(&context, &told, &now)).await {
                    Ok(()) => told = now,
                    // Retried for as long as the session lasts.
                    Err(_) if presence.has_changed().is_ok() => presence.mark_changed(),
                    Err(_) => {}
                }
                next_at = Instant::now() + ANNOUNCE_EVERY;
            }
            Some(said) = others.recv() => drop(Box::pin(send(&context.router, *said)).await),
            else => break,
        }
    }
    if !told.online {
        return;
    }
    sleep(LEFT_AFTER).await;
    Box::pin(leave(&context)).await;
}

/// Tells the contacts the new presence of the user. Fails while the user's fan-out rate is in debt.
async fn announce(context: &SessionContext, told: &Presence, now: &Presence) -> Result<(), Error> {
    let (router, by) = (&*context.router, &context.identity);
    let signals = async {
        let Some(audience) = Audience::of(router, by).await else {
            return FanOut::default();
        };
        let is_new = now.online && !told.online;
        let now = ephemeral_event::Event::Presence(now.clone());
        audience.tell(router, by, &now, is_new).await
    };
    context.limiter.broadcast(&by.user, signals).await?;
    if told.online && !now.online {
        note_absence(context).await;
    }
    Ok(())
}

/// Tells the contacts that the user has left, unless the device is back.
async fn leave(context: &SessionContext) {
    let (router, by) = (&*context.router, &context.identity);
    let audience = Audience::of(router, by).await;
    if let Some(audience) = audience.filter(|audience| !audience.is_attached) {
        let gone = ephemeral_event::Event::Presence(Presence::default());
        // This follows an announcement, so it is charged but never rejected.
        let fan_out = Some(audience.tell(router, by, &gone, false).await);
        context.limiter.rates.charge_fan_out(&by.user, fan_out);
        note_absence(context).await;
    }
}

/// Notes when the user was last seen.
async fn note_absence(context: &SessionContext) {
    let left = command::Command::TouchDevice(TouchDevice {
        user: context.identity.user.to_string(),
        device: context.identity.device,
        has_left: true,
    });
    if let Err(error) = context.propose(encode_lingering(left)).await {
        tracing::debug!(%error, "it is not noted when a user was last seen");
    }
}

/// The next presence, but not before this time. An error: the session has ended.
async fn changed(
    presence: &mut watch::Receiver<Presence>,
    not_before: Instant,
) -> Result<Presence, RecvError> {
    sleep_until(not_before).await;
    presence.changed().await?;
    Ok(presence.borrow_and_update().clone())
}
