//! Damaged files: damage to synced data is rejected; a record that a crash tore is cut off.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use roost_chaos_tests::workload::{self, Plan};
use roost_client::Credentials;

use crate::file_search::{Marks, Piece, copy_tree, files, flip_bit, random_bodies};
use crate::{ANN, BOB, CAROL, LIMIT};

const BODY_BYTES: usize = 4 << 10;
const MESSAGES: usize = 30;
const DAMAGED: &str = "damaged";
const SHARDS: u32 = 4;
const META: u32 = u32::MAX;
/// Memory is flushed to table files, and deleted messages are removed from them, within seconds.
const TABLES_SOON: &str = "[storage]\nreclaim_ms = 9000\n";
/// A user who receives what other users send.
const READER: &str = "+15550004";
/// Other users, who keep sending and receiving.
const BUSY: [&str; 3] = ["+15551001", "+15551002", "+15551003"];
const LOAD: Plan = Plan {
    seed: 11,
    messages: 600,
    pipeline: 8,
    clients: 3,
    limit: Duration::from_secs(120),
};

/// A cluster with offline users who have queued messages.
struct Stage {
    cluster: TestCluster,
    sender: Witness,
    offline: Vec<Credentials>,
    bodies: Vec<Vec<u8>>,
    each: usize,
    /// The write-ahead log of each node, and the number of its bytes that are certainly synced.
    synced: Vec<(PathBuf, u64)>,
}

impl Stage {
    async fn start() -> Result<Self> {
        Self::start_for(&[BOB, CAROL]).await
    }

    async fn start_for(users: &[&str]) -> Result<Self> {
        Self::start_with(Setup::nodes(3), users).await
    }

    async fn start_with(setup: Setup, users: &[&str]) -> Result<Self> {
        let cluster = TestCluster::start(setup.shards(SHARDS).alone()).await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        let mut offline = Vec::new();
        for user in users {
            offline.push(cluster.add_device(user, "phone").await?);
        }
        let mut stage = Self {
            sender: Witness::connect(&cluster.history, cluster.anywhere(&ann))?,
            cluster,
            offline,
            bodies: random_bodies(MESSAGES, BODY_BYTES),
            each: 0,
            synced: Vec::new(),
        };
        stage.send("first").await?;
        for node in stage.cluster.local.nodes() {
            stage.synced.push(synced(&node.data_dir()).await?);
        }
        Ok(stage)
    }

    async fn send(&mut self, name: &str) -> Result<()> {
        for device in &self.offline {
            let sent = self
                .sender
                .send_all(&device.user, name, &self.bodies, LIMIT);
            sent.await?;
        }
        self.each += self.bodies.len();
        Ok(())
    }

    /// Checks that every user receives every message.
    async fn listen(self) -> Result<()> {
        self.receive().await?;
        self.cluster.pass().await
    }

    async fn receive(&self) -> Result<()> {
        for device in &self.offline {
            let listener =
                Witness::listen(&self.cluster.history, self.cluster.anywhere(device), None)?;
            let deliveries = listener.receive(self.each, LIMIT).await?;
            listener
                .ack(deliveries[self.each - 1].cursor(), LIMIT)
                .await?;
            drained(&self.cluster.history, device);
        }
        Ok(())
    }

    /// Users who must be served whatever happens to a node.
    async fn load(&self) -> Result<impl Future<Output = Result<workload::Totals>> + use<>> {
        let mut cast = Vec::new();
        for user in BUSY {
            cast.push(self.cluster.add_device(user, "phone").await?);
        }
        let (history, servers) = (self.cluster.history.clone(), self.cluster.servers());
        Ok(async move { workload::run(&history, &servers, &cast, LOAD).await })
    }

    /// Flips a bit in the middle of the synced part of a dead node's write-ahead log, and returns its position.
    fn flip_in_wal(&self, k: u16) -> Result<(PathBuf, u64)> {
        let (wal, synced) = self.synced[usize::from(k) - 1].clone();
        let middle = synced / 2;
        let what = format!("one bit of {} flipped", wal.display());
        self.cluster.fault(what);
        flip_bit(&wal, middle)?;
        Ok((wal, middle))
    }

