//! Runs faults in sequence: each is injected, verified, held under load, and healed.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::fault_catalog::FaultSpec;
use super::operator_view::{self, DETECTION_TIME, Observers};
use super::{
    LIVENESS_ACCEPTED_MIN, LIVENESS_DELIVERED_MIN, LIVENESS_TIMEOUT, Options, RECOVERY_TIMEOUT,
    log_progress,
};
use crate::monitoring::Monitoring;
use crate::nemesis::{Fault, FaultContext};
use crate::workload::Workload;
use roost_checker::history::Event;
use roost_test_harness::test_cluster::{poll_until, with_timeout};

/// Maximum number of times that a self-healing fault is injected to reach the minimum numbers of
/// accepted and delivered messages.
const INJECTIONS_MAX: usize = 10;
/// Polling interval while a fault is active.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of messages accepted before the first fault and between faults.
const QUIET_PERIOD_MESSAGES: u64 = 500;

pub(super) async fn run_faults(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
) -> Result<()> {
    let deadline = Instant::now() + options.min_duration;
    wait_for_fault_free_progress(workload).await?;
    if options.scenario.has_alerts() {
        ctx.monitoring = Some(Monitoring::start(&ctx.cluster).await?);
    }
    let mut fault_number = 0;
    loop {
        for spec in &options.scenario.faults {
            // Reseed for each fault, because the number of random values that the previous fault
            // consumed depends on timing.
            fault_number += 1;
            ctx.rng = StdRng::seed_from_u64(options.seed ^ (fault_number << 32));
            run_fault(options, ctx, workload, *spec)
                .await
                .with_context(|| spec.name)?;
            // These are remembered for up to 15 s. Of the short runs, only the one with alerts
            // waits for that.
            let ignored: &[&str] = match options.hold < DETECTION_TIME {
                true => &["requests_refused", "link_unstable"],
                false => &[],
            };
            let observers = Observers::running(ctx, &[])?;
            let is_healthy = observers.wait_until_healthy(ignored);
            let result = tokio::try_join!(wait_for_fault_free_progress(workload), is_healthy);
            result.context(spec.name)?;
            if let Some(monitoring) = &ctx.monitoring {
                monitoring.check_healthy().await.context(spec.name)?;
            }
        }
        if Instant::now() >= deadline {
            if let Some(monitoring) = &ctx.monitoring {
                monitoring.check_queries().await?;
            }
            return Ok(());
        }
    }
}

/// Waits until the workload has made some progress with no fault active.
async fn wait_for_fault_free_progress(workload: &Workload) -> Result<()> {
    let baseline = workload.progress().accepted();
    poll_until(
        LIVENESS_TIMEOUT,
        "messages to be accepted while no fault is active",
        async || {
            ensure!(!workload.has_failed(), "the workload stopped unexpectedly");
            Ok((workload.progress().accepted() >= baseline + QUIET_PERIOD_MESSAGES).then_some(()))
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
    let baseline = Traffic::sample(workload);
    for _ in 0..INJECTIONS_MAX {
        inject_and_heal(options, ctx, workload, spec).await?;
        if !spec.build().is_self_healing() || Traffic::sample(workload).is_enough_since(baseline) {
            return Ok(());
        }
    }
    bail!("too few messages were accepted or delivered in {INJECTIONS_MAX} injections of the fault")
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
    record(Event::FaultStarted {
        fault: spec.name.to_owned(),
        keeps_majority: fault.keeps_majority(),
        is_self_healing: fault.is_self_healing(),
    });
    log_progress(&format!("{}: {}", spec.name, fault.description()));
    fault
        .inject(ctx)
        .await
        .context("failed to inject the fault")?;
    let evidence = fault
        .verify(ctx)
        .await
        .context("failed to verify the fault")?;
    log_progress(&format!("  verified: {evidence}"));
    ctx.cluster
        .history
        .record(Event::FaultVerified { evidence });
    let hold_result = if fault.is_self_healing() {
        // Do not hold a self-healing fault, because the time after the repair would count as time
        // under the fault.
        Ok(())
    } else {
        hold_and_stop_node(options, ctx, workload, fault.as_mut()).await
    };
    ctx.cluster.history.record(Event::FaultEnded);
    // Heal even after a failure, so that later errors have only one possible cause.
    fault.heal(ctx).await.context("failed to heal the fault")?;
    hold_result.context("while the fault was active")?;
    let start = Instant::now();
    with_timeout(
        RECOVERY_TIMEOUT,
        "every node to be ready and every shard to be fully replicated",
        ctx.wait_healthy(),
    )
    .await??;
    ctx.cluster.history.record(Event::Recovered);
    log_progress(&format!(
        "  healed; the cluster was healthy after {} ms",
        start.elapsed().as_millis()
    ));
    Ok(())
}

/// A snapshot of the workload's progress.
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

    fn is_enough_since(self, baseline: Self) -> bool {
        self.accepted - baseline.accepted >= LIVENESS_ACCEPTED_MIN
            && self.delivered - baseline.delivered >= LIVENESS_DELIVERED_MIN
    }
}

/// Holds the fault, and then also stops a node that it does not target, if that is approved.
async fn hold_and_stop_node(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
    fault: &mut dyn Fault,
) -> Result<()> {
    // A status request is slow while a node is unreachable, so the likely answer is fetched early.
    let observers = Observers::running(ctx, &fault.targets())?;
    let (result, stops) = tokio::join!(
        hold_fault(options, ctx, workload, fault),
        observers.approved_stops()
    );
    result?;
    if stops.is_empty() || !fault.keeps_majority() {
        return Ok(());
    }
    let observers = Observers::running(ctx, &fault.targets())?;
    operator_view::stop_approved_node(ctx, &observers, workload).await
}

/// Waits until the hold time has elapsed, the fault has completed its steps, and enough messages
/// have been accepted and delivered.
async fn hold_fault(
    options: &Options,
    ctx: &mut FaultContext,
    workload: &Workload,
    fault: &mut dyn Fault,
) -> Result<()> {
    let start = Instant::now();
    let baseline = Traffic::sample(workload);
    loop {
        let is_done = fault.advance(ctx).await?;
        let current = Traffic::sample(workload);
        let is_live = !fault.keeps_majority() || current.is_enough_since(baseline);
        if is_done && is_live && start.elapsed() >= options.hold {
            if let Some(monitoring) = &ctx.monitoring {
                let alerts = monitoring.check_fault(fault.keeps_majority()).await?;
                log_progress(&format!("  firing: {alerts:?}"));
            }
            return Ok(());
        }
        if workload.has_failed() {
            bail!("the workload stopped unexpectedly");
        }
        ensure!(
            start.elapsed() < options.hold + LIVENESS_TIMEOUT,
            "insufficient traffic: {} accepted and {} delivered in {:?}, expected at least \
             {LIVENESS_ACCEPTED_MIN} and {LIVENESS_DELIVERED_MIN}",
            current.accepted - baseline.accepted,
            current.delivered - baseline.delivered,
            start.elapsed()
        );
        sleep(POLL_INTERVAL).await;
    }
}
