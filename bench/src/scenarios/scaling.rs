//! Row F: what a message costs as data and cluster grow. Each figure is messages per server CPU-second, as in row A.

use std::time::Duration;

use anyhow::Result;

use super::cost;
use crate::generators::Fleet;
use crate::load::{Choice, Load, Pace, Sends};
use crate::measurements::Run;
use crate::plan::Plan;
use crate::progress;
use crate::roost::Roost;
use crate::users::{SENDERS_FROM, Users};

const SENDERS: Users = Users::new(SENDERS_FROM, 50);
const BODY_BYTES: usize = 256;
const USERS: u32 = 20_000;
const FILL_LIMIT: Duration = Duration::from_secs(400);

/// The sizes to measure: small ones with `--quick`, to see that the row works, and the full ones.
struct Steps {
    /// Each number of queues, with the depths to which they grow.
    queues: &'static [(u32, &'static [u64])],
    users: &'static [u32],
    shards: &'static [u32],
    bodies: &'static [usize],
}

const QUICK: Steps = Steps {
    queues: &[(1_000, &[50, 200])],
    users: &[1_000, 10_000],
    shards: &[16],
    bodies: &[16, 4_096],
};
const FULL: Steps = Steps {
    // From the depth where every sender has written to every user, to a depth near the limit of a queue,
    // `queue.entries_max`. The measurement adds its own messages on top.
    queues: &[(1_000, &[50, 1_000]), (16, &[50, 70_000])],
    users: &[1_000, 100_000, 1_000_000],
    shards: &[1, 16, 128],
    bodies: &[16, 256, 4_096, 65_536],
};

pub(super) async fn run(plan: &Plan) -> Result<Run> {
    let steps = if plan.quick { QUICK } else { FULL };
    let mut run = Run::default();
    for (users, depths) in steps.queues {
        deepen(plan, *users, depths, &mut run).await?;
    }
    for &users in steps.users {
        let roost = start(plan, plan.shards, users).await?;
        let load = sends(users, BODY_BYTES, plan.window);
        add(&mut run, format!("{users} users"), &roost, load, plan).await?;
        roost.stop().await?;
    }
    for &shards in steps.shards {
        let roost = start(plan, shards, USERS).await?;
        let load = sends(USERS, BODY_BYTES, plan.window);
        add(&mut run, format!("{shards} shards"), &roost, load, plan).await?;
        roost.stop().await?;
    }
    let roost = start(plan, plan.shards, USERS).await?;
    for &bytes in steps.bodies {
        // At most 64 KiB of bodies in flight for each sender, but always two messages.
        let window = plan.window.min((64 << 10) / bytes.max(64)).max(2);
        let what = format!("bodies of {bytes} bytes");
        add(&mut run, what, &roost, sends(USERS, bytes, window), plan).await?;
    }
    roost.stop().await?;
    Ok(run)
}

/// Fills the queues of the same users deeper and deeper, and measures at each depth.
async fn deepen(plan: &Plan, users: u32, depths: &[u64], run: &mut Run) -> Result<()> {
    let roost = start(plan, plan.shards, users).await?;
    let load = sends(users, BODY_BYTES, plan.window);
    let mut filled = 0;
    for depth in depths {
        let enough = depth * u64::from(users);
        let fill = Load::Sends(Sends {
            choice: Choice::InTurn,
            messages: Some(enough.saturating_sub(filled)),
            ..load
        });
        let say = |_, done| {
            let what = format!("{done} queued towards a depth of {depth}");
            progress::show("F", &what);
        };
        Fleet::complete(&roost.target(), fill, FILL_LIMIT, say).await?;
        let what = format!("{users} queues of {depth} entries");
        filled = enough.max(filled) + add(run, what, &roost, load, plan).await?;
    }
    roost.stop().await
}

async fn start(plan: &Plan, shards: u32, users: u32) -> Result<Roost> {
    progress::show("F", &format!("{shards} shards, {users} users"));
    let roost = Roost::start(plan, shards).await?;
    roost.add(SENDERS).await?;
    roost.add(Users::new(0, users)).await?;
    Ok(roost)
}

fn sends(users: u32, body_bytes: usize, window: usize) -> Sends {
    Sends {
        senders: SENDERS,
        recipients: Users::new(0, users),
        choice: Choice::Any,
        body_bytes,
        pace: Pace::Window(window),
        messages: None,
    }
}

/// Measures a step, and returns about how many messages it added.
async fn add(run: &mut Run, what: String, roost: &Roost, load: Sends, plan: &Plan) -> Result<u64> {
    let (measured, outcome) = cost::measure("F", roost, Load::Sends(load), plan).await?;
    let per_cpu = measured.get("per server CPU-second").unwrap_or_default();
    run.add(what, "msg/CPU-s", per_cpu);
    let warm = plan.warm_up().as_secs_f64() / plan.measured().as_secs_f64();
    Ok((outcome.done as f64 * (1.0 + warm)) as u64)
}
