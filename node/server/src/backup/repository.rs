//! The backup repository and its object layout.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::buffered::{BufReader, BufWriter};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use prost::Message as _;
use roost_cluster::blobs::BlobId;
use roost_messaging::media::open_s3;
use roost_proto::storage::BackupManifest;
use tokio::io::AsyncWriteExt as _;

use super::access::Access;
use super::encryption::{Corruption, Decryptor, Encryptor, Key};
use super::{Name, Progress, lock};

/// Buffer size for writing and reading objects. S3 requires upload parts of at least 5 MiB.
const BUFFER_BYTES: usize = 5 << 20;

/// Frame size for the manifest.
const FRAME_BYTES: usize = 1 << 20;

pub(super) const BACKUPS: &str = "backups";
pub(super) const FILES: &str = "files";
const MANIFEST: &str = "contents";
const FINISHED: &str = "finished";
const CONFIG: &str = "config";

const NOT_A_REPOSITORY: &str = "is not a backup repository. Check the location and that its disk \
     is mounted, or create a new repository with `roost backup init`";

/// A directory or S3 bucket path that stores backups, together with their encryption key.
#[derive(Clone)]
pub struct Repository {
    /// The directory or URL.
    pub(super) location: String,
    pub(super) store: Arc<dyn ObjectStore>,
    /// `None` for a bucket.
    pub(super) directory: Option<PathBuf>,
    /// Empty for a directory.
    pub(super) access: Access,
    key: Key,
    /// The progress of the command that uses the repository.
    pub progress: Arc<Progress>,
}

/// Returns the names of a shard's snapshot and of its file list.
pub(super) fn shard_objects(backup: &impl Display, shard: u32, attempt: u64) -> [String; 2] {
    ["shard", "files"].map(|kind| format!("{BACKUPS}/{backup}/{kind}-{shard}-{attempt:016x}"))
}

pub(super) fn manifest_object(backup: &Name) -> String {
    format!("{BACKUPS}/{backup}/{MANIFEST}")
}

pub(super) fn finished_object(backup: &Name) -> String {
    format!("{BACKUPS}/{backup}/{FINISHED}")
}

/// Returns the name of a file's object. It depends only on the id, because a split changes the
/// file's shard.
pub(super) fn file_object(id: &str) -> String {
    let partition = BlobId::parse(id).map_or(0, BlobId::partition);
    format!("{}/{id}", partition_directory(partition))
}

pub(super) fn partition_directory(partition: u32) -> String {
    format!("{FILES}/{partition:02x}")
}

/// Returns the backup that an object under [`BACKUPS`] belongs to.
pub(super) fn backup_of(object: &str) -> Option<Name> {
    Name::parse(object.strip_prefix(BACKUPS)?.split('/').nth(1)?)
}

/// Returns whether this object could have been written by a backup. Other objects are never
/// deleted.
fn is_backup_object(object: &str) -> bool {
    let is_shard_object = |part: &str| match part.split('-').collect::<Vec<_>>()[..] {
        ["shard" | "files", shard, attempt] => {
            shard.parse::<u32>().is_ok() && u64::from_str_radix(attempt, 16).is_ok()
        }
        _ => false,
    };
    match object.split('/').collect::<Vec<_>>()[..] {
        [BACKUPS, name, part] => {
            ([MANIFEST, FINISHED].contains(&part) || is_shard_object(part))
                && Name::parse(name).is_some()
        }
        [FILES, _, id] => BlobId::parse(id).is_some() && object == file_object(id),
        _ => false,
    }
}

/// Returns whether `location` is the URL of a bucket rather than a directory.
fn is_bucket(location: &str) -> Result<bool> {
    let has_scheme = location
        .split('/')
        .next()
        .is_some_and(|first| first.contains(':'));
    ensure!(
        !has_scheme || location.starts_with("s3://"),
        "{location} is neither a directory nor a URL like s3://bucket/path"
    );
    Ok(has_scheme)
}

impl Repository {
    /// Creates a repository at a URL like `s3://bucket/path` ([`open_s3`]), or in a directory.
    ///
    /// # Errors
    /// Fails if the location is already a repository or is not writable. A directory is created
    /// only if its parent exists.
    pub async fn init(location: &str, key: Key) -> Result<()> {
        if !is_bucket(location)? && !std::path::Path::new(location).is_dir() {
            let result = fs::DirBuilder::new().mode(0o700).create(location);
            result.with_context(|| format!("failed to create directory {location}"))?;
        }
        let repository = Self::connect(location, key, Access::from_environment())?;
        let has_config = repository.exists(CONFIG).await?;
        ensure!(
            !has_config && repository.list(BACKUPS).await?.is_empty(),
            "{location} is already a repository"
        );
        if let Some(directory) = &repository.directory {
            lock::open_file(directory).with_context(|| format!("failed to write to {location}"))?;
        }
        repository.write_config().await
    }

