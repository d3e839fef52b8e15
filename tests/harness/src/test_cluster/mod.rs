//! A cluster under test, with everything that a test needs: the binary from `ROOST_BIN`, free
//! ports, a directory, a history, accounts, and shard leader lookup.
//!
//! [`TestCluster::finish`] removes the directory that holds the node logs, data and history. If it
//! is not called or fails, the directory is kept and its path is printed.

mod endpoints;
mod memory_usage;
mod secret_leaks;
mod setup;
mod shard_lookup;

use std::env;
use std::fs;
use std::future::Future;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use roost_admin_client::Admin;
use roost_client::{Credentials, Options, Trust};
pub use roost_dev_cluster::Certificate;
use roost_dev_cluster::{Cluster, Config, PortReservation, reserve_ports};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

pub use self::endpoints::Servers;
use self::secret_leaks::Secrets;
pub use self::setup::Setup;
pub use self::shard_lookup::shard_of;
use crate::peer_tls_decryption::KeyLog;
use roost_checker as checker;
use roost_checker::history::{Device, Event, History};

/// Environment variable with the path of the binary under test.
const BINARY_VARIABLE: &str = "ROOST_BIN";
/// Timeout for a shard to elect a leader or a node to become ready again, on a busy machine.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// File that holds the TLS keys of peer connections.
const KEY_LOG_FILE: &str = "keys";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of violations to print. The rest can be recomputed from the history.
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
    _ports: PortReservation,
}

impl TestCluster {
    /// Starts a cluster and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the binary under test is missing or a node does not become ready.
    pub async fn start(setup: Setup) -> Result<Self> {
        let mut cluster = Self::prepare(setup, |config| config)?;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        Ok(cluster)
    }

