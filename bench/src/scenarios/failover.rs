//! The failover scenario: one of three nodes, with a third of the sessions and leaders, is killed
//! (SIGKILL) under load.

use std::time::Duration;

use anyhow::Result;

use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Load, Pace, Pairs};
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const PAIRS: u32 = 50;
const BODY_BYTES: usize = 256;
const MESSAGES_PER_SECOND: f64 = 1000.0;
/// Duration of the load before and after the node is killed.
const BEFORE_KILL: Duration = Duration::from_secs(4);
const AFTER_KILL: Duration = Duration::from_secs(8);
const VICTIM: u16 = 2;
const FINISH_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let mut roost = Roost::start(options, options.shards).await?;
    let senders = Users::new(FIRST_SENDER, PAIRS);
    let receivers = Users::new(0, PAIRS);
    roost.add_users(senders).await?;
    roost.add_users(receivers).await?;
    let pairs = Pairs {
        senders,
        receivers,
        body_bytes: BODY_BYTES,
        pace: Pace::PerSecond(MESSAGES_PER_SECOND),
    };
    let messages = MESSAGES_PER_SECOND * (BEFORE_KILL + AFTER_KILL).as_secs_f64();
    let load = Load::ReliablePairs(pairs, messages as u64);
    let mut fleet = Fleet::start(&roost.target(), load, 1).await?;
    fleet.broadcast(GeneratorCommand::Go).await?;
    let log_progress = |time: Duration, done: u64| {
        progress::log(
            "failover",
            &format!("{:3.0} s: {done} delivered", time.as_secs_f64()),
        );
    };
    fleet.run_for(BEFORE_KILL, log_progress).await?;
    roost.cluster.node_mut(VICTIM).kill().await?;
    progress::log("failover", &format!("killed node-{VICTIM}"));
    fleet.wait_finished(FINISH_TIMEOUT, log_progress).await?;
    let total = fleet.stop().await?;
    roost.stop().await?;

    let mut run = Run::default();
    run.add("accepted and lost", "messages", total.lost as f64);
    run.add("duplicates", "messages", total.duplicates as f64);
    run.add("delivered", "messages", total.completed as f64);
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99)] {
        let gap = total.max_latency_per_pair.quantile_ms(quantile) / 1000.0;
        run.add(format!("longest wait per pair {name}"), "s", gap);
    }
    run.add("delivered p50", "ms", total.delivered.quantile_ms(0.5));
    run.add("delivered p99", "ms", total.delivered.quantile_ms(0.99));
    Ok(run)
}
