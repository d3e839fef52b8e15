//! Implements openraft's state machine interface for a replica's applied state. [`Applier`] does
//! the work.

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder};
use roost_state::storage::Error;

use super::super::apply::{Applier, StateGenerations};
use super::super::log::LogStore;
use super::super::snapshot;
use super::super::types::{
    Entry, LogId, Outcomes, Snapshot, SnapshotData, SnapshotMeta, StorageError, StoredMembership,
    TypeConfig,
};
use super::to_storage_error;

pub(crate) struct StateMachine {
    applier: Applier,
    generations: Arc<StateGenerations>,
    log: LogStore,
}

impl StateMachine {
    pub(crate) fn new(applier: Applier, generations: Arc<StateGenerations>, log: LogStore) -> Self {
        Self {
            applier,
            generations,
            log,
        }
    }

    async fn install(&mut self, meta: &SnapshotMeta, handle: SnapshotData) -> Result<(), Error> {
        let received = match handle {
            SnapshotData::Received(received) => received,
            SnapshotData::Local(state_snapshot) => {
                let prefix = self.generations.reserve();
                snapshot::copy(state_snapshot, prefix, &self.generations)?
            }
            SnapshotData::Empty => {
                return Err(snapshot_mismatch_error("the snapshot was never received"));
            }
        };
        let matches_meta = *meta == snapshot::meta(&received.progress);
        let last_log_id = received.progress.applied.filter(|_| matches_meta);
        let last_log_id = last_log_id.ok_or_else(|| {
            snapshot_mismatch_error("the snapshot's state does not match its metadata")
        })?;
        let batch = self.generations.switch_batch(received.prefix)?;
        self.generations
            .while_open(|_| self.log.clear_for_snapshot(batch, last_log_id))?;
        self.log.sync().await?;
        self.applier.switch(received.prefix, received.progress)?;
        self.generations.sweep()
    }

    fn storage_error(
        &self,
        subject: ErrorSubject<u64>,
        verb: ErrorVerb,
        error: Error,
    ) -> StorageError {
        to_storage_error(&self.log, subject, verb, &error)
    }
}

fn snapshot_mismatch_error(detail: &str) -> Error {
    Error::Corrupt {
        row_kind: "snapshot",
        detail: detail.to_owned(),
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = ViewSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        match self.applier.progress() {
            Ok(progress) => Ok((progress.applied, progress.membership.clone())),
            Err(error) => {
                Err(self.storage_error(ErrorSubject::StateMachine, ErrorVerb::Write, error))
            }
        }
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcomes>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let outcomes = self.applier.submit(entries);
        outcomes.map_err(|error| {
            self.storage_error(ErrorSubject::StateMachine, ErrorVerb::Write, error)
        })
    }

    async fn get_snapshot_builder(&mut self) -> ViewSnapshotBuilder {
        ViewSnapshotBuilder {
            flush_result: self.applier.flush(),
            generations: self.generations.clone(),
            log: self.log.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::new(SnapshotData::Empty))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotData>,
    ) -> Result<(), StorageError> {
        self.install(meta, *snapshot).await.map_err(|error| {
            self.storage_error(ErrorSubject::Snapshot(None), ErrorVerb::Write, error)
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let current = self.get_snapshot_builder().await.build_snapshot().await?;
        // Do not report an empty state as a snapshot.
        Ok(Some(current).filter(|current| current.meta.last_log_id.is_some()))
    }
}

/// "Builds" a snapshot by taking a point-in-time view of the current state. openraft uses the
/// snapshot's index to decide how far the log may be purged.
pub(crate) struct ViewSnapshotBuilder {
    /// The result of applying the deferred entries, returned with the snapshot.
    flush_result: Result<(), Error>,
    generations: Arc<StateGenerations>,
    log: LogStore,
}

impl RaftSnapshotBuilder<TypeConfig> for ViewSnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let flush_result = std::mem::replace(&mut self.flush_result, Ok(()));
        let current = flush_result.and_then(|()| snapshot::current(&self.generations));
        current.map_err(|error| {
            to_storage_error(
                &self.log,
                ErrorSubject::Snapshot(None),
                ErrorVerb::Read,
                &error,
            )
        })
    }
}
