//! The sole writer of a replica's state: applies committed entries in order, exactly once.
//!
//! The entries' changes, the last applied log id and the membership are written together, through
//! a [write-back cache](roost_state::storage::WriteBack) and without a sync. After a crash,
//! openraft reapplies the entries whose changes were lost.
//!
//! Entries proposed by another replica are deferred and applied in bulk. No local caller is waiting
//! for their outcomes, and applying them in one large batch is much faster. An entry proposed by
//! this replica is applied immediately, along with all deferred entries before it, so a leader's
//! state is always up to date. Only openraft's worker applies entries, so any error stops the
//! group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message as _;
use roost_base::ids::ReplicaId;
use roost_base::{metrics, versions};
use roost_proto::storage::Batch as Commands;
use roost_state::shard::{Effects, Machine, RowCache, Txn};
use roost_state::storage::Error;
use roost_state::storage::keys::StatePrefix;

use super::super::log::CacheLimit;
use super::super::types::{
    BatchBytes, Entry, Outcomes, Payload, Progress, StoredMembership, codec,
};
use super::blocking::block_in_place;
use super::generations::{StateGenerations, progress_row};
use super::split::ChildGroup;

/// Maximum size of the deferred entries, in bytes.
const DEFERRED_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of the applied changes that wait in memory for the replica's periodic maintenance,
/// in bytes. Writing them delays the next entry.
const WRITE_BACK_BYTES_MAX: usize = 2 << 20;
/// Maximum number of entries that are applied on an async worker. More take milliseconds, during
/// which the worker's other tasks would wait, and possibly no thread would poll the sockets.
const INLINE_ENTRIES_MAX: usize = 16;

/// Receives the effects of batches that this replica proposed, or of all batches if the state
/// machine has effects on every replica. The callback must not block.
pub type EffectSink = Arc<dyn Fn(Effects) + Send + Sync>;

pub(crate) struct Applier {
    replica: ReplicaId,
    generations: Arc<StateGenerations>,
    machine: Arc<dyn Machine>,
    effects: EffectSink,
    cache_limit: CacheLimit,
    progress: Progress,
    /// Row cache for the current state.
    row_cache: RowCache,
    /// Total row cache size across the node's replicas.
    row_cache_gauge: ::metrics::Gauge,
    deferred: DeferredEntries,
}

/// Committed entries that have not been applied yet.
struct DeferredEntries {
    entries: Vec<Entry>,
    bytes: usize,
    /// See [`Applier::deferred_flag`].
    non_empty: Arc<AtomicBool>,
    /// Total size of deferred entries across the node's replicas.
    gauge: ::metrics::Gauge,
}

impl Applier {
    pub(crate) fn open(
        replica: ReplicaId,
        generations: Arc<StateGenerations>,
        machine: Arc<dyn Machine>,
        effects: EffectSink,
        cache_limit: CacheLimit,
    ) -> Result<Self, Error> {
        Ok(Self {
            replica,
            progress: generations.progress()?,
            generations,
            machine,
            effects,
            cache_limit,
            row_cache: RowCache::default(),
            row_cache_gauge: metrics::ROW_CACHE_BYTES.handle(),
            deferred: DeferredEntries {
                entries: Vec::new(),
                bytes: 0,
                non_empty: Arc::default(),
                gauge: metrics::PENDING_APPLY_BYTES.handle(),
            },
        })
    }

    /// Returns a shared flag that is set while entries are deferred, for code without access to the
    /// applier.
    pub(crate) fn deferred_flag(&self) -> Arc<AtomicBool> {
        self.deferred.non_empty.clone()
    }

    /// Applies all deferred entries and returns the state's progress.
    pub(crate) fn progress(&mut self) -> Result<&Progress, Error> {
        self.flush()?;
        Ok(&self.progress)
    }

    /// Switches to another generation of the state, with the given progress.
    pub(crate) fn switch(&mut self, prefix: StatePrefix, progress: Progress) -> Result<(), Error> {
        self.generations.switch(prefix)?;
        self.deferred.take();
        self.replace_row_cache(RowCache::default());
        self.progress = progress;
        Ok(())
    }

    /// Accepts committed entries and returns an outcome for each. The outcome of a deferred entry
    /// is empty.
    pub(crate) fn submit(
        &mut self,
        entries: impl IntoIterator<Item = Entry>,
    ) -> Result<Vec<Outcomes>, Error> {
        let previous_len = self.deferred.entries.len();
        self.deferred.add(entries);
        let new_entries = &self.deferred.entries[previous_len..];
        // A child shard cannot elect a leader until a majority has applied the split.
        let needs_immediate_apply = new_entries.iter().any(|entry| self.needs_effects(entry))
            || self.generations.is_preparing_split();
        if !needs_immediate_apply && self.deferred.bytes <= DEFERRED_BYTES_MAX {
            return Ok(vec![Outcomes::default(); new_entries.len()]);
        }
        let outcomes = self.apply()?.split_off(previous_len);
        let bytes_max = WRITE_BACK_BYTES_MAX.min(self.cache_limit.bytes());
        // Nodes act on the meta shard's state, so it is written at once.
        if self.generations.store.bytes() > bytes_max || self.machine.has_effects_on_all_replicas()
        {
            self.generations.flush()?;
        }
        Ok(outcomes)
    }

    /// Whether this node needs an entry's outcome and effects immediately.
    fn needs_effects(&self, entry: &Entry) -> bool {
        let proposer = entry.log_id.leader_id.node_id;
        proposer == self.replica.0 || self.machine.has_effects_on_all_replicas()
    }

