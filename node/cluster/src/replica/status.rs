//! Operator-facing status and gauges of a node's replicas.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use roost_base::ids::ShardId;
use roost_base::metrics;
use roost_base::metrics::Gauge;
use roost_proto::peer::{FileReport, ReplicaStatus, StatusRequest};
use roost_proto::storage::AppliedState;
use roost_proto::v1::Status;
use roost_state::shard::read::Reader;
use roost_state::shard::{Effects, UserUsage, sms_count};

use super::clock::Time;
use super::{Replica, Replicas};
use crate::raft::{Role, State};

/// Number of rounds between updates of a quiesced replica's gauges, which rarely change.
const QUIESCED_ROUNDS: u32 = 10;

/// Gauges that every replica reports for its shard.
static REPLICA_GAUGES: [&Gauge; 6] = [
    &metrics::RAFT_ROLE,
    &metrics::RAFT_TERM,
    &metrics::RAFT_LAG,
    &metrics::PENDING_APPENDS,
    &metrics::LOG_BYTES,
    &metrics::PLACED_REPLICAS,
];
/// Gauges that only the leader reports. Otherwise every queue would be counted once per replica.
static LEADER_GAUGES: [&Gauge; 10] = [
    &metrics::ACCOUNTS,
    &metrics::TIME_AHEAD,
    &metrics::QUEUE_ENTRIES,
    &metrics::QUEUE_BYTES,
    &metrics::HISTORY_BYTES,
    &metrics::RECEIPT_BYTES,
    &metrics::OLDEST_ENTRY_AGE,
    &metrics::OUTBOX_ROWS,
    &metrics::DAILY_SMS,
    &metrics::OUTBOX_COPY_BYTES,
];

impl Replicas {
    /// Returns the role and progress of every replica, for the operator.
    pub(crate) fn status(
        &self,
        request: StatusRequest,
        files: impl Fn(&Replica) -> Option<FileReport>,
    ) -> Vec<ReplicaStatus> {
        let status = |replica: &Replica| {
            let commit_wait = self.context.health.commit_wait(replica.shard());
            let status = ReplicaStatus {
                files: files(replica),
                commit_wait_ms: commit_wait.as_millis() as u64,
                ..raft_status(replica)
            };
            if request.is_brief {
                status
            } else {
                with_contents(replica, status)
            }
        };
        self.all().iter().map(|replica| status(replica)).collect()
    }

    /// Whether this node leads the shard that counts SMS messages, and none are left for today.
    pub(crate) fn has_reached_sms_limit(&self) -> bool {
        let ledger = self.get(ShardId(0)).filter(|ledger| ledger.is_serving());
        ledger.is_some_and(|ledger| {
            let applied = super::reader(&ledger.view()).applied().unwrap_or_default();
            let count = sms_count(&applied, ledger.time().shard_ms);
            count > 0 && count >= self.context.settings().sms.per_day_max
        })
    }

    /// Updates the gauges of every shard. Call this once per second.
    pub fn update_metrics(&self) {
        let round = self.metrics_round.fetch_add(1, Ordering::Relaxed);
        let replicas = self.all();
        metrics::SENDING_SNAPSHOTS
            .handle()
            .set(self.snapshot_throttle.active_count() as f64);
        let receiving_replicas = replicas
            .iter()
            .filter(|replica| replica.group().incoming_snapshot().is_some());
        metrics::RECEIVING_SNAPSHOTS
            .handle()
            .set(receiving_replicas.count() as f64);
        self.reset_gauges_of_removed_replicas(
            replicas.iter().map(|replica| replica.shard()).collect(),
        );
        let placement = self.context.placement();
        for replica in replicas {
            let is_due = round
                .wrapping_add(replica.shard().0)
                .is_multiple_of(QUIESCED_ROUNDS);
            if !is_due && replica.group().is_quiesced() {
                continue;
            }
            let state = replica.group().state().current();
            let generation = state.generation;
            let shards = replica.view().shards();
            let previous = self
                .generations
                .lock()
                .insert(replica.id(), (generation, shards));
            let has_split = |old_shards| {
                old_shards > 0
                    && replica.shard().last_child(old_shards) != replica.shard().last_child(shards)
            };
            let installed_snapshots = previous
                .filter(|(_, old_shards)| !has_split(*old_shards))
                .map_or(0, |(previous, _)| generation.saturating_sub(previous));
            metrics::SNAPSHOTS
                .handle()
                .increment(u64::from(installed_snapshots));
            update_group_gauges(&replica, &state, placement.replicas(replica.shard()).len());
            update_leader_gauges(&replica, state.role == Role::Leader);
        }
    }

