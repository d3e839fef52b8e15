//! `roost lock`: sets or removes an account's registration lock.

use std::io::{IsTerminal as _, Write as _};

use roost_client::AccountClient;

use crate::connection_args::{Identity, ServerArgs};
use crate::exit_code::{Exit, Failure};
use crate::user::stdin;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Prompts for the current code, if any, and the new code, or reads them from standard input.
Afterward, `roost register` requires this code in addition to the PIN, so a stolen SIM card is
not enough. An account's first lock takes effect only after 7 days, so an attacker who sets it
cannot lock you out during that time. If you forget the code, the lock stops being enforced after
all your devices have been offline for 7 days.")]
pub(crate) struct Args {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    identity: Identity,
    /// Remove the lock. Until a first lock takes effect, any code is accepted.
    #[arg(long)]
    remove: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let account = server.account_client(&args.identity)?;
    let user = args.identity.user;
    let mut out = std::io::stdout();
    let current_code = prompt_for_current_code(&account).await?;
    if args.remove {
        account.set_registration_lock("", &current_code).await?;
        writeln!(out, "removed the registration lock for {user}")?;
        return Ok(Exit::Done);
    }
    let code = stdin::prompt_secret("New code (6 to 64 characters)").await?;
    if code.is_empty() {
        return Err(Failure::usage(
            "the new code is empty; to remove the lock, use --remove",
        ));
    }
    if std::io::stdin().is_terminal() && stdin::prompt_secret("Repeat the new code").await? != code
    {
        return Err(Failure::usage(
            "the codes do not match; nothing was changed",
        ));
    }
    account.set_registration_lock(&code, &current_code).await?;
    let note = match current_code.is_empty() {
        true => "; an account's first lock takes effect after 7 days",
        false => "",
    };
    writeln!(out, "set the registration lock for {user}{note}")?;
    Ok(Exit::Done)
}

/// Prompts for the account's registration lock code. Returns an empty string if there is no lock.
pub(crate) async fn prompt_for_current_code(account: &AccountClient) -> Result<String, Failure> {
    if account.list_devices().await?.has_registration_lock {
        stdin::prompt_secret("Current registration lock code").await
    } else {
        Ok(String::new())
    }
}