    /// Applies the deferred entries, and writes all changes to the store. After an error, the group
    /// must stop.
    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        self.apply()?;
        self.generations.flush()
    }

    fn apply(&mut self) -> Result<Vec<Outcomes>, Error> {
        if self.deferred.entries.len() > INLINE_ENTRIES_MAX {
            block_in_place(|| self.apply_deferred())
        } else {
            self.apply_deferred()
        }
    }

    fn apply_deferred(&mut self) -> Result<Vec<Outcomes>, Error> {
        let mut entries = self.deferred.take().into_iter();
        let mut outcomes = Vec::new();
        while entries.len() > 0 {
            self.apply_batch(&mut entries, &mut outcomes)?;
        }
        Ok(outcomes)
    }

    /// Applies entries in a single write, stopping after the first entry that requests a split,
    /// or a snapshot for a consistency check.
    fn apply_batch(
        &mut self,
        entries: &mut impl Iterator<Item = Entry>,
        outcomes: &mut Vec<Outcomes>,
    ) -> Result<(), Error> {
        let view = self.generations.view();
        // Take the cache out, so that it stays empty if anything below fails.
        let row_cache = self.replace_row_cache(RowCache::default());
        let mut txn = Txn::with_cache(view.store().as_ref(), view.prefix(), row_cache);
        let mut progress = self.progress.clone();
        let mut effects = Vec::new();
        let mut needs_snapshot = false;
        let mut split = None;
        while !needs_snapshot
            && split.is_none()
            && let Some(entry) = entries.next()
        {
            let needs_effects = self.needs_effects(&entry);
            outcomes.push(match entry.payload {
                Payload::Blank => Outcomes::default(),
                Payload::Normal(BatchBytes(bytes)) => {
                    let applied = self.machine.apply(&mut txn, &decode(bytes)?)?;
                    needs_snapshot = applied.effects.checks_consistency;
                    split = applied.effects.split;
                    if needs_effects || split.is_some() {
                        effects.push(applied.effects);
                    } else if !applied.effects.completed_files.is_empty() {
                        let completed_files = applied.effects.completed_files;
                        effects.push(Effects {
                            completed_files,
                            ..Effects::default()
                        });
                    }
                    Outcomes(applied.outcomes)
                }
                Payload::Membership(membership) => {
                    progress.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Outcomes::default()
                }
            });
            assert!(
                progress
                    .applied
                    .is_none_or(|last| last.index < entry.log_id.index),
                "entries must be applied in order, exactly once"
            );
            progress.applied = Some(entry.log_id);
        }
        if let Some((row, rule)) = txn.broken_invariant() {
            metrics::INVARIANT_FAILURES.handle().increment(1);
            tracing::error!(replica = %self.replica, row, rule, "a written row breaks an invariant; please report this bug");
        }
        let (mut writes, mut row_cache) = txn.finish();
        if let (Some(child), Some(effects)) = (split, effects.last_mut()) {
            let child = ChildGroup::of_split(child, self.replica, &progress);
            effects.child_replica =
                self.generations
                    .apply_split(child, &writes.into_ops(), &progress)?;
            row_cache = RowCache::default();
        } else {
            let (key, value) = progress_row(view.prefix(), &progress);
            writes.write(key, Some(value), false);
            self.generations.write_applied(writes)?;
        }
        if needs_snapshot {
            self.generations.capture_check_snapshot()?;
        }
        self.replace_row_cache(row_cache);
        self.progress = progress;
        effects
            .into_iter()
            .for_each(|effects: Effects| (self.effects)(effects));
        drop(view);
        self.generations.sweep()
    }

    fn replace_row_cache(&mut self, rows: RowCache) -> RowCache {
        self.row_cache_gauge
            .increment(rows.bytes() as f64 - self.row_cache.bytes() as f64);
        std::mem::replace(&mut self.row_cache, rows)
    }
}

impl DeferredEntries {
    fn add(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let previous_len = self.entries.len();
        self.entries.extend(entries);
        let new_entries = self.entries[previous_len..].iter();
        let bytes: usize = new_entries.map(codec::entry_bytes).sum();
        self.bytes += bytes;
        self.gauge.increment(bytes as f64);
        self.non_empty.store(true, Ordering::Relaxed);
    }

    fn take(&mut self) -> Vec<Entry> {
        self.gauge.decrement(self.bytes as f64);
        self.bytes = 0;
        self.non_empty.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.entries)
    }
}

impl Drop for Applier {
    fn drop(&mut self) {
        self.replace_row_cache(RowCache::default());
        self.deferred.take();
    }
}

fn decode(bytes: bytes::Bytes) -> Result<Commands, Error> {
    // The entry's checksum was valid, so the proposer wrote an invalid batch.
    let batch = Commands::decode(bytes).map_err(|error| Error::Corrupt {
        row_kind: "command",
        detail: error.to_string(),
    })?;
    let all_recognized = batch
        .commands
        .iter()
        .all(|command| command.command.is_some());
    if all_recognized && versions::supports_level(batch.feature_level) {
        Ok(batch)
    } else {
        // Skipping the command would make this replica's state diverge from replicas that support
        // it.
        Err(Error::UnknownFormat {
            row_kind: "a command in the log",
            version: batch.feature_level,
            newest_supported: versions::feature_level(),
        })
    }
}
