//! Whether this node is fit to serve: its disk answers, it hears other nodes, and its replicas have caught up.

use parking_lot::Mutex;
use roost_base::failure_detector::{NO_MAJORITY_MAX, PartitionDetector};
use roost_base::metrics;
use tokio::sync::watch;

use super::{Replica, Replicas};
use crate::raft::Role;

/// The faults that the last check of this node has found.
#[derive(Default)]
pub(super) struct NodeFaults {
    /// A sync takes longer than [`Timing::sync_max`](crate::raft::Timing::sync_max).
    pub(super) disk_stalled: watch::Sender<bool>,
    is_partitioned: watch::Sender<bool>,
    partition_detector: Mutex<PartitionDetector>,
}

/// Returns whether the value has changed.
fn set_flag(flag: &watch::Sender<bool>, value: bool) -> bool {
    flag.send_if_modified(|flag| std::mem::replace(flag, value) != value)
}

impl Replicas {
    /// Checks this node, and returns whether it may send heartbeats. Call this at every heartbeat interval.
    ///
    /// While a sync hangs, this node can acknowledge nothing. Its replicas serve no request, callers that wait here are told to
    /// ask another node, and without heartbeats other nodes take over its shards.
    pub fn check_node(&self) -> bool {
        let sync_started = self.context.syncer.outstanding_since();
        let stalled = sync_started.is_some_and(|started| started.elapsed() > self.timing.sync_max);
        if set_flag(&self.faults.disk_stalled, stalled) && stalled {
            tracing::warn!(
                "a sync takes long; the node stops its heartbeats, so that other nodes lead its shards"
            );
            metrics::SYNC_STALLS.handle().increment(1);
        }
        let running = self
            .groups()
            .filter(|group| group.leader_info().borrow().role != Role::Stopped);
        let silences = running.map(|group| group.silence());
        let election_max = self.timing.election_max;
        let partitioned = self
            .faults
            .partition_detector
            .lock()
            .check(silences, election_max);
        match (
            set_flag(&self.faults.is_partitioned, partitioned),
            partitioned,
        ) {
            (true, true) => {
                tracing::warn!("this node hears no other node; it sends its clients to other nodes")
            }
            (true, false) => tracing::info!("this node hears other nodes again"),
            (false, _) => {}
        }
        !stalled
    }

    /// Whether this node is cut off from the others, by its last [check](Self::check_node). Clients are then better served by
    /// the other nodes, which have elected new leaders or cannot be reached from anywhere.
    #[must_use]
    pub fn watch_partitioned(&self) -> watch::Receiver<bool> {
        self.faults.is_partitioned.subscribe()
    }

    /// Checks that this node hears other nodes, and that every replica here has heard from a leader since it was opened, and has
    /// applied nearly all entries that it knows of. Replicas that are still moving here do not count, and neither do those of
    /// shards that have lost their majority: the other shards need this node. Each shard with a majority still has ready nodes,
    /// because its replicas hear each other.
    ///
    /// # Errors
    /// What the node still waits for, as a text for the operator.
    pub fn readiness(&self) -> Result<(), String> {
        let replicas = self.all();
        if replicas.is_empty() {
            return Err("no replica serves on this node".to_owned());
        }
        if *self.faults.is_partitioned.borrow() {
            let reason = "this node hears no leader and no majority of any of its shards; do most nodes run, and can it reach them?";
            return Err(reason.to_owned());
        }
        let placement = self.context.placement();
        let mut established = replicas
            .iter()
            .filter(|replica| !placement.is_arriving(replica.shard(), replica.id()));
        established.try_for_each(|replica| check_replica_ready(replica))
    }
}

fn check_replica_ready(replica: &Replica) -> Result<(), String> {
    /// Entries by which a ready replica may lag.
    const LAG_MAX: u64 = 1_000;
    let (shard, group) = (replica.shard(), replica.group());
    let (lag, receiving) = (group.lag_entries(), group.incoming_snapshot());
    let state = group.state().current();
    let reason = if let Some(failed) = &state.failure {
        format!("the replica of shard {shard} has failed: {failed:?}")
    } else if let Some(receiving) = receiving {
        format!(
            "the replica of shard {shard} is catching up by snapshot, {} bytes so far",
            receiving.bytes
        )
    } else {
        match lag {
            Some(0..=LAG_MAX) => return Ok(()),
            _ if group.silence() > NO_MAJORITY_MAX => return Ok(()),
            None => format!("the replica of shard {shard} has not heard from its leader yet"),
            Some(_) => format!("the replica of shard {shard} is catching up"),
        }
    };
    Err(reason)
}
