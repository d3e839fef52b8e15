//! Cluster configuration, and rendering of each node's config as TOML.
//!
//! The keys are those of `roost node --config FILE`. The caller's TOML is merged over the defaults
//! table by table: first the cluster-wide TOML, then the per-node TOML. A test can therefore change
//! one setting without repeating the rest.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use toml::{Table, Value};

use crate::ports::{Addresses, BASE_PORT_STRIDE, NODES_MAX};
use crate::{Error, SmsSink};

/// Default cluster token, in the format of `roost token`. Needed because test nodes may listen on
/// non-loopback addresses.
const DEFAULT_CLUSTER_TOKEN: &str = "only-for-tests-only-for-tests-only-for-tes0";

/// Value of `sms.per_day_max`, high enough that no test reaches it.
const SMS_PER_DAY_MAX: i64 = 1_000_000_000;

/// Value of `storage.disk_reserve_percent`. A local cluster shares its disk with everything else on
/// the machine. On a large disk, even 1% would reject uploads while many gigabytes are free.
const DISK_RESERVE_PERCENT: i64 = 0;

/// Cluster configuration: the binary, the data directory, the number of nodes, and non-default
/// settings.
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
    storage_memory_mib: Option<u32>,
    token: String,
    /// Certificate and key for client connections.
    pub(crate) tls: Option<(PathBuf, PathBuf)>,
    /// URL and secret file of the webhook for SMS and push notifications.
    sms_sink: Option<(String, PathBuf)>,
    toml: String,
    overrides: BTreeMap<u16, Overrides>,
}

/// Per-node settings.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// Listen address; defaults to 127.0.0.1. A non-loopback address adds `insecure = true` to the
    /// node's config, unless clients use TLS.
    pub host: Option<IpAddr>,
    /// TOML to merge over the cluster-wide TOML.
    pub toml: String,
    /// Additional environment variables for the process.
    pub env: BTreeMap<OsString, OsString>,
    /// Binary to run instead of the cluster-wide binary.
    pub binary: Option<PathBuf>,
    /// Command prefix, for example `ip netns exec host-2` or `strace -f -o FILE`.
    pub prefix: Vec<OsString>,
}

impl Config {
    /// Creates a config with three nodes, 16 shards and base port 7400. The nodes run `binary` and
    /// write all files under `data_dir`.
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
            storage_memory_mib: None,
            token: DEFAULT_CLUSTER_TOKEN.to_owned(),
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

    /// Sets the number of nodes, starting with node 1, that bootstrap the cluster. The remaining
    /// nodes join it. The default is all nodes.
    #[must_use]
    pub fn bootstrap_nodes(self, bootstrap_nodes: u16) -> Self {
        Self {
            bootstrap_nodes: Some(bootstrap_nodes),
            ..self
        }
    }

    /// Sets the initial number of shards.
    #[must_use]
    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    /// Sets the number of replicas per shard. The default is three. With fewer nodes than that,
    /// each node holds one replica of every shard.
    #[must_use]
    pub fn replication_factor(self, replicas: u32) -> Self {
        Self {
            replication_factor: Some(replicas),
            ..self
        }
    }

    /// Sets the base port. Each node serves clients on `base_port` plus its node number. Relative
    /// to that port, it serves peers at +100, health and metrics at +200, the admin API at +250,
    /// browsers at +300, and XMPP at +400 (+450 for direct TLS).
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

    /// Enables TLS for clients, with the certificate and key in these PEM files.
    #[must_use]
    pub fn tls(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self {
            tls: Some((certificate.into(), key.into())),
            ..self
        }
    }

    /// Routes the nodes' SMS messages and push notifications to this sink, with an effectively
    /// unlimited SMS budget. Without a sink, sign-up is disabled.
    #[must_use]
    pub fn sms_sink(self, sink: &SmsSink) -> Self {
        let webhook = (sink.url().to_owned(), sink.secret_file().to_owned());
        Self {
            sms_sink: Some(webhook),
            ..self
        }
    }

    /// Sets the timeout for a node to become ready.
    #[must_use]
    pub fn ready_timeout(self, ready_timeout: Duration) -> Self {
        Self {
            ready_timeout,
            ..self
        }
    }

