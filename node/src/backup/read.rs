//! Reads a backup, and checks it.

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use object_store::buffered::BufReader;
use roost_proto::storage::{Contents, FileCopy, ListedFile};
use roost_proto::v1::Restoration;

use super::PARTS_AT_ONCE;
use super::place::{Place, RESTORATIONS, file_object, shard_object};
use super::sealed::Opener;
use crate::shard::LEAPS_MAX;

/// By how many leaps a restoration is ahead of all that are known. The lost cluster may have recovered a shard after its backup, with
/// one leap each time.
const LEAPS_AHEAD: u32 = 8;

/// Restorations that a cluster tells its clients of.
const RESTORATIONS_MAX: usize = 16;

/// A backup whose list of contents is intact.
pub struct Backup<'p> {
    place: &'p Place,
    /// Its name at the place.
    pub name: String,
    /// What it holds.
    pub contents: Contents,
}

/// A state or a file of a backup, read from its first chunk to its last.
pub struct Part {
    object: String,
    frames: Opener<BufReader>,
    /// Bytes that the list of contents still expects.
    left: u64,
}

/// What is wrong with the parts of a backup.
#[derive(Debug)]
pub struct Flaws {
    /// With any of these, nothing can be restored.
    pub states: Vec<anyhow::Error>,
    /// All else can be restored without these.
    pub files: Vec<anyhow::Error>,
}

/// Reads an object to its end.
pub(super) async fn check(place: &Place, object: String, bytes: u64) -> Result<()> {
    let mut part = Part::open(place, object, bytes).await?;
    while part.next().await?.is_some() {}
    Ok(())
}

async fn failures(checks: impl Iterator<Item: Future<Output = Result<()>>>) -> Vec<anyhow::Error> {
    let checked = stream::iter(checks).buffered(PARTS_AT_ONCE);
    checked
        .filter_map(async |checked| checked.err())
        .collect()
        .await
}

/// The objects of a backup apart from its list of contents, each with its bytes.
pub(super) fn parts(name: &str, contents: &Contents) -> impl Iterator<Item = (String, u64)> {
    let shards = (0..).zip(&contents.shard_bytes);
    let shards = shards.map(move |(shard, bytes)| (shard_object(name, shard), *bytes));
    let files = contents
        .files
        .iter()
        .filter(|file| file.copy() == FileCopy::Stored);
    shards.chain(files.map(|file| (file_object(file), file.size)))
}

impl<'p> Backup<'p> {
    /// Opens the backup with this name, or the newest one.
    ///
    /// # Errors
    /// There is no such backup, its list of contents is damaged, or the key is wrong.
    pub async fn open(place: &'p Place, name: Option<String>) -> Result<Self> {
        let name = match name {
            Some(name) => name,
            None => place
                .backups()
                .await?
                .pop()
                .context("this place has no complete backup")?,
        };
        let contents = place.contents(&name).await?;
        Ok(Self {
            place,
            name,
            contents,
        })
    }

    /// Reads all parts. Returns what is wrong with each that is damaged or missing. Such files count as missing from then on.
    pub async fn verify(&mut self) -> Flaws {
        let place = self.place;
        let states = parts(&self.name, &self.contents).take(self.contents.shard_bytes.len());
        let states = states.map(|(object, bytes)| check(place, object, bytes));
        let states = failures(states).await;
        let files = self.contents.files.iter_mut().map(async |file| {
            let checked = match file.copy() {
                FileCopy::Stored => check(place, file_object(file), file.size).await,
                FileCopy::Released => Ok(()),
                FileCopy::Missing => Err(anyhow!(
                    "{}: the cluster could not read it",
                    file_object(file)
                )),
            };
            checked.inspect_err(|_| file.set_copy(FileCopy::Missing))
        });
        let files = failures(files).await;
        Flaws { states, files }
    }

    /// The state of a user shard.
    ///
    /// # Errors
    /// It is missing or damaged.
    pub async fn shard(&self, shard: u32) -> Result<Part> {
        let bytes = self.contents.shard_bytes.get(shard as usize);
        let bytes = *bytes.context("the backup has no such shard")?;
        Part::open(self.place, shard_object(&self.name, shard), bytes).await
    }

    /// A file of the list of contents.
    ///
    /// # Errors
    /// It is missing or damaged.
    pub async fn file(&self, file: &ListedFile) -> Result<Part> {
        Part::open(self.place, file_object(file), file.size).await
    }

    /// The restorations that a cluster from this backup has had, with a new one at the end, which is noted at the place.
    ///
    /// The number of a restoration is how many leaps the numbers of all shards have made after it (`shard/renumber.rs`). It is higher
    /// than that of every earlier restoration from this place, of whichever backup: clients may remember what those clusters gave.
    /// `after` is the number of a restoration that the place does not know of; then nothing is noted there.
    ///
    /// # Errors
    /// The place cannot be written.
    pub async fn next_restoration(
        &self,
        after: Option<u32>,
        now_ms: u64,
    ) -> Result<Vec<Restoration>> {
        let noted = self.place.list(RESTORATIONS).await?;
        let noted = noted
            .iter()
            .filter_map(|it| it.rsplit('/').next()?.parse().ok());
        let highest = noted.chain(after).fold(self.contents.leaps, u32::max);
        let number = highest.saturating_add(LEAPS_AHEAD);
        ensure!(
            number <= LEAPS_MAX,
            "the numbers of this cluster cannot leap any further"
        );
        if after.is_none() {
            let noted = self.place.touch(&format!("{RESTORATIONS}/{number}")).await;
            noted.context("cannot note the restoration beside the backups; for a place that is read-only, see --after")?;
        }
        let mut all = self.contents.restorations.clone();
        all.push(Restoration {
            number,
            backup_ms: self.contents.time_ms,
            restored_ms: now_ms,
        });
        Ok(all.split_off(all.len().saturating_sub(RESTORATIONS_MAX)))
    }
}

impl Part {
    async fn open(place: &Place, object: String, left: u64) -> Result<Self> {
        let frames = place.read(&object).await.with_context(|| object.clone())?;
        Ok(Self {
            object,
            frames,
            left,
        })
    }

    /// The next chunk. `None` at the end, once the part is known to be complete.
    ///
    /// # Errors
    /// It is damaged.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let object = &self.object;
        let chunk = self.frames.next().await.with_context(|| object.clone())?;
        let left = match &chunk {
            Some(chunk) => self.left.checked_sub(chunk.len() as u64),
            None => (self.left == 0).then_some(0),
        };
        self.left = left.with_context(|| {
            format!("{object}: it has another size than the list of contents says")
        })?;
        Ok(chunk)
    }
}
