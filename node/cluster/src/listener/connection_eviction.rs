//! Idle timeouts and eviction order for unpinned connections.
//!
//! The connection to evict comes from the network with the most unpinned connections. One network
//! therefore cannot crowd out the others, but thousands of clients behind one proxy can still use
//! all free capacity. Within a network, silent connections (those that have not made a valid
//! request) are evicted first, then the oldest, so that a flood of silent connections does not
//! interrupt a login. The same order breaks ties between networks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::network_of;

/// Length of the IPv6 prefix that ISPs assign to most customers, the equivalent of one IPv4
/// address.
pub(super) const NETWORK_BITS: u32 = 64;

/// Idle timeout for a connection that has made a valid request. Without it, a client could keep
/// responses open indefinitely or read them very slowly. The timeout is long enough for a phone on
/// a poor network to load the web app.
const IDLE_MAX: Duration = Duration::from_secs(300);

/// A network's rank for eviction: its connection count, its next connection to evict, and its
/// address.
type NetworkRank = (usize, Reverse<(bool, u64)>, IpAddr);

/// Tracks the connections of one port for idle timeouts and eviction.
#[derive(Debug, Default)]
pub(super) struct ConnectionTracker {
    connections: BTreeMap<u64, Connection>,
    /// Pinned connections and their pin counts. Pinned connections do not appear in the other
    /// collections.
    pinned: BTreeMap<u64, (u32, Connection)>,
    /// Each network's connections, as (has made a valid request, id) pairs. Ids increase over time.
    networks: BTreeMap<IpAddr, BTreeSet<(bool, u64)>>,
    /// Networks ordered by connection count.
    ranking: BTreeSet<NetworkRank>,
}

#[derive(Debug)]
struct Connection {
    network: IpAddr,
    /// Time at which the connection was accepted or last made a valid request.
    last_active: Instant,
    has_made_request: bool,
    /// Bytes read and written, as far as they have been recorded.
    transferred_bytes: u64,
    /// Set as soon as the task is spawned.
    task: Option<AbortHandle>,
}

impl ConnectionTracker {
    pub(super) fn insert(&mut self, id: u64, address: IpAddr, accepted_at: Instant) {
        let connection = Connection {
            network: network_of(address, NETWORK_BITS),
            last_active: accepted_at,
            has_made_request: false,
            transferred_bytes: 0,
            task: None,
        };
        self.update_network(connection.network, |ids| ids.insert((false, id)));
        self.connections.insert(id, connection);
    }

    /// Removes a connection that is closed or about to be.
    pub(super) fn remove(&mut self, id: u64) -> Option<AbortHandle> {
        self.pinned.remove(&id);
        self.take_unpinned(id)?.task
    }

    pub(super) fn pin(&mut self, id: u64) {
        if let Some((pin_count, _)) = self.pinned.get_mut(&id) {
            *pin_count = pin_count.saturating_add(1);
        } else if let Some(connection) = self.take_unpinned(id) {
            self.pinned.insert(id, (1, connection));
        }
    }

    pub(super) fn unpin(&mut self, id: u64) {
        match self.pinned.remove(&id) {
            Some((1, mut connection)) => {
                (connection.last_active, connection.has_made_request) = (Instant::now(), true);
                self.update_network(connection.network, |ids| ids.insert((true, id)));
                self.connections.insert(id, connection);
            }
            Some((pin_count, connection)) => {
                drop(self.pinned.insert(id, (pin_count - 1, connection)))
            }
            None => {}
        }
    }

    pub(super) fn pinned_task(&self, id: u64) -> Option<AbortHandle> {
        self.pinned.get(&id)?.1.task.clone()
    }

    pub(super) fn task_if_pinned_once(&self, id: u64) -> Option<AbortHandle> {
        let (_, connection) = self.pinned.get(&id).filter(|(count, _)| *count == 1)?;
        connection.task.clone()
    }

    fn take_unpinned(&mut self, id: u64) -> Option<Connection> {
        let connection = self.connections.remove(&id)?;
        self.update_network(connection.network, |ids| {
            ids.remove(&(connection.has_made_request, id))
        });
        Some(connection)
    }

