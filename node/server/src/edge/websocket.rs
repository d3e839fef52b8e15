//! The native protocol over a WebSocket, for browsers: each binary message is one frame.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use futures::stream::SplitSink;
use futures::{SinkExt as _, StreamExt as _};
use prost::Message as _;
use roost_base::config;
use roost_cluster::listener::{Connection, KEEP_ALIVE_INTERVAL};
use roost_cluster::router::client_errors;
use roost_messaging::session::{FrameReadError, Frames, Sessions};
use roost_proto::v1::{ClientFrame, Code};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client_port::KEEP_ALIVE_TIMEOUT;

/// Maximum size of the first frame, which unauthenticated clients may send.
const HELLO_BYTES_MAX: usize = 4 * 1024;

/// Allowance for all fields of a frame other than its two bodies and its wrapped keys.
const OVERHEAD_BYTES: usize = 64 * 1024;

/// Returns the maximum size of a client frame. A larger frame closes the session, whereas a frame
/// within the limit that has an oversized body is merely rejected. Each session can hold this many
/// bytes in its read buffer.
pub(crate) fn frame_bytes_max(queue: &config::Queue) -> usize {
    queue.body_bytes_max as usize * 2
        + roost_proto::encryption::WRAPPED_KEYS_BYTES_MAX
        + OVERHEAD_BYTES
}

/// Serves a session until either side closes it or `closed` is canceled. A client that does not
/// respond to pings or stops reading is disconnected.
///
/// This is not an `async fn`, whose future would keep space for the socket after it has been split.
pub(super) fn serve(
    socket: WebSocket,
    sessions: &Arc<Sessions>,
    mut connection: Connection,
    closed: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    connection.is_browser = true;
    let (sink, incoming) = socket.split();
    let activity = Arc::new(Notify::new());
    let on_activity = Arc::clone(&activity);
    let mut bytes_max = HELLO_BYTES_MAX;
    let incoming = incoming.filter_map(move |message| {
        on_activity.notify_one();
        let frame = decode(message.ok(), bytes_max);
        if frame.is_some() {
            bytes_max = usize::MAX;
        }
        std::future::ready(frame)
    });
    // End the input on close, because the session runs in a separate task that would otherwise keep
    // reading.
    let incoming = Box::pin(incoming.take_until(closed.clone().cancelled_owned()));
    let frames = sessions.spawn(incoming, connection);
    async move {
        tokio::select! {
            () = closed.cancelled() => {}
            () = write_frames(frames, sink, &activity) => {}
        }
    }
}

/// Writes the session's frames, and pings the client after a period without `activity`.
async fn write_frames(
    mut frames: Frames,
    mut sink: SplitSink<WebSocket, Message>,
    activity: &Notify,
) {
    let idle_timer = sleep(KEEP_ALIVE_INTERVAL);
    let mut idle_timer = std::pin::pin!(idle_timer);
    let mut is_ping_pending = false;
    loop {
        let message = tokio::select! {
            frame = frames.next() => match frame {
                Some(frame) => Message::Binary(frame.encode_to_vec().into()),
                None => break,
            },
            () = activity.notified() => {
                is_ping_pending = false;
                idle_timer.as_mut().reset(Instant::now() + KEEP_ALIVE_INTERVAL);
                continue;
            }
            () = &mut idle_timer => {
                if std::mem::replace(&mut is_ping_pending, true) {
                    return;
                }
                idle_timer.as_mut().reset(Instant::now() + KEEP_ALIVE_TIMEOUT);
                Message::Ping(bytes::Bytes::new())
            }
        };
        let send_result = timeout(KEEP_ALIVE_TIMEOUT, sink.send(message)).await;
        if !matches!(send_result, Ok(Ok(()))) {
            return;
        }
    }
    drop(timeout(CLOSE_TIMEOUT, sink.close()).await);
}

/// Timeout for sending the close message to a client that may have stopped reading.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Decodes a WebSocket message. Returns `None` for messages that do not carry a frame.
fn decode(
    message: Option<Message>,
    bytes_max: usize,
) -> Option<Result<ClientFrame, FrameReadError>> {
    let invalid = |reason: &str| {
        Err(FrameReadError::Frame(client_errors::permanent(
            Code::Invalid,
            reason,
        )))
    };
    Some(match message {
        Some(Message::Ping(_) | Message::Pong(_)) => return None,
        Some(Message::Binary(bytes)) if bytes.len() > bytes_max => {
            invalid("the first frame must be a hello")
        }
        // The decoder's error may contain bytes from the frame, so send the client a generic error
        // instead.
        Some(Message::Binary(bytes)) => {
            ClientFrame::decode(bytes).or_else(|_| invalid("the message is not a valid frame"))
        }
        Some(Message::Text(_)) => invalid("frames must be binary messages"),
        Some(Message::Close(_)) | None => Err(FrameReadError::Connection),
    })
}

#[cfg(test)]
mod tests {
    use roost_proto::v1::client_frame::Frame;
    use roost_proto::v1::{Hello, Ping};

    use super::*;

    fn code(message: Message, bytes_max: usize) -> Option<Code> {
        match decode(Some(message), bytes_max) {
            Some(Err(FrameReadError::Frame(error))) => Some(error.code()),
            _ => None,
        }
    }

    #[test]
    fn decodes_frames_and_rejects_invalid_messages() {
        let ping = ClientFrame {
            frame: Some(Frame::Ping(Ping { nonce: 7 })),
        };
        let bytes = Message::Binary(ping.encode_to_vec().into());
        assert_eq!(decode(Some(bytes), 100), Some(Ok(ping)));
        assert_eq!(code(Message::text("<open/>"), 100), Some(Code::Invalid));
        assert_eq!(
            code(Message::Binary(vec![7; 9].into()), 100),
            Some(Code::Invalid)
        );
        assert_eq!(decode(Some(Message::Ping(vec![].into())), 100), None);
        assert_eq!(decode(None, 100), Some(Err(FrameReadError::Connection)));
    }

    #[test]
    fn rejects_oversized_first_frame() {
        let hello = Frame::Hello(Hello {
            client: "x".repeat(HELLO_BYTES_MAX),
            ..Hello::default()
        });
        let hello = ClientFrame { frame: Some(hello) };
        let bytes = Message::Binary(hello.encode_to_vec().into());
        assert_eq!(code(bytes, HELLO_BYTES_MAX), Some(Code::Invalid));
    }
}
