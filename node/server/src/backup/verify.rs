//! The definition of an intact backup, which all commands share.
//!
//! A backup is *intact* if its manifest, its shard snapshots, their file lists and those files can
//! all be read from the repository. Only files that the cluster itself no longer had may be absent:
//! those that are [`FileStatus::Deleted`] or [`FileStatus::Lost`].

use std::collections::BTreeSet;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::seq::SliceRandom as _;
use roost_proto::storage::{FileStatus, FileTotals};

use super::encryption::Corruption;
use super::read::count_file;
use super::repository::{BACKUPS, FILES, Repository, file_object};
use super::{Backup, FILE_CONCURRENCY, Name};

/// Verifies backups. An intact file is read only once, even if several backups share it.
pub struct Verifier<'r> {
    repository: &'r Repository,
    /// The objects that do not have to be read.
    trusted_objects: BTreeSet<String>,
    /// A backup that does not have to be read at all.
    trusted_backup: Option<Name>,
    /// Number of bytes per backup after which the remaining shards are assumed to be as intact as
    /// they were when they were written.
    sample_bytes: u64,
}

/// The missing and corrupt parts of a backup.
#[derive(Debug, Default)]
pub struct Damage {
    /// Errors in shard snapshots and file lists. Any of these prevents a restore.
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
            trusted_backup: None,
            sample_bytes: u64::MAX,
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
            trusted_objects: objects.into_keys().collect(),
            ..Self::new(repository)
        })
    }

    /// Creates a verifier for use after `intact` was written and read back. No older backup can be
    /// the last intact one, so it reads only random shards of each, up to a fixed size.
    pub(super) fn after_backup(repository: &'r Repository, intact: &Name) -> Self {
        Self {
            trusted_backup: Some(intact.clone()),
            sample_bytes: 1 << 30,
            ..Self::new(repository)
        }
    }

    /// Verifies a backup, and updates its file totals to match the repository. A file that this
    /// backup could not copy counts as stored if a later backup has copied it.
    ///
    /// # Errors
    /// Fails if the repository cannot be read. Such an error may be transient, so it is not damage.
    pub async fn verify(&mut self, backup: &mut Backup<'_>) -> Result<Damage> {
        let progress = &self.repository.progress;
        let mut damage = Damage::default();
        progress.start("verifying", Some(backup.bytes().min(self.sample_bytes)));
        let mut shards: Vec<usize> = (0..backup.manifest.shards.len()).collect();
        shards.shuffle(&mut rand::rng());
        for shard in shards {
            let files = backup.manifest.shards[shard].files.unwrap_or_default();
            if progress.bytes() < self.sample_bytes || files.missing > 0 {
                self.verify_shard(backup, shard, &mut damage).await?;
            }
        }
        Ok(damage)
    }

    async fn verify_shard(
        &mut self,
        backup: &mut Backup<'_>,
        shard: usize,
        damage: &mut Damage,
    ) -> Result<()> {
        let objects = backup.shard(shard)?;
        let manifest = &mut backup.manifest.shards[shard];
        if !self.trusted_objects.contains(&objects.names[0]) {
            let read = async {
                objects
                    .open_state(manifest.state_bytes)
                    .await?
                    .verify()
                    .await
            };
            damage.snapshots.extend(corruption(read.await)?.err());
        }
        let mut files = match corruption(objects.read_file_list().await)? {
            Ok(files) => files,
            Err(error) => {
                damage.snapshots.push(error);
                return Ok(());
            }
        };
        files.retain(|file| file.status() != FileStatus::Deleted);
        let checks = files.iter().map(async |file| {
            match self.trusted_objects.contains(&file_object(&file.id)) {
                true => Ok(Ok(())),
                false => corruption(objects.verify_file(file).await),
            }
        });
        let checks = stream::iter(checks).buffered(FILE_CONCURRENCY);
        let results: Vec<Result<()>> = checks.try_collect().await?;
        for (file, result) in files.iter_mut().zip(results) {
            match result {
                Ok(()) => {
                    file.set_status(FileStatus::Stored);
                    self.trusted_objects.insert(file_object(&file.id));
                }
                Err(_) if file.status() == FileStatus::Lost => {}
                Err(error) => {
                    file.set_status(FileStatus::Missing);
                    damage.files.push(error);
                }
            }
        }
        manifest.files = Some(files.iter().fold(FileTotals::default(), count_file));
        Ok(())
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
        match none_if_corrupt(Backup::open(self.repository, name.clone()).await)? {
            Some(_) if self.trusted_backup.as_ref() == Some(name) => Ok(true),
            Some(mut backup) => Ok(self.verify(&mut backup).await?.is_empty()),
            None => Ok(false),
        }
    }
}

/// Separates permanent corruption, which is the inner error, from other errors.
fn corruption<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if !error.is::<Corruption>() => Err(error.context(
            "failed to read the repository; try again, or move the object out of the repository \
             if it is permanently unreadable",
        )),
        result => Ok(result),
    }
}

/// Maps permanent corruption to `None`. Other errors are propagated, because they may be transient
/// and must not influence what is deleted.
pub(crate) fn none_if_corrupt<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is::<Corruption>() => Ok(None),
        result => result.map(Some),
    }
}
