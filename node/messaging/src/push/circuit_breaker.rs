//! A circuit breaker for a push service that has fallen silent (contract C11). Each of its requests
//! would hold one of the worker's slots until it times out, and delay those to other services.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::Error;

/// Time without any response after which a push service counts as silent.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Maximum number of concurrent requests to a silent push service. The others are retried later.
const PROBES_MAX: usize = 4;

pub(super) struct CircuitBreaker {
    /// Start of the first request since the last response.
    waiting_since: Mutex<Option<Instant>>,
    probes: Semaphore,
}

impl CircuitBreaker {
    pub(super) fn new() -> Self {
        Self {
            waiting_since: Mutex::default(),
            probes: Semaphore::new(PROBES_MAX),
        }
    }

    /// Runs `request`, or fails at once with [`Error::Silent`].
    pub(super) async fn run<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let _probe = self.admit()?;
        let result = request.await;
        if !matches!(result, Err(Error::NoResponse(_))) {
            *self.waiting_since.lock() = None;
        }
        result
    }

    fn admit(&self) -> Result<Option<SemaphorePermit<'_>>, Error> {
        let waiting_since = *self.waiting_since.lock().get_or_insert_with(Instant::now);
        let is_silent = waiting_since.elapsed() > SILENCE_MAX;
        let probe = is_silent.then(|| self.probes.try_acquire());
        probe.transpose().map_err(|_| Error::Silent)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_service_gets_only_probes_until_it_responds() {
        let breaker = CircuitBreaker::new();
        let pending_of_20 = || {
            let requests = (0..20).map(|_| breaker.run::<()>(std::future::pending()).boxed());
            let mut requests: Vec<_> = requests.collect();
            requests.retain_mut(|request| request.now_or_never().is_none());
            requests.len()
        };
        assert_eq!(pending_of_20(), 20);
        tokio::time::advance(2 * SILENCE_MAX).await;
        assert_eq!(pending_of_20(), PROBES_MAX);
        assert!(breaker.run(async { Ok(()) }).await.is_ok());
        assert_eq!(pending_of_20(), 20);
    }
}
