//! `roost node`: runs a cluster node in this process.

use std::env;
use std::io::{self, ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use roost_base::config;
use roost_base::config::Config;
use roost_server::node;
use roost_server::node::ExitReason;

use crate::exit_code::{Exit, Failure};

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Settings are read from the defaults, the file, environment variables such as
ROOST_RAFT__ELECTION_TIMEOUT_MS=500, and --set, in increasing order of precedence. An unknown
setting in any of them is an error. SIGTERM and Ctrl-C drain and stop the node. SIGHUP reloads
limits, rates and log.filter from the file."
)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) action: Option<crate::admin::node_admin::Action>,
    #[command(flatten)]
    settings: Settings,
    /// Print all settings and their values, including the cluster tokens, and exit.
    #[arg(long)]
    dump_config: bool,
    /// Validate the settings, and the certificate and keys that they refer to, and exit. Unlike
    /// `roost doctor`, this does not examine the host.
    #[arg(long, conflicts_with = "dump_config")]
    check_config: bool,
}

/// Sources of a node's configuration.
#[derive(Debug, clap::Args)]
pub(crate) struct Settings {
    /// The node's configuration file, in TOML.
    #[arg(long, value_name = "FILE", env = "ROOST_CONFIG")]
    config: Option<PathBuf>,
    /// Override one setting, such as raft.election_timeout_ms=500. Takes precedence over the file
    /// and the environment. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Settings {
    pub(crate) fn load(&self) -> Result<Config, config::Error> {
        Config::load(self.config.as_deref(), environment(), self.set.clone())
    }

    fn reload(&self, running: &Config) -> Result<Config, config::Error> {
        running.load_for_reload(self.config.as_deref(), environment(), self.set.clone())
    }
}

fn environment() -> impl Iterator<Item = (String, String)> {
    // Replace invalid UTF-8 instead of skipping the variable, so that config validation rejects it.
    env::vars_os().map(|(name, value)| {
        let text = |os: std::ffi::OsString| os.to_string_lossy().into_owned();
        (text(name), text(value))
    })
}

pub(crate) async fn run(args: Args) -> Result<Exit, Failure> {
    let config = args.settings.load()?;
    if args.check_config {
        let result = node::preflight(&config).await;
        result.map_err(|error| Failure::usage(format!("{error:#}")))?;
        writeln!(std::io::stdout(), "the settings are valid")?;
        return Ok(Exit::Done);
    }
    if args.dump_config {
        write!(std::io::stdout(), "{}", config.dump())?;
        return Ok(Exit::Done);
    }
    let load = move |running: &Config| args.settings.reload(running);
    match node::run(config, crate::version::BUILD_VERSION, Arc::new(load)).await {
        Ok(ExitReason::Stopped) => Ok(Exit::Done),
        Ok(ExitReason::Failed) => Err(Failure::internal(
            "the node stopped after a fatal error; see its log for the cause and what to check \
             before restarting",
        )),
        Err(error) => Err(Failure::new(exit_for_error(&error), format!("{error:#}"))),
    }
}

/// Maps a startup error to an exit code. Bind failures and settings that do not match the cluster
/// count as configuration errors.
fn exit_for_error(error: &anyhow::Error) -> Exit {
    let bind_errors = [ErrorKind::AddrInUse, ErrorKind::AddrNotAvailable];
    let kinds = error.chain().filter_map(|cause| cause.downcast_ref());
    if kinds
        .map(io::Error::kind)
        .any(|kind| bind_errors.contains(&kind))
        || error.is::<config::Error>()
    {
        Exit::Usage
    } else {
        Exit::Internal
    }
}

impl From<config::Error> for Failure {
    fn from(error: config::Error) -> Self {
        Self::usage(error.to_string())
    }
}
