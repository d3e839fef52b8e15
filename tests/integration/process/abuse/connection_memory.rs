//! Memory per connection is bounded. The tests use the kernel's memory statistics for a node with
//! TLS enabled.
//!
//! Each case starts its own node, because memory freed by one case would mask the growth in the
//! next.

use std::any::Any;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use roost_client::Credentials;
use roost_proto::accounts::{ListDevicesRequest, Profile};
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::{self, Ping};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use roost_test_harness::xmpp_client::HEADER;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::raw_clients::{
    Duplex, GrpcConnection, exchange, frame, length_prefixed, websocket_frame,
};
use super::request_generator::PROTOCOL;
use super::shared_budget_exhaustion::{request_upload_slot, upload};
use super::{accounts, add_users, hello, log_in_xmpp, raw_clients, send_texts, start};
use crate::STEP_TIMEOUT;
use crate::invalid_connections::PREFACE;

/// Limits from `docs/operate/security.md` for a hostile connection with at most one session, in
/// KiB.
const UNAUTHENTICATED_KIB_MAX: u64 = 2 << 10;
const USER_KIB_MAX: u64 = 12 << 10;

/// The smallest `session.in_flight_bytes_max`, in KiB.
const IN_FLIGHT_KIB_MAX: u64 = 8 << 10;

/// Limit on the average memory per request. Applies to a user's sessions that each hold an
/// incomplete frame, and to a user's unread downloads.
const EXTRA_REQUEST_KIB_MAX: u64 = 512;

/// Number of hostile connections per case, and the number of bytes that each tries to send.
const CONNECTIONS: usize = 6;
const FLOOD_BYTES: usize = 24 << 20;

/// Time after which a write is considered blocked by the node.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of streams that a hostile connection tries to open.
const STREAMS: usize = 3_000;

/// Keeps a connection open until dropped.
type ConnectionGuard = Box<dyn Any>;

/// A transport that can carry a session.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Transport {
    Grpc,
    WebSocket,
    Xmpp,
    XmppWebSocket,
}

const TRANSPORTS: [Transport; 4] = [
    Transport::Grpc,
    Transport::WebSocket,
    Transport::Xmpp,
    Transport::XmppWebSocket,
];

/// A user with the credentials for one transport.
struct User {
    device: Credentials,
    password: String,
}

async fn add_device(
    cluster: &TestCluster,
    transport: Transport,
    phone: &Credentials,
    n: usize,
) -> Result<User> {
    let name = format!("device-{n}");
    let mut password = String::new();
    let device = match transport {
        Transport::Grpc | Transport::WebSocket => cluster.add_device(&phone.user, &name).await?,
        Transport::Xmpp | Transport::XmppWebSocket => {
            let account = accounts(cluster)?.login(phone)?;
            password = account.add_password_device(&name).await?.password;
            phone.clone()
        }
    };
    Ok(User { device, password })
}

async fn add_transport_users(
    cluster: &TestCluster,
    transport: Transport,
    count: usize,
) -> Result<Vec<User>> {
    let phones = add_users(cluster, 0..count).await?;
    let users = stream::iter(&phones).map(|phone| add_device(cluster, transport, phone, 0));
    users.buffered(32).try_collect().await
}

impl Transport {
    /// Wraps a message for a transport other than gRPC.
    fn wrap(self, message: &[u8]) -> Vec<u8> {
        match self {
            Self::WebSocket => websocket_frame(raw_clients::BINARY, message),
            Self::XmppWebSocket => websocket_frame(raw_clients::TEXT, message),
            Self::Xmpp | Self::Grpc => message.to_vec(),
        }
    }

