//! `roost group`: groups and their members. `roost send --to GROUP` writes to one.

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use roost_base::types::UserId;
use roost_client::role_name;
use roost_client::wire::accounts::{ChangeGroupRequest, Group, GroupAvatar};
use roost_client::wire::v1::{GroupMember, GroupRole};

use crate::connection_args::{IdentityArgs, ServerArgs, parse_user};
use crate::contact::read_avatar;
use crate::exit_code::{Exit, Failure};
use crate::output::sanitize;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a group, and print the address for its messages.
    Create {
        #[command(flatten)]
        by: IdentityArgs,
        /// The group's name.
        name: String,
        /// The other members.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        members: Vec<UserId>,
    },
    /// Show the groups that you belong to.
    List {
        #[command(flatten)]
        by: IdentityArgs,
    },
    /// Show the members of a group.
    Show {
        #[command(flatten)]
        of: GroupArgs,
    },
    /// Add members. Administrators of the group may do that.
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
    /// Print a link with which anybody may join a group. It ends the one before.
    Invite {
        #[command(flatten)]
        of: GroupArgs,
    },
    /// Join a group.
    Join {
        #[command(flatten)]
        by: IdentityArgs,
        /// The link that `roost group invite` has printed.
        #[arg(value_name = "GROUP/CODE")]
        link: String,
    },
    /// Give a group another name.
    Rename {
        #[command(flatten)]
        of: GroupArgs,
        /// The new name.
        name: String,
    },
    /// Give a group a picture.
    Avatar {
        #[command(flatten)]
        of: GroupArgs,
        /// A PNG or JPEG file of at most 64 KiB.
        file: PathBuf,
    },
    /// Give a member another role. Owners of the group may do that.
    Role {
        #[command(flatten)]
        of: GroupArgs,
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        member: UserId,
        #[arg(value_enum)]
        role: Role,
    },
    /// Set who may write to a group.
    Writers {
        #[command(flatten)]
        of: GroupArgs,
        #[arg(value_enum)]
        writers: Writers,
    },
    /// Show which members have received a message that you sent, and which have read it.
    Receipts {
        #[command(flatten)]
        of: GroupArgs,
        /// The number that `roost send` has printed for the message.
        seq: u64,
    },
}

/// Somebody and a group.
#[derive(Debug, clap::Args)]
struct GroupArgs {
    #[command(flatten)]
    by: IdentityArgs,
    #[arg(value_name = "GROUP", value_parser = parse_user)]
    group: UserId,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    /// Reads, and writes if all members may.
    Member,
    /// Also changes the name, and adds and removes members.
    Administrator,
    /// Also gives roles.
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
                .ok_or_else(|| Failure::usage("the link is GROUP/CODE"))?;
            let group = server
                .account_client(&by.who)?
                .join_group(group, code)
                .await?;
            writeln!(out, "you have joined {}", sanitize(&group.name))?;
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
