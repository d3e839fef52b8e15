//! Tests for a rolling restart, in which each node in turn is stopped and restarted under load.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use roost_client::{Event, Incoming};
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use crate::{BOB, CAROL, STEP_TIMEOUT};

const SENDERS: [&str; 3] = ["+15550011", "+15550012", "+15550013"];
/// Interval between a sender's messages. It is chosen to give a steady load without producing a
/// huge history.
const SEND_INTERVAL: Duration = Duration::from_millis(5);
/// Time allowed for a node to stop: 10 s to drain, plus the time to exit on a busy machine.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Number of messages that must be accepted with all nodes up, before each stop and after the last
/// one.
pub(crate) const MESSAGES_BETWEEN_RESTARTS: usize = 300;
const MESSAGES_PER_ACK: usize = 50;
/// Disconnect reason for a drained session.
const DRAIN_REASON: &str = "REDIRECT";

/// Background traffic from the senders, which runs until it is stopped.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    accepted: watch::Sender<usize>,
    is_stopped: watch::Sender<bool>,
}

/// A rolling restart neither loses nor duplicates messages, and clients see only a reconnect. Every
/// client library call must succeed, each node must exit cleanly within its grace period, and its
/// clients must be redirected to another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rolling_restart_causes_only_a_reconnect() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let mut senders = Vec::new();
    for user in SENDERS {
        senders.push(cluster.add_device(user, "phone").await?);
    }
    let listeners = [
        cluster.add_device(BOB, "phone").await?,
        cluster.add_device(CAROL, "phone").await?,
    ];
    let load = Load::default();
    let mut send_tasks = Vec::new();
    for device in &senders {
        let client = RecordingClient::connect(&cluster.history, cluster.client_options(device))?;
        send_tasks.push(load.clone().run_sender(client));
    }
    let totals = [watch::Sender::new(None), watch::Sender::new(None)];
    let mut receive_tasks = Vec::new();
    for (device, total) in listeners.iter().zip(&totals) {
        let client =
            RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
        receive_tasks.push(receive(client, total.subscribe()));
    }
    // Connect one client to each node. It must disconnect only when redirected.
    let mut pinned_clients = Vec::new();
    for node_number in 1..=3 {
        let user = format!("+1555002{node_number}");
        let device = cluster.add_device(&user, "phone").await?;
        pinned_clients.push(RecordingClient::listen(
            &cluster.history,
            cluster.client_options_via(node_number, &device),
            None,
        )?);
    }
    let restarts = async {
        for (node_number, client) in (1..=3).zip(&pinned_clients) {
            load.wait_accepted(MESSAGES_BETWEEN_RESTARTS).await?;
            restart(&mut cluster, node_number, client).await?;
        }
        load.wait_accepted(MESSAGES_BETWEEN_RESTARTS).await?;
        load.stop();
        Ok::<_, anyhow::Error>(())
    };
    let send_tasks = async {
        let sent = try_join_all(send_tasks).await?;
        for (to, total) in totals.iter().enumerate() {
            total.send_replace(Some(sent.iter().map(|sent| sent[to]).sum()));
        }
        Ok(())
    };
    let all_tasks = async { futures::try_join!(send_tasks, try_join_all(receive_tasks), restarts) };
    with_timeout(
        4 * STEP_TIMEOUT,
        "the load and three restarts to finish",
        all_tasks,
    )
    .await??;
    for device in &listeners {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Stops a node with SIGTERM and restarts it. Its client must be redirected and immediately connect
/// to another node.
async fn restart(
    cluster: &mut TestCluster,
    node_number: u16,
    client: &RecordingClient,
) -> Result<()> {
    client.client().ready().await?;
    let mut events = client.client().events();
    cluster.record_fault(format!("sending SIGTERM to node {node_number}"));
    let node = cluster.local.node_mut(node_number);
    let name = node.name().to_owned();
    let reconnect = async {
        let mut reason = String::new();
        loop {
            match events.next().await.context("the client has stopped")?? {
                Event::Disconnected { reason: cause } if reason.is_empty() => reason = cause,
                // The event for the first connection may still be in flight.
                Event::Connected { node } if !reason.is_empty() => {
                    return Ok::<_, anyhow::Error>((reason, node));
                }
                _ => {}
            }
        }
    };
    let (exit_result, reconnect) = tokio::join!(
        node.terminate(GRACE_PERIOD),
        with_timeout(STEP_TIMEOUT, "a reconnect", reconnect)
    );
    let status = exit_result?;
    ensure!(
        status.code() == Some(0),
        "node {node_number} did not exit cleanly: {status}"
    );
    let (reason, new_node) = reconnect??;
    ensure!(
        reason.contains(DRAIN_REASON),
        "the client was not redirected: {reason}"
    );
    ensure!(
        new_node != name,
        "the client reconnected to the stopping node {name}"
    );
    cluster.restart(node_number).await
}

impl Load {
    /// Waits until `count` more messages have been accepted.
    pub(crate) async fn wait_accepted(&self, count: usize) -> Result<()> {
        let mut accepted = self.accepted.subscribe();
        let target = *accepted.borrow() + count;
        let target_reached = accepted.wait_for(|accepted| *accepted >= target);
        with_timeout(STEP_TIMEOUT, "more messages to be accepted", target_reached).await??;
        Ok(())
    }

    /// Stops the load.
    pub(crate) fn stop(&self) {
        self.is_stopped.send_replace(true);
    }

    /// Sends to both recipients at a steady rate until the load is stopped. Every message must be
    /// accepted. Returns the number sent to each recipient.
    pub(crate) async fn run_sender(self, client: RecordingClient) -> Result<[usize; 2]> {
        let mut ticker = interval(SEND_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut responses = futures::stream::FuturesUnordered::new();
        let mut sent = [0; 2];
        loop {
            let is_stopped = *self.is_stopped.borrow();
            tokio::select! {
                _ = ticker.tick(), if !is_stopped => {
                    let number = sent[0] + sent[1];
                    let to = [BOB, CAROL][number % 2];
                    sent[number % 2] += 1;
                    let id = format!("m-{number}");
                    let pending = client.send(to, &id, format!("message {number}"), None).await?;
                    responses.push(client.wait_for_response(pending, STEP_TIMEOUT));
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

/// Receives each message exactly once, until the count reaches `total`, which is set when the load
/// stops.
pub(crate) async fn receive(
    client: RecordingClient,
    mut total: watch::Receiver<Option<usize>>,
) -> Result<()> {
    let mut seen_cursors = BTreeSet::new();
    loop {
        let current_total = *total.borrow_and_update();
        if current_total.is_some_and(|total| seen_cursors.len() >= total) {
            break;
        }
        tokio::select! {
            incoming = client.next() => {
                let incoming = incoming.context("the client has stopped")?;
                let Incoming::Delivery(delivery) = incoming else {
                    anyhow::bail!("expected a message, got {incoming:?}");
                };
                ensure!(
                    seen_cursors.insert(delivery.cursor()),
                    "duplicate delivery: {:?}",
                    delivery.cursor()
                );
                if seen_cursors.len() % MESSAGES_PER_ACK == 0 {
                    client.ack_no_wait(delivery.cursor());
                }
            }
            changed = total.changed() => changed?,
        }
    }
    let last = seen_cursors.last().context("no message arrived")?;
    client.ack(*last, STEP_TIMEOUT).await
}
