//! Proposes commands to a shard's log. All waiting commands go into one Raft entry, and one proposal is in flight at a
//! time.
//!
//! Batching gives several times the throughput of one command per entry. Commands are applied in the order in which they
//! were queued. Whether a command may be delayed to share an entry is said by its source ([`proposal`](super::proposal)).

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use roost_base::limits::Bound;
use roost_base::metrics;
use roost_base::types::ShardId;
use roost_proto::storage::{EncodedBatch, Limits, Outcome, Proposal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::clock::ShardClock;
use super::error::Error;
use super::fair_share::{Share, Shares};
use super::linger::Linger;
use crate::raft::{ProposeError, RaftGroup};

/// Bounds of one proposal and of the queue in front of it. Every node uses the default; tests set lower ones.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Items in one proposal. Each message and each receipt counts as one item, every other command too.
    pub batch_entries_max: usize,
    /// Bytes in one proposal, unless a single command is larger.
    pub batch_bytes_max: u64,
    /// Commands in the queue.
    pub pending_max: usize,
    /// Bytes in the queue.
    pub pending_bytes_max: u64,
    /// After this time the outcome of a proposal counts as unknown.
    pub timeout: Duration,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            // Larger proposals save no more syncs, and delay the commands behind them.
            batch_entries_max: 1_024,
            batch_bytes_max: 1 << 20,
            // Four full proposals: a caller would wait too long for more. The dashboard `shards` shows this number.
            pending_max: 4_096,
            pending_bytes_max: 16 << 20,
            timeout: Duration::from_secs(5),
        }
    }
}

/// What the leader writes into every batch, so that replicas with other settings and newer programs compute the same state.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// From this node's settings.
    pub limits: Limits,
    /// The cluster's active feature level, as far as this node knows.
    pub level: u32,
}

/// Returns the rules that hold now.
pub type RulesNow = Arc<dyn Fn() -> Rules + Send + Sync>;

/// Back-off for callers when the queue is full, milliseconds.
const OVERLOAD_RETRY_MS: u64 = 50;

/// A batch of this many commands is proposed without further delay. With 128 commands, users that came back at once waited a
/// sixth longer for their queues.
const ENOUGH: usize = 16;

/// The queue in front of a shard's log.
pub(super) struct Proposer {
    queue: mpsc::Sender<QueuedCommand>,
    pending_bytes: Arc<AtomicU64>,
    shares: Shares,
    paused: watch::Sender<bool>,
    bounds: Bounds,
}

struct QueuedCommand {
    proposal: Proposal,
    /// What the command uses of its user's share, if shares are counted now.
    _share: Option<Share>,
    reply: oneshot::Sender<Result<Outcome, Error>>,
}

impl QueuedCommand {
    fn bytes(&self) -> u64 {
        self.proposal.command.len() as u64
    }

    /// How long after the last proposal the command may be delayed.
    fn delay(&self) -> Duration {
        if self.proposal.may_wait {
            Linger::DELAY
        } else {
            Duration::ZERO
        }
    }
}

impl Proposer {
    /// Starts the task that proposes; it ends with `stop`.
    pub(super) fn start(
        shard: ShardId,
        group: Arc<RaftGroup>,
        clock: Arc<ShardClock>,
        rules: RulesNow,
        bounds: Bounds,
        stop: CancellationToken,
    ) -> Self {
        let (queue, waiting) = mpsc::channel(bounds.pending_max);
        let (paused, is_paused) = watch::channel(false);
        let pending_bytes = Arc::new(AtomicU64::new(0));
        let task = Task {
            group,
            clock,
            rules,
            bounds,
            waiting,
            is_paused,
            pending_bytes: Arc::clone(&pending_bytes),
            carried: VecDeque::new(),
            last_began: Instant::now(),
            pending_gauge: metrics::PENDING_PROPOSALS.of(shard),
            bytes_gauge: metrics::PENDING_BYTES.of(shard),
        };
        tokio::spawn(async move { stop.run_until_cancelled(task.run()).await });
        Self {
            queue,
            pending_bytes,
            shares: Shares::default(),
            paused,
            bounds,
        }
    }

