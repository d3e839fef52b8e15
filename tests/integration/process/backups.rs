//! Tests for `roost backup` and `roost restore`. The `backup-restore` chaos scenario runs both
//! under load.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_client::{
    AccountClient, Accounts, AttachOptions, Client, Code, Credentials, Cursor, Error, File,
    Incoming, SendOptions,
};
use roost_proto::admin::OwnedFile;
use roost_test_harness::backups::{Backups, start_empty_nodes};
use roost_test_harness::cli_runner::{Cli, Output};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::{cli_runner, test_cluster};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::media::{Bucket, count_copies, file_content};
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const FILE_BYTES: usize = 300_000;
const MEDIA_BUCKET: &str = "s3://pictures/roost";

fn setup() -> Setup {
    Setup::nodes(1).shards(2)
}

pub(crate) fn account_client(cluster: &TestCluster, device: &Credentials) -> Result<AccountClient> {
    Ok(Accounts::new(cluster.local.client_urls())?.login(device)?)
}

pub(crate) async fn upload(
    cluster: &TestCluster,
    from: &Credentials,
    bytes: usize,
) -> Result<File> {
    let path = cluster.directory().join("video.mp4");
    fs::write(&path, file_content(bytes))?;
    Ok(account_client(cluster, from)?
        .upload(&path, BOB, |_, _| ())
        .await?)
}

pub(crate) async fn send(
    cluster: &TestCluster,
    from: &Credentials,
    to: &str,
    text: &str,
) -> Result<()> {
    let client = Client::connect(cluster.client_options(from))?;
    let response_future = async {
        client
            .send(to, text.to_owned(), SendOptions::default())
            .await?
            .await
    };
    ensure!(
        with_timeout(STEP_TIMEOUT, "a response", response_future)
            .await??
            .is_accepted()
    );
    Ok(())
}

/// Receives and acknowledges messages up to the one with the text `last`. The client resumes from
/// the given cursors, which are ordered newest first. Returns the message texts and the new cursor.
pub(crate) async fn receive(
    cluster: &TestCluster,
    device: &Credentials,
    stored_cursors: &[Cursor],
    last: &str,
) -> Result<(Vec<String>, Cursor)> {
    let attach = AttachOptions {
        cursor: stored_cursors.first().copied(),
        ..AttachOptions::default()
    };
    let mut options = cluster.client_options(device).attach(attach);
    options.seqs_before_jumps = stored_cursors
        .iter()
        .skip(1)
        .map(|cursor| cursor.seq)
        .collect();
    let client = Client::connect(options)?;
    let mut entries = client.entries();
    let mut texts = Vec::new();
    loop {
        let incoming = with_timeout(STEP_TIMEOUT, &format!("message {last:?}"), entries.next())
            .await?
            .context("the client has stopped")?;
        if let Incoming::Delivery(delivery) = &incoming {
            texts.push(String::from_utf8(delivery.envelope.body.to_vec())?);
        }
        if texts.last().is_some_and(|text| text == last) {
            client.ack(incoming.cursor());
            return Ok((texts, client.acked(incoming.cursor()).await?));
        }
    }
}

/// Destroys the cluster, and starts its first node from a backup.
pub(crate) async fn restore(
    cluster: &mut TestCluster,
    backups: &Backups,
    options: &[&str],
) -> Result<Output> {
    cluster.local.kill_all().await?;
    for node in cluster
        .local
        .nodes()
        .iter()
        .filter(|node| node.data_dir().exists())
    {
        fs::remove_dir_all(node.data_dir())?;
    }
    let output = backups
        .restore(cluster.local.node(1), options)
        .await?
        .expect(cli_runner::OK)?;
    cluster.restart(1).await?;
    Ok(output)
}

fn list_objects(backups: &Backups, directory: &str) -> Result<Vec<PathBuf>> {
    test_cluster::list_files(&Path::new(&backups.location).join(directory))
}

