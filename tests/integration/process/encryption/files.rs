//! Encrypted files.

use anyhow::{Result, ensure};
use roost_encryption::files::{CHUNK_BYTES, SEALED_CHUNK_BYTES};
use roost_test_harness::test_cluster::{Setup, poll_until};

use super::{Fixture, PAIRS, User};
use crate::STEP_TIMEOUT;

/// Returns a text without repeating chunks.
fn content(bytes: usize) -> String {
    (0..bytes / 10)
        .map(|number| format!("{number:010}"))
        .collect()
}

/// Downloads the file with this caption. Returns `None` if the device rejects it.
async fn download(user: &mut User, chat: &str, caption: &str) -> Result<Option<String>> {
    let id = user.find(chat, caption, |_| true).await?.shown.id;
    poll_until(STEP_TIMEOUT, "the download", async || {
        if user.find(chat, caption, |_| true).await?.is_file_lost {
            return Ok(Some(None));
        }
        Ok(user.device.read_file(chat, &id).await?.map(Some))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn changed_reordered_or_truncated_file_is_rejected() -> Result<()> {
    let changes: [fn(&mut Vec<u8>); 4] = [
        |_| {},
        |bytes| bytes[SEALED_CHUNK_BYTES] ^= 1,
        |bytes| bytes[..2 * SEALED_CHUNK_BYTES].rotate_left(SEALED_CHUNK_BYTES),
        |bytes| bytes.truncate(2 * SEALED_CHUNK_BYTES),
    ];
    let mut fixture = Fixture::start(Setup::nodes(1).shards(1)).await?;
    let (path, text) = (
        fixture.directory.path().join("a.zip"),
        content(3 * CHUNK_BYTES),
    );
    std::fs::write(&path, &text)?;
    for [first, second] in PAIRS {
        let mut ann = fixture.user(first).await?;
        let (mut bob, proxy) = fixture.user_behind_proxy(second).await?;
        for (index, change) in changes.into_iter().enumerate() {
            proxy.state().on_download = Some(Box::new(change));
            let caption = format!("file {index}");
            ann.device.attach(&bob.id, &path, &caption).await?;
            let file = download(&mut bob, &ann.id, &caption).await?;
            ensure!(
                file.as_ref() == (index == 0).then_some(&text),
                "{second:?}: {caption}"
            );
        }
    }
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn upload_resumes_after_a_kill_slow() -> Result<()> {
    const BYTES: usize = 50_000_000;
    let mut fixture = Fixture::start(Setup::nodes(1).shards(1)).await?;
    let (path, text) = (fixture.directory.path().join("a.zip"), content(BYTES));
    std::fs::write(&path, &text)?;
    for [first, second] in PAIRS {
        let (mut ann, proxy) = fixture.user_behind_proxy(first).await?;
        let mut bob = fixture.user(second).await?;
        proxy.state().uploaded_bytes_max = Some(BYTES / 2);
        ann.device.attach(&bob.id, &path, "file").await?;
        poll_until(STEP_TIMEOUT, "half of the upload", async || {
            Ok((proxy.state().uploaded_bytes >= BYTES / 2).then_some(()))
        })
        .await?;
        ann.device.kill().await?;
        proxy.state().uploaded_bytes_max = None;
        ann.restart().await?;
        ensure!(download(&mut bob, &ann.id, "file").await?.as_ref() == Some(&text));
        let uploaded = proxy.state().uploaded_bytes;
        ensure!(
            uploaded < BYTES * 5 / 4,
            "{first:?} has uploaded {uploaded} bytes"
        );
    }
    fixture.cluster.finish().await
}