    /// Proposes a command and waits until it is applied here.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the command was not queued; otherwise the error of the proposal.
    pub(super) async fn propose(&self, proposal: Proposal) -> Result<Outcome, Error> {
        let (reply, outcome) = oneshot::channel();
        let bytes = proposal.command.len() as u64;
        let before = self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        let queued = before <= self.bounds.pending_bytes_max
            && self.share(&proposal, before).is_ok_and(|share| {
                let waiting = QueuedCommand {
                    proposal,
                    _share: share,
                    reply,
                };
                self.queue.try_send(waiting).is_ok()
            });
        if !queued {
            self.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(if self.queue.is_closed() {
                Error::Stopping
            } else {
                Error::Overloaded {
                    retry_after_ms: OVERLOAD_RETRY_MS,
                }
            });
        }
        outcome.await.unwrap_or(Err(Error::Unknown))
    }

    /// Counts a proposal against its user's share. `None` while the queue has ample room for all; an error if the share
    /// is used up.
    fn share(&self, proposal: &Proposal, pending_bytes: u64) -> Result<Option<Share>, ()> {
        let waiting = self.queue.max_capacity() - self.queue.capacity();
        let commands = Bound {
            max: self.bounds.pending_max as u64,
            taken: waiting as u64,
        };
        let all_bytes = Bound {
            max: self.bounds.pending_bytes_max,
            taken: pending_bytes,
        };
        let bytes = proposal.command.len() as u64;
        if proposal.user == 0 || commands.is_ample(1) && all_bytes.is_ample(bytes) {
            return Ok(None);
        }
        let share = self.shares.take(proposal.user, bytes, commands, all_bytes);
        share.map(Some).ok_or(())
    }

    /// Pauses or resumes proposals, for a hand-over of leadership.
    pub(super) fn set_paused(&self, paused: bool) {
        self.paused.send_replace(paused);
    }
}

struct Task {
    group: Arc<RaftGroup>,
    clock: Arc<ShardClock>,
    rules: RulesNow,
    bounds: Bounds,
    waiting: mpsc::Receiver<QueuedCommand>,
    is_paused: watch::Receiver<bool>,
    pending_bytes: Arc<AtomicU64>,
    /// Commands taken from the queue and not proposed yet; at most `batch_entries_max`.
    carried: VecDeque<QueuedCommand>,
    /// When the last proposal began.
    last_began: Instant,
    pending_gauge: ::metrics::Gauge,
    bytes_gauge: ::metrics::Gauge,
}

impl Task {
    async fn run(mut self) {
        let batch_commands = metrics::BATCH_COMMANDS.handle();
        let latency = metrics::PROPOSE_LATENCY.handle();
        while self.gather().await {
            // Fails only when the `Proposer` has been dropped. Then no caller waits.
            if self.is_paused.wait_for(|paused| !paused).await.is_err() {
                return;
            }
            self.take_what_came();
            let (proposals, replies) = self.next_batch();
            batch_commands.record(proposals.len() as f64);
            self.last_began = Instant::now();
            if proposals.is_empty() {
                continue;
            }
            let group = Arc::clone(&self.group);
            let mut proposed = pin!(group.propose(self.entry(proposals)));
            let outcomes = tokio::time::timeout(self.bounds.timeout, &mut proposed).await;
            latency.record(self.last_began.elapsed());
            let is_open = outcomes.is_err();
            let outcomes = outcomes.unwrap_or(Err(ProposeError::Unknown));
            if outcomes == Err(ProposeError::Unknown) {
                metrics::UNKNOWN_PROPOSALS.handle().increment(1);
            }
            answer(replies, outcomes.map_err(Error::from));
            if is_open {
                self.reject_until(proposed).await;
            }
        }
    }

    /// Rejects all commands until the last entry is committed or the leadership ends (`settled`). The entry has no
    /// majority, and the next entry would have none either: each retry would add an entry to the log that cannot be
    /// purged.
    async fn reject_until<T>(&mut self, settled: impl Future<Output = T>) {
        let mut settled = pin!(settled);
        loop {
            while let Some(rejected) = self.carried.pop_front() {
                self.pending_bytes
                    .fetch_sub(rejected.bytes(), Ordering::Relaxed);
                drop(rejected.reply.send(Err(Error::NotLeader { leader: None })));
            }
            self.measure();
            tokio::select! {
                _ = &mut settled => return,
                Some(next) = self.waiting.recv() => self.carried.push_back(next),
            }
        }
    }

