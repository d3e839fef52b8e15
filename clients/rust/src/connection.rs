//! A single session on the wire: connecting, the handshake, and then a stream of frames in each
//! direction.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use roost_api::v1::messaging_client::MessagingClient;
use roost_api::v1::{self, ClientFrame, Code, ServerFrame, client_frame, server_frame};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::error::{Error, ServerError, describe_grpc_status};
use crate::server_list::ServerList;
use crate::tls::{Trust, is_plaintext_server};
use crate::transport::{Proxy, Transport};

/// Number of frames buffered between the client's task and the transport.
const OUTBOUND_CHANNEL_CAPACITY: usize = 64;
/// Maximum accepted frame size. A server sends at most one window of message bodies at a time.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// Time to wait for a server's welcome before also trying a second server.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// HTTP/2 stream window: the number of unread bytes that the server may send.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The two directions of an established session.
pub struct Connection {
    /// Frames to the server.
    pub outbound: mpsc::Sender<Box<ClientFrame>>,
    /// Frames from the server.
    pub inbound: BoxStream<'static, Result<ServerFrame, Status>>,
}

/// Reason a session could not be established or was closed.
#[derive(Debug)]
pub enum Failure {
    /// The connection failed; retry.
    Lost(String),
    /// Retry after the delay that the server specified, using the servers that it suggested.
    Redirect {
        /// A description for developers.
        reason: String,
        /// Addresses to try first.
        servers: Vec<String>,
        /// Minimum delay before the next attempt.
        after: Duration,
    },
    /// Reattach without a cursor.
    BadCursor(ServerError),
    /// Do not retry.
    Fatal(Error),
}

/// Opens sessions with each of a list of servers in turn.
#[derive(Clone, Debug)]
pub struct Dialer {
    servers: ServerList,
    transport: Transport,
}

impl Dialer {
    /// Validates the addresses and loads the trusted certificates, without connecting.
    ///
    /// # Errors
    /// [`Error::Invalid`] if either fails.
    pub fn new(servers: &[String], trust: &Trust) -> Result<Self, Error> {
        let servers = ServerList::new(servers)?;
        let transport = servers.load_transport(trust)?;
        Ok(Self { servers, transport })
    }

    /// Connects through an HTTP proxy, if one is given.
    #[must_use]
    pub fn proxy(mut self, proxy: Option<Proxy>) -> Self {
        self.transport.proxy = proxy;
        self
    }

    /// Opens a session with the next server, and returns that server's address with the result.
    pub async fn dial(
        &mut self,
        hello: v1::Hello,
        timeout: Duration,
    ) -> (String, Result<(Connection, v1::Welcome), Failure>) {
        let primary = self.servers.next();
        let fallback = self.servers.peek();
        let transport = self.transport.clone();
        let (server, result) =
            Connection::open_hedged(primary, fallback.clone(), transport, hello, timeout).await;
        if server == fallback {
            // The fallback server has just been tried, so skip it in the rotation.
            self.servers.next();
        }
        (server, result)
    }

    /// Tries these servers first; see [`Failure::Redirect`].
    pub fn set_hints(&mut self, servers: &[String]) {
        self.servers.set_hints(servers);
    }

    /// Returns the number of configured servers.
    #[must_use]
    pub fn server_count(&self) -> usize {
        self.servers.len()
    }
}

impl Connection {
    /// Connects to whichever of two servers responds first, and returns that server's address with
    /// the result. The second server is tried only if the first is slow: a frozen or partitioned
    /// host does not refuse connections, so waiting for it would use up the entire timeout. The
    /// slower connection is dropped after sending only its hello, so its server never attaches the
    /// session.
    async fn open_hedged(
        server: String,
        fallback_server: String,
        transport: Transport,
        hello: v1::Hello,
        connect_timeout: Duration,
    ) -> (String, Result<(Self, v1::Welcome), Failure>) {
        let open = |server: &String| {
            Self::open(
                server.clone(),
                transport.clone(),
                hello.clone(),
                connect_timeout,
            )
        };
        let mut first = pin!(open(&server));
        if server == fallback_server {
            return (server, first.await);
        }
        if let Ok(result) = timeout(HEDGE_DELAY, &mut first).await {
            return (server, result);
        }
        let second = pin!(open(&fallback_server));
        match select(first, second).await {
            Either::Left((Err(Failure::Lost(_)), second)) => (fallback_server, second.await),
            Either::Right((Err(Failure::Lost(_)), first)) => (server, first.await),
            Either::Left((result, _)) => (server, result),
            Either::Right((result, _)) => (fallback_server, result),
        }
    }

    /// Connects and sends the hello. The first frame received must be a welcome.
    async fn open(
        server: String,
        transport: Transport,
        hello: v1::Hello,
        connect_timeout: Duration,
    ) -> Result<(Self, v1::Welcome), Failure> {
        let handshake = Self::handshake(&server, &transport, hello, connect_timeout);
        match timeout(connect_timeout, handshake).await {
            Ok(result) => result,
            Err(_) => Err(Failure::Lost(format!(
                "{server} did not respond within {connect_timeout:?}"
            ))),
        }
    }

