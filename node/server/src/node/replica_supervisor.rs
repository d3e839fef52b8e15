//! Supervises this node's replicas: opens them at startup, restarts replicas whose Raft task died,
//! permanently takes corrupt replicas out of service, detects replicas that were lost with a
//! previous store, and requests replacements for failed and lost replicas.
//!
//! A corrupt replica never votes or acknowledges again under its id (contract C9). Corruption in
//! the node's own rows cannot be attributed to one replica, so the store is marked as corrupt, the
//! process exits, and the next start rebuilds the node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_base::failpoints::Failpoint;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::problems::Code;
use roost_base::{failpoints, metrics};
use roost_cluster::context::{NodeContext, Placement};
use roost_cluster::raft::{self, GroupFailure};
use roost_cluster::replica::{Replica, Replicas};
use roost_cluster::router::Router;
use roost_cluster::space::Shortage;
use roost_proto::peer::shard_response::Response;
use roost_proto::peer::{CheckQuorum, shard_request};
use roost_proto::storage::{BootstrapPlan, LocalReplica, ReplicaState};
use roost_state::{placement, storage};
use tokio::time::MissedTickBehavior;

use super::moves::Moves;
use super::{rebuild, replica_records};

/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of replicas that are opened concurrently at startup, so that they share syncs.
const CONCURRENT_OPENS_MAX: usize = 64;

/// Opens the replicas on disk. A corrupt replica is marked as failed, and the node continues with
/// the remaining replicas. `plan` is the cluster's bootstrap plan.
///
/// # Errors
/// Fails on a storage error, or if the store was written by another version.
pub(crate) async fn open_all(replicas: &Arc<Replicas>, plan: &BootstrapPlan) -> anyhow::Result<()> {
    let context = &replicas.context;
    let initial_placement = Placement::from_state(&placement::initial_state(plan))?;
    raft::discard_interrupted_splits(&*context.store)?;
    let replica_rows = replica_records::all(&*context.store)?;
    let is_active = |row: &&LocalReplica| row.state() == ReplicaState::Active;
    // This node does not respond to other nodes yet, so it could not act as a leader.
    let _campaign_pause = replicas.campaign_limit.pause().await;
    let opens = replica_rows.iter().filter(is_active).map(|row| {
        let members = initial_placement
            .replicas(ShardId(row.shard))
            .iter()
            .copied();
        let members: BTreeMap<ReplicaId, NodeId> = members.collect();
        // Only the initial replicas initialize their group, all with the same members from the
        // plan. Later replicas are added by their shard's leader.
        let is_initial = members.contains_key(&ReplicaId(row.replica));
        open(replicas, row, is_initial.then_some(members))
    });
    let opens = stream::iter(opens.collect::<Vec<_>>()).buffer_unordered(CONCURRENT_OPENS_MAX);
    opens.try_collect::<()>().await?;
    // Set this before responding to any probe, so that a rebuilding node is never reported as
    // ready.
    let progress = rebuild::progress(context.node_id, &context.placement(), &replica_rows);
    context.health.set_rebuild_progress(progress);
    Ok(())
}

async fn open(
    replicas: &Arc<Replicas>,
    row: &LocalReplica,
    members: Option<BTreeMap<ReplicaId, NodeId>>,
) -> anyhow::Result<()> {
    let shard = ShardId(row.shard);
    let id = ReplicaId(row.replica);
    let Err(error) = replicas.open(row, members).await else {
        return Ok(());
    };
    if !matches!(error, storage::Error::Corrupt { .. }) {
        return Err(error).with_context(|| format!("failed to open shard {shard}"));
    }
    let reason = error.to_string();
    tracing::error!(%shard, replica = %id, reason, "replica is corrupt; not starting it");
    Ok(replica_records::mark_failed(
        &*replicas.context.store,
        shard,
        id,
        reason,
    )?)
}

