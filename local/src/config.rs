//! The description of a cluster, and the config of each node as TOML text.
//!
//! The keys are those of `roost node --config FILE`. The caller's TOML is merged over the defaults table by table,
//! first the cluster's, then the node's. So a test can change one setting without writing the others.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use toml::{Table, Value};

use crate::ports::{Addresses, BLOCK, NODES_MAX};
use crate::{Error, SmsSink};

/// The token of clusters that set none, in the format of `roost token`: the nodes of a test may listen beyond loopback.
const TOKEN: &str = "only-for-tests-only-for-tests-only-for-tes0";

/// `sms.per_day_max`: more than any test needs.
const SMS_PER_DAY_MAX: i64 = 1_000_000_000;

/// The config of a cluster: its binary, its data directory, its number of nodes, and the settings that differ from the
/// defaults.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) binary: PathBuf,
    pub(crate) data_dir: PathBuf,
    pub(crate) nodes: u16,
    bootstrap_nodes: Option<u16>,
    pub(crate) ready_timeout: Duration,
    base_port: u16,
    shards: u32,
    replication_factor: Option<u32>,
    token: String,
    /// Certificate and key for clients.
    pub(crate) tls: Option<(PathBuf, PathBuf)>,
    /// The URL and the secret's file of the webhook for text messages and wake-ups.
    sms_sink: Option<(String, PathBuf)>,
    toml: String,
    overrides: BTreeMap<u16, Overrides>,
}

/// The settings of a single node.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// The address on which the node listens, if not 127.0.0.1. For an address beyond loopback, `insecure = true` is
    /// added to its config, unless clients are encrypted.
    pub host: Option<IpAddr>,
    /// TOML that is merged over the cluster's.
    pub toml: String,
    /// Variables added to the environment of its process.
    pub env: BTreeMap<OsString, OsString>,
    /// Its program, if not the cluster's.
    pub binary: Option<PathBuf>,
    /// A prefix of the command, for example `ip netns exec host-2` or `strace -f -o FILE`.
    pub prefix: Vec<OsString>,
}

