//! `roost group`: manages groups and their members. `roost send --to GROUP` sends to a group.

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use roost_base::ids::UserId;
use roost_client::role_name;
use roost_client::wire::accounts::{Avatar, ChangeGroupRequest, Group};
use roost_client::wire::v1::{GroupMember, GroupRole};

use crate::connection_args::{IdentityArgs, ServerArgs, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::contact::read_avatar;
use crate::user::message_output::sanitize;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a group and print its address.
    Create {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The group name.
        name: String,
        /// The other members.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        members: Vec<UserId>,
    },
    /// List the groups you belong to.
    List {
        #[command(flatten)]
        caller: IdentityArgs,
    },
    /// Show the members of a group.
    Show {
        #[command(flatten)]
        target: GroupArgs,
    },
    /// Add members (group administrators only).
    Add {
        #[command(flatten)]
        target: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user, required = true)]
        members: Vec<UserId>,
    },
    /// Remove members, or leave the group.
    Remove {
        #[command(flatten)]
        target: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user, required = true)]
        members: Vec<UserId>,
    },
    /// Print an invite link that lets anyone join the group. Revokes the previous link.
    Invite {
        #[command(flatten)]
        target: GroupArgs,
    },
    /// Join a group.
    Join {
        #[command(flatten)]
        caller: IdentityArgs,
        /// The link printed by `roost group invite`.
        #[arg(value_name = "GROUP/CODE")]
        link: String,
    },
    /// Rename a group.
    Rename {
        #[command(flatten)]
        target: GroupArgs,
        /// The new name.
        name: String,
    },
    /// Set a group's avatar.
    Avatar {
        #[command(flatten)]
        target: GroupArgs,
        /// A PNG or JPEG file of at most 64 KiB.
        file: PathBuf,
    },
    /// Change a member's role (group owners only).
    Role {
        #[command(flatten)]
        target: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        member: UserId,
        #[arg(value_enum)]
        role: Role,
    },
    /// Set who can post to a group.
    Writers {
        #[command(flatten)]
        target: GroupArgs,
        #[arg(value_enum)]
        writers: Writers,
    },
    /// Show which members have received and read a message that you sent.
    Receipts {
        #[command(flatten)]
        target: GroupArgs,
        /// The message's seq, as printed by `roost send`.
        seq: u64,
    },
}

/// The account that runs the command, and the group that it applies to.
#[derive(Debug, clap::Args)]
struct GroupArgs {
    #[command(flatten)]
    caller: IdentityArgs,
    #[arg(value_name = "GROUP", value_parser = parse_user)]
    group: UserId,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    /// Can read, and can post unless posting is restricted to administrators.
    Member,
    /// Can also rename the group, and add and remove members.
    Administrator,
    /// Can also assign roles.
    Owner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Writers {
    All,
    Administrators,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut out = std::io::stdout();
    let to_strings = |users: Vec<UserId>| users.iter().map(ToString::to_string).collect();
    let no_change = ChangeGroupRequest::default;
    let (target, change) = match args.action {
        Action::Create {
            caller,
            name,
            members,
        } => {
            let account = server.account_client(&caller.identity)?;
            let group = account.create_group(&name, to_strings(members)).await?;
            writeln!(out, "{}", group.group)?;
            return Ok(Exit::Done);
        }
        Action::List { caller } => {
            for Group { group, name, .. } in server
                .account_client(&caller.identity)?
                .list_groups()
                .await?
            {
                writeln!(out, "{}\t{}", sanitize(&group), sanitize(&name))?;
            }
            return Ok(Exit::Done);
        }
        Action::Show { target } => {
            let account = server.account_client(&target.caller.identity)?;
            for member in account.group(target.group.as_str()).await?.members {
                let role = if member.is_invited {
                    "invited"
                } else {
                    role_name(member.role())
                };
                writeln!(out, "{}\t{role}", sanitize(&member.user))?;
            }
            return Ok(Exit::Done);
        }
        Action::Invite { target } => {
            let account = server.account_client(&target.caller.identity)?;
            let code = account.create_group_invite(target.group.as_str()).await?;
            writeln!(out, "{}/{code}", target.group)?;
            return Ok(Exit::Done);
        }
        Action::Join { caller, link } => {
            let (group, code) = link
                .split_once('/')
                .ok_or_else(|| Failure::usage("expected a link of the form GROUP/CODE"))?;
            let group = server
                .account_client(&caller.identity)?
                .join_group(group, code)
                .await?;
            writeln!(out, "joined {}", sanitize(&group.name))?;
            return Ok(Exit::Done);
        }
        Action::Receipts { target, seq } => {
            let account = server.account_client(&target.caller.identity)?;
            let receipts = account.group_receipts(target.group.as_str(), seq).await?;
            for (label, count, users) in [
                ("delivered to", receipts.delivered, &receipts.delivered_to),
                ("read by", receipts.read, &receipts.read_by),
            ] {
                let users = sanitize(&users.join(", "));
                writeln!(out, "{label} {count} of {}: {users}", receipts.recipients)?;
            }
            return Ok(Exit::Done);
        }
        Action::Add { target, members } => {
            let add = to_strings(members);
            (target, ChangeGroupRequest { add, ..no_change() })
        }
        Action::Remove { target, members } => {
            let remove = to_strings(members);
            (
                target,
                ChangeGroupRequest {
                    remove,
                    ..no_change()
                },
            )
        }
        Action::Rename { target, name } => (
            target,
            ChangeGroupRequest {
                name,
                ..no_change()
            },
        ),
        Action::Avatar { target, file } => {
            let (avatar, avatar_type) = read_avatar(&file)?;
            let avatar = Some(Avatar {
                avatar,
                avatar_type,
            });
            (
                target,
                ChangeGroupRequest {
                    avatar,
                    ..no_change()
                },
            )
        }
        Action::Role {
            target,
            member,
            role,
        } => {
            let role = match role {
                Role::Member => GroupRole::Member,
                Role::Administrator => GroupRole::Admin,
                Role::Owner => GroupRole::Owner,
            };
            let roles = vec![GroupMember {
                user: member.to_string(),
                role: role.into(),
                ..GroupMember::default()
            }];
            (
                target,
                ChangeGroupRequest {
                    roles,
                    ..no_change()
                },
            )
        }
        Action::Writers { target, writers } => {
            let only_admins_post = Some(writers == Writers::Administrators);
            let change = ChangeGroupRequest {
                only_admins_post,
                ..no_change()
            };
            (target, change)
        }
    };
    let group = target.group.to_string();
    let change = ChangeGroupRequest { group, ..change };
    server
        .account_client(&target.caller.identity)?
        .change_group(change)
        .await?;
    Ok(Exit::Done)
}
