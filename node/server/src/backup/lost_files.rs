//! Lists the files of which a running cluster has no copy, and recovers them from a repository.
//!
//! Files are immutable and all backups share them, so it does not matter which backup copied one.
//! The cluster accepts only content that matches the file's SHA-256.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use roost_admin_client::Admin;
use roost_client::Code;
use roost_proto::admin::{CurrentFiles, OwnedFile};
use roost_proto::storage::ManifestFile;

use super::copy::rejection_code;
use super::current_files::visit_current_files;
use super::write::{Remote, latest_backup};
use super::{Repository, ShardObjects, none_if_corrupt};

/// The result of recovering one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The file can be downloaded again.
    Recovered,
    /// The file has expired or been deleted since it was listed.
    Deleted,
    /// The repository has no intact copy.
    NotInBackup,
}

/// Copies lost files from a repository to a cluster.
pub struct Recovery<'a> {
    admin: &'a Admin,
    objects: ShardObjects,
}

/// Returns the lost files, ordered by id. `warn` is called with each error that is retried.
///
/// # Errors
/// Fails if a shard remains unavailable.
pub async fn list(admin: &Admin, warn: &dyn Fn(&anyhow::Error)) -> Result<Vec<ManifestFile>> {
    let all_lost = CurrentFiles {
        shard: 0,
        shards: 1,
        only_lost: true,
    };
    let mut files = BTreeMap::new();
    let insert = |file: ManifestFile| drop(files.insert(file.id.clone(), file));
    visit_current_files(&Remote::new(admin, warn, 1), all_lost, insert).await?;
    Ok(files.into_values().collect())
}

impl<'a> Recovery<'a> {
    /// Prepares to read a repository's files, without writing to it.
    ///
    /// # Errors
    /// Fails if the repository has no readable backup.
    pub async fn new(admin: &'a Admin, repository: &Repository) -> Result<Self> {
        // Every manifest has the secret from which the files' keys are derived.
        let backup = latest_backup(repository, repository.list_backups().await?, "").await?;
        let backup = backup.context("this repository has no readable backup")?;
        let objects = backup.shard(0)?;
        Ok(Self { admin, objects })
    }

    /// Recovers one of the files from [`list`].
    ///
    /// # Errors
    /// Fails if the repository cannot be read, or the file's nodes cannot store it.
    pub async fn recover(&self, file: &ManifestFile) -> Result<Outcome> {
        match none_if_corrupt(self.send(file).await) {
            Ok(Some(())) => Ok(Outcome::Recovered),
            Ok(None) => Ok(Outcome::NotInBackup),
            Err(error) if rejection_code(&error) == Some(Code::NotFound) => Ok(Outcome::Deleted),
            Err(error) => Err(error),
        }
    }

    async fn send(&self, file: &ManifestFile) -> Result<()> {
        // The nodes would keep the first part of a corrupt copy for as long as the file's row.
        self.objects.verify_file(file).await?;
        let target = OwnedFile {
            owner: file.owner.clone(),
            id: file.id.clone(),
        };
        let mut blocks = self.objects.open_file(file).await?;
        let mut offset = 0;
        while let Some(block) = blocks.next().await? {
            let bytes = block.len() as u64;
            self.admin.recover_file(&target, offset, block).await?;
            offset += bytes;
        }
        Ok(())
    }
}
