//! Tests that kill nodes with SIGKILL: one at a time under load, and all simultaneously.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use roost_checker::history::{ClientId, Digest, Event, MessageRef};
use roost_client::{Credentials, Incoming};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::{Cli, RunningCommand};
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, device, with_timeout};
use tokio::io::AsyncWriteExt as _;
use tokio::process::ChildStdin;
use tokio::sync::watch;

use crate::doc_examples::project_root;
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

/// A client can use any node. Covers every pair of nodes.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn any_node_serves_any_client() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    for (sender, receiver) in [(1, 2), (2, 3), (3, 1)] {
        let client =
            RecordingClient::connect(&cluster.history, cluster.client_options_via(sender, &ann))?;
        let pending = client
            .send(BOB, &format!("through-{sender}"), "hello", None)
            .await?;
        client.wait_for_response(pending, STEP_TIMEOUT).await?;
        let listener = RecordingClient::listen(
            &cluster.history,
            cluster.client_options_via(receiver, &bob),
            None,
        )?;
        let deliveries = listener.receive(1, STEP_TIMEOUT).await?;
        listener.ack(deliveries[0].cursor(), STEP_TIMEOUT).await?;
        listener.close().await;
    }
    record_drained(&cluster.history, &bob);
    cluster.finish().await
}

/// No accepted message is lost if all nodes are killed simultaneously, right after the last message
/// of a pipeline is accepted.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn accepted_messages_survive_killing_all_nodes() -> Result<()> {
    const MESSAGES: usize = 500;
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let carol = cluster.add_device(CAROL, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let mut pending = Vec::new();
    for number in 0..MESSAGES {
        for to in [BOB, CAROL] {
            pending.push(
                sender
                    .send(
                        to,
                        &format!("m-{number}"),
                        format!("message {number}"),
                        None,
                    )
                    .await?,
            );
        }
    }
    try_join_all(
        pending
            .into_iter()
            .map(|pending| sender.wait_for_response(pending, STEP_TIMEOUT)),
    )
    .await?;
    cluster.record_fault("killing all nodes");
    cluster.local.kill_all().await?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    for device in [&bob, &carol] {
        let listener =
            RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
        listener.receive(MESSAGES, STEP_TIMEOUT).await?;
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Without a quorum, no message is accepted, and the client reports this. Once the quorum is back,
/// a message with the same ID is accepted.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn no_message_is_accepted_without_quorum() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    for user in [ANN, BOB] {
        cluster
            .add_device(user, "phone")
            .await?
            .save(cli.credentials())?;
    }
    let node_1_cli = cli.with_server(cluster.local.node(1).client_url());
    cluster.kill(2).await?;
    cluster.kill(3).await?;
    let send = [
        "send",
        "--as",
        ANN,
        "--to",
        BOB,
        "hello",
        "--id",
        "a",
        "--timeout",
        "12s",
        "--json",
    ];
    let lines = node_1_cli
        .run(&send)
        .await?
        .expect(cli_runner::UNAVAILABLE)?
        .json()?;
    ensure!(lines[0]["status"] == "unknown", "{lines:?}");
    cluster.restart(2).await?;
    let lines = node_1_cli
        .run(&send)
        .await?
        .expect(cli_runner::OK)?
        .json()?;
    ensure!(lines[0]["status"] == "accepted", "{lines:?}");
    ensure!(
        cluster.queued_entries(BOB).await? == 1,
        "the retry created a duplicate"
    );
    cluster.finish().await
}

/// Number of lines that each `roost send` reads from stdin.
const LINES: usize = 2_600;
/// Number of batches in the load. A node is killed in the middle of each batch except the last.
const BATCHES: usize = 4;
/// Timeout for the senders, measured from their start.
const SENDER_TIMEOUT: &str = "170s";
const LOAD_TIMEOUT: Duration = Duration::from_secs(170);

