//! `roost register`: signs up with a phone number, or changes an account's number.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use futures::stream::StreamExt as _;
use roost_base::ids::UserId;
use roost_client::wire::accounts::SetContactRequest;
use roost_client::{AttachOptions, Client, Code, Credentials, Error, Incoming, Kind, NewDevice};
use tokio::time::{Instant, timeout_at};

use crate::connection_args::{Identity, ServerArgs, parse_device, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::registration_lock;
use crate::user::stdin;

/// Time to wait after connecting before concluding that the old number has no queued messages. The
/// server sends them immediately.
const EMPTY_QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Sends a PIN to the phone by SMS, then prompts for it or reads it from standard input. If the
number already has an account, this device replaces all its devices and receives their queued
messages. To add a device instead, use `roost device link`.

Use --from to change your number: your contacts, profile and blocked users are migrated, and the
old account is deleted. Your contacts see the new number as a new user, so let them know. Later
messages to the old number are rejected. If the command is interrupted, run it again to finish.")]
pub(crate) struct Args {
    /// Your phone number with country code, such as +4915112345678 or "+49 (151) 123-45678".
    #[arg(value_name = "PHONE", value_parser = parse_user)]
    phone: UserId,
    /// A name for this device.
    #[arg(long, value_name = "NAME", value_parser = parse_device)]
    device: String,
    /// The registration lock code, if the number has one [default: prompt for it].
    #[arg(
        long,
        value_name = "CODE",
        default_value = "",
        hide_default_value = true
    )]
    lock: String,
    /// Your old phone number, whose account is replaced by the new one.
    #[arg(long, value_name = "PHONE[/DEVICE]")]
    from: Option<Identity>,
    /// Delete the old account even if it has messages queued for this device. Their senders see
    /// them as expired.
    #[arg(long, requires = "from")]
    force: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let dir = server.credentials_dir()?;
    if let Some(old_identity) = &args.from {
        return change_number(&args, old_identity, &dir, server).await;
    }
    let credentials = sign_up(&args, &dir, server).await?;
    print_next_steps(&credentials, &dir, server)?;
    Ok(Exit::Done)
}

async fn sign_up(args: &Args, dir: &Path, server: &ServerArgs) -> Result<Credentials, Failure> {
    let accounts = server.accounts()?;
    // Fail before an SMS is sent if the device already has credentials.
    NewDevice::begin(dir, args.phone.as_str(), &args.device)?;
    let sent_pin = accounts.request_pin(args.phone.as_str()).await?;
    let new_device = NewDevice::begin(dir, &sent_pin.user, &args.device)?;
    let mut lock = args.lock.clone();
    let mut pin = prompt_for_pin(&format!("PIN sent to {}", sent_pin.user)).await?;
    loop {
        let error = match accounts
            .verify_pin(&sent_pin, &pin, &lock, &new_device)
            .await
        {
            Ok(registration) => return Ok(new_device.finish(registration.device)?.0),
            Err(error) => error,
        };
        match &error {
            Error::Rejected(rejection) if rejection.code == Code::WrongPin => {
                let input = prompt_for_pin("Incorrect PIN. Try again").await;
                // If no more input is available, report the wrong PIN as the error.
                pin = input.map_err(|_| error)?;
            }
            Error::Rejected(rejection) if rejection.code == Code::Locked && lock.is_empty() => {
                let input = stdin::prompt_secret("Registration lock code").await;
                lock = input.map_err(|_| error)?;
            }
            _ => return Err(error.into()),
        }
    }
}

/// Prompts for a PIN, stripping any spaces and dashes copied from the SMS.
async fn prompt_for_pin(prompt: &str) -> Result<String, Failure> {
    let response = stdin::prompt(prompt).await?;
    Ok(response.replace([' ', '-'], ""))
}

