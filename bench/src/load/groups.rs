//! Users that send to a group whose members are all online, or to each member individually.

use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use roost_client::{Accounts, Trust};

use super::job::{Groups, OPEN_CONCURRENCY, RecipientChoice, Start, Tasks};
use super::pacer::paces;
use super::receiver::Receiver;
use super::recipients::Recipients;
use super::recorder::Recorder;
use super::sender::{CompleteOn, Sender};
use super::session::{Session, endpoint, endpoints};
use crate::users::{self, Users};

/// The sessions of one group.
struct GroupSessions {
    /// The group's address, or `None` to send to each member individually.
    address: Option<String>,
    sender: Session,
    others: Users,
    receivers: Vec<Session>,
}

pub(super) async fn open(
    servers: &[String],
    certificate: Option<PathBuf>,
    groups: Groups,
    recorder: Rc<Recorder>,
) -> Result<Start> {
    let endpoints = endpoints(servers, certificate.as_deref())?;
    let trust = certificate.map_or(Trust::System, Trust::File);
    let accounts = Accounts::new(servers.to_vec())?.trust(trust);
    if groups.is_shared {
        recorder.expect_members(groups.size - 1);
    }
    let mut opened = Vec::new();
    for group_users in groups.members.split(groups.members.count / groups.size) {
        let others = Users::new(group_users.first + 1, group_users.count - 1);
        let address = if groups.is_shared {
            Some(create_group(&accounts, group_users.first, others).await?)
        } else {
            None
        };
        let mut sessions = stream::iter(group_users.iter())
            .map(|user| Session::open(endpoint(&endpoints, user), user, true))
            .buffered(OPEN_CONCURRENCY);
        opened.push(GroupSessions {
            address,
            sender: sessions.try_next().await?.context("group has no members")?,
            others,
            receivers: sessions.try_collect().await?,
        });
    }
    Ok(Box::new(move |tasks: &mut Tasks| {
        let paces = paces(groups.pace, opened.len());
        for (group, pace) in opened.into_iter().zip(paces) {
            for session in group.receivers {
                tasks.spawn_local(Receiver::new(session, Rc::clone(&recorder)).run());
            }
            let sender = Sender::new(
                group.sender,
                Rc::clone(&recorder),
                Recipients::new(group.others, RecipientChoice::RoundRobin, 0, 1),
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

async fn create_group(accounts: &Accounts, owner: u32, others: Users) -> Result<String> {
    let owner = accounts.login(&users::credentials(owner))?;
    let others = others.iter().map(users::name).collect();
    let group = owner.create_group("bench", others).await;
    Ok(group.context("failed to create a group")?.group)
}
