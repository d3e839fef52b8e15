//! A replica's log and vote.
//!
//! Guarantees: a vote is acknowledged only after a sync that covers it, and an append only after
//! [`LogStore::on_synced`] fires. The log holds consecutive entries after the purge marker; a gap
//! or a bad checksum is an error and is never skipped. On open, the log is synced before the
//! replica responds to any request. Opening reads only the entries that have not been applied yet,
//! so entries retained for slow followers do not slow down startup. Reads never start before the
//! purge marker, because the store would have to skip over deleted entries.
//!
//! [`cache`] holds the newest entries, [`recovery`] reads the log at startup, and [`retention`]
//! decides how much of the log is retained.

mod cache;
mod recovery;
mod retention;

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::{NodeId, ReplicaId};
use roost_state::storage::keys::{Key, log_entries};
use roost_state::storage::{Batch, Column, Error, Store, value};

use self::cache::Cache;
pub use self::cache::CacheLimit;
use self::recovery::recover;
use self::retention::Extent;
pub use self::retention::LogRetention;
pub(super) use self::retention::PurgeTracker;
use super::error::FirstError;
use super::types::codec::{self, entry_bytes};
use super::types::{AppendRequest, Entry, LogId, Membership, Payload, Vote};
use crate::syncer::Syncer;

/// Maximum total size of the entries in one append, in bytes. A single entry may exceed it.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// Handle to a replica's log; clones share it.
#[derive(Clone)]
pub(super) struct LogStore(Arc<LogInner>);

struct LogInner {
    replica: ReplicaId,
    store: Arc<dyn Store>,
    syncer: Arc<Syncer>,
    first_error: FirstError,
    /// The lock is held while the store is written or scanned, so that a reader never sees a
    /// partial change.
    log: RwLock<Log>,
    /// Last entry of the snapshot being installed, if any. The batch that installs the snapshot
    /// also clears the log.
    installing: Mutex<Option<LogId>>,
}

/// In-memory log state, available without reading the store.
struct Log {
    purged: Option<LogId>,
    /// Index of the first entry in the log, if any.
    first_index: Option<u64>,
    /// The last entry in the log, or the last purged entry if the log is empty.
    last: Option<LogId>,
    cache: Cache,
    vote: Vote,
    /// Cumulative bytes of the entries read at open or appended since. The difference between two
    /// readings is the amount appended in between.
    appended_bytes: u64,
    /// See [`LogStore::on_next_entry`]. Holds at most one callback per follower.
    next_entry_callbacks: Vec<EntryCallback>,
}

type EntryCallback = Box<dyn FnOnce(&Entry) + Send + Sync>;

impl LogStore {
    /// Opens the log: reads the entries after `applied` (the last applied entry), fails if the log
    /// is corrupt, and makes the entire log durable.
    pub(super) async fn open(
        replica: ReplicaId,
        store: Arc<dyn Store>,
        syncer: Arc<Syncer>,
        cache_limit: CacheLimit,
        applied: Option<LogId>,
    ) -> Result<Self, Error> {
        let log = recover(replica, store.as_ref(), Cache::new(cache_limit), applied)?;
        let log_store = Self(Arc::new(LogInner {
            replica,
            store,
            syncer,
            first_error: FirstError::default(),
            log: RwLock::new(log),
            installing: Mutex::new(None),
        }));
        log_store.sync().await?;
        Ok(log_store)
    }

    /// Writes and syncs the first entry of a new group, unless the log has been used. This replaces
    /// openraft's `initialize`, which would also start an election on every member.
    pub(super) async fn initialize(
        &self,
        members: BTreeMap<ReplicaId, NodeId>,
    ) -> Result<(), Error> {
        if self.last().is_some() || self.vote() != Vote::default() {
            return Ok(());
        }
        let nodes: BTreeMap<_, _> = members.into_iter().map(|(id, node)| (id.0, node)).collect();
        let voters = nodes.keys().copied().collect();
        self.write_entries([Entry {
            log_id: LogId::default(),
            payload: Payload::Membership(Membership::new(vec![voters], nodes)),
        }])?;
        self.sync().await
    }

    /// Returns the shared cell that holds the group's first error. The group's other components
    /// also record their errors in it.
    pub(super) fn first_error(&self) -> &FirstError {
        &self.0.first_error
    }

    pub(super) fn extent(&self) -> Extent {
        let log = self.0.log.read();
        Extent {
            last: log.last.map(|id| id.index),
            purged: log.purged.map(|id| id.index),
            appended_bytes: log.appended_bytes,
        }
    }

