//! `roost group`: manages groups and their members. `roost send --to GROUP` sends to a group.

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use roost_base::ids::UserId;
use roost_client::role_name;
use roost_client::wire::accounts::{ChangeGroupRequest, Group, GroupAvatar};
use roost_client::wire::v1::{GroupMember, GroupRole};

use crate::connection_args::{IdentityArgs, ServerArgs, parse_user};
use crate::contact::read_avatar;
use crate::exit_code::{Exit, Failure};
use crate::message_output::sanitize;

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
        by: IdentityArgs,
        /// The group name.
        name: String,
        /// The other members.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        members: Vec<UserId>,
    },
    /// List the groups you belong to.
    List {
        #[command(flatten)]
        by: IdentityArgs,
    },
    /// Show the members of a group.
    Show {
        #[command(flatten)]
        of: GroupArgs,
    },
    /// Add members (group administrators only).
    Add {
        #[command(flatten)]
        of: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user, required = true)]
        members: Vec<UserId>,
    },
    /// Remove members, or leave the group.
    Remove {
        #[command(flatten)]
        of: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user, required = true)]
        members: Vec<UserId>,
    },
    /// Print an invite link that lets anyone join the group. Revokes the previous link.
    Invite {
        #[command(flatten)]
        of: GroupArgs,
    },
    /// Join a group.
    Join {
        #[command(flatten)]
        by: IdentityArgs,
        /// The link printed by `roost group invite`.
        #[arg(value_name = "GROUP/CODE")]
        link: String,
    },
    /// Rename a group.
    Rename {
        #[command(flatten)]
        of: GroupArgs,
        /// The new name.
        name: String,
    },
    /// Set a group's avatar.
    Avatar {
        #[command(flatten)]
        of: GroupArgs,
        /// A PNG or JPEG file of at most 64 KiB.
        file: PathBuf,
    },
    /// Change a member's role (group owners only).
    Role {
        #[command(flatten)]
        of: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        member: UserId,
        #[arg(value_enum)]
        role: Role,
    },
    /// Set who can post to a group.
    Writers {
        #[command(flatten)]
        of: GroupArgs,
        #[arg(value_enum)]
        writers: Writers,
    },
    /// Show which members have received and read a message that you sent.
    Receipts {
        #[command(flatten)]
        of: GroupArgs,
        /// The message's seq, as printed by `roost send`.
        seq: u64,
    },
}

/// The acting account and the target group.
#[derive(Debug, clap::Args)]
struct GroupArgs {
    #[command(flatten)]
    by: IdentityArgs,
    #[arg(value_name = "GROUP", value_parser = parse_user)]
    group: UserId,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    /// Can read, and can post if all members are allowed to.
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
    let (of, change) = match args.action {
        Action::Create { by, name, members } => {
            let account = server.account_client(&by.who)?;
            let group = account.create_group(&name, to_strings(members)).await?;
            writeln!(out, "{}", group.group)?;
            return Ok(Exit::Done);
        }
        Action::List { by } => {
            for Group { group, name, .. } in server.account_client(&by.who)?.list_groups().await? {
                writeln!(out, "{}\t{}", sanitize(&group), sanitize(&name))?;
            }
            return Ok(Exit::Done);
        }
        Action::Show { of } => {
            let account = server.account_client(&of.by.who)?;
            for member in account.group(of.group.as_str()).await?.members {
                let role = if member.is_invited {
                    "invited"
                } else {
                    role_name(member.role())
                };
                writeln!(out, "{}\t{role}", sanitize(&member.user))?;
            }
            return Ok(Exit::Done);
        }
        Action::Invite { of } => {
            let account = server.account_client(&of.by.who)?;
            let code = account.create_group_invite(of.group.as_str()).await?;
            writeln!(out, "{}/{code}", of.group)?;
            return Ok(Exit::Done);
        }
        Action::Join { by, link } => {
            let (group, code) = link
                .split_once('/')
                .ok_or_else(|| Failure::usage("expected a link of the form GROUP/CODE"))?;
            let group = server
                .account_client(&by.who)?
                .join_group(group, code)
                .await?;
            writeln!(out, "joined {}", sanitize(&group.name))?;
            return Ok(Exit::Done);
        }
        Action::Receipts { of, seq } => {
            let account = server.account_client(&of.by.who)?;
            let receipts = account.group_receipts(of.group.as_str(), seq).await?;
            for (label, count, users) in [
                ("delivered to", receipts.delivered, &receipts.delivered_to),
                ("read by", receipts.read, &receipts.read_by),
            ] {
                let users = sanitize(&users.join(", "));
                writeln!(out, "{label} {count} of {}: {users}", receipts.recipients)?;
            }
            return Ok(Exit::Done);
        }
        Action::Add { of, members } => {
            let add = to_strings(members);
            (of, ChangeGroupRequest { add, ..no_change() })
        }
        Action::Remove { of, members } => {
            let remove = to_strings(members);
            (
                of,
                ChangeGroupRequest {
                    remove,
                    ..no_change()
                },
            )
        }
        Action::Rename { of, name } => (
            of,
            ChangeGroupRequest {
                name,
                ..no_change()
            },
        ),
        Action::Avatar { of, file } => {
            let (avatar, avatar_type) = read_avatar(&file)?;
            let avatar = Some(GroupAvatar {
                avatar,
                avatar_type,
            });
            (
                of,
                ChangeGroupRequest {
                    avatar,
                    ..no_change()
                },
            )
        }
        Action::Role { of, member, role } => {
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
                of,
                ChangeGroupRequest {
                    roles,
                    ..no_change()
                },
            )
        }
        Action::Writers { of, writers } => {
            let only_admins_post = Some(writers == Writers::Administrators);
            let change = ChangeGroupRequest {
                only_admins_post,
                ..no_change()
            };
            (of, change)
        }
    };
    let group = of.group.to_string();
    let change = ChangeGroupRequest { group, ..change };
    server
        .account_client(&of.by.who)?
        .change_group(change)
        .await?;
    Ok(Exit::Done)
}
