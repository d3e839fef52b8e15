//! `roost lock`: sets or removes an account's registration lock.

use std::io::Write as _;

use roost_client::AccountClient;

use crate::connection_args::{Identity, ServerArgs};
use crate::exit_code::{Exit, Failure};
use crate::stdin::Prompter;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command asks for the current code, if there is one, and for the new code, or reads them from standard input. From then on, `roost register` needs this code
besides the PIN, so a stolen SIM card is not enough. The first lock of an account counts only after 7 days: until then, a stranger
who has set it cannot keep you out. If you forget the code: the lock does not count while none of your devices has been connected
for 7 days.")]
pub(crate) struct Args {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    by: Identity,
    /// Remove the lock.
    #[arg(long)]
    remove: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let account = server.account_client(&args.by)?;
    let user = args.by.user;
    let mut out = std::io::stdout();
    let mut prompter = Prompter::new();
    let current = prompt_for_current_code(&account, &mut prompter).await?;
    if args.remove {
        account.set_registration_lock("", &current).await?;
        writeln!(out, "removed the registration lock for {user}")?;
        return Ok(Exit::Done);
    }
    let code = prompter.prompt("New code, 6 to 64 characters").await?;
    account.set_registration_lock(&code, &current).await?;
    writeln!(
        out,
        "set the registration lock for {user}; an account's first lock takes effect after 7 days"
    )?;
    Ok(Exit::Done)
}

/// Prompts for the account's registration lock code. Returns an empty string if there is no lock.
pub(crate) async fn prompt_for_current_code(
    account: &AccountClient,
    prompter: &mut Prompter,
) -> Result<String, Failure> {
    if account.list_devices().await?.has_registration_lock {
        prompter.prompt("Current registration lock code").await
    } else {
        Ok(String::new())
    }
}
