//! The fairness scenario: messages between online users, first on a quiet cluster, and then while
//! another user floods it from many connections as fast as the nodes can read.
//!
//! The nodes use the default per-user limits. Both measurements of a run use the same cluster, so
//! their ratio is largely machine-independent.

use anyhow::Result;

use crate::generator_fleet::Fleet;
use crate::latency::Latencies;
use crate::load::{GeneratorCommand, Load, Outcome, Pace, Pairs, RecipientChoice, Sends};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const PAIRS: u32 = 50;
/// Message rate. It is well below saturation, because added latency is most noticeable on a lightly
/// loaded cluster.
const MESSAGES_PER_SECOND: f64 = 200.0;
const BODY_BYTES: usize = 256;
/// Users for both measurements.
pub(super) const SENDERS: Users = Users::new(FIRST_SENDER, 2 * PAIRS);
pub(super) const RECEIVERS: Users = Users::new(0, 2 * PAIRS);

/// Sender numbers for the flood, one per connection. All connections log in as the first of these
/// users.
const FLOODERS: Users = Users::new(SENDERS.first + SENDERS.count, 30);
const FLOOD_RECIPIENTS: Users = Users::new(RECEIVERS.count, 1_000);
/// Messages in flight per flood connection, just under the server's limit.
const FLOOD_WINDOW: usize = 1_000;

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start_with(options, options.shards, "").await?;
    let flooder = Users::new(FLOODERS.first, 1);
    for users in [SENDERS, RECEIVERS, flooder, FLOOD_RECIPIENTS] {
        roost.add_users(users).await?;
    }
    let quiet_outcome = measure(&roost, 0, options).await?;
    progress::log("fairness", "starting the flood");
    let mut flood = Fleet::start(&roost.target(), flood_load(), 1).await?;
    flood.broadcast(GeneratorCommand::Go).await?;
    let flooded_outcome = measure(&roost, 1, options).await?;
    let flood = flood.stop().await?;
    roost.stop().await?;

    let p99_ms = |latencies: &Latencies| latencies.quantile_ms(0.99);
    let quiet_ms = p99_ms(&quiet_outcome.delivered);
    let flooded_ms = p99_ms(&flooded_outcome.delivered);
    let mut run = Run::default();
    run.add("delivered p99", "ms", quiet_ms);
    run.add("delivered p99 during a flood", "ms", flooded_ms);
    run.add(
        "p99 ratio, flooded to quiet",
        "times",
        flooded_ms / quiet_ms,
    );
    run.add(
        "accepted from the flood",
        "messages",
        flood.completed as f64,
    );
    Ok(run)
}

/// Measures with the first (`phase` 0) or second (`phase` 1) half of the users, so that every
/// receiver's queue starts empty.
pub(super) async fn measure(
    roost: &Roost,
    phase: u32,
    options: &ScenarioOptions,
) -> Result<Outcome> {
    let pairs = Load::Pairs(Pairs {
        senders: Users::new(SENDERS.first + phase * PAIRS, PAIRS),
        receivers: Users::new(RECEIVERS.first + phase * PAIRS, PAIRS),
        body_bytes: BODY_BYTES,
        pace: Pace::PerSecond(MESSAGES_PER_SECOND),
    });
    let target = roost.target();
    let window = MeasurementWindow::open("fairness", &target, pairs, options).await?;
    Ok(window.measure().await?.outcome)
}

fn flood_load() -> Load {
    Load::Flood(Sends {
        senders: FLOODERS,
        recipients: FLOOD_RECIPIENTS,
        choice: RecipientChoice::Random,
        body_bytes: BODY_BYTES,
        pace: Pace::Window(FLOOD_WINDOW),
        messages: None,
    })
}
