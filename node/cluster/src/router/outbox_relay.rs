//! The outbox relay, which forwards outbox rows from the shards that this node leads to their
//! destination shards.
//!
//! Rows are sent in order. The destination applies each row exactly once, because it keeps a
//! watermark per source. Rows are removed at the source only after the destination has committed
//! them. Each (source, destination) pair has its own relay, so a dead destination does not delay
//! other destinations. Receipts and message copies also have separate relays
//! ([`OutboxId`]), because a destination that is low on disk space accepts receipts but
//! not copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use roost_base::failpoints::Failpoint;
use roost_base::ids::{OutboxId, ShardId};
use roost_base::{failpoints, metrics};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    Done, Inbound, InboundItem, OutboxHead, OutboxTrim, Outcome, Proposal, command, outcome,
};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::fan_out_pacer::{FanOutPacer, is_burst};
use super::{BatchLimit, Error, Router};
use crate::replica::Replica;
use crate::replica::proposal_encoding::{encode, encode_lingering};

/// Maximum number of rows per command to the destination.
const ROWS_MAX: usize = 256;
/// Maximum bytes of receipts per command to the destination, unless a single receipt is larger. A
/// row may list thousands of ranges, and the command must fit into the destination's proposal
/// queue.
const ROWS_BYTES_MAX: u64 = 32 * 1024;
/// Timeout for one attempt to reach the destination.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum backoff after a failed attempt.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// Number of delivered rows, and time without new rows, after which the relay proposes a trim
/// itself. Normally, the source's next log entry has removed the rows long before.
const TRIM_ROWS: u64 = 1024;
const TRIM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for which the destination delays messages to batch them, in milliseconds.
const MESSAGE_LINGER_MS: u32 = 10;
/// Maximum number of pending sent copies that are delayed like receipts.
const LINGERING_COPIES_MAX: u64 = 16;

type Route = (ShardId, OutboxId);

/// Spawns a task for each route that has rows. Runs until dropped.
pub async fn run(router: Arc<Router>) {
    let relays = Arc::new(Relays::default());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let pacer = Arc::new(FanOutPacer::new(u32::try_from(cpus).unwrap_or(u32::MAX)));
    loop {
        let route = router.replicas.outbox.next().await;
        let Some(signal) = relays.start_or_wake(route) else {
            continue;
        };
        let router = Arc::clone(&router);
        let relays = Arc::clone(&relays);
        let context = Arc::clone(&router.context);
        let pacer = Arc::clone(&pacer);
        context.spawn(async move {
            loop {
                if let Some(replica) = router.replicas.get(route.0) {
                    let relay = OutboxRelay::new(&router, &pacer, &replica, route.1);
                    relay.run(&signal).await;
                }
                if relays.try_finish(route) {
                    break;
                }
            }
        });
    }
}

/// The running relays, each with the signal that notifies it of new rows. Bounded by 2 × (shards
/// that this node leads) × (total shards).
#[derive(Default)]
struct Relays(Mutex<BTreeMap<Route, Arc<WakeSignal>>>);

#[derive(Default)]
struct WakeSignal {
    raised: AtomicBool,
    notify: Notify,
}

impl Relays {
    /// Returns the signal for a new relay if none is running for the route. Otherwise wakes the
    /// running relay and returns `None`.
    fn start_or_wake(&self, route: Route) -> Option<Arc<WakeSignal>> {
        let mut running_relays = self.0.lock();
        if let Some(signal) = running_relays.get(&route) {
            signal.raised.store(true, Ordering::Relaxed);
            signal.notify.notify_one();
            return None;
        }
        let signal = Arc::<WakeSignal>::default();
        running_relays.insert(route, Arc::clone(&signal));
        update_gauge(&running_relays);
        Some(signal)
    }

    /// Returns true if the relay may exit, or false if it was signaled and must check for rows
    /// again.
    fn try_finish(&self, route: Route) -> bool {
        let mut running_relays = self.0.lock();
        let raised = running_relays.get(&route);
        let raised = raised.is_some_and(|signal| signal.raised.swap(false, Ordering::Relaxed));
        if !raised {
            running_relays.remove(&route);
            update_gauge(&running_relays);
        }
        !raised
    }
}

fn update_gauge(running_relays: &BTreeMap<Route, Arc<WakeSignal>>) {
    metrics::OUTBOX_RELAYS
        .handle()
        .set(running_relays.len() as f64);
}

