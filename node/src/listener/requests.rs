//! The HTTP requests of one connection.
//!
//! Until its client has logged in, a connection gets few open requests, few bytes and little time. Without these limits, strangers
//! could fill the memory of a node over a few connections: with requests that never end, or with answers that never end.
//!
//! On a connection from an HTTP proxy, these limits apply to each client separately.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_TYPE;
use hyper::service::{Service, service_fn};
use hyper::{Request, Response, StatusCode};
use hyper_util::service::TowerToHyperService;
use tokio::time::timeout;
use tonic::Status;
use tonic::service::Routes;

use super::{ClientState, Connection, ConnectionPermit};
use crate::types::NodeId;

/// Open requests of a connection before its login. A request is open until the client has the whole answer, so streams without an
/// end count, too. Further ones get `RESOURCE_EXHAUSTED`.
pub(crate) const STRANGERS_REQUESTS_MAX: u32 = 16;

/// Bytes of these requests that are in memory. The largest request that brings its own credentials has 68 KiB: a profile.
pub(crate) const STRANGERS_BYTES_MAX: usize = 128 * 1024;

/// Requests of a connection after its login that have no answer yet. Sessions are answered at once. Further ones get
/// `RESOURCE_EXHAUSTED`.
const UNANSWERED_MAX: u32 = 512;

/// Time limit from a request's head to the answer's head, before the login. Uploads of users may take longer.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// An open request of a connection.
struct Open(Arc<ClientState>);

/// The content of a request.
struct Content<B> {
    body: B,
    client: Arc<ClientState>,
    /// Bytes that count in [`STRANGERS_BYTES_MAX`].
    counted: usize,
}

/// The content of an answer.
pub struct Answer {
    body: tonic::body::Body,
    /// Before the login, the request is open until its answer has ended.
    open: Option<Open>,
    /// Keeps the login of a proxy's client for as long as it has an open stream.
    _client: Option<Arc<ClientState>>,
}

/// Answers the requests of a connection, and tells the services which connection each came over. `node` is the node at the other
/// end, if its certificate names one.
pub fn requests<B>(
    routes: Routes,
    permit: Arc<ConnectionPermit>,
    node: Option<NodeId>,
) -> impl Service<Request<B>, Response = Response<Answer>, Error = Infallible, Future: Send + 'static>
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError>,
{
    let routes = TowerToHyperService::new(routes);
    service_fn(move |request: Request<B>| {
        let is_call = is_call(&request);
        let (address, client) = permit.client(request.headers());
        if node.is_some() {
            client.is_known.store(true, Ordering::Relaxed);
        }
        let open = Open::begin(&client);
        let answering = open.is_some().then(|| {
            let mut request = request.map(|body| Content {
                body,
                client: Arc::clone(&client),
                counted: 0,
            });
            let mut connection = Connection::of_client(&permit, address, Arc::clone(&client));
            connection.node = node;
            request.extensions_mut().insert(connection);
            routes.call(request)
        });
        let permit = Arc::clone(&permit);
        async move {
            // HTTP/2 runs each request in its own task, which may outlive the connection's.
            let _permit = permit;
            let (Some(open), Some(answering)) = (open, answering) else {
                let why =
                    "this connection has too many open requests; before a login it may have few";
                let status = Status::resource_exhausted(why);
                return Ok(refusal(is_call, status, StatusCode::TOO_MANY_REQUESTS));
            };
            let mut answering = pin!(answering);
            let answer = match timeout(ANSWER_WITHIN, answering.as_mut()).await {
                Ok(answer) => answer?,
                Err(_) if client.is_known() => answering.await?,
                Err(_) => {
                    let why = "the request was not complete in time";
                    let status = Status::deadline_exceeded(why);
                    return Ok(refusal(is_call, status, StatusCode::REQUEST_TIMEOUT));
                }
            };
            let open = (!client.is_known()).then_some(open);
            Ok(answer.map(|body| Answer {
                body,
                open,
                _client: Some(client),
            }))
        }
    })
}

/// Whether this is a call of gRPC, and not a request for a file.
fn is_call<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// What a client gets in place of an answer: clients of gRPC look only at its own status, others at that of HTTP.
fn refusal(is_call: bool, status: Status, code: StatusCode) -> Response<Answer> {
    let mut answer = status.into_http();
    if !is_call {
        *answer.status_mut() = code;
    }
    answer.map(|body| Answer {
        body,
        open: None,
        _client: None,
    })
}

impl Open {
    /// `None` if the connection has too many open requests.
    fn begin(client: &Arc<ClientState>) -> Option<Self> {
        let max = if client.is_known() {
            UNANSWERED_MAX
        } else {
            STRANGERS_REQUESTS_MAX
        };
        let before = client.requests.fetch_add(1, Ordering::Relaxed);
        let open = Self(Arc::clone(client));
        (before < max).then_some(open)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<B> Body for Content<B>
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
            && !self.client.is_known()
        {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            self.counted += bytes;
            let before = self.client.bytes.fetch_add(bytes, Ordering::Relaxed);
            if before + bytes > STRANGERS_BYTES_MAX {
                let why = "a connection may send only a few bytes before its login";
                return Poll::Ready(Some(Err(Status::resource_exhausted(why).into())));
            }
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

impl<B> Drop for Content<B> {
    fn drop(&mut self) {
        self.client.bytes.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

impl Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        drop(self.open.take_if(|open| open.0.is_known()));
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
