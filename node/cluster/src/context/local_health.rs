//! Overall node health, for probes, peers and the operator.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::ShardId;
use roost_base::problems::Code;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Node-wide health, as reported by the node's components.
#[derive(Default)]
pub struct Health {
    disk_low: AtomicBool,
    file_space_low: AtomicBool,
    is_on_probation: AtomicBool,
    sessions: AtomicU64,
    /// Time at which the node's tasks last ran.
    last_progress: Mutex<Option<Instant>>,
    phase: Mutex<Phase>,
    /// Notified when the phase changes.
    phase_changed: Notify,
    /// The component that monitors a state sets and clears its problem.
    problems: Mutex<BTreeMap<Code, String>>,
    /// Time since which each local leader has been waiting for an entry to commit.
    commit_waits: Mutex<BTreeMap<ShardId, Instant>>,
    /// Warnings by subject. The component that monitors a subject sets and clears its warning.
    warnings_by_subject: Mutex<BTreeMap<&'static str, String>>,
    /// Progress of the rebuild, if one is in progress.
    rebuild_progress: Mutex<Option<String>>,
}

enum Phase {
    Waiting(String),
    Joined,
    Stopping,
}

impl Default for Phase {
    fn default() -> Self {
        Self::Waiting("the node is starting".to_owned())
    }
}

impl Health {
    /// Records that the node's tasks are running. Must be called at intervals shorter than
    /// [`SYNC_STUCK_TIMEOUT`](roost_base::failure_detector::SYNC_STUCK_TIMEOUT).
    pub fn record_progress(&self) {
        *self.last_progress.lock() = Some(Instant::now());
    }

    /// Returns the time at which the node's tasks last ran, or `None` if it was never recorded.
    #[must_use]
    pub fn last_progress(&self) -> Option<Instant> {
        *self.last_progress.lock()
    }

    /// Whether free disk space is below the reserve.
    #[must_use]
    pub fn disk_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }

    /// Sets whether free disk space is below the reserve. Returns true if the value changed.
    pub fn set_disk_low(&self, is_low: bool) -> bool {
        is_low != self.disk_low.swap(is_low, Ordering::Relaxed)
    }

    /// Whether the disk has too little space for user files. Some space is reserved for messages.
    #[must_use]
    pub fn file_space_low(&self) -> bool {
        self.file_space_low.load(Ordering::Relaxed)
    }

    /// Sets whether the disk has too little space for user files.
    pub fn set_file_space_low(&self, is_low: bool) {
        self.file_space_low.store(is_low, Ordering::Relaxed);
    }

    /// Whether this node is on [probation](roost_base::failure_detector::Probation).
    #[must_use]
    pub fn is_on_probation(&self) -> bool {
        self.is_on_probation.load(Ordering::Relaxed)
    }

    /// Begins or ends this node's probation.
    pub fn set_on_probation(&self, is_on_probation: bool) {
        self.is_on_probation
            .store(is_on_probation, Ordering::Relaxed);
    }

    /// Returns the number of client sessions on this node, as of about a second ago.
    #[must_use]
    pub fn sessions(&self) -> u64 {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Sets the number of sessions.
    pub fn set_sessions(&self, count: u64) {
        self.sessions.store(count, Ordering::Relaxed);
    }

    /// Sets or clears a problem. Its description is shown after the node's name.
    pub fn set_problem(&self, code: Code, description: Option<impl Into<String>>) {
        let mut problems = self.problems.lock();
        match description {
            Some(description) => drop(problems.insert(code, description.into())),
            None => drop(problems.remove(&code)),
        }
    }

    /// Returns the problems that are set.
    #[must_use]
    pub fn problems(&self) -> BTreeMap<Code, String> {
        self.problems.lock().clone()
    }

    /// Sets the times since which the local leaders have been waiting for an entry to commit.
    pub fn set_commit_waits(&self, waits: BTreeMap<ShardId, Instant>) {
        *self.commit_waits.lock() = waits;
    }

    /// Returns how long the local leader of a shard has been waiting for an entry to commit.
    #[must_use]
    pub fn commit_wait(&self, shard: ShardId) -> Duration {
        (self.commit_waits.lock().get(&shard)).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Sets or clears the warning for a subject. A warning is advice; anything that affects users
    /// or redundancy is a [problem](Self::set_problem).
    pub fn set_warning(&self, subject: &'static str, warning: Option<String>) {
        let mut by_subject = self.warnings_by_subject.lock();
        match warning {
            Some(warning) => drop(by_subject.insert(subject, warning)),
            None => drop(by_subject.remove(subject)),
        }
    }

    /// Sets the progress of a rebuild. The node reports that it is not ready until its replicas
    /// have been replaced, so that other nodes are not stopped in the meantime.
    pub fn set_rebuild_progress(&self, progress: Option<String>) {
        *self.rebuild_progress.lock() = progress;
    }

    /// Records why the node has not joined its cluster yet.
    pub fn set_waiting(&self, reason: String) {
        self.set_phase(Phase::Waiting(reason));
    }

    /// Records that the node has joined its cluster. The node becomes ready as soon as its replicas
    /// are ready.
    pub fn set_joined(&self) {
        self.set_phase(Phase::Joined);
    }

    /// Records that the node is draining and no longer ready.
    pub fn set_stopping(&self) {
        self.set_phase(Phase::Stopping);
    }

    fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.phase_changed.notify_one();
    }

    /// Waits for the phase to change. Supports only one waiter.
    pub async fn phase_changed(&self) {
        self.phase_changed.notified().await;
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Stopping)
    }

    /// Checks that the node has joined its cluster and is neither stopping nor rebuilding. Its
    /// replicas may still lag.
    ///
    /// # Errors
    /// Returns a message for the operator that explains why the node is not ready.
    pub fn readiness(&self) -> Result<(), String> {
        match &*self.phase.lock() {
            Phase::Waiting(reason) => Err(reason.clone()),
            Phase::Stopping => Err("the node is stopping".to_owned()),
            Phase::Joined => self.rebuild_progress.lock().clone().map_or(Ok(()), Err),
        }
    }

    /// Returns warnings for the operator.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.warnings_by_subject.lock().values().cloned().collect()
    }
}
