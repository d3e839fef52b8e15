//! Row D: many users with waiting messages connect at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::idle_sessions;
use crate::generators::Fleet;
use crate::load::{Choice, Load, Order, Pace, Sends};
use crate::measurements::Run;
use crate::plan::Plan;
use crate::procfs::{mib, usage};
use crate::progress;
use crate::roost::Roost;
use crate::target::Target;
use crate::users::{SENDERS_FROM, Users};

const SENDERS: Users = Users::new(SENDERS_FROM, 10);
/// Messages that wait for each user.
const MESSAGES: u64 = 10;
const BODY_BYTES: usize = 256;
const LIMIT: Duration = Duration::from_secs(120);
/// Between two samples of the memory.
const LOOK: Duration = Duration::from_millis(100);
/// Lets the servers finish work that is left from filling the queues.
const REST: Duration = Duration::from_secs(5);

pub(super) async fn run(plan: &Plan) -> Result<Run> {
    let roost = Roost::start(plan, plan.shards).await?;
    roost.add(SENDERS).await?;
    roost.add(idle_sessions::users(plan)).await?;
    let run = measure(&roost.target(), plan).await?;
    roost.stop().await?;
    Ok(run)
}

/// What the system uses to give all users the messages that wait for them.
///
/// # Errors
/// When a server or a generator fails, or a load takes too long.
pub(crate) async fn measure(target: &Target, plan: &Plan) -> Result<Run> {
    let (users, pids) = (idle_sessions::users(plan), &target.pids);
    let fill = Load::Sends(Sends {
        senders: SENDERS,
        recipients: users,
        choice: Choice::InTurn,
        body_bytes: BODY_BYTES,
        pace: Pace::Window(plan.window),
        messages: Some(MESSAGES * u64::from(users.count)),
    });
    Fleet::complete(target, fill, LIMIT, |time, done| say(time, done, "waiting")).await?;
    tokio::time::sleep(REST).await;

    let mut fleet = Fleet::start(target, Load::Storm(users, MESSAGES), plan.processes).await?;
    let before = usage(pids)?;
    let peak = Peak::watch(pids.clone());
    let start = Instant::now();
    fleet.order(Order::Go).await?;
    fleet
        .finished(LIMIT, |time, done| say(time, done, "delivered"))
        .await?;
    let took = start.elapsed();
    let after = usage(pids)?;
    let peak_bytes = peak.bytes();
    let total = fleet.stop().await?;

    let messages = MESSAGES as f64 * f64::from(users.count);
    let cpu = (after.cpu - before.cpu).as_secs_f64();
    let mut run = Run::default();
    run.add("all delivered and acknowledged", "s", took.as_secs_f64());
    run.add(
        "memory grown",
        "MiB",
        mib(peak_bytes.saturating_sub(before.memory_bytes)),
    );
    run.add("server processor", "CPU-s", cpu);
    run.add("per server CPU-second", "msg/CPU-s", messages / cpu);
    run.add("users", "users", f64::from(users.count));
    run.add("sent to another node", "sessions", total.rejected as f64);
    Ok(run)
}

fn say(time: Duration, done: u64, what: &str) {
    progress::show("D", &format!("{:3.0} s: {done} {what}", time.as_secs_f64()));
}

/// The most memory that some processes used together, as far as the samples show.
struct Peak {
    bytes: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl Peak {
    fn watch(pids: Vec<u32>) -> Self {
        let bytes = Arc::new(AtomicU64::new(0));
        let seen = Arc::clone(&bytes);
        let task = tokio::spawn(async move {
            let mut tick = tokio::time::interval(LOOK);
            while let Ok(usage) = usage(&pids) {
                seen.fetch_max(usage.memory_bytes, Ordering::Relaxed);
                tick.tick().await;
            }
        });
        Self { bytes, task }
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Peak {
    fn drop(&mut self) {
        self.task.abort();
    }
}