    pub(super) fn record_request(&mut self, id: u64) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.last_active = Instant::now();
            let had_made_request = std::mem::replace(&mut connection.has_made_request, true);
            let network = connection.network;
            self.update_network(network, |ids| {
                ids.remove(&(had_made_request, id)) && ids.insert((true, id))
            });
        }
    }

    /// Moves a connection to the network of the client that a proxy has reported.
    pub(super) fn set_address(&mut self, id: u64, address: IpAddr) {
        if let Some(connection) = self.connections.get_mut(&id) {
            let network = network_of(address, NETWORK_BITS);
            let old_network = std::mem::replace(&mut connection.network, network);
            let key = (connection.has_made_request, id);
            self.update_network(old_network, |ids| ids.remove(&key));
            self.update_network(network, |ids| ids.insert(key));
        }
    }

    pub(super) fn set_task(&mut self, id: u64, task: AbortHandle) {
        if let Some(connection) = self.get_mut(id) {
            connection.task = Some(task);
        }
    }

    /// Adds to the bytes that a connection has read and written, and returns its task.
    pub(super) fn record_transfer(&mut self, id: u64, bytes: u64) -> Option<AbortHandle> {
        let connection = self.get_mut(id)?;
        connection.transferred_bytes += bytes;
        connection.task.clone()
    }

    /// Returns the tasks of the connections, pinned or not, that have recorded a transfer, starting
    /// with those that have transferred the most.
    pub(super) fn busiest_tasks(&self) -> Vec<AbortHandle> {
        let pinned = self.pinned.values().map(|(_, connection)| connection);
        let all = self.connections.values().chain(pinned);
        let mut busiest: Vec<_> = all.filter(|it| it.transferred_bytes > 0).collect();
        busiest.sort_unstable_by_key(|it| Reverse(it.transferred_bytes));
        busiest.iter().filter_map(|it| it.task.clone()).collect()
    }

    fn get_mut(&mut self, id: u64) -> Option<&mut Connection> {
        let pinned = self.pinned.get_mut(&id).map(|(_, connection)| connection);
        self.connections.get_mut(&id).or(pinned)
    }

    /// Returns the connection to evict when the port is at capacity.
    pub(super) fn eviction_candidate(&self) -> Option<u64> {
        let (_, Reverse((_, id)), _) = self.ranking.last()?;
        Some(*id)
    }

    /// Returns the connections that did not make a valid request within `first_request_timeout` of
    /// being accepted, or whose last valid request was at least [`IDLE_MAX`] ago.
    pub(super) fn idle_connections(&self, first_request_timeout: Duration) -> Vec<u64> {
        let is_idle = |connection: &Connection| {
            let timeout = if connection.has_made_request {
                IDLE_MAX
            } else {
                first_request_timeout
            };
            connection.last_active.elapsed() >= timeout
        };
        let idle_entries = self.connections.iter();
        let idle_entries = idle_entries.filter(|(_, connection)| is_idle(connection));
        idle_entries.map(|(id, _)| *id).collect()
    }

    fn update_network<T>(
        &mut self,
        network: IpAddr,
        update: impl FnOnce(&mut BTreeSet<(bool, u64)>) -> T,
    ) {
        let rank = |ids: &BTreeSet<(bool, u64)>| {
            let first = ids.first()?;
            Some((ids.len(), Reverse(*first), network))
        };
        let ids = self.networks.entry(network).or_default();
        let old_rank = rank(ids);
        update(ids);
        let new_rank = rank(ids);
        if new_rank.is_none() {
            self.networks.remove(&network);
        }
        if let Some(old_rank) = old_rank {
            self.ranking.remove(&old_rank);
        }
        self.ranking.extend(new_rank);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().expect("the address should be valid")
    }

    /// Removes all connections and returns them in eviction order.
    fn eviction_order(mut tracker: ConnectionTracker) -> Vec<u64> {
        std::iter::from_fn(|| {
            let id = tracker.eviction_candidate()?;
            tracker.remove(id);
            Some(id)
        })
        .collect()
    }

    #[tokio::test]
    async fn evicts_from_network_with_most_connections() {
        let mut tracker = ConnectionTracker::default();
        // Three addresses in the same IPv6 network.
        let flood = ["2001:db8::1", "2001:db8::2", "2001:db8::3"];
        let others = ["192.0.2.1", "::ffff:192.0.2.2"];
        for (id, text) in (0..).zip(others.iter().chain(&flood)) {
            tracker.insert(id, address(text), Instant::now());
        }
        let order = eviction_order(tracker);
        assert_eq!(order[..2], [2, 3]);
    }

    #[tokio::test]
    async fn evicts_silent_connections_first_then_oldest() {
        let mut tracker = ConnectionTracker::default();
        for id in 0..4 {
            tracker.insert(id, address("192.0.2.1"), Instant::now());
        }
        tracker.record_request(0);
        tracker.record_request(2);
        assert_eq!(eviction_order(tracker), [1, 3, 0, 2]);
    }

    /// Regression test: when networks had equal connection counts, the evicted connection always
    /// came from the network with the highest address, even if it was a health probe.
    #[tokio::test]
    async fn evicts_silent_connection_when_networks_tie() {
        let mut tracker = ConnectionTracker::default();
        for (id, text) in (0..).zip(["fd00::1", "192.0.2.1", "192.0.2.2"]) {
            tracker.insert(id, address(text), Instant::now());
        }
        tracker.record_request(0);
        assert_eq!(eviction_order(tracker), [1, 2, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn valid_request_resets_idle_timeout() {
        const TIMEOUT: Duration = Duration::from_secs(10);
        let mut tracker = ConnectionTracker::default();
        tracker.insert(0, address("192.0.2.1"), Instant::now());
        tracker.insert(1, address("192.0.2.1"), Instant::now());
        tracker.record_request(0);
        tokio::time::advance(TIMEOUT / 2).await;
        tracker.insert(2, address("192.0.2.1"), Instant::now());
        assert_eq!(tracker.idle_connections(TIMEOUT), [0; 0]);
        tokio::time::advance(TIMEOUT / 2).await;
        assert_eq!(tracker.idle_connections(TIMEOUT), [1]);
        tracker.record_request(1);
        tracker.record_request(2);
        tokio::time::advance(IDLE_MAX - TIMEOUT).await;
        assert_eq!(
            tracker.idle_connections(TIMEOUT),
            [0],
            "connection 0 has been idle since its first request"
        );
    }
}
