//! Admin API: error codes, the admin token, and the audit log.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use roost_admin_client::{Admin, AdminError};
use roost_client::{Code, Credentials, ServerError};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// Maximum number of devices per account.
const DEVICES_MAX: usize = 32;

/// Returns the server's error for a call that must be rejected.
fn expect_rejection<T>(response: Result<T, AdminError>) -> Result<ServerError> {
    let error = response.err().context("the call was not rejected")?;
    let rejection = error.server_error().cloned();
    rejection.with_context(|| format!("the error did not come from a server: {error}"))
}

/// Waits until a node has written an admin token other than `old_token` to its token file.
async fn wait_for_new_token(file: &Path, old_token: &str) -> Result<String> {
    poll_until(STEP_TIMEOUT, "a new token", async || {
        let token = fs::read_to_string(file)?;
        Ok(Some(token.trim().to_owned()).filter(|token| token != old_token))
    })
    .await
}

/// Each rejected admin call has a stable code and reports whether it is retryable, just like errors
/// in a session. The test first starts one of three nodes, which cannot serve requests on its own,
/// then starts the others and triggers each code.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn each_rejection_has_a_stable_code() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(4), |config| config)?;
    cluster.local.node_mut(1).start()?;
    let early_admin = Admin::new(vec![cluster.local.node(1).admin_url()], "any")?;
    let rejection = poll_until(
        STEP_TIMEOUT,
        "the node to report that it is waiting for its cluster",
        async || {
            let rejection = expect_rejection(early_admin.status().await)?;
            // Until the node is listening, the error comes from the client library.
            let is_from_node = rejection.message.contains("is waiting for its cluster");
            Ok(is_from_node.then_some(rejection))
        },
    );
    let rejection = rejection.await?;
    ensure!(
        rejection.code == Code::Unavailable && rejection.retryable,
        "{rejection:?}"
    );

    for node in [2, 3] {
        cluster.local.node_mut(node).start()?;
    }
    cluster.local.wait_ready().await?;
    let admin = cluster.admin()?;
    let unauthenticated_admin = Admin::new(cluster.local.admin_urls(), "wrong")?;
    let add = async |user: &str, name: &str| {
        admin
            .add_device(user, name, Credentials::generate_key())
            .await
    };
    add(ANN, "phone").await?;
    for number in 1..DEVICES_MAX {
        add(ANN, &format!("tablet-{number}")).await?;
    }
    let permanent_errors = [
        (
            Code::Unauthenticated,
            expect_rejection(unauthenticated_admin.status().await)?,
        ),
        (
            Code::AlreadyExists,
            expect_rejection(add(ANN, "phone").await)?,
        ),
        (
            Code::TooManyDevices,
            expect_rejection(add(ANN, "laptop").await)?,
        ),
        (Code::Invalid, expect_rejection(add("Ann", "phone").await)?),
        (
            Code::NotFound,
            expect_rejection(admin.remove_account(BOB).await)?,
        ),
    ];
    for (code, rejection) in permanent_errors {
        ensure!(
            rejection.code == code && !rejection.retryable && !rejection.message.is_empty(),
            "expected {code:?}, got {rejection:?}"
        );
    }
    cluster.finish().await
}

