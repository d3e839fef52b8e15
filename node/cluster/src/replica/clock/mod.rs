//! Timekeeping on a shard's leader. Clients see agreed time, which a majority of the nodes
//! confirms; expiry and the dedup window use shard time.
//!
//! Agreed time advances with the leader's monotonic clock, and snaps to the leader's wall clock
//! whenever the two are within [`UNCONFIRMED_STEP_MS`]. A larger jump, for example after hours
//! without a leader, must be confirmed by a majority of the shard's nodes, so a jump in a single
//! clock cannot make queued messages expire. Agreed time can go backward if most clocks were ahead
//! and have been corrected.
//!
//! Shard time equals agreed time, except that it never goes backward. While shard time is ahead, it
//! runs slightly slower until the two agree, so that expiry is never much later than promised.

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

/// Largest difference between agreed time and the leader's wall clock that is accepted without
/// confirmation, in milliseconds.
pub const UNCONFIRMED_STEP_MS: u64 = 5_000;

/// Milliseconds of agreed time in which shard time loses one millisecond of its lead. A time to
/// live then lasts at most a sixteenth longer, however far ahead the clocks were.
const SLEW_MS: u64 = 17;

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A point in time on a shard's leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    /// Shard time, in milliseconds since the Unix epoch.
    pub shard_ms: u64,
    /// Amount by which shard time is ahead of agreed time, in milliseconds.
    pub ahead_ms: u64,
}

impl Time {
    /// Returns the time reported to clients, which they use to timestamp their messages.
    #[must_use]
    pub fn client_time_ms(self, dedup_window_ms: u64) -> u64 {
        self.shard_ms - client_time_lag_ms(self.ahead_ms, dedup_window_ms)
    }
}

/// The last reading of a [`ShardClock`].
#[derive(Clone, Copy)]
struct ClockState {
    agreed_ms: u64,
    read_at: Instant,
    /// Amount by which shard time was ahead of agreed time, times [`SLEW_MS`]. Decreases by one for
    /// each millisecond that agreed time advances.
    slew_left_ms: u64,
}

impl ClockState {
    /// Sets agreed time to `agreed_ms`. If agreed time goes backward, shard time stays unchanged.
    fn advance(self, agreed_ms: u64, now: Instant) -> Self {
        let backward_ms = self.agreed_ms.saturating_sub(agreed_ms);
        let elapsed_ms = agreed_ms.saturating_sub(self.agreed_ms);
        // A forward jump in agreed time does not count as elapsed time, so it does not advance
        // shard time while shard time is ahead.
        let jumped_ms = elapsed_ms.saturating_sub(millis(now.duration_since(self.read_at)) + 1);
        Self {
            agreed_ms,
            // Keep the old instant until agreed time changes, so that fractions of a millisecond
            // accumulate no matter how often the clock is read.
            read_at: if agreed_ms == self.agreed_ms {
                self.read_at
            } else {
                now
            },
            slew_left_ms: (self.slew_left_ms)
                .saturating_add(backward_ms.saturating_mul(SLEW_MS))
                .saturating_sub(elapsed_ms)
                .saturating_sub(jumped_ms.saturating_mul(SLEW_MS - 1)),
        }
    }

    fn time(self) -> Time {
        let ahead_ms = self.slew_left_ms.div_ceil(SLEW_MS);
        Time {
            shard_ms: self.agreed_ms + ahead_ms,
            ahead_ms,
        }
    }
}

/// A shard's clock on its leader.
pub struct ShardClock {
    wall_clock: WallClock,
    is_confirmed: Box<dyn Fn(u64) -> bool + Send + Sync>,
    last_reading: Mutex<Option<ClockState>>,
    settled: AtomicBool,
    /// Shard time of the last batch of this term, if the clock had settled by then.
    last_batch: Mutex<Option<(u64, Instant)>>,
}

