//! The definition of an intact backup, which all commands share.
//!
//! A backup is *intact* if its manifest, its shard snapshots and the files that they reference can
//! all be read from the repository. Only files that the cluster itself no longer had may be absent:
//! those that are [`FileStatus::Deleted`] or [`FileStatus::Lost`].

use std::collections::BTreeSet;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_proto::storage::{BackupManifest, FileStatus};

use super::encryption::Corruption;
use super::read::{parts, verify_object};
use super::repository::{BACKUPS, FILES, Repository, file_object};
use super::{Name, PART_CONCURRENCY};

/// Verifies backups. An intact file is read only once, even if several backups share it.
pub struct Verifier<'r> {
    repository: &'r Repository,
    /// The objects that do not have to be read.
    trusted_objects: BTreeSet<String>,
}

/// The missing and corrupt parts of a backup.
#[derive(Debug, Default)]
pub struct Damage {
    /// Errors in shard snapshots. Any of these prevents a restore.
    pub snapshots: Vec<anyhow::Error>,
    /// Errors in files. Everything else can still be restored.
    pub files: Vec<anyhow::Error>,
}

impl Damage {
    /// Returns whether the backup is intact.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.snapshots.is_empty() && self.files.is_empty()
    }
}

impl<'r> Verifier<'r> {
    /// Creates a verifier that reads every part in full.
    #[must_use]
    pub fn new(repository: &'r Repository) -> Self {
        Self {
            repository,
            trusted_objects: BTreeSet::new(),
        }
    }

    /// Creates a fast verifier that detects missing parts, but not corrupt ones.
    ///
    /// # Errors
    /// Fails if the repository cannot be listed.
    pub async fn from_listing(repository: &'r Repository) -> Result<Self> {
        let mut objects = repository.list(BACKUPS).await?;
        objects.append(&mut repository.list(FILES).await?);
        Ok(Self {
            repository,
            trusted_objects: objects.into_keys().collect(),
        })
    }

    /// Skips the stored parts of a backup that this command has just written and read back.
    pub(super) fn trust(&mut self, name: &Name, manifest: &BackupManifest) {
        let objects = parts(name, manifest).map(|(object, _)| object);
        self.trusted_objects.extend(objects);
    }

    /// Verifies a backup, and updates the status of its files to match the repository. A file that
    /// this backup could not copy counts as stored if a later backup has copied it.
    ///
    /// # Errors
    /// Fails if the repository cannot be read. Such an error may be transient, so it is not damage.
    pub async fn verify(&mut self, name: &Name, manifest: &mut BackupManifest) -> Result<Damage> {
        let unread = parts(name, manifest).filter(|(it, _)| !self.trusted_objects.contains(it));
        let bytes = unread.map(|(_, bytes)| bytes).sum();
        self.repository.progress.start("verifying", Some(bytes));
        let snapshots = parts(name, manifest).take(manifest.shard_bytes.len());
        let mut damage = Damage::default();
        let errors = self.check(snapshots).await?;
        damage.snapshots.extend(errors.into_iter().flatten());

        let mut files: Vec<_> = manifest.files.iter_mut().collect();
        files.retain(|file| file.status() != FileStatus::Deleted);
        let objects = files.iter().map(|file| (file_object(file), file.size));
        let errors = self.check(objects).await?;
        for (file, error) in files.into_iter().zip(errors) {
            match error {
                None => {
                    file.set_status(FileStatus::Stored);
                    self.trusted_objects.insert(file_object(file));
                }
                Some(_) if file.status() == FileStatus::Lost => {}
                Some(error) => {
                    file.set_status(FileStatus::Missing);
                    damage.files.push(error);
                }
            }
        }
        Ok(damage)
    }

    /// Returns the first of these backups that is intact.
    pub(super) async fn first_intact<'n>(
        &mut self,
        names: impl IntoIterator<Item = &'n Name>,
    ) -> Result<Option<&'n Name>> {
        for name in names {
            if self.is_intact(name).await? {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    pub(super) async fn is_intact(&mut self, name: &Name) -> Result<bool> {
        match none_if_corrupt(self.repository.read_manifest(name).await)? {
            Some(mut manifest) => Ok(self.verify(name, &mut manifest).await?.is_empty()),
            None => Ok(false),
        }
    }

    /// Returns each object's corruption, if any.
    async fn check(
        &self,
        objects: impl Iterator<Item = (String, u64)>,
    ) -> Result<Vec<Option<anyhow::Error>>> {
        let checks = objects.map(async |(object, bytes)| {
            if self.trusted_objects.contains(&object) {
                return Ok(None);
            }
            match verify_object(self.repository, object, bytes).await {
                Err(error) if !error.is::<Corruption>() => Err(error.context(
                    "failed to read the repository; try again, or move the object out of the \
                     repository if it is permanently unreadable",
                )),
                result => Ok(result.err()),
            }
        });
        stream::iter(checks)
            .buffered(PART_CONCURRENCY)
            .try_collect()
            .await
    }
}

/// Maps permanent corruption to `None`. Other errors are propagated, because they may be transient
/// and must not influence what is deleted.
pub(super) fn none_if_corrupt<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is::<Corruption>() => Ok(None),
        result => result.map(Some),
    }
}