/// A restore brings back queued messages, and `--replay` reapplies removals made after the backup.
/// A device receives every new message, even if it has already seen seqs higher than those in the
/// backup. Restoring the same backup again must not reuse the seqs assigned after the first
/// restore.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn restore_keeps_queued_messages_and_never_reuses_a_seq() -> Result<()> {
    let mut cluster = TestCluster::start(setup()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let stolen_device = cluster.add_device(ANN, "laptop").await?;
    let carol = cluster.add_device(CAROL, "phone").await?;
    let file = upload(&cluster, &ann, FILE_BYTES).await?;
    send(&cluster, &ann, BOB, "read since").await?;
    send(&cluster, &ann, CAROL, "waits").await?;
    let backups = Backups::create(&cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    poll_until(STEP_TIMEOUT, "the backup age metric", async || {
        cluster.metric(1, "roost_node_backup_age_seconds").await
    })
    .await?;
    for object in list_objects(&backups, "")? {
        let text = String::from_utf8_lossy(&fs::read(&object)?).into_owned();
        ensure!(
            !text.contains("waits") && !text.contains(ANN),
            "{} is not encrypted",
            object.display()
        );
    }

    send(&cluster, &ann, BOB, "later").await?;
    let mut cursors = vec![receive(&cluster, &bob, &[], "later").await?.1];
    // The replay must not go by the name, which the thief can change.
    let thief = account_client(&cluster, &stolen_device)?;
    thief.rename_device("laptop", "tablet").await?;
    cluster.admin()?.remove_device(ANN, "tablet").await?;
    let log = fs::read_to_string(cluster.local.node(1).data_dir().join("admin.log"))?;
    ensure!(
        !log.contains(ANN),
        "the audit log contains a phone number: {log}"
    );
    let list = cluster.directory().join("list");
    fs::write(
        &list,
        format!(r#"{log}{{"command":"block","account":"{BOB}","name":"{CAROL}"}}"#),
    )?;

    for new_text in ["after the first restore", "after the second"] {
        let output = restore(
            &mut cluster,
            &backups,
            &["--replay", &list.to_string_lossy()],
        )
        .await?;
        ensure!(
            output.stdout.contains("lines 11-12: replayed"),
            "{}",
            output.stdout
        );
        let rejection = Client::connect(cluster.client_options(&stolen_device))?
            .ready()
            .await;
        ensure!(
            matches!(rejection, Err(Error::Unauthenticated(_))),
            "{rejection:?}"
        );
        send(&cluster, &carol, BOB, "blocked").await?;
        send(&cluster, &ann, BOB, new_text).await?;
        let (texts, cursor) = receive(&cluster, &bob, &cursors, new_text).await?;
        cursors.insert(0, cursor);
        ensure!(texts == [new_text], "{texts:?}");
        ensure!(receive(&cluster, &carol, &[], "waits").await?.0 == ["waits"]);
        let saved_path = account_client(&cluster, &bob)?
            .download(ANN, &file, cluster.directory(), |_, _| ())
            .await?;
        ensure!(
            fs::read(saved_path)? == file_content(FILE_BYTES),
            "the file differs from the original"
        );
    }
    // The restored cluster continues the old cluster's series of backups.
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    cluster.finish().await
}

/// A flipped bit in any object, or a missing object, is detected, and a restore from such a backup
/// writes nothing.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rejects_corrupt_or_incomplete_backup() -> Result<()> {
    let cluster = TestCluster::start(setup()).await?;
    upload(
        &cluster,
        &cluster.add_device(ANN, "phone").await?,
        FILE_BYTES,
    )
    .await?;
    let backups = Backups::create(&cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    let target = TestCluster::prepare(setup(), |config| config)?;
    let node = target.local.node(1);
    let mut objects = [
        list_objects(&backups, "backups")?,
        list_objects(&backups, "files")?,
    ]
    .concat();
    objects.retain(|object| !object.ends_with("finished"));
    ensure!(
        objects.len() == 6,
        "expected two shards, their file lists, a file and the manifest: {objects:?}"
    );
    for object in objects {
        let original = fs::read(&object)?;
        let mut corrupt_bytes = original.clone();
        corrupt_bytes[original.len() / 2] ^= 1;
        for is_missing in [false, true] {
            if is_missing {
                fs::remove_file(&object)?
            } else {
                fs::write(&object, &corrupt_bytes)?
            }
            let output = backups
                .run(&["backup", "verify"], &[])
                .await?
                .expect(cli_runner::REJECTED)?;
            let text = output.stdout + &output.stderr;
            let name = object.strip_prefix(&backups.location)?;
            ensure!(
                text.contains(&*name.to_string_lossy()) || text.contains("no complete backup"),
                "{text}"
            );
            backups
                .restore(node, &[])
                .await?
                .expect(cli_runner::REJECTED)?;
            ensure!(
                test_cluster::list_files(&node.data_dir())?.is_empty(),
                "the failed restore wrote files"
            );
        }
        fs::write(&object, original)?;
    }
    backups
        .run(&["backup", "verify"], &[])
        .await?
        .expect(cli_runner::OK)?;
    backups
        .restore(node, &["--set", "cluster.shards=4"])
        .await?
        .expect(cli_runner::USAGE)?;
    // One corrupt file does not prevent restoring the accounts and messages.
    fs::write(
        list_objects(&backups, "files")?
            .pop()
            .context("the repository has no files")?,
        "x",
    )?;
    let output = backups
        .restore(node, &["--without-lost-files"])
        .await?
        .expect(cli_runner::OK)?;
    ensure!(
        output.stdout.contains("1 file is MISSING"),
        "{}",
        output.stdout
    );
    let output = backups
        .restore(cluster.local.node(1), &[])
        .await?
        .expect(cli_runner::REJECTED)?;
    ensure!(output.stderr.contains("is not empty"), "{}", output.stderr);
    target.tear_down().await?;
    cluster.finish().await
}

/// A file is copied only once, and is deleted from the repository along with the last backup that
/// references it. Running a backup from a newly bootstrapped cluster, or with a different key,
/// never deletes existing backups.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn only_the_owning_cluster_deletes_old_backups() -> Result<()> {
    let mut cluster = TestCluster::start(setup()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let file = upload(&cluster, &ann, FILE_BYTES).await?;
    let backups = Backups::create(&cluster).await?;
    let run_backup =
        async |backups: &Backups| backups.run(&["backup"], &["--keep-last", "2"]).await;
    run_backup(&backups).await?.expect(cli_runner::OK)?;
    let copy = list_objects(&backups, "files")?
        .pop()
        .context("the repository has no files")?;
    let ciphertext = fs::read(&copy)?;
    run_backup(&backups).await?.expect(cli_runner::OK)?;
    ensure!(fs::read(&copy)? == ciphertext, "the file was copied again");
    account_client(&cluster, &bob)?.release(ANN, &file).await?;
    for files in [1, 0] {
        run_backup(&backups).await?.expect(cli_runner::OK)?;
        ensure!(list_objects(&backups, "files")?.len() == files);
    }
    let list = async || {
        anyhow::Ok(
            backups
                .run(&["backup", "list"], &[])
                .await?
                .expect(cli_runner::OK)?
                .stdout,
        )
    };
    let listing = list().await?;
    ensure!(listing.lines().count() == 2, "{listing}");

    let other_key = Backups {
        key_file: Backups::create(&cluster).await?.key_file,
        ..backups.clone()
    };
    run_backup(&other_key).await?.expect(cli_runner::REJECTED)?;
    cluster.kill(1).await?;
    fs::remove_dir_all(cluster.local.node(1).data_dir())?;
    cluster.restart(1).await?;
    run_backup(&backups).await?.expect(cli_runner::REJECTED)?;
    ensure!(list().await? == listing);
    cluster.finish().await
}

/// A copy of the admin token does not give access to the cluster secret, because rotating the token
/// could not undo such a leak. A file that is corrupt in the repository is copied again. A file
/// that the cluster has lost makes one backup fail, but does not block later backups. A lost file
/// that an earlier backup has can be recovered.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn backup_requires_the_secret_and_reports_missing_files() -> Result<()> {
    let cluster = TestCluster::start(setup()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let backed_up = upload(&cluster, &ann, FILE_BYTES).await?;
    let backups = Backups::create(&cluster).await?;
    let copy = cluster.directory().join("copied.token");
    fs::copy(cluster.local.node(1).admin_token_file(), &copy)?;
    let attacker = Backups {
        cli: backups.cli.token(Some(copy)),
        ..backups.clone()
    };
    let output = attacker
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::REJECTED)?;
    ensure!(
        output.stderr.contains("cluster.secret"),
        "{}",
        output.stderr
    );

    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    fs::write(
        list_objects(&backups, "files")?
            .pop()
            .context("the repository has no files")?,
        "corrupt",
    )?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    backups
        .run(&["backup", "verify"], &[])
        .await?
        .expect(cli_runner::OK)?;

    let newer = upload(&cluster, &ann, FILE_BYTES + 1).await?;
    for file in test_cluster::list_files(&cluster.local.node(1).data_dir().join("media"))? {
        fs::remove_file(file)?;
    }
    let target = TestCluster::prepare(setup(), |config| config)?;
    for (backup_code, code, note) in [
        (cli_runner::UNAVAILABLE, cli_runner::REJECTED, "is MISSING"),
        (cli_runner::OK, cli_runner::OK, "is LOST"),
    ] {
        let output = backups
            .run(&["backup"], &["--keep-last", "1"])
            .await?
            .expect(backup_code)?;
        ensure!(output.stdout.contains(note), "{}", output.stdout);
        let is_intact = code == cli_runner::OK;
        let listing = backups.run(&["backup", "list"], &[]).await?.stdout;
        ensure!(listing.contains("NOT INTACT") != is_intact, "{listing}");
        backups
            .run(&["backup", "verify"], &[])
            .await?
            .expect(code)?;
        let output = backups
            .restore(target.local.node(1), &[])
            .await?
            .expect(code)?;
        let hint = if is_intact {
            "files were not restored"
        } else {
            "--backup 000002"
        };
        ensure!(output.stderr.contains(hint), "{}", output.stderr);
        let admin = cluster.admin()?;
        let is_confirmed = async || Ok((admin.status().await?.lost_files == 2).then_some(()));
        poll_until(STEP_TIMEOUT, "the loss to be confirmed", is_confirmed).await?;
    }
    target.tear_down().await?;

    let is_listed = async || {
        let output = backups.cli.run(&["lost-files", "list"]).await?;
        let listing = output.expect(cli_runner::OK)?.stdout;
        anyhow::Ok([&backed_up, &newer].map(|file| listing.contains(&file.id)))
    };
    ensure!(is_listed().await? == [true, true]);
    let output = backups.run(&["lost-files", "recover"], &[]).await?;
    output.expect(cli_runner::REJECTED)?;
    let forged = OwnedFile {
        owner: ANN.to_owned(),
        id: newer.id.clone(),
    };
    let content = vec![0; FILE_BYTES + 1].into();
    ensure!(
        cluster
            .admin()?
            .recover_file(&forged, 0, content)
            .await
            .is_err()
    );
    ensure!(is_listed().await? == [false, true]);
    let account = account_client(&cluster, &ann)?;
    let path = account.download(ANN, &backed_up, cluster.directory(), |_, _| ());
    ensure!(fs::read(path.await?)? == file_content(FILE_BYTES));
    cluster.finish().await
}

/// Every account change in the audit log is either replayed or reported, based on its log position.
/// Ann's first account is erased only milliseconds before the backup, and that erasure must not
/// affect her second account.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn replay_applies_exactly_the_changes_missing_from_the_backup() -> Result<()> {
    let mut cluster =
        TestCluster::start(setup().toml("[app]\nprivate_hosts = ['127.0.0.1']")).await?;
    let backups = Backups::create(&cluster).await?;
    let run_cli = async |args: &[&str]| backups.cli.run(args).await?.expect(cli_runner::OK);
    for service in ["moved", "closed"] {
        run_cli(&["account", "webhook", service, "http://127.0.0.1:9/old"]).await?;
    }
    cluster.add_device(ANN, "old").await?;
    cluster.admin()?.remove_account(ANN).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let lost = cluster.add_device(ANN, "lost").await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    account_client(&cluster, &ann)?.wipe_device("lost").await?;
    run_cli(&["account", "webhook", "moved", "http://127.0.0.1:9/new"]).await?;
    run_cli(&["account", "webhook", "closed", "--off"]).await?;
    for suspended in [true, false] {
        cluster.admin()?.suspend_account(ANN, suspended).await?;
    }
    cluster.add_device(BOB, "phone").await?;

    // The second restore has only the audit log of the first restored cluster.
    for needs_attention in [&["set-webhook", "add-device"][..], &["set-webhook"]] {
        let log = cluster.directory().join("admin.log");
        fs::copy(cluster.local.node(1).data_dir().join("admin.log"), &log)?;
        let options = ["--json", "--replay", &log.to_string_lossy()];
        let report = restore(&mut cluster, &backups, &options)
            .await?
            .json()?
            .remove(0);
        let lines = report["replay"]
            .as_array()
            .context("the output has no replay report")?;
        ensure!(lines.len() == fs::read_to_string(&log)?.lines().count());
        let flagged_lines = lines.iter().filter(|line| line["needs_attention"] == true);
        ensure!(
            flagged_lines
                .map(|line| &line["command"])
                .eq(needs_attention),
            "{report}"
        );
        Client::connect(cluster.client_options(&ann))?
            .ready()
            .await?;
        let rejection = account_client(&cluster, &lost)?.list_devices().await;
        ensure!(
            matches!(&rejection, Err(Error::Unauthenticated(it)) if it.code == Code::DeviceWiped),
            "{rejection:?}"
        );
        for service in ["moved", "closed"] {
            let service = cluster
                .admin()?
                .change_service(service, None)
                .await?
                .service;
            ensure!(service.is_some_and(|service| service.webhook.is_none()));
        }
    }
    cluster.finish().await
}

