//! Deletes old backups, the leftovers of failed runs, and files that no backup references.
//!
//! Retention applies to each cluster separately, and counts only [intact](super::verify) backups.
//! If the cluster has no intact backup, none of its backups are deleted. The complete [`Plan`] is
//! computed before anything is deleted, and executing it does not require free space.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_cluster::blobs::{BlobId, PARTITIONS};

use super::repository::{
    BACKUPS, Repository, backup_of, file_object, finished_object, manifest_object,
    partition_directory, shard_objects,
};
use super::verify::none_if_corrupt;
use super::{Backup, FILE_CONCURRENCY, Lock, Name, Verifier};

/// Time for which a cluster must have been backed up to count as the successor of a cluster that
/// has had no backup meanwhile, in seconds. This prevents a restore rehearsal from being mistaken
/// for the production cluster's successor.
const SUCCESSOR_SPAN_S: u64 = 2 * 86_400;

/// Number of objects that are deleted between two checks of the lock.
const DELETE_BATCH_SIZE: usize = 1_000;

/// The retention policy for one cluster's backups. A backup is kept if any rule selects it. The
/// default policy keeps all backups.
///
/// Days and weeks are in UTC, and those without a backup are not counted. None of the rules depend
/// on the current time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Number of most recent backups to keep.
    pub last: usize,
    /// Number of daily backups to keep (the last backup of each day).
    pub daily: usize,
    /// Number of weekly backups to keep (the last backup of each week).
    pub weekly: usize,
}

/// The backups that a prune may delete.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'a> {
    /// Backups that the retention policy does not keep, for one cluster or for all clusters.
    Expired(Retention, Option<&'a str>),
    /// Like `Expired`, but limited to the cluster of the given backup, which has just been
    /// written and is intact.
    ReplacedBy(Retention, &'a Name),
    /// All backups of this cluster. Another cluster must have a newer, intact backup.
    Cluster {
        /// The cluster's id, or its prefix in the backup names.
        id: &'a str,
        /// Whether to delete the backups even if the cluster may still be running, because no other
        /// cluster has two days of newer backups.
        force: bool,
    },
}

/// The decision for one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The backup is kept.
    Keep,
    /// The backup is not intact. It does not count toward retention, and is kept until newer,
    /// intact backups replace it.
    KeepCorrupt,
    /// The backup is deleted.
    Delete,
    /// The leftovers of a failed run are deleted.
    DeleteIncomplete,
}

/// Everything that a prune deletes.
#[derive(Debug, Default)]
pub struct Plan {
    /// The decision for each backup, oldest first.
    pub backups: BTreeMap<Name, Verdict>,
    /// Number of user files that no remaining backup references.
    pub file_count: usize,
    /// Total size of the deleted objects, in bytes.
    pub bytes: u64,
    objects: Vec<String>,
    /// The manifests and markers, which are deleted last so that the next prune finds any
    /// leftovers.
    markers: Vec<String>,
    temporary_files: Vec<PathBuf>,
}

/// All complete backups, with `None` for one whose manifest is corrupt.
type Manifests<'r> = BTreeMap<Name, Option<Backup<'r>>>;

impl Plan {
    /// Decides what to delete, without modifying the repository.
    ///
    /// # Errors
    /// Fails if the repository cannot be read or the scope names a cluster without backups. With
    /// [`Scope::Cluster`], also fails unless another cluster has a newer, intact backup and,
    /// without `force`, two days of newer backups.
    pub async fn new(repository: &Repository, scope: Scope<'_>) -> Result<Self> {
        let manifests = read_manifests(repository).await?;
        let verdicts = decide(repository, &manifests, scope).await?;
        let mut plan = Self::for_backups(repository, &manifests, verdicts).await?;
        // If a repository has neither backups nor failed runs, someone may have just started
        // copying another repository into it, so keep its files.
        if !plan.backups.is_empty()
            && let Some(files) = unused_files(repository, &manifests, &plan.backups).await?
        {
            plan.file_count = files.len();
            plan.bytes += files.values().sum::<u64>();
            plan.objects.extend(files.into_keys());
        }
        Ok(plan)
    }

    /// Plans to delete only the shard snapshots left by failed runs and attempts. Their user files
    /// are kept for reuse.
    pub(super) async fn for_failed_runs(repository: &Repository) -> Result<Self> {
        let manifests = read_manifests(repository).await?;
        let verdicts = manifests.keys().map(|name| (name.clone(), Verdict::Keep));
        Self::for_backups(repository, &manifests, verdicts.collect()).await
    }

