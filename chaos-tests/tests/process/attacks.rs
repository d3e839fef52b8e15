//! Attacks by strangers on a node with TLS. `docs/SECURITY.md` says what each of them could gain.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use futures::channel::mpsc;
use futures::future::try_join_all;
use roost_chaos_tests::recording_client::RecordingClient;
use roost_chaos_tests::test_cluster::{
    Certificate, Servers, Setup, TestCluster, poll_until, with_timeout,
};
use roost_proto::peer::peer_client::PeerClient;
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::messaging_client::MessagingClient;
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{ClientFrame, Code, Hello, Ping};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::invalid_connections::{PREFACE, goodbye_after};
use crate::{ANN, BOB, STEP_TIMEOUT};

/// Types of TLS records.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const PROTOCOL_VERSION_ALERT: u8 = 70;

/// The first message of a client that offers this version of TLS and none later (RFC 5246, section 7.4.1.2).
fn client_hello(version: [u8; 2]) -> Vec<u8> {
    let body = [
        &version[..],
        &[7; 32],
        // No session. Three cipher suites, of which one needs TLS 1.2. No compression.
        &[0, 0, 6, 0xc0, 0x2b, 0xc0, 0x09, 0x00, 0x2f, 1, 0],
        // Extensions: the curve P-256, its points uncompressed, and ECDSA with SHA-256.
        &[0, 22, 0, 10, 0, 4, 0, 2, 0, 23],
        &[0, 11, 0, 2, 1, 0],
        &[0, 13, 0, 4, 0, 2, 4, 3],
    ]
    .concat();
    let message = [&[1, 0, 0, body.len() as u8], &body[..]].concat();
    [&[HANDSHAKE, 3, 1, 0, message.len() as u8], &message[..]].concat()
}

/// The first bytes that a port answers.
async fn first_response(port: SocketAddr, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(port).await?;
    stream.write_all(bytes).await?;
    let mut response = vec![0; 1024];
    let read = with_timeout(STEP_TIMEOUT, "an answer", stream.read(&mut response)).await??;
    response.truncate(read);
    Ok(response)
}

/// Goal: old versions of TLS, whose encryption can be broken, are not spoken. Method: the first message of such a client, and as
/// a proof of the message the same with TLS 1.2.
#[tokio::test]
async fn rejects_old_tls_versions() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let node = cluster.local.node(1);
    let (client, peer) = (node.client_address(), node.peer_address());
    for (port, version) in [(client, [3, 1]), (client, [3, 2]), (peer, [3, 3])] {
        let response = first_response(port, &client_hello(version)).await?;
        let is_rejected =
            response.first() == Some(&ALERT) && response.ends_with(&[PROTOCOL_VERSION_ALERT]);
        ensure!(is_rejected, "{port}, version {version:?}: {response:02x?}");
    }
    let response = first_response(client, &client_hello([3, 3])).await?;
    ensure!(response.first() == Some(&HANDSHAKE), "{response:02x?}");
    cluster.finish().await
}

/// A connection with TLS by OpenSSL. The data in it can be anything.
struct Tls {
    stdin: ChildStdin,
    stdout: ChildStdout,
    _process: Child,
}

impl Tls {
    fn open(port: SocketAddr, options: &[&OsStr]) -> Result<Self> {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-quiet", "-alpn", "h2", "-connect"]);
        openssl.arg(port.to_string()).args(options);
        openssl.stdin(Stdio::piped()).stdout(Stdio::piped());
        openssl.stderr(Stdio::null()).kill_on_drop(true);
        let mut process = openssl.spawn().context("cannot start openssl")?;
        Ok(Self {
            stdin: process.stdin.take().context("no standard input")?,
            stdout: process.stdout.take().context("no standard output")?,
            _process: process,
        })
    }

    /// Whether the port answers an HTTP/2 client, instead of closing the connection.
    async fn receives_response(mut self) -> Result<bool> {
        // The port may have closed the connection already.
        let _ = self.stdin.write_all(PREFACE).await;
        let read = self.stdout.read_u8();
        Ok(with_timeout(STEP_TIMEOUT, "an answer or the end", read)
            .await?
            .is_ok())
    }

