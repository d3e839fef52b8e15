//! Generations of a replica's state: tracks the current generation and switches to the next.
//!
//! A snapshot is received into a new generation without syncing. A single synced batch then makes
//! that generation current. Any other generations on disk are leftovers from incomplete installs,
//! and are removed when the replica is opened. A replaced generation is removed as soon as no
//! [`View`] uses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use roost_base::ids::{ReplicaId, ShardId};
use roost_proto::storage::{LocalReplica, ReplicaState};
use roost_state::shard::SplitCopy;
use roost_state::shard::read::Reader;
use roost_state::storage::keys::{Key, StatePrefix, generation_range, replica_state_range};
use roost_state::storage::{Batch, Column, Error, Op, Read, Store, WriteBack, value};
use tokio::time::Instant;

use super::super::types::codec::{self, read_row};
use super::super::types::{Progress, StateSnapshot};
use super::blocking::block_in_place;
use crate::space::Reservation;

/// Maximum size of the cached changes that are written on an async worker, in bytes. More take
/// milliseconds, during which the worker's other tasks would wait.
const INLINE_FLUSH_BYTES_MAX: usize = 64 << 10;

/// Read access to a replica's applied state. The generation stays on disk as long as the view
/// exists, so hold a view only for the duration of one request.
#[derive(Clone)]
pub struct View {
    store: Arc<dyn Store>,
    generation: Arc<Generation>,
}

/// One generation of a replica's state.
struct Generation {
    prefix: StatePrefix,
    shard: ShardId,
    /// See [`View::shards`].
    shards: u32,
}

impl Generation {
    fn read(store: &dyn Store, shard: ShardId, prefix: StatePrefix) -> Result<Arc<Self>, Error> {
        let shards = Reader::new(store, prefix).applied()?.shards;
        Ok(Arc::new(Self {
            prefix,
            shard,
            shards,
        }))
    }
}

impl View {
    /// Returns the store that holds the state.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Returns the state's replica and generation, which form the prefix of its keys in the store.
    #[must_use]
    pub fn prefix(&self) -> StatePrefix {
        self.generation.prefix
    }

    /// Estimates the state's size on disk, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        let range = generation_range(self.prefix());
        self.store.size(Column::State, range)
    }

    /// Returns a shard count that includes all of this shard's own splits, because each of them
    /// starts a generation. It is 0 if the state was empty when it was opened.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.generation.shards
    }

    /// Whether the state has already split into `child`, which must be a child of this shard.
    #[must_use]
    pub fn has_split(&self, child: ShardId) -> bool {
        self.shards() > child.0
    }

    /// Whether the state holds the rows of the user with this hash.
    #[must_use]
    pub fn owns(&self, user_hash: u64) -> bool {
        let Generation { shard, shards, .. } = *self.generation;
        shards == 0 || ShardId::of_hash(user_hash, shards) == shard
    }
}

/// The copy for a split that has not been applied yet.
pub(super) struct PendingSplit {
    pub(super) copy: SplitCopy,
    pub(super) requested_at: Instant,
    pub(super) reservation: Reservation,
}

/// The state generations of one replica.
pub(crate) struct StateGenerations {
    pub(super) store: Arc<WriteBack>,
    shard: ShardId,
    current: RwLock<Arc<Generation>>,
    /// Replaced generations that a view may still use.
    replaced: Mutex<Vec<Arc<Generation>>>,
    /// The copy for a split. Lock this before `open`.
    pub(super) split: Mutex<Option<PendingSplit>>,
    next_generation: AtomicU32,
    /// Whether the group may still write. The lock is held for the duration of each write.
    open: Mutex<bool>,
    /// Snapshot of the state after the latest entry that requested a consistency check. Held until
    /// `take_check_snapshot` is called.
    check_snapshot: Mutex<Option<StateSnapshot>>,
}