/// The operator first restores the wrong backup, which copies old lines into the new audit log.
/// These lines predate the correct backup, so replaying them in the second restore must not erase
/// the account that was created after them.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn second_restore_skips_copied_lines_that_its_backup_includes() -> Result<()> {
    let mut cluster = TestCluster::start(setup()).await?;
    let mut backups = Backups::create(&cluster).await?;
    cluster.add_device(ANN, "old").await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    cluster.admin()?.remove_account(ANN).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    let original_id = cluster.admin()?.status().await?.cluster_id;
    for backup_number in ["1", "2"] {
        let log = cluster.directory().join("admin.log");
        fs::copy(cluster.local.node(1).data_dir().join("admin.log"), &log)?;
        restore(
            &mut cluster,
            &backups,
            &[
                "--backup",
                backup_number,
                "--replay",
                &log.to_string_lossy(),
            ],
        )
        .await?;
    }
    Client::connect(cluster.client_options(&ann))?
        .ready()
        .await?;

    // From the repository's point of view, this cluster looks like a restore drill.
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    let prune = ["backup", "prune"];
    let delete = ["--delete-cluster", &original_id, "--force"];
    // Setting the command's clock three days ahead must not bypass the check.
    let skew_file = cluster.directory().join("cli-clock");
    fs::write(&skew_file, format!("{} 0", 3 * 86_400_000))?;
    let skew = (
        "ROOST_FAILPOINT_CLOCK".into(),
        skew_file.display().to_string(),
    );
    backups.cli = backups.cli.env(vec![skew]);
    backups
        .run(&prune, &delete[..2])
        .await?
        .expect(cli_runner::REJECTED)?;
    backups.run(&prune, &delete).await?.expect(cli_runner::OK)?;
    cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn unwritable_audit_log_fails_admin_commands_but_not_messages() -> Result<()> {
    let cluster = TestCluster::start(setup()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let log = cluster.local.node(1).data_dir().join("admin.log");
    fs::remove_file(&log)?;
    std::os::unix::fs::symlink("/dev/full", &log)?;
    let error = cluster
        .admin()?
        .remove_account(ANN)
        .await
        .err()
        .context("the command unexpectedly succeeded")?;
    ensure!(error.to_string().contains("admin.log"), "{error}");
    send(&cluster, &ann, ANN, "the account still exists").await?;
    cluster.finish().await
}

/// A backup survives an outage of the node that serves it, even if the outage is longer than the
/// total retry time for one file.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn backup_waits_for_its_node_instead_of_reporting_missing_files() -> Result<()> {
    let mut cluster =
        TestCluster::start(setup().toml("[raft]\nsnapshot_bytes_per_second = 1048576")).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    upload(&cluster, &ann, FILE_BYTES).await?;
    upload(&cluster, &ann, 4 << 20).await?;
    let backups = Backups::create(&cluster).await?;
    let crash = async {
        let has_file = async || Ok(list_objects(&backups, "files")?.pop());
        poll_until(STEP_TIMEOUT, "the first file to be copied", has_file).await?;
        cluster.kill(1).await?;
        // This is the length of the outage that the command must survive, not a wait for an event.
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        cluster.restart(1).await
    };
    let ((), output) = futures::try_join!(crash, backups.run(&["backup"], &["--json"]))?;
    let output = output.expect(cli_runner::OK)?;
    ensure!(
        output.stderr.contains("retrying"),
        "the backup finished before the crash"
    );
    ensure!(
        output.stderr.contains("copying and verifying"),
        "no progress was reported"
    );
    ensure!(
        output.json()?[0]["backup"]["files"] == 2,
        "{}",
        output.stdout
    );
    cluster.finish().await
}

