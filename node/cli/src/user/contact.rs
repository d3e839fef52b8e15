//! `roost contact` and `roost profile`: manage an account's contacts and the profile that other
//! users see.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use roost_base::ids::UserId;
use roost_client::wire::accounts::{Avatar, Profile, SetContactRequest, UpdateProfileRequest};
use roost_client::{Contact, Subscription};

use crate::connection_args::{IdentityArgs, ServerArgs, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::sanitize;

/// Number of phone numbers per lookup request.
const LOOKUP_BATCH_SIZE: usize = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List your contacts, and any pending requests to see when you are online.
    List {
        #[command(flatten)]
        caller: IdentityArgs,
    },
    /// Show which phone numbers have an account on this cluster.
    Find {
        #[command(flatten)]
        caller: IdentityArgs,
        /// Phone numbers with country codes. If omitted, they are read from standard input, one per
        /// line.
        #[arg(value_name = "PHONE")]
        phones: Vec<String>,
    },
    /// Add or rename a contact, and request permission to see when they are online.
    Add {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The user to add.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
        /// The name to show for this contact.
        #[arg(long, value_name = "NAME", default_value = "")]
        name: String,
    },
    /// Allow a user to see when you are online.
    Allow {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The user to allow.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
    },
    /// Prevent a user from seeing when you are online.
    Deny {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The user to deny.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
    },
    /// Remove a contact. Neither of you will see when the other is online.
    Remove {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The contact to remove.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
    },
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without any options that change the profile, shows the profile of PHONE, or your \
         own if PHONE is omitted."
)]
pub(crate) struct ProfileArgs {
    #[command(flatten)]
    caller: IdentityArgs,
    /// The user whose profile to show.
    #[arg(
        value_name = "PHONE",
        value_parser = parse_user,
        conflicts_with_all = ["name", "avatar", "contacts_only", "unlisted"]
    )]
    user: Option<UserId>,
    /// Set the name that other users see.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Set your avatar: a PNG or JPEG file of at most 64 KiB.
    #[arg(long, value_name = "FILE")]
    avatar: Option<PathBuf>,
    /// Show your name and avatar only to your contacts: true or false.
    #[arg(long, value_name = "BOOL")]
    contacts_only: Option<bool>,
    /// Prevent others from finding you by phone number: true or false.
    #[arg(long, value_name = "BOOL")]
    unlisted: Option<bool>,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut out = std::io::stdout();
    match args.action {
        Action::List { caller } => {
            let account = server.account_client(&caller.identity)?;
            for contact in account.list_contacts().await? {
                writeln!(out, "{}", format_contact(&contact))?;
            }
        }
        Action::Find { caller, mut phones } => {
            if phones.is_empty() {
                let lines = std::io::stdin().lines();
                phones = lines.collect::<Result<_, _>>()?;
            }
            let account = server.account_client(&caller.identity)?;
            for phones in phones.chunks(LOOKUP_BATCH_SIZE) {
                for found_contact in account.find_contacts(phones.to_vec()).await? {
                    writeln!(out, "{}", found_contact.user)?;
                }
            }
        }
        Action::Add { caller, user, name } => {
            let account = server.account_client(&caller.identity)?;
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
        Action::Allow { caller, user } => {
            let account = server.account_client(&caller.identity)?;
            let allow = Subscription::Subscribed;
            account.subscribe(user.as_str(), allow).await?;
            writeln!(out, "{user} can see when you are online")?;
        }
        Action::Deny { caller, user } => {
            let account = server.account_client(&caller.identity)?;
            let deny = Subscription::Unsubscribed;
            account.subscribe(user.as_str(), deny).await?;
            writeln!(out, "{user} cannot see when you are online")?;
        }
        Action::Remove { caller, user } => {
            let account = server.account_client(&caller.identity)?;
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

/// Formats a contact as one line: user id, name, and presence subscription in each direction.
fn format_contact(contact: &Contact) -> String {
    let outgoing = match (contact.is_subscribed, contact.is_pending_out) {
        (true, _) => "you can see when they are online",
        (false, true) => "request sent",
        (false, false) => "-",
    };
    let incoming = match (contact.is_subscriber, contact.is_pending_in) {
        (true, _) => "can see when you are online",
        (false, true) => "wants to see when you are online",
        (false, false) => "-",
    };
    let name = sanitize(&contact.name);
    format!(
        "{}\t{name}\t{outgoing}\t{incoming}",
        sanitize(&contact.user)
    )
}

/// Formats a profile as one line: name, avatar size, and last-seen time if visible.
fn format_profile(profile: &Profile) -> String {
    let name = sanitize(&profile.name);
    let bytes = profile.avatar.len();
    let line = format!("{name}\tavatar: {bytes} bytes");
    if profile.last_seen_ms == 0 {
        return line;
    }
    let last_seen = UNIX_EPOCH.checked_add(Duration::from_millis(profile.last_seen_ms));
    let last_seen = humantime::format_rfc3339_seconds(last_seen.unwrap_or(UNIX_EPOCH));
    format!("{line}\tlast seen {last_seen}")
}

/// Reads an avatar image and detects its MIME type.
pub(crate) fn read_avatar(file: &Path) -> Result<(bytes::Bytes, String), Failure> {
    let image = std::fs::read(file)
        .map_err(|error| Failure::usage(format!("failed to read {}: {error}", file.display())))?;
    let mime_type = match &image[..] {
        [0x89, b'P', b'N', b'G', ..] => "image/png",
        [0xff, 0xd8, ..] => "image/jpeg",
        _ => return Err(Failure::usage("the image must be a PNG or JPEG file")),
    };
    Ok((image.into(), mime_type.to_owned()))
}

pub(crate) async fn profile(args: ProfileArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let account = server.account_client(&args.caller.identity)?;
    let avatar = args.avatar.as_deref().map(read_avatar).transpose()?;
    let update = UpdateProfileRequest {
        name: args.name,
        avatar: avatar.map(|(avatar, avatar_type)| Avatar {
            avatar,
            avatar_type,
        }),
        contacts_only: args.contacts_only,
        is_unlisted: args.unlisted,
    };
    if update == UpdateProfileRequest::default() {
        let target = args.user.as_ref().unwrap_or(&args.caller.identity.user);
        let profile = account.profile(target.as_str()).await?;
        writeln!(std::io::stdout(), "{}", format_profile(&profile))?;
    } else {
        account.update_profile(update).await?;
    }
    Ok(Exit::Done)
}