    /// Copies the data directory of a dead node.
    fn copy(&self, k: u16) -> Result<PathBuf> {
        let copy = self.cluster.directory().join(format!("copy-{k}"));
        copy_tree(&self.cluster.local.node(k).data_dir(), &copy)?;
        Ok(copy)
    }

    /// Replaces a dead node's data directory with a copy.
    fn put_back(&self, k: u16, copy: &Path) -> Result<()> {
        self.cluster
            .fault(format!("node {k} gets an old copy back"));
        let data_dir = self.cluster.local.node(k).data_dir();
        fs::remove_dir_all(&data_dir)?;
        fs::rename(copy, &data_dir).context("cannot move the copy")
    }

    /// Copies a node's data directory and starts the node again. Lets it run until the meta shard has recorded the start and
    /// messages have been accepted.
    async fn live_on_after_a_copy(&mut self, k: u16) -> Result<PathBuf> {
        self.cluster.kill(k).await?;
        let copy = self.copy(k)?;
        let before = self.cluster.log(k)?.len();
        self.cluster.restart(k).await?;
        until(LIMIT, "the meta shard hears of the start", async || {
            let said = self.cluster.log(k)?;
            Ok(said[before..].contains("announced").then_some(()))
        })
        .await?;
        self.send("forgotten").await?;
        Ok(copy)
    }

    /// Starts a node that must reject to run and report the damage.
    async fn start_rejected(&mut self, k: u16) -> Result<()> {
        let before = self.cluster.log(k)?.len();
        let node = self.cluster.local.node_mut(k);
        node.start()?;
        let status = within(LIMIT, "the end of the node", node.wait()).await??;
        let said = self.cluster.log(k)?.split_off(before);
        ensure!(
            !status.success() && said.contains(DAMAGED),
            "{status}: {said}"
        );
        println!("{}", said.trim());
        Ok(())
    }
}

/// All files of a directory with their bytes.
fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let name = |file: &Path| file.strip_prefix(directory).map(Path::to_owned);
    let files = files(directory)?.into_iter();
    files
        .map(|file| Ok((name(&file)?, fs::read(&file)?)))
        .collect()
}

fn wal(data_dir: &Path) -> Result<PathBuf> {
    let logs = files(data_dir)?.into_iter();
    let logs = logs.filter(|file| file.extension().is_some_and(|ext| ext == "log"));
    let largest = logs.max_by_key(|file| fs::metadata(file).map_or(0, |file| file.len()));
    largest.context("there is no write-ahead log")
}

/// Waits until a running node has synced all of its write-ahead log, and returns its length. One tick needs only a majority:
/// right afterwards the third node's log may end in unsynced data, where damage would count as a torn tail.
async fn synced(data_dir: &Path) -> Result<(PathBuf, u64)> {
    const QUIET: Duration = Duration::from_millis(100);
    let look = || {
        let wal = wal(data_dir)?;
        let log = fs::metadata(&wal)?;
        // Written after every successful sync.
        let mark = fs::metadata(data_dir.join("store/SYNCED"))?.modified()?;
        anyhow::Ok((wal, log.len(), log.modified()?, mark))
    };
    until(LIMIT, "a synced write-ahead log", async || {
        let before = look()?;
        tokio::time::sleep(QUIET).await;
        let (wal, len, written, mark) = look()?;
        let is_quiet = before == (wal.clone(), len, written, mark);
        // A log that has just replaced another is younger than the last sync, and has no data to sync.
        let is_synced = len == 0 || written <= mark;
        Ok((is_quiet && is_synced).then_some((wal, len)))
    })
    .await
}

/// Goal: a single node cannot be rebuilt from others, so damage to the synced part of its write-ahead log is rejected. It is
/// neither taken for a torn tail nor cleaned up. Method: flip one bit in the middle of the log of a dead single-node
/// cluster. The node rejects to start and says why, also at a second start. After the bit is flipped back the node starts,
/// so the rejection has changed no data.
#[tokio::test]
async fn a_cluster_of_one_node_rejects_a_damaged_write_ahead_log() -> Result<()> {
    const VICTIM: u16 = 1;
    let mut stage = Stage::start_with(Setup::nodes(1), &[BOB, CAROL]).await?;
    stage.send("second").await?;
    stage.cluster.kill(VICTIM).await?;
    let (wal, middle) = stage.flip_in_wal(VICTIM)?;
    stage.start_rejected(VICTIM).await?;
    stage.start_rejected(VICTIM).await?;
    flip_bit(&wal, middle)?;
    stage.cluster.restart(VICTIM).await?;
    stage.listen().await
}

