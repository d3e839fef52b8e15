//! The native client protocol: each session is one bidirectional stream.
//!
//! The response is framed here ("gRPC over HTTP2", Responses) rather than by tonic, whose encoder
//! keeps a buffer of the size of its largest message for as long as the stream is open.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse as _, Response};
use bytes::{BufMut as _, Bytes};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message as _;
use roost_base::logging::Throttle;
use roost_cluster::listener::{Connection, SESSION_PATH};
use roost_cluster::router::client_errors;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::{FrameReadError, Frames};
use roost_proto::codec::SmallBuffers;
use roost_proto::status::is_malformed;
use roost_proto::v1::{ClientFrame, Code, ServerFrame};
use tonic::codec::Codec as _;
use tonic::{Status, Streaming};

use super::{to_status, websocket};

/// Size at which frames that are ready together are split into several chunks, in bytes.
const CHUNK_BYTES: usize = 32 << 10;

/// Returns the messaging service. It rejects sessions until the node has joined its cluster.
pub(crate) fn routes(services: Arc<ServiceHandle>) -> axum::Router {
    let router = axum::Router::new().route(SESSION_PATH, axum::routing::post(serve_session));
    router.with_state(services)
}

async fn serve_session(State(services): State<Arc<ServiceHandle>>, request: Request) -> Response {
    let sessions = match services.sessions() {
        Ok(sessions) => sessions,
        Err(error) => return to_status(&error).into_http(),
    };
    let connection = Connection::from_extensions(request.extensions());
    let decoder = SmallBuffers::<ServerFrame, ClientFrame>::default().decoder();
    let bytes_max = websocket::frame_bytes_max(&services.context.config.queue);
    let incoming = Streaming::new_request(decoder, request.into_body(), None, Some(bytes_max));
    let mut frames = sessions.spawn(incoming.map_err(classify_error), connection);
    let chunks = stream::poll_fn(move |cx| poll_chunk(&mut frames, cx)).map(Frame::data);
    let trailers = stream::once(async {
        let status_ok = (Status::GRPC_STATUS, HeaderValue::from_static("0"));
        Frame::trailers(HeaderMap::from_iter([status_ok]))
    });
    let body = StreamBody::new(chunks.chain(trailers).map(Ok::<_, Infallible>));
    ([(CONTENT_TYPE, "application/grpc")], Body::new(body)).into_response()
}

/// Encodes the frames that are ready. Returns `None` once the session has ended.
fn poll_chunk(frames: &mut Frames, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
    const UNCOMPRESSED: u8 = 0;
    const PREFIX_BYTES: usize = 5;
    let mut chunk = Vec::new();
    while chunk.len() < CHUNK_BYTES {
        match frames.poll_next_unpin(cx) {
            Poll::Ready(Some(frame)) => {
                let length = frame.encoded_len();
                chunk.reserve(PREFIX_BYTES + length);
                chunk.put_u8(UNCOMPRESSED);
                chunk.put_u32(length as u32);
                frame.encode(&mut chunk).expect("a vector grows as needed");
            }
            nothing if chunk.is_empty() => return nothing.map(|_| None),
            _ => break,
        }
    }
    Poll::Ready(Some(chunk.into()))
}

/// Classifies the error that ended a client's stream as an undecodable frame or a lost connection.
fn classify_error(status: Status) -> FrameReadError {
    static MALFORMED_LOG_THROTTLE: Throttle = Throttle::new();
    if !is_malformed(&status) {
        return FrameReadError::Connection;
    }
    let code = match status.code() {
        tonic::Code::OutOfRange => Code::TooLarge,
        _ => Code::Invalid,
    };
    // The decoder's message may contain bytes from the frame, so it is sent to the client but not
    // logged.
    if let Some(frames) = MALFORMED_LOG_THROTTLE.record() {
        let code = code.as_str_name();
        tracing::warn!(
            frames,
            code,
            "received client frames that cannot be decoded"
        );
    }
    FrameReadError::Frame(client_errors::permanent(code, status.message()))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// Only decoder errors count as the client's fault. The statuses are built the way tonic builds
    /// them.
    #[test]
    fn connection_error_is_not_reported_as_malformed_frame() {
        let code = |status| match classify_error(status) {
            FrameReadError::Frame(error) => Some(error.code()),
            FrameReadError::Connection => None,
        };
        assert_eq!(
            code(Status::internal("invalid varint")),
            Some(Code::Invalid)
        );
        assert_eq!(code(Status::out_of_range("9 MiB")), Some(Code::TooLarge));
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert_eq!(code(Status::from_error(Box::new(reset))), None);
    }
}
