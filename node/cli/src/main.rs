//! The `roost` command-line interface. Each command has its own module, which translates its
//! arguments into calls to the client library, `roost-dev-cluster` or the node itself, and turns
//! the result into output and an exit code.
//!
//! The commands are grouped by audience: [`user`], [`admin`], [`server`] and [`dev`].
//!
//! Results go to standard output, and everything else goes to standard error. Each error is a
//! single, actionable line.

mod admin;
mod completions;
mod connection_args;
mod dev;
mod exit_code;
mod server;
mod signals;
mod user;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches as _, Parser, Subcommand};

use crate::admin::{
    account, backup, bucket_cleanup, console, node_admin, shard, status, token, top, upgrade,
};
use crate::dev::demo;
use crate::exit_code::{Exit, Failure};
use crate::server::{doctor, node, probe};
use crate::user::{
    block, chat, contact, device, group, listen, register, registration_lock, send, unregister,
};

/// Global allocator, also used by RocksDB. It reuses the most recently freed memory, which is still
/// in the CPU cache.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A distributed message router that never loses a message.
#[derive(Debug, Parser)]
#[command(
    name = "roost",
    version = version::long_version(),
    after_help = exit_code::HELP,
    disable_help_subcommand = true,
    propagate_version = false
)]
struct Cli {
    #[command(flatten)]
    server: connection_args::ServerArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster node, or list, drain and remove the nodes of a running cluster (requires the
    /// admin token).
    Node(node::Args),
    /// Check whether this host is suitable for a node, before or after the node starts.
    Doctor(doctor::Args),
    /// Check running nodes through their health ports, for container health checks and hooks.
    #[command(subcommand)]
    Probe(probe::Check),
    /// Run a local cluster of real node processes until Ctrl-C.
    Dev(dev::cluster::Args),
    /// Kill a node of a temporary cluster under load, and verify that no message is lost.
    Demo,
    /// Add, list, suspend, export and remove accounts and devices (requires the admin token).
    Account(account::Args),
    /// Sign up with a phone number and register this device.
    Register(register::Args),
    /// Send one message, or one per line of standard input.
    Send(send::Args),
    /// Receive messages and print one per line.
    Listen(listen::Args),
    /// Chat interactively with another user.
    Chat(chat::Args),
    /// List, add, rename and remove the devices of your account.
    Device(device::Args),
    /// List, add and remove contacts, and control who can see when you are online.
    Contact(contact::Args),
    /// Show or change the name and avatar that other users see.
    Profile(contact::ProfileArgs),
    /// Create, show and manage groups. Use `roost send --to GROUP` to message a group.
    Group(group::Args),
    /// Block a user, or list blocked users.
    Block(block::Args),
    /// Unblock a user.
    Unblock(block::UnblockArgs),
    /// Protect your phone number with a registration lock: a code that `roost register` requires in
    /// addition to the PIN.
    Lock(registration_lock::Args),
    /// Delete your account.
    Unregister(unregister::Args),
    /// Add shards, recover shards, and pause replica moves (requires the admin token).
    Shard(shard::Args),
    /// Show nodes, shards and queues (requires the admin token).
    Status(status::Args),
    /// Monitor the running cluster (requires the admin token).
    Top(top::Args),
    /// Print the link to the operator console. The link contains the admin token.
    Console(console::Args),
    /// Show the status of an upgrade, or finish it (requires the admin token).
    Upgrade(upgrade::Args),
    /// Write an encrypted backup of the running cluster to a repository (requires the admin token),
    /// or create, list, verify or prune a repository.
    Backup(backup::Args),
    /// Restore a backup as a new cluster: to the waiting nodes if cluster.restore is set, and
    /// otherwise into an empty data directory. If interrupted, rerun the command to complete it.
    Restore(backup::RestoreArgs),
    /// List the user files that have no copy left, or recover them from a backup (requires the
    /// admin token).
    #[command(subcommand)]
    LostFiles(backup::lost_files::Action),
    /// List or delete files that old clusters left in the media bucket.
    Bucket(bucket_cleanup::Args),
    /// Rotate the admin token.
    AdminToken(token::AdminTokenArgs),
    /// Generate a secret, for use in `cluster.tokens` (shared by a cluster's nodes) or as a backup
    /// key.
    Token,
    /// Print a shell completion script for `roost`.
    Completions(completions::Args),
}

impl Command {
    /// Whether the command connects to the admin ports rather than the client ports.
    fn is_administrative(&self) -> bool {
        match self {
            Self::Account(_) | Self::Shard(_) | Self::Status(_) | Self::Top(_) => true,
            Self::Upgrade(_) | Self::Backup(_) | Self::Bucket(_) | Self::AdminToken(_) => true,
            Self::LostFiles(_) | Self::Console(_) => true,
            Self::Node(args) => args.action.is_some(),
            _ => false,
        }
    }
}

/// Runs the command given on the command line.
fn main() -> ExitCode {
    let cli = match parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error),
    };
    let result = run(cli);
    if let Err(failure) = &result {
        roost_base::stderr::write_line(&format!("roost: {failure}"));
    }
    roost_base::stderr::flush();
    ExitCode::from(match result {
        Ok(exit) => exit.code(),
        Err(failure) => failure.exit().code(),
    })
}