    /// Zeroes the gauges of shards whose replica has left this node. Otherwise the gauges would
    /// report the replica's last state forever.
    fn reset_gauges_of_removed_replicas(&self, current_shards: BTreeSet<ShardId>) {
        let previous_shards =
            std::mem::replace(&mut *self.reported_shards.lock(), current_shards.clone());
        for shard in previous_shards.difference(&current_shards) {
            for gauge in REPLICA_GAUGES.iter().chain(&LEADER_GAUGES) {
                gauge.of(*shard).set(0.0);
            }
        }
    }
}

/// Records metrics for the effects of a batch applied on the leader.
pub(super) fn record_effect_metrics(effects: &Effects) {
    metrics::DROPPED_RECEIPTS
        .handle()
        .increment(effects.dropped_receipts);
    metrics::EVICTED_ENTRIES
        .handle()
        .increment(effects.evicted_entries);
    metrics::DROPPED_COPIES
        .handle()
        .increment(effects.dropped_copies);
    for usage in &effects.senders {
        metrics::SENDER_IDS
            .handle()
            .record(usage.dedup_entries as f64);
        metrics::SENDER_PRODUCERS
            .handle()
            .record(usage.producers as f64);
        metrics::RECIPIENT_ENTRIES
            .handle()
            .record(usage.queue_entries as f64);
        metrics::RECIPIENT_BYTES
            .handle()
            .record(usage.queue_bytes as f64);
    }
    for usage in &effects.users {
        match *usage {
            UserUsage::ReadMarks(marks) => metrics::READ_MARKS.handle().record(marks as f64),
            UserUsage::Devices(devices) => metrics::DEVICES.handle().record(devices as f64),
        }
    }
    for (_, receipt) in &effects.receipts {
        metrics::RECEIPTS
            .of(receipt.status().as_str_name())
            .increment(1);
        if receipt.status() == Status::Expired {
            let ranges = receipt.ranges.iter();
            let expired_counts = ranges.map(|range| range.last - range.first + 1);
            metrics::EXPIRED_ENTRIES
                .handle()
                .increment(expired_counts.sum());
        }
    }
}

fn update_group_gauges(replica: &Replica, state: &State, placed_replicas: usize) {
    let shard = replica.shard();
    let group = replica.group();
    let role = reported_role(replica, state);
    // While the lag is unknown, report the number of unapplied entries in the replica's own log.
    // The node is not ready until the lag is known.
    let lag = group.lag_entries().unwrap_or_else(|| {
        let last = state.last_log;
        let applied = state.last_applied;
        last.unwrap_or_default()
            .saturating_sub(applied.unwrap_or_default())
    });
    let values = [
        role_code(role),
        state.term as f64,
        lag as f64,
        group.pending_appends() as f64,
        group.log_bytes() as f64,
        placed_replicas as f64,
    ];
    for (gauge, value) in REPLICA_GAUGES.iter().zip(values) {
        gauge.of(shard).set(value);
    }
}

fn update_leader_gauges(replica: &Replica, is_leader: bool) {
    let shard = replica.shard();
    let view = replica.view();
    let reader = super::reader(&view);
    let (applied, time) = if is_leader {
        (reader.applied().unwrap_or_default(), replica.time())
    } else {
        Default::default()
    };
    let values = [
        applied.accounts as f64,
        time.ahead_ms as f64 / 1_000.0,
        applied.queued_entries as f64,
        applied.queued_bytes as f64,
        applied.history_bytes as f64,
        applied.receipt_bytes as f64,
        oldest_entry_age_ms(&reader, &applied, time) as f64 / 1_000.0,
        applied.outbox_rows as f64,
        applied.sms_count as f64,
        applied.outbox_copy_bytes as f64,
    ];
    for (gauge, value) in LEADER_GAUGES.iter().zip(values) {
        gauge.of(shard).set(value);
    }
}

