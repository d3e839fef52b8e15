//! Sessions: each is one connection of a device, independent of the protocol.
//!
//! A session is one task ([`event_loop`]) in one of the node's [`slots`]. It sends ([`sends`]), receives ([`receive`]: its attachment and window)
//! and acknowledges ([`acks`]). [`ephemeral`] may be lost: who is online, and who writes. [`rebalance`] evens out the sessions of the
//! nodes.
//! The edge only turns bytes into [`ClientFrame`]s, and [`ServerFrame`]s into bytes. All lasting state is in the shards: if a
//! session dies, the client continues at any other node, from its cursor and with its unanswered ids.

mod acks;
mod ephemeral;
mod event_loop;
mod handshake;
mod outgoing;
mod rebalance;
mod receive;
mod sends;
mod slots;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use event_loop::{CloseReason, Session, close_reason};
use futures::Stream;
pub use handshake::HELLO_TIMEOUT;
use handshake::Login;
pub use outgoing::Frames;
use outgoing::Outgoing;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use rebalance::{LoadHistory, Rebalancer};
use roost_base::admission::MessageCost;
use roost_base::types::{CANARY_PREFIX, NodeId, UserId};
use roost_base::{config, metrics};
use roost_cluster::listener::Connection;
use roost_cluster::router;
use roost_cluster::router::{Router, client_errors};
use roost_proto::storage::{NodeRecord, Outcome, Proposal};
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{ClientFrame, Code, Goodbye};
use slots::{OpenSessions, Slot};
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use crate::accounts::{Accounts, Identity};
use crate::limiter::Limiter;

/// Maximum number of sends of one session that wait for their answer: several full batches for a sender with long round trips.
/// Beyond it, further sends get the retryable `OVERLOADED`.
const IN_FLIGHT_MAX: u32 = 1024;

/// The same for sends to one recipient, so that a recipient whose shard does not answer leaves room for other recipients.
const CONVERSATION_IN_FLIGHT_MAX: u32 = IN_FLIGHT_MAX / 4;

/// Entries that may be sent to a client before it acknowledges them: the default window, and the largest that a client may ask
/// for. At a full window, pushes stop until the client acknowledges.
pub const WINDOW_ENTRIES_MAX: u32 = 1024;

/// The same in bytes of message bodies. It holds several of the largest messages, and a single larger entry is still sent.
const WINDOW_BYTES_MAX: u64 = 4 << 20;

/// The largest window of a session within this process, in entries and in bytes. A webhook looks
/// this far ahead for chats that are not stuck. The bytes exceed one user's default burst.
pub const LOCAL_WINDOW_MAX: (u32, u64) = (4096, 16 << 20);

/// Each further session of a user on a node gets half the window of the one before, down to this.
const WINDOW_BYTES_MIN: u64 = 256 << 10;

/// Frames that wait for a client that does not read. At half of it, pushes stop; the other half has room for the answers to
/// [`IN_FLIGHT_MAX`] sends. Beyond it the session ends with `SLOW_CONSUMER`.
const OUTGOING_FRAMES_MAX: usize = 4096;

/// All sessions of this node.
pub struct Sessions {
    /// The way to every shard.
    pub router: Arc<Router>,
    /// The accounts of all users. Sessions log in here.
    pub accounts: Arc<Accounts>,
    /// The budgets of all users.
    pub limiter: Arc<Limiter>,
    settings: Arc<SessionSettings>,
    open: Arc<Mutex<OpenSessions>>,
    /// Set when the node stops. Every session then sends its client to another node.
    is_draining: AtomicBool,
    /// Wakes all sessions when the node stops, or the one that has waited for the longest time, which then sends its client to a
    /// node with fewer sessions.
    redirect_signal: Notify,
    tasks: TaskTracker,
}

struct SessionSettings {
    node: String,
    sessions_max: usize,
    queue: config::Queue,
    /// [`IN_FLIGHT_MAX`]; lower in tests.
    in_flight_max: u32,
    /// [`CONVERSATION_IN_FLIGHT_MAX`]; lower in tests.
    conversation_in_flight_max: u32,
    /// Time-out of a request to the cluster.
    request_timeout: Duration,
}

impl SessionSettings {
    fn new(config: &config::Config, request_timeout: Duration) -> Self {
        Self {
            node: config.name.clone(),
            sessions_max: config.session.sessions_max,
            queue: config.queue.clone(),
            in_flight_max: IN_FLIGHT_MAX,
            conversation_in_flight_max: CONVERSATION_IN_FLIGHT_MAX,
            request_timeout,
        }
    }
}

/// What the parts of one session share: the identity of its device, and the services of its node.
struct SessionContext {
    router: Arc<Router>,
    settings: Arc<SessionSettings>,
    limiter: Arc<Limiter>,
    identity: Identity,
    /// Whether the user has other devices, which get copies of what this device sends. Each attachment tells it anew.
    has_other_devices: AtomicBool,
    /// Whether the user's lookup budget may be spent. Each attachment updates it.
    is_restricted: AtomicBool,
    /// For work that continues after the session has ended.
    tasks: TaskTracker,
}

