//! The connections of XMPP clients, over TCP and WebSocket: encryption, the login, and the stream until it ends.

use std::sync::Arc;

use axum::extract::ws::WebSocket;
use roost_cluster::listener::{Connection, Listener};
use roost_messaging::service_handle::Gate;
use roost_messaging::session::HELLO_TIMEOUT;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;

use crate::context::Xmpp;
use crate::stream::{Resumable, Stream};
use crate::stream_error::End;
use crate::transport::{Tcp, Wire};
use crate::xml::{Element, Item};
use crate::{login, ns, transport};

/// All connections of XMPP clients to one node.
pub struct XmppServer {
    xmpp: Arc<Xmpp>,
    resumable: Arc<Resumable>,
}

/// When connections over TCP are encrypted.
#[derive(Clone)]
pub enum Encryption {
    /// From the beginning (XEP-0368).
    Direct(TlsAcceptor),
    /// Before the login (RFC 6120, section 5).
    Required(TlsAcceptor),
    /// When the client asks for it.
    Offered(TlsAcceptor),
    /// From the beginning, up to a proxy that terminates TLS. STARTTLS must not be offered.
    Terminated,
}

impl XmppServer {
    /// Creates a server that opens its sessions through `gate`.
    pub fn new(gate: Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            xmpp: Arc::new(Xmpp { gate }),
            resumable: Arc::default(),
        })
    }

    /// Bytes of the largest stanza.
    pub fn stanza_bytes_max(&self) -> usize {
        self.xmpp.stanza_bytes_max()
    }

    /// Serves a port until the node stops.
    pub async fn serve(self: Arc<Self>, listener: Listener, encryption: Encryption) {
        let (connections, stopped) = (TaskTracker::new(), self.xmpp.gate.context.shutdown.clone());
        let serve = move |stream, permit| {
            let (own, encryption) = (Arc::clone(&self), encryption.clone());
            async move {
                let connection = Connection::new(&permit);
                match &encryption {
                    Encryption::Direct(tls) => own.encrypted(stream, tls, &connection).await,
                    Encryption::Required(tls) => own.plain(stream, tls, true, &connection).await,
                    Encryption::Offered(tls) => own.plain(stream, tls, false, &connection).await,
                    Encryption::Terminated => {
                        Box::pin(own.converse(Tcp::new(stream), &connection, None)).await;
                    }
                }
            }
        };
        listener.accept(connections.clone(), stopped, serve).await;
        connections.close();
        connections.wait().await;
    }

    /// Serves a WebSocket (RFC 7395).
    pub async fn serve_web(self: Arc<Self>, socket: WebSocket, connection: Connection) {
        let wire = transport::Web::new(socket);
        Box::pin(self.converse(wire, &connection, None)).await;
    }

    async fn encrypted(&self, stream: TcpStream, tls: &TlsAcceptor, connection: &Connection) {
        match tls.accept(stream).await {
            // Boxed, because it is moved from here into other futures, each of which would have room for it.
            Ok(stream) => {
                let wire = Tcp::new(Box::new(stream));
                Box::pin(self.converse(wire, connection, None)).await;
            }
            Err(error) => tracing::debug!(%error, "a TLS handshake failed"),
        }
    }

    /// Serves a connection that is not encrypted yet.
    async fn plain(
        &self,
        stream: TcpStream,
        tls: &TlsAcceptor,
        needs_tls: bool,
        connection: &Connection,
    ) {
        let mut wire = Tcp::new(stream);
        let first = match self.offer_tls(&mut wire, needs_tls).await {
            Ok(first) => first,
            Err(end) => return self.finish(&mut wire, end).await,
        };
        if !first.is(ns::TLS, "starttls") {
            return Box::pin(self.converse(wire, connection, Some(first))).await;
        }
        wire.put(&Element::new(ns::TLS, "proceed"));
        if wire.flush().await.is_err() {
            return;
        }
        // Bytes behind the request would be read as if they had been encrypted.
        if let Some(stream) = wire.into_stream() {
            Box::pin(self.encrypted(stream, tls, connection)).await;
        }
    }

    /// Offers TLS, and returns the first element of the client. With `needs_tls` nothing else is offered or accepted.
    async fn offer_tls(&self, wire: &mut impl Wire, needs_tls: bool) -> Result<Element, End> {
        let offer = Element::new(ns::TLS, "starttls");
        let features = if needs_tls {
            vec![offer.holding(Element::new(ns::TLS, "required"))]
        } else {
            vec![offer, login::mechanisms()]
        };
        login::begin(&self.xmpp, wire, features).await?;
        match wire.next(true).await? {
            Item::Element(element) if !needs_tls || element.is(ns::TLS, "starttls") => Ok(element),
            Item::End => Err(End::Closed),
            _ => Err(End::error("policy-violation", "this server needs STARTTLS")),
        }
    }

    /// Serves a connection until it ends. `first` is the client's first element after the features, if it has come already.
    async fn converse(&self, mut wire: impl Wire, connection: &Connection, first: Option<Element>) {
        let opening = Box::pin(self.open(&mut wire, connection, first));
        let slow = |_| Err(End::error("connection-timeout", "the login took too long"));
        let opened = timeout(HELLO_TIMEOUT, opening).await;
        match opened.unwrap_or_else(slow) {
            Ok(mut stream) => {
                // The session of a resumed stream has pinned only its first connection.
                let _pinned = connection.pin();
                let end = Box::pin(stream.serve(&mut wire)).await;
                if end == End::Lost {
                    return stream.lose();
                }
                if end == End::Closed {
                    // A message without an answer is not acknowledged, and the client sends it again.
                    drop(stream.handle_rest(&mut wire).await);
                }
                // The client's next stream finds what this one has noted.
                stream.write_notes().await;
                self.finish(&mut wire, end).await;
                stream.close().await;
            }
            Err(end) => self.finish(&mut wire, end).await,
        }
    }

    /// Logs a client in. Then opens its stream, or resumes one whose connection broke.
    async fn open(
        &self,
        wire: &mut impl Wire,
        connection: &Connection,
        first: Option<Element>,
    ) -> Result<Box<Stream>, End> {
        let login = login::log_in(&self.xmpp, wire, connection, first).await?;
        loop {
            let asked = login::element(wire).await?;
            if !asked.is(ns::ACKS, "resume") {
                login::bind(&self.xmpp, wire, &login.identity, &asked)?;
                return Stream::open(&self.xmpp, &self.resumable, login, connection);
            }
            let id = asked.attribute("previd").unwrap_or_default();
            if let Some(mut stream) = self.resumable.take(id, &login.identity).await {
                if stream.resume(wire, &asked).await? {
                    return Ok(stream);
                }
                tokio::spawn(stream.close());
            }
            // The client binds a resource instead, and gets everything again that it has not acknowledged.
            let why = Element::new(ns::STANZA_ERRORS, "item-not-found");
            wire.put(&Element::new(ns::ACKS, "failed").holding(why));
        }
    }

    /// Tells the client why the stream ends.
    async fn finish(&self, wire: &mut impl Wire, end: End) {
        tracing::debug!(?end, "a stream ends");
        if end == End::Lost {
            return;
        }
        if !wire.has_begun() {
            wire.begin(self.xmpp.header());
        }
        if let End::Error(condition, text) = end {
            let text = Element::new(ns::STREAM_ERRORS, "text").saying(text);
            let condition = Element::new(ns::STREAM_ERRORS, condition);
            let error = Element::new(ns::STREAMS, "error");
            wire.put(&error.holding(condition).holding(text));
        }
        wire.end();
        // A client that does not read learns nothing.
        let _ = wire.flush().await;
    }
}
