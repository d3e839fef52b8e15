//! Arguments shared by several commands: servers, credentials and the admin token.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{env, fs};

use phonenumber::Mode;
use roost_admin_client::Admin;
use roost_base::app_id_mapping;
use roost_base::ids::{UserId, validate_device_name};
use roost_client::{AccountClient, Accounts, Credentials, Options, Trust};
use roost_server::node::{ADMIN_SERVERS_FILE, SECRET_FILE};

use crate::exit_code::{Exit, Failure};

/// Client addresses of `roost dev`.
const DEV_SERVERS: [&str; 3] = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
/// Default admin address of a node.
const ADMIN_SERVER: &str = "127.0.0.1:7650";
/// Path of the admin token written by `roost dev`.
const DEV_TOKEN: &str = ".roost/admin.token";
/// Path of the certificate written by `roost dev --tls`.
const DEV_CERTIFICATE: &str = ".roost/tls.crt";

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ServerArgs {
    /// Comma-separated list of servers, as host:port [default: 127.0.0.1:7401, 7402 and 7403, the
    /// ports of `roost dev`]. Admin commands use the nodes' admin ports instead [default: the
    /// addresses saved next to the admin token file] and ignore ROOST_SERVER.
    #[arg(
        long,
        global = true,
        env = "ROOST_SERVER",
        value_name = "SERVER",
        value_delimiter = ','
    )]
    pub(crate) server: Vec<String>,
    /// Connect over TLS, trusting only the certificates and CAs in this PEM file. If the file does
    /// not exist, connections to local servers do not use TLS. [default: without --server,
    /// .roost/tls.crt in the current directory, as written by `roost dev --tls`; with --server, the
    /// system CAs, and TLS only for https:// servers]
    #[arg(long, global = true, env = "ROOST_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Directory for credentials, stored as DIR/PHONE/DEVICE.json [default: the user's config
    /// directory].
    #[arg(long, global = true, value_name = "DIR")]
    credentials: Option<PathBuf>,
}

impl ServerArgs {
    /// Returns the servers to connect to and the certificates to trust.
    pub(crate) fn servers(&self) -> (Vec<String>, Trust) {
        let explicit_servers = self.server.iter().map(|server| server.trim().to_owned());
        let mut servers: Vec<String> = explicit_servers
            .filter(|server| !server.is_empty())
            .collect();
        let mut ca = self.ca.clone();
        if servers.is_empty() {
            servers = DEV_SERVERS.map(str::to_owned).to_vec();
            ca = ca.or_else(|| Some(PathBuf::from(DEV_CERTIFICATE)));
        }
        let all_local = servers.iter().all(|server| is_loopback(server));
        // A file in an inaccessible directory may still exist, so a permission error does not
        // disable TLS.
        let is_missing = |file: &PathBuf| matches!(file.try_exists(), Ok(false));
        let Some(ca) = ca.filter(|file| !all_local || !is_missing(file)) else {
            return (servers, Trust::System);
        };
        // An address without a scheme would connect without TLS.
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
            .ok_or_else(|| {
                Failure::usage("cannot determine the home directory: use --credentials DIR")
            })
    }

    /// Formats these options as command-line flags, for use in a suggested command. The result
    /// starts with a space unless it is empty.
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

    /// Returns a client for the accounts service.
    pub(crate) fn accounts(&self) -> Result<Accounts, Failure> {
        let (servers, trust) = self.servers();
        Ok(Accounts::new(servers)?.trust(trust))
    }

    /// Returns a client for managing the account, authenticated as this device.
    pub(crate) fn account_client(&self, identity: &Identity) -> Result<AccountClient, Failure> {
        Ok(self.accounts()?.login(&self.load_credentials(identity)?)?)
    }

    fn load_credentials(&self, identity: &Identity) -> Result<Credentials, Failure> {
        let dir = self.credentials_dir()?;
        let user = identity.user.as_str();
        Ok(Credentials::load(&dir, user, identity.device.as_deref())?)
    }

