//! Runs random sequences of backups, faults and prunes against a fake cluster, and compares the
//! results with the objects in the repository.

#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{Stream, stream};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use ring::digest::{SHA256, digest};
use roost_admin_client::AdminError;
use roost_base::auth::ClusterSecret;
use roost_client::{Code, ServerError};
use roost_cluster::blobs::BlobId;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{BackupSnapshot, ShardSnapshot, SnapshotHolder};
use roost_proto::storage::{ManifestFile, ShardLocation, ShardManifest};
use tempfile::NamedTempFile;

use super::copy::copy_files;
use super::repository::{BACKUPS, FILES, manifest_object};
use super::tests::{DAY_MS, ORIGINAL_CLUSTER, corrupt, prune, repository};
use super::write::{self, Writer};
use super::*;

const SECRET: [u8; 32] = [7; 32];

#[derive(Default)]
struct Cluster {
    splits: u32,
    time_ms: u64,
    has_bucket: bool,
    /// Whether each file is readable, by id. A file's content is its id.
    files: BTreeMap<String, bool>,
    /// Whether the unreadable files are known to be lost, as opposed to being in an outage.
    has_confirmed_losses: bool,
    /// Time that it takes to find that a file is unreadable.
    failure_delay: Duration,
    /// The node, if any, that fails each upload just before it would finish.
    failing_node: Option<String>,
    /// Number of requests after which the job is aborted.
    requests_left: Cell<u32>,
}

impl Cluster {
    fn is_lost(&self, id: &str) -> bool {
        self.has_confirmed_losses && !self.files[id]
    }

    fn count_request(&self) -> Result<()> {
        ensure!(self.requests_left.get() > 0, "aborted");
        self.requests_left.update(|count| count - 1);
        Ok(())
    }
}

impl write::Cluster for Cluster {
    async fn take_snapshot(&self) -> Result<BackupSnapshot> {
        let shards = 1 << self.splits;
        let holder = |node: u8| SnapshotHolder {
            node: node.to_string(),
            name: node.to_string(),
            shards: (0..shards).collect(),
        };
        Ok(BackupSnapshot {
            time_ms: self.time_ms,
            cluster_id: ORIGINAL_CLUSTER.into(),
            shards,
            holders: (0..3).map(holder).collect(),
            secret_fingerprint: ClusterSecret::new(&SECRET).fingerprint(),
            ..BackupSnapshot::default()
        })
    }

    async fn keep_snapshot(&self, _: u64, _: bool) {}

    async fn copy(
        &self,
        snapshot: ShardSnapshot,
        _: &ShardLocation,
        objects: &ShardObjects,
    ) -> Result<ShardManifest> {
        self.count_request()?;
        let shard_of = |id: &str| BlobId::parse(id).unwrap().partition() % (1 << self.splits);
        let ids = self
            .files
            .keys()
            .filter(|id| shard_of(id) == snapshot.shard);
        let files = ids.map(|id| ManifestFile {
            id: id.clone(),
            size: id.len() as u64,
            digest: Bytes::copy_from_slice(digest(&SHA256, id.as_bytes()).as_ref()),
            is_in_bucket: self.has_bucket && !self.is_lost(id),
            is_lost: self.is_lost(id),
            ..ManifestFile::default()
        });
        let mut files = Vec::from_iter(files);
        let rows = stream::iter([Ok("rows".into())]);
        let manifest = ShardManifest {
            state_bytes: objects.repository.write(&objects.names[0], rows).await?,
            new_file_bytes: copy_files(self, objects, &mut files).await?,
            files: Some(objects.write_file_list(&files).await?),
            ..ShardManifest::default()
        };
        if self.failing_node == Some(snapshot.node) {
            return Err(AdminError::Rejected(ServerError::new(Code::NotFound, "")).into());
        }
        Ok(manifest)
    }

    fn warn(&self, _: &anyhow::Error) {}
}

impl Source for Cluster {
    async fn read(&self, part: Part) -> Result<impl Stream<Item = Result<Bytes>>> {
        let Part::File(file) = part else {
            unreachable!("only files are read through this trait");
        };
        self.count_request()?;
        if !self.files[&file.id] {
            tokio::time::sleep(self.failure_delay).await;
            return Err(AdminError::Rejected(ServerError::new(Code::NotDelivered, "")).into());
        }
        Ok(stream::iter([Ok(file.id.into())]))
    }

    fn warn(&self, _: &anyhow::Error) {}
}

