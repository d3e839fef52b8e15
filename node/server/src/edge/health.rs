//! Health and metrics over HTTP.
//!
//! The port has a thread of its own. While a disk hangs, all threads of the node may wait for it, and `/healthz` must still say
//! that the process is alive. Otherwise it would be killed before the disk can recover.

use std::sync::{Arc, mpsc};
use std::thread;

use anyhow::Context as _;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::routing::get;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use roost_base::metrics::Exposition;
use roost_cluster::listener::{Connection, Listener, requests};
use roost_messaging::service_handle::Gate;
use tokio::runtime::{Builder as Runtime, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

/// The bound port, in its thread.
pub(crate) struct Port {
    begin: oneshot::Sender<(Router, CancellationToken)>,
}

impl Port {
    /// Starts the thread, which binds the port.
    ///
    /// # Errors
    /// Those of `bind`, or if no thread can be started.
    pub(crate) fn bind(
        bind: impl FnOnce() -> anyhow::Result<Listener> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let (begin, begun) = oneshot::channel();
        let (bound, is_bound) = mpsc::channel();
        // The port belongs to the runtime in which it is bound.
        let run = async move {
            let listener = match bind() {
                Ok(listener) => listener,
                Err(error) => return drop(bound.send(Err(error))),
            };
            drop(bound.send(Ok(())));
            if let Ok((routes, stopping)) = begun.await {
                serve(listener, routes, stopping).await;
            }
        };
        let thread = thread::Builder::new().name("health".to_owned());
        thread.spawn(
            move || match Runtime::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(run),
                Err(error) => tracing::error!(%error, "the port for health cannot be served"),
            },
        )?;
        is_bound
            .recv()
            .context("the thread of the port for health has ended")??;
        Ok(Self { begin })
    }

    /// Answers requests until `stopping` is cancelled. Must be called in the node's runtime.
    pub(crate) fn serve(self, gate: Arc<Gate>, stopping: CancellationToken) {
        drop(self.begin.send((routes(gate), stopping)));
    }
}

/// The node whose health is asked for.
#[derive(Clone)]
struct Probed {
    gate: Arc<Gate>,
    /// The node's own threads.
    node: Handle,
}

impl Probed {
    /// Asks in one of the node's threads, because the answer may need a lock that another one holds while it waits for the disk.
    async fn in_node<T: Send + 'static>(
        self,
        ask: impl FnOnce(&Gate) -> T + Send + 'static,
    ) -> Result<T, StatusCode> {
        let response = self.node.spawn(async move { ask(&self.gate) }).await;
        response.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
    }
}

/// `/healthz`, `/readyz` and `/metrics`.
fn routes(gate: Arc<Gate>) -> Router {
    Router::new()
        .route(
            "/healthz",
            get(async |State(probed): State<Probed>| answer(probed.gate.context.liveness())),
        )
        .route(
            "/readyz",
            get(async |State(probed): State<Probed>| {
                probed.in_node(|gate| answer(gate.readiness())).await
            }),
        )
        .route(
            "/metrics",
            get(async |State(probed): State<Probed>| {
                let render = |gate: &Gate| gate.context.metrics.as_ref().map(Exposition::render);
                probed.in_node(render).await.map(Option::unwrap_or_default)
            }),
        )
        // Only a request with a route counts as valid.
        .route_layer(map_request(async |request: Request| {
            Connection::of(request.extensions()).has_asked();
            request
        }))
        .with_state(Probed {
            gate,
            node: Handle::current(),
        })
}

/// Serves until `stopping` is cancelled. The node has ended by then, so open requests get no answer.
async fn serve(listener: Listener, routes: Router, stopping: CancellationToken) {
    let mut http1 = Builder::new();
    http1.timer(TokioTimer::new());
    let (routes, connections) = (Routes::from(routes), TaskTracker::new());
    let stopped = stopping.clone();
    let serve = move |stream, permit| {
        let requests = requests(routes.clone(), permit, None);
        let serving = http1.serve_connection(TokioIo::new(stream), requests);
        let stopping = stopping.clone();
        async move {
            if let Some(Err(error)) = stopping.run_until_cancelled(serving).await {
                tracing::debug!(%error, "a connection broke");
            }
        }
    };
    listener.accept(connections.clone(), stopped, serve).await;
    connections.close();
    connections.wait().await;
}

fn answer(probe: Result<(), String>) -> (StatusCode, String) {
    match probe {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;
    use std::time::Duration;

    use roost_cluster::listener::Bounds;
    use roost_cluster::testing::{Script, replicas};

    use super::*;

    /// Goal: a node whose disk hangs is not killed before the disk can recover. Method: the only thread of the node waits.
    #[test]
    fn health_is_answered_while_all_threads_of_the_node_wait() {
        let mut node = Runtime::new_multi_thread();
        let node = node.worker_threads(1).enable_all().build().unwrap();
        let (address, bound) = mpsc::channel();
        let port = Port::bind(move || {
            let bounds = Bounds {
                connections_max: 1,
                first_request_within: Duration::from_secs(10),
            };
            let listener = Listener::bind("http", ([127, 0, 0, 1], 0).into(), bounds)?;
            address.send(listener.address()?)?;
            Ok(listener)
        });
        let (release, waits) = mpsc::channel::<()>();
        node.block_on(async {
            let replicas = replicas(&Arc::new(Script::new(|_, _| None)));
            let gate = Arc::new(Gate::new(Arc::clone(&replicas.context)));
            port.unwrap().serve(gate, CancellationToken::new());
        });
        drop(node.spawn(async move { waits.recv() }));
        let mut connection = TcpStream::connect(bound.recv().unwrap()).unwrap();
        let limit = Duration::from_secs(10);
        connection.set_read_timeout(Some(limit)).unwrap();
        connection
            .write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
            .unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
        drop(release);
    }
}
