//! A node's settings. Flags override environment variables, which override the TOML file, which overrides the defaults.
//!
//! An unknown key, a value of the wrong type or a value outside its range is an error that names the key. So a node that starts
//! runs with the settings as written. In the environment, `ROOST_RAFT__ELECTION_TIMEOUT_MS=500` sets `raft.election_timeout_ms`, and
//! `ROOST__NAME=a` the top-level `name`. A variable whose name differs from these only in its underscores is an error. Other
//! variables without a double underscore (`ROOST_SERVER`, and those that Kubernetes sets for a Service named roost) are ignored.

mod derived;
mod memory;
mod reload;
mod settings;
mod validate;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use ipnet::IpNet;
pub use reload::{RELOADABLE_SETTINGS, ReloadOutcome};
use reqwest::Url;
pub use settings::{
    Advertise, App, Cluster, Config, Documentation, Forwarding, Listen, Log, LogFormat, Media,
    Proxy, Push, Queue, Raft, Session, Sms, SmsProvider, Storage, Tls, Token, Web, Xmpp,
};
use toml::{Table, Value};
pub use validate::is_loopback;

/// An error in a config.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the config file {}: {source}", path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The file is not valid TOML, or has an unknown key or a value of the wrong type.
    #[error("config file {}: {}", path.display(), one_line(source))]
    File {
        /// The path of the file.
        path: PathBuf,
        /// Names the key and its line.
        source: Box<toml::de::Error>,
    },
    /// A variable or flag names a setting that does not exist.
    #[error("{origin}: there is no setting {key}; `roost node --dump-config` lists them all")]
    UnknownKey {
        /// The variable or flag.
        origin: String,
        /// The key that does not exist.
        key: String,
    },
    /// The name of a variable differs from a setting's variable only in its underscores.
    #[error("{variable} sets nothing: the variable for this setting is {right}")]
    MisspelledVariable {
        /// The variable's name as written.
        variable: String,
        /// The correct name.
        right: String,
    },
    /// A variable or flag holds a value of the wrong type.
    #[error("{origin}: wrong type: {key} is {expected}")]
    WrongType {
        /// The variable or flag.
        origin: String,
        /// The setting.
        key: String,
        /// The type that the setting takes.
        expected: &'static str,
    },
    /// A flag is not `key=value`.
    #[error("--set takes key=value, for example --set raft.election_timeout_ms=500")]
    MalformedFlag,
    /// All sources were read, but the merged values are not a valid config.
    #[error("config: {}", one_line(.0))]
    Invalid(#[source] Box<toml::de::Error>),
    /// A number is outside its range.
    #[error("config: {key} = {value} is out of range, which is {min} to {max}")]
    OutOfRange {
        /// The setting.
        key: String,
        /// The value that was given.
        value: String,
        /// The smallest allowed value.
        min: String,
        /// The largest allowed value.
        max: String,
    },
    /// The settings that a running node has read again name another data directory.
    #[error("config: data_dir differs from that of the running node; is the file complete?")]
    DataDirChanged,
    /// On a reload, the file ends in the middle of a line.
    #[error("config: the file does not end with a newline; is it complete?")]
    Unterminated,
    /// On a reload, limits that the node was given are no longer set.
    #[error(
        "config: the file no longer sets {}; is it complete? To return to a default, set it explicitly",
        .0.join(", ")
    )]
    Omitted(Vec<&'static str>),
    /// A setting differs from what was fixed when the cluster was created.
    #[error(
        "config: {key} is {value}, but the cluster was created with {fixed}, and that cannot be changed"
    )]
    Immutable {
        /// The setting.
        key: &'static str,
        /// The value that was given.
        value: u32,
        /// The cluster's value.
        fixed: u32,
    },
    /// A setting does not fit the others.
    #[error("config: {key} {problem}")]
    Rejected {
        /// The setting.
        key: &'static str,
        /// The reason, and how to correct it.
        problem: &'static str,
    },
}

