//! Tests for the scopes and the crash safety of the HTTP API in `docs/build/backend-api.md`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_client::Accounts;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use serde_json::{Value, json};

use crate::media::SAMPLE_MEDIA_DIR;
use crate::mock_app_backend::{ApiClient, api_request};
use crate::service_accounts::{api_client, run_account_command};
use crate::{ANN, BOB, STEP_TIMEOUT};

pub(crate) const SHOP: &str = "shop --scopes send,users,groups,moderate,export,erase";

/// Returns every operation in the OpenAPI description, such as `GET users/{id}`, with its scope.
fn operations() -> Result<Vec<(String, String)>> {
    let spec: Value = serde_json::from_str(include_str!("../../../proto/openapi.json"))?;
    let mut operations = Vec::new();
    for (path, methods) in spec["paths"].as_object().context("no paths")? {
        for (method, operation) in methods.as_object().context("no methods")? {
            let scope = operation["security"][0]["token"][0].as_str();
            let call = format!("{} {}", method.to_uppercase(), &path[1..]);
            operations.push((call, scope.context("no scope")?.to_owned()));
        }
    }
    Ok(operations)
}

/// Fills in an operation's path parameters.
fn fill(call: &str, id: &str, address: &str, file: &str) -> String {
    let segments = call.split('/').map(|segment| match segment {
        "{id}" => id,
        "{user}" | "{to}" | "{from}" => address,
        "{file}" => file,
        "{device}" | "{seq}" => "1",
        literal => literal,
    });
    segments.collect::<Vec<_>>().join("/")
}

/// Makes a call for each of `count` numbers, which replace `#`.
async fn call_each(shop: &ApiClient<'_>, call: &str, count: usize, status: u16) -> Result<()> {
    let call = async |number: usize| {
        shop.call(
            1,
            &call.replace('#', &number.to_string()),
            json!({}),
            status,
        )
        .await
        .map(drop)
    };
    stream::iter(0..count)
        .map(call)
        .buffer_unordered(16)
        .try_collect()
        .await
}

/// Returns the number of items in a list, after checking that no page repeats one.
async fn count_items(shop: &ApiClient<'_>, path: &str) -> Result<usize> {
    let mut items = BTreeSet::new();
    let mut cursor = Some(String::new());
    while let Some(position) = cursor {
        let page = shop
            .call(
                2,
                &format!("GET {path}?cursor={position}"),
                Value::Null,
                200,
            )
            .await?;
        for item in page["items"].as_array().context("no items")? {
            ensure!(items.insert(item.to_string()), "{item} is repeated");
        }
        cursor = page["next_cursor"].as_str().map(str::to_owned);
    }
    Ok(items.len())
}

fn addresses(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("user:{number}")).collect()
}

async fn kill_and_restart_all(cluster: &mut TestCluster) -> Result<()> {
    for node in 1..=3 {
        cluster.kill(node).await?;
    }
    cluster.local.start_all()?;
    Ok(cluster.local.wait_ready().await?)
}

/// Each operation works with its scope alone, and is forbidden with all other scopes together. It
/// rejects an unknown field in its query or JSON body.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn every_operation_requires_exactly_its_scope() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let url = cluster.local.node(1).web_url();
    let operations = operations()?;
    let scopes: BTreeSet<&str> = operations.iter().map(|(_, scope)| scope.as_str()).collect();
    for scope in &scopes {
        let others: Vec<_> = scopes
            .iter()
            .copied()
            .filter(|other| other != scope)
            .collect();
        let with = api_client(&cluster, &format!("shop --name with --scopes {scope}")).await?;
        let without = api_client(&cluster, &format!("shop --scopes {}", others.join(","))).await?;
        for (call, _) in operations.iter().filter(|(_, needed)| needed == scope) {
            let call = fill(call, "42", "user:43", "1");
            without.call(1, &call, json!({}), 403).await?;
            ApiClient(&cluster, String::new())
                .call(1, &call, json!({}), 401)
                .await?;
            let (status, body) = api_request(&url, &with.1, &call, &json!({})).await?;
            ensure!([200, 204, 400, 404].contains(&status), "{call}: {body}");
            let mut requests = vec![(format!("{call}?typo=1"), Value::Null)];
            requests.extend((call != "POST files").then(|| (call.clone(), json!({"typo": 1}))));
            for (call, body) in requests {
                let error = with.call(1, &call, body, 400).await?.to_string();
                ensure!(error.contains("unknown field `typo`"), "{call}: {error}");
            }
        }
    }
    cluster.finish().await
}

