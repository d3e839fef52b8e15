//! Keeps a session open: dials, moves frames between the network and [`Session`], detects dead
//! connections, and reconnects.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt as _;
use roost_api::v1::client_frame::Frame as Request;
use roost_api::v1::server_frame::Frame;
use roost_api::v1::{self, EphemeralEvent, ephemeral_event};
use roost_client::wire::{Connection, Dialer, Failure, uptime};
use tokio::time::{sleep, timeout};

use super::backlog_probe::BacklogProbe;
use super::keys::KeyRequests;
use super::{BACKOFF, failure_state};
use crate::context::{Context, Login};
use crate::session::{self, Session};
use crate::{ConnectionState, Error, Event, Result, clamp};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before a ping. It is just below the 30 s after which the server sends its own.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(29);
/// Time without a response to a request before a ping.
const BUSY_PING_INTERVAL: Duration = Duration::from_secs(3);
const PONG_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout after a session has timed out, or a pong was late during a file transfer. On a slow
/// network, a pong waits behind the entries and files.
const SLOW_PONG_TIMEOUT: Duration = Duration::from_secs(40);
const TIMED_OUT: &str = "the server does not respond";
/// A session that lasts this long counts as a success.
const STABLE_SESSION: Duration = Duration::from_secs(3);
/// Maximum number of frames in one transaction.
const BATCH_MAX: usize = 256;
const PROFILE_TOPIC: &str = "roost:profile";

/// An open connection. Times are uptimes, which also advance while the device sleeps.
struct Driver<'a> {
    context: &'a Context,
    login: &'a Login,
    unsent: VecDeque<Request>,
    /// Whether the server has attached the session to the queue.
    is_attached: bool,
    probe: BacklogProbe,
    keys: KeyRequests<'a>,
    received_at: Duration,
    ping_at: Duration,
    is_ping_pending: bool,
    pong_timeout: Duration,
    step_at: Duration,
    /// The time at which to report the session as online.
    online_at: Option<Duration>,
}

/// Reconnects until the server ends the session for good or the account changes.
pub(super) async fn run(context: &Context, login: &Login) -> Error {
    let mut dialer = context.dialer.clone();
    let mut backoff = BACKOFF;
    let mut failures = 0;
    loop {
        let mut opened_at = None;
        let mut delay_min = Duration::ZERO;
        let state = match connect(context, login, &mut dialer, &mut opened_at).await {
            Ok(Failure::Fatal(error)) => return error.into(),
            Ok(Failure::Lost(reason)) => ConnectionState::Offline { reason },
            Ok(Failure::Redirect {
                reason,
                servers,
                after,
            }) => {
                dialer.set_hints(&servers);
                delay_min = after;
                ConnectionState::Offline { reason }
            }
            Ok(Failure::BadCursor(error)) => {
                let reset = login
                    .database
                    .transact(|tx| tx.update_device(|device| device.cursor = None));
                failure_state(&reset.await.err().unwrap_or(error.into()))
            }
            Err(error @ Error::NotSignedIn) => return error,
            Err(error) => failure_state(&error),
        };
        context.set_state(state);
        if opened_at.is_some_and(|time| uptime() >= time + STABLE_SESSION) {
            (backoff, failures) = (BACKOFF, 0);
        }
        // Try each server once before backing off.
        failures += 1;
        if failures < dialer.server_count() {
            backoff.reset();
        }
        let mut written = login.database.notifier.written.subscribe();
        sleep(delay_min).await;
        // A new message ends the backoff early.
        drop(timeout(backoff.next_delay(), written.changed()).await);
    }
}

