//! A message that no device could read never shows two ticks, and sessions repair themselves.

use std::fs;

use anyhow::{Result, ensure};
use roost_test_harness::test_cluster::{Setup, poll_until};

use super::proxy::Proxy;
use super::{Fixture, PAIRS};
use crate::STEP_TIMEOUT;
use crate::sdk_devices::{Device, Revision, Setting};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

async fn wait_for_rotations(proxy: &Proxy, count: usize) -> Result<()> {
    poll_until(STEP_TIMEOUT, "a new prekey", async || {
        Ok((proxy.state().published_count >= count).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn message_for_a_lost_phone_is_not_delivered_until_it_is_resent() -> Result<()> {
    let mut fixture = Fixture::start(Setup::nodes(1).shards(2)).await?;
    for [first, second] in PAIRS {
        let (mut ann, mut bob) = (fixture.user(first).await?, fixture.user(second).await?);
        let group = ann.device.create_group(&[&bob.id]).await?;
        for chat in [&bob.id, &group] {
            ann.send(chat, "hello", "delivered").await?;
        }
        bob.device.kill().await?;
        let hello = ann.find(&group, "hello", |_| true).await?.shown.id;
        ann.device
            .revise(&group, &hello, Revision::Edit("hi".into()))
            .await?;
        for chat in [&bob.id, &group] {
            ann.send(chat, "lost", "accepted").await?;
        }
        let mut bob = fixture.replace(bob, true).await?;
        ann.find(&group, "lost", |it| it.not_delivered_count == 1)
            .await?;
        ann.send(&group, "next", "delivered").await?;
        bob.expect(&group, &["<undecryptable>", "<undecryptable>", "next"])
            .await?;
        ensure!(ann.find(&group, "lost", |_| true).await?.status == "accepted");

        bob.expect(&ann.id, &["<undecryptable>"]).await?;
        // The receipts of later messages, and Bob's read mark, do not cover it.
        ann.send(&bob.id, "next", "delivered").await?;
        bob.device
            .set(&ann.id, Setting::MessageRequest, false)
            .await?;
        bob.device.mark_read(&ann.id).await?;
        ann.find(&bob.id, "next", |it| it.status == "read").await?;
        let lost = ann
            .find(&bob.id, "lost", |it| it.status == "expired")
            .await?;
        ann.device.resend(&bob.id, &lost.shown.id).await?;
        ann.find(&bob.id, "lost", |it| it.status == "delivered")
            .await?;
        bob.expect(&ann.id, &["<undecryptable>", "next", "lost"])
            .await?;
        ann.expect(&bob.id, &["hello", "<newDevice>", "next", "lost"])
            .await?;
    }
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rolled_back_store_repairs_its_sessions() -> Result<()> {
    let mut fixture = Fixture::start(Setup::nodes(1).shards(1)).await?;
    for [first, second] in PAIRS {
        let mut ann = fixture.user(first).await?;
        let (mut bob, proxy) = fixture.user_behind_proxy(second).await?;
        let files = ["db", "db-wal"].map(|it| bob.app.store.with_extension(it));
        let mut snapshot = Vec::new();
        for round in 0..3 {
            ann.send(&bob.id, &format!("ping {round}"), "delivered")
                .await?;
            bob.send(&ann.id, &format!("pong {round}"), "delivered")
                .await?;
            if round == 0 {
                bob.device.kill().await?;
                snapshot = files
                    .iter()
                    .map(|it| fs::read(it).unwrap_or_default())
                    .collect();
                bob.restart().await?;
            }
        }
        bob.device.kill().await?;
        ann.send(&bob.id, "lost", "accepted").await?;
        bob.app.store.set_extension("old");
        for (extension, content) in ["old", "old-wal"].into_iter().zip(snapshot) {
            fs::write(bob.app.store.with_extension(extension), content)?;
        }
        bob.restart().await?;
        ann.find(&bob.id, "lost", |it| it.status == "expired")
            .await?;
        bob.send(&ann.id, "back", "delivered").await?;
        wait_for_rotations(&proxy, 1).await?;
        ann.send(&bob.id, "repaired", "delivered").await?;
        bob.find(&ann.id, "repaired", |_| true).await?;
        ann.find(&bob.id, "back", |_| true).await?;
    }
    fixture.cluster.finish().await
}

/// The prekey is rotated only after the backlog, which still needs the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn device_that_was_offline_for_weeks_reads_everything() -> Result<()> {
    let mut fixture = Fixture::start(Setup::nodes(1).shards(1)).await?;
    for [first, second] in PAIRS {
        let mut ann = fixture.user(first).await?;
        let (mut bob, proxy) = fixture.user_behind_proxy(second).await?;
        let texts = ["a", "b", "c", "d", "e", "f"];
        for (round, text) in texts.into_iter().enumerate() {
            bob.device.kill().await?;
            ann.send(&bob.id, text, "accepted").await?;
            let offset_ms = round as u64 * 20 * DAY_MS;
            proxy.state().on_welcome = Some(Box::new(move |it| it.server_time_ms += offset_ms));
            bob.restart().await?;
            bob.expect(&ann.id, &texts[..=round]).await?;
            ann.find(&bob.id, text, |it| it.status == "delivered")
                .await?;
        }
        // A kill during a rotation postpones the next one.
        wait_for_rotations(&proxy, 2).await?;
    }
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn message_is_readable_after_2100_losses_slow() -> Result<()> {
    const LOSSES: usize = 2_100;
    let mut fixture = Fixture::start(Setup::nodes(1).shards(1)).await?;
    for [first, second] in PAIRS {
        let mut ann = fixture.user(first).await?;
        let (mut bob, proxy) = fixture.user_behind_proxy(second).await?;
        bob.send(&ann.id, "hi", "delivered").await?;
        let mut losses = 0..LOSSES;
        proxy.state().on_message = Some(Box::new(move |envelope| {
            envelope.take_if(|_| losses.next().is_some());
        }));
        for _ in 0..LOSSES {
            ann.device.send(&bob.id, "lost", None).await?;
        }
        ann.device.send(&bob.id, "last", None).await?;
        bob.expect(&ann.id, &["hi", "last"]).await?;
    }
    fixture.cluster.finish().await
}

/// An account without encryption chats with everyone, but joins no encrypted account or group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn chat_follows_the_mode_of_the_other_account() -> Result<()> {
    let mut fixture = Fixture::start(Setup::nodes(1).shards(2)).await?;
    for [first, second] in PAIRS {
        let (mut ann, mut bob) = (fixture.user(first).await?, fixture.user(second).await?);
        ensure!(fixture.cluster.add_device(&bob.id, "cli").await.is_err());
        ann.send(&bob.id, "secret", "delivered").await?;
        bob.device.kill().await?;
        ann.send(&bob.id, "lost", "accepted").await?;

        let mut bob = fixture.replace(bob, false).await?;
        ann.find(&bob.id, "lost", |it| it.status == "expired")
            .await?;
        ann.device.send(&bob.id, "open", None).await?;
        wait_for_mode(&mut ann.device, &bob.id, "downgraded").await?;
        ann.device.approve(&bob.id).await?;
        bob.expect(&ann.id, &["<undecryptable>", "plain open"])
            .await?;
        wait_for_mode(&mut bob.device, &ann.id, "off").await?;
        let group = ann.device.create_group(&[&bob.id]).await?;
        poll_until(STEP_TIMEOUT, "Bob to decline", async || {
            Ok((ann.device.members(&group).await?.len() == 1).then_some(()))
        })
        .await?;

        let mut bob = fixture.replace(bob, true).await?;
        ann.send(&bob.id, "secret again", "delivered").await?;
        bob.expect(&ann.id, &["secret again"]).await?;
    }
    fixture.cluster.finish().await
}

async fn wait_for_mode(device: &mut Device, chat: &str, mode: &str) -> Result<()> {
    poll_until(STEP_TIMEOUT, mode, async || {
        Ok((device.encryption(chat).await? == mode).then_some(()))
    })
    .await
}
