//! `roost device`: manages the devices of the user's own account.

use std::io::{IsTerminal as _, Write as _};
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use qrcode::QrCode;
use qrcode::render::unicode::Dense1x2;
use roost_base::ids::UserId;
use roost_client::wire::accounts::{AccountDevice, PushService};
use roost_client::{Credentials, NewDevice};

use crate::connection_args::{Identity, IdentityArgs, ServerArgs, parse_device, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::sanitize;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List your account's devices.
    List {
        #[command(flatten)]
        caller: IdentityArgs,
    },
    /// Add a device: generate a code on an existing device and enter it on the new one.
    #[command(after_help = "\
On an existing device:  roost device link --as PHONE
On the new device:      roost device link PHONE/CODE --device NAME

The code is valid for 5 minutes and links one device. The new device receives the messages that
are still queued, and all later ones.")]
    Link {
        /// Print a link code for this account. DEVICE is optional if only one of the account's
        /// devices is on this host.
        #[arg(
            long = "as",
            value_name = "PHONE[/DEVICE]",
            required_unless_present = "link",
            conflicts_with_all = ["link", "device"]
        )]
        identity: Option<Identity>,
        /// The link code, entered on the new device.
        #[arg(value_name = "PHONE/CODE", requires = "device")]
        link: Option<Link>,
        /// A name for the new device.
        #[arg(long, value_name = "NAME", value_parser = parse_device, requires = "link")]
        device: Option<String>,
    },
    /// Register a device for push notifications, which are sent when it has messages waiting. Apps
    /// do this with the token issued by the push service.
    Push {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The push service, or `off`.
        #[arg(value_enum)]
        service: Push,
        /// The token that the push service issued for the device. For a webhook, any value is
        /// accepted.
        #[arg(value_name = "TOKEN", default_value = "", hide_default_value = true)]
        token: String,
    },
    /// Rename a device.
    Rename {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The current name.
        #[arg(value_name = "NAME", value_parser = parse_device)]
        name: String,
        /// The new name.
        #[arg(value_name = "NEW_NAME", value_parser = parse_device)]
        new_name: String,
    },
    /// Remove a lost or unused device. It stops receiving messages.
    Remove {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The device to remove.
        #[arg(value_name = "NAME", value_parser = parse_device)]
        name: String,
        /// Also tell the device to delete its chats when it next connects.
        #[arg(long)]
        wipe: bool,
    },
    /// Add a password-authenticated device for third-party clients, and print its password. It can
    /// send and receive messages but cannot change your account.
    Password {
        #[command(flatten)]
        caller: IdentityArgs,
        /// A name for the new device.
        #[arg(long, value_name = "NAME", value_parser = parse_device)]
        device: String,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Push {
    /// Firebase Cloud Messaging, for Android.
    Fcm,
    /// Apple Push Notification service.
    Apns,
    /// The browser's Web Push service.
    Web,
    /// A webhook run by the cluster operator.
    Webhook,
    /// Disable push notifications.
    Off,
}

impl From<Push> for PushService {
    fn from(push: Push) -> Self {
        match push {
            Push::Fcm => Self::Fcm,
            Push::Apns => Self::Apns,
            Push::Web => Self::Web,
            Push::Webhook => Self::Webhook,
            Push::Off => Self::Unspecified,
        }
    }
}

/// A link code that an existing device displays for a new one: `PHONE/CODE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) user: UserId,
    pub(crate) code: String,
}

impl FromStr for Link {
    type Err = String;

    /// Accepts codes typed in lowercase or with spaces or dashes.
    fn from_str(text: &str) -> Result<Self, String> {
        let (user, code) = text.rsplit_once('/').ok_or("expected PHONE/CODE")?;
        Ok(Self {
            user: parse_user(user)?,
            code: code.replace([' ', '-'], "").to_ascii_uppercase(),
        })
    }
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    match args.action {
        Action::List { caller } => list(&caller.identity, server).await?,
        Action::Link {
            identity: Some(identity),
            ..
        } => print_link_code(&identity, server).await?,
        Action::Link { link, device, .. } => {
            let pair = link.zip(device);
            let (link, device) = pair.ok_or_else(|| Failure::usage("PHONE/CODE is missing"))?;
            link_device(&link, &device, server).await?;
        }
        Action::Push {
            caller,
            service,
            token,
        } => {
            let account = server.account_client(&caller.identity)?;
            account.set_push_target(service.into(), &token).await?;
            let message = match service {
                Push::Off => "push notifications are disabled for this device",
                _ => "push notifications are enabled for this device",
            };
            writeln!(std::io::stdout(), "{message}")?;
        }
        Action::Rename {
            caller,
            name,
            new_name,
        } => rename(&caller.identity, &name, &new_name, server).await?,
        Action::Remove { caller, name, wipe } => {
            remove(&caller.identity, &name, wipe, server).await?
        }
        Action::Password { caller, device } => {
            let response = server.account_client(&caller.identity)?;
            let response = response.add_password_device(&device).await?;
            writeln!(std::io::stdout(), "{}", response.password)?;
            eprintln!(
                "this is the password for {device} (device {}): save it now, it will not be \
                 shown again",
                response.device
            );
        }
    }
    Ok(Exit::Done)
}

