//! Tests for file corruption: corrupt synced data is rejected, and a record torn by a crash is
//! truncated.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::workload::{self, WorkloadConfig};
use roost_client::Credentials;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};

use crate::data_dir_scanner::{
    BodyMarkers, MarkerMatch, copy_tree, flip_bit, list_files, random_bodies,
};
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const BODY_BYTES: usize = 4 << 10;
const MESSAGES: usize = 30;
const CORRUPTION_KEYWORD: &str = "corrupt";
const SHARDS: u32 = 4;
const META_SHARD: u32 = u32::MAX;
/// Settings that make a node flush memtables to table files and purge deleted messages from those
/// files within seconds.
const FAST_FLUSH_SETTINGS: &str = "[storage]\npurge_deadline_ms = 9000\n";
/// A user who only receives messages.
const READER: &str = "+15550004";
/// Users who send and receive continuously.
const BUSY_USERS: [&str; 3] = ["+15551001", "+15551002", "+15551003"];
const WORKLOAD: WorkloadConfig = WorkloadConfig {
    seed: 11,
    messages: 600,
    pipeline_depth: 8,
    clients: 3,
    timeout: Duration::from_secs(120),
};

/// A cluster with offline users who have queued messages.
struct Fixture {
    cluster: TestCluster,
    sender: RecordingClient,
    offline_devices: Vec<Credentials>,
    bodies: Vec<Vec<u8>>,
    sent_per_user: usize,
    /// Each node's write-ahead log, and the number of bytes in it that are known to be synced.
    synced_wals: Vec<(PathBuf, u64)>,
}

impl Fixture {
    async fn start() -> Result<Self> {
        Self::start_for(&[BOB, CAROL]).await
    }

    async fn start_for(users: &[&str]) -> Result<Self> {
        Self::start_with(Setup::nodes(3), users).await
    }

    async fn start_with(setup: Setup, users: &[&str]) -> Result<Self> {
        let cluster = TestCluster::start(setup.shards(SHARDS)).await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        let mut offline_devices = Vec::new();
        for user in users {
            offline_devices.push(cluster.add_device(user, "phone").await?);
        }
        let mut fixture = Self {
            sender: RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?,
            cluster,
            offline_devices,
            bodies: random_bodies(MESSAGES, BODY_BYTES),
            sent_per_user: 0,
            synced_wals: Vec::new(),
        };
        fixture.send("first").await?;
        for node in fixture.cluster.local.nodes() {
            fixture
                .synced_wals
                .push(wait_for_wal_sync(&node.data_dir()).await?);
        }
        Ok(fixture)
    }

    async fn send(&mut self, name: &str) -> Result<()> {
        for device in &self.offline_devices {
            let sent = self
                .sender
                .send_all(&device.user, name, &self.bodies, STEP_TIMEOUT);
            sent.await?;
        }
        self.sent_per_user += self.bodies.len();
        Ok(())
    }

    /// Checks that every user receives every message, then finishes the test.
    async fn verify_and_finish(self) -> Result<()> {
        self.receive_all().await?;
        self.cluster.finish().await
    }

    async fn receive_all(&self) -> Result<()> {
        for device in &self.offline_devices {
            let listener = RecordingClient::listen(
                &self.cluster.history,
                self.cluster.client_options(device),
                None,
            )?;
            let deliveries = listener.receive(self.sent_per_user, STEP_TIMEOUT).await?;
            listener
                .ack(deliveries[self.sent_per_user - 1].cursor(), STEP_TIMEOUT)
                .await?;
            record_drained(&self.cluster.history, device);
        }
        Ok(())
    }

    /// Returns a workload that must succeed regardless of what happens to a node.
    async fn prepare_workload(
        &self,
    ) -> Result<impl Future<Output = Result<workload::Totals>> + use<>> {
        let mut participants = Vec::new();
        for user in BUSY_USERS {
            participants.push(self.cluster.add_device(user, "phone").await?);
        }
        let history = self.cluster.history.clone();
        let servers = self.cluster.servers();
        Ok(async move { workload::run(&history, &servers, &participants, WORKLOAD).await })
    }

