//! Tests for the CLI against a single node: accounts, messages, receipts and exit codes.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::{ANN, BOB, STEP_TIMEOUT};

pub(crate) async fn start_with_users() -> Result<(TestCluster, Cli)> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    for user in [ANN, BOB] {
        cli.run(&["account", "add", user, "--device", "phone"])
            .await?
            .expect(cli_runner::OK)?;
    }
    Ok((cluster, cli))
}

pub(crate) fn column<'a>(lines: &'a [Value], name: &str) -> Vec<&'a Value> {
    lines.iter().map(|line| &line[name]).collect()
}

/// Messages to an offline user are queued and arrive in order, whether they are passed as an
/// argument or on stdin with a shared `--id`. A second `listen` finds no messages and times out.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn messages_are_queued_for_an_offline_recipient() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let sent = cli
        .run(&["send", "--as", ANN, "--to", BOB, "hello", "--json"])
        .await?
        .expect(cli_runner::OK)?
        .json()?;
    ensure!(column(&sent, "status") == ["accepted"], "{sent:?}");
    ensure!(column(&sent, "to") == [BOB], "{sent:?}");

    let args = ["send", "--as", ANN, "--to", BOB, "--id", "x", "--json"];
    let piped_lines = cli
        .run_with_input(&args, "one\ntwo\nthree\nfour\n".as_bytes())
        .await?
        .expect(cli_runner::OK)?
        .json()?;
    ensure!(
        column(&piped_lines, "id") == ["x-1", "x-2", "x-3", "x-4"],
        "{piped_lines:?}"
    );

    let listen = ["listen", "--as", BOB, "--count", "5", "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    let bodies = ["hello", "one", "two", "three", "four"];
    ensure!(column(&received, "body") == bodies, "{received:?}");
    ensure!(column(&received, "seq") == [1, 2, 3, 4, 5], "{received:?}");
    let refs = [column(&sent, "seq"), column(&piped_lines, "seq")].concat();
    ensure!(column(&received, "message_ref") == refs, "{received:?}");
    ensure!(column(&received, "from") == [ANN; 5], "{received:?}");
    ensure!(column(&received, "kind") == ["text"; 5], "{received:?}");
    ensure!(
        received[0]["sent_at_ms"].is_u64() && !received[0]["device"].is_null(),
        "{received:?}"
    );

    cluster.wait_for_queue_length(BOB, 0).await?;
    let args = [
        "listen",
        "--as",
        BOB,
        "--count",
        "1",
        "--timeout",
        "1s",
        "--json",
    ];
    let empty_output = cli.run(&args).await?.expect(cli_runner::TIMED_OUT)?;
    ensure!(empty_output.stdout.is_empty(), "{empty_output:?}");
    cluster.finish().await
}

/// Waiting for receipts does not disturb other sessions of the same device.
///
/// While Ann's phone listens, it also sends a message and waits for *delivered*, then for *read*.
/// The listening session must stay connected and print Bob's reply once. Resending the same ID
/// returns the stored result without creating a second entry.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn waiting_for_receipts_does_not_displace_a_listening_session() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let mut ann_listener = cli.start(&["listen", "--as", ANN, "--timeout", "60s", "--json"])?;
    let mut bob_listener = cli.start(&[
        "listen",
        "--as",
        BOB,
        "--read",
        "--timeout",
        "60s",
        "--json",
    ])?;
    let send = |until: &'static str| {
        let cli = cli.clone();
        async move {
            let args = [
                "send", "--as", ANN, "--to", BOB, "hello", "--id", "a", "--until", until, "--json",
            ];
            let lines = cli.run(&args).await?.expect(cli_runner::OK)?.json()?;
            lines
                .into_iter()
                .next()
                .context("no output line for the message")
        }
    };
    let first = send("delivered").await?;
    ensure!(
        ["delivered", "read"]
            .map(Value::from)
            .contains(&first["status"]),
        "{first}"
    );
    let read = send("read").await?;
    ensure!(read["status"] == "read", "{read}");
    let resend_result = send("delivered").await?;
    ensure!(
        resend_result["status"] == "read" && resend_result["seq"] == first["seq"],
        "the resend returned {resend_result}, but the first send returned {first}"
    );
    ensure!(
        bob_listener.json(STEP_TIMEOUT).await?["id"] == "a",
        "unexpected first entry for Bob"
    );

    cli.run(&["send", "--as", BOB, "--to", ANN, "and you?"])
        .await?
        .expect(cli_runner::OK)?;
    let response = ann_listener.json(STEP_TIMEOUT).await?;
    ensure!(response["body"] == "and you?", "{response}");
    cli.run(&["send", "--as", ANN, "--to", BOB, "bye", "--id", "b"])
        .await?
        .expect(cli_runner::OK)?;
    let next = bob_listener.json(STEP_TIMEOUT).await?;
    ensure!(
        next["id"] == "b" && next["seq"] == 2,
        "the same ID produced a second entry: {next}"
    );
    ensure!(
        !ann_listener.has_exited()?,
        "the listening session was displaced"
    );
    ann_listener.kill().await?;
    bob_listener.kill().await?;
    cluster.finish().await
}

