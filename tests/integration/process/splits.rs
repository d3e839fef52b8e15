//! Tests for `roost shard double`. The `shard-split` chaos scenario runs it under load.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_dev_cluster::Overrides;
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, TestCluster, list_files, with_timeout};

use crate::backups::{account_client, receive, restore, send, upload};
use crate::media::{count_copies, file_content};
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const FILE_BYTES: usize = 300_000;

/// Queues, files and logins survive two doublings and a restart. A backup from before the splits
/// can still be restored, and the removal of a device on a child shard is replayed onto it.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn doubling_keeps_messages_files_and_backups() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(1).shards(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let mut laptops = Vec::new();
    for user in [ANN, BOB, CAROL] {
        laptops.push(cluster.add_device(user, "laptop").await?);
    }
    let file = upload(&cluster, &ann, FILE_BYTES).await?;
    send(&cluster, &ann, BOB, "before").await?;
    let backups = Backups::create(&cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;

    let cli = cli_runner::Cli::new(&cluster.local, cluster.directory())?;
    for last_line in ["2 of 2 shards\n", "4 of 4 shards\n"] {
        let output = cli
            .run(&["shard", "double"])
            .await?
            .expect(cli_runner::OK)?;
        ensure!(output.stdout.ends_with(last_line), "{}", output.stdout);
    }
    cluster.set_shards(4);
    ensure!(
        [ANN, BOB, CAROL]
            .iter()
            .any(|user| cluster.shard_of(user) != 0)
    );
    cluster.kill(1).await?;
    cluster.restart(1).await?;

    send(&cluster, &ann, BOB, "after").await?;
    let (texts, _) = receive(&cluster, &bob, &[], "after").await?;
    ensure!(texts == ["before", "after"], "{texts:?}");
    let directory = tempfile::tempdir()?;
    let reader = account_client(&cluster, &bob)?;
    let path = reader
        .download(ANN, &file, directory.path(), |_, _| ())
        .await?;
    ensure!(fs::read(path)? == file_content(FILE_BYTES));

    for laptop in &laptops {
        cluster.remove_device(laptop).await?;
    }
    let log = directory.path().join("admin.log");
    fs::copy(cluster.local.node(1).data_dir().join("admin.log"), &log)?;
    restore(
        &mut cluster,
        &backups,
        &["--replay", &log.to_string_lossy()],
    )
    .await?;
    let mut devices = Vec::new();
    let admin = cluster.admin()?;
    admin
        .list_accounts(|account| devices.extend(account.devices))
        .await?;
    ensure!(
        devices.iter().all(|device| device.name != "laptop"),
        "{devices:?}"
    );
    cluster.tear_down().await
}

/// `--to` prevents an accidental second doubling, and a new node may be configured with the new
/// shard count.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn doubling_can_be_repeated_and_nodes_can_join_afterward() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(2).shards(1), |config| {
        config.bootstrap_nodes(1)
    })?;
    cluster.restart(1).await?;
    let cli = cli_runner::Cli::new(&cluster.local, cluster.directory())?;
    for (to, code, last_line) in [
        ("4", cli_runner::USAGE, ""),
        ("2", cli_runner::OK, "2 of 2 shards\n"),
        ("2", cli_runner::OK, "the cluster already has 2 shards\n"),
    ] {
        let output = cli.run(&["shard", "double", "--to", to]).await?;
        let output = output.expect(code)?;
        ensure!(output.stdout.ends_with(last_line), "{}", output.stdout);
    }
    let output = cli.run(&["shard", "double", "--cancel"]).await?;
    let stdout = output.expect(cli_runner::OK)?.stdout;
    ensure!(stdout == "no doubling is in progress\n", "{stdout}");
    cluster.set_shards(2);
    "[cluster]\nshards = 2".clone_into(&mut cluster.local.node_mut(2).overrides_mut().toml);
    cluster.restart(2).await?;
    cluster.tear_down().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn cleaner_keeps_the_files_of_moved_users() -> Result<()> {
    ensure!(files_after_cleanup(Overrides::default()).await? == 1);
    Ok(())
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn cleaner_that_ignores_splits_is_detected() -> Result<()> {
    let failpoint = Overrides {
        env: [("ROOST_FAILPOINT".into(), "cleaner-ignores-splits".into())].into(),
        ..Overrides::default()
    };
    ensure!(files_after_cleanup(failpoint).await? == 0);
    Ok(())
}

/// Uploads a file, moves its owner to a child shard, and returns the number of files that remain on
/// disk after the cleaner has run.
async fn files_after_cleanup(overrides: Overrides) -> Result<usize> {
    let setup = Setup::nodes(1)
        .shards(1)
        .toml("[storage]\npurge_deadline_ms = 12000");
    let mut cluster = TestCluster::prepare(setup, |config| config.node(1, overrides))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    cluster.set_shards(2);
    let mut users = (0..100).map(|number| format!("+155501{number:02}"));
    let owner = users.find(|user| cluster.shard_of(user) == 1);
    let owner = cluster
        .add_device(&owner.context("no user moves to the child")?, "phone")
        .await?;
    cluster.add_device(BOB, "phone").await?;
    upload(&cluster, &owner, FILE_BYTES).await?;
    let files = list_files(&cluster.local.node(1).data_dir().join("media"))?;
    let file = files.first().context("the file is not on disk")?;
    let cli = cli_runner::Cli::new(&cluster.local, cluster.directory())?;
    cli.run(&["shard", "double"])
        .await?
        .expect(cli_runner::OK)?;

    // A file without a row is deleted by the cleaner. It is newer than the uploaded file, so its
    // deletion shows that the cleaner has considered both.
    let name = file.file_name().context("the file does not have a name")?;
    let mut name = name.to_string_lossy().into_owned();
    let digit = if name.as_bytes()[20] == b'0' {
        "1"
    } else {
        "0"
    };
    name.replace_range(20..=20, digit);
    let orphan = file.with_file_name(name + ".part");
    fs::write(&orphan, b"orphan")?;
    with_timeout(STEP_TIMEOUT, "the cleaner to delete the orphan", async {
        while orphan.exists() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await?;
    let count = count_copies(&cluster, &[1])?;
    cluster.tear_down().await?;
    Ok(count)
}