    /// Flips a bit in the middle of the synced part of a stopped node's write-ahead log. Returns
    /// the file and the offset.
    fn flip_bit_in_wal(&self, node_number: u16) -> Result<(PathBuf, u64)> {
        let (wal, synced) = self.synced_wals[usize::from(node_number) - 1].clone();
        let middle = synced / 2;
        let description = format!("flip one bit in {}", wal.display());
        self.cluster.record_fault(description);
        flip_bit(&wal, middle)?;
        Ok((wal, middle))
    }

    /// Copies a stopped node's data directory.
    fn copy_data_dir(&self, node_number: u16) -> Result<PathBuf> {
        let copy = self.cluster.directory().join(format!("copy-{node_number}"));
        copy_tree(&self.cluster.local.node(node_number).data_dir(), &copy)?;
        Ok(copy)
    }

    /// Replaces a stopped node's data directory with a copy.
    fn roll_back(&self, node_number: u16, copy: &Path) -> Result<()> {
        self.cluster
            .record_fault(format!("roll back node {node_number} to an old copy"));
        let data_dir = self.cluster.local.node(node_number).data_dir();
        fs::remove_dir_all(&data_dir)?;
        fs::rename(copy, &data_dir).context("failed to move the copy")
    }

    /// Copies a node's data directory and restarts the node. Returns the copy once the meta shard
    /// has recorded the restart and more messages have been accepted.
    async fn copy_and_keep_running(&mut self, node_number: u16) -> Result<PathBuf> {
        self.cluster.kill(node_number).await?;
        let copy = self.copy_data_dir(node_number)?;
        let before = self.cluster.log(node_number)?.len();
        self.cluster.restart(node_number).await?;
        poll_until(
            STEP_TIMEOUT,
            "the meta shard to record the restart",
            async || {
                let log = self.cluster.log(node_number)?;
                Ok(log[before..]
                    .contains("updated this node's record")
                    .then_some(()))
            },
        )
        .await?;
        self.send("forgotten").await?;
        Ok(copy)
    }

    /// Starts a node that must exit with an error that reports the corruption.
    async fn expect_startup_failure(&mut self, node_number: u16) -> Result<()> {
        let before = self.cluster.log(node_number)?.len();
        let node = self.cluster.local.node_mut(node_number);
        node.start()?;
        let status = with_timeout(STEP_TIMEOUT, "the node to exit", node.wait()).await??;
        let log = self.cluster.log(node_number)?.split_off(before);
        ensure!(
            !status.success() && log.contains(CORRUPTION_KEYWORD),
            "{status}: {log}"
        );
        println!("{}", log.trim());
        Ok(())
    }
}

/// Returns the contents of all files in a directory, by relative path.
fn read_files(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let name = |file: &Path| file.strip_prefix(directory).map(Path::to_owned);
    let files = list_files(directory)?.into_iter();
    files
        .map(|file| Ok((name(&file)?, fs::read(&file)?)))
        .collect()
}

fn find_wal(data_dir: &Path) -> Result<PathBuf> {
    let logs = list_files(data_dir)?.into_iter();
    let logs = logs.filter(|file| file.extension().is_some_and(|ext| ext == "log"));
    let largest = logs.max_by_key(|file| fs::metadata(file).map_or(0, |file| file.len()));
    largest.context("no write-ahead log found")
}

