//! Random sequences of backups, failed backups, corruption, prunes, restores and recoveries,
//! interleaved with messages, groups and files. Backups to a bucket and restores from it also run
//! on several nodes in parallel, while nodes are killed and shards split.
//!
//! Two invariants must hold throughout: the last good backup can be restored, and no message is
//! reported as delivered unless it arrived. Set `PROPTEST_RNG_SEED` to select a different sequence.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use roost_client::wire::accounts::ChangeGroupRequest;
use roost_client::{
    AttachOptions, Client, Credentials, File, Incoming, Options, SendOptions, Status,
};
use roost_test_harness::backups::{Backups, start_empty_nodes};
use roost_test_harness::seaweedfs::SeaweedFs;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::{cli_runner, test_cluster};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::backups::{account_client, restore, upload};
use crate::media::file_content;
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const FILE_BYTES: usize = 20_000;
const RETENTION: [&str; 2] = ["--keep-last", "2"];
/// Index of the repository in a bucket. The ones before it are directories.
const BUCKET: usize = 2;
/// With this rate, files of [`BALLAST_BYTES`] make parallel backups and restores last seconds.
const SLOW_TRANSFERS: &str = "[raft]\nsnapshot_bytes_per_second = 1048576";
const BALLAST_BYTES: usize = 2 << 20;

#[derive(Clone, Copy, Debug)]
enum Step {
    Backup,
    FailedBackup,
    Corrupt,
    Prune,
    Restore,
    Recover,
    ParallelBackup,
    ParallelRestore,
}

/// The messages that a cluster, or a backup of it, must be able to deliver to Bob.
#[derive(Clone, Default)]
struct DurableData {
    texts: Vec<String>,
    files: Vec<File>,
}

/// Deliveries and delivery receipts that the devices have observed, each as a recipient and a
/// message text.
#[derive(Default)]
struct Observations {
    arrived: Vec<(&'static str, String)>,
    reported: BTreeSet<(&'static str, String)>,
}

struct Repository {
    backups: Backups,
    /// Contents of every backup that has ever completed, by backup name.
    contents: BTreeMap<String, DurableData>,
    /// The newest backup that was intact at the last check.
    last_good: Option<String>,
}

struct Fixture {
    cluster: TestCluster,
    rng: StdRng,
    repositories: Vec<Repository>,
    /// Ann sends to Bob and to a group, which Carol joins and leaves.
    ann: (Credentials, Arc<Client>),
    bob: Credentials,
    group: String,
    /// While false, Bob's device stops reading, so messages stay queued on the server.
    is_reading: watch::Sender<bool>,
    observations: Arc<Mutex<Observations>>,
    durable: DurableData,
    sent_count: usize,
    tasks: JoinSet<()>,
    /// Number of kills that hit a running parallel backup, and a running parallel restore.
    kill_counts: [u32; 2],
    _s3_server: SeaweedFs,
}

#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn no_failure_sequence_loses_the_last_backup_or_a_delivered_message_slow() -> Result<()> {
    let seed: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(Ok(0), |seed| seed.parse())?;
    let mut fixture = Fixture::new(seed + 1).await?;
    let mut steps = vec![Step::Recover];
    for (step, count) in [
        (Step::Backup, 8),
        (Step::FailedBackup, 2),
        (Step::Corrupt, 3),
        (Step::Prune, 3),
        (Step::Restore, 5),
        (Step::ParallelBackup, 3),
        (Step::ParallelRestore, 3),
    ] {
        steps.extend(std::iter::repeat_n(step, count));
    }
    steps.shuffle(&mut fixture.rng);
    for (number, step) in steps.into_iter().enumerate() {
        println!("step {number}: {step:?}");
        let result = fixture.run_step(step).await;
        result.with_context(|| format!("PROPTEST_RNG_SEED={seed}, step {number}: {step:?}"))?;
    }
    fixture.check_delivery().await?;
    println!(
        "kills during backups and restores: {:?}",
        fixture.kill_counts
    );
    ensure!(!fixture.kill_counts.contains(&0), "the kills came too late");
    fixture.cluster.tear_down().await
}

impl Fixture {
    async fn new(seed: u64) -> Result<Self> {
        let setup = Setup::nodes(3).shards(2).toml(SLOW_TRANSFERS);
        let mut cluster = TestCluster::prepare(setup, |config| config.bootstrap_nodes(1))?;
        let s3_server = SeaweedFs::start().await?;
        let bucket = s3_server.create_repository(&mut cluster, "test").await?;
        cluster.restart(1).await?;
        let mut devices = Vec::new();
        for user in [ANN, BOB, CAROL] {
            devices.push(cluster.add_device(user, "phone").await?);
        }
        let options = |device| Options {
            backoff_max: Duration::from_millis(200),
            ..cluster.client_options(device)
        };
        let observations = Arc::default();
        let mut tasks = JoinSet::new();
        let is_reading = watch::Sender::new(true);
        for (user, device) in [(BOB, &devices[1]), (CAROL, &devices[2])] {
            let attach = AttachOptions {
                window_entries: 1,
                ..AttachOptions::default()
            };
            let client = Client::connect(options(device).attach(attach))?;
            tasks.spawn(listen(
                client,
                user,
                Arc::clone(&observations),
                is_reading.subscribe(),
            ));
        }
        let sender = Arc::new(Client::connect(Options {
            watch: true,
            ..options(&devices[0])
        })?);
        let group = account_client(&cluster, &devices[0])?
            .create_group("Team", vec![BOB.to_owned()])
            .await?;
        let mut repositories = Vec::new();
        let directory = async || Backups::create(&cluster).await;
        for backups in [directory().await?, directory().await?, bucket] {
            repositories.push(Repository {
                backups,
                contents: BTreeMap::new(),
                last_good: None,
            });
        }
        let mut fixture = Self {
            rng: StdRng::seed_from_u64(seed),
            repositories,
            ann: (devices[0].clone(), sender),
            bob: devices[1].clone(),
            group: group.group,
            is_reading,
            observations,
            durable: DurableData::default(),
            sent_count: 0,
            tasks,
            cluster,
            kill_counts: [0; 2],
            _s3_server: s3_server,
        };
        for index in 0..=BUCKET {
            fixture.generate_traffic().await?;
            if index == BUCKET {
                upload(&fixture.cluster, &fixture.ann.0, BALLAST_BYTES).await?;
            }
            fixture.backup(index).await?;
            fixture.check_repository(index, false).await?;
        }
        Ok(fixture)
    }

