//! The console of `roost dev`. The supervisor serves it, so the page outlives every node. It
//! forwards admin calls to a running node, and adds the `/dev` endpoints, which no node has.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::{self, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use bytes::Bytes;
use roost_base::auth::{AdminToken, is_valid_admin_token};
use roost_base::config::Web;
use roost_base::stderr;
use roost_client::Trust;
use roost_cluster::listener::{Connection, Listener, ListenerLimits};
use roost_connector::Connector;
use roost_dev_cluster::Cluster;
use roost_server::edge::admin_port;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tower::{ServiceExt as _, service_fn};

use super::sample_traffic::SampleTraffic;

/// Offset of the console's port from the base port. No node uses it.
const PORT_OFFSET: u16 = 351;
const LIMITS: ListenerLimits = ListenerLimits {
    connections_max: 64,
    first_request_timeout: Duration::from_secs(10),
};
/// Timeout for one node to respond to a forwarded call.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);

/// The console's bound port.
pub(super) struct Console {
    listener: Listener,
    admin_urls: Vec<String>,
    token_file: PathBuf,
    traffic: SampleTraffic,
}

/// A request to the supervisor, which owns the node processes.
pub(super) struct NodeRequest {
    change: Option<(u16, Switch)>,
    /// Receives the state of all nodes after the change.
    reply: oneshot::Sender<Result<Value, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Switch {
    Start,
    Stop,
}

/// The handlers' shared state.
struct Shared {
    admin_urls: Vec<String>,
    /// Index of the node that last responded, which is tried first.
    responder: AtomicUsize,
    token_file: PathBuf,
    traffic: SampleTraffic,
    supervisor: mpsc::Sender<NodeRequest>,
}

impl Console {
    /// Binds a loopback port. `token_file` is read for each request, because the token can change.
    pub(super) fn bind(
        base_port: u16,
        cluster: &Cluster,
        token_file: PathBuf,
        trust: Trust,
    ) -> io::Result<Self> {
        let bind = |port| Listener::bind("console", (Ipv4Addr::LOCALHOST, port).into(), LIMITS);
        Ok(Self {
            listener: bind(base_port + PORT_OFFSET).or_else(|_| bind(0))?,
            admin_urls: cluster.admin_urls(),
            traffic: SampleTraffic::new(cluster, token_file.clone(), trust),
            token_file,
        })
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.address()
    }

