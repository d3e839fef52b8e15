//! The repository lock, which ensures that only one command at a time writes to a repository.
//!
//! Its holder can assume that every incomplete backup is left over from a failed run. In a
//! directory, the lock is an `flock` on the file `lock`, which does not require free space and is
//! released when the process exits. In a bucket, it is a lease: an object under `locks/` that the
//! holder rewrites periodically. Another command deletes the lease if it sees no change to it for
//! [`LEASE_TIMEOUT`], so clocks are never compared.

use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::path::Path as FilePath;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use tokio::time::{Instant, sleep};

use super::Repository;

const LOCK_FILE: &str = "lock";
const LEASES_PREFIX: &str = "locks";

/// Maximum time that a command waits for another command to release the repository lock.
const WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// Interval between attempts to acquire the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between lease renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Time after which an unchanged lease is assumed to belong to a dead command.
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);

const WAITING_MESSAGE: &str = "waiting for another command to release the repository lock";
const BUSY_MESSAGE: &str =
    "another backup or prune is still using this repository; try again later";

/// Proof that this command holds the lock; see [`Repository::with_lock`].
#[derive(Debug, Default)]
pub struct Lock {
    /// Time of the last renewal that met its deadline, or `None` if there is no lease.
    renewed_at: Cell<Option<Instant>>,
}

impl Lock {
    /// Fails if another command may have considered the lease stale.
    pub(super) fn ensure_held(&self) -> Result<()> {
        let is_held =
            |renewed_at: Instant| renewed_at.elapsed() < LEASE_TIMEOUT - 2 * RENEW_INTERVAL;
        ensure!(
            self.renewed_at.get().is_none_or(is_held),
            "failed to renew the repository lock in time; run the command again"
        );
        Ok(())
    }
}

impl Repository {
    /// Runs `work` while holding the lock.
    ///
    /// # Errors
    /// Fails if another command holds the lock for more than 15 minutes, or if the repository
    /// cannot be accessed. Otherwise returns any error from `work`.
    pub async fn with_lock<T>(&self, work: impl AsyncFnOnce(&Lock) -> Result<T>) -> Result<T> {
        let lock = Lock::default();
        let deadline = Instant::now() + WAIT_MAX;
        if let Some(directory) = &self.directory {
            let _file = self.lock_file(directory, deadline).await?;
            return work(&lock).await;
        }
        let lease = Path::from(format!("{LEASES_PREFIX}/{:032x}", rand::random::<u128>()));
        lock.renewed_at
            .set(self.acquire_lease(&lease, deadline).await?);
        let result = tokio::select! {
            result = work(&lock) => result,
            never = self.renew(&lease, &lock) => match never {},
        };
        // If the deletion fails, the lease expires.
        drop(self.store.delete(&lease).await);
        result
    }

    async fn lock_file(&self, directory: &FilePath, deadline: Instant) -> Result<File> {
        let context = || format!("failed to lock {}", directory.display());
        let file = open_file(directory).with_context(context)?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => ensure!(Instant::now() < deadline, BUSY_MESSAGE),
                Err(TryLockError::Error(error)) => return Err(error).with_context(context),
            }
            self.progress.start(WAITING_MESSAGE, None);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Acquires the lease and returns the time at which it was written. Returns `None` if the
    /// bucket rejects writes and has no other lease. This allows a full bucket to be pruned, and is
    /// safe because no backup can be written to it.
    async fn acquire_lease(&self, lease: &Path, deadline: Instant) -> Result<Option<Instant>> {
        loop {
            let written_at = self.write_lease(lease).await;
            let mut other_leases = self.list_leases().await?;
            other_leases.retain(|other| other.location != *lease);
            if other_leases.is_empty() {
                return Ok(written_at);
            }
            self.delete(lease.as_ref()).await?;
            self.progress.start(WAITING_MESSAGE, None);
            self.wait_for_leases(other_leases, deadline).await?;
        }
    }

    /// Waits until all leases are released, and deletes any that become stale.
    async fn wait_for_leases(&self, mut leases: Vec<ObjectMeta>, deadline: Instant) -> Result<()> {
        let mut changed_at = Instant::now();
        while !leases.is_empty() && changed_at.elapsed() < LEASE_TIMEOUT {
            ensure!(Instant::now() < deadline, BUSY_MESSAGE);
            // Add jitter, so that two waiting commands do not collide again.
            sleep(RETRY_INTERVAL.mul_f64(1.0 + rand::random::<f64>())).await;
            let current = self.list_leases().await?;
            if current != leases {
                (leases, changed_at) = (current, Instant::now());
            }
        }
        for stale in leases {
            self.delete(stale.location.as_ref()).await?;
        }
        Ok(())
    }

    async fn renew(&self, lease: &Path, lock: &Lock) -> std::convert::Infallible {
        loop {
            sleep(RENEW_INTERVAL).await;
            let written_at = self.write_lease(lease).await;
            if written_at.is_some() && lock.ensure_held().is_ok() {
                lock.renewed_at.set(written_at);
            }
        }
    }

    async fn write_lease(&self, lease: &Path) -> Option<Instant> {
        let started_at = Instant::now();
        let result = self.store.put(lease, Bytes::new().into()).await;
        result.is_ok().then_some(started_at)
    }

    async fn list_leases(&self) -> Result<Vec<ObjectMeta>> {
        let is_lease = |object: &ObjectMeta| {
            let id = object.location.filename().unwrap_or_default();
            std::future::ready(id.len() == 32 && u128::from_str_radix(id, 16).is_ok())
        };
        let leases = self
            .store
            .list(Some(&Path::from(LEASES_PREFIX)))
            .try_filter(is_lease);
        leases
            .try_collect()
            .await
            .context("failed to list the repository locks")
    }
}

/// Opens or creates the lock file. NFS grants exclusive locks only on writable files.
pub(super) fn open_file(directory: &FilePath) -> std::io::Result<File> {
    File::options()
        .create(true)
        .append(true)
        .open(directory.join(LOCK_FILE))
}
