//! Selects and reads backups.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use object_store::buffered::BufReader;
use roost_proto::storage::{BackupManifest, FileStatus, ManifestFile};

use super::encryption::{Corruption, Decryptor};
use super::repository::{Repository, file_object, shard_object};
use super::{Damage, Name, Progress, Verifier};

/// A backup whose manifest is readable.
pub struct Backup<'r> {
    /// The repository that contains the backup.
    pub repository: &'r Repository,
    /// The backup's name.
    pub name: Name,
    /// The backup's manifest.
    pub manifest: BackupManifest,
}

/// A sequential reader for one shard snapshot or file in a backup.
pub struct Part {
    object: String,
    frames: Decryptor<BufReader>,
    /// Number of bytes still expected according to the manifest.
    remaining_bytes: u64,
    progress: Arc<Progress>,
}

/// Verifies an object by reading it to the end.
pub(super) async fn verify_object(
    repository: &Repository,
    object: String,
    bytes: u64,
) -> Result<()> {
    let mut part = Part::open(repository, object, bytes).await?;
    while part.next().await?.is_some() {}
    Ok(())
}

/// Returns a backup's objects, excluding its manifest, each with its size in bytes. Shard snapshots
/// come first.
pub(super) fn parts(name: &Name, manifest: &BackupManifest) -> impl Iterator<Item = (String, u64)> {
    let shards = (0..).zip(&manifest.shard_bytes);
    let shards = shards.map(move |(shard, bytes)| (shard_object(name, shard), *bytes));
    let files = manifest
        .files
        .iter()
        .filter(|file| file.status() == FileStatus::Stored);
    shards.chain(files.map(|file| (file_object(file), file.size)))
}

impl Repository {
    /// Returns the backup with the given name or sequence number. If `backup` is `None`, returns
    /// the newest backup of each cluster, oldest first. In both cases, `cluster` restricts the
    /// selection to one cluster.
    ///
    /// # Errors
    /// Fails if no backup matches or the repository cannot be read.
    pub async fn select(&self, backup: Option<&str>, cluster: Option<&str>) -> Result<Vec<Name>> {
        let mut names = self.list_backups().await?;
        let matches_name = |name: &Name, selector: &str| {
            selector == name.to_string() || selector.parse() == Ok(name.sequence)
        };
        names.retain(|name| backup.is_none_or(|selector| matches_name(name, selector)));
        names.retain(|name| cluster.is_none_or(|selector| name.belongs_to(selector)));
        let newest: BTreeMap<_, _> = names.iter().map(|name| (&name.cluster, name)).collect();
        let mut newest: Vec<Name> = newest.into_values().cloned().collect();
        newest.sort();
        match (newest.is_empty(), backup.or(cluster)) {
            (true, Some(selector)) => {
                bail!("no backup matches {selector}; see `roost backup list`")
            }
            (true, None) => bail!("this repository has no complete backup"),
            (false, _) => Ok(newest),
        }
    }

    /// Returns advice on which backup to restore instead of a damaged one. The operator has to
    /// choose, because an older backup loses more messages.
    pub async fn suggest_alternative(&self, damaged: &Name) -> String {
        let search = async {
            let mut names = self.list_backups().await?;
            names.retain(|name| name.cluster == damaged.cluster && name != damaged);
            let intact = Verifier::new(self).first_intact(names.iter().rev()).await?;
            anyhow::Ok(intact.cloned())
        };
        match search.await {
            Ok(Some(name)) => format!("for the latest intact backup, use --backup {name}"),
            Ok(None) => "no other backup of this cluster is intact".to_owned(),
            Err(_) => "to choose another backup, use --backup".to_owned(),
        }
    }
}

impl<'r> Backup<'r> {
    /// Reads the manifest of a backup.
    ///
    /// # Errors
    /// Fails if the manifest is missing or corrupt, or the repository cannot be read.
    pub async fn open(repository: &'r Repository, name: Name) -> Result<Self> {
        Ok(Self {
            manifest: repository.read_manifest(&name).await?,
            repository,
            name,
        })
    }

    /// Returns the total size of all shard snapshots and stored files, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        parts(&self.name, &self.manifest)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Reads all parts; see [`Verifier::verify`].
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub async fn verify(&mut self) -> Result<Damage> {
        Verifier::new(self.repository)
            .verify(&self.name, &mut self.manifest)
            .await
    }

    /// Opens the snapshot of a user shard.
    ///
    /// # Errors
    /// Fails if the object is missing or corrupt.
    pub async fn open_shard(&self, shard: u32) -> Result<Part> {
        let bytes = self.manifest.shard_bytes.get(shard as usize);
        let bytes = *bytes.context("the backup does not contain this shard")?;
        Part::open(self.repository, shard_object(&self.name, shard), bytes).await
    }

    /// Opens a file listed in the manifest.
    ///
    /// # Errors
    /// Fails if the object is missing or corrupt.
    pub async fn open_file(&self, file: &ManifestFile) -> Result<Part> {
        Part::open(self.repository, file_object(file), file.size).await
    }
}

impl Part {
    async fn open(repository: &Repository, object: String, remaining_bytes: u64) -> Result<Self> {
        Ok(Self {
            frames: repository
                .read(&object)
                .await
                .with_context(|| object.clone())?,
            object,
            remaining_bytes,
            progress: Arc::clone(&repository.progress),
        })
    }

    /// Returns the next chunk, or `None` once the part is known to be complete.
    ///
    /// # Errors
    /// Fails if the object is corrupt.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let object = &self.object;
        let chunk = self.frames.next().await.with_context(|| object.clone())?;
        self.progress.add(chunk.as_ref().map_or(0, Bytes::len));
        let remaining = match &chunk {
            Some(chunk) => self.remaining_bytes.checked_sub(chunk.len() as u64),
            None => (self.remaining_bytes == 0).then_some(0),
        };
        self.remaining_bytes = remaining
            .ok_or(Corruption::Length)
            .with_context(|| object.clone())?;
        Ok(chunk)
    }
}