/// Parses the command line. Admin commands do not use the client ports, so they ignore
/// `ROOST_SERVER`.
fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut matches = Cli::command().try_get_matches_from(args)?;
    let is_server_explicit = matches.value_source("server") == Some(ValueSource::CommandLine);
    let mut cli = Cli::from_arg_matches_mut(&mut matches)?;
    if cli.command.is_administrative() && !is_server_explicit {
        cli.server.server.clear();
    }
    Ok(cli)
}

fn run(cli: Cli) -> Result<Exit, Failure> {
    let server = cli.server;
    if let Command::Completions(args) = cli.command {
        return completions::run(&args, &mut Cli::command());
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .enable_all()
        .build()
        .map_err(|error| {
            Failure::internal(format!("failed to start the async runtime: {error}"))
        })?;
    let result = runtime.block_on(async {
        match cli.command {
            Command::Node(node::Args {
                action: Some(action),
                ..
            }) => node_admin::run(action, &server).await,
            Command::Node(args) => node::run(args).await,
            Command::Doctor(args) => doctor::run(args).await,
            Command::Probe(check) => probe::run(check).await,
            Command::Dev(args) => dev::cluster::run(args).await,
            Command::Demo => demo::run().await,
            Command::Account(args) => account::run(args, &server).await,
            Command::Send(args) => send::run(args, &server).await,
            Command::Listen(args) => listen::run(args, &server).await,
            Command::Chat(args) => chat::run(args, &server).await,
            Command::Register(args) => register::run(args, &server).await,
            Command::Device(args) => device::run(args, &server).await,
            Command::Contact(args) => contact::run(args, &server).await,
            Command::Profile(args) => contact::profile(args, &server).await,
            Command::Group(args) => group::run(args, &server).await,
            Command::Block(args) => block::run(args, &server).await,
            Command::Unblock(args) => block::unblock(args, &server).await,
            Command::Lock(args) => registration_lock::run(args, &server).await,
            Command::Unregister(args) => unregister::run(args, &server).await,
            Command::Shard(args) => shard::run(args, &server).await,
            Command::Status(args) => status::run(args, &server).await,
            Command::Top(args) => top::run(args, &server).await,
            Command::Console(args) => console::run(args, &server).await,
            Command::Upgrade(args) => upgrade::run(args, &server).await,
            Command::Backup(args) => backup::run(args, &server).await,
            Command::Restore(args) => backup::restore(args).await,
            Command::LostFiles(action) => backup::lost_files::run(action, &server).await,
            Command::Bucket(args) => bucket_cleanup::run(args, &server).await,
            Command::AdminToken(args) => token::rotate(args, &server).await,
            Command::Token => token::run(),
            Command::Completions(_) => Ok(Exit::Done),
        }
    });
    // Do not wait for a blocked stdin read whose result is no longer needed.
    runtime.shutdown_background();
    result
}

/// Returns the number of worker threads: one per CPU, and at least 2, so that heartbeats stay on
/// time while a worker is blocked on the store. More would mostly wake each other.
fn worker_threads() -> usize {
    const WORKERS_MIN: usize = 2;
    std::thread::available_parallelism().map_or(WORKERS_MIN, |cores| WORKERS_MIN.max(cores.get()))
}

/// Prints the help or version if requested, or the help if no command was given. Any other parse
/// error is printed as a one-line usage error.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    if error.use_stderr() && error.kind() != ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        eprintln!("roost: {}", Failure::usage(format_usage_error(error)));
    } else {
        // If printing fails, there is nowhere to report the error.
        let _ = error.print();
    }
    if error.use_stderr() {
        ExitCode::from(Exit::Usage.code())
    } else {
        ExitCode::SUCCESS
    }
}

/// Returns clap's error message without the usage text, which `--help` provides.
fn format_usage_error(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let paragraphs = text.trim_start_matches("error: ").split("\n\n");
    let parts: Vec<&str> = paragraphs
        .map(str::trim)
        .take_while(|paragraph| {
            !paragraph.starts_with("Usage:") && !paragraph.starts_with("For more information")
        })
        .collect();
    format!("{}; see --help", parts.join("; "))
}

#[cfg(test)]
mod tests;