/// Goal: damage to the synced part of the write-ahead log is never taken for a torn tail, and the node rebuilds itself with
/// new replica ids. Method: see [`rebuild`]; one bit in the middle of the log of a dead node.
#[tokio::test]
async fn a_damaged_write_ahead_log_has_its_node_rebuilt() -> Result<()> {
    rebuild(Stage::start().await?, async |stage, victim| {
        stage.cluster.kill(victim).await?;
        stage.flip_in_wal(victim).map(drop)
    })
    .await
}

/// Goal: synced bytes that are missing at the end of the write-ahead log count as damage. Method: see [`rebuild`]; the last
/// synced bytes of the log of a dead node are cut off, with everything after them.
#[tokio::test]
async fn a_write_ahead_log_that_lacks_synced_bytes_has_its_node_rebuilt() -> Result<()> {
    rebuild(Stage::start().await?, async |stage, victim| {
        stage.cluster.kill(victim).await?;
        let (wal, synced) = &stage.synced[usize::from(victim) - 1];
        let file = File::options().write(true).open(wal)?;
        let what = format!("the end of {} truncated", wal.display());
        stage.cluster.fault(what);
        file.set_len(synced - 5)?;
        Ok(())
    })
    .await
}

/// Goal: a node that has lost its store but not its identity never takes the place of its former replicas. Method: see
/// [`rebuild`]; the store of a dead node is removed.
#[tokio::test]
async fn a_lost_store_has_its_node_rebuilt() -> Result<()> {
    rebuild(Stage::start().await?, async |stage, victim| {
        stage.cluster.kill(victim).await?;
        stage.cluster.fault("its store is removed");
        let data_dir = stage.cluster.local.node(victim).data_dir();
        fs::remove_dir_all(data_dir.join("store")).context("cannot remove the store")
    })
    .await
}

/// Goal: a node with an old copy of its data directory, such as a virtual machine that was rolled back, has forgotten votes
/// and messages. The other nodes reject it, and it is rebuilt. Method: see [`rebuild`]; a dead node's directory is copied,
/// the node runs on for some messages, dies, and gets the copy.
#[tokio::test]
async fn an_old_copy_of_a_data_directory_has_its_node_rebuilt() -> Result<()> {
    rebuild(Stage::start().await?, async |stage, victim| {
        let copy = stage.live_on_after_a_copy(victim).await?;
        stage.cluster.kill(victim).await?;
        stage.put_back(victim, &copy)?;
        stage.start_rejected(victim).await
    })
    .await
}

/// Goal: the same when no process remembers the node, because the meta shard has recorded how far the store was at the
/// node's last start. Method: the same, but all nodes are killed before the copy is put back.
#[tokio::test]
async fn an_old_copy_is_found_after_a_restart_of_all_nodes() -> Result<()> {
    rebuild(Stage::start().await?, async |stage, victim| {
        let copy = stage.live_on_after_a_copy(victim).await?;
        stage.cluster.fault("kill -9 of all");
        stage.cluster.local.kill_all().await?;
        stage.put_back(victim, &copy)?;
        for k in (1..=3).filter(|k| *k != victim) {
            stage.cluster.local.node_mut(k).start()?;
        }
        stage.start_rejected(victim).await
    })
    .await
}

/// Goal: when all nodes are rolled back to the same moment, no node has forgotten more than the others, and the cluster
/// serves. Method: the directories of all dead nodes are copied. All nodes run on for a while, die, and get the copies.
#[tokio::test]
async fn a_cluster_that_is_rolled_back_as_a_whole_serves() -> Result<()> {
    let mut stage = Stage::start().await?;
    stage.cluster.local.kill_all().await?;
    let copies: Vec<_> = (1..=3).map(|k| stage.copy(k)).collect::<Result<_>>()?;
    stage.cluster.local.start_all()?;
    stage.cluster.local.wait_ready().await?;
    // Messages that are rolled back must not be in the history: the checker would report them as lost.
    let account = stage.cluster.admin()?;
    let key = Credentials::draw_key();
    account.add_device(READER, "phone", key).await?;
    stage.cluster.local.kill_all().await?;
    for (k, copy) in (1..=3).zip(&copies) {
        stage.put_back(k, copy)?;
    }
    stage.cluster.local.start_all()?;
    stage.cluster.local.wait_ready().await?;
    stage.send("after").await?;
    stage.listen().await
}

