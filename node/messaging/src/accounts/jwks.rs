//! The public keys of the app, from a file or a URL. They are read when a login needs them, so they change without a restart.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use roost_base::auth::jwt::PublicKeys;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use crate::jobs::http_client;

/// The shortest time between two readings. Any stranger can cause one, by a token with an unknown key.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Time limit for a reading. Logins wait for it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes of the app's key set.
const KEY_SET_BYTES_MAX: usize = 256 * 1024;

/// The last reading.
#[derive(Clone, Default)]
pub(super) struct LoadedKeys {
    /// After a failure the keys from before, so that logins go on while their server is down.
    pub(super) keys: Arc<PublicKeys>,
    pub(super) has_failed: bool,
    /// When the reading began, and when it ended.
    times: Option<(Instant, Instant)>,
}

pub(super) struct JwksCache {
    source: String,
    last: Mutex<LoadedKeys>,
    /// One login reads, and the others wait for its result.
    reload_lock: Arc<Semaphore>,
}

impl JwksCache {
    pub(super) fn new(source: &str) -> Arc<Self> {
        Arc::new(Self {
            source: source.to_owned(),
            last: Mutex::default(),
            reload_lock: Arc::new(Semaphore::new(1)),
        })
    }

    /// The keys as they were at most `age_max` before this call.
    pub(super) async fn get(self: &Arc<Self>, age_max: Duration) -> LoadedKeys {
        let requested_at = Instant::now();
        let is_fresh = |last: &LoadedKeys| {
            last.times
                .is_some_and(|(started, _)| started + age_max >= requested_at)
        };
        let last = self.last.lock().clone();
        if is_fresh(&last) {
            return last;
        }
        let permit = Arc::clone(&self.reload_lock).acquire_owned().await;
        if !is_fresh(&self.last.lock()) {
            // The reading outlives its login. Strangers who hang up could otherwise cause readings without a pause, and let none end.
            let cache = Arc::clone(self);
            let task = tokio::spawn(async move {
                cache.reload().await;
                drop(permit);
            });
            // It fails only when the node stops.
            drop(task.await);
        }
        self.last.lock().clone()
    }

    async fn reload(&self) {
        let mut last = self.last.lock().clone();
        if let Some((_, ended)) = last.times {
            sleep_until(ended + RELOAD_INTERVAL_MIN).await;
        }
        let started = Instant::now();
        let result = timeout(LOAD_TIMEOUT, self.fetch()).await;
        let result = result.context("no answer in time").flatten();
        last.has_failed = result.is_err();
        last.times = Some((started, Instant::now()));
        match result {
            Ok(keys) => last.keys = Arc::new(keys),
            Err(error) => tracing::warn!(error = format!("{error:#}"), "cannot read app.jwks"),
        }
        *self.last.lock() = last;
    }

    async fn fetch(&self) -> anyhow::Result<PublicKeys> {
        let json = if self.source.contains("://") {
            let response = http_client::client(&self.source)?
                .get(&self.source)
                .send()
                .await;
            let response = response.and_then(reqwest::Response::error_for_status);
            let response = response.map_err(reqwest::Error::without_url)?;
            let json = http_client::read_body(response, KEY_SET_BYTES_MAX).await?;
            json.context("the answer is too large")?
        } else {
            tokio::fs::read(&self.source).await?
        };
        PublicKeys::parse(&json).context("this is no JSON Web Key Set")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn reload_completes_after_login_is_canceled() {
        let cache = JwksCache::new("no such file");
        assert!(cache.get(Duration::ZERO).now_or_never().is_none());
        let _permit = cache.reload_lock.acquire().await;
        assert!(cache.last.lock().has_failed);
    }
}
