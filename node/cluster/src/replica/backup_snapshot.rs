//! A leader's part in a backup: its state is frozen so that it fits the states of all other shards.
//!
//! An outbox row is deleted at its source after its destination has applied it. If the destination was frozen before that, and the source
//! after it, the row would be in neither state. So a *cut* has two steps. First all leaders stop trimming their outboxes. Only then each
//! freezes its state, and trims again. A row that is gone from a frozen source was therefore applied before any state was frozen. Messages
//! flow all the time.
//!
//! All this is in the leader's memory. If another leader may have trimmed between the steps, the cut fails, and the backup begins again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_base::types::ShardId;
use roost_proto::peer::{PrepareBackup, PrepareBackupResponse, ReadSnapshotChunk, SnapshotChunk};
use tokio::time::{Instant, sleep_until};

use super::{Error, Replica, Replicas};
use crate::raft::Export;

/// How long a leader waits for the second step.
const HOLD_FOR: Duration = Duration::from_secs(10);

/// Cuts that a replica remembers. A further one ends the oldest.
const CUTS_MAX: usize = 4;

/// The newest cuts of one replica, each with its id.
#[derive(Default)]
pub(super) struct Cuts(Mutex<VecDeque<(u64, Cut)>>);

#[derive(Clone)]
enum Cut {
    /// Outboxes are not trimmed.
    Holding {
        term: u64,
        until: Instant,
    },
    Frozen(Arc<Mutex<Frozen>>),
}

struct Frozen {
    /// `None` after its last chunk, and when its time is over.
    export: Option<Export>,
    /// The chunks that were read so far, and the last of them, whose answer may be lost.
    read: u32,
    last: Bytes,
}

impl Cuts {
    fn get(&self, id: u64) -> Option<Cut> {
        let cuts = self.0.lock();
        let found = cuts.iter().find(|(known, _)| *known == id);
        found.map(|(_, cut)| cut.clone())
    }

    fn set(&self, id: u64, cut: Cut) {
        let mut cuts = self.0.lock();
        cuts.retain(|(known, _)| *known != id);
        if cuts.len() == CUTS_MAX {
            cuts.pop_front();
        }
        cuts.push_back((id, cut));
    }
}

impl Replica {
    /// Whether outboxes must not be trimmed now.
    #[must_use]
    pub fn holds_outboxes(&self) -> bool {
        let holds =
            |cut: &Cut| matches!(cut, Cut::Holding { until, .. } if Instant::now() < *until);
        self.cuts.0.lock().iter().any(|(_, cut)| holds(cut))
    }

    /// One step of a cut. A repeated step changes nothing.
    pub(super) async fn cut(&self, step: PrepareBackup) -> Result<PrepareBackupResponse, Error> {
        self.barrier.confirm().await?;
        self.wait_for_time()?;
        let term = self.term_led()?;
        let is_done = match (self.cuts.get(step.snapshot_id), step.freeze) {
            (None, false) => {
                let until = Instant::now() + HOLD_FOR;
                self.cuts
                    .set(step.snapshot_id, Cut::Holding { term, until });
                true
            }
            (Some(Cut::Holding { term, until }), true) => {
                self.freeze(step.snapshot_id, term, until)?
            }
            (known, _) => known.is_some(),
        };
        let node = self.leader.borrow().ok_or_else(|| self.not_leader())?;
        Ok(PrepareBackupResponse {
            node: if is_done {
                node.to_string()
            } else {
                String::new()
            },
            time_ms: self.clock.now().for_clients_ms(self.dedup_window_ms),
        })
    }

    /// Freezes the state. False if it may contain trims from after the first step.
    fn freeze(&self, id: u64, term: u64, until: Instant) -> Result<bool, Error> {
        let export = self
            .group
            .export()
            .map_err(|error| self.read_failed(error))?;
        let is_held = self.cuts.get(id).is_some() && Instant::now() < until;
        if !is_held || export.leader() != Some((term, self.id)) {
            return Ok(false);
        }
        let expires = export.expires();
        let frozen = Arc::new(Mutex::new(Frozen {
            export: Some(export),
            read: 0,
            last: Bytes::new(),
        }));
        let (stop, weak) = (self.stop.clone(), Arc::downgrade(&frozen));
        tokio::spawn(async move {
            stop.run_until_cancelled(sleep_until(expires)).await;
            if let Some(frozen) = weak.upgrade() {
                frozen.lock().export = None;
            }
        });
        self.cuts.set(id, Cut::Frozen(frozen));
        Ok(true)
    }