impl Config {
    /// Three nodes, 16 shards and base port 7400. The nodes run `binary` and write all files below `data_dir`.
    pub fn new(binary: impl Into<PathBuf>, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            data_dir: data_dir.into(),
            nodes: 3,
            bootstrap_nodes: None,
            ready_timeout: Duration::from_secs(30),
            base_port: 7400,
            shards: 16,
            replication_factor: None,
            token: TOKEN.to_owned(),
            tls: None,
            sms_sink: None,
            toml: String::new(),
            overrides: BTreeMap::new(),
        }
    }

    /// Sets the number of nodes.
    #[must_use]
    pub fn nodes(self, nodes: u16) -> Self {
        Self { nodes, ..self }
    }

    /// Lets only the first `founders` nodes found the cluster. The others join it. The default is all nodes.
    #[must_use]
    pub fn bootstrap_nodes(self, bootstrap_nodes: u16) -> Self {
        Self {
            bootstrap_nodes: Some(bootstrap_nodes),
            ..self
        }
    }

    /// Sets the number of shards, which is fixed when the cluster is created.
    #[must_use]
    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    /// Sets the number of replicas of each shard. The default is three. While there are fewer nodes, each has one.
    #[must_use]
    pub fn replication_factor(self, replicas: u32) -> Self {
        Self {
            replication_factor: Some(replicas),
            ..self
        }
    }

    /// Sets the base port. Node `k` serves clients on `base_port + k`, peers 100 above that, health and metrics 200 above,
    /// administrators 250 above, browsers 300 above, and XMPP 400 above (450 for connections that begin with TLS).
    #[must_use]
    pub fn base_port(self, base_port: u16) -> Self {
        Self { base_port, ..self }
    }

    /// Sets the token that the nodes share.
    #[must_use]
    pub fn token(self, token: impl Into<String>) -> Self {
        Self {
            token: token.into(),
            ..self
        }
    }

    /// Encrypts clients with the certificate and the key in these PEM files.
    #[must_use]
    pub fn tls(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self {
            tls: Some((certificate.into(), key.into())),
            ..self
        }
    }

    /// Lets the nodes send their text messages to this receiver, without a budget. Otherwise sign-up is off.
    #[must_use]
    pub fn sms_sink(self, sink: &SmsSink) -> Self {
        let webhook = (sink.url().to_owned(), sink.secret_file().to_owned());
        Self {
            sms_sink: Some(webhook),
            ..self
        }
    }

    /// Sets how long a node may take until it is ready.
    #[must_use]
    pub fn ready_timeout(self, ready_timeout: Duration) -> Self {
        Self {
            ready_timeout,
            ..self
        }
    }

    /// Sets TOML that is merged over the config of every node.
    #[must_use]
    pub fn toml(self, toml: impl Into<String>) -> Self {
        Self {
            toml: toml.into(),
            ..self
        }
    }

    /// Sets the settings of node `k` (from 1).
    #[must_use]
    pub fn node(mut self, k: u16, overrides: Overrides) -> Self {
        self.overrides.insert(k, overrides);
        self
    }

    pub(crate) fn overrides(&self, k: u16) -> Overrides {
        self.overrides.get(&k).cloned().unwrap_or_default()
    }

    /// Returns an error for an impossible cluster. Makes paths absolute, because a prefix command may change the
    /// directory.
    pub(crate) fn validate(mut self) -> Result<Self, Error> {
        if !(1..=NODES_MAX).contains(&self.nodes) {
            return Err(Error::Invalid(format!(
                "{} nodes: choose 1 to {NODES_MAX}",
                self.nodes
            )));
        }
        if self.base_port.checked_add(BLOCK).is_none() {
            return Err(Error::Invalid(format!(
                "base port {} is too high for the ports of all nodes",
                self.base_port
            )));
        }
        if let Some(k) = self
            .overrides
            .keys()
            .find(|k| !(1..=self.nodes).contains(k))
        {
            return Err(Error::Invalid(format!(
                "there is no node {k} of {}",
                self.nodes
            )));
        }
        self.data_dir = absolute(&self.data_dir)?;
        self.binary = absolute(&self.binary)?;
        if let Some((certificate, key)) = self.tls {
            self.tls = Some((absolute(&certificate)?, absolute(&key)?));
        }
        Ok(self)
    }

    pub(crate) fn addresses(&self, k: u16) -> Addresses {
        let host = self.overrides.get(&k).and_then(|overrides| overrides.host);
        Addresses::new(
            host.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            self.base_port,
            k,
        )
    }

    /// The config of node `k` as text. `overrides` are the node's current ones.
    pub(crate) fn render(&self, k: u16, overrides: &Overrides) -> Result<String, Error> {
        let mut table = self.table(k);
        for extra in [&self.toml, &overrides.toml] {
            let extra = extra.parse().map_err(|source| Error::Toml {
                node: name(k),
                source,
            })?;
            merge(&mut table, extra);
        }
        Ok(table.to_string())
    }

    fn table(&self, k: u16) -> Table {
        let addresses = self.addresses(k);
        let bootstrap_nodes = 1..=self.bootstrap_nodes.unwrap_or(self.nodes);
        let peers = bootstrap_nodes.map(|k| Value::from(self.addresses(k).peer.to_string()));
        let replicas = self.replication_factor.unwrap_or(3);
        let mut table = Table::new();
        table.insert(
            "data_dir".into(),
            self.node_dir(k).to_string_lossy().into_owned().into(),
        );
        table.insert("name".into(), name(k).into());
        table.insert("exit_with_stdin".into(), true.into());
        if !addresses.client.ip().is_loopback() && self.tls.is_none() {
            table.insert("insecure".into(), true.into());
        }
        if let Some((certificate, key)) = &self.tls {
            let text = |path: &Path| path.to_string_lossy().into_owned().into();
            let files = section([("certificate", text(certificate)), ("key", text(key))]);
            table.insert("tls".into(), files);
        }
        if let Some((url, secret_file)) = &self.sms_sink {
            let sms = section([
                ("provider", "webhook".into()),
                ("url", url.as_str().into()),
                (
                    "secret_file",
                    secret_file.to_string_lossy().into_owned().into(),
                ),
                ("per_day_max", SMS_PER_DAY_MAX.into()),
            ]);
            table.insert("sms".into(), sms);
            let push = section([
                ("webhook_url", url.as_str().into()),
                (
                    "webhook_secret_file",
                    secret_file.to_string_lossy().into_owned().into(),
                ),
            ]);
            table.insert("push".into(), push);
        }
        table.insert(
            "listen".into(),
            section([
                ("client", addresses.client.to_string().into()),
                ("peer", addresses.peer.to_string().into()),
                ("http", addresses.http.to_string().into()),
                ("admin", addresses.admin.to_string().into()),
                ("web", addresses.web.to_string().into()),
                ("xmpp", addresses.xmpp.to_string().into()),
                ("xmpps", addresses.xmpps.to_string().into()),
            ]),
        );
        table.insert(
            "cluster".into(),
            section([
                ("initial_nodes", Value::Array(peers.collect())),
                ("tokens", Value::Array(vec![self.token.as_str().into()])),
                ("shards", self.shards.into()),
                ("replication_factor", replicas.into()),
            ]),
        );
        table
    }

    pub(crate) fn node_dir(&self, k: u16) -> PathBuf {
        self.data_dir.join(name(k))
    }
}

