//! Tests for the standard gRPC services on the client and admin ports: health checking and server
//! reflection.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::{v1, v1alpha};

use crate::{ANN, STEP_TIMEOUT};

/// Health service names: the node as a whole, and the client and admin services.
const SERVICES: [&str; 4] = [
    "",
    "roost.v1.Messaging",
    "roost.accounts.v1.Accounts",
    ADMIN_SERVICE,
];
const ADMIN_SERVICE: &str = "roost.admin.v1.Admin";
const PEER_SERVICE: &str = "roost.peer.v1.Peer";
/// Time allowed for a node to exit after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

async fn connect(url: String) -> Result<Channel> {
    poll_until(STEP_TIMEOUT, "the port to accept connections", async || {
        Ok(Endpoint::from_shared(url.clone())?.connect().await.ok())
    })
    .await
}

/// Waits until a health watch reports the expected status.
async fn wait_for_status(
    watch: &mut tonic::Streaming<HealthCheckResponse>,
    expected: ServingStatus,
) -> Result<()> {
    let status_change = async {
        loop {
            let message = watch
                .message()
                .await?
                .context("the health watch stream has ended")?;
            if message.status() == expected {
                return Ok::<_, anyhow::Error>(());
            }
        }
    };
    with_timeout(
        STEP_TIMEOUT,
        &format!("status {}", expected.as_str_name()),
        status_change,
    )
    .await?
}

/// The standard health service reflects readiness, so a load balancer avoids nodes that are waiting
/// for their peers or shutting down. Starts one of three nodes, then the other two, and then sends
/// SIGTERM while a session is open. Every watch sees each change.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn health_service_follows_readiness() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3), |config| config)?;
    cluster.local.node_mut(1).start()?;
    let mut health = HealthClient::new(connect(cluster.local.node(1).client_url()).await?);
    let mut watches = Vec::new();
    for service in SERVICES {
        let request = || HealthCheckRequest {
            service: service.to_owned(),
        };
        let initial_response = health.check(request()).await?.into_inner();
        ensure!(
            initial_response.status() == ServingStatus::NotServing,
            "{service:?} does not report NOT_SERVING before the cluster has formed"
        );
        watches.push(health.watch(request()).await?.into_inner());
    }
    for node_number in [2, 3] {
        cluster.local.node_mut(node_number).start()?;
    }
    cluster.local.wait_ready().await?;
    for watch in &mut watches {
        wait_for_status(watch, ServingStatus::Serving).await?;
    }
    let ann = cluster.add_device(ANN, "phone").await?;
    let client =
        RecordingClient::listen(&cluster.history, cluster.client_options_via(1, &ann), None)?;
    client.client().ready().await?;
    let node = cluster.local.node_mut(1);
    let (status, watch_result) = tokio::join!(node.terminate(GRACE_PERIOD), async {
        for watch in &mut watches {
            wait_for_status(watch, ServingStatus::NotServing).await?;
        }
        Ok::<_, anyhow::Error>(())
    });
    watch_result?;
    ensure!(status?.success(), "the node exited with an error");
    drop(client);
    cluster.finish().await
}

/// Both versions of server reflection list the services of each port, but do not expose the peer
/// service, even if it is requested by name.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn reflection_lists_only_the_services_of_each_port() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let node = cluster.local.node(1);
    for (url, services) in [
        (node.client_url(), &SERVICES[1..3]),
        (node.admin_url(), &SERVICES[3..]),
    ] {
        let channel = connect(url).await?;
        let (v1_names, is_peer_hidden) = list_services_v1(channel.clone()).await?;
        let v1alpha_names = list_services_v1alpha(channel).await?;
        for names in [&v1_names, &v1alpha_names] {
            let roost_services = names.iter().filter(|name| name.starts_with("roost"));
            ensure!(roost_services.eq(services), "{names:?}");
            let health = "grpc.health.v1.Health";
            ensure!(names.iter().any(|name| name == health), "{names:?}");
        }
        ensure!(is_peer_hidden, "reflection exposes {PEER_SERVICE}");
    }
    cluster.finish().await
}

/// Returns the names of all services, and whether the peer service is hidden.
async fn list_services_v1(channel: Channel) -> Result<(Vec<String>, bool)> {
    use v1::server_reflection_request::MessageRequest::{FileContainingSymbol, ListServices};
    use v1::server_reflection_response::MessageResponse;
    let request = |message| v1::ServerReflectionRequest {
        message_request: Some(message),
        ..v1::ServerReflectionRequest::default()
    };
    let mut client = v1::server_reflection_client::ServerReflectionClient::new(channel);
    let list = tokio_stream::once(request(ListServices(String::new())));
    let mut responses = client.server_reflection_info(list).await?.into_inner();
    let response = responses
        .message()
        .await?
        .and_then(|response| response.message_response);
    let Some(MessageResponse::ListServicesResponse(list)) = response else {
        anyhow::bail!("expected a service list, got {response:?}");
    };
    let peer = tokio_stream::once(request(FileContainingSymbol(PEER_SERVICE.to_owned())));
    let is_peer_hidden = match client.server_reflection_info(peer).await {
        Ok(responses) => {
            let response = responses.into_inner().message().await;
            !matches!(
                response.map(|response| response.and_then(|response| response.message_response)),
                Ok(Some(MessageResponse::FileDescriptorResponse(_)))
            )
        }
        Err(_) => true,
    };
    let names = list.service.into_iter().map(|service| service.name);
    Ok((names.collect(), is_peer_hidden))
}

async fn list_services_v1alpha(channel: Channel) -> Result<Vec<String>> {
    use v1alpha::server_reflection_request::MessageRequest;
    use v1alpha::server_reflection_response::MessageResponse;
    let list = tokio_stream::once(v1alpha::ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..v1alpha::ServerReflectionRequest::default()
    });
    let mut client = v1alpha::server_reflection_client::ServerReflectionClient::new(channel);
    let mut responses = client.server_reflection_info(list).await?.into_inner();
    let response = responses
        .message()
        .await?
        .and_then(|response| response.message_response);
    let Some(MessageResponse::ListServicesResponse(list)) = response else {
        anyhow::bail!("expected a service list, got {response:?}");
    };
    Ok(list
        .service
        .into_iter()
        .map(|service| service.name)
        .collect())
}
