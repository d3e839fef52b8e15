//! Tests both transports against the same fake service: gRPC over loopback in real time, and the
//! in-memory network with a paused clock.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;
use roost_base::versions::PEER_WIRE_VERSION;
use roost_proto::peer::failure::Reason;
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::peer_client::PeerClient;
use roost_proto::peer::push::Push as PushKind;
use roost_proto::peer::raft_request::Body;
use roost_proto::peer::request::Request as RequestKind;
use roost_proto::peer::response::Response as ResponseKind;
use roost_proto::peer::{
    AttachmentEnded, Frame, Introduction, Message, RaftRequest, RaftResponse, TestEntry, push,
};
use roost_proto::storage::SyncCount;
use roost_proto::v1::Entries;
use roost_state::storage::memory::MemoryStore;
use rustix::net::sockopt::set_socket_recv_buffer_size;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::caller::Caller;
use super::frame_queue::Credit;
use super::grpc::{Dialer, introduce};
use super::open_call_limits::Credits;
use super::server::{AdmissionPolicy, Server};
use super::simulated_network::Network;
use super::*;
use crate::listener::{self, Listener};
use crate::tls::peer_mtls::ClusterTls;

fn push_channel() -> (PushSink, futures::channel::mpsc::UnboundedReceiver<Push>) {
    futures::channel::mpsc::unbounded()
}

const CLUSTER: &str = "5a4f2c6e-0000-4000-8000-000000000000";
/// A timeout that is longer than any test should take.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);
const LONG_TIMEOUTS: Timeouts = Timeouts {
    open: LONG_TIMEOUT,
    ..Timeouts::LOCAL
};

/// The fake service never responds to a request for this replica, nor to an attach request for an
/// odd-numbered shard.
const HANGING_REPLICA: u64 = 1;

fn node(number: u8) -> NodeId {
    NodeId::from_random([number; 16])
}

fn limits() -> LinkLimits {
    LinkLimits {
        redial_min_ms: 1,
        redial_max_ms: 20,
        ..LinkLimits::default()
    }
}

/// Records all requests and echoes them back, except for those that are meant to hang.
#[derive(Default)]
struct FakeService {
    instances: std::sync::OnceLock<Instances>,
    received: Mutex<Vec<u64>>,
    grants: Mutex<Vec<GrantCredits>>,
    attached: Mutex<Vec<(u64, LinkPushes)>>,
    events: Mutex<Option<mpsc::UnboundedSender<String>>>,
}

impl FakeService {
    fn events(&self) -> mpsc::UnboundedReceiver<String> {
        let (sender, events) = mpsc::unbounded_channel();
        *self.events.lock() = Some(sender);
        events
    }

    fn emit(&self, event: String) {
        if let Some(events) = self.events.lock().as_ref() {
            let _ = events.send(event);
        }
    }

    fn push(&self, push: Push) {
        let attached = self.attached.lock();
        let (_, pushes) = attached.last().expect("there should be an attachment");
        pushes.send(push).expect("the push stream should be open");
    }
}

impl Service for FakeService {
    fn call(&self, _: NodeId, request: Request) -> BoxFuture<'static, Response> {
        let Some(RequestKind::Raft(raft)) = request.request else {
            return Box::pin(async { Response::default() });
        };
        self.received.lock().push(raft.replica);
        Box::pin(async move {
            if raft.replica == HANGING_REPLICA {
                std::future::pending::<()>().await;
            }
            let Some(Body::Append(bytes)) = raft.body else {
                return Response::default();
            };
            Response {
                response: Some(ResponseKind::Raft(RaftResponse { body: bytes })),
            }
        })
    }

    fn attach(
        &self,
        _: NodeId,
        _: LinkId,
        pushes: LinkPushes,
        request: AttachRequest,
    ) -> BoxFuture<'static, Response> {
        self.attached.lock().push((request.attachment, pushes));
        let should_hang = request.shard % 2 == 1;
        self.emit(format!("attach {}", request.user));
        Box::pin(async move {
            if should_hang {
                std::future::pending::<()>().await;
            }
            Response {
                response: Some(ResponseKind::Attach(AttachResponse::default())),
            }
        })
    }

    fn grant(&self, _: LinkId, grant: GrantCredits) {
        self.emit(format!("grant {}", grant.entries));
        self.grants.lock().push(grant);
    }

    fn detach(&self, _: LinkId, _: Detach) {
        self.emit("detach".to_owned());
    }

    fn link_closed(&self, _: LinkId) {
        self.emit("closed".to_owned());
    }
}

impl AdmissionPolicy for FakeService {
    fn instances(&self) -> &Instances {
        self.instances.get_or_init(|| Instances::new(2))
    }

