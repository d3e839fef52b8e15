//! Tests with real sockets and a single-byte echo protocol: `a` is a valid request, `l` is a
//! login, and a zero byte is not echoed.

#![allow(clippy::unwrap_used)]

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::*;

/// Timeout for events that the tests expect to happen.
const TIMEOUT: Duration = Duration::from_secs(30);

fn listen(connections_max: usize, first_request_timeout: Duration) -> (Listener, SocketAddr) {
    let limits = ListenerLimits {
        connections_max,
        first_request_timeout,
    };
    let listener = Listener::bind("client", ([127, 0, 0, 1], 0).into(), limits).unwrap();
    let address = listener.address().unwrap();
    (listener, address)
}

/// Accepts connections until the returned guard is dropped.
fn serve(listener: Listener) -> tokio_util::sync::DropGuard {
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    tokio::spawn(async move { listener.accept(TaskTracker::new(), stopped, echo).await });
    stop.drop_guard()
}

async fn echo(mut stream: Socket, permit: Arc<ConnectionPermit>) {
    let connection = Connection::new(&permit);
    while let Ok(byte) = stream.read_u8().await {
        match byte {
            b'a' => connection.record_request(),
            b'l' => connection.trust(),
            _ => {}
        }
        if byte != 0 {
            stream.write_u8(byte).await.unwrap();
        }
    }
}

async fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.unwrap()
}

async fn round_trip(stream: &mut TcpStream, byte: u8) {
    stream.write_u8(byte).await.unwrap();
    let response = timeout(TIMEOUT, stream.read_u8()).await;
    assert_eq!(
        response.expect("timed out waiting for the echo").unwrap(),
        byte
    );
}

async fn assert_closed(mut stream: TcpStream) {
    let result = timeout(TIMEOUT, stream.read_u8()).await;
    assert!(result.expect("the connection should be closed").is_err());
}

/// Many clients can connect while the node is busy. (Regression: of 1,000 simultaneous connection
/// attempts, only 129 succeeded on the first try.) The test opens more connections than the usual
/// backlog of 128 without accepting them, so any connection that overflowed the backlog would time
/// out.
#[tokio::test]
async fn backlog_holds_hundreds_of_connections() {
    const CONNECTION_COUNT: usize = 200;
    let (_listener, address) = listen(1, TIMEOUT);
    let connect = |_| std::net::TcpStream::connect_timeout(&address, TIMEOUT);
    let connections: io::Result<Vec<_>> = (0..CONNECTION_COUNT).map(connect).collect();
    assert_eq!(
        connections
            .expect("the backlog should hold all connections")
            .len(),
        CONNECTION_COUNT
    );
}

/// A connection that does not make a valid request in time is closed, whether it sends nothing or
/// invalid bytes. An older connection that made a valid request stays open.
#[tokio::test]
async fn closes_connection_without_valid_request() {
    let (listener, address) = listen(10, Duration::from_secs(1));
    let _server_guard = serve(listener);
    let mut active_stream = connect(address).await;
    round_trip(&mut active_stream, b'a').await;
    let idle_stream = connect(address).await;
    let mut invalid_stream = connect(address).await;
    round_trip(&mut invalid_stream, b'x').await;
    assert_closed(idle_stream).await;
    assert_closed(invalid_stream).await;
    round_trip(&mut active_stream, b'x').await;
}

