//! The reconnect-storm scenario: many users with queued messages connect simultaneously.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::idle_sessions;
use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Load, Pace, RecipientChoice, Sends};
use crate::measurements::Run;
use crate::procfs::{mib, usage};
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::target::Target;
use crate::users::{FIRST_SENDER, Users};

const SENDERS: Users = Users::new(FIRST_SENDER, 10);
/// Messages queued for each user.
const MESSAGES_PER_USER: u64 = 10;
const BODY_BYTES: usize = 256;
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for the servers to finish background work after the queues are filled.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    roost.add_users(SENDERS).await?;
    roost.add_users(idle_sessions::users(options)).await?;
    let run = measure(&roost.target(), options).await?;
    roost.stop().await?;
    Ok(run)
}

/// Measures the resources that the system needs to deliver all queued messages.
async fn measure(target: &Target, options: &ScenarioOptions) -> Result<Run> {
    let users = idle_sessions::users(options);
    let pids = &target.pids;
    let fill = Load::Sends(Sends {
        senders: SENDERS,
        recipients: users,
        choice: RecipientChoice::RoundRobin,
        body_bytes: BODY_BYTES,
        pace: Pace::Window(options.window),
        messages: Some(MESSAGES_PER_USER * u64::from(users.count)),
    });
    Fleet::run_to_completion(target, fill, LOAD_TIMEOUT, |time, done| {
        log_progress(time, done, "queued")
    })
    .await?;
    tokio::time::sleep(SETTLE_TIME).await;

    let mut fleet = Fleet::start(
        target,
        Load::Storm(users, MESSAGES_PER_USER),
        options.processes,
    )
    .await?;
    let before = usage(pids)?;
    let peak = PeakMemory::watch(pids.clone());
    let start = Instant::now();
    fleet.broadcast(GeneratorCommand::Go).await?;
    fleet
        .wait_finished(LOAD_TIMEOUT, |time, done| {
            log_progress(time, done, "delivered")
        })
        .await?;
    let elapsed = start.elapsed();
    let after = usage(pids)?;
    let peak_bytes = peak.bytes();
    let total = fleet.stop().await?;

    let messages = MESSAGES_PER_USER as f64 * f64::from(users.count);
    let cpu = (after.cpu - before.cpu).as_secs_f64();
    let mut run = Run::default();
    run.add("all delivered and acknowledged", "s", elapsed.as_secs_f64());
    run.add(
        "memory growth",
        "MiB",
        mib(peak_bytes.saturating_sub(before.memory_bytes)),
    );
    run.add("server CPU", "CPU-s", cpu);
    run.add("per server CPU-second", "msg/CPU-s", messages / cpu);
    run.add("users", "users", f64::from(users.count));
    run.add("redirected", "sessions", total.rejected as f64);
    Ok(run)
}

fn log_progress(time: Duration, done: u64, status: &str) {
    progress::log(
        "reconnect-storm",
        &format!("{:3.0} s: {done} {status}", time.as_secs_f64()),
    );
}

/// Peak combined memory of a set of processes, determined by sampling.
struct PeakMemory {
    bytes: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl PeakMemory {
    fn watch(pids: Vec<u32>) -> Self {
        let bytes = Arc::new(AtomicU64::new(0));
        let peak = Arc::clone(&bytes);
        let task = tokio::spawn(async move {
            let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
            while let Ok(usage) = usage(&pids) {
                peak.fetch_max(usage.memory_bytes, Ordering::Relaxed);
                ticker.tick().await;
            }
        });
        Self { bytes, task }
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for PeakMemory {
    fn drop(&mut self) {
        self.task.abort();
    }
}
