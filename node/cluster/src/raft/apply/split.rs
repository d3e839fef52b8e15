//! Splits a replica into its next generation and a replica of the child shard.
//!
//! Both halves are copied in the background before the `Split` command is proposed. When the
//! command is applied, a single write switches to the next generation and creates the child. Every
//! member of the parent creates the same child state, and derives the child's members from the
//! parent's, so the child's group starts as if all of its replicas had installed the same snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::CommittedLeaderId;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_proto::storage::{LocalReplica, ReplicaState};
use roost_state::shard::SplitCopy;
use roost_state::storage::keys::{self, Key, StatePrefix};
use roost_state::storage::{Batch, Column, Error, Op, Store, WriteSet, value};
use tokio::time::Instant;

use super::super::log;
use super::super::types::{LogId, Membership, Progress, StoredMembership};
use super::blocking::block_in_place;
use super::generations::{PendingSplit, StateGenerations, delete_if_unrecorded, progress_row};
use crate::space::{Budget, Request, Shortage, Work};

/// Number of bytes copied per step. The applier waits while a step runs.
const STEP_BYTES: usize = 64 << 10;

/// Time after which a copy is discarded if the leader has stopped asking for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of advancing the copy for a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitStep {
    /// This many bytes were copied, and more remain.
    Copied(usize),
    /// The copy is complete, or the split has been applied.
    Complete,
    /// There is no space for the copy. It starts over once there is.
    Waiting(Shortage),
}

/// The initial Raft state of a child shard.
pub(crate) struct ChildGroup {
    shard: ShardId,
    /// The child's replica on this node, if it has one.
    local_replica: Option<ReplicaId>,
    last_log_id: LogId,
    membership: Membership,
}

impl ChildGroup {
    /// Returns the child that `replica` creates when it applies a split with this progress.
    pub(crate) fn of_split(shard: ShardId, replica: ReplicaId, progress: &Progress) -> Self {
        let members = progress.membership.membership();
        let ids = members.nodes().enumerate();
        let ids: BTreeMap<u64, u64> = ids
            .map(|(rank, (id, _))| (*id, ReplicaId::of_split(shard, rank).0))
            .collect();
        let voters = members.get_joint_config().iter();
        let voters = voters.map(|voters| voters.iter().map(|id| ids[id]).collect());
        let nodes = members.nodes().map(|(id, node)| (ids[id], *node));
        let is_local = |id: u64| id == replica.0 || replica.is_successor_of(ReplicaId(id));
        let local_replica = ids.iter().find(|(id, _)| is_local(**id));
        // A higher term keeps session epochs and audit log positions increasing.
        let split = progress.applied.unwrap_or_default();
        Self {
            shard,
            local_replica: local_replica.map(|(_, id)| ReplicaId(*id)),
            last_log_id: initial_log_id(split.leader_id.term + 1, split.index),
            membership: Membership::new(voters.collect(), nodes.collect::<BTreeMap<_, _>>()),
        }
    }

    /// Returns an existing child, for a recovered parent that has missed the split. The local
    /// replica's log precedes the child's real log, so it is replaced if any of that log survives.
    pub(crate) fn of_recovery(
        shard: ShardId,
        node: NodeId,
        replicas: &[(ReplicaId, NodeId)],
    ) -> Self {
        let nodes: BTreeMap<_, _> = replicas.iter().map(|(id, node)| (id.0, *node)).collect();
        let voters = roost_state::placement::voters(replicas).iter();
        let voters: BTreeSet<u64> = voters.map(|(id, _)| id.0).collect();
        let local_replica = replicas.iter().find(|(_, host)| *host == node);
        Self {
            shard,
            local_replica: local_replica.map(|(id, _)| *id),
            last_log_id: initial_log_id(0, 1),
            membership: Membership::new(vec![voters], nodes),
        }
    }

