//! The memory that a node's sessions share for messages that await a response (contract C7).
//!
//! While the budget is used up, a session that holds more than [`OWN_BYTES`] reads no frames. Its
//! own responses let it continue, so no session waits for another, and nothing is rejected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use roost_base::metrics;
use roost_cluster::replica::ENTRY_OVERHEAD_BYTES;

/// Memory for pending messages with which a session keeps reading, in bytes.
const OWN_BYTES: u64 = 8 * 1024;

/// A node's budget.
pub(super) struct SendBudget {
    bytes_max: u64,
    used_bytes: AtomicU64,
}

/// The memory of one message, which is returned when this is dropped.
pub(super) struct Charge {
    budget: Arc<SendBudget>,
    pub(super) bytes: u64,
}

impl SendBudget {
    pub(super) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            used_bytes: AtomicU64::new(0),
        })
    }

    /// Accounts for a message that has been read, and is `message_bytes` long.
    pub(super) fn charge(self: &Arc<Self>, message_bytes: usize) -> Charge {
        let bytes = message_bytes as u64 + ENTRY_OVERHEAD_BYTES;
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Charge {
            budget: Arc::clone(self),
            bytes,
        }
    }

    /// Updates the metric. Doing that once per batch is cheaper than for each message.
    pub(super) fn record_usage(&self) {
        let used_bytes = self.used_bytes.load(Ordering::Relaxed);
        metrics::SENDING_BYTES.handle().set(used_bytes as f64);
    }

    /// Whether a session whose messages take `held_bytes` may read another frame.
    pub(super) fn allows_reading(&self, held_bytes: u64) -> bool {
        held_bytes <= OWN_BYTES || self.used_bytes.load(Ordering::Relaxed) < self.bytes_max
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        (self.budget.used_bytes).fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
