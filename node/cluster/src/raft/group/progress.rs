//! Primitives with which higher layers replace a leader that does not commit.

use super::super::types::codec::entry_bytes;
use super::RaftGroup;

impl RaftGroup {
    /// Returns the index of the oldest entry in the log that has not been committed and applied.
    #[must_use]
    pub fn first_pending_entry(&self) -> Option<u64> {
        let next = self.last_applied().map_or(0, |applied| applied + 1);
        self.log.last().filter(|last| last.index >= next)?;
        Some(next)
    }

    /// Returns the size in bytes of the entries from [`RaftGroup::first_pending_entry`] on. Stops
    /// reading at about `bytes_max`.
    #[must_use]
    pub fn pending_bytes(&self, bytes_max: usize) -> usize {
        let first = self.first_pending_entry();
        // Replication reads the same entries, and reports their errors.
        let entries = first.and_then(|first| self.log.read(first.., bytes_max).ok());
        entries.iter().flatten().map(entry_bytes).sum()
    }

    /// Stops sending heartbeats and entries for long enough that the other replicas can elect a
    /// leader among themselves. If they do not, this replica resumes its term.
    ///
    /// Unlike a leader transfer, this works if no entry can reach the other replicas.
    pub async fn resign(&self) {
        // Followers with a lease would not notice the silence.
        self.refresh_responsiveness().await;
        let election_time = self.timing.commit_timeout() + self.log.election_sync_time() * 2;
        self.contact.resign(election_time);
    }

    /// Whether this replica is still silent after [`RaftGroup::resign`].
    #[must_use]
    pub fn has_resigned(&self) -> bool {
        self.contact.has_resigned()
    }
}
