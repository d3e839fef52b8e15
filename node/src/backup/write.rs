//! Copies a running cluster to a place: first the frozen states, then the files that are not there yet, then the list of contents.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use ring::digest::{Context, SHA256};
use roost_client::{Admin, AdminError, BackupChunks, Code};
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{Cut, FrozenShard, OwnedFile};
use roost_proto::storage::{Contents, FileCopy, ListedFile, Media};

use super::PARTS_AT_ONCE;
use super::place::{BACKUPS, FILES, Place, backup_name, file_object, shard_object};
use super::read::{check, parts};
use crate::auth::ClusterSecret;
use crate::raft::ExportedRows;
use crate::storage::Column;
use crate::storage::keys::{self, Home, Key};
use crate::types::ReplicaId;

/// Tries for the states, each with a new cut, and for each file. A try fails if a node stops that it needs.
const TRIES: u32 = 5;

/// Pause after a failed try, so that shards can elect leaders.
const PAUSE: Duration = Duration::from_secs(2);

/// After so many files that the cluster cannot read, others get one try. After so many of its bucket, the others there get none.
const MISSING_MAX: usize = 16;

/// A backup that can be restored.
pub struct Written {
    /// Its name at the place.
    pub name: String,
    /// What it holds.
    pub contents: Contents,
    /// Bytes of the files that no earlier backup had.
    pub new_file_bytes: u64,
    /// Files that the cluster could not read, apart from those that the last backup lacks, too.
    pub newly_missing: usize,
    /// The backups that were complete when this one began.
    pub earlier: Vec<String>,
}

/// Why a part has to be read again.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has sent it incompletely")]
struct Incomplete;

/// Makes a backup. The first one at a place reads the cluster's secret from `secret_file`. `retries` hears of each failure after which it
/// goes on.
///
/// # Errors
/// The place has the backups of another cluster or key, or cannot be written. The cluster does not answer ([`AdminError`]).
pub async fn write(
    admin: &Admin,
    place: &Place,
    secret_file: &Path,
    retries: impl Fn(&anyhow::Error),
) -> Result<Written> {
    let earlier = place.backups().await?;
    let (last, other) = match last_contents(place, &earlier).await? {
        // Otherwise a cluster that was created anew by mistake would push out all backups of the one that is lost.
        Some(last) => (
            last,
            "this place has the backups of another cluster; restore one of them, or use another place",
        ),
        None => (
            before_first(secret_file)?,
            "the file beside the admin token has the secret of another cluster",
        ),
    };
    let states = async || {
        let cut = admin.begin_backup().await?;
        ensure!(
            cut.fingerprint == ClusterSecret::new(&last.secret).fingerprint(),
            other
        );
        copy_states(admin, place, cut).await
    };
    let mut contents = retried(TRIES, &retries, states).await?;
    contents.secret = last.secret.clone();
    let name = backup_name(contents.time_ms);
    let new_file_bytes = copy_files(admin, place, &mut contents.files, &last, &retries).await?;
    check_is_there(place, &name, &contents).await?;
    place.write_contents(&name, &contents).await?;
    let missing = objects(&contents, FileCopy::Missing);
    Ok(Written {
        newly_missing: missing
            .difference(&objects(&last, FileCopy::Missing))
            .count(),
        name,
        contents,
        new_file_bytes,
        earlier,
    })
}

/// The newest list of contents that can be read. `None` if there are no backups.
async fn last_contents(place: &Place, backups: &[String]) -> Result<Option<Contents>> {
    let mut last = Ok(None);
    for name in backups.iter().rev() {
        last = place.contents(name).await.map(Some);
        if last.is_ok() {
            break;
        }
    }
    last.context("no backup at this place opens with this key; a new key needs a new place")
}

fn before_first(secret_file: &Path) -> Result<Contents> {
    let secret = std::fs::read(secret_file).with_context(|| {
        let file = secret_file.display();
        format!("the first backup at a place needs {file}, which is in each node's data directory")
    })?;
    Ok(Contents {
        secret: secret.into(),
        ..Contents::default()
    })
}

