//! Corrupts the write-ahead log or the table files on a node's disk, by flipping bits or by
//! truncation.
//!
//! The corruption is not undone. The node must detect it, report it, and rebuild the data from
//! other nodes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::Instant;

use super::{Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::{list_files, poll_until};

/// Timeout for detecting the corruption. If nothing else reads the corrupt data first, a full
/// compaction does.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(90);
/// Keyword that identifies a corruption report in the node's log.
const LOG_KEYWORD: &str = "corrupt";
/// Logged by a node once it has replaced its corrupt store with an empty one.
const REBUILD_MESSAGE: &str = "rebuilding the node";
/// The part of a table file's properties that names its column family.
const STATE_TABLE_MARKER: &[u8] = b"namestate";

/// The files to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetFiles {
    /// The synced part of the write-ahead log.
    Wal,
    /// All table files that hold applied state.
    Tables,
}

/// Kind of file corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileFault {
    /// One bit is flipped.
    BitFlip,
    /// The file is truncated to half its size.
    Truncate,
}

/// Corrupts a node's files while it is stopped or running.
#[derive(Debug)]
pub struct DiskCorruption {
    target: TargetFiles,
    kind: FileFault,
    while_running: bool,
    node: u16,
    corrupted_files: BTreeSet<PathBuf>,
    /// Length of the node's log output before the corruption was injected.
    log_offset: usize,
}

impl DiskCorruption {
    /// Corrupts the files of a stopped node, which detects the corruption at startup or later.
    #[must_use]
    pub fn while_stopped(target: TargetFiles, kind: FileFault) -> Self {
        Self {
            target,
            kind,
            while_running: false,
            node: 0,
            corrupted_files: BTreeSet::new(),
            log_offset: 0,
        }
    }

    /// Corrupts the files of a running node, including newly created files, until the node detects
    /// the corruption.
    #[must_use]
    pub fn while_running(target: TargetFiles, kind: FileFault) -> Self {
        Self {
            while_running: true,
            ..Self::while_stopped(target, kind)
        }
    }

    /// Corrupts every matching file that has not been corrupted yet.
    fn corrupt_files(&mut self, directory: &Path) -> Result<()> {
        let files = match self.target {
            TargetFiles::Wal => largest_wal(directory)?.into_iter().collect(),
            TargetFiles::Tables => state_tables(directory)?,
        };
        for file in files {
            if self.corrupted_files.contains(&file) {
                continue;
            }
            match corrupt_file(&file, self.kind) {
                Ok(()) => self.corrupted_files.insert(file),
                // A running node may delete files concurrently.
                Err(error) if is_file_removed_error(&error) => continue,
                Err(error) => return Err(error).context(file.display().to_string()),
            };
        }
        Ok(())
    }

    fn find_report(&self, ctx: &FaultContext) -> Result<Option<String>> {
        let new_log = ctx.cluster.log(self.node)?.split_off(self.log_offset);
        let line = new_log.lines().find(|line| line.contains(LOG_KEYWORD));
        Ok(line.map(ToOwned::to_owned))
    }
}

impl Fault for DiskCorruption {
    fn description(&self) -> String {
        let target = match self.target {
            TargetFiles::Wal => "the synced write-ahead log",
            TargetFiles::Tables => "the tables",
        };
        let state = if self.while_running {
            "running"
        } else {
            "stopped"
        };
        match self.kind {
            FileFault::BitFlip => format!("bit flip in {target} of a {state} node"),
            FileFault::Truncate => format!("{target} of a {state} node truncated by half"),
        }
    }

