//! Tests for a simultaneous power loss on all nodes: every accepted message must already be on
//! disk.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_client::Credentials;
use roost_dev_cluster::Config;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster};

use crate::loop_device_fixture::{Disk, power_off};

const ANN: &str = "+15550001";
const USERS: [&str; 2] = ["+15550002", "+15550003"];
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of messages accepted before the power loss. More are in flight at that point.
const ACCEPTED_BEFORE_LOSS: usize = 1_000;
const PIPELINE_DEPTH: usize = 64;
/// Library that turns every sync into a no-op (Debian's `eatmydata`).
const LIBEATMYDATA: &str = "/usr/lib/x86_64-linux-gnu/libeatmydata.so";

/// A cluster with a separate disk for each node.
struct Fixture {
    cluster: TestCluster,
    disks: Vec<Disk>,
}

async fn start_fixture(configure: impl FnOnce(Config) -> Config) -> Result<Fixture> {
    // These small file systems hold only node data, so they need no reserve.
    let setup = Setup::nodes(3).toml("[storage]\ndisk_reserve_percent = 0\n");
    let cluster = TestCluster::prepare(setup, configure)?;
    let disks = cluster
        .local
        .nodes()
        .iter()
        .map(|node| {
            let image = cluster.directory().join(format!("{}.ext4", node.name()));
            Disk::create(image, node.data_dir())
        })
        .collect::<Result<Vec<_>>>()?;
    let mut fixture = Fixture { cluster, disks };
    fixture.cluster.local.start_all()?;
    fixture.cluster.local.wait_ready().await?;
    Ok(fixture)
}

impl Fixture {
    /// Sends until enough messages are accepted, then immediately cuts power to all three nodes and
    /// restores it.
    async fn lose_power_under_load(&mut self) -> Result<Vec<Credentials>> {
        let cluster = &mut self.cluster;
        let ann = cluster.add_device(ANN, "phone").await?;
        let mut offline_devices = Vec::new();
        for user in USERS {
            offline_devices.push(cluster.add_device(user, "phone").await?);
        }
        let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
        let mut in_flight = FuturesUnordered::new();
        let mut sent = 0;
        let mut accepted = 0;
        while accepted < ACCEPTED_BEFORE_LOSS {
            while in_flight.len() < PIPELINE_DEPTH {
                sent += 1;
                let body = format!("message {sent} {}", "x".repeat(100));
                let to = USERS[sent % USERS.len()];
                let pending = sender.send(to, &format!("m-{sent}"), body, None).await?;
                in_flight.push(sender.wait_for_response(pending, STEP_TIMEOUT));
            }
            let response = in_flight
                .next()
                .await
                .context("no message is in flight")??;
            ensure!(response.is_accepted(), "{response:?}");
            accepted += 1;
            if accepted == ACCEPTED_BEFORE_LOSS - PIPELINE_DEPTH {
                for disk in &self.disks {
                    disk.write_canary()?;
                }
            }
        }
        cluster.record_fault("power loss on all nodes");
        power_off(&self.disks)?;
        cluster.local.kill_all().await?;
        for disk in &self.disks {
            disk.power_on()?;
        }
        Ok(offline_devices)
    }

    async fn restart_and_verify(&mut self, offline_devices: &[Credentials]) -> Result<()> {
        let cluster = &mut self.cluster;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        for device in offline_devices {
            let queued_count = cluster.queued_entries(&device.user).await? as usize;
            let listener =
                RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
            listener.receive(queued_count, STEP_TIMEOUT).await?;
            record_drained(&cluster.history, device);
        }
        cluster.check()
    }

    fn has_corrupt_store(&self) -> Result<bool> {
        for node in self.cluster.local.nodes() {
            if self.cluster.log(node.number())?.contains("corrupt") {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// An *accepted* message is on stable storage on a majority of nodes. Messages are pipelined to two
/// offline users. Right after the 1,000th is accepted, all three file systems shut down without
/// flushing their journals. Each file system must lose a file that was never synced, yet every
/// accepted message must be delivered.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn accepted_messages_survive_power_loss_on_all_nodes() -> Result<()> {
    let mut fixture = start_fixture(|config| config).await?;
    let offline_devices = fixture.lose_power_under_load().await?;
    fixture.restart_and_verify(&offline_devices).await?;
    let Fixture { cluster, disks } = fixture;
    drop(disks);
    cluster.finish().await
}

/// Negative control for the test above: with syncs disabled, either messages are lost or the
/// cluster fails to start.
#[tokio::test]
#[ignore = "run as root with `cargo xtask test process`"]
async fn power_loss_is_detected_with_syncs_disabled() -> Result<()> {
    ensure!(
        std::path::Path::new(LIBEATMYDATA).exists(),
        "{LIBEATMYDATA} is required: apt-get install libeatmydata1"
    );
    let mut fixture = start_fixture(|config| {
        (1..=3).fold(config, |config, node_number| {
            let mut overrides = roost_dev_cluster::Overrides::default();
            overrides
                .env
                .insert("LD_PRELOAD".into(), LIBEATMYDATA.into());
            config.node(node_number, overrides)
        })
    })
    .await?;
    let offline_devices = fixture.lose_power_under_load().await?;
    let Err(failure) = fixture.restart_and_verify(&offline_devices).await else {
        bail!(
            "no message was lost even with syncs disabled, so the power loss test proves nothing"
        );
    };
    let failure = format!("{failure:#}");
    // Accounts are as durable as messages, so they can be lost too. Any other failure is a bug in
    // the test.
    let loss_symptoms = ["contract violations", "is not among the accounts"];
    ensure!(
        loss_symptoms
            .iter()
            .any(|symptom| failure.contains(symptom))
            || fixture.has_corrupt_store()?,
        "neither the history nor a node's log shows the loss: {failure}"
    );
    println!("data loss detected with syncs disabled, as expected: {failure}");
    let Fixture { cluster, disks } = fixture;
    drop(disks);
    cluster.tear_down().await
}