    /// Waits until a command is due, or until there are [`ENOUGH`]. False when the queue is closed.
    async fn gather(&mut self) -> bool {
        while self.carried.len() < ENOUGH.min(self.bounds.batch_entries_max) {
            let delay = self.carried.iter().map(QueuedCommand::delay).min();
            let next = match delay.map(|delay| self.last_began + delay) {
                None => self.waiting.recv().await,
                Some(due) if due <= Instant::now() => return true,
                Some(due) => match tokio::time::timeout_at(due, self.waiting.recv()).await {
                    Ok(next) => next,
                    Err(_) => return true,
                },
            };
            match next {
                Some(next) => self.carried.push_back(next),
                None => return false,
            }
        }
        true
    }

    fn take_what_came(&mut self) {
        while self.room() > 0
            && let Ok(more) = self.waiting.try_recv()
        {
            self.carried.push_back(more);
        }
    }

    fn room(&self) -> usize {
        self.bounds
            .batch_entries_max
            .saturating_sub(self.carried.len())
    }

    fn next_batch(&mut self) -> (Vec<Proposal>, Vec<oneshot::Sender<Result<Outcome, Error>>>) {
        let (mut items, mut bytes) = (0, 0);
        let (mut proposals, mut replies) = (Vec::new(), Vec::new());
        while let Some(next) = self.carried.front() {
            items += next.proposal.items as usize;
            bytes += next.bytes();
            let full = items > self.bounds.batch_entries_max || bytes > self.bounds.batch_bytes_max;
            if full && !proposals.is_empty() {
                break;
            }
            let next = self.carried.pop_front().expect("front was there");
            self.pending_bytes
                .fetch_sub(next.bytes(), Ordering::Relaxed);
            // Drop the command if its caller has stopped waiting: the client will send it again.
            if !next.reply.is_closed() {
                proposals.push(next.proposal);
                replies.push(next.reply);
            }
        }
        self.measure();
        (proposals, replies)
    }

    fn measure(&self) {
        self.pending_gauge
            .set((self.waiting.len() + self.carried.len()) as f64);
        self.bytes_gauge
            .set(self.pending_bytes.load(Ordering::Relaxed) as f64);
    }

    /// Encodes the proposals as one log entry.
    fn entry(&self, proposals: Vec<Proposal>) -> Bytes {
        let levels = proposals.iter().map(|proposal| proposal.feature_level);
        let (time, rules) = (self.clock.now(), (self.rules)());
        let batch = EncodedBatch {
            time_ms: time.shard_ms,
            ahead_ms: time.ahead_ms,
            limits: Some(rules.limits),
            // The sender of a command may have learned of a higher level before this node.
            feature_level: levels.fold(rules.level, u32::max),
            commands: proposals
                .into_iter()
                .map(|proposal| proposal.command)
                .collect(),
        };
        let batch = Bytes::from(batch.encode_to_vec());
        metrics::BATCH_BYTES.handle().record(batch.len() as f64);
        batch
    }
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { hint } => Self::NotLeader { leader: hint },
            ProposeError::Stopped => Self::NoReplica,
            ProposeError::Unknown => Self::Unknown,
        }
    }
}

fn answer(
    replies: Vec<oneshot::Sender<Result<Outcome, Error>>>,
    outcomes: Result<Vec<Outcome>, Error>,
) {
    match outcomes {
        Ok(outcomes) => {
            assert_eq!(outcomes.len(), replies.len(), "apply answers every command");
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                // Sending fails if the caller has stopped waiting. The client will retry under the same id.
                drop(reply.send(Ok(outcome)));
            }
        }
        Err(error) => {
            for reply in replies {
                drop(reply.send(Err(error.clone())));
            }
        }
    }
}

#[cfg(test)]
#[path = "proposer_tests.rs"]
mod tests;
