//! Wake-up signals from the replicas to the outbox relay. They indicate which of the shards that
//! this node leads have outbox rows, and for which destinations.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use roost_base::ids::{OutboxId, ShardId};
use roost_base::metrics;
use tokio::sync::Notify;

/// Signals that the relay has not consumed yet. Each (source, destination) pair is stored only
/// once, no matter how often it is raised. Receipts and copies have separate destinations, so the
/// size is bounded by twice the number of shards that this node leads times the total number of
/// shards.
#[derive(Debug)]
pub struct OutboxSignals {
    raised: Mutex<BTreeSet<(ShardId, OutboxId)>>,
    notify: Notify,
    gauge: ::metrics::Gauge,
}

impl Default for OutboxSignals {
    fn default() -> Self {
        Self {
            raised: Mutex::default(),
            notify: Notify::new(),
            gauge: metrics::OUTBOX_SIGNALS.handle(),
        }
    }
}

impl OutboxSignals {
    /// Signals that a shard that this node leads has outbox rows for a destination.
    pub fn raise(&self, source: ShardId, destination: OutboxId) {
        {
            let mut raised = self.raised.lock();
            raised.insert((source, destination));
            self.gauge.set(raised.len() as f64);
        }
        self.notify.notify_one();
    }

    /// Waits for the next signal. Only one task may call this at a time.
    pub async fn next(&self) -> (ShardId, OutboxId) {
        loop {
            if let Some(pair) = self.take() {
                return pair;
            }
            // A signal raised after `take` is not lost, because `notify_one` stores a permit.
            self.notify.notified().await;
        }
    }

    fn take(&self) -> Option<(ShardId, OutboxId)> {
        let mut raised = self.raised.lock();
        let pair = raised.pop_first()?;
        self.gauge.set(raised.len() as f64);
        Some(pair)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[tokio::test]
    async fn coalesces_signals_until_consumed() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let signals = ::metrics::with_local_recorder(&recorder, OutboxSignals::default);
        let pending = || {
            let text = recorder.handle().render();
            let mut lines = text.lines();
            let value = lines.find_map(|line| line.strip_prefix("roost_replica_outbox_signals "));
            value.map(str::to_owned)
        };
        for _ in 0..3 {
            signals.raise(ShardId(1), OutboxId(2));
            signals.raise(ShardId(1), OutboxId(1));
        }
        assert_eq!(pending().as_deref(), Some("2"));
        assert_eq!(signals.next().await, (ShardId(1), OutboxId(1)));
        assert_eq!(pending().as_deref(), Some("1"));
        assert_eq!(signals.next().await, (ShardId(1), OutboxId(2)));
        assert_eq!(pending().as_deref(), Some("0"));
        assert_eq!(signals.next().now_or_never(), None);
        signals.raise(ShardId(1), OutboxId(2));
        assert_eq!(signals.next().await, (ShardId(1), OutboxId(2)));
    }
}