    /// Returns the options for a send-only client that logs in as `identity`.
    pub(crate) fn client_options(&self, identity: &Identity) -> Result<Options, Failure> {
        let credentials = self.load_credentials(identity)?;
        let (servers, trust) = self.servers();
        Ok(Options {
            trust,
            user_agent: concat!("roost-cli/", env!("CARGO_PKG_VERSION")).to_owned(),
            ..Options::new(servers, credentials)
        })
    }
}

/// Whether a server address, with or without a scheme, is a loopback address.
fn is_loopback(server: &str) -> bool {
    let address = server.rsplit("://").next().unwrap_or_default();
    let address = address.parse::<SocketAddr>();
    address.is_ok_and(|address| address.ip().is_loopback())
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AdminArgs {
    /// File containing the admin token. Nodes and `roost dev` write it to their data directories.
    #[arg(
        long,
        value_name = "FILE",
        env = "ROOST_ADMIN_TOKEN_FILE",
        default_value = DEV_TOKEN
    )]
    admin_token: PathBuf,
}

impl AdminArgs {
    /// Returns the path of the cluster secret.
    pub(crate) fn secret_file(&self) -> PathBuf {
        self.admin_token.with_file_name(SECRET_FILE)
    }

    /// Returns an admin client for [`servers_and_token`](Self::servers_and_token).
    pub(crate) fn admin(&self, server: &ServerArgs) -> Result<Admin, Failure> {
        let (servers, token) = self.servers_and_token(server)?;
        Ok(Admin::new(servers, &token)?)
    }

    /// Returns the servers in `--server`, in `ROOST_ADMIN_SERVER`, or in the server list next to
    /// the token file, and the token.
    pub(crate) fn servers_and_token(
        &self,
        server: &ServerArgs,
    ) -> Result<(Vec<String>, String), Failure> {
        let file = &self.admin_token;
        let token = fs::read_to_string(file).map_err(|error| {
            Failure::new(
                Exit::Credentials,
                format!(
                    "cannot read the admin token from {}: {error}; use --admin-token FILE \
                     (admin.token in a node's data directory)",
                    file.display()
                ),
            )
        })?;
        let read_server_list = || fs::read_to_string(file.with_file_name(ADMIN_SERVERS_FILE)).ok();
        let servers = if server.server.is_empty() {
            env::var("ROOST_ADMIN_SERVER")
                .ok()
                .or_else(read_server_list)
        } else {
            Some(server.server.join(","))
        };
        let servers = servers.as_deref().unwrap_or(ADMIN_SERVER);
        let servers = servers.split([',', '\n']).map(str::trim);
        let servers = servers.filter(|server| !server.is_empty());
        Ok((
            servers.map(str::to_owned).collect(),
            token.trim().to_owned(),
        ))
    }
}

/// An account and optional device, written as `PHONE` or `PHONE/DEVICE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) user: UserId,
    pub(crate) device: Option<String>,
}

/// The account that a command acts on.
#[derive(Debug, clap::Args)]
pub(crate) struct IdentityArgs {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    pub(crate) identity: Identity,
}

impl std::str::FromStr for Identity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (user, device) = match text.split_once('/') {
            Some((_, "")) => return Err("missing device name after '/'".to_owned()),
            Some((user, device)) => (user, Some(device.to_owned())),
            None => (text, None),
        };
        Ok(Self {
            user: parse_user(user)?,
            device,
        })
    }
}

/// Parses a service account name, an app's `user:ID` or `group:ID`, or a phone
/// number with country code. Spaces, parentheses and dashes in a number are ignored, as is the zero
/// in "+49 (0)151 ...". The server parses numbers the same way.
pub(crate) fn parse_user(text: &str) -> Result<UserId, String> {
    let text = text.trim();
    if text.contains(':') {
        return app_id_mapping::parse(text).map_err(|error| error.to_string());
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
