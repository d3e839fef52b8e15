//! [`Client`], the handle that a caller uses.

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

use crate::acks::Wanted;
use crate::clock::Moment;
use crate::connection::Connection;
use crate::driver::{Caller, Command, Driver, Standing, Way};
use crate::error::{ConnectionState, Error};
use crate::limits::Bound;
use crate::message::{Answer, Cursor, Event, Incoming, Outgoing, Receipt, Source};
use crate::options::{Options, SendOptions};
use crate::servers::Servers;
use crate::streams::{Entries, Events, Receipts, Signals};

/// Commands queued for the background task.
const COMMANDS_MAX: usize = 256;
/// Entries queued for the caller. The window limits what waits behind them.
const ENTRIES_MAX: usize = 64;
/// Signals queued for the caller. Further ones are lost.
const SIGNALS_MAX: usize = 1024;
/// How far slow streams may fall behind before they are told that they lag.
struct Lags {
    receipts_max: usize,
    events_max: usize,
}

const OF_NETWORK: Lags = Lags {
    receipts_max: 4096,
    events_max: 256,
};
/// A server has a client for each of its sessions, and a stream takes its memory at once.
const OF_SERVER: Lags = Lags {
    receipts_max: 16,
    events_max: 4,
};
/// Read marks without an answer. Beyond this number [`Client::mark_read`] waits.
const READS_MAX: usize = 1024;
/// The same for one conversation.
const CONVERSATION_READS_MAX: usize = 256;
/// Callers that wait for an acknowledgement. Beyond this number [`Client::acked`] first waits for room.
const ACKED_MAX: usize = 1024;

/// A device's session with the cluster. Dropping it ends the session at once; [`close`](Self::close) flushes first.
#[derive(Debug)]
pub struct Client {
    commands: mpsc::Sender<Box<Command>>,
    wanted: watch::Sender<Wanted>,
    entries: Arc<Mutex<mpsc::Receiver<Box<Incoming>>>>,
    signals: Arc<Mutex<mpsc::Receiver<Box<EphemeralEvent>>>>,
    receipts: broadcast::WeakSender<Receipt>,
    events: broadcast::WeakSender<Event>,
    standing: watch::Receiver<Standing>,
    trouble: watch::Receiver<Option<ConnectionState>>,
    pending: Bound,
    open: Bound,
    reads: Bound,
    acked: Arc<Semaphore>,
    watches: bool,
    _task: DropGuard,
}

impl Client {
    /// Starts the client. It connects, and reconnects, in the background until it ends. Needs a tokio runtime.
    ///
    /// # Errors
    /// When the options are invalid. An unreachable server is not an error.
    pub fn connect(options: Options) -> Result<Self, Error> {
        options.check()?;
        let servers = Servers::new(&options.servers)?;
        let authorities = servers.authorities(&options.trust)?;
        let way = Way::Network(servers, authorities);
        Ok(Self::start(options, way, &OF_NETWORK))
    }

    /// Starts a client for a server that speaks another protocol with its own clients. The client has one session over these
    /// streams, and ends with it. `options.servers` are not used.
    ///
    /// # Errors
    /// When the options are invalid.
    pub fn connect_once(
        options: Options,
        outbound: mpsc::Sender<Box<ClientFrame>>,
        inbound: impl Stream<Item = ServerFrame> + Send + 'static,
    ) -> Result<Self, Error> {
        options.check()?;
        let inbound = inbound.map(Ok).boxed();
        let way = Way::Once(Connection { outbound, inbound });
        Ok(Self::start(options, way, &OF_SERVER))
    }

    fn start(options: Options, way: Way, lags: &Lags) -> Self {
        let (commands, command_receiver) = mpsc::channel(COMMANDS_MAX);
        let (wanted, wanted_receiver) = watch::channel(Wanted::default());
        let (entry_sender, entries) = mpsc::channel(ENTRIES_MAX);
        let (signal_sender, signals) = mpsc::channel(SIGNALS_MAX);
        let (receipts, _) = broadcast::channel(lags.receipts_max);
        let (events, _) = broadcast::channel(lags.events_max);
        let (standing_sender, standing) = watch::channel(Standing::default());
        let (trouble_sender, trouble) = watch::channel(None);
        let dropped = CancellationToken::new();
        let client = Self {
            commands,
            wanted: wanted.clone(),
            entries: Arc::new(Mutex::new(entries)),
            signals: Arc::new(Mutex::new(signals)),
            receipts: receipts.downgrade(),
            events: events.downgrade(),
            standing,
            trouble,
            pending: Bound::new(
                options.pending_max,
                options.conversation_pending_max,
                options.standing_max,
            ),
            open: Bound::new(options.open_max, options.conversation_open_max, 0),
            reads: Bound::new(READS_MAX, CONVERSATION_READS_MAX, 0),
            acked: Arc::new(Semaphore::new(ACKED_MAX)),
            watches: options.watch,
            _task: dropped.clone().drop_guard(),
        };
        let caller = Caller {
            commands: command_receiver,
            wanted: wanted_receiver,
            wanted_sender: wanted,
            entries: entry_sender,
            signals: signal_sender,
            receipts,
            events,
            standing: standing_sender,
            trouble: trouble_sender,
            dropped,
        };
        tokio::spawn(Box::new(Driver::new(options, caller)).run(way));
        client
    }

