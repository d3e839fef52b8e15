//! The bounded queue of frames waiting to be sent to a client. Pushes wait for capacity, whereas a
//! response that does not fit closes the session. A client that does not read therefore loses its
//! session, but never a message.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::channel::mpsc;
use futures::{FutureExt as _, Stream, StreamExt as _};
use roost_base::metrics;
use roost_cluster::listener::EvictionGuard;
use roost_proto::v1::ServerFrame;
use roost_proto::v1::server_frame::Frame;
use tokio::sync::Notify;

use super::session_limit::SessionPermit;

/// Creates a queue of at most `capacity` frames, and returns the session's end and the edge's end.
pub(super) fn channel(capacity: usize) -> (Outgoing, Frames) {
    // Bounded by `capacity`, which is enforced by `Outgoing`, the only sender. A bounded channel
    // would reserve memory for frames that are never sent, and most sessions are idle.
    let (sender, receiver) = mpsc::unbounded();
    let shared = Arc::new(Shared::default());
    let outgoing = Outgoing {
        frames: sender,
        capacity,
        shared: Arc::clone(&shared),
        failed: AtomicBool::new(false),
    };
    let frames = Frames {
        frames: receiver,
        shared,
    };
    (outgoing, frames)
}

/// State shared by both ends.
#[derive(Debug, Default)]
struct Shared {
    /// Notified when the edge dequeues a frame.
    dequeued: Notify,
    /// Released only when both ends are dropped, because unread frames outlive the session.
    guards: OnceLock<(SessionPermit, EvictionGuard)>,
}

/// The session's end of the queue.
pub(super) struct Outgoing {
    /// This is the only sender, so no other task can use up capacity between a check and a send.
    frames: mpsc::UnboundedSender<ServerFrame>,
    capacity: usize,
    shared: Arc<Shared>,
    failed: AtomicBool,
}

/// The edge's end of the queue, read at the client's own pace.
#[derive(Debug)]
pub struct Frames {
    frames: mpsc::UnboundedReceiver<ServerFrame>,
    shared: Arc<Shared>,
}

impl Outgoing {
    /// Holds the session's permit and keeps its connection pinned for as long as the queue exists.
    pub(super) fn hold_guards(&self, permit: SessionPermit, connection: EvictionGuard) {
        self.shared.guards.get_or_init(|| (permit, connection));
    }

    /// Enqueues a frame. If the queue is full or the client has disconnected, marks the queue as
    /// failed, which ends the session.
    pub(super) fn send(&self, frame: Frame) {
        if !self.try_enqueue(frame) {
            self.failed.store(true, Ordering::Relaxed);
        }
    }

    /// Enqueues a goodbye frame if it fits. A client that is not reading does not receive it.
    pub(super) fn send_last(&self, frame: Frame) {
        self.try_enqueue(frame);
    }

    /// Closes the client's connection, and thereby frees the frames that it has not read. A client
    /// that is reading gets enough time for the goodbye.
    pub(super) fn close_connection(&self) {
        const GOODBYE_TIME: Duration = Duration::from_secs(1);
        if let Some((_, connection)) = self.shared.guards.get() {
            connection.close_unless_shared(GOODBYE_TIME);
        }
    }

    /// Whether a frame could not be enqueued.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Whether a push may be enqueued. Pushes may fill only half of the queue; the other half is
    /// reserved for responses. Also true once the client has disconnected.
    pub(super) fn has_capacity(&self) -> bool {
        self.frames.len() < self.capacity.div_ceil(2) || self.frames.is_closed()
    }

    /// Waits until a push may be enqueued.
    pub(super) async fn wait_for_capacity(&self) {
        while !self.has_capacity() {
            // If a frame is dequeued between the check and this wait, `Notify` stores the
            // notification.
            self.shared.dequeued.notified().await;
        }
    }

    fn try_enqueue(&self, frame: Frame) -> bool {
        let frame = ServerFrame { frame: Some(frame) };
        let is_queued =
            self.frames.len() < self.capacity && self.frames.unbounded_send(frame).is_ok();
        if is_queued {
            metrics::OUTGOING_FRAMES.handle().increment(1.0);
        }
        is_queued
    }
}

impl Stream for Frames {
    type Item = ServerFrame;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ServerFrame>> {
        let frame = self.frames.poll_next_unpin(cx);
        if let Poll::Ready(Some(_)) = &frame {
            metrics::OUTGOING_FRAMES.handle().decrement(1.0);
            self.shared.dequeued.notify_one();
        }
        frame
    }
}

impl Drop for Frames {
    fn drop(&mut self) {
        self.frames.close();
        while let Some(Some(_)) = self.frames.next().now_or_never() {
            metrics::OUTGOING_FRAMES.handle().decrement(1.0);
        }
        self.shared.dequeued.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use roost_proto::v1::Pong;

    use super::*;

    fn pong(nonce: u64) -> Frame {
        Frame::Pong(Pong { nonce })
    }

    #[tokio::test]
    async fn pushes_use_half_of_queue_and_responses_the_rest() {
        let (outgoing, mut frames) = channel(4);
        outgoing.send(pong(1));
        assert_eq!(outgoing.wait_for_capacity().now_or_never(), Some(()));
        outgoing.send(pong(2));
        let mut capacity = Box::pin(outgoing.wait_for_capacity());
        assert_eq!(capacity.as_mut().now_or_never(), None);
        outgoing.send(pong(3));
        outgoing.send(pong(4));
        assert!(!outgoing.has_failed());
        for _ in 0..2 {
            frames.next().await;
            assert_eq!(capacity.as_mut().now_or_never(), None);
        }
        frames.next().await;
        capacity.await;
    }

    #[tokio::test]
    async fn response_on_full_queue_ends_session() {
        let (outgoing, _frames) = channel(1);
        outgoing.send(pong(1));
        outgoing.send(pong(2));
        assert!(outgoing.has_failed());
    }

    #[tokio::test]
    async fn capacity_wait_ends_when_client_disconnects() {
        let (outgoing, frames) = channel(2);
        outgoing.send(pong(1));
        outgoing.send(pong(2));
        let capacity = outgoing.wait_for_capacity();
        tokio::pin!(capacity);
        assert_eq!(capacity.as_mut().now_or_never(), None);
        drop(frames);
        capacity.await;
    }
}
