//! Serves HTTP/2 connections, encrypted or not. Each uses as little memory as possible, because most are idle.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use roost_base::types::NodeId;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::service::Routes;

use super::{ConnectionPermit, Listener, request_service};
use crate::tls::cluster;

/// The first byte of every TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// The state that all connections of a port share.
pub struct Http2Server {
    builder: Builder<TokioExecutor>,
    routes: Routes,
    tls: Option<TlsAcceptor>,
    stopping: CancellationToken,
}

impl Http2Server {
    /// A server for connections, with TLS if there are settings for it. Once the node is `stopping`, each connection
    /// finishes its open requests and ends.
    #[must_use]
    pub fn new(
        builder: Builder<TokioExecutor>,
        routes: Routes,
        tls: Option<Arc<ServerConfig>>,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            builder,
            routes,
            tls: tls.map(TlsAcceptor::from),
            stopping,
        })
    }

    /// Accepts connections until the node is stopping, and returns when all have ended.
    pub async fn serve(self: Arc<Self>, listener: Listener) {
        let (connections, stopped) = (TaskTracker::new(), self.stopping.clone());
        let serve = move |stream, permit| Arc::clone(&self).serve_connection(stream, permit);
        listener.accept(connections.clone(), stopped, serve).await;
        connections.close();
        connections.wait().await;
    }

    /// Serves one connection. Without TLS its memory is allocated by this call, not at the future's first poll.
    pub fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        permit: Arc<ConnectionPermit>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let Some(tls) = self.tls.clone() else {
            return self.serve_requests(stream, permit, None).left_future();
        };
        // The handshake is a part of the connection's task. So it delays no other connection, and ends when the port closes
        // a connection that has made no valid request in time. Its memory is free once it has ended.
        let serving = async move {
            let handler = Box::pin(self.handshake(tls, stream, permit)).await;
            if let Some(handler) = handler {
                handler.await;
            }
        };
        serving.right_future()
    }

    /// Returns the future that answers the requests, if the handshake succeeds.
    async fn handshake(
        self: Arc<Self>,
        tls: TlsAcceptor,
        stream: TcpStream,
        permit: Arc<ConnectionPermit>,
    ) -> Option<impl Future<Output = ()> + Send + 'static> {
        let accepting = self.accept_tls(&tls, stream);
        match self.stopping.run_until_cancelled(accepting).await? {
            Ok(stream) => {
                let stream = stream?;
                let node = cluster::peer_id(stream.get_ref().1);
                Some(Arc::clone(&self).serve_requests(stream, permit, node))
            }
            Err(error) => {
                tracing::debug!(%error, "a TLS handshake failed");
                None
            }
        }
    }

    /// Returns the connection after its handshake, or `None` if it uses no TLS and has ended.
    async fn accept_tls(
        &self,
        tls: &TlsAcceptor,
        stream: TcpStream,
    ) -> io::Result<Option<TlsStream<TcpStream>>> {
        let mut first_byte = [0];
        if stream.peek(&mut first_byte).await? > 0 && first_byte != [TLS_HANDSHAKE_RECORD] {
            self.reject_plaintext(stream).await;
            return Ok(None);
        }
        tls.accept(stream).await.map(Some)
    }

    /// Answers every request of a connection without TLS with the reason, because the client would only report an alert that
    /// it cannot decode.
    async fn reject_plaintext(&self, stream: TcpStream) {
        let reject = service_fn(async |_: Request<Incoming>| {
            let reason = "this port needs TLS: write https:// before its address";
            let status = Status::failed_precondition(reason);
            Ok::<_, Infallible>(status.into_http::<tonic::body::Body>())
        });
        let serving = self.builder.serve_connection(TokioIo::new(stream), reject);
        if let Err(error) = serving.await {
            tracing::debug!(%error, "a connection without TLS broke");
        }
    }

    /// Answers the requests of a connection until it ends.
    fn serve_requests<S>(
        self: Arc<Self>,
        stream: S,
        permit: Arc<ConnectionPermit>,
        node: Option<NodeId>,
    ) -> impl Future<Output = ()> + Send + 'static
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let requests = request_service(self.routes.clone(), permit, node);
        let serving = self
            .builder
            .serve_connection(TokioIo::new(stream), requests);
        // Boxed, because a task would otherwise reserve memory for the future both as it is passed in and as it runs.
        let mut serving = Box::pin(serving);
        async move {
            let result = self.stopping.run_until_cancelled(serving.as_mut()).await;
            let result = match result {
                Some(result) => result,
                None => {
                    serving.as_mut().graceful_shutdown();
                    serving.await
                }
            };
            if let Err(error) = result {
                tracing::debug!(%error, "a connection broke");
            }
        }
    }
}