    /// Waits until the client has a session, and returns the name of the node.
    ///
    /// # Errors
    /// When the client has ended.
    pub async fn ready(&self) -> Result<String, Error> {
        let mut standing = self.standing.clone();
        let standing = standing
            .wait_for(|standing| !matches!(standing, Standing::Connecting))
            .await;
        match standing.as_deref() {
            Ok(Standing::Up { node }) => Ok(node.clone()),
            Ok(Standing::Ended(error)) => Err(error.clone()),
            Ok(Standing::Connecting) | Err(_) => Err(Error::Closed),
        }
    }

    /// Waits until the client has ended, and returns the reason.
    pub async fn ended(&self) -> Error {
        let mut standing = self.standing.clone();
        let standing = standing
            .wait_for(|standing| matches!(standing, Standing::Ended(_)))
            .await;
        match standing.as_deref() {
            Ok(Standing::Ended(error)) => error.clone(),
            _ => Error::Closed,
        }
    }

    /// The current problem, if there is one.
    #[must_use]
    pub fn trouble(&self) -> Option<ConnectionState> {
        self.trouble.borrow().clone()
    }

    /// Waits until there is a problem, and returns it; `None` when the client has ended.
    pub async fn troubled(&self) -> Option<ConnectionState> {
        let mut trouble = self.trouble.clone();
        let trouble = trouble.wait_for(Option::is_some).await;
        trouble.ok().and_then(|trouble| trouble.clone())
    }

