//! A full disk: below its reserve a node leads no shard and accepts no new messages. When no space is left, it ends.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use roost_chaos_tests::recording_client::{Pending, Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use roost_client::{Answer, Code, ConnectionState, Credentials, ServerError};

use crate::tmpfs::{Room, failure_mark};
use crate::{ANN, BOB, CAROL, INTERNAL, LIMIT};

const ROOM_MIB: u64 = 192;
const RESERVE_PERCENT: u64 = 20;
const MESSAGES: usize = 100;
/// Number of entries of the users whose acknowledgements and expiry are tested while the disk is low.
const KEPT: usize = 20;
const TTL: Duration = Duration::from_secs(3);

struct Stage {
    cluster: TestCluster,
    rooms: Vec<Room>,
    sender: Witness,
    bob: Credentials,
    carol: Credentials,
    sent: Cell<usize>,
}

impl Stage {
    async fn start(toml: &str) -> Result<Self> {
        let cluster = TestCluster::prepare(Setup::nodes(3).toml(toml).alone(), |config| config)?;
        let rooms = cluster
            .local
            .nodes()
            .iter()
            .map(|node| Room::create(node.data_dir(), ROOM_MIB))
            .collect::<Result<Vec<_>>>()?;
        let mut cluster = cluster;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        let ann = cluster.add_device(ANN, "phone").await?;
        Ok(Self {
            sender: Witness::connect(&cluster.history, cluster.anywhere(&ann))?,
            bob: cluster.add_device(BOB, "phone").await?,
            carol: cluster.add_device(CAROL, "phone").await?,
            rooms,
            cluster,
            sent: Cell::new(0),
        })
    }

    fn room(&self, k: u16) -> &Room {
        &self.rooms[usize::from(k) - 1]
    }

    async fn begin(&self, bytes: usize) -> Result<Pending> {
        self.sent.set(self.sent.get() + 1);
        let id = format!("m-{}", self.sent.get());
        self.sender.send(BOB, &id, vec![b'm'; bytes], None).await
    }

    async fn send(&self, count: usize) -> Result<()> {
        let mut pending = Vec::with_capacity(count);
        for _ in 0..count {
            pending.push(self.begin(100).await?);
        }
        for pending in pending {
            let response = self.sender.answer(pending, LIMIT).await?;
            ensure!(response.is_accepted(), "{response:?}");
        }
        Ok(())
    }

    /// Waits until node `k` leads no shard.
    async fn sheds(&self, k: u16) -> Result<()> {
        let name = self.cluster.local.node(k).name();
        let admin = self.cluster.admin()?;
        until(LIMIT, "the node leads nothing", async || {
            let status = admin.status().await?;
            let own = status.nodes.iter().find(|node| node.name == name);
            let own = own
                .context("the status does not contain the node")?
                .id
                .clone();
            let all = status.shards.iter().all(|shard| !shard.leader.is_empty());
            let leads = status.shards.iter().any(|shard| shard.leader == own);
            Ok((all && !leads).then_some(()))
        })
        .await
    }

    /// Checks that Bob gets every accepted message, once and in order.
    async fn listen(self) -> Result<()> {
        let listener = Witness::listen(
            &self.cluster.history,
            self.cluster.anywhere(&self.bob),
            None,
        )?;
        let deliveries = listener.receive(self.sent.get(), LIMIT).await?;
        listener
            .ack(deliveries[self.sent.get() - 1].cursor(), LIMIT)
            .await?;
        drained(&self.cluster.history, &self.bob);
        // A mounted directory cannot be removed.
        drop(self.rooms);
        self.cluster.pass().await
    }
}

