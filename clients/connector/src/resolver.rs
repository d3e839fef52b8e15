//! Lookups through the system's resolver, and the last good addresses of each name.
//!
//! `getaddrinfo` blocks and cannot be canceled. Each lookup therefore has its own thread, so that a
//! slow name server cannot exhaust a runtime's blocking pool or delay its shutdown. Concurrent
//! callers share one lookup.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io, thread};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for a name lookup. The system's resolver waits 5 s for each name server that is down,
/// and asks at most three.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum number of concurrent name lookups. Further lookups fail, and fall back to the last good
/// addresses.
const LOOKUPS_MAX: usize = 256;

/// Maximum number of names whose last good addresses are kept. At the limit, the least recently
/// used name is evicted, starting with those that have no addresses.
pub(crate) const NAMES_MAX: usize = 4_096;

/// Time for which the lookups of a name can fail before its last good addresses are discarded (RFC
/// 8767, section 5).
pub(crate) const STALE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The addresses of a name, with port 0.
pub(crate) type Answer = io::Result<Vec<SocketAddr>>;
/// Starts a lookup, which passes its answer to the callback.
type Backend = Box<dyn Fn(String, Box<dyn FnOnce(Answer) + Send>) -> io::Result<()> + Send + Sync>;

pub(crate) struct Resolver {
    backend: Backend,
    names: Mutex<HashMap<String, Name>>,
    lookups: Arc<Semaphore>,
}

struct Name {
    last_good: Vec<SocketAddr>,
    /// Start of the first lookup that failed since the last good one.
    failing_since: Option<Instant>,
    /// Number of times that the addresses were used, which selects the first.
    turns: usize,
    /// The most recent lookup.
    lookup: Lookup,
}

#[derive(Clone)]
struct Lookup {
    started_at: Instant,
    answer: watch::Receiver<Option<Answer>>,
}

impl Resolver {
    /// Returns the process's resolver.
    pub(crate) fn system() -> Arc<Self> {
        static SYSTEM: LazyLock<Arc<Resolver>> = LazyLock::new(|| {
            Resolver::new(Box::new(|host, finish| {
                #[allow(clippy::disallowed_methods, reason = "this is the connector")]
                let lookup = move || finish((host, 0).to_socket_addrs().map(Iterator::collect));
                let thread = thread::Builder::new().name("lookup".to_owned());
                thread.spawn(lookup).map(drop)
            }))
        });
        Arc::clone(&SYSTEM)
    }

