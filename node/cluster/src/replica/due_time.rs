//! Lets a leader's periodic tasks skip their scans while the shard's state does not change.

use roost_state::shard::read::Reader;
use roost_state::storage;

use super::{Error, Replica, reader};

/// The time at which a task's next work is due, cached until the state changes.
#[derive(Default)]
pub(super) struct DueTime {
    /// The last applied log index at the previous check.
    applied: Option<u64>,
    /// The due time in milliseconds of shard time, if it has been read at that index.
    due_ms: Option<u64>,
}

impl DueTime {
    /// Whether the task may have work. `first_due_ms` returns the earliest time at which it has
    /// work in the current state, or `None` if it has none.
    pub(super) fn may_be_due(
        &mut self,
        replica: &Replica,
        first_due_ms: impl FnOnce(&Reader<'_>) -> Result<Option<u64>, storage::Error>,
    ) -> Result<bool, Error> {
        let applied = replica.group().last_applied();
        if applied != self.applied {
            (self.applied, self.due_ms) = (applied, None);
            return Ok(true);
        }
        if self.due_ms.is_none() {
            let due_ms = first_due_ms(&reader(&replica.view()));
            let due_ms = due_ms.map_err(|error| replica.handle_read_error(error))?;
            self.due_ms = Some(due_ms.unwrap_or(u64::MAX));
        }
        Ok(self.due_ms != Some(u64::MAX) && self.due_ms <= Some(replica.clock.now_ms()))
    }

    /// Makes the next check return true. The applied index lags behind the effects of a batch, so
    /// call this when an effect signals new work.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}
