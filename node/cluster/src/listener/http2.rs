//! Serves HTTP/2 connections, with or without TLS. Per-connection memory is kept minimal, because
//! most connections are idle.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use roost_base::ids::NodeId;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::AbortHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::service::Routes;

use super::read_timeout::ReadTimeout;
use super::{ConnectionPermit, Listener, Socket, request_service};
use crate::tls::peer_mtls;

/// The first byte of every TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE_RECORD: u8 = 22;

tokio::task_local! {
    /// The task that serves the current stream.
    static STREAM_TASK: Arc<OnceLock<AbortHandle>>;
}

/// Runs each stream in a task that its handler can abort, which resets the stream. hyper has no
/// other way to end a response that the client does not read.
#[derive(Clone, Copy, Debug)]
pub struct StreamExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let handle = Arc::new(OnceLock::new());
        let task = tokio::spawn(STREAM_TASK.scope(Arc::clone(&handle), stream));
        handle.get_or_init(|| task.abort_handle());
    }
}

/// Returns the task of the stream that the caller is serving, or `None` outside of HTTP/2.
pub(super) fn stream_task() -> Option<AbortHandle> {
    STREAM_TASK.try_with(|task| task.wait().clone()).ok()
}

/// State shared by all connections on a port.
pub struct Http2Server {
    builder: Builder<StreamExecutor>,
    routes: Routes,
    tls: Option<TlsAcceptor>,
    read_timeout: Option<Duration>,
    stopping: CancellationToken,
}

impl Http2Server {
    /// Creates a server, which uses TLS if `tls` is set. Once `stopping` is canceled, each
    /// connection finishes its open requests and closes.
    #[must_use]
    pub fn new(
        builder: Builder<StreamExecutor>,
        routes: Routes,
        tls: Option<Arc<ServerConfig>>,
        stopping: CancellationToken,
    ) -> Self {
        Self {
            builder,
            routes,
            tls: tls.map(TlsAcceptor::from),
            read_timeout: None,
            stopping,
        }
    }

    /// Closes TLS connections on which nothing arrives for `timeout`.
    #[must_use]
    pub fn with_read_timeout(self, timeout: Duration) -> Self {
        Self {
            read_timeout: Some(timeout),
            ..self
        }
    }

    /// Accepts connections until shutdown begins, and returns once all of them have closed.
    pub async fn serve(self: Arc<Self>, listener: Listener) {
        let connections = TaskTracker::new();
        let stopped = self.stopping.clone();
        let serve = move |stream, permit| Arc::clone(&self).serve_connection(stream, permit);
        listener.accept(connections.clone(), stopped, serve).await;
        connections.close();
        connections.wait().await;
    }

    /// Serves one connection. Without TLS, its memory is allocated by this call rather than on the
    /// future's first poll.
    pub fn serve_connection(
        self: Arc<Self>,
        stream: Socket,
        permit: Arc<ConnectionPermit>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let Some(tls) = self.tls.clone() else {
            return self.serve_requests(stream, permit, None).left_future();
        };
        // The handshake runs in the connection's task, so it does not delay other connections and
        // is subject to the first request timeout. Its memory is freed when it completes.
        let serve_future = async move {
            let handler = Box::pin(self.handshake(tls, stream, permit)).await;
            if let Some(handler) = handler {
                handler.await;
            }
        };
        serve_future.right_future()
    }

    /// Performs the TLS handshake and, on success, returns the future that serves the requests.
    async fn handshake(
        self: Arc<Self>,
        tls: TlsAcceptor,
        stream: Socket,
        permit: Arc<ConnectionPermit>,
    ) -> Option<impl Future<Output = ()> + Send + 'static> {
        let accept_future = self.accept_tls(&tls, stream);
        match self.stopping.run_until_cancelled(accept_future).await? {
            Ok(stream) => {
                let stream = stream?;
                let node = peer_mtls::peer_id(stream.get_ref().1);
                let server = Arc::clone(&self);
                Some(match self.read_timeout {
                    Some(timeout) => {
                        let stream = ReadTimeout::new(stream, timeout);
                        server.serve_requests(stream, permit, node).left_future()
                    }
                    None => server.serve_requests(stream, permit, node).right_future(),
                })
            }
            Err(error) => {
                tracing::debug!(%error, "TLS handshake failed");
                None
            }
        }
    }

    /// Returns the stream after the handshake, or `None` once a plaintext connection has been
    /// rejected and closed.
    async fn accept_tls(
        &self,
        tls: &TlsAcceptor,
        stream: Socket,
    ) -> io::Result<Option<TlsStream<Socket>>> {
        let mut first_byte = [0];
        if stream.peek(&mut first_byte).await? > 0 && first_byte != [TLS_HANDSHAKE_RECORD] {
            self.reject_plaintext(stream).await;
            return Ok(None);
        }
        tls.accept(stream).await.map(Some)
    }

    /// Rejects every request on a plaintext connection with an explanation. Otherwise the client
    /// would only report a TLS alert that it cannot decode.
    async fn reject_plaintext(&self, stream: Socket) {
        let reject = service_fn(async |_: Request<Incoming>| {
            let reason = "this port requires TLS: prefix its address with https://";
            let status = Status::failed_precondition(reason);
            Ok::<_, Infallible>(status.into_http::<tonic::body::Body>())
        });
        let serve_future = self.builder.serve_connection(TokioIo::new(stream), reject);
        if let Err(error) = serve_future.await {
            tracing::debug!(%error, "plaintext connection failed");
        }
    }

    /// Serves the requests of an established connection until it closes. `node` is the peer that
    /// its certificate names, if any.
    pub fn serve_requests<S>(
        self: Arc<Self>,
        stream: S,
        permit: Arc<ConnectionPermit>,
        node: Option<NodeId>,
    ) -> impl Future<Output = ()> + Send + 'static
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let requests = request_service(self.routes.clone(), permit, node);
        let serve_future = self
            .builder
            .serve_connection(TokioIo::new(stream), requests);
        // Box the future. Otherwise the task would reserve memory for it twice: once as a captured
        // argument and once as the running future.
        let mut serve_future = Box::pin(serve_future);
        async move {
            let result = self
                .stopping
                .run_until_cancelled(serve_future.as_mut())
                .await;
            let result = match result {
                Some(result) => result,
                None => {
                    serve_future.as_mut().graceful_shutdown();
                    serve_future.await
                }
            };
            if let Err(error) = result {
                tracing::debug!(%error, "connection failed");
            }
        }
    }
}