    /// Adds the failed runs to `backups`, and plans to delete everything under [`BACKUPS`] that no
    /// remaining backup needs.
    async fn for_backups(
        repository: &Repository,
        manifests: &Manifests<'_>,
        backups: BTreeMap<Name, Verdict>,
    ) -> Result<Self> {
        let mut plan = Self {
            backups,
            ..Self::default()
        };
        let listed = manifests.values().flatten().flat_map(|backup| {
            let shards = (0..).zip(&backup.manifest.shards);
            shards.flat_map(|(number, shard)| shard_objects(&backup.name, number, shard.attempt))
        });
        let listed: BTreeSet<String> = listed.collect();
        for (object, bytes) in repository.list(BACKUPS).await? {
            let Some(name) = backup_of(&object) else {
                continue;
            };
            let is_marker = object == manifest_object(&name) || object == finished_object(&name);
            let has_manifest = matches!(manifests.get(&name), Some(Some(_)));
            let is_failed_attempt = has_manifest && !is_marker && !listed.contains(&object);
            let verdict = *plan
                .backups
                .entry(name)
                .or_insert(Verdict::DeleteIncomplete);
            if is_failed_attempt || matches!(verdict, Verdict::Delete | Verdict::DeleteIncomplete) {
                plan.bytes += bytes;
                match is_marker {
                    true => plan.markers.push(object),
                    false => plan.objects.push(object),
                }
            }
        }
        for (path, bytes) in repository.temporary_files()? {
            plan.bytes += bytes;
            plan.temporary_files.push(path);
        }
        Ok(plan)
    }

    /// Executes a plan that was computed under the same lock.
    ///
    /// # Errors
    /// Fails if an object cannot be deleted or the lock is lost. The next prune deletes the rest.
    pub async fn execute(&self, repository: &Repository, lock: &Lock) -> Result<()> {
        repository.progress.start("deleting", None);
        for path in &self.temporary_files {
            fs::remove_file(path)
                .with_context(|| format!("failed to delete {}", path.display()))?;
            // Fails harmlessly unless the directory is now empty.
            drop(path.parent().map(fs::remove_dir));
        }
        let batches = self.objects.chunks(DELETE_BATCH_SIZE);
        for batch in batches.chain(self.markers.rchunks(1)) {
            lock.ensure_held()?;
            repository.delete_all(batch).await?;
        }
        Ok(())
    }
}

async fn read_manifests(repository: &Repository) -> Result<Manifests<'_>> {
    let mut manifests = Manifests::new();
    for name in repository.list_backups().await? {
        let backup = none_if_corrupt(Backup::open(repository, name.clone()).await)?;
        manifests.insert(name, backup);
    }
    Ok(manifests)
}

impl Retention {
    /// Selects the backups to keep from those of one cluster, newest first. A rule also keeps the
    /// damaged backups that it passes over, because one corrupt file can damage many backups that
    /// are otherwise restorable.
    async fn select<'a>(
        self,
        backups: &[&'a Name],
        verifier: &mut Verifier<'_>,
    ) -> Result<BTreeMap<&'a Name, Verdict>> {
        type Period = fn(&Name) -> u64;
        let rules: [(usize, Period); 3] = [
            (self.last, |name| name.sequence),
            (self.daily, Name::day),
            (self.weekly, Name::week),
        ];
        let mut kept = BTreeMap::new();
        for (count, period) in rules {
            let mut periods = BTreeSet::new();
            for &name in backups {
                if periods.len() == count || periods.contains(&period(name)) {
                    continue;
                }
                let verdict = match kept.get(name) {
                    Some(verdict) => *verdict,
                    None if verifier.is_intact(name).await? => Verdict::Keep,
                    None => Verdict::KeepCorrupt,
                };
                kept.insert(name, verdict);
                if verdict == Verdict::Keep {
                    periods.insert(period(name));
                }
            }
        }
        Ok(kept)
    }
}