/// Whether a child's initial replica is missing because the local parent installed a snapshot
/// instead of applying the split. Its id has then never voted, so it may start with an empty log.
fn is_skipped_child(missing: &LocalReplica, replica_rows: &[LocalReplica]) -> bool {
    let predates_split = |row: &LocalReplica| {
        ShardId(missing.shard).parent() == Some(ShardId(row.shard))
            && (row.shards_before_snapshot).is_some_and(|shards| shards <= missing.shard)
    };
    ReplicaId::SPLIT_IDS.contains(&missing.replica)
        && replica_rows.iter().any(predates_split)
        && replica_rows.iter().all(|row| row.shard != missing.shard)
}

/// The supervisor's task.
pub(crate) struct Supervisor {
    context: Arc<NodeContext>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    moves: Moves,
}

impl Supervisor {
    /// Creates the supervisor for the router's node.
    pub(crate) fn new(router: Arc<Router>) -> Self {
        Self {
            context: Arc::clone(&router.context),
            replicas: Arc::clone(&router.replicas),
            moves: Moves::new(Arc::clone(&router)),
            router,
        }
    }

    /// Runs until the node shuts down.
    pub(crate) async fn run(self) {
        let shutdown = &self.context.shutdown;
        let mut interval = tokio::time::interval(ROUND_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut placements = self.context.placements.subscribe();
        loop {
            let result = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                _ = interval.tick() => self.run_round().await,
                Ok(()) = placements.changed() => self.start_moves().await,
            };
            if let Err(error) = result {
                tracing::error!(%error, "replica supervision failed");
                if rebuild::mark_if_corrupt(&self.context.config, &error) {
                    self.context.store_failed.cancel();
                }
            }
        }
    }

    /// Runs one round:
    ///
    /// 1. Restarts or removes failed replicas.
    /// 2. Deletes replicas that were replaced or moved away.
    /// 3. Records lost replicas, and reports both lost and failed ones.
    /// 4. Opens new replicas assigned to this node, and changes the membership of shards that it
    ///    leads.
    /// 5. Requests any replacements that are still needed. Once no replica needs replacing, deletes
    ///    the previous store.
    async fn run_round(&self) -> anyhow::Result<()> {
        self.check_replicas().await?;
        let mut replica_rows = replica_records::all(&*self.context.store)?;
        self.moves.retire_moved(&mut replica_rows).await?;
        let placement = self.context.placement();
        replica_rows.extend(self.record_lost(&placement, &replica_rows).await?);
        self.report_health(&placement, &replica_rows);
        self.open_incoming(&placement, &replica_rows).await?;
        for replica in self.replicas.all() {
            self.moves.reconcile_membership(&replica);
        }
        for local_row in replica_rows
            .iter()
            .filter(|local_row| replica_records::needs_replacement(local_row))
        {
            if self.moves.request_replacement(local_row).await.is_err() {
                break;
            }
        }
        // Every replica that the meta shard places on this node is present, so the previous store
        // is no longer needed.
        if placement.epoch > 0
            && (!replica_rows.iter().any(replica_records::needs_replacement)
                || self.can_reuse_quarantined_space(&replica_rows).await)
        {
            self.delete_quarantined_stores().await;
        }
        Ok(())
    }

    /// Whether the rebuild waits for the space of a quarantined store that holds nothing unique,
    /// because each shard that awaits a replacement confirms a majority without it.
    async fn can_reuse_quarantined_space(&self, replica_rows: &[LocalReplica]) -> bool {
        if self.context.space.waiting().iter().all(Shortage::is_queued)
            || !rebuild::has_quarantined_store(&self.context.config.data_dir)
        {
            return false;
        }
        let rows = replica_rows.iter();
        let rows = rows.filter(|row| replica_records::needs_replacement(row));
        let checks = rows.map(async |row| {
            let excluded_node = self.context.node_id.to_string();
            let request = shard_request::Request::CheckQuorum(CheckQuorum { excluded_node });
            let response = (self.router).request(ShardId(row.shard), request, ROUND_INTERVAL);
            matches!(response.await, Ok(Response::CheckQuorumResponse(it)) if it.has_quorum)
        });
        !join_all(checks).await.contains(&false)
    }

