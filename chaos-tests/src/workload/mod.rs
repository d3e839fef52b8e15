//! Seeded clients that behave like ordinary users. Every device sends pipelined messages to all
//! other users through a series of clients. Each device also receives messages while online and
//! then goes offline, either keeping or losing its cursor.
//!
//! The seed determines what each device does, but not how the devices interleave. [`run`] returns
//! when every device has received everything accepted for its user, when a client fails, or at the
//! deadline. At the deadline it records the devices as drained, so that the checker reports the
//! missing messages.
//!
//! [`Workload`] is the continuous variant: it runs until it is stopped, and some of its devices
//! misbehave by resending messages, reading slowly, or crashing before they ack. Additional
//! workloads cover expiry and full queues ([`OfflineUsers`]), read marks ([`ReadReceiptWorkload`]),
//! sign-up and lost devices ([`SignUpWorkload`]), XMPP ([`XmppPair`]), groups ([`GroupWorkload`]),
//! files ([`MediaWorkload`]) and the two SDKs ([`SdkWorkload`]).

mod group;
mod hook;
mod media;
mod offline_users;
mod read_receipts;
mod receiver;
mod sdk;
mod sender;
mod sign_up;
mod xmpp_pair;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
pub use group::GroupWorkload;
pub use hook::UnreliableHook;
pub use media::{MediaUser, MediaWorkload};
pub use offline_users::OfflineUsers;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
pub use read_receipts::ReadReceiptWorkload;
use roost_client::Credentials;
pub use sdk::{SdkKind, SdkWorkload};
pub use sign_up::SignUpWorkload;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
pub use xmpp_pair::XmppPair;

use roost_checker::history::History;
use roost_test_harness::test_cluster::Servers;

/// Timeout for a delivery, longer than any fault plus its recovery. A message that has not arrived
/// by then is considered lost.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(240);

/// Configuration of a workload.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadConfig {
    /// Seed for all random choices.
    pub seed: u64,
    /// Number of messages that each device sends.
    pub messages: usize,
    /// Maximum number of messages in flight per device.
    pub pipeline_depth: usize,
    /// Number of successive clients that each device sends through.
    pub clients: usize,
    /// Timeout for the whole run.
    pub timeout: Duration,
}

/// Totals for a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Messages accepted.
    pub accepted: u64,
    /// Entries received, counted once per device.
    pub received: u64,
}

/// Progress counters of a workload.
#[derive(Debug)]
pub struct Progress {
    /// Number of messages accepted for each user.
    accepted_by_user: BTreeMap<String, AtomicU64>,
    delivered: AtomicU64,
}

impl Progress {
    /// Returns the number of messages accepted so far.
    pub fn accepted(&self) -> u64 {
        self.accepted_by_user().into_iter().sum()
    }

    /// Returns the number of messages accepted so far for each user, always in the same order.
    pub fn accepted_by_user(&self) -> Vec<u64> {
        let counts = self.accepted_by_user.values();
        counts.map(|count| count.load(Ordering::SeqCst)).collect()
    }

    /// Returns the number of entries received so far, including redeliveries after a crash.
    pub fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::SeqCst)
    }
}

/// State shared by all devices of a workload.
struct SharedState {
    history: History,
    servers: Servers,
    active_senders: watch::Sender<usize>,
    /// Set when the senders must stop. Holds the deadline for every device to receive every
    /// message.
    stop: watch::Receiver<Option<Instant>>,
    progress: Arc<Progress>,
    deadline: Instant,
    config: WorkloadConfig,
    /// Messages per second for each device, or `None` to send as fast as responses arrive.
    rate: Option<f64>,
    /// Whether some devices misbehave.
    misbehave: bool,
}

/// Runs a sender and a receiver for each of `devices`.
///
/// # Errors
/// Fails if a client stops, or an accepted message has not arrived by the deadline.
pub async fn run(
    history: &History,
    servers: &Servers,
    devices: &[Credentials],
    config: WorkloadConfig,
) -> Result<Totals> {
    let (_stop_tx, stop) = watch::channel(None);
    let shared = SharedState::new(history, servers, devices, config, stop);
    run_devices(Arc::new(shared), devices.to_vec()).await
}