async fn decide(
    repository: &Repository,
    manifests: &Manifests<'_>,
    scope: Scope<'_>,
) -> Result<BTreeMap<Name, Verdict>> {
    let initial_verdict = |manifest: &Option<Backup<'_>>| match manifest {
        Some(_) => Verdict::Keep,
        None => Verdict::KeepCorrupt,
    };
    let verdicts = manifests
        .iter()
        .map(|(name, manifest)| (name.clone(), initial_verdict(manifest)));
    let mut verdicts: BTreeMap<Name, Verdict> = verdicts.collect();
    let mut verifier = Verifier::new(repository);
    let (retention, cluster_filter) = match scope {
        Scope::Expired(retention, cluster) => (Some(retention), cluster),
        Scope::ReplacedBy(retention, name) => {
            verifier = Verifier::after_backup(repository, name);
            (Some(retention), Some(&*name.cluster))
        }
        Scope::Cluster { id, .. } => (None, Some(id)),
    };
    let names = manifests
        .keys()
        .filter(|name| cluster_filter.is_none_or(|cluster| name.belongs_to(cluster)));
    let clusters: BTreeSet<&str> = names.map(|name| &*name.cluster).collect();
    ensure!(
        cluster_filter.is_none() || !clusters.is_empty(),
        "this repository has no backup of that cluster; see `roost backup list`"
    );
    for cluster in clusters {
        let newest_first = manifests.keys().rev();
        let cluster_backups: Vec<&Name> = newest_first
            .clone()
            .filter(|name| name.belongs_to(cluster))
            .collect();
        match retention {
            Some(retention) if retention == Retention::default() => {}
            Some(retention) => {
                let kept = retention.select(&cluster_backups, &mut verifier).await?;
                for name in cluster_backups {
                    verdicts.insert(name.clone(), *kept.get(name).unwrap_or(&Verdict::Delete));
                }
            }
            None => {
                let newer_backups: Vec<&Name> = newest_first
                    .take_while(|name| *name > cluster_backups[0])
                    .collect();
                let is_forced = matches!(scope, Scope::Cluster { force: true, .. });
                ensure!(
                    is_forced || newer_backups.is_empty() || has_successor(&newer_backups),
                    "nothing was deleted: that cluster may still be running, because the backups \
                     after {} do not yet span two days for any other cluster. Check the id against \
                     `roost status`. If that cluster has been shut down permanently, try again \
                     after two days of backups, or add --force",
                    cluster_backups[0]
                );
                ensure!(
                    verifier.first_intact(newer_backups).await?.is_some(),
                    "nothing was deleted, because no other cluster has a newer, intact backup"
                );
                verdicts.extend(
                    cluster_backups
                        .into_iter()
                        .map(|name| (name.clone(), Verdict::Delete)),
                );
            }
        }
    }
    Ok(verdicts)
}

/// Returns whether the backups of any one cluster in `newest_first` span [`SUCCESSOR_SPAN_S`].
/// Timestamps are compared only within a cluster, so skew between hosts has no effect.
fn has_successor(newest_first: &[&Name]) -> bool {
    let mut latest_times = BTreeMap::new();
    newest_first.iter().any(|name| {
        let latest_s = *latest_times.entry(&name.cluster).or_insert(name.time_s);
        latest_s >= name.time_s + SUCCESSOR_SPAN_S
    })
}

/// Returns the files that no remaining backup references, with their sizes. Returns `None` if a
/// remaining backup's manifest or file list is unreadable, because it may still be recoverable from
/// another copy of the repository.
async fn unused_files(
    repository: &Repository,
    manifests: &Manifests<'_>,
    verdicts: &BTreeMap<Name, Verdict>,
) -> Result<Option<BTreeMap<String, u64>>> {
    let kept = manifests
        .iter()
        .filter(|(name, _)| verdicts[*name] != Verdict::Delete);
    let Some(kept): Option<Vec<&Backup<'_>>> = kept.map(|(_, it)| it.as_ref()).collect() else {
        return Ok(None);
    };
    // A file's partition and its shard agree in their low bits, so one slice of the repository is
    // held in memory at a time.
    let counts = kept.iter().map(|it| it.manifest.shards.len() as u32);
    let slices = 1 << counts.fold(PARTITIONS, u32::min).max(1).ilog2();
    let mut unused = BTreeMap::new();
    for slice in 0..slices {
        let listings = (slice..PARTITIONS).step_by(slices as usize);
        let listings = listings.map(async |it| repository.list(&partition_directory(it)).await);
        let listings = stream::iter(listings).buffer_unordered(FILE_CONCURRENCY);
        let mut files: BTreeMap<String, u64> = listings.try_concat().await?;
        for backup in &kept {
            for shard in (slice as usize..backup.manifest.shards.len()).step_by(slices as usize) {
                let Some(list) = none_if_corrupt(backup.shard(shard)?.read_file_list().await)?
                else {
                    return Ok(None);
                };
                // Ignore the status: another run may have copied a file that this backup could not.
                for file in list {
                    ensure!(
                        BlobId::parse(&file.id).is_some_and(|id| id.partition() % slices == slice),
                        "nothing was deleted, because {} lists a file in the wrong shard",
                        backup.name
                    );
                    files.remove(&file_object(&file.id));
                }
            }
        }
        unused.append(&mut files);
    }
    Ok(Some(unused))
}