    /// Sets each node's `storage.memory_bytes`, in MiB. The default depends on the machine.
    #[must_use]
    pub fn storage_memory_mib(self, mib: u32) -> Self {
        Self {
            storage_memory_mib: Some(mib),
            ..self
        }
    }

    /// Sets TOML to merge over the config of every node.
    #[must_use]
    pub fn toml(self, toml: impl Into<String>) -> Self {
        Self {
            toml: toml.into(),
            ..self
        }
    }

    /// Sets the overrides for one node. Nodes are numbered from 1.
    #[must_use]
    pub fn node(mut self, node_number: u16, overrides: Overrides) -> Self {
        self.overrides.insert(node_number, overrides);
        self
    }

    pub(crate) fn overrides(&self, node_number: u16) -> Overrides {
        self.overrides
            .get(&node_number)
            .cloned()
            .unwrap_or_default()
    }

    /// Validates the config. Also makes paths absolute, because a prefix command may change the
    /// working directory.
    pub(crate) fn validate(mut self) -> Result<Self, Error> {
        if !(1..=NODES_MAX).contains(&self.nodes) {
            return Err(Error::Invalid(format!(
                "invalid node count {}: must be between 1 and {NODES_MAX}",
                self.nodes
            )));
        }
        if self.base_port.checked_add(BASE_PORT_STRIDE).is_none() {
            return Err(Error::Invalid(format!(
                "base port {} is too high to fit the ports of all nodes",
                self.base_port
            )));
        }
        if let Some(node_number) = self
            .overrides
            .keys()
            .find(|node_number| !(1..=self.nodes).contains(node_number))
        {
            return Err(Error::Invalid(format!(
                "node {node_number} does not exist in a cluster of {} nodes",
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

    pub(crate) fn addresses(&self, node_number: u16) -> Addresses {
        let host = self
            .overrides
            .get(&node_number)
            .and_then(|overrides| overrides.host);
        Addresses::new(
            host.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            self.base_port,
            node_number,
        )
    }

    /// Renders a node's config as TOML, with the node's current `overrides`.
    pub(crate) fn render(&self, node_number: u16, overrides: &Overrides) -> Result<String, Error> {
        let mut table = self.default_table(node_number);
        for extra in [&self.toml, &overrides.toml] {
            let extra = extra.parse().map_err(|source| Error::Toml {
                node: node_name(node_number),
                source,
            })?;
            merge(&mut table, extra);
        }
        Ok(table.to_string())
    }

    fn default_table(&self, node_number: u16) -> Table {
        let addresses = self.addresses(node_number);
        let bootstrap_nodes = 1..=self.bootstrap_nodes.unwrap_or(self.nodes);
        let peers = bootstrap_nodes
            .map(|node_number| Value::from(self.addresses(node_number).peer.to_string()));
        let replicas = self.replication_factor.unwrap_or(3);
        let mut table = Table::new();
        table.insert(
            "data_dir".into(),
            self.node_dir(node_number)
                .to_string_lossy()
                .into_owned()
                .into(),
        );
        table.insert("name".into(), node_name(node_number).into());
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
        let mut storage = Table::new();
        storage.insert("disk_reserve_percent".into(), DISK_RESERVE_PERCENT.into());
        if let Some(mib) = self.storage_memory_mib {
            storage.insert("memory_bytes".into(), (i64::from(mib) << 20).into());
        }
        table.insert("storage".into(), storage.into());
        table
    }

    pub(crate) fn node_dir(&self, node_number: u16) -> PathBuf {
        self.data_dir.join(node_name(node_number))
    }
}

/// Returns the name of the node with the given number.
pub(crate) fn node_name(node_number: u16) -> String {
    format!("node-{node_number}")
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

    fn render_config(config: Config, node_number: u16) -> String {
        let overrides = config.overrides(node_number);
        config
            .render(node_number, &overrides)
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
            [storage]
            disk_reserve_percent = 0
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
            .toml(
                "log = \"json\"\n[limits]\nqueue_entries = 9\nqueue_bytes = 7\n[cluster]\nshards \
                 = 4",
            )
            .node(1, overrides);
        let first = render_config(config.clone(), 1);
        let second = render_config(config, 2);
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
        let first = render_config(config.clone(), 1);
        let second = render_config(config, 2);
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
