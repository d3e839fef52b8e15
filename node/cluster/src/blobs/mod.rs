//! Storage for the contents of user files, at `media/PARTITION/FILE_ID` in the data directory and
//! separate from the message store.
//!
//! An upload is written to `FILE_ID.part`. Once it is complete, its block checksums, its SHA-256
//! and its size are appended, and it is renamed to `FILE_ID`. A corrupt copy is never served: it is
//! renamed to `FILE_ID.bad` and kept until it is replaced.

#[cfg(any(test, feature = "test-util"))]
mod memory_volume;
mod requests;
mod volume;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(any(test, feature = "test-util"))]
pub use memory_volume::MemoryVolume;
use parking_lot::Mutex;
pub use requests::{find_copies, handle_request};
use ring::digest::{Context, SHA256};
use roost_base::ids::{UserId, user_hash};
use roost_base::metrics;
use volume::OsVolume;
pub use volume::Volume;

/// Block size for reading and checksumming files.
pub const BLOCK_BYTES: usize = 256 << 10;

/// Number of bytes between syncs of an upload. Only one upload is synced at a time, because syncs
/// of the message store have to wait until the disk has written the upload's data.
const SYNC_INTERVAL_BYTES: u64 = 1 << 20;

/// Length of a file's SHA-256, in bytes.
pub const DIGEST_BYTES: usize = 32;

/// Length of the digest and the size at the end of a complete file.
const TRAILER_BYTES: usize = DIGEST_BYTES + 8;

/// Name suffixes of complete, partial and corrupt copies. Other files are ignored.
const SUFFIXES: [&str; 3] = ["", ".part", ".bad"];

/// Number of hex digits in an id.
const ID_DIGITS: usize = 32;

/// Number of directories across which files are spread, both on disk and in a bucket.
pub const PARTITIONS: u32 = 256;

/// Number of random bits in an id.
const RANDOM_BITS: u32 = 112;

/// A file id, formatted as hex: the 16 bits of the owner's hash that select a shard, followed by
/// random bits. The id therefore determines the file's shard, and a split does not move any files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlobId(u128);

impl BlobId {
    /// Generates an unguessable id for one of `owner`'s files.
    #[must_use]
    pub fn generate(owner: &UserId) -> Self {
        let random_bits = rand::random::<u128>() >> (u128::BITS - RANDOM_BITS);
        Self(u128::from(user_hash(owner.as_str())) << RANDOM_BITS | random_bits)
    }

    /// Returns a hash that maps to the same shard as the file's owner.
    #[must_use]
    pub fn owner_hash(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }

    /// Returns the number of the directory that holds the file, which is below [`PARTITIONS`].
    #[must_use]
    pub fn partition(self) -> u32 {
        self.owner_hash() as u32 % PARTITIONS
    }

    /// Parses an id, accepting only the canonical form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = u128::from_str_radix(text, 16).ok().map(Self)?;
        (text.len() == ID_DIGITS && id.to_string() == text).then_some(id)
    }
}

impl std::fmt::Display for BlobId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The state of a file on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobStat {
    /// Number of contiguous bytes stored, counted from the start of the content.
    pub bytes: u64,
    /// Whether the whole file is on disk.
    pub is_complete: bool,
}

/// The file store of one node. All methods block; call them through [`Blobs::run`].
#[derive(Debug)]
pub struct Blobs {
    volume: Arc<dyn Volume>,
    directory: PathBuf,
    /// Files that are currently being modified.
    claimed_files: Mutex<BTreeSet<BlobId>>,
    /// Held while a file is synced.
    sync_lock: Mutex<()>,
    /// Whether any files existed at the last refresh.
    has_files: AtomicBool,
    /// See [`Blobs::take_damaged_owners`].
    damaged_owners: Mutex<BTreeSet<u64>>,
}

/// The end of a complete file.
struct Trailer {
    digest: [u8; DIGEST_BYTES],
    /// Size of the content, in bytes.
    size: u64,
}

/// Guard for exclusive write access to a file.
struct Claim<'b>(&'b Blobs, BlobId);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.claimed_files.lock().remove(&self.1);
    }
}

