//! Users that all connect at once and receive their waiting messages.

use std::rc::Rc;

use crate::load::job::{Start, server};
use crate::load::recorder::Recorder;
use crate::load::storm::together;
use crate::users::Users;
use crate::wire::{News, Protocol, Wire};

pub(super) fn open(
    protocol: Protocol,
    servers: Vec<String>,
    users: Users,
    messages: u64,
    recorder: Rc<Recorder>,
) -> Start {
    together(users, move |user, connecting| {
        let (at, recorder) = (server(&servers, user).to_owned(), Rc::clone(&recorder));
        async move {
            let permit = connecting.acquire().await?;
            let mut wire = Wire::returning(protocol, &at, user).await?;
            drop(permit);
            let mut left = messages;
            while left > 0 {
                if let News::Delivered(_) = wire.next().await? {
                    left -= 1;
                    recorder.count(1);
                }
            }
            Ok(wire)
        }
    })
}
