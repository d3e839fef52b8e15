//! Connected, idle users.

use anyhow::Result;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::load::job::{OPEN_CONCURRENCY, StartFn, Tasks, server};
use crate::users::Users;
use crate::wire::{Protocol, Wire};

pub(super) async fn open(protocol: Protocol, servers: &[String], users: Users) -> Result<StartFn> {
    let wires: Vec<Wire> = stream::iter(users.iter())
        .map(|user| Wire::open_receiver(protocol, server(servers, user), user))
        .buffer_unordered(OPEN_CONCURRENCY)
        .try_collect()
        .await?;
    Ok(Box::new(move |tasks: &mut Tasks| {
        for mut wire in wires {
            tasks.spawn_local(async move {
                loop {
                    wire.next().await?;
                }
            });
        }
    }))
}
