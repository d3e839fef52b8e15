//! The client port, which supports only HTTP/2.

use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http2::Builder;
use hyper_util::rt::TokioTimer;
use roost_base::config;
use roost_cluster::listener::http2::{Http2Server, StreamExecutor};
use roost_cluster::listener::{KEEP_ALIVE_INTERVAL, Listener};
use rustls::ServerConfig;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

/// Maximum number of concurrent streams per connection. A gateway with more sessions opens more
/// connections. Each stream in a burst uses 1.5 KiB until the connection closes, even if it is
/// rejected.
const STREAMS_MAX: u32 = 512;

/// Time after which a connection that has not responded to a ping is closed. It is long enough for
/// a phone to switch networks.
pub(super) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the server for native clients, which the web port also uses.
pub(crate) fn server(
    routes: Routes,
    settings: &config::Session,
    tls: Option<Arc<ServerConfig>>,
    stopping: CancellationToken,
) -> Arc<Http2Server> {
    let mut http2 = Builder::new(StreamExecutor);
    http2
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(settings.stream_window_bytes())
        // Disable the header table: it only compresses the headers of later calls, and a session is
        // a single call.
        .header_table_size(0);
    Arc::new(Http2Server::new(http2, routes, tls, stopping))
}

/// Serves clients until `stopping` is canceled, and then waits for all
/// open calls to finish.
pub(crate) async fn serve(
    listener: Listener,
    http2: Arc<Http2Server>,
    stopping: CancellationToken,
) {
    let accept_stop = stopping.child_token();
    let connections = TaskTracker::new();
    let tasks = connections.clone();
    let stop = accept_stop.clone();
    let accept_loop = async move {
        let serve = move |stream, permit| http2.clone().serve_connection(stream, permit);
        listener.accept(tasks, stop, serve).await;
    };
    // Also stop accepting if this future is dropped, because a runtime waits for its blocking
    // threads on shutdown.
    let _stop_guard = accept_stop.drop_guard();
    // Accept on a dedicated thread, which allocates the connection buffers and little else. The
    // buffers therefore land in fresh memory, where pages become resident only when written. Memory
    // that other tasks have used and freed would already be fully resident.
    let runtime = Handle::current();
    let accept_loop = tokio::task::spawn_blocking(move || runtime.block_on(accept_loop));
    if let Err(error) = accept_loop.await {
        tracing::error!(%error, "client accept loop exited unexpectedly");
    }
    connections.close();
    connections.wait().await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    #![allow(
        clippy::disallowed_methods,
        reason = "connects to the server under test"
    )]

    use roost_cluster::listener::{
        Connection, ListenerLimits, REQUESTS_MAX, UNAUTHENTICATED_REQUESTS_MAX,
    };
    use tokio::time::timeout;
    use tonic::service::interceptor::InterceptedService;
    use tonic::transport::Endpoint;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;

    /// Timeout for steps that must not block.
    const STEP_TIMEOUT: Duration = Duration::from_secs(10);

    /// The number of long-lived streams is limited both before and after login. The listener stops
    /// once the calls have finished.
    #[tokio::test]
    async fn limits_concurrent_calls_before_and_after_login() {
        const CALLS: usize = 300;
        let limits = ListenerLimits {
            connections_max: 1,
            first_request_timeout: STEP_TIMEOUT,
        };
        let listener = Listener::bind("client", ([127, 0, 0, 1], 0).into(), limits).unwrap();
        let server = format!("http://{}", listener.address().unwrap());
        let stopping = CancellationToken::new();
        let (_reporter, health) = tonic_health::server::health_reporter();
        let log_in = |request: tonic::Request<()>| {
            if request.metadata().contains_key("known") {
                Connection::from_extensions(request.extensions()).record_login();
            }
            Ok(request)
        };
        let routes = Routes::new(InterceptedService::new(health, log_in));
        let http2 = super::server(routes, &config::Session::default(), None, stopping.clone());
        let server_task = tokio::spawn(serve(listener, http2, stopping.clone()));

        let channel = Endpoint::from_shared(server).unwrap().connect().await;
        let mut client = HealthClient::new(channel.unwrap());
        let mut open_calls = Vec::new();
        for expected in [UNAUTHENTICATED_REQUESTS_MAX, REQUESTS_MAX] {
            for _ in 0..CALLS {
                let call = client.watch(HealthCheckRequest::default());
                open_calls.extend(
                    timeout(STEP_TIMEOUT, call)
                        .await
                        .expect("the call must not block"),
                );
            }
            assert_eq!(open_calls.len(), expected as usize);
            open_calls.clear();
            // Retry, because a call that has just finished counts toward the limit until the node
            // notices that it has ended.
            let log_in = async || {
                let mut request = tonic::Request::new(HealthCheckRequest::default());
                request
                    .metadata_mut()
                    .insert("known", "yes".parse().unwrap());
                client.clone().check(request).await
            };
            while log_in().await.is_err() {}
        }
        drop((open_calls, client));
        stopping.cancel();
        timeout(STEP_TIMEOUT, server_task)
            .await
            .expect("the listener must stop")
            .unwrap();
    }
}
