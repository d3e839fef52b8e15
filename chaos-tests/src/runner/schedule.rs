//! The faults of a run, one after the other: each is injected, proved, held under load and healed.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::catalog::Kind;
use super::{LIFE_ACCEPTED, LIFE_DELIVERED, LIFE_LIMIT, Options, RECOVERY_LIMIT, say};
use crate::history::Event;
use crate::nemesis::{Fault, Field};
use crate::test_cluster::{until, within};
use crate::workload::Load;

/// Maximum repetitions of a fault that the cluster repairs by itself, to reach these minimums.
const STRIKES_MAX: usize = 10;
/// Interval of the checks while a fault lasts.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Messages accepted before the first fault, and between two faults.
const QUIET_ACCEPTED: u64 = 500;

pub(super) async fn schedule(options: &Options, field: &mut Field, load: &Load) -> Result<()> {
    let end = Instant::now() + options.least;
    quiet(load).await?;
    let mut number = 0;
    loop {
        for kind in &options.scenario.faults {
            // A new generator for each fault: how many numbers the previous fault drew depends on timing.
            number += 1;
            field.chance = StdRng::seed_from_u64(options.seed ^ (number << 32));
            one(options, field, load, *kind)
                .await
                .with_context(|| kind.name)?;
            quiet(load).await?;
        }
        if Instant::now() >= end {
            return Ok(());
        }
    }
}

/// Waits until the load has run for a while without a fault.
async fn quiet(load: &Load) -> Result<()> {
    let before = load.progress().accepted();
    until(
        LIFE_LIMIT,
        "messages accepted without a fault",
        async || {
            ensure!(!load.has_failed(), "the load ended too early");
            Ok((load.progress().accepted() >= before + QUIET_ACCEPTED).then_some(()))
        },
    )
    .await
}

async fn one(options: &Options, field: &mut Field, load: &Load, kind: Kind) -> Result<()> {
    let before = Life::of(load);
    for _ in 0..STRIKES_MAX {
        strike(options, field, load, kind).await?;
        if !kind.fault().mends_itself() || Life::of(load).is_enough_since(before) {
            return Ok(());
        }
    }
    bail!("too few messages were accepted or delivered in {STRIKES_MAX} strikes of the fault")
}

async fn strike(options: &Options, field: &mut Field, load: &Load, kind: Kind) -> Result<()> {
    let mut fault = kind.fault();
    if !fault.keeps_majority() {
        // The messages at risk are those accepted before the fault.
        sleep(options.hold).await;
    }
    let record = |event| field.cluster.history.record(event);
    record(Event::FaultBegins {
        fault: kind.name.to_owned(),
        majority: fault.keeps_majority(),
        mends_itself: fault.mends_itself(),
    });
    say(&format!("{}: {}", kind.name, fault.name()));
    fault.inject(field).await.context("injecting the fault")?;
    let proof = fault.prove(field).await.context("proving the fault")?;
    say(&format!("  proved: {proof}"));
    field.cluster.history.record(Event::FaultProved { proof });
    let lasting = if fault.mends_itself() {
        // Waiting after the repair would count time without a fault.
        Ok(())
    } else {
        last(options, field, load, fault.as_mut()).await
    };
    field.cluster.history.record(Event::FaultEnds);
    // Heal the fault also after a failure, so that later errors have no second cause.
    fault.heal(field).await.context("healing the fault")?;
    lasting.context("while the fault lasted")?;
    let start = Instant::now();
    within(
        RECOVERY_LIMIT,
        "every node is ready and every shard has all its replicas",
        field.wait_whole(),
    )
    .await??;
    field.cluster.history.record(Event::Recovered);
    say(&format!(
        "  healed; the cluster was whole after {} ms",
        start.elapsed().as_millis()
    ));
    Ok(())
}

/// Progress of the load at one moment.
#[derive(Clone, Copy)]
struct Life {
    accepted: u64,
    delivered: u64,
}

impl Life {
    fn of(load: &Load) -> Self {
        Self {
            accepted: load.progress().accepted(),
            delivered: load.progress().delivered(),
        }
    }

    fn is_enough_since(self, before: Self) -> bool {
        self.accepted - before.accepted >= LIFE_ACCEPTED
            && self.delivered - before.delivered >= LIFE_DELIVERED
    }
}

/// Waits until the hold time is over, the fault's steps are done, and the minimum of traffic is reached.
async fn last(
    options: &Options,
    field: &mut Field,
    load: &Load,
    fault: &mut dyn Fault,
) -> Result<()> {
    let start = Instant::now();
    let before = Life::of(load);
    loop {
        let done = fault.go_on(field).await?;
        let now = Life::of(load);
        let alive = !fault.keeps_majority() || now.is_enough_since(before);
        if done && alive && start.elapsed() >= options.hold {
            return Ok(());
        }
        if load.has_failed() {
            bail!("the load ended too early");
        }
        ensure!(
            start.elapsed() < options.hold + LIFE_LIMIT,
            "too little traffic: {} accepted and {} delivered in {:?}, of {LIFE_ACCEPTED} and {LIFE_DELIVERED}",
            now.accepted - before.accepted,
            now.delivered - before.delivered,
            start.elapsed()
        );
        sleep(LOOK_INTERVAL).await;
    }
}