    /// Opens a non-gRPC connection, and starts a session if `user` is given.
    async fn open(self, cluster: &TestCluster, user: Option<&User>) -> Result<Box<dyn Duplex>> {
        let (mut stream, header) = match self {
            Self::Grpc => bail!("gRPC uses a separate client"),
            Self::WebSocket => (raw_clients::websocket(cluster, "/session").await?, ""),
            Self::Xmpp => (
                raw_clients::connect(cluster, cluster.local.node(1).xmpps_address()).await?,
                HEADER,
            ),
            Self::XmppWebSocket => (
                raw_clients::websocket(cluster, "/xmpp-websocket").await?,
                "<open xmlns='urn:ietf:params:xml:ns:xmpp-framing' to='localhost' version='1.0'/>",
            ),
        };
        let mut steps: Vec<(Vec<u8>, &str)> = Vec::new();
        if self != Self::WebSocket {
            steps.push((header.into(), "</mechanisms>"));
        }
        match (self, user) {
            (_, None) => {}
            (Self::WebSocket, Some(user)) => {
                let hello = frame(In::Hello(hello(&user.device, true)));
                steps.push((hello.encode_to_vec(), cluster.local.node(1).name()));
            }
            (_, Some(User { device, password })) => {
                let login = STANDARD.encode(format!("\0{}\0{password}", device.user));
                let login = format!(
                    "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' \
                     mechanism='PLAIN'>{login}</auth>"
                );
                let bind = "<iq xmlns='jabber:client' type='set' id='b'>\
                            <bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>";
                steps.push((login.into(), "<success"));
                steps.push((header.into(), "xmpp-bind"));
                steps.push((bind.into(), "</jid>"));
            }
        }
        for (request, expected) in steps {
            exchange(&mut stream, &self.wrap(&request), expected.as_bytes()).await?;
        }
        Ok(stream)
    }

    /// Opens a session that starts receiving its queue and then stops reading.
    async fn open_stalled_session(
        self,
        cluster: &TestCluster,
        user: &User,
    ) -> Result<ConnectionGuard> {
        if self == Self::Grpc {
            let stream =
                raw_clients::connect(cluster, cluster.local.node(1).client_address()).await?;
            let grpc = GrpcConnection::from_stream(stream, 1 << 10).await?;
            return Ok(Box::new(
                grpc.open_session(hello(&user.device, true)).await?,
            ));
        }
        let mut stream = self.open(cluster, Some(user)).await?;
        if self != Self::WebSocket {
            let presence = self.wrap(b"<presence xmlns='jabber:client'/>");
            exchange(&mut stream, &presence, b"<").await?;
        }
        Ok(Box::new(stream))
    }

    /// Returns the floods that a client can send without ever reading. Each consists of a name, a
    /// prefix, and the bytes to repeat.
    fn floods(self) -> Vec<(&'static str, Vec<u8>, Vec<u8>)> {
        let repeat = |name, message: &[u8]| (name, Vec::new(), self.wrap(message));
        let mut floods = Vec::new();
        if matches!(self, Self::WebSocket | Self::XmppWebSocket) {
            let huge_header = [
                &[raw_clients::BINARY, 0xff][..],
                &(1_u64 << 30).to_be_bytes(),
                &[0; 4],
            ]
            .concat();
            let fragment = |opcode| websocket_frame(opcode, &[b' '; 1_000]);
            floods.extend([
                (
                    "pings",
                    Vec::new(),
                    websocket_frame(raw_clients::PING, &[0; 125]),
                ),
                ("a huge message", huge_header, vec![0]),
                (
                    "an endless message",
                    fragment(raw_clients::TEXT & 0x7f),
                    fragment(0),
                ),
            ]);
        }
        if matches!(self, Self::Grpc | Self::WebSocket) {
            let invalid_send = v1::Send {
                id: "x".repeat(128),
                to: "X".repeat(128),
                ..v1::Send::default()
            };
            floods.extend([
                repeat(
                    "requests",
                    &frame(In::Ping(Ping::default())).encode_to_vec(),
                ),
                repeat(
                    "invalid requests",
                    &frame(In::Send(invalid_send)).encode_to_vec(),
                ),
            ]);
            return floods;
        }
        let iq = |id: &str, content: &str| {
            format!("<iq xmlns='jabber:client' type='get' id='{id}'>{content}</iq>")
        };
        let ping = iq(&"x".repeat(4_000), "<ping xmlns='urn:xmpp:ping'/>");
        let roster = iq("r", "<query xmlns='jabber:iq:roster'/>");
        let wide_stanza = |kind: &str| {
            let to = "+4915299999999@localhost";
            let children = "<a/>".repeat(15_000);
            format!("<presence xmlns='jabber:client' type='{kind}' to='{to}'>{children}</presence>")
        };
        floods.extend([
            repeat("requests", ping.as_bytes()),
            repeat("queries to the cluster", roster.as_bytes()),
            repeat(
                "stanzas with many elements",
                wide_stanza("subscribe").as_bytes(),
            ),
        ]);
        if self == Self::Xmpp {
            floods.push(("an endless stanza", b"<message>".into(), b"<a/>".into()));
        }
        floods
    }
}

