//! Tests for full disks. When free space drops below the reserve, a node gives up leadership of all
//! its shards and stops accepting new messages. When the disk is completely full, the node exits.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use roost_client::{Code, ConnectionState, Credentials, SendResult, ServerError};
use roost_test_harness::recording_client::{PendingSend, RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};

use crate::tmpfs_fixture::{Tmpfs, failure_marker};
use crate::{ANN, BOB, CAROL, EXIT_INTERNAL, STEP_TIMEOUT};

const DISK_MIB: u64 = 192;
const RESERVE_PERCENT: u64 = 20;
const MESSAGES: usize = 100;
/// Number of entries used to test acknowledgment and expiry while disk space is low.
const QUEUED_ENTRIES: usize = 20;
const TTL: Duration = Duration::from_secs(3);

struct Fixture {
    cluster: TestCluster,
    disks: Vec<Tmpfs>,
    sender: RecordingClient,
    bob: Credentials,
    carol: Credentials,
    sent_count: Cell<usize>,
}

impl Fixture {
    async fn start(toml: &str) -> Result<Self> {
        let cluster = TestCluster::prepare(Setup::nodes(3).toml(toml), |config| config)?;
        let disks = cluster
            .local
            .nodes()
            .iter()
            .map(|node| Tmpfs::create(node.data_dir(), DISK_MIB))
            .collect::<Result<Vec<_>>>()?;
        let mut cluster = cluster;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        Ok(Self {
            sender: RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?,
            bob: cluster.add_device(BOB, "phone").await?,
            carol: cluster.add_device(CAROL, "phone").await?,
            disks,
            cluster,
            sent_count: Cell::new(0),
        })
    }

    fn disk(&self, node_number: u16) -> &Tmpfs {
        &self.disks[usize::from(node_number) - 1]
    }

    async fn start_send(&self, bytes: usize) -> Result<PendingSend> {
        self.sent_count.set(self.sent_count.get() + 1);
        let id = format!("m-{}", self.sent_count.get());
        self.sender.send(BOB, &id, vec![b'm'; bytes], None).await
    }

    async fn send(&self, count: usize) -> Result<()> {
        let mut pending = Vec::with_capacity(count);
        for _ in 0..count {
            pending.push(self.start_send(100).await?);
        }
        for pending in pending {
            let response = self.sender.wait_for_response(pending, STEP_TIMEOUT).await?;
            ensure!(response.is_accepted(), "{response:?}");
        }
        Ok(())
    }

    /// Waits until the given node no longer leads any shard.
    async fn wait_for_step_down(&self, node_number: u16) -> Result<()> {
        let name = self.cluster.local.node(node_number).name();
        let admin = self.cluster.admin()?;
        poll_until(
            STEP_TIMEOUT,
            "the node to step down from all shards",
            async || {
                let status = admin.status().await?;
                let target = status.nodes.iter().find(|node| node.name == name);
                let target = target
                    .context("the node is missing from the cluster status")?
                    .id
                    .clone();
                let all_have_leaders = status.shards.iter().all(|shard| !shard.leader.is_empty());
                let is_leader = status.shards.iter().any(|shard| shard.leader == target);
                Ok((all_have_leaders && !is_leader).then_some(()))
            },
        )
        .await
    }

    /// Checks that Bob receives every accepted message, once and in order, then finishes the test.
    async fn verify_and_finish(self) -> Result<()> {
        let listener = RecordingClient::listen(
            &self.cluster.history,
            self.cluster.client_options(&self.bob),
            None,
        )?;
        let deliveries = listener
            .receive(self.sent_count.get(), STEP_TIMEOUT)
            .await?;
        listener
            .ack(deliveries[self.sent_count.get() - 1].cursor(), STEP_TIMEOUT)
            .await?;
        record_drained(&self.cluster.history, &self.bob);
        // A mounted directory cannot be removed.
        drop(self.disks);
        self.cluster.finish().await
    }
}

