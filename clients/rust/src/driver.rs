//! The background task. It owns the connection, reconnects, and drives the state machine between
//! the caller and the server.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::TryStreamExt as _;
use roost_api::v1::{self, ClientFrame, Status};
use tokio::sync::{OwnedSemaphorePermit, broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::acks::{self, AckTarget};
use crate::backoff::Backoff;
use crate::connection::{Connection, Dialer, Failure, failure_from_goodbye, failure_from_status};
use crate::error::{ConnectionState, Error};
use crate::message::{Cursor, Event, Incoming, Outgoing, ReadPosition, Receipt, SendResult};
use crate::options::Options;
use crate::pending_limits::Permit;
use crate::state_machine::{Effect, State};
use crate::suspend_aware_clock::SuspendTimer;
use crate::{read_marks, receipts, send_queue};

/// Timeout for flushing the last frames when the client closes.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Commands from the caller. A command that stays pending in the task holds a permit from the
/// corresponding limiter.
#[derive(Debug)]
pub(crate) enum Command {
    Send(Outgoing, send_queue::Reply, Permit),
    MarkRead(ReadPosition, read_marks::Reply, Permit),
    WaitStatus(SendResult, Status, receipts::Reply, Permit),
    WaitAcked(Cursor, acks::Reply, OwnedSemaphorePermit),
    Ephemeral(v1::EphemeralEvent),
    Close(oneshot::Sender<()>),
}

/// Whether the client has a session.
#[derive(Clone, Debug, Default)]
pub(crate) enum SessionState {
    #[default]
    Connecting,
    Connected {
        node: String,
    },
    Terminated(Error),
}

/// The task's ends of the channels shared with the caller.
#[derive(Debug)]
pub(crate) struct CallerChannels {
    // A channel preallocates 32 slots. Boxing the items keeps an idle client small.
    pub(crate) commands: mpsc::Receiver<Box<Command>>,
    pub(crate) requested_acks: watch::Receiver<AckTarget>,
    pub(crate) requested_acks_sender: watch::Sender<AckTarget>,
    pub(crate) entries: mpsc::Sender<Box<Incoming>>,
    pub(crate) ephemeral_events: mpsc::Sender<Box<v1::EphemeralEvent>>,
    pub(crate) receipts: broadcast::Sender<Receipt>,
    pub(crate) events: broadcast::Sender<Event>,
    pub(crate) session_state: watch::Sender<SessionState>,
    pub(crate) connection_state: watch::Sender<Option<ConnectionState>>,
    pub(crate) drop_token: CancellationToken,
}

/// Strategy for establishing sessions.
pub(crate) enum ConnectMode {
    /// Connects to any of these servers, and reconnects as needed.
    Network(Dialer),
    /// Runs a single session over these streams.
    SingleSession(Connection),
}

pub(crate) struct Driver {
    options: Options,
    caller: CallerChannels,
    state: State,
    backoff: Backoff,
    /// Whether to attach without a cursor, because the server rejected the client's cursor.
    cursor_rejected: bool,
    closing: Option<Closing>,
}

struct Closing {
    deadline: Instant,
    replies: Vec<oneshot::Sender<()>>,
}

/// Outcome of a session.
enum SessionEnd {
    Failed(Failure),
    Closed,
}

impl Driver {
    pub(crate) fn new(options: Options, caller: CallerChannels) -> Self {
        Self {
            state: State::new(options.clone(), caller.requested_acks.clone()),
            backoff: Backoff::new(options.backoff_min, options.backoff_max),
            cursor_rejected: false,
            closing: None,
            options,
            caller,
        }
    }

    pub(crate) async fn run(mut self: Box<Self>, mode: ConnectMode) {
        let drop_token = self.caller.drop_token.clone();
        let session_loop = async {
            match mode {
                ConnectMode::Network(dialer) => self.keep_connected(dialer).await,
                ConnectMode::SingleSession(connection) => self.connect_once(connection).await,
            }
        };
        let error = tokio::select! {
            () = drop_token.cancelled() => Error::Closed,
            error = session_loop => error,
        };
        self.caller
            .session_state
            .send_replace(SessionState::Terminated(error.clone()));
        self.state.fail(&error);
        let _ = self.caller.events.send(Event::Terminated(error));
        for reply in self.closing.into_iter().flat_map(|closing| closing.replies) {
            let _ = reply.send(());
        }
        // Commands that arrive from now on are dropped with the channel; their callers then read
        // the error from `session_state`.
    }

    /// Runs a single session, and returns the reason why it ended.
    async fn connect_once(&mut self, connection: Connection) -> Error {
        const SERVER: &str = "this node";
        let hello = self.hello();
        let connect_timeout = self.options.connect_timeout;
        let handshake = Box::pin(connection.handshake_existing(SERVER, hello, connect_timeout));
        let session_end = match self.run_until(handshake).await {
            None => SessionEnd::Closed,
            Some(Err(failure)) => SessionEnd::Failed(failure),
            Some(Ok((connection, welcome))) => {
                self.on_connected(welcome);
                self.serve(SERVER, connection).await
            }
        };
        match session_end {
            SessionEnd::Closed => Error::Closed,
            SessionEnd::Failed(Failure::Fatal(error)) => error,
            SessionEnd::Failed(Failure::BadCursor(rejection)) => {
                Error::SessionTerminated(rejection)
            }
            SessionEnd::Failed(Failure::Lost(reason) | Failure::Redirect { reason, .. }) => {
                Error::Unreachable(reason)
            }
        }
    }

    /// Connects and reconnects until the client terminates, and returns the reason.
    async fn keep_connected(&mut self, mut dialer: Dialer) -> Error {
        let mut failures = 0;
        loop {
            let hello = self.hello();
            let connect_timeout = self.options.connect_timeout;
            // Boxed, because this future is far larger than the state of a connected client.
            let connect = Box::pin(dialer.dial(hello, connect_timeout));
            let Some((server, connect_result)) = self.run_until(connect).await else {
                return Error::Closed;
            };
            let session_end = match connect_result {
                Ok((connection, welcome)) => {
                    failures = 0;
                    self.on_connected(welcome);
                    let session_end = self.serve(&server, connection).await;
                    self.state.on_disconnected();
                    session_end
                }
                Err(failure) => {
                    failures += 1;
                    SessionEnd::Failed(failure)
                }
            };
            let delay = match session_end {
                SessionEnd::Closed => return Error::Closed,
                SessionEnd::Failed(Failure::Fatal(error)) => return error,
                SessionEnd::Failed(Failure::BadCursor(rejection)) if self.cursor_rejected => {
                    return Error::SessionTerminated(rejection);
                }
                SessionEnd::Failed(failure) => self.handle_failure(failure, failures, &mut dialer),
            };
            if self.run_until(sleep(delay)).await.is_none() {
                return Error::Closed;
            }
        }
    }

    /// Reports a failure, and returns the delay before the next attempt.
    fn handle_failure(
        &mut self,
        failure: Failure,
        failures: usize,
        dialer: &mut Dialer,
    ) -> Duration {
        let (reason, delay) = match failure {
            // After a lost session or a failed attempt, try each of the other servers once before
            // backing off.
            Failure::Lost(reason) if failures < dialer.server_count() => {
                (reason, self.options.backoff_min.mul_f64(rand::random()))
            }
            Failure::Lost(reason) => (reason, self.backoff.next_delay()),
            Failure::Redirect {
                reason,
                servers: hints,
                after,
            } => {
                dialer.set_hints(&hints);
                (reason, after.max(self.backoff.next_delay()))
            }
            Failure::BadCursor(rejection) => {
                self.cursor_rejected = true;
                self.state.inbox.reset();
                let _ = self.caller.events.send(Event::CursorReset);
                (rejection.to_string(), Duration::ZERO)
            }
            Failure::Fatal(error) => (error.to_string(), Duration::ZERO),
        };
        tracing::debug!(reason, ?delay, "disconnected");
        self.caller
            .session_state
            .send_replace(SessionState::Connecting);
        self.caller
            .connection_state
            .send_replace(Some(ConnectionState::Disconnected(reason.clone())));
        let _ = self.caller.events.send(Event::Disconnected { reason });
        delay
    }

    fn hello(&self) -> v1::Hello {
        let cursor = self
            .state
            .attach_cursor()
            .filter(|_| !self.cursor_rejected)
            .map(Into::into);
        v1::Hello {
            user: self.options.credentials.user.clone(),
            device: self.options.credentials.device,
            key: self.options.credentials.key.clone(),
            attach: self.options.attach.map(|attach| v1::Attach {
                cursor,
                window_entries: attach.window_entries,
                window_bytes: attach.window_bytes,
                client: self.state.client_epoch(),
                on_first_frame: true,
                received_seqs: self.state.inbox.received_seqs(),
                unreadable: Vec::new(),
            }),
            watch: self.options.watch,
            client: self.options.user_agent.clone(),
        }
    }

    fn on_connected(&mut self, welcome: v1::Welcome) {
        if let Some(to) = welcome.rewind_to {
            let rewind = self.state.rewind(to.into());
            self.caller.requested_acks_sender.send_modify(|requested| {
                *requested = AckTarget {
                    cursor: requested.cursor.map(|cursor| rewind.map(cursor)),
                    receipt_revision: None,
                    rewind,
                };
            });
        }
        self.state.on_connected(&welcome, Instant::now());
        self.cursor_rejected = false;
        tracing::debug!(node = welcome.node, "session established");
        self.caller.connection_state.send_replace(None);
        self.caller
            .session_state
            .send_replace(SessionState::Connected {
                node: welcome.node.clone(),
            });
        let node = welcome.node;
        let _ = self.caller.events.send(Event::Connected { node });
    }

    async fn serve(&mut self, server: &str, mut connection: Connection) -> SessionEnd {
        let suspend_timer = SuspendTimer::start();
        loop {
            // Timers do not advance during system sleep. After a sleep this long, the server has
            // closed the connection or the network has changed.
            if suspend_timer.suspended_for() >= self.options.idle_timeout {
                return SessionEnd::Failed(Failure::Lost(
                    "the system resumed from sleep".to_owned(),
                ));
            }
            let now = Instant::now();
            if self.closing.is_some() && self.state.is_flushed() {
                close_gracefully(connection).await;
                return SessionEnd::Closed;
            }
            let can_send = self.state.has_next(now);
            let deadline = self.state.next_deadline(now);
            tokio::select! {
                biased;
                frame = connection.inbound.try_next() => match frame {
                    Ok(Some(v1::ServerFrame { frame: Some(frame) })) => {
                        let effect = self.state.handle_frame(frame, Instant::now());
                        if let Some(failure) = self.apply_effect(effect) {
                            return SessionEnd::Failed(failure);
                        }
                    }
                    // Ignore frames from a newer protocol version.
                    Ok(Some(v1::ServerFrame { frame: None })) => {}
                    Ok(None) => {
                        let failure = Failure::Lost(format!("{server} closed the session"));
                        return SessionEnd::Failed(failure);
                    }
                    Err(status) => return SessionEnd::Failed(failure_from_status(server, &status)),
                },
                permit = connection.outbound.reserve(), if can_send => match permit {
                    Ok(permit) => {
                        if let Some(frame) = self.state.next(now) {
                            permit.send(Box::new(ClientFrame { frame: Some(frame) }));
                        }
                    }
                    Err(_) => {
                        let failure = Failure::Lost(format!("{server} closed the stream"));
                        return SessionEnd::Failed(failure);
                    }
                },
                is_closed = self.process_caller_event() => if is_closed {
                    return SessionEnd::Closed;
                },
                () = sleep_until(deadline) => {
                    if let Some(reason) = self.state.timeout_reason(Instant::now()) {
                        return SessionEnd::Failed(Failure::Lost(format!("{server}: {reason}")));
                    }
                }
            }
        }
    }

    fn apply_effect(&mut self, effect: Effect) -> Option<Failure> {
        match effect {
            Effect::None => {}
            Effect::Progress => {
                self.backoff.reset();
                self.caller
                    .connection_state
                    .send_if_modified(|state| state.take().is_some());
            }
            Effect::Rejected(rejection) => {
                // The caller cannot act on POSITION_GAP; the rejection that caused the gap is
                // reported instead.
                if rejection.code != v1::Code::PositionGap {
                    self.caller
                        .connection_state
                        .send_replace(Some(ConnectionState::Rejected(rejection)));
                }
            }
            Effect::Notify(event) => {
                let _ = self.caller.events.send(event);
            }
            Effect::Receipts {
                missed_up_to,
                receipts,
            } => {
                if missed_up_to > 0 {
                    let missed_event = Event::ReceiptsMissed {
                        up_to: missed_up_to,
                    };
                    let _ = self.caller.events.send(missed_event);
                }
                for receipt in receipts {
                    let _ = self.caller.receipts.send(receipt);
                }
            }
            // The event is dropped if the caller does not keep up.
            Effect::Ephemeral(ephemeral) => {
                drop(self.caller.ephemeral_events.try_send(Box::new(ephemeral)))
            }
            Effect::Reconnect(reason) => {
                return Some(Failure::Redirect {
                    reason,
                    servers: Vec::new(),
                    after: Duration::ZERO,
                });
            }
            Effect::Goodbye(goodbye) => return Some(failure_from_goodbye(goodbye)),
        }
        None
    }

    /// Drives `future` to completion while serving the caller. Returns `None` if the client closes
    /// first.
    async fn run_until<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            if self.closing.is_some() && self.state.is_flushed() {
                return None;
            }
            tokio::select! {
                biased;
                output = &mut future => return Some(output),
                is_closed = self.process_caller_event() => if is_closed {
                    return None;
                },
            }
        }
    }

    /// Processes one command, ack request or entry delivery for the caller. Returns true once
    /// `close_timeout` has elapsed. Cancel-safe.
    async fn process_caller_event(&mut self) -> bool {
        let deadline = self.closing.as_ref().map(|closing| closing.deadline);
        let has_entries = !self.state.inbox.is_empty();
        let caller = &mut self.caller;
        let deliver_entry = async {
            let permit = caller.entries.reserve().await.ok()?;
            permit.send(Box::new(self.state.inbox.pop()?));
            Some(())
        };
        tokio::select! {
            // The channel closes when the client is dropped, which also stops the task.
            Some(command) = caller.commands.recv() => self.handle_command(*command),
            Ok(()) = caller.requested_acks.changed() => {}
            Some(()) = deliver_entry, if has_entries => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                return true;
            }
            else => std::future::pending().await,
        }
        false
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Send(message, reply, permit) => {
                self.state.pipeline.push(message, reply, permit);
            }
            Command::MarkRead(position, reply, permit) => {
                self.state.read_marks.push(position, reply, permit);
                self.state
                    .read_marks
                    .rewind(&self.caller.requested_acks.borrow().rewind);
            }
            Command::WaitStatus(result, status, reply, permit) => {
                self.state.receipts.wait(result, status, reply, permit);
            }
            Command::WaitAcked(cursor, reply, permit) => {
                let cursor = self.caller.requested_acks.borrow().rewind.map(cursor);
                self.state.acks.add_waiter(cursor, reply, permit);
            }
            Command::Ephemeral(ephemeral) => self.state.ephemeral.push(ephemeral),
            Command::Close(reply) => {
                let deadline = Instant::now() + self.options.close_timeout;
                self.closing
                    .get_or_insert(Closing {
                        deadline,
                        replies: Vec::new(),
                    })
                    .replies
                    .push(reply);
            }
        }
    }
}

/// Closes the outbound stream and waits for the last frames to be flushed.
async fn close_gracefully(mut connection: Connection) {
    drop(connection.outbound);
    let drain = async { while let Ok(Some(_)) = connection.inbound.try_next().await {} };
    let _ = timeout(FLUSH_TIMEOUT, drain).await;
}
