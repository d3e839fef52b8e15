//! Runs an SDK in a child process: `tests/browser/chaos_sdk_device.mjs` under Node.js, or the
//! `native-sdk-device` binary.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use roost_client::{Credentials, Trust};
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::SdkKind;
use crate::workload::DELIVERY_TIMEOUT;
use roost_checker::history::MessageRef;
use roost_test_harness::test_cluster::{TestCluster, with_timeout};

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/browser/chaos_sdk_device.mjs"
);

/// The contents of the SDK's store.
#[derive(Debug, Deserialize)]
pub(super) struct StoreSnapshot {
    pub(super) messages: Vec<StoredMessage>,
    /// Whether the user was notified that the server may have lost messages, for example after a
    /// recovery.
    pub(super) has_loss_notice: bool,
    /// Whether the server keeps history.
    pub(super) has_history: bool,
}

/// A message in the SDK's store.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct StoredMessage {
    /// Sort key within the chat.
    pub(super) local_id: u64,
    pub(super) id: String,
    pub(super) text: String,
    pub(super) message_ref: Option<MessageRef>,
    pub(super) queue_position: Option<MessageRef>,
    /// The status shown to the user, or `None` for a received message.
    pub(super) status: Option<SendStatus>,
}

/// The status of a message sent by the SDK. The SDK's `unknown` status is omitted, because it
/// occurs only after signing in as a new device, which the script never does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum SendStatus {
    Queued,
    Accepted,
    Delivered,
    Read,
    Expired,
    Rejected { code: i32 },
}

/// Starts SDK processes for one device, each with the same configuration.
pub(super) struct SdkLauncher {
    kind: SdkKind,
    certificate: PathBuf,
    settings: String,
}

impl SdkLauncher {
    /// Creates a launcher for the device in `credentials`, which has a single chat.
    pub(super) fn new(
        kind: SdkKind,
        cluster: &TestCluster,
        credentials: &Credentials,
        chat: &str,
    ) -> Result<Self> {
        let Trust::File(certificate) = cluster.trust() else {
            bail!("the nodes do not have a TLS certificate");
        };
        let nodes = cluster.local.nodes().iter();
        let nodes: Vec<String> = match kind {
            SdkKind::TypeScript => nodes.map(roost_dev_cluster::Node::web_url).collect(),
            SdkKind::Native => cluster.local.client_urls(),
        };
        let settings = json!({
            "path": cluster.directory().join(format!("{kind:?}.db")),
            "nodes": nodes,
            "certificate": certificate,
            "credentials": credentials,
            "chat": chat,
        });
        Ok(Self {
            kind,
            certificate,
            settings: settings.to_string(),
        })
    }

    pub(super) fn start(&self) -> Result<SdkProcess> {
        let (program, args): (PathBuf, &[&str]) = match self.kind {
            SdkKind::TypeScript => ("node".into(), &["--no-warnings", SCRIPT]),
            SdkKind::Native => (
                std::env::current_exe()?.with_file_name("native-sdk-device"),
                &[],
            ),
        };
        let mut child = Command::new(&program)
            .args(args)
            .env("NODE_EXTRA_CA_CERTS", &self.certificate)
            .env("ROOST_DEVICE", &self.settings)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("failed to start {}", program.display()))?;
        Ok(SdkProcess {
            input: child.stdin.take().context("stdin is not piped")?,
            output: BufReader::new(child.stdout.take().context("stdout is not piped")?).lines(),
            child,
        })
    }
}

/// A running SDK process.
pub(super) struct SdkProcess {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl SdkProcess {
    /// Requests the stored messages whose local id is at least `from`. If `text` is given, the SDK
    /// first sends it as a message.
    pub(super) async fn send_request(&mut self, text: Option<String>, from: u64) -> Result<()> {
        let line = format!("{}\n", json!({ "text": text, "from": from }));
        let result = self.input.write_all(line.as_bytes()).await;
        result.context("the device has exited")
    }

    /// Reads the response to [`SdkProcess::send_request`].
    pub(super) async fn read_snapshot(&mut self) -> Result<StoreSnapshot> {
        let line = with_timeout(
            DELIVERY_TIMEOUT,
            "a response from the device",
            self.output.next_line(),
        )
        .await??;
        let line = line.context("the device has exited; `cargo xtask chaos` builds it")?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(super) async fn kill(mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }
}