/// A workload that runs until it is stopped.
#[derive(Debug)]
pub struct Workload {
    stop: watch::Sender<Option<Instant>>,
    progress: Arc<Progress>,
    task: tokio::task::JoinHandle<Result<Totals>>,
}

impl Workload {
    /// Starts the workload at `rate` messages per second across all devices or, if `None`, as many
    /// as the cluster accepts.
    #[must_use]
    pub fn start(
        history: &History,
        servers: &Servers,
        devices: &[Credentials],
        config: WorkloadConfig,
        rate: Option<f64>,
    ) -> Self {
        let (stop, stop_rx) = watch::channel(None);
        let mut shared = SharedState::new(history, servers, devices, config, stop_rx);
        shared.rate = rate.map(|rate| rate / devices.len() as f64);
        shared.misbehave = true;
        let progress = Arc::clone(&shared.progress);
        let task = tokio::spawn(run_devices(Arc::new(shared), devices.to_vec()));
        Self {
            stop,
            progress,
            task,
        }
    }

    /// Returns the progress so far.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Whether the workload has stopped on its own, which happens only after a failure.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.task.is_finished()
    }

    /// Stops the senders and waits up to `timeout` for every device to receive every message.
    ///
    /// # Errors
    /// Same as [`run`].
    pub async fn finish(self, timeout: Duration) -> Result<Totals> {
        self.stop.send_replace(Some(Instant::now() + timeout));
        self.task.await?
    }
}

async fn run_devices(shared: Arc<SharedState>, devices: Vec<Credentials>) -> Result<Totals> {
    let mut tasks: JoinSet<Result<u64>> = JoinSet::new();
    for (index, device) in (0..).zip(devices) {
        let task_state = Arc::clone(&shared);
        let sender_device = device.clone();
        tasks.spawn(async move { sender::run(&task_state, index, &sender_device).await });
        let task_state = Arc::clone(&shared);
        tasks.spawn(async move { receiver::run(&task_state, index, &device).await });
    }
    let mut received = 0;
    let mut deadline_error = None;
    while let Some(result) = tasks.join_next().await {
        let result = result.map_err(|error| anyhow!("a client task panicked: {error}"))?;
        match result.with_context(|| format!("seed {}", shared.config.seed)) {
            Ok(count) => received += count,
            // Keep waiting, so that the other devices can also be recorded as drained and the
            // checker can report what they missed.
            Err(error) if shared.time_left().is_zero() => drop(deadline_error.get_or_insert(error)),
            // The first failure aborts the run, because the other devices would wait forever for
            // the failed client's messages.
            Err(error) => return Err(error),
        }
    }
    if let Some(error) = deadline_error {
        return Err(error);
    }
    Ok(Totals {
        accepted: shared.progress.accepted(),
        received,
    })
}

impl SharedState {
    fn new(
        history: &History,
        servers: &Servers,
        devices: &[Credentials],
        config: WorkloadConfig,
        stop: watch::Receiver<Option<Instant>>,
    ) -> Self {
        Self {
            history: history.clone(),
            servers: servers.clone(),
            active_senders: watch::Sender::new(devices.len()),
            stop,
            progress: Arc::new(Progress {
                accepted_by_user: (devices.iter())
                    .map(|device| (device.user.clone(), AtomicU64::new(0)))
                    .collect(),
                delivered: AtomicU64::new(0),
            }),
            deadline: Instant::now() + config.timeout,
            config,
            rate: None,
            misbehave: false,
        }
    }

    fn rng(&self, role: u64, index: u64) -> StdRng {
        StdRng::seed_from_u64(self.config.seed ^ (role << 32) ^ index)
    }

    fn deadline(&self) -> Instant {
        self.stop.borrow().unwrap_or(self.deadline)
    }

    fn time_left(&self) -> Duration {
        self.deadline().saturating_duration_since(Instant::now())
    }

    fn is_stopped(&self) -> bool {
        self.stop.borrow().is_some()
    }

    fn accepted_for(&self, user: &str) -> u64 {
        self.progress.accepted_by_user[user].load(Ordering::SeqCst)
    }
}
