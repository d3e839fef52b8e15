//! Evens out the sessions of the nodes. Clients stay at the node that they have found, so after an update the node that restarted
//! last has none, and another one has twice its share.
//!
//! A node with more than its share sends some clients away each second, the longest connected ones first. They connect to the node
//! with the fewest sessions, or to the one that a load balancer chooses. If that is this one again and again, the node gives up.

/// Sessions by which a node may exceed its share, besides a sixteenth of it. So few are no burden.
const SPARE: u64 = 50;
/// The surplus would be gone after so many seconds at the rate of the first one. Nodes hear of each other's sessions after a second
/// or two, which is short beside it. So they never send away more than necessary.
const SECONDS: u64 = 100;
/// Clients that are sent away for each one too many, before the node gives up. Of three nodes, a load balancer chooses this one again
/// for a third of the clients, and some of the others come from nodes that send clients away, too.
const TRIES: u64 = 4;
/// Seconds for which a surplus is ignored. If all clients leave and come back at once, other nodes may count in between and this one not.
const PATIENCE_SECONDS: u64 = 5;

/// What a node has done so far about its surplus.
#[derive(Debug, Default)]
pub(super) struct Balance {
    /// The largest surplus since the node had its share.
    surplus: u64,
    /// The clients sent away since then.
    sent_away: u64,
    /// The seconds since then.
    seconds: u64,
}

/// This node's sessions in each of the last seconds, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Recent([u64; 4]);

impl Recent {
    /// Notes the sessions of this second, and returns those to compare with other nodes: the fewest of the last seconds. The counts of
    /// the others are that old. While clients arrive at all nodes, each would otherwise seem to have the most.
    pub(super) fn note(&mut self, own: u64) -> u64 {
        self.0[0] = own;
        self.0.rotate_left(1);
        self.0.into_iter().fold(own, u64::min)
    }
}

impl Balance {
    /// How many clients to send away in this second. `others` are the sessions of the other nodes that take clients.
    pub(super) fn next(&mut self, own: u64, others: &[u64]) -> u64 {
        let share = (own + others.iter().sum::<u64>()) / (others.len() as u64 + 1);
        let surplus = own.saturating_sub(share);
        if surplus <= share / 16 + SPARE {
            *self = Self::default();
            return 0;
        }
        self.seconds += 1;
        if self.seconds <= PATIENCE_SECONDS {
            return 0;
        }
        self.surplus = self.surplus.max(surplus);
        let left = (TRIES * self.surplus).saturating_sub(self.sent_away);
        let now = surplus.div_ceil(SECONDS).min(left);
        self.sent_away += now;
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three nodes after a rolling update: the last one has no session.
    const UPDATED: [u64; 3] = [0, 11_250, 18_750];

    /// Regression: when many clients came at once, all nodes sent some of them to the others.
    #[test]
    fn no_client_is_sent_away_while_all_nodes_fill_alike() {
        let (mut recent, mut balance) = (Recent::default(), Balance::default());
        for second in 0..10_u64 {
            let reported = 1_000 * second.saturating_sub(2);
            let own = recent.note(1_000 * second);
            assert_eq!(balance.next(own, &[reported; 2]), 0, "second {second}");
        }
    }

    /// Regression: the other nodes had counted their sessions in a short moment without clients.
    #[test]
    fn no_client_is_sent_away_for_a_short_dip_of_the_others() {
        let mut balance = Balance::default();
        for reported in [333, 0, 0, 120, 333].repeat(3) {
            assert_eq!(balance.next(333, &[reported; 2]), 0);
        }
    }

    /// Plays half an hour, with what each node knew of the others two seconds before. `choose` gives the next node of the n-th client
    /// that is sent away, from the sessions of all nodes and its node until now. Returns the number of these clients.
    fn play(nodes: &mut [u64; 3], choose: impl Fn(u64, &[u64; 3], usize) -> usize) -> u64 {
        let mut balances = [(); 3].map(|()| Balance::default());
        let mut known = [*nodes; 2];
        let mut moved = 0;
        for second in 0..1800 {
            let reported = std::mem::replace(&mut known[second % 2], *nodes);
            for from in 0..3 {
                let others = [reported[(from + 1) % 3], reported[(from + 2) % 3]];
                for _ in 0..balances[from].next(nodes[from], &others) {
                    nodes[from] -= 1;
                    nodes[choose(moved, nodes, from)] += 1;
                    moved += 1;
                }
            }
        }
        moved
    }

    #[test]
    fn sessions_are_even_some_minutes_after_an_update() {
        let emptiest = |_, nodes: &[u64; 3], _| (0..3).min_by_key(|node| nodes[*node]).unwrap_or(0);
        let load_balancer = |number: u64, _: &[u64; 3], _| number as usize % 3;
        let mut nodes = UPDATED;
        let moved = play(&mut nodes, emptiest);
        assert!(
            nodes.iter().all(|node| (8_500..10_700).contains(node)),
            "{nodes:?}"
        );
        assert!(moved < 9_000, "{moved}");
        assert_eq!(play(&mut nodes, emptiest), 0, "they do not swing");
        let mut nodes = UPDATED;
        let moved = play(&mut nodes, load_balancer);
        assert!(
            nodes.iter().all(|node| (8_000..11_000).contains(node)),
            "{nodes:?}"
        );
        assert!(moved < 30_000, "{moved}");
    }

    /// A load balancer may bring each client back to its node for ever.
    #[test]
    fn a_node_gives_up_when_its_clients_come_back() {
        let mut nodes = UPDATED;
        let moved = play(&mut nodes, |_, _, from| from);
        assert_eq!((nodes, moved), (UPDATED, TRIES * (1_250 + 8_750)));
    }

    #[test]
    fn few_sessions_stay_where_they_are() {
        let sent_away = |own, others: &[u64]| -> u64 {
            let mut balance = Balance::default();
            let seconds = 0..=PATIENCE_SECONDS;
            seconds.map(|_| balance.next(own, others)).sum()
        };
        assert_eq!(sent_away(75, &[0, 0]), 0);
        assert_eq!(sent_away(5_000, &[]), 0, "there is no other node");
        assert_eq!(sent_away(1_100, &[1_000, 1_000]), 0);
        assert_eq!(sent_away(200, &[0, 0]), 2);
    }
}