    fn read_frozen(&self, request: &ReadSnapshotChunk) -> Result<Bytes, Error> {
        let Some(Cut::Frozen(frozen)) = self.cuts.get(request.snapshot_id) else {
            return Err(Error::NoReplica);
        };
        let frozen = &mut *frozen.lock();
        if request.number.checked_add(1) == Some(frozen.read) {
            return Ok(frozen.last.clone());
        }
        if request.number != frozen.read {
            return Err(Error::NoReplica);
        }
        let Some(export) = &mut frozen.export else {
            let why = "the states were not read within a sixth of storage.purge_deadline_ms: raise that or raft.snapshot_bytes_per_second, or \
                       write the backup to a faster place";
            return Err(Error::Internal(why.to_owned()));
        };
        let chunk = export
            .next_chunk()
            .map_err(|error| self.read_failed(error))?;
        if chunk.is_none() {
            frozen.export = None;
        }
        frozen.read += 1;
        frozen.last = chunk.unwrap_or_default();
        Ok(frozen.last.clone())
    }
}

impl Replicas {
    /// A chunk of a state that was frozen here, at the node's rate for snapshots. The replica need not lead any more.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if the state is not here any more, for instance after a restart. [`Error::Internal`] if its time is over, or it
    /// is damaged.
    pub async fn read_frozen(&self, request: ReadSnapshotChunk) -> Result<SnapshotChunk, Error> {
        let replica = self.get(ShardId(request.shard)).ok_or(Error::NoReplica)?;
        let chunk = replica.read_frozen(&request)?;
        self.pace().wait(chunk.len()).await;
        Ok(SnapshotChunk { chunk })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::ExportedRows;
    use crate::testing::{add, leader, parts};

    async fn replica() -> Arc<Replica> {
        let group = leader().await;
        let replica = Replica::start(group.replica(), parts(&group));
        // The replica learns that it leads.
        tokio::task::yield_now().await;
        replica
    }

    async fn step(replica: &Replica, cut: u64, freezes: bool) -> bool {
        let response = replica
            .cut(PrepareBackup {
                snapshot_id: cut,
                freeze: freezes,
            })
            .await;
        !response.expect("it leads").node.is_empty()
    }

    fn chunk(replica: &Replica, number: u32) -> Result<Bytes, Error> {
        replica.read_frozen(&ReadSnapshotChunk {
            shard: 0,
            snapshot_id: 1,
            number,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn outboxes_are_held_between_the_steps_and_later_commands_are_not_in_the_state() {
        let replica = replica().await;
        assert!(step(&replica, 1, false).await && replica.holds_outboxes());
        replica.propose(add("alice")).await.expect("it leads");
        assert!(step(&replica, 1, true).await && !replica.holds_outboxes());
        replica.propose(add("bob")).await.expect("it leads");
        assert!(step(&replica, 1, true).await, "the answer was lost");

        let first = chunk(&replica, 0).expect("it is frozen");
        assert_eq!(chunk(&replica, 0).expect("the answer was lost"), first);
        let read = ExportedRows::of(first).expect("a chunk");
        let has = |name: &[u8]| read.rows.iter().any(|(key, _)| key.ends_with(name));
        assert!(read.is_last && has(b"alice\0") && !has(b"bob\0"));
        assert!(chunk(&replica, 1).expect("the end").is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_frozen_without_a_hold_that_has_lasted() {
        let replica = replica().await;
        assert!(!step(&replica, 1, true).await, "another leader has held");
        assert!(step(&replica, 2, false).await);
        tokio::time::sleep(HOLD_FOR).await;
        assert!(!replica.holds_outboxes() && !step(&replica, 2, true).await);
        let (term, until) = (
            replica.term_led().expect("it leads") - 1,
            Instant::now() + HOLD_FOR,
        );
        replica.cuts.set(3, Cut::Holding { term, until });
        assert!(!step(&replica, 3, true).await, "another term has begun");
    }

    /// Goal: a backup that was given up keeps no deleted messages on the disk (contract C5).
    #[tokio::test(start_paused = true)]
    async fn a_frozen_state_ends_with_the_time_of_a_snapshot() {
        let replica = replica().await;
        assert!(step(&replica, 1, false).await && step(&replica, 1, true).await);
        tokio::time::sleep(crate::raft::Timing::LOCAL.snapshot_life + HOLD_FOR).await;
        assert!(matches!(chunk(&replica, 0), Err(Error::Internal(_))));
    }
}
