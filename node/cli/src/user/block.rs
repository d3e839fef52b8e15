//! `roost block` and `roost unblock`: manage an account's block list.

use std::io::Write as _;

use roost_base::ids::UserId;

use crate::connection_args::{Identity, ServerArgs, parse_user};
use crate::exit_code::{Exit, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Messages from a blocked user are dropped. The blocked user is not notified: their messages stay
at one tick. Without USER, lists the blocked users, one per line.")]
pub(crate) struct Args {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    identity: Identity,
    /// The user to block.
    #[arg(value_name = "USER", value_parser = parse_user)]
    user: Option<UserId>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UnblockArgs {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    identity: Identity,
    /// The user to unblock. Messages dropped while they were blocked are not recovered.
    #[arg(value_name = "USER", value_parser = parse_user)]
    user: UserId,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let account = server.account_client(&args.identity)?;
    let mut out = std::io::stdout();
    if let Some(user) = args.user {
        account.set_blocked(user.as_str(), true).await?;
        writeln!(out, "blocked {user}")?;
        return Ok(Exit::Done);
    }
    for user in account.list_blocked().await? {
        writeln!(out, "{user}")?;
    }
    Ok(Exit::Done)
}

pub(crate) async fn unblock(args: UnblockArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let account = server.account_client(&args.identity)?;
    account.set_blocked(args.user.as_str(), false).await?;
    writeln!(std::io::stdout(), "unblocked {}", args.user)?;
    Ok(Exit::Done)
}