/// Goal: a node below its reserve gives up its leaderships, and the others serve. If a majority is below its reserve,
/// senders get the retryable `DISK_LOW`, while acknowledgements and expiry continue. With room, everything continues by
/// itself. Method: file systems in memory, filled from outside: one with bytes, a second with empty files, which use up
/// inodes but not space. `df` shows that both are below the reserve.
#[tokio::test]
async fn below_the_reserve_nothing_new_is_taken() -> Result<()> {
    let reserve = format!("[storage]\ndisk_reserve_percent = {RESERVE_PERCENT}\n");
    let stage = Stage::start(&reserve).await?;
    let first = stage.cluster.leader_of(BOB).await?;
    stage.send(MESSAGES).await?;
    let bodies = vec![vec![b'k'; 100]; KEPT];
    stage.sender.send_all(CAROL, "kept", &bodies, LIMIT).await?;

    stage.room(first).fill_below(RESERVE_PERCENT)?;
    stage
        .cluster
        .fault(format!("node {first} is below its reserve"));
    stage.sheds(first).await?;
    stage.send(MESSAGES).await?;

    for number in 0..KEPT {
        let id = format!("short-{number}");
        let pending = stage.sender.send(CAROL, &id, "short", Some(TTL)).await?;
        stage.sender.answer(pending, LIMIT).await?;
    }
    let second = first % 3 + 1;
    stage.room(second).take_inodes_below(RESERVE_PERCENT)?;
    stage
        .cluster
        .fault(format!("node {second} has few inodes left"));
    let rejected = rejected_for_room(&stage).await?;

    // Within the reserve, Carol's acknowledged entries and expired entries are still removed.
    let listener = Witness::listen(
        &stage.cluster.history,
        stage.cluster.anywhere(&stage.carol),
        None,
    )?;
    let deliveries = listener.receive(KEPT, LIMIT).await?;
    listener.ack(deliveries[KEPT - 1].cursor(), LIMIT).await?;
    listener.close().await;
    stage.cluster.wait_queued(CAROL, 0).await?;
    ensure!(
        rejection(&stage.sender).is_some(),
        "the disk had room again too early"
    );

    for k in [first, second] {
        stage.room(k).free()?;
    }
    stage.cluster.fault("there is room again");
    let response = rejected.await?;
    ensure!(response.is_accepted(), "{response:?}");
    stage.send(MESSAGES).await?;
    stage.listen().await
}

/// Sends messages one after the other until one is rejected with `DISK_LOW`. Returns the future of its final answer.
async fn rejected_for_room(stage: &Stage) -> Result<LocalBoxFuture<'_, Result<Answer>>> {
    loop {
        let pending = stage.begin(100).await?;
        let mut response = stage.sender.answer(pending, LIMIT).boxed_local();
        let rejected = until(LIMIT, "a rejection", async || Ok(rejection(&stage.sender)));
        tokio::select! {
            response = &mut response => ensure!(response?.is_accepted(), "the message got a final rejection"),
            rejection = rejected => {
                let rejection = rejection?;
                ensure!(rejection.code == Code::DiskLow && rejection.retryable, "{rejection:?}");
                return Ok(response);
            }
        }
    }
}

fn rejection(sender: &Witness) -> Option<ServerError> {
    match sender.client().trouble() {
        Some(ConnectionState::Rejected(rejection)) => Some(rejection),
        _ => None,
    }
}

/// Goal: a disk without any space left ends the node with a clear error and the mark. The node does not start again before
/// there is room. Then it comes back, and no accepted message is lost. Method: no reserve. The leader's file system is
/// filled, which a canary that does not fit proves, and messages are sent until the node ends. The end of the process frees
/// space (preallocated log, unfinished tables), so the disk is filled again before the restart.
#[tokio::test]
async fn without_any_room_the_node_ends_and_comes_back() -> Result<()> {
    // The node first uses up the space that was preallocated for its log.
    const BODY_BYTES: usize = 20_000;
    const BODIES_MAX: usize = 3_000;
    let mut stage = Stage::start("[storage]\ndisk_reserve_percent = 0\n").await?;
    stage.send(MESSAGES).await?;
    let full = stage.cluster.leader_of(BOB).await?;
    stage.room(full).fill()?;
    stage
        .cluster
        .fault(format!("node {full} has no room at all"));
    for _ in 0..BODIES_MAX {
        let pending = stage.begin(BODY_BYTES).await?;
        let response = stage.sender.answer(pending, LIMIT).await?;
        ensure!(response.is_accepted(), "{response:?}");
        if !stage.cluster.local.node_mut(full).is_running() {
            break;
        }
    }
    let node = stage.cluster.local.node_mut(full);
    let status = within(LIMIT, "the end of the node", node.wait()).await??;
    let mark = failure_mark(&node.data_dir());
    let log = stage.cluster.log(full)?;
    ensure!(status.code() == Some(INTERNAL), "{status}: {log}");
    ensure!(log.contains("No space left on device"), "{log}");
    ensure!(mark.exists(), "there is no {}", mark.display());

    println!("its end gave back {} bytes", stage.room(full).available()?);
    stage.room(full).fill()?;
    stage.send(MESSAGES).await?;
    let node = stage.cluster.local.node_mut(full);
    node.start()?;
    let status = within(LIMIT, "the rejection", node.wait()).await??;
    let log = stage.cluster.log(full)?;
    ensure!(!status.success(), "the node started on a full disk");
    ensure!(log.contains("still fails its test"), "{log}");

    stage.room(full).free()?;
    stage.cluster.restart(full).await?;
    ensure!(!mark.exists(), "the mark is still there");
    // With another node killed, this node is needed for a majority.
    let other = full % 3 + 1;
    stage.cluster.kill(other).await?;
    stage.send(MESSAGES).await?;
    stage.cluster.restart(other).await?;
    stage.listen().await
}