/// A line that exceeds the body size limit is reported as rejected, in input order, and the other
/// lines are still sent.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rejected_line_does_not_stop_later_lines() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let input = format!("first\n{}\nlast\n", "x".repeat(64 * 1024 + 1));
    let args = ["send", "--as", ANN, "--to", BOB, "--id", "m", "--json"];
    let output = cli.run_with_input(&args, input.as_bytes()).await?;
    let lines = output.expect(cli_runner::REJECTED)?.json()?;
    ensure!(column(&lines, "id") == ["m-1", "m-2", "m-3"], "{lines:?}");
    ensure!(
        column(&lines, "status") == ["accepted", "rejected", "accepted"],
        "{lines:?}"
    );
    ensure!(
        lines[1]["code"] == "TOO_LARGE" && lines[1]["retryable"] == false,
        "{lines:?}"
    );
    let listen = ["listen", "--as", BOB, "--count", "2", "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        column(&received, "body") == ["first", "last"],
        "{received:?}"
    );
    cluster.finish().await
}

/// Each kind of failure has its documented exit code, and prints one clear line on stderr.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn exit_codes_have_their_documented_meaning() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let send = ["send", "--as", ANN, "--to", BOB, "hello", "--timeout", "3s"];

    let unknown_recipient = ["send", "--as", ANN, "--to", "+15559999", "hello", "--json"];
    let lines = cli
        .run(&unknown_recipient)
        .await?
        .expect(cli_runner::REJECTED)?
        .json()?;
    ensure!(
        lines[0]["status"] == "rejected" && lines[0]["code"] == "NOT_FOUND",
        "{lines:?}"
    );

    let unknown_sender = ["send", "--as", "+15558888", "--to", BOB, "hello"];
    cli.run(&unknown_sender)
        .await?
        .expect(cli_runner::CREDENTIALS)?;

    let unreachable_cli = cli.with_server("http://127.0.0.1:9");
    expect_single_error_line(
        &unreachable_cli
            .run(&send)
            .await?
            .expect(cli_runner::UNAVAILABLE)?,
    )?;

    expect_single_error_line(
        &cli.run(&["send", "--as", ANN])
            .await?
            .expect(cli_runner::USAGE)?,
    )?;
    cli.run(&["send", "--no-such-flag"])
        .await?
        .expect(cli_runner::USAGE)?;

    let add = ["account", "add", "+15550009", "--device", "phone"];
    let no_token = cli.token(None);
    expect_single_error_line(&no_token.run(&add).await?.expect(cli_runner::CREDENTIALS)?)?;
    let wrong_token = cluster.directory().join("wrong.token");
    fs::write(&wrong_token, "not the token")?;
    let wrong_token = cli.token(Some(wrong_token));
    wrong_token
        .run(&add)
        .await?
        .expect(cli_runner::CREDENTIALS)?;

    corrupt_key(&cli)?;
    expect_single_error_line(&cli.run(&send).await?.expect(cli_runner::CREDENTIALS)?)?;
    ensure!(
        cluster.queued_entries(BOB).await? == 0,
        "a rejected message was queued"
    );
    cluster.finish().await
}

