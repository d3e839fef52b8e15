//! TCP listener with admission control. It accepts and counts connections and closes idle ones. At
//! capacity, it also evicts connections that do not have a session.
//!
//! Each port limits its open connections, so that clients cannot exhaust the file descriptors that
//! the store needs. A connection that does not make a valid request within
//! [`ListenerLimits::first_request_timeout`] is closed, regardless of how many bytes it has sent.
//!
//! At the limit, a new connection evicts a connection that does not have an [`EvictionGuard`]
//! ([`connection_eviction`] picks the victim); if every connection is pinned, the new connection is
//! closed. Sessions and file transfers pin their connections, and each user gets only a fair share
//! of sessions and transfers, so a single user cannot monopolize a port. [`request_limits`] limits
//! the memory used by a connection's requests, and [`load_shedding`] that of all connections.
//!
//! This module is the only source of client addresses. Behind a trusted proxy ([`proxy_headers`]),
//! [`Connection::address`] and these limits use the address that the proxy reports.

mod connection_eviction;
pub mod http2;
mod load_shedding;
mod proxy_headers;
mod read_backpressure;
pub(crate) mod read_timeout;
mod request_limits;
mod socket;
#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "connects to the server under test"
)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use connection_eviction::{ConnectionTracker, NETWORK_BITS};
use hyper::HeaderMap;
use hyper::http::Extensions;
use load_shedding::MemoryLimit;
pub use load_shedding::Socket;
use parking_lot::Mutex;
pub use proxy_headers::Proxies;
pub use read_backpressure::Backpressure;
use request_limits::OpenRequest;
pub use request_limits::{
    REQUESTS_MAX, SESSION_PATH, UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_REQUESTS_MAX,
    request_service,
};
use roost_base::config::Forwarding;
use roost_base::ids::NodeId;
use roost_base::logging::Throttle;
use roost_base::metrics;
use roost_base::problems::{self, Code};
pub use socket::{listen, local_connect_address};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Interval between keepalives on an idle client connection, for every protocol. By default, nginx
/// and most cloud load balancers close an idle connection after 60 s, and Debian's HAProxy after 50
/// s.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between scans for unpinned connections that have been idle for too long.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before the next accept when the process is out of file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Connection limits of one port.
#[derive(Clone, Copy, Debug)]
pub struct ListenerLimits {
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// Timeout for a connection's first valid request.
    pub first_request_timeout: Duration,
}

/// A bound port.
pub struct Listener {
    socket: TcpListener,
    proxies: Proxies,
    admission: Arc<Admission>,
}

/// Permit for one open connection on a port. Only the task that serves the connection holds it, so
/// it is released as soon as the connection closes.
#[derive(Debug)]
pub struct ConnectionPermit {
    id: u64,
    /// The socket's peer address, or the source address in its PROXY protocol header.
    address: IpAddr,
    clients: Clients,
    admission: Arc<Admission>,
}

/// The clients that use one connection.
#[derive(Debug)]
enum Clients {
    /// A single client, connected directly or through a TCP proxy.
    Single(Arc<ClientState>),
    /// The clients of an HTTP proxy that have open requests, keyed by network. Each client is
    /// limited as if it had its own connection, so it neither inherits another client's login nor
    /// consumes another client's quota.
    Forwarded(Proxies, Mutex<BTreeMap<IpAddr, Weak<ClientState>>>),
}

/// Login state and resource usage of one client on one connection.
#[derive(Debug, Default)]
struct ClientState {
    /// Whether the client has logged in or is another node.
    is_authenticated: AtomicBool,
    /// Number of open requests, excluding sessions.
    requests: AtomicU32,
    /// Number of sessions awaiting admission.
    pending_sessions: AtomicU32,
    /// Bytes of memory held by the client's open requests.
    bytes: AtomicUsize,
    /// Response bytes queued in the connection's buffers.
    unsent_bytes: AtomicUsize,
}

impl ClientState {
    fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }
}

