//! Groups: on the command line, and while leaders die.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use roost_chaos_tests::cli::{self, Cli, Output};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::{Accounts, Answer, AttachOptions, Client, Incoming, SendOptions, Status};

use crate::command_line::{column, stage};
use crate::{ANN, BOB, CAROL, LIMIT};

const DAVE: &str = "+15550004";

async fn run(cli: &Cli, words: &[&str]) -> Result<Output> {
    cli.run(words).await?.expect(cli::OK)
}

/// Goal: the commands of the README do what it says. Method: Ann writes to a group with Bob and Carol, and only Bob reads.
#[tokio::test]
async fn a_group_on_the_command_line() -> Result<()> {
    let (cluster, cli) = stage().await?;
    run(&cli, &["account", "add", CAROL, "--device", "phone"]).await?;
    let created = run(
        &cli,
        &["group", "create", "--as", ANN, "Friends", BOB, CAROL],
    )
    .await?;
    let group = created.stdout.trim();
    let sent = ["send", "--as", ANN, "--to", group, "Good morning", "--json"];
    let sent = run(&cli, &sent).await?.json()?;
    let seq = column(&sent, "seq")[0].to_string();

    let listen = ["listen", "--as", BOB, "--count", "1", "--read", "--json"];
    let came = run(&cli, &listen).await?.json()?;
    ensure!(
        column(&came, "body") == ["Good morning"] && column(&came, "group") == [group],
        "{came:?}"
    );
    let ticks = format!("delivered to 1 of 2: {BOB}\nread by 1 of 2: {BOB}\n");
    let asked = ["group", "receipts", "--as", ANN, group, &seq];
    roost_chaos_tests::test_cluster::until(LIMIT, "Bob's ticks", async || {
        let shown = run(&cli, &asked).await?.stdout;
        Ok((shown == ticks).then_some(()))
    })
    .await?;

    let file = cluster.directory().join("picture.png");
    std::fs::write(&file, b"\x89PNG 8 b")?;
    let file = file.to_str().context("a path that is no text")?;
    run(&cli, &["group", "avatar", "--as", ANN, group, file]).await?;
    let shown = run(&cli, &["profile", "--as", CAROL, group]).await?;
    ensure!(shown.stdout == "Friends\t8 bytes of picture\n", "{shown:?}");

    run(&cli, &["group", "role", "--as", ANN, group, BOB, "owner"]).await?;
    run(&cli, &["group", "remove", "--as", ANN, group, ANN]).await?;
    let members = run(&cli, &["group", "show", "--as", BOB, group]).await?;
    ensure!(
        members.stdout == format!("{BOB}\towner\n{CAROL}\tmember\n"),
        "{members:?}"
    );
    let link = run(&cli, &["group", "invite", "--as", BOB, group]).await?;
    let joined = ["group", "join", "--as", ANN, link.stdout.trim()];
    run(&cli, &joined).await?;
    run(
        &cli,
        &["send", "--as", ANN, "--to", group, "Here I am again"],
    )
    .await?;
    run(&cli, &["group", "remove", "--as", ANN, group, ANN]).await?;
    let rejected = ["send", "--as", ANN, "--to", group, "Still there?"];
    cli.run(&rejected).await?.expect(cli::REJECTED)?;
    cluster.pass().await
}

/// Messages that each writer sends.
const MESSAGES: usize = 200;

/// Sends messages one after the other, and returns the answers.
async fn write(client: &Client, group: &str) -> Result<Vec<Answer>> {
    let mut responses = Vec::new();
    for number in 0..MESSAGES {
        let sending = client.send(group, format!("{number}"), SendOptions::default());
        responses.push(
            within(LIMIT, "the place for a message", sending)
                .await??
                .await?,
        );
    }
    Ok(responses)
}

/// Reads `count` messages, and returns their ids by their places in the group.
async fn read(client: &Client, group: &str, count: usize) -> Result<BTreeMap<u64, String>> {
    let (mut entries, mut came) = (client.entries(), BTreeMap::new());
    while came.len() < count {
        let incoming = within(LIMIT, "a message", entries.next()).await?;
        let incoming = incoming.context("the client has ended")?;
        client.ack(incoming.cursor());
        let Incoming::Delivery(delivery) = incoming else {
            continue;
        };
        let envelope = delivery.envelope;
        let place = envelope.message_ref.context("no place in the group")?.seq;
        ensure!(envelope.group == group, "{envelope:?}");
        let last = came.last_key_value().map_or(0, |(last, _)| *last);
        ensure!(place > last, "{place} after {last}: twice, or not in order");
        came.insert(place, envelope.id);
    }
    Ok(came)
}

/// Goal: every other member gets a message of a group once, and all get them in the same order, while leaders die. Method: three
/// members write, and the leaders of the group's shard and of a member's shard are killed. The fourth member comes at the end, and only
/// then the writers have the second tick.
#[tokio::test]
async fn members_get_everything_once_while_leaders_die() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).alone()).await?;
    let mut people = Vec::new();
    for user in [ANN, BOB, CAROL, DAVE] {
        people.push(cluster.add_device(user, "phone").await?);
    }
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let others = people[1..].iter().map(|person| person.user.clone());
    let created = accounts.login(&people[0])?;
    let group = created
        .create_group("Friends", others.collect())
        .await?
        .group;
    let connect = |at: usize| {
        let options = cluster
            .anywhere(&people[at])
            .attach(AttachOptions::default());
        Client::connect(options.watch())
    };
    let writers = [connect(0)?, connect(1)?, connect(2)?];
    let dave = cluster
        .anywhere(&people[3])
        .attach(AttachOptions::default());

    let talk = async {
        let writing = try_join_all(writers.iter().map(|writer| write(writer, &group)));
        let reading = writers.iter().map(|it| read(it, &group, 2 * MESSAGES));
        tokio::try_join!(writing, try_join_all(reading))
    };
    let kill = async {
        for victim in [&group[..], BOB] {
            let k = cluster.leader_of(victim).await?;
            cluster.kill(k).await?;
            cluster.restart(k).await?;
        }
        anyhow::Ok(())
    };
    let ((responses, came), ()) = tokio::try_join!(talk, kill)?;

    let responses: Vec<Answer> = responses.into_iter().flatten().collect();
    let mut accepted = BTreeMap::new();
    for response in &responses {
        let place = response.place.with_context(|| format!("{response:?}"))?;
        ensure!(response.status == Status::Accepted, "{response:?}");
        accepted.insert(place.seq, response.id.clone());
    }
    ensure!(
        accepted.len() == responses.len(),
        "two messages have one place"
    );
    for came in &came {
        let differs = came
            .iter()
            .find(|(place, id)| accepted.get(place) != Some(id));
        ensure!(differs.is_none(), "{differs:?} was not accepted there");
    }
    let last = responses.last().context("nothing was sent")?;
    let ticks = accounts.login(&people[2])?;
    let place = last.place.context("no place")?.seq;
    let ticks = ticks.group_ticks(&group, place).await?;
    if ticks.recipients != 3 || ticks.delivered_to.contains(&people[3].user) {
        bail!("Dave was not there: {ticks:?}");
    }

    let dave = Client::connect(dave)?;
    ensure!(read(&dave, &group, accepted.len()).await? == accepted);
    let delivered = writers[2].wait_status(last, Status::Delivered);
    let delivered = within(LIMIT, "the second tick", delivered).await??;
    ensure!(delivered.status == Status::Delivered, "{delivered:?}");
    cluster.pass().await
}
