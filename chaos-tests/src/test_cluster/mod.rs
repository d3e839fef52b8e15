//! A cluster under test with everything that a test needs: the binary from `ROOST_BIN`, free ports, a directory, a history,
//! accounts, and the leaders of shards.
//!
//! The directory with node logs, data and history is removed after [`TestCluster::pass`]. Otherwise it is kept, and its path is
//! printed.

mod memory;
mod secrets;
mod servers;
mod setup;
mod shards;

use std::env;
use std::fs::{self, File};
use std::future::Future;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use roost_admin_client::Admin;
use roost_client::{Credentials, Options, Trust};
pub use roost_local::Certificate;
use roost_local::{Cluster, Config};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use self::secrets::Secrets;
pub use self::servers::Servers;
pub use self::setup::Setup;
pub use self::shards::shard_of;
use crate::checker;
use crate::history::{Device, Event, History};
use crate::peer_capture::KeyLog;

/// Environment variable with the path of the binary under test.
const BINARY_VARIABLE: &str = "ROOST_BIN";
/// Limit until a shard has a leader again, or a node is ready again, on a busy machine.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The file with the keys of connections between nodes.
const KEY_LOG: &str = "keys";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of violations that are printed. The history contains all of them.
const VIOLATIONS_SHOWN: usize = 20;

/// A cluster under test.
#[derive(Debug)]
pub struct TestCluster {
    /// The nodes.
    pub local: Cluster,
    /// The history.
    pub history: History,
    shards: u32,
    secrets: Secrets,
    trust: Trust,
    directory: Option<TempDir>,
    _exclusive_lock: Option<File>,
}

impl TestCluster {
    /// Starts a cluster and waits until it is ready.
    ///
    /// # Errors
    /// When there is no binary to test, or a node does not become ready.
    pub async fn start(setup: Setup) -> Result<Self> {
        let mut cluster = Self::prepare(setup, |config| config)?;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        Ok(cluster)
    }

    /// Describes a cluster and lets the caller adapt it. Starts nothing.
    ///
    /// # Errors
    /// When there is no binary to test, no free port or no room for files.
    pub fn prepare(setup: Setup, configure: impl FnOnce(Config) -> Config) -> Result<Self> {
        let lock = setup.exclusive.then(acquire_exclusive_lock).transpose()?;
        let directory = tempfile::Builder::new()
            .prefix("roost-lab-")
            .tempdir()
            .context("no temporary directory")?;
        let mut config = Config::new(binary()?, directory.path().join("cluster"))
            .nodes(setup.nodes)
            .shards(setup.shards)
            .base_port(roost_local::free_base_port(setup.nodes)?)
            .toml(setup.toml);
        let mut trust = Trust::System;
        if setup.tls {
            let generated = Certificate::generate(directory.path(), 90)?;
            config = config.tls(&generated.certificate, generated.key);
            trust = Trust::File(generated.certificate);
        }
        let mut cluster = Cluster::prepare(configure(config))?;
        let keys = directory.path().join(KEY_LOG);
        for k in 1..=setup.nodes {
            let env = &mut cluster.node_mut(k).overrides_mut().env;
            env.insert("SSLKEYLOGFILE".into(), keys.clone().into());
            // Few users send the whole load.
            for limit in ["MESSAGES", "BYTES"] {
                env.insert(
                    format!("ROOST_SESSION__{limit}_PER_SECOND").into(),
                    "0".into(),
                );
            }
        }
        Ok(Self {
            local: cluster,
            history: History::create(&directory.path().join("history.jsonl"))?,
            shards: setup.shards,
            secrets: Secrets::default(),
            trust,
            directory: Some(directory),
            _exclusive_lock: lock,
        })
    }

