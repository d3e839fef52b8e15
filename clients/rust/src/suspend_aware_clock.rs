//! A clock that keeps running during system suspend, and the server's clock as estimated from its
//! welcome.

use std::time::Duration;

use tokio::time::Instant;

/// Returns the time since an arbitrary start, including time spent suspended.
#[cfg(unix)]
#[must_use]
pub fn uptime() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let time = clock_gettime(ClockId::Boottime);
    // On Apple platforms, this clock includes time spent suspended. On other platforms, a message
    // sent after a suspend may get a timestamp that is too early.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let time = clock_gettime(ClockId::Monotonic);
    time.try_into().unwrap_or_default()
}

/// Returns the time since an arbitrary start. On Windows, it includes time spent suspended.
#[cfg(not(unix))]
#[must_use]
pub fn uptime() -> Duration {
    static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    START.get_or_init(std::time::Instant::now).elapsed()
}

/// A reading of a clock that keeps running during suspend, used to measure elapsed time. Timers use
/// `Instant`, which stops during suspend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(Duration);

impl Moment {
    pub(crate) fn now() -> Self {
        let now = uptime();
        #[cfg(test)]
        let now = now + tests::suspended_time();
        Self(now)
    }
}

/// Measures how long the machine has been suspended since this value was created.
#[derive(Debug)]
pub(crate) struct SuspendTimer {
    started_at: Instant,
    started_moment: Moment,
}

impl SuspendTimer {
    pub(crate) fn start() -> Self {
        Self {
            started_at: Instant::now(),
            started_moment: Moment::now(),
        }
    }

    pub(crate) fn suspended_for(&self) -> Duration {
        let total = Moment::now().0.saturating_sub(self.started_moment.0);
        total.saturating_sub(self.started_at.elapsed())
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerClock {
    pub(crate) server_ms: u64,
    pub(crate) at: Moment,
}

impl ServerClock {
    /// Returns the server time at `moment`, in milliseconds since the Unix epoch.
    pub(crate) fn at(&self, moment: Moment) -> u64 {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        match moment.0.checked_sub(self.at.0) {
            Some(elapsed) => self.server_ms.saturating_add(ms(elapsed)),
            None => self.server_ms.saturating_sub(ms(self.at.0 - moment.0)),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        static SUSPENDED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    /// Simulates a system suspend for clients on this thread.
    pub(crate) fn simulate_suspend(duration: Duration) {
        SUSPENDED.set(SUSPENDED.get() + duration);
    }

    pub(super) fn suspended_time() -> Duration {
        SUSPENDED.get()
    }
}
