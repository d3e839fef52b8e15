//! One session on the wire, without retries: a broken session ends the run.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use roost_client::wire::v1::client_frame::Frame as Out;
use roost_client::wire::v1::messaging_client::MessagingClient;
use roost_client::wire::v1::server_frame::Frame as In;
use roost_client::wire::v1::{Attach, ClientFrame, Goodbye, Hello, ServerFrame};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

use crate::users;

/// A frame may hold a whole window of bodies.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// Time-out for connecting and greeting. It is long, because many sessions may open at once.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The servers with these URLs, for connections with TLS if there is a certificate.
///
/// # Errors
/// When a URL or the certificate cannot be used.
pub(super) fn endpoints(servers: &[String], certificate: Option<&Path>) -> Result<Vec<Endpoint>> {
    let pem = certificate
        .map(|file| fs::read(file).with_context(|| format!("cannot read {}", file.display())));
    let pem = pem.transpose()?;
    let endpoint = |server: &String| -> Result<Endpoint> {
        let endpoint = Endpoint::from_shared(server.clone())?
            .tcp_nodelay(true)
            // As the client library does.
            .http2_header_table_size(0);
        Ok(match &pem {
            Some(pem) => {
                let authority = Certificate::from_pem(pem);
                endpoint.tls_config(ClientTlsConfig::new().ca_certificate(authority))?
            }
            None => endpoint,
        })
    };
    servers.iter().map(endpoint).collect()
}

/// The server of the `n`th session.
pub(super) fn endpoint(servers: &[Endpoint], n: u32) -> &Endpoint {
    &servers[n as usize % servers.len()]
}

/// A session that has been greeted.
pub(crate) struct Session {
    /// Unbounded here: each sender and receiver limits what it has in flight.
    outbound: mpsc::UnboundedSender<ClientFrame>,
    inbound: Streaming<ServerFrame>,
    /// The cursor that the device had acknowledged before.
    pub(super) acked_seq: u64,
    clock: ServerClock,
}

/// The server has no room or no leader for this session. The user must connect to another server.
#[derive(Debug, thiserror::Error)]
#[error("the server said goodbye: {0:?}")]
pub(super) struct Redirect(pub(super) Goodbye);

/// The server's clock, as given in the greeting.
#[derive(Clone, Copy)]
struct ServerClock {
    welcomed_at: Instant,
    time_ms: u64,
}

impl Session {
    /// Connects as this user's device, and attaches if `attach` is set.
    ///
    /// # Errors
    /// When the server does not welcome the session.
    pub(crate) async fn open(server: &Endpoint, user: u32, attach: bool) -> Result<Self> {
        let opening = tokio::time::timeout(OPEN_TIMEOUT, Self::handshake(server, user, attach));
        let opened = opening.await.context("the server took too long");
        opened
            .flatten()
            .with_context(|| format!("a session at {}", server.uri()))
    }

    async fn handshake(server: &Endpoint, user: u32, attach: bool) -> Result<Self> {
        let channel = server.connect().await?;
        let (outbound, frames) = mpsc::unbounded_channel();
        outbound.send(frame(Out::Hello(Hello {
            user: users::name(user),
            device: users::DEVICE,
            key: users::key(user),
            attach: attach.then(Attach::default),
            watch: false,
            client: "bench".to_owned(),
        })))?;
        let mut inbound = MessagingClient::new(channel)
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .session(UnboundedReceiverStream::new(frames))
            .await?
            .into_inner();
        match inbound.message().await?.and_then(|frame| frame.frame) {
            Some(In::Welcome(welcome)) => Ok(Self {
                outbound,
                inbound,
                acked_seq: welcome.cursor.unwrap_or_default().seq,
                clock: ServerClock {
                    welcomed_at: Instant::now(),
                    time_ms: welcome.server_time_ms,
                },
            }),
            Some(In::Goodbye(goodbye)) => Err(goodbye_error(goodbye)),
            other => bail!("no welcome but {other:?}"),
        }
    }

    /// The server's current time in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        let elapsed_ms = self.clock.welcomed_at.elapsed().as_millis();
        self.clock.time_ms + u64::try_from(elapsed_ms).unwrap_or(u64::MAX)
    }

    /// Queues a frame. If the session has ended, the frame is dropped, and [`Session::next`] fails with the server's reason.
    pub(crate) fn send(&self, out: Out) {
        let _ = self.outbound.send(frame(out));
    }

    /// The next frame. Cancel-safe.
    ///
    /// # Errors
    /// When the session has ended.
    pub(crate) async fn next(&mut self) -> Result<In> {
        match self.inbound.message().await?.and_then(|frame| frame.frame) {
            Some(In::Goodbye(goodbye)) => Err(goodbye_error(goodbye)),
            Some(frame) => Ok(frame),
            None => bail!("the server ended the session"),
        }
    }
}

fn goodbye_error(goodbye: Goodbye) -> anyhow::Error {
    if goodbye.error.as_ref().is_some_and(|error| error.retryable) {
        Redirect(goodbye).into()
    } else {
        anyhow::anyhow!("the server said goodbye: {:?}", goodbye.error)
    }
}

fn frame(out: Out) -> ClientFrame {
    ClientFrame { frame: Some(out) }
}