/// At the limit, a new connection evicts a connection that has not logged in. Logged-in connections
/// are never evicted: if all connections have logged in, the new connection is closed. The limit is
/// never exceeded.
#[tokio::test]
async fn pinned_connections_are_not_evicted_at_limit() {
    let (listener, address) = listen(2, TIMEOUT);
    let admission = Arc::clone(&listener.admission);
    let _server_guard = serve(listener);
    let mut trusted_stream = connect(address).await;
    round_trip(&mut trusted_stream, b'l').await;
    let mut active_stream = connect(address).await;
    round_trip(&mut active_stream, b'a').await;
    let mut new_stream = connect(address).await;
    round_trip(&mut new_stream, b'l').await;
    assert_closed(active_stream).await;
    assert_closed(connect(address).await).await;
    round_trip(&mut trusted_stream, b'x').await;
    round_trip(&mut new_stream, b'x').await;
    assert_eq!(admission.connections.lock().open, 2);
    drop(new_stream);
    // Capacity is available again as soon as the node detects the closed connection.
    let reconnect = async {
        while admission.connections.lock().open == 2 {
            tokio::task::yield_now().await;
        }
        round_trip(&mut connect(address).await, b'x').await;
    };
    timeout(TIMEOUT, reconnect)
        .await
        .expect("capacity should be available again");
}

#[tokio::test]
async fn connection_is_evictable_after_last_pin_is_dropped() {
    let (listener, _) = listen(1, TIMEOUT);
    let permit = listener.admission.admit([192, 0, 2, 1].into()).await;
    let permit = Arc::new(permit.unwrap());
    let connection = Connection::new(&permit);
    let is_evictable = || {
        let connections = listener.admission.connections.lock();
        connections.tracker.eviction_candidate().is_some()
    };
    connection.record_login();
    assert!(
        is_evictable(),
        "a login alone should not pin the connection"
    );
    let first = connection.pin();
    let second = connection.pin();
    drop(first);
    assert!(!is_evictable());
    drop(second);
    assert!(is_evictable());
}

/// An unauthenticated client cannot tie up a node's memory with a stalled or oversized request. A
/// client whose request authenticates it gets a longer timeout and a higher size limit.
#[tokio::test(start_paused = true)]
async fn unauthenticated_requests_are_limited_in_time_and_size() {
    use axum::body::{Body, Bytes};
    use axum::extract::Request;
    use axum::http::StatusCode;
    use axum::routing::post;
    use futures::{StreamExt as _, stream};
    use hyper::service::Service as _;

    let read_body = async |request: Request| {
        if request.uri().path() == "/known" {
            Connection::from_extensions(request.extensions()).trust();
        }
        match axum::body::to_bytes(request.into_body(), usize::MAX).await {
            Ok(_) => StatusCode::OK,
            Err(_) => StatusCode::PAYLOAD_TOO_LARGE,
        }
    };
    let routes = axum::Router::new().route("/{path}", post(read_body));
    let (listener, _) = listen(1, TIMEOUT);
    let send_request = async |path: &str, chunks: usize, delay: Duration| {
        let permit = listener
            .admission
            .admit([192, 0, 2, 1].into())
            .await
            .unwrap();
        let permit = Arc::new(permit);
        let chunk = Ok::<_, std::convert::Infallible>(Bytes::from_static(&[7; 16_384]));
        let last_chunk = chunk.clone();
        let late = stream::once(async move {
            tokio::time::sleep(delay).await;
            last_chunk
        });
        let chunks = stream::iter(vec![chunk; chunks]).chain(late);
        let request = Request::post(path).body(Body::from_stream(chunks)).unwrap();
        let service = request_service(routes.clone().into(), Arc::clone(&permit), None);
        let status = service.call(request).await.unwrap().status();
        let (_, client) = permit.client(&HeaderMap::new());
        assert_eq!(
            client.bytes.load(Ordering::Relaxed),
            0,
            "all bytes should be released"
        );
        status
    };
    let short_delay = Duration::from_secs(20);
    let late = Duration::from_secs(40);
    assert_eq!(
        send_request("/stranger", 6, short_delay).await,
        StatusCode::OK
    );
    assert_eq!(
        send_request("/stranger", 6, late).await,
        StatusCode::REQUEST_TIMEOUT
    );
    assert_eq!(
        send_request("/stranger", 8, short_delay).await,
        StatusCode::PAYLOAD_TOO_LARGE
    );
    assert_eq!(send_request("/known", 100, late).await, StatusCode::OK);
}

