//! Runs the Kotlin example client against a real node.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use roost_chaos_tests::cli_runner::{self, Cli};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, with_timeout};
use roost_local::SmsSink;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

const ANN: &str = "+4915100000001";
const BOB: &str = "+4915100000002";
const TIMEOUT: Duration = Duration::from_secs(60);

struct Chat {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Chat {
    fn start(cluster: &TestCluster) -> Result<Self> {
        let sdk = std::env::var("ROOST_SDK")
            .context("set ROOST_SDK to the directory that `cargo xtask sdk` prints")?;
        let mut process = Command::new("java")
            .args([
                &format!("-Djna.library.path={sdk}"),
                "-cp",
                &format!("{sdk}/*"),
                "ChatKt",
            ])
            .args([&cluster.local.node(1).client_url(), ANN, BOB])
            .current_dir(cluster.directory())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let output = BufReader::new(process.stdout.take().context("no stdout")?).lines();
        Ok(Self { process, output })
    }

    async fn enter(&mut self, line: &str) -> Result<()> {
        let stdin = self.process.stdin.as_mut().context("no stdin")?;
        Ok(stdin.write_all(format!("{line}\n").as_bytes()).await?)
    }

    async fn expect(&mut self, text: &str) -> Result<()> {
        while let Some(line) = with_timeout(TIMEOUT, text, self.output.next_line()).await?? {
            if line.contains(text) {
                return Ok(());
            }
        }
        bail!("the client exited before it printed {text}")
    }
}

/// A Kotlin program signs up, sends a text while offline, is killed, restarts, and sees the ticks.
#[tokio::test]
async fn offline_message_survives_kill() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut sms_sink = SmsSink::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(1), |config| config.sms_sink(&sms_sink))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    cli.run(&["account", "add", BOB, "--device", "phone"])
        .await?
        .expect(cli_runner::OK)?;

    let mut chat = Chat::start(&cluster)?;
    let sms = with_timeout(TIMEOUT, "the PIN", sms_sink.next()).await?;
    chat.enter(if sms.pin() == "000000" {
        "111111"
    } else {
        "000000"
    })
    .await?;
    chat.expect("Wrong PIN").await?;
    chat.enter(sms.pin()).await?;
    chat.expect("Signed in").await?;
    cluster.kill(1).await?;
    chat.enter("Hello").await?;
    chat.expect("Hello QUEUED").await?;
    chat.process.kill().await?;

    cluster.restart(1).await?;
    let mut chat = Chat::start(&cluster)?;
    chat.expect("Hello ACCEPTED").await?;
    ensure!(cluster.queued_entries(BOB).await? == 1);
    cli.run(&["listen", "--as", BOB, "--count", "1"])
        .await?
        .expect(cli_runner::OK)?;
    chat.expect("Hello DELIVERED").await?;
    cli.run(&["send", "--as", BOB, "--to", ANN, "Welcome back"])
        .await?
        .expect(cli_runner::OK)?;
    chat.expect("Welcome back").await?;
    ensure!(
        with_timeout(TIMEOUT, "the client to exit", chat.process.wait())
            .await??
            .success()
    );
    cluster.finish().await
}
