//! Load in which one user sends to a group whose members are all online.

use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use roost_client::{Accounts, Trust};

use super::job::{Group, OPEN_CONCURRENCY, RecipientChoice, StartFn, Tasks};
use super::pacer::sender_paces;
use super::receiver::Receiver;
use super::recipient_selection::RecipientSelector;
use super::recorder::Recorder;
use super::sender::{CompleteOn, Sender};
use super::session::{Session, endpoints, pick_endpoint};
use crate::users::{self, Users};

pub(super) async fn open(
    servers: &[String],
    certificate: Option<PathBuf>,
    group: Group,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let endpoints = endpoints(servers, certificate.as_deref())?;
    let trust = certificate.map_or(Trust::System, Trust::File);
    let accounts = Accounts::new(servers.to_vec())?.trust(trust);
    let Users { first, count } = group.members;
    let recipients = Users::new(first + 1, count - 1);
    recorder.set_member_count(recipients.count);
    let address = create_group(&accounts, first, recipients).await?;
    let mut sessions = stream::iter(group.members.iter())
        .map(|user| Session::open(pick_endpoint(&endpoints, user), user, true))
        .buffered(OPEN_CONCURRENCY);
    let sender = sessions.try_next().await?.context("group has no members")?;
    let receivers: Vec<Session> = sessions.try_collect().await?;
    Ok(Box::new(move |tasks: &mut Tasks| {
        for session in receivers {
            tasks.spawn_local(Receiver::new(session, Rc::clone(&recorder)).run());
        }
        let sender = Sender::new(
            sender,
            recorder,
            RecipientSelector::new(recipients, RecipientChoice::RoundRobin, 0, 1),
            group.body_bytes,
            CompleteOn::Delivered,
            None,
        );
        let pace = sender_paces(group.pace, 1).into_iter().next();
        let pace = pace.expect("each sender has a pace");
        tasks.spawn_local(sender.with_group(address).run(pace));
    }))
}

async fn create_group(accounts: &Accounts, owner: u32, recipients: Users) -> Result<String> {
    let owner = accounts.login(&users::credentials(owner))?;
    let recipients = recipients.iter().map(users::name).collect();
    let group = owner.create_group("bench", recipients).await;
    Ok(group.context("failed to create a group")?.group)
}
