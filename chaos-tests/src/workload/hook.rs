//! A before-send hook that allows every message, but is often slow and sometimes fails.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Json;
use axum::http::StatusCode;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The nodes' `before_send.timeout_ms`.
const TIMEOUT_MS: u64 = 500;

/// The ways in which the hook handles a call, each with its percentage.
const BEHAVIORS: [(Behavior, u32); 5] = [
    (Behavior::Prompt, 82),
    (Behavior::Slow, 15),
    (Behavior::Late, 1),
    (Behavior::Error, 1),
    (Behavior::Malformed, 1),
];

#[derive(Clone, Copy, Debug)]
enum Behavior {
    Prompt,
    /// Answers within the timeout, so that other conversations overtake this one.
    Slow,
    /// Answers after the timeout.
    Late,
    Error,
    Malformed,
}

/// The running hook. It stops when it is dropped.
#[derive(Debug)]
pub struct UnreliableHook {
    address: SocketAddr,
    secret: NamedTempFile,
    /// The number of calls for each of [`BEHAVIORS`].
    calls: Arc<[AtomicU64; BEHAVIORS.len()]>,
    _server: JoinSet<std::io::Result<()>>,
}

impl UnreliableHook {
    /// Starts listening on the loopback address.
    ///
    /// # Errors
    /// Fails if there is no free port or a file cannot be written.
    pub async fn start(seed: u64) -> Result<Self> {
        let secret = NamedTempFile::new()?;
        std::fs::write(&secret, "not verified")?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let calls = Arc::<[AtomicU64; BEHAVIORS.len()]>::default();
        let counts = Arc::clone(&calls);
        let rng = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
        let router = axum::Router::new().fallback(async move |Json(request): Json<Value>| {
            let percent = rng.lock().expect("no panics").random_range(0..100);
            let mut sums = BEHAVIORS.iter().scan(0, |sum, it| {
                *sum += it.1;
                Some(*sum)
            });
            let index = sums.position(|sum| percent < sum).unwrap_or(0);
            counts[index].fetch_add(1, Ordering::Relaxed);
            respond(BEHAVIORS[index].0, &request).await
        });
        let address = listener.local_addr()?;
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
        Ok(Self {
            address,
            secret,
            calls,
            _server: server,
        })
    }

    /// Returns the address that the nodes must be able to reach.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the nodes' settings. `on_failure` is `wait` or `pass`.
    #[must_use]
    pub fn settings(&self, on_failure: &str) -> String {
        format!(
            "[before_send]\nurl = 'http://{}/'\nsecret_file = {:?}\ntimeout_ms = {TIMEOUT_MS}\n\
             on_failure = '{on_failure}'\n",
            self.address,
            self.secret.path()
        )
    }

    /// Prints how the calls were handled.
    ///
    /// # Errors
    /// Fails unless each behavior has occurred.
    pub fn check_coverage(&self) -> Result<()> {
        let counts = self.calls.iter().map(|it| it.load(Ordering::Relaxed));
        let counts: Vec<_> = BEHAVIORS.iter().map(|it| it.0).zip(counts).collect();
        println!("calls to the before-send hook: {counts:?}");
        let is_covered = counts.iter().all(|(_, count)| *count > 0);
        ensure!(is_covered, "the hook has not failed in every way");
        Ok(())
    }
}

async fn respond(behavior: Behavior, request: &Value) -> (StatusCode, Json<Value>) {
    let count = request["messages"].as_array().map_or(0, Vec::len);
    let (delay_ms, status, count) = match behavior {
        Behavior::Prompt => (0, StatusCode::OK, count),
        Behavior::Slow => (TIMEOUT_MS / 5, StatusCode::OK, count),
        Behavior::Late => (2 * TIMEOUT_MS, StatusCode::OK, count),
        Behavior::Error => (0, StatusCode::INTERNAL_SERVER_ERROR, count),
        Behavior::Malformed => (0, StatusCode::OK, count + 1),
    };
    sleep(Duration::from_millis(delay_ms)).await;
    let results = vec![json!({"allow": true}); count];
    (status, Json(json!({ "results": results })))
}
