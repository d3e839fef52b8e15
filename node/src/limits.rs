//! How much one of many may take: the rules for bounds that several share, and for what comes back with time.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A bound that several holders share, and how much of it is taken. Each has at most as much as is still free, so there is always
/// room for the next.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    /// The most that all holders may have together.
    pub max: u64,
    /// What all holders have together.
    pub taken: u64,
}

impl Bound {
    /// Whether `more` still fits.
    #[must_use]
    pub fn has_room(self, more: u64) -> bool {
        self.taken.saturating_add(more) <= self.max
    }

    /// Whether at most an eighth is taken with `more`. Until then no share needs to be counted.
    #[must_use]
    pub fn is_ample(self, more: u64) -> bool {
        self.taken.saturating_add(more) <= self.max / 8
    }

    /// Whether a holder of `held` may take `more`. A holder of nothing only needs room.
    #[must_use]
    pub fn allows(self, held: u64, more: u64) -> bool {
        let free = self.max.saturating_sub(self.taken).saturating_sub(more);
        held == 0 || held.saturating_add(more) <= free
    }
}

/// What somebody may take, and how fast it comes back. Everything costs the time after which it is back, so messages, bytes and calls
/// are counted alike.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    /// What one unit costs.
    pub each: Duration,
    /// The most that may be outstanding. So much can be taken at once.
    pub burst: Duration,
}

impl Quota {
    /// So many units in an hour, and `burst` at once.
    #[must_use]
    pub const fn per_hour(units: u64, burst: u32) -> Self {
        let each = Duration::from_micros(3_600_000_000 / units);
        Self {
            each,
            burst: each.saturating_mul(burst),
        }
    }
}

/// What somebody has taken: the time at which all of it will be back.
#[derive(Clone, Copy, Debug)]
pub struct Taken(Instant);

impl Taken {
    /// Nothing.
    #[must_use]
    pub fn nothing(now: Instant) -> Self {
        Self(now)
    }

    /// What is not back yet.
    #[must_use]
    pub fn outstanding(self, now: Instant) -> Duration {
        self.0.saturating_duration_since(now)
    }

    /// How long to wait until `cost` more is within `burst`. A cost above `burst` needs everything to be back.
    #[must_use]
    pub fn wait(self, now: Instant, cost: Duration, burst: Duration) -> Duration {
        (self.outstanding(now) + cost.min(burst)).saturating_sub(burst)
    }

    /// Takes more, whether or not it is allowed.
    pub fn add(&mut self, now: Instant, cost: Duration) {
        self.0 = self.0.max(now) + cost;
    }

    /// Takes `cost` if that is allowed now, and in any case if it `has_happened`. Returns how long to wait for it, or then for the next
    /// one.
    pub fn spend(
        &mut self,
        now: Instant,
        cost: Duration,
        burst: Duration,
        has_happened: bool,
    ) -> Duration {
        if has_happened {
            self.add(now, cost);
            return self.wait(now, Duration::ZERO, burst);
        }
        let wait = self.wait(now, cost, burst);
        if wait.is_zero() {
            self.add(now, cost);
        }
        wait
    }

    /// At least so much is outstanding.
    pub fn raise(&mut self, now: Instant, outstanding: Duration) {
        self.0 = self.0.max(now + outstanding);
    }
}

/// What each of many has taken. Whoever has nothing outstanding is forgotten, so the table is bounded by what is taken.
#[derive(Debug)]
pub struct Meters<K>(Mutex<HashMap<K, Taken>>);

impl<K> Default for Meters<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> Meters<K> {
    /// Reads or changes what `who` has taken.
    pub fn with<T>(&self, who: K, work: impl FnOnce(&mut Taken, Instant) -> T) -> T {
        let (mut all, now) = (self.0.lock(), Instant::now());
        if all.len() == all.capacity() {
            all.retain(|_, taken| !taken.outstanding(now).is_zero());
            // There is then room for as many again as remain.
            let remaining = all.len();
            all.reserve(remaining + 1);
        }
        let taken = all.entry(who).or_insert(Taken::nothing(now));
        work(taken, now)
    }

    /// Takes one unit.
    ///
    /// # Errors
    /// The time to wait. Nothing is taken then.
    pub fn take(&self, who: K, quota: Quota) -> Result<(), Duration> {
        let Quota { each, burst } = quota;
        match self.with(who, |taken, now| taken.spend(now, each, burst, false)) {
            Duration::ZERO => Ok(()),
            wait => Err(wait),
        }
    }
}