impl ConnectionPermit {
    /// Returns the address and the state of the client that sent a request with these headers.
    fn client(&self, headers: &HeaderMap) -> (IpAddr, Arc<ClientState>) {
        let (proxies, clients) = match &self.clients {
            Clients::Single(client) => return (self.address, Arc::clone(client)),
            Clients::Forwarded(proxies, clients) => (proxies, clients),
        };
        let address = proxies.forwarded_for(self.address, headers);
        self.attribute_to(address);
        let network = network_of(address, NETWORK_BITS);
        let mut clients = clients.lock();
        let client = clients.get(&network).and_then(Weak::upgrade);
        let client = client.unwrap_or_else(|| {
            let client = Arc::default();
            clients.retain(|_, client| client.strong_count() > 0);
            clients.insert(network, Arc::downgrade(&client));
            client
        });
        (address, client)
    }

    /// Reads the client's address from the PROXY protocol header. Returns false if the header is
    /// missing or invalid.
    async fn read_proxy_header(&mut self, stream: &mut TcpStream) -> bool {
        static MISSING_HEADER_LOG: Throttle = Throttle::new();
        match proxy_headers::read_header(stream).await {
            Ok(client) => {
                self.address = client.unwrap_or(self.address);
                self.attribute_to(self.address);
                true
            }
            Err(error) => {
                // Log only invalid data, because a TCP health check closes the connection without
                // sending anything.
                if error.kind() == ErrorKind::InvalidData
                    && let Some(count) = MISSING_HEADER_LOG.record()
                {
                    tracing::warn!(
                        count,
                        "missing or invalid PROXY protocol header from a trusted proxy; check \
                         the [proxy] settings"
                    );
                }
                false
            }
        }
    }

    /// Attributes the connection to the network of `address` for eviction purposes.
    fn attribute_to(&self, address: IpAddr) {
        let mut connections = self.admission.connections.lock();
        connections.tracker.set_address(self.id, address);
    }
}

/// Handle to a connection, for the services that process its requests. Cheap to clone. The default
/// value represents an in-process call, which does not require a login.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    permit: Weak<ConnectionPermit>,
    client: Option<Arc<ClientState>>,
    /// The HTTP request that this handle belongs to.
    request: Option<Arc<OpenRequest>>,
    /// The client's address, as reported by a trusted proxy if there is one. `None` for an
    /// in-process call.
    pub address: Option<IpAddr>,
    /// The peer node, if the certificate identifies one.
    pub node: Option<NodeId>,
    /// Whether the client is a browser. Browsers connect to a node at a different address than
    /// native clients do.
    pub is_browser: bool,
}

/// Protects a connection from eviction until dropped.
#[derive(Debug)]
pub struct EvictionGuard(Weak<ConnectionPermit>);

/// Admission control for one port.
struct Admission {
    port: &'static str,
    limits: ListenerLimits,
    memory_limit: OnceLock<MemoryLimit>,
    connections: Mutex<Connections>,
    /// Notified when a connection closes.
    closed: Notify,
    open_gauge: ::metrics::Gauge,
    /// Rate-limits log lines about connections closed because the port was at capacity.
    overflow_log: Throttle,
}

#[derive(Default)]
struct Connections {
    open: usize,
    next_id: u64,
    tracker: ConnectionTracker,
}

impl Listener {
    /// Binds `address` with the largest backlog that the system allows. After a network failure,
    /// all clients reconnect at the same moment. If the backlog overflows, the kernel drops SYNs,
    /// and those clients retransmit only after a second.
    ///
    /// # Errors
    /// Fails if the port is in use or permission is denied.
    pub fn bind(
        port: &'static str,
        address: SocketAddr,
        limits: ListenerLimits,
    ) -> io::Result<Self> {
        let socket = listen(address)?;
        metrics::CONNECTIONS_LIMIT
            .of(port)
            .set(limits.connections_max as f64);
        let admission = Arc::new(Admission {
            port,
            limits,
            memory_limit: OnceLock::new(),
            connections: Mutex::default(),
            closed: Notify::new(),
            open_gauge: metrics::CONNECTIONS.of(port),
            overflow_log: Throttle::new(),
        });
        Ok(Self {
            socket,
            proxies: Proxies::default(),
            admission,
        })
    }