impl Blobs {
    /// Creates a file store in `directory`. The first upload creates the directory.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self::on_volume(Arc::new(OsVolume), directory)
    }

    /// Like [`Blobs::new`], on any file system.
    #[must_use]
    pub fn on_volume(volume: Arc<dyn Volume>, directory: PathBuf) -> Self {
        Self {
            volume,
            directory,
            claimed_files: Mutex::default(),
            sync_lock: Mutex::default(),
            has_files: AtomicBool::new(false),
            damaged_owners: Mutex::default(),
        }
    }

    /// Runs `work` without blocking other tasks. It continues if the caller is canceled.
    ///
    /// # Errors
    /// Returns the error of `work`.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if !self.volume.blocks() {
            return work(self);
        }
        let blobs = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&blobs)).await?
    }

    /// Claims exclusive write access to a file. This is needed because a canceled call keeps
    /// running on its thread, and the next call must not interfere with it.
    fn claim(&self, id: BlobId) -> io::Result<Claim<'_>> {
        if self.claimed_files.lock().insert(id) {
            Ok(Claim(self, id))
        } else {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    fn partition_path(&self, id: BlobId) -> PathBuf {
        self.directory.join(id.partition().to_string())
    }

    fn path(&self, id: BlobId, suffix: &str) -> PathBuf {
        self.partition_path(id).join(format!("{id}{suffix}"))
    }

    /// Truncates partial uploads to their last synced offset, because data written after it may
    /// have been lost when the process stopped. Call this once, before the first write.
    ///
    /// # Errors
    /// Fails if a file cannot be read or truncated.
    pub fn recover(&self) -> io::Result<()> {
        for id in self.list()? {
            let part = self.path(id, ".part");
            if let Some(bytes) = if_exists(self.volume.length(&part))? {
                self.volume
                    .truncate(&part, bytes - bytes % SYNC_INTERVAL_BYTES)?;
            }
        }
        self.refresh_has_files()
    }

    /// Returns the stored size of a file and whether it is complete.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn stat(&self, id: BlobId) -> io::Result<BlobStat> {
        if let Some(trailer) = self.trailer(id)? {
            return Ok(BlobStat {
                bytes: trailer.size,
                is_complete: true,
            });
        }
        let part = if_exists(self.volume.length(&self.path(id, ".part")))?;
        Ok(BlobStat {
            bytes: part.unwrap_or_default(),
            is_complete: false,
        })
    }

    /// Whether there is a complete copy with this SHA-256, or with any content if `digest` is
    /// empty. A copy with another digest is quarantined, so pass only the digest of a completed
    /// upload. The content is not read.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn has(&self, id: BlobId, digest: &[u8]) -> io::Result<bool> {
        match self.trailer(id)? {
            Some(trailer) if digest.is_empty() || trailer.digest == digest => Ok(true),
            Some(_) => self.quarantine(id, "wrong content").map(|()| false),
            None => Ok(false),
        }
    }

    /// Returns the end of a complete file, or `None` if there is no usable copy.
    fn trailer(&self, id: BlobId) -> io::Result<Option<Trailer>> {
        match if_exists(self.read_trailer(&self.path(id, ""))) {
            Err(error) if is_corruption(&error) => {
                self.quarantine(id, &error.to_string()).map(|()| None)
            }
            result => result,
        }
    }

    fn read_trailer(&self, path: &Path) -> io::Result<Trailer> {
        let length = self.volume.length(path)?;
        let offset = length
            .checked_sub(TRAILER_BYTES as u64)
            .ok_or_else(incomplete_error)?;
        let mut bytes = [0; TRAILER_BYTES];
        self.volume.read(path, offset, &mut bytes)?;
        let size = u64::from_le_bytes(std::array::from_fn(|index| bytes[DIGEST_BYTES + index]));
        if size.checked_add(4 * size.div_ceil(BLOCK_BYTES as u64)) != Some(offset) {
            return Err(incomplete_error());
        }
        Ok(Trailer {
            digest: std::array::from_fn(|index| bytes[index]),
            size,
        })
    }

    /// Takes a copy out of service.
    pub(crate) fn quarantine(&self, id: BlobId, reason: &str) -> io::Result<()> {
        tracing::warn!(
            reason,
            "a copy of a media file is corrupt and will be replaced"
        );
        metrics::CORRUPT_FILES.handle().increment(1);
        if_exists(
            self.volume
                .rename(&self.path(id, ""), &self.path(id, ".bad")),
        )?;
        self.damaged_owners.lock().insert(id.owner_hash());
        Ok(())
    }

    /// Returns the [`BlobId::owner_hash`] of each copy that was quarantined since the last call.
    pub fn take_damaged_owners(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.damaged_owners.lock())
    }

    /// Writes bytes at `offset`. Returns the total number of bytes stored after the write, which is
    /// less than `offset` if earlier bytes are missing.
    ///
    /// # Errors
    /// Fails if the disk is full or faulty.
    pub fn write(&self, id: BlobId, offset: u64, bytes: &[u8]) -> io::Result<u64> {
        let _claim = self.claim(id)?;
        self.has_files.store(true, Ordering::Relaxed);
        let old_stat = self.stat(id)?;
        if old_stat.is_complete || offset > old_stat.bytes {
            return Ok(old_stat.bytes);
        }
        let path = self.path(id, ".part");
        if if_exists(self.volume.write(&path, offset, bytes))?.is_none() {
            self.create_partition(id)?;
            self.volume.write(&path, offset, bytes)?;
        }
        let end = offset + bytes.len() as u64;
        if end / SYNC_INTERVAL_BYTES > offset / SYNC_INTERVAL_BYTES {
            let _guard = self.sync_lock.lock();
            self.volume.sync(&path)?;
        }
        Ok(end.max(old_stat.bytes))
    }

    /// Creates a file's directory durably. The lock keeps other files from being sealed first.
    fn create_partition(&self, id: BlobId) -> io::Result<()> {
        let _guard = self.sync_lock.lock();
        self.volume.create_dir(&self.partition_path(id))?;
        self.directory
            .ancestors()
            .take(2)
            .try_for_each(|parent| self.volume.sync(parent))
    }

    /// Completes an upload of `size` bytes and makes it durable. Returns the SHA-256 of the
    /// content. Idempotent.
    ///
    /// # Errors
    /// `InvalidData` if bytes are missing. Also fails if the disk is full or faulty.
    pub fn seal(&self, id: BlobId, size: u64) -> io::Result<Vec<u8>> {
        let _claim = self.claim(id)?;
        if let Some(trailer) = self.trailer(id)? {
            // The earlier call may have stopped just before this sync.
            self.volume.sync(&self.partition_path(id))?;
            return Ok(trailer.digest.to_vec());
        }
        let part = self.path(id, ".part");
        let digest = self.append_trailer(&part, size)?;
        let guard = self.sync_lock.lock();
        self.volume.sync(&part)?;
        self.volume.rename(&part, &self.path(id, ""))?;
        self.volume.sync(&self.partition_path(id))?;
        drop(guard);
        if_exists(self.volume.remove(&self.path(id, ".bad")))?;
        Ok(digest)
    }

    /// Appends the checksums and the trailer to the first `size` bytes, and returns their SHA-256.
    fn append_trailer(&self, part: &Path, size: u64) -> io::Result<Vec<u8>> {
        if self.volume.length(part)? < size {
            return Err(incomplete_error());
        }
        self.volume.truncate(part, size)?;
        let mut digest = Context::new(&SHA256);
        let mut trailer = Vec::new();
        let mut block = vec![0; block_bytes(size, 0)];
        for start in (0..size).step_by(BLOCK_BYTES) {
            let block = &mut block[..block_bytes(size, start)];
            self.volume.read(part, start, block)?;
            digest.update(block);
            trailer.extend(crc32c::crc32c(block).to_le_bytes());
        }
        let digest = digest.finish().as_ref().to_vec();
        trailer.extend(&digest);
        trailer.extend(size.to_le_bytes());
        self.volume.write(part, size, &trailer)?;
        Ok(digest)
    }

    /// Reads one block of a complete file. Blocks past the end are empty.
    ///
    /// # Errors
    /// `NotFound` if the file is incomplete, or `InvalidData` if it is corrupt. Also fails on a
    /// disk error.
    pub fn read(&self, id: BlobId, block_index: u64) -> io::Result<Vec<u8>> {
        let Trailer { size, .. } = self.trailer(id)?.ok_or(io::ErrorKind::NotFound)?;
        let result = self.read_verified(&self.path(id, ""), size, block_index);
        if let Some(error) = result.as_ref().err().filter(|error| is_corruption(error)) {
            self.quarantine(id, &error.to_string())?;
        }
        result
    }

    fn read_verified(&self, path: &Path, size: u64, block_index: u64) -> io::Result<Vec<u8>> {
        let start = block_index.saturating_mul(BLOCK_BYTES as u64);
        if start >= size {
            return Ok(Vec::new());
        }
        let mut block = vec![0; block_bytes(size, start)];
        let mut checksum = [0; 4];
        self.volume.read(path, start, &mut block)?;
        self.volume
            .read(path, size + 4 * block_index, &mut checksum)?;
        if crc32c::crc32c(&block) != u32::from_le_bytes(checksum) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "block checksum mismatch",
            ));
        }
        Ok(block)
    }

    /// Lists all files, including partial and corrupt ones.
    ///
    /// # Errors
    /// Fails if a directory cannot be read.
    pub fn list(&self) -> io::Result<Vec<BlobId>> {
        let partitions: io::Result<Vec<_>> = self.list_partitions()?.into_iter().collect();
        Ok(partitions?.concat())
    }

    /// Like [`Blobs::list`], but with a separate result for each directory.
    ///
    /// # Errors
    /// Fails if the top directory cannot be read.
    pub fn list_partitions(&self) -> io::Result<Vec<io::Result<Vec<BlobId>>>> {
        let parse = |name: &String| {
            let mut suffixes = SUFFIXES.iter();
            suffixes.find_map(|suffix| BlobId::parse(name.strip_suffix(suffix)?))
        };
        let list = |partition: &String| {
            let names = self.volume.list(&self.directory.join(partition))?;
            Ok(names.iter().filter_map(parse).collect())
        };
        let names = if_exists(self.volume.list(&self.directory))?.unwrap_or_default();
        let partitions = names.iter().filter(|name| name.parse::<u32>().is_ok());
        Ok(partitions.map(list).collect())
    }

    /// Deletes a file, including partial and corrupt copies.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn delete(&self, id: BlobId) -> io::Result<()> {
        let _claim = self.claim(id)?;
        for suffix in SUFFIXES {
            if_exists(self.volume.remove(&self.path(id, suffix)))?;
        }
        Ok(())
    }

    /// Refreshes [`Blobs::has_files`].
    ///
    /// # Errors
    /// Fails if a directory cannot be read.
    pub fn refresh_has_files(&self) -> io::Result<()> {
        let has_files = !self.list()?.is_empty();
        self.has_files.store(has_files, Ordering::Relaxed);
        Ok(())
    }

    /// Whether any files existed at the last refresh or have been written since.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.has_files.load(Ordering::Relaxed)
    }
}

