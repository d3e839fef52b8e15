//! Selects backups, and reads and writes the objects of their shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::{Stream, stream};
use object_store::buffered::BufReader;
use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_proto::storage::{
    BackupManifest, FileList, FileStatus, FileTotals, ManifestFile, ShardLocation,
};

use super::access::Access;
use super::encryption::{Corruption, Decryptor};
use super::repository::{Repository, file_object, shard_objects};
use super::{Damage, Key, Name, Progress, Verifier};

/// Number of files per frame of a file list.
const FILES_PER_FRAME: usize = 4_096;

/// A backup whose manifest is readable.
pub struct Backup<'r> {
    /// The repository that contains the backup.
    pub repository: &'r Repository,
    /// The backup's name.
    pub name: Name,
    /// The backup's manifest.
    pub manifest: BackupManifest,
}

/// One shard's snapshot, file list and files.
pub(crate) struct ShardObjects {
    /// The repository, with the backup's key.
    pub(super) repository: Repository,
    /// The names of the snapshot and of the file list.
    pub(super) names: [String; 2],
    secret: ClusterSecret,
}

/// A sequential reader for one shard snapshot or file in a backup.
pub(crate) struct Part {
    object: String,
    frames: Decryptor<BufReader>,
    /// Number of bytes still expected according to the manifest.
    remaining_bytes: u64,
    progress: Arc<Progress>,
}

/// Returns the totals over all of a backup's files.
#[must_use]
pub fn file_totals(manifest: &BackupManifest) -> FileTotals {
    let shards = manifest.shards.iter().filter_map(|shard| shard.files);
    shards.fold(FileTotals::default(), |sum, files| FileTotals {
        stored: sum.stored + files.stored,
        stored_bytes: sum.stored_bytes + files.stored_bytes,
        missing: sum.missing + files.missing,
        lost: sum.lost + files.lost,
    })
}

/// Returns `totals` plus one file.
pub(crate) fn count_file(mut totals: FileTotals, file: &ManifestFile) -> FileTotals {
    match file.status() {
        FileStatus::Stored => {
            totals.stored += 1;
            totals.stored_bytes += file.size;
        }
        FileStatus::Missing => totals.missing += 1,
        FileStatus::Lost => totals.lost += 1,
        FileStatus::Deleted => {}
    }
    totals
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
        let states = self.manifest.shards.iter().map(|shard| shard.state_bytes);
        states.sum::<u64>() + file_totals(&self.manifest).stored_bytes
    }

    /// Reads all parts; see [`Verifier::verify`].
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub async fn verify(&mut self) -> Result<Damage> {
        Verifier::new(self.repository).verify(self).await
    }

    /// Returns the location of a shard, which must be in the manifest.
    pub(crate) fn location(&self, shard: usize) -> ShardLocation {
        ShardLocation {
            repository: self.repository.location.clone(),
            backup: self.name.to_string(),
            key: self.manifest.key.clone(),
            shard: shard as u32,
            attempt: self.manifest.shards[shard].attempt,
            variables: self.repository.access.lend(),
        }
    }

    pub(super) fn shard(&self, shard: usize) -> Result<ShardObjects> {
        let secret = ClusterSecret::new(&self.manifest.secret);
        ShardObjects::new(self.repository, &self.location(shard), secret)
    }
}

impl ShardObjects {
    /// Connects to a repository without its key.
    pub(crate) fn connect(
        location: &ShardLocation,
        secret: ClusterSecret,
        progress: Arc<Progress>,
    ) -> Result<Self> {
        let access = Access::borrow(&location.variables)?;
        let mut repository =
            Repository::connect(&location.repository, parse_key(location)?, access)?;
        repository.progress = progress;
        Self::new(&repository, location, secret)
    }

    pub(super) fn new(
        repository: &Repository,
        location: &ShardLocation,
        secret: ClusterSecret,
    ) -> Result<Self> {
        Ok(Self {
            repository: repository.with_key(parse_key(location)?),
            names: shard_objects(&location.backup, location.shard, location.attempt),
            secret,
        })
    }

    /// Opens the snapshot, whose size is `bytes`.
    pub(crate) async fn open_state(&self, bytes: u64) -> Result<Part> {
        Part::open(&self.repository, self.names[0].clone(), bytes).await
    }

    pub(crate) async fn open_file(&self, file: &ManifestFile) -> Result<Part> {
        Part::open(&self.for_file(file), file_object(&file.id), file.size).await
    }

    pub(crate) async fn verify_file(&self, file: &ManifestFile) -> Result<()> {
        self.open_file(file).await?.verify().await
    }

    pub(super) async fn write_file(
        &self,
        file: &ManifestFile,
        blocks: impl Stream<Item = Result<Bytes>>,
    ) -> Result<u64> {
        let object = file_object(&file.id);
        self.for_file(file).write(&object, blocks).await
    }

    pub(crate) async fn read_file_list(&self) -> Result<Vec<ManifestFile>> {
        let read = async {
            let mut frames = self.repository.read(&self.names[1]).await?;
            let mut files = Vec::new();
            while let Some(frame) = frames.next().await? {
                files.append(&mut FileList::decode(frame)?.files);
            }
            anyhow::Ok(files)
        };
        read.await.with_context(|| self.names[1].clone())
    }

    /// Writes the file list, reads it back, and returns its totals.
    pub(super) async fn write_file_list(&self, files: &[ManifestFile]) -> Result<FileTotals> {
        let frames = files.chunks(FILES_PER_FRAME).map(|files| {
            let files = files.to_vec();
            Ok(FileList { files }.encode_to_vec().into())
        });
        let frames = stream::iter(frames);
        self.repository.write(&self.names[1], frames).await?;
        let files = self.read_file_list().await?;
        Ok(files.iter().fold(FileTotals::default(), count_file))
    }

    fn for_file(&self, file: &ManifestFile) -> Repository {
        let key = self.secret.backup_file_key(&file.id, &file.digest);
        self.repository.with_key(Key(key))
    }
}

fn parse_key(location: &ShardLocation) -> Result<Key> {
    let key = location.key[..].try_into();
    Ok(Key(key.context("the backup's key is malformed")?))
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
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        let object = &self.object;
        let chunk = self.frames.next().await.with_context(|| object.clone())?;
        self.progress
            .add(chunk.as_ref().map_or(0, Bytes::len) as u64);
        let remaining = match &chunk {
            Some(chunk) => self.remaining_bytes.checked_sub(chunk.len() as u64),
            None => (self.remaining_bytes == 0).then_some(0),
        };
        self.remaining_bytes = remaining
            .ok_or(Corruption::Length)
            .with_context(|| object.clone())?;
        Ok(chunk)
    }

    /// Verifies the rest of the part by reading it.
    pub(crate) async fn verify(mut self) -> Result<()> {
        while self.next().await?.is_some() {}
        Ok(())
    }
}
