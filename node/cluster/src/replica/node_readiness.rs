//! Node readiness: the disk responds, other nodes are reachable, and the replicas have caught up.

use std::time::Duration;

use parking_lot::Mutex;
use roost_base::failure_detector::{NO_MAJORITY_MAX, PartitionDetector};
use roost_base::metrics;
use tokio::sync::watch;

use super::append_backpressure::FULL_DISK_LAG_MAX;
use super::{Replica, Replicas};
use crate::raft::Role;

/// Maximum number of entries by which a ready replica may lag, unless its disk is low.
const LAG_MAX: u64 = 1_000;

/// The faults found by this node's last self-check.
#[derive(Default)]
pub(super) struct NodeFaults {
    /// A sync is taking longer than [`Timing::sync_max`](crate::raft::Timing::sync_max), and far
    /// longer than usual.
    pub(super) disk_stalled: watch::Sender<bool>,
    is_partitioned: watch::Sender<bool>,
    partition_detector: Mutex<PartitionDetector>,
}

/// Sets the flag and returns whether it changed.
fn set_flag(flag: &watch::Sender<bool>, value: bool) -> bool {
    flag.send_if_modified(|flag| std::mem::replace(flag, value) != value)
}

impl Replicas {
    /// Checks this node and returns whether it may send heartbeats. Call this once per heartbeat
    /// interval.
    ///
    /// While a sync is stalled, this node cannot acknowledge anything. Its replicas stop serving
    /// requests, waiting callers are redirected to another node, and other nodes take over its
    /// shards because its heartbeats stop.
    pub fn check_node(&self) -> bool {
        let is_stalled = self.is_sync_overdue();
        if set_flag(&self.faults.disk_stalled, is_stalled) && is_stalled {
            tracing::warn!(
                "disk sync stalled; pausing heartbeats so that other nodes take over this node's \
                 shards"
            );
            metrics::SYNC_STALLS.handle().increment(1);
        }
        let replicas = self.by_shard.read();
        let running_groups = replicas
            .values()
            .map(|replica| replica.group())
            .filter(|group| group.leader_info().borrow().role != Role::Stopped);
        let times_since_contact = running_groups.map(|group| {
            // Heartbeats are of no use to a node whose requests do not get through.
            let is_cut_off = self
                .peer_health
                .is_cut_off(&group.leader_info().borrow().voters);
            if is_cut_off {
                Duration::MAX
            } else {
                group.time_since_contact()
            }
        });
        let election_max = self.timing.election_max;
        let is_partitioned = self
            .faults
            .partition_detector
            .lock()
            .check(times_since_contact, election_max);
        match (
            set_flag(&self.faults.is_partitioned, is_partitioned),
            is_partitioned,
        ) {
            (true, true) => {
                tracing::warn!(
                    "lost contact with all other nodes; redirecting clients to those nodes"
                )
            }
            (true, false) => tracing::info!("regained contact with other nodes"),
            (false, _) => {}
        }
        !is_stalled
    }

    fn is_sync_overdue(&self) -> bool {
        let sync_started = self.context.syncer.outstanding_since();
        let allowance = self.context.syncer.stats().latency_allowance();
        let sync_max = self.timing.sync_max.max(allowance);
        sync_started.is_some_and(|started| started.elapsed() > sync_max)
    }

    /// Returns a watch on whether this node is partitioned from the other nodes, as of its last
    /// [check](Self::check_node). If it is, clients should try the other nodes, which have either
    /// elected new leaders or are themselves unreachable from everywhere.
    #[must_use]
    pub fn watch_partitioned(&self) -> watch::Receiver<bool> {
        self.faults.is_partitioned.subscribe()
    }

    /// Checks that this node's disk responds, that it is in contact with other nodes, and that
    /// every local replica has been contacted by a leader since it was opened and has applied
    /// nearly all entries that it knows about. Replicas that are still moving to this node are
    /// ignored. Replicas of shards that have lost their majority are also ignored, because the
    /// other shards need this node. Every shard with a majority still has ready nodes, because its
    /// replicas can reach each other.
    ///
    /// # Errors
    /// Returns a message for the operator that describes what the node is still waiting for.
    pub fn readiness(&self) -> Result<(), String> {
        let replicas = self.all();
        if replicas.is_empty() {
            return Err("this node is not running any replicas".to_owned());
        }
        // Not the result of the last check, whose task may be blocked by the disk.
        if self.is_sync_overdue() {
            return Err("a sync of this node's disk has stalled; check the disk".to_owned());
        }
        if *self.faults.is_partitioned.borrow() {
            let reason = "this node cannot reach a leader or a quorum for any of its shards; \
                 check that most nodes are running and reachable";
            return Err(reason.to_owned());
        }
        let placement = self.context.placement();
        let mut established_replicas = replicas
            .iter()
            .filter(|replica| !replica.group().is_quiesced())
            .filter(|replica| !placement.is_incoming_replica(replica.shard(), replica.id()));
        let lag_max = if self.context.health.disk_low() {
            FULL_DISK_LAG_MAX
        } else {
            LAG_MAX
        };
        established_replicas.try_for_each(|replica| check_replica_ready(replica, lag_max))
    }
}

fn check_replica_ready(replica: &Replica, lag_max: u64) -> Result<(), String> {
    let shard = replica.shard();
    let group = replica.group();
    let lag = group.lag_entries();
    let snapshot_progress = group.incoming_snapshot();
    let state = group.state().current();
    let reason = if let Some(failure) = &state.failure {
        format!("the replica of shard {shard} has failed: {failure:?}")
    } else if let Some(snapshot_progress) = snapshot_progress {
        format!(
            "the replica of shard {shard} is catching up from a snapshot ({} bytes received so \
             far)",
            snapshot_progress.bytes
        )
    } else {
        match lag {
            Some(lag) if lag <= lag_max => return Ok(()),
            _ if group.time_since_contact() > NO_MAJORITY_MAX => return Ok(()),
            None => {
                format!("the replica of shard {shard} has not been contacted by its leader yet")
            }
            Some(_) => format!("the replica of shard {shard} is catching up"),
        }
    };
    Err(reason)
}
