//! The groups scenario: messages to groups whose members are all online. Measures the cost per
//! delivery relative to one-to-one messages, the latency to the last member, and the effect of a
//! large busy group on other users.

use anyhow::{Context as _, Result};

use super::fairness;
use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Groups, Load, Outcome, Pace};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::Users;

/// Total group members per measurement. Each measurement uses new users, so that their queues start
/// empty.
const MEMBERS: u32 = 1_000;
const GROUP_SIZES: [u32; 3] = [10, 100, 1_000];
const BODY_BYTES: usize = 256;
/// Messages in flight per group at saturation: about 5,000 deliveries in total, regardless of group
/// size.
const WINDOW: usize = 5;
/// Deliveries per second across all groups, well below saturation.
const DELIVERIES_PER_SECOND: f64 = 1_000.0;
/// Messages per second in the busy group, each to 999 recipients.
const BUSY_GROUP_MESSAGES_PER_SECOND: f64 = 2.0;
/// Base user number for group members.
const FIRST_USER: u32 = 10_000;

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    let mut measurement_count = 0;
    let mut next_members = || {
        measurement_count += 1;
        Users::new(FIRST_USER + measurement_count * MEMBERS, MEMBERS)
    };
    let mut run = Run::default();

    let individual_load = Groups {
        uses_groups: false,
        ..group_load(next_members(), GROUP_SIZES[0], Pace::Window(WINDOW * 9))
    };
    let (one_to_one, _) = measure(&roost, individual_load, 1, options).await?;
    let deliveries = "deliveries per server CPU-second";
    run.add(format!("one-to-one: {deliveries}"), "1/CPU-s", one_to_one);
    for size in GROUP_SIZES {
        let recipients = size - 1;
        let busy_load = group_load(next_members(), size, Pace::Window(WINDOW));
        let (per_cpu, _) = measure(&roost, busy_load, recipients, options).await?;
        run.add(
            format!("groups of {size}: {deliveries}"),
            "1/CPU-s",
            per_cpu,
        );
        run.add(
            format!("groups of {size}: ratio to one-to-one"),
            "times",
            per_cpu / one_to_one,
        );
        let rate = DELIVERIES_PER_SECOND / f64::from(recipients);
        let paced_load = group_load(next_members(), size, Pace::PerSecond(rate));
        let (_, outcome) = measure(&roost, paced_load, recipients, options).await?;
        run.add(
            format!("groups of {size}: accepted to last member p99"),
            "ms",
            outcome.last_member.quantile_ms(0.99),
        );
    }
    run.extend(
        "",
        measure_with_busy_group(&roost, next_members(), options).await?,
    );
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
    let busy_load = Load::Groups(group_load(
        members,
        members.count,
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

fn group_load(members: Users, size: u32, pace: Pace) -> Groups {
    Groups {
        members,
        size,
        uses_groups: true,
        body_bytes: BODY_BYTES,
        pace,
    }
}

/// Returns deliveries per server CPU-second, counting each message as `recipients` deliveries.
async fn measure(
    roost: &Roost,
    groups: Groups,
    recipients: u32,
    options: &ScenarioOptions,
) -> Result<(f64, Outcome)> {
    roost.add_users(groups.members).await?;
    let target = roost.target();
    let window = MeasurementWindow::open("groups", &target, Load::Groups(groups), options).await?;
    let result = window.measure().await?;
    let messages = result.run.get("per server CPU-second");
    let messages = messages.context("the measurement is missing the rate per server CPU-second")?;
    Ok((messages * f64::from(recipients), result.outcome))
}
