//! Standard gRPC services on the ports for clients and administrators: health and server reflection.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::Witness;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::{v1, v1alpha};

use crate::{ANN, LIMIT};

/// The node as a whole, and the services for clients and administrators.
const SERVICES: [&str; 4] = [
    "",
    "roost.v1.Messaging",
    "roost.accounts.v1.Accounts",
    ADMIN_SERVICE,
];
const ADMIN_SERVICE: &str = "roost.admin.v1.Admin";
const PEER_SERVICE: &str = "roost.peer.v1.Peer";
/// Limit for a node to end after SIGTERM.
const GRACE: Duration = Duration::from_secs(30);

async fn channel(url: String) -> Result<Channel> {
    until(LIMIT, "the port", async || {
        Ok(Endpoint::from_shared(url.clone())?.connect().await.ok())
    })
    .await
}

/// Waits until a watch reports this status.
async fn say(
    watch: &mut tonic::Streaming<HealthCheckResponse>,
    wanted: ServingStatus,
) -> Result<()> {
    let says = async {
        loop {
            let message = watch.message().await?.context("the watch has ended")?;
            if message.status() == wanted {
                return Ok::<_, anyhow::Error>(());
            }
        }
    };
    within(LIMIT, wanted.as_str_name(), says).await?
}

/// Goal: the standard health service follows readiness, so that a load balancer avoids nodes that wait for the others or are
/// leaving. Method: one node of three alone, then all nodes, then SIGTERM while a session is open. Three watches see each
/// change.
#[tokio::test]
async fn the_health_service_follows_readiness() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3).alone(), |config| config)?;
    cluster.local.node_mut(1).start()?;
    let mut health = HealthClient::new(channel(cluster.local.node(1).client_url()).await?);
    let mut watches = Vec::new();
    for service in SERVICES {
        let request = || HealthCheckRequest {
            service: service.to_owned(),
        };
        let now = health.check(request()).await?.into_inner();
        ensure!(
            now.status() == ServingStatus::NotServing,
            "{service:?} is served by a node without a cluster"
        );
        watches.push(health.watch(request()).await?.into_inner());
    }
    for k in [2, 3] {
        cluster.local.node_mut(k).start()?;
    }
    cluster.local.wait_ready().await?;
    for watch in &mut watches {
        say(watch, ServingStatus::Serving).await?;
    }
    let ann = cluster.add_device(ANN, "phone").await?;
    let client = Witness::listen(&cluster.history, cluster.through(1, &ann), None)?;
    client.client().ready().await?;
    let node = cluster.local.node_mut(1);
    let (status, told) = tokio::join!(node.terminate(GRACE), async {
        for watch in &mut watches {
            say(watch, ServingStatus::NotServing).await?;
        }
        Ok::<_, anyhow::Error>(())
    });
    told?;
    ensure!(status?.success(), "the node ended with an error");
    drop(client);
    cluster.pass().await
}

/// Goal: a generic client, current or some years old, can list the services of each port, but not those between nodes.
/// Method: both versions of server reflection list the services, and the peer service is requested by name.
#[tokio::test]
async fn reflection_shows_clients_their_services() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let node = cluster.local.node(1);
    for (url, services) in [
        (node.client_url(), &SERVICES[1..3]),
        (node.admin_url(), &SERVICES[3..]),
    ] {
        let channel = channel(url).await?;
        let (new, missing) = ask_v1(channel.clone()).await?;
        let old = ask_v1alpha(channel).await?;
        for names in [&new, &old] {
            let own = names.iter().filter(|name| name.starts_with("roost"));
            ensure!(own.eq(services), "{names:?}");
            let health = "grpc.health.v1.Health";
            ensure!(names.iter().any(|name| name == health), "{names:?}");
        }
        ensure!(missing, "{PEER_SERVICE} is described");
    }
    cluster.pass().await
}

/// The names of all services, and whether the peer service is unknown.
async fn ask_v1(channel: Channel) -> Result<(Vec<String>, bool)> {
    use v1::server_reflection_request::MessageRequest::{FileContainingSymbol, ListServices};
    use v1::server_reflection_response::MessageResponse;
    let ask = |message| v1::ServerReflectionRequest {
        message_request: Some(message),
        ..v1::ServerReflectionRequest::default()
    };
    let mut client = v1::server_reflection_client::ServerReflectionClient::new(channel);
    let list = tokio_stream::once(ask(ListServices(String::new())));
    let mut responses = client.server_reflection_info(list).await?.into_inner();
    let response = responses
        .message()
        .await?
        .and_then(|response| response.message_response);
    let Some(MessageResponse::ListServicesResponse(list)) = response else {
        anyhow::bail!("no list: {response:?}");
    };
    let peer = tokio_stream::once(ask(FileContainingSymbol(PEER_SERVICE.to_owned())));
    let missing = match client.server_reflection_info(peer).await {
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
    Ok((names.collect(), missing))
}

async fn ask_v1alpha(channel: Channel) -> Result<Vec<String>> {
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
        anyhow::bail!("no list: {response:?}");
    };
    Ok(list
        .service
        .into_iter()
        .map(|service| service.name)
        .collect())
}
