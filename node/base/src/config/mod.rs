//! Node configuration. In order of precedence: flags, environment variables, the TOML file,
//! defaults.
//!
//! An unknown key, a value of the wrong type, or an out-of-range value is an error that names the
//! key, so a node never silently ignores a setting. In the environment,
//! `ROOST_RAFT__ELECTION_TIMEOUT_MS=500` sets `raft.election_timeout_ms`, and `ROOST__NAME=a` sets
//! the top-level `name`. A variable whose name differs from a valid name only in its underscores is
//! an error. Other variables without a double underscore (`ROOST_SERVER`, and those that Kubernetes
//! sets for a Service named roost) are ignored.

mod derived;
mod ice_url;
mod memory_defaults;
mod reload;
mod settings;
mod validate;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

pub use ice_url::IceUrl;
use ipnet::IpNet;
pub use reload::{RELOADABLE_SETTINGS, ReloadOutcome};
use reqwest::Url;
pub use settings::{
    Advertise, App, BODY_BYTES_MAX, BeforeSend, Calls, Cluster, Config, Documentation, Forwarding,
    HookFailure, Listen, Log, LogFormat, Media, Proxy, Push, Queue, Raft, Session, Sms,
    SmsProvider, Storage, Tls, Token, Web, Xmpp,
};
use toml::{Table, Value};
pub use validate::is_loopback;

/// A configuration error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("failed to read the config file {}: {source}", path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is not valid TOML, or has an unknown key or a value of the wrong type.
    #[error("config file {}: {}", path.display(), format_toml_error(source))]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The parse error, which includes the key and line.
        source: Box<toml::de::Error>,
    },
    /// A variable or flag refers to an unknown setting.
    #[error("{origin}: unknown setting {key}; run `roost node --dump-config` to list all settings")]
    UnknownKey {
        /// The variable or flag.
        origin: String,
        /// The unknown key.
        key: String,
    },
    /// A variable name differs from a valid one only in its underscores.
    #[error("unknown variable {variable}: the correct name is {correct_name}")]
    MisspelledVariable {
        /// The variable name as given.
        variable: String,
        /// The correct name.
        correct_name: String,
    },
    /// A variable or flag has a value of the wrong type.
    #[error("{origin}: wrong type: {key} must be {expected}")]
    WrongType {
        /// The variable or flag.
        origin: String,
        /// The setting.
        key: String,
        /// Description of the expected type.
        expected: &'static str,
    },
    /// A flag is not of the form `key=value`.
    #[error("--set expects key=value, for example --set raft.election_timeout_ms=500")]
    MalformedFlag,
    /// All sources were read, but the merged values are not a valid config.
    #[error("config: {}", format_toml_error(.0))]
    Invalid(#[source] Box<toml::de::Error>),
    /// A number is out of range.
    #[error("config: {key} = {value} is out of range; expected {min} to {max}")]
    OutOfRange {
        /// The setting.
        key: String,
        /// The given value.
        value: String,
        /// The minimum allowed value.
        min: String,
        /// The maximum allowed value.
        max: String,
    },
    /// On reload, the new settings specify a different data directory.
    #[error("config: data_dir differs from the running node's; check that the file is complete")]
    DataDirChanged,
    /// On reload, the file ends in the middle of a line.
    #[error("config: the file does not end with a newline; check that it is complete")]
    Unterminated,
    /// On reload, limits that were previously set are missing.
    #[error(
        "config: the file no longer sets {}; check that it is complete. To return to a default, \
         set it explicitly",
        .0.join(", ")
    )]
    Omitted(Vec<&'static str>),
    /// `cluster.shards` was raised after bootstrap.
    #[error(
        "config: cluster.shards is {value}, but the cluster has only {shards}; remove the \
         setting, and add shards with `roost shard double`"
    )]
    Shards {
        /// The given value.
        value: u32,
        /// The cluster's shard count.
        shards: u32,
    },
    /// A setting differs from the value fixed at bootstrap.
    #[error(
        "config: {key} is {value}, but the cluster was created with {fixed}, and that cannot be \
         changed"
    )]
    Immutable {
        /// The setting.
        key: &'static str,
        /// The given value.
        value: u32,
        /// The cluster's value.
        fixed: u32,
    },
    /// A setting is invalid or conflicts with another setting.
    #[error("config: {key} {problem}")]
    Rejected {
        /// The setting.
        key: &'static str,
        /// The problem and how to fix it.
        problem: &'static str,
    },
}