/// Every command reports a wrong `--server`, and never falls back to a protocol other than the
/// requested one.
///
/// Regression test: `https://` was treated as `http://`, and `status` reported the peer port as a
/// broken server.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn reports_wrong_server_address() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let node = cluster.local.node(1);
    let client = node.client_address();
    for (server, code, expected_text) in [
        (
            format!("https://{client}"),
            cli_runner::UNAVAILABLE,
            "-server",
        ),
        (format!("ftp://{client}"), cli_runner::USAGE, "host:port"),
        (
            node.peer_address().to_string(),
            cli_runner::UNAVAILABLE,
            "-server",
        ),
        (
            node.http_address().to_string(),
            cli_runner::UNAVAILABLE,
            "-server",
        ),
    ] {
        let misconfigured_cli = cli.with_server(server.clone()).with_admin_server(server);
        for args in [
            &["send", "--as", ANN, "--to", BOB, "hello", "--timeout", "2s"][..],
            &["listen", "--as", BOB, "--timeout", "2s"],
            &["chat", "--as", ANN, BOB],
            &["account", "list"],
            &["status"],
        ] {
            let output = misconfigured_cli.run_with_input(args, b"hello\n").await?;
            let output = output.expect(code).with_context(|| args.join(" "))?;
            expect_single_error_line(&output)?;
            ensure!(
                output.stderr.contains(expected_text),
                "{args:?}: {output:?}"
            );
        }
    }
    ensure!(
        cluster.queued_entries(BOB).await? == 0,
        "a message was unexpectedly sent"
    );
    cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn listen_reports_an_outage_once_while_it_retries() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let cli = cli.with_server("http://127.0.0.1:9");
    let output = cli.run(&["listen", "--as", BOB, "--timeout", "9s"]).await?;
    let output = output.expect(cli_runner::UNAVAILABLE)?;
    ensure!(
        output.stderr.matches("; retrying").count() == 1,
        "{output:?}"
    );
    cluster.finish().await
}

pub(crate) fn expect_single_error_line(output: &cli_runner::Output) -> Result<()> {
    ensure!(
        output.stderr.trim().lines().count() == 1,
        "expected exactly one line: {}",
        output.stderr
    );
    Ok(())
}

/// Corrupts Ann's key by changing its first byte.
fn corrupt_key(cli: &Cli) -> Result<()> {
    let file = cli.credentials_file(ANN, "phone");
    let mut credentials: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let key = credentials["key"]
        .as_str()
        .context("the key is not a string")?;
    let first = if key.starts_with('A') { "B" } else { "A" };
    credentials["key"] = json!(format!("{first}{}", &key[1..]));
    fs::write(&file, serde_json::to_vec(&credentials)?)?;
    Ok(())
}

/// Accounts can be added, listed and removed, and files with secrets are readable only by their
/// owner.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn adds_lists_and_removes_accounts() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let token = cluster.local.node(1).admin_token_file();
    let data = token
        .parent()
        .context("the token file has no parent directory")?;
    let mut files = vec![cli.credentials_file(ANN, "phone"), data.to_owned()];
    while let Some(file) = files.pop() {
        // The store may have deleted the file in the meantime.
        let Ok(metadata) = fs::metadata(&file) else {
            continue;
        };
        let mode = metadata.permissions().mode() & 0o777;
        let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
        ensure!(mode == expected, "{} has mode {mode:o}", file.display());
        if metadata.is_dir() {
            let children = fs::read_dir(&file)?.map(|entry| Ok(entry?.path()));
            files.extend(children.collect::<Result<Vec<_>>>()?);
        }
    }
    cli.run(&["account", "add", ANN, "--device", "laptop"])
        .await?
        .expect(cli_runner::OK)?;
    let listing = cli
        .run(&["account", "list"])
        .await?
        .expect(cli_runner::OK)?
        .stdout;
    for word in [ANN, BOB, "phone", "laptop"] {
        ensure!(listing.contains(word), "{word} is not in {listing}");
    }
    // The user has two devices, and the command does not specify which one to use.
    let ambiguous_output = cli.run(&["send", "--as", ANN, "--to", BOB, "x"]).await?;
    ensure!(
        ambiguous_output.code != cli_runner::OK,
        "{ambiguous_output:?}"
    );
    let laptop = format!("{ANN}/laptop");
    cli.run(&["send", "--as", &laptop, "--to", BOB, "x"])
        .await?
        .expect(cli_runner::OK)?;

    cli.run(&["account", "remove", BOB])
        .await?
        .expect(cli_runner::OK)?;
    let listing = cli
        .run(&["account", "list"])
        .await?
        .expect(cli_runner::OK)?
        .stdout;
    ensure!(!listing.contains(BOB), "{BOB} is still listed in {listing}");
    let send_to_removed = ["send", "--as", &laptop, "--to", BOB, "x", "--json"];
    let lines = cli
        .run(&send_to_removed)
        .await?
        .expect(cli_runner::REJECTED)?
        .json()?;
    ensure!(lines[0]["code"] == "NOT_FOUND", "{lines:?}");
    cluster.finish().await
}

