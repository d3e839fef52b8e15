//! Users that all connect simultaneously and receive their queued messages.

use std::collections::HashSet;
use std::rc::Rc;

use anyhow::{Result, bail};
use tokio::sync::Semaphore;

use crate::load::job::{StartFn, pick_server};
use crate::load::reconnect_storm::spawn_per_user;
use crate::load::recorder::Recorder;
use crate::users::Users;
use crate::wire::xmpp::SystemShutdown;
use crate::wire::{BaselineClient, Protocol, ServerEvent};

/// Maximum number of times that one user connects.
const CONNECTIONS_MAX: u32 = 10;

pub(super) fn open(
    protocol: Protocol,
    servers: Vec<String>,
    users: Users,
    messages: u64,
    recorder: Rc<Recorder>,
) -> StartFn {
    let storm = Rc::new(Storm {
        protocol,
        servers,
        messages,
        recorder,
    });
    spawn_per_user(users, move |user, connect_permits| {
        let storm = Rc::clone(&storm);
        async move { storm.receive_all(user, &connect_permits).await }
    })
}

struct Storm {
    protocol: Protocol,
    servers: Vec<String>,
    /// Messages queued for each user.
    messages: u64,
    recorder: Rc<Recorder>,
}

impl Storm {
    /// Receives all of a user's messages, switching servers whenever it is redirected.
    async fn receive_all(&self, user: u32, connect_permits: &Semaphore) -> Result<BaselineClient> {
        // Unacknowledged messages arrive again after a reconnect. Their bodies identify them.
        let mut bodies = HashSet::new();
        for attempt in 0..CONNECTIONS_MAX {
            let server = pick_server(&self.servers, user + attempt);
            match self
                .receive_from(server, user, connect_permits, &mut bodies)
                .await
            {
                Err(error) if error.is::<SystemShutdown>() => self.recorder.record_rejection(),
                result => return result,
            }
        }
        bail!("user {user} was disconnected {CONNECTIONS_MAX} times with <system-shutdown>")
    }

    async fn receive_from(
        &self,
        server: &str,
        user: u32,
        connect_permits: &Semaphore,
        bodies: &mut HashSet<Vec<u8>>,
    ) -> Result<BaselineClient> {
        let permit = connect_permits.acquire().await?;
        let mut client = BaselineClient::open_with_backlog(self.protocol, server, user).await?;
        drop(permit);
        while (bodies.len() as u64) < self.messages {
            if let ServerEvent::Delivered(body) = client.next().await?
                && bodies.insert(body)
            {
                self.recorder.record_completed(1);
            }
        }
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that accepts one login, sends `stanzas` and closes the stream.
    async fn serve(stanzas: String) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await?;
            let header = "<stream><features/>";
            let script = format!("{header}<success/>{header}<iq/>{stanzas}</stream>");
            socket.write_all(script.as_bytes()).await?;
            tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
        });
        Ok(address)
    }

    /// Receives two messages, with a redirect after the first, whose body is `AAAA`.
    async fn receive_with_redirect(later_bodies: [&str; 2]) -> Result<()> {
        let message = |body| format!("<message><body>{body}</body></message>");
        let storm = Storm {
            protocol: Protocol::Xmpp,
            servers: vec![
                serve(message("AAAA") + "<error><system-shutdown/></error>").await?,
                serve(later_bodies.map(message).concat()).await?,
            ],
            messages: 2,
            recorder: Rc::new(Recorder::new()),
        };
        storm.receive_all(0, &Semaphore::new(1)).await.map(drop)
    }

    #[tokio::test]
    async fn follows_a_redirect_and_counts_each_message_once() -> Result<()> {
        receive_with_redirect(["AAAA", "BBBB"]).await?;
        assert!(receive_with_redirect(["AAAA", "AAAA"]).await.is_err());
        Ok(())
    }
}
