//! Serves XMPP client connections over TCP and WebSocket: TLS, login, and the stream's lifecycle.

use std::sync::Arc;

use axum::extract::ws::WebSocket;
use roost_cluster::listener::{Connection, Listener, Socket};
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::HELLO_TIMEOUT;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;

use crate::context::Xmpp;
use crate::stream::{ResumableStreams, Stream};
use crate::stream_error::CloseReason;
use crate::transport::{TcpTransport, Transport};
use crate::xml::{Element, Item};
use crate::{login, ns, transport};

/// Serves all XMPP client connections to one node.
pub struct XmppServer {
    xmpp: Arc<Xmpp>,
    resumable: Arc<ResumableStreams>,
}

/// The TLS mode of a TCP listener.
#[derive(Clone)]
pub enum Encryption {
    /// Direct TLS from the first byte (XEP-0368).
    Direct(TlsAcceptor),
    /// STARTTLS is required before login (RFC 6120, section 5).
    Required(TlsAcceptor),
    /// STARTTLS is optional.
    Offered(TlsAcceptor),
    /// A proxy terminates direct TLS. STARTTLS must not be offered.
    Terminated,
}

impl XmppServer {
    /// Creates a server that opens its sessions through `services`.
    pub fn new(services: Arc<ServiceHandle>) -> Arc<Self> {
        Arc::new(Self {
            xmpp: Arc::new(Xmpp { services }),
            resumable: Arc::default(),
        })
    }

    /// Returns the maximum stanza size in bytes.
    pub fn stanza_bytes_max(&self) -> usize {
        self.xmpp.stanza_bytes_max()
    }

    /// Accepts connections on `listener` until the node stops.
    pub async fn serve(self: Arc<Self>, listener: Listener, encryption: Encryption) {
        let connections = TaskTracker::new();
        let shutdown = self.xmpp.services.context.shutdown.clone();
        let serve = move |stream, permit| {
            let server = Arc::clone(&self);
            let encryption = encryption.clone();
            async move {
                let connection = Connection::new(&permit);
                match &encryption {
                    Encryption::Direct(tls) => server.serve_tls(stream, tls, &connection).await,
                    Encryption::Required(tls) => {
                        server.serve_plaintext(stream, tls, true, &connection).await
                    }
                    Encryption::Offered(tls) => {
                        server
                            .serve_plaintext(stream, tls, false, &connection)
                            .await
                    }
                    Encryption::Terminated => {
                        Box::pin(server.serve_connection(
                            TcpTransport::new(stream),
                            &connection,
                            None,
                        ))
                        .await;
                    }
                }
            }
        };
        listener.accept(connections.clone(), shutdown, serve).await;
        connections.close();
        connections.wait().await;
    }

    /// Serves a WebSocket (RFC 7395).
    pub async fn serve_websocket(self: Arc<Self>, socket: WebSocket, connection: Connection) {
        let transport = transport::WebSocketTransport::new(socket);
        Box::pin(self.serve_connection(transport, &connection, None)).await;
    }

    async fn serve_tls(&self, stream: Socket, tls: &TlsAcceptor, connection: &Connection) {
        match tls.accept(stream).await {
            // Box the TLS stream: it is moved into other futures, each of which would reserve space
            // for it.
            Ok(stream) => {
                let transport = TcpTransport::new(Box::new(stream));
                Box::pin(self.serve_connection(transport, connection, None)).await;
            }
            Err(error) => tracing::debug!(%error, "TLS handshake failed"),
        }
    }

    /// Serves a connection that is not encrypted yet.
    async fn serve_plaintext(
        &self,
        stream: Socket,
        tls: &TlsAcceptor,
        requires_tls: bool,
        connection: &Connection,
    ) {
        let mut transport = TcpTransport::new(stream);
        let first_element = match self.offer_tls(&mut transport, requires_tls).await {
            Ok(first_element) => first_element,
            Err(reason) => return self.close_stream(&mut transport, reason).await,
        };
        if !first_element.is(ns::TLS, "starttls") {
            return Box::pin(self.serve_connection(transport, connection, Some(first_element)))
                .await;
        }
        transport.write_element(&Element::new(ns::TLS, "proceed"));
        if transport.flush().await.is_err() {
            return;
        }
        // Plaintext bytes that follow the STARTTLS request must not be accepted, because they would
        // be treated as if they had been encrypted.
        if let Some(stream) = transport.into_stream() {
            Box::pin(self.serve_tls(stream, tls, connection)).await;
        }
    }