    /// Serves until the future is dropped.
    pub(super) async fn serve(self, web: &Web, supervisor: mpsc::Sender<NodeRequest>) {
        let shared = Arc::new(Shared {
            admin_urls: self.admin_urls,
            responder: AtomicUsize::new(0),
            token_file: self.token_file,
            traffic: self.traffic,
            supervisor,
        });
        let state = Arc::clone(&shared);
        let admin = service_fn(move |request| forward(Arc::clone(&state), request));
        let api = Router::new()
            .route("/dev", get(show))
            .route("/dev/nodes/{number}/{switch}", post(switch_node))
            .route("/dev/traffic/{switch}", post(switch_traffic))
            .with_state(Arc::clone(&shared))
            .merge(admin_port::grpc_web(admin))
            .route_layer(middleware::from_fn_with_state(
                Arc::clone(&shared),
                authorize,
            ));
        let stopping = CancellationToken::new();
        let _stop_guard = stopping.clone().drop_guard();
        let server =
            admin_port::serve(self.listener, admin_port::console(web, api), None, stopping);
        tokio::join!(server, shared.traffic.run());
    }
}

impl NodeRequest {
    /// Kills or starts the node, if the request names one, and replies.
    pub(super) async fn execute(self, cluster: &mut Cluster) {
        let count = cluster.nodes().len() as u16;
        let result = match self.change {
            None => Ok(()),
            Some((number, _)) if !(1..=count).contains(&number) => Err("no such node".to_owned()),
            Some((number, switch)) => {
                let node = cluster.node_mut(number);
                let (result, verb) = match switch {
                    Switch::Start => (node.start(), "restarted"),
                    Switch::Stop => (node.kill().await.map(drop), "killed"),
                };
                let line = format!("node-{number} was {verb} from the console");
                let result = result.map(|()| stderr::write_line(&line));
                result.map_err(|error| error.to_string())
            }
        };
        let nodes = (1..=count).map(|number| {
            let node = cluster.node_mut(number);
            json!({"number": number, "isRunning": node.is_running(), "name": node.name()})
        });
        // The browser may have disconnected.
        drop(self.reply.send(result.map(|()| nodes.collect())));
    }
}

async fn authorize(
    State(shared): State<Arc<Shared>>,
    request: Request,
    next: middleware::Next,
) -> Response {
    let token = tokio::fs::read_to_string(&shared.token_file).await;
    let token = AdminToken::parse(token.unwrap_or_default().trim());
    let authorization = request.headers().get(header::AUTHORIZATION);
    let authorization = authorization.and_then(|value| value.to_str().ok());
    if !token.is_ok_and(|token| is_valid_admin_token(authorization, token.hash().as_bytes())) {
        return (
            StatusCode::UNAUTHORIZED,
            "the admin token is missing or wrong",
        )
            .into_response();
    }
    Connection::from_extensions(request.extensions()).trust();
    next.run(request).await
}

async fn show(State(shared): State<Arc<Shared>>) -> Response {
    shared.respond(None).await
}

async fn switch_node(State(shared): State<Arc<Shared>>, change: Path<(u16, Switch)>) -> Response {
    shared.respond(Some(change.0)).await
}

async fn switch_traffic(State(shared): State<Arc<Shared>>, switch: Path<Switch>) -> Response {
    shared.traffic.set_sending(switch.0 == Switch::Start);
    shared.respond(None).await
}

impl Shared {
    /// Has the supervisor make the change, and returns the state of the nodes and the traffic.
    async fn respond(&self, change: Option<(u16, Switch)>) -> Response {
        let (reply, nodes) = oneshot::channel();
        // If the supervisor has stopped, this drops `reply`.
        drop(self.supervisor.send(NodeRequest { change, reply }).await);
        match nodes.await {
            Ok(Ok(nodes)) => {
                Json(json!({"nodes": nodes, "traffic": self.traffic.report()})).into_response()
            }
            Ok(Err(reason)) => (StatusCode::CONFLICT, reason).into_response(),
            Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        }
    }
}

/// Forwards a gRPC call to the first node that can serve it. All admin calls are idempotent.
async fn forward(
    shared: Arc<Shared>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(axum::body::Body::new(body), admin_port::REQUEST_BYTES_MAX);
    let Ok(body) = body.await else {
        return Ok(Status::invalid_argument("the request is too large").into_http());
    };
    let mut last_response = Status::unavailable("no node of this cluster responds").into_http();
    let first = shared.responder.load(Ordering::Relaxed);
    let urls = shared.admin_urls.iter().enumerate().cycle();
    for (index, url) in urls.skip(first).take(shared.admin_urls.len()) {
        let Ok(response) = call(url, &head, body.clone()).await else {
            continue;
        };
        let status = Status::from_header_map(response.headers());
        last_response = response;
        if status.is_none_or(|status| status.code() != Code::Unavailable) {
            shared.responder.store(index, Ordering::Relaxed);
            break;
        }
    }
    Ok(last_response)
}

async fn call(
    url: &str,
    head: &http::request::Parts,
    body: Bytes,
) -> anyhow::Result<http::Response<Body>> {
    let mut request = http::Request::post(head.uri.clone());
    for name in [header::AUTHORIZATION, header::CONTENT_TYPE, header::TE] {
        if let Some(value) = head.headers.get(&name) {
            request = request.header(name, value);
        }
    }
    let request = request.body(Body::new(axum::body::Body::from(body)))?;
    let endpoint = Endpoint::from_shared(url.to_owned())?.timeout(CALL_TIMEOUT);
    let channel = endpoint.connect_with_connector(Connector::new(CALL_TIMEOUT));
    Ok(channel.await?.oneshot(request).await?)
}
