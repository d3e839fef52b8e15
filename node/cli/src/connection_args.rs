//! Arguments that several commands share: servers, credentials and admin token.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{env, fs};

use phonenumber::Mode;
use roost_admin_client::Admin;
use roost_base::app_ids;
use roost_base::types::{UserId, validate_device_name};
use roost_client::{AccountClient, Accounts, Credentials, Options, Trust};
use roost_server::node::{ADMIN_SERVERS_FILE, SECRET_FILE};

use crate::exit_code::{Exit, Failure};

/// Where `roost dev` serves clients.
const DEV_SERVERS: [&str; 3] = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
/// Where a node serves administrators by default.
const ADMIN_SERVER: &str = "127.0.0.1:7650";
/// Where `roost dev` leaves the admin token.
const DEV_TOKEN: &str = ".roost/admin.token";
/// Where `roost dev --tls` leaves its certificate.
const DEV_CERTIFICATE: &str = ".roost/tls.crt";

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ServerArgs {
    /// Servers to use, each host:port, separated by commas [default: 127.0.0.1:7401, 7402 and 7403, as `roost dev` opens them].
    /// The commands for administrators use the nodes' ports for administrators [default: those that are listed beside the
    /// admin token], and ignore ROOST_SERVER.
    #[arg(
        long,
        global = true,
        env = "ROOST_SERVER",
        value_name = "SERVER",
        value_delimiter = ','
    )]
    pub(crate) server: Vec<String>,
    /// Connect with TLS, and trust only the certificates and authorities in this PEM file. If the file does not exist, servers
    /// on this host are used without TLS. [default: without --server .roost/tls.crt in the current directory, which
    /// `roost dev --tls` writes; with --server the system's authorities, and TLS only for servers that begin with https://]
    #[arg(long, global = true, env = "ROOST_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Where credentials are kept, as DIR/PHONE/DEVICE.json [default: the user's config directory].
    #[arg(long, global = true, value_name = "DIR")]
    credentials: Option<PathBuf>,
}

impl ServerArgs {
    /// The servers to use, and which of their certificates to trust.
    pub(crate) fn servers(&self) -> (Vec<String>, Trust) {
        let explicit = self.server.iter().map(|server| server.trim().to_owned());
        let mut servers: Vec<String> = explicit.filter(|server| !server.is_empty()).collect();
        let mut ca = self.ca.clone();
        if servers.is_empty() {
            servers = DEV_SERVERS.map(str::to_owned).to_vec();
            ca = ca.or_else(|| Some(PathBuf::from(DEV_CERTIFICATE)));
        }
        let all_local = servers.iter().all(|server| is_loopback(server));
        // A file in a directory that cannot be searched may exist, so it does not turn TLS off.
        let is_missing = |file: &PathBuf| matches!(file.try_exists(), Ok(false));
        let Some(ca) = ca.filter(|file| !all_local || !is_missing(file)) else {
            return (servers, Trust::System);
        };
        // An address without a scheme would mean no encryption.
        for server in servers.iter_mut().filter(|server| !server.contains("://")) {
            server.insert_str(0, "https://");
        }
        (servers, Trust::File(ca))
    }

    pub(crate) fn credentials_dir(&self) -> Result<PathBuf, Failure> {
        if let Some(dir) = &self.credentials {
            return Ok(dir.clone());
        }
        let env_var = |name| env::var_os(name).filter(|value| !value.is_empty());
        env_var("XDG_CONFIG_HOME")
            .map(PathBuf::from)
            .or_else(|| env_var("HOME").map(|home| PathBuf::from(home).join(".config")))
            .map(|config| config.join("roost"))
            .ok_or_else(|| Failure::usage("there is no home directory: use --credentials DIR"))
    }

    /// These options as they were given, for a command that another command prints. Begins with a space if there are any.
    pub(crate) fn format_flags(&self) -> String {
        let mut text = String::new();
        if !self.server.is_empty() {
            text += &format!(" --server {}", self.server.join(","));
        }
        for (name, path) in [("ca", &self.ca), ("credentials", &self.credentials)] {
            if let Some(path) = path {
                text += &format!(" --{name} {}", path.display());
            }
        }
        text
    }

    /// A client of the accounts service.
    pub(crate) fn accounts(&self) -> Result<Accounts, Failure> {
        let (servers, trust) = self.servers();
        Ok(Accounts::new(servers)?.trust(trust))
    }