/// Each device receives all accepted messages exactly once and in order.
///
/// Four parallel `roost send` processes send 10,400 lines. There are two senders and two
/// recipients, with three devices in total on each side. Each node in turn is killed during one
/// batch, and restarted during the next.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn delivers_exactly_once_while_nodes_are_killed_in_turn() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let dan = "+15550004";
    let senders = [
        (ANN, "phone", BOB),
        (ANN, "laptop", BOB),
        (dan, "phone", BOB),
        (dan, "phone", CAROL),
    ];
    let mut sender_devices = Vec::new();
    for (user, name) in [(ANN, "phone"), (ANN, "laptop"), (dan, "phone")] {
        let credentials = cluster.add_device(user, name).await?;
        credentials.save(cli.credentials())?;
        sender_devices.push(credentials);
    }
    let mut listener_devices = Vec::new();
    for (user, name) in [(BOB, "phone"), (BOB, "laptop"), (CAROL, "phone")] {
        listener_devices.push(cluster.add_device(user, name).await?);
    }
    let text = Arc::new(sample_lines(LINES * senders.len())?);

    let released_lines = watch::Sender::new(0);
    let received = watch::Sender::new(0);
    let clients = listener_devices
        .iter()
        .map(|device| {
            RecordingClient::listen(&cluster.history, cluster.client_options(device), None)
        })
        .collect::<Result<Vec<_>>>()?;
    let listeners = clients
        .into_iter()
        .zip(&listener_devices)
        .map(|(client, device)| {
            let expected = LINES
                * senders
                    .iter()
                    .filter(|(_, _, to)| *to == device.user)
                    .count();
            listen(client, expected, received.clone())
        });
    let mut sender_processes = Vec::new();
    for (number, (user, name, to)) in senders.iter().enumerate() {
        let credentials = sender_devices
            .iter()
            .find(|device| device.user == *user && device.device_name == *name)
            .context("no credentials found for a sender")?;
        sender_processes.push(SenderProcess {
            cli: cli.clone(),
            history: cluster.history.clone(),
            credentials: credentials.clone(),
            to: (*to).to_owned(),
            id: format!("s{number}"),
            text: Arc::clone(&text),
            lines: number * LINES..(number + 1) * LINES,
            released_lines: released_lines.subscribe(),
        });
    }
    let total = LINES * senders.len() + 3 * LINES; // Bob's messages are delivered to two devices.
    let load = async {
        let result = futures::try_join!(
            try_join_all(sender_processes.into_iter().map(SenderProcess::run)),
            try_join_all(listeners)
        );
        result.map(drop)
    };
    let kills = kill_in_turn(&mut cluster, &released_lines, received.subscribe(), total);
    with_timeout(LOAD_TIMEOUT, "the load to finish", async {
        futures::try_join!(load, kills)
    })
    .await??;
    for device in &listener_devices {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Releases the input lines to the senders one batch at a time. Kills a node in the middle of each
/// batch, and restarts it during the next.
async fn kill_in_turn(
    cluster: &mut TestCluster,
    released_lines: &watch::Sender<usize>,
    mut received: watch::Receiver<usize>,
    total: usize,
) -> Result<()> {
    let batch_lines = LINES / BATCHES;
    for node_number in 1..=3 {
        let batches = usize::from(node_number);
        released_lines.send_replace(batch_lines * batches);
        let batch_midpoint = total / BATCHES * batches - total / BATCHES / 2;
        received
            .wait_for(|received| *received >= batch_midpoint)
            .await?;
        let in_flight = total / BATCHES * batches - *received.borrow();
        ensure!(
            in_flight > 0,
            "no message was in flight when node {node_number} was about to be killed"
        );
        cluster.kill(node_number).await?;
        released_lines.send_replace(batch_lines * batches + batch_lines / 2);
        cluster.restart(node_number).await?;
    }
    released_lines.send_replace(LINES);
    Ok(())
}

/// Receives all messages, acknowledging periodically.
async fn listen(
    client: RecordingClient,
    expected: usize,
    received: watch::Sender<usize>,
) -> Result<()> {
    let mut count = 0;
    while count < expected {
        let incoming = client.next().await.context("the client has stopped")?;
        if let Incoming::Delivery(delivery) = &incoming {
            count += 1;
            received.send_modify(|received| *received += 1);
            if count % 50 == 0 {
                client.ack_no_wait(delivery.cursor());
            }
            if count == expected {
                client.ack(delivery.cursor(), STEP_TIMEOUT).await?;
            }
        }
    }
    Ok(())
}

/// One `roost send` process, which is fed lines on stdin as the test releases them.
struct SenderProcess {
    cli: Cli,
    history: roost_checker::history::History,
    credentials: Credentials,
    to: String,
    id: String,
    text: Arc<Vec<String>>,
    lines: std::ops::Range<usize>,
    released_lines: watch::Receiver<usize>,
}

impl SenderProcess {
    async fn run(self) -> Result<()> {
        let client_id = self.history.start_client(&device(&self.credentials), None);
        let lines = self.text[self.lines.clone()].to_vec();
        let name = format!("{}/{}", self.credentials.user, self.credentials.device_name);
        let args = [
            "send",
            "--as",
            &name,
            "--to",
            &self.to,
            "--id",
            &self.id,
            "--timeout",
            SENDER_TIMEOUT,
            "--json",
        ];
        let (stdin, mut process) = self.cli.start_with_input(&args)?;
        let released_lines = self.released_lines.clone();
        futures::try_join!(
            self.feed(client_id, &lines, stdin, released_lines),
            self.read_responses(client_id, lines.len(), &mut process)
        )?;
        process.finish(STEP_TIMEOUT).await
    }

    async fn feed(
        &self,
        client_id: ClientId,
        lines: &[String],
        mut stdin: ChildStdin,
        mut released_lines: watch::Receiver<usize>,
    ) -> Result<()> {
        for (number, line) in (1..).zip(lines) {
            released_lines
                .wait_for(|released_lines| *released_lines >= number)
                .await?;
            self.history.record(Event::Sent {
                client: client_id,
                to: self.to.clone(),
                id: format!("{}-{number}", self.id),
                body: Digest::of(line.as_bytes()),
                ttl_ms: None,
            });
            stdin.write_all(format!("{line}\n").as_bytes()).await?;
        }
        Ok(())
    }

    async fn read_responses(
        &self,
        client_id: ClientId,
        count: usize,
        process: &mut RunningCommand,
    ) -> Result<()> {
        for number in 1..=count {
            let response = process.json(LOAD_TIMEOUT).await?;
            let id = format!("{}-{number}", self.id);
            // If a message was resent after a kill, the response carries the message's current
            // status.
            let status = &response["status"];
            let is_accepted = status == "accepted" || status == "delivered";
            ensure!(response["id"] == id.as_str() && is_accepted, "{response}");
            self.record_accepted(
                client_id,
                id,
                response["seq"]
                    .as_u64()
                    .context("the response has no seq")?,
            );
        }
        Ok(())
    }

    fn record_accepted(&self, client: ClientId, id: String, seq: u64) {
        self.history.record(Event::Accepted {
            client,
            to: self.to.clone(),
            id,
            message_ref: MessageRef {
                incarnation: 0,
                seq,
            },
        });
    }
}

/// Returns `count` distinct lines of real text.
fn sample_lines(count: usize) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(project_root().join("README.md"))?;
    let lines = (0..count).zip(text.lines().cycle());
    Ok(lines
        .map(|(number, line)| format!("{line} {number}"))
        .collect())
}
