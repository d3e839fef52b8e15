//! Users that all connect simultaneously and receive their queued messages.

use std::rc::Rc;

use crate::load::job::{Start, server};
use crate::load::recorder::Recorder;
use crate::load::storm::spawn_per_user;
use crate::users::Users;
use crate::wire::{Protocol, ServerEvent, Wire};

pub(super) fn open(
    protocol: Protocol,
    servers: Vec<String>,
    users: Users,
    messages: u64,
    recorder: Rc<Recorder>,
) -> Start {
    spawn_per_user(users, move |user, connecting| {
        let (address, recorder) = (server(&servers, user).to_owned(), Rc::clone(&recorder));
        async move {
            let permit = connecting.acquire().await?;
            let mut wire = Wire::open_with_backlog(protocol, &address, user).await?;
            drop(permit);
            let mut remaining = messages;
            while remaining > 0 {
                if let ServerEvent::Delivered(_) = wire.next().await? {
                    remaining -= 1;
                    recorder.record_completed(1);
                }
            }
            Ok(wire)
        }
    })
}
