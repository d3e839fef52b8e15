//! Users that all connect simultaneously and receive their queued messages.

use std::rc::Rc;

use crate::load::job::{StartFn, pick_server};
use crate::load::reconnect_storm::spawn_per_user;
use crate::load::recorder::Recorder;
use crate::users::Users;
use crate::wire::{BaselineClient, Protocol, ServerEvent};

pub(super) fn open(
    protocol: Protocol,
    servers: Vec<String>,
    users: Users,
    messages: u64,
    recorder: Rc<Recorder>,
) -> StartFn {
    spawn_per_user(users, move |user, connect_permits| {
        let (address, recorder) = (pick_server(&servers, user).to_owned(), Rc::clone(&recorder));
        async move {
            let permit = connect_permits.acquire().await?;
            let mut client = BaselineClient::open_with_backlog(protocol, &address, user).await?;
            drop(permit);
            let mut remaining = messages;
            while remaining > 0 {
                if let ServerEvent::Delivered(_) = client.next().await? {
                    remaining -= 1;
                    recorder.record_completed(1);
                }
            }
            Ok(client)
        }
    })
}
