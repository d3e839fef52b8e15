//! The latency-curve scenario: delivery latency at several offered loads, in open loop. Roost's
//! clients use WebSocket, as browsers do.

use anyhow::Result;

use crate::load::{Load, Pace, Pairs};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::target::Target;
use crate::users::{FIRST_SENDER, Users};

/// Offered loads, in messages per second.
pub(crate) const RATES: [u32; 5] = [250, 500, 1_000, 2_000, 4_000];
const PAIRS: u32 = 50;
const BODY_BYTES: usize = 256;

/// Users for all loads. Each load has its own, so that receivers' queues start empty.
pub(crate) const SENDERS: Users = Users::new(FIRST_SENDER, RATES.len() as u32 * PAIRS);
pub(crate) const RECEIVERS: Users = Users::new(0, SENDERS.count);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    roost.add_users(SENDERS).await?;
    roost.add_users(RECEIVERS).await?;
    let run = measure(&roost.websocket_target(), options).await?;
    roost.stop().await?;
    Ok(run)
}

/// Measures a system at each rate.
///
/// # Errors
/// Fails if a server or generator fails.
pub(crate) async fn measure(target: &Target, options: &ScenarioOptions) -> Result<Run> {
    let mut run = Run::default();
    for (index, rate) in (0..).zip(RATES) {
        let load = Load::Pairs(Pairs {
            senders: Users::new(SENDERS.first + index * PAIRS, PAIRS),
            receivers: Users::new(RECEIVERS.first + index * PAIRS, PAIRS),
            body_bytes: BODY_BYTES,
            pace: Pace::PerSecond(rate.into()),
        });
        let window = MeasurementWindow::open("latency-curve", target, load, options).await?;
        run.extend(&format!("{rate}/s: "), window.measure().await?.run);
    }
    Ok(run)
}