/// Returns the age of the oldest entry in shard time, which is the clock that timestamps accepted
/// entries.
fn oldest_entry_age_ms(reader: &Reader<'_>, applied: &AppliedState, time: Time) -> u64 {
    // The search would step over the tombstones of every queue that has recently emptied.
    if applied.queued_entries == 0 {
        return 0;
    }
    let oldest = reader.oldest_accepted_ms().ok().flatten();
    oldest.map_or(0, |oldest| time.shard_ms.saturating_sub(oldest))
}

fn raft_status(replica: &Replica) -> ReplicaStatus {
    let group = replica.group();
    let state = group.state().current();
    let role = reported_role(replica, &state);
    let has_contact = group.has_recent_contact();
    let leader = state.leader.filter(|_| has_contact);
    ReplicaStatus {
        shard: replica.shard().0,
        replica: replica.id().0,
        role: role_name(role).to_owned(),
        term: state.term,
        applied_index: state.last_applied.unwrap_or_default(),
        last_log_index: state.last_log.unwrap_or_default(),
        is_leader: role == Role::Leader,
        has_contact,
        leader: leader.map(|(_, node)| node.to_string()).unwrap_or_default(),
        snapshot_bytes: group.incoming_snapshot().map(|progress| progress.bytes),
        ..ReplicaStatus::default()
    }
}

/// Adds the fields that describe the replica's rows.
fn with_contents(replica: &Replica, status: ReplicaStatus) -> ReplicaStatus {
    let time = if status.is_leader {
        replica.time()
    } else {
        Time::default()
    };
    let view = replica.view();
    let reader = super::reader(&view);
    let applied = reader.applied().unwrap_or_default();
    ReplicaStatus {
        accounts: applied.accounts,
        queued_entries: applied.queued_entries,
        queued_bytes: applied.queued_bytes,
        oldest_entry_age_ms: oldest_entry_age_ms(&reader, &applied, time),
        time_ahead_ms: time.ahead_ms,
        ..status
    }
}

/// Returns the role to report. A leader that has lost contact with a majority cannot serve users,
/// so it is reported as a candidate.
fn reported_role(replica: &Replica, state: &State) -> Role {
    match state.role {
        Role::Leader if !replica.group().has_recent_contact() => Role::Candidate,
        role => role,
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "failed",
    }
}

/// Returns the numeric code of a role. The codes are listed in the description of the
/// `roost_raft_role` metric.
fn role_code(role: Role) -> f64 {
    match role {
        Role::Stopped => 0.0,
        Role::Learner => 1.0,
        Role::Follower => 2.0,
        Role::Candidate => 3.0,
        Role::Leader => 4.0,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;
    use std::sync::Arc;

    use ::metrics::with_local_recorder;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use roost_base::ids::ReplicaId;
    use roost_proto::storage::{LocalReplica, ReplicaState};

    use crate::testing::{MockPeers, SHARD, node, replicas};

    /// Regression: a node kept reporting the last role of a replica that had moved away. Until the
    /// process exited, the shard appeared to have an extra replica, and a leader that it no longer
    /// had.
    #[tokio::test]
    async fn resets_gauges_of_removed_replica() {
        let replicas = replicas(&Arc::new(MockPeers::new(|_, _| None)));
        let local = LocalReplica {
            shard: SHARD.0,
            replica: 1,
            state: ReplicaState::Active.into(),
            ..LocalReplica::default()
        };
        let members = BTreeMap::from([(ReplicaId(1), node(1))]);
        replicas.open(&local, Some(members)).await.unwrap();
        let recorder = PrometheusBuilder::new().build_recorder();
        let render = || {
            with_local_recorder(&recorder, || replicas.update_metrics());
            recorder.handle().render()
        };
        let reset_line = "roost_raft_role{shard=\"0\"} 0\n";
        assert!(!render().contains(reset_line));
        replicas.close(SHARD).await;
        assert!(render().contains(reset_line));
    }
}
