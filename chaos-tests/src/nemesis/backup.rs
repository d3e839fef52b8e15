//! Takes a backup under load while a leader is killed, then restores it into a second cluster that
//! grows to three and then five nodes.
//!
//! The workload cannot switch to the restored cluster, because messages sent after the backup would
//! count as lost. This fault therefore has its own users, whose devices stay offline until they
//! connect to the restored cluster.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use rand::{Rng as _, RngExt as _};
use roost_client::{Accounts, AttachOptions, Client, Credentials, File, Incoming, SendOptions};
use tokio::sync::watch;
use tokio::time::sleep;

use super::upgrade::Version;
use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture, HEALTHY_TIMEOUT};
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Servers, Setup, TestCluster, poll_until, with_timeout};

/// Settings with a low snapshot transfer rate. Combined with the ballast messages in one queue,
/// this makes copying the snapshots take several seconds.
const SLOW_RATE_SETTINGS: &str = "[raft]\nsnapshot_bytes_per_second = 1048576\n";
/// Settings with the default rate. It is set explicitly because a reload rejects a file that simply
/// omits the setting.
const DEFAULT_RATE_SETTINGS: &str = "[raft]\nsnapshot_bytes_per_second = 33554432\n";
const BALLAST_MESSAGES: usize = 64;
const BALLAST_BYTES: usize = 60_000;
/// Number of readers in the group, enough to span several shards.
const READERS: u32 = 4;
const FILE_BYTES: usize = 600_000;
/// Delay between messages to one recipient.
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum skew between shard time and this host's clock.
const CLOCK_SKEW_MS: u64 = 100;
/// Body of the last message to each recipient, which is sent to the restored cluster.
const END_MARKER: &str = "end";

/// A backup followed by a restore.
#[derive(Default)]
pub struct BackupRestore {
    backup: Option<CompletedBackup>,
}

/// A backup and its expected contents.
struct CompletedBackup {
    backups: Backups,
    participants: Participants,
    /// Number of messages accepted before the backup's timestamp, for each reader and for the
    /// group.
    expected_counts: BTreeMap<String, usize>,
}

struct Participants {
    writer: Credentials,
    readers: Vec<Credentials>,
    group: String,
    file: File,
}

impl Participants {
    async fn add(ctx: &mut FaultContext) -> Result<Self> {
        let first_number = ctx.rng.random_range(1_000_000..9_000_000);
        let cluster = &ctx.cluster;
        let mut readers = Vec::new();
        for number in first_number..=first_number + READERS + 1 {
            readers.push(
                cluster
                    .add_device(&format!("+4918{number}"), "phone")
                    .await?,
            );
        }
        let writer = readers.remove(0);
        let ballast_user = readers.remove(0);
        let account = Accounts::new(cluster.local.client_urls())?
            .trust(cluster.trust())
            .login(&writer)?;
        let members = readers.iter().map(|reader| reader.user.clone()).collect();
        let group = account.create_group("Backup", members).await?.group;
        let path = cluster.directory().join("backed-up.bin");
        let mut content = vec![0; FILE_BYTES];
        ctx.rng.fill_bytes(&mut content);
        fs::write(&path, content)?;
        let file = account.upload(&path, &readers[0].user, |_, _| ()).await?;
        let client = Client::connect(cluster.client_options(&writer))?;
        for _ in 0..BALLAST_MESSAGES {
            send(&client, &ballast_user.user, vec![0; BALLAST_BYTES]).await?;
        }
        Ok(Self {
            writer,
            readers,
            group,
            file,
        })
    }

    fn recipients(&self) -> impl Iterator<Item = &String> {
        self.readers
            .iter()
            .map(|reader| &reader.user)
            .chain([&self.group])
    }