    /// Prepares a cluster without starting it. `configure` can adjust its configuration.
    ///
    /// # Errors
    /// Fails if the binary under test is missing, no port is free, or files cannot be created.
    pub fn prepare(setup: Setup, configure: impl FnOnce(Config) -> Config) -> Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("roost-test-")
            .tempdir()
            .context("failed to create a temporary directory")?;
        let ports = reserve_ports(setup.nodes)?;
        let mut config = Config::new(binary()?, directory.path().join("cluster"))
            .nodes(setup.nodes)
            .shards(setup.shards)
            .base_port(ports.base_port())
            // Tests assert on memory usage, which must not depend on the machine.
            .storage_memory_mib(48)
            .toml(setup.toml);
        let mut trust = Trust::System;
        if setup.tls {
            let tls_files = Certificate::generate(directory.path(), 90)?;
            config = config.tls(&tls_files.certificate, tls_files.key);
            trust = Trust::File(tls_files.certificate);
        }
        let mut cluster = Cluster::prepare(configure(config))?;
        let keys = directory.path().join(KEY_LOG_FILE);
        for node in 1..=setup.nodes {
            let env = &mut cluster.node_mut(node).overrides_mut().env;
            env.insert("SSLKEYLOGFILE".into(), keys.clone().into());
            // Disable the rate limits, because a few users generate the entire load.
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
            _ports: ports,
        })
    }

    /// Returns a directory for the test's files.
    ///
    /// # Panics
    /// Never panics: the directory lives as long as the cluster.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory
            .as_ref()
            .expect("the directory exists until the cluster is dropped")
            .path()
    }

    /// Returns the trust settings for clients: the nodes' certificate if TLS is enabled.
    #[must_use]
    pub fn trust(&self) -> Trust {
        self.trust.clone()
    }

    /// Returns the nodes' client endpoints.
    #[must_use]
    pub fn servers(&self) -> Servers {
        let nodes = self.local.nodes().iter();
        Servers::new(
            nodes.map(roost_dev_cluster::Node::client_address),
            self.trust(),
        )
    }

    /// Returns the TLS key log for peer connections.
    #[must_use]
    pub fn key_log(&self) -> KeyLog {
        KeyLog::new(self.directory().join(KEY_LOG_FILE))
    }

    /// Returns an admin client that may query any node.
    ///
    /// # Errors
    /// Fails if the cluster has not written its admin token.
    pub fn admin(&self) -> Result<Admin> {
        let token = self.local.admin_token()?;
        Ok(Admin::new(self.local.admin_urls(), &token)?)
    }

    /// Adds a device. A user's first device also creates the account.
    ///
    /// # Errors
    /// Fails if the cluster rejects the request.
    pub async fn add_device(&self, user: &str, name: &str) -> Result<Credentials> {
        let key = Credentials::generate_key();
        let response = self
            .admin()?
            .add_device(user, name, key.clone())
            .await
            .with_context(|| format!("failed to add device {name} for {user}"))?;
        let credentials = Credentials {
            user: user.to_owned(),
            device: response.device,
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
    /// Fails if the cluster rejects the request.
    pub async fn remove_device(&self, credentials: &Credentials) -> Result<()> {
        let device = device(credentials);
        self.history.record(Event::DeviceRemoved { device });
        let admin = self.admin()?;
        let request = admin.remove_device(&credentials.user, &credentials.device_name);
        request.await.context("failed to remove the device")
    }

    /// Returns options for a client that may connect to any node.
    #[must_use]
    pub fn client_options(&self, credentials: &Credentials) -> Options {
        self.servers().options(credentials)
    }

    /// Returns options for a client that connects only to the given node.
    #[must_use]
    pub fn client_options_via(&self, node: u16, credentials: &Credentials) -> Options {
        self.servers().only(&[node]).options(credentials)
    }

    /// Returns the number of entries in a user's queue, as reported by the cluster.
    ///
    /// # Errors
    /// Fails if the cluster does not respond or the user does not exist.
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

    /// Waits until a user's queue holds `expected` entries.
    ///
    /// # Errors
    /// Fails on timeout. The error reports the actual number of entries.
    pub async fn wait_for_queue_length(&self, user: &str, expected: u64) -> Result<()> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let entries = self.queued_entries(user).await?;
            if entries == expected {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the queue still has {entries} entries instead of {expected} after \
                 {RECOVERY_TIMEOUT:?}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a node's log, across all restarts.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn log(&self, node: u16) -> Result<String> {
        let file = self.local.node(node).log_file();
        let bytes =
            fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the value of a node's metric, summed across all labels, or `None` if the node has
    /// never set it.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn metric(&self, node: u16, name: &str) -> Result<Option<f64>> {
        let metrics = self.local.node(node).get("/metrics").await?.body;
        let samples = metrics.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let is_match = rest.starts_with([' ', '{']);
            is_match.then(|| line.rsplit(' ').next()?.parse::<f64>().ok())?
        });
        Ok(samples.reduce(|sum, sample| sum + sample))
    }

    /// Returns an admin client that queries only the given node.
    ///
    /// # Errors
    /// Fails if the cluster has not written its admin token.
    pub fn admin_via(&self, node: u16) -> Result<Admin> {
        let url = self.local.node(node).admin_url();
        Ok(Admin::new(vec![url], &self.local.admin_token()?)?)
    }

    /// Sends SIGKILL to a node.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub async fn kill(&mut self, node: u16) -> Result<()> {
        self.record_fault(format!("killing node {node}"));
        self.local.node_mut(node).kill().await?;
        Ok(())
    }

    /// Restarts a node with its existing data and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the node does not become ready.
    pub async fn restart(&mut self, node_number: u16) -> Result<()> {
        let node = self.local.node_mut(node_number);
        node.start()?;
        node.wait_ready().await?;
        self.record_fault(format!("node {node_number} is ready again"));
        Ok(())
    }

    /// Records a change to the cluster in the history.
    pub fn record_fault(&self, description: impl Into<String>) {
        self.history.record(Event::Fault {
            description: description.into(),
        });
    }

    /// Checks the history against the contract.
    ///
    /// # Errors
    /// Fails if there are violations. The error gives their count and lists the first few.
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
            "{} contract violations, starting with:\n{}",
            violations.len(),
            lines.join("\n")
        )
    }

    /// Checks that the nodes do not leak user names, keys or the admin token in their logs or
    /// metrics.
    ///
    /// # Errors
    /// Fails if a node leaks one of these. The error names the node, and the files are kept.
    async fn check_secrets(&self) -> Result<()> {
        let mut outputs = Vec::new();
        for node in self.local.nodes() {
            outputs.push(("log", node.number(), self.log(node.number())?));
            // A killed node does not serve metrics.
            if let Ok(metrics) = node.get("/metrics").await {
                outputs.push(("metrics", node.number(), metrics.body));
            }
        }
        let token = self.local.admin_token().ok();
        for (source, node_number, text) in outputs {
            let token = token.as_ref().is_some_and(|token| text.contains(token));
            ensure!(
                !token && !self.secrets.appear_in(&text),
                "a user name or secret leaked into the {source} of node {node_number}"
            );
        }
        Ok(())
    }

    /// Checks the history and the nodes' logs and metrics, then stops the nodes and removes all
    /// files.
    ///
    /// # Errors
    /// Fails if the history violates the contract or a node leaks a secret. The files are then
    /// kept.
    pub async fn finish(self) -> Result<()> {
        self.check()?;
        self.check_secrets().await?;
        self.tear_down().await
    }

    /// Stops the nodes and removes all files, without any checks.
    ///
    /// # Errors
    /// Fails if a process cannot be signaled.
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

/// Returns the device that the credentials belong to.
#[must_use]
pub fn device(credentials: &Credentials) -> Device {
    Device {
        user: credentials.user.clone(),
        device: credentials.device,
    }
}

/// Lists all files in a directory recursively. Files removed concurrently may be omitted.
///
/// # Errors
/// Fails if a directory cannot be read.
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

/// Returns the path of the binary under test.
///
/// # Errors
/// Fails if `ROOST_BIN` is not set. Tests never search for a binary, because they might find a
/// stale one.
pub fn binary() -> Result<PathBuf> {
    let path = env::var_os(BINARY_VARIABLE).map(PathBuf::from).ok_or_else(|| {
        anyhow!(
            "{BINARY_VARIABLE} is not set; run `cargo xtask test`, or build the roost binary and \
             set the variable to its path"
        )
    })?;
    ensure!(
        path.is_file(),
        "{BINARY_VARIABLE} points to {}, which is not a file; build the binary first",
        path.display()
    );
    Ok(path)
}

/// Polls `probe` until it returns a value.
///
/// # Errors
/// Fails if `probe` fails or does not return a value in time.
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
            "timed out after {timeout:?} waiting for {description}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Awaits `future` with a timeout.
///
/// # Errors
/// Fails on timeout. The error includes `description`.
pub async fn with_timeout<T>(
    duration: Duration,
    description: &str,
    future: impl Future<Output = T>,
) -> Result<T> {
    timeout(duration, future)
        .await
        .map_err(|_| anyhow!("timed out after {duration:?} waiting for {description}"))
}