/// No operation succeeds if any user that it names has never had an account.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn mistyped_user_is_an_error() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let shop = api_client(&cluster, &format!("{SHOP},safety")).await?;
    for call in ["PUT users/42", "PUT users/43", "PUT groups/42"] {
        shop.call(1, call, json!({}), 200).await?;
    }
    let (typo, file) = ("user:typo", "0".repeat(32));
    for (template, _) in operations()? {
        let names_user = template.contains(" users/") && template != "PUT users/{id}";
        let with_id = names_user.then(|| template.replace("{id}", "typo"));
        let with_address = ["{user}", "{to}"]
            .into_iter()
            .filter(|it| template.contains(it));
        for call in with_address
            .map(|it| template.replace(it, typo))
            .chain(with_id)
        {
            let body = call.starts_with("PATCH").then(|| json!({"text": "Hi"}));
            let call = fill(&call, "42", "user:43", &file);
            shop.call(1, &call, json!(body), 404).await?;
        }
    }
    let earlier = json!({"from": typo, "seq": 1});
    for (call, body) in [
        ("PUT users/typo", json!({"suspended": true})),
        ("PUT groups/42", json!({"remove": [typo]})),
        ("PUT groups/42", json!({"roles": {typo: "admin"}})),
        (
            "POST messages",
            json!({"id": "1", "to": typo, "text": "Hi"}),
        ),
        (
            "POST reactions",
            json!({"to": typo, "message": earlier, "emoji": ""}),
        ),
        ("POST typing", json!({"to": typo, "is_typing": true})),
    ] {
        shop.call(1, call, body, 404).await?;
    }
    cluster.finish().await
}

/// Without the `safety` scope, no operation reads or changes the account, group or file of a user
/// who signed up by phone number. Sending works.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn service_can_only_send_messages_to_phone_users() -> Result<()> {
    const SECRET: &str = "confidential";
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let shop = api_client(&cluster, SHOP).await?;
    let ann = Accounts::new(cluster.local.client_urls())?
        .login(&cluster.add_device(ANN, SECRET).await?)?;
    let group = ann.create_group(SECRET, Vec::new()).await?.group;
    let photo = std::path::Path::new(SAMPLE_MEDIA_DIR).join("coffee.jpg");
    let file = ann.upload(&photo, BOB, |_, _| ()).await?.id;
    cluster.wait_for_queue_length(ANN, 1).await?;
    let export =
        async || run_account_command(&cluster, &format!("export {ANN}"), cli_runner::OK).await;
    let before = export().await?;
    ensure!(before.contains(SECRET));

    let url = cluster.local.node(1).web_url();
    for (template, _) in operations()? {
        for id in ["42", ANN, &group] {
            shop.call(1, "PUT users/42", json!({}), 200).await?;
            shop.call(1, "PUT groups/42", json!({}), 200).await?;
            let call = fill(&template, id, ANN, &file);
            let change = match &*template {
                "PUT users/{id}" => json!({"suspended": true, "avatar": null}),
                "PUT groups/{id}" => json!({"name": "Renamed"}),
                _ => Value::Null,
            };
            let (status, body) = api_request(&url, &shop.1, &call, &change).await?;
            ensure!(!body.to_string().contains(SECRET), "{call}: {body}");
            ensure!(
                !template.contains("{user}") || [400, 403].contains(&status),
                "{call}: {status}"
            );
        }
    }
    shop.call(1, "PUT groups/missing", json!({"remove": []}), 404)
        .await?;
    shop.call(1, "PUT groups/42", json!({"add": [ANN]}), 400)
        .await?;
    ensure!(export().await? == before);
    ensure!(ann.group(&group).await?.members.len() == 1);
    shop.call(
        1,
        "POST messages",
        json!({"id": "1", "to": ANN, "text": "Hello"}),
        200,
    )
    .await?;
    cluster.finish().await
}

/// After all nodes are killed in the middle of a broadcast, a retry leaves each user with exactly
/// one message.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn broadcast_survives_kill() -> Result<()> {
    const USERS: usize = 999;
    // The rate limit stretches the broadcast over 10 s.
    let setup = Setup::nodes(3).toml("[session]\nmessages_per_second = 50");
    let mut cluster = TestCluster::start(setup).await?;
    let shop = api_client(&cluster, SHOP).await?;
    call_each(&shop, "PUT users/#", USERS, 200).await?;
    // The last recipient has no account.
    let mut message = json!({"id": "sale", "to": addresses(USERS + 1), "text": "Half price"});
    let url = cluster.local.node(1).web_url();
    let token = shop.1;
    let kill = async {
        cluster.wait_for_queue_length("user.50", 1).await?;
        kill_and_restart_all(&mut cluster).await
    };
    let (response, killed) =
        tokio::join!(api_request(&url, &token, "POST broadcasts", &message), kill);
    killed?;
    ensure!(
        response.is_err() && cluster.queued_entries("user.998").await? == 0,
        "the broadcast was not interrupted"
    );

    let shop = ApiClient(&cluster, token);
    let mut finished = Vec::new();
    poll_until(STEP_TIMEOUT, "a final result for each user", async || {
        let response = shop
            .call(2, "POST broadcasts", message.clone(), 200)
            .await?;
        let results = response["results"].as_array().context("no results")?;
        let (retry, done): (Vec<_>, Vec<_>) = results
            .iter()
            .cloned()
            .partition(|result| result["error"]["retryable"] == true);
        finished.extend(done);
        message["to"] = retry.iter().map(|result| result["to"].clone()).collect();
        Ok(retry.is_empty().then_some(()))
    })
    .await?;
    let (sent, failed): (Vec<_>, Vec<_>) =
        finished.iter().partition(|result| result["seq"].is_u64());
    ensure!(
        sent.len() == USERS && failed[0]["error"]["code"] == "NOT_FOUND",
        "{failed:?}"
    );
    // The retries have not created duplicates.
    for number in 0..USERS {
        cluster
            .wait_for_queue_length(&format!("user.{number}"), 1)
            .await?;
    }
    shop.call(
        3,
        "POST messages",
        json!({"id": "sale", "to": "user:0", "text": "Free"}),
        409,
    )
    .await?;
    cluster.finish().await
}

