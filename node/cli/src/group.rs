//! `roost group`: groups and their members. `roost send --to GROUP` writes to one.

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use roost_base::types::UserId;
use roost_client::role_text;
use roost_client::wire::accounts::{ChangeGroupRequest, Group, GroupAvatar};
use roost_client::wire::v1::{GroupMember, GroupRole};

use crate::connection_args::{By, ServerArgs, parse_user};
use crate::contact::picture;
use crate::exit_code::{Exit, Failure};
use crate::output::printable;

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
        by: By,
        /// The group's name.
        name: String,
        /// The other members.
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        members: Vec<UserId>,
    },
    /// Show the groups that you belong to.
    List {
        #[command(flatten)]
        by: By,
    },
    /// Show the members of a group.
    Show {
        #[command(flatten)]
        of: Of,
    },
    /// Add members. Administrators of the group may do that.
    Add {
        #[command(flatten)]
        of: Of,
        #[arg(value_name = "PHONE", value_parser = parse_user, required = true)]
        members: Vec<UserId>,
    },
    /// Remove members, or leave the group.
    Remove {
        #[command(flatten)]
        of: Of,
        #[arg(value_name = "PHONE", value_parser = parse_user, required = true)]
        members: Vec<UserId>,
    },
    /// Print a link with which anybody may join a group. It ends the one before.
    Invite {
        #[command(flatten)]
        of: Of,
    },
    /// Join a group.
    Join {
        #[command(flatten)]
        by: By,
        /// The link that `roost group invite` has printed.
        #[arg(value_name = "GROUP/CODE")]
        link: String,
    },
    /// Give a group another name.
    Rename {
        #[command(flatten)]
        of: Of,
        /// The new name.
        name: String,
    },
    /// Give a group a picture.
    Avatar {
        #[command(flatten)]
        of: Of,
        /// A PNG or JPEG file of at most 64 KiB.
        file: PathBuf,
    },
    /// Give a member another role. Owners of the group may do that.
    Role {
        #[command(flatten)]
        of: Of,
        #[arg(value_name = "PHONE", value_parser = parse_user)]
        member: UserId,
        #[arg(value_enum)]
        role: Role,
    },
    /// Set who may write to a group.
    Writers {
        #[command(flatten)]
        of: Of,
        #[arg(value_enum)]
        writers: Writers,
    },
    /// Show which members have received a message that you sent, and which have read it.
    Receipts {
        #[command(flatten)]
        of: Of,
        /// The number that `roost send` has printed for the message.
        seq: u64,
    },
}

/// Somebody and a group.
#[derive(Debug, clap::Args)]
struct Of {
    #[command(flatten)]
    by: By,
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
    let words = |users: Vec<UserId>| users.iter().map(ToString::to_string).collect();
    let nothing = ChangeGroupRequest::default;
    let (of, change) = match args.action {
        Action::Create { by, name, members } => {
            let account = server.own_account(&by.who)?;
            let group = account.create_group(&name, words(members)).await?;
            writeln!(out, "{}", group.group)?;
            return Ok(Exit::Done);
        }
        Action::List { by } => {
            for Group { group, name, .. } in server.own_account(&by.who)?.list_groups().await? {
                writeln!(out, "{}\t{}", printable(&group), printable(&name))?;
            }
            return Ok(Exit::Done);
        }
        Action::Show { of } => {
            let account = server.own_account(&of.by.who)?;
            for member in account.group(of.group.as_str()).await?.members {
                let role = if member.is_invited {
                    "invited"
                } else {
                    role_text(member.role())
                };
                writeln!(out, "{}\t{role}", printable(&member.user))?;
            }
            return Ok(Exit::Done);
        }
        Action::Invite { of } => {
            let account = server.own_account(&of.by.who)?;
            let code = account.create_group_invite(of.group.as_str()).await?;
            writeln!(out, "{}/{code}", of.group)?;
            return Ok(Exit::Done);
        }
        Action::Join { by, link } => {
            let (group, code) = link
                .split_once('/')
                .ok_or_else(|| Failure::usage("the link is GROUP/CODE"))?;
            let group = server.own_account(&by.who)?.join_group(group, code).await?;
            writeln!(out, "you have joined {}", printable(&group.name))?;
            return Ok(Exit::Done);
        }
        Action::Receipts { of, seq } => {
            let account = server.own_account(&of.by.who)?;
            let ticks = account.group_ticks(of.group.as_str(), seq).await?;
            for (what, count, users) in [
                ("delivered to", ticks.delivered, &ticks.delivered_to),
                ("read by", ticks.read, &ticks.read_by),
            ] {
                let users = printable(&users.join(", "));
                writeln!(out, "{what} {count} of {}: {users}", ticks.recipients)?;
            }
            return Ok(Exit::Done);
        }
        Action::Add { of, members } => {
            let add = words(members);
            (of, ChangeGroupRequest { add, ..nothing() })
        }
        Action::Remove { of, members } => {
            let remove = words(members);
            (
                of,
                ChangeGroupRequest {
                    remove,
                    ..nothing()
                },
            )
        }
        Action::Rename { of, name } => (of, ChangeGroupRequest { name, ..nothing() }),
        Action::Avatar { of, file } => {
            let (picture, picture_type) = picture(&file)?;
            let picture = Some(GroupAvatar {
                avatar: picture,
                avatar_type: picture_type,
            });
            (
                of,
                ChangeGroupRequest {
                    avatar: picture,
                    ..nothing()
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
            (of, ChangeGroupRequest { roles, ..nothing() })
        }
        Action::Writers { of, writers } => {
            let only_admins_post = Some(writers == Writers::Administrators);
            let change = ChangeGroupRequest {
                only_admins_post,
                ..nothing()
            };
            (of, change)
        }
    };
    let group = of.group.to_string();
    let change = ChangeGroupRequest { group, ..change };
    server.own_account(&of.by.who)?.change_group(change).await?;
    Ok(Exit::Done)
}
