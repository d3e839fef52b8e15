//! Tests for sign-up and self-service account management through the CLI, against
//! `roost dev --tls`.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::with_timeout;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;

use crate::STEP_TIMEOUT;
use crate::command_line::column;
use crate::dev_cluster::{DevOutput, start_with_output};

// The server sends PINs only to numbers that are valid in some country.
const ANN: &str = "+4915100000001";
const BOB: &str = "+4915100000002";
const ANN_NEW_NUMBER: &str = "+4915100000003";

/// Avatar size for the test, close to the maximum.
const AVATAR_BYTES: usize = 64_000;

/// Reads the PIN from the line that `roost dev` prints for an SMS to `phone`.
pub(crate) async fn read_pin(output: &mut DevOutput, phone: &str) -> Result<String> {
    let prefix = format!("SMS to {phone}: ");
    let read = async {
        while let Some(line) = output.next_line().await? {
            if let Some(text) = line.strip_prefix(&prefix) {
                let pin = text.split(' ').next().unwrap_or_default();
                ensure!(!pin.is_empty(), "no PIN found in {line:?}");
                return Ok(pin.to_owned());
            }
        }
        anyhow::bail!("roost dev has exited")
    };
    let pin = with_timeout(STEP_TIMEOUT, "an SMS", read).await?;
    pin.with_context(|| prefix)
}

/// A single-node `roost dev --tls` cluster, and a CLI for users on the same host.
struct DevCluster {
    cli: Cli,
    output: DevOutput,
    process: Child,
    directory: TempDir,
}

impl DevCluster {
    async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let data_dir: PathBuf = directory.path().join("dev");
        let base_port = roost_dev_cluster::free_base_port(1)?;
        let extra_args = ["--tls", "--nodes", "1", "--shards", "4"];
        let (process, output) = start_with_output(&data_dir, base_port, &extra_args).await?;
        let servers = [format!("127.0.0.1:{}", base_port + 1)];
        let admin = [format!("127.0.0.1:{}", base_port + 251)];
        let token = data_dir.join("admin.token");
        let cli = Cli::from_servers(&servers, &admin, directory.path(), token)?;
        Ok(Self {
            cli: cli.ca(data_dir.join("tls.crt")),
            output,
            process,
            directory,
        })
    }

    /// Runs `roost register` with these arguments, and enters a wrong PIN and then the correct one.
    async fn register(&mut self, phone: &str, args: &[&str]) -> Result<()> {
        let args = [&["register"], args].concat();
        let (mut stdin, register) = self.cli.start_with_input(&args)?;
        let pin = read_pin(&mut self.output, phone).await?;
        let wrong_digit = if pin.starts_with('0') { "1" } else { "0" };
        let input = format!("{wrong_digit}{}\n{pin}\n", &pin[1..]);
        stdin.write_all(input.as_bytes()).await?;
        register.finish(STEP_TIMEOUT).await
    }

    /// Sends a message, and expects this exit code.
    async fn send(&self, from: &str, to: &str, text: &str, code: i32) -> Result<()> {
        let send = ["send", "--as", from, "--to", to, text];
        self.cli.run(&send).await?.expect(code)?;
        Ok(())
    }

    /// Checks that the user's next message has this text.
    async fn expect_message(&self, user: &str, text: &str) -> Result<()> {
        let listen = ["listen", "--as", user, "--count", "1", "--json"];
        let received = self
            .cli
            .run(&listen)
            .await?
            .expect(cli_runner::OK)?
            .json()?;
        ensure!(column(&received, "body") == [text], "{received:?}");
        Ok(())
    }

    async fn stop(mut self) -> Result<()> {
        Ok(self.process.kill().await?)
    }
}

/// The quick tour in README.md works, from scratch to the first message. The number is given in
/// human-readable format, and each PIN is mistyped once.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn two_users_sign_up_and_chat() -> Result<()> {
    let mut dev = DevCluster::start().await?;
    dev.register(ANN, &["+49 (151) 0000-0001", "--device", "phone"])
        .await?;
    dev.register(BOB, &[BOB, "--device", "phone"]).await?;
    dev.send(ANN, "+49 151 0000 0002", "Good morning", cli_runner::OK)
        .await?;
    dev.expect_message(BOB, "Good morning").await?;
    dev.stop().await
}

/// A user can manage their account without an administrator.
///
/// Ann links, renames and removes a device. Bob blocks Ann, and receives only the messages sent
/// after unblocking her. Ann moves to a new number, keeping her contacts, profile and block list,
/// and then deletes her account.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn user_manages_account_without_an_administrator() -> Result<()> {
    let mut dev = DevCluster::start().await?;
    dev.register(ANN, &[ANN, "--device", "phone"]).await?;
    dev.register(BOB, &[BOB, "--device", "phone"]).await?;
    let phone = format!("{ANN}/phone");
    let avatar = dev.directory.path().join("ann.png");
    let mut png = b"\x89PNG".to_vec();
    png.resize(AVATAR_BYTES, 0);
    std::fs::write(&avatar, png)?;
    let avatar = avatar.to_string_lossy();

    let output = dev.cli.run(&["device", "link", "--as", ANN]).await?;
    let link = output.expect(cli_runner::OK)?.stdout;
    for args in [
        &["device", "link", link.trim(), "--device", "tablet"][..],
        &["device", "rename", "--as", &phone, "tablet", "desk"],
        &["device", "list", "--as", &format!("{ANN}/desk")],
        &["device", "remove", "--as", &phone, "desk"],
        &["block", "--as", ANN, "news"],
        &["contact", "add", "--as", ANN, BOB, "--name", "Bob"],
        &["profile", "--as", ANN, "--name", "Ann", "--avatar", &avatar],
        &["block", "--as", BOB, ANN],
    ] {
        dev.cli.run(args).await?.expect(cli_runner::OK)?;
    }

    dev.send(ANN, BOB, "unwanted", cli_runner::OK).await?;
    let unblock = ["unblock", "--as", BOB, ANN];
    dev.cli.run(&unblock).await?.expect(cli_runner::OK)?;
    dev.send(ANN, BOB, "wanted", cli_runner::OK).await?;
    dev.expect_message(BOB, "wanted").await?;

    let change = [ANN_NEW_NUMBER, "--device", "phone", "--from", ANN];
    dev.register(ANN_NEW_NUMBER, &change).await?;
    let block_list = dev.cli.run(&["block", "--as", ANN_NEW_NUMBER]).await?;
    ensure!(block_list.expect(cli_runner::OK)?.stdout == "news\n");
    let contacts = ["contact", "list", "--as", ANN_NEW_NUMBER];
    let contacts = dev.cli.run(&contacts).await?.expect(cli_runner::OK)?.stdout;
    ensure!(contacts == format!("{BOB}\tBob\t-\t-\n"), "{contacts}");
    let profile = ["profile", "--as", BOB, ANN_NEW_NUMBER];
    let profile = dev.cli.run(&profile).await?.expect(cli_runner::OK)?.stdout;
    ensure!(
        profile == format!("Ann\tavatar: {AVATAR_BYTES} bytes\n"),
        "{profile}"
    );
    dev.send(BOB, ANN, "hello", cli_runner::REJECTED).await?;
    dev.send(BOB, ANN_NEW_NUMBER, "hello", cli_runner::OK)
        .await?;

    let unregister = ["unregister", ANN_NEW_NUMBER];
    dev.cli.run(&unregister).await?.expect(cli_runner::OK)?;
    dev.send(BOB, ANN_NEW_NUMBER, "hello", cli_runner::REJECTED)
        .await?;
    dev.stop().await
}
