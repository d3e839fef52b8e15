//! Purges deleted rows from all files within the deadline stated in contract C5, and sooner when
//! their disk space is needed (C12).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use roost_base::metrics;
use roost_base::problems::Code;
use roost_cluster::context::NodeContext;
use roost_cluster::replica::Replicas;
use roost_cluster::rocks::disk_space;
use roost_cluster::space::Pressure;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

/// Number of purges within `storage.purge_deadline_ms`. A deleted row waits up to a third of the
/// deadline for the next purge, and a sixth for an older snapshot. The other half is for the
/// retention of a log entry or, for the state, the compaction and its readers.
const PURGES_PER_DEADLINE: u32 = 3;
/// Interval between attempts to continue a deferred purge, and between updates of its age.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between purges on a node that is short of space, however little they free.
const SHORTAGE_INTERVAL: Duration = Duration::from_secs(10);
/// Share of the disk that deleted rows must take for an early purge to be worth its cost.
const EARLY_PURGE_DISK_FRACTION: u64 = 200;
/// Name of the empty file, next to the store, whose modification time is that of the last purge.
const MARKER_FILE: &str = "last-purge";
/// Time from startup until an overdue purge, in which the replicas catch up.
const OVERDUE_DELAY: Duration = Duration::from_secs(30);

/// Frees the space of old copies as soon as they are deleted. It does not wait for a purge, which
/// can take minutes. Runs until the node stops.
pub(super) async fn reclaim(context: Arc<NodeContext>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let store = Arc::clone(&context.store);
        let reclaim = async { anyhow::Ok(spawn_blocking(move || store.reclaim()).await??) };
        if let Err(error) = reclaim.await {
            report_failure(&context, &error);
            sleep(SHORTAGE_INTERVAL).await;
        }
    }
}

