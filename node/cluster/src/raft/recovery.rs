//! Recovers a shard that has lost its majority by creating a new replica from a survivor's data.
//!
//! The new replica has its own id and is the only member of a new group, so messages from the
//! former members cannot reach it. All entries in the old replica's log are treated as committed.
//! Counters whose values may have been seen outside the shard then skip ahead
//! ([`Machine::renumber`]). The old replica is left untouched until the new one is complete, and a
//! single write then swaps them.
//!
//! The replicas of a shard that is restored from a backup each [`Import`] the same state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use openraft::CommittedLeaderId;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_proto::storage::{LocalReplica, ReplicaState};
use roost_state::shard::read::Reader;
use roost_state::shard::{Leap, Machine, Txn};
use roost_state::storage::keys::{Key, replica_log_range, replica_state_range};
use roost_state::storage::{Batch, Column, Error, Store};

use super::apply::{
    Applier, ChildGroup, StateGenerations, View, initial_log_id, put_initial_state,
};
use super::log::{self, LogStore};
use super::snapshot::{self, Chunk, ChunkWriter};
use super::types::codec::decode_message;
use super::types::{Entry, LogId, Membership, Payload, Vote};
use crate::syncer::Syncer;

/// Maximum bytes of log entries read at a time.
const ENTRIES_BYTES_MAX: usize = 1 << 20;

/// The surviving replica and its location. Its group must be closed.
pub struct Survivor {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// The replica's node.
    pub node: NodeId,
    /// The node's store.
    pub store: Arc<dyn Store>,
    /// The node's syncer for the same store.
    pub syncer: Arc<Syncer>,
    /// The state machine that applies batches.
    pub machine: Arc<dyn Machine>,
    /// Distance by which the shard's counters skip ahead.
    pub leap: Leap,
    /// The shard's children according to the placement, oldest first, each with its replicas.
    pub children: Vec<(ShardId, Vec<(ReplicaId, NodeId)>)>,
}

/// Replaces a replica with its [successor](ReplicaId::successor), which is the shard's only member
/// and elects itself as leader. A majority of the other members must be permanently gone. Requires
/// enough disk space and time to write a second copy of the shard.
///
/// If the replica has missed a split, the split is applied first. This may create a replica of the
/// child, even if the recovery then fails.
///
/// # Errors
/// Same as [`RaftGroup::open`](super::RaftGroup::open). The old replica is left unchanged.
pub async fn recover(survivor: Survivor) -> Result<(), Error> {
    let store = survivor.store.clone();
    let syncer = survivor.syncer.clone();
    // Opening the generations removes any leftovers of an earlier, incomplete recovery.
    let old_generations = StateGenerations::open(store.clone(), survivor.shard, survivor.replica)?;
    let applied = old_generations.progress()?.applied;
    let log = LogStore::open(
        survivor.replica,
        store,
        syncer,
        super::CacheLimit::new(0),
        applied,
    )
    .await?;
    let log_handle = log.clone();
    let task = tokio::task::spawn_blocking(move || survivor.replace(&old_generations, &log));
    task.await.map_err(|error| Error::Io {
        action: "copying a replica",
        message: error.to_string(),
    })??;
    log_handle.sync().await
}

impl Survivor {
    fn replace(&self, old_generations: &StateGenerations, log: &LogStore) -> Result<(), Error> {
        let successor = self.replica.successor();
        let generations = StateGenerations::open(self.store.clone(), self.shard, successor)?;
        let generations = Arc::new(generations);
        let last = self.copy(old_generations, log, &generations)?;
        if !failpoints::is_enabled(Failpoint::RecoveryIgnoresSplits) {
            self.apply_missed_splits(&generations)?;
        }
        renumber(&generations, &*self.machine, self.leap)?;
        let term = log.vote().leader_id.term.max(last.leader_id.term) + self.leap.distance;
        let mut batch = single_member_batch(&generations, self.shard, self.node, last, term);
        batch.delete_range(Column::Log, replica_log_range(self.replica));
        batch.delete_range(Column::State, replica_state_range(self.replica));
        let retired_row = LocalReplica {
            replica: self.replica.0,
            shard: self.shard.0,
            state: ReplicaState::Retired.into(),
            ..LocalReplica::default()
        };
        batch.put_row(&Key::Replica(self.replica), &retired_row);
        self.store.write(batch)
    }

    /// Gives up the users that have moved to children.
    fn apply_missed_splits(&self, generations: &StateGenerations) -> Result<(), Error> {
        for (child, replicas) in &self.children {
            let shards = Reader::new(self.store.as_ref(), generations.prefix())
                .applied()?
                .shards;
            // A state that has not applied any batch does not have any users.
            if (1..=child.0).contains(&shards) {
                let child = ChildGroup::of_recovery(*child, self.node, replicas);
                generations.apply_split(child, &[], &generations.progress()?)?;
            }
        }
        generations.sweep()
    }

