//! Log purging, and periodic application of deferred entries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use roost_state::storage;
use tokio::time::Instant;

use super::super::log::LogRetention;
use super::super::types::Metrics;
use super::RaftGroup;

/// Maximum time that a log purge waits for openraft to register the current snapshot.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(5);

impl RaftGroup {
    /// Applies the entries that this replica deferred as a follower, and purges the log entries
    /// that all replicas have. Call this regularly. Nothing else limits how stale
    /// [`RaftGroup::view`] gets, and log entries that are not purged promptly get flushed from the
    /// store's memory to disk.
    ///
    /// # Errors
    /// Same as [`RaftGroup::enforce_retention`].
    pub async fn catch_up(&self) -> Result<(), storage::Error> {
        if self.purge(None).await?.is_none() {
            self.apply_deferred().await;
        }
        Ok(())
    }

    /// Brings [`RaftGroup::view`] and the store up to [`RaftGroup::last_applied`].
    pub async fn apply_deferred(&self) {
        if self.has_deferred.load(Ordering::Relaxed) || self.generations.has_cached_writes() {
            // Requesting a snapshot from openraft applies all deferred entries as a side effect. An
            // error stops the group and shows up in its state.
            let _ = self.raft.get_snapshot().await;
        }
    }

    /// Purges the log entries that all replicas have, and those that exceed `retention`. Returns
    /// the index up to which a purge was triggered, if any. Call this several times per
    /// [`LogRetention::age_max`], because an entry's age is measured from the last call before the
    /// entry was written.
    ///
    /// # Errors
    /// Fails if the store cannot remove replaced or incomplete generations.
    pub async fn enforce_retention(
        &self,
        retention: LogRetention,
    ) -> Result<Option<u64>, storage::Error> {
        // No replica may fall behind the log while it cannot receive a snapshot.
        self.purge((!self.has_new_child()).then_some(retention))
            .await
    }

    async fn purge(&self, retention: Option<LogRetention>) -> Result<Option<u64>, storage::Error> {
        self.snapshots.discard_stalled().await?;
        self.generations.discard_idle_split()?;
        self.generations.sweep()?;
        let extent = self.log.extent();
        let min_retained_index = self.contact.min_retained_index();
        let target = {
            let mut tracker = self.purge_tracker.lock();
            tracker.target(extent, min_retained_index, retention, Instant::now())
        };
        // Only applied entries can be purged. A group that has not applied anything does not have a
        // snapshot either.
        let up_to = target.min(self.last_applied());
        let Some(up_to) = up_to.filter(|_| up_to > extent.purged) else {
            return Ok(None);
        };
        if self.raft.trigger().snapshot().await.is_err() {
            return Ok(None);
        }
        let wait = self.raft.wait(Some(SNAPSHOT_WAIT_MAX));
        let has_snapshot = |metrics: &Metrics| metrics.snapshot.is_some_and(|id| id.index >= up_to);
        if wait
            .metrics(has_snapshot, "openraft has registered the current snapshot")
            .await
            .is_err()
        {
            return Ok(None);
        }
        if self.raft.trigger().purge_log(up_to).await.is_err() {
            return Ok(None);
        }
        self.purge_tracker.lock().record_purge(up_to);
        Ok(Some(up_to))
    }

    /// Returns the size of the log in bytes.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.purge_tracker.lock().retained_bytes(self.log.extent())
    }
}