    /// Returns the location of the child's state, unless this node does not create a replica. A
    /// replica id is never reused, and a node runs at most one replica of a shard.
    fn target(&self, store: &dyn Store) -> Result<Option<StatePrefix>, Error> {
        let Some(replica) = self.local_replica else {
            return Ok(None);
        };
        for row in store.scan(Column::Node, keys::replicas()) {
            let (key, bytes) = row?;
            let row: LocalReplica = value::decode("local replica", &key, bytes)?;
            let is_running = row.shard == self.shard.0 && row.state() == ReplicaState::Active;
            if is_running || row.replica == replica.0 {
                return Ok(None);
            }
        }
        let generation = 0;
        Ok(Some(StatePrefix {
            replica,
            generation,
        }))
    }

    /// Adds the rows that create the local replica to `batch`.
    fn create(self, prefix: StatePrefix, batch: &mut Batch) -> LocalReplica {
        put_initial_state(batch, prefix, self.membership, self.last_log_id);
        let row = LocalReplica {
            replica: prefix.replica.0,
            shard: self.shard.0,
            state: ReplicaState::Active.into(),
            ..LocalReplica::default()
        };
        batch.put_row(&Key::Replica(prefix.replica), &row);
        row
    }
}

impl StateGenerations {
    /// Copies the next rows for the split that creates `child`, if there is space for the copy.
    pub(crate) fn prepare_split(
        &self,
        child: ShardId,
        space: &Arc<Budget>,
    ) -> Result<SplitStep, Error> {
        // The applier holds the lock for a long time if it has to copy the state itself.
        let Some(mut pending) = self.split.try_lock() else {
            return Ok(SplitStep::Copied(STEP_BYTES));
        };
        if self.view().has_split(child) {
            return Ok(SplitStep::Complete);
        }
        let (mut copy, mut reservation) = match pending.take_if(|it| it.copy.child() == child) {
            Some(split) => (split.copy, split.reservation),
            None => {
                self.discard_pending(&mut pending)?;
                let request = Request::new(Work::Split(child), self.view().size());
                let reservation = match space.try_reserve(request) {
                    Ok(reservation) => reservation,
                    Err(shortage) => return Ok(SplitStep::Waiting(shortage)),
                };
                let group = ChildGroup::of_split(child, self.prefix().replica, &self.progress()?);
                (self.reuse_or_start(None, &group)?, reservation)
            }
        };
        if let Err(shortage) = reservation.check() {
            return self.discard(&copy).map(|()| SplitStep::Waiting(shortage));
        }
        let step = self.while_open(|store| copy.step(store, STEP_BYTES));
        let mut step =
            SplitStep::Copied(step.or_else(|error| self.discard(&copy).and(Err(error)))?);
        if copy.is_complete() {
            reservation.mark_written();
            step = SplitStep::Complete;
        }
        *pending = Some(PendingSplit {
            copy,
            requested_at: Instant::now(),
            reservation,
        });
        Ok(step)
    }

    /// Whether a split is being prepared.
    pub(crate) fn is_preparing_split(&self) -> bool {
        self.split.lock().is_some()
    }

    /// Writes the changes of applied entries, and mirrors them to the copy for a split.
    pub(crate) fn write_applied(&self, writes: WriteSet) -> Result<(), Error> {
        let mut pending = self.split.lock();
        self.while_open(|store| {
            let Some(split) = &mut *pending else {
                return self.store.write_later(writes);
            };
            let ops = writes.into_ops();
            split.copy.mirror(store, &ops)?;
            store.write(Batch(ops))
        })
    }

