//! A seeded test of what users see. Devices with both SDKs act on a real node, without waiting for
//! each other. Before an action whose outcome depends on the others, they are compared with a
//! reference [`model`]:
//!
//! - **Convergence:** a device shows each message that it should hold, each chat's state, the group
//!   and the names.
//! - **Order:** all devices have one order, in which a message follows those its author had seen.
//! - **Unread:** a user's devices agree on it, and their notifications mirror it.
//! - **Events:** a screen that rereads only what they name stays current.
//! - **Undo:** rejected and withdrawn actions leave no trace, except for a failure.
//! - **Confidentiality:** a device shows no text that the model does not give its user.
//! - **Encryption:** a device can read every message that was sent while it was in the account.
//! - **Archives:** each archive can be imported, in any order and repeatedly.
//!
//! `ROOST_MODEL_SEEDS` selects a seed, or a range such as `1-200`. Odd seeds have encrypted
//! accounts, and with `ROOST_MODEL_ENCRYPTED=1`, all do. A failing run is shrunk, and printed as a
//! list of actions.

mod actions;
mod agreement;
mod check;
mod link;
mod model;
mod screen;
mod steps;
mod world;

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use self::steps::Plan;
use self::world::World;
use crate::STEP_TIMEOUT;
use crate::sdk_devices::Sdk;

const SEEDS: RangeInclusive<u64> = 2..=3;
/// While shrinking, most runs fail, and each failure takes a timeout.
const SHRINK_STEP_TIMEOUT: Duration = Duration::from_secs(2);
const SHRINK_TIME_MAX: Duration = Duration::from_secs(180);

/// A run in which a device did not agree with the model.
struct Failure {
    /// The plan without the steps that were skipped or not reached.
    plan: Plan,
    report: String,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn devices_agree_with_the_model() -> Result<()> {
    for seed in seeds()? {
        let mut plan = Plan::generate(seed);
        plan.is_encrypted |= std::env::var_os("ROOST_MODEL_ENCRYPTED").is_some();
        if let Some(failure) = run(plan, STEP_TIMEOUT).await? {
            println!("seed {seed} before shrinking:\n{}", failure.report);
            bail!(
                "ROOST_MODEL_SEEDS={seed}:\n{}",
                shrink(failure).await?.report
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn device_that_signs_in_again_agrees_with_the_model() -> Result<()> {
    for sdk in [Sdk::Native, Sdk::TypeScript] {
        if let Some(failure) = run(Plan::signing_in_again(sdk), STEP_TIMEOUT).await? {
            bail!("{}", failure.report);
        }
    }
    Ok(())
}

fn seeds() -> Result<RangeInclusive<u64>> {
    let Ok(text) = std::env::var("ROOST_MODEL_SEEDS") else {
        return Ok(SEEDS);
    };
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let parse = |seed: &str| seed.parse().context("ROOST_MODEL_SEEDS is malformed");
    Ok(parse(first)?..=parse(last)?)
}

/// Runs a plan. An error means that the test could not be set up.
async fn run(mut plan: Plan, timeout: Duration) -> Result<Option<Failure>> {
    let mut world = World::start(&plan, timeout).await?;
    let steps = std::mem::take(&mut plan.steps);
    let result = async {
        world.settle().await?;
        for step in steps {
            plan.steps.push(step);
            if !world.perform(step).await? {
                plan.steps.pop();
            }
        }
        world.finish().await?;
        world.settle().await?;
        world.check(true).await
    };
    let result = result.await;
    world.phones.clear();
    world.cluster.tear_down().await?;
    Ok(result.err().map(|error| Failure {
        plan,
        report: format!("{}\n{error:#}", world.trace.join("\n")),
    }))
}

/// Removes ever smaller runs of steps, as long as the rest still fails.
async fn shrink(mut failure: Failure) -> Result<Failure> {
    let deadline = Instant::now() + SHRINK_TIME_MAX;
    let mut length = failure.plan.steps.len();
    while length > 1 {
        length = length.div_ceil(2);
        let mut start = 0;
        while start < failure.plan.steps.len() && Instant::now() < deadline {
            let mut plan = failure.plan.clone();
            plan.steps
                .drain(start..plan.steps.len().min(start + length));
            match run(plan, SHRINK_STEP_TIMEOUT).await? {
                Some(shorter) => failure = shorter,
                None => start += length,
            }
        }
    }
    Ok(failure)
}