    /// Returns the id of the last entry, or of the last purged entry if the log is empty. The entry
    /// may not be durable yet.
    pub(super) fn last(&self) -> Option<LogId> {
        self.0.log.read().last
    }

    pub(super) fn vote(&self) -> Vote {
        self.0.log.read().vote
    }

    /// Whether a vote would become durable in time. True unless a sync has been running for longer
    /// than both `timeout` and the typical election sync time on this disk.
    pub(super) fn can_sync_in_time(&self, timeout: Duration) -> bool {
        let sync_started_at = self.0.syncer.outstanding_since();
        sync_started_at.is_none_or(|sync_started_at| {
            sync_started_at.elapsed() <= timeout.max(self.election_sync_time())
        })
    }

    /// Returns the time that an election's syncs typically take on this disk. A new leader sends
    /// its first heartbeat after two syncs, one for its vote and one for its first entry, and each
    /// may queue behind a sync in progress.
    pub(super) fn election_sync_time(&self) -> Duration {
        self.0.syncer.stats().latency_allowance()
    }

    /// Marks the start of a snapshot install. Must be called before passing a snapshot that ends at
    /// `up_to` to openraft. openraft purges the log up to that entry without waiting for the
    /// install, so a crash in between would leave a gap between the old state and the log. That
    /// purge is therefore skipped, and [`LogStore::clear_for_snapshot`] performs it instead.
    pub(super) fn begin_install(&self, up_to: Option<LogId>) {
        *self.0.installing.lock() = up_to;
    }

    /// Marks the install as finished, whether or not it succeeded.
    pub(super) fn end_install(&self) {
        *self.0.installing.lock() = None;
    }

    /// Writes `batch`, which switches to a snapshot that ends at `up_to`, and atomically clears the
    /// log up to that entry.
    pub(super) fn clear_for_snapshot(&self, mut batch: Batch, up_to: LogId) -> Result<(), Error> {
        let mut log = self.0.log.write();
        self.0.purge_into(&log, &mut batch, up_to);
        self.0.store.write(batch)?;
        log.purge(up_to);
        Ok(())
    }

    /// Calls `callback` once everything written so far is durable.
    pub(super) fn on_synced(&self, callback: impl FnOnce() + Send + 'static) {
        self.0.syncer.request(Box::new(callback));
    }

    /// Calls `callback` with the next entry as soon as it is written, before it is durable. Does
    /// nothing unless the log ends with `last`. The callback must not block or access the log.
    pub(super) fn on_next_entry(
        &self,
        last: Option<LogId>,
        callback: impl FnOnce(&Entry) + Send + Sync + 'static,
    ) {
        let mut log = self.0.log.write();
        if log.last == last {
            log.next_entry_callbacks.push(Box::new(callback));
        }
    }

    /// Waits until everything written so far is durable.
    pub(super) async fn sync(&self) -> Result<(), Error> {
        self.0.syncer.sync().await
    }

    pub(super) fn contains(&self, id: LogId) -> Result<bool, Error> {
        self.0.record_error(self.0.contains(&self.0.log.read(), id))
    }

    /// Fills in the entries omitted between `prev_log_id` and the last entry, up to the maximum
    /// append size. Returns false if the log may have changed since the request was built. This
    /// check is needed because openraft keeps sending a deposed leader's appends, which would
    /// otherwise pick up entries written by the new leader.
    pub(super) fn fill_entries(&self, request: &mut AppendRequest) -> Result<bool, Error> {
        let log = self.0.log.read();
        // The vote is saved before the log is truncated for a new leader.
        if log.vote.leader_id != request.vote.leader_id {
            return Ok(false);
        }
        let last = match request.entries.last() {
            Some(last) if !is_complete(request) => last.log_id,
            _ => return Ok(true),
        };
        // Log matching property: logs with the same entry at an index agree on all earlier entries.
        if !self.0.record_error(self.0.contains(&log, last))? {
            return Ok(false);
        }
        let start = request.prev_log_id.map_or(0, |prev| prev.index + 1);
        let entries = self.0.read(&log, start..=last.index, APPEND_BYTES_MAX);
        request.entries = self.0.record_error(entries)?;
        Ok(is_complete(request))
    }

