//! Users that all connect at once and receive their waiting messages.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::sync::{Semaphore, watch};
use tonic::transport::Endpoint;

use super::job::{Start, Tasks};
use super::receiver::Receiver;
use super::recorder::Recorder;
use super::session::{Elsewhere, Session, endpoint};
use crate::users::Users;

/// Connections that are opened at the same time. A listener's backlog is 1,024.
const CONNECTING_MAX: usize = 900;

/// What the users share.
struct Storm {
    servers: Vec<Endpoint>,
    messages: u64,
    recorder: Rc<Recorder>,
}

pub(super) fn open(
    servers: Vec<Endpoint>,
    users: Users,
    messages: u64,
    recorder: Rc<Recorder>,
) -> Start {
    let storm = Rc::new(Storm {
        servers,
        messages,
        recorder,
    });
    together(users, move |user, connecting| {
        let storm = Rc::clone(&storm);
        async move { storm.take(user, &connecting).await }
    })
}

/// Starts a task for each user. `take` connects the user, within the limit of the semaphore, and returns the session
/// when the user has its messages. The session stays open until all users have theirs.
pub(super) fn together<S, F>(
    users: Users,
    take: impl Fn(u32, Rc<Semaphore>) -> F + 'static,
) -> Start
where
    F: Future<Output = Result<S>> + 'static,
{
    Box::new(move |tasks: &mut Tasks| {
        let connecting = Rc::new(Semaphore::new(CONNECTING_MAX));
        let (all, stay) = watch::channel(());
        for user in users.iter() {
            let taken = take(user, Rc::clone(&connecting));
            let (done, mut stay) = (all.clone(), stay.clone());
            tasks.spawn_local(async move {
                let _session = taken.await?;
                drop(done);
                while stay.changed().await.is_ok() {}
                Ok(())
            });
        }
    })
}

impl Storm {
    /// Receives all messages of a user. Connects to another server as often as a server asks for it.
    async fn take(&self, user: u32, connecting: &Semaphore) -> Result<Session> {
        let mut turn = user;
        loop {
            let server = endpoint(&self.servers, turn);
            let error = match self.take_at(server, user, connecting).await {
                Ok(session) => return Ok(session),
                Err(error) => error,
            };
            let Some(Elsewhere(goodbye)) = error.downcast_ref() else {
                return Err(error).with_context(|| format!("user {user} at {}", server.uri()));
            };
            self.recorder.rejected();
            turn += 1;
            let error = goodbye.error.as_ref();
            let after_ms = error.map_or(0, |error| error.retry_after_ms);
            tokio::time::sleep(Duration::from_millis(goodbye.after_ms.max(after_ms))).await;
        }
    }

    async fn take_at(
        &self,
        server: &Endpoint,
        user: u32,
        connecting: &Semaphore,
    ) -> Result<Session> {
        let permit = connecting.acquire().await?;
        let session = Session::open(server, user, true).await?;
        drop(permit);
        let receiver = Receiver::new(session, Rc::clone(&self.recorder));
        let session = receiver.take(self.messages).await?;
        self.recorder.count(self.messages);
        Ok(session)
    }
}