/// The name of node `k`.
pub(crate) fn name(k: u16) -> String {
    format!("node-{k}")
}

fn absolute(path: &Path) -> Result<PathBuf, Error> {
    std::path::absolute(path).map_err(Error::file(path))
}

fn section<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Table(
        entries
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect(),
    )
}

/// Merges `extra` into `table`: tables are merged, other values are replaced.
fn merge(table: &mut Table, extra: Table) {
    for (key, value) in extra {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(extra)) => merge(inner, extra),
            (_, value) => {
                table.insert(key, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_config(config: Config, k: u16) -> String {
        let overrides = config.overrides(k);
        config
            .render(k, &overrides)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    #[test]
    fn renders_node_config() {
        let text = render_config(Config::new("/bin/roost", "/data"), 2);
        let expected: Table = r#"
            data_dir = "/data/node-2"
            name = "node-2"
            exit_with_stdin = true
            [listen]
            client = "127.0.0.1:7402"
            peer = "127.0.0.1:7502"
            http = "127.0.0.1:7602"
            admin = "127.0.0.1:7652"
            web = "127.0.0.1:7702"
            xmpp = "127.0.0.1:7802"
            xmpps = "127.0.0.1:7852"
            [cluster]
            initial_nodes = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"]
            tokens = ["only-for-tests-only-for-tests-only-for-tes0"]
            shards = 16
            replication_factor = 3
        "#
        .parse()
        .unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(text.parse::<Table>().ok(), Some(expected), "{text}");
    }

    #[test]
    fn joining_node_lists_bootstrap_nodes() {
        let text = render_config(Config::new("roost", "/data").bootstrap_nodes(1), 3);
        assert!(
            text.contains("initial_nodes = [\"127.0.0.1:7501\"]"),
            "{text}"
        );
    }

    #[test]
    fn node_toml_overrides_cluster_toml() {
        let overrides = Overrides {
            toml: "[limits]\nqueue_entries = 5".into(),
            ..Overrides::default()
        };
        let config = Config::new("roost", "/data")
            .toml("log = \"json\"\n[limits]\nqueue_entries = 9\nqueue_bytes = 7\n[cluster]\nshards = 4")
            .node(1, overrides);
        let (first, second) = (render_config(config.clone(), 1), render_config(config, 2));
        assert!(
            first.contains("queue_entries = 5") && first.contains("queue_bytes = 7"),
            "{first}"
        );
        assert!(
            second.contains("queue_entries = 9") && second.contains("log = \"json\""),
            "{second}"
        );
        assert!(
            second.contains("shards = 4") && second.contains("tokens = ["),
            "{second}"
        );
    }

    #[test]
    fn non_loopback_host_sets_insecure() {
        let overrides = Overrides {
            host: Some(IpAddr::from([10, 0, 0, 2])),
            ..Overrides::default()
        };
        let config = Config::new("roost", "/data").node(2, overrides);
        let (first, second) = (render_config(config.clone(), 1), render_config(config, 2));
        assert!(
            second.contains("insecure = true") && second.contains("client = \"10.0.0.2:7402\""),
            "{second}"
        );
        assert!(
            !first.contains("insecure") && first.contains("\"10.0.0.2:7502\""),
            "{first}"
        );
    }

    #[test]
    fn rejects_invalid_config() {
        let config = || Config::new("roost", "/data");
        assert!(config().nodes(0).validate().is_err());
        assert!(config().nodes(51).validate().is_err());
        assert!(config().base_port(65_400).validate().is_err());
        assert!(config().node(4, Overrides::default()).validate().is_err());
        assert!(config().validate().is_ok());
    }
}
