//! Sessions that attach and then stay idle.

use anyhow::{Result, bail};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::job::{OPEN_CONCURRENCY, StartFn, Tasks};
use super::session::{Endpoint, Session, pick_endpoint};
use crate::users::Users;

/// Sessions per shared connection. The server allows 128 concurrent calls on a connection.
const SESSIONS_PER_CONNECTION: u32 = 100;
/// Number of shared connections that open their sessions concurrently.
const CONNECTION_CONCURRENCY: usize = 128;

/// Opens each session on its own connection.
pub(super) async fn open(servers: &[Endpoint], users: Users) -> Result<StartFn> {
    let sessions: Vec<Session> = stream::iter(users.iter())
        .map(|user| Session::open(pick_endpoint(servers, user), user, true))
        .buffer_unordered(OPEN_CONCURRENCY)
        .try_collect()
        .await?;
    Ok(stay_idle(sessions))
}

/// Opens [`SESSIONS_PER_CONNECTION`] sessions on each connection, as a gateway would.
pub(super) async fn open_multiplexed(servers: &[Endpoint], users: Users) -> Result<StartFn> {
    let connections = users.split(users.count.div_ceil(SESSIONS_PER_CONNECTION));
    let sessions = stream::iter((0..).zip(connections))
        .map(|(number, users)| open_on_one_connection(pick_endpoint(servers, number), users))
        .buffer_unordered(CONNECTION_CONCURRENCY)
        .try_concat()
        .await?;
    Ok(stay_idle(sessions))
}

async fn open_on_one_connection(server: &Endpoint, users: Users) -> Result<Vec<Session>> {
    let Endpoint::Grpc(server) = server else {
        bail!("only gRPC sessions can share a connection");
    };
    let connection = Endpoint::SharedConnection(server.connect().await?);
    let sessions = stream::iter(users.iter()).then(|user| Session::open(&connection, user, true));
    sessions.try_collect().await
}

fn stay_idle(sessions: Vec<Session>) -> StartFn {
    Box::new(move |tasks: &mut Tasks| {
        for mut session in sessions {
            // No frames are expected. The task exits only if the session breaks, which ends the
            // run.
            tasks.spawn_local(async move { session.next().await.map(drop) });
        }
    })
}
