//! Health checks for the device that holds a data directory: its free space, and whether it reads
//! back what was written.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use rustix::fs::{Advice, fadvise, statvfs};

use super::{Error, OpenError, file_error};

/// Marker file that exists after a failed write or sync. Its contents are meant for the operator.
const FAILURE_MARKER_NAME: &str = "SYNC_FAILED";
const TEST_FILE_NAME: &str = "DEVICE_TEST";
const TEST_BYTES: usize = 1 << 20;

/// Free and total space on a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes available to this process.
    pub available_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
    /// Inodes available to this process. Each file needs one.
    pub available_inodes: u64,
    /// Total number of inodes; 0 if the file system allocates them on demand.
    pub total_inodes: u64,
}

impl DiskSpace {
    /// Returns the free fraction of bytes or of inodes, whichever is smaller.
    #[must_use]
    pub fn free_ratio(&self) -> f64 {
        let bytes_ratio = self.available_bytes as f64 / self.total_bytes.max(1) as f64;
        match self.total_inodes {
            0 => bytes_ratio,
            total => bytes_ratio.min(self.available_inodes as f64 / total as f64),
        }
    }
}

/// Returns the space on the device that contains `path`.
///
/// # Errors
/// [`Error::Io`] if the system call fails.
pub fn disk_space(path: &Path) -> Result<DiskSpace, Error> {
    let stat = statvfs(path).map_err(|error| Error::Io {
        action: "querying disk space",
        message: error.to_string(),
    })?;
    Ok(DiskSpace {
        available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        available_inodes: stat.f_favail,
        total_inodes: stat.f_files,
    })
}

/// Writes the marker that makes the node run the write check the next time it starts. Errors are
/// only logged, because the device may be rejecting all writes.
pub(super) fn record_failure(dir: &Path, error: &Error) {
    let text = format!(
        "{error}\nOn its next start, the node will run a write check on this disk and remove \
         this file if the check passes.\n"
    );
    let result = File::create(dir.join(FAILURE_MARKER_NAME)).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    });
    if let Err(error) = result {
        tracing::error!(%error, "failed to write the sync failure marker");
    }
}

/// Runs the write check if an earlier sync failed, and removes the marker if the device passes.
pub(super) fn check_after_failure(dir: &Path) -> Result<(), OpenError> {
    let marker = dir.join(FAILURE_MARKER_NAME);
    if !marker.exists() {
        return Ok(());
    }
    write_and_read_back(&dir.join(TEST_FILE_NAME)).map_err(|error| OpenError::DeviceFailed {
        path: dir.to_owned(),
        detail: error.to_string(),
    })?;
    tracing::warn!(
        "a sync failed on this disk earlier, but the disk now passes the write check; starting \
         normally"
    );
    fs::remove_file(&marker).map_err(file_error("removing", &marker))
}

fn write_and_read_back(path: &Path) -> io::Result<()> {
    let result = write_and_compare(path);
    // Remove the test file even after a failure, so that it does not fill the disk further.
    let remove_result = fs::remove_file(path);
    result.and(remove_result)
}

fn write_and_compare(path: &Path) -> io::Result<()> {
    // Use a pattern in which no two pages are identical.
    let expected: Vec<u8> = (0..TEST_BYTES as u32 / 4)
        .flat_map(|n| n.wrapping_mul(0x9e37_79b9).to_be_bytes())
        .collect();
    let mut file = File::create(path)?;
    file.write_all(&expected)?;
    file.sync_all()?;
    drop(file);
    let mut file = File::open(path)?;
    // Evict the file from the page cache, so that the read hits the device.
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let mut actual = Vec::with_capacity(TEST_BYTES);
    file.read_to_end(&mut actual)?;
    if actual == expected {
        Ok(())
    } else {
        Err(io::Error::other(
            "the bytes read differ from the bytes written",
        ))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn disk_space_is_plausible() {
        let space = disk_space(Path::new("/")).unwrap();
        assert!(space.total_bytes > 0 && space.available_bytes <= space.total_bytes);
        assert!(disk_space(Path::new("/no/such/place")).is_err());
    }

    /// A file system without free inodes counts as full, even if it has free bytes. Regression: a
    /// node remained leader until it could no longer create files.
    #[test]
    fn free_ratio_is_minimum_of_bytes_and_inodes() {
        let space = DiskSpace {
            available_bytes: 80,
            total_bytes: 100,
            available_inodes: 5,
            total_inodes: 100,
        };
        assert_eq!(space.free_ratio(), 0.05);
        let low_on_bytes = DiskSpace {
            available_bytes: 2,
            ..space
        };
        assert_eq!(low_on_bytes.free_ratio(), 0.02);
        let no_inode_limit = DiskSpace {
            available_inodes: 0,
            total_inodes: 0,
            ..space
        };
        assert_eq!(no_inode_limit.free_ratio(), 0.8);
    }

    #[test]
    fn healthy_device_passes_and_marker_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let error = Error::Io {
            action: "syncing",
            message: "injected failure".to_owned(),
        };
        record_failure(dir.path(), &error);
        assert!(dir.path().join(FAILURE_MARKER_NAME).exists());
        check_after_failure(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    /// A directory in place of the test file simulates a device that rejects writes.
    #[test]
    fn failing_device_is_rejected_and_marker_remains() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FAILURE_MARKER_NAME), "").unwrap();
        fs::create_dir(dir.path().join(TEST_FILE_NAME)).unwrap();
        for _ in 0..2 {
            assert!(matches!(
                check_after_failure(dir.path()),
                Err(OpenError::DeviceFailed { .. })
            ));
        }
        assert!(dir.path().join(FAILURE_MARKER_NAME).exists());
    }
}
