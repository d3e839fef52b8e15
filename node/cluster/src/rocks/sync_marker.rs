//! The `SYNCED` file, which holds the number of the last successful sync.
//!
//! The file is overwritten in place after every sync, but is itself synced only once per second, or
//! less often on a slow disk. The page cache preserves its contents across a process kill. After a
//! power loss, the number may be too low, but never too high. Two slots are written alternately, so
//! that a torn write leaves the previous number intact.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use super::{Error, OpenError, disk_step_hooks, file_error, lost_writes_error};

pub(super) const FILE_NAME: &str = "SYNCED";
/// Distance between the slots. Each slot has its own page, and page writes are atomic.
const SLOT_STRIDE_BYTES: u64 = 4096;
const SLOT_BYTES: usize = 12;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between syncs of the file on a slow disk.
const SYNC_INTERVAL_MAX: Duration = Duration::from_secs(15);

pub(super) struct SyncMarker {
    file: File,
    number: u64,
    sync_due_at: Instant,
}

impl SyncMarker {
    /// Reads the file, or creates it for a new database.
    pub(super) fn open(dir: &Path, database_exists: bool) -> Result<Self, OpenError> {
        let path = dir.join(FILE_NAME);
        if !path.exists() {
            if database_exists {
                return Err(lost_writes_error("the SYNCED file is missing".to_owned()));
            }
            create(dir).map_err(file_error("creating", &path))?;
        }
        let file = File::options()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(file_error("opening", &path))?;
        let number = read_latest(&file)
            .map_err(file_error("reading", &path))?
            .ok_or_else(|| lost_writes_error("the SYNCED file is corrupt".to_owned()))?;
        Ok(Self {
            file,
            number,
            sync_due_at: Instant::now() + SYNC_INTERVAL,
        })
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Advances the number to the last sync in the database. After a power loss, the file may hold
    /// a lower number.
    pub(super) fn advance_to(&mut self, number: u64) {
        self.number = self.number.max(number);
    }

    /// Records that the given sync has succeeded.
    pub(super) fn record(&mut self, number: u64) -> Result<(), Error> {
        assert!(number > self.number, "sync numbers must increase");
        self.number = number;
        write_slot(&self.file, number).map_err(io_error)?;
        let now = Instant::now();
        if now >= self.sync_due_at {
            self.file.sync_data().map_err(io_error)?;
            // Commits wait for this sync, so it may take only a tenth of the time.
            let interval = (now.elapsed() * 10).clamp(SYNC_INTERVAL, SYNC_INTERVAL_MAX);
            self.sync_due_at = Instant::now() + interval;
        }
        Ok(())
    }
}

/// Creates the file atomically, so that an existing file always has a valid slot.
fn create(dir: &Path) -> io::Result<()> {
    let temp_path = dir.join("SYNCED.new");
    let file = File::create(&temp_path)?;
    file.set_len(2 * SLOT_STRIDE_BYTES)?;
    write_slot(&file, 0)?;
    file.sync_all()?;
    disk_step_hooks::reached("the sync marker is written");
    fs::rename(temp_path, dir.join(FILE_NAME))?;
    File::open(dir)?.sync_all()
}

fn read_latest(file: &File) -> io::Result<Option<u64>> {
    let mut latest = None;
    for slot in 0..2 {
        let mut bytes = [0; SLOT_BYTES];
        match file.read_exact_at(&mut bytes, slot * SLOT_STRIDE_BYTES) {
            Ok(()) => latest = latest.max(decode(bytes)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(error),
        }
    }
    Ok(latest)
}

fn write_slot(file: &File, number: u64) -> io::Result<()> {
    file.write_all_at(&encode(number), number % 2 * SLOT_STRIDE_BYTES)
}

fn encode(number: u64) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    let (head, tail) = slot.split_at_mut(8);
    head.copy_from_slice(&number.to_be_bytes());
    tail.copy_from_slice(&checksum(head).to_be_bytes());
    slot
}

fn decode(slot: [u8; SLOT_BYTES]) -> Option<u64> {
    let number = u64::from_be_bytes(*slot.first_chunk()?);
    (encode(number) == slot).then_some(number)
}

/// Returns the inverted CRC. With a plain CRC, a zeroed page might pass as a valid slot that holds
/// zero.
fn checksum(number: &[u8]) -> u32 {
    !crc32c::crc32c(number)
}

fn io_error(error: io::Error) -> Error {
    Error::Io {
        action: "recording a sync",
        message: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn torn_slot_falls_back_to_previous_sync() {
        let dir = tempfile::tempdir().unwrap();
        let mut marker = SyncMarker::open(dir.path(), false).unwrap();
        assert_eq!(marker.number(), 0);
        marker.record(1).unwrap();
        marker.record(2).unwrap();
        assert_eq!(SyncMarker::open(dir.path(), true).unwrap().number(), 2);
        marker.file.write_all_at(b"torn", 0).unwrap();
        assert_eq!(SyncMarker::open(dir.path(), true).unwrap().number(), 1);
        marker
            .file
            .write_all_at(b"torn", SLOT_STRIDE_BYTES)
            .unwrap();
        assert!(SyncMarker::open(dir.path(), true).is_err());
    }

    #[test]
    fn zeroed_slot_is_invalid() {
        assert_eq!(decode([0; SLOT_BYTES]), None);
        assert_eq!(decode(encode(0)), Some(0));
    }

    #[test]
    fn rejects_database_without_marker() {
        let dir = tempfile::tempdir().unwrap();
        assert!(SyncMarker::open(dir.path(), true).is_err());
    }
}
