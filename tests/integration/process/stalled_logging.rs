//! Tests for node behavior when the log collector stalls.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

use anyhow::{Result, ensure};
use roost_client::{Client, SendOptions};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// A node whose stdout and stderr go to a full pipe still starts, accepts messages, and counts
/// dropped log lines. It can also exit, even if it has an error message to print.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn stalled_log_blocks_neither_messages_nor_exit() -> Result<()> {
    let setup = Setup::nodes(1).shards(1).toml("[log]\nfilter = 'trace'");
    let mut cluster = TestCluster::prepare(setup, |config| config)?;
    let node = cluster.local.node(1);
    fs::create_dir_all(node.data_dir())?;
    mkfifoat(CWD, node.log_file(), Mode::RUSR | Mode::WUSR)?;
    let mut pipe = File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
        .open(node.log_file())?;
    while pipe.write(b"\n").is_ok() {}

    // Poll readiness directly, because the test cluster would block on the pipe when it reports an
    // error.
    cluster.local.node_mut(1).start()?;
    poll_until(STEP_TIMEOUT, "the node to become ready", async || {
        let response = cluster.local.node(1).get("/readyz").await;
        Ok(response.ok().filter(|response| response.status == 200))
    })
    .await?;
    let ann = Client::connect(cluster.client_options(&cluster.add_device(ANN, "phone").await?))?;
    cluster.add_device(BOB, "phone").await?;
    let send = async || {
        let response_future = async { ann.send(BOB, "x", SendOptions::default()).await?.await };
        ensure!(
            with_timeout(STEP_TIMEOUT, "a response", response_future)
                .await??
                .error
                .is_none()
        );
        Ok(())
    };
    poll_until(STEP_TIMEOUT, "log lines to be dropped", async || {
        for _ in 0..10 {
            send().await?;
        }
        let dropped = cluster
            .metric(1, "roost_node_dropped_log_lines_total")
            .await?;
        Ok(dropped.filter(|lines| *lines > 0.0))
    })
    .await?;
    send().await?;

    let node = cluster.local.node_mut(1);
    let status = node.terminate(STEP_TIMEOUT).await?;
    ensure!(status.success(), "{status}");
    node.overrides_mut().toml = "[cluster]\nshards = 2".to_owned();
    node.start()?;
    ensure!(
        !with_timeout(STEP_TIMEOUT, "the node to exit", node.wait())
            .await??
            .success()
    );
    cluster.tear_down().await
}
