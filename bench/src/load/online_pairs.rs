//! Load in which both sender and receiver are online. Each message makes the full round trip: to
//! the receiver, and back to the sender as a *delivered* receipt.

use std::rc::Rc;

use anyhow::Result;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::job::{OPEN_CONCURRENCY, Pairs, RecipientChoice, StartFn, Tasks};
use super::pacer::sender_paces;
use super::receiver::Receiver;
use super::recipient_selection::RecipientSelector;
use super::recorder::Recorder;
use super::sender::{CompleteOn, Sender};
use super::session::{Endpoint, Session, pick_endpoint};
use crate::users::Users;

pub(super) async fn open(
    servers: &[Endpoint],
    pairs: Pairs,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let senders = attach_all(servers, pairs.senders, 0).await?;
    // Connect each receiver to the next server after its sender's, so that messages cross nodes.
    let receivers = attach_all(servers, pairs.receivers, 1).await?;
    Ok(Box::new(move |tasks: &mut Tasks| {
        for session in receivers {
            tasks.spawn_local(Receiver::new(session, Rc::clone(&recorder)).run());
        }
        let paces = sender_paces(pairs.pace, senders.len());
        let senders = senders.into_iter().zip(pairs.receivers.iter());
        for ((session, to), pace) in senders.zip(paces) {
            let sender = Sender::new(
                session,
                Rc::clone(&recorder),
                RecipientSelector::new(Users::new(to, 1), RecipientChoice::RoundRobin, 0, 1),
                pairs.body_bytes,
                CompleteOn::Delivered,
                None,
            );
            tasks.spawn_local(sender.run(pace));
        }
    }))
}

async fn attach_all(
    servers: &[Endpoint],
    users: Users,
    server_offset: u32,
) -> Result<Vec<Session>> {
    stream::iter((0u32..).zip(users.iter()))
        .map(|(index, user)| {
            Session::open(pick_endpoint(servers, index + server_offset), user, true)
        })
        .buffered(OPEN_CONCURRENCY)
        .try_collect()
        .await
}
