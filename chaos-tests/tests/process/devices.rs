//! Several devices of one user: an entry stays until each device has acknowledged it.

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::{Credentials, Incoming, Status};

use crate::{ANN, BOB, LIMIT};

async fn take(cluster: &TestCluster, device: &Credentials, count: usize) -> Result<()> {
    let witness = Witness::listen(&cluster.history, cluster.anywhere(device), None)?;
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
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let laptop = cluster.add_device(BOB, "laptop").await?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann).watch())?;

    let mut responses = Vec::new();
    for number in 1..=3 {
        let pending = sender
            .send(BOB, &format!("m-{number}"), "hello", None)
            .await?;
        responses.push(sender.answer(pending, LIMIT).await?);
    }
    take(&cluster, &phone, 3).await?;
    for response in &responses {
        let response = sender
            .wait_status(response, Status::Delivered, LIMIT)
            .await?;
        ensure!(response.status == Status::Delivered, "{response:?}");
    }
    ensure!(
        cluster.queued_entries(BOB).await? == 3,
        "the laptop's entries were removed"
    );
    take(&cluster, &laptop, 3).await?;
    cluster.wait_queued(BOB, 0).await?;

    let tablet = cluster.add_device(BOB, "tablet").await?;
    let pending = sender.send(BOB, "m-4", "hello", None).await?;
    sender.answer(pending, LIMIT).await?;
    take(&cluster, &phone, 1).await?;
    take(&cluster, &laptop, 1).await?;
    ensure!(
        cluster.queued_entries(BOB).await? == 1,
        "the tablet's entry was removed"
    );
    cluster.remove_device(&tablet).await?;
    cluster.wait_queued(BOB, 0).await?;
    let late = Witness::listen(&cluster.history, cluster.anywhere(&tablet), None)?;
    let rejected = late.client().ended().await;
    ensure!(
        matches!(rejected, roost_client::Error::Unauthenticated(_)),
        "{rejected}"
    );

    for device in [&phone, &laptop] {
        drained(&cluster.history, device);
    }
    cluster.pass().await
}

/// Goal: what one device sends reaches the user's other device once and in order, although that device is away and the leader of
/// their shard dies. The queue is then empty, although the sending device has acknowledged nothing. Method: the laptop comes back
/// at another node than the killed one. Each copy must name the place that the sender was told.
#[tokio::test]
async fn sent_messages_reach_the_users_other_device() -> Result<()> {
    const MESSAGES: usize = 100;
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let phone = cluster.add_device(ANN, "phone").await?;
    let laptop = cluster.add_device(ANN, "laptop").await?;
    cluster.add_device(BOB, "phone").await?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&phone))?;
    let mut sent = Vec::new();
    for number in 1..=MESSAGES {
        let id = format!("m-{number}");
        let pending = sender.send(BOB, &id, "hello", None).await?;
        let response = sender.answer(pending, LIMIT).await?;
        sent.push((id, response.place));
    }
    let leader = cluster.leader_of(ANN).await?;
    cluster.kill(leader).await?;

    let back = Witness::listen(
        &cluster.history,
        cluster.through(leader % 3 + 1, &laptop),
        None,
    )?;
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
                copy.envelope.message_ref.map(Into::into),
            ));
            if copies.len() == MESSAGES {
                return Ok(copy.cursor());
            }
        }
    };
    let last = within(LIMIT, "the copies", arrival).await??;
    ensure!(copies == sent, "{copies:?}");
    back.ack(last, LIMIT).await?;
    cluster.wait_queued(ANN, 0).await?;
    cluster.pass().await
}

/// Goal: a stolen device that is removed is disconnected from every node, whatever its sessions do and whichever node leads.
/// Method: it has a session at each node that only sends, and one that also watches. Once, the leader of its shard is killed
/// after the removal. Every client must end for good, so that none of its messages is accepted any more.
#[tokio::test]
async fn a_removed_device_is_out_at_every_node() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    cluster.add_device(BOB, "phone").await?;
    for leader_dies in [false, true] {
        let stolen = cluster.add_device(ANN, "stolen").await?;
        let mut sessions = Vec::new();
        for k in 1..=3 {
            let watching = cluster.through(k, &stolen).watch();
            for options in [cluster.through(k, &stolen), watching] {
                let witness = Witness::connect(&cluster.history, options)?;
                let id = format!("{leader_dies}-{}", sessions.len());
                let pending = witness.send(BOB, &id, "mine", None).await?;
                ensure!(witness.answer(pending, LIMIT).await?.is_accepted());
                sessions.push((k, witness));
            }
        }
        let leader = cluster.leader_of(ANN).await?;
        cluster.remove_device(&stolen).await?;
        if leader_dies {
            cluster.kill(leader).await?;
            // Each client of the device knows only one node.
            sessions.retain(|(k, _)| *k != leader);
        }
        for (k, witness) in &sessions {
            let ended = within(LIMIT, "the end of a session", witness.client().ended()).await?;
            let is_out = matches!(ended, roost_client::Error::Unauthenticated(_));
            ensure!(is_out, "through node {k}: {ended}");
        }
    }
    cluster.pass().await
}
