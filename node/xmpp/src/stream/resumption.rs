//! Stream resumption over a new connection to the same node (XEP-0198, section 5). Unacknowledged
//! stanzas are resent, and ephemeral events such as presence updates are buffered up to a limit.
//!
//! A client may resume before the server notices that the old connection is dead, so the new
//! connection can take the stream over from the old one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::UserId;
use roost_messaging::accounts::Identity;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Stream;

/// Maximum time that a disconnected stream waits to be resumed.
pub(super) const RESUME_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Resumable streams by id. Each stream holds a session, so the node's session limit also caps the
/// size of this map.
#[derive(Default)]
pub(crate) struct ResumableStreams {
    streams: Mutex<HashMap<String, Registration>>,
    /// Notified when a stream is detached from its connection.
    detached: Notify,
}

/// A stream that its client may resume.
struct Registration {
    user: UserId,
    device: u32,
    /// Canceled when the client requests resumption.
    resume_requested: CancellationToken,
    /// `None` while a connection owns the stream.
    stream: Option<Box<Stream>>,
}

impl ResumableStreams {
    /// Registers a stream as resumable. Returns a token that is canceled when the client requests
    /// resumption.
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

    /// Removes a stream's registration, so that it can no longer be resumed.
    pub(super) fn unregister(&self, id: &str) {
        self.streams.lock().remove(id);
        self.detached.notify_waiters();
    }

    /// Holds a registered stream until its client resumes it, its session closes, or the timeout
    /// expires.
    pub(super) async fn park(&self, id: &str, stream: Box<Stream>) {
        let client = Arc::clone(&stream.client);
        let resume_requested = CancellationToken::new();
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
        let parked_stream = {
            let mut streams = self.streams.lock();
            if resume_requested.is_cancelled() {
                None
            } else {
                streams
                    .remove(id)
                    .and_then(|registration| registration.stream)
            }
        };
        if let Some(stream) = parked_stream {
            stream.close().await;
        }
    }

    /// Takes ownership of one of this device's streams, detaching it from its connection if
    /// necessary.
    pub(crate) async fn take(&self, id: &str, caller: &Identity) -> Option<Box<Stream>> {
        loop {
            // Register for the notification before checking, so that it cannot be missed.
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
