//! Administrative calls: their error codes, their token, and their log.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use roost_admin_client::{Admin, AdminError};
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::test_cluster::{Lab, Setup, until};
use roost_client::{Code, Credentials, Refusal};

use crate::{ANN, BOB, LIMIT};

/// Maximum number of devices of one account.
const DEVICES_MAX: usize = 32;

/// The server's refusal of a call.
fn refused<T>(answer: Result<T, AdminError>) -> Result<Refusal> {
    let error = answer.err().context("the call was not refused")?;
    let refusal = error.refusal().cloned();
    refusal.with_context(|| format!("the error is not from a server: {error}"))
}

/// Waits until a node has written another admin token than `old` to its file.
async fn new_token(file: &Path, old: &str) -> Result<String> {
    until(LIMIT, "a new token", async || {
        let token = fs::read_to_string(file)?;
        Ok(Some(token.trim().to_owned()).filter(|token| token != old))
    })
    .await
}

/// Goal: each refused administrative call has a stable code and says whether a retry makes sense, as in a session. Method:
/// one node of three alone, which cannot serve yet; then all nodes, and a call for each code.
#[tokio::test]
async fn each_refusal_has_its_code() -> Result<()> {
    let mut lab = Lab::prepare(Setup::nodes(3).shards(4).alone(), |config| config)?;
    lab.cluster.node_mut(1).start()?;
    let waits = Admin::new(vec![lab.cluster.node(1).admin_url()], "any")?;
    let refusal = until(LIMIT, "a node without a cluster", async || {
        let refusal = refused(waits.status().await)?;
        // Until the node listens, the client library must report the error itself.
        let answered = refusal.message.contains("waits for its cluster");
        Ok(answered.then_some(refusal))
    });
    let refusal = refusal.await?;
    ensure!(
        refusal.code == Code::Unavailable && refusal.retryable,
        "{refusal:?}"
    );

    for k in [2, 3] {
        lab.cluster.node_mut(k).start()?;
    }
    lab.cluster.wait_ready().await?;
    let admin = lab.admin()?;
    let stranger = Admin::new(lab.cluster.admin_urls(), "wrong")?;
    let add =
        async |user: &str, name: &str| admin.add_device(user, name, Credentials::draw_key()).await;
    add(ANN, "phone").await?;
    for number in 1..DEVICES_MAX {
        add(ANN, &format!("tablet-{number}")).await?;
    }
    let final_ones = [
        (Code::Unauthenticated, refused(stranger.status().await)?),
        (Code::AlreadyExists, refused(add(ANN, "phone").await)?),
        (Code::TooManyDevices, refused(add(ANN, "laptop").await)?),
        (Code::Invalid, refused(add("Ann", "phone").await)?),
        (Code::NotFound, refused(admin.remove_account(BOB).await)?),
    ];
    for (code, refusal) in final_ones {
        ensure!(
            refusal.code == code && !refusal.retryable && !refusal.message.is_empty(),
            "{refusal:?} instead of {code:?}"
        );
    }
    lab.pass().await
}

/// Goal: a leaked token ends on all nodes, also on one that was away, and its thief does not learn the new one. The log shows what was done
/// with it, and that it was tried again.
#[tokio::test]
async fn the_admin_token_is_changed_on_all_nodes() -> Result<()> {
    let mut lab = Lab::start(Setup::nodes(3).shards(2)).await?;
    let leaked = lab.cluster.admin_token()?;
    let roost =
        Cli::new(&lab.cluster, lab.directory())?.admin_through(lab.cluster.node(1).admin_url());
    roost
        .run(&["account", "add", ANN, "--device", "phone"])
        .await?
        .expect(cli::OK)?;
    lab.kill(3).await?;
    let changed = roost
        .run(&["admin-token", "change"])
        .await?
        .expect(cli::OK)?;
    lab.restart(3).await?;
    for node in lab.cluster.nodes() {
        let token = new_token(&node.admin_token_file(), &leaked).await?;
        ensure!(!changed.stdout.contains(&token));
        Admin::new(vec![node.admin_url()], &token)?.status().await?;
        let thief = Admin::new(vec![node.admin_url()], &leaked)?;
        ensure!(refused(thief.status().await)?.code == Code::Unauthenticated);
    }

    let listed = roost
        .run(&["account", "list", "--log-names"])
        .await?
        .expect(cli::OK)?
        .stdout;
    let log = fs::read_to_string(lab.cluster.node(1).data_dir().join("admin.log"))?;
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
                "refused",
                "list-accounts"
            ],
        "{log}"
    );
    let name = lines[0]["account"].as_str().context("no account")?;
    ensure!(
        listed.contains(&format!("{ANN} {name} ")),
        "{name} in {listed}"
    );
    lab.pass().await
}

/// Goal: a recovery of "meta" does not bring back a token that was ended. Method: four nodes. The leader of "meta" dies, the token is
/// changed, and the other two replicas are lost. The fourth node, which has no replica, recovers the shard from the former leader.
#[tokio::test]
async fn a_recovery_does_not_bring_back_an_ended_token() -> Result<()> {
    let mut lab = Lab::start(Setup::nodes(4).shards(1).alone()).await?;
    let holders = until(LIMIT, "a leader of meta", async || {
        Ok(lab.holders_of_meta().await.ok())
    });
    let holders = holders.await?;
    let [stale, second, third] = holders[..] else {
        bail!("meta is on {holders:?}");
    };
    let witness = (1..=4).find(|k| !holders.contains(k));
    let witness = lab.cluster.node(witness.context("no fourth node")?);
    let (url, file) = (witness.admin_url(), witness.admin_token_file());
    let roost = Cli::new(&lab.cluster, lab.directory())?
        .admin_through(&url)
        .token(Some(file.clone()));
    let leaked = lab.cluster.admin_token()?;

    lab.kill(stale).await?;
    let change = roost.run(&["admin-token", "change"]).await?;
    change.expect(cli::OK)?;
    let token = new_token(&file, &leaked).await?;
    lab.kill(second).await?;
    lab.kill(third).await?;
    lab.cluster.node_mut(stale).start()?;

    let lost = format!("node-{second},node-{third}");
    let recover = ["shard", "recover", "all", "--lost", &lost];
    until(LIMIT, "a recovery", async || {
        let words = [&recover[..], &["--accept-data-loss"]].concat();
        Ok((roost.run(&words).await?.code == cli::OK).then_some(()))
    })
    .await?;
    for url in [url, lab.cluster.node(stale).admin_url()] {
        // Only a node that has the recovered state tells of the recovery.
        let admin = Admin::new(vec![url.clone()], &token)?;
        until(LIMIT, "the recovered state, by the new token", async || {
            let status = admin.status().await.ok();
            Ok(status.filter(|status| !status.recoveries.is_empty()))
        })
        .await?;
        let thief = Admin::new(vec![url], &leaked)?;
        ensure!(refused(thief.status().await)?.code == Code::Unauthenticated);
    }
    lab.pass().await
}
