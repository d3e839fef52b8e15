//! Per-connection limits on HTTP requests.
//!
//! Each connection has a limit on open requests and on the memory they use; both limits are lower
//! until the client logs in. A request stays open until the client has read the entire response, so
//! a client cannot exhaust a node's memory with unbounded requests or responses, or by not reading
//! responses. Sessions are the exception: they no longer count toward these limits once they are
//! admitted under the session limit.
//!
//! On a connection from an HTTP proxy, these limits apply to each client separately.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use hyper::service::{Service, service_fn};
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_proto::v1::{Code, Error};
use tokio::time::timeout;
use tonic::Status;
use tonic::service::Routes;

use super::{ClientState, Connection, ConnectionPermit};

/// Maximum number of open requests per connection before login.
pub const UNAUTHENTICATED_REQUESTS_MAX: u32 = 16;

/// Maximum number of open requests per connection after login.
pub const REQUESTS_MAX: u32 = 128;

/// Maximum number of pending (not yet admitted) sessions per connection. A gateway starts all of
/// its sessions simultaneously when it reconnects.
const PENDING_SESSIONS_MAX: u32 = 128;

/// Maximum memory used by a connection's open requests before login, in bytes. The largest request
/// that carries its own credentials is a profile update, at 68 KiB.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 128 * 1024;

/// Maximum memory used by a connection's open requests after login, in bytes.
const BYTES_MAX: usize = 1024 * 1024;

/// Maximum unsent response bytes per client. Above this limit, large responses are replaced with an
/// error.
const UNSENT_BYTES_MAX: usize = 1024 * 1024;

/// Responses up to this size are always sent.
const SMALL_RESPONSE_BYTES: usize = 8 * 1024;

/// Suggested retry delay for a request that exceeds these limits.
const RETRY_AFTER_MS: u64 = 250;

/// Maximum time between receiving a request's headers and sending the response headers, if the
/// client has not logged in. Uploads by authenticated users may take longer.
pub(super) const UNAUTHENTICATED_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The HTTP path of a gRPC session.
pub const SESSION_PATH: &str = "/roost.v1.Messaging/Session";

/// A request that counts toward its client's limits until it is released or dropped.
#[derive(Debug)]
pub(super) struct OpenRequest {
    client: Arc<ClientState>,
    is_session: bool,
    is_released: AtomicBool,
    /// Body bytes charged to the client, or `None` if the body no longer counts toward the limit.
    bytes: Mutex<Option<usize>>,
}

/// A request body whose bytes are charged to the client.
struct RequestBody<B> {
    body: B,
    request: Arc<OpenRequest>,
}

/// A response body that keeps its request open.
pub struct ResponseBody {
    body: tonic::body::Body,
    request: Option<Arc<OpenRequest>>,
    is_grpc: bool,
}

/// A response chunk that keeps its request open while it is queued in the connection's buffers.
struct UnsentChunk {
    bytes: Bytes,
    request: Arc<OpenRequest>,
}

/// Returns the service that handles a connection's requests and attaches a `Connection` to each.
/// `node` is the peer node, if the certificate identifies one.
pub fn request_service<B>(
    routes: Routes,
    permit: Arc<ConnectionPermit>,
    node: Option<NodeId>,
) -> impl Service<
    Request<B>,
    Response = Response<ResponseBody>,
    Error = Infallible,
    Future: Send + 'static,
>
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError>,
{
    let routes = TowerToHyperService::new(routes);
    service_fn(move |request: Request<B>| {
        let is_grpc = is_grpc_request(&request);
        let (address, client) = permit.client(request.headers());
        if node.is_some() {
            client.is_authenticated.store(true, Ordering::Relaxed);
        }
        let open_request = OpenRequest::begin(&client, request.uri().path() == SESSION_PATH);
        let handler = open_request.map(|open_request| {
            let mut request = request.map(|body| RequestBody {
                body,
                request: Arc::clone(&open_request),
            });
            let mut connection = Connection::for_client(&permit, address, Arc::clone(&client));
            (connection.node, connection.request) = (node, Some(Arc::clone(&open_request)));
            request.extensions_mut().insert(connection);
            (open_request, routes.call(request))
        });
        let permit = Arc::clone(&permit);
        async move {
            // HTTP/2 runs each request in its own task, which may outlive the connection's task.
            let _permit = permit;
            let Some((open_request, handler)) = handler else {
                let status = overloaded("this connection has too many open requests");
                return Ok(rejection_response(
                    is_grpc,
                    status,
                    StatusCode::TOO_MANY_REQUESTS,
                ));
            };
            let mut handler = pin!(handler);
            let response = match timeout(UNAUTHENTICATED_REQUEST_TIMEOUT, handler.as_mut()).await {
                Ok(response) => response?,
                Err(_) if client.is_authenticated() => handler.await?,
                Err(_) => {
                    let reason = "the request did not complete in time";
                    let status = Status::deadline_exceeded(reason);
                    return Ok(rejection_response(
                        is_grpc,
                        status,
                        StatusCode::REQUEST_TIMEOUT,
                    ));
                }
            };
            let request = Some(open_request);
            Ok(response.map(|body| ResponseBody {
                body,
                request,
                is_grpc,
            }))
        }
    })
}

