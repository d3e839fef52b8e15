//! Pairs with both sender and receiver online. Each message makes the full round trip: to the
//! receiver, and back to the sender as *delivered*.

use std::rc::Rc;

use anyhow::Result;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tonic::transport::Endpoint;

use super::job::{OPEN_CONCURRENCY, Pairs, RecipientChoice, StartFn, Tasks};
use super::pacer::paces;
use super::receiver::Receiver;
use super::recipients::Recipients;
use super::recorder::Recorder;
use super::sender::{CompleteOn, Sender};
use super::session::{Session, endpoint};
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
        let paces = paces(pairs.pace, senders.len());
        let senders = senders.into_iter().zip(pairs.receivers.iter());
        for ((session, to), pace) in senders.zip(paces) {
            let sender = Sender::new(
                session,
                Rc::clone(&recorder),
                Recipients::new(Users::new(to, 1), RecipientChoice::RoundRobin, 0, 1),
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
        .map(|(n, user)| Session::open(endpoint(servers, n + server_offset), user, true))
        .buffered(OPEN_CONCURRENCY)
        .try_collect()
        .await
}