/// Writes `prefix` once and then `pattern` repeatedly, until the node stops reading or closes the
/// connection.
async fn flood(mut stream: Box<dyn Duplex>, prefix: &[u8], pattern: &[u8]) -> ConnectionGuard {
    let chunk = pattern.repeat((64_usize << 10).div_ceil(pattern.len()));
    let chunks = std::iter::repeat_n(&chunk[..], FLOOD_BYTES / chunk.len());
    for bytes in [prefix].into_iter().chain(chunks) {
        let write_result = timeout(BLOCKED_TIMEOUT, stream.write_all(bytes)).await;
        if !matches!(write_result, Ok(Ok(()))) {
            break;
        }
    }
    Box::new(stream)
}

/// Measures the growth of a node's peak memory.
struct MemoryProbe {
    cluster: TestCluster,
    baseline_kib: u64,
}

impl MemoryProbe {
    async fn start() -> Result<Self> {
        Self::start_with("").await
    }

    async fn start_with(toml: &str) -> Result<Self> {
        let (cluster, _) = start(Setup::nodes(1).shards(1).tls().toml(toml)).await?;
        Ok(Self {
            cluster,
            baseline_kib: 0,
        })
    }

    fn reset(&mut self) -> Result<()> {
        let pid = self
            .cluster
            .local
            .node(1)
            .pid()
            .context("the node is not running")?;
        // Reset the peak RSS to the current RSS (proc_pid_clear_refs(5)).
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        self.baseline_kib = self.cluster.memory_kib(1)?;
        Ok(())
    }

    /// Stops the node. Returns a description of the violation if its connections used more than
    /// `kib_max` each.
    async fn check(
        self,
        case: &str,
        connections: Vec<ConnectionGuard>,
        kib_max: u64,
    ) -> Result<Option<String>> {
        // The node may still be reading from the kernel's buffers.
        let mut peak_kib = 0;
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let previous_kib = std::mem::replace(&mut peak_kib, self.cluster.peak_memory_kib(1)?);
            if previous_kib == peak_kib {
                break;
            }
        }
        let per_connection_kib =
            peak_kib.saturating_sub(self.baseline_kib) / connections.len() as u64;
        println!("{case}: {per_connection_kib} KiB per connection");
        self.cluster.tear_down().await?;
        Ok((per_connection_kib > kib_max).then(|| {
            format!(
                "{case}: {per_connection_kib} KiB per connection exceeds the limit of {kib_max} KiB"
            )
        }))
    }
}

