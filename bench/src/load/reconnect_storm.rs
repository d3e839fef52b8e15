//! Users that all connect simultaneously and receive their queued messages.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::sync::{Semaphore, watch};

use super::job::{StartFn, Tasks};
use super::receiver::Receiver;
use super::recorder::Recorder;
use super::session::{Endpoint, Redirect, Session, pick_endpoint};
use crate::users::Users;

/// Maximum number of concurrent connection attempts, kept below the listener's backlog of 1,024.
const CONCURRENT_CONNECTS_MAX: usize = 900;

/// State shared by all users.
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
) -> StartFn {
    let storm = Rc::new(Storm {
        servers,
        messages,
        recorder,
    });
    spawn_per_user(users, move |user, connect_permits| {
        let storm = Rc::clone(&storm);
        async move { storm.receive_all(user, &connect_permits).await }
    })
}

/// Spawns a task per user. `receive` connects the user, limited by the semaphore, and returns the
/// session once the user has received all messages. Sessions stay open until every user is done.
pub(super) fn spawn_per_user<S, F>(
    users: Users,
    receive: impl Fn(u32, Rc<Semaphore>) -> F + 'static,
) -> StartFn
where
    F: Future<Output = Result<S>> + 'static,
{
    Box::new(move |tasks: &mut Tasks| {
        let connect_permits = Rc::new(Semaphore::new(CONCURRENT_CONNECTS_MAX));
        let (pending, all_done) = watch::channel(());
        for user in users.iter() {
            let receive_future = receive(user, Rc::clone(&connect_permits));
            let done = pending.clone();
            let mut all_done = all_done.clone();
            tasks.spawn_local(async move {
                let _session = receive_future.await?;
                drop(done);
                while all_done.changed().await.is_ok() {}
                Ok(())
            });
        }
    })
}

impl Storm {
    /// Receives all of a user's messages, switching servers whenever it is redirected.
    async fn receive_all(&self, user: u32, connect_permits: &Semaphore) -> Result<Session> {
        let mut server_index = user;
        loop {
            let server = pick_endpoint(&self.servers, server_index);
            let error = match self.receive_from(server, user, connect_permits).await {
                Ok(session) => return Ok(session),
                Err(error) => error,
            };
            let Some(Redirect(goodbye)) = error.downcast_ref() else {
                return Err(error).with_context(|| format!("the session of user {user} failed"));
            };
            self.recorder.record_rejection();
            server_index += 1;
            let error = goodbye.error.as_ref();
            let after_ms = error.map_or(0, |error| error.retry_after_ms);
            tokio::time::sleep(Duration::from_millis(goodbye.after_ms.max(after_ms))).await;
        }
    }

    async fn receive_from(
        &self,
        server: &Endpoint,
        user: u32,
        connect_permits: &Semaphore,
    ) -> Result<Session> {
        let permit = connect_permits.acquire().await?;
        let session = Session::open(server, user, true).await?;
        drop(permit);
        let receiver = Receiver::new(session, Rc::clone(&self.recorder));
        let session = receiver.receive_until_acked(self.messages).await?;
        self.recorder.record_completed(self.messages);
        Ok(session)
    }
}
