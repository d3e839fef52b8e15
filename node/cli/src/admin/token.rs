//! `roost token` generates a token for `cluster.tokens`; `roost admin-token` rotates the admin
//! token.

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
    /// Revoke and replace the admin token, for example after a leak. The new token is not printed:
    /// each node writes it to its data directory.
    Change(AdminArgs),
}

pub(crate) async fn rotate(args: AdminTokenArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let Action::Change(admin) = args.action;
    admin.admin(server)?.rotate_token().await?;
    let message = "the admin token was revoked; each node will write the new one to admin.token in \
         its data directory within seconds";
    writeln!(io::stdout(), "{message}")?;
    Ok(Exit::Done)
}
