//! A session's receiving side: its flow-control window and its attachment to the shard leader,
//! which is renewed when the leader changes.
//!
//! A send-only session also attaches, so that it ends when its device is removed. Nothing else is
//! pushed to it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::failure_detector::NO_LEADER_MAX;
use roost_cluster::router;
use roost_cluster::router::{Credits, PushStream, client_errors};
use roost_proto::peer::{AttachRequest, AttachResponse, EphemeralRequest, Push, push};
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{AckResponse, Code, Cursor, Epoch, Error, Watching};

use super::window::Window;
use super::{HELLO_TIMEOUT, SessionContext};

/// Delay before the session retries a failed attach.
const ATTACH_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of in-flight receipts, ephemeral events and expiry-only pushes per session. Their
/// credits are returned as soon as they are forwarded, so they arrive as fast as the client reads
/// them.
const WINDOW_NOTICES: u32 = 1024;

/// The features that a session uses in addition to sending.
pub(super) struct SessionMode {
    /// If set, the session receives the device's queue.
    pub(super) attach: Option<ReceiveOptions>,
    /// Whether the session reports receipts as they arrive.
    pub(super) watch: bool,
}

/// The starting cursor and window size of a receiving session.
pub(super) struct ReceiveOptions {
    pub(super) cursor: Cursor,
    pub(super) window_entries: u32,
    pub(super) window_bytes: u64,
    /// The epoch of this session. `client_epoch` is the epoch of the client's first session.
    pub(super) epoch: Epoch,
    pub(super) client_epoch: Epoch,
    /// Whether to attach only after the client has sent a frame. Until then, the client may already
    /// have disconnected and reconnected elsewhere.
    pub(super) attach_on_first_frame: bool,
    /// Whether the client runs in a browser, and must acknowledge within a deadline.
    pub(super) is_browser: bool,
    /// Whether an entry frees its credits when it is sent, rather than when it is acknowledged.
    pub(super) frees_credits_on_send: bool,
}

/// An event for the session's event loop to handle.
pub(super) enum ReceiveEvent {
    Frame(Frame),
    Ephemeral(EphemeralRequest),
    Closed(Error),
    /// Like `Closed`, but the entries that the client has not read must also leave the memory.
    Evicted(Error),
}

pub(super) struct ReceiveState {
    context: Arc<SessionContext>,
    window: Option<Window>,
    watch: bool,
    state: AttachState,
    /// The revision up to which receipts have been sent to the client. The next attachment resumes
    /// after it.
    receipts_after: Option<u64>,
    /// The revision in the client's last receipt ack, or 0.
    acked_revision: u64,
    /// Credits freed since the session attached that have not been granted to the leader yet.
    pending_credits: Credits,
}

enum AttachState {
    /// The session is waiting for the client's first frame before it attaches.
    Deferred,
    Attaching(BoxFuture<'static, Result<(PushStream, AttachResponse), router::Error>>),
    Attached(PushStream),
}

impl ReceiveState {
    pub(super) fn new(context: Arc<SessionContext>, mode: SessionMode) -> Self {
        let mut receive = Self {
            window: (mode.attach).map(|it| Window::new(it, &context.settings.delivery_budget)),
            context,
            watch: mode.watch,
            state: AttachState::Deferred,
            receipts_after: None,
            acked_revision: 0,
            pending_credits: Credits::default(),
        };
        let is_deferred = |window: &Window| window.options.attach_on_first_frame;
        if !receive.window.as_ref().is_some_and(is_deferred) {
            receive.attach(Duration::ZERO);
        }
        receive
    }

    /// Records that the client has sent a frame, which proves that it received `Welcome`.
    pub(super) fn on_client_frame(&mut self) {
        if let Some(window) = &mut self.window
            && std::mem::take(&mut window.options.attach_on_first_frame)
        {
            self.attach(Duration::ZERO);
        }
    }

    /// Whether the session can receive entries or receipts. If not, the only push that it can
    /// receive is its own termination.
    pub(super) fn receives_pushes(&self) -> bool {
        self.window.is_some() || self.watch
    }

    /// Whether this session receives the queue, as opposed to only sending or watching receipts.
    pub(super) fn receives_queue(&self) -> bool {
        self.window.is_some()
    }

