//! Work that no user is waiting for leaves a node on a common tick, so that it shares packets and
//! log entries: acks, read marks, receipts and the acks of receipts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_proto::peer::GrantCredits;
use tokio::time::{Instant, sleep_until};

use crate::peer::Peers;

/// Minimum interval between ticks.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// A node's tick, and the receipt acks that are waiting for it.
pub struct Background {
    peers: Arc<dyn Peers>,
    /// The upcoming tick or, if nothing is waiting, the previous one.
    tick: Mutex<Option<Instant>>,
    /// At most one for each of the node's attachments, by its id.
    receipt_acks: Mutex<BTreeMap<u64, (NodeId, GrantCredits)>>,
}

impl Background {
    pub(super) fn new(peers: Arc<dyn Peers>) -> Self {
        Self {
            peers,
            tick: Mutex::default(),
            receipt_acks: Mutex::default(),
        }
    }

    /// Returns the time of the next tick. On an idle node, that is now.
    pub fn next_tick(&self) -> Instant {
        let mut tick = self.tick.lock();
        let now = Instant::now();
        let next = match *tick {
            Some(upcoming) if upcoming >= now => upcoming,
            Some(previous) => now.max(previous + TICK_INTERVAL),
            None => now,
        };
        *tick.insert(next)
    }

    /// Sends a receipt ack on the next tick, unless a higher one replaces it.
    pub(super) fn queue_receipt_ack(self: &Arc<Self>, node: NodeId, ack: GrantCredits) {
        let mut acks = self.receipt_acks.lock();
        if acks.is_empty() {
            let background = Arc::clone(self);
            tokio::spawn(async move {
                sleep_until(background.next_tick()).await;
                // Keep the lock, so that a detach cannot overtake its ack.
                let mut acks = background.receipt_acks.lock();
                for (node, ack) in std::mem::take(&mut *acks).into_values() {
                    background.peers.grant(node, ack);
                }
            });
        }
        let (_, queued) = acks.entry(ack.attachment).or_insert((node, ack));
        queued.receipt_revision = queued.receipt_revision.max(ack.receipt_revision);
    }

    /// Sends the queued receipt ack of an attachment that is about to end.
    pub(super) fn flush_receipt_ack(&self, attachment: u64) {
        if let Some((node, ack)) = self.receipt_acks.lock().remove(&attachment) {
            self.peers.grant(node, ack);
        }
    }
}
