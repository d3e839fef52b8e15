//! The scaling scenario: cost per message as the data and the cluster grow. Every result is in
//! messages per server CPU-second, as in offline-accept.

use std::time::Duration;

use anyhow::Result;

use super::cost_per_message;
use crate::generator_fleet::Fleet;
use crate::load::{Load, Pace, RecipientChoice, Sends};
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const SENDERS: Users = Users::new(FIRST_SENDER, 50);
const BODY_BYTES: usize = 256;
const USERS: u32 = 20_000;
const FILL_TIMEOUT: Duration = Duration::from_secs(400);

/// Sizes to measure: small ones for a smoke test with `--quick`, or the full set.
struct Steps {
    /// Queue counts, each with the queue depths to measure.
    queues: &'static [(u32, &'static [u64])],
    users: &'static [u32],
    shards: &'static [u32],
    body_sizes: &'static [usize],
}

const QUICK_STEPS: Steps = Steps {
    queues: &[(1_000, &[50, 200])],
    users: &[1_000, 10_000],
    shards: &[16],
    body_sizes: &[16, 4_096],
};
const FULL_STEPS: Steps = Steps {
    // Depths range from the point where every sender has written to every user to just under the
    // queue limit, `queue.entries_max`. The measurement adds its own messages on top.
    queues: &[(1_000, &[50, 1_000]), (16, &[50, 70_000])],
    users: &[1_000, 100_000, 1_000_000],
    shards: &[1, 16, 128],
    body_sizes: &[16, 256, 4_096, 65_536],
};

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let steps = if options.quick {
        QUICK_STEPS
    } else {
        FULL_STEPS
    };
    let mut run = Run::default();
    for (users, depths) in steps.queues {
        measure_queue_depths(options, *users, depths, &mut run).await?;
    }
    for &users in steps.users {
        let roost = start(options, options.shards, users).await?;
        let load = sends(users, BODY_BYTES, options.window);
        measure_step(&mut run, format!("{users} users"), &roost, load, options).await?;
        roost.stop().await?;
    }
    for &shards in steps.shards {
        let roost = start(options, shards, USERS).await?;
        let load = sends(USERS, BODY_BYTES, options.window);
        measure_step(&mut run, format!("{shards} shards"), &roost, load, options).await?;
        roost.stop().await?;
    }
    let roost = start(options, options.shards, USERS).await?;
    for &bytes in steps.body_sizes {
        // At most 64 KiB of bodies in flight per sender, but at least two messages.
        let window = options.window.min((64 << 10) / bytes.max(64)).max(2);
        let label = format!("bodies of {bytes} bytes");
        measure_step(
            &mut run,
            label,
            &roost,
            sends(USERS, bytes, window),
            options,
        )
        .await?;
    }
    roost.stop().await?;
    Ok(run)
}

/// Fills the same users' queues to increasing depths, and measures at each depth.
async fn measure_queue_depths(
    options: &ScenarioOptions,
    users: u32,
    depths: &[u64],
    run: &mut Run,
) -> Result<()> {
    let roost = start(options, options.shards, users).await?;
    let load = sends(users, BODY_BYTES, options.window);
    let mut queued_entries = 0;
    for depth in depths {
        let target_entries = depth * u64::from(users);
        let fill = Load::Sends(Sends {
            choice: RecipientChoice::RoundRobin,
            messages: Some(target_entries.saturating_sub(queued_entries)),
            ..load
        });
        let log_progress = |_, done| {
            let label = format!("{done} queued, target depth {depth}");
            progress::log("scaling", &label);
        };
        Fleet::run_to_completion(&roost.target(), fill, FILL_TIMEOUT, log_progress).await?;
        let label = format!("{users} queues of {depth} entries");
        queued_entries = target_entries.max(queued_entries)
            + measure_step(run, label, &roost, load, options).await?;
    }
    roost.stop().await
}

async fn start(options: &ScenarioOptions, shards: u32, users: u32) -> Result<Roost> {
    progress::log("scaling", &format!("{shards} shards, {users} users"));
    let roost = Roost::start(options, shards).await?;
    roost.add_users(SENDERS).await?;
    roost.add_users(Users::new(0, users)).await?;
    Ok(roost)
}

fn sends(users: u32, body_bytes: usize, window: usize) -> Sends {
    Sends {
        senders: SENDERS,
        recipients: Users::new(0, users),
        choice: RecipientChoice::Random,
        body_bytes,
        pace: Pace::Window(window),
        messages: None,
    }
}

/// Measures one step, and returns the approximate number of messages that it added.
async fn measure_step(
    run: &mut Run,
    label: String,
    roost: &Roost,
    load: Sends,
    options: &ScenarioOptions,
) -> Result<u64> {
    let (step_results, outcome) =
        cost_per_message::measure("scaling", roost, Load::Sends(load), options).await?;
    let per_cpu = step_results
        .get("per server CPU-second")
        .unwrap_or_default();
    run.add(label, "msg/CPU-s", per_cpu);
    let warm_up_ratio =
        options.warm_up().as_secs_f64() / options.measurement_duration().as_secs_f64();
    Ok((outcome.completed as f64 * (1.0 + warm_up_ratio)) as u64)
}
