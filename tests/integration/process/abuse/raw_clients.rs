//! Low-level clients for each transport. They neither retry nor back off.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use roost_client::{Credentials, Trust};
use roost_proto::v1::{self, ClientFrame, Hello, ServerFrame, client_frame, server_frame};
use roost_test_harness::test_cluster::{TestCluster, with_timeout};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::codegen::http::{self, Request};

use crate::STEP_TIMEOUT;

pub(super) const SESSION_PATH: &str = "/roost.v1.Messaging/Session";

/// An HTTP response whose body has not been read.
pub(super) type HttpResponse = http::Response<RecvStream>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// Connects to a port, with TLS if the cluster has a certificate.
pub(super) async fn connect(cluster: &TestCluster, address: SocketAddr) -> Result<Box<dyn Duplex>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Trust::File(certificate) = cluster.trust() else {
        return Ok(Box::new(stream));
    };
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(certificate)? {
        roots.add(certificate?)?;
    }
    let config = rustls::ClientConfig::builder_with_provider(roost_client::wire::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from("localhost")?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream);
    Ok(Box::new(stream.await?))
}

pub(super) fn web_address(cluster: &TestCluster) -> Result<SocketAddr> {
    let url = cluster.local.node(1).web_url();
    Ok(url.rsplit('/').next().unwrap_or_default().parse()?)
}

/// Returns the value of the `authorization` header.
pub(super) fn authorization(device: &Credentials) -> String {
    let key = STANDARD.encode(&device.key);
    let pair = format!("{}/{}:{key}", device.user, device.device);
    format!("Basic {}", STANDARD.encode(pair))
}

/// Prefixes a message with its length, as gRPC does.
pub(super) fn length_prefixed(message: &[u8]) -> Bytes {
    let length = (message.len() as u32).to_be_bytes();
    [&[0][..], &length, message].concat().into()
}

/// Converts a gRPC status to an error, even if the status has no details.
fn status_to_error(status: &Status) -> v1::Error {
    roost_proto::status::decode_error(status).unwrap_or_else(|| v1::Error {
        message: format!("{:?}: {}", status.code(), status.message()),
        ..v1::Error::default()
    })
}

/// One HTTP/2 connection.
#[derive(Clone)]
pub(super) struct GrpcConnection {
    request_sender: SendRequest<Bytes>,
    /// The value of `x-forwarded-for`.
    forwarded_for: Option<String>,
}

impl GrpcConnection {
    pub(super) async fn connect(cluster: &TestCluster) -> Result<Self> {
        let stream = connect(cluster, cluster.local.node(1).client_address()).await?;
        Self::from_stream(stream, 1 << 20).await
    }

    /// Starts HTTP/2 on `stream`. `window` is the number of bytes that the node may send on a
    /// stream that the client does not read.
    pub(super) async fn from_stream(stream: Box<dyn Duplex>, window: u32) -> Result<Self> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window);
        builder.initial_connection_window_size(1 << 30);
        let (requests, connection) = builder.handshake(stream).await?;
        tokio::spawn(connection);
        let address = None;
        Ok(Self {
            request_sender: requests,
            forwarded_for: address,
        })
    }

    /// Returns a handle to the same connection that acts as a proxy for the client at `address`.
    pub(super) fn with_forwarded_for(&self, address: &str) -> Self {
        Self {
            request_sender: self.request_sender.clone(),
            forwarded_for: Some(address.to_owned()),
        }
    }

    pub(super) async fn open(
        &self,
        device: Option<&Credentials>,
        path: &str,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = Request::post(format!("http://localhost{path}"));
        let request = request.header("content-type", "application/grpc");
        self.request(device, request).await
    }

    /// Sends a plain HTTP request. Returns once the response headers have arrived.
    pub(super) async fn http(&self, method: &str, path: &str, body: Bytes) -> Result<HttpResponse> {
        let request = Request::builder().method(method);
        let request = request.uri(format!("http://localhost{path}"));
        let (response, mut outgoing) = self.request(None, request).await?;
        // The node may have responded already.
        drop(outgoing.send_data(body, true));
        Ok(with_timeout(STEP_TIMEOUT, &format!("a response to {path}"), response).await??)
    }

    async fn request(
        &self,
        device: Option<&Credentials>,
        mut request: http::request::Builder,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        if let Some(device) = device {
            request = request.header("authorization", authorization(device));
        }
        if let Some(address) = &self.forwarded_for {
            request = request.header("x-forwarded-for", address);
        }
        let mut requests = self.request_sender.clone().ready().await?;
        Ok(requests.send_request(request.body(())?, false)?)
    }

    /// Calls a method of the accounts service. The inner `Result` holds the node's response or
    /// error.
    pub(super) async fn call(
        &self,
        device: Option<&Credentials>,
        method: &str,
        request: &impl Message,
    ) -> Result<Result<Bytes, v1::Error>> {
        let path = format!("/roost.accounts.v1.Accounts/{method}");
        let (response, mut body) = self.open(device, &path).await?;
        // The node may have responded already.
        drop(body.send_data(length_prefixed(&request.encode_to_vec()), true));
        let mut response = Response::Pending(response);
        let message = with_timeout(
            STEP_TIMEOUT,
            &format!("a response to {method}"),
            response.next(),
        )
        .await??;
        message
            .transpose()
            .context("the response does not contain a message")
    }

    /// Like [`GrpcConnection::call`], but fails if the node returns an error.
    pub(super) async fn call_ok(
        &self,
        device: &Credentials,
        method: &str,
        request: &impl Message,
    ) -> Result<Bytes> {
        match self.call(Some(device), method, request).await? {
            Ok(response) => Ok(response),
            Err(error) => bail!("{method} failed: {error:?}"),
        }
    }

    /// Starts a session with this first frame, without waiting for the node.
    pub(super) async fn start_session(&self, first: &impl Message) -> Result<Session> {
        let (response, outgoing) = self.open(None, SESSION_PATH).await?;
        let mut session = Session {
            outgoing,
            response: Response::Pending(response),
        };
        session.send(first);
        Ok(session)
    }

    /// Starts a session and waits for its `Welcome`.
    pub(super) async fn open_session(&self, hello: Hello) -> Result<Session> {
        let hello = frame(client_frame::Frame::Hello(hello));
        let mut session = self.start_session(&hello).await?;
        let first = session.expect_frame().await?;
        ensure!(
            matches!(first, server_frame::Frame::Welcome(_)),
            "{first:?}"
        );
        Ok(session)
    }
}

