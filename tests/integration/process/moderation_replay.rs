//! A restore replays the moderation of an app's backend.

use anyhow::{Result, ensure};
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use serde_json::{Value, json};

use crate::STEP_TIMEOUT;
use crate::backend_api::SHOP;
use crate::backups::restore;
use crate::mock_app_backend::{ApiClient, api_request};
use crate::service_accounts::api_client;

/// The texts of the messages that are deleted.
const ABUSE: [&str; 3] = ["abuse in a group", "abuse in private", "withdrawn spam"];

/// Returns everything that the backend can see of the moderated users and groups.
async fn observe(shop: &ApiClient<'_>) -> Result<Value> {
    let url = shop.0.local.node(1).web_url();
    let get = async |path| api_request(&url, &shop.1, &format!("GET {path}"), &Value::Null).await;
    let mut state = json!({});
    for path in [
        "groups/forum",
        "groups/forum/members",
        "groups/forum/bans",
        "groups/forum/mutes",
        "groups/closed",
        "users/annabel/peers",
        "users/evelyn/peers",
        "accounts/user:latecomer",
        "accounts/spammer",
    ] {
        state[path] = json!(get(path).await?);
    }
    let export = get("users/annabel/export").await?.1.to_string();
    state["abuse"] = json!(ABUSE.map(|text| export.contains(text)));
    Ok(state)
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn restored_cluster_is_as_moderated_as_the_original() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(1).shards(2)).await?;
    let shop = api_client(&cluster, &format!("{SHOP},safety")).await?;
    let users = [
        "annabel", "evelyn", "mallory", "trudy", "stranger", "pardoned",
    ];
    for user in users {
        let name = json!({"name": "Rude"});
        shop.call(1, &format!("PUT users/{user}"), name, 200)
            .await?;
    }
    let mut members = users.map(|user| format!("user:{user}")).to_vec();
    members.push("shop".to_owned());
    for call in ["PUT groups/forum", "PUT groups/closed"] {
        shop.call(1, call, json!({"add": members}), 200).await?;
    }
    shop.call(1, "PUT users/annabel/peers/user:evelyn", Value::Null, 204)
        .await?;
    let mut seqs = Vec::new();
    for (to, text) in ["group:forum", "user:annabel"].into_iter().zip(ABUSE) {
        let message = json!({"id": "1", "to": to, "text": text});
        seqs.push(shop.call(1, "POST messages", message, 200).await?["seq"].take());
    }
    let spam = json!({"id": "1", "to": "user:annabel", "text": ABUSE[2]});
    let spammer = api_client(&cluster, "spammer --scopes send").await?;
    spammer.call(1, "POST messages", spam, 200).await?;
    let wait_for_abuse = async |is_visible: bool| {
        poll_until(STEP_TIMEOUT, "the queue to change", async || {
            let state = observe(&shop).await?;
            Ok((state["abuse"] == json!(ABUSE.map(|_| is_visible))).then_some(state))
        })
        .await
    };
    wait_for_abuse(true).await?;
    let backups = Backups::create(&cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;

    for call in [
        &format!("DELETE groups/forum/messages/{}", seqs[0]),
        &format!("DELETE users/annabel/messages/shop/{}", seqs[1]),
        "PUT groups/forum/bans/user:mallory",
        "PUT groups/forum/bans/user:stranger",
        "PUT groups/forum/bans/user:pardoned",
        "DELETE groups/forum/bans/user:pardoned",
        "PUT groups/forum/mutes/user:evelyn",
        "DELETE users/annabel/peers/user:evelyn",
        "DELETE groups/closed",
    ] {
        shop.call(1, call, Value::Null, 204).await?;
    }
    // The backup does not have this account, and the next is erased before its suspension.
    shop.call(1, "PUT users/latecomer", json!({}), 200).await?;
    for user in ["user:latecomer", "spammer"] {
        shop.call(1, &format!("DELETE accounts/{user}"), Value::Null, 204)
            .await?;
        let withdraw = json!({"withdraw_messages": true});
        shop.call(1, &format!("PUT accounts/{user}/suspension"), withdraw, 204)
            .await?;
    }
    let roles = json!({"user:annabel": "admin"});
    let edit = json!({"remove": ["user:trudy"], "read_only": true, "roles": roles});
    shop.call(1, "PUT groups/forum", edit, 200).await?;
    let profile = json!({"name": "Polite", "avatar": null});
    shop.call(1, "PUT users/evelyn", profile, 200).await?;
    let moderated = wait_for_abuse(false).await?;

    let token = shop.1;
    let log = cluster.directory().join("admin.log");
    std::fs::copy(cluster.local.node(1).data_dir().join("admin.log"), &log)?;
    let text = std::fs::read_to_string(&log)?;
    ensure!(!users.iter().any(|user| text.contains(user)), "{text}");
    let options = ["--replay", &log.to_string_lossy()];
    let report = restore(&mut cluster, &backups, &options).await?.stdout;
    ensure!(
        report.matches("NOT replayed").count() == 1 && report.contains("rename-user"),
        "{report}"
    );
    let shop = ApiClient(&cluster, token);
    poll_until(STEP_TIMEOUT, "the moderation to be replayed", async || {
        Ok((observe(&shop).await? == moderated).then_some(()))
    })
    .await?;
    cluster.finish().await
}
