//! Nodes killed with -9: one after the other under load, and all at once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use roost_chaos_tests::cli::{self, Cli, Running};
use roost_chaos_tests::history::{ClientId, Digest, Event, MessageRef};
use roost_chaos_tests::recording_client::{RecordingClient, record_drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, device, with_timeout};
use roost_client::{Credentials, Incoming};
use tokio::io::AsyncWriteExt as _;
use tokio::process::ChildStdin;
use tokio::sync::watch;

use crate::{ANN, BOB, CAROL, STEP_TIMEOUT, text_corpus};

/// Goal: a client can use any node. Method: every pair of nodes once.
#[tokio::test]
async fn any_node_serves_any_client() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3).exclusive()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    for (sender, receiver) in [(1, 2), (2, 3), (3, 1)] {
        let client =
            RecordingClient::connect(&cluster.history, cluster.client_options_via(sender, &ann))?;
        let pending = client
            .send(BOB, &format!("through-{sender}"), "hello", None)
            .await?;
        client.wait_response(pending, STEP_TIMEOUT).await?;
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

/// Goal: no accepted message is lost when all nodes die at once. Method: 500 messages in a pipeline to two offline users,
/// kill -9 of all three nodes as soon as the last one is accepted, restart with the same data, listen.
#[tokio::test]
async fn accepted_messages_survive_killing_all_nodes() -> Result<()> {
    const MESSAGES: usize = 500;
    let mut cluster = TestCluster::start(Setup::nodes(3).exclusive()).await?;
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
            .map(|pending| sender.wait_response(pending, STEP_TIMEOUT)),
    )
    .await?;
    cluster.record_fault("kill -9 all");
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

/// Goal: without a majority no message is accepted, and the client is told. With a majority again, the same message is
/// accepted. Method: kill two of three nodes, run `roost send` with an id, start one node, and send again with the same id.
#[tokio::test]
async fn no_message_is_accepted_without_quorum() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).exclusive()).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    for user in [ANN, BOB] {
        cluster
            .add_device(user, "phone")
            .await?
            .save(cli.credentials())?;
    }
    let through_1 = cli.with_server(cluster.local.node(1).client_url());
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
    let lines = through_1
        .run(&send)
        .await?
        .expect(cli::UNAVAILABLE)?
        .json()?;
    ensure!(lines[0]["status"] == "unknown", "{lines:?}");
    cluster.restart(2).await?;
    let lines = through_1.run(&send).await?.expect(cli::OK)?.json()?;
    ensure!(lines[0]["seq"] == 1, "{lines:?}");
    cluster.finish().await
}

/// Lines that each `roost send` reads from its standard input.
const LINES: usize = 2_600;
/// The load is split into this many portions. A node is killed in the middle of each but the last.
const BATCHES: usize = 4;
/// Time-out of the senders, which starts with them.
const SENDER_TIMEOUT: &str = "170s";
const LOAD_TIMEOUT: Duration = Duration::from_secs(170);

