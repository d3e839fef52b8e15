//! Tests for settings that can be reloaded at runtime, and for settings that are immutable.

use anyhow::{Result, ensure};
use roost_client::{Client, Code, SendOptions};
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// Reloads node 1 with these settings, and waits until its log contains `expected_log`.
async fn reload(cluster: &mut TestCluster, toml: &str, expected_log: &str) -> Result<()> {
    let node = cluster.local.node_mut(1);
    toml.clone_into(&mut node.overrides_mut().toml);
    node.reload()?;
    poll_until(
        STEP_TIMEOUT,
        &format!("{expected_log:?} in the log"),
        async || Ok(cluster.log(1)?.contains(expected_log).then_some(())),
    )
    .await
}

/// Reloaded limits, rates and log filters apply to open sessions, an invalid file has no effect,
/// and the operator is warned about settings that require a restart.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sighup_reloads_settings_atomically() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(1).shards(2), |config| config)?;
    // Clear the environment variables, because they would override the file.
    cluster.local.node_mut(1).overrides_mut().env.clear();
    cluster.restart(1).await?;
    let ann = Client::connect(cluster.client_options(&cluster.add_device(ANN, "phone").await?))?;
    cluster.add_device(BOB, "phone").await?;
    let send_and_get_error = async |to| {
        let response_future = async { ann.send(to, "x", SendOptions::default()).await?.await };
        anyhow::Ok(
            with_timeout(STEP_TIMEOUT, "a response", response_future)
                .await??
                .error
                .map(|error| error.code),
        )
    };
    ensure!(send_and_get_error(BOB).await?.is_none());

    let queue_limit = "[queue]\nentries_max = 1\n";
    reload(
        &mut cluster,
        &format!("{queue_limit}[log]\nfilter = '=,='"),
        "log.filter is not",
    )
    .await?;
    reload(
        &mut cluster,
        &format!("{queue_limit}[cluster]\nshards = 4"),
        "cluster.shards is 4",
    )
    .await?;
    reload(
        &mut cluster,
        &format!("{queue_limit}[cluster]\ntokens = 'secret'"),
        "a wrong type",
    )
    .await?;
    ensure!(
        !cluster.log(1)?.contains("secret"),
        "the log contains a token"
    );
    ensure!(
        send_and_get_error(BOB).await?.is_none(),
        "rejected settings were partially applied"
    );

    let restart_warning = "require a restart to take effect: raft.election_timeout_ms";
    reload(
        &mut cluster,
        &format!("{queue_limit}[raft]\nelection_timeout_ms = 300"),
        restart_warning,
    )
    .await?;
    ensure!(send_and_get_error(BOB).await? == Some(Code::QueueFull));
    let warnings = cluster.admin()?.status().await?.warnings;
    ensure!(
        warnings
            .iter()
            .any(|warning| warning.contains(restart_warning)),
        "{warnings:?}"
    );

    let rate_limit =
        "[session]\nmessages_per_second = 1\n[log]\nfilter = 'info,openraft=off,h2=debug'";
    reload(&mut cluster, rate_limit, "no longer sets queue.entries_max").await?;
    let rate_limit = format!("{rate_limit}\n[queue]\nentries_max = 10000");
    reload(&mut cluster, &rate_limit, "session.messages_per_second").await?;
    poll_until(
        STEP_TIMEOUT,
        "the lower rate limit to take effect",
        async || {
            ensure!(send_and_get_error(BOB).await?.is_none());
            Ok(cluster
                .metric(1, "roost_session_limited_sends_total")
                .await?
                .filter(|sends| *sends > 0.0))
        },
    )
    .await?;
    poll_until(
        STEP_TIMEOUT,
        "the new log filter to take effect",
        async || Ok(cluster.log(1)?.contains("DEBUG").then_some(())),
    )
    .await?;
    ensure!(cluster.admin()?.status().await?.warnings.is_empty());
    cluster.tear_down().await
}

/// A node, whether existing or new, exits with an error if its shard count or replication factor
/// differs from the cluster's, and the new node does not join. Both nodes run once these settings
/// are unset.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn shard_count_and_replication_factor_are_immutable() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(2).shards(2), |config| {
        config.bootstrap_nodes(1)
    })?;
    cluster.restart(1).await?;
    for (node_number, setting, error) in [
        (
            2,
            "shards = 4",
            "cluster.shards is 4, but the cluster has only 2",
        ),
        (
            1,
            "replication_factor = 5",
            "cluster.replication_factor is 5, but",
        ),
    ] {
        ensure!(
            cluster.admin()?.status().await?.nodes.len() == 1,
            "the new node unexpectedly joined the cluster"
        );
        let node = cluster.local.node_mut(node_number);
        if node.is_running() {
            node.kill().await?;
        }
        node.overrides_mut().toml = format!("[cluster]\n{setting}");
        node.start()?;
        ensure!(
            with_timeout(STEP_TIMEOUT, "the node to exit", node.wait())
                .await??
                .code()
                == Some(cli_runner::USAGE)
        );
        ensure!(
            cluster.log(node_number)?.contains(error),
            "{}",
            cluster.log(node_number)?
        );
    }
    for node_number in [1, 2] {
        "[cluster]\nshards = 0\nreplication_factor = 0"
            .clone_into(&mut cluster.local.node_mut(node_number).overrides_mut().toml);
        cluster.restart(node_number).await?;
    }
    cluster.finish().await
}