fn objects(contents: &Contents, copy: FileCopy) -> BTreeSet<String> {
    let files = contents.files.iter().filter(|file| file.copy() == copy);
    files.map(file_object).collect()
}

async fn retried<T>(
    tries: u32,
    retries: impl Fn(&anyhow::Error),
    work: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    for _ in 1..tries {
        match work().await {
            Err(error) if may_pass(&error) => retries(&error),
            done => return done,
        }
        tokio::time::sleep(PAUSE).await;
    }
    work().await
}

fn may_pass(error: &anyhow::Error) -> bool {
    error.is::<Incomplete>() || matches!(error.downcast_ref(), Some(AdminError::Unavailable(_)))
}

/// Copies the states of a cut. The list of contents names the files that they need.
async fn copy_states(admin: &Admin, place: &Place, cut: Cut) -> Result<Contents> {
    let files = RefCell::new(Vec::new());
    let shards =
        (0..cut.nodes.len() as u32).map(|shard| copy_state(admin, place, &cut, shard, &files));
    let shard_bytes = stream::iter(shards)
        .buffered(PARTS_AT_ONCE)
        .try_collect()
        .await;
    if shard_bytes.is_err() {
        let name = backup_name(cut.time_ms);
        for shard in 0..cut.nodes.len() as u32 {
            place.delete(&shard_object(&name, shard)).await?;
        }
    }
    Ok(Contents {
        shard_bytes: shard_bytes?,
        files: files.into_inner(),
        time_ms: cut.time_ms,
        cluster_id: cut.cluster_id,
        secret: Bytes::new(),
        active_level: cut.active_level,
        restorations: cut.restorations,
        leaps: cut.leaps,
        replication_factor: cut.replication_factor,
    })
}

async fn copy_state(
    admin: &Admin,
    place: &Place,
    cut: &Cut,
    shard: u32,
    files: &RefCell<Vec<ListedFile>>,
) -> Result<u64> {
    let part = Part::Shard(FrozenShard {
        cut: cut.id,
        shard,
        node: cut.nodes[shard as usize].clone(),
    });
    let mut is_complete = false;
    let chunks = checked(admin.read_backup(part).await?, |chunk| {
        let Some(chunk) = chunk else {
            return Ok(is_complete.then_some(()).ok_or(Incomplete)?);
        };
        let chunk = ExportedRows::of(chunk.clone())?;
        is_complete = chunk.is_last;
        list_files(shard, chunk, &mut files.borrow_mut())
    });
    place
        .write(&shard_object(&backup_name(cut.time_ms), shard), chunks)
        .await
}

/// Shows each chunk to `check`, and at the end none.
fn checked(
    chunks: BackupChunks,
    check: impl FnMut(Option<&Bytes>) -> Result<()>,
) -> impl Stream<Item = Result<Bytes>> {
    stream::try_unfold((chunks, check), async |(mut chunks, mut check)| {
        let chunk = chunks.next().await?;
        check(chunk.as_ref())?;
        Ok(chunk.map(|chunk| (chunk, (chunks, check))))
    })
}

/// Adds the whole files among these rows to the list. Unfinished uploads begin again after a restoration.
fn list_files(shard: u32, chunk: ExportedRows, files: &mut Vec<ListedFile>) -> Result<()> {
    /// Any will do: it only completes the keys.
    const HOME: Home = Home {
        replica: ReplicaId(0),
        generation: 0,
    };
    let (prefix, first) = (keys::home_range(HOME).start, keys::media(HOME, None).start);
    let rows = chunk.rows.into_iter();
    for (key, payload) in rows.filter(|(key, _)| key.starts_with(&first[prefix.len()..])) {
        let (key, row) = (
            [&prefix[..], &key].concat(),
            Media::decode(payload.unwrap_or_default())?,
        );
        if let (Key::Media(_, owner, id), true) = (Key::decode(Column::State, &key)?, row.is_whole)
        {
            files.push(ListedFile {
                shard,
                owner: owner.to_owned(),
                id: id.to_owned(),
                size: row.size,
                // A copy, because the row shares the memory of its whole chunk.
                digest: Bytes::copy_from_slice(&row.digest),
                is_in_bucket: row.is_in_bucket,
                copy: FileCopy::Stored.into(),
            });
        }
    }
    Ok(())
}

