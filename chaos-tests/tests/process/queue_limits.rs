//! Bounds of queues: what is rejected, and how the conversation continues afterwards.

use anyhow::{Result, bail, ensure};
use futures::future::try_join_all;
use roost_chaos_tests::history::Event;
use roost_chaos_tests::recording_client::{Pending, Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster};
use roost_client::{Answer, Code, Incoming};

use crate::{ANN, BOB, CAROL, LIMIT};

const QUEUE_ENTRIES_MAX: usize = 50;
/// One sender's share of the queue: the first eighth, and half of the rest.
const SHARE: usize = 28;

async fn pipeline(sender: &Witness, ids: std::ops::Range<usize>) -> Result<Vec<Answer>> {
    let mut pending: Vec<Pending> = Vec::new();
    for id in ids {
        pending.push(sender.send(BOB, &format!("m-{id}"), "hello", None).await?);
    }
    try_join_all(
        pending
            .into_iter()
            .map(|pending| sender.answer(pending, LIMIT)),
    )
    .await
}

fn seqs(responses: &[Answer]) -> Vec<u64> {
    let places = responses.iter().filter_map(|response| response.place);
    places.map(|place| place.seq).collect()
}

/// Goal: when a sender's share of a queue is used up within a pipeline, each further message gets its own final rejection.
/// Messages of another sender are accepted. Once there is room, the same client's next messages continue in order. Method: a
/// bound of 50, a pipeline of 80, a message of another user, an acknowledgement, 20 more messages, and a retry of a rejected
/// message, which gets the same answer.
#[tokio::test]
async fn a_share_that_fills_in_the_middle_of_a_pipeline() -> Result<()> {
    let toml = format!("[queue]\nentries_max = {QUEUE_ENTRIES_MAX}\n");
    let cluster = TestCluster::start(Setup::nodes(1).toml(toml)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;

    let responses = pipeline(&sender, 0..80).await?;
    let (accepted, rejected) = responses.split_at(SHARE);
    ensure!(
        seqs(accepted) == (1..=28).collect::<Vec<u64>>(),
        "{:?}",
        seqs(accepted)
    );
    for response in rejected {
        let error = response.error.as_ref();
        let full = error.is_some_and(|error| error.code == Code::SenderQuota && !error.retryable);
        ensure!(full && response.place.is_none(), "{response:?}");
    }

    let carol = cluster.add_device(CAROL, "phone").await?;
    let friend = Witness::connect(&cluster.history, cluster.anywhere(&carol))?;
    ensure!(seqs(&pipeline(&friend, 0..1).await?) == [29]);

    let listener = Witness::listen(&cluster.history, cluster.anywhere(&bob), None)?;
    let deliveries = listener.receive(SHARE + 1, LIMIT).await?;
    listener.ack(deliveries[SHARE].cursor(), LIMIT).await?;
    let responses = pipeline(&sender, 80..100).await?;
    ensure!(
        seqs(&responses) == (30..=49).collect::<Vec<u64>>(),
        "{:?}",
        seqs(&responses)
    );
    let again = pipeline(&sender, 60..61).await?;
    let code = again[0].error.as_ref().map(|error| error.code);
    ensure!(code == Some(Code::SenderQuota), "{again:?}");
    listener.receive(20, LIMIT).await?;
    drained(&cluster.history, &bob);
    cluster.pass().await
}

/// Goal: a device that stays offline does not block messages, and is told what it has missed when it comes back. Method: a
/// bound of 50; a phone that receives 200 messages as they arrive, and a tablet that listens only afterwards.
#[tokio::test]
async fn a_forgotten_device_gives_way() -> Result<()> {
    let toml = format!("[queue]\nentries_max = {QUEUE_ENTRIES_MAX}\n");
    let cluster = TestCluster::start(Setup::nodes(1).toml(toml)).await?;
    cluster.history.record(Event::QueueBound {
        entries: QUEUE_ENTRIES_MAX as u64,
    });
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let tablet = cluster.add_device(BOB, "tablet").await?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann).watch())?;
    let listener = Witness::listen(&cluster.history, cluster.anywhere(&phone), None)?;
    for start in (0..200).step_by(20) {
        let responses = pipeline(&sender, start..start + 20).await?;
        ensure!(responses.iter().all(Answer::is_accepted), "{responses:?}");
        let deliveries = listener.receive(20, LIMIT).await?;
        listener.ack(deliveries[19].cursor(), LIMIT).await?;
    }

    let late = Witness::listen(&cluster.history, cluster.anywhere(&tablet), None)?;
    let Some(Incoming::Skipped { first: 1, last, .. }) = late.next().await else {
        bail!("the tablet is not told that it has missed the first messages");
    };
    ensure!(
        (170..180).contains(&last),
        "entries 1 to {last} were skipped"
    );
    let rest = late.receive(200 - last as usize, LIMIT).await?;
    late.ack(rest[rest.len() - 1].cursor(), LIMIT).await?;
    cluster.wait_queued(BOB, 0).await?;
    for device in [&phone, &tablet] {
        drained(&cluster.history, device);
    }
    cluster.pass().await
}
