//! A rolling restart: every node in turn is stopped and started again under load.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::{Event, Incoming};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use crate::{BOB, CAROL, LIMIT};

const SENDERS: [&str; 3] = ["+15550011", "+15550012", "+15550013"];
/// Pause between two messages of a sender to one recipient: a steady load without a huge history.
const PACE: Duration = Duration::from_millis(5);
/// The 10 s that a node may take to drain, plus the time that a process takes to end on a busy machine.
pub(crate) const GRACE: Duration = Duration::from_secs(20);
/// Messages that must be accepted while all nodes run, before each stop and after the last one.
pub(crate) const BETWEEN: usize = 300;
const ACK_EVERY: usize = 50;
/// The reason that a drained session gets.
const TOLD: &str = "REDIRECT";

/// A sender's load on the cluster, until the test is over.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    accepted: watch::Sender<usize>,
    over: watch::Sender<bool>,
}

/// Goal: a rolling restart of the whole cluster loses and duplicates no message, and clients see only a reconnect. Method:
/// three senders and two listeners that may use any node. SIGTERM to each node in turn, start it again, wait until it is
/// ready. Every call of the client library must succeed, each node must end within its grace period without an error, and
/// its clients must be told to connect elsewhere and do so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_costs_a_reconnect() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).alone()).await?;
    let mut senders = Vec::new();
    for user in SENDERS {
        senders.push(cluster.add_device(user, "phone").await?);
    }
    let listeners = [
        cluster.add_device(BOB, "phone").await?,
        cluster.add_device(CAROL, "phone").await?,
    ];
    let load = Load::default();
    let mut sending = Vec::new();
    for device in &senders {
        let witness = Witness::connect(&cluster.history, cluster.anywhere(device))?;
        sending.push(load.clone().send(witness));
    }
    let totals = [watch::Sender::new(None), watch::Sender::new(None)];
    let mut receiving = Vec::new();
    for (device, total) in listeners.iter().zip(&totals) {
        let witness = Witness::listen(&cluster.history, cluster.anywhere(device), None)?;
        receiving.push(receive(witness, total.subscribe()));
    }
    // One client per node, which must leave only when it is told to.
    let mut seated = Vec::new();
    for k in 1..=3 {
        let user = format!("+1555002{k}");
        let device = cluster.add_device(&user, "phone").await?;
        seated.push(Witness::listen(
            &cluster.history,
            cluster.through(k, &device),
            None,
        )?);
    }
    let restarts = async {
        for (k, witness) in (1..=3).zip(&seated) {
            load.wait_accepted(BETWEEN).await?;
            restart(&mut cluster, k, witness).await?;
        }
        load.wait_accepted(BETWEEN).await?;
        load.end();
        Ok::<_, anyhow::Error>(())
    };
    let sending = async {
        let sent = try_join_all(sending).await?;
        for (to, total) in totals.iter().enumerate() {
            total.send_replace(Some(sent.iter().map(|sent| sent[to]).sum()));
        }
        Ok(())
    };
    let all = async { futures::try_join!(sending, try_join_all(receiving), restarts) };
    within(4 * LIMIT, "the load and three restarts", all).await??;
    for device in &listeners {
        drained(&cluster.history, device);
    }
    cluster.pass().await
}

/// Stops a node with SIGTERM and starts it again. Its client must be told to connect elsewhere, and do so at once.
async fn restart(cluster: &mut TestCluster, k: u16, seated: &Witness) -> Result<()> {
    seated.client().ready().await?;
    let mut events = seated.client().events();
    cluster.fault(format!("SIGTERM to node {k}"));
    let node = cluster.local.node_mut(k);
    let name = node.name().to_owned();
    let told = async {
        let mut reason = String::new();
        loop {
            match events.next().await.context("the client has ended")?? {
                Event::Disconnected { reason: why } if reason.is_empty() => reason = why,
                // The event of the first connection may still be on its way.
                Event::Connected { node } if !reason.is_empty() => {
                    return Ok::<_, anyhow::Error>((reason, node));
                }
                _ => {}
            }
        }
    };
    let (ended, told) = tokio::join!(node.terminate(GRACE), within(LIMIT, "a reconnect", told));
    let status = ended?;
    ensure!(status.code() == Some(0), "node {k}: {status}");
    let (reason, went_to) = told??;
    ensure!(reason.contains(TOLD), "not told to go elsewhere: {reason}");
    ensure!(went_to != name, "the client came back to {name}");
    cluster.restart(k).await
}

impl Load {
    /// Waits until this many more messages are accepted.
    pub(crate) async fn wait_accepted(&self, more: usize) -> Result<()> {
        let mut accepted = self.accepted.subscribe();
        let wanted = *accepted.borrow() + more;
        let reached = accepted.wait_for(|accepted| *accepted >= wanted);
        within(LIMIT, "messages that are accepted", reached).await??;
        Ok(())
    }

    /// Ends the load.
    pub(crate) fn end(&self) {
        self.over.send_replace(true);
    }

    /// Sends to both recipients at a steady pace until the test is over. Every message must be accepted. Returns the number
    /// sent to each.
    pub(crate) async fn send(self, witness: Witness) -> Result<[usize; 2]> {
        let mut pace = interval(PACE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut responses = futures::stream::FuturesUnordered::new();
        let mut sent = [0; 2];
        loop {
            let over = *self.over.borrow();
            tokio::select! {
                _ = pace.tick(), if !over => {
                    let number = sent[0] + sent[1];
                    let to = [BOB, CAROL][number % 2];
                    sent[number % 2] += 1;
                    let id = format!("m-{number}");
                    let pending = witness.send(to, &id, format!("message {number}"), None).await?;
                    responses.push(witness.answer(pending, LIMIT));
                }
                Some(response) = responses.next() => {
                    let response = response?;
                    ensure!(response.is_accepted(), "{response:?}");
                    self.accepted.send_modify(|accepted| *accepted += 1);
                }
                else => return Ok(sent),
            }
        }
    }
}

/// Receives every message once, until the number equals that of the accepted messages for this user, which is known at the
/// end.
pub(crate) async fn receive(
    witness: Witness,
    mut total: watch::Receiver<Option<usize>>,
) -> Result<()> {
    let mut seen = BTreeSet::new();
    loop {
        let total_now = *total.borrow_and_update();
        if total_now.is_some_and(|total| seen.len() >= total) {
            break;
        }
        tokio::select! {
            incoming = witness.next() => {
                let incoming = incoming.context("the client has ended")?;
                let Incoming::Delivery(delivery) = incoming else {
                    anyhow::bail!("not a message: {incoming:?}");
                };
                ensure!(seen.insert(delivery.cursor()), "received twice: {:?}", delivery.cursor());
                if seen.len() % ACK_EVERY == 0 {
                    witness.ack_soon(delivery.cursor());
                }
            }
            changed = total.changed() => changed?,
        }
    }
    let last = seen.last().context("no message arrived")?;
    witness.ack(*last, LIMIT).await
}
