//! Both SDKs chat while nodes and devices are killed. Nothing that they wrote is then
//! in a node's data or log, a backup or the bucket.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, poll_until};

use super::{Fixture, User};
use crate::STEP_TIMEOUT;
use crate::data_dir_scanner::{BodyMarkers, copy_tree};
use crate::media::Bucket;
use crate::sdk_devices::{Revision, Sdk};

/// Writes a text with an edit, a reply, a custom message and a file, all random. Returns the
/// strings, and last among them the text of the last message.
async fn write(user: &mut User, chat: &str) -> Result<Vec<String>> {
    let strings = [(); 9].map(|()| URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>()));
    let [
        text,
        edit,
        reply,
        kind,
        payload,
        summary,
        name,
        content,
        caption,
    ] = &strings;
    user.device.send(chat, text, None).await?;
    let id = user
        .find(chat, text, |it| !it.shown.is_queued)
        .await?
        .shown
        .id;
    let device = &mut user.device;
    device
        .revise(chat, &id, Revision::Edit(edit.clone()))
        .await?;
    device.send(chat, reply, Some(&id)).await?;
    device
        .send_custom(
            chat,
            [
                &format!("x{}", kind.to_lowercase()),
                &format!("{payload:?}"),
                summary,
            ],
        )
        .await?;
    let path = user.app.store.with_file_name(name);
    fs::write(&path, content)?;
    device.attach(chat, &path, caption).await?;
    let mut strings = strings.to_vec();
    strings[3].make_ascii_lowercase();
    Ok(strings)
}

async fn run(rounds: usize) -> Result<()> {
    let bucket = Bucket::start().await?;
    // Files move to the bucket every second.
    let settings = "[storage]\npurge_deadline_ms = 60000\n[media]\nbucket = 's3://pictures/roost'";
    let setup = Setup::nodes(3).shards(4).toml(settings);
    let mut fixture = Fixture::start_with(setup, |cluster| bucket.configure(cluster)).await?;
    let mut ann = fixture.user(Sdk::Native).await?;
    let bob = fixture.user(Sdk::TypeScript).await?;
    // The server keeps everything for this device, which stays offline.
    let mut tablet = fixture.link(&mut ann, Sdk::TypeScript).await?;
    tablet.device.kill().await?;
    let group = ann.device.create_group(&[&bob.id]).await?;
    // The scan must find what an unencrypted account writes.
    let mut app = fixture.app(Sdk::Native);
    app.is_encrypted = false;
    let mut carol = fixture.sign_up(app, "+4915199999999".into()).await?;
    let exposed = write(&mut carol, &ann.id).await?;

    let mut rng = StdRng::seed_from_u64(1);
    let (mut users, mut secrets, mut captions) = ([ann, bob], Vec::new(), Vec::new());
    for round in 0..rounds {
        let (node, delay_ms) = (rng.random_range(1..=3), rng.random_range(0..300));
        let fault = async {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            fixture.cluster.kill(node).await?;
            fixture.cluster.restart(node).await
        };
        let load = async {
            for (writer, is_group) in [(0, false), (1, false), (0, true), (1, true)] {
                let chats = [1 - writer, writer].map(|index| match is_group {
                    true => group.clone(),
                    false => users[index].id.clone(),
                });
                secrets.extend(write(&mut users[writer], &chats[0]).await?);
                captions.push((writer, chats, secrets[secrets.len() - 1].clone()));
            }
            users[round % 2].restart().await
        };
        futures::try_join!(fault, load)?;
    }
    for (writer, chats, caption) in &captions {
        users[1 - writer].find(&chats[1], caption, |_| true).await?;
    }
    poll_until(STEP_TIMEOUT, "the files to reach the bucket", async || {
        Ok((bucket.file_count().await? > captions.len()).then_some(()))
    })
    .await?;

    let places = tempfile::tempdir()?;
    fs::write(places.path().join("bucket"), bucket.dump().await?)?;
    // A backup is encrypted with the operator's key, so its content shows only after a restore.
    let mut backups = Backups::create(&fixture.cluster).await?;
    backups.cli = backups.cli.env(bucket.env());
    backups
        .run(&["backup"], &[])
        .await?
        .expect(cli_runner::OK)?;
    fixture.cluster.local.kill_all().await?;
    copy_tree(fixture.cluster.directory(), &places.path().join("nodes"))?;
    let node = fixture.cluster.local.node(1);
    fs::remove_dir_all(node.data_dir())?;
    backups.restore(node, &[]).await?.expect(cli_runner::OK)?;
    copy_tree(&node.data_dir(), &places.path().join("restored"))?;

    let markers = |strings: &[String]| {
        BodyMarkers::new(&Vec::from_iter(
            strings.iter().map(|it| it.clone().into_bytes()),
        ))
    };
    let (matches, _) = markers(&exposed).find(places.path())?;
    for place in ["bucket", "nodes", "restored"] {
        let is_found = (matches.iter()).any(|it| it.file.starts_with(places.path().join(place)));
        ensure!(is_found, "the scan of {place} misses plaintext");
    }
    let (leaks, _) = markers(&secrets).find(places.path())?;
    ensure!(leaks.is_empty(), "{leaks:?}");
    println!(
        "{} strings are hidden; the unencrypted ones have {} copies",
        secrets.len(),
        matches.len()
    );
    fixture.cluster.tear_down().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn server_stores_no_plaintext() -> Result<()> {
    run(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn server_stores_no_plaintext_slow() -> Result<()> {
    run(20).await
}
