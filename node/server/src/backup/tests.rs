//! Tests with in-memory and on-disk repositories. Backup and restore of real clusters is tested in
//! `tests/integration/process/backups.rs`.

#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use roost_base::config::Token;
use roost_proto::storage::{BackupManifest, ManifestFile, ShardManifest};
use tokio::time::{sleep, timeout};

use super::repository::{
    BACKUPS, FILES, file_object, finished_object, manifest_object, shard_objects,
};
use super::*;

pub(super) const DAY_MS: u64 = 86_400_000;
/// A Monday, in days since the Unix epoch.
const MONDAY: u64 = 20_003;
pub(super) const ORIGINAL_CLUSTER: &str = "11111111-real";
const CLONED_CLUSTER: &str = "22222222-copy";

fn key() -> Key {
    Key::parse(Token::generate().reveal()).unwrap()
}

pub(super) fn repository() -> Repository {
    Repository::new(Arc::new(InMemory::new()), key())
}

fn retention_scope(last: usize, daily: usize, weekly: usize) -> Scope<'static> {
    Scope::Expired(
        Retention {
            last,
            daily,
            weekly,
        },
        None,
    )
}

fn frames() -> impl Stream<Item = anyhow::Result<Bytes>> {
    stream::iter([Ok(Bytes::from_static(b"bytes"))])
}

fn shard_object(name: &Name, shard: u32) -> String {
    shard_objects(name, shard, 0)[0].clone()
}

pub(super) async fn corrupt(repository: &Repository, object: &str) {
    let bytes = Bytes::from_static(b"damaged").into();
    repository.store.put(&object.into(), bytes).await.unwrap();
}

fn file(id: &str) -> ManifestFile {
    ManifestFile {
        id: format!("{id:0>32}"),
        size: 5,
        ..ManifestFile::default()
    }
}

/// Writes the next backup, with one shard and these files.
async fn write_backup(repository: &Repository, cluster: &str, day: u64, files: &[&str]) -> Name {
    let sequence = repository
        .list_backups()
        .await
        .unwrap()
        .pop()
        .map_or(1, |last| last.sequence + 1);
    let name = Name::new(sequence, day * DAY_MS, cluster);
    let mut backup = Backup {
        repository,
        name: name.clone(),
        manifest: BackupManifest {
            key: vec![1; 32].into(),
            shards: vec![ShardManifest::default()],
            ..BackupManifest::default()
        },
    };
    let objects = backup.shard(0).unwrap();
    let shard = &mut backup.manifest.shards[0];
    let files: Vec<_> = files.iter().map(|id| file(id)).collect();
    for file in &files {
        objects.write_file(file, frames()).await.unwrap();
    }
    shard.state_bytes = objects
        .repository
        .write(&objects.names[0], frames())
        .await
        .unwrap();
    shard.files = Some(objects.write_file_list(&files).await.unwrap());
    repository
        .write_manifest(&name, &backup.manifest)
        .await
        .unwrap();
    name
}

/// Prunes the repository and returns the sequence numbers of the remaining backups.
pub(super) async fn prune(repository: &Repository, scope: Scope<'_>) -> Vec<u64> {
    let result = repository.with_lock(async |lock| {
        Plan::new(repository, scope)
            .await?
            .execute(repository, lock)
            .await
    });
    result.await.unwrap();
    let remaining = repository.list_backups().await.unwrap();
    remaining.iter().map(|name| name.sequence).collect()
}

async fn list_files(repository: &Repository) -> Vec<String> {
    let files = repository.list(FILES).await.unwrap().into_keys();
    files
        .map(|file| file.replace("files/", "").replace(['0', '/'], ""))
        .collect()
}

