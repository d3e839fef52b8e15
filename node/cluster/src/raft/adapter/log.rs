//! Implements openraft's log storage interface for [`LogStore`].

use std::fmt::Debug;
use std::ops::RangeBounds;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader};
use roost_state::storage::Error;

use super::super::log::LogStore;
use super::super::types::{Entry, LogId, StorageError, TypeConfig, Vote};
use super::to_storage_error;

impl LogStore {
    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error by value"
    )]
    fn convert_error<T>(
        &self,
        verb: ErrorVerb,
        result: Result<T, Error>,
    ) -> Result<T, StorageError> {
        result.map_err(|error| to_storage_error(self, ErrorSubject::Logs, verb, &error))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.convert_error(ErrorVerb::Read, self.read(range, usize::MAX))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.convert_error(ErrorVerb::Read, self.read_for_append(start, end))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        Ok(LogState {
            last_purged_log_id: self.purged(),
            last_log_id: self.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let result = self.write_vote(*vote).await;
        result.map_err(|error| to_storage_error(self, ErrorSubject::Vote, ErrorVerb::Write, &error))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(Some(self.vote()))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.convert_error(ErrorVerb::Write, self.write_entries(entries))?;
        self.on_synced(move || callback.log_io_completed(Ok(())));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.convert_error(ErrorVerb::Delete, self.truncate_from(log_id.index))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.convert_error(ErrorVerb::Delete, self.purge_up_to(log_id))
    }
}
