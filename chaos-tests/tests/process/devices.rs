//! Several devices of one user: an entry stays until each device has acknowledged it.

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Lab, Setup, within};
use roost_client::{Credentials, Incoming, Status};

use crate::{ANN, BOB, LIMIT};

async fn take(lab: &Lab, device: &Credentials, count: usize) -> Result<()> {
    let witness = Witness::listen(&lab.history, lab.anywhere(device), None)?;
    let deliveries = witness.receive(count, LIMIT).await?;
    if let Some(last) = deliveries.last() {
        witness.ack(last.cursor(), LIMIT).await?;
    }
    witness.close().await;
    Ok(())
}

/// Goal: an offline device keeps its own entries in the queue, but delays no other device. The sender gets the second tick
/// from the first device. A removed device keeps no entries, and a new device gets only later messages. Method: check the
/// queue's length after each step.
#[tokio::test]
async fn entries_stay_until_every_device_has_them() -> Result<()> {
    let lab = Lab::start(Setup::nodes(1)).await?;
    let ann = lab.add_device(ANN, "phone").await?;
    let phone = lab.add_device(BOB, "phone").await?;
    let laptop = lab.add_device(BOB, "laptop").await?;
    let sender = Witness::connect(&lab.history, lab.anywhere(&ann).watch())?;

    let mut answers = Vec::new();
    for number in 1..=3 {
        let pending = sender
            .send(BOB, &format!("m-{number}"), "hello", None)
            .await?;
        answers.push(sender.answer(pending, LIMIT).await?);
    }
    take(&lab, &phone, 3).await?;
    for answer in &answers {
        let answer = sender.wait_status(answer, Status::Delivered, LIMIT).await?;
        ensure!(answer.status == Status::Delivered, "{answer:?}");
    }
    ensure!(
        lab.queued_entries(BOB).await? == 3,
        "the laptop's entries were removed"
    );
    take(&lab, &laptop, 3).await?;
    lab.wait_queued(BOB, 0).await?;

    let tablet = lab.add_device(BOB, "tablet").await?;
    let pending = sender.send(BOB, "m-4", "hello", None).await?;
    sender.answer(pending, LIMIT).await?;
    take(&lab, &phone, 1).await?;
    take(&lab, &laptop, 1).await?;
    ensure!(
        lab.queued_entries(BOB).await? == 1,
        "the tablet's entry was removed"
    );
    lab.remove_device(&tablet).await?;
    lab.wait_queued(BOB, 0).await?;
    let late = Witness::listen(&lab.history, lab.anywhere(&tablet), None)?;
    let refused = late.client().ended().await;
    ensure!(
        matches!(refused, roost_client::Error::Unauthenticated(_)),
        "{refused}"
    );

    for device in [&phone, &laptop] {
        drained(&lab.history, device);
    }
    lab.pass().await
}

/// Goal: what one device sends reaches the user's other device once and in order, although that device is away and the leader of
/// their shard dies. The queue is then empty, although the sending device has acknowledged nothing. Method: the laptop comes back
/// at another node than the killed one. Each copy must name the place that the sender was told.
#[tokio::test]
async fn sent_messages_reach_the_users_other_device() -> Result<()> {
    const MESSAGES: usize = 100;
    let mut lab = Lab::start(Setup::nodes(3)).await?;
    let phone = lab.add_device(ANN, "phone").await?;
    let laptop = lab.add_device(ANN, "laptop").await?;
    lab.add_device(BOB, "phone").await?;
    let sender = Witness::connect(&lab.history, lab.anywhere(&phone))?;
    let mut sent = Vec::new();
    for number in 1..=MESSAGES {
        let id = format!("m-{number}");
        let pending = sender.send(BOB, &id, "hello", None).await?;
        let answer = sender.answer(pending, LIMIT).await?;
        sent.push((id, answer.place));
    }
    let leader = lab.leader_of(ANN).await?;
    lab.kill(leader).await?;

    let back = Witness::listen(&lab.history, lab.through(leader % 3 + 1, &laptop), None)?;
    let mut copies = Vec::new();
    let arrival = async {
        loop {
            let incoming = back.next().await.context("the client has ended")?;
            let Incoming::Copy(copy) = &incoming else {
                anyhow::bail!("not a copy: {incoming:?}");
            };
            ensure!(copy.envelope.to == BOB, "{copy:?}");
            copies.push((
                copy.envelope.id.clone(),
                copy.envelope.place.map(Into::into),
            ));
            if copies.len() == MESSAGES {
                return Ok(copy.cursor());
            }
        }
    };
    let last = within(LIMIT, "the copies", arrival).await??;
    ensure!(copies == sent, "{copies:?}");
    back.ack(last, LIMIT).await?;
    lab.wait_queued(ANN, 0).await?;
    lab.pass().await
}

/// Goal: a stolen device that is removed is disconnected from every node, whatever its sessions do and whichever node leads.
/// Method: it has a session at each node that only sends, and one that also watches. Once, the leader of its shard is killed
/// after the removal. Every client must end for good, so that none of its messages is accepted any more.
#[tokio::test]
async fn a_removed_device_is_out_at_every_node() -> Result<()> {
    let mut lab = Lab::start(Setup::nodes(3)).await?;
    lab.add_device(BOB, "phone").await?;
    for leader_dies in [false, true] {
        let stolen = lab.add_device(ANN, "stolen").await?;
        let mut sessions = Vec::new();
        for k in 1..=3 {
            let watching = lab.through(k, &stolen).watch();
            for options in [lab.through(k, &stolen), watching] {
                let witness = Witness::connect(&lab.history, options)?;
                let id = format!("{leader_dies}-{}", sessions.len());
                let pending = witness.send(BOB, &id, "mine", None).await?;
                ensure!(witness.answer(pending, LIMIT).await?.is_accepted());
                sessions.push((k, witness));
            }
        }
        let leader = lab.leader_of(ANN).await?;
        lab.remove_device(&stolen).await?;
        if leader_dies {
            lab.kill(leader).await?;
            // Each client of the device knows only one node.
            sessions.retain(|(k, _)| *k != leader);
        }
        for (k, witness) in &sessions {
            let ended = within(LIMIT, "the end of a session", witness.client().ended()).await?;
            let is_out = matches!(ended, roost_client::Error::Unauthenticated(_));
            ensure!(is_out, "through node {k}: {ended}");
        }
    }
    lab.pass().await
}