    async fn run_step(&mut self, step: Step) -> Result<()> {
        self.generate_traffic().await?;
        let index = match step {
            Step::ParallelBackup | Step::ParallelRestore => BUCKET,
            Step::FailedBackup | Step::Corrupt => self.rng.random_range(0..BUCKET),
            _ => self.rng.random_range(0..=BUCKET),
        };
        let backups = self.repositories[index].backups.clone();
        match step {
            Step::Backup => self.backup(index).await?,
            Step::FailedBackup => interrupt_backup(&backups).await?,
            Step::Corrupt => self.corrupt(Path::new(&backups.location))?,
            Step::Prune => drop(
                backups
                    .run(&["backup", "prune"], &["--keep-last", "1"])
                    .await?
                    .expect(cli_runner::OK)?,
            ),
            Step::Restore => self.restore(index).await?,
            Step::Recover => self.recover().await?,
            Step::ParallelBackup => self.back_up_in_parallel().await?,
            Step::ParallelRestore => self.restore_in_parallel().await?,
        }
        self.check_repository(index, matches!(step, Step::Corrupt))
            .await?;
        if matches!(step, Step::Restore | Step::ParallelRestore | Step::Recover) {
            self.check_delivery().await?;
        }
        self.check_receipts()
    }

    async fn generate_traffic(&mut self) -> Result<()> {
        self.is_reading.send_replace(self.rng.random_bool(0.4));
        let mut change = ChangeGroupRequest {
            group: self.group.clone(),
            ..ChangeGroupRequest::default()
        };
        if self.rng.random() {
            &mut change.add
        } else {
            &mut change.remove
        }
        .push(CAROL.to_owned());
        account_client(&self.cluster, &self.ann.0)?
            .change_group(change)
            .await?;
        for _ in 0..self.rng.random_range(2..8) {
            let text = self.send(BOB.to_owned(), &[BOB]).await?;
            self.durable.texts.push(text);
        }
        self.send(self.group.clone(), &[BOB]).await?;
        if self.rng.random_bool(0.3) {
            self.durable
                .files
                .push(upload(&self.cluster, &self.ann.0, FILE_BYTES).await?);
        }
        Ok(())
    }