/// Waits until a running node has synced its entire write-ahead log, and returns the log's path and
/// length.
///
/// A message is accepted once a quorum has it, so the third node's log may still end in unsynced
/// data. Corruption there would be treated as a torn tail.
async fn wait_for_wal_sync(data_dir: &Path) -> Result<(PathBuf, u64)> {
    const QUIET_PERIOD: Duration = Duration::from_millis(100);
    let inspect = || {
        let wal = find_wal(data_dir)?;
        let log = fs::metadata(&wal)?;
        // This file is written after every successful sync.
        let synced_at = fs::metadata(data_dir.join("store/SYNCED"))?.modified()?;
        anyhow::Ok((wal, log.len(), log.modified()?, synced_at))
    };
    poll_until(
        STEP_TIMEOUT,
        "the write-ahead log to be synced",
        async || {
            let before = inspect()?;
            tokio::time::sleep(QUIET_PERIOD).await;
            let (wal, len, written_at, synced_at) = inspect()?;
            let is_quiet = before == (wal.clone(), len, written_at, synced_at);
            // A newly rotated log is newer than the last sync, but has no data to sync.
            let is_synced = len == 0 || written_at <= synced_at;
            Ok((is_quiet && is_synced).then_some((wal, len)))
        },
    )
    .await
}

/// A single node cannot be rebuilt from peers, so corruption in the synced part of its write-ahead
/// log makes every start fail with a clear error. The corrupt data is neither mistaken for a torn
/// tail nor deleted: the node starts once the bit is flipped back.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn single_node_fails_to_start_with_corrupt_wal() -> Result<()> {
    const VICTIM: u16 = 1;
    let mut fixture = Fixture::start_with(Setup::nodes(1), &[BOB, CAROL]).await?;
    fixture.send("second").await?;
    fixture.cluster.kill(VICTIM).await?;
    let (wal, middle) = fixture.flip_bit_in_wal(VICTIM)?;
    fixture.expect_startup_failure(VICTIM).await?;
    fixture.expect_startup_failure(VICTIM).await?;
    flip_bit(&wal, middle)?;
    fixture.cluster.restart(VICTIM).await?;
    fixture.verify_and_finish().await
}

/// Corruption in the synced part of the write-ahead log is never mistaken for a torn tail, and the
/// node is rebuilt with new replica IDs. See [`check_rebuild`].
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn corrupt_wal_triggers_rebuild() -> Result<()> {
    check_rebuild(Fixture::start().await?, async |fixture, victim| {
        fixture.cluster.kill(victim).await?;
        fixture.flip_bit_in_wal(victim).map(drop)
    })
    .await
}

/// Synced bytes missing from the end of the write-ahead log count as corruption. See
/// [`check_rebuild`].
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn truncated_synced_wal_triggers_rebuild() -> Result<()> {
    check_rebuild(Fixture::start().await?, async |fixture, victim| {
        fixture.cluster.kill(victim).await?;
        let (wal, synced) = &fixture.synced_wals[usize::from(victim) - 1];
        let file = File::options().write(true).open(wal)?;
        let description = format!("truncate {}", wal.display());
        fixture.cluster.record_fault(description);
        file.set_len(synced - 5)?;
        Ok(())
    })
    .await
}

/// A node that has lost its store but kept its identity never reuses its former replica IDs. See
/// [`check_rebuild`].
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn lost_store_triggers_rebuild() -> Result<()> {
    check_rebuild(Fixture::start().await?, async |fixture, victim| {
        fixture.cluster.kill(victim).await?;
        fixture.cluster.record_fault("remove the store");
        let data_dir = fixture.cluster.local.node(victim).data_dir();
        fs::remove_dir_all(data_dir.join("store")).context("failed to remove the store")
    })
    .await
}

/// A node that starts from an old copy of its data directory, such as a rolled-back virtual
/// machine, has lost votes and messages. The other nodes reject it, and it is rebuilt. See
/// [`check_rebuild`].
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rolled_back_data_directory_triggers_rebuild() -> Result<()> {
    check_rebuild(Fixture::start().await?, async |fixture, victim| {
        let copy = fixture.copy_and_keep_running(victim).await?;
        fixture.cluster.kill(victim).await?;
        fixture.roll_back(victim, &copy)?;
        fixture.expect_startup_failure(victim).await
    })
    .await
}

