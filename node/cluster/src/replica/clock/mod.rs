//! The time at a shard's leader. Clients are told civil time. Expiry and the dedup window use shard time.
//!
//! Civil time advances with the leader's monotonic clock. It follows the leader's wall clock by at most [`FOLLOW_MS`] at
//! once. A larger jump, for example after hours without a leader, needs a majority of the shard's nodes to confirm the
//! new time. One wrong clock therefore never expires a queue. Civil time may go back: most clocks were ahead and have
//! been corrected.
//!
//! Shard time equals civil time, but never goes back. While shard time is ahead, it runs at half speed until both agree.

mod peer_health;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
pub use peer_health::{HealthReading, PeerHealth};
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_state::shard::client_time_lag_ms;
use tokio::time::Instant;

use crate::context::WallClock;

/// Largest difference between civil time and the leader's wall clock that needs no confirmation, milliseconds.
pub const UNCONFIRMED_STEP_MS: u64 = 5_000;

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A point in time at a shard's leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    /// Shard time, milliseconds since the Unix epoch.
    pub shard_ms: u64,
    /// How far shard time is ahead of civil time, milliseconds.
    pub ahead_ms: u64,
}

impl Time {
    /// The time that clients are told, and by which they date their messages.
    #[must_use]
    pub fn client_time_ms(self, dedup_window_ms: u64) -> u64 {
        self.shard_ms - client_time_lag_ms(self.ahead_ms, dedup_window_ms)
    }
}

/// The last reading of a [`ShardClock`].
#[derive(Clone, Copy)]
struct ClockState {
    civil_ms: u64,
    at: Instant,
    /// How far shard time was ahead, in half milliseconds. Each millisecond by which civil time advances removes one.
    ahead_half_ms: u64,
}

impl ClockState {
    /// Sets civil time to `civil_ms`. Shard time stands still while civil time goes back.
    fn advance(self, civil_ms: u64, now: Instant) -> Self {
        let back_ms = self.civil_ms.saturating_sub(civil_ms);
        let elapsed_ms = civil_ms.saturating_sub(self.civil_ms);
        // A forward jump of civil time is not elapsed time: while shard time is ahead, the jump does not advance it.
        let jumped_ms = elapsed_ms.saturating_sub(millis(now.duration_since(self.at)) + 1);
        Self {
            civil_ms,
            // Keep the old instant until civil time changes, so that parts of a millisecond add up however often the
            // clock is read.
            at: if civil_ms == self.civil_ms {
                self.at
            } else {
                now
            },
            ahead_half_ms: (self.ahead_half_ms + 2 * back_ms)
                .saturating_sub(elapsed_ms + jumped_ms),
        }
    }

    fn time(self) -> Time {
        let ahead_ms = self.ahead_half_ms.div_ceil(2);
        Time {
            shard_ms: self.civil_ms + ahead_ms,
            ahead_ms,
        }
    }
}

/// One shard's time at its leader.
pub struct ShardClock {
    wall: WallClock,
    is_confirmed: Box<dyn Fn(u64) -> bool + Send + Sync>,
    last: Mutex<Option<ClockState>>,
    settled: AtomicBool,
}

impl ShardClock {
    /// `confirmed` tells whether a majority of nodes confirms a reading of this node's wall clock, milliseconds.
    #[must_use]
    pub fn new(wall: WallClock, confirmed: impl Fn(u64) -> bool + Send + Sync + 'static) -> Self {
        Self {
            wall,
            is_confirmed: Box::new(confirmed),
            last: Mutex::new(None),
            settled: AtomicBool::new(false),
        }
    }

    /// Begins a term of leadership with the time that is stored in the state, or with `Time::default()` for a new shard.
    pub fn begin_term(&self, state: Time) {
        *self.last.lock() = Some(ClockState {
            civil_ms: state.shard_ms.saturating_sub(state.ahead_ms),
            at: Instant::now(),
            ahead_half_ms: 2 * state.ahead_ms,
        });
        self.settled.store(false, Ordering::Relaxed);
    }

