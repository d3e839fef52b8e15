//! Evens out the sessions of the nodes. Clients stay at the node that they have found, so after an update the node that restarted
//! last has none, and another one has twice its share.
//!
//! A node with more than its share sends some clients away each second, the longest connected ones first. They connect to the node
//! with the fewest sessions, or to the one that a load balancer chooses. If that is this one again and again, the node gives up.

/// Sessions by which a node may exceed its share, besides a sixteenth of it. So few are no burden.
const SURPLUS_TOLERANCE: u64 = 50;
/// The surplus would be gone after so many seconds at the rate of the first one. Nodes hear of each other's sessions after a second
/// or two, which is short beside it. So they never send away more than necessary.
const DECAY_SECONDS: u64 = 100;
/// Clients that are sent away for each one too many, before the node gives up. Of three nodes, a load balancer chooses this one again
/// for a third of the clients, and some of the others come from nodes that send clients away, too.
const REDIRECTS_PER_SURPLUS: u64 = 4;
/// Seconds for which a surplus is ignored. If all clients leave and come back at once, other nodes may count in between and this one not.
const GRACE_SECONDS: u64 = 5;

/// What a node has done so far about its surplus.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// The largest surplus since the node had its share.
    surplus: u64,
    /// The clients sent away since then.
    redirected: u64,
    /// The seconds since then.
    seconds: u64,
}

/// This node's sessions in each of the last seconds, the oldest first.
#[derive(Debug, Default)]
pub(super) struct LoadHistory([u64; 4]);

impl LoadHistory {
    /// Notes the sessions of this second, and returns those to compare with other nodes: the fewest of the last seconds. The counts of
    /// the others are that old. While clients arrive at all nodes, each would otherwise seem to have the most.
    pub(super) fn record(&mut self, local_load: u64) -> u64 {
        self.0[0] = local_load;
        self.0.rotate_left(1);
        self.0.into_iter().fold(local_load, u64::min)
    }
}

impl Rebalancer {
    /// How many clients to send away in this second. `others` are the sessions of the other nodes that take clients.
    pub(super) fn tick(&mut self, local_load: u64, others: &[u64]) -> u64 {
        let share = (local_load + others.iter().sum::<u64>()) / (others.len() as u64 + 1);
        let surplus = local_load.saturating_sub(share);
        if surplus <= share / 16 + SURPLUS_TOLERANCE {
            *self = Self::default();
            return 0;
        }
        self.seconds += 1;
        if self.seconds <= GRACE_SECONDS {
            return 0;
        }
        self.surplus = self.surplus.max(surplus);
        let remaining = (REDIRECTS_PER_SURPLUS * self.surplus).saturating_sub(self.redirected);
        let count = surplus.div_ceil(DECAY_SECONDS).min(remaining);
        self.redirected += count;
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three nodes after a rolling update: the last one has no session.
    const AFTER_ROLLING_UPDATE: [u64; 3] = [0, 11_250, 18_750];

    /// Regression: when many clients came at once, all nodes sent some of them to the others.
    #[test]
    fn no_redirects_while_all_nodes_fill_evenly() {
        let (mut history, mut rebalancer) = (LoadHistory::default(), Rebalancer::default());
        for second in 0..10_u64 {
            let reported = 1_000 * second.saturating_sub(2);
            let local_load = history.record(1_000 * second);
            assert_eq!(
                rebalancer.tick(local_load, &[reported; 2]),
                0,
                "second {second}"
            );
        }
    }

    /// Regression: the other nodes had counted their sessions in a short moment without clients.
    #[test]
    fn no_redirects_for_brief_dip_on_other_nodes() {
        let mut rebalancer = Rebalancer::default();
        for reported in [333, 0, 0, 120, 333].repeat(3) {
            assert_eq!(rebalancer.tick(333, &[reported; 2]), 0);
        }
    }

    /// Plays half an hour, with what each node knew of the others two seconds before. `choose` gives the next node of the n-th client
    /// that is sent away, from the sessions of all nodes and its node until now. Returns the number of these clients.
    fn simulate(nodes: &mut [u64; 3], choose: impl Fn(u64, &[u64; 3], usize) -> usize) -> u64 {
        let mut rebalancers = [(); 3].map(|()| Rebalancer::default());
        let mut reports = [*nodes; 2];
        let mut moved = 0;
        for second in 0..1800 {
            let reported = std::mem::replace(&mut reports[second % 2], *nodes);
            for from in 0..3 {
                let others = [reported[(from + 1) % 3], reported[(from + 2) % 3]];
                for _ in 0..rebalancers[from].tick(nodes[from], &others) {
                    nodes[from] -= 1;
                    nodes[choose(moved, nodes, from)] += 1;
                    moved += 1;
                }
            }
        }
        moved
    }

    #[test]
    fn sessions_rebalance_after_rolling_update() {
        let emptiest = |_, nodes: &[u64; 3], _| (0..3).min_by_key(|node| nodes[*node]).unwrap_or(0);
        let load_balancer = |number: u64, _: &[u64; 3], _| number as usize % 3;
        let mut nodes = AFTER_ROLLING_UPDATE;
        let moved = simulate(&mut nodes, emptiest);
        assert!(
            nodes.iter().all(|node| (8_500..10_700).contains(node)),
            "{nodes:?}"
        );
        assert!(moved < 9_000, "{moved}");
        assert_eq!(simulate(&mut nodes, emptiest), 0, "they do not swing");
        let mut nodes = AFTER_ROLLING_UPDATE;
        let moved = simulate(&mut nodes, load_balancer);
        assert!(
            nodes.iter().all(|node| (8_000..11_000).contains(node)),
            "{nodes:?}"
        );
        assert!(moved < 30_000, "{moved}");
    }

    /// A load balancer may bring each client back to its node for ever.
    #[test]
    fn gives_up_when_redirected_clients_return() {
        let mut nodes = AFTER_ROLLING_UPDATE;
        let moved = simulate(&mut nodes, |_, _, from| from);
        assert_eq!(
            (nodes, moved),
            (
                AFTER_ROLLING_UPDATE,
                REDIRECTS_PER_SURPLUS * (1_250 + 8_750)
            )
        );
    }

    #[test]
    fn tolerates_small_imbalance() {
        let redirects = |local_load, others: &[u64]| -> u64 {
            let mut rebalancer = Rebalancer::default();
            let seconds = 0..=GRACE_SECONDS;
            seconds.map(|_| rebalancer.tick(local_load, others)).sum()
        };
        assert_eq!(redirects(75, &[0, 0]), 0);
        assert_eq!(redirects(5_000, &[]), 0, "there is no other node");
        assert_eq!(redirects(1_100, &[1_000, 1_000]), 0);
        assert_eq!(redirects(200, &[0, 0]), 2);
    }
}
