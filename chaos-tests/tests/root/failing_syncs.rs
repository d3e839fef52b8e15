//! A node with a failed sync ends for good. A node with a hanging sync only loses its leaderships.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use roost_chaos_tests::recording_client::{Pending, Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use roost_client::Credentials;

use crate::sync_faults::{Fault, failing_device};
use crate::system_commands::run;
use crate::tmpfs::failure_mark;
use crate::{ANN, BOB, INTERNAL, LIMIT};

const MESSAGES: usize = 200;

struct Stage {
    cluster: TestCluster,
    sender: Witness,
    bob: Credentials,
    sent: usize,
}

impl Stage {
    async fn start(nodes: u16) -> Result<Self> {
        let cluster = TestCluster::start(Setup::nodes(nodes).alone()).await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        let bob = cluster.add_device(BOB, "phone").await?;
        let mut stage = Self {
            sender: Witness::connect(&cluster.history, cluster.anywhere(&ann))?,
            cluster,
            bob,
            sent: 0,
        };
        stage.send(MESSAGES).await?;
        Ok(stage)
    }

    /// Sends `count` messages in one pipeline and waits until all are accepted.
    async fn send(&mut self, count: usize) -> Result<()> {
        for pending in self.begin(count).await? {
            let response = self.sender.answer(pending, LIMIT).await?;
            ensure!(response.is_accepted(), "{response:?}");
        }
        Ok(())
    }

    async fn begin(&mut self, count: usize) -> Result<Vec<Pending>> {
        let mut pending = Vec::with_capacity(count);
        for _ in 0..count {
            self.sent += 1;
            let (id, body) = (format!("m-{}", self.sent), format!("message {}", self.sent));
            pending.push(self.sender.send(BOB, &id, body, None).await?);
        }
        Ok(pending)
    }

    fn pid(&self, k: u16) -> Result<u32> {
        self.cluster
            .local
            .node(k)
            .pid()
            .context("the node is not running")
    }

    /// Checks that Bob gets every message, once and in order.
    async fn listen(self) -> Result<()> {
        let listener = Witness::listen(
            &self.cluster.history,
            self.cluster.anywhere(&self.bob),
            None,
        )?;
        let deliveries = listener.receive(self.sent, LIMIT).await?;
        listener
            .ack(deliveries[self.sent - 1].cursor(), LIMIT)
            .await?;
        drained(&self.cluster.history, &self.bob);
        self.cluster.pass().await
    }
}

/// Checks that the node ends by itself, logs the reason, and leaves the mark.
async fn ends(cluster: &mut TestCluster, k: u16, why: &str) -> Result<()> {
    let node = cluster.local.node_mut(k);
    let status = within(LIMIT, "the end of the node", node.wait()).await??;
    let log = cluster.log(k)?;
    ensure!(status.code() == Some(INTERNAL), "{status}: {log}");
    ensure!(log.contains(why), "the log does not say {why:?}: {log}");
    let mark = failure_mark(&cluster.local.node(k).data_dir());
    ensure!(mark.exists(), "there is no {}", mark.display());
    Ok(())
}

/// Starts the node with failing syncs: it must reject, and keep the mark. Then starts it with working syncs.
async fn restart_rejected_then_healed(cluster: &mut TestCluster, k: u16) -> Result<()> {
    let trace = cluster.directory().join("rejected.strace");
    let node = cluster.local.node_mut(k);
    let mark = failure_mark(&node.data_dir());
    node.overrides_mut().prefix = failing_device(&trace);
    node.start()?;
    let status = within(LIMIT, "the rejection", node.wait()).await??;
    let injected = std::fs::read_to_string(&trace)?.contains("(INJECTED)");
    let log = cluster.log(k)?;
    ensure!(injected, "no sync failed");
    ensure!(
        !status.success(),
        "the node started although its syncs fail"
    );
    ensure!(log.contains("still fails its test"), "{log}");
    ensure!(mark.exists(), "the mark was removed");
    cluster.local.node_mut(k).overrides_mut().prefix.clear();
    cluster.restart(k).await?;
    ensure!(!mark.exists(), "the mark is still there");
    Ok(())
}

/// Goal: after a failed sync a node answers no request, ends, and does not start again before its disk works. The others
/// continue, and no accepted message is lost. Method: a pipeline of messages while every sync of the leader of their shard
/// fails; a start under strace, which makes every sync fail from the beginning; then a normal start.
#[tokio::test]
async fn a_failed_sync_ends_the_node_until_the_device_is_well() -> Result<()> {
    let mut stage = Stage::start(3).await?;
    let leader = stage.cluster.leader_of(BOB).await?;
    let fault = Fault::fail(stage.pid(leader)?, stage.cluster.directory()).await?;
    stage
        .cluster
        .fault(format!("every sync of node {leader} fails"));
    stage.send(MESSAGES).await?;
    ends(&mut stage.cluster, leader, "a sync failed").await?;
    fault.prove_failed()?;
    fault.heal();
    stage.send(MESSAGES).await?;
    restart_rejected_then_healed(&mut stage.cluster, leader).await?;
    // With another node killed, this node is needed for a majority.
    let other = leader % 3 + 1;
    stage.cluster.kill(other).await?;
    stage.send(MESSAGES).await?;
    stage.cluster.restart(other).await?;
    stage.listen().await
}

