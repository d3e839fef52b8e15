//! The cold-restart scenario: all nodes are killed (SIGKILL) with a large data set and then
//! restarted.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::generator_fleet::Fleet;
use crate::load::{Load, Pace, RecipientChoice, Sends};
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

pub(super) const SENDERS: Users = Users::new(FIRST_SENDER, 10);
/// Enough recipients to keep every queue far below its limit.
pub(super) const RECIPIENTS: Users = Users::new(0, 1_000);
const BODY_BYTES: usize = 64 << 10;
/// Messages in flight per sender at this body size.
const WINDOW: usize = 8;
pub(super) const GIB: u64 = 1 << 30;
pub(super) const FILL_TIMEOUT: Duration = Duration::from_secs(1_800);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let mut roost = Roost::start(options, options.shards).await?;
    roost.add_users(SENDERS).await?;
    roost.add_users(RECIPIENTS).await?;
    let mut run = Run::default();
    let mut filled_bytes = 0;
    for size in options.recover_gib() {
        fill_queues(&roost, (size * GIB).saturating_sub(filled_bytes)).await?;
        filled_bytes = size * GIB;
        let stored_gib = roost.disk_bytes()? as f64 / roost.replication_factor() / GIB as f64;
        roost.cluster.kill_all().await?;
        let start = Instant::now();
        roost.cluster.start_all()?;
        roost.cluster.wait_ready().await?;
        let elapsed = start.elapsed().as_secs_f64();
        progress::log(
            "cold-restart",
            &format!("ready after {elapsed:.1} s with {size} GiB of bodies per node"),
        );
        run.add(
            format!("ready with {size} GiB of bodies per node"),
            "s",
            elapsed,
        );
        run.add(
            format!("disk usage per node with {size} GiB of bodies"),
            "GiB",
            stored_gib,
        );
    }
    roost.stop().await?;
    Ok(run)
}

/// Queues `bytes` of message bodies for offline users.
pub(super) async fn fill_queues(roost: &Roost, bytes: u64) -> Result<()> {
    let load = Load::Sends(Sends {
        senders: SENDERS,
        recipients: RECIPIENTS,
        choice: RecipientChoice::RoundRobin,
        body_bytes: BODY_BYTES,
        pace: Pace::Window(WINDOW),
        messages: Some(bytes / BODY_BYTES as u64),
    });
    let log_progress = |time: Duration, done: u64| {
        if time.as_secs().is_multiple_of(5) {
            let mib = (done * BODY_BYTES as u64) >> 20;
            progress::log(
                "cold-restart",
                &format!("{:3.0} s: {mib} MiB of bodies", time.as_secs_f64()),
            );
        }
    };
    Fleet::run_to_completion(&roost.target(), load, FILL_TIMEOUT, log_progress).await
}
