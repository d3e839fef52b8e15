//! The only writer of a replica's state: applies committed entries in order, each once.
//!
//! One batch contains the changes of the entries, the last applied log id and the membership. It is not synced. The node has a
//! single write-ahead log, so after a crash the log and the state are from the same moment, and openraft applies the later
//! entries again.
//!
//! Entries that another replica proposed are deferred, and applied many at a time. No caller waits for their outcomes here, and
//! a large batch costs a fraction of the time. A row that one entry writes and a later one deletes never reaches the store. An
//! entry that this replica proposed is applied at once, with all deferred entries before it, so a leader has always applied
//! everything. Only openraft's worker applies entries, so every error ends the group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message as _;
use roost_base::types::ReplicaId;
use roost_base::{metrics, versions};
use roost_proto::storage::Batch as Commands;
use roost_state::shard::{Effects, KnownRows, Machine, Txn};
use roost_state::storage::keys::{Home, Key};
use roost_state::storage::{Batch, Column, Error, Op, value};

use super::super::types::{
    BatchBytes, Entry, Outcomes, Payload, Progress, StoredMembership, codec,
};
use super::states::States;

/// Maximum size of the deferred entries, in bytes.
const GATHERED_BYTES_MAX: usize = 512 * 1024;

/// Takes the effects of batches that this replica proposed, and of machines whose effects every node acts on. Must not block.
pub type EffectSink = Arc<dyn Fn(Effects) + Send + Sync>;

pub(crate) struct Applier {
    replica: ReplicaId,
    states: Arc<States>,
    machine: Arc<dyn Machine>,
    effects: EffectSink,
    progress: Progress,
    /// Cached rows of the current state.
    known: KnownRows,
    /// Sum over all replicas of the node.
    known_fill: ::metrics::Gauge,
    gathered: Gathered,
}

/// Committed entries whose apply is deferred.
struct Gathered {
    entries: Vec<Entry>,
    bytes: usize,
    /// See [`Applier::has_gathered`].
    any: Arc<AtomicBool>,
    /// Sum over all replicas of the node.
    fill: ::metrics::Gauge,
}

impl Applier {
    pub(crate) fn open(
        replica: ReplicaId,
        states: Arc<States>,
        machine: Arc<dyn Machine>,
        effects: EffectSink,
    ) -> Result<Self, Error> {
        Ok(Self {
            replica,
            progress: states.progress()?,
            states,
            machine,
            effects,
            known: KnownRows::default(),
            known_fill: metrics::KNOWN_ROWS_BYTES.handle(),
            gathered: Gathered {
                entries: Vec::new(),
                bytes: 0,
                any: Arc::default(),
                fill: metrics::GATHERED_BYTES.handle(),
            },
        })
    }

    /// Whether entries are deferred, as a flag for code that has no access to the applier.
    pub(crate) fn has_gathered(&self) -> Arc<AtomicBool> {
        self.gathered.any.clone()
    }

    /// The progress of the state, after all deferred entries are applied.
    pub(crate) fn progress(&mut self) -> Result<&Progress, Error> {
        self.catch_up()?;
        Ok(&self.progress)
    }

    /// Switches to another state, with its progress.
    pub(crate) fn switch(&mut self, home: Home, progress: Progress) {
        self.states.switch(home);
        self.gathered.take();
        self.replace_known(KnownRows::default());
        self.progress = progress;
    }

    /// Takes committed entries and returns an outcome for each. The outcome of a deferred entry is empty.
    pub(crate) fn take(
        &mut self,
        entries: impl IntoIterator<Item = Entry>,
    ) -> Result<Vec<Outcomes>, Error> {
        let before = self.gathered.entries.len();
        self.gathered.add(entries);
        let new = &self.gathered.entries[before..];
        let is_waited_for = new.iter().any(|entry| self.acts_on(entry));
        if !is_waited_for && self.gathered.bytes <= GATHERED_BYTES_MAX {
            return Ok(vec![Outcomes::default(); new.len()]);
        }
        Ok(self.catch_up()?.split_off(before))
    }