    pub(super) fn read(
        &self,
        range: impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Error> {
        self.0.read(&self.0.log.read(), range, bytes_max)
    }

    /// Reads the entries to send to another replica. If they are cached, returns as many as fit in
    /// an append; otherwise, returns only the last entry.
    ///
    /// This works around openraft 0.9, which searches for the match index by sending entries from
    /// various positions. The other replica already has most of those entries, and if it has the
    /// last one, it has them all. If not, [`LogStore::fill_entries`] reads the rest.
    pub(super) fn read_for_append(&self, start: u64, end: u64) -> Result<Vec<Entry>, Error> {
        // See `LogInner::record_error`.
        if let Some(error) = self.0.first_error.get() {
            return Err(error);
        }
        let cached = self.0.log.read().cache.read(start..end, APPEND_BYTES_MAX);
        match cached {
            Some(entries) => Ok(entries),
            None => self.read(end.saturating_sub(1)..end, APPEND_BYTES_MAX),
        }
    }

    /// Returns the last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.0.log.read().purged
    }

    /// Writes and syncs the vote.
    pub(super) async fn write_vote(&self, vote: Vote) -> Result<(), Error> {
        self.0.log.write().vote = vote;
        if failpoints::is_enabled(Failpoint::VoteNotSaved) {
            return Ok(());
        }
        let mut batch = Batch::default();
        put(&mut batch, &Key::Vote(self.0.replica), &vote);
        self.0.store.write(batch)?;
        self.sync().await
    }

    /// Writes entries without syncing.
    pub(super) fn write_entries(
        &self,
        entries: impl IntoIterator<Item = Entry>,
    ) -> Result<(), Error> {
        let mut log = self.0.log.write();
        let mut batch = Batch::default();
        let mut next_index = log.last.map(|id| id.index + 1);
        let mut written = Vec::new();
        for entry in entries {
            let index = entry.log_id.index;
            if log.purged.is_some_and(|purged| index <= purged.index) {
                // This entry has already been applied. Only openraft's test suite appends purged
                // entries; openraft itself never does.
                continue;
            }
            if next_index.is_some_and(|next_index| next_index != index) {
                return Err(gap_error(index));
            }
            next_index = Some(index + 1);
            put(&mut batch, &Key::LogEntry(self.0.replica, index), &entry);
            written.push(entry);
        }
        self.0.store.write(batch)?;
        if let Some(first) = written.first() {
            let callbacks = log.next_entry_callbacks.drain(..);
            callbacks.for_each(|callback| callback(first));
        }
        written.into_iter().for_each(|entry| log.append(entry));
        Ok(())
    }

    /// Removes all entries from this index onward.
    pub(super) fn truncate_from(&self, from: u64) -> Result<(), Error> {
        let mut log = self.0.log.write();
        let last = match (log.first_index, from.checked_sub(1)) {
            (Some(first), Some(previous)) if first <= previous => {
                let retained_entries = self.0.scan(previous, from, usize::MAX)?;
                retained_entries.last().map(|entry| entry.log_id)
            }
            _ => log.purged,
        };
        let mut batch = Batch::default();
        batch.delete_range(Column::Log, log_entries(self.0.replica, from..u64::MAX));
        self.0.store.write(batch)?;
        log.truncate(from, last);
        Ok(())
    }

    /// Removes all entries up to and including `up_to`. Does nothing while a snapshot that ends at
    /// `up_to` is being installed; see [`LogStore::begin_install`].
    pub(super) fn purge_up_to(&self, up_to: LogId) -> Result<(), Error> {
        if *self.0.installing.lock() == Some(up_to) {
            return Ok(());
        }
        let mut log = self.0.log.write();
        if log.purged.is_some_and(|purged| purged.index >= up_to.index) {
            return Ok(());
        }
        let mut batch = Batch::default();
        self.0.purge_into(&log, &mut batch, up_to);
        self.0.store.write(batch)?;
        log.purge(up_to);
        Ok(())
    }
}

impl LogInner {
    fn contains(&self, log: &Log, id: LogId) -> Result<bool, Error> {
        let entries = self.read(log, id.index..=id.index, APPEND_BYTES_MAX)?;
        Ok(entries.first().is_some_and(|entry| entry.log_id == id))
    }

