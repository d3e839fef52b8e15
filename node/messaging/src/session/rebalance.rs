//! Rebalances sessions across nodes. Clients stay on the node that they connected to, so after a
//! rolling update the node that restarted last has no sessions, while another node has twice its
//! share.
//!
//! A node with more than its share redirects some clients every second, starting with those that
//! have been connected the longest. They reconnect to the node with the fewest sessions, or to the
//! one that a load balancer picks. If they keep coming back, the node gives up.

/// Number of sessions by which a node may exceed its share, on top of one sixteenth of that share.
/// A surplus this small is harmless.
const SURPLUS_TOLERANCE: u64 = 50;
/// Number of seconds that it would take to shed the surplus at the initial redirect rate. Nodes
/// learn each other's session counts within a second or two, which is short by comparison, so they
/// never redirect more clients than necessary.
const DECAY_SECONDS: u64 = 100;
/// Number of redirects per surplus session before the node gives up. More than one is needed: with
/// three nodes, a load balancer sends a third of the redirected clients back to this node, along
/// with clients that other nodes redirect.
const REDIRECTS_PER_SURPLUS: u64 = 4;
/// Number of seconds to ignore a new surplus. If all clients disconnect and reconnect at the same
/// time, other nodes may sample their session counts during the gap, which would make this node
/// appear overloaded.
const GRACE_SECONDS: u64 = 5;

/// A node's progress in shedding its surplus.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// The largest surplus since the node was last within its share.
    peak_surplus: u64,
    /// Number of clients redirected since the node was last within its share.
    redirected: u64,
    /// Seconds elapsed since the node was last within its share.
    elapsed_seconds: u64,
}

/// This node's session counts for the last few seconds, oldest first.
#[derive(Debug, Default)]
pub(super) struct LoadHistory([u64; 4]);

impl LoadHistory {
    /// Records the current session count, and returns the count to compare with other nodes. This
    /// is the minimum over the last few seconds, because the other nodes' counts are a few seconds
    /// old too. Otherwise, while clients are connecting to all nodes, each node would appear to
    /// have the most sessions.
    pub(super) fn record(&mut self, local_load: u64) -> u64 {
        self.0[0] = local_load;
        self.0.rotate_left(1);
        self.0.into_iter().fold(local_load, u64::min)
    }
}

impl Rebalancer {
    /// Returns the number of clients to redirect in this second. `peer_loads` holds the session
    /// counts of the other nodes that accept clients.
    pub(super) fn tick(&mut self, local_load: u64, peer_loads: &[u64]) -> u64 {
        let share = (local_load + peer_loads.iter().sum::<u64>()) / (peer_loads.len() as u64 + 1);
        let surplus = local_load.saturating_sub(share);
        if surplus <= share / 16 + SURPLUS_TOLERANCE {
            *self = Self::default();
            return 0;
        }
        self.elapsed_seconds += 1;
        if self.elapsed_seconds <= GRACE_SECONDS {
            return 0;
        }
        self.peak_surplus = self.peak_surplus.max(surplus);
        let remaining = (REDIRECTS_PER_SURPLUS * self.peak_surplus).saturating_sub(self.redirected);
        let count = surplus.div_ceil(DECAY_SECONDS).min(remaining);
        self.redirected += count;
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Session counts of three nodes after a rolling update. The node that restarted last has no
    /// sessions.
    const AFTER_ROLLING_UPDATE: [u64; 3] = [0, 11_250, 18_750];

    /// Regression test: when many clients connected at the same time, the nodes kept redirecting
    /// some of them to each other.
    #[test]
    fn no_redirects_while_all_nodes_fill_evenly() {
        let mut history = LoadHistory::default();
        let mut rebalancer = Rebalancer::default();
        for second in 0..10_u64 {
            let reported_load = 1_000 * second.saturating_sub(2);
            let local_load = history.record(1_000 * second);
            assert_eq!(
                rebalancer.tick(local_load, &[reported_load; 2]),
                0,
                "redirected clients at second {second}"
            );
        }
    }

    /// Regression test: a node redirected clients because the other nodes had sampled their session
    /// counts during a brief moment without clients.
    #[test]
    fn no_redirects_for_brief_dip_on_other_nodes() {
        let mut rebalancer = Rebalancer::default();
        for reported_load in [333, 0, 0, 120, 333].repeat(3) {
            assert_eq!(rebalancer.tick(333, &[reported_load; 2]), 0);
        }
    }

    /// Simulates half an hour in which each node sees the other nodes' counts with a two-second
    /// delay. `choose` picks the new node of the n-th redirected client, given all session counts
    /// and the client's current node. Returns the number of redirects.
    fn simulate(nodes: &mut [u64; 3], choose: impl Fn(u64, &[u64; 3], usize) -> usize) -> u64 {
        let mut rebalancers = [(); 3].map(|()| Rebalancer::default());
        let mut reports = [*nodes; 2];
        let mut redirect_count = 0;
        for second in 0..1800 {
            let reported_load = std::mem::replace(&mut reports[second % 2], *nodes);
            for from in 0..3 {
                let peer_loads = [reported_load[(from + 1) % 3], reported_load[(from + 2) % 3]];
                for _ in 0..rebalancers[from].tick(nodes[from], &peer_loads) {
                    nodes[from] -= 1;
                    nodes[choose(redirect_count, nodes, from)] += 1;
                    redirect_count += 1;
                }
            }
        }
        redirect_count
    }

    #[test]
    fn sessions_rebalance_after_rolling_update() {
        let least_loaded =
            |_, nodes: &[u64; 3], _| (0..3).min_by_key(|node| nodes[*node]).unwrap_or(0);
        let load_balancer = |number: u64, _: &[u64; 3], _| number as usize % 3;
        let mut nodes = AFTER_ROLLING_UPDATE;
        let redirect_count = simulate(&mut nodes, least_loaded);
        assert!(
            nodes.iter().all(|node| (8_500..10_700).contains(node)),
            "{nodes:?}"
        );
        assert!(redirect_count < 9_000, "{redirect_count}");
        assert_eq!(
            simulate(&mut nodes, least_loaded),
            0,
            "the counts must not oscillate"
        );
        let mut nodes = AFTER_ROLLING_UPDATE;
        let redirect_count = simulate(&mut nodes, load_balancer);
        assert!(
            nodes.iter().all(|node| (8_000..11_000).contains(node)),
            "{nodes:?}"
        );
        assert!(redirect_count < 30_000, "{redirect_count}");
    }

    /// A load balancer may keep sending each client back to the same node forever.
    #[test]
    fn gives_up_when_redirected_clients_return() {
        let mut nodes = AFTER_ROLLING_UPDATE;
        let redirect_count = simulate(&mut nodes, |_, _, from| from);
        assert_eq!(
            (nodes, redirect_count),
            (
                AFTER_ROLLING_UPDATE,
                REDIRECTS_PER_SURPLUS * (1_250 + 8_750)
            )
        );
    }

    #[test]
    fn tolerates_small_imbalance() {
        let redirects = |local_load, peer_loads: &[u64]| -> u64 {
            let mut rebalancer = Rebalancer::default();
            let seconds = 0..=GRACE_SECONDS;
            seconds
                .map(|_| rebalancer.tick(local_load, peer_loads))
                .sum()
        };
        assert_eq!(redirects(75, &[0, 0]), 0);
        assert_eq!(
            redirects(5_000, &[]),
            0,
            "a single node should not redirect clients"
        );
        assert_eq!(redirects(1_100, &[1_000, 1_000]), 0);
        assert_eq!(redirects(200, &[0, 0]), 2);
    }
}
