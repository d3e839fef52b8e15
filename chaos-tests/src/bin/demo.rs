//! The demo behind `cargo xtask demo`: sends 1,000 messages, kills a node halfway through, and
//! shows that no message is lost.
//!
//! Starts three nodes on free ports in a temporary directory. Succeeds only if every step behaves
//! as described, and always finishes within its timeout. The nodes stop when the demo exits.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_chaos_tests::recording_client::{RecordingClient, record_drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, with_timeout};
use roost_client::{Credentials, Delivery, SendResult, Status};

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const MESSAGES: usize = 1_000;
/// Number of messages that are accepted before the leader is killed.
const KILL_AFTER: usize = MESSAGES / 2;
/// Maximum number of messages in flight. Pipelining ensures that some are in flight when the leader
/// is killed.
const PIPELINE: usize = 64;
/// Timeout for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the whole demo.
const DEMO_TIMEOUT: Duration = Duration::from_secs(150);

#[tokio::main]
async fn main() -> ExitCode {
    let outcome = with_timeout(DEMO_TIMEOUT, "the demo to finish", run_demo()).await;
    match outcome.and_then(|result| result) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the demo failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run_demo() -> Result<()> {
    let narrator = Narrator(Instant::now());
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(16)).await?;
    narrator.print(format_args!(
        "three nodes are ready: {}",
        cluster.local.client_urls().join(" ")
    ));
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let leader = cluster.leader_of(BOB).await?;
    narrator.print(format_args!(
        "Ann and Bob have accounts; Bob is offline; node-{leader} leads his shard"
    ));

    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann).watch())?;
    let responses = send_during_failover(&mut cluster, &narrator, &sender, leader).await?;
    let surviving_node = 1 + leader % 3;
    let listener = RecordingClient::listen(
        &cluster.history,
        cluster.client_options_via(surviving_node, &bob),
        None,
    )?;
    let deliveries = listener.receive(MESSAGES, STEP_TIMEOUT).await?;
    check_order(&deliveries)?;
    narrator.print(format_args!(
        "Bob came online via node-{surviving_node}: all {MESSAGES} arrived exactly once and in \
         order"
    ));
    check_receipts(
        &cluster,
        &narrator,
        &sender,
        &responses,
        &listener,
        &deliveries,
        &bob,
    )
    .await?;
    cluster.finish().await?;
    narrator.print(format_args!("nothing was lost"));
    Ok(())
}

/// Sends Ann's messages and kills the leader of Bob's shard halfway through.
async fn send_during_failover(
    cluster: &mut TestCluster,
    narrator: &Narrator,
    sender: &RecordingClient,
    leader: u16,
) -> Result<Vec<SendResult>> {
    let mut responses = Vec::with_capacity(MESSAGES);
    let mut in_flight = FuturesUnordered::new();
    let mut killed_at = None;
    let mut longest_wait = Duration::ZERO;
    let mut sent_count = 0;
    let mut last_response_at = Instant::now();
    while responses.len() < MESSAGES {
        while sent_count < MESSAGES && in_flight.len() < PIPELINE {
            sent_count += 1;
            let body = format!("message {sent_count} of {MESSAGES}");
            let pending = sender
                .send(BOB, &format!("demo-{sent_count}"), body, None)
                .await?;
            in_flight.push(sender.wait_for_response(pending, STEP_TIMEOUT));
        }
        let response = in_flight
            .next()
            .await
            .context("no messages are in flight")??;
        ensure!(
            response.is_accepted(),
            "{} was rejected: {:?}",
            response.id,
            response.error
        );
        if killed_at.is_some() {
            longest_wait = longest_wait.max(last_response_at.elapsed());
        }
        last_response_at = Instant::now();
        responses.push(response);
        if responses.len() == KILL_AFTER {
            killed_at = Some(Instant::now());
            cluster.kill(leader).await?;
            narrator.print(format_args!(
                "{KILL_AFTER} messages accepted, {} in flight: killing node-{leader} with SIGKILL",
                in_flight.len()
            ));
        }
    }
    narrator.print(format_args!(
        "all {MESSAGES} accepted; the kill caused a single pause of {:.1} s",
        longest_wait.as_secs_f64()
    ));
    Ok(responses)
}

fn check_order(deliveries: &[Delivery]) -> Result<()> {
    for (number, delivery) in (1..).zip(deliveries) {
        let id = format!("demo-{number}");
        let body = format!("message {number} of {MESSAGES}");
        ensure!(
            delivery.envelope.id == id && delivery.envelope.body == body,
            "entry {number} is {}, expected {id}",
            delivery.envelope.id
        );
    }
    let cursors: BTreeSet<_> = deliveries.iter().map(Delivery::cursor).collect();
    ensure!(cursors.len() == MESSAGES, "some messages were duplicated");
    Ok(())
}

/// Has Bob ack the messages and then mark them as read, and checks that Ann receives both receipts.
async fn check_receipts(
    cluster: &TestCluster,
    narrator: &Narrator,
    sender: &RecordingClient,
    responses: &[SendResult],
    listener: &RecordingClient,
    deliveries: &[Delivery],
    bob: &Credentials,
) -> Result<()> {
    let last_cursor = deliveries.last().context("no messages arrived")?.cursor();
    listener.ack(last_cursor, STEP_TIMEOUT).await?;
    for response in responses {
        let response = sender
            .wait_for_status(response, Status::Delivered, STEP_TIMEOUT)
            .await?;
        ensure!(
            response.status != Status::Expired,
            "{} expired",
            response.id
        );
    }
    narrator.print(format_args!(
        "Ann sees two ticks on all {MESSAGES}: delivered"
    ));
    listener.mark_read(ANN, last_cursor, STEP_TIMEOUT).await?;
    for response in responses {
        let response = sender
            .wait_for_status(response, Status::Read, STEP_TIMEOUT)
            .await?;
        ensure!(
            response.status == Status::Read,
            "{} is {:?}",
            response.id,
            response.status
        );
    }
    narrator.print(format_args!("Ann sees that Bob has read them"));
    sender.record_settled();
    record_drained(&cluster.history, bob);
    cluster.wait_for_queue_length(BOB, 0).await?;
    narrator.print(format_args!("Bob's queue is empty again"));
    Ok(())
}

struct Narrator(Instant);

impl Narrator {
    fn print(&self, message: std::fmt::Arguments<'_>) {
        println!("{:6.1} s  {message}", self.0.elapsed().as_secs_f64());
    }
}