    /// Binds an additional address that shares this listener's connection count and limits.
    ///
    /// # Errors
    /// Same as [`Listener::bind`].
    pub fn bind_additional(&self, address: SocketAddr) -> io::Result<Self> {
        Ok(Self {
            socket: listen(address)?,
            proxies: Proxies::default(),
            admission: Arc::clone(&self.admission),
        })
    }

    /// Closes the busiest connections, also those of additional addresses, while the process's
    /// resident memory exceeds `bytes_max`. Only the first call has an effect.
    pub fn limit_memory(&self, bytes_max: u64) {
        (self.admission.memory_limit).get_or_init(|| MemoryLimit::new(bytes_max));
    }

    /// Trusts these proxies to report client addresses.
    #[must_use]
    pub fn with_proxies(self, proxies: Proxies) -> Self {
        Self { proxies, ..self }
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// Fails if the socket's address cannot be read.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts connections until `stopped` is canceled; later connections are refused. `serve`
    /// returns the future that serves a connection, which is spawned on `tasks`.
    pub async fn accept<F>(
        self,
        tasks: TaskTracker,
        stopped: CancellationToken,
        serve: impl Fn(Socket, Arc<ConnectionPermit>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let serve = Arc::new(serve);
        let failure_log = Throttle::new();
        let mut idle_scan = tokio::time::interval(IDLE_SCAN_INTERVAL);
        idle_scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let result = tokio::select! {
                () = stopped.cancelled() => return,
                _ = idle_scan.tick() => {
                    self.admission.close_idle();
                    self.admission.shed_load();
                    continue;
                }
                result = self.socket.accept() => result,
            };
            match result {
                Ok((stream, address)) => {
                    if let Some(permit) = self.admission.admit(address.ip()).await
                        && stream.set_nodelay(true).is_ok()
                    {
                        let id = permit.id;
                        let task = self.spawn(stream, permit, &tasks, &stopped, &serve);
                        let mut connections = self.admission.connections.lock();
                        connections.tracker.set_task(id, task);
                    }
                }
                Err(error) if is_client_disconnect(error.kind()) => {}
                Err(error) => {
                    if let Some(count) = failure_log.record() {
                        let port = self.admission.port;
                        tracing::warn!(port, count, %error, "failed to accept connections");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Spawns the task that serves a connection.
    fn spawn<F>(
        &self,
        mut stream: TcpStream,
        mut permit: ConnectionPermit,
        tasks: &TaskTracker,
        stopped: &CancellationToken,
        serve: &Arc<impl Fn(Socket, Arc<ConnectionPermit>) -> F + Send + Sync + 'static>,
    ) -> AbortHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = match self.proxies.forwarding_from(permit.address) {
            Forwarding::Off => tasks.spawn(serve(Socket::new(stream, &permit), Arc::new(permit))),
            Forwarding::XForwardedFor => {
                permit.clients = Clients::Forwarded(self.proxies.clone(), Mutex::default());
                tasks.spawn(serve(Socket::new(stream, &permit), Arc::new(permit)))
            }
            Forwarding::ProxyProtocol => {
                let serve = Arc::clone(serve);
                let stopped = stopped.clone();
                // Read the header inside the task, so that a slow header does not delay other
                // connections and counts toward the first request timeout.
                tasks.spawn(async move {
                    let read_future =
                        stopped.run_until_cancelled(permit.read_proxy_header(&mut stream));
                    if Box::pin(read_future).await == Some(true) {
                        serve(Socket::new(stream, &permit), Arc::new(permit)).await;
                    }
                })
            }
        };
        task.abort_handle()
    }
}

/// Whether the client closed the connection before it was accepted.
fn is_client_disconnect(error: ErrorKind) -> bool {
    matches!(
        error,
        ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::ConnectionRefused
    )
}

impl Admission {
    /// Admits a new connection if there is capacity or another connection can be evicted.
    async fn admit(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionPermit> {
        if !self.ensure_capacity().await {
            self.record_overflow("rejected");
            return None;
        }
        let mut connections = self.connections.lock();
        let id = connections.next_id;
        connections.next_id += 1;
        connections.open += 1;
        connections.tracker.insert(id, address, Instant::now());
        drop(connections);
        self.open_gauge.increment(1.0);
        let admission = Arc::clone(self);
        Some(ConnectionPermit {
            id,
            address,
            clients: Clients::Single(Arc::default()),
            admission,
        })
    }

    /// Returns true once there is capacity. At the limit, evicts an unpinned connection and waits
    /// until its socket is closed. Returns false if all connections are pinned.
    async fn ensure_capacity(&self) -> bool {
        loop {
            // Register for notification before the check, so that a connection that closes between
            // the check and the wait is not missed.
            let closed = self.closed.notified();
            let evicted_task = {
                let mut connections = self.connections.lock();
                if connections.open < self.limits.connections_max {
                    return true;
                }
                let tracker = &mut connections.tracker;
                tracker
                    .eviction_candidate()
                    .and_then(|id| tracker.remove(id))
            };
            match evicted_task {
                Some(task) => task.abort(),
                None => return false,
            }
            self.record_overflow("evicted");
            closed.await;
        }
    }

    /// Closes connections that missed the first request timeout or have been idle for too long.
    fn close_idle(&self) {
        let idle_tasks: Vec<AbortHandle> = {
            let tracker = &mut self.connections.lock().tracker;
            let ids = tracker.idle_connections(self.limits.first_request_timeout);
            ids.into_iter()
                .filter_map(|id| tracker.remove(id))
                .collect()
        };
        for task in idle_tasks {
            task.abort();
            metrics::CLOSED_CONNECTIONS.of("idle_timeout").increment(1);
        }
        self.log_overflow(self.overflow_log.take_due());
    }

    fn exceeded_memory_limit(&self) -> Option<&MemoryLimit> {
        self.memory_limit.get().filter(|it| it.is_exceeded())
    }

    /// Closes a batch of connections if the process uses too much memory.
    fn shed_load(&self) {
        let Some(limit) = self.exceeded_memory_limit() else {
            return;
        };
        let tasks = self.connections.lock().tracker.busiest_tasks();
        for task in &tasks[..tasks.len().div_ceil(load_shedding::BATCH_DIVISOR)] {
            task.abort();
            limit.record_closed();
        }
    }

    fn record_overflow(&self, reason: &'static str) {
        metrics::CLOSED_CONNECTIONS.of(reason).increment(1);
        let description = format_args!("listen.{} has reached its connection limit", self.port);
        problems::record_failure(Code::RequestsRefused, self.port, description);
        self.log_overflow(self.overflow_log.record());
    }

    fn log_overflow(&self, closed: Option<u64>) {
        if let Some(closed) = closed {
            let port = self.port;
            let connections_max = self.limits.connections_max;
            tracing::warn!(
                port,
                connections_max,
                closed,
                "connection limit reached: closing new connections or evicting those without a \
                 session"
            );
        }
    }
}

impl std::fmt::Debug for Admission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admission")
            .field("port", &self.port)
            .finish()
    }
}

impl Connection {
    /// Creates the handle for a non-HTTP connection. HTTP services use
    /// [`Connection::from_extensions`].
    #[must_use]
    pub fn new(permit: &Arc<ConnectionPermit>) -> Self {
        let (address, client) = permit.client(&HeaderMap::new());
        Self::for_client(permit, address, client)
    }

    fn for_client(
        permit: &Arc<ConnectionPermit>,
        address: IpAddr,
        client: Arc<ClientState>,
    ) -> Self {
        Self {
            permit: Arc::downgrade(permit),
            client: Some(client),
            request: None,
            address: Some(address),
            node: None,
            is_browser: false,
        }
    }

    /// Whether the client has logged in or is another node.
    pub fn is_authenticated(&self) -> bool {
        self.client
            .as_ref()
            .is_none_or(|client| client.is_authenticated())
    }

    /// Returns the connection that a request arrived on.
    #[must_use]
    pub fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// Records a valid request, which resets the connection's idle timeout. The connection can
    /// still be evicted if the port is at capacity.
    pub fn record_request(&self) {
        self.with_tracker(|tracker, id| tracker.record_request(id));
    }

    /// Records a successful user login, which raises the client's limit on open requests.
    pub fn record_login(&self) {
        if let Some(client) = &self.client {
            client.is_authenticated.store(true, Ordering::Relaxed);
        }
        self.record_request();
    }

    /// Records the authentication of a node, an administrator or a service account, and pins the
    /// connection for its lifetime.
    pub fn trust(&self) {
        self.record_login();
        self.pin().0 = Weak::new();
    }

    /// Protects the connection from eviction and lifts the size limit on the current request. The
    /// caller must limit the number of pins per user.
    pub fn pin(&self) -> EvictionGuard {
        if let Some(request) = &self.request {
            request.stop_charging_bytes();
        }
        self.with_tracker(ConnectionTracker::pin);
        EvictionGuard(self.permit.clone())
    }

    /// Like [`Connection::pin`], but the request also stops counting toward the limit on open
    /// requests, because it has been admitted under the session limit.
    pub fn pin_session(&self) -> EvictionGuard {
        if let Some(request) = &self.request {
            request.release();
        }
        self.pin()
    }

    fn with_tracker(&self, update: impl FnOnce(&mut ConnectionTracker, u64)) {
        if let Some(permit) = self.permit.upgrade() {
            update(&mut permit.admission.connections.lock().tracker, permit.id);
        }
    }
}

impl EvictionGuard {
    /// Returns the task whose abortion ends the request that the caller is handling: that of the
    /// stream in HTTP/2, and that of the connection in HTTP/1.
    #[must_use]
    pub fn request_task(&self) -> Option<AbortHandle> {
        http2::stream_task().or_else(|| {
            let permit = self.0.upgrade()?;
            let connections = permit.admission.connections.lock();
            connections.tracker.pinned_task(permit.id)
        })
    }

    /// Closes the connection after `delay`, unless it also carries other sessions or transfers.
    pub fn close_unless_shared(&self, delay: Duration) {
        let Some(permit) = self.0.upgrade() else {
            return;
        };
        let connections = permit.admission.connections.lock();
        if let Some(task) = connections.tracker.task_if_pinned_once(permit.id) {
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                task.abort();
            });
        }
    }
}

impl Drop for EvictionGuard {
    fn drop(&mut self) {
        if let Some(permit) = self.0.upgrade() {
            let mut connections = permit.admission.connections.lock();
            connections.tracker.unpin(permit.id);
        }
    }
}

/// Returns the IPv4 address embedded in an IPv6 address by 6to4 (RFC 3056, section 2), Teredo (RFC
/// 4380, section 4) or an IPv4/IPv6 translator (RFC 6052, section 2.1).
#[must_use]
pub fn embedded_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(address) = address else {
        return None;
    };
    let bits = address.to_bits();
    Some(Ipv4Addr::from_bits(match address.segments() {
        [0x2002, ..] => (bits >> 80) as u32,
        [0x2001, 0, ..] => !bits as u32,
        [0x64, 0xff9b, 0, 0, 0, 0, ..] => bits as u32,
        _ => return None,
    }))
}

/// Returns the network of an address: the address itself for IPv4 (even if embedded in IPv6),
/// otherwise the first `bits` bits.
///
/// # Panics
/// Panics if `bits` is not between 1 and 128.
#[must_use]
pub fn network_of(address: IpAddr, bits: u32) -> IpAddr {
    assert!((1..=128).contains(&bits), "invalid prefix length {bits}");
    match embedded_ipv4(address).map_or(address.to_canonical(), IpAddr::V4) {
        IpAddr::V6(address) => {
            let prefix = address.to_bits() & (u128::MAX << (128 - bits));
            Ipv6Addr::from_bits(prefix).into()
        }
        address => address,
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut connections = self.admission.connections.lock();
        connections.open -= 1;
        let task = connections.tracker.remove(self.id);
        drop(connections);
        drop(task);
        self.admission.open_gauge.decrement(1.0);
        self.admission.closed.notify_waiters();
    }
}