/// Goal: damage that a compaction finds, and that belongs to no single replica, ends the node, which then rebuilds itself.
/// Method: see [`rebuild`]; flipped bits in a dead node's table file, in rows that are not read. The node runs until a
/// compaction reads them, because another user's rows in the file are acknowledged.
#[tokio::test]
async fn damage_met_by_a_compaction_has_its_node_rebuilt() -> Result<()> {
    let setup = Setup::nodes(3).toml(TABLES_SOON);
    let stage = Stage::start_with(setup, &[BOB, CAROL]).await?;
    let marks = Marks::of(&stage.bodies);
    let reader = stage.cluster.add_device(READER, "phone").await?;
    let read = random_bodies(MESSAGES, BODY_BYTES);
    stage.sender.send_all(READER, "read", &read, LIMIT).await?;
    let read = Marks::of(&read);
    rebuild(stage, async |stage, victim| {
        let data_dir = stage.cluster.local.node(victim).data_dir();
        until(LIMIT, "queued rows in table files", async || {
            let holds = |marks: &Marks| {
                let (rows, _) = marks.find(&data_dir)?;
                anyhow::Ok(rows.iter().any(|place| holds_states(&place.file)))
            };
            Ok((holds(&marks)? && holds(&read)?).then_some(()))
        })
        .await?;
        stage.cluster.kill(victim).await?;
        let (rows, _) = marks.find(&data_dir)?;
        stage.cluster.fault("bits of its table files flipped");
        for row in rows.iter().filter(|place| holds_states(&place.file)) {
            flip_bit(&row.file, row.offset)?;
        }
        let listener = Witness::listen(
            &stage.cluster.history,
            stage.cluster.anywhere(&reader),
            None,
        )?;
        let deliveries = listener.receive(MESSAGES, LIMIT).await?;
        let last = deliveries[MESSAGES - 1].cursor();
        listener.ack(last, LIMIT).await?;
        listener.close().await;
        drained(&stage.cluster.history, &reader);
        stage.start_rejected(victim).await
    })
    .await
}

/// Goal: when every store is damaged at once, no node can be rebuilt. No node serves, each says what to do, and no data is
/// deleted. After the repair everything is there. Method: flip one bit in the log of every dead node. All nodes start,
/// twice, and every store that was set aside stays the same, byte for byte. Then follow the steps in docs/RUNBOOK.md.
#[tokio::test]
async fn all_nodes_damaged_at_once_keep_everything() -> Result<()> {
    let mut stage = Stage::start().await?;
    stage.cluster.fault("kill -9 of all");
    stage.cluster.local.kill_all().await?;
    let data_dirs: Vec<_> = (1..=3)
        .map(|k| stage.cluster.local.node(k).data_dir())
        .collect();
    let (mut bits, mut stores) = (Vec::new(), Vec::new());
    for (k, data_dir) in (1..=3).zip(&data_dirs) {
        bits.push(stage.flip_in_wal(k)?);
        stores.push(contents(&data_dir.join("store"))?);
    }
    for _ in 0..2 {
        stage.cluster.local.start_all()?;
        for k in 1..=3 {
            until(LIMIT, "the words of a node without a cluster", async || {
                let response = stage.cluster.local.node(k).get("/readyz").await;
                let says = |body: &str| body.contains("delete nothing") && body.contains("RUNBOOK");
                Ok(response
                    .is_ok_and(|a| a.status == 503 && says(&a.body))
                    .then_some(()))
            })
            .await?;
        }
        stage.cluster.local.kill_all().await?;
        for (data_dir, before) in data_dirs.iter().zip(&stores) {
            let aside = contents(&data_dir.join("store.damaged"))?;
            ensure!(aside == *before, "{} has changed", data_dir.display());
        }
    }
    for (data_dir, (wal, middle)) in data_dirs.iter().zip(&bits) {
        let store = data_dir.join("store");
        fs::remove_dir_all(&store)?;
        fs::rename(data_dir.join("store.damaged"), &store)?;
        flip_bit(wal, *middle)?;
    }
    stage.cluster.local.start_all()?;
    stage.cluster.local.wait_ready().await?;
    stage.send("after").await?;
    stage.listen().await
}