impl Config {
    /// Loads the config. `flags` (`key=value`) override `environment` (all environment variables of
    /// the process), which overrides `file`, which overrides the defaults.
    ///
    /// # Errors
    /// Returns the first error, including where the setting came from. All errors are usage errors
    /// (exit code 64).
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: impl IntoIterator<Item = String>,
    ) -> Result<Self, Error> {
        let text = file.map(read_file).transpose()?;
        let explicit_table = explicit_settings(file.zip(text.as_deref()), environment, flags)?;
        Self::with_defaults(explicit_table)
    }

    /// Fills in defaults for the settings that are not in `explicit_table`, and validates the
    /// result.
    fn with_defaults(explicit_table: Table) -> Result<Self, Error> {
        let mut table = defaults();
        merge(&mut table, explicit_table);
        let config: Self = table
            .try_into()
            .map_err(|error| Error::Invalid(Box::new(error)))?;
        config.validate()?;
        Ok(config)
    }

    /// Serializes the entire config as TOML, including the cluster's tokens.
    #[must_use]
    pub fn dump(&self) -> String {
        toml::to_string_pretty(self)
            .expect("every setting is a string, a number in range, or a list of strings")
    }

    /// Returns the address that peers use to reach this node.
    #[must_use]
    pub fn advertised_peer(&self) -> String {
        advertised_address(&self.advertise.peer, self.listen.peer)
    }

    /// Returns the address advertised to clients; empty if there is none.
    #[must_use]
    pub fn advertised_client(&self) -> String {
        // Clients behind a proxy cannot reach the listen address, and must not bypass the proxy.
        let is_hidden =
            self.listen.client.ip().is_unspecified() || self.proxy.client != Forwarding::Off;
        if self.advertise.client.is_empty() && is_hidden {
            return String::new();
        }
        advertised_address(&self.advertise.client, self.listen.client)
    }

    /// Returns the public URL of the web port, without a trailing slash.
    #[must_use]
    pub fn web_url(&self) -> String {
        if let Ok(url) = Url::parse(&self.web.url) {
            return url.as_str().trim_end_matches('/').to_owned();
        }
        let scheme = if self.tls.certificate.as_os_str().is_empty() {
            "http"
        } else {
            "https"
        };
        let web = self.listen.web;
        let domain = &self.xmpp.domain;
        if web.ip().is_unspecified() {
            format!("{scheme}://{domain}:{}", web.port())
        } else {
            format!("{scheme}://{web}")
        }
    }

    /// Returns the URL advertised to browsers; empty if there is none.
    #[must_use]
    pub fn advertised_web(&self) -> String {
        if self.web.url.is_empty() && self.listen.web.ip().is_unspecified() {
            String::new()
        } else {
            self.web_url()
        }
    }

    /// Returns the peer addresses of all bootstrap nodes, always including this one.
    #[must_use]
    pub fn bootstrap_nodes(&self) -> Vec<String> {
        match self.cluster.initial_nodes.as_slice() {
            [] => vec![self.advertised_peer()],
            nodes => nodes.to_vec(),
        }
    }

    /// Returns a non-loopback address that serves clients without TLS, if any. The status output
    /// and the log warn about such a listener.
    #[must_use]
    pub fn plaintext_listener(&self) -> Option<SocketAddr> {
        let Listen {
            client, web, xmpp, ..
        } = self.listen;
        let is_exposed = |address: &SocketAddr| !address.ip().is_loopback();
        let exposed = [client, web, xmpp]
            .into_iter()
            .chain(self.xmpps())
            .find(is_exposed);
        exposed.filter(|_| self.tls.certificate.as_os_str().is_empty())
    }

    /// Returns `listen.xmpps` if that port is enabled. It is enabled only if the node or a proxy
    /// terminates TLS.
    #[must_use]
    pub fn xmpps(&self) -> Option<SocketAddr> {
        let has_certificate = !self.tls.certificate.as_os_str().is_empty();
        (has_certificate || self.proxy.xmpps != Forwarding::Off).then_some(self.listen.xmpps)
    }
}