    async fn wait_closed(&mut self) -> Result<()> {
        let mut rest = Vec::new();
        let read = self.stdout.read_to_end(&mut rest);
        with_timeout(STEP_TIMEOUT, "the end of the connection", read).await??;
        Ok(())
    }
}

/// Goal: without the cluster's token there is no answer from the port for other nodes. Method: clients without a certificate,
/// with one that they made themselves, and without TLS.
#[tokio::test]
async fn peer_port_rejects_unauthenticated_clients() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let node = cluster.local.node(1);
    let self_signed = cluster.directory().join("stranger");
    std::fs::create_dir(&self_signed)?;
    let self_signed = Certificate::generate(&self_signed, 90)?;
    let certificate = ["-cert".as_ref(), self_signed.certificate.as_os_str()];
    let key = ["-key".as_ref(), self_signed.key.as_os_str()];
    let self_signed = [certificate, key].concat();
    for (port, options, expected) in [
        (node.client_address(), &[][..], true),
        (node.peer_address(), &[], false),
        (node.peer_address(), &self_signed, false),
    ] {
        let has_response = Tls::open(port, options)?.receives_response().await?;
        ensure!(has_response == expected, "{port} with {options:?}");
    }
    let mut unencrypted = PeerClient::connect(format!("http://{}", node.peer_address())).await?;
    let rejected = unencrypted.traffic(futures::stream::pending()).await;
    let rejected = rejected.err().context("a call without TLS was accepted")?;
    ensure!(rejected.message().contains("needs TLS"), "{rejected}");
    cluster.finish().await
}

/// Goal: malformed data ends the session or connection that it came over, and no other. Method: a session that shares its
/// connection with the attacker's session, and connections with HTTP/2 frames that break its rules.
#[tokio::test]
async fn malformed_frames_do_not_affect_other_sessions() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let channel = cluster.servers().endpoints()?[0].connect().await?;
    let (send, outgoing) = mpsc::unbounded();
    let send = |frame| {
        let sent = send.unbounded_send(ClientFrame { frame: Some(frame) });
        sent.ok().context("the session's stream is closed")
    };
    send(In::Hello(Hello {
        user: ann.user.clone(),
        device: ann.device,
        key: ann.key.clone(),
        ..Hello::default()
    }))?;
    let session = MessagingClient::new(channel.clone())
        .session(outgoing)
        .await?;
    let mut session = session.into_inner();
    let welcome = with_timeout(STEP_TIMEOUT, "a welcome", session.message()).await??;
    let welcome = welcome.and_then(|response| response.frame);
    ensure!(matches!(welcome, Some(Frame::Welcome(_))), "{welcome:?}");

    for (frame, code) in [
        (vec![0xff; 4], Code::Invalid),
        (vec![0; 9 << 20], Code::TooLarge),
    ] {
        let error = goodbye_after(channel.clone(), &ann, frame).await?;
        ensure!(error.code() == code, "{error:?}");
    }
    for frame in [
        // A frame of 16 MB; headers outside of any stream; a header that no table contains; no frame at all.
        &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1][..],
        &[0, 0, 1, 1, 4, 0, 0, 0, 0, 0x82],
        &[0, 0, 2, 1, 5, 0, 0, 0, 1, 0xff, 0x70],
        &[0xff; 64],
    ] {
        let mut attacker = Tls::open(cluster.local.node(1).client_address(), &[])?;
        attacker.stdin.write_all(&[PREFACE, frame].concat()).await?;
        attacker.wait_closed().await?;
    }

    send(In::Ping(Ping { nonce: 7 }))?;
    let pong = with_timeout(STEP_TIMEOUT, "an answer to a ping", session.message()).await??;
    let pong = pong.and_then(|response| response.frame);
    ensure!(matches!(pong, Some(Frame::Pong(_))), "{pong:?}");
    cluster.finish().await
}