/// Goal: a node that has lost its whole data directory is a new node, and takes no other node's place. Method: a dead node's
/// directory is removed. The node starts, is not ready, and says why, while the others serve.
#[tokio::test]
async fn a_wiped_node_is_a_new_node() -> Result<()> {
    const VICTIM: u16 = 2;
    let mut stage = Stage::start().await?;
    stage.cluster.kill(VICTIM).await?;
    fs::remove_dir_all(stage.cluster.local.node(VICTIM).data_dir())?;
    stage.cluster.local.node_mut(VICTIM).start()?;
    until(LIMIT, "the words of a new node", async || {
        let response = stage.cluster.local.node(VICTIM).get("/readyz").await;
        let waits = response.is_ok_and(|a| a.status == 503 && a.body.contains("another disk"));
        Ok(waits.then_some(()))
    })
    .await?;
    stage.send("without it").await?;
    stage.listen().await
}

/// Damages a node while users are served, and starts it. Waits until every shard has a voting replica there with a new id,
/// and the old store is removed. Then every user must receive every message.
async fn rebuild(
    mut stage: Stage,
    damage: impl AsyncFnOnce(&mut Stage, u16) -> Result<()>,
) -> Result<()> {
    const VICTIM: u16 = 2;
    let mut before = Vec::new();
    for shard in (0..SHARDS).chain([META]) {
        before.push((shard, replica_of(&stage.cluster, shard, VICTIM).await?.0));
    }
    let load = stage.load().await?;
    let work = async {
        damage(&mut stage, VICTIM).await?;
        stage.send("without it").await?;
        stage.cluster.restart(VICTIM).await?;
        for (shard, old) in before {
            until(LIMIT, "a new replica that votes", async || {
                let (new, all_vote) = replica_of(&stage.cluster, shard, VICTIM).await?;
                Ok((all_vote && new != old).then_some(()))
            })
            .await
            .with_context(|| format!("shard {shard}, replica {old}"))?;
        }
        let aside = stage
            .cluster
            .local
            .node(VICTIM)
            .data_dir()
            .join("store.damaged");
        until(LIMIT, "the end of the store set aside", async || {
            Ok((!aside.exists()).then_some(()))
        })
        .await?;
        let said = stage.cluster.log(VICTIM)?;
        ensure!(
            said.contains("the store is lost; the node is rebuilt"),
            "{said}"
        );
        stage.send("with it again").await?;
        stage.receive().await?;
        Ok(stage)
    };
    let (total, stage) = futures::try_join!(load, work)?;
    println!("beside it: {total:?}");
    stage.cluster.pass().await
}

/// Goal: an unsynced record that a crash tore is cut off, and no message is lost. Method: kill -9 of every node, then append
/// the beginning of a record to the log of each. All nodes start, and everything is there.
#[tokio::test]
async fn a_torn_record_behind_the_synced_ones_is_cut_off() -> Result<()> {
    let mut stage = Stage::start().await?;
    stage.cluster.fault("kill -9 of all, and torn records");
    stage.cluster.local.kill_all().await?;
    for node in stage.cluster.local.nodes() {
        let mut wal = File::options().append(true).open(wal(&node.data_dir())?)?;
        // A checksum, a length that exceeds the remaining data, and the type of a whole record.
        wal.write_all(&[1, 2, 3, 4, 0xe8, 0x03, 1])?;
        wal.write_all(&[5; 100])?;
    }
    stage.cluster.local.start_all()?;
    stage.cluster.local.wait_ready().await?;
    stage.send("after").await?;
    stage.listen().await
}

/// Goal: a damaged row of a table file is never served and never lost. The replica that reads it stops, logs the damage, and
/// is replaced by a new one, while all users are served. Method: see [`renewal`], at the running leader, which reads the
/// rows to deliver them.
#[tokio::test]
async fn a_damaged_row_at_the_leader_has_its_replica_renewed() -> Result<()> {
    renewal(true).await
}

/// Goal: the same for a replica that delivers no messages. Method: see [`renewal`], at a running follower, which reads the
/// rows when it applies their acknowledgement.
#[tokio::test]
async fn a_damaged_row_at_a_follower_has_its_replica_renewed() -> Result<()> {
    renewal(false).await
}