/// A rollback is detected even after all nodes have restarted and lost their in-memory state,
/// because the meta shard records the store's sync count each time the node starts.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rollback_is_detected_after_all_nodes_restart() -> Result<()> {
    check_rebuild(Fixture::start().await?, async |fixture, victim| {
        let copy = fixture.copy_and_keep_running(victim).await?;
        fixture.cluster.record_fault("killing all nodes");
        fixture.cluster.local.kill_all().await?;
        fixture.roll_back(victim, &copy)?;
        for node_number in (1..=3).filter(|node_number| *node_number != victim) {
            fixture.cluster.local.node_mut(node_number).start()?;
        }
        fixture.expect_startup_failure(victim).await
    })
    .await
}

/// If all nodes are rolled back to the same point, they remain consistent with each other, and the
/// cluster keeps serving.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn cluster_serves_after_all_nodes_roll_back_together() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.cluster.local.kill_all().await?;
    let copies: Vec<_> = (1..=3)
        .map(|node_number| fixture.copy_data_dir(node_number))
        .collect::<Result<_>>()?;
    fixture.cluster.local.start_all()?;
    fixture.cluster.local.wait_ready().await?;
    // Keep rolled-back messages out of the history, or the checker would report them as lost.
    let admin = fixture.cluster.admin()?;
    let key = Credentials::generate_key();
    admin.add_device(READER, "phone", key).await?;
    fixture.cluster.local.kill_all().await?;
    for (node_number, copy) in (1..=3).zip(&copies) {
        fixture.roll_back(node_number, copy)?;
    }
    fixture.cluster.local.start_all()?;
    fixture.cluster.local.wait_ready().await?;
    fixture.send("after").await?;
    fixture.verify_and_finish().await
}

/// Corruption detected by a compaction cannot be attributed to a single replica, so the node exits
/// and is then rebuilt. See [`check_rebuild`].
///
/// Bits are flipped in table file rows that are never read. Acknowledging another user's rows in
/// the same file triggers the compaction.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn corruption_found_by_compaction_triggers_rebuild() -> Result<()> {
    let setup = Setup::nodes(3).toml(FAST_FLUSH_SETTINGS);
    let fixture = Fixture::start_with(setup, &[BOB, CAROL]).await?;
    let markers = BodyMarkers::new(&fixture.bodies);
    let reader = fixture.cluster.add_device(READER, "phone").await?;
    let acked_bodies = random_bodies(MESSAGES, BODY_BYTES);
    fixture
        .sender
        .send_all(READER, "read", &acked_bodies, STEP_TIMEOUT)
        .await?;
    let acked_bodies = BodyMarkers::new(&acked_bodies);
    check_rebuild(fixture, async |fixture, victim| {
        let data_dir = fixture.cluster.local.node(victim).data_dir();
        poll_until(
            STEP_TIMEOUT,
            "the queued rows to be flushed to table files",
            async || {
                let is_in_tables = |markers: &BodyMarkers| {
                    let (rows, _) = markers.find(&data_dir)?;
                    anyhow::Ok(rows.iter().any(|found| is_state_table(&found.file)))
                };
                Ok((is_in_tables(&markers)? && is_in_tables(&acked_bodies)?).then_some(()))
            },
        )
        .await?;
        fixture.cluster.kill(victim).await?;
        let (rows, _) = markers.find(&data_dir)?;
        fixture.cluster.record_fault("flip bits in table files");
        for row in rows.iter().filter(|found| is_state_table(&found.file)) {
            flip_bit(&row.file, row.offset)?;
        }
        let listener = RecordingClient::listen(
            &fixture.cluster.history,
            fixture.cluster.client_options(&reader),
            None,
        )?;
        let deliveries = listener.receive(MESSAGES, STEP_TIMEOUT).await?;
        let last = deliveries[MESSAGES - 1].cursor();
        listener.ack(last, STEP_TIMEOUT).await?;
        listener.close().await;
        record_drained(&fixture.cluster.history, &reader);
        fixture.expect_startup_failure(victim).await
    })
    .await
}

