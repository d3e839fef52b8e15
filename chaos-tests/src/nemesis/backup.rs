//! A backup under load, during which a leader is killed. It is restored as a second cluster, which grows to three and five nodes.
//!
//! The load cannot move there, because the messages since the backup would count as lost. So this fault has users of its own, whose
//! devices stay offline until they receive from the second cluster.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use rand::{Rng as _, RngCore as _};
use roost_client::{Accounts, AttachOptions, Client, Credentials, File, Incoming, SendOptions};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{EFFECT_LIMIT, Fault, Field, Step, WHOLE_LIMIT};
use crate::backups::Backups;
use crate::cli;
use crate::test_cluster::{Servers, Setup, TestCluster, until, within};

/// With this rate, and so many bytes in a queue, the states take seconds to copy.
const SLOW: &str = "[raft]\nsnapshot_bytes_per_second = 1048576\n";
/// The default rate. A reload rejects a file that merely omits the setting.
const DEFAULT_RATE: &str = "[raft]\nsnapshot_bytes_per_second = 33554432\n";
const BALLAST_MESSAGES: usize = 64;
const BALLAST_BYTES: usize = 60_000;
/// The number of readers in the group: enough to be in several shards.
const READERS: u32 = 4;
const FILE_BYTES: usize = 600_000;
/// Pause between two messages to one recipient.
const PAUSE: Duration = Duration::from_millis(10);
/// By so much the time of a shard may differ from this host's clock.
const CLOCKS_DIFFER_MS: u64 = 100;
/// What the last message to each recipient says. It is sent to the restored cluster.
const END: &str = "end";

/// A backup and its restoration.
#[derive(Default)]
pub struct BackupRestore {
    made: Option<Made>,
}

/// A backup, and what must be in it.
struct Made {
    backups: Backups,
    people: People,
    /// For each reader and for the group: how many messages were accepted before the backup's time.
    waiting: BTreeMap<String, usize>,
}

struct People {
    writer: Credentials,
    readers: Vec<Credentials>,
    group: String,
    file: File,
}