    fn is_self_healing(&self) -> bool {
        true
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.bad_disk_node()?;
            let directory = ctx.cluster.local.node(self.node).data_dir();
            if self.target == TargetFiles::Tables {
                poll_until(DETECTION_TIMEOUT, "table files to be written", async || {
                    Ok((!state_tables(&directory)?.is_empty()).then_some(()))
                })
                .await?;
            }
            if !self.while_running {
                ctx.cluster.local.node_mut(self.node).kill().await?;
            }
            self.log_offset = ctx.cluster.log(self.node)?.len();
            self.corrupt_files(&directory)?;
            ctx.cluster
                .record_fault(format!("{} {:?}", self.description(), self.corrupted_files));
            if !self.while_running {
                ensure!(
                    !self.corrupted_files.is_empty(),
                    "found no files to corrupt"
                );
                ctx.start(&[self.node])?;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let directory = ctx.cluster.local.node(self.node).data_dir();
            let description = format!("node {} to report the corruption", self.node);
            let start = Instant::now();
            let report = poll_until(DETECTION_TIMEOUT, &description, async || {
                // Cached data masks the corruption, so corrupt new files too, which the node reads
                // during compaction. A restarted node may never read the original corrupt file
                // again.
                let is_latent = self.while_running || start.elapsed() > DETECTION_TIMEOUT / 3;
                if is_latent && ctx.cluster.local.node_mut(self.node).is_running() {
                    self.corrupt_files(&directory)?;
                }
                self.find_report(ctx)
            });
            let report = report.await?;
            Ok(format!(
                "{} files corrupted; node {} logged: {report}",
                self.corrupted_files.len(),
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        // The node repairs itself after a restart. It reports the corruption shortly before it
        // exits, and still looks healthy in between, so wait for the rebuild to begin.
        Box::pin(async move {
            poll_until(DETECTION_TIMEOUT, "the rebuild to begin", async || {
                ctx.start(&[self.node])?;
                let new_log = ctx.cluster.log(self.node)?.split_off(self.log_offset);
                Ok(
                    (self.corrupted_files.is_empty() || new_log.contains(REBUILD_MESSAGE))
                        .then_some(()),
                )
            })
            .await
        })
    }
}

/// Returns the largest write-ahead log file.
fn largest_wal(directory: &Path) -> Result<Option<PathBuf>> {
    let logs = list_files(directory)?.into_iter();
    let logs = logs.filter(|file| file.extension().is_some_and(|extension| extension == "log"));
    Ok(logs.max_by_key(|file| fs::metadata(file).map_or(0, |file| file.len())))
}

/// Returns the table files that hold applied state, identified by the column family in their
/// properties.
fn state_tables(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = list_files(directory)?;
    files.retain(|file| {
        let is_table = file.extension().is_some_and(|extension| extension == "sst");
        is_table
            && fs::read(file).is_ok_and(|bytes| {
                bytes
                    .windows(STATE_TABLE_MARKER.len())
                    .any(|window| window == STATE_TABLE_MARKER)
            })
    });
    Ok(files)
}

fn corrupt_file(file: &Path, kind: FileFault) -> Result<()> {
    let handle = File::options().read(true).write(true).open(file)?;
    let bytes = handle.metadata()?.len();
    match kind {
        FileFault::Truncate => Ok(handle.set_len(bytes / 2)?),
        FileFault::BitFlip => {
            // The first third of a table holds rows; the index is at the end.
            let offset = bytes / 3;
            let mut byte = [0];
            handle.read_exact_at(&mut byte, offset)?;
            Ok(handle.write_all_at(&[byte[0] ^ 0x10], offset)?)
        }
    }
}

fn is_file_removed_error(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<std::io::Error>();
    error.is_some_and(|error| {
        matches!(
            error.kind(),
            std::io::ErrorKind::NotFound | std::io::ErrorKind::UnexpectedEof
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn corruption_flips_one_bit_or_truncates() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("1.sst");
        fs::write(&file, [7; 90]).unwrap();
        corrupt_file(&file, FileFault::BitFlip).unwrap();
        let bytes = fs::read(&file).unwrap();
        let flipped_bits: u32 = bytes.iter().map(|byte| (byte ^ 7).count_ones()).sum();
        assert_eq!((bytes.len(), flipped_bits), (90, 1));
        corrupt_file(&file, FileFault::Truncate).unwrap();
        assert_eq!(fs::read(&file).unwrap().len(), 45);
    }

    #[test]
    fn finds_only_state_tables_and_largest_wal() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        fs::create_dir(&store).unwrap();
        for (name, bytes) in [
            ("1.log", &b"x"[..]),
            ("2.log", b"xyz"),
            ("3.sst", b"..namestate.."),
            ("4.sst", b"..namelog.."),
        ] {
            fs::write(store.join(name), bytes).unwrap();
        }
        assert_eq!(
            state_tables(directory.path()).unwrap(),
            [store.join("3.sst")]
        );
        assert_eq!(
            largest_wal(directory.path()).unwrap(),
            Some(store.join("2.log"))
        );
    }
}
