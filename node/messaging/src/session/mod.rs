//! Sessions: one per device connection, independent of the wire protocol.
//!
//! A session is a single task ([`event_loop`]) that counts against the node's session limit
//! ([`session_limit`]). It handles the client's sends ([`sends`]), pushes queue entries to the
//! client ([`receive`]) within its [`window`] and the node's [`delivery_budget`], and commits the
//! client's acks ([`acks`]). [`ephemeral`] handles best-effort presence and typing events.
//! [`rebalance`] evens out the number of sessions across nodes.
//!
//! The edge only decodes bytes into [`ClientFrame`]s and encodes `ServerFrame`s. All durable
//! state is in the shards. If a session dies, the client can resume on any other node, using its
//! cursor and the ids of its pending messages.

mod acks;
mod delivery_budget;
mod ephemeral;
mod event_loop;
mod handshake;
mod order;
mod outgoing;
mod rebalance;
mod receive;
mod send_budget;
mod sends;
mod session_limit;
mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use delivery_budget::DeliveryBudget;
pub use ephemeral::is_presence_too_long;
use event_loop::{CloseReason, Session, close_reason};
use futures::Stream;
pub use handshake::HELLO_TIMEOUT;
use handshake::Login;
pub use outgoing::Frames;
use outgoing::Outgoing;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use rebalance::{LoadHistory, Rebalancer};
use roost_base::admission_policy::MessageCost;
use roost_base::ids::{CANARY_PREFIX, NodeId, UserId};
use roost_base::{config, metrics};
use roost_cluster::listener::Connection;
use roost_cluster::router;
use roost_cluster::router::{Router, client_errors};
use roost_proto::storage::{NodeRecord, Outcome, Proposal};
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{ClientFrame, Code, Goodbye};
use send_budget::SendBudget;
use session_limit::{OpenSessions, SessionPermit};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::accounts::{Accounts, Identity};
use crate::limiter::Limiter;
use crate::webhooks::before_send::BeforeSendHook;

/// Maximum number of in-flight sends per session: enough for several full batches from a sender
/// with a long round-trip time. Additional sends get a retryable `OVERLOADED`.
const IN_FLIGHT_MAX: u32 = 1024;

/// Maximum number of in-flight sends per session to one recipient, so that a recipient whose shard
/// does not respond leaves capacity for other recipients.
const CONVERSATION_IN_FLIGHT_MAX: u32 = IN_FLIGHT_MAX / 4;

/// Maximum number of entries that a client has been sent but has not acknowledged. This is both the
/// default window and the largest that a client may request. When the window is full, pushes stop
/// until the client sends an ack.
pub const WINDOW_ENTRIES_MAX: u32 = 1024;

/// Maximum window size, in bytes of message bodies. The window holds several maximum-size messages.
/// A single entry that is larger than the window is still sent.
const WINDOW_BYTES_MAX: u64 = 4 << 20;

/// Minimum window size, in bytes. Each additional session that a user opens on a node gets half the
/// window of the previous one, down to this value.
const WINDOW_BYTES_MIN: u64 = 256 << 10;

/// Maximum number of frames buffered for a client that is not reading. Pushes stop when the buffer
/// is half full; the other half leaves space for the responses to [`IN_FLIGHT_MAX`] sends. If the
/// limit is exceeded, the session is closed with `SLOW_CONSUMER`.
const OUTGOING_FRAMES_MAX: usize = 4096;

/// All sessions of this node.
pub struct Sessions {
    /// Routes requests to the shards.
    pub router: Arc<Router>,
    /// The account service, through which sessions log in.
    pub accounts: Arc<Accounts>,
    /// Enforces all users' budgets.
    pub limiter: Arc<Limiter>,
    settings: Arc<SessionSettings>,
    hook: Option<Arc<BeforeSendHook>>,
    open_sessions: Arc<Mutex<OpenSessions>>,
    /// Set during shutdown. Every session then redirects its client to another node.
    is_draining: AtomicBool,
    /// Wakes all sessions on shutdown. For rebalancing, it wakes only the session that has been
    /// waiting on it the longest, which then redirects its client to a node with fewer sessions.
    redirect_signal: Notify,
    tasks: TaskTracker,
}

