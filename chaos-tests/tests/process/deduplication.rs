//! One message id that is sent repeatedly.

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster};
use roost_client::Answer;

use crate::{ANN, BOB, LIMIT};

/// Sends the id `once` several times, each after the answer to the previous one. Otherwise the client library would hold the
/// second send back until the first is answered.
async fn repeat(client: &Witness, times: usize) -> Result<Vec<Answer>> {
    let mut responses = Vec::new();
    for _ in 0..times {
        let pending = client.send(BOB, "once", "the same", None).await?;
        responses.push(client.answer(pending, LIMIT).await?);
    }
    Ok(responses)
}

/// Goal: one id gives one entry and one answer. Method: 100 sends over two connections through different nodes, with one in
/// flight on each, and a kill of the recipient's leader during the last fifty. Then one more message, which must be entry
/// number two.
#[tokio::test]
async fn one_id_a_hundred_times_is_one_entry() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).alone()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let leader = cluster.leader_of(BOB).await?;
    let others = [1 + leader % 3, 1 + (leader + 1) % 3];
    let one = Witness::connect(&cluster.history, cluster.through(others[0], &ann))?;
    let two = Witness::connect(&cluster.history, cluster.through(others[1], &ann))?;

    let (first, second) = futures::try_join!(repeat(&one, 25), repeat(&two, 25))?;
    let sends = async { futures::try_join!(repeat(&one, 25), repeat(&two, 25)) };
    let ((third, fourth), ()) = futures::try_join!(sends, cluster.kill(leader))?;
    let responses: Vec<Answer> = [first, second, third, fourth].concat();
    let place = responses[0].place.context("the message was rejected")?;
    ensure!(responses.len() == 100, "{} answers", responses.len());
    ensure!(
        responses
            .iter()
            .all(|response| response.place == Some(place)),
        "{responses:?}"
    );

    let last = one.send(BOB, "last", "another", None).await?;
    one.answer(last, LIMIT).await?;
    let listener = Witness::listen(&cluster.history, cluster.through(others[1], &bob), None)?;
    let deliveries = listener.receive(2, LIMIT).await?;
    let ids: Vec<&str> = deliveries
        .iter()
        .map(|entry| entry.envelope.id.as_str())
        .collect();
    ensure!(ids == ["once", "last"], "{ids:?}");
    drained(&cluster.history, &bob);
    cluster.pass().await
}