impl SessionContext {
    /// Time-out of a request to the cluster.
    fn timeout(&self) -> Duration {
        self.settings.request_timeout
    }

    /// Proposes an encoded command to the shard of the session's own user.
    async fn propose(&self, command: Proposal) -> Result<Outcome, router::Error> {
        let proposed = self
            .router
            .propose_encoded(self.identity.shard, command, self.timeout());
        proposed.await
    }
}

/// Why a client is better served by another node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RedirectReason {
    Stopping,
    Partitioned,
    Full,
    Imbalanced,
}

impl RedirectReason {
    fn message(self) -> &'static str {
        match self {
            Self::Stopping => "the node is stopping",
            Self::Partitioned => "this node has lost contact with the other nodes",
            Self::Full => {
                "the node has reached its maximum number of sessions, or your share of it"
            }
            Self::Imbalanced => "other nodes have fewer sessions",
        }
    }
}

/// Why no further frame of a client can be read.
#[derive(Clone, Debug, PartialEq)]
pub enum FrameReadError {
    /// The connection broke.
    Connection,
    /// The client sent something that cannot be decoded. The error is sent to the client: without it, the client would connect
    /// again and send the same.
    Frame(roost_proto::v1::Error),
}

impl Sessions {
    /// No sessions yet, at the node of this router.
    #[must_use]
    pub fn new(router: Arc<Router>) -> Arc<Self> {
        let context = &router.context;
        let settings = SessionSettings::new(&context.config, context.request_timeout);
        let limiter = Limiter::new(Arc::clone(&router), &context.config.session);
        Arc::new(Self {
            accounts: Arc::new(Accounts::new(Arc::clone(&limiter))),
            router,
            settings: Arc::new(settings),
            limiter,
            open: Arc::default(),
            is_draining: AtomicBool::new(false),
            redirect_signal: Notify::new(),
            tasks: TaskTracker::new(),
        })
    }

    /// Changes the rates of all users.
    pub fn set_rates(&self, settings: &config::Session) {
        self.limiter.rates.reconfigure(settings);
    }

    /// Tells the other nodes how many sessions there are, and sends some clients to them if there are too many. Never returns.
    pub async fn run_rebalancer(self: Arc<Self>) {
        /// The rates of [`rebalance`] are for a second.
        const TICK: Duration = Duration::from_secs(1);
        let (mut recent, mut balance) = (LoadHistory::default(), Rebalancer::default());
        loop {
            tokio::time::sleep(TICK).await;
            let local_load = self.open.lock().load;
            self.router.context.health.set_sessions(local_load);
            let others: Vec<u64> = self
                .router
                .replicas
                .peer_health
                .sessions()
                .into_values()
                .collect();
            for _ in 0..balance.tick(recent.record(local_load), &others) {
                self.redirect_signal.notify_one();
            }
        }
    }

    /// Runs one session in a task of its own. The session ends when the client leaves, when the returned frames are dropped, or
    /// when the node drains. `connection` is told when the client has logged in.
    pub fn spawn<S>(self: &Arc<Self>, mut incoming: S, connection: Connection) -> Frames
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Send + Unpin + 'static,
    {
        let (outgoing, frames) = outgoing::channel(OUTGOING_FRAMES_MAX);
        let sessions = Arc::clone(self);
        self.tasks.spawn(async move {
            let reason = sessions.run(&mut incoming, &outgoing, connection).await;
            metrics::SESSIONS_ENDED.of(reason).increment(1);
        });
        frames
    }

    /// Counts a signal that a device sends without its session in the rate of its user. False if it is over the rate.
    pub fn admit_ephemeral_event(&self, identity: &Identity, bytes: usize) -> bool {
        let (rates, fans_out) = (&self.limiter.rates, false);
        let rate = rates.for_device(&identity.user, identity.device);
        rate.is_none_or(|rate| {
            rates
                .try_charge(&rate, MessageCost { bytes, fans_out }, false)
                .is_ok()
        })
    }