    /// Applies a split atomically with `ops`, the changes up to `progress`. If the copy has not
    /// been prepared, this blocks until it is complete. Returns the child's new replica, if any.
    pub(crate) fn apply_split(
        &self,
        child: ChildGroup,
        ops: &[Op],
        progress: &Progress,
    ) -> Result<Option<LocalReplica>, Error> {
        let mut pending = self.split.lock();
        let mut copy = self.reuse_or_start(pending.take(), &child)?;
        let copied = block_in_place(|| {
            if !copy.is_complete() {
                // A committed split cannot wait. It takes the space of the copy that was prepared
                // for it, which a restart has discarded.
                self.view().store().reclaim()?;
            }
            while !copy.is_complete() {
                self.while_open(|store| copy.step(store, STEP_BYTES))?;
            }
            Ok(())
        });
        copied.or_else(|error| self.discard(&copy).and(Err(error)))?;
        // The old generation does not receive `ops`, so after a crash the split is applied again.
        let prefix = copy.parent_target();
        let child_prefix = copy.child_target();
        self.while_open(|store| {
            copy.mirror(store, ops)?;
            copy.finish(store)
        })?;
        let (key, value) = progress_row(prefix, progress);
        let mut batch = Batch(vec![Op::Put(Column::State, key, value)]);
        let child_row = child_prefix.map(|prefix| child.create(prefix, &mut batch));
        self.while_open(|store| {
            // A replica that a recovery is creating gets its row only when it is complete.
            let key = Key::Replica(prefix.replica);
            if let Some(row) = value::get::<LocalReplica>(store, &key)? {
                let generation = prefix.generation;
                batch.put_row(&key, &LocalReplica { generation, ..row });
            }
            store.write(batch)
        })?;
        self.set_current(prefix)?;
        Ok(child_row)
    }

    /// Discards the copy for a split, if there is one.
    pub(crate) fn discard_split(&self) -> Result<(), Error> {
        let mut pending = self.split.lock();
        self.discard_pending(&mut pending)
    }

    /// Discards the copy for a split that the leader has abandoned.
    pub(crate) fn discard_idle_split(&self) -> Result<(), Error> {
        let Some(mut pending) = self.split.try_lock() else {
            return Ok(());
        };
        let idle = pending.take_if(|split| split.requested_at.elapsed() > IDLE_TIMEOUT);
        idle.map_or(Ok(()), |split| self.discard(&split.copy))
    }

    /// Returns the pending copy if it was made for `child`, and otherwise starts a new one.
    fn reuse_or_start(
        &self,
        pending: Option<PendingSplit>,
        child: &ChildGroup,
    ) -> Result<SplitCopy, Error> {
        let target = self.while_open(|store| child.target(store))?;
        if let Some(PendingSplit { copy, .. }) = pending {
            if (copy.child(), copy.child_target()) == (child.shard, target) {
                return Ok(copy);
            }
            self.discard(&copy)?;
        }
        if let Some(target) = target {
            // An earlier attempt may have failed halfway.
            self.while_open(|store| delete_if_unrecorded(store, target.replica))?;
        }
        Ok(SplitCopy::new(
            child.shard,
            self.prefix(),
            self.reserve(),
            target,
        ))
    }
}

/// Deletes the children's halves of splits that were interrupted by a crash. Call this before any
/// replica is opened.
///
/// # Errors
/// Fails on a storage error.
pub fn discard_interrupted_splits(store: &dyn Store) -> Result<(), Error> {
    let state_start = |id| keys::replica_state_range(ReplicaId(id)).start;
    let mut ids = ReplicaId::SPLIT_IDS;
    loop {
        let range = state_start(ids.start)..state_start(ids.end);
        let Some(row) = store.scan(Column::State, range).next() else {
            return Ok(());
        };
        let replica = keys::replica_of(&row?.0);
        delete_if_unrecorded(store, replica)?;
        ids.start = replica.0 + 1;
    }
}

/// Adds the Raft state of a new group's replica to `batch`. All members must have the same state.
pub(crate) fn put_initial_state(
    batch: &mut Batch,
    prefix: StatePrefix,
    membership: Membership,
    last_log_id: LogId,
) {
    let progress = Progress {
        applied: Some(last_log_id),
        membership: StoredMembership::new(Some(last_log_id), membership),
    };
    let (key, value) = progress_row(prefix, &progress);
    batch.put(Column::State, key, value);
    log::put_empty_log(batch, prefix.replica, last_log_id);
}

/// Returns the id of the entry that a new group's log starts after. No leader wrote it.
pub(crate) fn initial_log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term, 0), index)
}