struct SessionSettings {
    node: String,
    sessions_max: usize,
    queue: config::Queue,
    delivery_budget: Arc<DeliveryBudget>,
    send_budget: Arc<SendBudget>,
    /// [`IN_FLIGHT_MAX`]; lower in tests.
    in_flight_max: u32,
    /// [`CONVERSATION_IN_FLIGHT_MAX`]; lower in tests.
    conversation_in_flight_max: u32,
    /// Timeout for a request to the cluster.
    request_timeout: Duration,
}

impl SessionSettings {
    fn new(config: &config::Config, request_timeout: Duration) -> Self {
        Self {
            node: config.name.clone(),
            sessions_max: config.session.sessions_max,
            queue: config.queue.clone(),
            delivery_budget: DeliveryBudget::new(config.session.delivery_bytes_max()),
            send_budget: SendBudget::new(config.session.send_bytes_max()),
            in_flight_max: IN_FLIGHT_MAX,
            conversation_in_flight_max: CONVERSATION_IN_FLIGHT_MAX,
            request_timeout,
        }
    }
}

/// State shared by the components of one session: its device's identity and its node's services.
struct SessionContext {
    router: Arc<Router>,
    settings: Arc<SessionSettings>,
    limiter: Arc<Limiter>,
    identity: Identity,
    origin: Origin,
    /// Set if the before-send hook checks this session's messages.
    hook: Option<Box<SessionHook>>,
    /// Whether the user has other devices, which get copies of the messages that this device sends.
    /// Updated each time the session attaches.
    has_other_devices: AtomicBool,
    /// See `Welcome.owner_since_ms`.
    owner_since_ms: u64,
    shard_time: order::ShardTime,
    /// Whether the user's lookup budget may be exhausted. Updated each time the session attaches.
    is_lookup_budget_exhausted: AtomicBool,
    /// Tracks work that outlives the session.
    tasks: TaskTracker,
}

struct SessionHook {
    client: Arc<BeforeSendHook>,
    /// Canceled when the session ends, so that a slow answer cannot let a message through after its
    /// sender was suspended.
    closed: CancellationToken,
}

/// The source of a session's messages.
pub(crate) enum Origin {
    Client,
    /// A service account's backend, through the HTTP API.
    Backend,
    /// A webhook, in one chat. Each chat has its own rate limits, so that neither a user nor the
    /// service account can spend the other's.
    Replies {
        payer: UserId,
    },
}

impl SessionContext {
    /// Returns whose rate limits the session's messages count against.
    fn payer(&self) -> &UserId {
        match &self.origin {
            Origin::Replies { payer } => payer,
            Origin::Client | Origin::Backend => &self.identity.user,
        }
    }

    /// Returns the timeout for a request to the cluster.
    fn timeout(&self) -> Duration {
        self.settings.request_timeout
    }

    /// Proposes an encoded command to the shard of the session's own user.
    async fn propose(&self, command: Proposal) -> Result<Outcome, router::Error> {
        let proposal = self
            .router
            .propose_encoded(self.identity.shard, command, self.timeout());
        proposal.await
    }
}

/// The reason for redirecting a client to another node.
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
            Self::Stopping => "the node is shutting down",
            Self::Partitioned => "this node has lost contact with the other nodes",
            Self::Full => {
                "the node has reached its session limit, or you have used up your share of it"
            }
            Self::Imbalanced => "other nodes have fewer sessions",
        }
    }
}

/// The reason why no more frames can be read from a client.
#[derive(Clone, Debug, PartialEq)]
pub enum FrameReadError {
    /// The connection was lost.
    Connection,
    /// The client sent an undecodable frame. The error is sent to the client, which would otherwise
    /// reconnect and resend the same frame.
    Frame(roost_proto::v1::Error),
}

impl Sessions {
    /// Creates the session registry for the router's node. `hook` checks its users' messages.
    #[must_use]
    pub fn new(router: Arc<Router>, hook: Option<BeforeSendHook>) -> Arc<Self> {
        let context = &router.context;
        let settings = SessionSettings::new(&context.config, context.request_timeout);
        let limiter = Limiter::new(Arc::clone(&router), &context.config.session);
        Arc::new(Self {
            accounts: Arc::new(Accounts::new(Arc::clone(&limiter))),
            router,
            settings: Arc::new(settings),
            hook: hook.map(Arc::new),
            limiter,
            open_sessions: Arc::default(),
            is_draining: AtomicBool::new(false),
            redirect_signal: Notify::new(),
            tasks: TaskTracker::new(),
        })
    }

