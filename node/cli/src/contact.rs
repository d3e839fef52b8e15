//! `roost contact` and `roost profile`: the people that an account knows, and what they see of it.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use roost_base::types::UserId;
use roost_client::wire::accounts::{Profile, SetContactRequest};
use roost_client::{Contact, Subscription};

use crate::connection_args::{IdentityArgs, ServerArgs, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::output::sanitize;

/// Phone numbers in one call of the cluster.
const LOOKUP_BATCH_SIZE: usize = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show your contacts, and who asks to see when you are online.
    List {
        #[command(flatten)]
        by: IdentityArgs,
    },
    /// Show which phone numbers have an account here.
    Find {
        #[command(flatten)]
        by: IdentityArgs,
        /// The phone numbers, with country codes. Without any, they are read from standard input, one on each line.
        #[arg(value_name = "PHONE")]
        phones: Vec<String>,
    },
    /// Add a person or change the name, and ask to see when the person is online.
    Add {
        #[command(flatten)]
        by: IdentityArgs,
        /// The person.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
        /// The name that you give the person.
        #[arg(long, value_name = "NAME", default_value = "")]
        name: String,
    },
    /// Let a person see when you are online.
    Allow {
        #[command(flatten)]
        by: IdentityArgs,
        /// The person.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
    },
    /// Do not let a person see when you are online.
    Deny {
        #[command(flatten)]
        by: IdentityArgs,
        /// The person.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
    },
    /// Remove a person. Then none of you sees any more when the other one is online.
    Remove {
        #[command(flatten)]
        by: IdentityArgs,
        /// The person.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
    },
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without an option that changes it, the command shows the profile of PHONE, or your own.")]
pub(crate) struct ProfileArgs {
    #[command(flatten)]
    by: IdentityArgs,
    /// Another person.
    #[arg(value_name = "PHONE", value_parser = parse_user, conflicts_with_all = ["name", "avatar", "contacts_only", "unlisted"])]
    user: Option<UserId>,
    /// Show this name to other people.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Show this picture to other people: a PNG or JPEG file of at most 64 KiB.
    #[arg(long, value_name = "FILE")]
    avatar: Option<PathBuf>,
    /// Show name and picture only to your contacts: true or false.
    #[arg(long, value_name = "BOOL")]
    contacts_only: Option<bool>,
    /// Let nobody find you by your phone number: true or false.
    #[arg(long, value_name = "BOOL")]
    unlisted: Option<bool>,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut out = std::io::stdout();
    match args.action {
        Action::List { by } => {
            let account = server.account_client(&by.who)?;
            for contact in account.list_contacts().await? {
                writeln!(out, "{}", format_contact(&contact))?;
            }
        }
        Action::Find { by, mut phones } => {
            if phones.is_empty() {
                let lines = std::io::stdin().lines();
                phones = lines.collect::<Result<_, _>>()?;
            }
            let account = server.account_client(&by.who)?;
            for phones in phones.chunks(LOOKUP_BATCH_SIZE) {
                for found in account.find_contacts(phones.to_vec()).await? {
                    writeln!(out, "{}", found.user)?;
                }
            }
        }
        Action::Add { by, user, name } => {
            let account = server.account_client(&by.who)?;
            let contact = SetContactRequest {
                user: user.to_string(),
                name,
                ..SetContactRequest::default()
            };
            account.set_contact(contact).await?;
            let request = Subscription::Subscribe;
            account.subscribe(user.as_str(), request).await?;
            writeln!(out, "added {user}")?;
        }
        Action::Allow { by, user } => {
            let account = server.account_client(&by.who)?;
            let allow = Subscription::Subscribed;
            account.subscribe(user.as_str(), allow).await?;
            writeln!(out, "{user} sees when you are online")?;
        }
        Action::Deny { by, user } => {
            let account = server.account_client(&by.who)?;
            let deny = Subscription::Unsubscribed;
            account.subscribe(user.as_str(), deny).await?;
            writeln!(out, "{user} does not see when you are online")?;
        }
        Action::Remove { by, user } => {
            let account = server.account_client(&by.who)?;
            let contact = SetContactRequest {
                user: user.to_string(),
                removed: true,
                ..SetContactRequest::default()
            };
            account.set_contact(contact).await?;
            writeln!(out, "removed {user}")?;
        }
    }
    Ok(Exit::Done)
}

/// A contact as a line: user id, name, and who sees whom.
fn format_contact(contact: &Contact) -> String {
    let outgoing = match (contact.is_subscribed, contact.is_pending_out) {
        (true, _) => "you see when online",
        (false, true) => "you have asked",
        (false, false) => "-",
    };
    let incoming = match (contact.is_subscriber, contact.is_pending_in) {
        (true, _) => "sees when you are online",
        (false, true) => "asks to see when you are online",
        (false, false) => "-",
    };
    let name = sanitize(&contact.name);
    format!(
        "{}\t{name}\t{outgoing}\t{incoming}",
        sanitize(&contact.user)
    )
}

/// A profile as a line: name, size of the picture, and when the person was last online, if that may be seen.
fn format_profile(profile: &Profile) -> String {
    let (name, bytes) = (sanitize(&profile.name), profile.avatar.len());
    let line = format!("{name}\t{bytes} bytes of picture");
    if profile.last_seen_ms == 0 {
        return line;
    }
    let seen = UNIX_EPOCH.checked_add(Duration::from_millis(profile.last_seen_ms));
    let seen = humantime::format_rfc3339_seconds(seen.unwrap_or(UNIX_EPOCH));
    format!("{line}\tlast seen {seen}")
}

/// Reads a picture, and finds its type.
pub(crate) fn read_avatar(file: &Path) -> Result<(bytes::Bytes, String), Failure> {
    let image = std::fs::read(file)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", file.display())))?;
    let mime_type = match &image[..] {
        [0x89, b'P', b'N', b'G', ..] => "image/png",
        [0xff, 0xd8, ..] => "image/jpeg",
        _ => return Err(Failure::usage("the picture is neither PNG nor JPEG")),
    };
    Ok((image.into(), mime_type.to_owned()))
}

pub(crate) async fn profile(args: ProfileArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let account = server.account_client(&args.by.who)?;
    let target = args.user.as_ref().unwrap_or(&args.by.who.user);
    let mut profile = account.profile(target.as_str()).await?;
    let is_query = args.name.is_none() && args.avatar.is_none();
    if is_query && args.contacts_only.is_none() && args.unlisted.is_none() {
        writeln!(std::io::stdout(), "{}", format_profile(&profile))?;
        return Ok(Exit::Done);
    }
    if let Some(name) = args.name {
        profile.name = name;
    }
    if let Some(file) = args.avatar {
        (profile.avatar, profile.avatar_type) = read_avatar(&file)?;
    }
    profile.contacts_only = args.contacts_only.unwrap_or(profile.contacts_only);
    profile.is_unlisted = args.unlisted.unwrap_or(profile.is_unlisted);
    account.set_profile(profile).await?;
    Ok(Exit::Done)
}