    /// Sends 0, 1, 2, ... to each recipient until `stop` is set. Returns the time at which each
    /// message was accepted.
    async fn send_until_stopped(
        &self,
        servers: &Servers,
        stop: watch::Receiver<bool>,
    ) -> Result<BTreeMap<String, Vec<u64>>> {
        let client = Client::connect(servers.options(&self.writer))?;
        let streams = self.recipients().map(async |to| {
            let mut accepted_ms = Vec::new();
            while !*stop.borrow() {
                send(&client, to, accepted_ms.len().to_string().into()).await?;
                accepted_ms.push(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);
                sleep(SEND_INTERVAL).await;
            }
            anyhow::Ok((to.clone(), accepted_ms))
        });
        Ok(futures::future::try_join_all(streams)
            .await?
            .into_iter()
            .collect())
    }
}

async fn send(client: &Client, to: &str, body: Vec<u8>) -> Result<()> {
    let request = async { client.send(to, body, SendOptions::default()).await?.await };
    let response = with_timeout(HEALTHY_TIMEOUT, "a message to be accepted", request).await??;
    ensure!(response.is_accepted(), "rejected: {:?}", response.error);
    Ok(())
}

fn apply_settings(ctx: &mut FaultContext, toml: &str) -> Result<()> {
    for node_number in &ctx.members {
        let node = ctx.cluster.local.node_mut(*node_number);
        toml.clone_into(&mut node.overrides_mut().toml);
        node.reload()?;
    }
    Ok(())
}

/// Takes a backup and kills a shard leader shortly after the backup snapshot is taken. Returns the
/// backup command's output.
async fn back_up_with_leader_kill(ctx: &mut FaultContext, backups: &Backups) -> Result<String> {
    let kill = async {
        let nodes = ctx.cluster.local.nodes();
        let logs: Vec<_> = nodes
            .iter()
            .map(|node| node.data_dir().join("admin.log"))
            .collect();
        let backup_count = || {
            logs.iter()
                .flat_map(fs::read_to_string)
                .map(|log| log.matches("backup").count())
                .sum::<usize>()
        };
        let initial_count = backup_count();
        poll_until(EFFECT_TIMEOUT, "the backup to start", async || {
            Ok((backup_count() > initial_count).then_some(()))
        })
        .await?;
        sleep(Duration::from_millis(ctx.rng.random_range(0..500))).await;
        let (leader, _) = ctx.random_leader().await?;
        ctx.cluster.kill(leader).await?;
        ctx.cluster.restart(leader).await
    };
    let ((), output) = futures::try_join!(kill, backups.run(&["backup"], &[]))?;
    let output = output.expect(cli_runner::OK)?;
    Ok(format!(
        "{} attempts; {}",
        1 + output.stderr.lines().count(),
        output.stdout.trim().replace('\n', "; ")
    ))
}

impl CompletedBackup {
    /// Restores the backup into a second cluster and grows that cluster to five nodes.
    async fn restore(&self, shards: u32, version: &Version) -> Result<TestCluster> {
        let mut cluster = TestCluster::prepare(Setup::nodes(5).shards(shards), |config| {
            config.bootstrap_nodes(3)
        })?;
        self.backups
            .restore(cluster.local.node(1), &[])
            .await?
            .expect(cli_runner::OK)?;
        for (nodes, replicas) in [(1..=1, 1), (2..=3, 3), (4..=5, 3)] {
            for node in nodes.clone() {
                version.select_for(cluster.local.node_mut(node));
                cluster.local.node_mut(node).start()?;
            }
            for node in nodes.clone() {
                cluster.local.node_mut(node).wait_ready().await?;
            }
            poll_until(
                HEALTHY_TIMEOUT,
                "the new nodes to receive replicas",
                async || {
                    let is_replicated = cluster.is_fully_replicated(replicas).await?
                        && cluster.admin()?.status().await?.moves.is_empty();
                    let replica_nodes = cluster.replica_nodes().await?;
                    let has_replica =
                        |node| replica_nodes.values().any(|nodes| nodes.contains(&node));
                    Ok((is_replicated && nodes.clone().all(has_replica)).then_some(()))
                },
            )
            .await?;
        }
        Ok(cluster)
    }

