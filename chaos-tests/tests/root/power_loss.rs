//! Power loss of all nodes at once: every accepted message was on the disk.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster};
use roost_client::Credentials;
use roost_local::Config;

use crate::loop_device::{Disk, power_off};

const ANN: &str = "+15550001";
const USERS: [&str; 2] = ["+15550002", "+15550003"];
const LIMIT: Duration = Duration::from_secs(60);
/// Number of accepted messages before the power loss, with more in flight.
const ACCEPTED: usize = 1_000;
const PIPELINE: usize = 64;
/// A library that makes every sync do nothing (Debian's `eatmydata`).
const NO_SYNC: &str = "/usr/lib/x86_64-linux-gnu/libeatmydata.so";

/// A cluster with a separate disk for each node.
struct Stage {
    cluster: TestCluster,
    disks: Vec<Disk>,
}

async fn stage(adapt: impl FnOnce(Config) -> Config) -> Result<Stage> {
    // The small file systems hold only the nodes' data, so they need no reserve.
    let setup = Setup::nodes(3)
        .alone()
        .toml("[storage]\ndisk_reserve_percent = 0\n");
    let cluster = TestCluster::prepare(setup, adapt)?;
    let disks = cluster
        .local
        .nodes()
        .iter()
        .map(|node| {
            let image = cluster.directory().join(format!("{}.ext4", node.name()));
            Disk::create(image, node.data_dir())
        })
        .collect::<Result<Vec<_>>>()?;
    let mut stage = Stage { cluster, disks };
    stage.cluster.local.start_all()?;
    stage.cluster.local.wait_ready().await?;
    Ok(stage)
}

impl Stage {
    /// Sends until enough messages are accepted, cuts the power of all three nodes at that moment, and restores it.
    async fn lose_power_under_load(&mut self) -> Result<Vec<Credentials>> {
        let cluster = &mut self.cluster;
        let ann = cluster.add_device(ANN, "phone").await?;
        let mut offline = Vec::new();
        for user in USERS {
            offline.push(cluster.add_device(user, "phone").await?);
        }
        let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
        let mut under_way = FuturesUnordered::new();
        let (mut sent, mut accepted) = (0, 0);
        while accepted < ACCEPTED {
            while under_way.len() < PIPELINE {
                sent += 1;
                let body = format!("message {sent} {}", "x".repeat(100));
                let to = USERS[sent % USERS.len()];
                let pending = sender.send(to, &format!("m-{sent}"), body, None).await?;
                under_way.push(sender.answer(pending, LIMIT));
            }
            let response = under_way
                .next()
                .await
                .context("no message is in flight")??;
            ensure!(response.is_accepted(), "{response:?}");
            accepted += 1;
            if accepted == ACCEPTED - PIPELINE {
                for disk in &self.disks {
                    disk.write_canary()?;
                }
            }
        }
        cluster.fault("power loss of all");
        power_off(&self.disks)?;
        cluster.local.kill_all().await?;
        for disk in &self.disks {
            disk.power_on()?;
        }
        Ok(offline)
    }

    async fn start_and_listen(&mut self, offline: &[Credentials]) -> Result<()> {
        let cluster = &mut self.cluster;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        for device in offline {
            let queued = cluster.queued_entries(&device.user).await? as usize;
            let listener = Witness::listen(&cluster.history, cluster.anywhere(device), None)?;
            listener.receive(queued, LIMIT).await?;
            drained(&cluster.history, device);
        }
        cluster.check()
    }

    fn a_node_rejects_its_store(&self) -> Result<bool> {
        for node in self.cluster.local.nodes() {
            if self.cluster.log(node.number())?.contains("damaged") {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Goal: *accepted* means on stable storage on a majority. Method: a pipeline of messages to two offline users. Right after
/// the thousandth *accepted*, all three file systems are shut down without a flush of their journals. A file that was never
/// synced must be gone from each, and every accepted message must arrive.
#[tokio::test]
async fn nothing_accepted_is_lost_with_the_power_of_all_nodes() -> Result<()> {
    let mut stage = stage(|config| config).await?;
    let offline = stage.lose_power_under_load().await?;
    stage.start_and_listen(&offline).await?;
    let Stage { cluster, disks } = stage;
    drop(disks);
    cluster.pass().await
}

/// Goal: the test above can fail. Method: the same with nodes whose syncs do nothing. Either messages must be missing, or
/// the cluster must not start.
#[tokio::test]
async fn without_syncs_power_loss_is_noticed() -> Result<()> {
    ensure!(
        std::path::Path::new(NO_SYNC).exists() || install_no_sync(),
        "{NO_SYNC} is needed: apt-get install libeatmydata1"
    );
    let mut stage = stage(|config| {
        (1..=3).fold(config, |config, k| {
            let mut overrides = roost_local::Overrides::default();
            overrides.env.insert("LD_PRELOAD".into(), NO_SYNC.into());
            config.node(k, overrides)
        })
    })
    .await?;
    let offline = stage.lose_power_under_load().await?;
    let Err(noticed) = stage.start_and_listen(&offline).await else {
        bail!(
            "no message was lost although no data was synced, so the test of power loss proves nothing"
        );
    };
    let noticed = format!("{noticed:#}");
    // Accounts are as durable as messages. Any other failure would be an error in the test.
    let lost = ["violations of the contract", "is not among the accounts"];
    ensure!(
        lost.iter().any(|loss| noticed.contains(loss)) || stage.a_node_rejects_its_store()?,
        "neither the history nor a node shows the loss: {noticed}"
    );
    println!("without syncs the loss was noticed, as it should be: {noticed}");
    let Stage { cluster, disks } = stage;
    drop(disks);
    cluster.forget().await
}

fn install_no_sync() -> bool {
    let mut apt = std::process::Command::new("apt-get");
    apt.args([
        "install",
        "-y",
        "-q",
        "--no-install-recommends",
        "libeatmydata1",
    ]);
    apt.output().is_ok_and(|output| output.status.success())
}
