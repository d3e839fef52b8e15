//! Row A: messages to offline users, at saturation.

use anyhow::Result;

use super::cost;
use crate::load::{Choice, Load, Pace, Sends};
use crate::measurements::Run;
use crate::plan::Plan;
use crate::progress;
use crate::roost::Roost;
use crate::users::{SENDERS_FROM, Users};

const SENDERS: Users = Users::new(SENDERS_FROM, 50);
pub(crate) const RECIPIENTS: Users = Users::new(0, 20_000);

pub(super) async fn run(plan: &Plan) -> Result<Run> {
    let roost = Roost::start(plan, plan.shards).await?;
    progress::show("A", &format!("adding {} accounts", RECIPIENTS.count));
    roost.add(SENDERS).await?;
    roost.add(RECIPIENTS).await?;
    let (mut run, _) = cost::measure("A", &roost, load(RECIPIENTS, plan), plan).await?;
    run.add("under way, a sender", "messages", plan.window as f64);
    roost.stop().await?;
    Ok(run)
}

/// The load of this row on any system.
pub(crate) fn load(recipients: Users, plan: &Plan) -> Load {
    Load::Sends(Sends {
        senders: SENDERS,
        recipients,
        choice: Choice::Any,
        body_bytes: plan.body_bytes,
        pace: Pace::Window(plan.window),
        messages: None,
    })
}