    /// Starts this node's part of new moves without waiting for the next round.
    async fn start_moves(&self) -> anyhow::Result<()> {
        let placement = self.context.placement();
        let mut has_missing_replica = false;
        for replica_move in placement.moves() {
            match self.replicas.get(ShardId(replica_move.shard)) {
                Some(replica) => self.moves.reconcile_membership(&replica),
                None => {
                    has_missing_replica |= replica_move.node == self.context.node_id.to_string()
                }
            }
        }
        // The first leader of a child reports its replicas, which lets the next split begin.
        let newest_shard = ShardId(placement.shards.saturating_sub(1));
        if let Some(replica) = self
            .replicas
            .get(newest_shard)
            .filter(|_| placement.is_new(newest_shard))
        {
            self.moves.reconcile_membership(&replica);
        }
        if has_missing_replica {
            let replica_rows = replica_records::all(&*self.context.store)?;
            self.open_incoming(&placement, &replica_rows).await?;
        }
        Ok(())
    }

    /// Opens the new replicas that moves assign to this node.
    async fn open_incoming(
        &self,
        placement: &Placement,
        replica_rows: &[LocalReplica],
    ) -> anyhow::Result<()> {
        for replica_move in placement.moves() {
            if let Some(row) = self.moves.incoming_replica(replica_move, replica_rows) {
                replica_records::write(&*self.context.store, std::slice::from_ref(&row))?;
                open(&self.replicas, &row, None).await?;
            }
        }
        Ok(())
    }

    /// Restarts failed replicas or takes them out of service.
    async fn check_replicas(&self) -> anyhow::Result<()> {
        for replica in self.replicas.all() {
            let group = replica.group();
            let failure = (!group.is_quiesced())
                .then(|| group.state().current().failure)
                .flatten();
            match failure.or_else(|| replica.corruption().map(GroupFailure::Corrupt)) {
                None => {}
                Some(GroupFailure::Corrupt(reason)) => {
                    self.remove_corrupt(&replica, reason).await?
                }
                Some(GroupFailure::Store(reason)) => {
                    tracing::error!(
                        shard = %replica.shard(),
                        reason,
                        "the store failed; shutting down"
                    );
                    self.context.store_failed.cancel();
                }
                Some(GroupFailure::Crashed(reason)) => self.restart(&replica, &reason).await?,
            }
        }
        Ok(())
    }

    /// Records the replicas that were lost with a previous store, and opens those that are missing
    /// only because this node missed their split.
    async fn record_lost(
        &self,
        placement: &Placement,
        replica_rows: &[LocalReplica],
    ) -> anyhow::Result<Vec<LocalReplica>> {
        let store_id = self.context.sync_counts.at_open().store_id;
        let mut lost_rows =
            rebuild::find_lost_replicas(self.context.node_id, store_id, placement, replica_rows);
        lost_rows.retain(|row| !self.is_created_by_split(row, replica_rows));
        if lost_rows.is_empty() {
            return Ok(lost_rows);
        }
        // A split may have created the replica since `replica_rows` was read.
        let current_rows = replica_records::all(&*self.context.store)?;
        lost_rows.retain(|lost| current_rows.iter().all(|row| row.replica != lost.replica));
        let is_skipped = |row: &mut LocalReplica| is_skipped_child(row, &current_rows);
        for child in lost_rows.extract_if(.., is_skipped).collect::<Vec<_>>() {
            tracing::info!(shard = child.shard, "opening the child of a missed split");
            let row = replica_records::active(child.shard, child.replica);
            replica_records::write(&*self.context.store, std::slice::from_ref(&row))?;
            open(&self.replicas, &row, None).await?;
        }
        if lost_rows.is_empty() {
            return Ok(lost_rows);
        }
        if failpoints::is_enabled(Failpoint::IdReused) {
            for row in &mut lost_rows {
                *row = replica_records::active(row.shard, row.replica);
                open(&self.replicas, row, None).await?;
            }
        }
        replica_records::write(&*self.context.store, &lost_rows)?;
        tracing::error!(
            replicas = lost_rows.len(),
            "replicas were lost with a previous store and will be replaced"
        );
        Ok(lost_rows)
    }