impl Raft {
    /// Returns the time that any call to a node is given, whatever its caller asked for. It fits
    /// five round trips, which is enough to find a shard's leader and commit a command.
    #[must_use]
    pub fn call_timeout_min(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms / 2)
    }

    /// Adapts a wait that is not a call to the network. `timeout` must suit round trips of up to
    /// 100 ms, which corresponds to an election timeout of 1 s. Above that, it grows in proportion.
    #[must_use]
    pub fn scale(&self, timeout: Duration) -> Duration {
        timeout.mul_f64((self.election_timeout_ms as f64 / 1000.0).max(1.0))
    }
}

impl Web {
    /// Returns the path of `url` without a trailing slash: `/chat`, or empty at the root.
    #[must_use]
    pub fn base_path(&self) -> String {
        let path = |url: Url| url.path().trim_end_matches('/').to_owned();
        Url::parse(&self.url).map(path).unwrap_or_default()
    }
}

impl Proxy {
    /// Parses `trusted`.
    ///
    /// # Errors
    /// Fails if an entry is neither an IP address nor a CIDR range.
    pub fn trusted_networks(&self) -> Result<Vec<IpNet>, Error> {
        let parse = |text: &String| {
            let network = text
                .parse()
                .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
            network.map_err(|_| Error::Rejected {
                key: "proxy.trusted",
                problem: "must be a list of IP addresses or CIDR ranges, such as 10.0.0.0/24",
            })
        };
        self.trusted.iter().map(parse).collect()
    }
}

fn advertised_address(text: &str, listen: SocketAddr) -> String {
    if text.is_empty() {
        listen.to_string()
    } else {
        text.to_owned()
    }
}

fn defaults() -> Table {
    Table::try_from(Config::default())
        .expect("every default is a string, a number in range, or a list")
}

/// Returns the settings that were set explicitly. `file` is the config file's path and content.
fn explicit_settings(
    file: Option<(&Path, &str)>,
    environment: impl IntoIterator<Item = (String, String)>,
    flags: impl IntoIterator<Item = String>,
) -> Result<Table, Error> {
    let defaults = defaults();
    let file = file.map(|(path, text)| parse_file(path, text));
    let mut table = file.transpose()?.unwrap_or_default();
    let variables = variable_names(&defaults);
    for (name, text) in environment {
        validate_underscores(&name, &variables)?;
        if let Some(path) = variable_path(&name) {
            set_value(&mut table, &defaults, &name, &path, &text)?;
        }
    }
    for flag in flags {
        let (key, text) = flag.split_once('=').ok_or(Error::MalformedFlag)?;
        let path: Vec<String> = key.trim().split('.').map(str::to_owned).collect();
        set_value(&mut table, &defaults, "--set", &path, text.trim())?;
    }
    Ok(table)
}

fn read_file(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(|source| Error::Unreadable {
        path: path.to_owned(),
        source,
    })
}

/// Parses the config file. It is first validated on its own, so that errors include the line
/// number.
fn parse_file(path: &Path, text: &str) -> Result<Table, Error> {
    let to_error = |source| Error::File {
        path: path.to_owned(),
        source: Box::new(source),
    };
    toml::from_str::<Config>(text).map_err(to_error)?;
    toml::from_str(text).map_err(to_error)
}

/// Returns the environment variable names of all settings.
fn variable_names(defaults: &Table) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in defaults {
        match value {
            Value::Table(section) => {
                names.extend(section.keys().map(|field| format!("ROOST_{key}__{field}")));
            }
            _ => names.push(format!("ROOST__{key}")),
        }
    }
    names.iter().map(|name| name.to_ascii_uppercase()).collect()
}

