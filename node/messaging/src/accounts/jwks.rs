//! Cache of the app's public keys (JWKS), from a file or a URL. Keys are loaded when a login needs
//! them, so they can be rotated without a restart.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use roost_base::auth::jwt::PublicKeys;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use crate::jobs::http_client;

/// Minimum time between loads. Any unauthenticated client can trigger a load by presenting a token
/// signed with an unknown key.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Timeout for loading the keys. Logins wait for the load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of the app's key set, in bytes.
const KEY_SET_BYTES_MAX: usize = 256 * 1024;

/// The result of the most recent load.
#[derive(Clone, Default)]
pub(super) struct LoadedKeys {
    /// The current keys. A failed load keeps the previous keys, so that logins keep working while
    /// the key server is down.
    pub(super) keys: Arc<PublicKeys>,
    pub(super) has_failed: bool,
    /// Start and end time of the load.
    load_times: Option<(Instant, Instant)>,
}

pub(super) struct JwksCache {
    source: String,
    last_load: Mutex<LoadedKeys>,
    /// Ensures that only one login reloads the keys, while concurrent logins wait for the result.
    reload_lock: Arc<Semaphore>,
}

impl JwksCache {
    pub(super) fn new(source: &str) -> Arc<Self> {
        Arc::new(Self {
            source: source.to_owned(),
            last_load: Mutex::default(),
            reload_lock: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns the keys, reloading them first if the last load started more than `age_max` before
    /// this call.
    pub(super) async fn get(self: &Arc<Self>, age_max: Duration) -> LoadedKeys {
        let requested_at = Instant::now();
        let is_fresh = |last_load: &LoadedKeys| {
            last_load
                .load_times
                .is_some_and(|(started, _)| started + age_max >= requested_at)
        };
        let last_load = self.last_load.lock().clone();
        if is_fresh(&last_load) {
            return last_load;
        }
        let permit = Arc::clone(&self.reload_lock).acquire_owned().await;
        if !is_fresh(&self.last_load.lock()) {
            // The reload continues even if the login is canceled. Otherwise clients that disconnect
            // could trigger reloads back to back and prevent any of them from finishing.
            let cache = Arc::clone(self);
            let task = tokio::spawn(async move {
                cache.reload().await;
                drop(permit);
            });
            // Fails only during shutdown.
            drop(task.await);
        }
        self.last_load.lock().clone()
    }

    async fn reload(&self) {
        let mut last_load = self.last_load.lock().clone();
        if let Some((_, ended)) = last_load.load_times {
            sleep_until(ended + RELOAD_INTERVAL_MIN).await;
        }
        let started = Instant::now();
        let result = timeout(LOAD_TIMEOUT, self.fetch()).await;
        let result = result.context("request timed out").flatten();
        last_load.has_failed = result.is_err();
        last_load.load_times = Some((started, Instant::now()));
        match result {
            Ok(keys) => last_load.keys = Arc::new(keys),
            Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to load app.jwks"),
        }
        *self.last_load.lock() = last_load;
    }

    async fn fetch(&self) -> anyhow::Result<PublicKeys> {
        let json = if self.source.contains("://") {
            let client = http_client::client(&self.source)?;
            let response = client.send(client.get(&self.source)).await;
            let response = response.and_then(reqwest::Response::error_for_status);
            let response = response.map_err(reqwest::Error::without_url)?;
            let json = http_client::read_body(response, KEY_SET_BYTES_MAX).await?;
            json.context("response is too large")?
        } else {
            tokio::fs::read(&self.source).await?
        };
        PublicKeys::parse(&json).context("not a valid JSON Web Key Set")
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
        assert!(cache.last_load.lock().has_failed);
    }
}
