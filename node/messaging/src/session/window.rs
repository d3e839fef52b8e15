//! A receiving session's flow control: the entries that its client has not acknowledged, and the
//! memory that they occupy.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use roost_base::config::BODY_BYTES_MAX;
use roost_base::metrics;
use roost_cluster::replica::{ENTRY_OVERHEAD_BYTES, body_bytes};
use roost_cluster::router::{Credits, PushStream, client_errors};
use roost_proto::encryption::{BODY_OVERHEAD_BYTES, USER_KEYS_BYTES_MAX};
use roost_proto::peer::Push;
use roost_proto::v1::{Code, Cursor, Entries};
use tokio::time::{Instant, sleep_until};

use super::delivery_budget::{Allowance, DeliveryBudget};
use super::receive::{ReceiveEvent, ReceiveOptions};

/// Time after which a browser session is closed with `SLOW_CONSUMER` if it has outstanding entries
/// and does not acknowledge any of them. A frozen tab still responds to pings but does not process
/// messages, and it would not be woken because push notifications go only to devices without a
/// session.
const BROWSER_ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which an entry may stay unacknowledged before its session is evicted, if other sessions
/// are waiting for memory. It is enough to receive 64 KiB at 40 kbit/s.
const CONTENDED_ACK_TIMEOUT: Duration = Duration::from_secs(15);

/// Entries that have been sent to the client but not acknowledged.
pub(super) struct Window {
    pub(super) options: ReceiveOptions,
    pub(super) sent_seq: u64,
    unacknowledged: VecDeque<SentEntry>,
    bytes: u64,
    /// The time when the client last acknowledged an entry. If it had acknowledged everything, the
    /// time when the next entry was sent.
    last_progress: Instant,
    pub(super) memory: Allowance,
}

struct SentEntry {
    seq: u64,
    bytes: u64,
    sent_at: Instant,
}

impl Window {
    pub(super) fn new(options: ReceiveOptions, budget: &Arc<DeliveryBudget>) -> Self {
        // The last entry may exceed the window.
        let loan_max = memory_bytes(
            options.window_entries,
            options.window_bytes
                + BODY_BYTES_MAX
                + (BODY_OVERHEAD_BYTES + USER_KEYS_BYTES_MAX) as u64,
        );
        Self {
            memory: Allowance::new(Arc::clone(budget), loan_max),
            sent_seq: options.cursor.seq,
            options,
            unacknowledged: VecDeque::new(),
            bytes: 0,
            last_progress: Instant::now(),
        }
    }

    /// Returns the next push, and manages the session's memory in the meantime. Fails with the
    /// event that ends the session if the client takes too long to acknowledge.
    pub(super) async fn next_push(
        &mut self,
        stream: &mut PushStream,
    ) -> Result<Option<Push>, Box<ReceiveEvent>> {
        let slow_consumer = |reason| client_errors::retryable(Code::SlowConsumer, reason, 0);
        loop {
            let ack_deadline = self.ack_deadline();
            tokio::select! {
                biased;
                reclaims = self.memory.review() => if reclaims { stream.reclaim_memory() },
                push = stream.next() => return Ok(push),
                () = expiry(ack_deadline) => {
                    let reason = "the browser has not acknowledged any entry for 30 s";
                    return Err(ReceiveEvent::Closed(slow_consumer(reason)).into());
                }
            }
            if let Some(bytes) = self.memory.next_grant() {
                stream.grant_memory(bytes);
            }
            let is_overdue = |entry: &SentEntry| entry.sent_at.elapsed() > CONTENDED_ACK_TIMEOUT;
            if self.memory.blocks_others() && self.unacknowledged.front().is_some_and(is_overdue) {
                let reason = "the client has not acknowledged an entry within 15 s, and the node \
                     needs the memory for other clients";
                return Err(ReceiveEvent::Evicted(slow_consumer(reason)).into());
            }
        }
    }

    /// Returns the deadline for a browser's next ack. `None` if no entries are outstanding or the
    /// client is not a browser.
    fn ack_deadline(&self) -> Option<Instant> {
        let expects_ack = self.options.is_browser && !self.unacknowledged.is_empty();
        expects_ack.then(|| self.last_progress + BROWSER_ACK_TIMEOUT)
    }

