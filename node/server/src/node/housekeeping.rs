//! The node's periodic tasks: heartbeats, disk monitoring, and purging of logs and deleted rows.

use std::sync::Arc;
use std::time::Duration;

use roost_base::logging::Throttle;
use roost_base::metrics;
use roost_base::metrics::{Exposition, UPKEEP_INTERVAL};
use roost_base::problems::Code;
use roost_cluster::context::NodeContext;
use roost_cluster::raft::LogRetention;
use roost_cluster::replica::Replicas;
use roost_cluster::rocks::{DiskSpace, disk_space};
use roost_cluster::syncer::Stats;
use roost_state::storage::Store;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// Interval between disk and store health checks.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks that the store's files still exist.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between checks of the free space. The reserve must last this long at full load.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time without a sync after which the node tests its disk with one.
const IDLE_SYNC_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum age of log entries while another node's disk is low. A replica that has stopped storing
/// entries needs a snapshot, because the entries that filled its disk precede their acks.
const LOW_DISK_LOG_RETENTION_MAX: Duration = Duration::from_secs(20);
/// Number of log purges within [`log_retention`](roost_base::config::Storage::log_retention).
const LOG_PURGES_PER_RETENTION: u32 = 8;
/// Maximum interval between log purges, which limits how far the logs can exceed their size limit.
const LOG_PURGE_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Spawns all tasks. They run until shutdown.
pub(crate) fn start(replicas: &Arc<Replicas>) {
    let context = &replicas.context;
    context.spawn(send_heartbeats(Arc::clone(replicas)));
    context.spawn(monitor_disk(Arc::clone(replicas)));
    context.spawn(monitor_free_space(Arc::clone(context)));
    context.spawn(monitor_store_files(Arc::clone(context)));
    context.spawn(record_store_metrics(Arc::clone(&context.store)));
    context.spawn(purge_logs(Arc::clone(replicas)));
    context.spawn(super::purges::run(Arc::clone(replicas)));
    context.spawn(super::purges::reclaim(Arc::clone(context)));
}

/// Periodically runs the metrics recorder's upkeep to limit its memory use, and records that the
/// node's tasks are alive. Runs from process start, even while the node is waiting for its cluster.
pub(crate) async fn run(context: Arc<NodeContext>, metrics: Exposition) {
    let mut interval = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        interval.tick().await;
        context.health.record_progress();
        metrics.upkeep();
    }
}

/// Sends heartbeats for all replicas, unless this node is unable to acknowledge anything.
async fn send_heartbeats(replicas: Arc<Replicas>) {
    let mut interval = ticker(replicas.timing.heartbeat);
    loop {
        interval.tick().await;
        if replicas.check_node() {
            replicas.send_heartbeats();
        }
    }
}

async fn monitor_disk(replicas: Arc<Replicas>) {
    let context = &replicas.context;
    let mut interval = ticker(DISK_CHECK_INTERVAL);
    let mut previous_stats = context.syncer.stats();
    let mut synced_at = Instant::now();
    loop {
        interval.tick().await;
        let current_stats = context.syncer.stats();
        // An idle node would otherwise not notice that its disk hangs, and count as a replica.
        if current_stats.syncs != previous_stats.syncs {
            synced_at = Instant::now();
        } else if synced_at.elapsed() >= IDLE_SYNC_INTERVAL {
            synced_at = Instant::now();
            if context.syncer.outstanding_since().is_none() {
                context.syncer.request(Box::new(|| ()));
            }
        }
        record_sync_metrics(&previous_stats, &current_stats);
        previous_stats = current_stats;
        metrics::PENDING_SYNCS
            .handle()
            .set(context.syncer.pending_requests() as f64);
        replicas.update_metrics();
    }
}

async fn monitor_free_space(context: Arc<NodeContext>) {
    static FAILURE_LOG: Throttle = Throttle::new();
    let mut interval = ticker(SPACE_CHECK_INTERVAL);
    loop {
        interval.tick().await;
        match disk_space(&context.config.data_dir) {
            Ok(space) => record_disk_space(&context, &space),
            Err(error) if FAILURE_LOG.record().is_some() => {
                tracing::warn!(%error, "failed to read the free disk space");
            }
            Err(_) => {}
        }
    }
}

fn record_disk_space(context: &NodeContext, space: &DiskSpace) {
    let reserve_percent = context.settings().storage.disk_reserve_percent;
    context.space.set_reserve_percent(reserve_percent);
    let reserve_ratio = f64::from(reserve_percent) / 100.0;
    let low = space.free_ratio() < reserve_ratio;
    context
        .health
        .set_file_space_low(space.free_ratio() < 2.0 * reserve_ratio);
    if context.health.set_disk_low(low) {
        tracing::warn!(
            low,
            available = space.available_bytes,
            inodes = space.available_inodes,
            "free disk space crossed the reserve threshold"
        );
    }
    metrics::DISK_FREE_BYTES
        .handle()
        .set(space.available_bytes as f64);
    metrics::DISK_FREE_RATIO.handle().set(space.free_ratio());
    let (reserved_bytes, waiting) = (context.space.reserved_bytes(), context.space.waiting());
    metrics::RESERVED_BYTES.handle().set(reserved_bytes as f64);
    metrics::WAITING_COPIES.handle().set(waiting.len() as f64);
}