/// The nodes upload their shards to a bucket and download them again, with the command's
/// credentials. Until all have finished, none serves, even after a restart without
/// `cluster.restore`.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn nodes_back_up_and_restore_their_own_shards() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(2), |config| config)?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let file = upload(&cluster, &ann, FILE_BYTES).await?;
    send(&cluster, &ann, BOB, "queued").await?;
    let mut backups = Backups::create(&cluster).await?;
    let variables = bucket.env().into_iter();
    let variables = variables.map(|(name, value)| (format!("BACKUP_{name}"), value));
    let other_provider = ("AWS_ENDPOINT_URL".into(), "http://127.0.0.1:9".into());
    backups.cli = backups.cli.env(variables.chain([other_provider]).collect());
    "s3://pictures/backups".clone_into(&mut backups.location);
    cluster.kill(3).await?;
    for command in [&["backup", "init"][..], &["backup"]] {
        backups.run(command, &[]).await?.expect(cli_runner::OK)?;
    }

    start_empty_nodes(&mut cluster).await?;
    cluster.local.kill_all().await?;
    // Without its directory, the first node would create an empty cluster.
    let data_dir = cluster.local.node(1).data_dir();
    let moved = cluster.directory().join("moved");
    fs::rename(&data_dir, &moved)?;
    cluster.local.start_all()?;
    poll_until(STEP_TIMEOUT, "the first node to refuse", async || {
        let response = cluster.local.node(1).get("/readyz").await;
        Ok(response
            .is_ok_and(|it| it.body.contains("waiting for a restore"))
            .then_some(()))
    })
    .await?;
    cluster.kill(1).await?;
    fs::remove_dir_all(&data_dir)?;
    fs::rename(&moved, &data_dir)?;
    cluster.local.node_mut(1).start()?;
    for _ in 0..2 {
        let output = backups.restore_to_nodes(&cluster, &[]).await?;
        output.expect(cli_runner::OK)?;
    }
    cluster.local.wait_ready().await?;
    cluster.kill(2).await?;
    ensure!(receive(&cluster, &bob, &[], "queued").await?.0 == ["queued"]);
    let account = account_client(&cluster, &bob)?;
    let path = account.download(ANN, &file, cluster.directory(), |_, _| ());
    ensure!(fs::read(path.await?)? == file_content(FILE_BYTES));
    cluster.finish().await
}

