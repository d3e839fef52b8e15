//! The groups scenario: messages to a group of 1,000 members who are all online. Measures the cost
//! per delivery, the latency to the last member, and the effect of a busy group on other users.

use anyhow::{Context as _, Result};

use super::fairness;
use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Group, Load, Outcome, Pace};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::Users;

const MEMBERS: u32 = 1_000;
const BODY_BYTES: usize = 256;
/// Messages in flight at saturation.
const WINDOW: usize = 5;
/// Messages per second at which the latency is measured, well below saturation.
const MESSAGES_PER_SECOND: f64 = 1.0;
/// Messages per second in the busy group, each to 999 recipients.
const BUSY_GROUP_MESSAGES_PER_SECOND: f64 = 2.0;
/// Base user number for group members.
const FIRST_USER: u32 = 10_000;

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    // Each measurement has new users, so that their queues start empty.
    let members = |number| Users::new(FIRST_USER + number * MEMBERS, MEMBERS);
    // This comes first, because the cluster has no earlier work to finish yet.
    let mut run = measure_with_busy_group(&roost, members(0), options).await?;
    let paced = group_load(members(1), Pace::PerSecond(MESSAGES_PER_SECOND));
    let (_, outcome) = measure(&roost, paced, options).await?;
    let p99_ms = outcome.last_member.quantile_ms(0.99);
    run.add("accepted to last member p99", "ms", p99_ms);
    let saturated = group_load(members(2), Pace::Window(WINDOW));
    let (per_cpu, _) = measure(&roost, saturated, options).await?;
    run.add("deliveries per server CPU-second", "msg/CPU-s", per_cpu);
    roost.stop().await?;
    Ok(run)
}

/// Measures other users' latency, first on a quiet cluster and then with a busy group of `members`.
async fn measure_with_busy_group(
    roost: &Roost,
    members: Users,
    options: &ScenarioOptions,
) -> Result<Run> {
    roost.add_users(fairness::SENDERS).await?;
    roost.add_users(fairness::RECEIVERS).await?;
    roost.add_users(members).await?;
    let quiet_outcome = fairness::measure(roost, 0, options).await?;
    progress::log("groups", "starting load on a large group");
    let busy_load = Load::Group(group_load(
        members,
        Pace::PerSecond(BUSY_GROUP_MESSAGES_PER_SECOND),
    ));
    let mut busy_load = Fleet::start(&roost.target(), busy_load, 1).await?;
    busy_load.broadcast(GeneratorCommand::Go).await?;
    let loaded_outcome = fairness::measure(roost, 1, options).await?;
    busy_load.stop().await?;
    let [quiet_ms, loaded_ms] =
        [quiet_outcome, loaded_outcome].map(|outcome| outcome.delivered.quantile_ms(0.99));
    let mut run = Run::default();
    run.add("p99 delivery latency of other users", "ms", quiet_ms);
    run.add(
        "p99 delivery latency of other users with a busy group",
        "ms",
        loaded_ms,
    );
    run.add(
        "p99 ratio, busy group to quiet",
        "times",
        loaded_ms / quiet_ms,
    );
    Ok(run)
}

fn group_load(members: Users, pace: Pace) -> Group {
    Group {
        members,
        body_bytes: BODY_BYTES,
        pace,
    }
}

/// Returns deliveries per server CPU-second.
async fn measure(
    roost: &Roost,
    groups: Group,
    options: &ScenarioOptions,
) -> Result<(f64, Outcome)> {
    roost.add_users(groups.members).await?;
    let target = roost.target();
    let window = MeasurementWindow::open("groups", &target, Load::Group(groups), options).await?;
    let result = window.measure().await?;
    let messages = result.run.get("per server CPU-second");
    let messages = messages.context("the measurement is missing the rate per server CPU-second")?;
    Ok((messages * f64::from(MEMBERS - 1), result.outcome))
}
