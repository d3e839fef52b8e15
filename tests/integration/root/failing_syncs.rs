//! Tests for failed and hung syncs. A failed sync is fatal for a node. A hung sync only makes the
//! node step down as leader of its shards.

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use roost_client::Credentials;
use roost_test_harness::recording_client::{PendingSend, RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use rustix::process::{Pid, Signal, kill_process};

use crate::sync_fault_injector::{SyncFault, failing_sync_wrapper};
use crate::tmpfs_fixture::failure_marker;
use crate::{ANN, BOB, EXIT_INTERNAL, STEP_TIMEOUT};

const MESSAGES: usize = 200;
const STALLS_METRIC: &str = "roost_storage_sync_stalls_total";

struct Fixture {
    cluster: TestCluster,
    sender: RecordingClient,
    bob: Credentials,
    sent_count: usize,
}

impl Fixture {
    async fn start(nodes: u16) -> Result<Self> {
        let cluster = TestCluster::start(Setup::nodes(nodes)).await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        let bob = cluster.add_device(BOB, "phone").await?;
        let mut fixture = Self {
            sender: RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?,
            cluster,
            bob,
            sent_count: 0,
        };
        fixture.send(MESSAGES).await?;
        Ok(fixture)
    }

    /// Pipelines `count` messages and waits until all are accepted.
    async fn send(&mut self, count: usize) -> Result<()> {
        for pending in self.start_sends(count).await? {
            let response = self.sender.wait_for_response(pending, STEP_TIMEOUT).await?;
            ensure!(response.is_accepted(), "{response:?}");
        }
        Ok(())
    }

    async fn start_sends(&mut self, count: usize) -> Result<Vec<PendingSend>> {
        let mut pending = Vec::with_capacity(count);
        for _ in 0..count {
            self.sent_count += 1;
            let id = format!("m-{}", self.sent_count);
            let body = format!("message {}", self.sent_count);
            pending.push(self.sender.send(BOB, &id, body, None).await?);
        }
        Ok(pending)
    }

    fn pid(&self, node_number: u16) -> Result<u32> {
        self.cluster
            .local
            .node(node_number)
            .pid()
            .context("the node is not running")
    }

    /// Waits until the node has counted more than `stalls` stalled syncs.
    async fn wait_for_stall(&self, node_number: u16, stalls: Option<f64>) -> Result<()> {
        poll_until(STEP_TIMEOUT, "the node to detect the stall", async || {
            let count = self.cluster.metric(node_number, STALLS_METRIC).await?;
            Ok((count > stalls).then_some(()))
        })
        .await
    }

    /// Checks that Bob receives every message, once and in order, then finishes the test.
    async fn verify_and_finish(self) -> Result<()> {
        let listener = RecordingClient::listen(
            &self.cluster.history,
            self.cluster.client_options(&self.bob),
            None,
        )?;
        let deliveries = listener.receive(self.sent_count, STEP_TIMEOUT).await?;
        listener
            .ack(deliveries[self.sent_count - 1].cursor(), STEP_TIMEOUT)
            .await?;
        record_drained(&self.cluster.history, &self.bob);
        self.cluster.finish().await
    }
}

/// Checks that the node exits on its own, logs the reason, and leaves the failure marker.
async fn expect_fatal_exit(
    cluster: &mut TestCluster,
    node_number: u16,
    reason: &str,
) -> Result<()> {
    let node = cluster.local.node_mut(node_number);
    let status = with_timeout(STEP_TIMEOUT, "the node to exit", node.wait()).await??;
    let log = cluster.log(node_number)?;
    ensure!(status.code() == Some(EXIT_INTERNAL), "{status}: {log}");
    ensure!(
        log.contains(reason),
        "the log does not contain {reason:?}: {log}"
    );
    let marker = failure_marker(&cluster.local.node(node_number).data_dir());
    ensure!(marker.exists(), "{} does not exist", marker.display());
    Ok(())
}

/// Starts the node with failing syncs, and checks that it exits and keeps the failure marker. Then
/// starts it with working syncs.
async fn restart_with_failing_then_working_syncs(
    cluster: &mut TestCluster,
    node_number: u16,
) -> Result<()> {
    let trace = cluster.directory().join("rejected.strace");
    let node = cluster.local.node_mut(node_number);
    let marker = failure_marker(&node.data_dir());
    node.overrides_mut().prefix = failing_sync_wrapper(&trace);
    node.start()?;
    let status = with_timeout(STEP_TIMEOUT, "the node to refuse to start", node.wait()).await??;
    let is_injected = std::fs::read_to_string(&trace)?.contains("(INJECTED)");
    let log = cluster.log(node_number)?;
    ensure!(is_injected, "no sync failure was injected");
    ensure!(!status.success(), "the node started despite failing syncs");
    ensure!(log.contains("still fails the write check"), "{log}");
    ensure!(marker.exists(), "the failure marker was removed");
    cluster
        .local
        .node_mut(node_number)
        .overrides_mut()
        .prefix
        .clear();
    cluster.restart(node_number).await?;
    ensure!(!marker.exists(), "the failure marker was not removed");
    Ok(())
}

/// After a failed sync, a node stops responding to requests, exits, and does not start until its
/// disk works again. The other nodes keep serving, and no accepted message is lost.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn failed_sync_stops_the_node_until_the_disk_recovers() -> Result<()> {
    let mut fixture = Fixture::start(3).await?;
    let leader = fixture.cluster.leader_of(BOB).await?;
    let fault = SyncFault::fail(fixture.pid(leader)?, fixture.cluster.directory()).await?;
    fixture
        .cluster
        .record_fault(format!("all syncs on node {leader} fail"));
    fixture.send(MESSAGES).await?;
    expect_fatal_exit(&mut fixture.cluster, leader, "a sync failed").await?;
    fault.verify_injected()?;
    fault.heal();
    fixture.send(MESSAGES).await?;
    restart_with_failing_then_working_syncs(&mut fixture.cluster, leader).await?;
    // With another node killed, this node is needed for a quorum.
    let other_node = leader % 3 + 1;
    fixture.cluster.kill(other_node).await?;
    fixture.send(MESSAGES).await?;
    fixture.cluster.restart(other_node).await?;
    fixture.verify_and_finish().await
}