fn tiering_settings(purge_deadline_ms: u64) -> String {
    format!(
        "[storage]\npurge_deadline_ms = {purge_deadline_ms}\n[media]\nbucket = '{MEDIA_BUCKET}'"
    )
}

/// A cluster with one tiered file, restored from a backup in a bucket.
struct TieredRestore {
    cluster: TestCluster,
    bucket: Bucket,
    cli: Cli,
    /// Id of the cluster that was backed up.
    old_id: String,
    bob: Credentials,
    file: File,
}

impl TieredRestore {
    /// Large enough for a multipart upload.
    const FILE_BYTES: usize = 6 << 20;

    async fn start() -> Result<Self> {
        let bucket = Bucket::start().await?;
        // By this host's clock, every object appears old enough to delete.
        bucket.set_clock_offset(-4)?;
        let settings = tiering_settings(60_000);
        let mut cluster = TestCluster::prepare(setup().toml(&settings), |config| config)?;
        bucket.configure(&mut cluster);
        cluster.restart(1).await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        let bob = cluster.add_device(BOB, "phone").await?;
        let file = upload(&cluster, &ann, Self::FILE_BYTES).await?;
        poll_until(
            STEP_TIMEOUT,
            "the file to exist only in the bucket",
            async || Ok((count_copies(&cluster, &[1])? == 0).then_some(())),
        )
        .await?;
        let mut backups = Backups::create(&cluster).await?;
        backups.cli = backups.cli.env(bucket.env());
        "s3://pictures/backups".clone_into(&mut backups.location);
        backups
            .run(&["backup"], &[])
            .await?
            .expect(cli_runner::REJECTED)?;
        backups
            .run(&["backup", "init"], &[])
            .await?
            .expect(cli_runner::OK)?;
        for _ in 0..2 {
            backups
                .run(&["backup"], &["--keep-last", "1"])
                .await?
                .expect(cli_runner::OK)?;
        }
        let old_id = cluster.admin()?.status().await?.cluster_id;
        restore(&mut cluster, &backups, &[]).await?;
        Ok(Self {
            cluster,
            bucket,
            cli: backups.cli,
            old_id,
            bob,
            file,
        })
    }

