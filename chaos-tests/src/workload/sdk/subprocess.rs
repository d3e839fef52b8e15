//! The SDK in a process of Node.js. `web/tests/chaos.mjs` is the other end of its standard input and output.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use roost_client::{Credentials, Trust};
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::history::MessageRef;
use crate::test_cluster::{TestCluster, with_timeout};
use crate::workload::DELIVERY_TIMEOUT;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../web/tests/chaos.mjs");

/// What the store of the SDK shows.
#[derive(Debug, Deserialize)]
pub(super) struct StoreSnapshot {
    pub(super) messages: Vec<StoredMessage>,
    /// The user was told that the server may have lost messages, as after a recovery.
    pub(super) is_told_of_loss: bool,
}

/// A message in the store of the SDK.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct StoredMessage {
    /// Sorts the messages of the chat.
    pub(super) order: u64,
    pub(super) id: String,
    pub(super) text: String,
    pub(super) place: Option<MessageRef>,
    /// The tick that a person sees. `None` for a message that was received.
    pub(super) sent: Option<SendStatus>,
}

/// The progress of a message that the SDK sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(tag = "is", rename_all = "snake_case")]
pub(super) enum SendStatus {
    Queued,
    Accepted,
    Delivered,
    Read,
    Expired,
    Rejected { code: i32 },
}

/// What each process of the device starts with.
pub(super) struct SdkLauncher {
    certificate: PathBuf,
    settings: String,
}

impl SdkLauncher {
    /// The device of `credentials`, which has one chat.
    pub(super) fn new(
        cluster: &TestCluster,
        credentials: &Credentials,
        chat: &str,
    ) -> Result<Self> {
        let Trust::File(certificate) = cluster.trust() else {
            bail!("the nodes have no certificate");
        };
        let nodes = cluster.local.nodes().iter();
        let nodes: Vec<String> = nodes.map(roost_local::Node::web_url).collect();
        let path = cluster.directory().join("sdk.log");
        let settings =
            json!({ "path": path, "nodes": nodes, "credentials": credentials, "chat": chat });
        Ok(Self {
            certificate,
            settings: settings.to_string(),
        })
    }

    pub(super) fn start(&self) -> Result<SdkProcess> {
        let mut child = Command::new("node")
            .args(["--no-warnings", SCRIPT])
            .env("NODE_EXTRA_CA_CERTS", &self.certificate)
            .env("ROOST_DEVICE", &self.settings)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start Node.js")?;
        Ok(SdkProcess {
            input: child.stdin.take().context("no input")?,
            output: BufReader::new(child.stdout.take().context("no output")?).lines(),
            child,
        })
    }
}

/// One life of the device.
pub(super) struct SdkProcess {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl SdkProcess {
    /// Gives the SDK a text to send, if there is one, and asks for the stored messages from the order `from` on.
    pub(super) async fn send_request(&mut self, text: Option<String>, from: u64) -> Result<()> {
        let line = format!("{}\n", json!({ "text": text, "from": from }));
        let written = self.input.write_all(line.as_bytes()).await;
        written.context("Node.js has ended")
    }

    /// The answer to [`Process::ask`].
    pub(super) async fn read_snapshot(&mut self) -> Result<StoreSnapshot> {
        let line = with_timeout(
            DELIVERY_TIMEOUT,
            "an answer of Node.js",
            self.output.next_line(),
        )
        .await??;
        let line = line.context("Node.js has ended; `cargo xtask web` builds the SDK")?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub(super) async fn kill(mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }
}
