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
    files_low: AtomicBool,
    sessions: AtomicU64,
    /// When a task of the node last ran.
    ran: Mutex<Option<Instant>>,
    phase: Mutex<Phase>,
    /// Notified when the phase changes.
    changed: Notify,
    /// Warnings by subject. The component that watches the subject sets and clears the warning.
    noted: Mutex<BTreeMap<&'static str, String>>,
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
    pub fn runs(&self) {
        *self.ran.lock() = Some(Instant::now());
    }

    /// When the node's tasks last ran. `None` if that was never noted.
    #[must_use]
    pub fn last_ran(&self) -> Option<Instant> {
        *self.ran.lock()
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
    pub fn files_low(&self) -> bool {
        self.files_low.load(Ordering::Relaxed)
    }

    /// Sets whether the disk has no room for files of users.
    pub fn set_files_low(&self, low: bool) {
        self.files_low.store(low, Ordering::Relaxed);
    }

    /// The sessions of clients on this node, about a second ago.
    #[must_use]
    pub fn sessions(&self) -> u64 {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Sets the number of sessions.
    pub fn has_sessions(&self, count: u64) {
        self.sessions.store(count, Ordering::Relaxed);
    }

    /// Sets the warning about a subject, or clears it.
    pub fn note(&self, subject: &'static str, warning: Option<String>) {
        let mut noted = self.noted.lock();
        match warning {
            Some(warning) => drop(noted.insert(subject, warning)),
            None => drop(noted.remove(subject)),
        }
    }

    /// Sets the progress of a rebuild. Until its replicas are replaced, the node is not ready, so that no other node is
    /// stopped meanwhile.
    pub fn rebuilds(&self, progress: Option<String>) {
        *self.rebuild.lock() = progress;
    }

    /// Sets what a node waits for that has not joined its cluster.
    pub fn waits_for(&self, what: String) {
        self.enter(Phase::Waiting(what));
    }

    /// The node belongs to its cluster. It is ready as soon as its replicas are.
    pub fn joined(&self) {
        self.enter(Phase::Joined);
    }

    /// The node drains and is no longer ready.
    pub fn stopping(&self) {
        self.enter(Phase::Stopping);
    }

    fn enter(&self, phase: Phase) {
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
            Phase::Waiting(what) => Err(what.clone()),
            Phase::Stopping => Err("the node is stopping".to_owned()),
            Phase::Joined => self.rebuild.lock().clone().map_or(Ok(()), Err),
        }
    }

    /// Warnings for the operator.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let disk = "the disk is below its reserve of bytes or inodes: new messages are rejected";
        let disk = self.disk_low().then(|| disk.to_owned());
        let (noted, rebuild) = (self.noted.lock(), self.rebuild.lock());
        let warnings = disk.iter().chain(noted.values()).chain(&*rebuild);
        warnings.cloned().collect()
    }
}