#[tokio::test]
async fn prune_deletes_expired_and_incomplete_backups_and_unreferenced_files() {
    let repository = repository();
    write_backup(&repository, ORIGINAL_CLUSTER, 1, &["a", "b"]).await;
    write_backup(&repository, ORIGINAL_CLUSTER, 2, &["b"]).await;
    write_backup(&repository, ORIGINAL_CLUSTER, 3, &["d"]).await;
    let failed = write_backup(&repository, ORIGINAL_CLUSTER, 4, &["c"]).await;
    repository.delete(&finished_object(&failed)).await.unwrap();
    repository.delete(&manifest_object(&failed)).await.unwrap();

    let plan = Plan::new(&repository, retention_scope(2, 0, 0))
        .await
        .unwrap();
    assert_eq!(
        (plan.backups[&failed], plan.file_count),
        (Verdict::DeleteIncomplete, 2)
    );
    assert_eq!(
        list_files(&repository).await.len(),
        4,
        "planning must not delete anything"
    );
    assert_eq!(
        prune(&repository, retention_scope(0, 0, 0)).await,
        [1, 2, 3]
    );
    assert_eq!(prune(&repository, retention_scope(2, 0, 0)).await, [2, 3]);
    assert_eq!(repository.list(BACKUPS).await.unwrap().len(), 8);
    assert_eq!(list_files(&repository).await, ["b", "d"]);
}

#[tokio::test]
async fn retries_do_not_evict_daily_or_weekly_backups() {
    let repository = repository();
    for day in (MONDAY..MONDAY + 16).chain([MONDAY + 15; 7]) {
        write_backup(&repository, ORIGINAL_CLUSTER, day, &[]).await;
    }
    // Keeps the last backup from each of the two Sundays, the final Monday and the final Tuesday.
    assert_eq!(
        prune(&repository, retention_scope(0, 2, 3)).await,
        [7, 14, 15, 23]
    );
}

#[tokio::test]
async fn misdated_backup_neither_hides_nor_outlives_later_ones() {
    let repository = repository();
    for day in [100, 9_000, 101, 102] {
        write_backup(&repository, ORIGINAL_CLUSTER, day, &[]).await;
    }
    assert_eq!(repository.select(None, None).await.unwrap()[0].sequence, 4);
    assert_eq!(prune(&repository, retention_scope(0, 2, 0)).await, [3, 4]);
}

#[tokio::test]
async fn corrupt_backup_does_not_evict_intact_one_and_eventually_expires() {
    for part in 0..4 {
        let repository = repository();
        write_backup(&repository, ORIGINAL_CLUSTER, 1, &[]).await;
        write_backup(&repository, ORIGINAL_CLUSTER, 2, &["a"]).await;
        let name = write_backup(&repository, ORIGINAL_CLUSTER, 3, &["b"]).await;
        let objects = [
            manifest_object(&name),
            shard_object(&name, 0),
            shard_objects(&name, 0, 0)[1].clone(),
            file_object(&file("b").id),
        ];
        corrupt(&repository, &objects[part]).await;
        assert_eq!(prune(&repository, retention_scope(1, 0, 0)).await, [2, 3]);
        assert!(list_files(&repository).await.contains(&"a".to_owned()));
        write_backup(&repository, ORIGINAL_CLUSTER, 4, &[]).await;
        assert_eq!(prune(&repository, retention_scope(1, 0, 0)).await, [4]);
    }
}

#[tokio::test]
async fn corrupt_shared_file_does_not_expire_backups_early() {
    let repository = repository();
    for day in 1..=2 {
        write_backup(&repository, ORIGINAL_CLUSTER, day, &["a"]).await;
    }
    corrupt(&repository, &file_object(&file("a").id)).await;
    write_backup(&repository, ORIGINAL_CLUSTER, 3, &[]).await;
    assert_eq!(
        prune(&repository, retention_scope(0, 3, 0)).await,
        [1, 2, 3]
    );
}