    /// Queues a message. Waits while `pending_max` messages are unanswered, or `conversation_pending_max` to this
    /// recipient. Messages to one recipient are sent in the order in which these calls return. The returned handle
    /// gives the answer; the message is sent even if the handle is dropped.
    ///
    /// # Errors
    /// When the client has ended.
    pub async fn send(
        &self,
        to: impl Into<String>,
        body: impl Into<Bytes>,
        options: SendOptions,
    ) -> Result<SendHandle, Error> {
        let to = to.into();
        let permit = self.unless_ended(self.pending.room(&to)).await?;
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
            about: options.about.map(Box::new),
            made: Moment::now(),
            sent_at_ms: options.sent_at_ms,
        };
        let (reply, response) = oneshot::channel();
        self.command(Command::Send(message, reply, permit)).await?;
        Ok(SendHandle {
            id,
            answer: response,
            standing: self.standing.clone(),
        })
    }

    /// Waits until an accepted message is `Delivered` or `Read`, or has expired. Needs a client with `Options::watch`.
    /// Reconnects do not end the wait.
    ///
    /// # Errors
    /// When the client does not watch receipts, the server no longer remembers the message, or the client has ended.
    pub async fn wait_status(&self, response: &Answer, status: Status) -> Result<Answer, Error> {
        if response.has_reached(status) {
            return Ok(response.clone());
        }
        if !self.watches {
            return Err(Error::Invalid(
                "this client does not receive receipts: connect it with Options::watch".to_owned(),
            ));
        }
        let permit = self.unless_ended(self.open.room(&response.to)).await?;
        let (reply, settled) = oneshot::channel();
        self.command(Command::WaitStatus(response.clone(), status, reply, permit))
            .await?;
        self.reply(settled).await
    }

    /// The entries of the user's own queue. Needs a client with `Options::attach`.
    #[must_use]
    pub fn entries(&self) -> Entries {
        Entries(Arc::clone(&self.entries))
    }

    /// Who of the user's contacts is online, and who is writing to the user. Needs a client with `Options::attach`.
    #[must_use]
    pub fn signals(&self) -> Signals {
        Signals(Arc::clone(&self.signals))
    }

    /// Shows the user's presence to the contacts that may see it. They also learn when the client has ended. Needs a client
    /// with `Options::attach`.
    ///
    /// # Errors
    /// When the client has ended.
    pub async fn set_presence(&self, presence: Presence) -> Result<(), Error> {
        self.signal(String::new(), ephemeral_event::Event::Presence(presence))
            .await
    }

    /// Asks a contact for his presence. [`signals`](Self::signals) yields the answer, if he is online and allows it. He is told the
    /// given presence of this user.
    ///
    /// # Errors
    /// When the client has ended.
    pub async fn ask_presence(&self, of: impl Into<String>, own: Presence) -> Result<(), Error> {
        self.signal(of.into(), ephemeral_event::Event::Presence(own))
            .await
    }

    /// Tells another user whether this one is writing a message to him. Lost without a session. Needs a client with
    /// `Options::attach`.
    ///
    /// # Errors
    /// When the client has ended.
    pub async fn set_typing(&self, to: impl Into<String>, typing: bool) -> Result<(), Error> {
        self.signal(to.into(), ephemeral_event::Event::Typing(typing))
            .await
    }

    async fn signal(&self, to: String, signal: ephemeral_event::Event) -> Result<(), Error> {
        let signal = EphemeralEvent {
            to,
            event: Some(signal),
            ..EphemeralEvent::default()
        };
        self.command(Command::Signal(signal)).await
    }

    /// Receipts that arrive from now on.
    #[must_use]
    pub fn receipts(&self) -> Receipts {
        subscribe(&self.receipts).into()
    }

    /// Events of the session from now on.
    #[must_use]
    pub fn events(&self) -> Events {
        subscribe(&self.events).into()
    }

    /// Acknowledges everything up to `cursor`: the caller has stored it, and the server may delete it. Cumulative;
    /// returns at once.
    ///
    /// Pass cursors in the order in which they arrived. If the server is restored twice, later
    /// cursors can be lower than earlier ones.
    pub fn ack(&self, cursor: Cursor) {
        self.wanted.send_if_modified(|wanted| {
            let cursor = wanted.rewind.map(cursor);
            let newer = Some(cursor) > wanted.cursor;
            if newer {
                wanted.cursor = Some(cursor);
            }
            newer
        });
    }

    /// Acknowledges receipts up to `revision` for this device. Cumulative; returns at once.
    pub fn ack_receipts(&self, revision: u64) {
        self.wanted.send_if_modified(|wanted| {
            let newer = Some(revision) > wanted.receipts;
            if newer {
                wanted.receipts = Some(revision);
            }
            newer
        });
    }

    /// Waits until an acknowledgement up to `cursor` is committed.
    ///
    /// # Errors
    /// When the acknowledgement was rejected permanently, or the client has ended.
    pub async fn acked(&self, cursor: Cursor) -> Result<Cursor, Error> {
        let acked = Arc::clone(&self.acked);
        let permit = self.unless_ended(acked.acquire_owned()).await?;
        let (reply, committed) = oneshot::channel();
        self.command(Command::WaitAcked(cursor, reply, permit))
            .await?;
        self.reply(committed).await
    }

    /// Tells the user or group `from` that all messages up to `up_to` were read. The mark is sent when the
    /// acknowledgement up to `up_to` is committed. This call returns when the mark is committed.
    ///
    /// # Errors
    /// When the mark was rejected permanently, or the client has ended.
    pub async fn mark_read(&self, from: impl Into<Source>, up_to: Cursor) -> Result<Cursor, Error> {
        let from = from.into();
        let permit = self.unless_ended(self.reads.room(&from.from)).await?;
        let (reply, marked) = oneshot::channel();
        self.command(Command::Read(from, up_to, reply, permit))
            .await?;
        self.reply(marked).await
    }

    /// Waits until acknowledgements are committed, at most `close_timeout`, and ends the session. Unanswered messages
    /// get [`Error::Closed`].
    pub async fn close(self) {
        let (reply, closed) = oneshot::channel();
        if self.command(Command::Close(reply)).await.is_ok() {
            // A channel dropped without an answer also means that the client has ended.
            let _ = closed.await;
        }
    }

    async fn unless_ended<T>(
        &self,
        room: impl Future<Output = Result<T, AcquireError>>,
    ) -> Result<T, Error> {
        tokio::select! {
            room = room => room.map_err(|_| Error::Closed),
            error = self.ended() => Err(error),
        }
    }

    async fn command(&self, command: Command) -> Result<(), Error> {
        match self.commands.send(Box::new(command)).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.ended().await),
        }
    }

    async fn reply<T>(&self, reply: oneshot::Receiver<Result<T, Error>>) -> Result<T, Error> {
        match reply.await {
            Ok(result) => result,
            Err(_) => Err(self.ended().await),
        }
    }
}

/// After the client has ended the stream is empty.
fn subscribe<T: Clone>(sender: &broadcast::WeakSender<T>) -> broadcast::Receiver<T> {
    match sender.upgrade() {
        Some(sender) => sender.subscribe(),
        None => broadcast::channel(1).1,
    }
}

/// The future answer to one send. It is final: accepted, or rejected permanently. The client retries retryable rejections itself.
#[derive(Debug)]
pub struct SendHandle {
    id: String,
    answer: oneshot::Receiver<Result<Answer, Error>>,
    standing: watch::Receiver<Standing>,
}

impl SendHandle {
    /// The message's id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl Future for SendHandle {
    type Output = Result<Answer, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(Pin::new(&mut self.answer).poll(context)) {
            Ok(result) => result,
            // The task has dropped the channel: the client has ended.
            Err(_) => Err(match &*self.standing.borrow() {
                Standing::Ended(error) => error.clone(),
                Standing::Connecting | Standing::Up { .. } => Error::Closed,
            }),
        })
    }
}
