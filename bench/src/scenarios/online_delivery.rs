//! The online-delivery scenario: messages between online users on different nodes, at saturation
//! and at 1,000 per second.
//!
//! A message counts as complete once its sender has received the *delivered* receipt. By then the
//! message has been accepted, delivered, acknowledged and deleted, and its receipt is on disk on a
//! majority of the replicas of the sender's shard.

use anyhow::Result;

use super::cost_per_message;
use crate::load::{Load, Pace, Pairs};
use crate::measurements::Run;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const PAIRS: u32 = 50;
const BODY_BYTES: usize = 256;
const MESSAGES_PER_SECOND: f64 = 1000.0;
/// Users for both loads.
pub(crate) const SENDERS: Users = Users::new(FIRST_SENDER, 2 * PAIRS);
pub(crate) const RECEIVERS: Users = Users::new(0, 2 * PAIRS);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    roost.add_users(SENDERS).await?;
    roost.add_users(RECEIVERS).await?;
    let mut run = Run::default();
    for (prefix, load) in loads(options) {
        let (load_results, _) =
            cost_per_message::measure("online-delivery", &roost, load, options).await?;
        run.extend(prefix, load_results);
    }
    run.add("in flight per sender", "messages", options.window as f64);
    roost.stop().await?;
    Ok(run)
}

/// Returns this scenario's loads for any system, each with its metric name prefix. Each load has
/// its own users, so that receivers' queues start empty.
pub(crate) fn loads(options: &ScenarioOptions) -> [(&'static str, Load); 2] {
    let pairs = |index: u32, pace| {
        Load::Pairs(Pairs {
            senders: Users::new(SENDERS.first + index * PAIRS, PAIRS),
            receivers: Users::new(RECEIVERS.first + index * PAIRS, PAIRS),
            body_bytes: BODY_BYTES,
            pace,
        })
    };
    [
        ("", pairs(0, Pace::Window(options.window))),
        ("1,000/s: ", pairs(1, Pace::PerSecond(MESSAGES_PER_SECOND))),
    ]
}