fn overloaded(reason: &str) -> Status {
    let error = Error {
        code: Code::Overloaded.into(),
        message: reason.to_owned(),
        retryable: true,
        retry_after_ms: RETRY_AFTER_MS,
        ..Error::default()
    };
    roost_proto::status::with_error(tonic::Code::ResourceExhausted, &error)
}

/// Whether the request is a gRPC call rather than a file request.
fn is_grpc_request<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Builds the response for a rejected request. gRPC clients check only the gRPC status; other
/// clients check the HTTP status.
fn rejection_response(is_grpc: bool, status: Status, code: StatusCode) -> Response<ResponseBody> {
    let mut response = status.into_http();
    if !is_grpc {
        *response.status_mut() = code;
        response.headers_mut().insert(RETRY_AFTER, 1.into());
    }
    response.map(|body| ResponseBody {
        body,
        request: None,
        is_grpc,
    })
}

impl OpenRequest {
    /// Starts counting a request as open. Returns `None` if the client has too many open requests.
    fn begin(client: &Arc<ClientState>, is_session: bool) -> Option<Arc<Self>> {
        let request = Self {
            client: Arc::clone(client),
            is_session,
            is_released: AtomicBool::new(false),
            bytes: Mutex::new(Some(0)),
        };
        let max = match (is_session, client.is_authenticated()) {
            (true, _) => PENDING_SESSIONS_MAX,
            (false, true) => REQUESTS_MAX,
            (false, false) => UNAUTHENTICATED_REQUESTS_MAX,
        };
        let open_count = request.counter().fetch_add(1, Ordering::Relaxed);
        (open_count < max).then(|| Arc::new(request))
    }

    fn counter(&self) -> &AtomicU32 {
        if self.is_session {
            &self.client.pending_sessions
        } else {
            &self.client.requests
        }
    }

    /// Stops counting the request as open.
    pub(super) fn release(&self) {
        if !self.is_released.swap(true, Ordering::Relaxed) {
            self.counter().fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Releases the bytes charged to the client and stops charging for this request. This also
    /// lifts the size limits on its body and its response.
    pub(super) fn stop_charging_bytes(&self) {
        let charged_bytes = self.bytes.lock().take().unwrap_or(0);
        self.client
            .bytes
            .fetch_sub(charged_bytes, Ordering::Relaxed);
    }

    /// Charges a body chunk to the client. Returns false if the client has exceeded its limit.
    fn charge_bytes(&self, bytes: usize) -> bool {
        let Some(charged_bytes) = &mut *self.bytes.lock() else {
            return true;
        };
        *charged_bytes += bytes;
        let total = self.client.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        total <= UNAUTHENTICATED_BYTES_MAX || self.client.is_authenticated() && total <= BYTES_MAX
    }

    /// Whether a response chunk of this size is within the client's limit.
    fn can_respond(&self, bytes: usize) -> bool {
        bytes <= SMALL_RESPONSE_BYTES
            || self.client.unsent_bytes.load(Ordering::Relaxed) <= UNSENT_BYTES_MAX
            || self.bytes.lock().is_none()
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.release();
        self.stop_charging_bytes();
    }
}

impl UnsentChunk {
    fn wrap(bytes: Bytes, request: &Arc<OpenRequest>) -> Bytes {
        let unsent_bytes = &request.client.unsent_bytes;
        unsent_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        let request = Arc::clone(request);
        Bytes::from_owner(Self { bytes, request })
    }
}

impl Drop for UnsentChunk {
    fn drop(&mut self) {
        let unsent_bytes = &self.request.client.unsent_bytes;
        unsent_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<B> Body for RequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && !self
                .request
                .charge_bytes(frame.data_ref().map_or(0, Bytes::len))
        {
            let status =
                overloaded("the open requests on this connection exceed the total size limit");
            return Poll::Ready(Some(Err(status.into())));
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let is_open =
            |open_request: &&Arc<OpenRequest>| !open_request.is_released.load(Ordering::Relaxed);
        let Some(request) = self.request.as_ref().filter(is_open) else {
            return Poll::Ready(frame);
        };
        if let Some(Ok(frame)) = &frame
            && self.is_grpc
            && !request.can_respond(frame.data_ref().map_or(0, Bytes::len))
        {
            // Discard the response. This is safe because every call can be retried.
            self.body = tonic::body::Body::empty();
            let mut trailers = HeaderMap::new();
            let status = overloaded("this connection has too many unread responses");
            let result = status.add_header(&mut trailers);
            return Poll::Ready(Some(result.map(|()| Frame::trailers(trailers))));
        }
        let wrap_chunk = |bytes| UnsentChunk::wrap(bytes, request);
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(wrap_chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
