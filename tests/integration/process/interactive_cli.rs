//! Tests for the interactive CLI commands `listen --no-ack`, `chat` and `lock`.

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{binary, poll_until};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use crate::command_line::{column, expect_single_error_line, start_with_users};
use crate::{ANN, BOB, STEP_TIMEOUT};

/// Returns the number of queued entries in the cluster, according to `status --json`.
async fn queued_entries(cli: &Cli) -> Result<u64> {
    let output = cli
        .run(&["status", "--json"])
        .await?
        .expect(cli_runner::OK)?;
    let status: Value = serde_json::from_str(&output.stdout)?;
    let entries = status["queues"]["entries"].as_u64();
    entries.with_context(|| format!("no entry count in {status}"))
}

/// `listen --no-ack` leaves entries in the queue, whether it is stopped by `--count` or by Ctrl-C.
/// A later plain `listen` receives the same entries, and empties the queue.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn listen_no_ack_leaves_entries_queued() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let send = ["send", "--as", ANN, "--to", BOB];
    cli.run_with_input(&send, b"one\ntwo\nthree\n")
        .await?
        .expect(cli_runner::OK)?;
    let peek = ["listen", "--as", BOB, "--no-ack", "--json", "--count", "3"];
    let first_run = cli.run(&peek).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        column(&first_run, "body") == ["one", "two", "three"],
        "{first_run:?}"
    );

    let mut peek_process = cli.start(&["listen", "--as", BOB, "--no-ack", "--json"])?;
    let mut second_run = Vec::new();
    for _ in &first_run {
        second_run.push(peek_process.json(STEP_TIMEOUT).await?);
    }
    peek_process.interrupt()?;
    peek_process.finish(STEP_TIMEOUT).await?;
    ensure!(
        second_run == first_run,
        "the second run printed {second_run:?}, but the first printed {first_run:?}"
    );
    ensure!(
        cluster.queued_entries(BOB).await? == 3,
        "an entry was removed"
    );
    let entries = queued_entries(&cli).await?;
    ensure!(entries == 3, "the status reports {entries} entries");

    let listen = ["listen", "--as", BOB, "--json", "--count", "3"];
    let third_run = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        third_run == first_run,
        "the third run printed {third_run:?}, but the first printed {first_run:?}"
    );
    cluster.wait_for_queue_length(BOB, 0).await?;
    poll_until(
        STEP_TIMEOUT,
        "the status to report empty queues",
        async || Ok((queued_entries(&cli).await? == 0).then_some(())),
    )
    .await?;
    cluster.finish().await
}

/// `chat` sends typed lines, updates their ticks, and prints received messages. Ctrl-C exits
/// cleanly at any moment: printed messages are acknowledged, and their sender gets a read receipt,
/// even if SIGINT arrives right after a message is printed.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn chat_shows_receipts_and_exits_cleanly_on_ctrl_c() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let (mut stdin, mut chat) = cli.start_with_input(&["chat", "--as", ANN, BOB])?;
    stdin.write_all(b"are you there?\n").await?;
    chat.wait_for_line("  #1 ✓", STEP_TIMEOUT).await?;
    let listen = ["listen", "--as", BOB, "--count", "1", "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        received[0]["body"] == "are you there?" && received[0]["from"] == ANN,
        "{received:?}"
    );
    chat.wait_for_line("  #1 ✓✓", STEP_TIMEOUT).await?;
    stdin.write_all(b"hello?\n").await?;
    chat.wait_for_line("  #2 ✓", STEP_TIMEOUT).await?;
    let read = ["listen", "--as", BOB, "--count", "1", "--json", "--read"];
    let received = cli.run(&read).await?.expect(cli_runner::OK)?.json()?;
    ensure!(received[0]["body"] == "hello?", "{received:?}");
    chat.wait_for_line("  #2 ✓✓ read", STEP_TIMEOUT).await?;

    let mut bob_send = cli.start(&[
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
    chat.wait_for_line(&format!("{BOB}: yes"), STEP_TIMEOUT)
        .await?;
    chat.interrupt()?;
    chat.finish(STEP_TIMEOUT).await?;
    // Stdin is still open, so it was SIGINT that stopped the command.
    drop(stdin);
    let response = bob_send.json(STEP_TIMEOUT).await?;
    ensure!(response["status"] == "read", "{response}");
    bob_send.finish(STEP_TIMEOUT).await?;
    cluster.wait_for_queue_length(ANN, 0).await?;
    cluster.finish().await
}

/// `chat` sends every line typed before EOF or `/quit`, and ignores lines after `/quit`. If no
/// server is reachable, the exit code shows that the lines were not sent.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn chat_sends_all_input_before_exiting() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let chat = ["chat", "--as", ANN, BOB];
    for lines in ["one\ntwo\n", "three\nfour\n/quit\nunsaid\n"] {
        let output = cli.run_with_input(&chat, lines.as_bytes()).await?;
        let stdout = output.expect(cli_runner::OK)?.stdout;
        for tick in ["  #1 ✓", "  #2 ✓"] {
            ensure!(
                stdout.lines().any(|line| line == tick),
                "{tick:?} not found in {stdout}"
            );
        }
    }
    let listen = ["listen", "--as", BOB, "--count", "4", "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        column(&received, "body") == ["one", "two", "three", "four"],
        "{received:?}"
    );
    cluster.wait_for_queue_length(BOB, 0).await?;

    let unreachable_cli = cli.with_server("http://127.0.0.1:9");
    let failed_output = unreachable_cli.run_with_input(&chat, b"five\n").await?;
    expect_single_error_line(&failed_output.expect(cli_runner::UNAVAILABLE)?)?;
    cluster.finish().await
}

/// `send` exits when its session closes, not at the next input line, which may come hours later.
/// The device is removed while stdin is open and idle.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn send_exits_when_its_session_closes() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let args = ["send", "--as", ANN, "--to", BOB, "--json"];
    let (mut lines, mut send) = cli.start_with_input(&args)?;
    lines.write_all(b"hello\n").await?;
    let sent = send.json(STEP_TIMEOUT).await?;
    ensure!(sent["status"] == "accepted", "{sent}");
    let remove = ["account", "remove", ANN, "--device", "phone"];
    cli.run(&remove).await?.expect(cli_runner::OK)?;
    poll_until(STEP_TIMEOUT, "roost send to exit", async || {
        Ok(send.has_exited()?.then_some(()))
    })
    .await?;
    cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn lock_hides_and_confirms_the_code_on_a_terminal() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/process/type_secrets.py");
    let program = ("PROGRAM".into(), binary()?.display().to_string());
    let terminal = cli.with_binary(script.into()).env(vec![program]);
    // Lossy decoding would make different codes equal.
    cli.run_with_input(&["lock", "--as", ANN], &[0xff; 6])
        .await?
        .expect(cli_runner::USAGE)?;
    for (cli, input, code) in [
        (&terminal, "first-code\nmistyped\n", cli_runner::USAGE),
        (&terminal, "first-code\nfirst-code\n", cli_runner::OK),
        // A script supplies the current code and the new one, without repeating it.
        (&cli, "first-code\nsecond-code\n", cli_runner::OK),
        (
            &terminal,
            "second-code\nthird-code\nthird-code\n",
            cli_runner::OK,
        ),
    ] {
        cli.run_with_input(&["lock", "--as", ANN], input.as_bytes())
            .await?
            .expect(code)?;
    }
    cluster.finish().await
}
