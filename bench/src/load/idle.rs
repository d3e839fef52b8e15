//! Sessions that attach and then stay idle.

use anyhow::Result;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tonic::transport::Endpoint;

use super::job::{OPEN_CONCURRENCY, StartFn, Tasks};
use super::session::{Session, pick_endpoint};
use crate::users::Users;

pub(super) async fn open(servers: &[Endpoint], users: Users) -> Result<StartFn> {
    let sessions: Vec<Session> = stream::iter(users.iter())
        .map(|user| Session::open(pick_endpoint(servers, user), user, true))
        .buffer_unordered(OPEN_CONCURRENCY)
        .try_collect()
        .await?;
    Ok(Box::new(move |tasks: &mut Tasks| {
        for mut session in sessions {
            // No frames are expected. The task exits only if the session breaks, which ends the
            // run.
            tasks.spawn_local(async move { session.next().await.map(drop) });
        }
    }))
}