    /// A directory for the test's files.
    ///
    /// # Panics
    /// Never: the directory exists as long as the lab.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory
            .as_ref()
            .expect("the directory exists until the lab is dropped")
            .path()
    }

    /// The nodes' certificate, if clients are encrypted.
    #[must_use]
    pub fn trust(&self) -> Trust {
        self.trust.clone()
    }

    /// The nodes, for clients.
    #[must_use]
    pub fn servers(&self) -> Servers {
        let nodes = self.local.nodes().iter();
        Servers::new(nodes.map(roost_local::Node::client_address), self.trust())
    }

    /// The keys of the connections between the nodes.
    #[must_use]
    pub fn key_log(&self) -> KeyLog {
        KeyLog::new(self.directory().join(KEY_LOG))
    }

    /// An administrator's client that may ask any node.
    ///
    /// # Errors
    /// When the cluster has written no token.
    pub fn admin(&self) -> Result<Admin> {
        let token = self.local.admin_token()?;
        Ok(Admin::new(self.local.admin_urls(), &token)?)
    }

    /// Adds a device. The first device of a user also creates the account.
    ///
    /// # Errors
    /// When the cluster rejects.
    pub async fn add_device(&self, user: &str, name: &str) -> Result<Credentials> {
        let key = Credentials::generate_key();
        let added = self
            .admin()?
            .add_device(user, name, key.clone())
            .await
            .with_context(|| format!("cannot add device {name} of {user}"))?;
        let credentials = Credentials {
            user: user.to_owned(),
            device: added.device,
            device_name: name.to_owned(),
            key,
        };
        self.history.record(Event::DeviceAdded {
            device: device(&credentials),
        });
        self.secrets.add(&credentials);
        Ok(credentials)
    }

    /// Removes a device.
    ///
    /// # Errors
    /// When the cluster rejects.
    pub async fn remove_device(&self, credentials: &Credentials) -> Result<()> {
        let device = device(credentials);
        self.history.record(Event::DeviceRemoved { device });
        let admin = self.admin()?;
        let removed = admin.remove_device(&credentials.user, &credentials.device_name);
        removed.await.context("cannot remove the device")
    }

    /// Options of a client that may connect to any node.
    #[must_use]
    pub fn client_options(&self, credentials: &Credentials) -> Options {
        self.servers().options(credentials)
    }

    /// Options of a client that connects to node `k` only.
    #[must_use]
    pub fn client_options_via(&self, k: u16, credentials: &Credentials) -> Options {
        self.servers().only(&[k]).options(credentials)
    }

    /// The number of entries in a user's queue, as the cluster counts them.
    ///
    /// # Errors
    /// When the cluster does not answer or there is no such user.
    pub async fn queued_entries(&self, user: &str) -> Result<u64> {
        let mut entries = None;
        self.admin()?
            .list_accounts(|account| {
                if account.user == user {
                    entries = Some(account.queued_entries);
                }
            })
            .await?;
        entries.with_context(|| format!("{user} is not among the accounts"))
    }

    /// Waits until a user's queue holds `wanted` entries.
    ///
    /// # Errors
    /// When it does not in time. The error says how many entries it holds.
    pub async fn wait_queued(&self, user: &str, expected: u64) -> Result<()> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let entries = self.queued_entries(user).await?;
            if entries == expected {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the queue holds {entries} entries, not {expected}, after {RECOVERY_TIMEOUT:?}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The log of node `k`, over all its starts.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn log(&self, k: u16) -> Result<String> {
        let file = self.local.node(k).log_file();
        let bytes = fs::read(&file).with_context(|| format!("reading {}", file.display()))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// A metric of node `k`, summed over its labels. `None` if the node has never set it.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn metric(&self, k: u16, name: &str) -> Result<Option<f64>> {
        let metrics = self.local.node(k).get("/metrics").await?.body;
        let samples = metrics.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let is_match = rest.starts_with([' ', '{']);
            is_match.then(|| line.rsplit(' ').next()?.parse::<f64>().ok())?
        });
        Ok(samples.reduce(|sum, sample| sum + sample))
    }

    /// An administrator's client that asks only node `k`.
    ///
    /// # Errors
    /// When the cluster has written no token.
    pub fn admin_via(&self, k: u16) -> Result<Admin> {
        let url = self.local.node(k).admin_url();
        Ok(Admin::new(vec![url], &self.local.admin_token()?)?)
    }

    /// Sends SIGKILL to node `k`.
    ///
    /// # Errors
    /// When it is not running.
    pub async fn kill(&mut self, k: u16) -> Result<()> {
        self.record_fault(format!("kill -9 node {k}"));
        self.local.node_mut(k).kill().await?;
        Ok(())
    }

    /// Starts node `k` again with its data and waits until it is ready.
    ///
    /// # Errors
    /// When it does not become ready.
    pub async fn restart(&mut self, k: u16) -> Result<()> {
        let node = self.local.node_mut(k);
        node.start()?;
        node.wait_ready().await?;
        self.record_fault(format!("node {k} is ready again"));
        Ok(())
    }

    /// Records a change to the cluster in the history.
    pub fn record_fault(&self, description: impl Into<String>) {
        self.history.record(Event::Fault {
            what: description.into(),
        });
    }

    /// Compares the history with the contract.
    ///
    /// # Errors
    /// With the number of violations and the first of them.
    pub fn check(&self) -> Result<()> {
        let violations = checker::check(&self.history.records()?);
        if violations.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = violations
            .iter()
            .take(VIOLATIONS_SHOWN)
            .map(|violation| format!("  {violation}"))
            .collect();
        bail!(
            "{} violations of the contract; the first are:\n{}",
            violations.len(),
            lines.join("\n")
        )
    }

    /// Checks that no node shows a user's name, a key or the admin token in its log or metrics.
    ///
    /// # Errors
    /// When a node does. The error names the node, and the files are kept.
    async fn check_secrets(&self) -> Result<()> {
        let mut outputs = Vec::new();
        for node in self.local.nodes() {
            outputs.push(("log", node.number(), self.log(node.number())?));
            // A node that was killed has no metrics.
            if let Ok(metrics) = node.get("/metrics").await {
                outputs.push(("metrics", node.number(), metrics.body));
            }
        }
        let token = self.local.admin_token().ok();
        for (source, k, text) in outputs {
            let token = token.as_ref().is_some_and(|token| text.contains(token));
            ensure!(
                !token && !self.secrets.appear_in(&text),
                "a user's name or a secret is in the {source} of node {k}"
            );
        }
        Ok(())
    }

    /// Checks the history and the nodes' logs and metrics, stops the nodes and removes all files.
    ///
    /// # Errors
    /// When the history violates the contract, or a node shows a secret. The files are then kept.
    pub async fn finish(self) -> Result<()> {
        self.check()?;
        self.check_secrets().await?;
        self.tear_down().await
    }

    /// Stops the nodes and removes all files.
    ///
    /// # Errors
    /// When a process cannot be signalled.
    pub async fn tear_down(mut self) -> Result<()> {
        self.local.kill_all().await?;
        drop(self.directory.take());
        Ok(())
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if let Some(directory) = self.directory.take() {
            eprintln!(
                "logs, data and history are kept in {}",
                directory.keep().display()
            );
        }
    }
}