    /// Sends a message, and returns its text once it is accepted. If a delivery receipt arrives
    /// later, the message is recorded as reported delivered to `recipients`.
    async fn send(&mut self, to: String, recipients: &[&'static str]) -> Result<String> {
        self.sent_count += 1;
        let client = Arc::clone(&self.ann.1);
        let text = format!("{} to {to}", self.sent_count);
        let response_future = async {
            client
                .send(to, text.clone(), SendOptions::default())
                .await?
                .await
        };
        let response = with_timeout(STEP_TIMEOUT, "a response", response_future).await??;
        ensure!(response.is_accepted(), "{response:?}");
        let receipts: Vec<_> = recipients
            .iter()
            .map(|user| (*user, text.clone()))
            .collect();
        let observations = Arc::clone(&self.observations);
        self.tasks.spawn(async move {
            let status = client.wait_status(&response, Status::Delivered).await;
            if status.is_ok_and(|response| response.status == Status::Delivered) {
                observations
                    .lock()
                    .expect("lock should not be poisoned")
                    .reported
                    .extend(receipts);
            }
        });
        Ok(text)
    }

    async fn backup(&mut self, index: usize) -> Result<()> {
        let backups = &self.repositories[index].backups;
        backups
            .run(&["backup"], &RETENTION)
            .await?
            .expect(cli_runner::OK)?;
        let newest = list_backups(backups)
            .await?
            .pop()
            .context("the repository has no backups")?;
        ensure!(
            is_intact(backups, &newest).await?,
            "the new backup {newest} is corrupt"
        );
        Ok(())
    }

    /// Flips a bit in a random object, or deletes the object.
    fn corrupt(&mut self, repository: &Path) -> Result<()> {
        let mut objects = test_cluster::list_files(repository)?;
        objects.sort();
        let object = objects
            .choose(&mut self.rng)
            .context("the repository is empty")?;
        let mut bytes = fs::read(object)?;
        if bytes.is_empty() || self.rng.random_bool(0.3) {
            return Ok(fs::remove_file(object)?);
        }
        let index = self.rng.random_range(0..bytes.len());
        bytes[index] ^= 1;
        Ok(fs::write(object, bytes)?)
    }

    async fn restore(&mut self, index: usize) -> Result<()> {
        let repository = &self.repositories[index];
        let Some(name) = &repository.last_good else {
            // The only backup is corrupt.
            return self.backup(index).await;
        };
        restore(&mut self.cluster, &repository.backups, &["--backup", name]).await?;
        self.durable = repository.contents[name].clone();
        Ok(())
    }

    /// Backs up three nodes while their shards split and one of them is killed.
    async fn back_up_in_parallel(&mut self) -> Result<()> {
        self.grow().await?;
        upload(&self.cluster, &self.ann.0, BALLAST_BYTES).await?;
        let backups = self.repositories[BUCKET].backups.clone();
        self.start_splits().await?;
        sleep(Duration::from_millis(self.rng.random_range(0..2_000))).await;
        let output = self
            .with_kill(0, backups.run(&["backup"], &RETENTION))
            .await?;
        output.expect(cli_runner::OK)?;
        let newest = list_backups(&backups).await?.pop().unwrap_or_default();
        ensure!(is_intact(&backups, &newest).await?, "{newest} is corrupt");
        Ok(self.cluster.local.wait_ready().await?)
    }

    /// Restores to three nodes while one of them and the command are killed, and splits at once.
    async fn restore_in_parallel(&mut self) -> Result<()> {
        let repository = &self.repositories[BUCKET];
        let name = repository.last_good.clone().context("no good backup")?;
        let backups = repository.backups.clone();
        let options = ["--backup", &name];
        self.durable = repository.contents[&name].clone();
        start_empty_nodes(&mut self.cluster).await?;
        let delay = Duration::from_millis(self.rng.random_range(0..1_500));
        drop(timeout(delay, backups.restore_to_nodes(&self.cluster, &options)).await);
        let restore = backups.restore_to_nodes(&self.cluster, &options);
        self.with_kill(1, restore).await?.expect(cli_runner::OK)?;
        self.cluster.local.wait_ready().await?;
        self.start_splits().await
    }

    async fn start_splits(&self) -> Result<()> {
        let admin = self.cluster.admin()?;
        let count = admin.status().await?.shards.len() as u32;
        // The count includes the meta shard, so this is the next doubling.
        Ok(admin
            .set_shard_target(count.next_power_of_two().min(16))
            .await?)
    }

    /// Kills and restarts a random node soon after `work` has started.
    async fn with_kill<T>(
        &mut self,
        kind: usize,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut work = std::pin::pin!(work);
        let delay = Duration::from_millis(self.rng.random_range(100..1_800));
        let node = self.rng.random_range(1..=3);
        if let Ok(result) = timeout(delay, &mut work).await {
            return result;
        }
        self.kill_counts[kind] += 1;
        self.cluster.kill(node).await?;
        self.cluster.local.node_mut(node).start()?;
        work.await
    }

    /// Starts the missing nodes with empty disks, and waits until they have their replicas.
    async fn grow(&mut self) -> Result<()> {
        for number in 2..=3 {
            let node = self.cluster.local.node_mut(number);
            if !node.is_running() {
                if node.data_dir().exists() {
                    fs::remove_dir_all(node.data_dir())?;
                }
                self.cluster.restart(number).await?;
            }
        }
        let cluster = &self.cluster;
        let has_grown = async || {
            let has_no_moves = cluster
                .admin()?
                .status()
                .await
                .is_ok_and(|status| status.moves.is_empty());
            Ok((has_no_moves && cluster.is_fully_replicated(3).await?).then_some(()))
        };
        poll_until(
            4 * STEP_TIMEOUT,
            "every shard to have three replicas",
            has_grown,
        )
        .await
    }

    /// Grows the cluster to three nodes, lets node 1 fall behind, and then recovers from the loss
    /// of the other two nodes.
    async fn recover(&mut self) -> Result<()> {
        self.grow().await?;
        self.cluster.kill(1).await?;
        let durable = self.durable.clone();
        self.generate_traffic().await?;
        self.durable = durable;
        self.cluster.local.kill_all().await?;
        self.cluster.local.node_mut(1).start()?;
        let cli = &self.repositories[0].backups.cli;
        let args = [
            "shard",
            "recover",
            "all",
            "--lost",
            "node-2,node-3",
            "--accept-data-loss",
        ];
        poll_until(STEP_TIMEOUT, "the shard recovery to succeed", async || {
            Ok(cli.run(&args).await?.expect(cli_runner::OK).ok())
        })
        .await?;
        Ok(self.cluster.local.node_mut(1).wait_ready().await?)
    }

    /// Checks that the last good backup disappears only through corruption, or because a newer
    /// backup replaces it.
    async fn check_repository(&mut self, index: usize, is_corrupted: bool) -> Result<()> {
        let repository = &mut self.repositories[index];
        let previous = repository.last_good.take();
        for name in list_backups(&repository.backups).await?.into_iter().rev() {
            let contents = repository.contents.entry(name.clone());
            contents.or_insert_with(|| self.durable.clone());
            if repository.last_good.is_none() && is_intact(&repository.backups, &name).await? {
                repository.last_good = Some(name);
            }
        }
        ensure!(
            is_corrupted || repository.last_good >= previous,
            "the last good backup {previous:?} is missing"
        );
        Ok(())
    }

    /// Checks that new messages reach Bob and every listed member, and that all durable data is
    /// delivered.
    async fn check_delivery(&mut self) -> Result<()> {
        self.is_reading.send_replace(true);
        let group = account_client(&self.cluster, &self.ann.0)?
            .group(&self.group)
            .await?;
        let is_member = |user: &&str| {
            group
                .members
                .iter()
                .any(|member| member.user == *user && !member.is_invited)
        };
        let members: Vec<_> = [BOB, CAROL].into_iter().filter(is_member).collect();
        ensure!(members.contains(&BOB), "Bob was dropped from the group");
        for (to, recipients) in [(self.group.clone(), &members[..]), (BOB.to_owned(), &[BOB])] {
            let receipt = (BOB, self.send(to, recipients).await?);
            let is_reported = async || {
                Ok(self
                    .observations()
                    .reported
                    .contains(&receipt)
                    .then_some(()))
            };
            poll_until(
                STEP_TIMEOUT,
                "the delivery receipt for a new message",
                is_reported,
            )
            .await?;
        }
        self.check_receipts()?;
        for text in &self.durable.texts {
            ensure!(
                self.observations().arrived.contains(&(BOB, text.clone())),
                "message {text} was lost"
            );
        }
        // Downloading a file releases it, so each file can be checked only once.
        for file in &std::mem::take(&mut self.durable.files) {
            let bob = account_client(&self.cluster, &self.bob)?;
            let saved_path = bob
                .download(ANN, file, self.cluster.directory(), |_, _| ())
                .await?;
            ensure!(
                fs::read(&saved_path)? == file_content(FILE_BYTES),
                "a file differs from the original"
            );
            fs::remove_file(saved_path)?;
        }
        Ok(())
    }

    fn check_receipts(&self) -> Result<()> {
        let observations = self.observations();
        let mut arrived = BTreeSet::new();
        for message in &observations.arrived {
            // A group redelivers messages that were in flight to its members during the backup.
            let may_repeat = message.1.ends_with(&self.group);
            ensure!(
                arrived.insert(message) || may_repeat,
                "{message:?} arrived twice"
            );
        }
        let lost = observations
            .reported
            .iter()
            .find(|message| !arrived.contains(message));
        ensure!(
            lost.is_none(),
            "{lost:?} was reported as delivered but did not arrive"
        );
        Ok(())
    }

    fn observations(&self) -> std::sync::MutexGuard<'_, Observations> {
        self.observations
            .lock()
            .expect("lock should not be poisoned")
    }
}

async fn listen(
    client: Client,
    user: &'static str,
    observations: Arc<Mutex<Observations>>,
    mut is_reading: watch::Receiver<bool>,
) {
    let mut entries = client.entries();
    while let Some(incoming) = entries.next().await {
        if is_reading.wait_for(|is_reading| *is_reading).await.is_err() {
            return;
        }
        if let Incoming::Delivery(delivery) = &incoming {
            let text = String::from_utf8_lossy(&delivery.envelope.body).into_owned();
            observations
                .lock()
                .expect("lock should not be poisoned")
                .arrived
                .push((user, text));
        }
        client.ack(incoming.cursor());
    }
}

/// Starts a backup, and kills it as soon as it has written an object. The backup may already have
/// finished by then.
async fn interrupt_backup(backups: &Backups) -> Result<()> {
    let objects = || test_cluster::list_files(&Path::new(&backups.location).join("backups"));
    let previous = objects()?;
    let key = backups.key_file.display().to_string();
    let args = [
        &["backup", &backups.location, "--key-file", &key],
        &RETENTION[..],
    ]
    .concat();
    let mut command = backups.cli.start(&args)?;
    let has_written = async {
        while objects()?.iter().all(|object| previous.contains(object)) && !command.has_exited()? {
            tokio::task::yield_now().await;
        }
        anyhow::Ok(())
    };
    with_timeout(
        STEP_TIMEOUT,
        "the backup to write its first object",
        has_written,
    )
    .await??;
    if command.has_exited()? {
        Ok(())
    } else {
        command.kill().await
    }
}

/// Returns the names of the complete backups, oldest first.
async fn list_backups(backups: &Backups) -> Result<Vec<String>> {
    let list = backups.run(&["backup", "list"], &[]).await?.stdout;
    Ok(list
        .lines()
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect())
}

async fn is_intact(backups: &Backups, name: &str) -> Result<bool> {
    let output = backups
        .run(&["backup", "verify"], &["--backup", name])
        .await?;
    Ok(output.expect(cli_runner::OK).is_ok())
}