    fn restore(
        &self,
        _: roost_proto::peer::RestoreRequest,
    ) -> BoxFuture<'_, Result<roost_proto::peer::RestoreResponse, String>> {
        Box::pin(async { Err("not supported".to_owned()) })
    }

    fn admit(&self, cluster_id: &str, caller: NodeId) -> Result<(), String> {
        if cluster_id == CLUSTER && caller == node(1) {
            Ok(())
        } else {
            Err("wrong cluster or node".to_owned())
        }
    }

    fn check_stores(&self, _: NodeId, _: SyncCount, last_known: SyncCount) -> Result<(), String> {
        if last_known == SyncCount::default() {
            Ok(())
        } else {
            Err("an old copy".to_owned())
        }
    }

    fn introduce(&self, _: NodeId, introduction: Introduction) -> BoxFuture<'_, Introduction> {
        Box::pin(std::future::ready(Introduction {
            wire_version: PEER_WIRE_VERSION,
            ..introduction
        }))
    }
}

/// A node listening on loopback.
struct TestServer {
    address: SocketAddr,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl TestServer {
    async fn start(fake: &Arc<FakeService>, address: &str, limits: LinkLimits) -> Self {
        let listener = listen(address);
        let address = listener.address().expect("the listener should be bound");
        let shutdown = CancellationToken::new();
        let server = Server::new(fake.clone(), limits, Timeouts::LOCAL, shutdown.clone());
        server.serve(fake.clone());
        let task = tokio::spawn(server.run(listener, cluster_tls(2).server));
        Self {
            address,
            shutdown,
            task,
        }
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.expect("the server should not panic");
    }
}

fn listen(address: &str) -> Listener {
    let limits = listener::ListenerLimits {
        connections_max: 100,
        first_request_timeout: LONG_TIMEOUT,
    };
    let address = address.parse().expect("the address should be valid");
    Listener::bind("peer", address, limits).expect("the port should be free")
}

fn sync_counts() -> Arc<SyncCounts> {
    sync_counts_of_instance(1)
}

fn sync_counts_of_instance(instance: u64) -> Arc<SyncCounts> {
    let store = Arc::new(MemoryStore::new());
    Arc::new(SyncCounts::new(1, instance, store).expect("the store should be readable"))
}

/// Returns the TLS configuration of a node.
fn cluster_tls(number: u8) -> ClusterTls {
    cluster_tls_with_token("a token", number)
}

fn cluster_tls_with_token(token: &str, number: u8) -> ClusterTls {
    ClusterTls::issue(&[token.into()], node(number)).expect("failed to issue a certificate")
}

fn dial(address: SocketAddr, cluster: &str, limits: LinkLimits) -> Links {
    dial_with(cluster_tls(1), address, cluster, limits)
}

fn dial_with(tls: ClusterTls, address: SocketAddr, cluster: &str, limits: LinkLimits) -> Links {
    let resolve = Arc::new(move |_| vec![address.to_string()]);
    let cluster = cluster.to_owned();
    let dialer = Dialer::new(cluster, tls.client, resolve, sync_counts(), Timeouts::LOCAL);
    Links::new(
        node(1),
        limits,
        Arc::new(dialer),
        7,
        CancellationToken::new(),
    )
}

async fn start_pair() -> (Arc<FakeService>, TestServer, Links) {
    let fake = Arc::new(FakeService::default());
    let server = TestServer::start(&fake, "127.0.0.1:0", limits()).await;
    let links = dial(server.address, CLUSTER, limits());
    (fake, server, links)
}

fn raft_request(replica: u64) -> Request {
    Request {
        request: Some(RequestKind::Raft(RaftRequest {
            replica,
            body: Some(Body::Append(replica.to_be_bytes().to_vec().into())),
            ..RaftRequest::default()
        })),
    }
}

fn echo_response(replica: u64) -> Response {
    Response {
        response: Some(ResponseKind::Raft(RaftResponse {
            body: replica.to_be_bytes().to_vec().into(),
        })),
    }
}

fn ended_push(attachment: AttachmentId) -> Push {
    Push {
        attachment: attachment.0,
        push: Some(PushKind::AttachmentEnded(AttachmentEnded::default())),
    }
}

async fn call(links: &Links, replica: u64) -> Result<Response, Error> {
    links
        .call(node(2), Lane::Traffic, LONG_TIMEOUT, raft_request(replica))
        .await
}

/// Retries until a call succeeds. It sleeps between attempts, because a paused clock advances only
/// while all tasks are idle.
async fn retry_until_connected(links: &Links) {
    while call(links, 5).await.is_err() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn second_process_of_a_node_gets_links_only_once_the_first_has_none() {
    let fake = Arc::new(FakeService::default());
    let server = TestServer::start(&fake, "127.0.0.1:0", limits()).await;
    let start_process = |counts, shutdown| {
        let address = server.address.to_string();
        let resolve = Arc::new(move |_| vec![address.clone()]);
        let dialer = Dialer::new(
            CLUSTER.to_owned(),
            cluster_tls(1).client,
            resolve,
            counts,
            Timeouts::LOCAL,
        );
        Links::new(node(1), limits(), Arc::new(dialer), 7, shutdown)
    };
    let first_exits = CancellationToken::new();
    let first = start_process(sync_counts_of_instance(1), first_exits.clone());
    let second = start_process(sync_counts_of_instance(9), CancellationToken::new());
    assert_eq!(call(&first, 5).await, Ok(echo_response(5)));
    assert_eq!(call(&second, 5).await, Err(Error::Unreachable(node(2))));
    assert_eq!(call(&first, 5).await, Ok(echo_response(5)));

    // The same holds for the process that is called.
    let counts = sync_counts_of_instance(1);
    let claim = counts.instances.claim(node(2), 9).await;
    let caller = start_process(counts, first_exits.clone());
    assert_eq!(call(&caller, 5).await, Err(Error::Unreachable(node(2))));
    drop(claim);
    retry_until_connected(&caller).await;

    first_exits.cancel();
    retry_until_connected(&second).await;
}

/// The first request takes longer than the keep-alive timeout, and a ping would be stuck behind it.
/// The second fills the socket's send buffer, and `h2` stops reading while its ping cannot be sent.
#[tokio::test]
async fn narrow_link_stays_open_while_bytes_arrive_and_closes_when_they_stop() {
    const CHUNK_BYTES: usize = 16 << 10;
    const CHUNKS: u32 = 100;
    let (_fake, server, _) = start_pair().await;
    let relay = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    // Otherwise the kernel would buffer a whole flow-control window.
    set_socket_recv_buffer_size(&relay, 8 * CHUNK_BYTES).expect("a valid size");
    let links = dial(relay.local_addr().expect("bound"), CLUSTER, limits());
    let falls_silent = CancellationToken::new();
    let run_relay = async {
        let (mut caller, _) = relay.accept().await?;
        let connector = roost_connector::Connector::new(LONG_TIMEOUT);
        let mut callee = connector.connect(&server.address.to_string()).await?;
        let ((mut requests, mut to_caller), (mut replies, mut to_callee)) =
            (caller.split(), callee.split());
        let narrow = async {
            while tokio::io::copy(
                &mut (&mut requests).take(CHUNK_BYTES as u64),
                &mut to_callee,
            )
            .await?
                > 0
            {
                tokio::time::sleep(Timeouts::LOCAL.keep_alive_timeout * 2 / CHUNKS).await;
            }
            std::io::Result::Ok(())
        };
        let wide = tokio::io::copy(&mut replies, &mut to_caller);
        // Replies flow until the callee gives up, but the caller never sees it close.
        let _ = tokio::join!(falls_silent.run_until_cancelled(narrow), wide);
        std::future::pending::<std::io::Result<()>>().await
    };
    let send = |bytes: usize| {
        let entry = TestEntry {
            padding: vec![0; bytes].into(),
            syncs: false,
        };
        let request = Request {
            request: Some(RequestKind::TestEntry(entry)),
        };
        links.call(node(2), Lane::Traffic, grpc::PING_TIMEOUT / 2, request)
    };
    let calls = async {
        let reply = send(CHUNK_BYTES * CHUNKS as usize).await;
        assert_eq!(reply, Ok(Response::default()));
        // Flushes the outstanding ping, so that a new one is due during the silence.
        assert_eq!(call(&links, 5).await, Ok(echo_response(5)));
        falls_silent.cancel();
        let reply = send(grpc::WINDOW_BYTES as usize).await;
        assert_eq!(reply, Err(Error::Unreachable(node(2))));
    };
    tokio::select! {
        biased;
        result = run_relay => panic!("the relay failed: {result:?}"),
        () = calls => {}
    }
}

#[tokio::test]
async fn calls_are_batched_and_started_in_order() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    let (fake, server, links) = start_pair().await;
    let replicas: Vec<u64> = (100..1100).collect();
    let responses = join_all(replicas.iter().map(|&replica| call(&links, replica))).await;
    for (replica, response) in replicas.iter().zip(responses) {
        assert_eq!(
            response.expect("the call should succeed"),
            echo_response(*replica)
        );
    }
    assert_eq!(
        *fake.received.lock(),
        replicas,
        "calls should start in the order sent"
    );
    let text = recorder.handle().render();
    let frames = text
        .lines()
        .find_map(|line| line.strip_prefix("roost_peer_frame_messages_count "))
        .expect("the metric should be present");
    let frames: u64 = frames.parse().expect("the metric should be a number");
    // The count covers both directions: 1,000 calls and 1,000 responses.
    assert!(
        frames < 200,
        "expected batching, but 2,000 messages took {frames} frames"
    );
    server.stop().await;
}

#[tokio::test]
async fn slow_call_times_out_without_blocking_others() {
    let (_fake, server, links) = start_pair().await;
    let slow_call = |timeout| {
        let request = raft_request(HANGING_REPLICA);
        links.call(node(2), Lane::Traffic, timeout, request)
    };
    let fast_calls = async {
        for replica in 10..20 {
            assert_eq!(call(&links, replica).await, Ok(echo_response(replica)));
        }
    };
    tokio::select! {
        biased;
        _ = slow_call(Duration::from_secs(60)) => panic!("the fast calls should finish first"),
        () = fast_calls => {}
    }

    let timeout = Duration::from_millis(300);
    let started = Instant::now();
    assert_eq!(slow_call(timeout).await, Err(Error::TimedOut(node(2))));
    assert!(started.elapsed() >= timeout);
    server.stop().await;
}

#[tokio::test]
async fn broken_link_fails_calls_and_ends_attachments_immediately() {
    let (fake, server, links) = start_pair().await;
    let mut events = fake.events();
    let (pushes, mut push_rx) = push_channel();
    links
        .attach(node(2), LONG_TIMEOUT, AttachRequest::default(), pushes)
        .await
        .expect("the attach request should succeed");
    assert_eq!(events.recv().await.as_deref(), Some("attach "));
    let started = Instant::now();
    let stop = async {
        // Wait until the call has arrived.
        while !fake.received.lock().contains(&HANGING_REPLICA) {
            tokio::task::yield_now().await;
        }
        server.stop().await;
    };
    let (response, ()) = tokio::join!(call(&links, HANGING_REPLICA), stop);
    assert_eq!(response, Err(Error::Unreachable(node(2))));
    assert!(
        started.elapsed() < LONG_TIMEOUT / 2,
        "the call should fail well before its deadline"
    );
    assert!(
        push_rx.next().await.is_none(),
        "the attachment should have ended"
    );
    assert_eq!(events.recv().await.as_deref(), Some("closed"));
}

#[tokio::test]
async fn redials_after_server_restart() {
    let (fake, server, links) = start_pair().await;
    call(&links, 5).await.expect("the call should succeed");
    let address = server.address;
    server.stop().await;
    let restarted_server = TestServer::start(&fake, &address.to_string(), limits()).await;
    tokio::time::timeout(LONG_TIMEOUT, retry_until_connected(&links))
        .await
        .expect("the link should be redialed");
    restarted_server.stop().await;
}

/// A node whose process has died is listed as unreachable without waiting for a deadline, and is
/// removed from the list when it restarts.
#[tokio::test]
async fn node_refusing_connections_is_unreachable_until_restart() {
    let (fake, server, links) = start_pair().await;
    let mut unreachable = links.unreachable_nodes();
    let result = links.call(node(2), Lane::Control, LONG_TIMEOUT, raft_request(5));
    result.await.expect("the call should succeed");
    assert!(unreachable.borrow_and_update().is_empty());
    let address = server.address;
    server.stop().await;
    let down_result = unreachable.wait_for(|unreachable| unreachable.contains(&node(2)));
    let down_result = tokio::time::timeout(LONG_TIMEOUT, down_result).await;
    assert!(
        down_result
            .expect("the unreachable set should be updated in time")
            .is_ok()
    );
    let restarted_server = TestServer::start(&fake, &address.to_string(), limits()).await;
    let up_result =
        tokio::time::timeout(LONG_TIMEOUT, unreachable.wait_for(BTreeSet::is_empty)).await;
    assert!(
        up_result
            .expect("the unreachable set should be updated in time")
            .is_ok()
    );
    restarted_server.stop().await;
}

#[tokio::test]
async fn rejects_node_from_another_cluster() {
    let (_fake, server, _) = start_pair().await;
    let foreign_links = dial(server.address, "other", limits());
    assert_eq!(
        call(&foreign_links, 5).await,
        Err(Error::Unreachable(node(2)))
    );
    server.stop().await;
}

/// A caller without an accepted token can neither open a link nor introduce itself, and both sides
/// learn why. The first caller has an unrelated token. The second accepts the callee's token, but
/// authenticates with a new token that the callee does not have yet.
#[tokio::test]
async fn rejects_caller_without_accepted_token() {
    let (_fake, server, _) = start_pair().await;
    let address = server.address.to_string();
    let rotated_tls = ClusterTls::issue(&["new".into(), "a token".into()], node(1))
        .expect("failed to issue a certificate");
    for caller_tls in [cluster_tls_with_token("another token", 1), rotated_tls] {
        let links = dial_with(caller_tls.clone(), server.address, CLUSTER, limits());
        assert_eq!(call(&links, 5).await, Err(Error::Unreachable(node(2))));
        let response = introduce(
            &caller_tls.client,
            &address,
            LONG_TIMEOUTS,
            Introduction::default(),
        )
        .await;
        assert!(
            matches!(response, Err(grpc::ConnectError::TokenMismatch { .. })),
            "{response:?}"
        );
    }
    server.stop().await;
}

/// A client that uses gRPC without TLS gets an error that explains the problem.
#[tokio::test]
async fn rejects_plaintext_caller() {
    let (_fake, server, _) = start_pair().await;
    let client = PeerClient::connect(format!("http://{}", server.address)).await;
    let mut client = client.expect("failed to connect");
    let response = client.introduce(Introduction::default()).await;
    let status = response.expect_err("a plaintext call should be rejected");
    assert!(status.message().contains("requires TLS"), "{status}");
    server.stop().await;
}

/// The dialer reaches a node whose address changed, and does not mistake another node at the old
/// address for it. The first dialer resolves a stale address followed by the correct one; the
/// second resolves only another node's address.
#[tokio::test]
async fn link_reaches_only_target_node_after_address_change() {
    let (_fake, server, _) = start_pair().await;
    let closed_listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port should be free");
    let dead_address = closed_listener
        .local_addr()
        .expect("the listener should be bound")
        .to_string();
    drop(closed_listener);
    let live_address = server.address.to_string();
    let links = |addresses: Vec<String>| {
        let resolve = Arc::new(move |_| addresses.clone());
        let cluster = CLUSTER.to_owned();
        let dialer = Dialer::new(
            cluster,
            cluster_tls(1).client,
            resolve,
            sync_counts(),
            Timeouts::LOCAL,
        );
        let stop = CancellationToken::new();
        Links::new(node(1), limits(), Arc::new(dialer), 7, stop)
    };
    let moved_links = links(vec![dead_address, live_address.clone()]);
    tokio::time::timeout(LONG_TIMEOUT, retry_until_connected(&moved_links))
        .await
        .expect("the second address should be tried");
    let misdirected_links = links(vec![live_address]);
    let result = misdirected_links
        .call(node(3), Lane::Traffic, LONG_TIMEOUT, raft_request(5))
        .await;
    assert_eq!(
        result,
        Err(Error::Unreachable(node(3))),
        "node 2 should not be mistaken for node 3"
    );
    server.stop().await;
}

/// A node that sends an undecodable frame gets an error; otherwise it would reopen the link and
/// resend the same frame. The test uses an oversized frame, which no real link sends.
#[tokio::test]
async fn undecodable_frame_closes_link_with_error() {
    let (_fake, server, _) = start_pair().await;
    let resolve = Arc::new(|_| Vec::new());
    let dialer = Dialer::new(
        CLUSTER.to_owned(),
        cluster_tls(1).client,
        resolve,
        sync_counts(),
        Timeouts::LOCAL,
    );
    let push = Push {
        push: Some(push::Push::AttachmentEnded(AttachmentEnded {
            leader: "x".repeat(MESSAGE_BYTES_MAX),
            ..AttachmentEnded::default()
        })),
        ..Push::default()
    };
    let frame = Frame {
        messages: vec![Message {
            message: Some(Kind::Push(push)),
        }],
    };
    let client = dialer.connect(&server.address.to_string(), node(2)).await;
    let mut client = client
        .expect("failed to connect")
        .max_encoding_message_size(usize::MAX);
    let frames = futures::stream::iter([frame]).chain(futures::stream::pending());
    let link = client.traffic(dialer.open_request(node(2), frames)).await;
    let responses = link.expect("failed to open the link").into_inner();
    let keep_alives = futures::TryStreamExt::try_collect::<Vec<_>>(responses);
    let result = tokio::time::timeout(LONG_TIMEOUT, keep_alives).await;
    let reason = result
        .expect("the link should close")
        .expect_err("the link should close with an error");
    assert_eq!(reason.code(), tonic::Code::InvalidArgument, "{reason}");
    server.stop().await;
}

#[tokio::test]
async fn handles_introductions_before_serving() {
    let fake = Arc::new(FakeService::default());
    let listener = listen("127.0.0.1:0");
    let address = listener.address().expect("the listener should be bound");
    let shutdown = CancellationToken::new();
    let server = Server::new(fake, limits(), Timeouts::LOCAL, shutdown.clone());
    let task = tokio::spawn(server.clone().run(listener, cluster_tls(2).server));

    let address_text = address.to_string();
    let tls = cluster_tls(1).client;
    let introduction = Introduction::default();
    let introduction = Introduction {
        shards: 32,
        ..introduction
    };
    let response = introduce(&tls, &address_text, LONG_TIMEOUTS, introduction).await;
    let response = response.expect("the introduction should succeed");
    assert_eq!(
        (response.shards, response.wire_version),
        (32, PEER_WIRE_VERSION)
    );

    let links = dial(address, CLUSTER, limits());
    assert_eq!(
        call(&links, 5).await,
        Err(Error::Unreachable(node(2))),
        "links should be rejected until the node is serving"
    );
    server.serve(Arc::new(FakeService::default()));
    tokio::time::timeout(LONG_TIMEOUT, retry_until_connected(&links))
        .await
        .expect("the node should be serving");

    shutdown.cancel();
    task.await.expect("the server should not panic");
    let after_shutdown =
        introduce(&tls, &address_text, LONG_TIMEOUTS, Introduction::default()).await;
    assert!(
        matches!(after_shutdown, Err(grpc::ConnectError::NoConnection { .. })),
        "{after_shutdown:?}"
    );
}

#[tokio::test]
async fn both_sides_enforce_open_call_limit() {
    let fake = Arc::new(FakeService::default());
    let small_limits = |open_calls_max| LinkLimits {
        open_calls_max,
        ..limits()
    };
    let server = TestServer::start(&fake, "127.0.0.1:0", small_limits(1)).await;
    let caller = dial(server.address, CLUSTER, small_limits(2));
    let hanging_call = || {
        caller.call(
            node(2),
            Lane::Traffic,
            Duration::from_secs(2),
            raft_request(HANGING_REPLICA),
        )
    };
    let overload = async {
        while fake.received.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        // The first call is being served; the second exceeds the callee's limit.
        let Ok(Response {
            response: Some(ResponseKind::Failure(failure)),
        }) = call(&caller, 5).await
        else {
            panic!("expected a failure response");
        };
        assert_eq!(failure.reason(), Reason::Overloaded);
        // Two calls are open at the caller; the third exceeds the caller's own limit.
        let mut second = hanging_call();
        assert!(futures::poll!(&mut second).is_pending());
        assert_eq!(call(&caller, 6).await, Err(Error::Overloaded(node(2))));
        // Each lane has its own limit.
        let control = caller
            .call(node(2), Lane::Control, LONG_TIMEOUT, raft_request(7))
            .await;
        assert_eq!(control, Ok(echo_response(7)));
    };
    let (first, ()) = tokio::join!(hanging_call(), overload);
    assert_eq!(first, Err(Error::TimedOut(node(2))));
    assert_eq!(
        *fake.received.lock(),
        [HANGING_REPLICA, 7],
        "rejected calls should never start"
    );
    server.stop().await;
}

/// An unresponsive shard leaves link capacity for other shards, and all unresponsive shards
/// together leave capacity for Raft. The test fills the quota of one unresponsive shard after
/// another, calling a healthy shard in between. With the request quota exhausted, a Raft call still
/// succeeds.
#[tokio::test(start_paused = true)]
async fn unresponsive_shards_leave_capacity_for_other_shards_and_raft() {
    let network = Network::new(
        1,
        LinkLimits {
            open_calls_max: 64,
            ..limits()
        },
    );
    network.serve(node(2), Arc::new(FakeService::default()));
    let links = network.links(node(1), CancellationToken::new());
    let attach = |shard| {
        let request = AttachRequest {
            shard,
            ..AttachRequest::default()
        };
        links.attach(node(2), LONG_TIMEOUT, request, push_channel().0)
    };
    let mut pending = Vec::new();
    let mut admitted = Vec::new();
    for hanging_shard in [1, 3, 5, 7, 9, 11] {
        if hanging_shard <= 7 {
            attach(2)
                .await
                .expect("another shard should still have capacity");
        }
        let previous_len = pending.len();
        loop {
            let mut result = attach(hanging_shard);
            match futures::poll!(&mut result) {
                Poll::Pending => pending.push(result),
                Poll::Ready(rejected) => {
                    assert_eq!(rejected, Err(Error::Overloaded(node(2))));
                    break;
                }
            }
        }
        admitted.push(pending.len() - previous_len);
    }
    assert_eq!(
        admitted,
        [28, 14, 7, 4, 2, 1],
        "each shard should get half of the remaining capacity"
    );
    assert_eq!(call(&links, 5).await, Ok(echo_response(5)));
}

#[tokio::test]
async fn delivers_pushes_and_grants_until_attachment_ends() {
    let (fake, server, links) = start_pair().await;
    let mut events = fake.events();
    let (pushes, mut push_rx) = push_channel();
    let (attachment, response) = links
        .attach(node(2), LONG_TIMEOUT, AttachRequest::default(), pushes)
        .await
        .expect("the attach request should succeed");
    assert_eq!(response.error, None);
    events.recv().await;
    for count in 1..=100 {
        fake.push(Push {
            attachment: attachment.0,
            push: Some(push::Push::Entries(Entries {
                incarnation: count,
                ..Entries::default()
            })),
        });
    }
    for count in 1..=100 {
        let push = push_rx.next().await.expect("a push should arrive");
        let Some(push::Push::Entries(entries)) = push.push else {
            panic!("unexpected push");
        };
        assert_eq!(entries.incarnation, count, "pushes should arrive in order");
    }
    links.grant(
        node(2),
        GrantCredits {
            attachment: attachment.0,
            entries: 9,
            shard: 1,
            ..GrantCredits::default()
        },
    );
    assert_eq!(events.recv().await.as_deref(), Some("grant 9"));
    links.detach(
        node(2),
        Detach {
            attachment: attachment.0,
            shard: 0,
        },
    );
    assert_eq!(events.recv().await.as_deref(), Some("detach"));
    assert!(
        push_rx.next().await.is_none(),
        "the stream should end after the detach"
    );

    let (pushes, mut push_rx) = push_channel();
    let (attachment, _) = links
        .attach(node(2), LONG_TIMEOUT, AttachRequest::default(), pushes)
        .await
        .expect("the attach request should succeed");
    fake.push(ended_push(attachment));
    assert!(
        push_rx.next().await.is_some(),
        "the final push should arrive"
    );
    assert!(
        push_rx.next().await.is_none(),
        "nothing should follow the final push"
    );
    server.stop().await;
}

/// An attach request that times out is followed by a detach, because the other node may have
/// created the attachment even though its response never arrived.
#[tokio::test(start_paused = true)]
async fn abandoned_attachment_is_detached() {
    let network = Network::new(1, limits());
    let fake = Arc::new(FakeService::default());
    network.serve(node(2), fake.clone());
    let links = network.links(node(1), CancellationToken::new());
    let mut events = fake.events();
    let request = AttachRequest {
        shard: HANGING_REPLICA as u32,
        ..AttachRequest::default()
    };
    let (pushes, mut push_rx) = push_channel();
    let response = links
        .attach(node(2), Duration::from_millis(100), request, pushes)
        .await;
    assert_eq!(
        response.expect_err("the attach request should time out"),
        Error::TimedOut(node(2))
    );
    assert!(push_rx.next().await.is_none());
    assert_eq!(events.recv().await.as_deref(), Some("attach "));
    assert_eq!(events.recv().await.as_deref(), Some("detach"));
}

#[tokio::test(start_paused = true)]
async fn short_deadline_is_extended_to_the_round_trips_of_its_lane() {
    let round_trip = Duration::from_millis(600);
    let raft = roost_base::config::Raft {
        election_timeout_ms: 6_000,
        ..Default::default()
    };
    let network = Network::new(1, LinkLimits::new(&raft));
    network.serve(node(2), Arc::new(FakeService::default()));
    let links = network.links(node(1), CancellationToken::new());
    links.set_local_service(Arc::new(FakeService::default()));
    for (lane, round_trips) in [(Lane::Control, 5), (Lane::Traffic, 5), (Lane::Bulk, 20)] {
        for target in [node(1), node(2)] {
            let started_at = Instant::now();
            let result = links.call(target, lane, round_trip, raft_request(HANGING_REPLICA));
            assert_eq!(result.await, Err(Error::TimedOut(target)));
            assert_eq!(started_at.elapsed(), round_trip * round_trips, "{lane:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_calls_itself_without_network() {
    let network = Network::new(1, limits());
    let links = network.links(node(1), CancellationToken::new());
    let call_self = || links.call(node(1), Lane::Control, LONG_TIMEOUT, raft_request(8));
    assert_eq!(
        call_self().await,
        Err(Error::Unreachable(node(1))),
        "the node is not serving yet"
    );
    links.set_local_service(Arc::new(FakeService::default()));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(call_self().await, Ok(echo_response(8)));
}

#[tokio::test(start_paused = true)]
async fn short_partition_delays_and_long_partition_breaks_links() {
    let network = Network::new(1, limits());
    network.serve(node(2), Arc::new(FakeService::default()));
    let links = network.links(node(1), CancellationToken::new());
    network.set_delay(5..=5);
    call(&links, 5).await.expect("the call should succeed");
    let started = Instant::now();
    call(&links, 5).await.expect("the call should succeed");
    assert_eq!(
        started.elapsed(),
        Duration::from_millis(10),
        "a call should take one round trip"
    );

    for (from, to) in [(node(1), node(2)), (node(2), node(1))] {
        network.block(from, to);
        let heal = async {
            tokio::time::sleep(Network::BREAK_AFTER / 2).await;
            network.heal();
        };
        let (response, ()) = tokio::join!(call(&links, 6), heal);
        assert_eq!(
            response,
            Ok(echo_response(6)),
            "the call should be delayed, not lost"
        );

        network.block(from, to);
        let started = Instant::now();
        assert_eq!(call(&links, 6).await, Err(Error::Unreachable(node(2))));
        assert_eq!(started.elapsed(), Network::BREAK_AFTER);
        network.heal();
        tokio::time::timeout(LONG_TIMEOUT, retry_until_connected(&links))
            .await
            .expect("the call should succeed after the partition heals");
    }
}

#[tokio::test(start_paused = true)]
async fn crash_breaks_links_until_node_serves_again() {
    let network = Network::new(1, limits());
    let fake = Arc::new(FakeService::default());
    network.serve(node(2), fake.clone());
    let links = network.links(node(1), CancellationToken::new());
    call(&links, 5).await.expect("the call should succeed");
    let crash = async { network.crash(node(2)) };
    let (response, ()) = tokio::join!(call(&links, HANGING_REPLICA), crash);
    assert_eq!(response, Err(Error::Unreachable(node(2))));
    network.serve(node(2), fake);
    tokio::time::timeout(LONG_TIMEOUT, retry_until_connected(&links))
        .await
        .expect("the node should be serving again");
}

/// The same seed produces the same arrival times, which deterministic simulation relies on.
#[test]
fn same_seed_is_deterministic() {
    let run = |seed| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .expect("failed to build the runtime");
        runtime.block_on(async {
            let network = Network::new(seed, limits());
            network.serve(node(2), Arc::new(FakeService::default()));
            network.set_delay(1..=50);
            let links = network.links(node(1), CancellationToken::new());
            let started = Instant::now();
            let mut times = Vec::new();
            for replica in 10..40 {
                call(&links, replica)
                    .await
                    .expect("the call should succeed");
                times.push(started.elapsed());
            }
            times
        })
    };
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

#[tokio::test]
async fn frames_respect_limits_and_skip_abandoned_calls() {
    let small_limits = LinkLimits {
        frame_messages_max: 4,
        frame_bytes_max: 1024,
        ..limits()
    };
    let closed = CancellationToken::new();
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    let (caller, mut frames) = Caller::new(node(2), &small_limits, closed.clone());
    let pending_grants = || {
        let text = recorder.handle().render();
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix("roost_peer_pending_grants "));
        value.map(str::to_owned)
    };
    let detach = |attachment| {
        Kind::Detach(Detach {
            attachment,
            shard: 0,
        })
    };
    for attachment in 0..6 {
        caller.detach(Detach {
            attachment,
            shard: 0,
        });
    }
    assert_eq!(pending_grants().as_deref(), Some("6"));
    let large_message = Kind::Push(Push {
        push: Some(PushKind::AttachmentEnded(AttachmentEnded {
            leader: "x".repeat(5000),
            error: None,
        })),
        ..Push::default()
    });
    caller.send(large_message, Credit::NoPermit);
    let credits = Credits::new(1);
    let credit = Arc::new(
        credits
            .try_acquire(&Request::default())
            .expect("a credit should be available"),
    );
    caller.send(detach(99), Credit::Call(credit.clone()));
    drop(credit);
    caller.send(detach(7), Credit::NoPermit);

    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < 8 {
        sizes.push(
            frames
                .next()
                .await
                .expect("a frame should be queued")
                .messages
                .len(),
        );
    }
    assert_eq!(
        sizes,
        [4, 2, 1, 1],
        "expected a full frame, the remainder, the large message alone, and the last message"
    );
    assert_eq!(pending_grants().as_deref(), Some("0"));
    assert!(
        credits.try_acquire(&Request::default()).is_some(),
        "the abandoned call should release its permit"
    );
    let pending = futures::poll!(frames.next());
    assert!(pending.is_pending());
    closed.cancel();
    assert!(frames.next().await.is_none());
}

#[test]
fn timeouts_fit_the_round_trips_that_the_election_timeout_allows() {
    let mut raft = roost_base::config::Raft::default();
    assert_eq!(Timeouts::new(&raft), Timeouts::LOCAL);
    for election_timeout_ms in [30, 1_000, 6_000, 10_000] {
        raft.election_timeout_ms = election_timeout_ms;
        let timeouts = Timeouts::new(&raft);
        let round_trips = Duration::from_millis(election_timeout_ms);
        assert!(timeouts.connect.min(timeouts.keep_alive_timeout) >= round_trips);
        assert!(timeouts.open >= timeouts.connect + round_trips);
    }
}
