//! The node's periodic tasks: heartbeats, free disk space, purging of logs and of deleted rows.

use std::sync::Arc;
use std::time::Duration;

use roost_base::metrics;
use roost_base::metrics::{Exposition, UPKEEP_INTERVAL};
use roost_cluster::context::NodeContext;
use roost_cluster::raft::Keep;
use roost_cluster::replica::Replicas;
use roost_cluster::rocks::{DiskSpace, disk_space};
use roost_cluster::syncer::Stats;
use roost_state::storage::Store;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval between checks of the disk, and of the store.
const DISK_TICK: Duration = Duration::from_secs(1);
/// Number of log purges within [`log_age`](roost_base::config::Storage::log_age).
const COLLECTIONS_PER_AGE: u32 = 8;
/// Number of removals of deleted rows within `storage.purge_deadline_ms`. A log may keep a message for a third of that time. Then
/// the message may just miss one removal, and in the next one wait for a snapshot to end.
const RECLAIMS_PER_BOUND: u32 = 6;

/// Starts all tasks. They run until the node shuts down.
pub(crate) fn start(replicas: &Arc<Replicas>) {
    let context = &replicas.context;
    context.spawn(heartbeats(Arc::clone(replicas)));
    context.spawn(watch_disk(Arc::clone(replicas)));
    context.spawn(measure_store(Arc::clone(&context.store)));
    context.spawn(collect_logs(Arc::clone(replicas)));
    context.spawn(reclaim(Arc::clone(context)));
}

/// Limits the memory of the metrics, and notes that the node's tasks run. Runs from the start of the process, also while the node
/// waits for its cluster.
pub(crate) async fn run(context: Arc<NodeContext>, metrics: Exposition) {
    let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tick.tick().await;
        context.health.runs();
        metrics.upkeep();
    }
}

/// Sends the heartbeats of all replicas, unless this node can acknowledge nothing.
async fn heartbeats(replicas: Arc<Replicas>) {
    let mut tick = every(replicas.timing.heartbeat);
    loop {
        tick.tick().await;
        if replicas.check_node() {
            replicas.heartbeat().await;
        }
    }
}

async fn watch_disk(replicas: Arc<Replicas>) {
    let context = &replicas.context;
    let mut tick = every(DISK_TICK);
    let mut syncs = context.syncer.stats();
    loop {
        tick.tick().await;
        match disk_space(&context.config.data_dir) {
            Ok(space) => note_space(context, &space),
            Err(error) => tracing::warn!(%error, "cannot read the free space of the disk"),
        }
        let now = context.syncer.stats();
        measure_syncs(&syncs, &now);
        syncs = now;
        metrics::PENDING_SYNCS
            .handle()
            .set(context.syncer.waiting() as f64);
        replicas.measure();
    }
}

fn note_space(context: &NodeContext, space: &DiskSpace) {
    let reserve = f64::from(context.settings().storage.disk_reserve_percent) / 100.0;
    let low = space.free_ratio() < reserve;
    context
        .health
        .set_files_low(space.free_ratio() < 2.0 * reserve);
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
async fn measure_store(store: Arc<dyn Store>) {
    let mut tick = every(DISK_TICK);
    loop {
        tick.tick().await;
        let store = Arc::clone(&store);
        match tokio::task::spawn_blocking(move || store.fill()).await {
            Ok(Ok(fill)) => {
                for (gauge, value) in [
                    (&metrics::BLOCK_CACHE_BYTES, fill.block_cache_bytes as f64),
                    (&metrics::WRITE_BUFFER_BYTES, fill.write_buffer_bytes as f64),
                    (&metrics::WAL_BYTES, fill.wal_bytes as f64),
                    (&metrics::DELETED_RANGES, fill.deleted_ranges as f64),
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

async fn collect_logs(replicas: Arc<Replicas>) {
    let age = replicas.context.config.storage.log_age();
    let mut tick = every(age / COLLECTIONS_PER_AGE);
    loop {
        tick.tick().await;
        let all = replicas.all();
        let lengths = all.iter().map(|replica| replica.group().log_bytes());
        let bytes_max = replicas.context.settings().raft.log_bytes_max;
        let bytes = longest_kept(lengths.collect(), bytes_max);
        for replica in all {
            if let Err(error) = replica.group().collect(Keep { age, bytes }).await {
                tracing::error!(shard = %replica.shard(), %error, "cannot purge a log");
            }
        }
    }
}

/// Removes deleted rows from every file, within the bound that contract C5 states.
async fn reclaim(context: Arc<NodeContext>) {
    let bound = Duration::from_millis(context.config.storage.purge_deadline_ms);
    let mut tick = every(bound / RECLAIMS_PER_BOUND);
    // The first removal is delayed. If a file is damaged, it is better that a replica reads the damage, because only that
    // replica is then replaced. If a compaction reads it, RocksDB accepts no more writes and the whole node must end.
    tick.reset();
    loop {
        tick.tick().await;
        let store = Arc::clone(&context.store);
        let started = std::time::Instant::now();
        let reclaimed = tokio::task::spawn_blocking(move || store.reclaim()).await;
        metrics::RECLAIM_LATENCY.handle().record(started.elapsed());
        match reclaimed {
            Ok(Ok(reclaimed)) => {
                metrics::RECLAIMED_RANGES
                    .handle()
                    .increment(reclaimed.ranges as u64);
                metrics::REWRITTEN_BYTES
                    .handle()
                    .increment(reclaimed.rewritten_bytes);
                metrics::WAITING_RANGES
                    .handle()
                    .set(reclaimed.waiting as f64);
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
fn longest_kept(mut lengths: Vec<u64>, most: u64) -> u64 {
    lengths.sort_unstable();
    let (mut left, mut logs) = (most, lengths.len() as u64);
    for length in lengths {
        if length > left / logs {
            return left / logs;
        }
        left -= length;
        logs -= 1;
    }
    most
}

fn measure_syncs(before: &Stats, now: &Stats) {
    let syncs = now.syncs - before.syncs;
    if syncs > 0 {
        let answered = (now.answered - before.answered) as f64 / syncs as f64;
        // Records the mean of the last second once for each sync.
        for _ in 0..syncs {
            metrics::SYNC_CALLBACKS.handle().record(answered);
        }
    }
}

fn every(period: Duration) -> Interval {
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_logs_are_purged_first() {
        assert_eq!(longest_kept(vec![], 100), 100);
        assert_eq!(longest_kept(vec![10, 20, 70], 100), 100);
        assert_eq!(longest_kept(vec![90, 10, 20], 100), 70);
        assert_eq!(longest_kept(vec![90, 10, 80], 100), 45);
        assert_eq!(longest_kept(vec![50, 50, 50, 50], 100), 25);
    }
}
