//! Senders to offline recipients, for measuring the cost of accepting messages.

use std::rc::Rc;

use anyhow::Result;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::job::{OPEN_CONCURRENCY, Sends, StartFn, Tasks};
use super::pacer::sender_paces;
use super::recipient_selection::RecipientSelector;
use super::recorder::Recorder;
use super::sender::{CompleteOn, Sender};
use super::session::{Endpoint, Session, pick_endpoint};

/// Opens the senders' sessions. `session_user` maps each sender to the user that its session logs
/// in as.
pub(super) async fn open(
    servers: &[Endpoint],
    sends: Sends,
    session_user: impl Fn(u32) -> u32,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let sessions: Vec<Session> = stream::iter(sends.senders.iter())
        .map(|sender| Session::open(pick_endpoint(servers, sender), session_user(sender), false))
        .buffered(OPEN_CONCURRENCY)
        .try_collect()
        .await?;
    Ok(Box::new(move |tasks: &mut Tasks| {
        let count = sessions.len() as u64;
        let paces = sender_paces(sends.pace, sessions.len());
        for (index, (session, pace)) in (0..).zip(sessions.into_iter().zip(paces)) {
            let sender = Sender::new(
                session,
                Rc::clone(&recorder),
                RecipientSelector::new(sends.recipients, sends.choice, index, count),
                sends.body_bytes,
                CompleteOn::Accepted,
                sends.messages_for_sender(index, count),
            );
            tasks.spawn_local(sender.run(pace));
        }
    }))
}
