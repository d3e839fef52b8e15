//! The faults of a run, one after the other: each is injected, proved, held under load and healed.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::catalog::FaultSpec;
use super::{
    LIVENESS_ACCEPTED_MIN, LIVENESS_DELIVERED_MIN, LIVENESS_TIMEOUT, Options, RECOVERY_TIMEOUT,
    log_progress,
};
use crate::history::Event;
use crate::nemesis::{Fault, FaultContext};
use crate::test_cluster::{poll_until, with_timeout};
use crate::workload::Workload;

/// Maximum repetitions of a fault that the cluster repairs by itself, to reach these minimums.
const INJECTIONS_MAX: usize = 10;
/// Interval of the checks while a fault lasts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Messages accepted before the first fault, and between two faults.
const QUIET_ACCEPTED: u64 = 500;

pub(super) async fn run_faults(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
) -> Result<()> {
    let deadline = Instant::now() + options.min_duration;
    wait_quiet_period(workload).await?;
    let mut number = 0;
    loop {
        for spec in &options.scenario.faults {
            // A new generator for each fault: how many numbers the previous fault drew depends on timing.
            number += 1;
            ctx.rng = StdRng::seed_from_u64(options.seed ^ (number << 32));
            run_fault(options, ctx, workload, *spec)
                .await
                .with_context(|| spec.name)?;
            wait_quiet_period(workload).await?;
        }
        if Instant::now() >= deadline {
            return Ok(());
        }
    }
}

/// Waits until the load has run for a while without a fault.
async fn wait_quiet_period(workload: &Workload) -> Result<()> {
    let before = workload.progress().accepted();
    poll_until(
        LIVENESS_TIMEOUT,
        "messages accepted without a fault",
        async || {
            ensure!(!workload.has_failed(), "the load ended too early");
            Ok((workload.progress().accepted() >= before + QUIET_ACCEPTED).then_some(()))
        },
    )
    .await
}

async fn run_fault(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
    spec: FaultSpec,
) -> Result<()> {
    let before = Traffic::sample(workload);
    for _ in 0..INJECTIONS_MAX {
        inject_and_heal(options, ctx, workload, spec).await?;
        if !spec.build().is_self_healing() || Traffic::sample(workload).is_enough_since(before) {
            return Ok(());
        }
    }
    bail!("too few messages were accepted or delivered in {INJECTIONS_MAX} strikes of the fault")
}

async fn inject_and_heal(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
    spec: FaultSpec,
) -> Result<()> {
    let mut fault = spec.build();
    if !fault.keeps_majority() {
        // The messages at risk are those accepted before the fault.
        sleep(options.hold).await;
    }
    let record = |event| ctx.cluster.history.record(event);
    record(Event::FaultBegins {
        fault: spec.name.to_owned(),
        majority: fault.keeps_majority(),
        mends_itself: fault.is_self_healing(),
    });
    log_progress(&format!("{}: {}", spec.name, fault.description()));
    fault.inject(ctx).await.context("injecting the fault")?;
    let evidence = fault.verify(ctx).await.context("proving the fault")?;
    log_progress(&format!("  proved: {evidence}"));
    ctx.cluster
        .history
        .record(Event::FaultProved { proof: evidence });
    let held = if fault.is_self_healing() {
        // Waiting after the repair would count time without a fault.
        Ok(())
    } else {
        hold_fault(options, ctx, workload, fault.as_mut()).await
    };
    ctx.cluster.history.record(Event::FaultEnds);
    // Heal the fault also after a failure, so that later errors have no second cause.
    fault.heal(ctx).await.context("healing the fault")?;
    held.context("while the fault lasted")?;
    let start = Instant::now();
    with_timeout(
        RECOVERY_TIMEOUT,
        "every node is ready and every shard has all its replicas",
        ctx.wait_healthy(),
    )
    .await??;
    ctx.cluster.history.record(Event::Recovered);
    log_progress(&format!(
        "  healed; the cluster was whole after {} ms",
        start.elapsed().as_millis()
    ));
    Ok(())
}

/// Progress of the load at one moment.
#[derive(Clone, Copy)]
struct Traffic {
    accepted: u64,
    delivered: u64,
}

impl Traffic {
    fn sample(workload: &Workload) -> Self {
        Self {
            accepted: workload.progress().accepted(),
            delivered: workload.progress().delivered(),
        }
    }

    fn is_enough_since(self, before: Self) -> bool {
        self.accepted - before.accepted >= LIVENESS_ACCEPTED_MIN
            && self.delivered - before.delivered >= LIVENESS_DELIVERED_MIN
    }
}

/// Waits until the hold time is over, the fault's steps are done, and the minimum of traffic is reached.
async fn hold_fault(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
    fault: &mut dyn Fault,
) -> Result<()> {
    let start = Instant::now();
    let before = Traffic::sample(workload);
    loop {
        let done = fault.advance(ctx).await?;
        let now = Traffic::sample(workload);
        let is_live = !fault.keeps_majority() || now.is_enough_since(before);
        if done && is_live && start.elapsed() >= options.hold {
            return Ok(());
        }
        if workload.has_failed() {
            bail!("the load ended too early");
        }
        ensure!(
            start.elapsed() < options.hold + LIVENESS_TIMEOUT,
            "too little traffic: {} accepted and {} delivered in {:?}, of {LIVENESS_ACCEPTED_MIN} and {LIVENESS_DELIVERED_MIN}",
            now.accepted - before.accepted,
            now.delivered - before.delivered,
            start.elapsed()
        );
        sleep(POLL_INTERVAL).await;
    }
}
