//! A raw protocol session without retries. A broken session ends the run.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use futures::stream::LocalBoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use roost_client::wire::v1::client_frame::Frame as ClientFrameKind;
use roost_client::wire::v1::messaging_client::MessagingClient;
use roost_client::wire::v1::server_frame::Frame as ServerFrameKind;
use roost_client::wire::v1::{Attach, ClientFrame, Goodbye, Hello, ServerFrame};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Uri};

use super::tls::connector;
use crate::users;

/// Maximum frame size. A frame may hold a full window of bodies.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// Timeout for connecting and the handshake. It is long because many sessions may open
/// concurrently.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// A server and the transport for sessions with it.
#[derive(Clone)]
pub(crate) enum Endpoint {
    /// gRPC, with a new connection for each session.
    Grpc(Box<tonic::transport::Endpoint>),
    /// gRPC over a connection that sessions share.
    SharedConnection(Channel),
    /// The URL of a WebSocket, and the TLS settings for `wss`.
    WebSocket(Uri, Option<TlsConnector>),
}

/// Builds endpoints for the given URLs, using TLS if there is a certificate. A `ws://` or `wss://`
/// URL selects the WebSocket transport.
///
/// # Errors
/// Fails if a URL is invalid or the certificate is unusable.
pub(crate) fn endpoints(servers: &[String], certificate: Option<&Path>) -> Result<Vec<Endpoint>> {
    let pem = certificate
        .map(|file| fs::read(file).with_context(|| format!("failed to read {}", file.display())));
    let pem = pem.transpose()?;
    let endpoint = |server: &String| -> Result<Endpoint> {
        if server.starts_with("ws") {
            let tls = certificate.map(connector).transpose()?;
            return Ok(Endpoint::WebSocket(server.parse()?, tls));
        }
        let endpoint = tonic::transport::Endpoint::from_shared(server.clone())?
            .tcp_nodelay(true)
            // Use the same setting as the client library.
            .http2_header_table_size(0);
        Ok(Endpoint::Grpc(Box::new(match &pem {
            Some(pem) => {
                let authority = Certificate::from_pem(pem);
                endpoint.tls_config(ClientTlsConfig::new().ca_certificate(authority))?
            }
            None => endpoint,
        })))
    };
    servers.iter().map(endpoint).collect()
}

/// Returns the server for the `n`th session.
pub(super) fn pick_endpoint(servers: &[Endpoint], n: u32) -> &Endpoint {
    &servers[n as usize % servers.len()]
}

/// The frames from the server.
type Inbound = LocalBoxStream<'static, Result<ServerFrame>>;

/// A session that has completed the handshake.
pub(crate) struct Session {
    /// Outgoing frames. The channel is unbounded, because each sender and receiver limits its own
    /// in-flight messages.
    outbound: mpsc::UnboundedSender<ClientFrame>,
    inbound: Inbound,
    /// The device's previously acknowledged cursor.
    pub(crate) acked_seq: u64,
    clock: ServerClock,
}

/// Error indicating that the server lacks the capacity or a shard leader for this session, so the
/// user must connect to another server.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server closed the session: {}; check that nothing else is loading the machine",
    .0.error.as_ref().map_or("no reason given", |error| error.message.as_str())
)]
pub(crate) struct Redirect(pub(crate) Goodbye);

/// The server's clock, as reported in the handshake.
#[derive(Clone, Copy)]
struct ServerClock {
    welcomed_at: Instant,
    time_ms: u64,
}

impl Session {
    /// Connects as the user's device, and attaches if `attach` is set.
    ///
    /// # Errors
    /// Fails if the server does not accept the session.
    pub(crate) async fn open(server: &Endpoint, user: u32, attach: bool) -> Result<Self> {
        let hello = Hello {
            user: users::name(user),
            device: users::DEVICE,
            key: users::key(user),
            attach: attach.then(Attach::default),
            watch: false,
            client: "bench".to_owned(),
        };
        Self::open_with(server, hello).await
    }

    /// Like [`Session::open`], but with the given first frame.
    ///
    /// # Errors
    /// Same as [`Session::open`].
    pub(crate) async fn open_with(server: &Endpoint, hello: Hello) -> Result<Self> {
        let user = hello.user.clone();
        let handshake = tokio::time::timeout(OPEN_TIMEOUT, Self::handshake(server, hello));
        let result = handshake.await.context("timed out waiting for the server");
        result
            .flatten()
            .with_context(|| format!("failed to open a session for user {user}"))
    }

