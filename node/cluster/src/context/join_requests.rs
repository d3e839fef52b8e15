//! Nodes that ask to join the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::types::NodeId;
use roost_proto::storage::NodeRecord;
use tokio::time::Instant;

/// Maximum number of nodes that wait here. The others wait for their turn.
const NEWCOMERS_MAX: usize = 64;
/// A node that has not asked for this long no longer waits here.
const ASKS_WITHIN: Duration = Duration::from_secs(3);
/// How often [`Newcomers::asks_again`] looks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The nodes that have introduced themselves to this node and are not of its cluster. Each asks again until the meta shard
/// has admitted it.
#[derive(Debug, Default)]
pub struct Newcomers(Mutex<BTreeMap<NodeId, Newcomer>>);

#[derive(Debug)]
struct Newcomer {
    record: NodeRecord,
    asked: Instant,
    /// Why it was not admitted yet.
    rejection: Option<String>,
}

impl Newcomer {
    fn still_asks(&self) -> bool {
        self.asked.elapsed() < ASKS_WITHIN
    }
}

impl Newcomers {
    /// Notes that a node asks to join. Returns what it waits for, as a text for its operator.
    pub fn ask(&self, node: NodeId, record: NodeRecord) -> String {
        let asked = Instant::now();
        let mut waiting = self.0.lock();
        waiting.retain(|_, newcomer| newcomer.still_asks());
        if waiting.len() >= NEWCOMERS_MAX && !waiting.contains_key(&node) {
            return "many other nodes are joining; it is its turn later".to_owned();
        }
        let newcomer = waiting.entry(node).or_insert_with(|| Newcomer {
            record: NodeRecord::default(),
            asked,
            rejection: None,
        });
        (newcomer.record, newcomer.asked) = (record, asked);
        let rejection = newcomer.rejection.clone();
        rejection.unwrap_or_else(|| "the cluster is asked to admit it".to_owned())
    }

    /// The nodes that wait.
    #[must_use]
    pub fn waiting(&self) -> Vec<NodeRecord> {
        let waiting = self.0.lock();
        let waiting = waiting.values().filter(|newcomer| newcomer.still_asks());
        waiting.map(|newcomer| newcomer.record.clone()).collect()
    }

    /// Waits until a node asks once more. Returns `false` if it no longer waits here: its host may run with the old disk again.
    pub async fn asks_again(&self, node: NodeId) -> bool {
        let since = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.0.lock().get(&node).filter(|it| it.still_asks()) {
                Some(newcomer) if newcomer.asked > since => return true,
                Some(_) => {}
                None => return false,
            }
        }
    }

    /// Notes the answer for a node: `None` if it was admitted, otherwise the reason.
    pub fn answer(&self, node: NodeId, rejection: Option<String>) {
        let mut waiting = self.0.lock();
        match rejection {
            None => drop(waiting.remove(&node)),
            Some(_) => {
                if let Some(newcomer) = waiting.get_mut(&node) {
                    newcomer.rejection = rejection;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(seed: u8) -> NodeId {
        NodeId::from_random([seed; 16])
    }

    /// Regression: a node's old disk was back, and was given up for the request of an empty one that had ended a second before.
    #[tokio::test(start_paused = true)]
    async fn an_earlier_request_does_not_show_that_a_node_still_runs() {
        let newcomers = Newcomers::default();
        let ask = || newcomers.ask(node(1), NodeRecord::default());
        ask();
        let (asks, _) = tokio::join!(newcomers.asks_again(node(1)), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            ask()
        });
        assert!(asks);
        assert!(!newcomers.asks_again(node(1)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_newcomer_waits_until_it_is_admitted_or_gone() {
        let newcomers = Newcomers::default();
        let ask = |seed| newcomers.ask(node(seed), NodeRecord::default());
        assert!(ask(1).contains("is asked"));
        newcomers.answer(node(1), Some("its name is taken".to_owned()));
        assert_eq!(ask(1), "its name is taken");
        assert_eq!(newcomers.waiting().len(), 1);
        newcomers.answer(node(1), None);
        assert!(newcomers.waiting().is_empty());

        for seed in 0..NEWCOMERS_MAX as u8 {
            ask(seed);
        }
        assert!(ask(200).contains("its turn later"));
        tokio::time::advance(ASKS_WITHIN).await;
        assert!(newcomers.waiting().is_empty(), "they no longer ask");
        assert!(ask(200).contains("is asked"));
        assert_eq!(newcomers.waiting().len(), 1);
    }
}