/// An interrupted `account add` never leaves a device without credentials.
///
/// A proxy drops the node's responses. In the first case, the command is killed after the device is
/// created, and rerunning it finishes the job. In the second case, the connection breaks, and the
/// command completes on a new connection.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn account_add_survives_a_kill_and_a_lost_response() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let node = cluster.local.node(1);

    let proxy = ResponseDroppingProxy::start(node.admin_address()).await?;
    let add = ["account", "add", ANN, "--device", "phone"];
    let killed_command = cli.with_admin_server(proxy.url()).start(&add)?;
    wait_for_devices(&cluster, ANN, 1).await?;
    killed_command.kill().await?;
    ensure!(
        !cli.credentials_file(ANN, "phone").exists(),
        "the command unexpectedly received a response"
    );
    cli.run(&add).await?.expect(cli_runner::OK)?;

    let add = ["account", "add", BOB, "--device", "phone"];
    let interrupted_command = cli.with_admin_server(proxy.url()).start(&add)?;
    wait_for_devices(&cluster, BOB, 1).await?;
    proxy.disconnect();
    interrupted_command.finish(STEP_TIMEOUT).await?;

    for user in [ANN, BOB] {
        ensure!(
            device_count(&cluster, user).await? == 1,
            "{user} does not have exactly one device"
        );
        let send = ["send", "--as", user, "--to", user, "mine"];
        cli.run(&send).await?.expect(cli_runner::OK)?;
        let remaining = fs::read_dir(cli.credentials().join(user))?.count();
        ensure!(remaining == 1, "{remaining} files remain for {user}");
    }
    // Repeating the command reports that the device exists, and changes nothing.
    expect_single_error_line(&cli.run(&add).await?.expect(cli_runner::USAGE)?)?;

    // A removed name is an error like a mistyped one, and is free for a device with a new key.
    let remove = ["account", "remove", BOB, "--device", "phone"];
    let key = fs::read(cli.credentials_file(BOB, "phone"))?;
    for code in [cli_runner::OK, cli_runner::REJECTED] {
        cli.run(&remove).await?.expect(code)?;
    }
    cli.run(&add).await?.expect(cli_runner::OK)?;
    ensure!(
        fs::read(cli.credentials_file(BOB, "phone"))? != key,
        "the removed device's key was reused"
    );
    cluster.finish().await
}

async fn device_count(cluster: &TestCluster, user: &str) -> Result<usize> {
    let mut devices = 0;
    cluster
        .admin()?
        .list_accounts(|account| {
            if account.user == user {
                devices = account.devices.len();
            }
        })
        .await?;
    Ok(devices)
}

async fn wait_for_devices(cluster: &TestCluster, user: &str, expected: usize) -> Result<()> {
    poll_until(STEP_TIMEOUT, "the device to be created", async || {
        Ok((device_count(cluster, user).await? == expected).then_some(()))
    })
    .await
}

/// A proxy that forwards requests to a node and drops the responses. After [`Self::disconnect`], it
/// forwards the responses on new connections.
struct ResponseDroppingProxy {
    address: SocketAddr,
    disconnect: watch::Sender<bool>,
}

impl ResponseDroppingProxy {
    async fn start(node: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let (disconnect, is_disconnected) = watch::channel(false);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, node, is_disconnected.clone()));
            }
        });
        Ok(Self {
            address,
            disconnect,
        })
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Closes all open connections.
    fn disconnect(&self) {
        self.disconnect.send_replace(true);
    }
}

async fn forward(
    mut client: TcpStream,
    node: SocketAddr,
    mut is_disconnected: watch::Receiver<bool>,
) -> Result<()> {
    let mut node = TcpStream::connect(node).await?;
    if *is_disconnected.borrow() {
        tokio::io::copy_bidirectional(&mut client, &mut node).await?;
        return Ok(());
    }
    let (mut responses, mut requests) = node.split();
    let mut sink = tokio::io::sink();
    tokio::select! {
        _ = tokio::io::copy(&mut client, &mut requests) => {}
        _ = tokio::io::copy(&mut responses, &mut sink) => {}
        _ = is_disconnected.wait_for(|has_disconnected| *has_disconnected) => {}
    }
    Ok(())
}

