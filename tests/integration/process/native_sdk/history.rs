//! Chats move from the native SDK to the TypeScript SDK and back without changing.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use roost_sdk::{ArchiveProblem, ChatPatch, Error, HistoryState, HistoryTransfer, Roost};
use roost_test_harness::test_cluster::with_timeout;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::{ANN, BOB, Fixture, deliver, find, messages, until};
use crate::STEP_TIMEOUT;

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../browser/native_sdk_history.mjs"
);
/// The ligature tests that both SDKs normalize the passphrase.
const PASSPHRASE: &str = "a \u{fb01}ne long passphrase";

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn each_sdk_reads_the_archive_of_the_other() -> Result<()> {
    let (fixture, ann) = start_with_chats().await?;
    let path = fixture.path("archive");
    ann.export_history(path.clone(), PASSPHRASE.into()).await?;
    finish(start_script(&fixture, &ann, &[&path, PASSPHRASE]).await?).await?;
    let tablet = fixture.link(&ann, "tablet").await?;
    let result = tablet.import_history(path.clone(), "wrong".into()).await;
    ensure!(
        result
            == Err(Error::Archive {
                problem: ArchiveProblem::Passphrase
            })
    );
    for _ in 0..2 {
        tablet
            .import_history(path.clone(), PASSPHRASE.into())
            .await?;
        assert_eq!(describe(&tablet).await?, describe(&ann).await?);
    }
    fixture.cluster.finish().await
}

/// The first transfer uses the secret of a QR code, and the second uses digits.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn each_sdk_transfers_its_chats_to_the_other() -> Result<()> {
    let (fixture, ann) = start_with_chats().await?;
    let script = start_script(&fixture, &ann, &[]).await?;
    ann.approve_history(transfer(&ann, HistoryState::Requested).await?.id)
        .await?;
    ensure!(transfer(&ann, HistoryState::Done).await?.is_authenticated);
    let tablet = fixture.link(&ann, "tablet").await?;
    tablet.request_history(None).await?;
    let HistoryTransfer { id, digits, .. } = transfer(&tablet, HistoryState::Verifying).await?;
    tablet.confirm_history(id).await?;
    ensure!(Some(finish(script).await?) == digits);
    transfer(&tablet, HistoryState::Done).await?;
    assert_eq!(describe(&tablet).await?, describe(&ann).await?);
    fixture.cluster.finish().await
}

/// Gives Ann every kind of message, including a file that spans two parts.
async fn start_with_chats() -> Result<(Fixture, Roost)> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    let group = ann
        .create_group("Hiking".into(), Vec::new(), None)
        .await?
        .id;
    find(&ann, &group, "", |_| true).await?;
    ann.edit(deliver(&ann, BOB, "typo").await?, "edited".into())
        .await?;
    ann.delete_for_everyone(deliver(&ann, BOB, "secret").await?)
        .await?;
    let edited = find(&bob, ANN, "edited", |_| true).await?;
    bob.react(edited.clone(), "👍".into()).await?;
    bob.send(ANN.into(), "reply".into(), Some(edited)).await?;
    find(&ann, BOB, "reply", |_| true).await?;
    fixture.send_file(&ann, 5_000_000).await?;
    deliver(&ann, BOB, "last").await?;
    ann.update_chat(
        BOB.into(),
        ChatPatch {
            is_pinned: Some(true),
            ..ChatPatch::default()
        },
    )
    .await?;
    ensure!(ann.sync(60_000).await?);
    Ok((fixture, ann))
}

async fn describe(roost: &Roost) -> Result<Vec<Value>> {
    let mut items = Vec::new();
    for chat in roost
        .get_chats(None, None, None)
        .await?
        .into_iter()
        .filter(|chat| chat.id != roost_sdk::SYSTEM_CHAT)
    {
        items.push(json!([
            chat.id,
            chat.is_pinned,
            chat.profile.name,
            chat.profile.is_contact
        ]));
        for mut message in messages(roost, &chat.id).await? {
            let file = roost.get_file(message.clone()).await?;
            (message.local_id, message.is_imported) = (0, false);
            // The rest of the key is the local id.
            message.sort_key.truncate(36);
            message
                .reply
                .iter_mut()
                .for_each(|quote| (quote.local_id, quote.id) = (None, None));
            items.push(json!([
                message,
                file.map(|file| xxhash_rust::xxh3::xxh3_64(&file.bytes))
            ]));
        }
    }
    Ok(items)
}

/// Waits for a transfer in this state.
pub(super) async fn transfer(roost: &Roost, state: HistoryState) -> Result<HistoryTransfer> {
    until(roost, &format!("{state:?}"), async || {
        Ok(roost
            .get_history_transfers()
            .await?
            .into_iter()
            .find(|transfer| transfer.state == state))
    })
    .await
}

async fn start_script(fixture: &Fixture, ann: &Roost, args: &[&str]) -> Result<Child> {
    let link = ann.create_link_code().await?;
    let url = fixture.cluster.local.node(1).web_url();
    let mut node = Command::new("node");
    node.args([
        "--no-warnings",
        SCRIPT,
        &url,
        &fixture.path("web"),
        ANN,
        BOB,
    ]);
    node.args([link.code, link.link_secret]).args(args);
    node.stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("this test requires Node.js")
}

async fn finish(script: Child) -> Result<String> {
    let output = with_timeout(STEP_TIMEOUT, "the script", script.wait_with_output()).await??;
    ensure!(output.status.success(), "the script failed");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
