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
pub(super) const RESUME_WITHIN: Duration = Duration::from_secs(5 * 60);

/// The resumable streams by their ids. Each has a session of the node, whose number is bounded.
#[derive(Default)]
pub(crate) struct Resumable {
    streams: Mutex<HashMap<String, Registration>>,
    /// Notified when a stream has left its connection.
    left: Notify,
}

/// A stream that its client may resume.
struct Registration {
    user: UserId,
    device: u32,
    /// Cancelled when the client wants to resume the stream.
    wanted: CancellationToken,
    /// `None` while a connection has it.
    stream: Option<Box<Stream>>,
}

impl Resumable {
    /// Lets the client of a stream resume it later. Returns what is cancelled then.
    pub(super) fn register(&self, id: &str, by: &Identity) -> CancellationToken {
        let wanted = CancellationToken::new();
        let registration = Registration {
            user: by.user.clone(),
            device: by.device,
            wanted: wanted.clone(),
            stream: None,
        };
        self.streams.lock().insert(id.to_owned(), registration);
        wanted
    }

    /// The client cannot resume the stream any more.
    pub(super) fn forget(&self, id: &str) {
        self.streams.lock().remove(id);
        self.left.notify_waiters();
    }

    /// Keeps a registered stream until its client comes back, its session ends, or it has waited too long.
    pub(super) async fn keep(&self, id: &str, stream: Box<Stream>) {
        let (client, wanted) = (Arc::clone(&stream.client), CancellationToken::new());
        if let Some(registration) = self.streams.lock().get_mut(id) {
            registration.wanted = wanted.clone();
            registration.stream = Some(stream);
        }
        self.left.notify_waiters();
        tokio::select! {
            () = wanted.cancelled() => return,
            _ = client.ended() => {}
            () = sleep(RESUME_WITHIN) => {}
        }
        drop(client);
        let kept = {
            let mut streams = self.streams.lock();
            if wanted.is_cancelled() {
                None
            } else {
                streams
                    .remove(id)
                    .and_then(|registration| registration.stream)
            }
        };
        if let Some(stream) = kept {
            stream.close().await;
        }
    }

    /// Takes a stream of this device, if necessary from its connection.
    pub(crate) async fn take(&self, id: &str, by: &Identity) -> Option<Box<Stream>> {
        loop {
            // Registered before the look, so that no notification is missed.
            let left = self.left.notified();
            {
                let mut streams = self.streams.lock();
                let registration = streams.get(id)?;
                if registration.user != by.user || registration.device != by.device {
                    return None;
                }
                registration.wanted.cancel();
                if registration.stream.is_some() {
                    return streams.remove(id)?.stream;
                }
            }
            left.await;
        }
    }
}