impl StateGenerations {
    /// Finds the current generation and removes the leftovers of an incomplete install or recovery.
    pub(crate) fn open(
        store: Arc<dyn Store>,
        shard: ShardId,
        replica: ReplicaId,
    ) -> Result<Self, Error> {
        let row: Option<LocalReplica> = value::get(store.as_ref(), &Key::Replica(replica))?;
        let prefix = StatePrefix {
            replica,
            generation: row.map_or(0, |row| row.generation),
        };
        let all = replica_state_range(prefix.replica);
        let current = generation_range(prefix);
        // A completed recovery replaces the replica with its successor. This replica can still be
        // opened, so any successor state is left over from an incomplete recovery.
        let successor = replica_state_range(prefix.replica.successor());
        let mut batch = Batch::default();
        for range in [all.start..current.start, current.end..all.end, successor] {
            // Skip empty ranges, because each range deletion slows down the store's reads.
            if store.scan(Column::State, range.clone()).next().is_some() {
                batch.delete_range(Column::State, range);
            }
        }
        store.write(batch)?;
        Ok(Self {
            current: RwLock::new(Generation::read(store.as_ref(), shard, prefix)?),
            store: Arc::new(WriteBack::new(store)),
            shard,
            split: Mutex::default(),
            replaced: Mutex::default(),
            next_generation: AtomicU32::new(prefix.generation + 1),
            open: Mutex::new(true),
            check_snapshot: Mutex::default(),
        })
    }

    /// Runs `write` unless the group has stopped. openraft's worker may still apply entries after
    /// its core has stopped, by which time the group may have been reopened.
    pub(crate) fn while_open<T>(
        &self,
        write: impl FnOnce(&dyn Store) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_open = self.open.lock();
        if *is_open {
            write(self.store.as_ref())
        } else {
            Err(Error::Io {
                action: "writing the state",
                message: "the group has stopped".to_owned(),
            })
        }
    }

    /// Writes to the state column family unless the group has stopped.
    pub(crate) fn write(&self, batch: Batch) -> Result<(), Error> {
        self.while_open(|store| store.write(batch))
    }

    /// Whether some applied changes are only in memory.
    pub(crate) fn has_cached_writes(&self) -> bool {
        self.store.bytes() > 0
    }

    /// Writes the changes that are only in memory.
    pub(super) fn flush(&self) -> Result<(), Error> {
        if self.store.bytes() > INLINE_FLUSH_BYTES_MAX {
            block_in_place(|| self.store.flush())
        } else {
            self.store.flush()
        }
    }

    /// Rejects all later writes, and writes those that are only in memory.
    pub(crate) fn close(&self) {
        *self.open.lock() = false;
        if let Err(error) = self.store.flush() {
            tracing::warn!(shard = %self.shard, %error, "failed to write the state; it will be rebuilt from the log");
        }
        self.take_check_snapshot();
    }

