//! Storage for the contents of user files, at `media/PARTITION/FILE_ID` in the data directory and
//! separate from the message store.
//!
//! An upload is written to `FILE_ID.part`. Once it is complete, its block checksums and size
//! are appended and it is renamed to `FILE_ID`. A copy with a checksum mismatch is never
//! served: it is renamed to `FILE_ID.bad` and kept until it is replaced.

mod requests;

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
pub use requests::handle_request;
use ring::digest::{Context, SHA256};
use roost_base::ids::{UserId, user_hash};

/// Block size for reading and checksumming files.
pub const BLOCK_BYTES: usize = 256 << 10;

/// Number of bytes between syncs of an upload. Only one upload is synced at a time, because syncs
/// of the message store have to wait until the disk has written the upload's data.
const SYNC_INTERVAL_BYTES: u64 = 1 << 20;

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

/// A file returned by [`Blobs::list`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobEntry {
    /// The file's id.
    pub id: BlobId,
    /// Time since the last modification.
    pub age: Duration,
}

/// The file store of one node. All methods block.
#[derive(Debug)]
pub struct Blobs {
    directory: PathBuf,
    /// Files that are currently being modified.
    claimed_files: Mutex<BTreeSet<BlobId>>,
    /// Held while a file is synced.
    sync_lock: Mutex<()>,
    /// Whether any files existed at the last refresh.
    has_files: AtomicBool,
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
        Self {
            directory,
            claimed_files: Mutex::default(),
            sync_lock: Mutex::default(),
            has_files: AtomicBool::new(false),
        }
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

    fn path(&self, id: BlobId, suffix: &str) -> PathBuf {
        let directory = self.directory.join(id.partition().to_string());
        directory.join(format!("{id}{suffix}"))
    }