fn proxies(trusted: &str, forwarding: Forwarding) -> Proxies {
    Proxies::new(&[trusted.parse().unwrap()], forwarding)
}

/// Sends `parts` and then an HTTP request that claims to be from 198.51.100.1. Returns the client
/// address that the service sees, or `None` if the connection is closed.
async fn observed_address(proxies: Proxies, parts: &[&[u8]]) -> Option<String> {
    let echo_address = async |axum::Extension(connection): axum::Extension<Connection>| {
        connection.address.unwrap().to_string()
    };
    let routes = axum::Router::new().fallback(echo_address);
    let serve = move |stream, permit| {
        let service = request_service(routes.clone().into(), permit, None);
        let stream = hyper_util::rt::TokioIo::new(stream);
        let serve_future =
            hyper::server::conn::http1::Builder::new().serve_connection(stream, service);
        async move { drop(serve_future.await) }
    };
    let (listener, address) = listen(1, TIMEOUT);
    let stop = CancellationToken::new();
    tokio::spawn(
        listener
            .with_proxies(proxies)
            .accept(TaskTracker::new(), stop.clone(), serve),
    );
    let _stop = stop.drop_guard();

    let mut stream = connect(address).await;
    stream.set_nodelay(true).unwrap();
    let request = b"GET / HTTP/1.0\r\nX-Forwarded-For: 198.51.100.1\r\n\r\n";
    let (last_part, leading_parts) = parts.split_last().unwrap();
    for part in leading_parts {
        stream.write_all(part).await.ok()?;
        tokio::task::yield_now().await;
    }
    stream
        .write_all(&[*last_part, request].concat())
        .await
        .ok()?;
    let mut response = String::new();
    let read_result = timeout(TIMEOUT, stream.read_to_string(&mut response)).await;
    read_result
        .expect("timed out waiting for the response")
        .ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.contains(" 200 ").then(|| body.to_owned())
}

const PROXY_V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 4711 443\r\n";
/// A version 2 header with the same addresses as `PROXY_V1`, followed by a padding extension.
const PROXY_V2: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x01\xc0\0\x02\x02\x12\x67\x01\xbb\x04\0\x01\0";

#[tokio::test]
async fn trusted_proxy_reports_client_address() {
    let tcp = || proxies("127.0.0.0/8", Forwarding::ProxyProtocol);
    for header in [PROXY_V1, PROXY_V2] {
        assert_eq!(
            observed_address(tcp(), &[header]).await.unwrap(),
            "192.0.2.1"
        );
        let bytes: Vec<&[u8]> = header.chunks(1).collect();
        assert_eq!(observed_address(tcp(), &bytes).await.unwrap(), "192.0.2.1");
    }
    let health_check = observed_address(tcp(), &[b"PROXY UNKNOWN\r\n"]).await;
    assert_eq!(health_check.unwrap(), "127.0.0.1");
    let http = proxies("127.0.0.0/8", Forwarding::XForwardedFor);
    assert_eq!(
        observed_address(http, &[b""]).await.unwrap(),
        "198.51.100.1"
    );
}

#[tokio::test]
async fn accepts_only_configured_header_from_trusted_proxy() {
    let tcp = Forwarding::ProxyProtocol;
    let http = Forwarding::XForwardedFor;
    for (trusted, forwarding, parts, expected) in [
        ("10.0.0.0/8", tcp, &[&b""[..]][..], Some("127.0.0.1")),
        ("10.0.0.0/8", tcp, &[PROXY_V1], None),
        ("10.0.0.0/8", http, &[b""], Some("127.0.0.1")),
        ("127.0.0.0/8", Forwarding::Off, &[b""], Some("127.0.0.1")),
        ("127.0.0.0/8", http, &[PROXY_V1], None),
        ("127.0.0.0/8", tcp, &[b""], None),
        ("127.0.0.0/8", tcp, &[PROXY_V2, PROXY_V1], None),
    ] {
        let client_address = observed_address(proxies(trusted, forwarding), parts).await;
        assert_eq!(
            client_address.as_deref(),
            expected,
            "{trusted} {forwarding:?} {parts:?}"
        );
    }
}