/// A rate of bytes for work that can wait, such as uploads.
#[derive(Debug)]
pub struct Pace {
    bytes_per_second: AtomicU64,
    /// When the next bytes may go.
    next: tokio::sync::Mutex<Option<Instant>>,
}

impl Pace {
    /// Allows so much to all callers together.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1).into(),
            next: tokio::sync::Mutex::default(),
        }
    }

    /// Changes the rate.
    pub fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second
            .store(bytes_per_second.max(1), Ordering::Relaxed);
    }

    fn rate(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// A separate rate for work that timed out `attempts` times. Each time-out doubles the rate.
    #[must_use]
    pub fn hurried(&self, attempts: u32) -> Self {
        let times = 1_u64.checked_shl(attempts).unwrap_or(u64::MAX);
        Self::new(self.rate().saturating_mul(times))
    }

    /// Returns when `bytes` more may be sent, or taken.
    pub async fn wait(&self, bytes: usize) {
        let takes = Duration::from_secs_f64(bytes as f64 / self.rate() as f64);
        let mut next = self.next.lock().await;
        let now = Instant::now();
        // Unused time gives no credit for later.
        let at = next.map_or(now, |next| next.max(now));
        // A caller that gives up here takes nothing from the others.
        sleep_until(at).await;
        *next = Some(at + takes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one unit after the other until one is refused. Returns their number.
    fn fill(bound: &mut Bound) -> u64 {
        let mut held = 0;
        while bound.has_room(1) && bound.allows(held, 1) {
            held += 1;
            bound.taken += 1;
        }
        held
    }

    #[test]
    fn each_holder_leaves_as_much_as_it_has() {
        let mut bound = Bound { max: 100, taken: 0 };
        let shares: Vec<u64> = (0..9).map(|_| fill(&mut bound)).collect();
        assert_eq!(shares, [50, 25, 12, 6, 3, 2, 1, 1, 0]);
        assert!(!bound.has_room(1));
    }

    #[test]
    fn a_holder_of_nothing_only_needs_room() {
        let bound = Bound { max: 10, taken: 4 };
        assert!(bound.has_room(6) && bound.allows(0, 6));
        assert!(!bound.has_room(7));
        assert!(bound.allows(1, 2) && !bound.allows(1, 3));
    }

    #[test]
    fn nothing_is_counted_up_to_an_eighth() {
        let bound = Bound { max: 16, taken: 1 };
        assert!(bound.is_ample(1) && !bound.is_ample(2));
        assert!(!Bound { max: 7, taken: 0 }.is_ample(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_quota_refills_one_unit_at_a_time() {
        const MINUTE: Duration = Duration::from_secs(60);
        let (meters, quota) = (Meters::default(), Quota::per_hour(60, 3));
        for _ in 0..3 {
            assert_eq!(meters.take("ann", quota), Ok(()));
        }
        assert_eq!(meters.take("ann", quota), Err(MINUTE));
        assert_eq!(meters.take("bob", quota), Ok(()));
        tokio::time::advance(MINUTE).await;
        assert_eq!(meters.take("ann", quota), Ok(()));
        assert_eq!(meters.take("ann", quota), Err(MINUTE));
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_have_nothing_outstanding_are_forgotten() {
        let (meters, quota) = (Meters::default(), Quota::per_hour(3_600, 1));
        for number in 0..20_000 {
            assert_eq!(meters.take(number, quota), Ok(()));
            if number % 1_000 == 0 {
                tokio::time::advance(quota.each).await;
            }
        }
        assert!(meters.0.lock().len() < 5_000);
    }

    #[tokio::test(start_paused = true)]
    async fn two_senders_share_one_rate() {
        let pace = Pace::new(1_000);
        let began = Instant::now();
        let send = async || {
            for _ in 0..50 {
                pace.wait(100).await;
            }
        };
        tokio::join!(send(), send());
        // The first of the hundred parts is sent at once.
        let took = began.elapsed();
        assert!(
            (Duration::from_millis(9_900)..Duration::from_secs(10)).contains(&took),
            "{took:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_saves_nothing_up() {
        let pace = Pace::new(1_000);
        pace.wait(1_000).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        for _ in 0..3 {
            pace.wait(1_000).await;
        }
        assert!(began.elapsed() >= Duration::from_secs(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_wait_uses_none_of_the_pace() {
        let pace = Pace::new(1_000);
        pace.wait(1_000).await;
        let within = Duration::from_millis(500);
        for _ in 0..100 {
            drop(tokio::time::timeout(within / 100, pace.wait(1_000)).await);
        }
        let waited = tokio::time::timeout(within, pace.wait(1_000)).await;
        assert!(waited.is_ok());
    }
}
