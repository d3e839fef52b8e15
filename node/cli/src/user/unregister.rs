//! `roost unregister`: deletes the user's own account.

use std::io::{IsTerminal as _, Write as _};

use roost_client::Credentials;

use crate::connection_args::{Identity, ServerArgs, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::registration_lock;
use crate::user::stdin;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Deletes the account, all its devices and their queued messages, which senders then see as
expired. In a terminal, prompts for the phone number as confirmation.")]
pub(crate) struct Args {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(value_name = "PHONE[/DEVICE]")]
    identity: Identity,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let user = &args.identity.user;
    let account = server.account_client(&args.identity)?;
    if std::io::stdin().is_terminal() {
        let prompt = format!("To delete the account {user}, type its phone number again");
        let response = stdin::prompt(&prompt).await?;
        if parse_user(&response).as_ref() != Ok(user) {
            return Err(Failure::usage(
                "the number does not match; nothing was deleted",
            ));
        }
    }
    let lock = registration_lock::prompt_for_current_code(&account).await?;
    account.delete(&lock).await?;
    Credentials::remove_all(&server.credentials_dir()?, user.as_str())?;
    writeln!(std::io::stdout(), "deleted {user}")?;
    Ok(Exit::Done)
}
