//! The offline-accept scenario: messages to offline users, at saturation.

use anyhow::Result;

use super::cost_per_message;
use crate::load::{Load, Pace, RecipientChoice, Sends};
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const SENDERS: Users = Users::new(FIRST_SENDER, 50);
pub(crate) const RECIPIENTS: Users = Users::new(0, 20_000);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    progress::log(
        "offline-accept",
        &format!("adding {} accounts", RECIPIENTS.count),
    );
    roost.add_users(SENDERS).await?;
    roost.add_users(RECIPIENTS).await?;
    let (mut run, _) =
        cost_per_message::measure("offline-accept", &roost, load(RECIPIENTS, options), options)
            .await?;
    run.add("in flight per sender", "messages", options.window as f64);
    roost.stop().await?;
    Ok(run)
}

/// Returns this scenario's load, for any system.
pub(crate) fn load(recipients: Users, options: &ScenarioOptions) -> Load {
    Load::Sends(Sends {
        senders: SENDERS,
        recipients,
        choice: RecipientChoice::Random,
        body_bytes: options.body_bytes,
        pace: Pace::Window(options.window),
        messages: None,
    })
}