/// Otherwise, `roost restore --without-lost-files` would drop files that the repository still has.
#[tokio::test]
async fn read_error_is_not_mistaken_for_damage() {
    let directory = tempfile::tempdir().unwrap();
    let key = key();
    let location = directory.path().to_str().unwrap();
    Repository::init(location, key.clone()).await.unwrap();
    let repository = Repository::open(location, key).await.unwrap();
    let name = write_backup(&repository, ORIGINAL_CLUSTER, 1, &["a"]).await;
    let path = directory.path().join(file_object(&file("a").id));
    std::fs::remove_file(&path).unwrap();
    // Unlike missing permissions, a symlink loop also causes an error for root.
    std::os::unix::fs::symlink(&path, &path).unwrap();
    let mut backup = Backup::open(&repository, name).await.unwrap();
    assert!(backup.verify().await.is_err());
}

#[tokio::test]
async fn prune_deletes_nothing_without_intact_backup() {
    let repository = repository();
    for day in 1..=3 {
        let name = write_backup(&repository, ORIGINAL_CLUSTER, day, &["a"]).await;
        corrupt(&repository, &shard_object(&name, 0)).await;
    }
    assert_eq!(
        prune(&repository, retention_scope(1, 0, 0)).await,
        [1, 2, 3]
    );
}

#[tokio::test]
async fn partially_copied_repository_keeps_and_lists_all_backups() {
    let repository = repository();
    repository
        .write(&file_object(&file("c").id), frames())
        .await
        .unwrap();
    prune(&repository, retention_scope(1, 0, 0)).await;
    write_backup(&repository, ORIGINAL_CLUSTER, 1, &["a"]).await;
    let newest = write_backup(&repository, ORIGINAL_CLUSTER, 2, &["b"]).await;
    repository.delete(&manifest_object(&newest)).await.unwrap();
    assert_eq!(prune(&repository, retention_scope(1, 0, 0)).await, [1, 2]);
    assert_eq!(list_files(&repository).await, ["a", "b", "c"]);
    assert_eq!(repository.select(None, None).await.unwrap(), [newest]);
}

#[tokio::test]
async fn retention_is_per_cluster() {
    let repository = repository();
    write_backup(&repository, ORIGINAL_CLUSTER, 1, &["a"]).await;
    write_backup(&repository, ORIGINAL_CLUSTER, 2, &["b"]).await;
    write_backup(&repository, CLONED_CLUSTER, 3, &[]).await;
    let newest = write_backup(&repository, CLONED_CLUSTER, 4, &[]).await;
    let retention = Retention {
        last: 1,
        ..Retention::default()
    };
    assert_eq!(
        prune(&repository, Scope::ReplacedBy(retention, &newest)).await,
        [1, 2, 4]
    );
    assert_eq!(list_files(&repository).await, ["a", "b"]);
    assert_eq!(repository.select(None, None).await.unwrap().len(), 2);

    let scope = Scope::Cluster {
        id: CLONED_CLUSTER,
        force: true,
    };
    assert!(Plan::new(&repository, scope).await.is_err());
    write_backup(&repository, ORIGINAL_CLUSTER, 5, &[]).await;
    assert_eq!(prune(&repository, scope).await, [1, 2, 5]);
}

#[tokio::test]
async fn deleting_a_cluster_requires_two_days_of_newer_backups_despite_clock_skew() {
    let scope = Scope::Cluster {
        id: ORIGINAL_CLUSTER,
        force: false,
    };
    for first_day in [MONDAY - 30, MONDAY, MONDAY + 30] {
        let repository = repository();
        let is_rejected = async || {
            let plan = Plan::new(&repository, scope).await;
            plan.is_err_and(|error| error.to_string().contains("may still be running"))
        };
        // This backup does not count, because the original cluster was still running afterward.
        write_backup(&repository, CLONED_CLUSTER, first_day - 5, &[]).await;
        write_backup(&repository, ORIGINAL_CLUSTER, MONDAY, &[]).await;
        let error = Plan::new(&repository, scope).await.unwrap_err().to_string();
        assert!(!error.contains("--force"), "it would not help: {error}");
        write_backup(&repository, CLONED_CLUSTER, first_day, &[]).await;
        assert!(is_rejected().await, "after one backup");
        write_backup(&repository, "33333333-copy", first_day + 9, &[]).await;
        assert!(is_rejected().await, "after backups of two clusters");
        write_backup(&repository, CLONED_CLUSTER, first_day + 1, &[]).await;
        assert!(is_rejected().await, "after one day");
        write_backup(&repository, CLONED_CLUSTER, first_day + 2, &[]).await;
        assert_eq!(prune(&repository, scope).await, [1, 3, 4, 5, 6]);
    }
}