/// Sends the headers of one request without an end. Returns when the port has closed the connection.
async fn flood_with_headers(port: SocketAddr) -> Result<()> {
    const FRAMES_MAX: usize = 1_000;
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    // A header named `a` without a value, 4,096 times.
    let headers = [0, 1, b'a', 0].repeat(4_096);
    let mut attacker = Tls::open(port, &[])?;
    attacker.stdin.write_all(PREFACE).await?;
    for number in 0..FRAMES_MAX {
        let kind = if number == 0 { HEADERS } else { CONTINUATION };
        let frame = [&[0, 0x40, 0, kind, 0, 0, 0, 0, 1], &headers[..]].concat();
        if attacker.stdin.write_all(&frame).await.is_err() {
            return Ok(());
        }
    }
    bail!("{FRAMES_MAX} frames of headers were accepted")
}

/// Goal: users log in while strangers flood the port with half of a TLS handshake each, and with endless headers. Method: more
/// such connections than the node accepts, and one login after the other.
#[tokio::test]
async fn floods_do_not_block_logins() -> Result<()> {
    /// With this limit of open files, a node accepts about half as many connections of clients.
    const OPEN_FILES_LIMIT: &str = "--nofile=512:512";
    const HALF_OPEN: usize = 400;
    const LOGINS: usize = 5;
    let mut cluster = TestCluster::prepare(Setup::nodes(1).tls(), |config| config)?;
    cluster.local.node_mut(1).overrides_mut().prefix =
        vec!["prlimit".into(), OPEN_FILES_LIMIT.into()];
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    cluster.add_device(BOB, "phone").await?;
    let port = cluster.local.node(1).client_address();
    let half_open = (0..HALF_OPEN).map(|_| async {
        let mut stream = TcpStream::connect(port).await?;
        stream.write_all(&client_hello([3, 3])).await?;
        anyhow::Ok(stream)
    });
    let half_open = with_timeout(STEP_TIMEOUT, "the flood", try_join_all(half_open)).await??;
    poll_until(STEP_TIMEOUT, "the node closes connections", async || {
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
            let response = user.wait_response(pending, STEP_TIMEOUT).await?;
            ensure!(response.is_accepted(), "{response:?}");
            user.close().await;
        }
        Ok(())
    };
    futures::try_join!(logins, flood_with_headers(port))?;
    drop(half_open);
    cluster.finish().await
}

/// Passes data until the connection ends, and returns it.
async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Vec<u8> {
    let (mut recorded, mut chunk) = (Vec::new(), [0; 4096]);
    while let Ok(read @ 1..) = from.read(&mut chunk).await {
        recorded.extend(&chunk[..read]);
        if to.write_all(&chunk[..read]).await.is_err() {
            break;
        }
    }
    // The other side may have closed the connection already.
    let _ = to.shutdown().await;
    recorded
}

/// Goal: a recording of a session is useless without its keys. Method: record the session in which a device receives a large
/// message, and send the device's bytes again. The answer must be too small for the message.
#[tokio::test]
async fn replayed_session_receives_nothing() -> Result<()> {
    const BODY_BYTES: usize = 50_000;
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let pending = sender.send(BOB, "m-1", vec![7; BODY_BYTES], None).await?;
    let response = sender.wait_response(pending, STEP_TIMEOUT).await?;
    ensure!(response.is_accepted(), "{response:?}");

    let tap = TcpListener::bind("127.0.0.1:0").await?;
    let servers = Servers::new([tap.local_addr()?], cluster.trust());
    let port = cluster.local.node(1).client_address();
    let record = async {
        let (device, _) = tap.accept().await?;
        let (from_device, to_device) = device.into_split();
        let (from_node, to_node) = TcpStream::connect(port).await?.into_split();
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
    let both = async { futures::try_join!(record, receive) };
    let ((sent, received), ()) = with_timeout(2 * STEP_TIMEOUT, "the recording", both).await??;
    ensure!(
        received.len() > BODY_BYTES,
        "the recording lacks the message"
    );

    let mut replay = TcpStream::connect(port).await?;
    replay.write_all(&sent).await?;
    let mut response = Vec::new();
    // The node may end the connection with a reset.
    let _ = with_timeout(STEP_TIMEOUT, "the end", replay.read_to_end(&mut response)).await?;
    ensure!(response.len() < BODY_BYTES, "{} bytes", response.len());
    ensure!(cluster.queued_entries(BOB).await? == 1);
    cluster.finish().await
}