/// Copies the files that the place lacks, and notes which could not be copied. Returns the bytes of the others.
async fn copy_files(
    admin: &Admin,
    place: &Place,
    files: &mut [ListedFile],
    last: &Contents,
    retries: &impl Fn(&anyhow::Error),
) -> Result<u64> {
    let there = place.list(FILES).await?;
    let (stored, lost) = (
        objects(last, FileCopy::Stored),
        objects(last, FileCopy::Missing),
    );
    // Files that are lost for good must not keep others out.
    files.sort_by_cached_key(|file| lost.contains(&file_object(file)));
    let (bytes, missing, missing_in_bucket) = (Cell::new(0), Cell::new(0), Cell::new(0));
    let copies = files.iter_mut().map(async |file| {
        let object = file_object(file);
        // An object that the last backup does not name may be from a try with another key.
        if there.contains(&object)
            && (stored.contains(&object) || check(place, object.clone(), file.size).await.is_ok())
        {
            return Ok(());
        }
        let is_likely_lost = lost.contains(&object) || missing.get() >= MISSING_MAX;
        let tries = if is_likely_lost { 1 } else { TRIES };
        let copy = if file.is_in_bucket && missing_in_bucket.get() >= MISSING_MAX {
            FileCopy::Missing
        } else {
            judge(retried(tries, retries, || copy_file(admin, place, file)).await)?
        };
        match copy {
            FileCopy::Stored => bytes.update(|bytes| bytes + file.size),
            FileCopy::Missing => {
                missing.update(|files| files + 1);
                missing_in_bucket.update(|files| files + usize::from(file.is_in_bucket));
            }
            FileCopy::Released => {}
        }
        file.set_copy(copy);
        anyhow::Ok(())
    });
    let () = stream::iter(copies)
        .buffer_unordered(PARTS_AT_ONCE)
        .try_collect()
        .await?;
    Ok(bytes.get())
}

/// What the backup has of a file after its last try.
fn judge(copied: Result<u64>) -> Result<FileCopy> {
    let Err(error) = copied else {
        return Ok(FileCopy::Stored);
    };
    match error.downcast_ref() {
        Some(AdminError::Refused(refusal)) if refusal.code == Code::NotFound => {
            Ok(FileCopy::Released)
        }
        _ if may_pass(&error) => Ok(FileCopy::Missing),
        _ => Err(error),
    }
}

async fn copy_file(admin: &Admin, place: &Place, file: &ListedFile) -> Result<u64> {
    let part = Part::File(OwnedFile {
        owner: file.owner.clone(),
        id: file.id.clone(),
    });
    let mut digest = Context::new(&SHA256);
    let blocks = checked(admin.read_backup(part).await?, |block| {
        match block {
            Some(block) => digest.update(block),
            None => ensure!(digest.clone().finish().as_ref() == file.digest, Incomplete),
        }
        Ok(())
    });
    place.write(&file_object(file), blocks).await
}

/// Checks that no other backup has deleted a part of this one meanwhile.
async fn check_is_there(place: &Place, name: &str, contents: &Contents) -> Result<()> {
    let mut objects: BTreeSet<String> = place.list(BACKUPS).await?;
    objects.append(&mut place.list(FILES).await?);
    let missing = parts(name, contents).find(|(object, _)| !objects.contains(object));
    ensure!(
        missing.is_none(),
        "parts of this backup were deleted while it was written; do not run two at a time"
    );
    Ok(())
}
