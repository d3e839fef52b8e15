//! `roost unregister`: a person deletes the own account.

use std::io::{IsTerminal as _, Write as _};

use roost_client::Credentials;

use crate::connection_args::{ServerArgs, Who, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::registration_lock;
use crate::stdin::Questions;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The account is deleted with all its devices, and with the messages that wait for them; their senders see them as expired.
At a terminal the command asks for the phone number again first.")]
pub(crate) struct Args {
    /// Your account. DEVICE may be left out if the account has only one device here.
    #[arg(value_name = "PHONE[/DEVICE]")]
    who: Who,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let user = &args.who.user;
    let account = server.own_account(&args.who)?;
    let mut questions = Questions::new();
    if std::io::stdin().is_terminal() {
        let question = format!("To delete the account {user}, type its phone number again");
        let response = questions.ask(&question).await?;
        if parse_user(&response).as_ref() != Ok(user) {
            return Err(Failure::usage(
                "this is another number: nothing was deleted",
            ));
        }
    }
    let lock = registration_lock::current_code(&account, &mut questions).await?;
    account.delete(&lock).await?;
    Credentials::remove_all(&server.credentials_dir()?, user.as_str())?;
    writeln!(std::io::stdout(), "deleted {user}")?;
    Ok(Exit::Done)
}