    /// Applies new rate limits to all users.
    pub fn set_rates(&self, settings: &config::Session) {
        self.limiter.rates.reconfigure(settings);
    }

    /// Reports this node's session count to the other nodes, and redirects some clients to those
    /// nodes if this node has more than its share. Never returns.
    pub async fn run_rebalancer(self: Arc<Self>) {
        /// Must be one second, because the rates in [`rebalance`] are per second.
        const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);
        let mut history = LoadHistory::default();
        let mut rebalancer = Rebalancer::default();
        loop {
            tokio::time::sleep(REBALANCE_INTERVAL).await;
            let local_load = self.open_sessions.lock().load;
            self.router.context.health.set_sessions(local_load);
            let peer_loads: Vec<u64> = self
                .router
                .replicas
                .peer_health
                .sessions()
                .into_values()
                .collect();
            for _ in 0..rebalancer.tick(history.record(local_load), &peer_loads) {
                self.redirect_signal.notify_one();
            }
        }
    }

    /// Runs one session in its own task. The session ends when the client disconnects, the returned
    /// frames are dropped, or the node drains. `connection` is notified when the client has logged
    /// in.
    pub fn spawn<S>(self: &Arc<Self>, incoming: S, connection: Connection) -> Frames
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Send + Unpin + 'static,
    {
        self.spawn_for(incoming, connection, Origin::Client)
    }

    /// Like [`Sessions::spawn`], for a session that runs in this process.
    pub(crate) fn spawn_for<S>(
        self: &Arc<Self>,
        mut incoming: S,
        connection: Connection,
        origin: Origin,
    ) -> Frames
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Send + Unpin + 'static,
    {
        let (outgoing, frames) = outgoing::channel(OUTGOING_FRAMES_MAX);
        let sessions = Arc::clone(self);
        self.tasks.spawn(async move {
            let reason = sessions
                .run(&mut incoming, &outgoing, connection, origin)
                .await;
            metrics::SESSIONS_ENDED.of(reason).increment(1);
        });
        frames
    }

    /// Charges the user's rate limit for an ephemeral event that a device sends outside its
    /// session. Returns false if the limit is exceeded.
    pub fn admit_ephemeral_event(&self, identity: &Identity, bytes: usize) -> bool {
        let rates = &self.limiter.rates;
        let fans_out = false;
        let rate = rates.for_device(&identity.user, identity.device);
        rate.is_none_or(|rate| {
            rates
                .try_charge(&rate, MessageCost { bytes, fans_out }, false)
                .is_ok()
        })
    }

    /// Redirects every client to another node, and waits up to `timeout` for the sessions to end.
    pub async fn drain(&self, timeout: Duration) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.redirect_signal.notify_waiters();
        self.tasks.close();
        // Any remaining sessions are disconnected when the listener closes. No messages are lost.
        drop(tokio::time::timeout(timeout, self.tasks.wait()).await);
    }

    async fn run<S>(
        &self,
        incoming: &mut S,
        outgoing: &Outgoing,
        connection: Connection,
        origin: Origin,
    ) -> CloseReason
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Unpin,
    {
        let can_rebalance = AtomicBool::new(false);
        let is_browser = connection.is_browser;
        let redirect_reason = {
            let session = self.serve(incoming, outgoing, connection, origin, &can_rebalance);
            tokio::select! {
                reason = session => return reason,
                redirect_reason = self.wait_for_redirect(&can_rebalance) => redirect_reason,
            }
        };
        self.redirect(outgoing, redirect_reason, is_browser)
    }

    /// Waits until another node could serve the client better, and returns the reason.
    async fn wait_for_redirect(&self, can_rebalance: &AtomicBool) -> RedirectReason {
        let mut partitioned = self.router.watch_partitioned();
        loop {
            // Create the future before checking the flag, so that a shutdown right after the check
            // is not missed.
            let notified = self.redirect_signal.notified();
            if self.is_draining.load(Ordering::SeqCst) {
                return RedirectReason::Stopping;
            }
            tokio::select! {
                () = notified => {}
                Ok(_) = partitioned.wait_for(|partitioned| *partitioned) => {
                    return RedirectReason::Partitioned;
                }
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
        origin: Origin,
        can_rebalance: &AtomicBool,
    ) -> CloseReason
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Unpin,
    {
        let is_browser = connection.is_browser;
        // Boxed, so that a running session does not retain the memory that the handshake needed.
        let handshake = Box::pin(handshake::run(
            &self.accounts,
            &self.settings,
            incoming,
            connection.clone(),
        ));
        let mut session = match handshake.await {
            Ok(Some(mut login)) => {
                let sessions_max = self.settings.sessions_max;
                let user = &login.identity.user;
                let Some(permit) =
                    SessionPermit::try_acquire(&self.open_sessions, sessions_max, user)
                else {
                    return self.redirect(outgoing, RedirectReason::Full, is_browser);
                };
                // The canary is never rebalanced, because it tests this particular node.
                can_rebalance.store(!user.as_str().starts_with(CANARY_PREFIX), Ordering::Relaxed);
                if let Some(start) = &mut login.mode.attach {
                    let share = WINDOW_BYTES_MAX.unbounded_shr(permit.rank as u32);
                    start.window_bytes = start.window_bytes.min(share.max(WINDOW_BYTES_MIN));
                    // A webhook's session must be able to read past a stuck chat.
                    start.frees_credits_on_send =
                        connection.address.is_none() && UserId::is_service(user.as_str());
                }
                outgoing.hold_guards(permit, connection.pin_session());
                self.start_session(login, origin, outgoing)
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

    fn start_session<'a>(
        &self,
        login: Login,
        origin: Origin,
        outgoing: &'a Outgoing,
    ) -> Session<'a> {
        let owner_since_ms = login.welcome.owner_since_ms;
        outgoing.send(Out::Welcome(login.welcome));
        let is_canary = login.identity.user.as_str().starts_with(CANARY_PREFIX);
        let is_checked = matches!(origin, Origin::Client) && !is_canary;
        let hook = self.hook.as_ref().filter(|_| is_checked);
        let context = Arc::new(SessionContext {
            hook: hook.cloned().map(|client| {
                let closed = CancellationToken::new();
                Box::new(SessionHook { client, closed })
            }),
            router: Arc::clone(&self.router),
            settings: Arc::clone(&self.settings),
            limiter: Arc::clone(&self.limiter),
            identity: login.identity,
            origin,
            owner_since_ms,
            shard_time: login.shard_time,
            has_other_devices: AtomicBool::new(login.has_other_devices),
            is_lookup_budget_exhausted: AtomicBool::new(login.is_lookup_budget_exhausted),
            tasks: self.tasks.clone(),
        });
        Session::new(context, login.mode, outgoing)
    }

    fn redirect(
        &self,
        outgoing: &Outgoing,
        redirect_reason: RedirectReason,
        is_browser: bool,
    ) -> CloseReason {
        /// Period over which the clients of a stopping node spread their reconnects.
        const JITTER_MS: u64 = 1_000;
        let placement = self.router.placement();
        let other_nodes = placement.nodes().iter();
        let other_nodes = other_nodes.filter(|(id, _)| **id != self.router.context.node_id);
        let address = |node: &NodeRecord| {
            if is_browser {
                node.web_url.clone()
            } else {
                node.client_address.clone()
            }
        };
        let mut other_nodes: Vec<(&NodeId, String)> =
            other_nodes.map(|(id, node)| (id, address(node))).collect();
        // Clients try the addresses in order. Without shuffling, one node would receive all of this
        // node's sessions.
        other_nodes.shuffle(&mut rand::rng());
        if redirect_reason == RedirectReason::Imbalanced {
            let sessions = self.router.replicas.peer_health.sessions();
            other_nodes.sort_by_key(|(id, _)| sessions.get(id).copied().unwrap_or(u64::MAX));
        }
        let servers = other_nodes.into_iter().map(|(_, address)| address);
        outgoing.send(Out::Goodbye(Goodbye {
            error: Some(client_errors::retryable(
                Code::Redirect,
                redirect_reason.message(),
                0,
            )),
            servers: servers.filter(|address| !address.is_empty()).collect(),
            after_ms: rand::random_range(0..JITTER_MS),
        }));
        "redirect"
    }
}

#[cfg(test)]
mod tests;
