//! The S3 bucket of a cluster whose files have outgrown its disks. The object of a file is named `CLUSTER/SHARD/ID`, behind the path in
//! `media.bucket`, because several clusters may use one bucket.

use std::ffi::OsString;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::buffered::BufWriter;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, parse_url_opts};
use reqwest::Url;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::{BLOCK_WITHIN, BlobKey};
use crate::blobs::{BLOCK_BYTES, BlobId};
use crate::config;
use crate::tls;
use crate::types::ShardId;

/// A larger file is uploaded in parts of this size. S3 wants at least 5 MiB.
const PART_BYTES: usize = 8 << 20;
/// Parts of one file that are under way.
const PARTS_MAX: usize = 2;
/// Time limit for one request, unless `AWS_TIMEOUT` has another: a slow line needs as long for a few parts at a time.
const REQUEST_WITHIN: (&str, &str) = ("timeout", "120 seconds");

/// Objects that other programs read and write, too.
#[derive(Debug)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
}

/// Opens a URL like `s3://bucket/path`, and returns the path, too. The region, the keys and a server other than Amazon's are in the
/// environment variables that all programs for S3 read, such as `AWS_REGION`, `AWS_ACCESS_KEY_ID` and `AWS_ENDPOINT_URL`.
///
/// # Errors
/// When the URL or a variable is invalid.
pub fn open_s3(url: &str) -> anyhow::Result<(Arc<dyn ObjectStore>, Path)> {
    tls::install_provider();
    let of_s3 = |(name, value): (OsString, OsString)| {
        let name = name.into_string().ok()?;
        let value = value.into_string().ok()?;
        name.starts_with("AWS_").then_some((name, value))
    };
    let (name, default) = REQUEST_WITHIN;
    let options = std::iter::once((name.to_owned(), default.to_owned()))
        .chain(std::env::vars_os().filter_map(of_s3));
    let (store, prefix) = parse_url_opts(&Url::parse(url)?, options)?;
    Ok((store.into(), prefix))
}

impl Bucket {
    /// The bucket in the settings.
    ///
    /// # Errors
    /// When the URL or a variable is invalid.
    pub fn open(settings: &config::Media) -> anyhow::Result<Option<Self>> {
        if settings.bucket.is_empty() {
            return Ok(None);
        }
        let (store, prefix) = open_s3(&settings.bucket)?;
        Ok(Some(Self { store, prefix }))
    }

    /// The part of the bucket that belongs to this cluster.
    #[must_use]
    pub(crate) fn of_cluster(self, cluster_id: &str) -> Self {
        Self {
            prefix: self.prefix.join(cluster_id),
            ..self
        }
    }

    fn path(&self, (shard, id): BlobKey) -> Path {
        self.of_shard(shard).join(id.to_string())
    }

    fn of_shard(&self, shard: ShardId) -> Path {
        self.prefix.clone().join(shard.0.to_string())
    }

    /// Reads a block. `None` if the bucket does not answer, or has no such file.
    pub(super) async fn read(&self, key: BlobKey, number: u64) -> Option<Bytes> {
        let start = number * BLOCK_BYTES as u64;
        let (path, range) = (self.path(key), start..start + BLOCK_BYTES as u64);
        let read = timeout(BLOCK_WITHIN, self.store.get_range(&path, range)).await;
        let why = match read {
            Ok(Ok(block)) => return Some(block),
            Ok(Err(error)) => error.to_string(),
            Err(late) => late.to_string(),
        };
        tracing::warn!(why, "a user's file cannot be read from the bucket");
        None
    }

    /// Begins to store a file. It is there after [`Writer::finish`].
    pub(crate) fn write(&self, key: BlobKey) -> Writer {
        let store = Arc::clone(&self.store);
        let writer = BufWriter::with_capacity(store, self.path(key), PART_BYTES);
        Writer(writer.with_max_concurrency(PARTS_MAX))
    }

    /// Deletes a file, if it is there.
    pub(super) async fn delete(&self, key: BlobKey) {
        let path = self.path(key);
        match timeout(BLOCK_WITHIN, self.store.delete(&path)).await {
            Ok(Ok(()) | Err(Error::NotFound { .. })) => {}
            failed => tracing::debug!(?failed, "a user's file is deleted from the bucket later"),
        }
    }

    /// The files of a shard that were stored before this time, in milliseconds since the Unix epoch.
    pub(super) async fn list(&self, shard: ShardId, before_ms: u64) -> Result<Vec<BlobId>, Error> {
        let of_shard = self.of_shard(shard);
        let ids = self.store.list(Some(&of_shard)).try_filter_map(|object| {
            let stored_ms = u64::try_from(object.last_modified.timestamp_millis());
            let id = object.location.filename().and_then(BlobId::parse);
            let id = id.filter(|_| stored_ms.is_ok_and(|at| at < before_ms));
            std::future::ready(Ok(id))
        });
        ids.try_collect().await
    }
}

/// A file on its way into the bucket.
pub(crate) struct Writer(BufWriter);

impl Writer {
    pub(crate) async fn put(&mut self, block: Bytes) -> Result<(), Error> {
        self.0.put(block).await
    }

    pub(crate) async fn finish(mut self) -> std::io::Result<()> {
        self.0.shutdown().await
    }
}
