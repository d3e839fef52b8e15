//! Load in which users send to a group whose members are all online, or to each member
//! individually.

use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use roost_client::{Accounts, Trust};

use super::job::{Groups, OPEN_CONCURRENCY, RecipientChoice, StartFn, Tasks};
use super::pacer::sender_paces;
use super::receiver::Receiver;
use super::recipient_selection::RecipientSelector;
use super::recorder::Recorder;
use super::sender::{CompleteOn, Sender};
use super::session::{Session, endpoints, pick_endpoint};
use crate::users::{self, Users};

/// The sessions of one group.
struct GroupSessions {
    /// The group's address, or `None` to send to each member individually.
    address: Option<String>,
    sender: Session,
    recipients: Users,
    receivers: Vec<Session>,
}

pub(super) async fn open(
    servers: &[String],
    certificate: Option<PathBuf>,
    groups: Groups,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let endpoints = endpoints(servers, certificate.as_deref())?;
    let trust = certificate.map_or(Trust::System, Trust::File);
    let accounts = Accounts::new(servers.to_vec())?.trust(trust);
    if groups.uses_groups {
        recorder.set_member_count(groups.size - 1);
    }
    let mut open_groups = Vec::new();
    for group_users in groups.members.split(groups.members.count / groups.size) {
        let recipients = Users::new(group_users.first + 1, group_users.count - 1);
        let address = if groups.uses_groups {
            Some(create_group(&accounts, group_users.first, recipients).await?)
        } else {
            None
        };
        let mut sessions = stream::iter(group_users.iter())
            .map(|user| Session::open(pick_endpoint(&endpoints, user), user, true))
            .buffered(OPEN_CONCURRENCY);
        open_groups.push(GroupSessions {
            address,
            sender: sessions.try_next().await?.context("group has no members")?,
            recipients,
            receivers: sessions.try_collect().await?,
        });
    }
    Ok(Box::new(move |tasks: &mut Tasks| {
        let paces = sender_paces(groups.pace, open_groups.len());
        for (group, pace) in open_groups.into_iter().zip(paces) {
            for session in group.receivers {
                tasks.spawn_local(Receiver::new(session, Rc::clone(&recorder)).run());
            }
            let sender = Sender::new(
                group.sender,
                Rc::clone(&recorder),
                RecipientSelector::new(group.recipients, RecipientChoice::RoundRobin, 0, 1),
                groups.body_bytes,
                CompleteOn::Delivered,
                None,
            );
            let sender = match group.address {
                Some(address) => sender.with_group(address),
                None => sender,
            };
            tasks.spawn_local(sender.run(pace));
        }
    }))
}

async fn create_group(accounts: &Accounts, owner: u32, recipients: Users) -> Result<String> {
    let owner = accounts.login(&users::credentials(owner))?;
    let recipients = recipients.iter().map(users::name).collect();
    let group = owner.create_group("bench", recipients).await;
    Ok(group.context("failed to create a group")?.group)
}