/// After all nodes are killed while users are being erased, a retry leaves no account, membership
/// or pair behind.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn erasure_survives_kill() -> Result<()> {
    // More than one page, and more peers than one step of an erasure removes.
    const USERS: usize = 600;
    const ERASED: usize = 100;
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let shop = api_client(&cluster, SHOP).await?;
    call_each(&shop, "PUT users/#", USERS, 200).await?;
    for seller in ["leaving", "staying"] {
        shop.call(1, &format!("PUT users/{seller}"), json!({}), 200)
            .await?;
        call_each(
            &shop,
            &format!("PUT users/#/peers/user:{seller}"),
            USERS,
            204,
        )
        .await?;
    }
    shop.call(
        1,
        "PUT groups/buyers",
        json!({"add": addresses(ERASED + 1)}),
        200,
    )
    .await?;
    ensure!(count_items(&shop, "users/leaving/peers").await? == USERS);
    ensure!(count_items(&shop, "users/leaving/export").await? == USERS + 1);

    let url = cluster.local.node(1).web_url();
    let token = shop.1;
    let ids = ["leaving".to_owned()]
        .into_iter()
        .chain((0..ERASED).map(|number| number.to_string()));
    let erase =
        async |id| api_request(&url, &token, &format!("DELETE users/{id}"), &Value::Null).await;
    let mut erasures = Box::pin(stream::iter(ids).map(erase).buffered(32));
    ensure!(
        erasures
            .try_next()
            .await?
            .is_some_and(|(status, _)| status == 204)
    );
    kill_and_restart_all(&mut cluster).await?;
    drop(erasures);

    let shop = ApiClient(&cluster, token);
    shop.call(2, "GET users/leaving", Value::Null, 404).await?;
    call_each(&shop, "DELETE users/#", ERASED, 204).await?;
    call_each(&shop, "GET users/#/export", ERASED, 404).await?;
    let survivors = (ERASED..USERS).map(|number| (format!("users/{number}/peers"), 1));
    for (path, expected) in survivors.chain([
        ("groups/buyers/members".to_owned(), 1),
        ("users/staying/peers".to_owned(), USERS - ERASED),
    ]) {
        poll_until(STEP_TIMEOUT, &path, async || {
            Ok((count_items(&shop, &path).await? == expected).then_some(()))
        })
        .await?;
    }
    let audit_log = std::fs::read_to_string(cluster.local.node(1).data_dir().join("admin.log"))?;
    let is_erasure = |line: &&str| line.contains("remove-account") && line.contains("done");
    ensure!(audit_log.lines().filter(is_erasure).count() > ERASED);
    cluster.finish().await
}

/// Concurrent calls that allow and end a pair never leave only one of its directions.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn pair_stays_symmetric_under_concurrent_changes() -> Result<()> {
    const USERS: usize = 100;
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let shop = api_client(&cluster, SHOP).await?;
    call_each(&shop, "PUT users/a#", USERS, 200).await?;
    call_each(&shop, "PUT users/b#", USERS, 200).await?;
    for number in 0..USERS {
        let call = async |node, method| {
            shop.call(
                node,
                &format!("{method} users/a{number}/peers/user:b{number}"),
                Value::Null,
                204,
            )
            .await
        };
        let forbid = async {
            tokio::time::sleep(std::time::Duration::from_millis(number as u64 % 4)).await;
            call(2, "DELETE").await
        };
        tokio::try_join!(call(1, "PUT"), forbid)?;
        let count = async |side| count_items(&shop, &format!("users/{side}{number}/peers")).await;
        ensure!(
            count("a").await? == count("b").await?,
            "pair {number} is one-way"
        );
    }
    cluster.finish().await
}
