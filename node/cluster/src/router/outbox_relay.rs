//! The outbox pump: sends outbox rows from the shards that this node leads to their destination shards.
//!
//! Rows are sent in order. The destination applies each row once, because it keeps a mark for each source. Rows are
//! removed at the source only after the destination has committed them. Each (source, destination) pair has its own pump,
//! so a dead destination does not delay the others. Receipts and copies of messages have separate pumps, too
//! ([`ShardId::copies`]): a destination takes no copies while its disk is low, but receipts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::failpoints::Break;
use roost_base::types::ShardId;
use roost_base::{failpoints, metrics};
use roost_proto::storage::{
    Done, Inbound, InboundItem, OutboxItem, OutboxTrim, Outcome, command, outcome,
};
use tokio::sync::Notify;

use super::{Error, Router};
use crate::replica::proposal::encode_lingering;
use crate::replica::{Linger, Replica};

/// Rows in one command to the destination.
const ROWS_MAX: usize = 256;
/// Bytes of receipts in one command to the destination, unless a single receipt is larger. A row may name thousands of
/// ranges, and the command must fit into the destination's queue of proposals.
const ROWS_BYTES_MAX: u64 = 32 * 1024;
/// The same for copies of messages, as for a batch of new messages.
const COPIES_BYTES_MAX: u64 = 512 * 1024;
/// How long one attempt to reach the destination may take.
const ATTEMPT: Duration = Duration::from_secs(5);
/// First and longest wait after a failed attempt.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// So many delivered rows are removed at once. Fewer rows [linger](Linger), so that one command removes several. If the leader
/// changes before, the next leader sends the rows again, and the destination skips them.
const TRIM_ROWS: u64 = 1024;

type Route = (ShardId, ShardId);

/// Runs until it is dropped: one task for each pair that has rows.
pub async fn run(router: Arc<Router>) {
    let pumps = Arc::new(Pumps::default());
    loop {
        let pair = router.replicas.outbox.next().await;
        let Some(signalled) = pumps.begin(pair) else {
            continue;
        };
        let (router, pumps) = (Arc::clone(&router), Arc::clone(&pumps));
        let context = Arc::clone(&router.context);
        context.spawn(async move {
            loop {
                if let Some(replica) = router.replicas.get(pair.0) {
                    let pump = Pump::new(&router, &replica, pair.1);
                    pump.run(&signalled).await;
                }
                if pumps.end(pair) {
                    break;
                }
            }
        });
    }
}

/// The running pumps, and the signal that tells each pump of new rows. Bounded by twice the number of shards led here
/// times the number of all shards.
#[derive(Default)]
struct Pumps(Mutex<BTreeMap<Route, Arc<Signal>>>);

#[derive(Default)]
struct Signal {
    again: AtomicBool,
    notice: Notify,
}

impl Pumps {
    /// The signal for a new pump, if the pair has none yet. Otherwise the running pump is signalled.
    fn begin(&self, pair: Route) -> Option<Arc<Signal>> {
        let mut running = self.0.lock();
        if let Some(signalled) = running.get(&pair) {
            signalled.again.store(true, Ordering::Relaxed);
            signalled.notice.notify_one();
            return None;
        }
        let signalled = Arc::<Signal>::default();
        running.insert(pair, Arc::clone(&signalled));
        count(&running);
        Some(signalled)
    }

    /// True if the pump may end; false if it was signalled and must look for rows again.
    fn end(&self, pair: Route) -> bool {
        let mut running = self.0.lock();
        let again = running.get(&pair);
        let again = again.is_some_and(|signalled| signalled.again.swap(false, Ordering::Relaxed));
        if !again {
            running.remove(&pair);
            count(&running);
        }
        !again
    }
}

fn count(running: &BTreeMap<Route, Arc<Signal>>) {
    metrics::RUNNING_PUMPS.handle().set(running.len() as f64);
}

/// Sends the rows of one outbox to their destination.
struct Pump<'a> {
    router: &'a Router,
    replica: &'a Replica,
    /// The destination, as the outbox names it.
    destination: ShardId,
    /// The number of the last row that the destination has committed.
    arrived: u64,
    /// The number of the last row that has been removed at the source.
    trimmed: u64,
    /// Started when the destination has committed the first row that has not been removed yet.
    linger: Linger,
}

impl<'a> Pump<'a> {
    fn new(router: &'a Router, replica: &'a Replica, destination: ShardId) -> Self {
        Self {
            router,
            replica,
            destination,
            arrived: 0,
            trimmed: 0,
            linger: Linger::over(),
        }
    }

