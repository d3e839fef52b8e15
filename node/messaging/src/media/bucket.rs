//! S3 storage for a cluster whose files have outgrown its disks. A file's object is named
//! `CLUSTER/PARTITION/FILE_ID` under the path in `media.bucket`, because several clusters may share
//! one bucket. A running cluster also periodically rewrites the empty object `CLUSTER/heartbeat`,
//! so that `roost bucket delete` can refuse to delete the files of a live cluster.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{Attribute, Attributes, Error, GetOptions, ObjectStore, ObjectStoreExt as _};
use reqwest::Url;
use roost_base::config;
use roost_base::ids::ShardId;
use roost_cluster::blobs::{BLOCK_BYTES, BlobId, PARTITIONS};
use roost_cluster::tls;
use roost_proto::storage::JobId;
use tokio::time::{sleep, timeout};

use super::bucket_writer::Writer;

/// Maximum number of concurrent requests when deleting a stopped cluster's files.
const CONCURRENT_DELETES_MAX: usize = 16;
/// Maximum number of a shard's partitions that are listed concurrently. A deletion waits for all of
/// them, and each takes a round trip.
const CONCURRENT_LISTINGS_MAX: usize = 8;
/// Timeout for one request, unless `AWS_TIMEOUT` overrides it. Uploading several parts concurrently
/// can take this long on a slow connection.
const REQUEST_TIMEOUT_OPTION: (&str, &str) = ("timeout", "120 seconds");
/// Time without a byte after which a read or a deletion fails. It allows for one retry after a
/// silent connection. A read that is only slow goes on, because many may share a narrow link.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Interval between a cluster's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Delay before a failed heartbeat is retried.
const HEARTBEAT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time without a write after which a cluster is considered stopped.
const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(3 * 3_600);

const HEARTBEAT_OBJECT: &str = "heartbeat";

/// The object metadata that holds the [`Origin`].
const ORIGIN: Attribute = Attribute::Metadata(Cow::Borrowed("origin"));

/// The shard state that an object was written from. An object with the default origin is deleted
/// as soon as it has no row.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin {
    /// `Media.upload_record`.
    pub(super) record: JobId,
    /// `AppliedState.skipped_seq_count`, which increases with each recovery.
    pub(super) recoveries: u64,
}

impl Origin {
    fn encode(self) -> String {
        let JobId { due_ms, number } = self.record;
        format!("{due_ms}-{number}-{}", self.recoveries)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('-').map(|number| number.parse().ok());
        let due_ms = numbers.next()??;
        let number = numbers.next()??;
        Some(Self {
            record: JobId { due_ms, number },
            recoveries: numbers.next()??,
        })
    }
}

/// One cluster's usage of a bucket.
#[derive(Debug, Default)]
pub struct Usage {
    /// Number of user files.
    pub files: u64,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// Time at which the newest object was written, by the bucket's clock, in milliseconds since
    /// the Unix epoch. Files count too, because a restore writes them before the first heartbeat.
    pub last_write_ms: u64,
}

impl Usage {
    /// Returns the time from which the cluster is considered stopped unless it writes again, in
    /// milliseconds since the Unix epoch. Compare it only with [`Bucket::now_ms`].
    #[must_use]
    pub fn inactive_at_ms(&self) -> u64 {
        self.last_write_ms + INACTIVITY_TIMEOUT.as_millis() as u64
    }
}

/// An object store, which other processes may also read and write.
#[derive(Clone, Debug)]
pub struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) prefix: Path,
}

/// Returns the environment variables whose names start with `prefix` and `AWS_`, without `prefix`.
#[must_use]
pub fn s3_variables(prefix: &str) -> BTreeMap<String, String> {
    let select = |(name, value): (OsString, OsString)| {
        let name = name.to_str()?.strip_prefix(prefix)?.to_owned();
        let value = value.into_string().ok()?;
        name.starts_with("AWS_").then_some((name, value))
    };
    std::env::vars_os().filter_map(select).collect()
}

/// Opens a URL such as `s3://bucket/path`, and returns the store and the path. The region, the
/// credentials and any non-Amazon endpoint come from the standard [variables](s3_variables), such
/// as `AWS_REGION`, `AWS_ACCESS_KEY_ID` and `AWS_ENDPOINT_URL`.
///
/// # Errors
/// Fails if the URL or a variable is invalid.
pub fn open_s3(
    url: &str,
    variables: BTreeMap<String, String>,
) -> anyhow::Result<(Arc<dyn ObjectStore>, Path)> {
    tls::install_provider();
    let (name, default) = REQUEST_TIMEOUT_OPTION;
    let options = std::iter::once((name.to_owned(), default.to_owned())).chain(variables);
    let (store, prefix) = super::bucket_client::open(&Url::parse(url)?, options)?;
    Ok((store.into(), prefix))
}

