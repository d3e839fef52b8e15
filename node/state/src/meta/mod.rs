//! The meta shard's state machine: cluster id, nodes, replica ids and placement. Like the state
//! machine in `shard`, it is pure.
//!
//! The entire state is a single row, initialized from the bootstrap plan. Every change increments
//! the epoch. Nodes join and leave ([`nodes`]), and replicas move between them ([`moves`]). The ids
//! of removed replicas and nodes are never reused. [`feature_levels`] determines which formats the
//! cluster uses.

mod feature_levels;
mod moves;
mod nodes;
mod queries;
mod splits;
#[cfg(test)]
mod tests;

pub use feature_levels::AUTO_RAISE_DELAY_MS;
use roost_base::auth::AdminToken;
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::{Batch, Bootstrap, ClusterState, Command, Outcome, RotateAdminToken};
use roost_proto::v1::Code;

use crate::placement;
use crate::rows;
use crate::shard::{
    BatchOutcome, Effects, LEAP_DISTANCE_MIN, Leap, Machine, Txn, done, level_after, rejected,
};
use crate::storage::Error;

/// The state machine of the meta shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetaShard;

impl Machine for MetaShard {
    fn apply(&self, txn: &mut Txn<'_>, batch: &Batch) -> Result<BatchOutcome, Error> {
        let mut applied = txn.modify_or_default(rows::Applied, ())?;
        applied.time_ms = applied.time_ms.max(batch.time_ms);
        applied.feature_level = level_after(&applied, batch)?;

        let mut cluster = txn.modify_or_default(rows::Cluster, ())?;
        let old_cluster = cluster.clone();
        let outcomes = batch.commands.iter();
        let outcomes = outcomes
            .map(|command| dispatch(&mut cluster, command, applied.time_ms))
            .collect();
        let is_consistency_check =
            |command: &Command| matches!(command.command, Some(Kind::CheckConsistency(_)));
        let mut effects = Effects {
            checks_consistency: batch.commands.iter().any(is_consistency_check),
            ..Effects::default()
        };
        effects.cluster = (*cluster != old_cluster).then(|| cluster.clone());
        Ok(BatchOutcome { outcomes, effects })
    }

    fn renumber(
        &self,
        txn: &mut Txn<'_>,
        _: Leap,
        _: Option<&str>,
    ) -> Result<Option<String>, Error> {
        if let Some(mut cluster) = txn.modify(rows::Cluster, ())? {
            recover(&mut cluster);
        }
        Ok(None)
    }

    fn has_effects_on_all_replicas(&self) -> bool {
        true
    }
}

/// The meta shard's state machine during recovery, together with values from any newer cluster
/// state that its node has seen. These values ensure that a revoked token stays revoked, and that
/// formats already in use by user shards stay active.
#[derive(Debug)]
pub struct RecoveringMetaShard {
    /// The current admin token; `None` if it was never rotated.
    pub admin_token: Option<AdminToken>,
    /// The active feature level; see [`versions`](roost_base::versions).
    pub active_level: u32,
}

impl Machine for RecoveringMetaShard {
    fn apply(&self, txn: &mut Txn<'_>, batch: &Batch) -> Result<BatchOutcome, Error> {
        MetaShard.apply(txn, batch)
    }

    fn renumber(
        &self,
        txn: &mut Txn<'_>,
        leap: Leap,
        after: Option<&str>,
    ) -> Result<Option<String>, Error> {
        // Epochs cannot be used to determine which cluster state is newer, because the tail of this
        // log may never have been committed.
        if let Some(mut cluster) = txn.modify(rows::Cluster, ())? {
            if let Some(token) = &self.admin_token {
                set_admin_token(&mut cluster, token);
            }
            cluster.active_level = cluster.active_level.max(self.active_level);
        }
        MetaShard.renumber(txn, leap, after)
    }
}

