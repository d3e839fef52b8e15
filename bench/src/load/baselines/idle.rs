//! Load of users that connect and then stay idle.

use anyhow::Result;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::load::job::{OPEN_CONCURRENCY, StartFn, Tasks, pick_server};
use crate::users::Users;
use crate::wire::{BaselineClient, Protocol};

pub(super) async fn open(protocol: Protocol, servers: &[String], users: Users) -> Result<StartFn> {
    let clients: Vec<BaselineClient> = stream::iter(users.iter())
        .map(|user| BaselineClient::open_receiver(protocol, pick_server(servers, user), user))
        .buffer_unordered(OPEN_CONCURRENCY)
        .try_collect()
        .await?;
    Ok(Box::new(move |tasks: &mut Tasks| {
        for mut client in clients {
            tasks.spawn_local(async move {
                loop {
                    client.next().await?;
                }
            });
        }
    }))
}