/// Data written before a failed sync is never acknowledged, even if a later sync would succeed. In
/// a one-node cluster, the node must not respond to any of the messages before it exits, and must
/// accept them once syncs work again.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn nothing_is_acknowledged_after_a_failed_sync() -> Result<()> {
    let mut fixture = Fixture::start(1).await?;
    let fault = SyncFault::fail(fixture.pid(1)?, fixture.cluster.directory()).await?;
    fixture.cluster.record_fault("all syncs fail");
    let pending = fixture.start_sends(MESSAGES).await?;
    let sender = &fixture.sender;
    let mut responses: Vec<_> = pending
        .into_iter()
        .map(|pending| Box::pin(sender.wait_for_response(pending, STEP_TIMEOUT)))
        .collect();
    expect_fatal_exit(&mut fixture.cluster, 1, "a sync failed").await?;
    fault.verify_injected()?;
    for response in &mut responses {
        ensure!(
            response.now_or_never().is_none(),
            "a message received a response after the sync failed"
        );
    }
    fault.heal();
    restart_with_failing_then_working_syncs(&mut fixture.cluster, 1).await?;
    for response in responses {
        let response = response.await?;
        ensure!(response.is_accepted(), "{response:?}");
    }
    fixture.verify_and_finish().await
}

/// On SIGTERM, a node exits on its own even while its disk is hung, logs the reason, and does not
/// acknowledge unsynced data. It accepts the pending messages after a restart.
///
/// Regression test: a node waited forever for its last sync.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn node_with_a_hung_disk_can_be_stopped() -> Result<()> {
    let mut fixture = Fixture::start(1).await?;
    let stalls = fixture.cluster.metric(1, STALLS_METRIC).await?;
    let fault = SyncFault::hang(fixture.pid(1)?, fixture.cluster.directory()).await?;
    fixture.cluster.record_fault("all syncs hang");
    let pending = fixture.start_sends(MESSAGES).await?;
    let sender = &fixture.sender;
    let mut responses: Vec<_> = pending
        .into_iter()
        .map(|pending| Box::pin(sender.wait_for_response(pending, STEP_TIMEOUT)))
        .collect();
    // A signal that overtook the messages would find nothing to sync.
    fixture.wait_for_stall(1, stalls).await?;
    let pid = Pid::from_raw(fixture.pid(1)?.cast_signed()).context("invalid pid")?;
    kill_process(pid, Signal::TERM)?;
    poll_until(
        STEP_TIMEOUT,
        "the node to give up on its disk",
        async || {
            let log = fixture.cluster.log(1)?;
            Ok(log.contains("exiting now").then_some(()))
        },
    )
    .await?;
    for response in &mut responses {
        ensure!(
            response.now_or_never().is_none(),
            "a message received a response while the disk was hung"
        );
    }
    // A thread held by strace cannot exit, even if its process is killed.
    fault.heal();
    let node = fixture.cluster.local.node_mut(1);
    let status = with_timeout(STEP_TIMEOUT, "the node to exit", node.wait()).await??;
    ensure!(status.code() == Some(EXIT_INTERNAL), "{status}");
    fixture.cluster.restart(1).await?;
    for response in responses {
        let response = response.await?;
        ensure!(response.is_accepted(), "{response:?}");
    }
    fixture.verify_and_finish().await
}

/// A node whose disk hangs steps down as leader while the other nodes keep serving, and rejoins
/// when the sync returns. Its HTTP port keeps responding, and its metrics must show the stall.
/// Killing another node afterward proves that the stalled node has caught up.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn hung_sync_moves_leadership_and_the_node_rejoins() -> Result<()> {
    let mut fixture = Fixture::start(3).await?;
    let leader = fixture.cluster.leader_of(BOB).await?;
    let stalls = fixture.cluster.metric(leader, STALLS_METRIC).await?;
    let fault = SyncFault::hang(fixture.pid(leader)?, fixture.cluster.directory()).await?;
    fixture
        .cluster
        .record_fault(format!("all syncs on node {leader} hang"));
    // The other nodes respond, regardless of which node received the request first.
    fixture.send(MESSAGES).await?;
    fixture.wait_for_stall(leader, stalls).await?;
    // `ok-to-stop` would otherwise count on this node.
    let readiness = fixture.cluster.local.node(leader).get("/readyz").await?;
    ensure!(readiness.body.contains("has stalled"), "{readiness:?}");
    let new_leader = fixture.cluster.leader_of(BOB).await?;
    ensure!(
        new_leader != leader,
        "node {leader} is still the leader even though its disk is hung"
    );
    ensure!(
        fixture.cluster.local.node_mut(leader).is_running(),
        "the process exited because of a hung sync"
    );
    fault.heal();
    fixture.cluster.record_fault("syncs resume");
    fixture.cluster.local.node_mut(leader).wait_ready().await?;
    let other_node = (1..=3)
        .find(|node_number| *node_number != leader && *node_number != new_leader)
        .context("failed to find a third node")?;
    fixture.cluster.kill(other_node).await?;
    with_timeout(
        STEP_TIMEOUT,
        "messages to be accepted with the recovered node in the quorum",
        fixture.send(MESSAGES),
    )
    .await??;
    fixture.cluster.restart(other_node).await?;
    fixture.verify_and_finish().await
}