/// Reports deleted files. The node keeps running, because the other nodes may need its data to
/// rebuild theirs.
async fn monitor_store_files(context: Arc<NodeContext>) {
    let mut interval = ticker(FILE_CHECK_INTERVAL);
    let mut was_deleted = false;
    loop {
        interval.tick().await;
        let store = Arc::clone(&context.store);
        let Ok(file) = tokio::task::spawn_blocking(move || store.find_deleted_file()).await else {
            return;
        };
        let description = file.map(|file| {
            format!(
                "{} was deleted, so this node's data is lost as soon as it exits; follow the \
                 runbook now",
                file.display()
            )
        });
        if let Some(description) = description.as_ref().filter(|_| !was_deleted) {
            tracing::error!("{description}");
        }
        was_deleted = description.is_some();
        context.health.set_problem(Code::StoreDeleted, description);
    }
}

/// Periodically records the store's metrics. Runs in its own task and thread, because it blocks for
/// as long as the disk hangs.
async fn record_store_metrics(store: Arc<dyn Store>) {
    let mut interval = ticker(DISK_CHECK_INTERVAL);
    loop {
        interval.tick().await;
        let store = Arc::clone(&store);
        match tokio::task::spawn_blocking(move || store.usage()).await {
            Ok(Ok(usage)) => {
                for (gauge, value) in [
                    (&metrics::BLOCK_CACHE_BYTES, usage.block_cache_bytes as f64),
                    (
                        &metrics::WRITE_BUFFER_BYTES,
                        usage.write_buffer_bytes as f64,
                    ),
                    (&metrics::WAL_BYTES, usage.wal_bytes as f64),
                    (&metrics::DELETED_RANGES, usage.deleted_ranges as f64),
                ] {
                    gauge.handle().set(value);
                }
            }
            Ok(Err(error)) => tracing::warn!(%error, "failed to read the store's size"),
            Err(error) => {
                tracing::error!(%error, "store metrics task exited unexpectedly")
            }
        }
    }
}

async fn purge_logs(replicas: Arc<Replicas>) {
    let retention = replicas.context.config.storage.log_retention();
    let mut interval = ticker((retention / LOG_PURGES_PER_RETENTION).min(LOG_PURGE_INTERVAL_MAX));
    loop {
        interval.tick().await;
        let all_replicas = replicas.all();
        let lengths = all_replicas
            .iter()
            .map(|replica| replica.group().log_bytes());
        let bytes_max = replicas.context.settings().raft.log_bytes_max;
        let bytes_max = bytes_max.min(replicas.context.space.log_bytes_max());
        let bytes = per_log_limit(lengths.collect(), bytes_max);
        for replica in all_replicas {
            let age_max = if replica.has_peer_with_low_disk() {
                retention.min(LOW_DISK_LOG_RETENTION_MAX)
            } else {
                retention
            };
            if let Err(error) = replica
                .group()
                .enforce_retention(LogRetention {
                    age_max,
                    bytes_max: bytes,
                })
                .await
            {
                tracing::error!(shard = %replica.shard(), %error, "failed to purge a log");
            }
        }
    }
}

/// Returns the largest per-log size at which all logs together take at most `total_max` bytes.
/// Shorter logs are unaffected.
fn per_log_limit(mut lengths: Vec<u64>, total_max: u64) -> u64 {
    lengths.sort_unstable();
    let mut remaining = total_max;
    let mut logs = lengths.len() as u64;
    for length in lengths {
        if length > remaining / logs {
            return remaining / logs;
        }
        remaining -= length;
        logs -= 1;
    }
    total_max
}

fn record_sync_metrics(previous: &Stats, current: &Stats) {
    let syncs = current.syncs - previous.syncs;
    if syncs > 0 {
        let callbacks_per_sync = (current.completed - previous.completed) as f64 / syncs as f64;
        // Record one sample per sync, each with the mean over the last second.
        for _ in 0..syncs {
            metrics::SYNC_CALLBACKS.handle().record(callbacks_per_sync);
        }
    }
}

fn ticker(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_logs_are_purged_first() {
        assert_eq!(per_log_limit(vec![], 100), 100);
        assert_eq!(per_log_limit(vec![10, 20, 70], 100), 100);
        assert_eq!(per_log_limit(vec![90, 10, 20], 100), 70);
        assert_eq!(per_log_limit(vec![90, 10, 80], 100), 45);
        assert_eq!(per_log_limit(vec![50, 50, 50, 50], 100), 25);
    }
}