/// Rejects a variable with misplaced or missing underscores, such as `ROOST_DATA_DIR` for
/// `ROOST__DATA_DIR`.
fn validate_underscores(name: &str, variables: &[String]) -> Result<(), Error> {
    let words = |name: &str| {
        let words = name.split('_').filter(|word| !word.is_empty());
        words.map(str::to_owned).collect::<Vec<_>>()
    };
    if !name.starts_with("ROOST_") || variables.iter().any(|variable| variable == name) {
        return Ok(());
    }
    let name_words = words(name);
    match variables
        .iter()
        .find(|variable| words(variable) == name_words)
    {
        Some(correct_name) => Err(Error::MisspelledVariable {
            variable: name.to_owned(),
            correct_name: correct_name.clone(),
        }),
        None => Ok(()),
    }
}

/// Returns the path of the setting that a variable refers to, if any.
fn variable_path(name: &str) -> Option<Vec<String>> {
    let rest = name.strip_prefix("ROOST_")?;
    // In `ROOST__NAME`, the empty section name denotes the top level.
    let rest = match rest.strip_prefix('_') {
        Some(top_level) => top_level,
        None if rest.contains("__") => rest,
        None => return None,
    };
    Some(rest.split("__").map(str::to_ascii_lowercase).collect())
}

/// Sets one value in the table. The type is taken from the default, so that an all-digit token
/// remains a string.
fn set_value(
    table: &mut Table,
    defaults: &Table,
    origin: &str,
    path: &[String],
    text: &str,
) -> Result<(), Error> {
    let unknown = || Error::UnknownKey {
        origin: origin.to_owned(),
        key: path.join("."),
    };
    let (field, sections) = path.split_last().ok_or_else(unknown)?;
    let mut table = table;
    let mut defaults = defaults;
    for section in sections {
        defaults = defaults
            .get(section)
            .and_then(Value::as_table)
            .ok_or_else(unknown)?;
        table = table
            .entry(section)
            .or_insert_with(|| Value::Table(Table::new()))
            .as_table_mut()
            .ok_or_else(unknown)?;
    }
    let default = defaults.get(field).ok_or_else(unknown)?;
    let value = parse_value(text, default).map_err(|expected| Error::WrongType {
        origin: origin.to_owned(),
        key: path.join("."),
        expected,
    })?;
    table.insert(field.clone(), value);
    Ok(())
}

/// Parses a value of the default's type. The error describes the expected type.
fn parse_value(text: &str, default: &Value) -> Result<Value, &'static str> {
    match default {
        Value::String(_) => Ok(Value::String(text.to_owned())),
        Value::Integer(_) => text.parse().map(Value::Integer).map_err(|_| "an integer"),
        Value::Boolean(_) => text
            .parse()
            .map(Value::Boolean)
            .map_err(|_| "true or false"),
        Value::Array(_) => parse_list(text).ok_or("a list such as a,b or [\"a\", \"b\"]"),
        Value::Table(_) => Err("set one key at a time, because it is a section"),
        Value::Float(_) | Value::Datetime(_) => {
            Err("set in the config file, because its type is not supported here")
        }
    }
}

/// Parses a list that is either comma-separated or in TOML syntax.
fn parse_list(text: &str) -> Option<Value> {
    let text = text.trim();
    // Check for both brackets, because an address such as `[::1]:7500` also starts with one.
    if text.starts_with('[') && text.ends_with(']') {
        let list: Value = toml::from_str::<Table>(&format!("list = {text}"))
            .ok()?
            .remove("list")?;
        let all_strings = list.as_array()?.iter().all(Value::is_str);
        return all_strings.then_some(list);
    }
    let items = text.split(',').map(str::trim);
    let items = items.filter(|item| !item.is_empty()).map(Value::from);
    Some(Value::Array(items.collect()))
}

/// Merges `overrides` into `table`. Tables are merged recursively; all other values are replaced.
fn merge(table: &mut Table, overrides: Table) {
    for (key, value) in overrides {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(overrides)) => merge(inner, overrides),
            (_, value) => {
                table.insert(key, value);
            }
        }
    }
}

/// Formats a TOML error on one line, without the source snippet.
fn format_toml_error(error: &toml::de::Error) -> String {
    let text = error.to_string();
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('|'));
    lines.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests;
