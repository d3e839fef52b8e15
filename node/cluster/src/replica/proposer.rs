//! Proposes commands to a shard's log. All queued commands are batched into one Raft entry, and one
//! proposal is in flight at a time.
//!
//! Batching gives several times the throughput of one command per entry. Commands are applied in
//! queue order. The code that creates a command decides whether it may be delayed to share an entry
//! ([`proposal`](super::proposal_encoding)).

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use roost_base::ids::ShardId;
use roost_base::metrics;
use roost_base::rate_limiters::FairShare;
use roost_proto::storage::{Cleanup, EncodedBatch, Limits, Outcome, Proposal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cleanup_marks::CleanupMarks;
use super::clock::ShardClock;
use super::error::Error;
use super::linger::Linger;
use super::proposal_fair_share::{SharePermit, UserShares};
use crate::raft::{ProposeError, RaftGroup};

/// Limits on a single proposal and on the proposal queue. Every node uses the defaults; tests set
/// lower values.
#[derive(Debug, Clone, Copy)]
pub struct ProposerLimits {
    /// Maximum number of items per proposal. Each message, receipt or other command counts as one
    /// item.
    pub batch_entries_max: usize,
    /// Maximum bytes per proposal, unless a single command is larger.
    pub batch_bytes_max: u64,
    /// Maximum number of queued commands.
    pub pending_max: usize,
    /// Maximum bytes of queued commands.
    pub pending_bytes_max: u64,
    /// Time after which a proposal's outcome counts as unknown.
    pub timeout: Duration,
}

impl Default for ProposerLimits {
    fn default() -> Self {
        Self {
            // Larger proposals would not save any more syncs, and would delay the commands queued
            // behind them.
            batch_entries_max: 1_024,
            batch_bytes_max: 1 << 20,
            // Enough for four full proposals. With a longer queue, callers would wait too long. The
            // `shards` dashboard shows this number.
            pending_max: 4_096,
            pending_bytes_max: 16 << 20,
            timeout: Duration::from_secs(5),
        }
    }
}

/// Parameters that the leader writes into every batch, so that replicas with different settings or
/// newer versions compute the same state.
#[derive(Clone, Copy, Debug)]
pub struct BatchRules {
    /// Limits from this node's settings.
    pub limits: Limits,
    /// The cluster's active feature level, as far as this node knows.
    pub level: u32,
    /// The number of user shards, as far as this node knows.
    pub shards: u32,
}

/// Returns the current rules.
pub type RulesProvider = Arc<dyn Fn() -> BatchRules + Send + Sync>;

/// Backoff for callers when the queue is full, in milliseconds.
const OVERLOAD_RETRY_MS: u64 = 50;

/// Number of buffered commands at which a batch is proposed without further delay. With a threshold
/// of 128, users who reconnected simultaneously waited about 17% longer for their queued messages.
const FLUSH_THRESHOLD: usize = 16;

/// A shard's proposal queue.
pub(super) struct Proposer {
    pub(super) marks: Arc<CleanupMarks>,
    queue: mpsc::Sender<QueuedCommand>,
    pending_bytes: Arc<AtomicU64>,
    shares: UserShares,
    paused: watch::Sender<bool>,
    limits: ProposerLimits,
}

struct QueuedCommand {
    proposal: Proposal,
    /// The portion of the user's share that this command occupies, if shares are currently being
    /// tracked.
    _share: Option<SharePermit>,
    reply: oneshot::Sender<Result<Outcome, Error>>,
}

impl QueuedCommand {
    fn bytes(&self) -> u64 {
        self.proposal.command.len() as u64
    }

    /// Returns the maximum delay for the command, measured from the last proposal.
    fn delay(&self) -> Duration {
        Linger::DELAY.min(Duration::from_millis(self.proposal.linger_ms.into()))
    }
}

impl Proposer {
    /// Starts the proposer task, which runs until `stop` is canceled.
    pub(super) fn start(
        shard: ShardId,
        group: Arc<RaftGroup>,
        clock: Arc<ShardClock>,
        rules: RulesProvider,
        limits: ProposerLimits,
        stop: CancellationToken,
    ) -> Self {
        let (queue, receiver) = mpsc::channel(limits.pending_max);
        let (paused, is_paused) = watch::channel(false);
        let pending_bytes = Arc::new(AtomicU64::new(0));
        let marks = Arc::<CleanupMarks>::default();
        let task = ProposerTask {
            marks: Arc::clone(&marks),
            group,
            clock,
            rules,
            limits,
            receiver,
            is_paused,
            pending_bytes: Arc::clone(&pending_bytes),
            buffered: VecDeque::new(),
            last_proposed_at: Instant::now(),
            pending_gauge: metrics::PENDING_PROPOSALS.of(shard),
            bytes_gauge: metrics::PENDING_BYTES.of(shard),
        };
        tokio::spawn(async move { stop.run_until_cancelled(task.run()).await });
        Self {
            marks,
            queue,
            pending_bytes,
            shares: UserShares::default(),
            paused,
            limits,
        }
    }

    /// Proposes a command and waits until it is applied locally.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the command was not queued; otherwise the proposal's error.
    pub(super) async fn propose(&self, proposal: Proposal) -> Result<Outcome, Error> {
        let (reply, outcome) = oneshot::channel();
        let bytes = proposal.command.len() as u64;
        let previous_bytes = self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_queued = previous_bytes <= self.limits.pending_bytes_max
            && self
                .acquire_share(&proposal, previous_bytes)
                .is_ok_and(|share| {
                    let command = QueuedCommand {
                        proposal,
                        _share: share,
                        reply,
                    };
                    self.queue.try_send(command).is_ok()
                });
        if !is_queued {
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

    /// Charges a proposal to its user's share. Returns `Ok(None)` while the queue has ample
    /// capacity for everyone, and an error if the user's share is exhausted.
    fn acquire_share(
        &self,
        proposal: &Proposal,
        pending_bytes: u64,
    ) -> Result<Option<SharePermit>, ()> {
        let queued_count = self.queue.max_capacity() - self.queue.capacity();
        let commands = FairShare {
            max: self.limits.pending_max as u64,
            used: queued_count as u64,
        };
        let total_bytes = FairShare {
            max: self.limits.pending_bytes_max,
            used: pending_bytes,
        };
        let bytes = proposal.command.len() as u64;
        if proposal.user_hash == 0
            || commands.is_uncontended(1) && total_bytes.is_uncontended(bytes)
        {
            return Ok(None);
        }
        let share = self
            .shares
            .try_acquire(proposal.user_hash, bytes, commands, total_bytes);
        share.map(Some).ok_or(())
    }

    /// Pauses or resumes proposals for a leader transfer.
    pub(super) fn set_paused(&self, paused: bool) {
        self.paused.send_replace(paused);
    }
}

struct ProposerTask {
    marks: Arc<CleanupMarks>,
    group: Arc<RaftGroup>,
    clock: Arc<ShardClock>,
    rules: RulesProvider,
    limits: ProposerLimits,
    receiver: mpsc::Receiver<QueuedCommand>,
    is_paused: watch::Receiver<bool>,
    pending_bytes: Arc<AtomicU64>,
    /// Commands dequeued but not yet proposed; at most `batch_entries_max`.
    buffered: VecDeque<QueuedCommand>,
    /// Start time of the last proposal.
    last_proposed_at: Instant,
    pending_gauge: ::metrics::Gauge,
    bytes_gauge: ::metrics::Gauge,
}

impl ProposerTask {
    async fn run(mut self) {
        let batch_commands = metrics::BATCH_COMMANDS.handle();
        let latency = metrics::PROPOSE_LATENCY.handle();
        while self.wait_for_batch().await {
            // Fails only if the `Proposer` was dropped, in which case no caller is waiting.
            if self.is_paused.wait_for(|paused| !paused).await.is_err() {
                return;
            }
            self.drain_receiver();
            let (proposals, replies) = self.next_batch();
            batch_commands.record(proposals.len() as f64);
            self.last_proposed_at = Instant::now();
            if proposals.is_empty() {
                continue;
            }
            let group = Arc::clone(&self.group);
            let (entry, cleanup) = self.encode_entry(proposals);
            let mut proposal = pin!(group.propose(entry));
            let outcomes = tokio::time::timeout(self.limits.timeout, &mut proposal).await;
            latency.record(self.last_proposed_at.elapsed());
            self.marks.finish(cleanup);
            let timed_out = outcomes.is_err();
            let outcomes = outcomes.unwrap_or(Err(ProposeError::Unknown));
            if outcomes == Err(ProposeError::Unknown) {
                metrics::UNKNOWN_PROPOSALS.handle().increment(1);
            }
            send_replies(replies, outcomes.map_err(Error::from));
            if timed_out {
                self.reject_until(proposal).await;
            }
        }
    }

    /// Rejects all commands until `pending_proposal` completes, which happens when its entry is
    /// committed or leadership is lost. That entry has not reached a majority, so a later entry
    /// would not either, and each retry would only add a log entry that cannot be purged.
    async fn reject_until<T>(&mut self, pending_proposal: impl Future<Output = T>) {
        let mut pending_proposal = pin!(pending_proposal);
        loop {
            while let Some(rejected_command) = self.buffered.pop_front() {
                self.pending_bytes
                    .fetch_sub(rejected_command.bytes(), Ordering::Relaxed);
                drop(
                    rejected_command
                        .reply
                        .send(Err(Error::NotLeader { leader: None })),
                );
            }
            self.update_metrics();
            tokio::select! {
                _ = &mut pending_proposal => return,
                Some(next) = self.receiver.recv() => self.buffered.push_back(next),
            }
        }
    }

    /// Waits until a command is due or [`FLUSH_THRESHOLD`] commands are buffered. Returns false if
    /// the queue is closed.
    async fn wait_for_batch(&mut self) -> bool {
        while self.buffered.len() < FLUSH_THRESHOLD.min(self.limits.batch_entries_max) {
            let delay = self.buffered.iter().map(QueuedCommand::delay).min();
            let next = match delay.map(|delay| self.last_proposed_at + delay) {
                None => self.receiver.recv().await,
                Some(due_at) if due_at <= Instant::now() => return true,
                Some(due_at) => match tokio::time::timeout_at(due_at, self.receiver.recv()).await {
                    Ok(next) => next,
                    Err(_) => return true,
                },
            };
            match next {
                Some(next) => self.buffered.push_back(next),
                None => return false,
            }
        }
        true
    }

    fn drain_receiver(&mut self) {
        while self.remaining_capacity() > 0
            && let Ok(next) = self.receiver.try_recv()
        {
            self.buffered.push_back(next);
        }
    }

    fn remaining_capacity(&self) -> usize {
        self.limits
            .batch_entries_max
            .saturating_sub(self.buffered.len())
    }

    fn next_batch(&mut self) -> (Vec<Proposal>, Vec<oneshot::Sender<Result<Outcome, Error>>>) {
        let mut items = 0;
        let mut bytes = 0;
        let mut proposals = Vec::new();
        let mut replies = Vec::new();
        while let Some(command) = self.buffered.front() {
            items += command.proposal.items as usize;
            bytes += command.bytes();
            let is_full =
                items > self.limits.batch_entries_max || bytes > self.limits.batch_bytes_max;
            if is_full && !proposals.is_empty() {
                break;
            }
            let command = self.buffered.pop_front().expect("the buffer is not empty");
            self.pending_bytes
                .fetch_sub(command.bytes(), Ordering::Relaxed);
            // Drop the command if its caller has stopped waiting; the client will resend it.
            if !command.reply.is_closed() {
                proposals.push(command.proposal);
                replies.push(command.reply);
            }
        }
        self.update_metrics();
        (proposals, replies)
    }

    fn update_metrics(&self) {
        self.pending_gauge
            .set((self.receiver.len() + self.buffered.len()) as f64);
        self.bytes_gauge
            .set(self.pending_bytes.load(Ordering::Relaxed) as f64);
    }

    /// Encodes the proposals as one log entry, and also returns the marks that it carries.
    fn encode_entry(&self, proposals: Vec<Proposal>) -> (Bytes, Cleanup) {
        let levels = proposals.iter().map(|proposal| proposal.feature_level);
        let (time, clock_step_ms) = self.clock.batch_time();
        let rules = (self.rules)();
        let batch = EncodedBatch {
            time_ms: time.shard_ms,
            time_ahead_ms: time.ahead_ms,
            clock_step_ms,
            limits: Some(rules.limits),
            shards: rules.shards,
            // The node that sent a command may have learned about a higher feature level before
            // this node did.
            feature_level: levels.fold(rules.level, u32::max),
            commands: proposals
                .into_iter()
                .map(|proposal| proposal.command)
                .collect(),
            cleanup: self.marks.next(),
        };
        let entry = Bytes::from(batch.encode_to_vec());
        metrics::BATCH_BYTES.handle().record(entry.len() as f64);
        (entry, batch.cleanup.unwrap_or_default())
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

fn send_replies(
    replies: Vec<oneshot::Sender<Result<Outcome, Error>>>,
    outcomes: Result<Vec<Outcome>, Error>,
) {
    match outcomes {
        Ok(outcomes) => {
            assert_eq!(
                outcomes.len(),
                replies.len(),
                "applying a batch should return one outcome per command"
            );
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                // Sending fails if the caller has stopped waiting. The client will retry with the
                // same id.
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