    /// Validates a client's ack and frees the credits of the entries that it covers. A cursor
    /// beyond the last entry sent is rejected.
    ///
    /// The returned flag indicates a backlog, meaning that the credits just freed or the entries
    /// still unacknowledged amount to at least a quarter of the window, or to all of the session's
    /// memory. A client with a backlog may wait for the response before it acknowledges more, so
    /// the response must not be delayed.
    pub(super) fn on_ack(&mut self, cursor: Option<Cursor>) -> Result<(Cursor, bool), AckResponse> {
        let reject = |message: &str| AckResponse {
            cursor,
            error: Some(client_errors::permanent(Code::BadCursor, message)),
        };
        let Some(acked_cursor) = cursor else {
            return Err(reject("an Ack must contain a cursor"));
        };
        let Some(window) = &mut self.window else {
            return Err(reject(
                "cannot acknowledge entries on a session that is not attached to a queue",
            ));
        };
        let is_beyond_sent = acked_cursor.seq > window.sent_seq
            && !failpoints::is_enabled(Failpoint::CursorUnchecked);
        if acked_cursor.incarnation != window.options.cursor.incarnation || is_beyond_sent {
            return Err(reject(
                "the cursor belongs to another incarnation or is beyond the last entry sent in \
                 this session",
            ));
        }
        let (entries, bytes) = window.free_up_to(acked_cursor.seq);
        self.pending_credits.entries += entries;
        self.pending_credits.bytes += bytes;
        let has_backlog = window.should_grant(&self.pending_credits)
            || window.should_grant(&window.outstanding())
            || window.memory.is_exhausted();
        self.grant_credits();
        Ok((acked_cursor, has_backlog))
    }

    /// Forwards a client's receipt ack, at the latest when the session has attached.
    pub(super) fn on_receipt_ack(&mut self, revision: u64) {
        self.acked_revision = revision;
        if revision > 0
            && let AttachState::Attached(stream) = &self.state
        {
            stream.ack_receipts(revision);
        }
    }

    /// Grants freed credits to the leader once enough have accumulated. Credits that are freed
    /// while the session is attaching are granted afterward. The in-flight attach request does not
    /// include them, so a full window would otherwise never reopen.
    fn grant_credits(&mut self) {
        let window = self.window.as_ref();
        let credits = &self.pending_credits;
        let should_grant = credits.notices >= WINDOW_NOTICES / 4
            || window.is_some_and(|window| window.should_grant(credits));
        let AttachState::Attached(stream) = &self.state else {
            return;
        };
        if should_grant {
            stream.grant(std::mem::take(&mut self.pending_credits));
        }
        if let Some(bytes) = self.window.as_mut().and_then(|it| it.memory.next_grant()) {
            stream.grant_memory(bytes);
        }
    }

    /// Returns the next frame for the client, or the end of the session.
    pub(super) async fn next(&mut self) -> ReceiveEvent {
        loop {
            match &mut self.state {
                // A client that has not sent anything since `Hello` is assumed to have
                // disconnected. The session must close itself, because it is not registered with
                // the leader.
                AttachState::Deferred => {
                    Box::pin(tokio::time::sleep(HELLO_TIMEOUT)).await;
                    let reason = "timed out waiting for a frame after Hello";
                    return ReceiveEvent::Closed(client_errors::throttled(
                        Code::Unavailable,
                        reason,
                        0,
                    ));
                }
                AttachState::Attaching(attach_future) => {
                    let response = attach_future.await;
                    if let Some(event) = self.on_attached(response) {
                        return event;
                    }
                }
                AttachState::Attached(stream) => {
                    let push = match &mut self.window {
                        Some(window) => match window.next_push(stream).await {
                            Ok(push) => push,
                            Err(event) => return *event,
                        },
                        None => stream.next().await,
                    };
                    if let Some(event) = self.on_push(push) {
                        return event;
                    }
                }
            }
        }
    }