/// The expected contents of a backup.
struct Expected {
    /// The file ids in its snapshots.
    referenced: BTreeSet<String>,
    /// The objects and file ids without which it is not intact.
    required: BTreeSet<String>,
    /// The file ids that neither the cluster nor the repository could provide.
    absent: BTreeSet<String>,
    /// The object that lists each of those files.
    lists: BTreeMap<String, String>,
}

struct World {
    cluster: Cluster,
    repository: Repository,
    secret_file: NamedTempFile,
    backups: BTreeMap<Name, Expected>,
}

impl World {
    fn new(has_bucket: bool) -> Self {
        let secret_file = NamedTempFile::new().unwrap();
        std::fs::write(&secret_file, SECRET).unwrap();
        Self {
            cluster: Cluster {
                has_bucket,
                ..Cluster::default()
            },
            repository: repository(),
            secret_file,
            backups: BTreeMap::new(),
        }
    }

    /// Returns the undamaged objects, with files given by their ids. [`corrupt`] leaves an object
    /// that is shorter than any valid one.
    async fn undamaged(&self) -> BTreeSet<String> {
        let files = self.repository.list(FILES).await.unwrap().into_iter();
        files
            .map(|(object, bytes)| (object.rsplit('/').next().unwrap().to_owned(), bytes))
            .chain(self.repository.list(BACKUPS).await.unwrap())
            .filter_map(|(object, bytes)| (bytes > 32).then_some(object))
            .collect()
    }

    /// Returns the backups that should be intact, newest first.
    async fn intact(&self) -> Vec<Name> {
        let undamaged = self.undamaged().await;
        let backups = self.backups.iter().rev();
        let intact = backups.filter(|(_, backup)| backup.required.is_subset(&undamaged));
        intact.map(|(name, _)| name.clone()).collect()
    }

    /// Writes a backup, and returns its name, whether it is intact, and its shards' objects.
    async fn write(&self, requests_max: u32) -> Result<(Name, bool, Vec<[String; 2]>)> {
        self.cluster.requests_left.set(requests_max);
        let write = async |lock: &Lock| {
            let writer = Writer {
                cluster: &self.cluster,
                repository: &self.repository,
                lock,
            };
            let backup = writer
                .write(ORIGINAL_CLUSTER, self.secret_file.path())
                .await?;
            let shards = 0..backup.manifest.shards.len();
            let objects = shards.map(|it| backup.shard(it).unwrap().names).collect();
            Ok((
                backup.name,
                file_totals(&backup.manifest).missing == 0,
                objects,
            ))
        };
        self.repository.with_lock(write).await
    }

    /// Runs a backup job, and returns whether it succeeded.
    async fn back_up(&mut self, retention: Retention, requests_max: u32) -> bool {
        self.cluster.time_ms += DAY_MS / 3;
        let undamaged = self.undamaged().await;
        let Ok((name, is_intact, objects)) = self.write(requests_max).await else {
            assert_eq!(self.cluster.requests_left.get(), 0);
            return false;
        };
        let referenced: BTreeSet<_> = self.cluster.files.keys().cloned().collect();
        let mut absent = &referenced - &undamaged;
        absent.retain(|id| !self.cluster.files[id]);
        let mut required = referenced.clone();
        let mut older = self.backups.iter();
        if let Some((_, last)) = older.rfind(|(it, _)| undamaged.contains(&manifest_object(it))) {
            let absent_twice = &absent & &last.absent;
            let is_known = |id| absent_twice.contains(id) && undamaged.contains(&last.lists[id]);
            let excused = absent
                .iter()
                .filter(|id| is_known(*id) && self.cluster.is_lost(id));
            required = &required - &excused.cloned().collect();
        }
        assert_eq!(is_intact, required.is_disjoint(&absent), "result of {name}");
        required.insert(manifest_object(&name));
        required.extend(objects.concat());
        let list = |id: &String| {
            let shard = BlobId::parse(id).unwrap().partition() as usize % objects.len();
            (id.clone(), objects[shard][1].clone())
        };
        self.backups.insert(
            name.clone(),
            Expected {
                lists: absent.iter().map(list).collect(),
                referenced,
                required,
                absent,
            },
        );
        if is_intact {
            self.prune(retention, Scope::ReplacedBy(retention, &name))
                .await;
        }
        is_intact
    }

    async fn prune(&mut self, retention: Retention, scope: Scope<'_>) {
        let intact = self.intact().await;
        let undamaged = self.undamaged().await;
        prune(&self.repository, scope).await;
        let kept = self.intact().await;
        let mut dailies = intact.clone();
        dailies.dedup_by_key(|name| name.day());
        let newest = intact.iter().take(retention.last.max(1));
        for name in newest.chain(dailies.iter().take(retention.daily)) {
            assert!(kept.contains(name), "deleted the intact backup {name}");
        }
        let names = self.repository.list_backups().await.unwrap();
        self.backups.retain(|name, _| names.contains(name));
        let deleted = &undamaged - &self.undamaged().await;
        for (name, backup) in &self.backups {
            assert!(
                backup.referenced.is_disjoint(&deleted),
                "deleted a file of {name}"
            );
        }
    }

