//! People who write to a group whose members are all connected, or the same to each member alone.

use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use roost_client::{Accounts, Trust};

use super::job::{Choice, Groups, OPENING_AT_A_TIME, Start, Tasks};
use super::pacer::paces;
use super::receiver::Receiver;
use super::recipients::Recipients;
use super::recorder::Recorder;
use super::sender::{Sender, Until};
use super::session::{Session, endpoint, endpoints};
use crate::users::{self, Users};

/// The sessions of one group.
struct Members {
    /// `None`: its messages go to each member alone.
    address: Option<String>,
    writer: Session,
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
    for people in groups.members.split(groups.members.count / groups.size) {
        let others = Users::new(people.first + 1, people.count - 1);
        let address = if groups.is_shared {
            Some(create(&accounts, people.first, others).await?)
        } else {
            None
        };
        let mut sessions = stream::iter(people.iter())
            .map(|user| Session::open(endpoint(&endpoints, user), user, true))
            .buffered(OPENING_AT_A_TIME);
        opened.push(Members {
            address,
            writer: sessions.try_next().await?.context("a group has members")?,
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
                group.writer,
                Rc::clone(&recorder),
                Recipients::new(group.others, Choice::InTurn, 0, 1),
                groups.body_bytes,
                Until::Told,
                None,
            );
            let sender = match group.address {
                Some(address) => sender.writing_to(address),
                None => sender,
            };
            tasks.spawn_local(sender.run(pace));
        }
    }))
}

async fn create(accounts: &Accounts, owner: u32, others: Users) -> Result<String> {
    let owner = accounts.login(&users::credentials(owner))?;
    let others = others.iter().map(users::name).collect();
    let group = owner.create_group("bench", others).await;
    Ok(group.context("cannot create a group")?.group)
}
