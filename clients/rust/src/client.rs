//! [`Client`], the public handle to a session.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use roost_api::v1::{ClientFrame, EphemeralEvent, Presence, ServerFrame, Status, ephemeral_event};
use tokio::sync::{AcquireError, Semaphore, broadcast, mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use uuid::Uuid;

use crate::acks::AckTarget;
use crate::connection::{Connection, Dialer};
use crate::driver::{CallerChannels, Command, ConnectMode, Driver, SessionState};
use crate::error::{ConnectionState, Error};
use crate::message::{Cursor, Event, Incoming, Outgoing, ReadPosition, Receipt, SendResult};
use crate::options::{Options, SendOptions};
use crate::pending_limits::PendingLimiter;
use crate::streams::{Entries, EphemeralEvents, Events, Receipts};
use crate::suspend_aware_clock::Moment;

/// Maximum number of commands queued for the background task.
const COMMANDS_MAX: usize = 256;
/// Maximum number of entries queued for the caller. Further entries wait in the inbox, whose size
/// is limited by the delivery window.
const ENTRIES_MAX: usize = 64;
/// Maximum number of ephemeral events queued for the caller. Further events are dropped.
const EPHEMERAL_EVENTS_MAX: usize = 1024;
/// Number of items by which a slow consumer may fall behind before its stream reports lag.
struct LagLimits {
    receipts_max: usize,
    events_max: usize,
}

const NETWORK_LAG_LIMITS: LagLimits = LagLimits {
    receipts_max: 4096,
    events_max: 256,
};
/// Smaller limits for embedded clients, because a server runs one such client per session and each
/// stream allocates its buffer up front.
const EMBEDDED_LAG_LIMITS: LagLimits = LagLimits {
    receipts_max: 16,
    events_max: 4,
};
/// Maximum number of pending read marks. At the limit, [`Client::mark_read`] waits.
const READ_MARKS_MAX: usize = 1024;
/// Maximum number of pending read marks per conversation.
const CONVERSATION_READ_MARKS_MAX: usize = 256;
/// Maximum number of callers waiting for an acknowledgment. At the limit, [`Client::acked`] waits
/// until another caller finishes.
const ACK_WAITERS_MAX: usize = 1024;

/// A device's session with the cluster. Dropping it closes the session immediately;
/// [`close`](Self::close) flushes first.
///
/// # Termination
/// Once the client has terminated, its fallible methods return the reason:
///
/// - [`Error::Unauthenticated`] if the server rejected the credentials.
/// - [`Error::Displaced`] if a newer session of this device took over the queue.
/// - [`Error::SessionTerminated`] if the server closed the session with another permanent error,
///   such as `SUSPENDED`.
/// - [`Error::Unreachable`] if the only session of [`connect_once`](Self::connect_once) was lost.
/// - [`Error::Closed`] if the client was closed.
///
/// # Examples
/// ```
#[doc = include_str!("../doc-examples/send_and_receive.rs")]
/// ```
#[derive(Debug)]
pub struct Client {
    commands: mpsc::Sender<Box<Command>>,
    ack_target: watch::Sender<AckTarget>,
    entries: Arc<Mutex<mpsc::Receiver<Box<Incoming>>>>,
    ephemeral_events: Arc<Mutex<mpsc::Receiver<Box<EphemeralEvent>>>>,
    receipts: broadcast::WeakSender<Receipt>,
    events: broadcast::WeakSender<Event>,
    session_state: watch::Receiver<SessionState>,
    connection_state: watch::Receiver<Option<ConnectionState>>,
    pending_limit: PendingLimiter,
    status_wait_limit: PendingLimiter,
    read_mark_limit: PendingLimiter,
    acked: Arc<Semaphore>,
    watches_receipts: bool,
    _task: DropGuard,
}

impl Client {
    /// Starts the client, which connects and reconnects in the background until it is closed.
    /// Requires a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an option or server address is invalid, or the trusted certificates
    /// cannot be loaded. An unreachable server is not an error.
    pub fn connect(options: Options) -> Result<Self, Error> {
        options.validate()?;
        let mode = ConnectMode::Network(Dialer::new(&options.servers, &options.trust)?);
        Ok(Self::start(options, mode, &NETWORK_LAG_LIMITS))
    }

    /// Starts a client for use inside a server that speaks another protocol to its own clients. The
    /// client runs a single session over the given streams and terminates when that session ends.
    /// `options.servers` is ignored.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an option is invalid.
    pub fn connect_once(
        options: Options,
        outbound: mpsc::Sender<Box<ClientFrame>>,
        inbound: impl Stream<Item = ServerFrame> + Send + 'static,
    ) -> Result<Self, Error> {
        options.validate()?;
        let inbound = inbound.map(Ok).boxed();
        let mode = ConnectMode::SingleSession(Connection { outbound, inbound });
        Ok(Self::start(options, mode, &EMBEDDED_LAG_LIMITS))
    }

    fn start(options: Options, mode: ConnectMode, lag_limits: &LagLimits) -> Self {
        let (commands, command_receiver) = mpsc::channel(COMMANDS_MAX);
        let (ack_target, ack_target_receiver) = watch::channel(AckTarget::default());
        let (entry_sender, entries) = mpsc::channel(ENTRIES_MAX);
        let (ephemeral_sender, ephemeral_events) = mpsc::channel(EPHEMERAL_EVENTS_MAX);
        let (receipts, _) = broadcast::channel(lag_limits.receipts_max);
        let (events, _) = broadcast::channel(lag_limits.events_max);
        let (session_state_sender, session_state) = watch::channel(SessionState::default());
        let (connection_state_sender, connection_state) = watch::channel(None);
        let drop_token = CancellationToken::new();
        let client = Self {
            commands,
            ack_target: ack_target.clone(),
            entries: Arc::new(Mutex::new(entries)),
            ephemeral_events: Arc::new(Mutex::new(ephemeral_events)),
            receipts: receipts.downgrade(),
            events: events.downgrade(),
            session_state,
            connection_state,
            pending_limit: PendingLimiter::new(
                options.pending_max,
                options.conversation_pending_max,
                options.stalled_max,
            ),
            status_wait_limit: PendingLimiter::new(
                options.status_waits_max,
                options.conversation_status_waits_max,
                0,
            ),
            read_mark_limit: PendingLimiter::new(READ_MARKS_MAX, CONVERSATION_READ_MARKS_MAX, 0),
            acked: Arc::new(Semaphore::new(ACK_WAITERS_MAX)),
            watches_receipts: options.watch,
            _task: drop_token.clone().drop_guard(),
        };
        let caller = CallerChannels {
            commands: command_receiver,
            requested_acks: ack_target_receiver,
            requested_acks_sender: ack_target,
            entries: entry_sender,
            ephemeral_events: ephemeral_sender,
            receipts,
            events,
            session_state: session_state_sender,
            connection_state: connection_state_sender,
            drop_token,
        };
        tokio::spawn(Box::new(Driver::new(options, caller)).run(mode));
        client
    }

    /// Waits until a session is established and returns the node's name.
    ///
    /// # Errors
    /// The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    /// [`Error::Displaced`], if the client has terminated.
    pub async fn ready(&self) -> Result<String, Error> {
        let mut session_state = self.session_state.clone();
        let session_state = session_state
            .wait_for(|session_state| !matches!(session_state, SessionState::Connecting))
            .await;
        match session_state.as_deref() {
            Ok(SessionState::Connected { node }) => Ok(node.clone()),
            Ok(SessionState::Terminated(error)) => Err(error.clone()),
            Ok(SessionState::Connecting) | Err(_) => Err(Error::Closed),
        }
    }

    /// Waits until the client terminates and returns the reason.
    pub async fn ended(&self) -> Error {
        let mut session_state = self.session_state.clone();
        let session_state = session_state
            .wait_for(|session_state| matches!(session_state, SessionState::Terminated(_)))
            .await;
        match session_state.as_deref() {
            Ok(SessionState::Terminated(error)) => error.clone(),
            _ => Error::Closed,
        }
    }

    /// Returns the current connection problem, if any.
    #[must_use]
    pub fn connection_state(&self) -> Option<ConnectionState> {
        self.connection_state.borrow().clone()
    }

    /// Waits for a connection problem and returns it, or `None` if the client has terminated.
    pub async fn wait_for_problem(&self) -> Option<ConnectionState> {
        let mut connection_state = self.connection_state.clone();
        let connection_state = connection_state.wait_for(Option::is_some).await;
        connection_state
            .ok()
            .and_then(|connection_state| connection_state.clone())
    }

    /// Queues a message. Waits while `pending_max` messages are pending in total, or
    /// `conversation_pending_max` for this recipient. Messages to the same recipient are sent in
    /// the order that these calls return. The returned handle resolves to the response; the message
    /// is sent even if the handle is dropped.
    ///
    /// # Errors
    /// The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    /// [`Error::Displaced`], if the client has terminated. A rejected message is not an error; see
    /// [`SendResult::error`].
    pub async fn send(
        &self,
        to: impl Into<String>,
        body: impl Into<Bytes>,
        options: SendOptions,
    ) -> Result<SendHandle, Error> {
        let to = to.into();
        let permit = self
            .acquire_unless_terminated(self.pending_limit.acquire(&to))
            .await?;
        let id = options.id.unwrap_or_else(|| Uuid::new_v4().to_string());
        let message = Outgoing {
            id: id.clone(),
            to,
            kind: options.kind,
            body: body.into(),
            ttl_ms: options.ttl.map_or(0, |ttl| {
                u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
            }),
            urgent: options.urgent,
            relates_to: options.relates_to.map(Box::new),
            created_at: Moment::now(),
            sent_at_ms: options.sent_at_ms,
        };
        let (reply, response) = oneshot::channel();
        self.send_command(Command::Send(message, reply, permit))
            .await?;
        Ok(SendHandle {
            id,
            response,
            session_state: self.session_state.clone(),
        })
    }

    /// Waits until an accepted message is `Delivered` or `Read`, or has expired. Requires
    /// `Options::watch`. The wait survives reconnects.
    ///
    /// # Errors
    /// - [`Error::Invalid`] if `Options::watch` is not set.
    /// - [`Error::Rejected`] with `ID_TOO_OLD` if the server no longer tracks the message.
    /// - The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    ///   [`Error::Displaced`], if the client has terminated.
    pub async fn wait_status(
        &self,
        response: &SendResult,
        status: Status,
    ) -> Result<SendResult, Error> {
        if response.has_reached(status) {
            return Ok(response.clone());
        }
        if !self.watches_receipts {
            return Err(Error::Invalid(
                "this client does not receive receipts: connect it with Options::watch".to_owned(),
            ));
        }
        let permit = self
            .acquire_unless_terminated(self.status_wait_limit.acquire(&response.to))
            .await?;
        let (reply, receiver) = oneshot::channel();
        self.send_command(Command::WaitStatus(response.clone(), status, reply, permit))
            .await?;
        self.await_reply(receiver).await
    }

    /// Returns the stream of entries in the user's queue. Requires `Options::attach`.
    #[must_use]
    pub fn entries(&self) -> Entries {
        Entries(Arc::clone(&self.entries))
    }

    /// Returns the stream of ephemeral events, such as contacts' presence and typing notifications.
    /// Requires `Options::attach`.
    #[must_use]
    pub fn ephemeral_events(&self) -> EphemeralEvents {
        EphemeralEvents(Arc::clone(&self.ephemeral_events))
    }

    /// Publishes the user's presence to the contacts allowed to see it. They are also notified when
    /// the client terminates. Requires `Options::attach`.
    ///
    /// # Errors
    /// The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    /// [`Error::Displaced`], if the client has terminated.
    pub async fn set_presence(&self, presence: Presence) -> Result<(), Error> {
        self.send_ephemeral(String::new(), ephemeral_event::Event::Presence(presence))
            .await
    }

    /// Requests a contact's presence and sends them `own_presence`. If the contact is online and
    /// allows it, [`ephemeral_events`](Self::ephemeral_events) yields the response.
    ///
    /// # Errors
    /// The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    /// [`Error::Displaced`], if the client has terminated.
    pub async fn probe_presence(
        &self,
        contact: impl Into<String>,
        own_presence: Presence,
    ) -> Result<(), Error> {
        self.send_ephemeral(
            contact.into(),
            ephemeral_event::Event::Presence(own_presence),
        )
        .await
    }

    /// Sends a typing notification to another user. It is dropped if there is no session. Requires
    /// `Options::attach`.
    ///
    /// # Errors
    /// The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    /// [`Error::Displaced`], if the client has terminated.
    pub async fn set_typing(&self, to: impl Into<String>, typing: bool) -> Result<(), Error> {
        self.send_ephemeral(to.into(), ephemeral_event::Event::Typing(typing))
            .await
    }

    async fn send_ephemeral(&self, to: String, event: ephemeral_event::Event) -> Result<(), Error> {
        let event = EphemeralEvent {
            to,
            event: Some(event),
            ..EphemeralEvent::default()
        };
        self.send_command(Command::Ephemeral(event)).await
    }

    /// Subscribes to future receipts.
    #[must_use]
    pub fn receipts(&self) -> Receipts {
        subscribe(&self.receipts).into()
    }

    /// Subscribes to future session events.
    #[must_use]
    pub fn events(&self) -> Events {
        subscribe(&self.events).into()
    }

    /// Acknowledges everything up to `cursor`: the caller has stored it, and the server may delete
    /// it. Cumulative; returns immediately.
    ///
    /// Pass cursors in the order they arrived. If the server is restored twice, later cursors can
    /// be lower than earlier ones.
    pub fn ack(&self, cursor: Cursor) {
        self.ack_target.send_if_modified(|ack_target| {
            let cursor = ack_target.rewind.map(cursor);
            let is_newer = Some(cursor) > ack_target.cursor;
            if is_newer {
                ack_target.cursor = Some(cursor);
            }
            is_newer
        });
    }

    /// Acknowledges receipts up to `revision` for this device. Cumulative; returns immediately.
    pub fn ack_receipts(&self, revision: u64) {
        self.ack_target.send_if_modified(|ack_target| {
            let is_newer = Some(revision) > ack_target.receipt_revision;
            if is_newer {
                ack_target.receipt_revision = Some(revision);
            }
            is_newer
        });
    }

    /// Waits until an acknowledgment up to `cursor` is committed.
    ///
    /// # Errors
    /// - [`Error::Rejected`] if the acknowledgment is permanently rejected, for example with
    ///   `BAD_CURSOR` if the cursor is past the last entry sent.
    /// - The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    ///   [`Error::Displaced`], if the client has terminated.
    pub async fn acked(&self, cursor: Cursor) -> Result<Cursor, Error> {
        let acked = Arc::clone(&self.acked);
        let permit = self
            .acquire_unless_terminated(acked.acquire_owned())
            .await?;
        let (reply, receiver) = oneshot::channel();
        self.send_command(Command::WaitAcked(cursor, reply, permit))
            .await?;
        self.await_reply(receiver).await
    }

    /// Marks a chat as read up to a message, usually a [`&Delivery`](crate::Delivery). The read
    /// mark is sent once that entry has been acknowledged. This call returns once the read mark is
    /// committed.
    ///
    /// # Errors
    /// - [`Error::Rejected`] if the mark is permanently rejected, for example with `NOT_DELIVERED`
    ///   if it is past the last acknowledged entry, or `QUEUE_FULL` if there are too many
    ///   conversations.
    /// - The [termination reason](Self#termination), such as [`Error::Unauthenticated`] or
    ///   [`Error::Displaced`], if the client has terminated.
    pub async fn mark_read(&self, position: impl Into<ReadPosition>) -> Result<Cursor, Error> {
        let position = position.into();
        let permit = self
            .acquire_unless_terminated(self.read_mark_limit.acquire(&position.chat))
            .await?;
        let (reply, receiver) = oneshot::channel();
        self.send_command(Command::MarkRead(position, reply, permit))
            .await?;
        self.await_reply(receiver).await
    }

    /// Waits up to `close_timeout` for acknowledgments to commit, then closes the session. Pending
    /// messages fail with [`Error::Closed`].
    pub async fn close(self) {
        let (reply, receiver) = oneshot::channel();
        if self.send_command(Command::Close(reply)).await.is_ok() {
            // A dropped channel also means that the client has terminated.
            let _ = receiver.await;
        }
    }

    async fn acquire_unless_terminated<T>(
        &self,
        acquire: impl Future<Output = Result<T, AcquireError>>,
    ) -> Result<T, Error> {
        tokio::select! {
            acquire = acquire => acquire.map_err(|_| Error::Closed),
            error = self.ended() => Err(error),
        }
    }

    async fn send_command(&self, command: Command) -> Result<(), Error> {
        match self.commands.send(Box::new(command)).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.ended().await),
        }
    }

    async fn await_reply<T>(&self, reply: oneshot::Receiver<Result<T, Error>>) -> Result<T, Error> {
        match reply.await {
            Ok(result) => result,
            Err(_) => Err(self.ended().await),
        }
    }
}

/// Subscribes to a broadcast channel. The stream is empty if the client has terminated.
fn subscribe<T: Clone>(sender: &broadcast::WeakSender<T>) -> broadcast::Receiver<T> {
    match sender.upgrade() {
        Some(sender) => sender.subscribe(),
        None => broadcast::channel(1).1,
    }
}

/// A future for the final response to a send: accepted or permanently rejected. Retryable
/// rejections are retried automatically.
#[derive(Debug)]
pub struct SendHandle {
    id: String,
    response: oneshot::Receiver<Result<SendResult, Error>>,
    session_state: watch::Receiver<SessionState>,
}

impl SendHandle {
    /// Returns the message id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl Future for SendHandle {
    type Output = Result<SendResult, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(Pin::new(&mut self.response).poll(context)) {
            Ok(result) => result,
            // The task dropped the channel, so the client has terminated.
            Err(_) => Err(match &*self.session_state.borrow() {
                SessionState::Terminated(error) => error.clone(),
                SessionState::Connecting | SessionState::Connected { .. } => Error::Closed,
            }),
        })
    }
}