    /// Whether civil time has agreed with the wall clock in this term. Until then, in a new cluster or after a time
    /// without a leader, it may still jump forward, and messages accepted before the jump would expire.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        // Reading the clock compares it with the wall clock and updates `settled`.
        let _ = self.now();
        self.settled.load(Ordering::Relaxed)
    }

    /// Shard time now, milliseconds since the Unix epoch.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now().shard_ms
    }

    /// Shard time now, and how far it is ahead of civil time.
    #[must_use]
    pub fn now(&self) -> Time {
        let (wall_ms, at) = ((self.wall)(), Instant::now());
        let mut last = self.last.lock();
        let previous = last.unwrap_or(ClockState {
            civil_ms: 0,
            at,
            ahead_half_ms: 0,
        });
        let monotonic_ms = previous.civil_ms + millis(at.duration_since(previous.at));
        let follows_wall_clock = wall_ms.abs_diff(monotonic_ms) <= UNCONFIRMED_STEP_MS
            || (self.is_confirmed)(wall_ms)
            || failpoints::on(Failpoint::AnyClock);
        if follows_wall_clock {
            self.settled.store(true, Ordering::Relaxed);
        }
        let now = previous.advance(
            if follows_wall_clock {
                wall_ms
            } else {
                monotonic_ms
            },
            at,
        );
        *last = Some(now);
        now.time()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use super::*;

    const NOW_MS: u64 = 1_000_000_000_000;

    fn at(shard_ms: u64) -> Time {
        Time {
            shard_ms,
            ahead_ms: 0,
        }
    }

    fn clock(wall: &Arc<AtomicU64>, confirmed: &Arc<AtomicBool>) -> ShardClock {
        let (wall, confirmed) = (Arc::clone(wall), Arc::clone(confirmed));
        ShardClock::new(Arc::new(move || wall.load(Ordering::Relaxed)), move |_| {
            confirmed.load(Ordering::Relaxed)
        })
    }

    /// Goal: one wrong clock does not move shard time; a confirmed clock may jump. Method: paused time, a wall clock set
    /// by hand.
    #[tokio::test(start_paused = true)]
    async fn jumps_require_majority_confirmation() {
        let wall = Arc::new(AtomicU64::new(1_000_000));
        let confirmed = Arc::new(AtomicBool::new(false));
        let clock = clock(&wall, &confirmed);
        clock.begin_term(at(1_000_000));
        assert_eq!(clock.now_ms(), 1_000_000);

        wall.store(1_000_000 + UNCONFIRMED_STEP_MS, Ordering::Relaxed);
        assert_eq!(
            clock.now_ms(),
            1_000_000 + UNCONFIRMED_STEP_MS,
            "small steps are followed"
        );

        wall.store(u64::MAX / 2, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(
            clock.now_ms(),
            1_000_010 + UNCONFIRMED_STEP_MS,
            "a jump is not followed"
        );

        wall.store(10, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(
            clock.now_ms(),
            1_000_020 + UNCONFIRMED_STEP_MS,
            "a jump back is not followed"
        );

        wall.store(90_000_000, Ordering::Relaxed);
        confirmed.store(true, Ordering::Relaxed);
        assert_eq!(clock.now_ms(), 90_000_000, "a confirmed jump is followed");
    }

    /// The clocks of all nodes were an hour ahead for a moment, and every later message was dated an hour ahead. Method:
    /// paused time; the clocks go an hour ahead and back, and the time is read repeatedly for two hours.
    #[tokio::test(start_paused = true)]
    async fn client_time_recovers_immediately_after_clocks_were_ahead() {
        const HOUR_MS: u64 = 3_600_000;
        let wall = Arc::new(AtomicU64::new(NOW_MS));
        let clock = clock(&wall, &Arc::new(AtomicBool::new(true)));
        clock.begin_term(at(NOW_MS));
        wall.store(NOW_MS + HOUR_MS, Ordering::Relaxed);
        assert_eq!(clock.now(), at(NOW_MS + HOUR_MS), "most clocks say so");
        wall.store(NOW_MS, Ordering::Relaxed);
        let mut before = clock.now();
        assert_eq!(before.ahead_ms, HOUR_MS);
        assert_eq!(before.client_time_ms(7 * 24 * HOUR_MS), NOW_MS);
        // With a dedup window of an hour, messages dated an hour back would be rejected for good.
        assert_eq!(before.client_time_ms(HOUR_MS), NOW_MS + HOUR_MS / 2);
        // The next leader continues from the time in the state, also after a long pause.
        let next = self::clock(&wall, &Arc::new(AtomicBool::new(true)));
        next.begin_term(before);
        wall.store(NOW_MS + HOUR_MS, Ordering::Relaxed);
        assert!(next.now().ahead_ms <= 1, "the clocks were right");
        wall.store(NOW_MS, Ordering::Relaxed);
        let mut elapsed_ms = 0;
        while before.ahead_ms > 0 {
            // At first the clock is read more often than once a millisecond.
            let step = Duration::from_micros(if elapsed_ms < 100 { 300 } else { 60_000_000 });
            tokio::time::advance(step).await;
            elapsed_ms += u64::try_from(step.as_micros()).unwrap_or(0).div_ceil(1_000);
            wall.store(NOW_MS + elapsed_ms, Ordering::Relaxed);
            let now = clock.now();
            assert!(now.shard_ms >= before.shard_ms, "{before:?} {now:?}");
            assert_eq!(now.shard_ms - now.ahead_ms, NOW_MS + elapsed_ms);
            before = now;
        }
        assert!((2 * HOUR_MS).abs_diff(elapsed_ms) < 120_000, "{elapsed_ms}");
    }

    /// A host without a hardware clock starts in the past until it reaches a time server. Shard time once advanced by
    /// half of that correction, and messages expired.
    #[tokio::test(start_paused = true)]
    async fn correcting_slow_clocks_does_not_advance_shard_time() {
        const BEHIND_MS: u64 = 90 * 24 * 3_600_000;
        let wall = Arc::new(AtomicU64::new(NOW_MS - BEHIND_MS));
        let clock = clock(&wall, &Arc::new(AtomicBool::new(true)));
        clock.begin_term(at(NOW_MS));
        assert_eq!(clock.now_ms(), NOW_MS);
        wall.store(NOW_MS, Ordering::Relaxed);
        assert!(clock.now_ms() <= NOW_MS + 1, "{}", clock.now_ms());
    }

    /// A new cluster, or a cluster that was down for long, accepts no message before its time is settled: after the jump
    /// the message would expire at once. Found by sends that were rejected as too old, because the time of one shard had
    /// jumped and the time of another had not.
    #[tokio::test(start_paused = true)]
    async fn time_settles_once_it_matches_wall_clock() {
        let wall = Arc::new(AtomicU64::new(90_000_000));
        let confirmed = Arc::new(AtomicBool::new(false));
        let clock = clock(&wall, &confirmed);
        clock.begin_term(at(0));
        assert!(!clock.is_settled());
        confirmed.store(true, Ordering::Relaxed);
        assert!(clock.is_settled());
        confirmed.store(false, Ordering::Relaxed);
        assert!(clock.is_settled(), "for the rest of the term");
        clock.begin_term(at(80_000_000));
        assert!(!clock.is_settled(), "but not in the next");
        clock.begin_term(at(100_000_000));
        assert!(!clock.is_settled(), "this clock may be slow");
        confirmed.store(true, Ordering::Relaxed);
        assert!(clock.is_settled(), "it is not, and nothing will jump");
        assert_eq!(clock.now_ms(), 100_000_000);
    }
}