pub(super) fn frame(frame: client_frame::Frame) -> ClientFrame {
    ClientFrame { frame: Some(frame) }
}

enum Response {
    Pending(ResponseFuture),
    Streaming(RecvStream, BytesMut),
}

impl Response {
    /// Returns the next message, `None` at the end of the stream, or the error that ended the call.
    async fn next(&mut self) -> Result<Result<Option<Bytes>, v1::Error>> {
        loop {
            match self {
                Self::Pending(response) => {
                    let response = response.await?;
                    if let Some(status) = Status::from_header_map(response.headers()) {
                        return Ok(Err(status_to_error(&status)));
                    }
                    *self = Self::Streaming(response.into_body(), BytesMut::new());
                }
                Self::Streaming(body, buffer) => {
                    let length = buffer.get(1..5).map(|mut bytes| bytes.get_u32() as usize);
                    if let Some(length) = length.filter(|length| buffer.len() >= 5 + length) {
                        return Ok(Ok(Some(buffer.split_to(5 + length).split_off(5).freeze())));
                    }
                    let Some(data) = body.data().await.transpose()? else {
                        let trailers = body.trailers().await?.unwrap_or_default();
                        let status = Status::from_header_map(&trailers);
                        let failure = status.filter(|status| status.code() != tonic::Code::Ok);
                        return Ok(failure
                            .map_or(Ok(None), |error_status| Err(status_to_error(&error_status))));
                    };
                    body.flow_control().release_capacity(data.len())?;
                    buffer.extend_from_slice(&data);
                }
            }
        }
    }
}

/// A session over gRPC.
pub(super) struct Session {
    pub(super) outgoing: SendStream<Bytes>,
    response: Response,
}

impl Session {
    /// Enqueues a frame. Errors are ignored: if the node has closed the session, its last frame
    /// gives the reason.
    pub(super) fn send(&mut self, frame: &impl Message) {
        let frame = length_prefixed(&frame.encode_to_vec());
        drop(self.outgoing.send_data(frame, false));
    }

    /// Returns the next frame, or `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Result<Option<server_frame::Frame>> {
        match with_timeout(STEP_TIMEOUT, "a frame", self.response.next()).await?? {
            Ok(Some(bytes)) => Ok(ServerFrame::decode(bytes)?.frame),
            Ok(None) => Ok(None),
            Err(error) => bail!("the session failed: {error:?}"),
        }
    }

    pub(super) async fn expect_frame(&mut self) -> Result<server_frame::Frame> {
        self.next().await?.context("the session is closed")
    }

    /// Closes the sending side, and returns all remaining frames.
    pub(super) async fn finish(mut self) -> Result<Vec<server_frame::Frame>> {
        drop(self.outgoing.send_data(Bytes::new(), true));
        let mut frames = Vec::new();
        while let Some(frame) = self.next().await? {
            frames.push(frame);
        }
        Ok(frames)
    }
}

/// WebSocket opcodes (RFC 6455, section 5.2), with the FIN bit set.
pub(super) const TEXT: u8 = 0x81;
pub(super) const BINARY: u8 = 0x82;
pub(super) const PING: u8 = 0x89;

/// Encodes a WebSocket frame of less than 64 KiB, with a zero mask.
pub(super) fn websocket_frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let length = match payload.len() {
        short_len @ ..126 => vec![0x80 | short_len as u8],
        long_len => vec![0x80 | 126, (long_len >> 8) as u8, long_len as u8],
    };
    [&[opcode][..], &length, &[0; 4], payload].concat()
}

/// Opens a WebSocket at this path on the web port.
pub(super) async fn websocket(cluster: &TestCluster, path: &str) -> Result<Box<dyn Duplex>> {
    let mut stream = connect(cluster, web_address(cluster)?).await?;
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
         sec-websocket-protocol: xmpp\r\n\r\n"
    );
    exchange(&mut stream, request.as_bytes(), b"\r\n\r\n").await?;
    Ok(stream)
}

/// Writes `request`, and reads until `expected` has arrived.
pub(super) async fn exchange(
    stream: &mut impl Duplex,
    request: &[u8],
    expected: &[u8],
) -> Result<()> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut received = Vec::new();
    while !received
        .windows(expected.len())
        .any(|part| part == expected)
    {
        let count =
            with_timeout(STEP_TIMEOUT, "a response", stream.read_buf(&mut received)).await??;
        ensure!(
            count > 0,
            "connection closed after {:?}",
            String::from_utf8_lossy(&received)
        );
    }
    Ok(())
}