/// If every store is corrupt at the same time, no node can be rebuilt. The nodes stop serving
/// requests, report what the operator should do, and keep all data: the quarantined stores are
/// unchanged, byte for byte, after two starts. The repair procedure in docs/operate/runbook.md then
/// recovers everything.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn simultaneous_corruption_on_all_nodes_deletes_nothing() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.cluster.record_fault("killing all nodes");
    fixture.cluster.local.kill_all().await?;
    let data_dirs: Vec<_> = (1..=3)
        .map(|node_number| fixture.cluster.local.node(node_number).data_dir())
        .collect();
    let mut flipped_bits = Vec::new();
    let mut stores = Vec::new();
    for (node_number, data_dir) in (1..=3).zip(&data_dirs) {
        flipped_bits.push(fixture.flip_bit_in_wal(node_number)?);
        stores.push(read_files(&data_dir.join("store"))?);
    }
    for _ in 0..2 {
        fixture.cluster.local.start_all()?;
        for node_number in 1..=3 {
            poll_until(
                STEP_TIMEOUT,
                "/readyz to report the recovery advice",
                async || {
                    let response = fixture.cluster.local.node(node_number).get("/readyz").await;
                    let has_advice =
                        |body: &str| body.contains("delete nothing") && body.contains("runbook.md");
                    Ok(response
                        .is_ok_and(|reply| reply.status == 503 && has_advice(&reply.body))
                        .then_some(()))
                },
            )
            .await?;
        }
        fixture.cluster.local.kill_all().await?;
        for (data_dir, before) in data_dirs.iter().zip(&stores) {
            let quarantined = read_files(&data_dir.join("store.damaged"))?;
            ensure!(quarantined == *before, "{} has changed", data_dir.display());
        }
    }
    for (data_dir, (wal, middle)) in data_dirs.iter().zip(&flipped_bits) {
        let store = data_dir.join("store");
        fs::remove_dir_all(&store)?;
        fs::rename(data_dir.join("store.damaged"), &store)?;
        flip_bit(wal, *middle)?;
    }
    fixture.cluster.local.start_all()?;
    fixture.cluster.local.wait_ready().await?;
    fixture.send("after").await?;
    fixture.verify_and_finish().await
}

/// A node that has lost its entire data directory is treated as a new node, and does not replace an
/// existing one. It starts and reports why it is not ready, while the other nodes keep serving.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn wiped_node_is_treated_as_new() -> Result<()> {
    const VICTIM: u16 = 2;
    let mut fixture = Fixture::start().await?;
    fixture.cluster.kill(VICTIM).await?;
    fs::remove_dir_all(fixture.cluster.local.node(VICTIM).data_dir())?;
    fixture.cluster.local.node_mut(VICTIM).start()?;
    poll_until(
        STEP_TIMEOUT,
        "/readyz to report that the node has a different disk",
        async || {
            let response = fixture.cluster.local.node(VICTIM).get("/readyz").await;
            let is_waiting = response
                .is_ok_and(|reply| reply.status == 503 && reply.body.contains("another disk"));
            Ok(is_waiting.then_some(()))
        },
    )
    .await?;
    fixture.send("without it").await?;
    fixture.verify_and_finish().await
}