impl People {
    async fn add(field: &mut Field) -> Result<Self> {
        let (first, cluster) = (
            field.chance.random_range(1_000_000..9_000_000),
            &field.cluster,
        );
        let mut readers = Vec::new();
        for number in first..=first + READERS + 1 {
            readers.push(
                cluster
                    .add_device(&format!("+4918{number}"), "phone")
                    .await?,
            );
        }
        let (writer, hoarder) = (readers.remove(0), readers.remove(0));
        let account = Accounts::new(cluster.local.client_urls())?
            .trust(cluster.trust())
            .login(&writer)?;
        let members = readers.iter().map(|reader| reader.user.clone()).collect();
        let group = account.create_group("Backup", members).await?.group;
        let (path, mut content) = (
            cluster.directory().join("backed-up.bin"),
            vec![0; FILE_BYTES],
        );
        field.chance.fill_bytes(&mut content);
        fs::write(&path, content)?;
        let file = account.upload(&path, &readers[0].user, |_, _| ()).await?;
        let client = Client::connect(cluster.anywhere(&writer))?;
        for _ in 0..BALLAST_MESSAGES {
            send(&client, &hoarder.user, vec![0; BALLAST_BYTES]).await?;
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

    /// Sends 0, 1, 2 and so on to each recipient until `stop` is set. Returns when each message was accepted.
    async fn write(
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
                sleep(PAUSE).await;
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
    let sent = async { client.send(to, body, SendOptions::default()).await?.await };
    let response = within(WHOLE_LIMIT, "a message is accepted", sent).await??;
    ensure!(response.is_accepted(), "rejected: {:?}", response.error);
    Ok(())
}

fn set_settings(field: &mut Field, toml: &str) -> Result<()> {
    for k in &field.members {
        let node = field.cluster.local.node_mut(*k);
        toml.clone_into(&mut node.overrides_mut().toml);
        node.reload()?;
    }
    Ok(())
}

/// Writes a backup, and kills the leader of a shard soon after the cut. Returns what the command has printed.
async fn write(field: &mut Field, backups: &Backups) -> Result<String> {
    let kill = async {
        let nodes = field.cluster.local.nodes();
        let logs: Vec<_> = nodes
            .iter()
            .map(|node| node.data_dir().join("admin.log"))
            .collect();
        let begun = || {
            logs.iter()
                .flat_map(fs::read_to_string)
                .map(|log| log.matches("backup").count())
                .sum::<usize>()
        };
        let before = begun();
        until(EFFECT_LIMIT, "the backup begins", async || {
            Ok((begun() > before).then_some(()))
        })
        .await?;
        sleep(Duration::from_millis(field.chance.random_range(0..500))).await;
        let (leader, _) = field.any_leader().await?;
        field.cluster.kill(leader).await?;
        field.cluster.restart(leader).await
    };
    let ((), output) = futures::try_join!(kill, backups.run(&["backup"], &[]))?;
    let output = output.expect(cli::OK)?;
    Ok(format!(
        "{} tries; {}",
        1 + output.stderr.lines().count(),
        output.stdout.trim().replace('\n', "; ")
    ))
}

impl Made {
    /// A second cluster from the backup, of five nodes, whose first one is gone.
    async fn restore(&self, shards: u32) -> Result<TestCluster> {
        let mut cluster =
            TestCluster::prepare(Setup::nodes(5).shards(shards), |config| config.founders(3))?;
        self.backups
            .restore(cluster.local.node(1), &[])
            .await?
            .expect(cli::OK)?;
        for (nodes, replicas) in [(1..=1, 1), (2..=3, 3), (4..=5, 3)] {
            for k in nodes.clone() {
                cluster.local.node_mut(k).start()?;
            }
            for k in nodes.clone() {
                cluster.local.node_mut(k).wait_ready().await?;
            }
            until(WHOLE_LIMIT, "the new nodes have replicas", async || {
                let is_whole = cluster.has_replicas(replicas).await?
                    && cluster.admin()?.status().await?.moves.is_empty();
                let holders = cluster.holders().await?;
                let is_used = |k| holders.values().any(|nodes| nodes.contains(&k));
                Ok((is_whole && nodes.clone().all(is_used)).then_some(()))
            })
            .await?;
        }
        Ok(cluster)
    }

    /// Checks that each reader gets what has waited, once and in order, and then a new message. Returns the number of messages.
    async fn check(&self, cluster: &mut TestCluster) -> Result<usize> {
        let People {
            writer,
            readers,
            group,
            file,
        } = &self.people;
        let account = Accounts::new(cluster.local.client_urls())?.login(&readers[0])?;
        // This checks the file's digest.
        account
            .download(&writer.user, file, cluster.directory(), |_, _| ())
            .await?;
        cluster.kill(1).await?;
        let client = Client::connect(cluster.anywhere(writer))?;
        for to in self.people.recipients() {
            send(&client, to, END.into()).await?;
        }
        let mut all = 0;
        for reader in readers {
            let received = within(WHOLE_LIMIT, "all messages", receive(cluster, reader)).await??;
            for (to, count) in [&reader.user, group].into_iter().zip(received) {
                let waiting = self.waiting[to];
                ensure!(
                    count >= waiting,
                    "{count} of {waiting} messages to {to} are restored"
                );
                all += count;
            }
        }
        Ok(all)
    }
}

/// The number of messages before [`END`]: those to the reader, and those to the group.
async fn receive(cluster: &TestCluster, reader: &Credentials) -> Result<[usize; 2]> {
    let client = Client::connect(cluster.anywhere(reader).attach(AttachOptions::default()))?;
    let (mut entries, mut counts, mut ends) = (client.entries(), [0; 2], 0);
    while let Some(incoming) = entries.next().await {
        client.ack(incoming.cursor());
        let Incoming::Delivery(delivery) = incoming else {
            continue;
        };
        let count = &mut counts[usize::from(!delivery.envelope.group.is_empty())];
        match String::from_utf8_lossy(&delivery.envelope.body) {
            body if body == END && ends == 1 => return Ok(counts),
            body if body == END => ends += 1,
            body if body == count.to_string() => *count += 1,
            body => bail!("{} got message {body} in place of {count}", reader.user),
        }
    }
    bail!("the client of {} has ended", reader.user)
}

impl Fault for BackupRestore {
    fn name(&self) -> String {
        "a backup during which a leader is killed, restored and grown to five nodes".to_owned()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            set_settings(field, SLOW)?;
            let (people, backups) = (
                People::add(field).await?,
                Backups::of(&field.cluster).await?,
            );
            let (servers, (stop, stopped)) = (field.cluster.servers(), watch::channel(false));
            let backup = async {
                sleep(100 * PAUSE).await;
                let printed = write(field, &backups).await;
                stop.send_replace(true);
                printed
            };
            let (accepted, printed) = futures::try_join!(people.write(&servers, stopped), backup)?;
            eprintln!("  {printed}");
            let backup_ms = field.cluster.admin()?.status().await?.backup_ms;
            let before = |times: Vec<u64>| {
                times.partition_point(|at_ms| at_ms + CLOCKS_DIFFER_MS < backup_ms)
            };
            let waiting: BTreeMap<_, _> = accepted
                .into_iter()
                .map(|(to, times)| (to, before(times)))
                .collect();
            ensure!(
                waiting.values().all(|count| *count > 0),
                "nothing has waited: {waiting:?}"
            );
            self.made = Some(Made {
                backups,
                people,
                waiting,
            });
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let made = self.made.take().context("there is no backup")?;
            let mut cluster = made
                .restore(field.cluster.shards())
                .await
                .context("the restoration")?;
            let messages = made
                .check(&mut cluster)
                .await
                .context("the restored cluster")?;
            cluster.pass().await?;
            Ok(format!(
                "the restored cluster has grown to 3 and 5 nodes, and has delivered all {messages} messages that waited"
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { set_settings(field, DEFAULT_RATE) })
    }
}