    pub(crate) fn new(backend: Backend) -> Arc<Self> {
        Arc::new(Self {
            backend,
            names: Mutex::default(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        })
    }

    /// Returns the current addresses of `host:port`.
    pub(crate) async fn lookup(self: &Arc<Self>, address: &str) -> Answer {
        let (host, port) = split(address)?;
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![(ip, port).into()]);
        }
        Ok(with_port(self.start(host)?.wait().await?, port))
    }

    /// Like [`Resolver::lookup`], but falls back to the last good addresses, and rotates the result
    /// by one more position with each call.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        address: &str,
        fallback_delay: Duration,
    ) -> Answer {
        let (host, port) = split(address)?;
        if self.last_good(host).is_some()
            && let Ok(lookup) = self.start(host)
        {
            // A good answer replaces the last good addresses.
            drop(timeout_at(lookup.started_at + fallback_delay, lookup.wait()).await);
        }
        let mut addresses = match self.last_good(host) {
            Some(addresses) => with_port(addresses, port),
            None => self.lookup(address).await?,
        };
        if let Some(name) = self.names.lock().get_mut(host) {
            let first = name.turns % addresses.len();
            addresses.rotate_left(first);
            name.turns = name.turns.wrapping_add(1);
        }
        Ok(addresses)
    }

    fn last_good(&self, host: &str) -> Option<Vec<SocketAddr>> {
        let names = self.names.lock();
        let name = names.get(host)?;
        let is_expired = name
            .failing_since
            .is_some_and(|it| it.elapsed() > STALE_MAX);
        (!name.last_good.is_empty() && !is_expired).then(|| name.last_good.clone())
    }

    /// Starts a lookup, or joins the one in progress unless it is overdue.
    fn start(self: &Arc<Self>, host: &str) -> io::Result<Lookup> {
        let mut names = self.names.lock();
        if let Some(Name { lookup, .. }) = names.get(host)
            && lookup.is_pending()
            && lookup.started_at.elapsed() < LOOKUP_TIMEOUT
        {
            return Ok(lookup.clone());
        }
        let permit = Arc::clone(&self.lookups).try_acquire_owned();
        let permit = permit.map_err(|_| io::Error::other("too many name lookups are pending"))?;
        let (sender, answer) = watch::channel(None);
        let started_at = Instant::now();
        let lookup = Lookup { started_at, answer };
        if names.len() >= NAMES_MAX && !names.contains_key(host) {
            evict(&mut names);
        }
        let name = names.entry(host.to_owned()).or_insert_with(|| Name {
            last_good: Vec::new(),
            failing_since: None,
            turns: 0,
            lookup: lookup.clone(),
        });
        name.lookup = lookup.clone();
        drop(names);

        let (resolver, key) = (Arc::clone(self), host.to_owned());
        let finish = move |answer: Answer| {
            let mut answer = answer.and_then(interleave);
            if let Some(name) = resolver.names.lock().get_mut(&key) {
                name.record(&mut answer, started_at);
            }
            drop(permit);
            sender.send_replace(Some(answer));
        };
        (self.backend)(host.to_owned(), Box::new(finish))?;
        Ok(lookup)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Name {
    /// Records an answer. If the addresses have not changed, they keep their order: a name server
    /// that rotates them could otherwise cancel out the rotation of [`Resolver::resolve`].
    fn record(&mut self, answer: &mut Answer, started_at: Instant) {
        let Ok(addresses) = answer else {
            self.failing_since.get_or_insert(started_at);
            return;
        };
        self.failing_since = None;
        let is_known = |address| self.last_good.contains(address);
        if addresses.len() == self.last_good.len() && addresses.iter().all(is_known) {
            addresses.clone_from(&self.last_good);
        } else {
            self.last_good.clone_from(addresses);
        }
    }
}

impl Lookup {
    fn is_pending(&self) -> bool {
        // The sender is dropped after the answer, or if the lookup's thread could not be started.
        self.answer.has_changed().is_ok() && self.answer.borrow().is_none()
    }

    async fn wait(mut self) -> Answer {
        let answer = timeout(LOOKUP_TIMEOUT, self.answer.wait_for(Option::is_some)).await;
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the name lookup timed out");
        match answer.map_err(timed_out)?.as_deref() {
            Ok(Some(Ok(addresses))) => Ok(addresses.clone()),
            Ok(Some(Err(error))) => Err(io::Error::new(error.kind(), error.to_string())),
            Ok(None) | Err(_) => Err(io::Error::other("failed to start a name lookup")),
        }
    }
}

fn evict(names: &mut HashMap<String, Name>) {
    let least_useful = names
        .iter()
        .min_by_key(|(_, name)| (!name.last_good.is_empty(), name.lookup.started_at));
    if let Some(host) = least_useful.map(|(host, _)| host.clone()) {
        names.remove(&host);
    }
}

/// Splits `host:port`, and removes the brackets around an IPv6 address.
fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':');
    parts
        .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))
}

fn with_port(mut addresses: Vec<SocketAddr>, port: u16) -> Vec<SocketAddr> {
    addresses.iter_mut().for_each(|it| it.set_port(port));
    addresses
}

/// Alternates between IPv6 and IPv4, starting with the system's choice (RFC 8305, section 4).
fn interleave(addresses: Vec<SocketAddr>) -> Answer {
    let no_address = || io::Error::other("the name has no address");
    let prefers_ipv6 = addresses.first().ok_or_else(no_address)?.is_ipv6();
    let (preferred, other): (Vec<_>, Vec<_>) = addresses
        .iter()
        .partition(|it| it.is_ipv6() == prefers_ipv6);
    let pairs = (0..addresses.len()).flat_map(|index| [preferred.get(index), other.get(index)]);
    Ok(pairs.flatten().copied().collect())
}