/// Resumes from an old copy of the cluster state. Advances the epoch and the next replica id,
/// because nodes identify cluster states by epoch, and rows on disk by replica id. Replicas may
/// have moved since the copy was made, in which case their data on the old nodes has been deleted.
/// Every placement is therefore marked as outdated, so that nodes do not delete a replica until the
/// shard's leader has reported the current placement.
pub fn recover(cluster: &mut ClusterState) {
    cluster.epoch += LEAP_DISTANCE_MIN;
    cluster.next_replica += LEAP_DISTANCE_MIN;
    for placement in &mut cluster.placement {
        placement.is_outdated = true;
    }
}

/// Applies one command to the cluster state. `now_ms` is shard time.
pub fn dispatch(cluster: &mut ClusterState, command: &Command, now_ms: u64) -> Outcome {
    match &command.command {
        Some(Kind::Bootstrap(command)) => bootstrap(cluster, command),
        // Reject everything else before bootstrap, so that an early join cannot preempt the
        // bootstrap plan.
        _ if cluster.epoch == 0 => {
            rejected(Code::Unavailable, "the cluster is not bootstrapped yet")
        }
        Some(Kind::JoinNode(command)) => nodes::join(cluster, command),
        Some(Kind::UpdateNode(command)) => nodes::update(cluster, command),
        Some(Kind::SetNodeState(command)) => nodes::set_state(cluster, command),
        Some(Kind::RetireNode(command)) => nodes::retire(cluster, command),
        Some(Kind::StartMove(command)) => moves::start(cluster, command),
        Some(Kind::CancelMove(command)) => moves::cancel(cluster, command),
        Some(Kind::FinishMove(command)) => moves::finish(cluster, command),
        Some(Kind::PreferLeader(command)) => moves::prefer_leader(cluster, command),
        Some(Kind::RecoverShard(command)) => moves::recover(cluster, command, now_ms),
        Some(Kind::PauseMoves(command)) => moves::pause(cluster, command),
        Some(Kind::SetShardTarget(command)) => splits::set_target(cluster, command),
        Some(Kind::AddShard(command)) => splits::add_shard(cluster, command),
        Some(Kind::RaiseFeatureLevel(command)) => feature_levels::raise(cluster, command, now_ms),
        Some(Kind::RecordBackup(command)) => record_backup(cluster, command.backup_ms),
        Some(Kind::RotateAdminToken(command)) => rotate_admin_token(cluster, command),
        Some(Kind::CheckConsistency(_)) => done(),
        _ => rejected(Code::Internal, "user shard command sent to the meta shard"),
    }
}

fn record_backup(cluster: &mut ClusterState, backup_ms: u64) -> Outcome {
    if cluster.backup_ms != backup_ms {
        cluster.backup_ms = backup_ms;
        cluster.epoch += 1;
    }
    done()
}

/// Rotates the admin token. If another rotation won the race, the old token is already revoked.
fn rotate_admin_token(cluster: &mut ClusterState, change: &RotateAdminToken) -> Outcome {
    let Ok(token) = AdminToken::parse(&change.token) else {
        return rejected(Code::Invalid, "missing or invalid token");
    };
    if cluster.admin_token_hash == change.old_hash && cluster.admin_token != change.token {
        set_admin_token(cluster, &token);
        cluster.epoch += 1;
    }
    done()
}

fn set_admin_token(cluster: &mut ClusterState, token: &AdminToken) {
    cluster.admin_token_hash = token.hash().as_bytes().to_vec().into();
    cluster.admin_token = token.reveal();
}

/// Stores the first plan. Later plans are ignored, or rejected if they are for a different cluster.
fn bootstrap(cluster: &mut ClusterState, command: &Bootstrap) -> Outcome {
    let Some(plan) = &command.plan else {
        return rejected(Code::Invalid, "missing bootstrap plan");
    };
    if cluster.epoch == 0 {
        *cluster = ClusterState {
            epoch: 1,
            ..placement::initial_state(plan)
        };
    }
    // Nodes and placement may have changed since bootstrap, so only the cluster ids are compared.
    if cluster.cluster_id == plan.cluster_id {
        done()
    } else {
        rejected(
            Code::AlreadyExists,
            "already bootstrapped as a different cluster",
        )
    }
}
