//! Health checks and metrics over HTTP.
//!
//! The port is served on a dedicated thread. A hung disk may block all of the node's threads, and
//! `/healthz` must still report that the process is alive. Otherwise the node would be killed
//! before the disk can recover. The other paths then return 503 with the reason.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::routing::get;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use roost_base::metrics::Exposition;
use roost_cluster::listener::{Connection, Listener, request_service};
use roost_cluster::router::health;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::peer::StatusRequest;
use tokio::runtime::{Builder as RuntimeBuilder, Handle};
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use super::web_port::HEAD_BYTES_MAX;

/// Time after which a request fails if the node's threads have not handled it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to the bound port and its thread.
pub(crate) struct HealthPort {
    start_tx: oneshot::Sender<(Router, CancellationToken)>,
}

impl HealthPort {
    /// Starts the thread, which binds the port.
    ///
    /// # Errors
    /// Fails if `bind` fails or the thread cannot be spawned.
    pub(crate) fn bind(
        bind: impl FnOnce() -> anyhow::Result<Listener> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let (start_tx, start_rx) = oneshot::channel();
        let (bind_tx, bind_rx) = mpsc::channel();
        // Bind on the new thread, because a socket belongs to the runtime in which it is bound.
        let run = async move {
            let listener = match bind() {
                Ok(listener) => listener,
                Err(error) => return drop(bind_tx.send(Err(error))),
            };
            drop(bind_tx.send(Ok(())));
            if let Ok((routes, stopping)) = start_rx.await {
                serve(listener, routes, stopping).await;
            }
        };
        let thread = thread::Builder::new().name("health".to_owned());
        thread.spawn(
            move || match RuntimeBuilder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(run),
                Err(error) => tracing::error!(%error, "failed to serve the health port"),
            },
        )?;
        bind_rx
            .recv()
            .context("health port thread exited unexpectedly")??;
        Ok(Self { start_tx })
    }

    /// Serves requests until `stopping` is canceled. Must be called from the node's runtime.
    pub(crate) fn serve(self, services: Arc<ServiceHandle>, stopping: CancellationToken) {
        drop(self.start_tx.send((routes(services), stopping)));
    }
}

/// Shared state that gives the handlers access to the node.
#[derive(Clone)]
struct ProbeState {
    services: Arc<ServiceHandle>,
    /// The node's main runtime.
    runtime: Handle,
    /// Limits the load that this unauthenticated port can put on the other nodes.
    assessments: Arc<Semaphore>,
}

impl ProbeState {
    /// Runs `query` on the node's main runtime, so that it cannot block the health thread. It may
    /// have to wait for a lock held by a thread that is blocked on the disk.
    async fn run_on_node<T: Send + 'static>(
        self,
        query: impl FnOnce(&ServiceHandle) -> T + Send + 'static,
    ) -> Result<T, (StatusCode, String)> {
        let services = Arc::clone(&self.services);
        let task = self.runtime.spawn(async move { query(&services) });
        let reason = match tokio::time::timeout(QUERY_TIMEOUT, task).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => error.to_string(),
            Err(_) => match self.services.context.syncer.outstanding_since() {
                Some(since) if since.elapsed() >= QUERY_TIMEOUT => {
                    format!(
                        "the disk has been stalled for {} s",
                        since.elapsed().as_secs()
                    )
                }
                _ => "the node's threads are blocked or overloaded".to_owned(),
            },
        };
        Err(probe_response(Err(reason)))
    }
}

/// Builds the routes `/healthz`, `/readyz`, `/caughtup`, `/members` and `/metrics`.
fn routes(services: Arc<ServiceHandle>) -> Router {
    Router::new()
        .route(
            "/healthz",
            get(async |State(state): State<ProbeState>| {
                probe_response(state.services.context.liveness())
            }),
        )
        .route(
            "/readyz",
            get(async |State(state): State<ProbeState>| {
                state
                    .run_on_node(|services| probe_response(services.readiness()))
                    .await
            }),
        )
        .route("/caughtup", get(caught_up))
        .route(
            "/members",
            get(async |State(state): State<ProbeState>| state.run_on_node(members).await),
        )
        .route(
            "/metrics",
            get(async |State(state): State<ProbeState>| {
                let render = |services: &ServiceHandle| {
                    services.context.metrics.as_ref().map(Exposition::render)
                };
                state
                    .run_on_node(render)
                    .await
                    .map(Option::unwrap_or_default)
            }),
        )
        // Only requests that match a route reset the connection's idle timeout.
        .route_layer(map_request(async |request: Request| {
            Connection::from_extensions(request.extensions()).record_request();
            request
        }))
        .with_state(ProbeState {
            services,
            runtime: Handle::current(),
            assessments: Arc::new(Semaphore::new(1)),
        })
}

