//! Opens a node's log file for its process, and reads the tail for error messages.
//!
//! The node appends to the same log across restarts. A large log is rotated when the node starts,
//! so a node has at most two log files. Their size is bounded unless a single run writes more than
//! the limit.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use crate::Error;

/// Size above which a log is rotated when its node starts.
const LOG_BYTES_MAX: u64 = 16 << 20;
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 20;

/// Opens the log at `path` for appending. An oversized log is first rotated to `*.log.old`.
pub(crate) fn open(path: &Path) -> Result<File, Error> {
    if fs::metadata(path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        fs::rename(path, path.with_extension("log.old")).map_err(Error::file(path))?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(Error::file(path))
}

/// Returns the last lines of the log at `path`, or the reason why it cannot be read.
pub(crate) fn tail(path: &Path) -> String {
    match read_tail(path) {
        Ok(text) if text.trim().is_empty() => "(the log is empty)".to_owned(),
        Ok(text) => last_lines(&text),
        Err(error) => format!("(cannot read the log: {error})"),
    }
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_returns_last_lines() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("node-1.log");
        let text: String = (0..5_000).map(|line| format!("line {line}\n")).collect();
        fs::write(&path, text)?;
        let tail = tail(&path);
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(
            tail.starts_with("line 4980\n") && tail.ends_with("line 4999"),
            "{tail}"
        );
        Ok(())
    }

    #[test]
    fn tail_reports_missing_log() {
        assert!(tail(Path::new("/nonexistent/node-1.log")).contains("cannot read"));
    }
}
