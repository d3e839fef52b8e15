//! The public keys of the app, from a file or a URL. They are read when a login needs them, so they change without a restart.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use roost_base::auth::jwt::Keys;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use crate::jobs::http_client;

/// The shortest time between two readings. Any stranger can cause one, by a token with an unknown key.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for a reading. Logins wait for it.
const READ_WITHIN: Duration = Duration::from_secs(3);
/// Bytes of the app's key set.
const KEY_SET_BYTES_MAX: usize = 256 * 1024;

/// The last reading.
#[derive(Clone, Default)]
pub(super) struct Reading {
    /// After a failure the keys from before, so that logins go on while their server is down.
    pub(super) keys: Arc<Keys>,
    pub(super) has_failed: bool,
    /// When the reading began, and when it ended.
    times: Option<(Instant, Instant)>,
}

pub(super) struct KeySet {
    source: String,
    last: Mutex<Reading>,
    /// One login reads, and the others wait for its result.
    reader: Arc<Semaphore>,
}

impl KeySet {
    pub(super) fn new(source: &str) -> Arc<Self> {
        Arc::new(Self {
            source: source.to_owned(),
            last: Mutex::default(),
            reader: Arc::new(Semaphore::new(1)),
        })
    }

    /// The keys as they were at most `age_max` before this call.
    pub(super) async fn read(self: &Arc<Self>, age_max: Duration) -> Reading {
        let asked = Instant::now();
        let is_fresh = |last: &Reading| {
            last.times
                .is_some_and(|(began, _)| began + age_max >= asked)
        };
        let last = self.last.lock().clone();
        if is_fresh(&last) {
            return last;
        }
        let turn = Arc::clone(&self.reader).acquire_owned().await;
        if !is_fresh(&self.last.lock()) {
            // The reading outlives its login. Strangers who hang up could otherwise cause readings without a pause, and let none end.
            let set = Arc::clone(self);
            let reading = tokio::spawn(async move {
                set.read_again().await;
                drop(turn);
            });
            // It fails only when the node stops.
            drop(reading.await);
        }
        self.last.lock().clone()
    }

    async fn read_again(&self) {
        let mut last = self.last.lock().clone();
        if let Some((_, ended)) = last.times {
            sleep_until(ended + PAUSE).await;
        }
        let began = Instant::now();
        let read = timeout(READ_WITHIN, self.fetch()).await;
        let read = read.context("no answer in time").flatten();
        last.has_failed = read.is_err();
        last.times = Some((began, Instant::now()));
        match read {
            Ok(keys) => last.keys = Arc::new(keys),
            Err(error) => tracing::warn!(error = format!("{error:#}"), "cannot read app.jwks"),
        }
        *self.last.lock() = last;
    }

    async fn fetch(&self) -> anyhow::Result<Keys> {
        let json = if self.source.contains("://") {
            let response = http_client::client(&self.source)?
                .get(&self.source)
                .send()
                .await;
            let response = response.and_then(reqwest::Response::error_for_status);
            let response = response.map_err(reqwest::Error::without_url)?;
            let json = http_client::body(response, KEY_SET_BYTES_MAX).await?;
            json.context("the answer is too large")?
        } else {
            tokio::fs::read(&self.source).await?
        };
        Keys::parse(&json).context("this is no JSON Web Key Set")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_reading_ends_although_its_login_is_given_up() {
        let set = KeySet::new("no such file");
        assert!(set.read(Duration::ZERO).now_or_never().is_none());
        let _turn = set.reader.acquire().await;
        assert!(set.last.lock().has_failed);
    }
}