/// Whether an error proves that a copy is damaged. Other errors may be transient.
fn is_corruption(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

fn block_bytes(size: u64, start: u64) -> usize {
    usize::try_from(size - start).map_or(BLOCK_BYTES, |remaining| remaining.min(BLOCK_BYTES))
}

fn incomplete_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is incomplete")
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn new_id() -> BlobId {
        BlobId::generate(&UserId::parse("ann").unwrap())
    }

    fn blobs() -> (tempfile::TempDir, Blobs) {
        let directory = tempfile::tempdir().unwrap();
        let blobs = Blobs::new(directory.path().join("media"));
        (directory, blobs)
    }

    fn content(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|n| (n % 251) as u8).collect()
    }

    #[test]
    fn upload_is_sealed_and_read_back() {
        let (_directory, blobs) = blobs();
        let id = new_id();
        let content = content(BLOCK_BYTES + 7);
        assert_eq!(blobs.stat(id).unwrap(), BlobStat::default());
        assert_eq!(blobs.write(id, 5, b"gap").unwrap(), 0);
        assert_eq!(blobs.write(id, 0, &content[..100]).unwrap(), 100);
        let size = content.len() as u64;
        assert!(blobs.seal(id, size).is_err(), "the file is incomplete");
        // Retry a write, as after a lost response.
        assert_eq!(blobs.write(id, 50, &content[50..]).unwrap(), size);
        let digest = ring::digest::digest(&SHA256, &content);
        for _ in 0..2 {
            assert_eq!(blobs.seal(id, size).unwrap(), digest.as_ref());
        }
        assert_eq!(blobs.read(id, 0).unwrap(), content[..BLOCK_BYTES]);
        assert_eq!(blobs.read(id, 1).unwrap(), content[BLOCK_BYTES..]);
        assert!(blobs.read(id, 2).unwrap().is_empty());
        assert_eq!(blobs.list().unwrap(), [id]);
        std::fs::write(blobs.path(id, ".bak"), "").unwrap();
        blobs.delete(id).unwrap();
        assert_eq!(blobs.list().unwrap(), []);
    }

    #[test]
    fn any_corrupt_byte_is_detected_and_the_copy_can_be_replaced() {
        let volume = Arc::new(MemoryVolume::default());
        let blobs = Blobs::on_volume(volume.clone(), "/media".into());
        let id = new_id();
        let content = content(10);
        for offset in 0..10 + 4 + TRAILER_BYTES {
            blobs.write(id, 0, &content).unwrap();
            let digest = blobs.seal(id, 10).unwrap();
            assert_eq!(blobs.read(id, 0).unwrap(), content);
            assert_eq!(blobs.list().unwrap().len(), 1);
            volume.corrupt(id, offset);
            assert!(
                !blobs.has(id, &digest).unwrap() || blobs.read(id, 0).is_err(),
                "{offset}"
            );
            assert!(!blobs.stat(id).unwrap().is_complete);
        }
    }

    #[test]
    fn unreadable_directory_does_not_hide_the_others() {
        let (_directory, blobs) = blobs();
        let id = new_id();
        blobs.write(id, 0, b"photo").unwrap();
        std::fs::write(blobs.directory.join(PARTITIONS.to_string()), "").unwrap();
        assert!(blobs.list().is_err());
        let readable = blobs.list_partitions().unwrap().into_iter().flatten();
        assert_eq!(Vec::from_iter(readable), [[id]]);
    }

    #[test]
    fn first_file_survives_a_power_failure() {
        let volume = Arc::new(MemoryVolume::default());
        let blobs = Blobs::on_volume(volume.clone(), "/media".into());
        let id = new_id();
        blobs.write(id, 0, b"photo").unwrap();
        blobs.seal(id, 5).unwrap();
        let blobs = Blobs::on_volume(Arc::new(volume.crash()), "/media".into());
        assert_eq!(blobs.read(id, 0).unwrap(), b"photo");
    }

    /// Data written since the last sync may be lost in a power failure, so it must not count as
    /// stored.
    #[test]
    fn partial_upload_resumes_from_last_sync() {
        let (_directory, blobs) = blobs();
        let id = new_id();
        let bytes = SYNC_INTERVAL_BYTES as usize + 9;
        blobs.write(id, 0, &content(bytes)).unwrap();
        blobs.recover().unwrap();
        assert_eq!(blobs.stat(id).unwrap().bytes, SYNC_INTERVAL_BYTES);
    }

    #[test]
    fn id_maps_to_the_shard_of_its_owner() {
        use roost_base::ids::ShardId;

        for shards in [1, 3, 16, 1_000, ShardId::COUNT_MAX] {
            let shard = ShardId::of_hash(new_id().owner_hash(), shards);
            assert_eq!(shard, ShardId::of_str("ann", shards));
        }
    }

    #[test]
    fn rejects_paths_and_malformed_ids() {
        let id = new_id();
        assert_eq!(BlobId::parse(&id.to_string()), Some(id));
        for text in [
            "",
            "../../etc/passwd",
            "+0000000000000000000000000000001",
            "ABCDEF",
        ] {
            assert_eq!(BlobId::parse(text), None, "{text}");
        }
        assert_eq!(BlobId::parse(&"A".repeat(32)), None);
    }
}
