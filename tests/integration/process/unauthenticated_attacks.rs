//! Tests for attacks by unauthenticated clients on a node with TLS. `docs/reference/attacks.md`
//! describes each attack and its mitigation.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use futures::channel::mpsc;
use futures::future::try_join_all;
use roost_proto::peer::peer_client::PeerClient;
use roost_proto::v1::client_frame::Frame as ClientFrameKind;
use roost_proto::v1::messaging_client::MessagingClient;
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{ClientFrame, Code, Hello, Ping};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{
    Certificate, Servers, Setup, TestCluster, poll_until, with_timeout,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::invalid_connections::{PREFACE, send_and_expect_goodbye};
use crate::{ANN, BOB, STEP_TIMEOUT};

/// TLS record types.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const PROTOCOL_VERSION_ALERT: u8 = 70;

/// Returns a `ClientHello` that offers at most this TLS version (RFC 5246, section 7.4.1.2).
fn client_hello(version: [u8; 2]) -> Vec<u8> {
    let body = [
        &version[..],
        &[7; 32],
        // No session ID. Three cipher suites, one of which requires TLS 1.2. No compression.
        &[0, 0, 6, 0xc0, 0x2b, 0xc0, 0x09, 0x00, 0x2f, 1, 0],
        // Extensions: curve P-256, uncompressed points, and ECDSA with SHA-256.
        &[0, 22, 0, 10, 0, 4, 0, 2, 0, 23],
        &[0, 11, 0, 2, 1, 0],
        &[0, 13, 0, 4, 0, 2, 4, 3],
    ]
    .concat();
    let message = [&[1, 0, 0, body.len() as u8], &body[..]].concat();
    [&[HANDSHAKE, 3, 1, 0, message.len() as u8], &message[..]].concat()
}

/// Sends `bytes` to an address, and returns the first bytes of the response.
async fn first_response(address: SocketAddr, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(bytes).await?;
    let mut response = vec![0; 1024];
    let read = with_timeout(STEP_TIMEOUT, "a response", stream.read(&mut response)).await??;
    response.truncate(read);
    Ok(response)
}

/// Old TLS versions, whose encryption can be broken, are rejected. As a control, the same
/// `ClientHello` is accepted with TLS 1.2.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rejects_old_tls_versions() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let node = cluster.local.node(1);
    let client = node.client_address();
    let peer = node.peer_address();
    for (address, version) in [(client, [3, 1]), (client, [3, 2]), (peer, [3, 3])] {
        let response = first_response(address, &client_hello(version)).await?;
        let is_rejected =
            response.first() == Some(&ALERT) && response.ends_with(&[PROTOCOL_VERSION_ALERT]);
        ensure!(
            is_rejected,
            "{address}, version {version:?}: {response:02x?}"
        );
    }
    let response = first_response(client, &client_hello([3, 3])).await?;
    ensure!(response.first() == Some(&HANDSHAKE), "{response:02x?}");
    cluster.finish().await
}

/// A TLS connection through OpenSSL that can carry arbitrary data.
struct TlsConnection {
    stdin: ChildStdin,
    stdout: ChildStdout,
    _process: Child,
}

impl TlsConnection {
    fn open(address: SocketAddr, options: &[&OsStr]) -> Result<Self> {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-quiet", "-alpn", "h2", "-connect"]);
        openssl.arg(address.to_string()).args(options);
        openssl.stdin(Stdio::piped()).stdout(Stdio::piped());
        openssl.stderr(Stdio::null()).kill_on_drop(true);
        let mut process = openssl.spawn().context("failed to start openssl")?;
        Ok(Self {
            stdin: process.stdin.take().context("stdin is not piped")?,
            stdout: process.stdout.take().context("stdout is not piped")?,
            _process: process,
        })
    }

    /// Whether the node responds to an HTTP/2 client instead of closing the connection.
    async fn receives_response(mut self) -> Result<bool> {
        // The node may have closed the connection already.
        let _ = self.stdin.write_all(PREFACE).await;
        let read = self.stdout.read_u8();
        Ok(with_timeout(STEP_TIMEOUT, "a response or EOF", read)
            .await?
            .is_ok())
    }

    async fn wait_closed(&mut self) -> Result<()> {
        let mut remainder = Vec::new();
        let read = self.stdout.read_to_end(&mut remainder);
        with_timeout(STEP_TIMEOUT, "the connection to close", read).await??;
        Ok(())
    }
}

