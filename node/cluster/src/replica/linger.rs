//! The delay for batching. Work that no client waits for is delayed where it arises, so that several pieces leave together.

use std::time::Duration;

use tokio::time::Instant;

/// Delays the next batch of work until [`Linger::DELAY`] after the last one.
///
/// Without it, a message that is delivered online costs five log entries: the message, its acknowledgement, the receipt, the
/// acknowledgement of the receipt, and the removal of the outbox row.
#[derive(Debug)]
pub struct Linger {
    deadline: Instant,
}

impl Linger {
    /// A longer delay saves nothing more: measured in `docs/PERFORMANCE.md`.
    pub const DELAY: Duration = Duration::from_millis(150);

    /// A delay that is over: the next batch may leave at once.
    #[must_use]
    pub fn elapsed() -> Self {
        Self {
            deadline: Instant::now(),
        }
    }

    /// A delay that starts now: the first piece of a batch has come.
    #[must_use]
    pub fn start() -> Self {
        Self {
            deadline: Instant::now() + Self::DELAY,
        }
    }

    /// Starts the delay again, because a batch leaves now.
    pub fn restart(&mut self) {
        *self = Self::start();
    }

    /// When the next batch may leave.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether the next batch may leave now.
    #[must_use]
    pub fn is_elapsed(&self) -> bool {
        Instant::now() >= self.deadline
    }
}
