//! Fair-share quotas and rate limiters (GCRA).

use std::collections::HashMap;
use std::hash::Hash;
use std::ops::{Add, Sub};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use roost_proto::peer::charge_budget::Mode;
use roost_proto::peer::{ChargeBudget, ChargeBudgetResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// A limit shared by several holders, and its current usage. A holder may not use more than the
/// amount that remains free, so there is always capacity for another holder.
#[derive(Clone, Copy, Debug)]
pub struct FairShare {
    /// Maximum total usage of all holders.
    pub max: u64,
    /// Current total usage of all holders.
    pub used: u64,
}

impl FairShare {
    /// Whether `amount` fits within the limit.
    #[must_use]
    pub fn has_capacity(self, amount: u64) -> bool {
        self.used.saturating_add(amount) <= self.max
    }

    /// Whether usage stays within one eighth of the limit after adding `amount`. Below that
    /// threshold, per-holder shares do not need to be tracked.
    #[must_use]
    pub fn is_uncontended(self, amount: u64) -> bool {
        self.used.saturating_add(amount) <= self.max / 8
    }

    /// Whether a holder that already uses `held` may add `amount`. Always true if `held` is 0, so a
    /// new holder only needs free capacity.
    #[must_use]
    pub fn allows(self, held: u64, amount: u64) -> bool {
        let free = self.max.saturating_sub(self.used).saturating_sub(amount);
        held == 0 || held.saturating_add(amount) <= free
    }
}

/// A rate and a burst size. Costs are expressed as refill time, so that messages, bytes and calls
/// can share a limiter.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    /// Cost of one unit.
    pub unit_cost: Duration,
    /// Maximum outstanding cost.
    pub burst: Duration,
}

impl Quota {
    /// Allows `units` per hour, with bursts of up to `burst` units.
    #[must_use]
    pub const fn per_hour(units: u64, burst: u32) -> Self {
        Self::with_period(Duration::from_micros(3_600_000_000 / units), burst)
    }

    /// Allows one unit per `unit_cost`, with bursts of up to `burst` units.
    #[must_use]
    pub const fn with_period(unit_cost: Duration, burst: u32) -> Self {
        Self {
            unit_cost,
            burst: unit_cost.saturating_mul(burst),
        }
    }

    /// Returns the cost of `units`.
    #[must_use]
    pub fn cost(self, units: usize) -> Duration {
        self.unit_cost * u32::try_from(units).unwrap_or(u32::MAX)
    }
}

/// The generic cell rate algorithm (ITU-T I.371), the basis of all rate limits. Its state is the
/// time at which the budget is fully refilled.
///
/// `T` is an [`Instant`] or, in the state machine, a [`Duration`] since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Gcra<T = Instant>(pub T);

impl<T> Gcra<T>
where
    T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>,
{
    /// Returns the cost that has not been refilled yet.
    #[must_use]
    pub fn outstanding(self, now: T) -> Duration {
        self.0.max(now) - now
    }

    /// Returns the time to wait until `cost` fits within `burst`. A cost above `burst` requires a
    /// fully refilled budget.
    #[must_use]
    pub fn wait_time(self, now: T, cost: Duration, burst: Duration) -> Duration {
        (self.outstanding(now) + cost.min(burst)).saturating_sub(burst)
    }

    /// Charges `cost`, even beyond the burst.
    pub fn charge(&mut self, now: T, cost: Duration) {
        self.0 = self.0.max(now) + cost;
    }

    /// Charges `cost` if it fits within `burst`.
    ///
    /// # Errors
    /// If the cost does not fit, returns the time to wait until it does, without charging anything.
    pub fn try_charge(&mut self, now: T, cost: Duration, burst: Duration) -> Result<(), Duration> {
        match self.wait_time(now, cost, burst) {
            Duration::ZERO => {
                self.charge(now, cost);
                Ok(())
            }
            wait => Err(wait),
        }
    }

    /// Refunds `cost`, up to a full budget.
    pub fn refund(&mut self, now: T, cost: Duration) {
        self.0 = now + self.outstanding(now).saturating_sub(cost);
    }

    /// Raises the outstanding cost to at least `outstanding`.
    pub fn raise_outstanding(&mut self, now: T, outstanding: Duration) {
        self.0 = self.0.max(now + outstanding);
    }
}

