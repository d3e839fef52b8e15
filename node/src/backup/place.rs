//! Where backups are kept, and the names of their objects.

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _, stream};
use object_store::buffered::{BufReader, BufWriter};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use prost::Message as _;
use roost_proto::storage::{Contents, ListedFile};
use tokio::io::AsyncWriteExt as _;

use super::sealed::{Key, Opener, Sealer};
use crate::blobs::BlobId;
use crate::media::open_s3;

/// Objects are written and read in pieces of this size. S3 wants at least 5 MiB.
const PIECE_BYTES: usize = 5 << 20;

/// The list of contents is written in frames of this size.
const FRAME_BYTES: usize = 1 << 20;

/// A half-written object in a directory counts as abandoned when it has not changed for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);

pub(super) const BACKUPS: &str = "backups";
pub(super) const FILES: &str = "files";
pub(super) const RESTORATIONS: &str = "restorations";
const CONTENTS: &str = "contents";

/// A directory or a path in an S3 bucket, with the key of the backups there.
pub struct Place {
    store: Arc<dyn ObjectStore>,
    key: Key,
    directory: Option<PathBuf>,
}

/// The name of the backup with this time. Names sort by time.
pub(super) fn backup_name(time_ms: u64) -> String {
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms));
    time.to_string().replace(':', "-")
}

pub(super) fn shard_object(backup: &str, shard: u32) -> String {
    format!("{BACKUPS}/{backup}/shard-{shard}")
}

pub(super) fn contents_object(backup: &str) -> String {
    format!("{BACKUPS}/{backup}/{CONTENTS}")
}

pub(super) fn file_object(file: &ListedFile) -> String {
    format!("{FILES}/{}/{}", file.shard, file.id)
}

/// The backup to which an object below [`BACKUPS`] belongs.
pub(super) fn backup_of(object: &str) -> &str {
    object.split('/').nth(1).unwrap_or_default()
}

/// Whether a backup can have written an object of this name. Others may share the place, and nothing of theirs is touched.
fn is_own(object: &str) -> bool {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let is_name = |name: &str| {
        let as_time = |(day, time): (&str, &str)| format!("{day}T{}", time.replace('-', ":"));
        let time = name.split_once('T').map(as_time);
        time.is_some_and(|time| humantime::parse_rfc3339(&time).is_ok())
    };
    match object.split('/').collect::<Vec<_>>()[..] {
        [BACKUPS, name, CONTENTS] => is_name(name),
        [BACKUPS, name, part] => {
            is_name(name) && part.strip_prefix("shard-").is_some_and(is_number)
        }
        [FILES, shard, id] => is_number(shard) && BlobId::parse(id).is_some(),
        [RESTORATIONS, number] => is_number(number),
        _ => false,
    }
}

impl Place {
    /// Opens a URL like `s3://bucket/path` ([`open_s3`]), or a directory. `creates` makes a missing directory.
    ///
    /// # Errors
    /// An invalid URL, or a directory that cannot be opened.
    pub fn open(place: &str, key: Key, creates: bool) -> Result<Self> {
        if place.contains("://") {
            ensure!(
                place.starts_with("s3://"),
                "{place} is no directory, and no URL like s3://bucket/path"
            );
            let (store, prefix) = open_s3(place)?;
            return Ok(Self::new(Arc::new(PrefixStore::new(store, prefix)), key));
        }
        if creates {
            let made = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(place);
            made.with_context(|| format!("cannot make the directory {place}"))?;
        }
        let directory = LocalFileSystem::new_with_prefix(place)?;
        let directory = directory.with_fsync(true).with_automatic_cleanup(true);
        Ok(Self {
            directory: Some(place.into()),
            ..Self::new(Arc::new(directory), key)
        })
    }

    pub(super) fn new(store: Arc<dyn ObjectStore>, key: Key) -> Self {
        Self {
            store,
            key,
            directory: None,
        }
    }

    /// The names of the complete backups, the oldest first.
    ///
    /// # Errors
    /// The place does not answer.
    pub async fn backups(&self) -> Result<Vec<String>> {
        let objects = self.list(BACKUPS).await?;
        let lists = objects
            .iter()
            .filter(|it| **it == contents_object(backup_of(it)));
        Ok(lists.map(|it| backup_of(it).to_owned()).collect())
    }