    /// Kills the first node, then checks that each reader receives its queued messages exactly once
    /// and in order, followed by a new message. Returns the number of messages.
    async fn check(&self, cluster: &mut TestCluster) -> Result<usize> {
        let Participants {
            writer,
            readers,
            group,
            file,
        } = &self.participants;
        let account = Accounts::new(cluster.local.client_urls())?.login(&readers[0])?;
        // Downloading verifies the file's digest.
        account
            .download(&writer.user, file, cluster.directory(), |_, _| ())
            .await?;
        cluster.kill(1).await?;
        let client = Client::connect(cluster.client_options(writer))?;
        for to in self.participants.recipients() {
            send(&client, to, END_MARKER.into()).await?;
        }
        let mut total = 0;
        for reader in readers {
            let counts = with_timeout(
                HEALTHY_TIMEOUT,
                "all restored messages to arrive",
                receive(cluster, reader),
            )
            .await??;
            for (to, count) in [&reader.user, group].into_iter().zip(counts) {
                let expected = self.expected_counts[to];
                ensure!(
                    count >= expected,
                    "only {count} of {expected} messages to {to} were restored"
                );
                total += count;
            }
        }
        Ok(total)
    }
}

/// Returns the number of direct messages and of group messages that precede [`END_MARKER`].
async fn receive(cluster: &TestCluster, reader: &Credentials) -> Result<[usize; 2]> {
    let client = Client::connect(
        cluster
            .client_options(reader)
            .attach(AttachOptions::default()),
    )?;
    let mut entries = client.entries();
    let mut counts = [0; 2];
    let mut end_markers = 0;
    while let Some(incoming) = entries.next().await {
        client.ack(incoming.cursor());
        let Incoming::Delivery(delivery) = incoming else {
            continue;
        };
        let count = &mut counts[usize::from(!delivery.envelope.group.is_empty())];
        match String::from_utf8_lossy(&delivery.envelope.body) {
            body if body == END_MARKER && end_markers == 1 => return Ok(counts),
            body if body == END_MARKER => end_markers += 1,
            body if body == count.to_string() => *count += 1,
            body => bail!("{} received message {body}, expected {count}", reader.user),
        }
    }
    bail!("the client for {} stopped unexpectedly", reader.user)
}

impl Fault for BackupRestore {
    fn description(&self) -> String {
        "backup while a leader is killed, then restore into a cluster that grows to five nodes"
            .to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            apply_settings(ctx, SLOW_RATE_SETTINGS)?;
            let participants = Participants::add(ctx).await?;
            let mut backups = Backups::create(&ctx.cluster).await?;
            backups.cli = Version::of_cluster(ctx).cli(&backups.cli);
            let (servers, (stop, stop_rx)) = (ctx.cluster.servers(), watch::channel(false));
            let backup = async {
                sleep(100 * SEND_INTERVAL).await;
                let summary = back_up_with_leader_kill(ctx, &backups).await;
                stop.send_replace(true);
                summary
            };
            let (accept_times, summary) =
                futures::try_join!(participants.send_until_stopped(&servers, stop_rx), backup)?;
            eprintln!("  {summary}");
            let backup_ms = ctx.cluster.admin()?.status().await?.backup_ms;
            let count_before_backup =
                |times: Vec<u64>| times.partition_point(|at_ms| at_ms + CLOCK_SKEW_MS < backup_ms);
            let expected_counts: BTreeMap<_, _> = accept_times
                .into_iter()
                .map(|(to, times)| (to, count_before_backup(times)))
                .collect();
            ensure!(
                expected_counts.values().all(|count| *count > 0),
                "no messages were queued before the backup: {expected_counts:?}"
            );
            self.backup = Some(CompletedBackup {
                backups,
                participants,
                expected_counts,
            });
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let backup = self.backup.take().context("no backup was taken")?;
            let mut cluster = backup
                .restore(ctx.cluster.shards(), &Version::of_cluster(ctx))
                .await
                .context("the restore failed")?;
            let messages = backup
                .check(&mut cluster)
                .await
                .context("verification of the restored cluster failed")?;
            cluster.finish().await?;
            Ok(format!(
                "the restored cluster grew to 3 and then 5 nodes, and delivered all {messages} \
                 queued messages"
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { apply_settings(ctx, DEFAULT_RATE_SETTINGS) })
    }
}
