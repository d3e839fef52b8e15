//! Three-node NATS JetStream cluster with one file-backed stream. The stream has three replicas and
//! syncs before acknowledging.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use roost_dev_cluster::free_base_port;
use tokio::process::Command;
use tokio::time::Instant;

use super::system::{POLL_INTERVAL, READY_TIMEOUT, System};
use crate::progress;
use crate::wire::NatsClient;

const NODES: u16 = 3;
/// First 2.x minor version that can sync before acknowledging.
const MINOR_VERSION_MIN: u32 = 10;

/// Whether the installed version is too old to sync before acknowledging. If so, JetStream is
/// skipped, because its guarantee would be weaker than Roost's.
pub(super) fn is_too_old() -> bool {
    let output = std::process::Command::new("nats-server")
        .arg("--version")
        .output();
    // If the version query fails, the cause is reported later, when the server is started.
    let is_old = output.is_ok_and(|response| {
        let version = String::from_utf8_lossy(&response.stdout).into_owned();
        let minor = version
            .split_once("v2.")
            .and_then(|(_, rest)| rest.split('.').next());
        minor.is_some_and(|minor| {
            minor
                .parse()
                .is_ok_and(|minor: u32| minor < MINOR_VERSION_MIN)
        })
    });
    if is_old {
        progress::log(
            "offline-accept",
            "skipping JetStream: nats-server 2.10 or later is required",
        );
    }
    is_old
}

pub(super) async fn start(directory: &Path) -> Result<System> {
    let mut system = System::new(directory)?;
    let base_port = free_base_port(NODES)?;
    let routes: Vec<String> = (1..=NODES)
        .map(|node_number| format!("nats-route://127.0.0.1:{}", base_port + 100 + node_number))
        .collect();
    for node_number in 1..=NODES {
        let store = system.directory.join(format!("store-{node_number}"));
        let config = system.directory.join(format!("node-{node_number}.conf"));
        let text = format!(
            "server_name: node-{node_number}\nlisten: 127.0.0.1:{}\njetstream {{ store_dir: \
             \"{}\", sync_interval: always }}\ncluster {{ name: bench, listen: 127.0.0.1:{}, \
             routes: [{}] }}\n",
            base_port + node_number,
            store.display(),
            base_port + 100 + node_number,
            routes.join(", ")
        );
        fs::write(&config, text)?;
        let mut command = Command::new("nats-server");
        system.spawn(
            &format!("node-{node_number}"),
            command.arg("-c").arg(&config),
        )?;
        system
            .servers
            .push(format!("127.0.0.1:{}", base_port + node_number));
    }
    system.wait_listening().await?;
    create_stream(&system.servers[0]).await?;
    Ok(system)
}

/// Creates the stream, retrying because JetStream rejects the request until its nodes have
/// discovered each other.
async fn create_stream(server: &str) -> Result<()> {
    const STREAM: &[u8] = b"{\"name\":\"queues\",\"subjects\":[\"q.*\"],\"retention\":\"limits\",\
        \"storage\":\"file\",\"num_replicas\":3}";
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut last_response = Bytes::new();
    while Instant::now() < deadline {
        let mut nats = NatsClient::open(server, 0).await?;
        let request = nats.request("$JS.API.STREAM.CREATE.queues", STREAM);
        if let Ok(response) = tokio::time::timeout(Duration::from_secs(2), request).await {
            last_response = response?;
            let text = String::from_utf8_lossy(&last_response);
            if !text.contains("\"error\"") {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!(
        "failed to create the stream: {}",
        String::from_utf8_lossy(&last_response)
    )
}