/// Forwards the rows of one outbox to their destination.
struct OutboxRelay<'a> {
    router: &'a Router,
    pacer: &'a FanOutPacer,
    replica: &'a Replica,
    /// The destination, as identified in the outbox.
    destination: OutboxId,
    /// The number of the last row that the destination has committed.
    committed: u64,
    copies_limit: BatchLimit,
}

impl<'a> OutboxRelay<'a> {
    fn new(
        router: &'a Router,
        pacer: &'a FanOutPacer,
        replica: &'a Replica,
        destination: OutboxId,
    ) -> Self {
        Self {
            router,
            pacer,
            replica,
            destination,
            committed: 0,
            copies_limit: BatchLimit::default(),
        }
    }

    /// Forwards rows until none remain or this node no longer leads the source shard. The next
    /// leader picks up any remaining rows.
    async fn run(mut self, signal: &WakeSignal) {
        let mut backoff = BACKOFF_RANGE.0;
        while self.replica.group().leader_info().borrow().role == crate::raft::Role::Leader {
            match self.step(signal).await {
                Ok(true) => backoff = BACKOFF_RANGE.0,
                Ok(false) => return,
                Err(error) => {
                    let source = self.replica.shard();
                    tracing::debug!(
                        %source,
                        destination = %self.destination,
                        %error,
                        "failed to forward outbox rows"
                    );
                    metrics::OUTBOX_RETRIES.handle().increment(1);
                    tokio::time::sleep(backoff).await;
                    backoff = (backoff * 2).min(BACKOFF_RANGE.1);
                }
            }
        }
    }

    /// Forwards one batch or removes delivered rows. Returns false if there was nothing to do.
    async fn step(&mut self, signal: &WakeSignal) -> Result<bool, Error> {
        let head = self.head()?;
        // Start after the removed rows, because their tombstones cost as much to scan as live rows.
        self.committed = self.committed.max(head.trimmed_number);
        let untrimmed_rows = self.committed - head.trimmed_number;
        if untrimmed_rows >= TRIM_ROWS {
            self.trim().await?;
        }
        let new_rows = head.next_number.saturating_sub(self.committed + 1);
        if new_rows > 0 && self.forward(new_rows, signal).await? {
            self.replica
                .trim_outbox_later(self.destination, self.committed);
            return Ok(true);
        }
        if untrimmed_rows == 0 {
            return Ok(false);
        }
        let wake = tokio::time::timeout(TRIM_TIMEOUT, signal.notify.notified()).await;
        if wake.is_err() && self.head()?.trimmed_number < self.committed {
            self.trim().await?;
        }
        Ok(true)
    }

    fn head(&self) -> Result<OutboxHead, Error> {
        let head = crate::replica::reader(&self.replica.view()).outbox_head(self.destination);
        head.map_err(|error| Error::Internal(error.to_string()))
    }

    /// Forwards one batch, out of at most `new_rows` rows. Returns false if there were none.
    async fn forward(&mut self, new_rows: u64, signal: &WakeSignal) -> Result<bool, Error> {
        if !self.destination.is_copy_outbox() && new_rows < ROWS_MAX as u64 {
            tokio::time::sleep_until(self.router.background.next_tick()).await;
        }
        let Some(mut inbound) = self.next_inbound(self.committed)? else {
            return Ok(false);
        };
        self.pacer.wait_for_turn(&mut inbound, new_rows).await;
        let last_number = inbound
            .items
            .last()
            .map_or(self.committed, |row| row.number);
        if failpoints::is_enabled(Failpoint::OutboxTrimmed) {
            return self.forward_without_confirmation(inbound).await;
        }
        let known_shards = inbound.shards;
        let (bytes, sent_at) = (inbound.encoded_len(), Instant::now());
        // A few copies for senders' other devices can wait for the destination's next log entry,
        // unless another kind of row would wait behind them. All are then sent again together.
        let may_linger = new_rows <= LINGERING_COPIES_MAX
            && inbound.items.len() as u64 >= new_rows
            && inbound.items.iter().all(is_sent_copy);
        let result = tokio::select! {
            biased;
            result = self.propose(inbound, may_linger, ATTEMPT_TIMEOUT) => result,
            result = self.wait_for_urgent_row(last_number, signal), if may_linger => {
                return result.map(|()| true);
            }
        };
        self.copies_limit.record(bytes, sent_at.elapsed());
        let outcome = match result {
            Err(Error::Moved { shards }) if shards > known_shards => {
                return self.learn_split(shards).await;
            }
            result => result?.outcome,
        };
        let Some(outcome::Outcome::Inbound(response)) = outcome else {
            return Err(Error::Internal(
                "the destination rejected outbox rows".to_owned(),
            ));
        };
        metrics::DROPPED_OUTBOX_ROWS
            .handle()
            .increment(response.dropped);
        // For inherited rows, the destination's mark may already be at later rows of the parent.
        self.committed = last_number;
        Ok(true)
    }

