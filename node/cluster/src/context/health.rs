//! The node's state as a whole, for probes, other nodes and the operator.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// What the parts of a node report about the node as a whole.
#[derive(Default)]
pub struct Health {
    disk_low: AtomicBool,
    file_space_low: AtomicBool,
    sessions: AtomicU64,
    /// When a task of the node last ran.
    last_progress: Mutex<Option<Instant>>,
    phase: Mutex<Phase>,
    /// Notified when the phase changes.
    changed: Notify,
    /// Warnings by subject. The component that watches the subject sets and clears the warning.
    warnings_by_subject: Mutex<BTreeMap<&'static str, String>>,
    /// Progress of the node's rebuild, during a rebuild.
    rebuild: Mutex<Option<String>>,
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
    /// Notes that the node's tasks run. Call it more often than every [`SYNC_STUCK`](roost_base::failure_detector::SYNC_STUCK).
    pub fn record_progress(&self) {
        *self.last_progress.lock() = Some(Instant::now());
    }

    /// When the node's tasks last ran. `None` if that was never noted.
    #[must_use]
    pub fn last_progress(&self) -> Option<Instant> {
        *self.last_progress.lock()
    }

    /// Whether the disk is below its reserve.
    #[must_use]
    pub fn disk_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }

    /// Sets whether the disk is below its reserve. Returns true if that has changed.
    pub fn set_disk_low(&self, low: bool) -> bool {
        low != self.disk_low.swap(low, Ordering::Relaxed)
    }

    /// Whether the disk has no room for files of users. They must leave room for messages.
    #[must_use]
    pub fn file_space_low(&self) -> bool {
        self.file_space_low.load(Ordering::Relaxed)
    }

    /// Sets whether the disk has no room for files of users.
    pub fn set_file_space_low(&self, low: bool) {
        self.file_space_low.store(low, Ordering::Relaxed);
    }

    /// The sessions of clients on this node, about a second ago.
    #[must_use]
    pub fn sessions(&self) -> u64 {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Sets the number of sessions.
    pub fn set_sessions(&self, count: u64) {
        self.sessions.store(count, Ordering::Relaxed);
    }

    /// Sets the warning about a subject, or clears it.
    pub fn set_warning(&self, subject: &'static str, warning: Option<String>) {
        let mut by_subject = self.warnings_by_subject.lock();
        match warning {
            Some(warning) => drop(by_subject.insert(subject, warning)),
            None => drop(by_subject.remove(subject)),
        }
    }

    /// Sets the progress of a rebuild. Until its replicas are replaced, the node is not ready, so that no other node is
    /// stopped meanwhile.
    pub fn set_rebuild_progress(&self, progress: Option<String>) {
        *self.rebuild.lock() = progress;
    }

    /// Sets what a node waits for that has not joined its cluster.
    pub fn set_waiting(&self, reason: String) {
        self.set_phase(Phase::Waiting(reason));
    }

    /// The node belongs to its cluster. It is ready as soon as its replicas are.
    pub fn set_joined(&self) {
        self.set_phase(Phase::Joined);
    }

    /// The node drains and is no longer ready.
    pub fn set_stopping(&self) {
        self.set_phase(Phase::Stopping);
    }

    fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.changed.notify_one();
    }

    /// Returns when the phase changes. Only for one listener.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Stopping)
    }

    /// Checks that the node has joined its cluster, is not stopping, and is not rebuilding. Its replicas may still lag.
    ///
    /// # Errors
    /// What the node waits for, as a text for the operator.
    pub fn readiness(&self) -> Result<(), String> {
        match &*self.phase.lock() {
            Phase::Waiting(reason) => Err(reason.clone()),
            Phase::Stopping => Err("the node is stopping".to_owned()),
            Phase::Joined => self.rebuild.lock().clone().map_or(Ok(()), Err),
        }
    }

    /// Warnings for the operator.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let disk = "the disk is below its reserve of bytes or inodes: new messages are rejected";
        let disk = self.disk_low().then(|| disk.to_owned());
        let (by_subject, rebuild) = (self.warnings_by_subject.lock(), self.rebuild.lock());
        let warnings = disk.iter().chain(by_subject.values()).chain(&*rebuild);
        warnings.cloned().collect()
    }
}