    /// The list of contents of a backup.
    ///
    /// # Errors
    /// It is missing or damaged, or the key is wrong.
    pub async fn contents(&self, backup: &str) -> Result<Contents> {
        let object = contents_object(backup);
        let read = async {
            let (mut frames, mut bytes) = (self.read(&object).await?, Vec::new());
            while let Some(frame) = frames.next().await? {
                bytes.extend_from_slice(&frame);
            }
            anyhow::Ok(Contents::decode(&bytes[..])?)
        };
        read.await.with_context(|| object.clone())
    }

    pub(super) async fn write_contents(&self, backup: &str, contents: &Contents) -> Result<()> {
        let bytes = contents.encode_to_vec();
        let frames = bytes
            .chunks(FRAME_BYTES)
            .map(|it| Ok(Bytes::copy_from_slice(it)));
        self.write(&contents_object(backup), stream::iter(frames))
            .await?;
        Ok(())
    }

    /// The names of the backups' objects in a directory.
    pub(super) async fn list(&self, directory: &str) -> Result<BTreeSet<String>> {
        let objects = self.store.list(Some(&Path::from(directory)));
        let names = objects
            .map_ok(|object| object.location.to_string())
            .try_filter(|object| std::future::ready(is_own(object)))
            .try_collect();
        names.await.context("cannot list the backups")
    }

    /// Writes a sealed object, completely or not at all. Returns the bytes of its frames.
    pub(super) async fn write(
        &self,
        object: &str,
        frames: impl Stream<Item = Result<Bytes>>,
    ) -> Result<u64> {
        let writer = BufWriter::with_capacity(Arc::clone(&self.store), object.into(), PIECE_BYTES);
        let mut writer = writer.with_max_concurrency(1);
        let failed = || format!("cannot write {object}");
        let (mut frames, mut bytes) = (std::pin::pin!(frames), 0);
        let written = async {
            let (mut sealer, header) = Sealer::new(&self.key, object);
            writer.put(header).await.with_context(failed)?;
            while let Some(frame) = frames.try_next().await? {
                ensure!(!frame.is_empty(), "a chunk is empty");
                bytes += frame.len() as u64;
                writer
                    .put(sealer.seal(&frame)?)
                    .await
                    .with_context(failed)?;
            }
            writer.put(sealer.seal(&[])?).await.with_context(failed)
        };
        if let Err(error) = written.await {
            // The first error says more. A bucket can be told to delete unfinished uploads by itself.
            drop(writer.abort().await);
            return Err(error);
        }
        writer.shutdown().await.with_context(failed)?;
        Ok(bytes)
    }

    /// Writes an empty object, which needs no key.
    pub(super) async fn touch(&self, object: &str) -> Result<()> {
        self.store.put(&object.into(), Bytes::new().into()).await?;
        Ok(())
    }

    pub(super) async fn read(&self, object: &str) -> Result<Opener<BufReader>> {
        let found = match self.store.head(&object.into()).await {
            Err(object_store::Error::NotFound { .. }) => anyhow::bail!("it is missing"),
            found => found?,
        };
        let reader = BufReader::with_capacity(Arc::clone(&self.store), &found, PIECE_BYTES);
        Opener::new(&self.key, object, reader).await
    }

    /// Deletes what killed commands have left half written. In a directory these are files like `OBJECT#1`, which no listing shows.
    pub(super) fn delete_abandoned(&self) -> io::Result<()> {
        let Some(root) = &self.directory else {
            return Ok(());
        };
        // Errors of `read_dir` are ignored: the directory does not exist yet, or another user owns it.
        let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
        let directories = [BACKUPS, FILES]
            .into_iter()
            .flat_map(|top| entries(root.join(top)));
        for file in directories.flat_map(|directory| entries(directory.path())) {
            let path = file.path();
            let name = path.strip_prefix(root).ok().and_then(|name| name.to_str());
            let is_part = name
                .and_then(|name| name.rsplit_once('#'))
                .is_some_and(|(object, _)| is_own(object));
            if is_part
                && file
                    .metadata()?
                    .modified()?
                    .elapsed()
                    .is_ok_and(|age| age > ABANDONED_AFTER)
            {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, object: &str) -> Result<()> {
        match self.store.delete(&object.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("cannot delete {object}")),
        }
    }
}