    /// Records an error for a caller that cannot report it to openraft. The next
    /// [`LogStore::read_for_append`] returns it.
    fn record_error<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|error| self.first_error.record(error))
    }

    fn read(
        &self,
        log: &Log,
        range: impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Error> {
        let start = match range.start_bound() {
            Bound::Included(&start) => start,
            Bound::Excluded(&start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&end) => end.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        // openraft may request a range that extends past either end of the log. Within the log, no
        // entry may be missing.
        let (Some(first), Some(last)) = (log.first_index, log.last) else {
            return Ok(Vec::new());
        };
        let start = start.max(first);
        let end = end.min(last.index + 1);
        if start >= end {
            return Ok(Vec::new());
        }
        match log.cache.read(start..end, bytes_max) {
            Some(entries) => Ok(entries),
            None => self.scan(start, end, bytes_max),
        }
    }

    /// Reads and verifies a range within the log, stopping early at `bytes_max`.
    fn scan(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>, Error> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        for row in self
            .store
            .scan(Column::Log, log_entries(self.replica, start..end))
        {
            let (key, value) = row?;
            let entry = decode_entry(&key, value, start + entries.len() as u64)?;
            bytes += entry_bytes(&entry);
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(entries);
            }
            entries.push(entry);
        }
        if entries.len() as u64 == end - start {
            Ok(entries)
        } else {
            Err(gap_error(start + entries.len() as u64))
        }
    }

    fn purge_into(&self, log: &Log, batch: &mut Batch, up_to: LogId) {
        put(batch, &Key::Purged(self.replica), &up_to);
        let first_unpurged = log.purged.map_or(0, |purged| purged.index + 1);
        let first = log.first_index.unwrap_or(first_unpurged);
        let end = up_to.index.saturating_add(1).max(first);
        batch.delete_range(Column::Log, log_entries(self.replica, first..end));
    }
}

impl Log {
    fn purge(&mut self, up_to: LogId) {
        self.purged = Some(up_to);
        if self.last.is_none_or(|last| last.index <= up_to.index) {
            self.last = Some(up_to);
            self.first_index = None;
        } else {
            self.first_index = self.first_index.map(|first| first.max(up_to.index + 1));
        }
        self.cache.purge(up_to.index);
    }

    fn truncate(&mut self, from: u64, last: Option<LogId>) {
        self.last = last;
        if self.first_index.is_some_and(|first| first >= from) {
            self.first_index = None;
        }
        self.cache.truncate(from);
    }

    fn append(&mut self, entry: Entry) {
        self.first_index.get_or_insert(entry.log_id.index);
        self.last = Some(entry.log_id);
        self.appended_bytes += entry_bytes(&entry) as u64;
        self.cache.push(entry);
    }
}

/// Builds the batch that initializes the log of a new replica whose state ends at `last`. It
/// contains the vote and the first entry after `last`.
pub(super) fn initial_log_batch(
    replica: ReplicaId,
    last: LogId,
    vote: Vote,
    first: &Entry,
) -> Batch {
    let mut batch = Batch::default();
    put(&mut batch, &Key::Purged(replica), &last);
    put(&mut batch, &Key::Vote(replica), &vote);
    put(
        &mut batch,
        &Key::LogEntry(replica, first.log_id.index),
        first,
    );
    batch
}

/// Adds the rows of an empty log that starts after `last`, for a replica that has not voted yet.
pub(super) fn put_empty_log(batch: &mut Batch, replica: ReplicaId, last: LogId) {
    put(batch, &Key::Purged(replica), &last);
    put(
        batch,
        &Key::Vote(replica),
        &Vote::new(last.leader_id.term, 0),
    );
}

fn put(batch: &mut Batch, key: &Key<'_>, value: &impl codec::Codec) {
    let key = key.encode();
    let value = value::encode_raw(&key, &codec::encode(value));
    batch.put(Column::Log, key, value);
}

/// Whether the request contains all entries from `prev_log_id` to its last entry; see
/// [`LogStore::fill_entries`].
pub(super) fn is_complete(request: &AppendRequest) -> bool {
    let first = request.entries.first().map(|entry| entry.log_id.index);
    let next_index = request.prev_log_id.map_or(0, |prev| prev.index + 1);
    first.is_none_or(|first| first == next_index)
}

fn decode_entry(key: &Bytes, value: Bytes, index: u64) -> Result<Entry, Error> {
    const KIND: &str = "log entry";
    let entry: Entry = codec::decode(KIND, value::decode_raw(KIND, key, value)?)?;
    if entry.log_id.index == index {
        Ok(entry)
    } else {
        Err(gap_error(index))
    }
}

fn gap_error(index: u64) -> Error {
    corruption_error(&format!(
        "the entry at index {index} is missing or out of order"
    ))
}

fn corruption_error(detail: &str) -> Error {
    Error::Corrupt {
        row_kind: "log",
        detail: detail.to_owned(),
    }
}

#[cfg(test)]
mod tests;
