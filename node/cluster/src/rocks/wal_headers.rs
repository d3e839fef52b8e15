//! Finds two kinds of log record headers that RocksDB's reader cannot handle, before it reads them.
//!
//! WAL and MANIFEST files consist of 32 KiB blocks filled with records: checksum (4 bytes), length
//! (2, little-endian), type (1), payload; see RocksDB's `db/log_format.h`. The reader inspects the
//! type before it verifies the checksum:
//! - A recyclable record type in a file that is not recycled makes the reader reread the same
//!   header forever. A single flipped bit then hangs startup instead of being rejected
//!   (facebook/rocksdb#11968 is the same loop).
//! - An all-zero header makes the reader silently skip the rest of the block and continue with the
//!   next block.
//!
//! Roost never writes either kind. [`patch`] changes the type of these headers to a value that is
//! not defined in any RocksDB version. The record's checksum then fails, and recovery stops there
//! as it does at any corrupt record. [`PatchedHeaders::restore`] restores the original types.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 7;
const TYPE_OFFSET: usize = 6;
const UNKNOWN_TYPE: u8 = 0x7f;

/// Headers whose type was changed.
pub(crate) struct PatchedHeaders(Vec<Header>);

struct Header {
    file: PathBuf,
    type_offset: u64,
    original_type: u8,
}

/// Scans all WAL and MANIFEST files for headers that would hang or mislead RocksDB, and changes
/// their type.
pub(crate) fn patch(db_dir: &Path) -> io::Result<PatchedHeaders> {
    let mut patched = PatchedHeaders(Vec::new());
    for entry in fs::read_dir(db_dir)? {
        let path = entry?.path();
        let is_manifest = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"MANIFEST-"));
        if is_manifest {
            // After a power loss, the tail of a MANIFEST may be zeros, and RocksDB reads nothing
            // unreferenced after them.
            patched.scan_file(&path, is_recyclable)?;
        } else if path.extension().is_some_and(|ext| ext == "log") {
            patched.scan_file(&path, |header| is_recyclable(header) || is_zero(header))?;
        }
    }
    patched.write(|_| UNKNOWN_TYPE)?;
    Ok(patched)
}

impl PatchedHeaders {
    /// Restores the original types, so that a rejected directory is unchanged.
    pub(crate) fn restore(self) -> io::Result<()> {
        self.write(|header| header.original_type)
    }

    fn scan_file(&mut self, path: &Path, is_bad: impl Fn(&[u8]) -> bool) -> io::Result<()> {
        let mut file = File::open(path)?;
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let mut block_offset = 0;
        loop {
            block.clear();
            file.by_ref()
                .take(BLOCK_BYTES as u64)
                .read_to_end(&mut block)?;
            if block.is_empty() {
                return Ok(());
            }
            if let Some((offset, original)) = first_bad_type(&block, &is_bad) {
                self.0.push(Header {
                    file: path.to_owned(),
                    type_offset: block_offset + offset as u64,
                    original_type: original,
                });
            }
            block_offset += block.len() as u64;
        }
    }

    fn write(&self, new_type: impl Fn(&Header) -> u8) -> io::Result<()> {
        for header in &self.0 {
            let file = File::options().write(true).open(&header.file)?;
            file.write_all_at(&[new_type(header)], header.type_offset)?;
        }
        Ok(())
    }
}

/// Returns the offset and value of the type byte in a block's first bad header. The reader drops
/// the rest of a block after a bad record, so one header per block is enough. Checksums are left to
/// the reader.
fn first_bad_type(block: &[u8], is_bad: impl Fn(&[u8]) -> bool) -> Option<(usize, u8)> {
    let mut offset = 0;
    while let Some(header) = block.get(offset..offset + HEADER_BYTES) {
        if is_bad(header) {
            return Some((offset + TYPE_OFFSET, header[TYPE_OFFSET]));
        }
        offset += HEADER_BYTES + payload_bytes(header);
    }
    None
}

fn payload_bytes(header: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([header[4], header[5]]))
}

/// Whether the header has one of the recyclable record types in `db/log_format.h`, whose longer
/// headers include the file number.
fn is_recyclable(header: &[u8]) -> bool {
    matches!(header[TYPE_OFFSET], 5..=8 | 11 | 131)
}

fn is_zero(header: &[u8]) -> bool {
    header[TYPE_OFFSET] == 0 && payload_bytes(header) == 0
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn record(kind: u8, payload: usize) -> Vec<u8> {
        let mut record = vec![9, 9, 9, 9, payload as u8, 0, kind];
        record.resize(HEADER_BYTES + payload, 1);
        record
    }

    /// Builds a block that ends in a trailer too short for a header, followed by a second block.
    fn file(second_block: &[u8]) -> Vec<u8> {
        let mut bytes = vec![9, 9, 9, 9];
        bytes.extend(((BLOCK_BYTES - HEADER_BYTES - 5) as u16).to_le_bytes());
        bytes.push(1);
        bytes.resize(BLOCK_BYTES - 5, 1);
        bytes.resize(BLOCK_BYTES, 0);
        bytes.extend_from_slice(second_block);
        bytes
    }

    #[test]
    fn bad_headers_are_patched_and_restored() {
        let dir = tempfile::tempdir().unwrap();
        let check = |name: &str, second_block: Vec<u8>, patched_offset: Option<usize>| {
            let path = dir.path().join(name);
            let bytes = file(&second_block);
            fs::write(&path, &bytes).unwrap();
            let patched = patch(dir.path()).unwrap();
            let mut expected = bytes.clone();
            if let Some(at) = patched_offset {
                expected[BLOCK_BYTES + at] = UNKNOWN_TYPE;
            }
            assert!(fs::read(&path).unwrap() == expected, "{name}");
            patched.restore().unwrap();
            assert!(fs::read(&path).unwrap() == bytes, "{name}");
            fs::remove_file(&path).unwrap();
        };
        check("000001.log", [record(1, 20), record(4, 0)].concat(), None);
        check(
            "000002.log",
            [record(1, 20), record(5, 3)].concat(),
            Some(33),
        );
        check(
            "000003.log",
            [record(1, 20), vec![0; 50]].concat(),
            Some(33),
        );
        check(
            "MANIFEST-000004",
            [record(1, 20), record(6, 3)].concat(),
            Some(33),
        );
        check(
            "MANIFEST-000005",
            [record(1, 20), vec![0; 50]].concat(),
            None,
        );
        check("000006.sst", [record(1, 20), record(5, 3)].concat(), None);
        check("000007.log", record(1, 20)[..5].to_vec(), None);
    }
}
