//! `roost account`: admin commands for accounts and devices.

use std::io::Write as _;

use clap::Subcommand;
use roost_admin_client::AdminError;
use roost_base::ids::UserId;
use roost_client::{Code, Credentials, NewDevice};
use roost_proto::admin::ExportedRow;

use crate::admin::service_account;
use crate::connection_args::{AdminArgs, ServerArgs, parse_device, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::{format_count, sanitize};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create an account with its first device, or add a device to an existing account, and save
    /// the device's credentials. If interrupted, rerun the command to complete it.
    Add {
        /// The account: a phone number such as +4915112345678, or a service account name.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
        /// The device name.
        #[arg(long, value_name = "NAME", value_parser = parse_device)]
        device: String,
        /// Print the device's credentials and then delete them from this host. They are secret, so
        /// transfer them to the device securely.
        #[arg(long)]
        print: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List all accounts with their devices and queue sizes.
    List {
        /// Also show the identifier under which each account appears in admin.log.
        #[arg(long)]
        log_names: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove an account and its queue, or a single device. Also deletes the corresponding
    /// credentials on this host.
    Remove {
        /// The account.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        user: UserId,
        /// Remove only this device. The queue stops retaining messages for it.
        #[arg(long, value_name = "NAME", value_parser = parse_device)]
        device: Option<String>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Close an account's sessions and reject new ones. Its messages are kept.
    Suspend(AccountArgs),
    /// Allow a suspended account to log in again.
    Resume(AccountArgs),
    /// Remove an account's registration lock, for an owner who has forgotten the code.
    Unlock(AccountArgs),
    /// Print all data stored about an account, as one JSON object per line with the fields `kind`
    /// and `row`. Secrets are omitted.
    Export(AccountArgs),
    #[command(flatten)]
    Service(service_account::Action),
}

#[derive(Debug, clap::Args)]
struct AccountArgs {
    /// The account.
    #[arg(value_name = "PHONE", value_parser = parse_user)]
    user: UserId,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    match args.action {
        Action::Add {
            user,
            device,
            print,
            admin,
        } => add(user.as_str(), &device, print, &admin, server).await,
        Action::List { log_names, admin } => list(log_names, &admin, server).await,
        Action::Remove {
            user,
            device,
            admin,
        } => remove(user.as_str(), device.as_deref(), &admin, server).await,
        Action::Suspend(args) => set_suspended(&args, true, server).await,
        Action::Resume(args) => set_suspended(&args, false, server).await,
        Action::Unlock(args) => unlock(&args, server).await,
        Action::Export(args) => export(&args, server).await,
        Action::Service(action) => service_account::run(action, server).await,
    }
}

async fn add(
    user: &str,
    device_name: &str,
    print: bool,
    admin: &AdminArgs,
    server: &ServerArgs,
) -> Result<Exit, Failure> {
    let dir = server.credentials_dir()?;
    let admin = admin.admin(server)?;
    // Persist the key before sending it to the server. If a later step fails, rerunning the command
    // adds the same device.
    let new_device = NewDevice::begin(&dir, user, device_name)?;
    let response = admin
        .add_device(user, device_name, new_device.key())
        .await?;
    let (credentials, path) = new_device.finish(response.device)?;
    let mut out = std::io::stdout().lock();
    if print {
        writeln!(out, "{}", serde_json::json!(credentials))?;
        Credentials::remove(&dir, user, device_name)?;
        return Ok(Exit::Done);
    }
    writeln!(
        out,
        "added {user}/{} as device {}; credentials in {}",
        credentials.device_name,
        credentials.device,
        path.display()
    )?;
    Ok(Exit::Done)
}

async fn list(log_names: bool, admin: &AdminArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut write_result = Ok(());
    let mut out = std::io::BufWriter::new(std::io::stdout());
    let admin = admin.admin(server)?;
    admin
        .list_accounts(|account| {
            if write_result.is_err() {
                return;
            }
            let devices: Vec<String> = account
                .devices
                .iter()
                .map(|device| format!("{} ({})", sanitize(&device.name), device.device))
                .collect();
            let log_name = if log_names {
                format!(" {}", account.audit_id)
            } else {
                String::new()
            };
            write_result = writeln!(
                out,
                "{}{log_name}  devices: {}  queued: {}, {} bytes{}",
                sanitize(&account.user),
                if devices.is_empty() {
                    "none".to_owned()
                } else {
                    devices.join(", ")
                },
                format_count(account.queued_entries, "message"),
                account.queued_bytes,
                if account.suspended { "  suspended" } else { "" },
            );
        })
        .await?;
    write_result?;
    out.flush()?;
    Ok(Exit::Done)
}

async fn remove(
    user: &str,
    device: Option<&str>,
    admin: &AdminArgs,
    server: &ServerArgs,
) -> Result<Exit, Failure> {
    let dir = server.credentials_dir()?;
    let admin = admin.admin(server)?;
    let result = match device {
        // A mistyped name must not look like the removal of a stolen device.
        Some(device) => match admin.remove_device_if_present(user, device).await {
            Ok(false) => Err(AdminError::Rejected(roost_client::ServerError::new(
                Code::NotFound,
                "the account has no device with this name; see `roost account list`",
            ))),
            result => result.map(drop),
        },
        None => admin.remove_account(user).await,
    };
    if let Err(AdminError::Rejected(rejection)) = &result
        && rejection.code == Code::NotFound
    {
        let mut message =
            format!("{rejection}; if an earlier command removed it, nothing is left to do");
        // They may hold the only key to a device in another cluster.
        if !Credentials::list_devices(&dir, user)?.is_empty() {
            let path = dir.join(user).display().to_string();
            message += &format!(
                ". The credentials in {path} are kept; delete them unless they belong to another cluster"
            );
        }
        return Err(Failure::new(Exit::Rejected, message));
    }
    result?;
    match device {
        Some(device) => Credentials::remove(&dir, user, device)?,
        None => Credentials::remove_all(&dir, user)?,
    }
    let target = device.map_or_else(|| user.to_owned(), |device| format!("{user}/{device}"));
    writeln!(std::io::stdout(), "removed {target}")?;
    Ok(Exit::Done)
}

async fn set_suspended(
    args: &AccountArgs,
    suspended: bool,
    server: &ServerArgs,
) -> Result<Exit, Failure> {
    let user = args.user.as_str();
    args.admin
        .admin(server)?
        .suspend_account(user, suspended)
        .await?;
    let verb = if suspended { "suspended" } else { "resumed" };
    writeln!(std::io::stdout(), "{verb} {user}")?;
    Ok(Exit::Done)
}

async fn unlock(args: &AccountArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let user = args.user.as_str();
    args.admin.admin(server)?.unlock_account(user).await?;
    writeln!(std::io::stdout(), "unlocked {user}")?;
    Ok(Exit::Done)
}

async fn export(args: &AccountArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut write_result = Ok(());
    let mut out = std::io::BufWriter::new(std::io::stdout());
    let admin = args.admin.admin(server)?;
    admin
        .export_account(args.user.as_str(), |row| {
            if write_result.is_ok() {
                write_result = write_row(&mut out, &row);
            }
        })
        .await?;
    write_result?;
    out.flush()?;
    Ok(Exit::Done)
}

fn write_row(out: &mut impl std::io::Write, row: &ExportedRow) -> std::io::Result<()> {
    let content: serde_json::Value = serde_json::from_str(&row.json)?;
    writeln!(
        out,
        "{}",
        serde_json::json!({ "kind": row.kind, "row": content })
    )
}