    pub(crate) fn view(&self) -> View {
        View {
            store: self.store.clone(),
            generation: self.current.read().clone(),
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn prefix(&self) -> StatePrefix {
        self.current.read().prefix
    }

    /// Returns the last applied log id and the membership of the current state.
    pub(crate) fn progress(&self) -> Result<Progress, Error> {
        read_progress(self.store.as_ref(), self.prefix())
    }

    /// Takes a snapshot of the store, and returns it with the key prefix and progress of this
    /// replica's state.
    pub(crate) fn snapshot(&self) -> Result<StateSnapshot, Error> {
        loop {
            let prefix = self.prefix();
            let view = self.store.snapshot();
            // A snapshot install may have switched generations in the meantime, in which case the
            // view may not contain the old generation.
            if prefix == self.prefix() {
                let progress = read_progress(view.as_ref(), prefix)?;
                return Ok(StateSnapshot {
                    view,
                    prefix,
                    progress,
                });
            }
        }
    }

    pub(crate) fn capture_check_snapshot(&self) -> Result<(), Error> {
        *self.check_snapshot.lock() = Some(self.snapshot()?);
        Ok(())
    }

    pub(crate) fn take_check_snapshot(&self) -> Option<StateSnapshot> {
        self.check_snapshot.lock().take()
    }

    /// Reserves a new, unused generation.
    pub(crate) fn reserve(&self) -> StatePrefix {
        StatePrefix {
            replica: self.replica(),
            generation: self.next_generation.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Removes a reserved generation, unless it has become the current one.
    pub(crate) fn abandon(&self, prefix: StatePrefix) -> Result<(), Error> {
        if prefix == self.prefix() {
            return Ok(());
        }
        let mut batch = Batch::default();
        batch.delete_range(Column::State, generation_range(prefix));
        self.write(batch)
    }

    /// Returns the batch that must be written and synced before [`StateGenerations::switch`].
    pub(crate) fn switch_batch(&self, prefix: StatePrefix) -> Result<Batch, Error> {
        let key = Key::Replica(prefix.replica);
        let row: Option<LocalReplica> = value::get(self.store.as_ref(), &key)?;
        let members = self.progress()?.membership;
        let is_member = members.nodes().any(|(id, _)| *id == prefix.replica.0);
        let earlier_count = row.as_ref().and_then(|row| row.shards_before_snapshot);
        let row = LocalReplica {
            generation: prefix.generation,
            shards_before_snapshot: earlier_count.or(is_member.then(|| self.view().shards())),
            ..row.unwrap_or(LocalReplica {
                replica: prefix.replica.0,
                shard: self.shard.0,
                state: ReplicaState::Active.into(),
                ..LocalReplica::default()
            })
        };
        let key = key.encode();
        let mut batch = Batch::default();
        let value = value::encode(&key, &row);
        batch.put(Column::Node, key, value);
        Ok(batch)
    }

    /// Makes a received generation current for all later views.
    pub(crate) fn switch(&self, prefix: StatePrefix) -> Result<(), Error> {
        let mut pending_split = self.split.lock();
        self.discard_pending(&mut pending_split)?;
        self.set_current(prefix)
    }

    pub(super) fn discard_pending(&self, pending: &mut Option<PendingSplit>) -> Result<(), Error> {
        pending
            .take()
            .map_or(Ok(()), |split| self.discard(&split.copy))
    }

    /// Deletes both halves of the copy for a split.
    pub(super) fn discard(&self, copy: &SplitCopy) -> Result<(), Error> {
        self.abandon(copy.parent_target())?;
        copy.child_target().map_or(Ok(()), |target| {
            self.while_open(|store| delete_if_unrecorded(store, target.replica))
        })
    }

    pub(super) fn set_current(&self, prefix: StatePrefix) -> Result<(), Error> {
        let generation = Generation::read(self.store.as_ref(), self.shard, prefix)?;
        let old = std::mem::replace(&mut *self.current.write(), generation);
        self.replaced.lock().push(old);
        Ok(())
    }

    /// Removes replaced generations that no view uses.
    pub(crate) fn sweep(&self) -> Result<(), Error> {
        let mut replaced = self.replaced.lock();
        if replaced.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::default();
        replaced.retain(|generation| {
            // The reference count cannot increase again: new views always use the current
            // generation.
            let is_in_use = Arc::strong_count(generation) > 1;
            if !is_in_use {
                batch.delete_range(Column::State, generation_range(generation.prefix));
            }
            is_in_use
        });
        self.write(batch)
    }

    fn replica(&self) -> ReplicaId {
        self.prefix().replica
    }
}

/// Reads a state's progress, or returns the default if the state was never written.
pub(crate) fn read_progress(
    store: &(impl Read + ?Sized),
    prefix: StatePrefix,
) -> Result<Progress, Error> {
    Ok(read_row(store, &Key::RaftState(prefix))?.unwrap_or_default())
}

/// Returns the key and value that store a state's progress.
pub(super) fn progress_row(prefix: StatePrefix, progress: &Progress) -> (Bytes, Bytes) {
    let key = Key::RaftState(prefix).encode();
    let value = value::encode_raw(&key, &codec::encode(progress));
    (key, value)
}

/// Deletes the state of a replica that was never created.
pub(super) fn delete_if_unrecorded(store: &dyn Store, replica: ReplicaId) -> Result<(), Error> {
    let range = replica_state_range(replica);
    let has_state = store.scan(Column::State, range.clone()).next().is_some();
    if has_state
        && store
            .get(Column::Node, &Key::Replica(replica).encode())?
            .is_none()
    {
        store.write(Batch(vec![Op::DeleteRange(Column::State, range)]))?;
    }
    Ok(())
}
