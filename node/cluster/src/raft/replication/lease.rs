//! Heartbeat leases, with which an idle group needs no heartbeats of its own.
//!
//! While a follower holds a lease, every heartbeat call from its leader's node counts as a
//! heartbeat from the leader, and every response from the follower's node counts as a response from
//! the follower. Leases affect only failure detection: reads and proposals always need responses
//! from the replicas themselves.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Duration of a lease. It limits how long a failure can go unnoticed in an idle group if neither
/// side reports it.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(15);
/// Remaining duration at which a lease is renewed.
const RENEWAL_MARGIN: Duration = Duration::from_secs(5);

/// The last heartbeat call from another node, or the last response from it.
#[derive(Debug)]
pub(crate) struct NodeContact {
    last: Mutex<Instant>,
    is_silent: watch::Sender<bool>,
}

/// One side of a lease.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    node: Arc<NodeContact>,
    expires_at: Instant,
}

impl NodeContact {
    /// Creates a contact that is silent until the first call to [`NodeContact::record`].
    pub(crate) fn new() -> Self {
        Self {
            last: Mutex::new(Instant::now()),
            is_silent: watch::Sender::new(true),
        }
    }

    pub(crate) fn record(&self) {
        let mut last = self.last.lock();
        *last = Instant::now();
        self.set_silent(false);
    }

    /// Marks the node as silent if there has been no contact for `timeout`, and returns whether it
    /// is silent. This replaces a timer in each group that has a lease with the node.
    pub(crate) fn check_silence(&self, timeout: Duration) -> bool {
        let last = self.last.lock();
        if last.elapsed() > timeout {
            self.set_silent(true);
        }
        *self.is_silent.borrow()
    }

    /// Marks the node as silent until the next contact.
    pub(crate) fn mark_silent(&self) {
        self.set_silent(true);
    }

    fn set_silent(&self, value: bool) {
        self.is_silent
            .send_if_modified(|is_silent| std::mem::replace(is_silent, value) != value);
    }
}

impl Lease {
    /// Creates a lease that starts at `start`.
    pub(crate) fn new(node: &Arc<NodeContact>, start: Instant) -> Self {
        Self {
            node: Arc::clone(node),
            expires_at: start + LEASE_DURATION,
        }
    }

    /// Returns the time of the last contact that the lease covers.
    pub(super) fn last_contact(&self) -> Instant {
        self.expires_at.min(*self.node.last.lock())
    }

    /// Whether the lease has not expired and the other node is not silent.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        now < self.expires_at && !*self.node.is_silent.borrow()
    }

    pub(super) fn needs_renewal(&self, now: Instant) -> bool {
        now + RENEWAL_MARGIN >= self.expires_at
    }

    /// Completes when the lease is no longer [active](Lease::is_active).
    pub(super) async fn wait_until_inactive(&self) {
        let mut is_silent = self.node.is_silent.subscribe();
        let silence = is_silent.wait_for(|is_silent| *is_silent);
        drop(tokio::time::timeout_at(self.expires_at, silence).await);
    }
}