#[tokio::test(start_paused = true)]
async fn lease_is_exclusive_until_released_or_stale() {
    let repository = repository();
    let holders = Cell::new(0);
    let hold = async |lock: &Lock| {
        assert_eq!(holders.replace(1), 0);
        sleep(Duration::from_secs(200)).await;
        holders.set(0);
        lock.ensure_held()
    };
    let (first, second) = tokio::join!(repository.with_lock(hold), repository.with_lock(hold));
    first.and(second).unwrap();

    let interrupted_result = timeout(Duration::from_secs(1), repository.with_lock(hold)).await;
    assert!(interrupted_result.is_err());
    holders.set(0);
    repository.with_lock(hold).await.unwrap();
}

#[tokio::test]
async fn only_init_creates_repository_and_open_survives_lost_config() {
    let parent = tempfile::tempdir().unwrap();
    let key = key();
    let path = |name: &str| parent.path().join(name).display().to_string();
    for location in [path("typo"), path(""), "s3:/bucket/path".to_owned()] {
        assert!(
            Repository::open(&location, key.clone()).await.is_err(),
            "{location}"
        );
    }
    for location in [path("unmounted/backups"), "s3:/bucket/path".to_owned()] {
        assert!(
            Repository::init(&location, key.clone()).await.is_err(),
            "{location}"
        );
    }
    assert_eq!(parent.path().read_dir().unwrap().count(), 0);

    let location = path("backups");
    Repository::init(&location, key.clone()).await.unwrap();
    let repository = Repository::open(&location, key.clone()).await.unwrap();
    write_backup(&repository, ORIGINAL_CLUSTER, 1, &[]).await;
    for _ in 0..2 {
        assert!(Repository::open(&location, self::key()).await.is_err());
        assert!(Repository::init(&location, self::key()).await.is_err());
        repository.delete("config").await.unwrap();
        assert!(Repository::open(&location, key.clone()).await.is_ok());
    }
}

#[tokio::test]
async fn prune_ignores_unrelated_files_in_shared_directory() {
    let directory = tempfile::tempdir().unwrap();
    let key = key();
    let location = directory.path().to_str().unwrap();
    Repository::init(location, key.clone()).await.unwrap();
    let repository = Repository::open(location, key).await.unwrap();
    let temporary = format!("files/00/{:0>32}#1", "a");
    let names = [
        "files/photos/a.jpg",
        "files/00/b#1",
        "backups/1960-db.sql",
        "backups/1960/contents",
        &temporary,
    ];
    for name in names {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::File::create(path).unwrap();
    }
    write_backup(&repository, ORIGINAL_CLUSTER, 1, &[]).await;
    prune(&repository, retention_scope(1, 0, 0)).await;
    for name in names {
        assert_eq!(
            directory.path().join(name).exists(),
            name != temporary,
            "{name}"
        );
    }
}

#[test]
fn replay_rejects_invalid_lines() {
    for invalid in [
        r#"{"command":"remove-acount","account":"+4915100000001"}"#,
        r#"{"command":"remove-account"}"#,
        r#"{"command":"remove-account","account":"+4915100000001","name":"tablet"}"#,
        r#"{"command":"remove-account","account":"+4915100000001","device":2}"#,
        "",
        r#"{"command":"remove-device","account":"+4915100000001"}"#,
        r#"{"command":"block","account":"+4915100000001","peer":"+4915100000002"}"#,
    ] {
        assert!(
            audit_log_replay::Replay::default()
                .add("list", invalid)
                .is_err(),
            "{invalid}"
        );
    }
}