/// Serves until `stopping` is canceled. The node has stopped by then, so in-flight requests are
/// dropped.
async fn serve(listener: Listener, routes: Router, stopping: CancellationToken) {
    let mut http1 = Builder::new();
    http1.timer(TokioTimer::new()).max_buf_size(HEAD_BYTES_MAX);
    let routes = Routes::from(routes);
    let connections = TaskTracker::new();
    let stopped = stopping.clone();
    let serve = move |stream, permit| {
        let requests = request_service(routes.clone(), permit, None);
        let connection = http1.serve_connection(TokioIo::new(stream), requests);
        let stopping = stopping.clone();
        async move {
            if let Some(Err(error)) = stopping.run_until_cancelled(connection).await {
                tracing::debug!(%error, "connection failed");
            }
        }
    };
    listener.accept(connections.clone(), stopped, serve).await;
    connections.close();
    connections.wait().await;
}

/// Reports whether other nodes can rely on this node's replicas. Unlike `/readyz`, this must not
/// decide where clients are sent: a node serves them while it copies files.
async fn caught_up(State(state): State<ProbeState>) -> (StatusCode, String) {
    // The check itself has no timeout, because it may have to list many files.
    if let Err(response) = state.clone().run_on_node(|_| ()).await {
        return response;
    }
    let check = state.runtime.clone().spawn(async move {
        let router = &state
            .services
            .sessions()
            .map_err(|error| error.message)?
            .router;
        let _permit = state.assessments.acquire().await;
        let placement = router.placement();
        let statuses = health::query_nodes(router, &placement, StatusRequest::default()).await;
        let assessment = health::assess(router, &placement, &statuses);
        let mut impairments = assessment.impairments(router.context.node_id);
        (impairments.next()).map_or(Ok(()), |problem| Err(problem.message.clone()))
    });
    probe_response(check.await.unwrap_or_else(|error| Err(error.to_string())))
}

/// Returns the names of the cluster's nodes, one per line, as far as this node knows. It does not
/// need a quorum.
fn members(services: &ServiceHandle) -> (StatusCode, String) {
    let placement = services.context.placement();
    let nodes = placement.nodes().iter();
    let nodes = nodes.filter(|(id, _)| !placement.has_left(**id));
    if !nodes.clone().any(|(id, _)| *id == services.context.node_id) {
        return probe_response(Err("this node is not a member of a cluster".to_owned()));
    }
    let names = nodes.map(|(_, node)| node.name.clone() + "\n");
    (StatusCode::OK, names.collect())
}

fn probe_response(probe: Result<(), String>) -> (StatusCode, String) {
    match probe {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    #![allow(
        clippy::disallowed_methods,
        reason = "connects to the server under test"
    )]

    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;

    use roost_cluster::listener::ListenerLimits;
    use roost_cluster::testing::{MockPeers, replicas};

    use super::*;

    /// A node with a hung disk must not be killed before the disk can recover, and must not
    /// count as ready. The test blocks the node's only thread.
    #[test]
    fn probes_respond_while_all_node_threads_are_blocked() {
        let mut node = RuntimeBuilder::new_multi_thread();
        let node = node.worker_threads(1).enable_all().build().unwrap();
        let (address, address_rx) = mpsc::channel();
        let port = HealthPort::bind(move || {
            let limits = ListenerLimits {
                connections_max: 10,
                first_request_timeout: Duration::from_secs(10),
            };
            let listener = Listener::bind("http", ([127, 0, 0, 1], 0).into(), limits)?;
            address.send(listener.address()?)?;
            Ok(listener)
        });
        let (release, blocked) = mpsc::channel::<()>();
        node.block_on(async {
            let replicas = replicas(&Arc::new(MockPeers::new(|_, _| None)));
            let services = Arc::new(ServiceHandle::new(
                Arc::clone(&replicas.context),
                Default::default(),
            ));
            port.unwrap().serve(services, CancellationToken::new());
        });
        drop(node.spawn(async move { blocked.recv() }));
        let address = address_rx.recv().unwrap();
        let requests = ["healthz", "readyz", "caughtup", "members", "metrics"].map(|path| {
            let mut connection = TcpStream::connect(address).unwrap();
            let timeout = Duration::from_secs(10);
            connection.set_read_timeout(Some(timeout)).unwrap();
            let head = "HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n";
            write!(connection, "GET /{path} {head}").unwrap();
            (path, connection)
        });
        for (path, mut connection) in requests {
            let mut response = String::new();
            connection.read_to_string(&mut response).unwrap();
            let (status, body) = match path {
                "healthz" => ("HTTP/1.1 200", "ok"),
                _ => ("HTTP/1.1 503", "blocked"),
            };
            assert!(
                response.starts_with(status) && response.contains(body),
                "{response}"
            );
        }
        drop(release);
    }
}