impl Bucket {
    /// Opens the configured bucket, if any.
    ///
    /// # Errors
    /// Fails if the URL or a variable is invalid.
    pub fn open(settings: &config::Media) -> anyhow::Result<Option<Self>> {
        if settings.bucket.is_empty() {
            return Ok(None);
        }
        let (store, prefix) = open_s3(&settings.bucket, s3_variables(""))?;
        Ok(Some(Self { store, prefix }))
    }

    /// Scopes the bucket to this cluster's prefix.
    #[must_use]
    pub fn for_cluster(self, cluster_id: &str) -> Self {
        Self {
            prefix: self.prefix.join(cluster_id),
            ..self
        }
    }

    /// Returns the time by the bucket's clock, in milliseconds since the Unix epoch. Reads it from
    /// an empty, temporary object.
    ///
    /// # Errors
    /// Fails if the object cannot be written, read or deleted.
    pub async fn now_ms(&self) -> Result<u64, Error> {
        let name = format!("clock-{:032x}", rand::random::<u128>());
        let path = self.prefix.clone().join(name);
        self.store.put(&path, Bytes::new().into()).await?;
        let object = self.store.head(&path).await;
        self.store.delete(&path).await?;
        Ok(object?.last_modified.timestamp_millis().unsigned_abs())
    }

    /// Returns the usage of each cluster in the bucket, by cluster id.
    ///
    /// # Errors
    /// Fails if the bucket cannot be listed.
    pub async fn usage(&self) -> Result<BTreeMap<String, Usage>, Error> {
        let (mut clusters, mut objects) = (
            BTreeMap::<_, Usage>::new(),
            self.store.list(Some(&self.prefix)),
        );
        while let Some(object) = objects.try_next().await? {
            let parts = self.relative_parts(&object.location);
            let Some((cluster, rest)) = parts.split_first() else {
                continue;
            };
            if uuid::Uuid::try_parse(cluster).is_err() || !is_cluster_object(rest) {
                continue;
            }
            let usage = clusters.entry(cluster.clone()).or_default();
            let written_ms = object.last_modified.timestamp_millis().unsigned_abs();
            usage.last_write_ms = usage.last_write_ms.max(written_ms);
            if rest != [HEARTBEAT_OBJECT] {
                usage.files += 1;
                usage.bytes += object.size;
            }
        }
        Ok(clusters)
    }

    /// Deletes everything that a cluster has written under [its prefix](Self::for_cluster).
    pub async fn delete_all(&self) -> Result<(), Error> {
        let objects = self
            .store
            .list(Some(&self.prefix))
            .map_ok(|object| object.location);
        let owned_paths = objects
            .try_filter(|path| std::future::ready(is_cluster_object(&self.relative_parts(path))));
        let deletions = owned_paths.map(async |path| self.store.delete(&path?).await);
        deletions
            .buffer_unordered(CONCURRENT_DELETES_MAX)
            .try_collect()
            .await
    }

