//! Administrative calls: their error codes, their token, and their log.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use roost_admin_client::{Admin, AdminError};
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until};
use roost_client::{Code, Credentials, ServerError};

use crate::{ANN, BOB, LIMIT};

/// Maximum number of devices of one account.
const DEVICES_MAX: usize = 32;

/// The server's rejection of a call.
fn rejected<T>(response: Result<T, AdminError>) -> Result<ServerError> {
    let error = response.err().context("the call was not rejected")?;
    let rejection = error.rejection().cloned();
    rejection.with_context(|| format!("the error is not from a server: {error}"))
}

/// Waits until a node has written another admin token than `old` to its file.
async fn new_token(file: &Path, old: &str) -> Result<String> {
    until(LIMIT, "a new token", async || {
        let token = fs::read_to_string(file)?;
        Ok(Some(token.trim().to_owned()).filter(|token| token != old))
    })
    .await
}

/// Goal: each rejected administrative call has a stable code and says whether a retry makes sense, as in a session. Method:
/// one node of three alone, which cannot serve yet; then all nodes, and a call for each code.
#[tokio::test]
async fn each_rejection_has_its_code() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(4).alone(), |config| config)?;
    cluster.local.node_mut(1).start()?;
    let waits = Admin::new(vec![cluster.local.node(1).admin_url()], "any")?;
    let rejection = until(LIMIT, "a node without a cluster", async || {
        let rejection = rejected(waits.status().await)?;
        // Until the node listens, the client library must report the error itself.
        let answered = rejection.message.contains("waits for its cluster");
        Ok(answered.then_some(rejection))
    });
    let rejection = rejection.await?;
    ensure!(
        rejection.code == Code::Unavailable && rejection.retryable,
        "{rejection:?}"
    );

    for k in [2, 3] {
        cluster.local.node_mut(k).start()?;
    }
    cluster.local.wait_ready().await?;
    let admin = cluster.admin()?;
    let stranger = Admin::new(cluster.local.admin_urls(), "wrong")?;
    let add =
        async |user: &str, name: &str| admin.add_device(user, name, Credentials::draw_key()).await;
    add(ANN, "phone").await?;
    for number in 1..DEVICES_MAX {
        add(ANN, &format!("tablet-{number}")).await?;
    }
    let final_ones = [
        (Code::Unauthenticated, rejected(stranger.status().await)?),
        (Code::AlreadyExists, rejected(add(ANN, "phone").await)?),
        (Code::TooManyDevices, rejected(add(ANN, "laptop").await)?),
        (Code::Invalid, rejected(add("Ann", "phone").await)?),
        (Code::NotFound, rejected(admin.remove_account(BOB).await)?),
    ];
    for (code, rejection) in final_ones {
        ensure!(
            rejection.code == code && !rejection.retryable && !rejection.message.is_empty(),
            "{rejection:?} instead of {code:?}"
        );
    }
    cluster.pass().await
}

/// Goal: a leaked token ends on all nodes, also on one that was away, and its thief does not learn the new one. The log shows what was done
/// with it, and that it was tried again.
#[tokio::test]
async fn the_admin_token_is_changed_on_all_nodes() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(2)).await?;
    let leaked = cluster.local.admin_token()?;
    let roost = Cli::new(&cluster.local, cluster.directory())?
        .admin_through(cluster.local.node(1).admin_url());
    roost
        .run(&["account", "add", ANN, "--device", "phone"])
        .await?
        .expect(cli::OK)?;
    cluster.kill(3).await?;
    let changed = roost
        .run(&["admin-token", "change"])
        .await?
        .expect(cli::OK)?;
    cluster.restart(3).await?;
    for node in cluster.local.nodes() {
        let token = new_token(&node.admin_token_file(), &leaked).await?;
        ensure!(!changed.stdout.contains(&token));
        Admin::new(vec![node.admin_url()], &token)?.status().await?;
        let thief = Admin::new(vec![node.admin_url()], &leaked)?;
        ensure!(rejected(thief.status().await)?.code == Code::Unauthenticated);
    }

    let listed = roost
        .run(&["account", "list", "--log-names"])
        .await?
        .expect(cli::OK)?
        .stdout;
    let log = fs::read_to_string(cluster.local.node(1).data_dir().join("admin.log"))?;
    let lines = log.lines().map(serde_json::from_str);
    let lines: Vec<serde_json::Value> = lines.collect::<Result<_, _>>()?;
    let mut commands: Vec<_> = lines
        .iter()
        .filter_map(|line| line["command"].as_str())
        .collect();
    // A call is repeated while shards elect leaders.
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
    let name = lines[0]["account"].as_str().context("no account")?;
    ensure!(
        listed.contains(&format!("{ANN} {name} ")),
        "{name} in {listed}"
    );
    cluster.pass().await
}

/// Goal: a recovery of "meta" does not bring back a token that was ended. Method: four nodes. The leader of "meta" dies, the token is
/// changed, and the other two replicas are lost. The fourth node, which has no replica, recovers the shard from the former leader.
#[tokio::test]
async fn a_recovery_does_not_bring_back_an_ended_token() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(4).shards(1).alone()).await?;
    let holders = until(LIMIT, "a leader of meta", async || {
        Ok(cluster.holders_of_meta().await.ok())
    });
    let holders = holders.await?;
    let [stale, second, third] = holders[..] else {
        bail!("meta is on {holders:?}");
    };
    let witness = (1..=4).find(|k| !holders.contains(k));
    let witness = cluster.local.node(witness.context("no fourth node")?);
    let (url, file) = (witness.admin_url(), witness.admin_token_file());
    let roost = Cli::new(&cluster.local, cluster.directory())?
        .admin_through(&url)
        .token(Some(file.clone()));
    let leaked = cluster.local.admin_token()?;

    cluster.kill(stale).await?;
    let change = roost.run(&["admin-token", "change"]).await?;
    change.expect(cli::OK)?;
    let token = new_token(&file, &leaked).await?;
    cluster.kill(second).await?;
    cluster.kill(third).await?;
    cluster.local.node_mut(stale).start()?;

    let lost = format!("node-{second},node-{third}");
    let recover = ["shard", "recover", "all", "--lost", &lost];
    until(LIMIT, "a recovery", async || {
        let words = [&recover[..], &["--accept-data-loss"]].concat();
        Ok((roost.run(&words).await?.code == cli::OK).then_some(()))
    })
    .await?;
    for url in [url, cluster.local.node(stale).admin_url()] {
        // Only a node that has the recovered state tells of the recovery.
        let admin = Admin::new(vec![url.clone()], &token)?;
        until(LIMIT, "the recovered state, by the new token", async || {
            let status = admin.status().await.ok();
            Ok(status.filter(|status| !status.recoveries.is_empty()))
        })
        .await?;
        let thief = Admin::new(vec![url], &leaked)?;
        ensure!(rejected(thief.status().await)?.code == Code::Unauthenticated);
    }
    cluster.pass().await
}