    async fn delete(&self, cluster_id: &str, options: &[&str]) -> Result<Output> {
        let args = ["bucket", "delete", MEDIA_BUCKET, "--cluster", cluster_id];
        self.cli.run(&[&args, options].concat()).await
    }

    /// Checks that the bucket has `expected` copies of the file, and that Bob can download it.
    async fn expect_copies(&self, expected: usize) -> Result<()> {
        let copies = self.bucket.file_count().await?;
        ensure!(
            copies == expected,
            "expected {expected} copies, found {copies}"
        );
        let saved_path = account_client(&self.cluster, &self.bob)?
            .download(ANN, &self.file, self.cluster.directory(), |_, _| ())
            .await?;
        ensure!(
            fs::read(saved_path)? == file_content(Self::FILE_BYTES),
            "the file differs from the original"
        );
        Ok(())
    }
}

/// Backups can be stored in a bucket, and a restored cluster gets its own copy of each tiered file.
/// Recent copies cannot be deleted even without a heartbeat, which a restore does not write, and
/// even if this host's clock is ahead of the bucket's.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn backup_in_a_bucket_restores_tiered_files() -> Result<()> {
    let restored = TieredRestore::start().await?;
    let old_id = &restored.old_id;
    restored
        .delete(old_id, &[])
        .await?
        .expect(cli_runner::REJECTED)?;
    restored.bucket.delete_heartbeat(old_id).await?;
    restored
        .delete(old_id, &[])
        .await?
        .expect(cli_runner::REJECTED)?;
    restored.expect_copies(2).await?;
    restored.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn bucket_delete_removes_only_an_inactive_clusters_files() -> Result<()> {
    let restored = TieredRestore::start().await?;
    restored.bucket.set_clock_offset(0)?;
    let old_id = &restored.old_id;
    let new_id = restored.cluster.admin()?.status().await?.cluster_id;
    restored
        .delete(&new_id, &[])
        .await?
        .expect(cli_runner::REJECTED)?;
    restored
        .delete(old_id, &["--dry-run"])
        .await?
        .expect(cli_runner::OK)?;
    ensure!(
        restored.bucket.file_count().await? == 2,
        "the dry run deleted a file"
    );
    restored.delete(old_id, &[]).await?.expect(cli_runner::OK)?;
    restored.expect_copies(1).await?;
    restored.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn node_writes_a_bucket_heartbeat_at_startup() -> Result<()> {
    let bucket = Bucket::start().await?;
    // With this deadline, the first tiering round starts after 24 minutes.
    let settings = tiering_settings(24 * 3_600_000);
    let mut cluster = TestCluster::prepare(setup().toml(&settings), |config| config)?;
    bucket.configure(&mut cluster);
    cluster.restart(1).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?.env(bucket.env());
    poll_until(STEP_TIMEOUT, "the first heartbeat", async || {
        let output = cli.run(&["bucket", "list", MEDIA_BUCKET]).await?;
        Ok(output.stdout.contains("(this cluster)").then_some(()))
    })
    .await?;
    cluster.finish().await
}

/// Records a backup with a file, a queued message and a receipt that was just relayed.
async fn record_golden_backup(golden: &Path) -> Result<()> {
    let cluster = TestCluster::start(setup()).await?;
    let backups = Backups::create(&cluster).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    upload(&cluster, &ann, 1_000).await?;
    for text in ["delivered", "queued"] {
        send(&cluster, &ann, BOB, text).await?;
    }
    receive(&cluster, &bob, &[], "delivered").await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    let copy = Command::new("cp")
        .args(["-R", &backups.location])
        .arg(golden)
        .status()
        .await?;
    ensure!(copy.success(), "failed to copy the backup");
    fs::copy(&backups.key_file, golden.join("sample.key"))?;
    cluster.finish().await
}

/// A backup written by an earlier version restores to a working cluster. The backup is recorded if
/// its directory is missing.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn restores_golden_backup() -> Result<()> {
    let golden =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../node/server/tests/golden/backup-1");
    if !golden.exists() {
        record_golden_backup(&golden).await?;
        anyhow::bail!(
            "recorded {}; commit it and run the test again",
            golden.display()
        );
    }
    let mut cluster = TestCluster::prepare(setup(), |config| config)?;
    let backups = Backups {
        location: golden.display().to_string(),
        key_file: golden.join("sample.key"),
        ..Backups::create(&cluster).await?
    };
    let output = restore(&mut cluster, &backups, &[]).await?;
    ensure!(
        output.stdout.contains(", 1 file (") && output.stdout.contains("2 accounts"),
        "{}",
        output.stdout
    );
    // Let the shards relay and trim their restored outboxes, which fails if a counter is wrong.
    // Polling the outbox metric would not work, because it reports that same counter.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    ensure!(
        cluster.queued_entries(BOB).await? > 0,
        "the queued message is missing"
    );
    let carol = cluster.add_device(CAROL, "phone").await?;
    for user in [ANN, BOB] {
        send(&cluster, &carol, user, "after the restore").await?;
    }
    cluster.finish().await
}