/// Corrupts a node under load and restarts it. Waits until it has a voting replica with a new ID
/// for every shard and has removed the old store, then checks that every user receives every
/// message.
async fn check_rebuild(
    mut fixture: Fixture,
    corrupt: impl AsyncFnOnce(&mut Fixture, u16) -> Result<()>,
) -> Result<()> {
    const VICTIM: u16 = 2;
    let mut before = Vec::new();
    for shard in (0..SHARDS).chain([META_SHARD]) {
        before.push((
            shard,
            replica_status(&fixture.cluster, shard, VICTIM).await?.0,
        ));
    }
    let load = fixture.prepare_workload().await?;
    let work = async {
        corrupt(&mut fixture, VICTIM).await?;
        fixture.send("without it").await?;
        fixture.cluster.restart(VICTIM).await?;
        for (shard, old_id) in before {
            poll_until(STEP_TIMEOUT, "a new voting replica", async || {
                let (new_id, all_are_voters) =
                    replica_status(&fixture.cluster, shard, VICTIM).await?;
                Ok((all_are_voters && new_id != old_id).then_some(()))
            })
            .await
            .with_context(|| format!("shard {shard}, replica {old_id}"))?;
        }
        let quarantined = fixture
            .cluster
            .local
            .node(VICTIM)
            .data_dir()
            .join("store.damaged");
        poll_until(
            STEP_TIMEOUT,
            "the quarantined store to be removed",
            async || Ok((!quarantined.exists()).then_some(())),
        )
        .await?;
        let log = fixture.cluster.log(VICTIM)?;
        ensure!(
            log.contains("the store is lost; rebuilding the node"),
            "{log}"
        );
        fixture.send("with it again").await?;
        fixture.receive_all().await?;
        Ok(fixture)
    };
    let (totals, fixture) = futures::try_join!(load, work)?;
    println!("concurrent load: {totals:?}");
    fixture.cluster.finish().await
}

/// An unsynced record torn by a crash is truncated without losing messages. Kills all nodes, and
/// appends a partial record to each log.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn torn_unsynced_record_is_truncated() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture
        .cluster
        .record_fault("killing all nodes and leaving torn records");
    fixture.cluster.local.kill_all().await?;
    for node in fixture.cluster.local.nodes() {
        let mut wal = File::options()
            .append(true)
            .open(find_wal(&node.data_dir())?)?;
        // A record header: a checksum, a length that exceeds the remaining data, and the type of a
        // full record.
        wal.write_all(&[1, 2, 3, 4, 0xe8, 0x03, 1])?;
        wal.write_all(&[5; 100])?;
    }
    fixture.cluster.local.start_all()?;
    fixture.cluster.local.wait_ready().await?;
    fixture.send("after").await?;
    fixture.verify_and_finish().await
}

/// A corrupt row in a table file is never served and never lost. The leader detects the corruption
/// when it reads the row for delivery. It then logs the error, stops, and is replaced by a new
/// replica, while the cluster keeps serving all users. See [`check_replica_replacement`].
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn corrupt_row_on_leader_triggers_replica_replacement() -> Result<()> {
    check_replica_replacement(true).await
}

/// A follower with a corrupt row is also replaced. It reads the row when it applies the
/// acknowledgment.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn corrupt_row_on_follower_triggers_replica_replacement() -> Result<()> {
    check_replica_replacement(false).await
}