async fn list(identity: &Identity, server: &ServerArgs) -> Result<(), Failure> {
    let list = server.account_client(identity)?.list_devices().await?;
    let mut out = std::io::stdout().lock();
    for device in &list.devices {
        writeln!(out, "{}", format_device(device))?;
    }
    if list.has_registration_lock {
        writeln!(out, "The account has a registration lock.")?;
    }
    Ok(())
}

pub(crate) fn format_device(device: &AccountDevice) -> String {
    let last_seen = UNIX_EPOCH + DAY * device.last_seen_day;
    let last_seen = humantime::format_rfc3339_seconds(last_seen).to_string();
    let date = last_seen.split('T').next().unwrap_or_default();
    let mut line = format!("{}  last connected {date}", sanitize(&device.name));
    if device.has_password {
        line += "  with a password";
    }
    if device.is_caller {
        line += "  this device";
    }
    line
}

async fn print_link_code(identity: &Identity, server: &ServerArgs) -> Result<(), Failure> {
    let link_code = server.account_client(identity)?.create_link_code().await?;
    let link = format!("{}/{}", identity.user, link_code.code);
    let validity = humantime::format_duration(Duration::from_millis(link_code.valid_ms));
    let mut out = std::io::stdout().lock();
    if out.is_terminal() {
        writeln!(out, "{}", render_qr_code(&link)?)?;
    }
    writeln!(out, "{link}")?;
    let options = server.format_flags();
    eprintln!(
        "run this on the new device within {validity}: roost device link {link} --device \
         NAME{options}"
    );
    Ok(())
}

/// Renders a QR code with half-block characters. Colors are set explicitly, because scanners need a
/// dark code on a light background.
fn render_qr_code(text: &str) -> Result<String, Failure> {
    const WHITE_ON_BLACK: &str = "\x1b[38;5;231;48;5;16m";
    const PLAIN: &str = "\x1b[0m";
    let code = QrCode::new(text)
        .map_err(|error| Failure::internal(format!("failed to generate a QR code: {error}")))?;
    let image = code
        .render::<Dense1x2>()
        .dark_color(Dense1x2::Light)
        .light_color(Dense1x2::Dark)
        .build();
    let lines = image.lines();
    let lines = lines.map(|line| format!("{WHITE_ON_BLACK}{line}{PLAIN}"));
    Ok(lines.collect::<Vec<String>>().join("\n"))
}

async fn link_device(link: &Link, device: &str, server: &ServerArgs) -> Result<(), Failure> {
    let dir = server.credentials_dir()?;
    let user = link.user.as_str();
    let accounts = server.accounts()?;
    let new_device = NewDevice::begin(&dir, user, device)?;
    let registration = accounts.link_device(&link.code, &new_device).await?;
    let (_, path) = new_device.finish(registration.device)?;
    let path = path.display();
    writeln!(
        std::io::stdout(),
        "linked {device} to {user}; credentials in {path}"
    )?;
    Ok(())
}

async fn rename(
    identity: &Identity,
    name: &str,
    new_name: &str,
    server: &ServerArgs,
) -> Result<(), Failure> {
    let dir = server.credentials_dir()?;
    let user = identity.user.as_str();
    let account = server.account_client(identity)?;
    account.rename_device(name, new_name).await?;
    // If the renamed device has credentials on this host, rename them too.
    if name != new_name && Credentials::path(&dir, user, name)?.exists() {
        let mut credentials = Credentials::load(&dir, user, Some(name))?;
        new_name.clone_into(&mut credentials.device_name);
        credentials.save(&dir)?;
        Credentials::remove(&dir, user, name)?;
    }
    writeln!(std::io::stdout(), "renamed {name} to {new_name}")?;
    Ok(())
}

async fn remove(
    identity: &Identity,
    name: &str,
    wipe: bool,
    server: &ServerArgs,
) -> Result<(), Failure> {
    let account = server.account_client(identity)?;
    if wipe {
        account.wipe_device(name).await?;
    } else {
        account.remove_device(name).await?;
    }
    Credentials::remove(&server.credentials_dir()?, identity.user.as_str(), name)?;
    writeln!(std::io::stdout(), "removed {name}")?;
    Ok(())
}
