//! The batching delay. Work that no client is waiting for is delayed at its source, so that several
//! items are sent together.

use std::time::Duration;

use tokio::time::Instant;

/// Delays the next batch of work until [`Linger::DELAY`] after the previous batch.
#[derive(Debug)]
pub struct Linger {
    deadline: Instant,
}

impl Linger {
    /// The batching delay. A longer delay does not save any more work; see the measurements in
    /// `docs/internals/decisions/performance.md`.
    pub const DELAY: Duration = Duration::from_millis(150);

    /// Returns a delay that has already elapsed, so the next batch may be sent immediately.
    #[must_use]
    pub fn elapsed() -> Self {
        Self {
            deadline: Instant::now(),
        }
    }

    /// Restarts the delay when a batch is sent.
    pub fn restart(&mut self) {
        self.deadline = Instant::now() + Self::DELAY;
    }

    /// Returns the time at which the next batch may be sent.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether the next batch may be sent now.
    #[must_use]
    pub fn is_elapsed(&self) -> bool {
        Instant::now() >= self.deadline
    }
}
