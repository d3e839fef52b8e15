//! The async runtime for openraft: Tokio, plus two workarounds for openraft 0.9
//! ([`override_next_timeout`] and [`Runtime::sleep_until`]) and a random number generator that
//! tests can seed.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::time::Duration;

use openraft::{AsyncRuntime, TokioInstant, TokioRuntime};
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

/// The runtime that openraft uses; see the module docs. Tests control time by pausing Tokio's
/// clock.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Runtime;

/// One year, which is longer than a process runs but within the range that a timer supports.
const NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ThreadRng;
    type OneshotSender<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    /// Suppresses openraft's ticker, which is the only caller. The ticker is disabled
    /// (`adapter::config`), but would still wake up seven times per second in each group to check
    /// whether it is enabled. Adding a year to the deadline keeps it asleep.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline + NEVER)
    }

    /// See [`override_next_timeout`].
    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(NEXT_TIMEOUT.take().unwrap_or(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        ThreadRng
    }

    fn oneshot<T: Send>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

thread_local! {
    /// Timeout that replaces openraft's own timeout for the next call that it awaits.
    static NEXT_TIMEOUT: Cell<Option<Duration>> = const { Cell::new(None) };
    static RNG: RefCell<SmallRng> = RefCell::new(rand::make_rng());
}

/// Overrides the timeout of the call that openraft is currently making. openraft 0.9 has a single
/// vote timeout, which must be shorter than its lease, but a vote has to wait for a disk sync.
/// openraft makes the call and starts its timeout in one expression, so no other call on this
/// thread can consume the override.
pub(crate) fn override_next_timeout(timeout: Duration) {
    NEXT_TIMEOUT.set(Some(timeout));
}

/// Makes this thread's election timeouts and delays deterministic, for tests that run an entire
/// cluster on one thread.
pub fn seed(seed: u64) {
    RNG.with_borrow_mut(|rng| *rng = SmallRng::seed_from_u64(seed));
}

/// Returns a random number below `end` from this thread's generator.
pub(crate) fn random_below(end: u64) -> u64 {
    RNG.with_borrow_mut(|rng| rng.random_range(0..end.max(1)))
}

/// Returns a random 64-bit number, for ids that must be unique.
pub(crate) fn random_id() -> u64 {
    RNG.with_borrow_mut(|rng| rng.next_u64())
}

/// Adapts this thread's generator to the version of `rand` that openraft uses.
#[derive(Debug)]
pub(crate) struct ThreadRng;

impl rand_core_06::RngCore for ThreadRng {
    fn next_u32(&mut self) -> u32 {
        RNG.with_borrow_mut(|rng| rng.next_u32())
    }

    fn next_u64(&mut self) -> u64 {
        random_id()
    }

    fn fill_bytes(&mut self, dest: &mut [u8]) {
        RNG.with_borrow_mut(|rng| rng.fill_bytes(dest));
    }

    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), rand_core_06::Error> {
        self.fill_bytes(dest);
        Ok(())
    }
}