    /// Whether a missing replica will be created when the local parent applies its split.
    fn is_created_by_split(&self, missing: &LocalReplica, replica_rows: &[LocalReplica]) -> bool {
        let child = ShardId(missing.shard);
        if !ReplicaId::SPLIT_IDS.contains(&missing.replica) {
            return false;
        }
        let Some(parent) = child.parent() else {
            return false;
        };
        match self.replicas.get(parent) {
            Some(replica) => !replica.view().has_split(child),
            // The parent is being opened or recovered.
            None => {
                let is_active = |row: &LocalReplica| {
                    row.shard == parent.0 && row.state() == ReplicaState::Active
                };
                replica_rows.iter().any(is_active)
            }
        }
    }

    fn report_health(&self, placement: &Placement, replica_rows: &[LocalReplica]) {
        let in_state = |state| replica_rows.iter().filter(move |row| row.state() == state);
        let corrupt_replicas: Vec<String> = in_state(ReplicaState::Failed)
            .map(|row| format!("shard {}: {}", ShardId(row.shard), row.reason))
            .collect();
        metrics::CORRUPT_REPLICAS
            .handle()
            .set(corrupt_replicas.len() as f64);
        let lost_count = in_state(ReplicaState::Lost).count();
        metrics::LOST_REPLICAS.handle().set(lost_count as f64);
        let description = (!corrupt_replicas.is_empty())
            .then(|| format!("corrupt replicas: {}", corrupt_replicas.join("; ")));
        self.context
            .health
            .set_problem(Code::Corruption, description);
        let progress = rebuild::progress(self.context.node_id, placement, replica_rows);
        self.context.health.set_rebuild_progress(progress);
    }

    async fn delete_quarantined_stores(&self) {
        let data_dir = self.context.config.data_dir.clone();
        if !rebuild::has_quarantined_store(&data_dir) {
            return;
        }
        let result =
            tokio::task::spawn_blocking(move || rebuild::delete_quarantined_stores(&data_dir))
                .await;
        match result {
            Ok(Ok(false)) => {}
            Ok(Ok(true)) => {
                tracing::info!("deleted the quarantined store, which is no longer needed")
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to delete the quarantined store")
            }
            Err(error) => {
                tracing::warn!(%error, "quarantined store deletion task exited unexpectedly")
            }
        }
    }

    /// Stops a corrupt replica first, because its responses cannot be trusted, and then marks it as
    /// failed.
    async fn remove_corrupt(&self, replica: &Replica, reason: String) -> anyhow::Result<()> {
        tracing::error!(
            shard = %replica.shard(),
            replica = %replica.id(),
            reason,
            "replica is corrupt; stopping it"
        );
        self.replicas.close(replica.shard()).await;
        replica_records::mark_failed(&*self.context.store, replica.shard(), replica.id(), reason)?;
        Ok(())
    }

    async fn restart(&self, replica: &Replica, reason: &str) -> anyhow::Result<()> {
        tracing::error!(
            shard = %replica.shard(),
            reason,
            "a replica's Raft task died; restarting the replica"
        );
        metrics::RESTARTS.handle().increment(1);
        self.replicas.close(replica.shard()).await;
        let row = replica_records::active(replica.shard().0, replica.id().0);
        open(&self.replicas, &row, None).await
    }
}
