//! An in-memory file system that loses unsynced changes in a simulated power failure.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{BlobId, Volume};

/// An in-memory [`Volume`], which starts with only the directory `/`.
#[derive(Debug, Default)]
pub struct MemoryVolume {
    entries: Mutex<Entries>,
    synced_entries: Mutex<Entries>,
    is_full: AtomicBool,
}

/// Files and directories by path.
type Entries = BTreeMap<PathBuf, Arc<Mutex<Inode>>>;

#[derive(Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    synced_bytes: Vec<u8>,
}

impl MemoryVolume {
    /// Returns what remains after a power failure. Later changes to `self` do not affect it.
    #[must_use]
    pub fn crash(&self) -> Self {
        let mut entries = Entries::new();
        for (path, inode) in &*self.synced_entries.lock() {
            if has_parent(&entries, path) {
                let inode = inode.lock();
                let survivor = Inode {
                    bytes: inode.synced_bytes.clone(),
                    synced_bytes: inode.synced_bytes.clone(),
                };
                entries.insert(path.clone(), Arc::new(survivor.into()));
            }
        }
        Self {
            synced_entries: entries.clone().into(),
            entries: entries.into(),
            is_full: AtomicBool::default(),
        }
    }

    /// Sets whether writes fail for lack of space.
    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Returns the ids and stored bytes of all complete files.
    #[must_use]
    pub fn files(&self) -> BTreeMap<BlobId, Vec<u8>> {
        let entries = self.entries.lock();
        let files = entries.iter().filter_map(|(path, inode)| {
            Some((
                BlobId::parse(path.file_name()?.to_str()?)?,
                inode.lock().bytes.clone(),
            ))
        });
        files.collect()
    }

    /// Inverts a byte of a complete file, if it exists. `offset` wraps around at the file's end.
    pub fn corrupt(&self, id: BlobId, offset: usize) {
        let entries = self.entries.lock();
        for (_, inode) in entries
            .iter()
            .filter(|(path, _)| path.ends_with(id.to_string()))
        {
            let inode = &mut *inode.lock();
            let offset = offset % inode.bytes.len();
            inode.bytes[offset] ^= u8::MAX;
            inode.synced_bytes.clone_from(&inode.bytes);
        }
    }

    fn inode(&self, path: &Path) -> io::Result<Arc<Mutex<Inode>>> {
        Ok(self
            .entries
            .lock()
            .get(path)
            .cloned()
            .ok_or(io::ErrorKind::NotFound)?)
    }
}

fn has_parent(entries: &Entries, path: &Path) -> bool {
    path.parent()
        .is_some_and(|parent| parent.parent().is_none() || entries.contains_key(parent))
}

impl Volume for MemoryVolume {
    fn blocks(&self) -> bool {
        false
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        Ok(self.inode(path)?.lock().bytes.len() as u64)
    }

    fn read(&self, path: &Path, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let inode = self.inode(path)?;
        let range = offset as usize..offset as usize + buffer.len();
        buffer.copy_from_slice(
            inode
                .lock()
                .bytes
                .get(range)
                .ok_or(io::ErrorKind::UnexpectedEof)?,
        );
        Ok(())
    }

    fn write(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut entries = self.entries.lock();
        if !has_parent(&entries, path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let inode = &mut *entries.entry(path.to_owned()).or_default().lock();
        let end = offset as usize + bytes.len();
        inode.bytes.resize(end.max(inode.bytes.len()), 0);
        inode.bytes[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    fn truncate(&self, path: &Path, length: u64) -> io::Result<()> {
        self.inode(path)?.lock().bytes.truncate(length as usize);
        Ok(())
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        if path.parent().is_some() {
            let inode = self.inode(path)?;
            let inode = &mut *inode.lock();
            inode.synced_bytes.clone_from(&inode.bytes);
        }
        let entries = self.entries.lock();
        let mut synced = self.synced_entries.lock();
        synced.retain(|entry, _| entry.parent() != Some(path));
        let children = entries
            .iter()
            .filter(|(entry, _)| entry.parent() == Some(path));
        synced.extend(children.map(|(entry, inode)| (entry.clone(), Arc::clone(inode))));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = self.inode(from)?;
        self.entries.lock().insert(to.to_owned(), inode);
        self.remove(from)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Ok(self
            .entries
            .lock()
            .remove(path)
            .map(drop)
            .ok_or(io::ErrorKind::NotFound)?)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        for directory in path
            .ancestors()
            .filter(|directory| directory.parent().is_some())
        {
            self.entries.lock().entry(directory.to_owned()).or_default();
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let entries = self.entries.lock();
        let children = entries.keys().filter(|entry| entry.parent() == Some(path));
        Ok(children
            .filter_map(|entry| Some(entry.file_name()?.to_str()?.to_owned()))
            .collect())
    }
}