    /// Opens a repository created by [`init`](Self::init), without writing to it.
    ///
    /// # Errors
    /// Fails if the location is not a repository or cannot be read, or if `key` is wrong.
    pub async fn open(location: &str, key: Key) -> Result<Self> {
        let exists = is_bucket(location)? || std::path::Path::new(location).try_exists()?;
        ensure!(exists, "{location} {NOT_A_REPOSITORY}");
        let repository = Self::connect(location, key, Access::from_environment())?;
        let corruption = match repository.read_to_end(CONFIG).await {
            Ok(_) => return Ok(repository),
            Err(error) => error.downcast::<Corruption>()?,
        };
        // The key can also be verified against any manifest, so backups stay accessible if the
        // config object is lost.
        let backups = repository.list_backups().await?;
        for name in backups.iter().rev() {
            if repository.read_manifest(name).await.is_ok() {
                return Ok(repository);
            }
        }
        if corruption == Corruption::Missing && backups.is_empty() {
            bail!("{location} {NOT_A_REPOSITORY}");
        }
        bail!("{location} cannot be opened with this key; a new key requires a new repository")
    }

    pub(super) fn connect(location: &str, key: Key, access: Access) -> Result<Self> {
        let (store, directory): (Arc<dyn ObjectStore>, _) = if is_bucket(location)? {
            let (store, prefix) = open_s3(location, access.0.clone())?;
            (Arc::new(PrefixStore::new(store, prefix)), None)
        } else {
            let directory = LocalFileSystem::new_with_prefix(location)?;
            let directory = directory.with_fsync(true).with_automatic_cleanup(true);
            (Arc::new(directory), Some(std::path::absolute(location)?))
        };
        Ok(Self {
            location: (directory.as_ref()).map_or(location.into(), |it| it.display().to_string()),
            access: if directory.is_none() {
                access
            } else {
                Access::default()
            },
            directory,
            ..Self::new(store, key)
        })
    }

    pub(super) fn new(store: Arc<dyn ObjectStore>, key: Key) -> Self {
        Self {
            location: String::new(),
            store,
            key,
            directory: None,
            access: Access::default(),
            progress: Arc::default(),
        }
    }

    /// Returns a handle that reads and writes with another key.
    pub(super) fn with_key(&self, key: Key) -> Self {
        Self {
            key,
            ..self.clone()
        }
    }

    pub(super) async fn exists(&self, object: &str) -> Result<bool> {
        match self.store.head(&object.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            result => Ok(result.map(|_| true)?),
        }
    }