    /// Offers STARTTLS and returns the client's first element. If `requires_tls` is set, nothing
    /// else is offered or accepted.
    async fn offer_tls(
        &self,
        transport: &mut impl Transport,
        requires_tls: bool,
    ) -> Result<Element, CloseReason> {
        let offer = Element::new(ns::TLS, "starttls");
        let features = if requires_tls {
            vec![offer.with_child(Element::new(ns::TLS, "required"))]
        } else {
            vec![offer, login::mechanisms()]
        };
        login::offer_features(&self.xmpp, transport, features).await?;
        match transport.next(true).await? {
            Item::Element(element) if !requires_tls || element.is(ns::TLS, "starttls") => {
                Ok(element)
            }
            Item::End => Err(CloseReason::Closed),
            _ => Err(CloseReason::error(
                "policy-violation",
                "this server requires STARTTLS",
            )),
        }
    }

    /// Serves a connection until it closes. `first_element` is the first element that the client
    /// sent after the stream features, if it has already been read.
    async fn serve_connection(
        &self,
        mut transport: impl Transport,
        connection: &Connection,
        first_element: Option<Element>,
    ) {
        let open_future = Box::pin(self.open_stream(&mut transport, connection, first_element));
        let timed_out = |_| Err(CloseReason::error("connection-timeout", "login timed out"));
        let result = timeout(HELLO_TIMEOUT, open_future).await;
        match result.unwrap_or_else(timed_out) {
            Ok(mut stream) => {
                // Pin this connection too: the session of a resumed stream has only pinned the
                // connection on which it was opened.
                let _pinned = connection.pin();
                let reason = Box::pin(stream.serve(&mut transport)).await;
                if reason == CloseReason::ConnectionLost {
                    return stream.detach();
                }
                if reason == CloseReason::Closed {
                    // If the cluster does not respond to a message, it stays unacknowledged and the
                    // client resends it.
                    drop(stream.drain_pending(&mut transport).await);
                }
                // Save the state that the client's next stream needs.
                stream.save_device_state().await;
                self.close_stream(&mut transport, reason).await;
                stream.close().await;
            }
            Err(reason) => self.close_stream(&mut transport, reason).await,
        }
    }

    /// Authenticates a client, then opens a new stream or resumes one whose connection was lost.
    async fn open_stream(
        &self,
        transport: &mut impl Transport,
        connection: &Connection,
        first_element: Option<Element>,
    ) -> Result<Box<Stream>, CloseReason> {
        let login = login::log_in(&self.xmpp, transport, connection, first_element).await?;
        loop {
            let request = login::next_element(transport).await?;
            if !request.is(ns::STREAM_MANAGEMENT, "resume") {
                login::bind(&self.xmpp, transport, &login.identity, &request)?;
                return Stream::open(&self.xmpp, &self.resumable, login, connection);
            }
            let id = request.attribute("previd").unwrap_or_default();
            if let Some(mut stream) = self.resumable.take(id, &login.identity).await {
                if stream.resume(transport, &request).await? {
                    return Ok(stream);
                }
                tokio::spawn(stream.close());
            }
            // Resumption failed. The client binds a resource instead, and everything unacknowledged
            // is redelivered.
            let condition = Element::new(ns::STANZA_ERRORS, "item-not-found");
            transport.write_element(
                &Element::new(ns::STREAM_MANAGEMENT, "failed").with_child(condition),
            );
        }
    }

    /// Closes the stream, sending a stream error first if there is one.
    async fn close_stream(&self, transport: &mut impl Transport, reason: CloseReason) {
        tracing::debug!(?reason, "stream closed");
        if reason == CloseReason::ConnectionLost {
            return;
        }
        if !transport.has_sent_header() {
            transport.write_header(self.xmpp.stream_header());
        }
        if let CloseReason::Error(condition, text) = reason {
            let text = Element::new(ns::STREAM_ERRORS, "text").with_text(text);
            let condition = Element::new(ns::STREAM_ERRORS, condition);
            let error = Element::new(ns::STREAMS, "error");
            transport.write_element(&error.with_child(condition).with_child(text));
        }
        transport.write_close();
        // Best effort: the client may have stopped reading.
        let _ = transport.flush().await;
    }
}