/// The peer port does not respond to clients that lack the cluster token. Covers clients without a
/// certificate, with a self-signed certificate, and without TLS.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn peer_port_rejects_unauthenticated_clients() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let node = cluster.local.node(1);
    let self_signed = cluster.directory().join("stranger");
    std::fs::create_dir(&self_signed)?;
    let self_signed = Certificate::generate(&self_signed, 90)?;
    let certificate = ["-cert".as_ref(), self_signed.certificate.as_os_str()];
    let key = ["-key".as_ref(), self_signed.key.as_os_str()];
    let self_signed = [certificate, key].concat();
    for (address, options, expected) in [
        (node.client_address(), &[][..], true),
        (node.peer_address(), &[], false),
        (node.peer_address(), &self_signed, false),
    ] {
        let has_response = TlsConnection::open(address, options)?
            .receives_response()
            .await?;
        ensure!(
            has_response == expected,
            "unexpected result for {address} with {options:?}"
        );
    }
    let mut plaintext_client =
        PeerClient::connect(format!("http://{}", node.peer_address())).await?;
    let rejection = plaintext_client.traffic(futures::stream::pending()).await;
    let rejection = rejection.err().context("a call without TLS was accepted")?;
    ensure!(rejection.message().contains("requires TLS"), "{rejection}");
    cluster.finish().await
}

/// Malformed data closes only the session or connection on which it arrived. The victim's session
/// shares a connection with the attacker's session, and other connections send invalid HTTP/2
/// frames.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn malformed_frames_do_not_affect_other_sessions() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let channel = cluster.servers().endpoints()?[0].connect().await?;
    let (send, outgoing) = mpsc::unbounded();
    let send = |frame| {
        let sent = send.unbounded_send(ClientFrame { frame: Some(frame) });
        sent.ok().context("the session's stream is closed")
    };
    send(ClientFrameKind::Hello(Hello {
        user: ann.user.clone(),
        device: ann.device,
        key: ann.key.clone(),
        ..Hello::default()
    }))?;
    let session = MessagingClient::new(channel.clone())
        .session(outgoing)
        .await?;
    let mut session = session.into_inner();
    let welcome = with_timeout(STEP_TIMEOUT, "a welcome frame", session.message()).await??;
    let welcome = welcome.and_then(|response| response.frame);
    ensure!(matches!(welcome, Some(Frame::Welcome(_))), "{welcome:?}");

    for (frame, code) in [
        (vec![0xff; 4], Code::Invalid),
        (vec![0; 9 << 20], Code::TooLarge),
    ] {
        let error = send_and_expect_goodbye(channel.clone(), &ann, frame).await?;
        ensure!(error.code() == code, "{error:?}");
    }
    for frame in [
        // In order: a 16 MB frame, headers outside any stream, an out-of-range header table index,
        // and garbage.
        &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1][..],
        &[0, 0, 1, 1, 4, 0, 0, 0, 0, 0x82],
        &[0, 0, 2, 1, 5, 0, 0, 0, 1, 0xff, 0x70],
        &[0xff; 64],
    ] {
        let mut attacker = TlsConnection::open(cluster.local.node(1).client_address(), &[])?;
        attacker.stdin.write_all(&[PREFACE, frame].concat()).await?;
        attacker.wait_closed().await?;
    }

    send(ClientFrameKind::Ping(Ping { nonce: 7 }))?;
    let pong = with_timeout(STEP_TIMEOUT, "a pong frame", session.message()).await??;
    let pong = pong.and_then(|response| response.frame);
    ensure!(matches!(pong, Some(Frame::Pong(_))), "{pong:?}");
    cluster.finish().await
}

/// Sends an endless header block for one request. Returns once the node has closed the connection.
async fn flood_with_headers(address: SocketAddr) -> Result<()> {
    const FRAMES_MAX: usize = 1_000;
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    // A header named `a` with an empty value, repeated 4,096 times.
    let headers = [0, 1, b'a', 0].repeat(4_096);
    let mut attacker = TlsConnection::open(address, &[])?;
    attacker.stdin.write_all(PREFACE).await?;
    for number in 0..FRAMES_MAX {
        let kind = if number == 0 { HEADERS } else { CONTINUATION };
        let frame = [&[0, 0x40, 0, kind, 0, 0, 0, 0, 1], &headers[..]].concat();
        if attacker.stdin.write_all(&frame).await.is_err() {
            return Ok(());
        }
    }
    bail!("the node accepted {FRAMES_MAX} header frames without closing the connection")
}