impl ShardClock {
    /// Creates a clock. `is_confirmed` takes a reading of this node's wall clock, in milliseconds,
    /// and returns whether a majority of nodes confirms it.
    #[must_use]
    pub fn new(
        wall: WallClock,
        is_confirmed: impl Fn(u64) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            wall_clock: wall,
            is_confirmed: Box::new(is_confirmed),
            last_reading: Mutex::new(None),
            settled: AtomicBool::new(false),
            last_batch: Mutex::new(None),
        }
    }

    /// Begins a leadership term at the time stored in the state, or at `Time::default()` for a new
    /// shard.
    pub fn begin_term(&self, stored_time: Time) {
        *self.last_reading.lock() = Some(ClockState {
            agreed_ms: stored_time.shard_ms.saturating_sub(stored_time.ahead_ms),
            read_at: Instant::now(),
            slew_left_ms: stored_time.ahead_ms.saturating_mul(SLEW_MS),
        });
        self.settled.store(false, Ordering::Relaxed);
        *self.last_batch.lock() = None;
    }

    /// Returns the time for the next batch, and its `Batch.clock_step_ms`. Catching up with the
    /// wall clock at the start of a term is not a step, because that time has really passed.
    pub(super) fn batch_time(&self) -> (Time, u64) {
        let was_settled = self.is_settled();
        let time = self.now();
        let current = was_settled.then(|| (time.shard_ms, Instant::now()));
        let previous = std::mem::replace(&mut *self.last_batch.lock(), current);
        let expected_ms = previous.map(|(shard_ms, at)| shard_ms + millis(at.elapsed()));
        let step_ms = expected_ms.map(|expected_ms| time.shard_ms.saturating_sub(expected_ms));
        (
            time,
            step_ms.filter(|ms| *ms > UNCONFIRMED_STEP_MS).unwrap_or(0),
        )
    }

    /// Whether agreed time has matched the wall clock in this term. In a new cluster, or after a
    /// period without a leader, agreed time may still jump forward until it does. That jump would
    /// expire the messages accepted before it.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        // Reading the clock compares it with the wall clock and updates `settled`.
        let _ = self.now();
        self.settled.load(Ordering::Relaxed)
    }

    /// Returns the current shard time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now().shard_ms
    }

    /// Returns the current shard time and how far it is ahead of agreed time.
    #[must_use]
    pub fn now(&self) -> Time {
        let wall_ms = (self.wall_clock)();
        let read_at = Instant::now();
        let mut last = self.last_reading.lock();
        let previous = last.unwrap_or(ClockState {
            agreed_ms: 0,
            read_at,
            slew_left_ms: 0,
        });
        let monotonic_ms = previous.agreed_ms + millis(read_at.duration_since(previous.read_at));
        let follows_wall_clock = wall_ms.abs_diff(monotonic_ms) <= UNCONFIRMED_STEP_MS
            || (self.is_confirmed)(wall_ms)
            || failpoints::is_enabled(Failpoint::AnyClock);
        if follows_wall_clock {
            self.settled.store(true, Ordering::Relaxed);
        }
        let current = previous.advance(
            if follows_wall_clock {
                wall_ms
            } else {
                monotonic_ms
            },
            read_at,
        );
        *last = Some(current);
        current.time()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use super::*;

    const NOW_MS: u64 = 1_000_000_000_000;

    fn time_at(shard_ms: u64) -> Time {
        Time {
            shard_ms,
            ahead_ms: 0,
        }
    }

    fn clock(wall: &Arc<AtomicU64>, is_confirmed: &Arc<AtomicBool>) -> ShardClock {
        let wall = Arc::clone(wall);
        let is_confirmed = Arc::clone(is_confirmed);
        ShardClock::new(Arc::new(move || wall.load(Ordering::Relaxed)), move |_| {
            is_confirmed.load(Ordering::Relaxed)
        })
    }

    /// A single wrong clock does not move shard time, but a confirmed clock may jump.
    #[tokio::test(start_paused = true)]
    async fn jumps_require_majority_confirmation() {
        let wall = Arc::new(AtomicU64::new(1_000_000));
        let is_confirmed = Arc::new(AtomicBool::new(false));
        let clock = clock(&wall, &is_confirmed);
        clock.begin_term(time_at(1_000_000));
        assert_eq!(clock.now_ms(), 1_000_000);

        wall.store(1_000_000 + UNCONFIRMED_STEP_MS, Ordering::Relaxed);
        assert_eq!(
            clock.now_ms(),
            1_000_000 + UNCONFIRMED_STEP_MS,
            "a small step should be followed"
        );

        wall.store(u64::MAX / 2, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(
            clock.now_ms(),
            1_000_010 + UNCONFIRMED_STEP_MS,
            "an unconfirmed forward jump should be ignored"
        );

        wall.store(10, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(
            clock.now_ms(),
            1_000_020 + UNCONFIRMED_STEP_MS,
            "an unconfirmed backward jump should be ignored"
        );

        wall.store(90_000_000, Ordering::Relaxed);
        is_confirmed.store(true, Ordering::Relaxed);
        assert_eq!(
            clock.now_ms(),
            90_000_000,
            "a confirmed jump should be followed"
        );
    }

    /// Regression: after all clocks were briefly an hour ahead, every later message had a timestamp
    /// an hour in the future. The test moves the clocks forward an hour and back, then reads the
    /// time repeatedly until shard time has lost its lead.
    #[tokio::test(start_paused = true)]
    async fn client_time_recovers_immediately_after_clocks_were_ahead() {
        const HOUR_MS: u64 = 3_600_000;
        let wall = Arc::new(AtomicU64::new(NOW_MS));
        let clock = clock(&wall, &Arc::new(AtomicBool::new(true)));
        clock.begin_term(time_at(NOW_MS));
        wall.store(NOW_MS + HOUR_MS, Ordering::Relaxed);
        assert_eq!(
            clock.now(),
            time_at(NOW_MS + HOUR_MS),
            "a jump that a majority confirms should be followed"
        );
        wall.store(NOW_MS, Ordering::Relaxed);
        let mut previous = clock.now();
        assert_eq!(previous.ahead_ms, HOUR_MS);
        assert_eq!(previous.client_time_ms(7 * 24 * HOUR_MS), NOW_MS);
        // With a one-hour dedup window, messages with a timestamp one hour behind shard time would
        // be rejected permanently.
        assert_eq!(previous.client_time_ms(HOUR_MS), NOW_MS + HOUR_MS / 2);
        // The next leader resumes from the time in the state, even after a long gap.
        let next_clock = self::clock(&wall, &Arc::new(AtomicBool::new(true)));
        next_clock.begin_term(previous);
        wall.store(NOW_MS + HOUR_MS, Ordering::Relaxed);
        assert!(
            next_clock.now().ahead_ms <= 1,
            "shard time should no longer be ahead once the wall clock has caught up"
        );
        wall.store(NOW_MS, Ordering::Relaxed);
        let mut elapsed_ms = 0;
        while previous.ahead_ms > 0 {
            // Initially, the clock is read more than once per millisecond.
            let step = Duration::from_micros(if elapsed_ms < 100 { 300 } else { 60_000_000 });
            tokio::time::advance(step).await;
            elapsed_ms += u64::try_from(step.as_micros()).unwrap_or(0).div_ceil(1_000);
            wall.store(NOW_MS + elapsed_ms, Ordering::Relaxed);
            let now = clock.now();
            assert!(now.shard_ms >= previous.shard_ms, "{previous:?} {now:?}");
            assert_eq!(now.shard_ms - now.ahead_ms, NOW_MS + elapsed_ms);
            previous = now;
        }
        assert!(
            (SLEW_MS * HOUR_MS).abs_diff(elapsed_ms) < 120_000,
            "{elapsed_ms}"
        );
    }

    /// Regression: after the clocks had been years ahead, messages and files were kept for twice
    /// their time to live.
    #[tokio::test(start_paused = true)]
    async fn expiry_stays_on_time_after_clocks_were_far_ahead() {
        const TTL_MS: u64 = 30 * 24 * 3_600_000;
        let wall = Arc::new(AtomicU64::new(NOW_MS));
        let clock = clock(&wall, &Arc::new(AtomicBool::new(true)));
        clock.begin_term(time_at(NOW_MS + 100 * TTL_MS));
        let expires_ms = clock.now_ms() + TTL_MS;
        for (step_ms, is_expired) in [(TTL_MS, false), (TTL_MS / 16, true)] {
            tokio::time::advance(Duration::from_millis(step_ms)).await;
            wall.fetch_add(step_ms, Ordering::Relaxed);
            assert_eq!(clock.now_ms() >= expires_ms, is_expired);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_a_leader_or_quorum_is_not_a_clock_step() {
        const HOUR_MS: u64 = 3_600_000;
        let wall = Arc::new(AtomicU64::new(NOW_MS));
        let is_confirmed = Arc::new(AtomicBool::new(false));
        let clock = clock(&wall, &is_confirmed);
        clock.begin_term(time_at(NOW_MS - HOUR_MS));
        assert_eq!(clock.batch_time(), (time_at(NOW_MS - HOUR_MS), 0));
        is_confirmed.store(true, Ordering::Relaxed);
        assert_eq!(clock.batch_time(), (time_at(NOW_MS), 0));
        wall.fetch_add(HOUR_MS, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(HOUR_MS)).await;
        assert_eq!(clock.batch_time().1, 0);
        wall.fetch_add(HOUR_MS, Ordering::Relaxed);
        assert_eq!(clock.batch_time().1, HOUR_MS);
    }

    /// A host without a hardware clock starts with its clock in the past until it reaches a time
    /// server. Regression: shard time advanced by half of that correction, and messages expired.
    #[tokio::test(start_paused = true)]
    async fn correcting_slow_clocks_does_not_advance_shard_time() {
        const BEHIND_MS: u64 = 90 * 24 * 3_600_000;
        let wall = Arc::new(AtomicU64::new(NOW_MS - BEHIND_MS));
        let clock = clock(&wall, &Arc::new(AtomicBool::new(true)));
        clock.begin_term(time_at(NOW_MS));
        assert_eq!(clock.now_ms(), NOW_MS);
        wall.store(NOW_MS, Ordering::Relaxed);
        assert!(clock.now_ms() <= NOW_MS + 1, "{}", clock.now_ms());
    }

    /// A new cluster, or one that was down for a long time, does not accept messages until its time
    /// has settled, because they would expire right after the jump. Found when sends were rejected
    /// as too old, because one shard's time had jumped and another's had not.
    #[tokio::test(start_paused = true)]
    async fn time_settles_once_it_matches_wall_clock() {
        let wall = Arc::new(AtomicU64::new(90_000_000));
        let is_confirmed = Arc::new(AtomicBool::new(false));
        let clock = clock(&wall, &is_confirmed);
        clock.begin_term(time_at(0));
        assert!(!clock.is_settled());
        is_confirmed.store(true, Ordering::Relaxed);
        assert!(clock.is_settled());
        is_confirmed.store(false, Ordering::Relaxed);
        assert!(
            clock.is_settled(),
            "the clock should stay settled for the rest of the term"
        );
        clock.begin_term(time_at(80_000_000));
        assert!(
            !clock.is_settled(),
            "the clock should be unsettled at the start of a new term"
        );
        clock.begin_term(time_at(100_000_000));
        assert!(
            !clock.is_settled(),
            "the clock should be unsettled while the wall clock may be behind"
        );
        is_confirmed.store(true, Ordering::Relaxed);
        assert!(
            clock.is_settled(),
            "the clock should settle once the wall clock is confirmed"
        );
        assert_eq!(clock.now_ms(), 100_000_000);
    }
}