    /// Whether this node needs the outcome and effects of an entry now.
    fn acts_on(&self, entry: &Entry) -> bool {
        let proposer = entry.log_id.leader_id.node_id;
        proposer == self.replica.0 || self.machine.is_watched_everywhere()
    }

    /// Applies the deferred entries. After an error the group must end.
    pub(crate) fn catch_up(&mut self) -> Result<Vec<Outcomes>, Error> {
        let (mut entries, mut outcomes) = (self.gathered.take().into_iter(), Vec::new());
        while entries.len() > 0 {
            self.apply(&mut entries, &mut outcomes)?;
        }
        Ok(outcomes)
    }

    /// Applies entries in one write: all of them, or those up to one after which the state is frozen for a comparison.
    fn apply(
        &mut self,
        entries: &mut impl Iterator<Item = Entry>,
        outcomes: &mut Vec<Outcomes>,
    ) -> Result<(), Error> {
        let view = self.states.view();
        // The cache stays empty if anything below fails.
        let known = self.replace_known(KnownRows::default());
        let mut txn = Txn::with_known(view.store().as_ref(), view.home(), known);
        let mut progress = self.progress.clone();
        let (mut effects, mut freezes) = (Vec::new(), false);
        while !freezes && let Some(entry) = entries.next() {
            let is_acted_on = self.acts_on(&entry);
            outcomes.push(match entry.payload {
                Payload::Blank => Outcomes::default(),
                Payload::Normal(BatchBytes(bytes)) => {
                    let applied = self.machine.apply(&mut txn, &decode(bytes)?)?;
                    freezes = applied.effects.freezes;
                    if is_acted_on {
                        effects.push(applied.effects);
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
                "entries are applied in order, each once"
            );
            progress.applied = Some(entry.log_id);
        }
        let (mut ops, known) = txn.finish();
        ops.push(progress_row(view.home(), &progress));
        self.states.write(Batch(ops))?;
        if freezes {
            self.states.freeze_for_comparison()?;
        }
        self.replace_known(known);
        self.progress = progress;
        effects
            .into_iter()
            .for_each(|effects: Effects| (self.effects)(effects));
        drop(view);
        self.states.sweep()
    }

    fn replace_known(&mut self, rows: KnownRows) -> KnownRows {
        self.known_fill
            .increment(rows.bytes() as f64 - self.known.bytes() as f64);
        std::mem::replace(&mut self.known, rows)
    }
}

impl Gathered {
    fn add(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let before = self.entries.len();
        self.entries.extend(entries);
        let new = self.entries[before..].iter();
        let bytes: usize = new.map(codec::entry_bytes).sum();
        self.bytes += bytes;
        self.fill.increment(bytes as f64);
        self.any.store(true, Ordering::Relaxed);
    }

    fn take(&mut self) -> Vec<Entry> {
        self.fill.decrement(self.bytes as f64);
        self.bytes = 0;
        self.any.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.entries)
    }
}

impl Drop for Applier {
    fn drop(&mut self) {
        self.replace_known(KnownRows::default());
        self.gathered.take();
    }
}

fn decode(bytes: bytes::Bytes) -> Result<Commands, Error> {
    // The checksum of the entry was right, so the proposer wrote an invalid batch.
    let batch = Commands::decode(bytes).map_err(|error| Error::Corrupt {
        what: "command",
        detail: error.to_string(),
    })?;
    let known = batch
        .commands
        .iter()
        .all(|command| command.command.is_some());
    if known && versions::understands(batch.feature_level) {
        Ok(batch)
    } else {
        // If this replica skipped the command, its state would diverge from that of replicas that know the command.
        Err(Error::UnknownFormat {
            what: "a command in the log",
            version: batch.feature_level,
            known: versions::feature_level(),
        })
    }
}

fn progress_row(home: Home, progress: &Progress) -> Op {
    let key = Key::RaftState(home).encode();
    let value = value::seal(&key, &codec::encode(progress));
    Op::Put(Column::State, key, value)
}