/// Every input line becomes one message, regardless of its content, and does not affect other
/// lines. Covers an empty line, a trailing carriage return, invalid UTF-8, a line too long for the
/// server, a line too long for the CLI's input reader, and a final line without a newline.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn every_input_line_is_one_message() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let long_lines = [b"x".repeat(64 * 1024 + 1), b"y".repeat((4 << 20) + 1)];
    let lines: [&[u8]; 6] = [
        b"",
        b"dos\r",
        b"\xff\xfe",
        &long_lines[0],
        &long_lines[1],
        "last, hé".as_bytes(),
    ];
    let args = ["send", "--as", ANN, "--to", BOB, "--id", "w", "--json"];
    let output = cli.run_with_input(&args, &lines.join(&b'\n')).await?;
    let sent = output.expect(cli_runner::REJECTED)?.json()?;
    let accepted = "accepted";
    let rejected = "rejected";
    ensure!(
        column(&sent, "status") == [accepted, accepted, accepted, rejected, rejected, accepted],
        "{sent:?}"
    );
    ensure!(
        sent[3..5]
            .iter()
            .all(|line| line["code"] == "TOO_LARGE" && line["retryable"] == false),
        "{sent:?}"
    );
    let keys = |line: &Value| -> Vec<String> {
        line.as_object()
            .into_iter()
            .flat_map(|fields| fields.keys().cloned())
            .collect()
    };
    let fields = ["code", "id", "retryable", "seq", "status", "to"];
    ensure!(sent.iter().all(|line| keys(line) == fields), "{sent:?}");

    let listen = ["listen", "--as", BOB, "--count", "4", "--json"];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        received[0]["body"] == "" && received[1]["body"] == "dos\r",
        "{received:?}"
    );
    ensure!(
        received[2]["kind"] == "data"
            && received[2]["body_base64"] == "//4="
            && received[2]["body"].is_null(),
        "{received:?}"
    );
    ensure!(received[3]["body"] == "last, hé", "{received:?}");
    let fields = [
        "accepted_ms",
        "body",
        "device",
        "from",
        "id",
        "kind",
        "message_ref",
        "sent_at_ms",
        "seq",
    ];
    ensure!(keys(&received[3]) == fields, "{received:?}");
    cluster.finish().await
}

/// `status --json` has the documented fields that scripts read.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn status_json_has_the_documented_format() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    cli.run(&["send", "--as", ANN, "--to", BOB, "hello"])
        .await?
        .expect(cli_runner::OK)?;
    let output = cli
        .run(&["status", "--json"])
        .await?
        .expect(cli_runner::OK)?;
    let status: Value =
        serde_json::from_str(&output.stdout).context("stdout is not a JSON object")?;
    ensure!(
        status["cluster_id"].is_string() && status["epoch"].is_u64(),
        "{status}"
    );
    let node = &status["nodes"][0];
    ensure!(
        node["name"] == "node-1" && node["ready"] == true,
        "{status}"
    );
    ensure!(
        node["id"].is_string() && node["address"].is_string(),
        "{status}"
    );
    let shard = &status["shards"][0];
    ensure!(
        shard["leader"] == node["id"] && shard["term"].is_u64(),
        "{status}"
    );
    let replica = &shard["replicas"][0];
    ensure!(
        replica["role"] == "leader" && replica["lag_entries"] == 0,
        "{status}"
    );
    ensure!(
        status["queues"]["entries"] == 1 && status["queues"]["bytes"].is_u64(),
        "{status}"
    );
    ensure!(status["queues"]["oldest_ms"].is_u64(), "{status}");

    let version = cli
        .run(&["--version"])
        .await?
        .expect(cli_runner::OK)?
        .stdout;
    ensure!(version.starts_with("roost "), "{version}");
    for word in [
        env!("CARGO_PKG_VERSION"),
        "feature level",
        "wire format",
        "storage format",
    ] {
        ensure!(version.contains(word), "{word} not found in {version}");
    }
    let completions = cli
        .run(&["completions", "bash"])
        .await?
        .expect(cli_runner::OK)?;
    ensure!(completions.stdout.contains("complete "), "{completions:?}");
    cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn account_list_marks_suspended_accounts() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    cluster.admin()?.suspend_account(ANN, true).await?;
    let output = cli
        .run(&["account", "list"])
        .await?
        .expect(cli_runner::OK)?;
    let marked: Vec<_> = output
        .stdout
        .lines()
        .filter(|line| line.ends_with("suspended"))
        .collect();
    ensure!(
        matches!(marked[..], [line] if line.starts_with(ANN)),
        "{}",
        output.stdout
    );
    cluster.finish().await
}
