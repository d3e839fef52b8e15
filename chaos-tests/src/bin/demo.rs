//! The demo of `cargo xtask demo`: a thousand messages, one node killed in the middle, nothing lost.
//!
//! Starts three nodes on free ports with a temporary directory. Succeeds only if every step is as described, and always ends
//! within its time limit. The nodes end with it.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::{Answer, Credentials, Delivery, Status};

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const MESSAGES: usize = 1_000;
/// Number of accepted messages before the kill.
const KILL_AFTER: usize = MESSAGES / 2;
/// Maximum number of messages without an answer. The kill then comes while messages are in flight.
const PIPELINE: usize = 64;
/// Limit for each step.
const STEP_LIMIT: Duration = Duration::from_secs(60);
/// Limit for the whole demo.
const STORY_LIMIT: Duration = Duration::from_secs(150);

#[tokio::main]
async fn main() -> ExitCode {
    let told = within(STORY_LIMIT, "the demo", story()).await;
    match told.and_then(|result| result) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the demo failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn story() -> Result<()> {
    let clock = Clock(Instant::now());
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(16)).await?;
    clock.say(format_args!(
        "three nodes are ready: {}",
        cluster.local.client_urls().join(" ")
    ));
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let leader = cluster.leader_of(BOB).await?;
    clock.say(format_args!(
        "Ann and Bob have accounts; Bob is offline; node-{leader} leads his shard"
    ));

    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann).watch())?;
    let responses = send_through_a_kill(&mut cluster, &clock, &sender, leader).await?;
    let online = 1 + leader % 3;
    let listener = Witness::listen(&cluster.history, cluster.through(online, &bob), None)?;
    let deliveries = listener.receive(MESSAGES, STEP_LIMIT).await?;
    in_order(&deliveries)?;
    clock.say(format_args!(
        "Bob came online through node-{online}: all {MESSAGES} arrived, once and in order"
    ));
    ticks(
        &cluster,
        &clock,
        &sender,
        &responses,
        &listener,
        &deliveries,
        &bob,
    )
    .await?;
    cluster.pass().await?;
    clock.say(format_args!("nothing was lost"));
    Ok(())
}

/// Ann sends, and the leader of Bob's shard is killed half way.
async fn send_through_a_kill(
    cluster: &mut TestCluster,
    clock: &Clock,
    sender: &Witness,
    leader: u16,
) -> Result<Vec<Answer>> {
    let mut responses = Vec::with_capacity(MESSAGES);
    let mut under_way = FuturesUnordered::new();
    let mut killed_at = None;
    let mut longest_wait = Duration::ZERO;
    let mut sent = 0;
    let mut last_answer = Instant::now();
    while responses.len() < MESSAGES {
        while sent < MESSAGES && under_way.len() < PIPELINE {
            sent += 1;
            let body = format!("message {sent} of {MESSAGES}");
            let pending = sender
                .send(BOB, &format!("demo-{sent}"), body, None)
                .await?;
            under_way.push(sender.answer(pending, STEP_LIMIT));
        }
        let response = under_way
            .next()
            .await
            .context("no message is in flight")??;
        ensure!(
            response.is_accepted(),
            "{} was rejected: {:?}",
            response.id,
            response.error
        );
        if killed_at.is_some() {
            longest_wait = longest_wait.max(last_answer.elapsed());
        }
        last_answer = Instant::now();
        responses.push(response);
        if responses.len() == KILL_AFTER {
            killed_at = Some(Instant::now());
            cluster.kill(leader).await?;
            clock.say(format_args!(
                "{KILL_AFTER} messages accepted, {} in flight: kill -9 of node-{leader}",
                under_way.len()
            ));
        }
    }
    clock.say(format_args!(
        "all {MESSAGES} accepted; the kill cost one pause of {:.1} s",
        longest_wait.as_secs_f64()
    ));
    Ok(responses)
}

fn in_order(deliveries: &[Delivery]) -> Result<()> {
    for (number, delivery) in (1..).zip(deliveries) {
        let id = format!("demo-{number}");
        let body = format!("message {number} of {MESSAGES}");
        ensure!(
            delivery.envelope.id == id && delivery.envelope.body == body,
            "entry {number} is {}, not {id}",
            delivery.envelope.id
        );
    }
    let places: BTreeSet<_> = deliveries.iter().map(Delivery::cursor).collect();
    ensure!(places.len() == MESSAGES, "some arrived twice");
    Ok(())
}

/// Bob acknowledges the messages, then marks them as read, and Ann sees both.
async fn ticks(
    cluster: &TestCluster,
    clock: &Clock,
    sender: &Witness,
    responses: &[Answer],
    listener: &Witness,
    deliveries: &[Delivery],
    bob: &Credentials,
) -> Result<()> {
    let last = deliveries.last().context("no message arrived")?.cursor();
    listener.ack(last, STEP_LIMIT).await?;
    for response in responses {
        let response = sender
            .wait_status(response, Status::Delivered, STEP_LIMIT)
            .await?;
        ensure!(
            response.status != Status::Expired,
            "{} expired",
            response.id
        );
    }
    clock.say(format_args!(
        "Ann sees two ticks on all {MESSAGES}: delivered"
    ));
    listener.mark_read(ANN, last, STEP_LIMIT).await?;
    for response in responses {
        let response = sender
            .wait_status(response, Status::Read, STEP_LIMIT)
            .await?;
        ensure!(
            response.status == Status::Read,
            "{} is {:?}",
            response.id,
            response.status
        );
    }
    clock.say(format_args!("Ann sees that Bob has read them"));
    sender.settled();
    drained(&cluster.history, bob);
    cluster.wait_queued(BOB, 0).await?;
    clock.say(format_args!("Bob's queue is empty again"));
    Ok(())
}

struct Clock(Instant);

impl Clock {
    fn say(&self, what: std::fmt::Arguments<'_>) {
        println!("{:6.1} s  {what}", self.0.elapsed().as_secs_f64());
    }
}