    /// The client for an account's own settings, with the credentials of this device.
    pub(crate) fn account_client(&self, identity: &Identity) -> Result<AccountClient, Failure> {
        Ok(self.accounts()?.login(&self.load_credentials(identity)?)?)
    }

    fn load_credentials(&self, identity: &Identity) -> Result<Credentials, Failure> {
        let (dir, user) = (self.credentials_dir()?, identity.user.as_str());
        Ok(Credentials::load(&dir, user, identity.device.as_deref())?)
    }

    /// The options of a client that logs in as `who`, for sending only.
    pub(crate) fn client(&self, identity: &Identity) -> Result<Options, Failure> {
        let credentials = self.load_credentials(identity)?;
        let (servers, trust) = self.servers();
        Ok(Options {
            trust,
            user_agent: concat!("roost-cli/", env!("CARGO_PKG_VERSION")).to_owned(),
            ..Options::new(servers, credentials)
        })
    }
}

/// Whether a server, with or without a scheme, is on this host.
fn is_loopback(server: &str) -> bool {
    let address = server.rsplit("://").next().unwrap_or_default();
    let address = address.parse::<SocketAddr>();
    address.is_ok_and(|address| address.ip().is_loopback())
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AdminArgs {
    /// File with the admin token. Nodes and `roost dev` write it to their data directories.
    #[arg(
        long,
        value_name = "FILE",
        env = "ROOST_ADMIN_TOKEN_FILE",
        default_value = DEV_TOKEN
    )]
    admin_token: PathBuf,
}

impl AdminArgs {
    /// The file with the cluster's secret.
    pub(crate) fn secret_file(&self) -> PathBuf {
        self.admin_token.with_file_name(SECRET_FILE)
    }

    /// A client for `--server`, for `ROOST_ADMIN_SERVER`, or for the servers that are listed beside the token.
    pub(crate) fn admin(&self, server: &ServerArgs) -> Result<Admin, Failure> {
        let file = &self.admin_token;
        let token = fs::read_to_string(file).map_err(|error| {
            Failure::new(
                Exit::Credentials,
                format!(
                    "no admin token in {}: {error}; use --admin-token FILE (it is admin.token in a node's data directory)",
                    file.display()
                ),
            )
        })?;
        let listed = || fs::read_to_string(file.with_file_name(ADMIN_SERVERS_FILE)).ok();
        let servers = if server.server.is_empty() {
            env::var("ROOST_ADMIN_SERVER").ok().or_else(listed)
        } else {
            Some(server.server.join(","))
        };
        let servers = servers.as_deref().unwrap_or(ADMIN_SERVER);
        let servers = servers.split([',', '\n']).map(str::trim);
        let servers = servers.filter(|server| !server.is_empty());
        Ok(Admin::new(
            servers.map(str::to_owned).collect(),
            token.trim(),
        )?)
    }
}

/// `PHONE` or `PHONE/DEVICE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) user: UserId,
    pub(crate) device: Option<String>,
}

/// The account that a command changes.
#[derive(Debug, clap::Args)]
pub(crate) struct IdentityArgs {
    /// Your account. DEVICE may be left out if the account has only one device here.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    pub(crate) who: Identity,
}

impl std::str::FromStr for Identity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (user, device) = match text.split_once('/') {
            Some((_, "")) => return Err("the device's name is missing after '/'".to_owned()),
            Some((user, device)) => (user, Some(device.to_owned())),
            None => (text, None),
        };
        Ok(Self {
            user: parse_user(user)?,
            device,
        })
    }
}

/// A service's name, `user:ID` or `group:ID` of an app, or a phone number with country code. Spaces, brackets and dashes in a number are ignored, and so is the
/// zero in "+49 (0)151 ...". The server reads numbers in the same way.
pub(crate) fn parse_user(text: &str) -> Result<UserId, String> {
    let text = text.trim();
    if text.contains(':') {
        return app_ids::parse(text).map_err(|error| error.to_string());
    }
    let is_number = text.starts_with('+');
    let number = is_number.then(|| phonenumber::parse(None, text).ok());
    let number = number
        .flatten()
        .filter(|number| number.extension().is_none());
    let user = number.map(|number| number.format().mode(Mode::E164).to_string());
    UserId::parse(user.as_deref().unwrap_or(text)).map_err(|error| error.to_string())
}

pub(crate) fn parse_device(text: &str) -> Result<String, String> {
    match validate_device_name(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) fn parse_duration(text: &str) -> Result<std::time::Duration, String> {
    humantime::parse_duration(text).map_err(|error| format!("{error}; for example 10s, 5m or 30d"))
}
