//! A large backlog of messages for offline users.

use std::time::Duration;

use anyhow::Result;

use crate::generator_fleet::Fleet;
use crate::load::{Load, Pace, RecipientChoice, Sends};
use crate::progress;
use crate::roost::Roost;
use crate::users::{FIRST_SENDER, Users};

pub(super) const SENDERS: Users = Users::new(FIRST_SENDER, 10);
/// Enough recipients to keep every queue far below its limit.
pub(super) const RECIPIENTS: Users = Users::new(0, 1_000);
const BODY_BYTES: usize = 64 << 10;
/// Messages in flight per sender at this body size.
const WINDOW: usize = 8;
pub(super) const GIB: u64 = 1 << 30;
pub(super) const FILL_TIMEOUT: Duration = Duration::from_secs(1_800);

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
                "backlog",
                &format!("{:3.0} s: {mib} MiB of bodies", time.as_secs_f64()),
            );
        }
    };
    Fleet::run_to_completion(&roost.target(), load, FILL_TIMEOUT, log_progress).await
}