    /// Writes a heartbeat immediately and then periodically. Never returns.
    pub(super) async fn write_heartbeats(&self) {
        let path = self.prefix.clone().join(HEARTBEAT_OBJECT);
        loop {
            let delay = match self.store.put(&path, Bytes::new().into()).await {
                Ok(_) => HEARTBEAT_INTERVAL,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to write the heartbeat that protects this cluster's files from \
                         `roost bucket delete`; check access to media.bucket"
                    );
                    HEARTBEAT_RETRY_DELAY
                }
            };
            sleep(delay).await;
        }
    }

    fn relative_parts(&self, path: &Path) -> Vec<String> {
        let parts = path.prefix_match(&self.prefix).into_iter().flatten();
        parts.map(|part| part.as_ref().to_owned()).collect()
    }

    fn path(&self, id: BlobId) -> Path {
        self.partition_prefix(id.partition()).join(id.to_string())
    }

    fn partition_prefix(&self, partition: u32) -> Path {
        self.prefix.clone().join(partition.to_string())
    }

    /// Reads a block. Returns `None` if the bucket does not respond or does not have the file.
    pub(super) async fn read_block(&self, id: BlobId, number: u64) -> Option<Bytes> {
        let start = number * BLOCK_BYTES as u64;
        let path = self.path(id);
        let range = start..start + BLOCK_BYTES as u64;
        let read = async {
            let options = GetOptions::default().with_range(Some(range));
            let object = timeout(SILENCE_MAX, self.store.get_opts(&path, options)).await??;
            let mut chunks = object.into_stream();
            let mut block = BytesMut::with_capacity(BLOCK_BYTES);
            while let Some(chunk) = timeout(SILENCE_MAX, chunks.try_next()).await?? {
                block.extend_from_slice(&chunk);
            }
            anyhow::Ok(block.freeze())
        };
        let log = |error: &anyhow::Error| {
            tracing::warn!(reason = %error, "failed to read a media file from the bucket");
        };
        read.await.inspect_err(log).ok()
    }

    /// Whether a file's object exists and has `size` bytes. Returns `None` if the bucket fails.
    pub(super) async fn has(&self, id: BlobId, size: u64) -> Option<bool> {
        match timeout(SILENCE_MAX, self.store.head(&self.path(id))).await {
            Ok(Ok(object)) => Some(object.size == size),
            Ok(Err(Error::NotFound { .. })) => Some(false),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Starts writing a file. The object becomes visible once [`Writer::finish`] returns.
    pub fn write(&self, id: BlobId, origin: Origin) -> Writer {
        let attributes = Attributes::from_iter([(ORIGIN, origin.encode())]);
        Writer::new(Arc::clone(&self.store), self.path(id), attributes)
    }

    /// Returns an object's origin, or `None` if it cannot be read.
    pub(super) async fn origin(&self, id: BlobId) -> Option<Origin> {
        let path = self.path(id);
        let options = GetOptions::default().with_head(true);
        let object = timeout(SILENCE_MAX, self.store.get_opts(&path, options))
            .await
            .ok()?
            .ok()?;
        object
            .attributes
            .get(&ORIGIN)
            .map_or(Some(Origin::default()), |value| Origin::parse(value))
    }

    /// Deletes a file if it exists.
    pub(super) async fn delete(&self, id: BlobId) -> anyhow::Result<()> {
        let path = self.path(id);
        let deletion = timeout(SILENCE_MAX, self.store.delete(&path)).await;
        match deletion.context("failed to delete an object")? {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error).context("failed to delete an object"),
        }
    }

    /// Lists the files of one of `shards` shards, with their sizes in bytes.
    pub(super) async fn list(
        &self,
        shard: ShardId,
        shards: u32,
    ) -> Result<BTreeMap<BlobId, u64>, Error> {
        // A shard has several partitions or, in a large cluster, shares one with other shards.
        let coarse_shard = |hash: u32| ShardId::of_hash(hash.into(), shards.min(PARTITIONS));
        let partitions = (0..PARTITIONS).filter(|it| coarse_shard(*it) == coarse_shard(shard.0));
        let mut objects = stream::iter(partitions)
            .flat_map_unordered(CONCURRENT_LISTINGS_MAX, |partition| {
                self.store.list(Some(&self.partition_prefix(partition)))
            });
        let mut ids = BTreeMap::new();
        while let Some(object) = objects.try_next().await? {
            let id = object.location.filename().and_then(BlobId::parse);
            let id = id.filter(|id| ShardId::of_hash(id.owner_hash(), shards) == shard);
            ids.extend(id.map(|id| (id, object.size)));
        }
        Ok(ids)
    }
}

/// Returns whether `path`, relative to a cluster's prefix, names an object that the cluster could
/// have written.
fn is_cluster_object(path: &[String]) -> bool {
    match path {
        [name] => name == HEARTBEAT_OBJECT,
        [partition, id] => partition.parse::<u32>().is_ok() && BlobId::parse(id).is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn listing_does_not_take_a_round_trip_per_partition() {
        let round_trip = Duration::from_secs(1);
        let config = ThrottleConfig {
            wait_list_per_call: round_trip,
            ..ThrottleConfig::default()
        };
        let bucket = Bucket {
            store: Arc::new(ThrottledStore::new(InMemory::new(), config)),
            prefix: "media".into(),
        };
        let started_at = tokio::time::Instant::now();
        bucket.list(ShardId(0), 4).await.unwrap();
        assert!((round_trip..=8 * round_trip).contains(&started_at.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn read_fails_if_the_bucket_is_silent_but_not_if_it_is_slow() {
        let id = BlobId::parse(&"a".repeat(32)).unwrap();
        for (response_s, body_s, is_read) in [(25, 25, true), (99, 0, false), (0, 99, false)] {
            let config = ThrottleConfig {
                wait_get_per_call: Duration::from_secs(response_s),
                wait_get_per_byte: Duration::from_secs(body_s),
                ..ThrottleConfig::default()
            };
            let bucket = Bucket {
                store: Arc::new(ThrottledStore::new(InMemory::new(), config)),
                prefix: "media".into(),
            };
            bucket
                .store
                .put(&bucket.path(id), "x".into())
                .await
                .unwrap();
            let expected = is_read.then(|| Bytes::from("x"));
            assert_eq!(bucket.read_block(id, 0).await, expected);
        }
    }
}
