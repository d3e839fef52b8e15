//! Checkpoints: hard links to the database's files, opened as a second, read-only database.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use rocksdb::{DB, IteratorMode};

use super::{Column, Error, Options, Read, Rows, family, range_options, read_error, rows};

const DIRECTORY: &str = "checkpoints";

/// A checkpoint, which is deleted when it is dropped. Fields drop in order.
pub(super) struct Checkpoint {
    db: DB,
    _files: Files,
}

struct Files(PathBuf);

impl Checkpoint {
    pub(super) fn create(source: &DB, store_dir: &Path) -> Result<Self, Error> {
        let to_error = |message: String| Error::Io {
            action: "taking a checkpoint",
            message,
        };
        let name = format!("{:016x}", rand::random::<u64>());
        let files = Files(store_dir.join(DIRECTORY).join(name));
        fs::create_dir_all(&files.0).map_err(|error| to_error(error.to_string()))?;
        let path = files.0.join("db");
        // A checkpoint is scanned once, and its files count against the node's limit.
        let options = Options {
            block_cache_bytes: 1 << 20,
            open_files_max: 20,
            ..Options::default()
        };
        let open = || {
            rocksdb::checkpoint::Checkpoint::new(source)?.create_checkpoint(&path)?;
            let families = options.column_families();
            DB::open_cf_descriptors_read_only(&options.database(), &path, families, false)
        };
        Ok(Self {
            db: open().map_err(|error| to_error(error.into_string()))?,
            _files: files,
        })
    }
}

/// Deletes the checkpoints that an earlier process has left.
pub(super) fn delete_all(store_dir: &Path) -> io::Result<()> {
    let directory = store_dir.join(DIRECTORY);
    match directory.exists() {
        true => fs::remove_dir_all(directory),
        false => Ok(()),
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::error!(%error, "failed to delete a checkpoint; restart the node to delete it");
        }
    }
}

impl Read for Checkpoint {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let value = self.db.get_cf(family(&self.db, column), key);
        Ok(value.map_err(read_error)?.map(Bytes::from))
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        let Some(options) = range_options(&range, false) else {
            return Box::new(std::iter::empty());
        };
        let family = family(&self.db, column);
        rows(
            self.db
                .iterator_cf_opt(family, options, IteratorMode::Start),
        )
    }
}