    async fn handshake(server: &Endpoint, hello: Hello) -> Result<Self> {
        let (outbound, frames) = mpsc::unbounded_channel();
        outbound.send(frame(ClientFrameKind::Hello(hello)))?;
        let mut inbound = match server {
            Endpoint::Grpc(server) => start_grpc(server.connect().await?, frames).await?,
            Endpoint::SharedConnection(channel) => start_grpc(channel.clone(), frames).await?,
            Endpoint::WebSocket(url, tls) => connect_websocket(url, tls.as_ref(), frames).await?,
        };
        match inbound.try_next().await?.and_then(|frame| frame.frame) {
            Some(ServerFrameKind::Welcome(welcome)) => Ok(Self {
                outbound,
                inbound,
                acked_seq: welcome.cursor.unwrap_or_default().seq,
                clock: ServerClock {
                    welcomed_at: Instant::now(),
                    time_ms: welcome.server_time_ms,
                },
            }),
            Some(ServerFrameKind::Goodbye(goodbye)) => Err(goodbye_error(goodbye)),
            other => bail!("expected a welcome frame, got {other:?}"),
        }
    }

    /// Returns the server's current time in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        let elapsed_ms = self.clock.welcomed_at.elapsed().as_millis();
        self.clock.time_ms + u64::try_from(elapsed_ms).unwrap_or(u64::MAX)
    }

    /// Queues a frame. If the session has ended, the frame is dropped, and [`Session::next`] fails
    /// with the server's reason.
    pub(crate) fn send(&self, kind: ClientFrameKind) {
        let _ = self.outbound.send(frame(kind));
    }

    /// Receives the next frame. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the session has ended.
    pub(crate) async fn next(&mut self) -> Result<ServerFrameKind> {
        match self.inbound.try_next().await?.and_then(|frame| frame.frame) {
            Some(ServerFrameKind::Goodbye(goodbye)) => Err(goodbye_error(goodbye)),
            Some(frame) => Ok(frame),
            None => bail!("the server closed the session"),
        }
    }
}

async fn start_grpc(
    channel: Channel,
    frames: mpsc::UnboundedReceiver<ClientFrame>,
) -> Result<Inbound> {
    let response = MessagingClient::new(channel)
        .max_decoding_message_size(FRAME_BYTES_MAX)
        .session(UnboundedReceiverStream::new(frames))
        .await?;
    Ok(response.into_inner().err_into().boxed_local())
}

async fn connect_websocket(
    url: &Uri,
    tls: Option<&TlsConnector>,
    frames: mpsc::UnboundedReceiver<ClientFrame>,
) -> Result<Inbound> {
    let address = url.authority().context("the URL does not have a host")?;
    let stream = TcpStream::connect(address.as_str()).await?;
    stream.set_nodelay(true)?;
    match tls {
        None => start_websocket(url, stream, frames).await,
        Some(tls) => {
            let name = ServerName::from(stream.peer_addr()?.ip());
            start_websocket(url, tls.connect(name, stream).await?, frames).await
        }
    }
}

async fn start_websocket(
    url: &Uri,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    frames: mpsc::UnboundedReceiver<ClientFrame>,
) -> Result<Inbound> {
    /// The default of 128 KiB would be zeroed before every read.
    const READ_BUFFER_BYTES: usize = 4 << 10;
    let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
    let socket = tokio_tungstenite::client_async_with_config(url, stream, Some(config));
    let (sink, messages) = socket.await?.0.split();
    let frames = UnboundedReceiverStream::new(frames);
    // A write error also ends the inbound stream, which reports it.
    tokio::spawn(
        frames
            .map(|frame| Ok(Message::binary(frame.encode_to_vec())))
            .forward(sink),
    );
    let frames = messages
        .err_into()
        .try_filter_map(async |message| match message {
            Message::Binary(bytes) => Ok(Some(ServerFrame::decode(bytes)?)),
            _ => Ok(None),
        });
    Ok(frames.boxed_local())
}

fn goodbye_error(goodbye: Goodbye) -> anyhow::Error {
    if goodbye.error.as_ref().is_some_and(|error| error.retryable) {
        Redirect(goodbye).into()
    } else {
        anyhow::anyhow!("the server sent a goodbye: {:?}", goodbye.error)
    }
}

fn frame(kind: ClientFrameKind) -> ClientFrame {
    ClientFrame { frame: Some(kind) }
}