/// A restore neither loses nor duplicates messages between two devices that use the TypeScript SDK.
/// The script contains the steps and the assertions.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sdk_resends_messages_missing_from_the_backup() -> Result<()> {
    const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../browser/restore.mjs");
    let mut cluster = TestCluster::start(setup()).await?;
    let mut args = vec![cluster.directory().display().to_string()];
    for user in [ANN, BOB] {
        let code = account_client(&cluster, &cluster.add_device(user, "phone").await?)?
            .create_link_code()
            .await?;
        args.extend([user.to_owned(), code.code]);
    }
    args.push(cluster.local.node(1).web_url());
    let step = async |step: &str| {
        let mut node = Command::new("node");
        node.args(["--no-warnings", SCRIPT]).args(&args);
        let mut child = node
            .stdin(std::process::Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut input = child.stdin.take().context("stdin is not piped")?;
        input.write_all(format!("{step}\n").as_bytes()).await?;
        drop(input);
        ensure!(
            with_timeout(
                STEP_TIMEOUT,
                &format!("step `{step}` to finish"),
                child.wait()
            )
            .await??
            .success(),
            "step `{step}` failed"
        );
        Ok(())
    };
    step("before").await?;
    let backups = Backups::create(&cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    step("after").await?;
    restore(&mut cluster, &backups, &[]).await?;
    step("restored").await?;
    cluster.finish().await
}
