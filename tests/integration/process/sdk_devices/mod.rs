//! Devices that run the native SDK or the TypeScript SDK, behind one interface.

mod account;
mod chats;
mod encryption;
mod views;

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_dev_cluster::Node;
use roost_sdk::{EventStream, Options, Roost};
use roost_test_harness::test_cluster::{TestCluster, with_timeout};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

pub(crate) use self::account::TransferStep;
pub(crate) use self::chats::{Revision, Setting};
pub(crate) use self::views::{Notification, Shown, ShownChat, Stored};
use crate::STEP_TIMEOUT;
use crate::doc_examples::project_root;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sdk {
    Native,
    TypeScript,
}

/// The settings of an app, with which it can be started repeatedly.
#[derive(Clone)]
pub(crate) struct App {
    pub(crate) sdk: Sdk,
    pub(crate) store: PathBuf,
    pub(crate) urls: Vec<String>,
    /// Whether an account that the app registers is encrypted.
    pub(crate) is_encrypted: bool,
}

/// A running device. Dropping it stops the device at once.
pub(crate) enum Device {
    Native(Native),
    TypeScript(Box<Script>),
}

/// A client of the native SDK, and its events.
pub(crate) struct Native {
    roost: Roost,
    events: EventStream,
}

/// A process that runs `tests/browser/sdk_device.mjs`.
pub(crate) struct Script {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Sdk {
    /// Returns the URLs at which this SDK reaches the nodes.
    pub(crate) fn urls(self, cluster: &TestCluster) -> Vec<String> {
        match self {
            Self::Native => cluster.local.client_urls(),
            Self::TypeScript => cluster.local.nodes().iter().map(Node::web_url).collect(),
        }
    }

    /// Returns the URL of the first node.
    pub(crate) fn url(self, cluster: &TestCluster) -> String {
        self.urls(cluster).remove(0)
    }
}

impl App {
    /// Opens the store, and signs in if there are `credentials`.
    pub(crate) async fn open(&self, credentials: Option<&Credentials>) -> Result<Device> {
        let credentials = credentials.map(serde_json::to_string).transpose()?;
        if self.sdk == Sdk::TypeScript {
            let script = Script::start(self, credentials)?;
            return Ok(Device::TypeScript(Box::new(script)));
        }
        let options = Options {
            path: self.store.display().to_string(),
            servers: self.urls.clone(),
            storage_key: vec![7; 32],
            encryption: Some(self.is_encrypted),
            ..Options::default()
        };
        let roost = Roost::open(options).await?;
        if let Some(json) = credentials {
            roost.sign_in_with_credentials(json).await?;
        }
        let events = roost.subscribe();
        Ok(Device::Native(Native { roost, events }))
    }
}

impl Device {
    /// Starts a device with a new store that is connected to the first node.
    pub(crate) async fn start(
        sdk: Sdk,
        cluster: &TestCluster,
        credentials: &Credentials,
    ) -> Result<Self> {
        let name = format!("{}-{}.db", credentials.user, credentials.device);
        let app = App {
            sdk,
            store: cluster.directory().join(name),
            urls: vec![sdk.url(cluster)],
            is_encrypted: false,
        };
        app.open(Some(credentials)).await
    }

    /// Stops the device without warning, and waits until its store is free.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        match self {
            Self::Native(roost) => roost.pause().await?,
            Self::TypeScript(script) => script.process.kill().await?,
        }
        Ok(())
    }
}

impl std::ops::Deref for Native {
    type Target = Roost;

    fn deref(&self) -> &Roost {
        &self.roost
    }
}

impl Script {
    fn start(app: &App, credentials: Option<String>) -> Result<Self> {
        let mut process = Command::new("node")
            .current_dir(project_root())
            .args(["--no-warnings", "tests/browser/sdk_device.mjs"])
            .env("ROOST_ENCRYPTION", app.is_encrypted.to_string())
            .arg(&app.store)
            .arg(app.urls.join(","))
            .args(credentials)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("this test requires Node.js")?;
        let output = BufReader::new(process.stdout.take().context("stdout is not piped")?).lines();
        Ok(Self { process, output })
    }

    /// Runs a command. `call` is its name followed by its arguments.
    async fn call(&mut self, call: Value) -> Result<Value> {
        let input = self.process.stdin.as_mut().context("stdin is not piped")?;
        input.write_all(format!("{call}\n").as_bytes()).await?;
        let line = with_timeout(STEP_TIMEOUT, "the SDK", self.output.next_line()).await??;
        let mut result: Value = serde_json::from_str(&line.context("the SDK has exited")?)?;
        ensure!(result["error"].is_null(), "{}", result["error"]);
        Ok(result["value"].take())
    }

    async fn run(&mut self, call: Value) -> Result<()> {
        self.call(call).await.map(drop)
    }

    async fn list(&mut self, call: Value) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.call(call).await?)?)
    }
}

/// Returns a string, or an empty one for any other value.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