    /// Completes once a row that is not a sent copy follows the row `after`.
    async fn wait_for_urgent_row(&self, mut after: u64, signal: &WakeSignal) -> Result<(), Error> {
        loop {
            signal.notify.notified().await;
            let rows = self.next_inbound(after)?.unwrap_or_default().items;
            if !rows.iter().all(is_sent_copy) {
                return Ok(());
            }
            after = rows.last().map_or(after, |row| row.number);
        }
    }

    /// Makes the source learn that the destination has split. Any batch has that effect, because it
    /// carries this node's shard count.
    async fn learn_split(&self, shards: u32) -> Result<bool, Error> {
        let result = self.replica.propose_no_op().await;
        result.map_err(|error| Error::Internal(error.to_string()))?;
        let applied = crate::replica::reader(&self.replica.view()).applied();
        match applied {
            Ok(applied) if applied.shards >= shards => Ok(true),
            _ => Err(Error::Moved { shards }),
        }
    }

    /// Reads the rows that follow the row `after`.
    fn next_inbound(&self, after: u64) -> Result<Option<Inbound>, Error> {
        let to_internal = |error: roost_state::storage::Error| Error::Internal(error.to_string());
        let view = self.replica.view();
        let reader = crate::replica::reader(&view);
        let bytes_max = if self.destination.is_copy_outbox() {
            self.copies_limit.bytes() as u64
        } else {
            ROWS_BYTES_MAX
        };
        reader
            .next_inbound(
                (self.replica.shard(), self.destination),
                after + 1,
                ROWS_MAX,
                bytes_max,
            )
            .map_err(to_internal)
    }

    /// Removes the rows that the destination has committed, unless a backup has paused trimming.
    async fn trim(&self) -> Result<(), Error> {
        if self.replica.is_outbox_trim_paused() {
            return Ok(());
        }
        let trim = OutboxTrim {
            destination: self.destination.0,
            number: self.committed,
        };
        let trim = encode(command::Command::OutboxTrim(trim));
        loop {
            let result = self.replica.propose_encoded(trim.clone()).await;
            let result = result.map_err(|error| Error::Internal(error.to_string()))?;
            if !matches!(
                result.outcome,
                Some(outcome::Outcome::Done(Done { more: true }))
            ) {
                break;
            }
        }
        Ok(())
    }

    /// For [`Failpoint::OutboxTrimmed`]: treats rows as delivered as soon as they are sent.
    async fn forward_without_confirmation(&mut self, inbound: Inbound) -> Result<bool, Error> {
        self.committed = inbound
            .items
            .last()
            .map_or(self.committed, |item| item.number);
        drop(
            self.propose(inbound, false, Duration::from_millis(10))
                .await,
        );
        self.trim().await?;
        Ok(true)
    }

    async fn propose(
        &self,
        inbound: Inbound,
        may_linger: bool,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        // A lingering burst would wait for another user's message, and then delay it.
        let inbound = if is_burst(&inbound) {
            encode(command::Command::Inbound(inbound))
        } else if self.destination.is_copy_outbox() && !may_linger {
            Proposal {
                linger_ms: MESSAGE_LINGER_MS,
                ..encode(command::Command::Inbound(inbound))
            }
        } else {
            encode_lingering(command::Command::Inbound(inbound))
        };
        let proposal = self
            .router
            .propose_encoded(self.destination.shard(), inbound, timeout);
        proposal.await
    }
}

fn is_sent_copy(row: &InboundItem) -> bool {
    let content = row.item.as_ref().and_then(|item| item.content.as_ref());
    matches!(content, Some(Content::Copy(_)))
}