/// Waits for a lock that lasts until the file is closed.
fn acquire_exclusive_lock() -> Result<File> {
    let path = env::temp_dir().join("roost-lab-turn.lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_context(|| format!("cannot open {}", path.display()))?;
    file.lock()?;
    Ok(file)
}

/// The device that credentials are for.
#[must_use]
pub fn device(credentials: &Credentials) -> Device {
    Device {
        user: credentials.user.clone(),
        device: credentials.device,
    }
}

/// All files in a directory and below it. A file that is removed meanwhile may be missing.
///
/// # Errors
/// When a directory cannot be read.
pub fn list_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries.with_context(|| directory.display().to_string())?,
        };
        for entry in entries {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path)
            } else {
                paths.push(path)
            }
        }
    }
    Ok(paths)
}

/// The binary under test.
///
/// # Errors
/// When `ROOST_BIN` is not set. A test never searches for a binary, because it might find an old one.
pub fn binary() -> Result<PathBuf> {
    let path = env::var_os(BINARY_VARIABLE).map(PathBuf::from).ok_or_else(|| {
        anyhow!(
            "{BINARY_VARIABLE} is not set to the roost binary under test: run `cargo xtask test`, or build the binary and set it"
        )
    })?;
    ensure!(
        path.is_file(),
        "{BINARY_VARIABLE} is {}, which is no file: build the binary first",
        path.display()
    );
    Ok(path)
}

/// Calls `probe` repeatedly until it returns a value.
///
/// # Errors
/// When `probe` fails, or returns no value in time.
pub async fn poll_until<T>(
    timeout: Duration,
    description: &str,
    mut probe: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = probe().await? {
            return Ok(value);
        }
        ensure!(
            Instant::now() < deadline,
            "{description}: not within {timeout:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// The result of `future`, or a time-out error that says what did not happen.
///
/// # Errors
/// When the time runs out.
pub async fn with_timeout<T>(
    duration: Duration,
    description: &str,
    future: impl Future<Output = T>,
) -> Result<T> {
    timeout(duration, future)
        .await
        .map_err(|_| anyhow!("{description}: not within {duration:?}"))
}