/// A node whose free space is below the reserve steps down as leader of its shards, and the other
/// nodes keep serving. If a majority is below the reserve, senders get the retryable `DISK_LOW`,
/// while acks and expiry keep working. Service resumes automatically once space is freed.
///
/// One tmpfs is filled with data, and a second with empty files, which use up inodes but not space.
/// `df` confirms that both are below the reserve.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn rejects_new_messages_below_the_disk_reserve() -> Result<()> {
    let reserve = format!("[storage]\ndisk_reserve_percent = {RESERVE_PERCENT}\n");
    let fixture = Fixture::start(&reserve).await?;
    let first_node = fixture.cluster.leader_of(BOB).await?;
    fixture.send(MESSAGES).await?;
    let bodies = vec![vec![b'k'; 100]; QUEUED_ENTRIES];
    fixture
        .sender
        .send_all(CAROL, "kept", &bodies, STEP_TIMEOUT)
        .await?;

    // Well below the reserve, because the node frees what it can.
    fixture.disk(first_node).fill_below(RESERVE_PERCENT / 2)?;
    fixture
        .cluster
        .record_fault(format!("node {first_node} is below its disk reserve"));
    fixture.wait_for_step_down(first_node).await?;
    fixture.send(MESSAGES).await?;

    for number in 0..QUEUED_ENTRIES {
        let id = format!("short-{number}");
        let pending = fixture.sender.send(CAROL, &id, "short", Some(TTL)).await?;
        fixture
            .sender
            .wait_for_response(pending, STEP_TIMEOUT)
            .await?;
    }
    let second_node = first_node % 3 + 1;
    fixture
        .disk(second_node)
        .consume_inodes_below(RESERVE_PERCENT)?;
    fixture
        .cluster
        .record_fault(format!("node {second_node} is low on inodes"));
    let pending_response = send_until_disk_low(&fixture).await?;

    // Below the reserve, Carol's acknowledged and expired entries are still removed.
    let listener = RecordingClient::listen(
        &fixture.cluster.history,
        fixture.cluster.client_options(&fixture.carol),
        None,
    )?;
    let deliveries = listener.receive(QUEUED_ENTRIES, STEP_TIMEOUT).await?;
    listener
        .ack(deliveries[QUEUED_ENTRIES - 1].cursor(), STEP_TIMEOUT)
        .await?;
    listener.close().await;
    fixture.cluster.wait_for_queue_length(CAROL, 0).await?;
    ensure!(
        current_rejection(&fixture.sender).is_some(),
        "disk space was freed too early"
    );

    for node_number in [first_node, second_node] {
        fixture.disk(node_number).free()?;
    }
    fixture.cluster.record_fault("disk space is freed");
    let response = pending_response.await?;
    ensure!(response.is_accepted(), "{response:?}");
    fixture.send(MESSAGES).await?;
    fixture.verify_and_finish().await
}

/// One disk is smaller than the others, and the queues outgrow it. Its node falls behind instead of
/// filling it, and catches up when there is space (contract C12).
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn follower_does_not_fill_a_smaller_disk() -> Result<()> {
    const BODY_BYTES: usize = 60_000;
    let reserve = format!("[storage]\ndisk_reserve_percent = {RESERVE_PERCENT}\n");
    let mut fixture = Fixture::start(&reserve).await?;
    let small_node = fixture.cluster.leader_of(CAROL).await?;
    fixture.disk(small_node).fill_below(RESERVE_PERCENT / 2)?;
    fixture.wait_for_step_down(small_node).await?;
    let count = fixture.disk(small_node).available_bytes()? * 3 / 2 / BODY_BYTES as u64;
    // Random, because the store compresses.
    let random_body = |_| rand::random_iter().take(BODY_BYTES).collect();
    let bodies: Vec<Vec<u8>> = (0..count).map(random_body).collect();
    (fixture
        .sender
        .send_all(CAROL, "large", &bodies, STEP_TIMEOUT))
    .await?;
    poll_until(STEP_TIMEOUT, "the small node's warning", async || {
        let status = fixture.cluster.admin()?.status().await?;
        let mut problems = status.problems.into_iter();
        Ok(problems.find(|problem| problem.message.contains("stopped storing")))
    })
    .await?;
    // `ok-to-stop` would otherwise count on this node.
    poll_until(STEP_TIMEOUT, "the small node to be unready", async || {
        fixture.send(1).await?;
        let readiness = fixture.cluster.local.node(small_node).get("/readyz");
        Ok(readiness.await?.body.contains("catching up").then_some(()))
    })
    .await?;

    fixture.disk(small_node).free()?;
    // With another node killed, the small node is needed for a quorum.
    let other_node = small_node % 3 + 1;
    fixture.cluster.kill(other_node).await?;
    (fixture
        .sender
        .send_all(CAROL, "later", &bodies[..1], STEP_TIMEOUT))
    .await?;
    fixture.send(MESSAGES).await?;
    fixture.cluster.restart(other_node).await?;
    fixture.verify_and_finish().await
}