/// A leaked token is revoked on all nodes, including one that was down, and the attacker does not
/// learn the new token. The audit log shows how the leaked token was used, and that it was tried
/// again after the rotation.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn admin_token_rotation_reaches_all_nodes() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(2)).await?;
    let leaked_token = cluster.local.admin_token()?;
    let roost = Cli::new(&cluster.local, cluster.directory())?
        .with_admin_server(cluster.local.node(1).admin_url());
    roost
        .run(&["account", "add", ANN, "--device", "phone"])
        .await?
        .expect(cli_runner::OK)?;
    cluster.kill(3).await?;
    let output = roost
        .run(&["admin-token", "change"])
        .await?
        .expect(cli_runner::OK)?;
    cluster.restart(3).await?;
    for node in cluster.local.nodes() {
        let token = wait_for_new_token(&node.admin_token_file(), &leaked_token).await?;
        ensure!(!output.stdout.contains(&token));
        Admin::new(vec![node.admin_url()], &token)?.status().await?;
        let attacker = Admin::new(vec![node.admin_url()], &leaked_token)?;
        ensure!(expect_rejection(attacker.status().await)?.code == Code::Unauthenticated);
    }

    let listing = roost
        .run(&["account", "list", "--log-names"])
        .await?
        .expect(cli_runner::OK)?
        .stdout;
    let log = fs::read_to_string(cluster.local.node(1).data_dir().join("admin.log"))?;
    let lines = log.lines().map(serde_json::from_str);
    let lines: Vec<serde_json::Value> = lines.collect::<Result<_, _>>()?;
    let mut commands: Vec<_> = lines
        .iter()
        .filter_map(|line| line["command"].as_str())
        .collect();
    // Calls are retried while shards elect leaders.
    commands.dedup();
    ensure!(
        commands
            == [
                "add-device",
                "change-admin-token",
                "rejected",
                "list-accounts"
            ],
        "{log}"
    );
    let name = lines[0]["account"]
        .as_str()
        .context("the audit log entry has no account field")?;
    ensure!(
        listing.contains(&format!("{ANN} {name} ")),
        "{name} not found in {listing}"
    );
    cluster.finish().await
}

/// Recovering the meta shard does not reinstate a revoked token.
///
/// The meta leader is killed, the token is rotated, and the other two replicas are lost. A fourth
/// node, which does not hold a meta replica, recovers the shard from the former leader's stale
/// replica.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn recovery_does_not_reinstate_a_revoked_token() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(4).shards(1)).await?;
    let meta_nodes = poll_until(
        STEP_TIMEOUT,
        "the meta shard to elect a leader",
        async || Ok(cluster.meta_replica_nodes().await.ok()),
    );
    let meta_nodes = meta_nodes.await?;
    let [stale_node, second, third] = meta_nodes[..] else {
        bail!("expected the meta shard on three nodes, found {meta_nodes:?}");
    };
    let fourth = (1..=4).find(|node| !meta_nodes.contains(node));
    let fourth = cluster
        .local
        .node(fourth.context("every node holds a meta replica")?);
    let url = fourth.admin_url();
    let file = fourth.admin_token_file();
    let roost = Cli::new(&cluster.local, cluster.directory())?
        .with_admin_server(&url)
        .token(Some(file.clone()));
    let leaked_token = cluster.local.admin_token()?;

    cluster.kill(stale_node).await?;
    let change = roost.run(&["admin-token", "change"]).await?;
    change.expect(cli_runner::OK)?;
    let token = wait_for_new_token(&file, &leaked_token).await?;
    cluster.kill(second).await?;
    cluster.kill(third).await?;
    cluster.local.node_mut(stale_node).start()?;

    let lost = format!("node-{second},node-{third}");
    let recover = ["shard", "recover", "all", "--lost", &lost];
    poll_until(STEP_TIMEOUT, "the shard recovery to succeed", async || {
        let args = [&recover[..], &["--accept-data-loss"]].concat();
        Ok((roost.run(&args).await?.code == cli_runner::OK).then_some(()))
    })
    .await?;
    for url in [url, cluster.local.node(stale_node).admin_url()] {
        // Only a node that has the recovered state reports the recovery.
        let admin = Admin::new(vec![url.clone()], &token)?;
        poll_until(
            STEP_TIMEOUT,
            "the node to report the recovery when queried with the new token",
            async || {
                let status = admin.status().await.ok();
                Ok(status.filter(|status| !status.recoveries.is_empty()))
            },
        )
        .await?;
        let attacker = Admin::new(vec![url], &leaked_token)?;
        ensure!(expect_rejection(attacker.status().await)?.code == Code::Unauthenticated);
    }
    cluster.finish().await
}