impl Config {
    /// Loads a config. `flags` (`key=value`) override `environment` (all variables of the process), which overrides
    /// `file`, which overrides the defaults.
    ///
    /// # Errors
    /// The first error, with its place. All of them are usage errors: exit code 64.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: impl IntoIterator<Item = String>,
    ) -> Result<Self, Error> {
        let text = file.map(read_file).transpose()?;
        let explicit = explicit_settings(file.zip(text.as_deref()), environment, flags)?;
        Self::with_defaults(explicit)
    }

    /// Completes the given settings with the defaults, and validates the result.
    fn with_defaults(explicit: Table) -> Result<Self, Error> {
        let mut table = defaults();
        merge(&mut table, explicit);
        let config: Self = table
            .try_into()
            .map_err(|error| Error::Invalid(Box::new(error)))?;
        config.validate()?;
        Ok(config)
    }

    /// The whole config as a TOML file, including the cluster's tokens.
    #[must_use]
    pub fn dump(&self) -> String {
        toml::to_string_pretty(self)
            .expect("every setting is text, a number in range, or a list of text")
    }

    /// The address that other nodes use for this node.
    #[must_use]
    pub fn advertised_peer(&self) -> String {
        advertised_address(&self.advertise.peer, self.listen.peer)
    }

    /// The address that clients are given for this node; empty if there is none.
    #[must_use]
    pub fn advertised_client(&self) -> String {
        // Clients of a proxy cannot reach the listen address, and must not bypass the proxy.
        let is_hidden =
            self.listen.client.ip().is_unspecified() || self.proxy.client != Forwarding::Off;
        if self.advertise.client.is_empty() && is_hidden {
            return String::new();
        }
        advertised_address(&self.advertise.client, self.listen.client)
    }

    /// Where people reach the port for browsers, without a slash at the end.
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
        let (web, domain) = (self.listen.web, &self.xmpp.domain);
        if web.ip().is_unspecified() {
            format!("{scheme}://{domain}:{}", web.port())
        } else {
            format!("{scheme}://{web}")
        }
    }

    /// The address that browsers are given for this node; empty if there is none.
    #[must_use]
    pub fn advertised_web(&self) -> String {
        if self.web.url.is_empty() && self.listen.web.ip().is_unspecified() {
            String::new()
        } else {
            self.web_url()
        }
    }

    /// Peer addresses of all founding nodes, always including this one.
    #[must_use]
    pub fn bootstrap_nodes(&self) -> Vec<String> {
        match self.cluster.initial_nodes.as_slice() {
            [] => vec![self.advertised_peer()],
            nodes => nodes.to_vec(),
        }
    }

    /// The address at which clients beyond loopback are served without encryption. Status and log warn about it.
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

    /// Returns `listen.xmpps` if that port is open: the node or a proxy terminates its TLS.
    #[must_use]
    pub fn xmpps(&self) -> Option<SocketAddr> {
        let has_certificate = !self.tls.certificate.as_os_str().is_empty();
        (has_certificate || self.proxy.xmpps != Forwarding::Off).then_some(self.listen.xmpps)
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
    /// When an entry is neither an IP address nor a CIDR range.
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
    Table::try_from(Config::default()).expect("every default is text, a number in range, or a list")
}

/// Returns the settings that are set explicitly. `file` is the config file's path and text.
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
        check_underscores(&name, &variables)?;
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

/// Parses the config file. It is first checked on its own, so that an error names the line.
fn parse_file(path: &Path, text: &str) -> Result<Table, Error> {
    let to_error = |source| Error::File {
        path: path.to_owned(),
        source: Box::new(source),
    };
    toml::from_str::<Config>(text).map_err(to_error)?;
    toml::from_str(text).map_err(to_error)
}

/// The names of all settings' environment variables.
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

/// Rejects a variable with wrong underscores, such as `ROOST_DATA_DIR` for `ROOST__DATA_DIR`.
fn check_underscores(name: &str, variables: &[String]) -> Result<(), Error> {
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
        Some(right) => Err(Error::MisspelledVariable {
            variable: name.to_owned(),
            right: right.clone(),
        }),
        None => Ok(()),
    }
}

/// The setting that a variable names, if it names one.
fn variable_path(name: &str) -> Option<Vec<String>> {
    let rest = name.strip_prefix("ROOST_")?;
    // `ROOST__NAME`: the empty section is the top level.
    let rest = match rest.strip_prefix('_') {
        Some(top_level) => top_level,
        None if rest.contains("__") => rest,
        None => return None,
    };
    Some(rest.split("__").map(str::to_ascii_lowercase).collect())
}

/// Sets one value in the table. The type comes from the default, so that a token of digits stays text.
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
    let (mut table, mut defaults) = (table, defaults);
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
        Value::Integer(_) => text
            .parse()
            .map(Value::Integer)
            .map_err(|_| "a whole number"),
        Value::Boolean(_) => text
            .parse()
            .map(Value::Boolean)
            .map_err(|_| "true or false"),
        Value::Array(_) => parse_list(text).ok_or("a list like a,b or [\"a\", \"b\"]"),
        Value::Table(_) => Err("a section: set one of its keys"),
        Value::Float(_) | Value::Datetime(_) => Err("of a type that settings do not use"),
    }
}

/// A list, either separated by commas or in TOML syntax.
fn parse_list(text: &str) -> Option<Value> {
    let text = text.trim();
    // Both brackets are checked, because `[::1]:7500` is an address.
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

/// Merges `extra` into `table`: tables are merged, all other values are replaced.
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

/// Joins a TOML error into one line, without the drawing of the source line.
fn one_line(error: &toml::de::Error) -> String {
    let text = error.to_string();
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('|'));
    lines.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests;