    /// Whether `credits` amount to at least a quarter of the window. Credits are granted in
    /// quarters rather than per entry; the leader can use the rest of the window in the meantime.
    pub(super) fn should_grant(&self, credits: &Credits) -> bool {
        let entries = self.options.window_entries / 4;
        let bytes = self.options.window_bytes / 4;
        credits.entries >= entries.max(1) || credits.bytes >= bytes.max(1)
    }

    pub(super) fn sent_cursor(&self) -> Cursor {
        Cursor {
            incarnation: self.options.cursor.incarnation,
            seq: self.sent_seq,
        }
    }

    /// Returns the entries and bytes that the client has not acknowledged.
    pub(super) fn outstanding(&self) -> Credits {
        Credits {
            entries: u32::try_from(self.unacknowledged.len()).unwrap_or(u32::MAX),
            bytes: self.bytes,
            notices: 0,
        }
    }

    pub(super) fn free_capacity(&self) -> (u32, u64) {
        let outstanding = self.outstanding();
        let entries = self
            .options
            .window_entries
            .saturating_sub(outstanding.entries);
        (
            entries,
            self.options.window_bytes.saturating_sub(outstanding.bytes),
        )
    }

    pub(super) fn record_sent(&mut self, entries: &mut Entries) {
        unshare_buffers(entries);
        let sent_at = Instant::now();
        if self.unacknowledged.is_empty() {
            self.last_progress = sent_at;
        }
        for entry in &entries.entries {
            let bytes = body_bytes(entry) as u64;
            self.unacknowledged.push_back(SentEntry {
                seq: entry.seq,
                bytes,
                sent_at,
            });
            self.bytes += bytes;
            self.memory.record_push(memory_bytes(1, bytes));
            self.sent_seq = self.sent_seq.max(entry.seq);
            metrics::WINDOW_BYTES.handle().increment(bytes as f64);
        }
        for skipped in &entries.skipped {
            self.sent_seq = self.sent_seq.max(skipped.last);
        }
        metrics::WINDOW_ENTRIES
            .handle()
            .increment(entries.entries.len() as f64);
    }

    pub(super) fn free_up_to(&mut self, seq: u64) -> (u32, u64) {
        let mut entries = 0;
        let mut freed_bytes = 0;
        let oldest_sent_at = self.unacknowledged.front().map(|entry| entry.sent_at);
        while let Some(entry) = self.unacknowledged.pop_front_if(|entry| entry.seq <= seq) {
            entries += 1;
            freed_bytes += entry.bytes;
        }
        self.bytes -= freed_bytes;
        if let Some(sent_at) = oldest_sent_at.filter(|_| entries > 0) {
            self.last_progress = Instant::now();
            let delay = self.last_progress - sent_at;
            (self.memory).record_ack(memory_bytes(entries, freed_bytes), delay);
        }
        metrics::WINDOW_ENTRIES
            .handle()
            .decrement(f64::from(entries));
        metrics::WINDOW_BYTES.handle().decrement(freed_bytes as f64);
        (entries, freed_bytes)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        metrics::WINDOW_ENTRIES
            .handle()
            .decrement(self.unacknowledged.len() as f64);
        metrics::WINDOW_BYTES.handle().decrement(self.bytes as f64);
    }
}

/// Returns the memory that entries with these bodies need while they are in flight.
fn memory_bytes(entries: u32, body_bytes: u64) -> u64 {
    u64::from(entries) * ENTRY_OVERHEAD_BYTES + body_bytes
}

/// Copies the bytes that the entries share with the frame in which they came from another node. One
/// slow client would otherwise keep that whole frame in memory.
fn unshare_buffers(entries: &mut Entries) {
    for envelope in entries.entries.iter_mut().flat_map(|it| &mut it.envelope) {
        for bytes in [&mut envelope.body, &mut envelope.relates_to_id] {
            if !bytes.is_unique() {
                *bytes = Bytes::copy_from_slice(bytes);
            }
        }
    }
}

/// Completes at `deadline`, or never if there is none.
async fn expiry(deadline: Option<Instant>) {
    match deadline {
        // Boxed, because most sessions have no deadline.
        Some(deadline) => Box::pin(sleep_until(deadline)).await,
        None => std::future::pending().await,
    }
}
