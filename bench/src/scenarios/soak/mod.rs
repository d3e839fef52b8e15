//! The soak scenario: the realistic [workload](crate::workload) with files, sign-ups and erasures,
//! for long enough that every periodic job runs several times.
//!
//! The run fails unless resource usage levels off ([`curves`]), the jobs have run ([`jobs`]),
//! delivered bodies leave the disks in time ([`marked_bodies`]), and every message arrives.
//! Settings shorten the periods in proportion to the run, and the nodes' [`clock`] skips days.

mod clock;
mod curves;
mod files;
mod guests;
mod jobs;
mod marked_bodies;
mod single_send;

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use clock::Clock;
use curves::Curves;
use guests::Guests;
use jobs::Jobs;
use roost_dev_cluster::SmsSink;
use tokio::time::{Instant, sleep_until};

use crate::measurements::Run;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::workload::{Mix, Population, Shared, Workload};

/// Number of rounds. Each has new guests, one step of the clock, and one sample.
const ROUNDS: u32 = 36;
/// Number of purge deadlines in a run. Each third of the run has a whole number of them.
const DEADLINES: u32 = 9;
/// Shortest run in which a round has enough time for its work.
const DURATION_MIN: Duration = Duration::from_secs(240);
const DURATION_DEFAULT: Duration = Duration::from_secs(45 * 60);
/// Number of messages per uploaded file.
const MESSAGES_PER_FILE: u64 = 200;

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let duration = if options.quick {
        DURATION_MIN
    } else {
        DURATION_DEFAULT
    };
    let duration = options.seconds.map_or(duration, Duration::from_secs);
    ensure!(
        duration >= DURATION_MIN,
        "a soak takes at least {DURATION_MIN:?}"
    );
    ensure!(!options.tls, "the soak does not support --tls");
    let deadline = duration / DEADLINES;
    fs::create_dir_all(&options.data)?;
    let clock = Clock::new(&options.data)?;
    let sms = SmsSink::start(&options.data).await?;
    let roost = Roost::start_configured(options, |config| {
        clock.attach(config).sms_sink(&sms).toml(settings(deadline))
    });
    let roost = roost.await?;
    let guests = Guests::new(&roost, sms).await?;
    let population = Population::new(options, Mix::Full).register(&roost).await?;
    let mut workload = Workload::connect(&roost.target(), population).await?;

    let shared = workload.shared.clone();
    let rounds = run_rounds(&roost, &shared, clock, guests, duration / ROUNDS, options);
    let scans = marked_bodies::verify(&roost, deadline, DEADLINES - 1);
    let both = futures::future::try_join(rounds, scans);
    let (mut run, scans) = workload.send_during(options.rate(), both).await?;
    run.extend("", scans);
    run.add("offered rate", "msg/s", options.rate().into());
    run.add("users", "users", options.users().into());
    if let Err(error) = workload.drain().await {
        run.fail(format!("{error:#}"));
    }
    // Keep the data and logs of a failed run.
    if run.verdict().is_ok() {
        roost.stop().await?;
    }
    Ok(run)
}

async fn run_rounds(
    roost: &Roost,
    shared: &Shared,
    mut clock: Clock,
    mut guests: Guests<'_>,
    interval: Duration,
    options: &ScenarioOptions,
) -> Result<Run> {
    let mut curves = Curves::new(roost, &options.data.join("soak.csv"))?;
    let mut jobs = Jobs::new(roost).await?;
    let files = (interval.as_secs() * u64::from(options.rate())).div_ceil(MESSAGES_PER_FILE);
    let start = Instant::now();
    for round in 1..=ROUNDS {
        // A step would expire PINs and uploads, so the guests never run concurrently with one.
        guests.replace(files).await?;
        shared.clock_offset.set(clock.step(roost).await?);
        sleep_until(start + interval * round).await;
        curves.sample(roost, &shared.take_counts())?;
        jobs.observe(roost).await?;
    }
    let mut run = Run::default();
    curves.report(&mut run, !options.quick);
    jobs.report(&mut run);
    Ok(run)
}

/// Returns the nodes' settings. The workload's messages and devices must not expire, and the caches
/// are small so that they fill early in the run.
fn settings(deadline: Duration) -> String {
    let deadline_ms = deadline.as_millis();
    let step_ms = clock::STEP.as_millis();
    let retention_ms = 3 * step_ms;
    let never_ms = 2 * u128::from(ROUNDS) * step_ms;
    format!(
        "storage.purge_deadline_ms = {deadline_ms}
         storage.memory_bytes = 50331648
         raft.consistency_check_interval_ms = {deadline_ms}
         queue.dedup_window_ms = {retention_ms}
         media.ttl_ms = {retention_ms}
         queue.ttl_max_ms = {never_ms}
         session.device_idle_max_ms = {never_ms}"
    )
}
