//! Searches the raw files of a data directory for message bodies.
//!
//! Bodies are random bytes, so they are incompressible, appear unchanged in table files, and never
//! match by coincidence.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
pub(crate) use roost_test_harness::test_cluster::list_files;

/// Distance between the marker words of a body. Any fragment of at least
/// `MARKER_STRIDE_BYTES + WORD_BYTES - 1` bytes contains a whole marker.
const MARKER_STRIDE_BYTES: usize = 64;
const WORD_BYTES: usize = 8;

pub(crate) fn random_bodies(count: usize, bytes: usize) -> Vec<Vec<u8>> {
    let body = || {
        let mut body = vec![0; bytes];
        rand::fill(&mut body[..]);
        body
    };
    (0..count).map(|_| body()).collect()
}

pub(crate) fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// Search patterns: 8-byte samples of the message bodies.
pub(crate) struct BodyMarkers {
    words: HashMap<[u8; WORD_BYTES], usize>,
    /// Lookup table of each word's first two bytes, used to skip most offsets quickly.
    prefixes: Vec<bool>,
}

/// Location of a marker found in a file.
#[derive(Debug)]
pub(crate) struct MarkerMatch {
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    pub(crate) body_index: usize,
}

impl BodyMarkers {
    pub(crate) fn new(bodies: &[Vec<u8>]) -> Self {
        let mut words = HashMap::new();
        let mut prefixes = vec![false; 1 << 16];
        for (body, bytes) in bodies.iter().enumerate() {
            let body_words = bytes
                .chunks(MARKER_STRIDE_BYTES)
                .filter_map(<[u8]>::first_chunk);
            for word in body_words {
                words.insert(*word, body);
                prefixes[prefix(word)] = true;
            }
        }
        Self { words, prefixes }
    }

    /// Returns the total number of markers, which is the number of matches if each body is stored
    /// exactly once.
    pub(crate) fn len(&self) -> usize {
        self.words.len()
    }

    /// Returns all matches under a directory, and the indexes of the bodies that they belong to.
    pub(crate) fn find(&self, directory: &Path) -> Result<(Vec<MarkerMatch>, BTreeSet<usize>)> {
        let mut matches = Vec::new();
        for file in list_files(directory)? {
            let bytes = match fs::read(&file) {
                Ok(bytes) => bytes,
                // The node may delete files during the scan.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error).with_context(|| file.display().to_string()),
            };
            for (offset, word) in bytes.windows(WORD_BYTES).enumerate() {
                if !self.prefixes[prefix(word)] {
                    continue;
                }
                if let Some(&body) = self.words.get(word) {
                    let file = file.clone();
                    let offset = offset as u64;
                    matches.push(MarkerMatch {
                        file,
                        offset,
                        body_index: body,
                    });
                }
            }
        }
        let bodies = matches.iter().map(|found| found.body_index).collect();
        Ok((matches, bodies))
    }
}

fn prefix(word: &[u8]) -> usize {
    usize::from(word[0]) << 8 | usize::from(word[1])
}

/// Flips one bit. A second call restores the file.
pub(crate) fn flip_bit(file: &Path, offset: u64) -> Result<()> {
    let handle = File::options().read(true).write(true).open(file)?;
    let mut byte = [0];
    handle.read_exact_at(&mut byte, offset)?;
    handle.write_all_at(&[byte[0] ^ 1], offset)?;
    Ok(())
}