/// Runs until the node stops.
pub(super) async fn run(replicas: Arc<Replicas>) {
    let context = &replicas.context;
    let deadline = Duration::from_millis(context.config.storage.purge_deadline_ms);
    let period = deadline / PURGES_PER_DEADLINE;
    let marker = context.config.data_dir.join(MARKER_FILE);
    let delay = first_purge_delay(period, time_since_purge(&marker));
    let mut interval = interval_at(Instant::now() + delay, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut purged_up_to = Instant::now();
    loop {
        let next_purge = async {
            tokio::select! {
                _ = interval.tick() => {}
                () = wait_until_space_is_needed(&replicas) => {}
            }
            let started_at = Instant::now();
            while let Err(error) = purge(context).await {
                report_failure(context, &error);
                sleep(SHORTAGE_INTERVAL.min(period / 2)).await;
            }
            metrics::PURGE_LATENCY.handle().record(started_at.elapsed());
            record_purge(marker.clone()).await;
            started_at
        };
        purged_up_to = tokio::select! {
            started_at = next_purge => started_at,
            never = report_age(context, purged_up_to, deadline) => match never {},
        };
    }
}

/// Returns the time from startup until the first purge.
///
/// If a file is corrupt, it is better for a replica to hit the corruption, because only that
/// replica is then replaced. If a compaction hits it, RocksDB rejects all further writes and the
/// whole node must exit. The purge therefore waits, but only briefly if it is overdue: a node that
/// keeps restarting would otherwise never purge.
fn first_purge_delay(period: Duration, time_since_purge: Duration) -> Duration {
    let remaining = period.saturating_sub(time_since_purge);
    remaining.max(OVERDUE_DELAY).min(period / 2)
}

/// Returns the age of the marker, or creates it on a new node. A marker from the future or one that
/// cannot be read counts as overdue.
fn time_since_purge(marker: &Path) -> Duration {
    // Fails if the marker exists.
    drop(File::create_new(marker));
    let modified = marker.metadata().and_then(|metadata| metadata.modified());
    let age = modified.ok().and_then(|modified| modified.elapsed().ok());
    age.unwrap_or(Duration::MAX)
}

async fn record_purge(marker: PathBuf) {
    let touch = spawn_blocking(move || File::create(marker)?.set_modified(SystemTime::now()));
    if let Ok(Err(error)) = touch.await {
        tracing::warn!(%error, "failed to record the time of a purge");
    }
}

/// Waits until a purge should start ahead of its schedule.
async fn wait_until_space_is_needed(replicas: &Replicas) {
    let context = &replicas.context;
    let started_at = Instant::now();
    loop {
        sleep(2 * POLL_INTERVAL).await;
        let pressure = context.space.pressure();
        let is_for_peer = pressure == Pressure::None
            && started_at.elapsed() >= SHORTAGE_INTERVAL
            && replicas.all().iter().any(|it| it.has_peer_with_low_disk());
        // A checkpoint keeps the old files, so a purge would take space instead of freeing it.
        if pressure == Pressure::None && !is_for_peer || !replicas.checkpoints.is_empty() {
            continue;
        }
        if pressure == Pressure::Short && started_at.elapsed() >= SHORTAGE_INTERVAL {
            return;
        }
        let (store, path) = (Arc::clone(&context.store), context.config.data_dir.clone());
        let all_replicas = replicas.all();
        let is_worthwhile = spawn_blocking(move || {
            // The size that a snapshot announces includes the rows that await a purge.
            if is_for_peer {
                let sizes = all_replicas.iter().map(|it| it.group().view().size());
                return store.purgeable_bytes() > sizes.sum::<u64>() / 2;
            }
            let bytes_min = disk_space(&path).map(|it| it.total_bytes / EARLY_PURGE_DISK_FRACTION);
            bytes_min.is_ok_and(|bytes_min| store.purgeable_bytes() >= bytes_min)
        });
        if matches!(is_worthwhile.await, Ok(true)) {
            return;
        }
    }
}

fn report_failure(context: &NodeContext, error: &anyhow::Error) {
    tracing::error!(%error, "failed to purge deleted rows from the store's files");
    // Once a compaction has found corruption, RocksDB rejects all writes. This sync makes even an
    // idle node detect that and exit.
    context.syncer.request(Box::new(|| ()));
}

/// Runs one purge to its end.
async fn purge(context: &NodeContext) -> anyhow::Result<()> {
    loop {
        let store = Arc::clone(&context.store);
        let stats = spawn_blocking(move || store.purge()).await??;
        metrics::PURGED_RANGES
            .handle()
            .increment(stats.ranges as u64);
        metrics::REWRITTEN_BYTES
            .handle()
            .increment(stats.rewritten_bytes);
        metrics::PENDING_PURGE_RANGES
            .handle()
            .set(stats.deferred as f64);
        if stats.deferred == 0 {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn report_age(
    context: &NodeContext,
    purged_up_to: Instant,
    deadline: Duration,
) -> std::convert::Infallible {
    loop {
        let ratio = purged_up_to.elapsed().div_duration_f64(deadline);
        metrics::PURGE_AGE_RATIO.handle().set(ratio);
        let description = "deleted data has stayed on the disk beyond storage.purge_deadline_ms";
        (context.health).set_problem(Code::PurgeOverdue, (ratio > 1.0).then_some(description));
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_and_wrong_clocks_do_not_postpone_a_purge() -> anyhow::Result<()> {
        const PERIOD: Duration = Duration::from_secs(1_200);
        let directory = tempfile::tempdir()?;
        let marker = directory.path().join(MARKER_FILE);
        let delay = || first_purge_delay(PERIOD, time_since_purge(&marker));
        assert_eq!(delay(), PERIOD / 2, "a new node");
        for purged_at in [SystemTime::now() - PERIOD, SystemTime::now() + PERIOD] {
            File::create(&marker)?.set_modified(purged_at)?;
            assert_eq!([delay(), delay()], [OVERDUE_DELAY; 2]);
        }
        Ok(())
    }
}
