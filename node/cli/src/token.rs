//! `roost token`: prints a new token for `cluster.tokens`. `roost admin-token`: changes that of the administrators.

use std::io::{self, Write as _};

use roost_base::config::Token;

use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};

pub(crate) fn run() -> Result<Exit, Failure> {
    writeln!(io::stdout(), "{}", Token::generate().reveal())?;
    Ok(Exit::Done)
}

#[derive(Debug, clap::Args)]
pub(crate) struct AdminTokenArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// End the admin token, for instance after a leak. The new one is not printed: each node writes it to its data directory.
    Change(AdminArgs),
}

pub(crate) async fn rotate(args: AdminTokenArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let Action::Change(admin) = args.action;
    admin.admin(server)?.rotate_token().await?;
    let message = "the admin token has ended; within seconds each node writes the new one to admin.token in its data directory";
    writeln!(io::stdout(), "{message}")?;
    Ok(Exit::Done)
}
