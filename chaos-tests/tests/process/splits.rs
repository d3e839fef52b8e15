//! Tests for `roost shard double`. The `shard-split` chaos scenario runs it under load.

use std::fs;

use anyhow::{Result, ensure};
use roost_chaos_tests::backups::Backups;
use roost_chaos_tests::cli_runner;
use roost_chaos_tests::test_cluster::{Setup, TestCluster};

use crate::backups::{account_client, receive, restore, send, upload};
use crate::media::file_content;
use crate::{ANN, BOB, CAROL};

const FILE_BYTES: usize = 300_000;

/// Queues, files and logins survive two doublings and a restart. A backup from before the splits can
/// still be restored, and the removal of a device on a child shard is replayed onto it.
#[tokio::test]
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