    /// Sends every client to another node, and waits until the sessions have ended, at most `within`.
    pub async fn drain(&self, timeout: Duration) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.redirect_signal.notify_waiters();
        self.tasks.close();
        // The remaining sessions are cut when the listener closes. No message is lost by that.
        drop(tokio::time::timeout(timeout, self.tasks.wait()).await);
    }

    async fn run<S>(
        &self,
        incoming: &mut S,
        outgoing: &Outgoing,
        connection: Connection,
    ) -> CloseReason
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Unpin,
    {
        let can_rebalance = AtomicBool::new(false);
        let is_browser = connection.is_browser;
        let redirect_reason = {
            let session = self.serve(incoming, outgoing, connection, &can_rebalance);
            tokio::select! {
                reason = session => return reason,
                redirect_reason = self.wait_for_redirect(&can_rebalance) => redirect_reason,
            }
        };
        self.redirect(outgoing, redirect_reason, is_browser)
    }

    /// Returns when other nodes can serve a client better than this one, with the reason.
    async fn wait_for_redirect(&self, can_rebalance: &AtomicBool) -> RedirectReason {
        let mut partitioned = self.router.watch_partitioned();
        loop {
            // Made before the check, so that it hears of a stop that comes after the check.
            let notified = self.redirect_signal.notified();
            if self.is_draining.load(Ordering::SeqCst) {
                return RedirectReason::Stopping;
            }
            tokio::select! {
                () = notified => {}
                Ok(_) = partitioned.wait_for(|partitioned| *partitioned) => return RedirectReason::Partitioned,
            }
            if can_rebalance.load(Ordering::Relaxed) && !self.is_draining.load(Ordering::SeqCst) {
                return RedirectReason::Imbalanced;
            }
        }
    }

    async fn serve<S>(
        &self,
        incoming: &mut S,
        outgoing: &Outgoing,
        connection: Connection,
        can_rebalance: &AtomicBool,
    ) -> CloseReason
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Unpin,
    {
        let is_browser = connection.is_browser;
        // Boxed, so that a running session does not keep the memory that opening it needed.
        let opening = Box::pin(handshake::open(
            &self.accounts,
            &self.settings,
            incoming,
            connection.clone(),
        ));
        let mut session = match opening.await {
            Ok(Some(mut login)) => {
                let (sessions_max, user) = (self.settings.sessions_max, &login.identity.user);
                let Some(slot) = Slot::try_acquire(&self.open, sessions_max, user) else {
                    return self.redirect(outgoing, RedirectReason::Full, is_browser);
                };
                // The canary tests this node.
                can_rebalance.store(!user.as_str().starts_with(CANARY_PREFIX), Ordering::Relaxed);
                let is_webhook = connection.address.is_none() && UserId::is_service(user.as_str());
                if let Some(start) = login.purpose.attach.as_mut().filter(|_| !is_webhook) {
                    let share = WINDOW_BYTES_MAX.unbounded_shr(slot.rank as u32);
                    start.window_bytes = start.window_bytes.min(share.max(WINDOW_BYTES_MIN));
                }
                outgoing.hold(slot, connection.pin_session());
                self.start_session(login, outgoing)
            }
            Ok(None) => return "closed",
            Err(error) => {
                let reason = close_reason(error.code());
                outgoing.send(Out::Goodbye(Goodbye {
                    error: Some(error),
                    ..Goodbye::default()
                }));
                return reason;
            }
        };
        session.run(incoming).await
    }

    fn start_session<'a>(&self, login: Login, outgoing: &'a Outgoing) -> Session<'a> {
        outgoing.send(Out::Welcome(login.welcome));
        let context = Arc::new(SessionContext {
            router: Arc::clone(&self.router),
            settings: Arc::clone(&self.settings),
            limiter: Arc::clone(&self.limiter),
            identity: login.identity,
            has_other_devices: AtomicBool::new(login.has_other_devices),
            is_restricted: AtomicBool::new(login.is_restricted),
            tasks: self.tasks.clone(),
        });
        Session::new(context, login.purpose, outgoing)
    }

    fn redirect(
        &self,
        outgoing: &Outgoing,
        redirect_reason: RedirectReason,
        is_browser: bool,
    ) -> CloseReason {
        /// Clients of a stopping node connect again at random times within this period.
        const JITTER_MS: u64 = 1_000;
        let placement = self.router.placement();
        let others = placement.nodes().iter();
        let others = others.filter(|(id, _)| **id != self.router.context.node_id);
        let address = |node: &NodeRecord| {
            if is_browser {
                node.web_url.clone()
            } else {
                node.client_address.clone()
            }
        };
        let mut others: Vec<(&NodeId, String)> =
            others.map(|(id, node)| (id, address(node))).collect();
        // Clients try the first one first. If all did so with the same one, it would get the sessions of the whole node.
        others.shuffle(&mut rand::rng());
        if redirect_reason == RedirectReason::Imbalanced {
            let sessions = self.router.replicas.peer_health.sessions();
            others.sort_by_key(|(id, _)| sessions.get(id).copied().unwrap_or(u64::MAX));
        }
        let servers = others.into_iter().map(|(_, address)| address);
        outgoing.send(Out::Goodbye(Goodbye {
            error: Some(client_errors::retryable(
                Code::Redirect,
                redirect_reason.message(),
                0,
            )),
            servers: servers.filter(|address| !address.is_empty()).collect(),
            after_ms: rand::random_range(0..JITTER_MS),
        }));
        "go_elsewhere"
    }
}

#[cfg(test)]
mod tests;