    /// Copies the state and applies the rest of the log to the copy. Returns the last entry.
    fn copy(
        &self,
        old_generations: &StateGenerations,
        log: &LogStore,
        target: &Arc<StateGenerations>,
    ) -> Result<LogId, Error> {
        let source_snapshot = old_generations.snapshot()?;
        let applied = source_snapshot.progress.applied;
        let mut next_index = applied.map_or(0, |applied| applied.index + 1);
        snapshot::copy(source_snapshot, target.prefix(), target)?;
        let replica = target.prefix().replica;
        let mut applier = Applier::open(
            replica,
            target.clone(),
            self.machine.clone(),
            Arc::new(|_| ()),
            super::CacheLimit::new(0),
        )?;
        loop {
            let entries = log.read(next_index.., ENTRIES_BYTES_MAX)?;
            let Some(last) = entries.last() else { break };
            next_index = last.log_id.index + 1;
            applier.submit(entries)?;
        }
        let last = applier.progress()?.applied;
        last.ok_or_else(|| Error::Corrupt {
            row_kind: "replica",
            detail: "the replica is empty".to_owned(),
        })
    }
}

/// Writes the chunks of an [`Export`](super::Export) as the state of a new replica. The replica
/// must not be running.
pub struct Import {
    generations: StateGenerations,
    writer: Option<ChunkWriter>,
    /// The last applied entry of the imported state. Set once the state is complete.
    last: Option<LogId>,
}

impl Import {
    /// Starts importing a replica, and discards what an earlier import of it has written.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn new(store: Arc<dyn Store>, shard: ShardId, replica: ReplicaId) -> Result<Self, Error> {
        Self::discard(&*store, replica)?;
        Ok(Self {
            generations: StateGenerations::open(store, shard, replica)?,
            writer: None,
            last: None,
        })
    }

    /// Writes the next chunk without syncing.
    ///
    /// # Errors
    /// Fails if the chunk is corrupt or out of order, or on a storage error.
    pub fn accept(&mut self, chunk: Bytes) -> Result<(), Error> {
        let chunk: Chunk = decode_message("snapshot chunk", chunk)?;
        let new_writer = || ChunkWriter::new(self.generations.prefix(), &chunk);
        let writer = self.writer.get_or_insert_with(new_writer);
        let received = writer.accept(&self.generations, chunk)?;
        self.last = received.and_then(|received| received.progress.applied);
        Ok(())
    }

    /// Advances the shard's counters, and makes `replicas` the voters of a new group. Returns the
    /// state. Nothing is synced, and the replica is not marked as active.
    ///
    /// # Errors
    /// Fails if the last chunk is missing, or on a storage error.
    pub fn finish(
        self,
        replicas: &[(ReplicaId, NodeId)],
        machine: &dyn Machine,
        leap: Leap,
    ) -> Result<View, Error> {
        let incomplete_error = || snapshot::corrupt_snapshot("the last chunk is missing");
        let last = self.last.ok_or_else(incomplete_error)?;
        renumber(&self.generations, machine, leap)?;
        let nodes: BTreeMap<_, _> = replicas.iter().map(|(id, node)| (id.0, *node)).collect();
        let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes);
        let last = initial_log_id(last.leader_id.term + leap.distance, last.index);
        let mut batch = Batch::default();
        put_initial_state(&mut batch, self.generations.prefix(), membership, last);
        self.generations.write(batch)?;
        Ok(self.generations.view())
    }

    /// Deletes an imported replica that has never run, if it exists.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub fn discard(store: &dyn Store, replica: ReplicaId) -> Result<(), Error> {
        let state = replica_state_range(replica);
        let mut batch = Batch::default();
        if store.scan(Column::State, state.clone()).next().is_some() {
            batch.delete_range(Column::State, state);
            batch.delete_range(Column::Log, replica_log_range(replica));
        }
        store.write(batch)
    }
}

/// Builds the log and the replica row for the only member of a new group, whose state ends with the
/// entry `last`. `term` must be far ahead of the old term, because session epochs are prefixed with
/// the term, and the lost replicas may have been several terms ahead.
fn single_member_batch(
    generations: &StateGenerations,
    shard: ShardId,
    node: NodeId,
    last: LogId,
    term: u64,
) -> Batch {
    let replica = generations.prefix().replica;
    let members = BTreeMap::from([(replica.0, node)]);
    let first = Entry {
        log_id: LogId::new(CommittedLeaderId::new(term, replica.0), last.index + 1),
        payload: Payload::Membership(Membership::new(vec![BTreeSet::from([replica.0])], members)),
    };
    let mut batch = log::initial_log_batch(replica, last, Vote::new(term, replica.0), &first);
    let row = LocalReplica {
        replica: replica.0,
        shard: shard.0,
        generation: generations.prefix().generation,
        state: ReplicaState::Active.into(),
        ..LocalReplica::default()
    };
    batch.put_row(&Key::Replica(replica), &row);
    batch
}

fn renumber(
    generations: &StateGenerations,
    machine: &dyn Machine,
    leap: Leap,
) -> Result<(), Error> {
    let mut cursor = None;
    loop {
        let view = generations.view();
        let mut txn = Txn::new(view.store().as_ref(), view.prefix());
        cursor = machine.renumber(&mut txn, leap, cursor.as_deref())?;
        generations.write(Batch(txn.into_ops()))?;
        if cursor.is_none() {
            return Ok(());
        }
    }
}