    async fn handshake(
        server: &str,
        transport: &Transport,
        hello: v1::Hello,
        connect_timeout: Duration,
    ) -> Result<(Self, v1::Welcome), Failure> {
        let lost = |error: &dyn std::error::Error| {
            Failure::Lost(format!("{server}: {}", root_cause(error)))
        };
        let endpoint = transport
            .endpoint(server)
            .map_err(|_| Failure::Fatal(Error::Invalid(format!("{server} is not a valid URL"))))?
            // A session is a single gRPC call, so the server does not need to keep an HPACK header
            // table for later calls.
            .http2_header_table_size(0)
            .initial_stream_window_size(STREAM_WINDOW_BYTES);
        let channel = transport
            .connect(endpoint, connect_timeout)
            .await
            .map_err(|error| lost(&error))?;
        let (outbound, frames) = mpsc::channel(OUTBOUND_CHANNEL_CAPACITY);
        // The server responds only after receiving the hello.
        send_hello(&outbound, hello).await?;
        let inbound = MessagingClient::new(channel)
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .session(ReceiverStream::new(frames).map(|frame| *frame))
            .await
            .map_err(|status| failure_from_status(server, &status))?
            .into_inner()
            .boxed();
        Self { outbound, inbound }.await_welcome(server).await
    }

    /// Sends the hello over existing streams. The first frame received must be a welcome.
    pub(crate) async fn handshake_existing(
        self,
        server: &str,
        hello: v1::Hello,
        connect_timeout: Duration,
    ) -> Result<(Self, v1::Welcome), Failure> {
        send_hello(&self.outbound, hello).await?;
        match timeout(connect_timeout, self.await_welcome(server)).await {
            Ok(result) => result,
            Err(_) => Err(Failure::Lost(format!(
                "{server} did not respond within {connect_timeout:?}"
            ))),
        }
    }

    async fn await_welcome(mut self, server: &str) -> Result<(Self, v1::Welcome), Failure> {
        let first = self.inbound.try_next().await;
        let first = first.map_err(|status| failure_from_status(server, &status))?;
        match first.and_then(|frame| frame.frame) {
            Some(server_frame::Frame::Welcome(welcome)) => Ok((self, welcome)),
            Some(server_frame::Frame::Goodbye(goodbye)) => Err(failure_from_goodbye(goodbye)),
            Some(_) => Err(Failure::Lost(format!("{server} did not send a welcome"))),
            None => Err(Failure::Lost(format!("{server} closed the session"))),
        }
    }
}

async fn send_hello(
    outbound: &mpsc::Sender<Box<ClientFrame>>,
    hello: v1::Hello,
) -> Result<(), Failure> {
    let hello = ClientFrame {
        frame: Some(client_frame::Frame::Hello(hello)),
    };
    let closed = |_| Failure::Lost("the transport is closed".to_owned());
    outbound.send(Box::new(hello)).await.map_err(closed)
}

/// Classifies the server's reason for closing a session.
pub fn failure_from_goodbye(goodbye: v1::Goodbye) -> Failure {
    let rejection = goodbye.error.map(ServerError::from);
    let redirect = |reason: String, retry_after: Option<Duration>| Failure::Redirect {
        reason,
        servers: goodbye.servers,
        after: Duration::from_millis(goodbye.after_ms).max(retry_after.unwrap_or_default()),
    };
    match rejection {
        None => redirect("the server closed the session gracefully".to_owned(), None),
        Some(rejection) => match rejection.code {
            Code::Unauthenticated | Code::DeviceWiped => {
                Failure::Fatal(Error::Unauthenticated(rejection))
            }
            Code::Displaced => Failure::Fatal(Error::Displaced),
            Code::BadCursor => Failure::BadCursor(rejection),
            // This node is failing, but another may work.
            Code::Internal | Code::Unspecified => redirect(rejection.to_string(), None),
            _ if rejection.retryable => redirect(rejection.to_string(), rejection.retry_after),
            _ => Failure::Fatal(Error::SessionTerminated(rejection)),
        },
    }
}

/// Only Roost's own error can end a session for good. A gateway may respond with any status.
pub(crate) fn failure_from_status(server: &str, status: &tonic::Status) -> Failure {
    match roost_api::status::decode_error(status) {
        Some(error) => failure_from_goodbye(v1::Goodbye {
            error: Some(error),
            ..v1::Goodbye::default()
        }),
        None => Failure::Lost(describe_grpc_status(server, status)),
    }
}

/// Returns the innermost cause, because the outer "transport error" message is not helpful.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    match causes.last() {
        Some(cause) if is_plaintext_server(cause) => {
            "this port does not use TLS: prefix its address with http://".to_owned()
        }
        Some(cause) => cause.to_string(),
        None => error.to_string(),
    }
}