/// Restarts all nodes, which flushes an offline user's queue to table files. Under load, flips one
/// bit in each marker of each queued row on one running node, and then connects the user. The
/// leader reads the rows to deliver them, and all replicas read them to apply the acknowledgment.
async fn check_replica_replacement(on_leader: bool) -> Result<()> {
    let mut fixture = Fixture::start_for(&[BOB]).await?;
    let markers = BodyMarkers::new(&fixture.bodies);
    // Followers defer applying entries. Applied rows are synced along with later log entries, so a
    // restarted node need not reapply them.
    poll_until(
        STEP_TIMEOUT,
        "every node to apply all entries",
        async || {
            let mut pending = 0.0;
            for node in 1..=3 {
                for name in [
                    "roost_raft_lag_entries",
                    "roost_raft_pending_apply_bytes",
                    "roost_raft_write_back_bytes",
                ] {
                    pending += fixture
                        .cluster
                        .metric(node, name)
                        .await?
                        .unwrap_or_default();
                }
            }
            Ok((pending == 0.0).then_some(()))
        },
    )
    .await?;
    fixture.bodies = random_bodies(MESSAGES, BODY_BYTES);
    fixture.send("later").await?;
    fixture.cluster.record_fault("killing all nodes");
    fixture.cluster.local.kill_all().await?;
    fixture.cluster.local.start_all()?;
    fixture.cluster.local.wait_ready().await?;
    let load = fixture.prepare_workload().await?;
    let corrupt = async {
        let shard = fixture.cluster.shard_of(BOB);
        let leader = fixture.cluster.leader_of(BOB).await?;
        let victim = if on_leader { leader } else { leader % 3 + 1 };
        let (old_id, _) = replica_status(&fixture.cluster, shard, victim).await?;
        let data_dir = fixture.cluster.local.node(victim).data_dir();
        let rows = poll_until(
            STEP_TIMEOUT,
            "the queued rows to be flushed to table files",
            async || {
                let (mut rows, _) = markers.find(&data_dir)?;
                rows.retain(|found| is_state_table(&found.file));
                Ok((!rows.is_empty()).then_some(rows))
            },
        );
        let rows: Vec<MarkerMatch> = rows.await?;
        let name = format!(
            "node {victim}: flip a bit at each of {} offsets",
            rows.len()
        );
        fixture.cluster.record_fault(name);
        for row in &rows {
            flip_bit(&row.file, row.offset)?;
        }
        fixture.receive_all().await?;
        let new_id = poll_until(STEP_TIMEOUT, "a new voting replica", async || {
            let (new_id, all_are_voters) = replica_status(&fixture.cluster, shard, victim).await?;
            Ok((all_are_voters && new_id != old_id).then_some(new_id))
        });
        println!(
            "node {victim}: replica {old_id} of shard {shard} was replaced by {}",
            new_id.await?
        );
        let log = fixture.cluster.log(victim)?;
        ensure!(log.contains("replica is corrupt; stopping it"), "{log}");
        poll_until(
            STEP_TIMEOUT,
            "the corrupt replica to be removed",
            async || {
                let pending = fixture
                    .cluster
                    .metric(victim, "roost_replica_corrupt_replicas");
                Ok((pending.await? == Some(0.0)).then_some(()))
            },
        )
        .await
    };
    let (totals, ()) = futures::try_join!(load, corrupt)?;
    println!("concurrent load: {totals:?}");
    fixture.cluster.finish().await
}

/// Whether `file` is a table file of the state column family, according to its properties.
fn is_state_table(file: &Path) -> bool {
    const NAME: &[u8] = b"namestate";
    let is_table = file.extension().is_some_and(|ext| ext == "sst");
    is_table
        && fs::read(file).is_ok_and(|bytes| bytes.windows(NAME.len()).any(|window| window == NAME))
}

/// Returns the ID of the given node's replica of a shard, and whether all replicas of the shard are
/// voters.
async fn replica_status(
    cluster: &TestCluster,
    shard: u32,
    node_number: u16,
) -> Result<(u64, bool)> {
    let status = cluster.admin()?.status().await?;
    let name = cluster.local.node(node_number).name();
    let node = status.nodes.iter().find(|node| node.name == name);
    let node = node.context("the node is missing from the cluster status")?;
    let shard = status.shards.iter().find(|candidate| candidate.id == shard);
    let replicas = &shard
        .context("the shard is missing from the cluster status")?
        .replicas;
    let replica = replicas.iter().find(|replica| replica.node == node.id);
    let replica = replica
        .context("the node does not have a replica of the shard")?
        .replica;
    let is_voter = |role: &str| matches!(role, "leader" | "follower" | "candidate");
    Ok((
        replica,
        replicas.iter().all(|replica| is_voter(&replica.role)),
    ))
}