/// When a client floods a port through a proxy, its own connections are evicted, not the older
/// connections of other clients.
#[tokio::test]
async fn proxied_flood_evicts_only_its_own_connections() {
    let (listener, address) = listen(3, TIMEOUT);
    let _server_guard =
        serve(listener.with_proxies(proxies("127.0.0.0/8", Forwarding::ProxyProtocol)));
    let connect_from = async |client: &str| {
        let mut stream = connect(address).await;
        let header = format!("PROXY TCP4 {client} 192.0.2.9 4711 443\r\n");
        stream.write_all(header.as_bytes()).await.unwrap();
        round_trip(&mut stream, b'a').await;
        stream
    };
    let mut bystander = connect_from("192.0.2.1").await;
    let first = connect_from("192.0.2.2").await;
    let _rest = (
        connect_from("192.0.2.2").await,
        connect_from("192.0.2.2").await,
    );
    round_trip(&mut bystander, b'x').await;
    assert_closed(first).await;
}

/// Clients that share an HTTP proxy's connection do not share a login or a quota. The test holds
/// responses open for one client that logs in and two that do not.
#[tokio::test]
async fn clients_on_one_proxy_connection_are_limited_separately() {
    use axum::body::Body;
    use axum::extract::Request;
    use hyper::service::Service as _;

    let routes = axum::Router::new().fallback(async |request: Request| {
        if request.uri().path() == "/login" {
            Connection::from_extensions(request.extensions()).record_login();
        }
    });
    let (listener, _) = listen(1, TIMEOUT);
    let mut permit = listener
        .admission
        .admit([10, 0, 0, 1].into())
        .await
        .unwrap();
    let proxies = proxies("10.0.0.0/8", Forwarding::XForwardedFor);
    permit.clients = Clients::Forwarded(proxies, Mutex::default());
    let service = request_service(routes.into(), Arc::new(permit), None);
    let quota = UNAUTHENTICATED_REQUESTS_MAX as usize;
    let mut open_responses = Vec::new();
    for (client, path, expected) in [
        ("192.0.2.1", "/login", 2 * quota),
        ("192.0.2.2", "/", quota),
        ("192.0.2.3", "/", quota),
    ] {
        let mut accepted_count = 0;
        for _ in 0..2 * quota {
            let request = Request::get(path).header("x-forwarded-for", client);
            let response = service
                .call(request.body(Body::empty()).unwrap())
                .await
                .unwrap();
            accepted_count += usize::from(response.status().is_success());
            open_responses.push(response);
        }
        assert_eq!(accepted_count, expected, "{client}");
    }
}

/// The limit applies only after the first large request, as if memory had run out at that point.
#[tokio::test]
async fn only_busy_connections_are_closed_while_memory_is_exhausted() {
    let (listener, address) = listen(10, TIMEOUT);
    let admission = Arc::clone(&listener.admission);
    let _guard = serve(listener);
    let [mut quiet, mut was_busy, mut is_busy] =
        futures::future::join_all([address; 3].map(connect))
            .await
            .try_into()
            .unwrap();
    for stream in [&mut quiet, &mut was_busy, &mut is_busy] {
        round_trip(stream, b'l').await;
    }
    was_busy.write_all(&[0; 40_000]).await.unwrap();
    round_trip(&mut was_busy, b'a').await;
    admission.memory_limit.get_or_init(|| MemoryLimit::new(0));
    let _ = is_busy.write_all(&[&[0; 40_000][..], b"a"].concat()).await;
    assert_closed(is_busy).await;
    assert_closed(was_busy).await;
    round_trip(&mut quiet, b'a').await;
}