    /// Returns the completed backups, oldest first. This includes backups whose manifest has since
    /// been lost.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub async fn list_backups(&self) -> Result<Vec<Name>> {
        let objects = self.list(BACKUPS).await?;
        let mut names: BTreeSet<Name> = objects
            .keys()
            .filter_map(|object| backup_of(object))
            .collect();
        names.retain(|name| {
            objects.contains_key(&manifest_object(name))
                || objects.contains_key(&finished_object(name))
        });
        Ok(names.into_iter().collect())
    }

    /// Reads the manifest of a backup.
    ///
    /// # Errors
    /// Fails if the manifest is missing or corrupt, or the repository cannot be read.
    pub async fn read_manifest(&self, backup: &Name) -> Result<BackupManifest> {
        let object = manifest_object(backup);
        let read = async {
            anyhow::Ok(BackupManifest::decode(
                &self.read_to_end(&object).await?[..],
            )?)
        };
        read.await.with_context(|| object.clone())
    }

    /// Completes a backup.
    pub(super) async fn write_manifest(
        &self,
        backup: &Name,
        manifest: &BackupManifest,
    ) -> Result<()> {
        let bytes = manifest.encode_to_vec();
        let frames = bytes
            .chunks(FRAME_BYTES)
            .map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        self.write(&manifest_object(backup), stream::iter(frames))
            .await?;
        self.read_manifest(backup).await?;
        let object = finished_object(backup);
        let marker = object.as_str().into();
        let result = self.store.put(&marker, Bytes::new().into()).await;
        result
            .map(drop)
            .with_context(|| format!("failed to write {object}"))
    }

    /// Rewrites `config` if it is missing or corrupt.
    pub(super) async fn repair_config(&self) -> Result<()> {
        match self.read_to_end(CONFIG).await {
            Err(error) if error.is::<Corruption>() => self.write_config().await,
            read => read.map(drop),
        }
    }

    async fn write_config(&self) -> Result<()> {
        self.write(CONFIG, stream::empty()).await.map(drop)
    }

    /// Returns the backup objects under [`BACKUPS`] or [`FILES`], with their sizes in bytes.
    pub(super) async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let objects = self.store.list(Some(&Path::from(directory)));
        let names = objects
            .map_ok(|object| (object.location.to_string(), object.size))
            .try_filter(|(object, _)| std::future::ready(is_backup_object(object)))
            .try_collect();
        names.await.context("failed to list the backups")
    }

    /// Encrypts and atomically writes an object. Returns the plaintext size in bytes.
    pub(super) async fn write(
        &self,
        object: &str,
        frames: impl Stream<Item = Result<Bytes>>,
    ) -> Result<u64> {
        let writer = BufWriter::with_capacity(Arc::clone(&self.store), object.into(), BUFFER_BYTES);
        let mut writer = writer.with_max_concurrency(1);
        let context = || format!("failed to write {object}");
        let mut frames = std::pin::pin!(frames);
        let mut bytes = 0;
        let upload = async {
            let (mut encryptor, header) = Encryptor::new(&self.key, object);
            writer.put(header).await.with_context(context)?;
            while let Some(frame) = frames.try_next().await? {
                ensure!(!frame.is_empty(), "unexpected empty chunk");
                bytes += frame.len() as u64;
                self.progress.add(frame.len() as u64);
                writer
                    .put(encryptor.encrypt(&frame)?)
                    .await
                    .with_context(context)?;
            }
            writer
                .put(encryptor.encrypt(&[])?)
                .await
                .with_context(context)
        };
        if let Err(error) = upload.await {
            // Ignore abort errors: the original error is more useful, and a bucket can be
            // configured to clean up incomplete uploads.
            drop(writer.abort().await);
            return Err(error);
        }
        writer.shutdown().await.with_context(context)?;
        Ok(bytes)
    }

    pub(super) async fn read(&self, object: &str) -> Result<Decryptor<BufReader>> {
        let metadata = match self.store.head(&object.into()).await {
            Err(object_store::Error::NotFound { .. }) => bail!(Corruption::Missing),
            metadata => metadata?,
        };
        let reader = BufReader::with_capacity(Arc::clone(&self.store), &metadata, BUFFER_BYTES);
        Decryptor::new(&self.key, object, reader).await
    }

    async fn read_to_end(&self, object: &str) -> Result<Vec<u8>> {
        let mut frames = self.read(object).await?;
        let mut bytes = Vec::new();
        while let Some(frame) = frames.next().await? {
            bytes.extend_from_slice(&frame);
        }
        Ok(bytes)
    }

    /// Returns the partially written objects that killed commands left in a directory, with their
    /// sizes in bytes. They have names like `OBJECT#1`, which listings omit.
    pub(super) fn temporary_files(&self) -> io::Result<Vec<(PathBuf, u64)>> {
        let Some(root) = &self.directory else {
            return Ok(Vec::new());
        };
        // Ignore `read_dir` errors: the directory does not exist yet, or another user owns it.
        let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
        let directories = [BACKUPS, FILES]
            .into_iter()
            .flat_map(|top| entries(root.join(top)));
        let files = directories.flat_map(|directory| entries(directory.path()));
        let is_temporary = |path: &std::path::Path| {
            let name = path.strip_prefix(root).ok().and_then(|name| name.to_str());
            name.and_then(|name| name.rsplit_once('#'))
                .is_some_and(|(object, _)| is_backup_object(object))
        };
        files
            .filter(|file| is_temporary(&file.path()))
            .map(|file| Ok((file.path(), file.metadata()?.len())))
            .collect()
    }

    /// Deletes objects in any order, with as few requests as the store allows.
    pub(super) async fn delete_all(&self, objects: &[String]) -> Result<()> {
        let paths: Vec<_> = objects.iter().map(|it| Ok(it.as_str().into())).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                result.context("failed to delete an object")?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, object: &str) -> Result<()> {
        match self.store.delete(&object.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("failed to delete {object}")),
        }
    }
}