/// Runs one session, and returns the reason for its end.
async fn connect(
    context: &Context,
    login: &Login,
    dialer: &mut Dialer,
    opened_at: &mut Option<Duration>,
) -> Result<Failure> {
    // The lowest epoch never displaces another session.
    let epoch = if context.is_background {
        Some(v1::Epoch::default())
    } else {
        *context.epoch.lock()
    };
    let hello = login
        .database
        .transact(move |tx| session::hello(tx, epoch))
        .await?;
    let dialed_at = uptime();
    let (connection, welcome) = match dialer.dial(hello, CONNECT_TIMEOUT).await.1 {
        // The server's time would be outdated.
        Ok(_) if uptime() > dialed_at + 2 * CONNECT_TIMEOUT => return Ok(resumed()),
        Ok(opened) => opened,
        Err(failure) => return Ok(failure),
    };
    *context.epoch.lock() = epoch.or(welcome.epoch);
    login
        .database
        .set_server_time(clamp(welcome.server_time_ms));
    let session = login
        .database
        .transact(|tx| Session::open(tx, welcome))
        .await?;
    let now = *opened_at.insert(uptime());
    // A store that is still full fails again as soon as the entries arrive.
    let has_store_failed = matches!(*context.state.borrow(), ConnectionState::StoreFailed { .. });
    let has_timed_out = *context.state.borrow()
        == ConnectionState::Offline {
            reason: TIMED_OUT.to_owned(),
        };
    let mut driver = Driver {
        context,
        login,
        unsent: VecDeque::new(),
        is_attached: false,
        probe: BacklogProbe::default(),
        keys: KeyRequests::default(),
        received_at: now,
        // The server attaches the session when the first frame arrives.
        ping_at: now,
        is_ping_pending: false,
        pong_timeout: if has_timed_out {
            SLOW_PONG_TIMEOUT
        } else {
            PONG_TIMEOUT
        },
        step_at: now,
        online_at: Some(if has_store_failed {
            now + STABLE_SESSION
        } else {
            now
        }),
    };
    driver.serve(connection, session).await
}