    /// Checks the verification that `verify`, `restore` and `list` use.
    async fn check_verification(&self) {
        let intact = self.intact().await;
        let undamaged = self.undamaged().await;
        let mut listing = Verifier::from_listing(&self.repository).await.unwrap();
        for name in self.repository.list_backups().await.unwrap() {
            let is_intact = intact.contains(&name);
            assert!(!is_intact || listing.is_intact(&name).await.unwrap());
            let Ok(mut backup) = Backup::open(&self.repository, name).await else {
                assert!(!is_intact);
                continue;
            };
            let damage = backup.verify().await.unwrap();
            assert_eq!(damage.is_empty(), is_intact);
            if damage.snapshots.is_empty() {
                let stored = &self.backups[&backup.name].referenced & &undamaged;
                assert_eq!(file_totals(&backup.manifest).stored, stored.len() as u64);
            }
        }
    }

    async fn step(&mut self, random: &mut SmallRng) {
        let retention = Retention {
            last: random.random_range(0..4),
            daily: random.random_range(0..3),
            weekly: random.random_range(0..2),
        };
        self.cluster.has_confirmed_losses = random.random();
        self.cluster.failing_node = Some(random.random_range(0..6).to_string());
        let files = &mut self.cluster.files;
        match random.random_range(0..14) {
            0..3 => _ = files.insert(format!("{:032x}", random.random::<u128>()), random.random()),
            3 => files.retain(|_, _| random.random_bool(0.7)),
            4 => files
                .values_mut()
                .for_each(|is_readable| *is_readable = random.random()),
            5 => self.cluster.splits = (self.cluster.splits + 1).min(2),
            6 | 7 => {
                let directory = if random.random() { FILES } else { BACKUPS };
                let objects = self.repository.list(directory).await.unwrap();
                match objects.keys().choose(random) {
                    Some(object) if random.random() => corrupt(&self.repository, object).await,
                    Some(object) => self.repository.delete(object).await.unwrap(),
                    None => {}
                }
            }
            8 => self.prune(retention, Scope::Expired(retention, None)).await,
            9 => self.check_verification().await,
            10 => _ = self.back_up(retention, random.random_range(0..6)).await,
            _ => _ = self.back_up(retention, u32::MAX).await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn intact_backups_and_referenced_files_survive_any_sequence() {
    for seed in (0..40).map(|run| roost_state::testing::seed().wrapping_add(run)) {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut world = World::new(random.random());
        for _ in 0..50 {
            world.step(&mut random).await;
        }
        world.check_verification().await;
        // Whatever was lost, one retry is enough to resume backups and retention.
        world.cluster.has_confirmed_losses = true;
        let keep_one = Retention {
            last: 1,
            ..Retention::default()
        };
        assert!(world.back_up(keep_one, u32::MAX).await || world.back_up(keep_one, u32::MAX).await);
        assert_eq!(world.repository.list_backups().await.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_files_in_a_bucket_never_hide_a_readable_one() {
    // Reads fail either immediately or with a timeout, which makes a backup skip files.
    for delay_s in [0, 5] {
        let mut world = World::new(true);
        world.cluster.failure_delay = Duration::from_secs(delay_s);
        world.cluster.files = (0..=200)
            .map(|it| (format!("{it:032x}"), it == 200))
            .collect();
        for _ in 0..3 {
            assert!(!world.write(u32::MAX).await.unwrap().1);
        }
        world.cluster.has_confirmed_losses = true;
        assert!(world.write(u32::MAX).await.unwrap().1);
        assert_eq!(world.repository.list(FILES).await.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn file_copied_later_is_kept_for_the_backup_that_missed_it() {
    let mut world = World::new(false);
    let keep_all = Retention::default();
    for is_readable in [false, true] {
        world.cluster.files.insert("a".repeat(32), is_readable);
        assert_eq!(world.back_up(keep_all, u32::MAX).await, is_readable);
    }
    let (later, _) = world.backups.pop_last().unwrap();
    for object in world.repository.list(BACKUPS).await.unwrap().into_keys() {
        if object.contains(&later.to_string()) {
            world.repository.delete(&object).await.unwrap();
        }
    }
    world.prune(keep_all, Scope::Expired(keep_all, None)).await;
    assert_eq!(world.intact().await.len(), 1);
}