/// All nodes are killed and started, which moves the queue of an offline user into table files. While others send and
/// receive, one bit in each piece of each queued row is flipped on one running node, and the user listens. The leader reads
/// the rows to deliver them, and all replicas read them to apply their acknowledgement.
async fn renewal(at_leader: bool) -> Result<()> {
    let mut stage = Stage::start_for(&[BOB]).await?;
    let marks = Marks::of(&stage.bodies);
    // Followers apply entries late. Applied rows are synced with later log entries, so that a restarted node need not apply
    // them again.
    until(LIMIT, "every node has applied everything", async || {
        let mut waiting = 0.0;
        for node in 1..=3 {
            for what in ["roost_raft_lag_entries", "roost_raft_pending_apply_bytes"] {
                waiting += stage.cluster.metric(node, what).await?.unwrap_or_default();
            }
        }
        Ok((waiting == 0.0).then_some(()))
    })
    .await?;
    stage.bodies = random_bodies(MESSAGES, BODY_BYTES);
    stage.send("later").await?;
    stage.cluster.fault("kill -9 of all");
    stage.cluster.local.kill_all().await?;
    stage.cluster.local.start_all()?;
    stage.cluster.local.wait_ready().await?;
    let load = stage.load().await?;
    let damage = async {
        let shard = stage.cluster.shard_of(BOB);
        let leader = stage.cluster.leader_of(BOB).await?;
        let victim = if at_leader { leader } else { leader % 3 + 1 };
        let (old, _) = replica_of(&stage.cluster, shard, victim).await?;
        let data_dir = stage.cluster.local.node(victim).data_dir();
        let rows = until(LIMIT, "queued rows in table files", async || {
            let (mut rows, _) = marks.find(&data_dir)?;
            rows.retain(|place| holds_states(&place.file));
            Ok((!rows.is_empty()).then_some(rows))
        });
        let rows: Vec<Piece> = rows.await?;
        let what = format!("node {victim}: a bit in each of {} places", rows.len());
        stage.cluster.fault(what);
        for row in &rows {
            flip_bit(&row.file, row.offset)?;
        }
        stage.receive().await?;
        let new = until(LIMIT, "a new replica that votes", async || {
            let (new, all_vote) = replica_of(&stage.cluster, shard, victim).await?;
            Ok((all_vote && new != old).then_some(new))
        });
        println!(
            "node {victim}: replica {old} of shard {shard} became {}",
            new.await?
        );
        let said = stage.cluster.log(victim)?;
        ensure!(said.contains("a replica is damaged; it stops"), "{said}");
        until(LIMIT, "nothing damaged is left", async || {
            let waiting = stage
                .cluster
                .metric(victim, "roost_replica_corrupt_replicas");
            Ok((waiting.await? == Some(0.0)).then_some(()))
        })
        .await
    };
    let (total, ()) = futures::try_join!(load, damage)?;
    println!("beside it: {total:?}");
    stage.cluster.pass().await
}

/// Whether this is a table file with applied state, by the column family in its properties.
fn holds_states(file: &Path) -> bool {
    const NAME: &[u8] = b"namestate";
    let is_table = file.extension().is_some_and(|ext| ext == "sst");
    is_table && fs::read(file).is_ok_and(|bytes| bytes.windows(NAME.len()).any(|at| at == NAME))
}

/// The id of a node's replica of a shard, and whether all replicas of the shard vote.
async fn replica_of(cluster: &TestCluster, shard: u32, k: u16) -> Result<(u64, bool)> {
    let status = cluster.admin()?.status().await?;
    let name = cluster.local.node(k).name();
    let node = status.nodes.iter().find(|node| node.name == name);
    let node = node.context("the status does not contain the node")?;
    let shard = status.shards.iter().find(|known| known.id == shard);
    let replicas = &shard
        .context("the status does not contain the shard")?
        .replicas;
    let replica = replicas.iter().find(|replica| replica.node == node.id);
    let replica = replica
        .context("the node has no replica of the shard")?
        .replica;
    let votes = |role: &str| matches!(role, "leader" | "follower" | "candidate");
    Ok((replica, replicas.iter().all(|replica| votes(&replica.role))))
}