/// Goal: data that was written before a failed sync is never acknowledged, not even after a later sync that would succeed.
/// Method: a single node receives messages while its syncs fail. None may be answered before the node has ended. After the
/// repair, it accepts them.
#[tokio::test]
async fn nothing_is_answered_after_a_failed_sync() -> Result<()> {
    let mut stage = Stage::start(1).await?;
    let fault = Fault::fail(stage.pid(1)?, stage.cluster.directory()).await?;
    stage.cluster.fault("every sync fails");
    let pending = stage.begin(MESSAGES).await?;
    let sender = &stage.sender;
    let mut responses: Vec<_> = pending
        .into_iter()
        .map(|pending| Box::pin(sender.answer(pending, LIMIT)))
        .collect();
    ends(&mut stage.cluster, 1, "a sync failed").await?;
    fault.prove_failed()?;
    for response in &mut responses {
        ensure!(response.now_or_never().is_none(), "a message was answered");
    }
    fault.heal();
    restart_rejected_then_healed(&mut stage.cluster, 1).await?;
    for response in responses {
        let response = response.await?;
        ensure!(response.is_accepted(), "{response:?}");
    }
    stage.listen().await
}

/// Goal: a node that is told to stop ends by itself even while its disk hangs, logs the reason, and has acknowledged no
/// unsynced data. Found: a node waited for its last sync forever. Method: a single node whose syncs do not return, while
/// messages are sent and SIGTERM arrives. None may be answered before the end. After a restart the node accepts them.
#[tokio::test]
async fn a_node_whose_disk_hangs_can_be_stopped() -> Result<()> {
    let mut stage = Stage::start(1).await?;
    let fault = Fault::hang(stage.pid(1)?, stage.cluster.directory()).await?;
    stage.cluster.fault("no sync returns");
    let pending = stage.begin(MESSAGES).await?;
    let sender = &stage.sender;
    let mut responses: Vec<_> = pending
        .into_iter()
        .map(|pending| Box::pin(sender.answer(pending, LIMIT)))
        .collect();
    run(Command::new("kill").arg(stage.pid(1)?.to_string()))?;
    until(LIMIT, "the node gives up its disk", async || {
        let log = stage.cluster.log(1)?;
        Ok(log.contains("the process ends now").then_some(()))
    })
    .await?;
    for response in &mut responses {
        ensure!(response.now_or_never().is_none(), "a message was answered");
    }
    // A thread that strace holds cannot die, even if its process is killed.
    fault.heal();
    let node = stage.cluster.local.node_mut(1);
    let status = within(LIMIT, "the end of the node", node.wait()).await??;
    ensure!(status.code() == Some(INTERNAL), "{status}");
    stage.cluster.restart(1).await?;
    for response in responses {
        let response = response.await?;
        ensure!(response.is_accepted(), "{response:?}");
    }
    stage.listen().await
}

/// Goal: a node whose disk hangs stops leading, the others continue, and it comes back when the sync returns. Method: no
/// sync of a leader returns. Its metrics must count the stall, because its HTTP port still answers. Messages go to its
/// shards meanwhile. Then it catches up, and with another node killed, messages need it.
#[tokio::test]
async fn a_hung_sync_moves_leaderships_and_the_node_rejoins() -> Result<()> {
    const STALLS: &str = "roost_storage_sync_stalls_total";
    let mut stage = Stage::start(3).await?;
    let leader = stage.cluster.leader_of(BOB).await?;
    let before = stage.cluster.metric(leader, STALLS).await?;
    let fault = Fault::hang(stage.pid(leader)?, stage.cluster.directory()).await?;
    stage
        .cluster
        .fault(format!("no sync of node {leader} returns"));
    // The other nodes answer, whichever node was asked first.
    stage.send(MESSAGES).await?;
    let cluster = &stage.cluster;
    until(LIMIT, "the node notices the stall", async || {
        Ok((cluster.metric(leader, STALLS).await? > before).then_some(()))
    })
    .await?;
    let next = stage.cluster.leader_of(BOB).await?;
    ensure!(
        next != leader,
        "node {leader} leads although its disk hangs"
    );
    ensure!(
        stage.cluster.local.node_mut(leader).is_running(),
        "the process ended because of a hanging sync"
    );
    fault.heal();
    stage.cluster.fault("its syncs return");
    stage.cluster.local.node_mut(leader).wait_ready().await?;
    let other = (1..=3)
        .find(|k| *k != leader && *k != next)
        .context("there is no third node")?;
    stage.cluster.kill(other).await?;
    within(
        LIMIT,
        "messages with the node that hung",
        stage.send(MESSAGES),
    )
    .await??;
    stage.cluster.restart(other).await?;
    stage.listen().await
}