/// Goal: each device receives all accepted messages, once and in order. Method: 10,400 lines of text through four parallel
/// `roost send`, from three devices of two users to two users with three devices. Each node in turn is killed with -9 while
/// a portion of the lines is being sent, and started again during the next portion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivers_exactly_once_while_nodes_are_killed_in_turn() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).exclusive()).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let dan = "+15550004";
    let senders = [
        (ANN, "phone", BOB),
        (ANN, "laptop", BOB),
        (dan, "phone", BOB),
        (dan, "phone", CAROL),
    ];
    let mut sending = Vec::new();
    for (user, name) in [(ANN, "phone"), (ANN, "laptop"), (dan, "phone")] {
        let credentials = cluster.add_device(user, name).await?;
        credentials.save(cli.credentials())?;
        sending.push(credentials);
    }
    let mut listening = Vec::new();
    for (user, name) in [(BOB, "phone"), (BOB, "laptop"), (CAROL, "phone")] {
        listening.push(cluster.add_device(user, name).await?);
    }
    let text = Arc::new(text_corpus::lines(LINES * senders.len()).await?);

    let allowed = watch::Sender::new(0);
    let received = watch::Sender::new(0);
    let clients = listening
        .iter()
        .map(|device| {
            RecordingClient::listen(&cluster.history, cluster.client_options(device), None)
        })
        .collect::<Result<Vec<_>>>()?;
    let listeners = clients.into_iter().zip(&listening).map(|(client, device)| {
        let expected = LINES
            * senders
                .iter()
                .filter(|(_, _, to)| *to == device.user)
                .count();
        listen(client, expected, received.clone())
    });
    let mut loads = Vec::new();
    for (number, (user, name, to)) in senders.iter().enumerate() {
        let credentials = sending
            .iter()
            .find(|device| device.user == *user && device.device_name == *name)
            .context("a sender has no account")?;
        loads.push(Load {
            cli: cli.clone(),
            history: cluster.history.clone(),
            credentials: credentials.clone(),
            to: (*to).to_owned(),
            id: format!("s{number}"),
            text: Arc::clone(&text),
            lines: number * LINES..(number + 1) * LINES,
            allowed: allowed.subscribe(),
        });
    }
    let total = LINES * senders.len() + 3 * LINES; // Bob's messages come to two devices.
    let load = async {
        let all = futures::try_join!(
            try_join_all(loads.into_iter().map(Load::run)),
            try_join_all(listeners)
        );
        all.map(drop)
    };
    let kills = kill_in_turn(&mut cluster, &allowed, received.subscribe(), total);
    with_timeout(LOAD_TIMEOUT, "the load", async {
        futures::try_join!(load, kills)
    })
    .await??;
    for device in &listening {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Sends portion after portion. In the middle of each a node is killed, and it is started during the next.
async fn kill_in_turn(
    cluster: &mut TestCluster,
    allowed: &watch::Sender<usize>,
    mut received: watch::Receiver<usize>,
    total: usize,
) -> Result<()> {
    let batch_lines = LINES / BATCHES;
    for k in 1..=3 {
        let batches = usize::from(k);
        allowed.send_replace(batch_lines * batches);
        let half = total / BATCHES * batches - total / BATCHES / 2;
        received.wait_for(|received| *received >= half).await?;
        let in_flight = total / BATCHES * batches - *received.borrow();
        ensure!(
            in_flight > 0,
            "no message was in flight when node {k} was to be killed"
        );
        cluster.kill(k).await?;
        allowed.send_replace(batch_lines * batches + batch_lines / 2);
        cluster.restart(k).await?;
    }
    allowed.send_replace(LINES);
    Ok(())
}

/// Receives everything and acknowledges from time to time.
async fn listen(
    client: RecordingClient,
    expected: usize,
    received: watch::Sender<usize>,
) -> Result<()> {
    let mut count = 0;
    while count < expected {
        let incoming = client.next().await.context("the client has ended")?;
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

/// One `roost send` with lines on its standard input, as many at a time as the test allows.
struct Load {
    cli: Cli,
    history: roost_chaos_tests::history::History,
    credentials: Credentials,
    to: String,
    id: String,
    text: Arc<Vec<String>>,
    lines: std::ops::Range<usize>,
    allowed: watch::Receiver<usize>,
}

impl Load {
    async fn run(self) -> Result<()> {
        let run = self.history.start_client(&device(&self.credentials), None);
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
        let (stdin, mut call) = self.cli.start_with_input(&args)?;
        let allowed = self.allowed.clone();
        futures::try_join!(
            self.feed(run, &lines, stdin, allowed),
            self.read_responses(run, lines.len(), &mut call)
        )?;
        call.finish(STEP_TIMEOUT).await
    }

    async fn feed(
        &self,
        run: ClientId,
        lines: &[String],
        mut stdin: ChildStdin,
        mut allowed: watch::Receiver<usize>,
    ) -> Result<()> {
        for (number, line) in (1..).zip(lines) {
            allowed.wait_for(|allowed| *allowed >= number).await?;
            self.history.record(Event::Sent {
                client: run,
                to: self.to.clone(),
                id: format!("{}-{number}", self.id),
                body: Digest::of(line.as_bytes()),
                ttl_ms: None,
            });
            stdin.write_all(format!("{line}\n").as_bytes()).await?;
        }
        Ok(())
    }

    async fn read_responses(&self, run: ClientId, count: usize, call: &mut Running) -> Result<()> {
        for number in 1..=count {
            let response = call.json(LOAD_TIMEOUT).await?;
            let id = format!("{}-{number}", self.id);
            // A message that was sent again after a kill is answered with its current status.
            let status = &response["status"];
            let accepted = status == "accepted" || status == "delivered";
            ensure!(response["id"] == id.as_str() && accepted, "{response}");
            self.record_accepted(
                run,
                id,
                response["seq"].as_u64().context("the answer has no seq")?,
            );
        }
        Ok(())
    }

    fn record_accepted(&self, client: ClientId, id: String, seq: u64) {
        self.history.record(Event::Accepted {
            client,
            to: self.to.clone(),
            id,
            place: MessageRef {
                incarnation: 0,
                seq,
            },
        });
    }
}
