//! The file operations that the file store needs, so that tests can simulate a disk.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A file system. Operations on a missing file fail with `NotFound`. Until they are synced, changes
/// to a file or a directory may be lost in a power failure.
pub trait Volume: std::fmt::Debug + Send + Sync {
    /// Whether operations may block, and therefore need their own thread.
    fn blocks(&self) -> bool;
    /// Returns a file's length in bytes.
    fn length(&self, path: &Path) -> io::Result<u64>;
    /// Fills `buffer` with the bytes at `offset`.
    fn read(&self, path: &Path, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Writes bytes at `offset`. Creates the file, but not its directory.
    fn write(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Shortens a file to `length` bytes.
    fn truncate(&self, path: &Path, length: u64) -> io::Result<()>;
    /// Makes a file's content, or a directory's entries, durable.
    fn sync(&self, path: &Path) -> io::Result<()>;
    /// Renames a file within its directory, replacing `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Deletes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and any missing ancestors.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns the names in a directory.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
}

/// The operating system's file system.
#[derive(Debug)]
pub(super) struct OsVolume;

impl Volume for OsVolume {
    fn blocks(&self) -> bool {
        true
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn read(&self, path: &Path, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        File::open(path)?.read_exact_at(buffer, offset)
    }

    fn write(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        options.open(path)?.write_all_at(bytes, offset)
    }

    fn truncate(&self, path: &Path, length: u64) -> io::Result<()> {
        OpenOptions::new().write(true).open(path)?.set_len(length)
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(path)?;
        entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }
}
