//! The effects of a backend's moderation on devices, and of a revocation across a restore.

use anyhow::{Context as _, Result, ensure};
use roost_proto::v1::Code;
use roost_sdk::{Avatar, Content, Message, ProfilePatch, Roost};
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use serde_json::{Value, json};

use super::{Fixture, deliver, find, messages, until};
use crate::backend_api::SHOP;
use crate::backups::restore;
use crate::mock_app_backend::Backend;
use crate::service_accounts::{api_client, log_in, run_account_command};

const ANN: &str = "user.ann";
const EVE: &str = "user.eve";

async fn start(backend: &Backend) -> Result<(Fixture, tempfile::NamedTempFile)> {
    let keys = tempfile::NamedTempFile::new()?;
    backend.publish(keys.path())?;
    let settings = format!("app.jwks = {:?}\nqueue.history_ms = 3600000", keys.path());
    Ok((Fixture::start(&settings).await?.0, keys))
}

async fn wait_until_deleted(roost: &Roost, chat: &str) -> Result<Message> {
    let is_deleted = |message: &Message| message.content == Content::Deleted { is_by_self: false };
    find(roost, chat, "", is_deleted).await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn whatever_can_be_reported_can_be_removed() -> Result<()> {
    let backend = Backend::new(1);
    let (fixture, _keys) = start(&backend).await?;
    let ann = fixture.open(ANN).await?;
    let eve = fixture.open(EVE).await?;
    for (roost, user) in [(&ann, "ann"), (&eve, "eve")] {
        let token = backend.token("EdDSA", user, 600);
        roost.sign_in_with_token(token, "phone".into()).await?;
    }
    let shop = api_client(&fixture.cluster, SHOP).await?;
    let call = async |call: &str, body, status| shop.call(1, call, body, status).await;
    let seq = |message: Message| message.message_ref.unwrap_or_default().seq;

    let group = eve
        .create_group("Forum".into(), vec![ANN.into()], None)
        .await?
        .id;
    let post = seq(deliver(&eve, &group, "abuse").await?);
    let mute = format!("PUT groups/{group}/mutes/user:eve");
    call(&mute, json!({"duration_ms": 3_600_000}), 204).await?;
    let is_mute = |it: &Message| {
        matches!(
            it.content,
            Content::GroupChanged {
                mute_ends_ms: Some(1..),
                ..
            }
        )
    };
    find(&eve, &group, "", is_mute).await?;
    let mutes = call(&format!("GET groups/{group}/mutes"), Value::Null, 200).await?;
    ensure!(mutes["items"][0]["ends_ms"] == eve.get_group(group.clone()).await?.mute_ends_ms);
    let export = call("GET users/eve/export", Value::Null, 200).await?;
    ensure!(export.to_string().contains(r#""kind":"mute""#));
    call(
        &format!("DELETE groups/{group}/messages/{post}"),
        Value::Null,
        204,
    )
    .await?;
    wait_until_deleted(&ann, &group).await?;

    // A block, which usually follows a report, does not stop the deletion.
    let direct = seq(deliver(&eve, ANN, "abuse").await?);
    ann.set_blocked(EVE.into(), true).await?;
    call(
        &format!("DELETE users/ann/messages/user:eve/{direct}"),
        Value::Null,
        204,
    )
    .await?;
    wait_until_deleted(&ann, EVE).await?;
    wait_until_deleted(&eve, ANN).await?;

    let avatar = Some(Avatar {
        bytes: b"\x89PNG\r\n\x1a\n\0\0\0\x0dIHDR\0\0\0\x01\0\0\0\x01\x08\0\0\0\0".into(),
        mime_type: "image/png".into(),
    });
    let patch = ProfilePatch {
        avatar,
        ..ProfilePatch::default()
    };
    eve.set_profile(patch).await?;
    call("PUT users/eve", json!({"avatar": null}), 200).await?;
    let export = call("GET users/eve/export", Value::Null, 200).await?;
    ensure!(export.to_string().contains(r#""avatar_base64":"""#));
    call("PUT users/typo", json!({"avatar": null}), 404).await?;

    let to = json!(["user:ann", "user:eve", "user:typo"]);
    call(
        "POST broadcasts",
        json!({"id": "sale", "to": to, "text": "Free"}),
        200,
    )
    .await?;
    find(&ann, "shop", "Free", |_| true).await?;
    call("DELETE messages/user:ann/sale", Value::Null, 204).await?;
    wait_until_deleted(&ann, "shop").await?;
    let response = call("POST broadcasts/sale/deletions", json!({"to": to}), 200).await?;
    let results = response["results"].as_array().context("no results")?;
    ensure!(
        results
            .iter()
            .map(|it| &it["status"])
            .eq(["deleted", "deleted", "failed"])
    );
    until(&eve, "the deletion", async || {
        let chat = messages(&eve, "shop").await?;
        Ok((chat.len() == 1 && chat[0].text.is_empty()).then_some(()))
    })
    .await?;
    let own_data = run_account_command(&fixture.cluster, "export shop", cli_runner::OK).await?;
    ensure!(!own_data.contains("user."), "{own_data}");
    fixture.cluster.finish().await
}

/// The tokens come from a clock that is ahead, and one account is newer than the backup.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn used_token_stays_revoked_after_a_replay() -> Result<()> {
    let backend = Backend::new(1);
    let (
        Fixture {
            mut cluster,
            directory,
            ..
        },
        _keys,
    ) = start(&backend).await?;
    let shop = api_client(&cluster, SHOP).await?;
    shop.call(1, "PUT users/old", json!({}), 200).await?;
    let backups = Backups::create(&cluster).await?;
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    let tokens = ["old", "new"].map(|user| backend.provider_token(user, -55));
    for token in &tokens {
        ensure!(log_in(&cluster, 1, token, 1).await?.is_ok());
    }
    for call in ["DELETE users/old/devices", "DELETE users/new"] {
        shop.call(1, call, Value::Null, 204).await?;
    }
    let log = directory.path().join("admin.log");
    std::fs::copy(cluster.local.node(1).data_dir().join("admin.log"), &log)?;
    restore(
        &mut cluster,
        &backups,
        &["--replay", &log.to_string_lossy()],
    )
    .await?;
    for (token, user) in tokens.iter().zip(["old", "new"]) {
        ensure!(log_in(&cluster, 1, token, 1).await?.err() == Some(Code::Unauthenticated));
        let fresh = backend.provider_token(user, 0);
        ensure!(log_in(&cluster, 1, &fresh, 2).await?.is_ok());
    }
    cluster.finish().await
}