    fn on_attached(
        &mut self,
        reply: Result<(PushStream, AttachResponse), router::Error>,
    ) -> Option<ReceiveEvent> {
        let (stream, response) = match reply {
            Ok(reply) => reply,
            Err(router::Error::Unavailable { .. }) => {
                let reason = "this node cannot find a leader for the account's shard";
                return Some(ReceiveEvent::Closed(client_errors::retryable(
                    Code::Redirect,
                    reason,
                    0,
                )));
            }
            Err(error) => {
                tracing::debug!(%error, "failed to attach; retrying");
                self.attach(ATTACH_RETRY_DELAY);
                return None;
            }
        };
        match response.error {
            // The user has too many sessions. A send-only session ends, whereas a receiving session
            // retries.
            Some(error) if error.code() == Code::Overloaded && !self.receives_pushes() => {
                Some(ReceiveEvent::Closed(error))
            }
            Some(error) if error.retryable => {
                self.attach(ATTACH_RETRY_DELAY);
                None
            }
            Some(error) => Some(ReceiveEvent::Closed(error)),
            None => {
                let has_other_devices = &self.context.has_other_devices;
                has_other_devices.store(response.has_other_devices, Ordering::Relaxed);
                let is_lookup_budget_exhausted = &self.context.is_lookup_budget_exhausted;
                is_lookup_budget_exhausted
                    .store(response.is_lookup_budget_exhausted, Ordering::Relaxed);
                self.state = AttachState::Attached(stream);
                self.grant_credits();
                // The previous leader may not have committed it.
                self.on_receipt_ack(self.acked_revision);
                // Send `Watching` only once. A renewed attachment resumes after the last revision,
                // and the client is notified of any receipts that it missed.
                let is_first_attach = self.receipts_after.is_none();
                self.receipts_after.get_or_insert(response.receipts_after);
                (is_first_attach && self.watch)
                    .then(|| ReceiveEvent::Frame(Frame::Watching(Watching {})))
            }
        }
    }

    fn on_push(&mut self, push: Option<Push>) -> Option<ReceiveEvent> {
        match push.and_then(|push| push.push) {
            Some(push::Push::Entries(mut entries)) => {
                let window = self.window.as_mut()?;
                window.record_sent(&mut entries);
                if window.options.frees_credits_on_send {
                    let (count, bytes) = window.free_up_to(u64::MAX);
                    self.pending_credits.entries += count;
                    self.pending_credits.bytes += bytes;
                }
                self.free_notice_credits(usize::from(entries.entries.is_empty()));
                Some(ReceiveEvent::Frame(Frame::Entries(entries)))
            }
            Some(push::Push::Receipts(receipts)) => {
                let last = receipts.receipts.last();
                let last_revision = last.map_or(receipts.missed_up_to, |receipt| receipt.revision);
                self.receipts_after = self.receipts_after.max(Some(last_revision));
                self.free_notice_credits(receipts.receipts.len().max(1));
                Some(ReceiveEvent::Frame(Frame::Receipts(receipts)))
            }
            Some(push::Push::Ephemeral(event)) => {
                self.free_notice_credits(1);
                Some(ReceiveEvent::Ephemeral(*event))
            }
            Some(push::Push::MemoryReturned(returned)) => {
                self.window.as_mut()?.memory.record_return(returned);
                self.grant_credits();
                None
            }
            Some(push::Push::AttachmentEnded(ended)) => match ended.error {
                Some(error) => Some(ReceiveEvent::Closed(error)),
                None => {
                    self.attach(Duration::ZERO);
                    None
                }
            },
            None => {
                self.attach(Duration::ZERO);
                None
            }
        }
    }

    /// Frees the credits of receipts and notices that were forwarded to the client.
    fn free_notice_credits(&mut self, notices: usize) {
        self.pending_credits.notices += u32::try_from(notices).unwrap_or(u32::MAX);
        self.grant_credits();
    }

    /// Attaches to the leader, resuming after the last entry sent to the client and granting the
    /// window's remaining credits.
    fn attach(&mut self, delay: Duration) {
        let (free_entries, free_bytes) = self.window.as_ref().map_or((0, 0), Window::free_capacity);
        self.pending_credits = Credits::default();
        let memory_bytes = self.window.as_mut().map_or(0, |it| it.memory.reattach());
        let identity = &self.context.identity;
        let request = AttachRequest {
            shard: identity.shard.0,
            attachment: 0,
            user: identity.user.to_string(),
            device: identity.device,
            cursor: self.window.as_ref().map(Window::sent_cursor),
            wants_receipts: self.receives_pushes(),
            window_entries: free_entries,
            window_bytes: free_bytes,
            epoch: self.window.as_ref().map(|window| window.options.epoch),
            receipts_after: self.receipts_after,
            client_epoch: self
                .window
                .as_ref()
                .map(|window| window.options.client_epoch),
            window_notifications: WINDOW_NOTICES,
            memory_bytes,
        };
        let context = Arc::clone(&self.context);
        self.state = AttachState::Attaching(Box::pin(async move {
            tokio::time::sleep(delay).await;
            let timeout = context.timeout().min(NO_LEADER_MAX);
            context.router.attach(request, timeout).await
        }));
    }
}

#[cfg(test)]
#[path = "receive_tests.rs"]
mod tests;