fn print_next_steps(
    credentials: &Credentials,
    dir: &Path,
    server: &ServerArgs,
) -> Result<(), Failure> {
    let user = &credentials.user;
    let device = &credentials.device_name;
    let identity = match Credentials::list_devices(dir, user)?.len() {
        0 | 1 => user.clone(),
        _ => format!("{user}/{device}"),
    };
    let options = server.format_flags();
    writeln!(
        std::io::stdout(),
        "Registered {user} with device {device}. Next:\n\x20 roost send --as {identity} --to \
         PHONE \"Good morning\"{options}\n\x20 roost listen --as {identity}{options}\n\x20 roost \
         device link --as {identity}{options}"
    )?;
    Ok(())
}

/// Moves the account to a new number. Every step is idempotent and the old account is deleted last,
/// so an interrupted change can be resumed.
async fn change_number(
    args: &Args,
    old_identity: &Identity,
    dir: &Path,
    server: &ServerArgs,
) -> Result<Exit, Failure> {
    let new_phone = &args.phone;
    if old_identity.user == *new_phone {
        return Err(Failure::usage("the old and new numbers are the same"));
    }
    let old_account = server.account_client(old_identity)?;
    let is_registered = Credentials::path(dir, new_phone.as_str(), &args.device)?.exists();
    let blocked = match old_account.list_blocked().await {
        // A previous run was interrupted after deleting the old account.
        Err(Error::Unauthenticated(_)) if is_registered => {
            Credentials::remove_all(dir, old_identity.user.as_str())?;
            let credentials = Credentials::load(dir, new_phone.as_str(), Some(&args.device))?;
            print_next_steps(&credentials, dir, server)?;
            return Ok(Exit::Done);
        }
        blocked => blocked?,
    };
    if !args.force && has_queued_messages(old_identity, server).await? {
        let message = format!(
            "{} has messages queued for this device: receive them with `roost listen` first, or \
             use --force",
            old_identity.user
        );
        return Err(Failure::new(Exit::Rejected, message));
    }
    let credentials = if is_registered {
        Credentials::load(dir, new_phone.as_str(), Some(&args.device))?
    } else {
        sign_up(args, dir, server).await?
    };
    let account = server.accounts()?.login(&credentials)?;
    for user in &blocked {
        account.set_blocked(user, true).await?;
    }
    let contacts = old_account.list_contacts().await?.into_iter();
    for contact in contacts.filter(|contact| contact.is_listed) {
        let contact = SetContactRequest {
            user: contact.user,
            name: contact.name,
            groups: contact.groups,
            removed: false,
        };
        account.set_contact(contact).await?;
    }
    let profile = old_account.profile(old_identity.user.as_str()).await?;
    account.set_profile(profile).await?;
    let lock = registration_lock::prompt_for_current_code(&old_account).await?;
    old_account.delete(&lock).await?;
    Credentials::remove_all(dir, old_identity.user.as_str())?;
    print_next_steps(&credentials, dir, server)?;
    writeln!(
        std::io::stdout(),
        "{} has been deleted, and messages to it will be rejected. Your contacts see {new_phone} \
         as a new user, so let them know.",
        old_identity.user
    )?;
    Ok(Exit::Done)
}

/// Whether the device has undelivered messages. Notices do not count.
async fn has_queued_messages(identity: &Identity, server: &ServerArgs) -> Result<bool, Failure> {
    let client = Client::connect(
        server
            .client_options(identity)?
            .attach(AttachOptions::default()),
    )?;
    let mut entries = client.entries();
    client.ready().await?;
    let deadline = Instant::now() + EMPTY_QUEUE_TIMEOUT;
    let mut has_messages = false;
    while let Ok(Some(incoming)) = timeout_at(deadline, entries.next()).await {
        if let Incoming::Delivery(delivery) = incoming
            && delivery.envelope.kind() != Kind::Notice
        {
            has_messages = true;
            break;
        }
    }
    client.close().await;
    Ok(has_messages)
}
