//! Streams that clients may resume over a new connection to this node (XEP-0198, section 5). Unacknowledged stanzas are sent again,
//! and signals such as presences wait, up to a bound.
//!
//! A client may resume before the server notices that the old connection is dead. So a stream can be taken from its connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::types::UserId;
use roost_messaging::accounts::Identity;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Stream;

/// How long a stream without a connection waits for its client.
pub(super) const RESUME_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The resumable streams by their ids. Each has a session of the node, whose number is bounded.
#[derive(Default)]
pub(crate) struct ResumableStreams {
    streams: Mutex<HashMap<String, Registration>>,
    /// Notified when a stream has left its connection.
    detached: Notify,
}

/// A stream that its client may resume.
struct Registration {
    user: UserId,
    device: u32,
    /// Cancelled when the client wants to resume the stream.
    resume_requested: CancellationToken,
    /// `None` while a connection has it.
    stream: Option<Box<Stream>>,
}

impl ResumableStreams {
    /// Lets the client of a stream resume it later. Returns what is cancelled then.
    pub(super) fn register(&self, id: &str, caller: &Identity) -> CancellationToken {
        let resume_requested = CancellationToken::new();
        let registration = Registration {
            user: caller.user.clone(),
            device: caller.device,
            resume_requested: resume_requested.clone(),
            stream: None,
        };
        self.streams.lock().insert(id.to_owned(), registration);
        resume_requested
    }

    /// The client cannot resume the stream any more.
    pub(super) fn unregister(&self, id: &str) {
        self.streams.lock().remove(id);
        self.detached.notify_waiters();
    }

    /// Keeps a registered stream until its client comes back, its session ends, or it has waited too long.
    pub(super) async fn park(&self, id: &str, stream: Box<Stream>) {
        let (client, resume_requested) = (Arc::clone(&stream.client), CancellationToken::new());
        if let Some(registration) = self.streams.lock().get_mut(id) {
            registration.resume_requested = resume_requested.clone();
            registration.stream = Some(stream);
        }
        self.detached.notify_waiters();
        tokio::select! {
            () = resume_requested.cancelled() => return,
            _ = client.ended() => {}
            () = sleep(RESUME_TIMEOUT) => {}
        }
        drop(client);
        let parked = {
            let mut streams = self.streams.lock();
            if resume_requested.is_cancelled() {
                None
            } else {
                streams
                    .remove(id)
                    .and_then(|registration| registration.stream)
            }
        };
        if let Some(stream) = parked {
            stream.close().await;
        }
    }

    /// Takes a stream of this device, if necessary from its connection.
    pub(crate) async fn take(&self, id: &str, caller: &Identity) -> Option<Box<Stream>> {
        loop {
            // Registered before the look, so that no notification is missed.
            let detached = self.detached.notified();
            {
                let mut streams = self.streams.lock();
                let registration = streams.get(id)?;
                if registration.user != caller.user || registration.device != caller.device {
                    return None;
                }
                registration.resume_requested.cancel();
                if registration.stream.is_some() {
                    return streams.remove(id)?.stream;
                }
            }
            detached.await;
        }
    }
}