impl Driver<'_> {
    async fn serve(
        &mut self,
        Connection { outbound, inbound }: Connection,
        mut session: Session,
    ) -> Result<Failure> {
        let mut inbound = inbound.ready_chunks(BATCH_MAX);
        let mut written = self.login.database.notifier.written.subscribe();
        let mut ephemeral = self.context.ephemeral.subscribe();
        let mut is_present = self.context.is_present.subscribe();
        if *is_present.borrow() {
            is_present.mark_changed();
        }
        loop {
            let deadline = self
                .ping_at
                .min(self.step_at)
                .min(self.online_at.unwrap_or(Duration::MAX));
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                Ok(permit) = outbound.reserve(), if !self.unsent.is_empty() => {
                    permit.send(Box::new(v1::ClientFrame { frame: self.unsent.pop_front() }));
                    continue;
                }
                Ok(event) = ephemeral.recv(), if self.unsent.is_empty() => {
                    self.unsent.push_back(Request::Ephemeral(event));
                    continue;
                }
                Ok(()) = is_present.changed() => {
                    let event = presence(String::new(), *is_present.borrow());
                    self.unsent.push_back(Request::Ephemeral(event));
                    continue;
                }
                Some(()) = self.keys.next() => {}
                frames = inbound.next() => match frames {
                    Some(frames) => batch = frames,
                    None => return Ok(Failure::Lost("the connection was closed".to_owned())),
                },
                _ = written.changed() => {}
                () = sleep(deadline.saturating_sub(uptime())) => {}
            }
            if let Some(failure) = self.keep_alive(!batch.is_empty()) {
                return Ok(failure);
            }
            // The stream ends after an error.
            let frames: Vec<_> = batch
                .into_iter()
                .map_while(Result::ok)
                .filter_map(|frame| frame.frame)
                .collect();
            frames.iter().for_each(|frame| self.observe(frame));
            written.mark_unchanged();
            let output;
            (output, session) = self
                .login
                .database
                .transact(move |tx| Ok((session.step(tx, frames)?, session)))
                .await?;
            if let Some(failure) = output.end {
                return Ok(failure);
            }
            self.handle_output(output, session.is_settled());
        }
    }

    /// Sends a ping if one is due, and returns a failure if the connection is dead.
    fn keep_alive(&mut self, has_received: bool) -> Option<Failure> {
        let now = uptime();
        // Frames that were buffered before a long freeze are outdated.
        if now > self.received_at + IDLE_PING_INTERVAL + 2 * self.pong_timeout {
            return Some(resumed());
        }
        if has_received {
            (self.received_at, self.ping_at, self.is_ping_pending) =
                (now, now + IDLE_PING_INTERVAL, false);
        } else if now >= self.ping_at {
            let transferred_at = *self.login.transferred_at.lock();
            let is_link_busy = transferred_at.is_some_and(|time| now < time + 2 * PONG_TIMEOUT);
            if self.is_ping_pending && is_link_busy && self.pong_timeout < SLOW_PONG_TIMEOUT {
                self.ping_at = now + SLOW_PONG_TIMEOUT.saturating_sub(self.pong_timeout);
                self.pong_timeout = SLOW_PONG_TIMEOUT;
                return None;
            }
            if std::mem::replace(&mut self.is_ping_pending, true) {
                return Some(Failure::Lost(TIMED_OUT.to_owned()));
            }
            self.ping_at = now + self.pong_timeout;
            self.unsent.push_front(Request::Ping(v1::Ping::default()));
        }
        None
    }

    fn handle_output(&mut self, output: session::Output, is_settled: bool) {
        let now = uptime();
        self.unsent.extend(output.requests);
        (self.keys).start(self.login, output.wanted_keys, output.record);
        self.step_at = output.wake_after.map_or(Duration::MAX, |delay| now + delay);
        if !is_settled && !self.is_ping_pending {
            self.ping_at = self.ping_at.min(now + BUSY_PING_INTERVAL);
        }
        if self.online_at.take_if(|time| *time <= now).is_some() {
            self.context.set_state(ConnectionState::Online);
        }
        let is_idle = is_settled && self.is_attached;
        if is_idle && self.context.control.borrow().sync_count > 0 {
            let ping = self.probe.advance(now);
            self.unsent.extend(ping.map(Request::Ping));
            let due_at = self.probe.due_at().unwrap_or(Duration::MAX);
            self.step_at = self.step_at.min(due_at);
        }
        self.context
            .is_caught_up
            .send_replace(is_idle && self.probe.is_answered());
    }

    /// Handles the frames that are not stored.
    fn observe(&mut self, frame: &Frame) {
        use ephemeral_event::Event::{GroupTyping, Iq, Presence, Pubsub, Typing};
        self.is_attached |= matches!(frame, Frame::Watching(_));
        self.probe.observe(frame);
        let Frame::Ephemeral(EphemeralEvent {
            from,
            device,
            event: Some(event),
            ..
        }) = frame
        else {
            return;
        };
        let database = &self.login.database;
        let user = from.clone();
        match event {
            Typing(is_typing) => database.emit(Event::Typing {
                chat: user.clone(),
                user,
                is_typing: *is_typing,
            }),
            GroupTyping(typing) => database.emit(Event::Typing {
                chat: typing.group.clone(),
                user,
                is_typing: typing.is_typing,
            }),
            Presence(presence) => {
                let devices = &self.context.online_devices;
                let device = (user.clone(), *device);
                if presence.online {
                    devices.lock().insert(device);
                } else {
                    devices.lock().remove(&device);
                }
                database.emit(Event::Presence {
                    is_online: self.context.is_online(&user),
                    user,
                });
            }
            Pubsub(event) if event.topic == PROFILE_TOPIC => database.refresh_profile(user),
            Pubsub(_) | Iq(_) => {}
        }
    }
}

/// Returns a presence event for one user, or for all subscribers if `to` is empty.
pub(crate) fn presence(to: String, online: bool) -> EphemeralEvent {
    let event = ephemeral_event::Event::Presence(v1::Presence {
        online,
        ..v1::Presence::default()
    });
    EphemeralEvent {
        to,
        event: Some(event),
        ..EphemeralEvent::default()
    }
}

fn resumed() -> Failure {
    Failure::Lost("the process was suspended".to_owned())
}