/// Removes unneeded values if the map is about to grow. Reserves space for twice the remaining
/// entries, so calling this function before each insertion takes amortized constant time.
pub fn prune<K: Eq + Hash, V>(map: &mut HashMap<K, V>, is_needed: impl Fn(&V) -> bool) {
    if map.len() == map.capacity() {
        map.retain(|_, value| is_needed(value));
        map.reserve(map.len() + 1);
    }
}

/// One [`Gcra`] per key. Keys whose budget is fully refilled are dropped, which limits the table's
/// size.
#[derive(Debug)]
pub struct KeyedRateLimiter<K>(Mutex<HashMap<K, Gcra>>);

impl<K> Default for KeyedRateLimiter<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> KeyedRateLimiter<K> {
    /// Calls `f` with the state of `key` and the current time.
    pub fn with<T>(&self, key: K, f: impl FnOnce(&mut Gcra, Instant) -> T) -> T {
        let mut entries = self.0.lock();
        let now = Instant::now();
        prune(&mut entries, |gcra| !gcra.outstanding(now).is_zero());
        f(entries.entry(key).or_insert(Gcra(now)), now)
    }
}

impl KeyedRateLimiter<(u64, u32)> {
    /// Applies a charge request to the budget that it specifies.
    pub fn handle_charge(&self, request: &ChargeBudget) -> ChargeBudgetResponse {
        let [cost, burst] = [request.cost_us, request.burst_us].map(Duration::from_micros);
        let wait = self.with(
            (request.payer_hash, request.budget),
            |gcra, now| match request.mode() {
                Mode::Try => gcra.try_charge(now, cost, burst).err().unwrap_or_default(),
                Mode::Force => {
                    gcra.charge(now, cost);
                    gcra.wait_time(now, Duration::ZERO, burst)
                }
                Mode::Refund => {
                    gcra.refund(now, cost);
                    Duration::ZERO
                }
            },
        );
        ChargeBudgetResponse {
            wait_us: wait.as_micros() as u64,
        }
    }
}

/// One semaphore with `PERMITS` permits per key. Each semaphore exists only while it is in use.
#[derive(Debug, Default)]
pub struct KeyedSemaphore<const PERMITS: usize>(Mutex<HashMap<u64, Weak<Semaphore>>>);

