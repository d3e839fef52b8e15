//! Group tests, covering the CLI and leader failovers.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use roost_client::{Accounts, AttachOptions, Client, Incoming, SendOptions, SendResult, Status};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::{Cli, Output};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use crate::command_line::{column, start_with_users};
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const DAVE: &str = "+15550004";

async fn run(cli: &Cli, args: &[&str]) -> Result<Output> {
    cli.run(args).await?.expect(cli_runner::OK)
}

/// The group commands in the README work as described. Ann sends to a group with Bob and Carol, and
/// only Bob reads.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn readme_group_commands_work() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    run(&cli, &["account", "add", CAROL, "--device", "phone"]).await?;
    let create_output = run(
        &cli,
        &["group", "create", "--as", ANN, "Friends", BOB, CAROL],
    )
    .await?;
    let group = create_output.stdout.trim();
    let sent = ["send", "--as", ANN, "--to", group, "Good morning", "--json"];
    let sent = run(&cli, &sent).await?.json()?;
    let seq = column(&sent, "seq")[0].to_string();

    let listen = ["listen", "--as", BOB, "--count", "1", "--read", "--json"];
    let received = run(&cli, &listen).await?.json()?;
    ensure!(
        column(&received, "body") == ["Good morning"] && column(&received, "group") == [group],
        "{received:?}"
    );
    let expected = format!("delivered to 1 of 2: {BOB}\nread by 1 of 2: {BOB}\n");
    let query_receipts = ["group", "receipts", "--as", ANN, group, &seq];
    roost_test_harness::test_cluster::poll_until(STEP_TIMEOUT, "Bob's receipts", async || {
        let output = run(&cli, &query_receipts).await?.stdout;
        Ok((output == expected).then_some(()))
    })
    .await?;

    let file = cluster.directory().join("picture.png");
    std::fs::write(&file, b"\x89PNG 8 b")?;
    let file = file.to_str().context("the path is not valid UTF-8")?;
    run(&cli, &["group", "avatar", "--as", ANN, group, file]).await?;
    let output = run(&cli, &["profile", "--as", CAROL, group]).await?;
    ensure!(output.stdout == "Friends\tavatar: 8 bytes\n", "{output:?}");

    run(&cli, &["group", "role", "--as", ANN, group, BOB, "owner"]).await?;
    run(&cli, &["group", "remove", "--as", ANN, group, ANN]).await?;
    let members = run(&cli, &["group", "show", "--as", BOB, group]).await?;
    ensure!(
        members.stdout == format!("{BOB}\towner\n{CAROL}\tmember\n"),
        "{members:?}"
    );
    let link = run(&cli, &["group", "invite", "--as", BOB, group]).await?;
    let join = ["group", "join", "--as", ANN, link.stdout.trim()];
    run(&cli, &join).await?;
    run(
        &cli,
        &["send", "--as", ANN, "--to", group, "Here I am again"],
    )
    .await?;
    run(&cli, &["group", "remove", "--as", ANN, group, ANN]).await?;
    let rejected_args = ["send", "--as", ANN, "--to", group, "Still there?"];
    cli.run(&rejected_args)
        .await?
        .expect(cli_runner::REJECTED)?;
    cluster.finish().await
}

/// Number of messages that each sender sends.
const MESSAGES: usize = 200;

/// Sends messages one at a time, and returns the responses.
async fn send_messages(client: &Client, group: &str) -> Result<Vec<SendResult>> {
    let mut responses = Vec::new();
    for number in 0..MESSAGES {
        let send_future = client.send(group, format!("{number}"), SendOptions::default());
        responses.push(
            with_timeout(STEP_TIMEOUT, "capacity to send a message", send_future)
                .await??
                .await?,
        );
    }
    Ok(responses)
}

