//! The background task: it owns the connection, reconnects, and moves the state between caller and server.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::TryStreamExt as _;
use roost_api::v1::{self, ClientFrame, Status};
use tokio::sync::{OwnedSemaphorePermit, broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::acks::{self, Wanted};
use crate::backoff::Backoff;
use crate::clock::Sleep;
use crate::connection::{Connection, Failure, of_goodbye, of_status};
use crate::error::{ConnectionState, Error};
use crate::limits::Permit;
use crate::message::{Answer, Cursor, Event, Incoming, Outgoing, Receipt, Source};
use crate::options::Options;
use crate::servers::Servers;
use crate::state::{Effect, State};
use crate::tls::Authorities;
use crate::{conversation, read_marks, receipts};

/// Time for the last frames to be sent when the client closes.
const FAREWELL: Duration = Duration::from_millis(500);

/// Commands from the caller. Each command that has to wait in the task holds a permit of its kind.
#[derive(Debug)]
pub(crate) enum Command {
    Send(Outgoing, conversation::Reply, Permit),
    Read(Source, Cursor, read_marks::Reply, Permit),
    WaitStatus(Answer, Status, receipts::Reply, Permit),
    WaitAcked(Cursor, acks::Reply, OwnedSemaphorePermit),
    Signal(v1::EphemeralEvent),
    Close(oneshot::Sender<()>),
}

/// Whether the client has a session.
#[derive(Clone, Debug, Default)]
pub(crate) enum Standing {
    #[default]
    Connecting,
    Up {
        node: String,
    },
    Ended(Error),
}

/// The task's ends of the channels to the caller.
#[derive(Debug)]
pub(crate) struct Caller {
    // A channel has room for 32 items from the beginning. Boxed, they cost an idle client little.
    pub(crate) commands: mpsc::Receiver<Box<Command>>,
    pub(crate) wanted: watch::Receiver<Wanted>,
    pub(crate) wanted_sender: watch::Sender<Wanted>,
    pub(crate) entries: mpsc::Sender<Box<Incoming>>,
    pub(crate) signals: mpsc::Sender<Box<v1::EphemeralEvent>>,
    pub(crate) receipts: broadcast::Sender<Receipt>,
    pub(crate) events: broadcast::Sender<Event>,
    pub(crate) standing: watch::Sender<Standing>,
    pub(crate) trouble: watch::Sender<Option<ConnectionState>>,
    pub(crate) dropped: CancellationToken,
}

/// How the client gets its sessions.
pub(crate) enum Way {
    /// From any of these servers, again and again. The authorities are `None` without TLS.
    Network(Servers, Option<Authorities>),
    /// There is one session, over these streams.
    Once(Connection),
}

pub(crate) struct Driver {
    options: Options,
    caller: Caller,
    state: State,
    backoff: Backoff,
    /// Attach without a cursor, because the server rejected the client's cursor.
    cursor_rejected: bool,
    closing: Option<Closing>,
}

struct Closing {
    deadline: Instant,
    replies: Vec<oneshot::Sender<()>>,
}

/// How a session ended.
enum End {
    Failed(Failure),
    Closed,
}

impl Driver {
    pub(crate) fn new(options: Options, caller: Caller) -> Self {
        Self {
            state: State::new(options.clone(), caller.wanted.clone()),
            backoff: Backoff::new(options.backoff_min, options.backoff_max),
            cursor_rejected: false,
            closing: None,
            options,
            caller,
        }
    }

    pub(crate) async fn run(mut self: Box<Self>, way: Way) {
        let dropped = self.caller.dropped.clone();
        let connected = async {
            match way {
                Way::Network(servers, authorities) => {
                    self.keep_connected(servers, authorities).await
                }
                Way::Once(connection) => self.connect_once(connection).await,
            }
        };
        let error = tokio::select! {
            () = dropped.cancelled() => Error::Closed,
            error = connected => error,
        };
        self.caller
            .standing
            .send_replace(Standing::Ended(error.clone()));
        self.state.fail(&error);
        let _ = self.caller.events.send(Event::Ended(error));
        for reply in self.closing.into_iter().flat_map(|closing| closing.replies) {
            let _ = reply.send(());
        }
        // Commands that arrive too late are dropped with the channel; their callers then read `standing`.
    }

    /// Returns the reason when the only session has ended.
    async fn connect_once(&mut self, connection: Connection) -> Error {
        const SERVER: &str = "this node";
        let (hello, limit) = (self.hello(), self.options.connect_timeout);
        let begin = Box::pin(connection.begin(SERVER, hello, limit));
        let end = match self.meanwhile(begin).await {
            None => End::Closed,
            Some(Err(failure)) => End::Failed(failure),
            Some(Ok((connection, welcome))) => {
                self.connected(welcome);
                self.serve(SERVER, connection).await
            }
        };
        match end {
            End::Closed => Error::Closed,
            End::Failed(Failure::Final(error)) => error,
            End::Failed(Failure::BadCursor(rejection)) => Error::Ended(rejection),
            End::Failed(Failure::Lost(reason) | Failure::Elsewhere { reason, .. }) => {
                Error::Unreachable(reason)
            }
        }
    }

    /// Returns the reason when the client has ended.
    async fn keep_connected(
        &mut self,
        mut servers: Servers,
        authorities: Option<Authorities>,
    ) -> Error {
        let mut failures = 0;
        loop {
            let (first, second) = (servers.next(), servers.peek());
            let (hello, limit) = (self.hello(), self.options.connect_timeout);
            let authorities = authorities.clone();
            // Boxed, because it is far larger than all that a client needs afterwards.
            let connect = Box::pin(Connection::open_either(
                first,
                second.clone(),
                authorities,
                hello,
                limit,
            ));
            let Some((server, opened)) = self.meanwhile(connect).await else {
                return Error::Closed;
            };
            if server == second {
                // The second server has had its turn.
                servers.next();
            }
            let end = match opened {
                Ok((connection, welcome)) => {
                    failures = 0;
                    self.connected(welcome);
                    let end = self.serve(&server, connection).await;
                    self.state.disconnected();
                    end
                }
                Err(failure) => {
                    failures += 1;
                    End::Failed(failure)
                }
            };
            let pause = match end {
                End::Closed => return Error::Closed,
                End::Failed(Failure::Final(error)) => return error,
                End::Failed(Failure::BadCursor(rejection)) if self.cursor_rejected => {
                    return Error::Ended(rejection);
                }
                End::Failed(failure) => self.failed(failure, failures, &mut servers),
            };
            if self.meanwhile(sleep(pause)).await.is_none() {
                return Error::Closed;
            }
        }
    }

    /// The pause before the next attempt.
    fn failed(&mut self, failure: Failure, failures: usize, servers: &mut Servers) -> Duration {
        let (reason, pause) = match failure {
            // After the session or an attempt failed, each other server is tried once without back-off.
            Failure::Lost(reason) if failures < servers.len() => {
                (reason, self.options.backoff_min.mul_f64(rand::random()))
            }
            Failure::Lost(reason) => (reason, self.backoff.pause()),
            Failure::Elsewhere {
                reason,
                servers: others,
                after,
            } => {
                servers.hint(&others);
                (reason, after.max(self.backoff.pause()))
            }
            Failure::BadCursor(rejection) => {
                self.cursor_rejected = true;
                self.state.inbox.reset();
                let _ = self.caller.events.send(Event::CursorReset);
                (rejection.to_string(), Duration::ZERO)
            }
            Failure::Final(error) => (error.to_string(), Duration::ZERO),
        };
        tracing::debug!(reason, ?pause, "no session");
        self.caller.standing.send_replace(Standing::Connecting);
        self.caller
            .trouble
            .send_replace(Some(ConnectionState::Disconnected(reason.clone())));
        let _ = self.caller.events.send(Event::Disconnected { reason });
        pause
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
            }),
            watch: self.options.watch,
            client: self.options.software.clone(),
        }
    }

    fn connected(&mut self, welcome: v1::Welcome) {
        if let Some(to) = welcome.rewind_to {
            let rewind = self.state.rewind(to.into());
            self.caller.wanted_sender.send_modify(|wanted| {
                *wanted = Wanted {
                    cursor: wanted.cursor.map(|cursor| rewind.map(cursor)),
                    receipts: None,
                    rewind,
                };
            });
        }
        self.state.connected(&welcome, Instant::now());
        self.cursor_rejected = false;
        tracing::debug!(node = welcome.node, "session");
        self.caller.trouble.send_replace(None);
        self.caller.standing.send_replace(Standing::Up {
            node: welcome.node.clone(),
        });
        let node = welcome.node;
        let _ = self.caller.events.send(Event::Connected { node });
    }

    async fn serve(&mut self, server: &str, mut connection: Connection) -> End {
        let sleep = Sleep::since_now();
        loop {
            // Time-outs do not count this time. By now the server has closed the connection, or the network has changed.
            if sleep.length() >= self.options.silence_max {
                return End::Failed(Failure::Lost("this machine has slept".to_owned()));
            }
            let now = Instant::now();
            if self.closing.is_some() && self.state.is_flushed() {
                farewell(connection).await;
                return End::Closed;
            }
            let speak = self.state.has_next(now);
            let wakes_at = self.state.wakes_at(now);
            tokio::select! {
                biased;
                frame = connection.inbound.try_next() => match frame {
                    Ok(Some(v1::ServerFrame { frame: Some(frame) })) => {
                        let effect = self.state.take(frame, Instant::now());
                        if let Some(failure) = self.perform(effect) {
                            return End::Failed(failure);
                        }
                    }
                    // A frame of a later protocol version.
                    Ok(Some(v1::ServerFrame { frame: None })) => {}
                    Ok(None) => return End::Failed(Failure::Lost(format!("{server} ended the session"))),
                    Err(status) => return End::Failed(of_status(server, &status)),
                },
                permit = connection.outbound.reserve(), if speak => match permit {
                    Ok(permit) => {
                        if let Some(frame) = self.state.next(now) {
                            permit.send(Box::new(ClientFrame { frame: Some(frame) }));
                        }
                    }
                    Err(_) => return End::Failed(Failure::Lost(format!("{server} closed the stream"))),
                },
                closed = self.local() => if closed {
                    return End::Closed;
                },
                () = sleep_until(wakes_at) => {
                    if let Some(why) = self.state.is_dead(Instant::now()) {
                        return End::Failed(Failure::Lost(format!("{server}: {why}")));
                    }
                }
            }
        }
    }

    fn perform(&mut self, effect: Effect) -> Option<Failure> {
        match effect {
            Effect::None => {}
            Effect::Progress => {
                self.backoff.reset();
                self.caller
                    .trouble
                    .send_if_modified(|trouble| trouble.take().is_some());
            }
            Effect::Rejected(rejection) => {
                // The caller cannot act on POSITION_GAP; the rejection that caused the gap is reported instead.
                if rejection.code != v1::Code::PositionGap {
                    self.caller
                        .trouble
                        .send_replace(Some(ConnectionState::Rejected(rejection)));
                }
            }
            Effect::Tell(event) => {
                let _ = self.caller.events.send(event);
            }
            Effect::Receipts {
                missed_up_to,
                receipts,
            } => {
                if missed_up_to > 0 {
                    let missed = Event::ReceiptsMissed {
                        up_to: missed_up_to,
                    };
                    let _ = self.caller.events.send(missed);
                }
                for receipt in receipts {
                    let _ = self.caller.receipts.send(receipt);
                }
            }
            // If the caller does not read them, they are lost.
            Effect::Signal(signal) => drop(self.caller.signals.try_send(Box::new(signal))),
            Effect::Reconnect(reason) => {
                return Some(Failure::Elsewhere {
                    reason,
                    servers: Vec::new(),
                    after: Duration::ZERO,
                });
            }
            Effect::Goodbye(goodbye) => return Some(of_goodbye(goodbye)),
        }
        None
    }

    /// Runs `future` and serves the caller meanwhile; `None` when the client has closed.
    async fn meanwhile<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            if self.closing.is_some() && self.state.is_flushed() {
                return None;
            }
            tokio::select! {
                biased;
                output = &mut future => return Some(output),
                closed = self.local() => if closed {
                    return None;
                },
            }
        }
    }

    /// Handles one event between the caller and the state; true when `close_timeout` is over. Cancel-safe.
    async fn local(&mut self) -> bool {
        let deadline = self.closing.as_ref().map(|closing| closing.deadline);
        let waiting = !self.state.inbox.is_empty();
        let caller = &mut self.caller;
        tokio::select! {
            // The channel closes when the client is dropped, which also ends the task.
            Some(command) = caller.commands.recv() => self.command(*command),
            Ok(()) = caller.wanted.changed() => {}
            Ok(()) = async { caller.entries.reserve().await.map(drop) }, if waiting => {
                // There is room, and this task is the only sender.
                if let Some(incoming) = self.state.inbox.pop() {
                    let sent = self.caller.entries.try_send(Box::new(incoming));
                    debug_assert!(sent.is_ok());
                }
            }
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => return true,
            else => std::future::pending().await,
        }
        false
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Send(message, reply, permit) => {
                self.state.pipeline.push(message, reply, permit);
            }
            Command::Read(from, up_to, reply, permit) => {
                self.state.reads.push(from, up_to, reply, permit);
                self.state.reads.rewind(&self.caller.wanted.borrow().rewind);
            }
            Command::WaitStatus(response, status, reply, permit) => {
                self.state.ticks.wait(response, status, reply, permit);
            }
            Command::WaitAcked(cursor, reply, permit) => {
                let cursor = self.caller.wanted.borrow().rewind.map(cursor);
                self.state.acks.wait(cursor, reply, permit);
            }
            Command::Signal(signal) => self.state.signals.push(signal),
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

/// Ends the client's stream and lets the last frames leave.
async fn farewell(mut connection: Connection) {
    drop(connection.outbound);
    let drain = async { while let Ok(Some(_)) = connection.inbound.try_next().await {} };
    let _ = timeout(FAREWELL, drain).await;
}