impl<const PERMITS: usize> KeyedSemaphore<PERMITS> {
    /// Waits for a permit. Callers are served in FIFO order.
    pub async fn acquire(&self, key: u64) -> OwnedSemaphorePermit {
        let permit = self.semaphore(key).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn semaphore(&self, key: u64) -> Arc<Semaphore> {
        let mut entries = self.0.lock();
        if let Some(semaphore) = entries.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }
        prune(&mut entries, |semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(PERMITS));
        entries.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}

/// Limits the byte rate of work that can wait, such as uploads.
#[derive(Debug)]
pub struct ByteThrottle {
    bytes_per_second: AtomicU64,
    /// Callers queue on this lock. Bursts are not allowed, so idle time does not earn credit.
    gcra: tokio::sync::Mutex<Gcra>,
}

impl ByteThrottle {
    /// Creates a throttle whose rate is shared by all callers.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1).into(),
            gcra: Gcra(Instant::now()).into(),
        }
    }

    /// Changes the rate.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second
            .store(bytes_per_second.max(1), Ordering::Relaxed);
    }

    fn rate(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// Returns a separate throttle for work that has timed out `attempts` times. Each timeout
    /// doubles the rate.
    #[must_use]
    pub fn for_retry(&self, attempts: u32) -> Self {
        let factor = 1_u64.checked_shl(attempts).unwrap_or(u64::MAX);
        Self::new(self.rate().saturating_mul(factor))
    }

    /// Waits until another `bytes` bytes may be sent or received.
    pub async fn wait(&self, bytes: usize) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.rate() as f64);
        let mut gcra = self.gcra.lock().await;
        let now = Instant::now();
        // A caller that is canceled here is not charged.
        sleep_until(now + gcra.outstanding(now)).await;
        gcra.charge(now, cost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acquires one unit at a time until rejected, and returns the number acquired.
    fn fill(share: &mut FairShare) -> u64 {
        let mut held = 0;
        while share.has_capacity(1) && share.allows(held, 1) {
            held += 1;
            share.used += 1;
        }
        held
    }

    #[test]
    fn each_holder_gets_half_of_remaining_capacity() {
        let mut share = FairShare { max: 100, used: 0 };
        let shares: Vec<u64> = (0..9).map(|_| fill(&mut share)).collect();
        assert_eq!(shares, [50, 25, 12, 6, 3, 2, 1, 1, 0]);
        assert!(!share.has_capacity(1));
    }

    #[test]
    fn new_holder_only_needs_free_capacity() {
        let share = FairShare { max: 10, used: 4 };
        assert!(share.has_capacity(6) && share.allows(0, 6));
        assert!(!share.has_capacity(7));
        assert!(share.allows(1, 2) && !share.allows(1, 3));
    }

    #[test]
    fn uncontended_up_to_one_eighth() {
        let share = FairShare { max: 16, used: 1 };
        assert!(share.is_uncontended(1) && !share.is_uncontended(2));
        assert!(!FairShare { max: 7, used: 0 }.is_uncontended(1));
    }

    fn try_acquire<K: Eq + Hash>(
        limiter: &KeyedRateLimiter<K>,
        key: K,
        quota: Quota,
    ) -> Result<(), Duration> {
        limiter.with(key, |gcra, now| {
            gcra.try_charge(now, quota.unit_cost, quota.burst)
        })
    }

    #[test]
    fn refund_cannot_overfill_budget() {
        let [now, second] = [100, 1].map(Duration::from_secs);
        let mut gcra = Gcra(Duration::ZERO);
        gcra.charge(now, 3 * second);
        gcra.refund(now, second);
        assert_eq!(gcra.outstanding(now), 2 * second);
        gcra.refund(now, 9 * second);
        gcra.charge(now, second);
        assert_eq!(gcra.outstanding(now), second);
    }

    #[tokio::test(start_paused = true)]
    async fn quota_refills_one_unit_at_a_time() {
        const MINUTE: Duration = Duration::from_secs(60);
        let limiter = KeyedRateLimiter::default();
        let quota = Quota::per_hour(60, 3);
        for _ in 0..3 {
            assert_eq!(try_acquire(&limiter, "ann", quota), Ok(()));
        }
        assert_eq!(try_acquire(&limiter, "ann", quota), Err(MINUTE));
        assert_eq!(try_acquire(&limiter, "bob", quota), Ok(()));
        tokio::time::advance(MINUTE).await;
        assert_eq!(try_acquire(&limiter, "ann", quota), Ok(()));
        assert_eq!(try_acquire(&limiter, "ann", quota), Err(MINUTE));
    }

    #[tokio::test(start_paused = true)]
    async fn prunes_keys_with_full_budget() {
        let limiter = KeyedRateLimiter::default();
        let quota = Quota::per_hour(3_600, 1);
        for number in 0..20_000 {
            assert_eq!(try_acquire(&limiter, number, quota), Ok(()));
            if number % 1_000 == 0 {
                tokio::time::advance(quota.unit_cost).await;
            }
        }
        assert!(limiter.0.lock().len() < 5_000);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_senders_share_one_rate() {
        let throttle = ByteThrottle::new(1_000);
        let start = Instant::now();
        let send = async || {
            for _ in 0..50 {
                throttle.wait(100).await;
            }
        };
        tokio::join!(send(), send());
        // The first of the 100 chunks is sent immediately.
        let elapsed = start.elapsed();
        assert!(
            (Duration::from_millis(9_900)..Duration::from_secs(10)).contains(&elapsed),
            "{elapsed:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_does_not_earn_credit() {
        let throttle = ByteThrottle::new(1_000);
        throttle.wait(1_000).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let start = Instant::now();
        for _ in 0..3 {
            throttle.wait(1_000).await;
        }
        assert!(start.elapsed() >= Duration::from_secs(2));
    }

    #[tokio::test(start_paused = true)]
    async fn canceled_wait_is_not_charged() {
        let throttle = ByteThrottle::new(1_000);
        throttle.wait(1_000).await;
        let timeout = Duration::from_millis(500);
        for _ in 0..100 {
            drop(tokio::time::timeout(timeout / 100, throttle.wait(1_000)).await);
        }
        let result = tokio::time::timeout(timeout, throttle.wait(1_000)).await;
        assert!(result.is_ok());
    }
}