/// Sends messages one at a time until one is rejected with `DISK_LOW`. Returns a future for its
/// final response.
async fn send_until_disk_low(fixture: &Fixture) -> Result<LocalBoxFuture<'_, Result<SendResult>>> {
    loop {
        let pending = fixture.start_send(100).await?;
        let mut response = fixture
            .sender
            .wait_for_response(pending, STEP_TIMEOUT)
            .boxed_local();
        let next_rejection = poll_until(STEP_TIMEOUT, "a rejection", async || {
            Ok(current_rejection(&fixture.sender))
        });
        tokio::select! {
            response = &mut response => {
                ensure!(response?.is_accepted(), "the message was rejected permanently");
            }
            rejection = next_rejection => {
                let rejection = rejection?;
                ensure!(rejection.code == Code::DiskLow && rejection.retryable, "{rejection:?}");
                return Ok(response);
            }
        }
    }
}

fn current_rejection(sender: &RecordingClient) -> Option<ServerError> {
    match sender.client().connection_state() {
        Some(ConnectionState::Rejected(rejection)) => Some(rejection),
        _ => None,
    }
}

/// On a completely full disk, the node exits with a clear error and leaves the failure marker. It
/// does not start until space is freed, and no accepted message is lost.
///
/// With no reserve, the leader's file system is filled until a canary file does not fit. Exiting
/// frees space (the preallocated log and unfinished tables), so the disk is filled again before the
/// restart.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn node_exits_on_a_full_disk_and_recovers() -> Result<()> {
    // The node first uses up the space that was preallocated for its log.
    const BODY_BYTES: usize = 20_000;
    const BODIES_MAX: usize = 3_000;
    let mut fixture = Fixture::start("[storage]\ndisk_reserve_percent = 0\n").await?;
    fixture.send(MESSAGES).await?;
    let full_node = fixture.cluster.leader_of(BOB).await?;
    fixture.disk(full_node).fill()?;
    fixture
        .cluster
        .record_fault(format!("the disk of node {full_node} is full"));
    for _ in 0..BODIES_MAX {
        let pending = fixture.start_send(BODY_BYTES).await?;
        let response = fixture
            .sender
            .wait_for_response(pending, STEP_TIMEOUT)
            .await?;
        ensure!(response.is_accepted(), "{response:?}");
        if !fixture.cluster.local.node_mut(full_node).is_running() {
            break;
        }
    }
    let node = fixture.cluster.local.node_mut(full_node);
    let status = with_timeout(STEP_TIMEOUT, "the node to exit", node.wait()).await??;
    let marker = failure_marker(&node.data_dir());
    let log = fixture.cluster.log(full_node)?;
    ensure!(status.code() == Some(EXIT_INTERNAL), "{status}: {log}");
    ensure!(log.contains("No space left on device"), "{log}");
    ensure!(marker.exists(), "{} does not exist", marker.display());

    println!(
        "exiting freed {} bytes",
        fixture.disk(full_node).available_bytes()?
    );
    fixture.disk(full_node).fill()?;
    fixture.send(MESSAGES).await?;
    let node = fixture.cluster.local.node_mut(full_node);
    node.start()?;
    let status = with_timeout(STEP_TIMEOUT, "the node to refuse to start", node.wait()).await??;
    let log = fixture.cluster.log(full_node)?;
    ensure!(!status.success(), "the node started on a full disk");
    ensure!(log.contains("still fails the write check"), "{log}");

    fixture.disk(full_node).free()?;
    fixture.cluster.restart(full_node).await?;
    ensure!(!marker.exists(), "the failure marker was not removed");
    // With another node killed, this node is needed for a quorum.
    let other_node = full_node % 3 + 1;
    fixture.cluster.kill(other_node).await?;
    fixture.send(MESSAGES).await?;
    fixture.cluster.restart(other_node).await?;
    fixture.verify_and_finish().await
}