/// Returns the memory per session that the default of `session.sessions_max` assumes.
fn assumed_session_kib() -> Result<u64> {
    let reference = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/settings.md");
    let reference = fs::read_to_string(reference)?;
    let mut lines = reference.lines();
    let setting = lines.find(|line| line.starts_with("| `session.sessions_max`"));
    let number = setting.and_then(|line| line.split_once(" KiB each")?.0.rsplit(' ').next());
    Ok(number
        .context("the memory per session was not found in the reference manual")?
        .parse()?)
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn idle_session_stays_within_memory_assumed_by_sessions_max() -> Result<()> {
    const WARM_UP: usize = 50;
    const SESSIONS: usize = 400;
    let mut violations = Vec::new();
    for transport in TRANSPORTS {
        let mut probe = MemoryProbe::start().await?;
        let users = add_transport_users(&probe.cluster, transport, WARM_UP + SESSIONS).await?;
        let connect =
            async |cluster: &TestCluster, users: &[User]| -> Result<Vec<ConnectionGuard>> {
                let sessions =
                    stream::iter(users).map(|user| transport.open_stalled_session(cluster, user));
                sessions.buffered(10).try_collect().await
            };
        let _warm_up_sessions = connect(&probe.cluster, &users[..WARM_UP]).await?;
        // Writing the new accounts to the store takes memory that is not the sessions'.
        poll_until(STEP_TIMEOUT, "the accounts to be written", async || {
            let bytes = probe.cluster.metric(1, "roost_raft_write_back_bytes");
            Ok((bytes.await? == Some(0.0)).then_some(()))
        })
        .await?;
        probe.reset()?;
        let connections = connect(&probe.cluster, &users[WARM_UP..]).await?;
        let case = format!("{transport:?}");
        violations.extend(
            probe
                .check(&case, connections, assumed_session_kib()?)
                .await?,
        );
    }
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

/// Each queue holds more than one window of messages, filled with the character that XML escaping
/// expands the most. Then either two users connect to a node with ample memory, or so many devices
/// connect that they must share the budget for entries in flight (contract C7).
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn unread_messages_use_bounded_memory_on_every_transport() -> Result<()> {
    const DEVICES: usize = 30;
    let mut violations = Vec::new();
    for transport in TRANSPORTS {
        let expansion = match transport {
            Transport::Grpc | Transport::WebSocket => 1,
            Transport::Xmpp | Transport::XmppWebSocket => "&quot;".len() as u64,
        };
        let share_kib = IN_FLIGHT_KIB_MAX * expansion / DEVICES as u64 + assumed_session_kib()?;
        let budget = format!("session.in_flight_bytes_max = {}", IN_FLIGHT_KIB_MAX << 10);
        for (toml, accounts, devices, kib_max) in
            [("", 2, 1, USER_KIB_MAX), (&budget, 1, DEVICES, share_kib)]
        {
            let mut probe = MemoryProbe::start_with(toml).await?;
            let cluster = &probe.cluster;
            let mut users = Vec::new();
            for pair in add_users(cluster, 0..2 * accounts).await?.chunks(2) {
                for number in 0..devices {
                    users.push(add_device(cluster, transport, &pair[0], number).await?);
                }
                send_texts(cluster, &pair[1], &pair[0].user, 80, &[b'"'; 65_000]).await?;
            }
            probe.reset()?;
            let sessions = users
                .iter()
                .map(|user| transport.open_stalled_session(&probe.cluster, user));
            let connections = try_join_all(sessions).await?;
            let case = format!("{transport:?}, {devices} devices");
            violations.extend(probe.check(&case, connections, kib_max).await?);
        }
    }
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn floods_and_endless_requests_use_bounded_memory_on_every_transport() -> Result<()> {
    let mut violations = Vec::new();
    for transport in &TRANSPORTS[1..] {
        for (name, prefix, pattern) in transport.floods() {
            for (is_authenticated, kib_max) in
                [(false, UNAUTHENTICATED_KIB_MAX), (true, USER_KIB_MAX)]
            {
                let mut probe = MemoryProbe::start().await?;
                let users = add_transport_users(&probe.cluster, *transport, CONNECTIONS).await?;
                probe.reset()?;
                let floods = users.iter().map(async |user| {
                    let stream = transport
                        .open(&probe.cluster, is_authenticated.then_some(user))
                        .await?;
                    anyhow::Ok(flood(stream, &prefix, &pattern).await)
                });
                let connections = try_join_all(floods).await?;
                let case = format!("{transport:?}, {name}, authenticated: {is_authenticated}");
                violations.extend(probe.check(&case, connections, kib_max).await?);
            }
        }
    }
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

/// The behavior of a hostile gRPC client on each stream of one connection.
#[derive(Clone, Debug)]
enum StreamAttack {
    /// Calls these methods in turn with a truncated request.
    Incomplete(Vec<String>),
    /// Calls these methods in turn with this request, and does not read the responses.
    Unread(Vec<String>, Vec<u8>),
    /// Sends this frame repeatedly in one session.
    Session(Vec<u8>),
}

impl StreamAttack {
    fn all(user: &str) -> Vec<(String, Self)> {
        let path = |method: prost_reflect::MethodDescriptor| {
            format!("/{}/{}", method.parent_service().full_name(), method.name())
        };
        let services: Vec<_> = PROTOCOL.services().collect();
        let methods = services.iter().flat_map(|service| service.methods());
        let (streaming, unary): (Vec<_>, Vec<_>) =
            methods.partition(|method| method.is_server_streaming());
        let unary: Vec<_> = unary.into_iter().map(path).collect();
        let standard = [
            "/grpc.health.v1.Health/Watch",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ];
        let streaming = streaming
            .into_iter()
            .map(path)
            .chain(standard.map(str::to_owned));
        let mut groups = vec![("unary calls".to_owned(), unary)];
        groups.extend(streaming.map(|path| (path.clone(), vec![path])));
        let mut attacks = Vec::new();
        for (name, paths) in groups {
            attacks.push((
                format!("incomplete {name}"),
                Self::Incomplete(paths.clone()),
            ));
            attacks.push((format!("unread {name}"), Self::Unread(paths, Vec::new())));
        }
        let profile = vec!["/roost.accounts.v1.Accounts/GetProfile".to_owned()];
        let own_avatar = Self::Unread(profile, user.to_owned().encode_to_vec());
        attacks.push(("unread avatars".to_owned(), own_avatar));
        let floods = Transport::Grpc.floods().into_iter();
        attacks.extend(floods.map(|(name, _, frame)| (name.to_owned(), Self::Session(frame))));
        attacks
    }

    async fn run(
        &self,
        cluster: &TestCluster,
        device: Option<&Credentials>,
    ) -> Result<ConnectionGuard> {
        let stream = raw_clients::connect(cluster, cluster.local.node(1).client_address()).await?;
        // With a one-byte flow control window, the node produces each response but cannot send it.
        let grpc = GrpcConnection::from_stream(stream, 1).await?;
        if let Some(device) = device {
            grpc.call_ok(device, "ListDevices", &ListDevicesRequest {})
                .await?;
        }
        let (paths, body, is_complete) = match self {
            Self::Incomplete(paths) => (paths, length_prefixed(&[0; 8_000]).slice(..8_000), false),
            Self::Unread(paths, request) => (paths, length_prefixed(request), true),
            Self::Session(pattern) => {
                let hello = device.map(|credentials| In::Hello(hello(credentials, true)));
                let mut session = grpc
                    .start_session(&v1::ClientFrame { frame: hello })
                    .await?;
                let frames = length_prefixed(pattern).repeat(10_000);
                drop(session.outgoing.send_data(frames.into(), false));
                tokio::time::sleep(BLOCKED_TIMEOUT).await;
                return Ok(Box::new(session));
            }
        };
        let mut streams = Vec::new();
        for path in paths.iter().cycle().take(STREAMS) {
            // The node may close the connection or reject further streams.
            let open_result = timeout(BLOCKED_TIMEOUT, grpc.open(device, path)).await;
            let Ok(Ok((mut response, mut request))) = open_result else {
                break;
            };
            drop(request.send_data(body.clone(), is_complete));
            // Occasionally wait for a response, so that the node keeps accepting requests and stays
            // busy.
            let should_wait = is_complete && streams.len() % 50 == 0;
            let response_head = match should_wait {
                true => timeout(BLOCKED_TIMEOUT, &mut response).await.ok(),
                false => None,
            };
            streams.push((response_head, response, request));
        }
        Ok(Box::new(streams))
    }
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn incomplete_and_unread_calls_use_bounded_memory_for_every_method() -> Result<()> {
    let mut violations = Vec::new();
    for (name, attack) in StreamAttack::all(&super::phone(0)) {
        for (is_authenticated, kib_max) in [(false, UNAUTHENTICATED_KIB_MAX), (true, USER_KIB_MAX)]
        {
            let mut probe = MemoryProbe::start().await?;
            let devices = add_users(&probe.cluster, 0..CONNECTIONS).await?;
            let profile = Profile {
                avatar: vec![7; 64 << 10].into(),
                ..Profile::default()
            };
            let grpc = GrpcConnection::connect(&probe.cluster).await?;
            for device in &devices {
                grpc.call_ok(device, "SetProfile", &profile).await?;
            }
            probe.reset()?;
            let runs = devices.iter();
            let runs =
                runs.map(|device| attack.run(&probe.cluster, is_authenticated.then_some(device)));
            let connections = try_join_all(runs).await?;
            let case = format!("{name}, authenticated: {is_authenticated}");
            violations.extend(probe.check(&case, connections, kib_max).await?);
        }
    }
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

/// One user opens nearly the maximum number of sessions on one connection. Each session sends the
/// start of a frame that is at or above the node's maximum frame size.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn incomplete_frames_in_many_sessions_use_bounded_memory() -> Result<()> {
    const SESSIONS: usize = 60;
    let mut violations = Vec::new();
    for frame_bytes in [190_000, 1_000_000] {
        let mut probe = MemoryProbe::start().await?;
        let device = add_users(&probe.cluster, 0..1).await?.remove(0);
        let grpc = GrpcConnection::connect(&probe.cluster).await?;
        let incomplete = length_prefixed(&vec![0; frame_bytes]).slice(..frame_bytes);
        probe.reset()?;
        let mut connections: Vec<ConnectionGuard> = Vec::new();
        for _ in 0..SESSIONS {
            let mut session = grpc.open_session(hello(&device, false)).await?;
            session.outgoing.send_data(incomplete.clone(), false)?;
            connections.push(Box::new(session));
        }
        let case = format!("frames of {frame_bytes} bytes");
        violations.extend(
            probe
                .check(&case, connections, EXTRA_REQUEST_KIB_MAX)
                .await?,
        );
    }
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn many_unread_downloads_use_bounded_memory() -> Result<()> {
    const DOWNLOADS: usize = 60;
    const FILE_BYTES: usize = 4 << 20;
    let (cluster, _sms_inbox) = start(Setup::nodes(1).shards(1)).await?;
    let mut probe = MemoryProbe {
        cluster,
        baseline_kib: 0,
    };
    let cluster = &probe.cluster;
    let mut owner = log_in_xmpp(cluster, &add_users(cluster, 0..1).await?[0]).await?;
    let (put, get) = request_upload_slot(&mut owner, FILE_BYTES).await?;
    upload(cluster, &put, FILE_BYTES).await?;
    let stream = raw_clients::connect(cluster, cluster.local.node(1).client_address()).await?;
    let grpc = GrpcConnection::from_stream(stream, 1).await?;
    probe.reset()?;
    let mut connections: Vec<ConnectionGuard> = Vec::new();
    for _ in 0..DOWNLOADS {
        let response = grpc.http("GET", &get, Bytes::new()).await?;
        ensure!(response.status().is_success(), "{response:?}");
        connections.push(Box::new(response));
    }
    let violation = probe.check("downloads", connections, EXTRA_REQUEST_KIB_MAX);
    let violation = violation.await?;
    ensure!(violation.is_none(), "{violation:?}");
    Ok(())
}

/// Sends the preamble of every protocol to every configured port, with and without TLS, followed by
/// an endless stream of bytes.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn endless_handshake_uses_bounded_memory_on_every_listener() -> Result<()> {
    let settings_frame = b"\0\0\0\x04\0\0\0\0\0";
    let preambles: [(&[u8], &[u8]); 5] = [
        (b"GET / HTTP/1.1\r\nhost: ", b"x"),
        (b"", b"GET /readyz HTTP/1.1\r\nhost: x\r\n\r\n"),
        (PREFACE, settings_frame),
        (b"<?xml version='1.0'?><stream:stream ", b" "),
        (
            b"\x16\x03\x01\x3f\xff\x01\xff\xff\xff",
            b"\x16\x03\x01\x3f\xff",
        ),
    ];
    let mut probe = MemoryProbe::start().await?;
    let settings = fs::read_to_string(probe.cluster.local.node(1).config_file())?;
    let (_, listen) = settings
        .split_once("[listen]")
        .context("the config file has no [listen] section")?;
    let lines = listen.lines().take_while(|line| !line.starts_with('['));
    let ports = lines.filter_map(|line| line.split('"').nth(1)?.parse().ok());
    let ports: Vec<SocketAddr> = ports.collect();
    ensure!(ports.len() >= 7, "{ports:?}");
    probe.reset()?;
    let mut floods = Vec::new();
    for (port, (prefix, pattern)) in ports
        .iter()
        .flat_map(|address| preambles.map(|preamble| (*address, preamble)))
    {
        floods.push(flood(
            Box::new(TcpStream::connect(port).await?),
            prefix,
            pattern,
        ));
        // Some ports do not use TLS, or reject this client.
        if let Ok(Ok(stream)) =
            timeout(BLOCKED_TIMEOUT, raw_clients::connect(&probe.cluster, port)).await
        {
            floods.push(flood(stream, prefix, pattern));
        }
    }
    let connections = futures::future::join_all(floods).await;
    // If even one connection buffered its entire flood, the average would exceed this limit.
    let kib_max = (FLOOD_BYTES >> 10) as u64 / connections.len() as u64;
    let violation = probe.check("preambles", connections, kib_max).await?;
    ensure!(violation.is_none(), "{violation:?}");
    Ok(())
}
