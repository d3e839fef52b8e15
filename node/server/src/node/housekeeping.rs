//! The node's periodic tasks: heartbeats, free disk space, purging of logs and of deleted rows.

use std::sync::Arc;
use std::time::Duration;

use roost_base::metrics;
use roost_base::metrics::{Exposition, UPKEEP_INTERVAL};
use roost_cluster::context::NodeContext;
use roost_cluster::raft::LogRetention;
use roost_cluster::replica::Replicas;
use roost_cluster::rocks::{DiskSpace, disk_space};
use roost_cluster::syncer::Stats;
use roost_state::storage::Store;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval between checks of the disk, and of the store.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of log purges within [`log_age`](roost_base::config::Storage::log_age).
const LOG_PURGES_PER_AGE: u32 = 8;
/// Number of removals of deleted rows within `storage.purge_deadline_ms`. A log may keep a message for a third of that time. Then
/// the message may just miss one removal, and in the next one wait for a snapshot to end.
const PURGES_PER_DEADLINE: u32 = 6;

/// Starts all tasks. They run until the node shuts down.
pub(crate) fn start(replicas: &Arc<Replicas>) {
    let context = &replicas.context;
    context.spawn(send_heartbeats(Arc::clone(replicas)));
    context.spawn(monitor_disk(Arc::clone(replicas)));
    context.spawn(record_store_metrics(Arc::clone(&context.store)));
    context.spawn(purge_logs(Arc::clone(replicas)));
    context.spawn(purge_deleted_rows(Arc::clone(context)));
}

/// Limits the memory of the metrics, and notes that the node's tasks run. Runs from the start of the process, also while the node
/// waits for its cluster.
pub(crate) async fn run(context: Arc<NodeContext>, metrics: Exposition) {
    let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tick.tick().await;
        context.health.record_progress();
        metrics.upkeep();
    }
}

/// Sends the heartbeats of all replicas, unless this node can acknowledge nothing.
async fn send_heartbeats(replicas: Arc<Replicas>) {
    let mut tick = ticker(replicas.timing.heartbeat);
    loop {
        tick.tick().await;
        if replicas.check_node() {
            replicas.send_heartbeats().await;
        }
    }
}

async fn monitor_disk(replicas: Arc<Replicas>) {
    let context = &replicas.context;
    let mut tick = ticker(DISK_CHECK_INTERVAL);
    let mut syncs = context.syncer.stats();
    loop {
        tick.tick().await;
        match disk_space(&context.config.data_dir) {
            Ok(space) => record_disk_space(context, &space),
            Err(error) => tracing::warn!(%error, "cannot read the free space of the disk"),
        }
        let now = context.syncer.stats();
        record_sync_metrics(&syncs, &now);
        syncs = now;
        metrics::PENDING_SYNCS
            .handle()
            .set(context.syncer.pending_requests() as f64);
        replicas.update_metrics();
    }
}

fn record_disk_space(context: &NodeContext, space: &DiskSpace) {
    let reserve = f64::from(context.settings().storage.disk_reserve_percent) / 100.0;
    let low = space.free_ratio() < reserve;
    context
        .health
        .set_file_space_low(space.free_ratio() < 2.0 * reserve);
    if context.health.set_disk_low(low) {
        tracing::warn!(
            low,
            available = space.available_bytes,
            inodes = space.available_inodes,
            "the free space of the disk crossed its reserve"
        );
    }
    metrics::DISK_FREE_BYTES
        .handle()
        .set(space.available_bytes as f64);
    metrics::DISK_FREE_RATIO.handle().set(space.free_ratio());
}

/// In its own task and thread, because it blocks for as long as the disk hangs.
async fn record_store_metrics(store: Arc<dyn Store>) {
    let mut tick = ticker(DISK_CHECK_INTERVAL);
    loop {
        tick.tick().await;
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
            Ok(Err(error)) => tracing::warn!(%error, "cannot read the store's sizes"),
            Err(error) => {
                tracing::error!(%error, "the task that reads the store's sizes ended early")
            }
        }
    }
}

async fn purge_logs(replicas: Arc<Replicas>) {
    let age = replicas.context.config.storage.log_retention();
    let mut tick = ticker(age / LOG_PURGES_PER_AGE);
    loop {
        tick.tick().await;
        let all = replicas.all();
        let lengths = all.iter().map(|replica| replica.group().log_bytes());
        let bytes_max = replicas.context.settings().raft.log_bytes_max;
        let bytes = per_log_limit(lengths.collect(), bytes_max);
        for replica in all {
            if let Err(error) = replica
                .group()
                .enforce_retention(LogRetention {
                    age_max: age,
                    bytes_max: bytes,
                })
                .await
            {
                tracing::error!(shard = %replica.shard(), %error, "cannot purge a log");
            }
        }
    }
}

/// Removes deleted rows from every file, within the bound that contract C5 states.
async fn purge_deleted_rows(context: Arc<NodeContext>) {
    let deadline = Duration::from_millis(context.config.storage.purge_deadline_ms);
    let mut tick = ticker(deadline / PURGES_PER_DEADLINE);
    // The first removal is delayed. If a file is damaged, it is better that a replica reads the damage, because only that
    // replica is then replaced. If a compaction reads it, RocksDB accepts no more writes and the whole node must end.
    tick.reset();
    loop {
        tick.tick().await;
        let store = Arc::clone(&context.store);
        let started = std::time::Instant::now();
        let purged = tokio::task::spawn_blocking(move || store.purge()).await;
        metrics::PURGE_LATENCY.handle().record(started.elapsed());
        match purged {
            Ok(Ok(purged)) => {
                metrics::PURGED_RANGES
                    .handle()
                    .increment(purged.ranges as u64);
                metrics::REWRITTEN_BYTES
                    .handle()
                    .increment(purged.rewritten_bytes);
                metrics::PENDING_PURGE_RANGES
                    .handle()
                    .set(purged.deferred as f64);
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot remove deleted rows from the store's files");
                // If a compaction found damage, RocksDB accepts no more writes. This sync makes even an idle node notice
                // that, and end.
                context.syncer.request(Box::new(|| ()));
            }
            Err(error) => tracing::error!(%error, "the removal of deleted rows ended early"),
        }
    }
}

/// The largest size of one log at which all logs together take at most `most` bytes. Shorter logs lose nothing.
fn per_log_limit(mut lengths: Vec<u64>, total_max: u64) -> u64 {
    lengths.sort_unstable();
    let (mut remaining, mut logs) = (total_max, lengths.len() as u64);
    for length in lengths {
        if length > remaining / logs {
            return remaining / logs;
        }
        remaining -= length;
        logs -= 1;
    }
    total_max
}

fn record_sync_metrics(before: &Stats, now: &Stats) {
    let syncs = now.syncs - before.syncs;
    if syncs > 0 {
        let callbacks_per_sync = (now.completed - before.completed) as f64 / syncs as f64;
        // Records the mean of the last second once for each sync.
        for _ in 0..syncs {
            metrics::SYNC_CALLBACKS.handle().record(callbacks_per_sync);
        }
    }
}

fn ticker(period: Duration) -> Interval {
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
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