    /// Truncates partial uploads to their last synced offset, because data written after it may
    /// have been lost when the process stopped. Call this once, before the first write.
    ///
    /// # Errors
    /// Fails if a file cannot be read or truncated.
    pub fn recover(&self) -> io::Result<()> {
        for entry in self.list()? {
            match OpenOptions::new()
                .write(true)
                .open(self.path(entry.id, ".part"))
            {
                Ok(part) => {
                    let bytes = part.metadata()?.len();
                    part.set_len(bytes - bytes % SYNC_INTERVAL_BYTES)?;
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        self.refresh_has_files()
    }

    /// Returns the stored size of a file and whether it is complete.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn stat(&self, id: BlobId) -> io::Result<BlobStat> {
        let path = self.path(id, "");
        if let Some(file) = if_exists(File::open(&path))? {
            match content_bytes(&file) {
                Ok(bytes) => {
                    return Ok(BlobStat {
                        bytes,
                        is_complete: true,
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    fs::rename(&path, self.path(id, ".bad"))?;
                }
                Err(error) => return Err(error),
            }
        }
        let part = if_exists(fs::metadata(self.path(id, ".part")))?;
        Ok(BlobStat {
            bytes: part.map_or(0, |part| part.len()),
            is_complete: false,
        })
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
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let part = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        part.write_all_at(bytes, offset)?;
        let end = offset + bytes.len() as u64;
        if end / SYNC_INTERVAL_BYTES > offset / SYNC_INTERVAL_BYTES {
            let _guard = self.sync_lock.lock();
            part.sync_data()?;
        }
        Ok(end.max(old_stat.bytes))
    }

    /// Completes an upload of `size` bytes and makes it durable. Returns the SHA-256 of the
    /// content. Idempotent.
    ///
    /// # Errors
    /// `InvalidData` if bytes are missing. Also fails if the disk is full or faulty.
    pub fn seal(&self, id: BlobId, size: u64) -> io::Result<Vec<u8>> {
        let _claim = self.claim(id)?;
        let (final_path, part) = (self.path(id, ""), self.path(id, ".part"));
        if self.stat(id)?.is_complete {
            return self.digest(id);
        }
        let file = OpenOptions::new().read(true).write(true).open(&part)?;
        if file.metadata()?.len() < size {
            return Err(incomplete_error());
        }
        file.set_len(size)?;
        let (mut digest, mut checksums) = (Context::new(&SHA256), Vec::new());
        let mut block = vec![0; BLOCK_BYTES];
        for start in (0..size).step_by(BLOCK_BYTES) {
            let block = &mut block[..block_bytes(size, start)];
            file.read_exact_at(block, start)?;
            digest.update(block);
            checksums.extend(crc32c::crc32c(block).to_le_bytes());
        }
        checksums.extend(size.to_le_bytes());
        file.write_all_at(&checksums, size)?;
        let guard = self.sync_lock.lock();
        file.sync_all()?;
        fs::rename(&part, &final_path)?;
        if let Some(directory) = final_path.parent() {
            File::open(directory)?.sync_all()?;
        }
        drop(guard);
        remove_if_exists(&self.path(id, ".bad"))?;
        Ok(digest.finish().as_ref().to_vec())
    }

    fn digest(&self, id: BlobId) -> io::Result<Vec<u8>> {
        let mut digest = Context::new(&SHA256);
        for block_index in 0.. {
            let block = self.read(id, block_index)?;
            if block.is_empty() {
                break;
            }
            digest.update(&block);
        }
        Ok(digest.finish().as_ref().to_vec())
    }

    /// Reads one block of a complete file. Blocks past the end are empty.
    ///
    /// # Errors
    /// `NotFound` if the file is incomplete, or `InvalidData` if it is corrupt. Also fails on a
    /// disk error.
    pub fn read(&self, id: BlobId, block_index: u64) -> io::Result<Vec<u8>> {
        let path = self.path(id, "");
        let file = File::open(&path)?;
        let size = content_bytes(&file)?;
        let start = block_index.saturating_mul(BLOCK_BYTES as u64);
        if start >= size {
            return Ok(Vec::new());
        }
        let (mut block, mut checksum) = (vec![0; block_bytes(size, start)], [0; 4]);
        file.read_exact_at(&mut block, start)?;
        file.read_exact_at(&mut checksum, size + 4 * block_index)?;
        if crc32c::crc32c(&block) != u32::from_le_bytes(checksum) {
            fs::rename(&path, self.path(id, ".bad"))?;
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
    pub fn list(&self) -> io::Result<Vec<BlobEntry>> {
        let mut entries = Vec::new();
        let Some(partitions) = if_exists(fs::read_dir(&self.directory))? else {
            return Ok(entries);
        };
        for directory in partitions {
            let directory = directory?;
            let name = directory.file_name();
            if name
                .to_str()
                .is_none_or(|name| name.parse::<u32>().is_err())
            {
                continue;
            }
            for file in fs::read_dir(directory.path())? {
                let file = file?;
                let name = file.file_name();
                let id = name.to_str().and_then(|name| name.split('.').next());
                // The file may be deleted concurrently.
                let modified = if_exists(file.metadata())?.map(|file| file.modified());
                if let (Some(id), Some(modified)) = (id.and_then(BlobId::parse), modified) {
                    entries.push(BlobEntry {
                        id,
                        age: modified?.elapsed().unwrap_or_default(),
                    });
                }
            }
        }
        Ok(entries)
    }

    /// Deletes a file, including partial and corrupt copies.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn delete(&self, id: BlobId) -> io::Result<()> {
        let _claim = self.claim(id)?;
        for suffix in ["", ".part", ".bad"] {
            remove_if_exists(&self.path(id, suffix))?;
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

/// Returns a complete file's content size, which is stored in its last 8 bytes. Fails with
/// `InvalidData` if the file's length does not match that size.
fn content_bytes(file: &File) -> io::Result<u64> {
    let (mut size, length) = ([0; 8], file.metadata()?.len());
    file.read_exact_at(
        &mut size,
        length.checked_sub(8).ok_or_else(incomplete_error)?,
    )?;
    let size = u64::from_le_bytes(size);
    let checksums = size.div_ceil(BLOCK_BYTES as u64).checked_mul(4);
    let expected_length = checksums.and_then(|bytes| size.checked_add(bytes)?.checked_add(8));
    if expected_length == Some(length) {
        Ok(size)
    } else {
        Err(incomplete_error())
    }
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

fn remove_if_exists(path: &std::path::Path) -> io::Result<()> {
    if_exists(fs::remove_file(path)).map(drop)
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
        let (id, content) = (new_id(), content(BLOCK_BYTES + 7));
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
        let entries = blobs.list().unwrap();
        assert_eq!((entries.len(), entries[0].id), (1, id));
        blobs.delete(id).unwrap();
        assert_eq!(blobs.list().unwrap(), []);
    }

    #[test]
    fn corrupt_copy_is_not_served() {
        let (_directory, blobs) = blobs();
        let (id, content) = (new_id(), content(1000));
        blobs.write(id, 0, &content).unwrap();
        blobs.seal(id, 1000).unwrap();
        let file = OpenOptions::new().write(true).open(blobs.path(id, ""));
        file.unwrap().write_all_at(b"!", 500).unwrap();
        assert!(blobs.read(id, 0).is_err());
        assert!(!blobs.stat(id).unwrap().is_complete);
        // A new upload replaces the corrupt copy.
        blobs.write(id, 0, &content).unwrap();
        blobs.seal(id, 1000).unwrap();
        assert_eq!(blobs.read(id, 0).unwrap(), content);
        assert_eq!(blobs.list().unwrap().len(), 1);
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
