//! Tests with a scripted name server, simulated hosts and a paused clock.

#![allow(clippy::unwrap_used)]

use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::resolver::{NAMES_MAX, STALE_MAX};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(1);
const SLOW: Duration = Duration::from_secs(5);
const NAME: &str = "chat.test:7400";

/// Hosts that accept connections.
const UP: &str = "192.0.2.1";
const ALSO_UP: &str = "192.0.2.2";
/// A host that refuses connections. All other hosts drop them.
const REFUSING: &str = "192.0.2.3";
const DEAD: &str = "192.0.2.4";

#[derive(Default)]
struct NameServer {
    /// Lookups fail while this is empty.
    addresses: Vec<SocketAddr>,
    delay: Duration,
    lookups: usize,
}

struct Network {
    name_server: Arc<Mutex<NameServer>>,
    connector: Connector,
}

impl Network {
    fn new(hosts: &[&str], delay: Duration) -> Self {
        let name_server = Arc::new(Mutex::new(NameServer::default()));
        let shared = Arc::clone(&name_server);
        let resolver = Resolver::new(Box::new(move |_, finish| {
            let mut server = shared.lock();
            server.lookups += 1;
            let (addresses, delay) = (server.addresses.clone(), server.delay);
            tokio::spawn(async move {
                sleep(delay).await;
                let addresses = Some(addresses).filter(|it| !it.is_empty());
                finish(addresses.ok_or_else(|| io::Error::other("server failure")));
            });
            Ok(())
        }));
        let network = Self {
            name_server,
            connector: Connector {
                resolver,
                ..Connector::new(TIMEOUT)
            },
        };
        network.answer(hosts, delay);
        network
    }

    fn answer(&self, hosts: &[&str], delay: Duration) {
        let address = |host: &&str| SocketAddr::new(host.parse::<IpAddr>().unwrap(), 0);
        let mut server = self.name_server.lock();
        server.addresses = hosts.iter().map(address).collect();
        server.delay = delay;
    }

    /// Returns the host that accepted the connection.
    async fn connect(&self) -> Result<String, io::ErrorKind> {
        let open = async |address: SocketAddr| match &*address.ip().to_string() {
            host @ (UP | ALSO_UP) if address.port() == 7400 => Ok(host.to_owned()),
            REFUSING => Err(io::ErrorKind::ConnectionRefused.into()),
            _ => std::future::pending().await,
        };
        let result = self.connector.connect_with(NAME, open).await;
        result.map_err(|error| error.kind())
    }
}

#[tokio::test(start_paused = true)]
async fn every_address_is_tried_within_the_timeout() {
    let dead: Vec<String> = (1..20).map(|host| format!("2001:db8::{host}")).collect();
    let mut hosts: Vec<&str> = dead.iter().map(String::as_str).collect();
    hosts.extend([DEAD; 20].into_iter().chain([REFUSING, UP]));
    let network = Network::new(&hosts, Duration::ZERO);
    assert_eq!(network.connect().await.as_deref(), Ok(UP));

    network.answer(&[DEAD, REFUSING], Duration::ZERO);
    assert_eq!(network.connect().await, Err(io::ErrorKind::TimedOut));
}

#[tokio::test(start_paused = true)]
async fn address_families_alternate() {
    let network = Network::new(&["2001:db8::1", "2001:db8::2", UP], Duration::ZERO);
    let addresses = network.connector.resolve(NAME).await.unwrap();
    let is_ipv6: Vec<bool> = addresses.iter().map(SocketAddr::is_ipv6).collect();
    assert_eq!(is_ipv6, [true, false, true]);
}

/// Failover relies on this to notice a dead process.
#[tokio::test(start_paused = true)]
async fn refused_connection_fails_without_delay() {
    let network = Network::new(&[REFUSING], Duration::ZERO);
    for _ in 0..2 {
        let started_at = Instant::now();
        let refused = Err(io::ErrorKind::ConnectionRefused);
        assert_eq!(network.connect().await, refused);
        assert!(started_at.elapsed() < ATTEMPT_DELAY / 10);
    }
}

#[tokio::test(start_paused = true)]
async fn retries_start_with_the_next_address_even_if_answers_rotate() {
    let network = Network::new(&[UP, ALSO_UP], Duration::ZERO);
    assert_eq!(network.connect().await.as_deref(), Ok(UP));
    network.answer(&[ALSO_UP, UP], Duration::ZERO);
    assert_eq!(network.connect().await.as_deref(), Ok(ALSO_UP));
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_is_shared_and_outlives_its_callers() {
    let network = Network::new(&[UP], SLOW);
    for _ in 0..4 {
        assert!(timeout(TIMEOUT, network.connect()).await.is_err());
    }
    sleep(SLOW).await;
    assert_eq!(network.name_server.lock().lookups, 1);
    let result = timeout(TIMEOUT, network.connect()).await;
    assert_eq!(result.unwrap().as_deref(), Ok(UP));
}

#[tokio::test(start_paused = true)]
async fn hanging_lookup_times_out_and_is_replaced() {
    let network = Network::new(&[UP], STALE_MAX);
    assert_eq!(network.connect().await, Err(io::ErrorKind::TimedOut));
    network.answer(&[UP], SLOW);
    assert_eq!(network.connect().await.as_deref(), Ok(UP));
}

#[tokio::test(start_paused = true)]
async fn last_good_addresses_outlast_failed_lookups_for_a_limited_time() {
    let network = Network::new(&[UP], Duration::ZERO);
    network.connect().await.unwrap();
    // A connection may last much longer than the limit.
    sleep(2 * STALE_MAX).await;
    network.answer(&[], Duration::ZERO);
    assert_eq!(network.connect().await.as_deref(), Ok(UP));
    assert!(network.connector.resolver.lookup(NAME).await.is_err());
    sleep(2 * STALE_MAX).await;
    assert_eq!(network.connect().await, Err(io::ErrorKind::Other));
}

#[tokio::test(start_paused = true)]
async fn moved_host_is_found_while_its_old_address_is_tried() {
    let network = Network::new(&[UP], Duration::ZERO);
    network.connect().await.unwrap();
    network.answer(&[ALSO_UP], Duration::ZERO);
    assert_eq!(network.connect().await.as_deref(), Ok(ALSO_UP));

    // Like a pod, the host has no address for a while.
    network.answer(&[DEAD], Duration::ZERO);
    network.connect().await.unwrap_err();
    network.answer(&[], Duration::ZERO);
    let (result, ()) = tokio::join!(network.connect(), async {
        sleep(TIMEOUT / 3).await;
        network.answer(&[UP], Duration::ZERO);
    });
    assert_eq!(result.as_deref(), Ok(UP));
}

#[tokio::test(start_paused = true)]
async fn unknown_names_do_not_evict_last_good_addresses() {
    let network = Network::new(&[UP], Duration::ZERO);
    network.connect().await.unwrap();
    network.answer(&[], Duration::ZERO);
    for number in 0..=NAMES_MAX {
        let name = format!("{number}.test:1");
        network.connector.resolve(&name).await.unwrap_err();
    }
    assert_eq!(network.connect().await.as_deref(), Ok(UP));
}

#[tokio::test]
async fn connects_through_the_system_resolver() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let name = format!("localhost:{}", address.port());
    let stream = Connector::new(LOOKUP_TIMEOUT).connect(&name).await.unwrap();
    assert_eq!(stream.peer_addr().unwrap(), address);
    assert_eq!(
        lookup("[::1]:1").await.unwrap(),
        ["[::1]:1".parse().unwrap()]
    );
}