    /// Sends rows until none is left, or until this node no longer leads the source. The next leader finds the remaining
    /// rows.
    async fn run(mut self, signalled: &Signal) {
        let mut back_off = BACK_OFF.0;
        while self.replica.group().lead().borrow().role == crate::raft::Role::Leader {
            match self.step(signalled).await {
                Ok(true) => back_off = BACK_OFF.0,
                Ok(false) => return,
                Err(error) => {
                    let source = self.replica.shard();
                    tracing::debug!(%source, destination = %self.destination, %error, "cannot send outbox rows");
                    metrics::OUTBOX_RETRIES.handle().increment(1);
                    tokio::time::sleep(back_off).await;
                    back_off = (back_off * 2).min(BACK_OFF.1);
                }
            }
        }
    }

    /// Sends one batch, or removes delivered rows; false if there was nothing to do.
    async fn step(&mut self, signalled: &Signal) -> Result<bool, Error> {
        let waiting = self.arrived - self.trimmed;
        if waiting >= TRIM_ROWS || (waiting > 0 && self.linger.is_over()) {
            if !self.replica.holds_outboxes() {
                self.trim().await?;
                return Ok(true);
            }
            // A backup needs the rows for a moment longer.
            self.linger.restart();
        }
        if self.carry().await? {
            return Ok(true);
        }
        if waiting == 0 {
            return Ok(false);
        }
        // New rows end this delay early.
        drop(tokio::time::timeout_at(self.linger.until(), signalled.notice.notified()).await);
        Ok(true)
    }

    /// Sends one batch; false if there were no rows.
    async fn carry(&mut self) -> Result<bool, Error> {
        let rows = self.rows()?;
        if rows.is_empty() {
            return Ok(false);
        }
        let items = rows.into_iter().map(|(number, item)| InboundItem {
            number,
            item: Some(item),
        });
        let source = if self.destination.is_for_copies() {
            self.replica.shard().copies()
        } else {
            self.replica.shard()
        };
        let inbound = Inbound {
            source: source.0,
            items: items.collect(),
        };
        if failpoints::on(Break::OutboxTrimmed) {
            return self.forget(inbound).await;
        }
        let proposed = self.propose(inbound, ATTEMPT);
        let Some(outcome::Outcome::Inbound(response)) = proposed.await?.outcome else {
            return Err(Error::Internal(
                "the destination rejected outbox rows".to_owned(),
            ));
        };
        metrics::DROPPED_OUTBOX_ROWS
            .handle()
            .increment(response.dropped);
        if self.arrived == self.trimmed {
            self.linger.restart();
        }
        self.arrived = self.arrived.max(response.number);
        Ok(true)
    }

    /// The next rows that the destination has not committed yet.
    fn rows(&mut self) -> Result<Vec<(u64, OutboxItem)>, Error> {
        let damaged = |error: roost_state::storage::Error| Error::Internal(error.to_string());
        let view = self.replica.view();
        let reader = crate::replica::reader(&view);
        if self.arrived == 0 {
            // Start reading after the removed rows: they cost a reader as much as existing rows.
            let head = reader.outbox_head(self.destination).map_err(damaged)?;
            self.trimmed = head.trimmed_number;
            self.arrived = self.trimmed;
        }
        let bytes_max = if self.destination.is_for_copies() {
            COPIES_BYTES_MAX
        } else {
            ROWS_BYTES_MAX
        };
        reader
            .outbox(self.destination, self.arrived + 1, ROWS_MAX, bytes_max)
            .map_err(damaged)
    }

    /// Removes the rows that the destination has committed.
    async fn trim(&mut self) -> Result<(), Error> {
        let trim = OutboxTrim {
            destination: self.destination.0,
            number: self.arrived,
        };
        let trim = encode_lingering(command::Command::OutboxTrim(trim));
        loop {
            let trimmed = self.replica.propose_encoded(trim.clone()).await;
            let trimmed = trimmed.map_err(|error| Error::Internal(error.to_string()))?;
            if !matches!(
                trimmed.outcome,
                Some(outcome::Outcome::Done(Done { more: true }))
            ) {
                break;
            }
        }
        self.trimmed = self.arrived;
        Ok(())
    }

    /// For [`Break::OutboxTrimmed`]: rows count as delivered as soon as they are sent.
    async fn forget(&mut self, inbound: Inbound) -> Result<bool, Error> {
        self.arrived = inbound
            .items
            .last()
            .map_or(self.arrived, |item| item.number);
        drop(self.propose(inbound, Duration::from_millis(10)).await);
        self.trim().await?;
        Ok(true)
    }

    async fn propose(&self, inbound: Inbound, within: Duration) -> Result<Outcome, Error> {
        let inbound = encode_lingering(command::Command::Inbound(inbound));
        let proposed =
            self.router
                .propose_encoded(ShardId::of_outbox(self.destination), inbound, within);
        proposed.await
    }
}