/// Users can log in while attackers flood the port with endless headers and with more half-open TLS
/// handshakes than the node accepts.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn floods_do_not_block_logins() -> Result<()> {
    /// Limit on open files. With it, a node accepts about half that many client connections.
    const OPEN_FILES_LIMIT: &str = "--nofile=512:512";
    const HALF_OPEN_CONNECTIONS: usize = 400;
    const LOGINS: usize = 5;
    let mut cluster = TestCluster::prepare(Setup::nodes(1).tls(), |config| config)?;
    cluster.local.node_mut(1).overrides_mut().prefix =
        vec!["prlimit".into(), OPEN_FILES_LIMIT.into()];
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    cluster.add_device(BOB, "phone").await?;
    let address = cluster.local.node(1).client_address();
    let half_open = (0..HALF_OPEN_CONNECTIONS).map(|_| async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(&client_hello([3, 3])).await?;
        anyhow::Ok(stream)
    });
    let half_open = with_timeout(
        STEP_TIMEOUT,
        "the flood connections to open",
        try_join_all(half_open),
    )
    .await??;
    poll_until(STEP_TIMEOUT, "the node to close connections", async || {
        let closed = cluster
            .metric(1, "roost_node_closed_connections_total")
            .await?;
        Ok(closed.filter(|closed| *closed > 0.0))
    })
    .await?;
    let logins = async {
        for number in 0..LOGINS {
            let user = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
            let id = format!("m-{number}");
            let pending = user.send(BOB, &id, "hello", None).await?;
            let response = user.wait_for_response(pending, STEP_TIMEOUT).await?;
            ensure!(response.is_accepted(), "{response:?}");
            user.close().await;
        }
        Ok(())
    };
    futures::try_join!(logins, flood_with_headers(address))?;
    drop(half_open);
    cluster.finish().await
}

/// Forwards data until the connection closes, and returns a copy of the forwarded data.
async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Vec<u8> {
    let mut recording = Vec::new();
    let mut chunk = [0; 4096];
    while let Ok(read @ 1..) = from.read(&mut chunk).await {
        recording.extend(&chunk[..read]);
        if to.write_all(&chunk[..read]).await.is_err() {
            break;
        }
    }
    // The other side may have closed the connection already.
    let _ = to.shutdown().await;
    recording
}

/// A recorded session is useless without its keys. Records a device receiving a large message, and
/// replays the device's bytes. The response must be too small to contain the message.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn replayed_session_receives_nothing() -> Result<()> {
    const BODY_BYTES: usize = 50_000;
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let pending = sender.send(BOB, "m-1", vec![7; BODY_BYTES], None).await?;
    let response = sender.wait_for_response(pending, STEP_TIMEOUT).await?;
    ensure!(response.is_accepted(), "{response:?}");

    let tap = TcpListener::bind("127.0.0.1:0").await?;
    let servers = Servers::new([tap.local_addr()?], cluster.trust());
    let address = cluster.local.node(1).client_address();
    let record = async {
        let (device, _) = tap.accept().await?;
        let (from_device, to_device) = device.into_split();
        let (from_node, to_node) = TcpStream::connect(address).await?.into_split();
        anyhow::Ok(futures::join!(
            relay(from_device, to_node),
            relay(from_node, to_device)
        ))
    };
    let receive = async {
        let listener = RecordingClient::listen(&cluster.history, servers.options(&bob), None)?;
        listener.receive(1, STEP_TIMEOUT).await?;
        listener.close().await;
        Ok(())
    };
    let record_and_receive = async { futures::try_join!(record, receive) };
    let ((sent, received), ()) = with_timeout(
        2 * STEP_TIMEOUT,
        "the recording to finish",
        record_and_receive,
    )
    .await??;
    ensure!(
        received.len() > BODY_BYTES,
        "the recording does not contain the message"
    );

    let mut replay = TcpStream::connect(address).await?;
    replay.write_all(&sent).await?;
    let mut response = Vec::new();
    // The node may reset the connection.
    let _ = with_timeout(
        STEP_TIMEOUT,
        "the connection to close",
        replay.read_to_end(&mut response),
    )
    .await?;
    ensure!(response.len() < BODY_BYTES, "{} bytes", response.len());
    ensure!(cluster.queued_entries(BOB).await? == 1);
    cluster.finish().await
}
