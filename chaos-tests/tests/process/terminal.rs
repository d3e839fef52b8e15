//! The command line at a terminal: `listen --no-ack` and `chat`.

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::test_cluster::until;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use crate::command_line::{column, one_clear_line, stage};
use crate::{ANN, BOB, LIMIT};

/// Number of queued entries in the whole cluster, from `status --json`.
async fn waiting(cli: &Cli) -> Result<u64> {
    let output = cli.run(&["status", "--json"]).await?.expect(cli::OK)?;
    let status: Value = serde_json::from_str(&output.stdout)?;
    let entries = status["queues"]["entries"].as_u64();
    entries.with_context(|| format!("no number of entries in {status}"))
}

/// Goal: `--no-ack` removes no entries, and a later `listen` without it receives them. Method: three messages. One `listen
/// --no-ack` with `--count` and one until Ctrl-C print the same entries and leave them queued. Then a plain `listen` gets
/// them again, and the queue is empty.
#[tokio::test]
async fn listening_without_ack_leaves_everything() -> Result<()> {
    let (cluster, cli) = stage().await?;
    let send = ["send", "--as", ANN, "--to", BOB];
    cli.run_with_input(&send, b"one\ntwo\nthree\n")
        .await?
        .expect(cli::OK)?;
    let look = ["listen", "--as", BOB, "--no-ack", "--json", "--count", "3"];
    let first = cli.run(&look).await?.expect(cli::OK)?.json()?;
    ensure!(
        column(&first, "body") == ["one", "two", "three"],
        "{first:?}"
    );

    let mut looking = cli.start(&["listen", "--as", BOB, "--no-ack", "--json"])?;
    let mut second = Vec::new();
    for _ in &first {
        second.push(looking.json(LIMIT).await?);
    }
    looking.interrupt()?;
    looking.finish(LIMIT).await?;
    ensure!(second == first, "{second:?} after {first:?}");
    ensure!(
        cluster.queued_entries(BOB).await? == 3,
        "an entry was removed"
    );
    let entries = waiting(&cli).await?;
    ensure!(entries == 3, "{entries} entries in the status");

    let listen = ["listen", "--as", BOB, "--json", "--count", "3"];
    let third = cli.run(&listen).await?.expect(cli::OK)?.json()?;
    ensure!(third == first, "{third:?} after {first:?}");
    cluster.wait_queued(BOB, 0).await?;
    until(LIMIT, "a status without entries", async || {
        Ok((waiting(&cli).await? == 0).then_some(()))
    })
    .await?;
    cluster.pass().await
}

/// Goal: in `chat`, typed lines arrive and their ticks change, received messages are printed, and Ctrl-C ends it cleanly at
/// any moment: printed messages are acknowledged, and their sender is told that they are read. Method: two lines from Ann to
/// Bob, who is offline, then listens, then marks them as read. Then a line from Bob, whose `send` waits for *read*, and
/// SIGINT to Ann's `chat` as soon as it is printed.
#[tokio::test]
async fn a_conversation_until_ctrl_c() -> Result<()> {
    let (cluster, cli) = stage().await?;
    let (mut keys, mut chat) = cli.start_with_input(&["chat", "--as", ANN, BOB])?;
    keys.write_all(b"are you there?\n").await?;
    chat.shows("  #1 ✓", LIMIT).await?;
    let listen = ["listen", "--as", BOB, "--count", "1", "--json"];
    let came = cli.run(&listen).await?.expect(cli::OK)?.json()?;
    ensure!(
        came[0]["body"] == "are you there?" && came[0]["from"] == ANN,
        "{came:?}"
    );
    chat.shows("  #1 ✓✓", LIMIT).await?;
    keys.write_all(b"hello?\n").await?;
    chat.shows("  #2 ✓", LIMIT).await?;
    let read = ["listen", "--as", BOB, "--count", "1", "--json", "--read"];
    let came = cli.run(&read).await?.expect(cli::OK)?.json()?;
    ensure!(came[0]["body"] == "hello?", "{came:?}");
    chat.shows("  #2 ✓✓ read", LIMIT).await?;

    let mut bobs = cli.start(&[
        "send",
        "--as",
        BOB,
        "--to",
        ANN,
        "yes",
        "--until",
        "read",
        "--timeout",
        "60s",
        "--json",
    ])?;
    chat.shows(&format!("{BOB}: yes"), LIMIT).await?;
    chat.interrupt()?;
    chat.finish(LIMIT).await?;
    // Standard input is still open, so SIGINT has ended it.
    drop(keys);
    let told = bobs.json(LIMIT).await?;
    ensure!(told["status"] == "read", "{told}");
    bobs.finish(LIMIT).await?;
    cluster.wait_queued(ANN, 0).await?;
    cluster.pass().await
}

/// Goal: a line that was typed before the end of `chat` is sent, or its loss is reported. Method: lines from a pipe, up to
/// its end and up to `/quit`. Bob gets all of them, and none after `/quit`. Then a line without any server, which gives its
/// exit code.
#[tokio::test]
async fn a_conversation_leaves_no_line_behind() -> Result<()> {
    let (cluster, cli) = stage().await?;
    let chat = ["chat", "--as", ANN, BOB];
    for lines in ["one\ntwo\n", "three\nfour\n/quit\nunsaid\n"] {
        let output = cli.run_with_input(&chat, lines.as_bytes()).await?;
        let shown = output.expect(cli::OK)?.stdout;
        for tick in ["  #1 ✓", "  #2 ✓"] {
            ensure!(
                shown.lines().any(|line| line == tick),
                "no {tick:?} in {shown}"
            );
        }
    }
    let listen = ["listen", "--as", BOB, "--count", "4", "--json"];
    let came = cli.run(&listen).await?.expect(cli::OK)?.json()?;
    ensure!(
        column(&came, "body") == ["one", "two", "three", "four"],
        "{came:?}"
    );
    cluster.wait_queued(BOB, 0).await?;

    let nowhere = cli.through("http://127.0.0.1:9");
    let lost = nowhere.run_with_input(&chat, b"five\n").await?;
    one_clear_line(&lost.expect(cli::UNAVAILABLE)?)?;
    cluster.pass().await
}

/// Goal: `send` ends with its session, not at the next line, which may come hours later. Method: the device is removed while
/// standard input is open and silent.
#[tokio::test]
async fn send_does_not_wait_for_a_line_that_it_cannot_send() -> Result<()> {
    let (cluster, cli) = stage().await?;
    let words = ["send", "--as", ANN, "--to", BOB, "--json"];
    let (mut lines, mut send) = cli.start_with_input(&words)?;
    lines.write_all(b"hello\n").await?;
    let sent = send.json(LIMIT).await?;
    ensure!(sent["status"] == "accepted", "{sent}");
    let remove = ["account", "remove", ANN, "--device", "phone"];
    cli.run(&remove).await?.expect(cli::OK)?;
    until(LIMIT, "the end of send", async || {
        Ok(send.ended()?.then_some(()))
    })
    .await?;
    cluster.pass().await
}
