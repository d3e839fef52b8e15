//! A small in-memory file system that tests can fill completely.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::system_commands::run;

/// Write size for filling the last free pages.
const PAGE_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 1 << 20;
const BALLAST: &str = "ballast";
/// Directory for the empty files that use up inodes.
const EMPTY_FILES_DIR: &str = "files";
/// Number of inodes. A node needs fewer than 100.
const INODES: u64 = 1_000;
/// File whose write must fail once the file system is full.
const CANARY: &str = "canary";

/// A mounted fixed-size file system, unmounted on drop.
#[derive(Debug)]
pub(crate) struct Tmpfs {
    mount_point: PathBuf,
}

impl Tmpfs {
    /// Mounts a file system of `size_mib` MiB at `mount_point`.
    pub(crate) fn create(mount_point: PathBuf, size_mib: u64) -> Result<Self> {
        fs::create_dir_all(&mount_point)?;
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o"])
            .arg(format!("size={size_mib}m,nr_inodes={INODES}"))
            .arg("tmpfs")
            .arg(&mount_point))?;
        Ok(Self { mount_point })
    }

    /// Fills the file system until `df` reports less than `percent` percent free.
    pub(crate) fn fill_below(&self, percent: u64) -> Result<()> {
        let mut ballast = self.open_ballast()?;
        loop {
            let (available, total) = self.query_df(["avail", "size"])?;
            if available * 100 < total * percent {
                return Ok(());
            }
            // Write in 0.5% increments, so that the node still has nearly all of the space below
            // the threshold.
            ballast.write_all(&vec![b'b'; total as usize / 200])?;
        }
    }

    /// Creates empty files until `df` reports less than `percent` percent of inodes free.
    pub(crate) fn consume_inodes_below(&self, percent: u64) -> Result<()> {
        let files = self.mount_point.join(EMPTY_FILES_DIR);
        fs::create_dir(&files)?;
        for number in 0..INODES {
            let (available, total) = self.query_df(["iavail", "itotal"])?;
            if available * 100 < total * percent {
                return Ok(());
            }
            // Consume 1% at a time.
            for part in 0..INODES / 100 {
                File::create(files.join(format!("{number}-{part}")))?;
            }
        }
        bail!(
            "failed to exhaust the inodes of {}",
            self.mount_point.display()
        )
    }

    /// Fills the file system to the last page, and verifies that a canary file no longer fits.
    pub(crate) fn fill(&self) -> Result<()> {
        let mut ballast = self.open_ballast()?;
        for bytes in [CHUNK_BYTES, PAGE_BYTES] {
            let chunk = vec![b'b'; bytes];
            while !is_full(ballast.write_all(&chunk))? {}
        }
        let canary = self.mount_point.join(CANARY);
        let is_disk_full = is_full(fs::write(&canary, vec![b'c'; 2 * PAGE_BYTES]))?;
        fs::remove_file(canary)?;
        ensure!(is_disk_full, "{} is not full", self.mount_point.display());
        Ok(())
    }

    pub(crate) fn available_bytes(&self) -> Result<u64> {
        let space = self.query_df(["avail", "size"])?;
        Ok(space.0)
    }

    /// Removes the filler files.
    pub(crate) fn free(&self) -> Result<()> {
        let files = self.mount_point.join(EMPTY_FILES_DIR);
        if files.exists() {
            fs::remove_dir_all(files).context("failed to remove the empty files")
        } else {
            fs::remove_file(self.mount_point.join(BALLAST))
                .context("failed to remove the ballast file")
        }
    }

    fn open_ballast(&self) -> Result<File> {
        let path = self.mount_point.join(BALLAST);
        let file = File::options().create(true).append(true).open(path);
        file.context("failed to open the ballast file")
    }

    /// Returns the available and total amounts from the given `df` columns.
    fn query_df(&self, [available, total]: [&str; 2]) -> Result<(u64, u64)> {
        let output = Command::new("df")
            .arg(format!("--output={available},{total}"))
            .arg("--block-size=1")
            .arg(&self.mount_point)
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut numbers = text.split_whitespace().filter_map(|word| word.parse().ok());
        match (numbers.next(), numbers.next()) {
            (Some(available), Some(total)) => Ok((available, total)),
            _ => bail!("unexpected df output: {text}"),
        }
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.mount_point));
    }
}

/// Whether a write failed for lack of space. Any other failure is returned as an error.
fn is_full(write_result: std::io::Result<()>) -> Result<bool> {
    match write_result {
        Ok(()) => Ok(false),
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns the path of the marker file that a node leaves after a failed write or sync.
pub(crate) fn failure_marker(data_dir: &Path) -> PathBuf {
    data_dir.join("store/SYNC_FAILED")
}