/// Receives `count` messages, and returns their IDs by group seq.
async fn receive_messages(
    client: &Client,
    group: &str,
    count: usize,
) -> Result<BTreeMap<u64, String>> {
    let mut entries = client.entries();
    let mut received = BTreeMap::new();
    while received.len() < count {
        let incoming = with_timeout(STEP_TIMEOUT, "a message", entries.next()).await?;
        let incoming = incoming.context("the client has stopped")?;
        client.ack(incoming.cursor());
        let Incoming::Delivery(delivery) = incoming else {
            continue;
        };
        let envelope = delivery.envelope;
        let seq = envelope
            .message_ref
            .context("the group message has no `message_ref`")?
            .seq;
        ensure!(envelope.group == group, "{envelope:?}");
        let last = received.last_key_value().map_or(0, |(last, _)| *last);
        ensure!(
            seq > last,
            "received seq {seq} after {last}: duplicate or out of order"
        );
        received.insert(seq, envelope.id);
    }
    Ok(received)
}

/// Across failovers, each group message reaches every member except its sender exactly once, and
/// all members see the same order.
///
/// Three members send while the leaders of the group's shard and of a member's shard are killed.
/// The fourth member connects at the end, and only then are the messages reported as delivered.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn members_receive_each_message_once_across_failovers() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let mut members = Vec::new();
    for user in [ANN, BOB, CAROL, DAVE] {
        members.push(cluster.add_device(user, "phone").await?);
    }
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let other_members = members[1..].iter().map(|member| member.user.clone());
    let owner = accounts.login(&members[0])?;
    let group = owner
        .create_group("Friends", other_members.collect())
        .await?
        .group;
    let connect = |index: usize| {
        let options = cluster
            .client_options(&members[index])
            .attach(AttachOptions::default());
        Client::connect(options.watch())
    };
    let senders = [connect(0)?, connect(1)?, connect(2)?];
    let dave = cluster
        .client_options(&members[3])
        .attach(AttachOptions::default());

    let chat = async {
        let sends = try_join_all(senders.iter().map(|sender| send_messages(sender, &group)));
        let receives = senders
            .iter()
            .map(|client| receive_messages(client, &group, 2 * MESSAGES));
        tokio::try_join!(sends, try_join_all(receives))
    };
    let kill = async {
        for victim in [&group[..], BOB] {
            let node_number = cluster.leader_of(victim).await?;
            cluster.kill(node_number).await?;
            cluster.restart(node_number).await?;
        }
        anyhow::Ok(())
    };
    let ((responses, received), ()) = tokio::try_join!(chat, kill)?;

    let responses: Vec<SendResult> = responses.into_iter().flatten().collect();
    let mut accepted = BTreeMap::new();
    for response in &responses {
        let message_ref = response
            .message_ref
            .with_context(|| format!("{response:?}"))?;
        ensure!(response.status == Status::Accepted, "{response:?}");
        accepted.insert(message_ref.seq, response.id.clone());
    }
    ensure!(
        accepted.len() == responses.len(),
        "two messages have the same seq"
    );
    for received in &received {
        let mismatch = received
            .iter()
            .find(|(message_ref, id)| accepted.get(message_ref) != Some(id));
        ensure!(
            mismatch.is_none(),
            "received {mismatch:?}, but that message was not accepted with that seq"
        );
    }
    let last = responses.last().context("no messages were sent")?;
    let receipts = accounts.login(&members[2])?;
    let message_ref = last
        .message_ref
        .context("the response has no `message_ref`")?
        .seq;
    let receipts = receipts.group_receipts(&group, message_ref).await?;
    if receipts.recipients != 3 || receipts.delivered_to.contains(&members[3].user) {
        bail!("unexpected receipts while Dave was offline: {receipts:?}");
    }

    let dave = Client::connect(dave)?;
    ensure!(receive_messages(&dave, &group, accepted.len()).await? == accepted);
    let delivered = senders[2].wait_status(last, Status::Delivered);
    let delivered = with_timeout(STEP_TIMEOUT, "the delivery receipt", delivered).await??;
    ensure!(delivered.status == Status::Delivered, "{delivered:?}");
    cluster.finish().await
}
