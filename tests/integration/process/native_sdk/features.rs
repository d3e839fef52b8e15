//! The features that depend on the server's account and file APIs.

use anyhow::{Result, ensure};
use roost_sdk::{
    Attachment, ConnectionState, DeliveryStatus, Error, GroupPatch, Options, ProfilePatch, Roost,
};
use roost_test_harness::test_cluster::with_timeout;

use super::{ANN, BOB, Fixture, deliver, download, find, is_downloaded, texts, until};
use crate::STEP_TIMEOUT;
use crate::media::SAMPLE_MEDIA_DIR;
use crate::mock_app_backend::Backend;

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn groups_contacts_and_presence_work() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    ann.set_profile(ProfilePatch {
        name: Some("Ann".into()),
        ..ProfilePatch::default()
    })
    .await?;
    ensure!(bob.find_contacts(vec![ANN.into()], None).await?[ANN] == ANN);
    bob.set_contact_name(ANN.into(), "Mom".into()).await?;
    bob.subscribe_to_presence(ANN.into()).await?;
    until(&ann, "the request", async || {
        Ok(ann
            .get_cached_profile(BOB.into())
            .await?
            .is_pending_in
            .then_some(()))
    })
    .await?;
    ann.set_presence_shared(BOB.into(), true).await?;
    until(&bob, "the profile", async || {
        let profile = bob.get_cached_profile(ANN.into()).await?;
        Ok(
            (profile.is_subscribed && profile.name == "Ann" && profile.contact_name == "Mom")
                .then_some(()),
        )
    })
    .await?;
    ann.set_presence(true);
    until(&bob, "presence", async || {
        Ok(bob.is_online(ANN.into()).then_some(()))
    })
    .await?;

    let group = ann
        .create_group("Hiking".into(), vec![BOB.into()], None)
        .await?
        .id;
    find(&bob, &group, "", |_| true).await?;
    deliver(&ann, &group, "Sunday?").await?;
    bob.mark_read(group.clone()).await?;
    let message = find(&ann, &group, "Sunday?", |message| {
        message.status == Some(DeliveryStatus::Read)
    })
    .await?;
    ensure!(ann.get_group_receipts(message).await?.read_by == [BOB]);
    ann.send_file(group.clone(), photo(), None).await?;
    find(&bob, &group, "", is_downloaded).await?;
    ann.change_group(
        group.clone(),
        GroupPatch {
            remove: vec![BOB.into()],
            ..GroupPatch::default()
        },
    )
    .await?;
    until(&bob, "the removal", async || {
        Ok(bob.get_chat(group.clone()).await?.has_left.then_some(()))
    })
    .await?;

    ann.set_blocked(BOB.into(), true).await?;
    let tablet = fixture.link(&ann, "tablet").await?;
    until(&tablet, "the block list", async || {
        Ok(tablet.get_blocked().await?.pop())
    })
    .await?;
    until(&tablet, "the group", async || {
        Ok(tablet
            .get_chats(None, None, None)
            .await?
            .into_iter()
            .find(|chat| chat.profile.name == "Hiking"))
    })
    .await?;
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn declining_a_presence_request_does_not_make_a_contact() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    let decline = async |requester: &str| {
        bob.subscribe_to_presence(ANN.into()).await?;
        until(&ann, "the request", async || {
            let profile = ann.get_cached_profile(BOB.into()).await?;
            Ok(profile.is_pending_in.then_some(()))
        })
        .await?;
        ann.set_presence_shared(BOB.into(), false).await?;
        // The server reports each change to the contact list in Ann's queue.
        ensure!(ann.sync(60_000).await?);
        let profile = ann.get_cached_profile(BOB.into()).await?;
        ensure!(
            !profile.is_pending_in && !profile.is_contact,
            "{requester}: {profile:?}"
        );
        Ok(())
    };
    decline("a stranger").await?;

    ann.set_contact_name(BOB.into(), "Bob".into()).await?;
    ensure!(ann.sync(60_000).await?);
    ann.remove_contact(BOB.into()).await?;
    ensure!(ann.sync(60_000).await?);
    decline("a former contact").await?;
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn upload_survives_a_restart_and_keeps_its_place() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    let events = ann.subscribe();
    let bytes = fixture.send_file(&ann, 6_000_000).await?;
    ann.send(BOB.into(), "after".into(), None).await?;
    until(&ann, "progress", async || {
        while !matches!(
            events.next().await,
            Some(roost_sdk::Event::Progress { .. }) | None
        ) {}
        Ok(Some(()))
    })
    .await?;
    ann.pause().await?;
    let ann = fixture.open(ANN).await?;
    deliver(&ann, BOB, "last").await?;
    ensure!(texts(&bob, ANN).await? == ["file", "after", "last"]);
    ensure!(download(&bob).await? == bytes);
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn uploads_fail_over_and_accepting_a_request_downloads_them() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    ann.pause().await?;
    // Each client starts with a random server.
    for number in 0..8 {
        let mut options = fixture.options(ANN);
        let text = number.to_string();
        options.servers.push("127.0.0.1:1".into());
        let ann = Roost::open(options).await?;
        ann.send_file(
            BOB.into(),
            Attachment {
                text: text.clone(),
                ..photo()
            },
            None,
        )
        .await?;
        find(&bob, ANN, &text, |_| true).await?;
    }
    ensure!(!is_downloaded(&find(&bob, ANN, "0", |_| true).await?));
    bob.set_contact_name(ANN.into(), "Ann".into()).await?;
    find(&bob, ANN, "0", is_downloaded).await?;
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn lost_file_does_not_block_sync_and_arrives_once_restored() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    let bytes = fixture.send_file(&ann, 1_000).await?;
    let message = find(&bob, ANN, "file", |_| true).await?;
    let (media, hidden) = (
        fixture.cluster.local.node(1).data_dir().join("media"),
        fixture.path("media"),
    );
    std::fs::rename(&media, &hidden)?;
    bob.download(message).await?;
    ensure!(!with_timeout(STEP_TIMEOUT, "sync", bob.sync(u32::MAX)).await??);
    std::fs::rename(&hidden, &media)?;
    ensure!(bob.sync(u32::MAX).await? && download(&bob).await? == bytes);
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn removed_device_keeps_its_chats_until_it_signs_out() -> Result<()> {
    let keys = tempfile::NamedTempFile::new()?;
    let backend = Backend::new(1);
    backend.publish(keys.path())?;
    let (fixture, ann, _bob) = Fixture::start(&format!("[app]\njwks = {:?}", keys.path())).await?;
    deliver(&ann, BOB, "before").await?;
    let tablet = fixture.link(&ann, "tablet").await?;
    tablet.remove_device(1, None).await?;
    until(&ann, "the end", async || {
        Ok(matches!(ann.connection(), ConnectionState::Ended { .. }).then_some(()))
    })
    .await?;
    ensure!(ann.send(BOB.into(), "lost".into(), None).await == Err(Error::DeviceRemoved));
    ensure!(ann.flush(60_000).await == Err(Error::DeviceRemoved));
    ann.link_device(
        ANN.into(),
        tablet.create_link_code().await?.code,
        "again".into(),
        None,
    )
    .await?;
    deliver(&ann, BOB, "after").await?;
    ensure!(texts(&ann, BOB).await? == ["before", "after"]);

    let sign_in = || {
        ann.sign_in_with_token(
            backend.token("EdDSA", "Ann@example.com", 600),
            "phone".into(),
        )
    };
    ensure!(matches!(sign_in().await, Err(Error::Invalid { .. })));
    // A sign-out without a network is finished later, even by a paused client.
    ann.pause().await?;
    let offline = Roost::open(Options {
        servers: vec!["127.0.0.1:1".into()],
        ..fixture.options(ANN)
    })
    .await?;
    ensure!(!offline.sign_out().await?);
    drop(offline);
    ensure!(ann.get_chats(None, None, None).await?.is_empty());
    ensure!(tablet.list_devices().await?.devices.len() == 2);
    ensure!(ann.sync(60_000).await == Err(Error::NotSignedIn));
    ensure!(tablet.list_devices().await?.devices.len() == 1);
    let account = sign_in().await?;
    ensure!(sign_in().await?.device == account.device);
    ensure!(ann.to_app_address(account.user) == "user:Ann@example.com" && ann.sync(60_000).await?);
    ensure!(ann.sign_out().await? && ann.account().await?.is_none());
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn cleared_chat_stays_listed_and_deleted_chat_does_not() -> Result<()> {
    let (fixture, ann, _bob) = Fixture::start("").await?;
    deliver(&ann, BOB, "before").await?;
    // The file is large enough for clearing to take two transactions.
    let bytes = fixture.send_file(&ann, 3_000_000).await?;
    let path = fixture.path("saved");
    let message = find(&ann, BOB, "file", is_downloaded).await?;
    ann.save_file(message.clone(), path.clone()).await?;
    ensure!(std::fs::read(path)? == bytes);
    let is_listed = async || {
        anyhow::Ok(
            ann.get_chats(None, None, None)
                .await?
                .iter()
                .any(|chat| chat.id == BOB),
        )
    };
    ann.clear_chat(BOB.into()).await?;
    ensure!(texts(&ann, BOB).await?.is_empty() && is_listed().await?);
    ensure!(ann.get_file(message).await?.is_none());
    ann.delete_chat(BOB.into()).await?;
    ensure!(!is_listed().await? && ann.get_contacts().await?[0].id == BOB);
    deliver(&ann, BOB, "after").await?;
    ensure!(is_listed().await?);
    fixture.cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn invites_and_account_management_work() -> Result<()> {
    let (fixture, ann, bob) = Fixture::start("").await?;
    let group = ann
        .create_group("Hiking".into(), Vec::new(), None)
        .await?
        .id;
    bob.join_group(group.clone(), ann.create_group_invite(group.clone()).await?)
        .await?;
    ensure!(bob.get_group(group.clone()).await?.members.len() == 2);
    until(&ann, "the new member", async || {
        Ok((ann.get_group(group.clone()).await?.members.len() == 2).then_some(()))
    })
    .await?;

    // A call also tells a device that it must delete its data.
    let tablet = fixture.link(&ann, "tablet").await?;
    tablet.pause().await?;
    let number = tablet.account().await?.unwrap_or_default().device;
    ann.remove_device(number, Some(true)).await?;
    ensure!(tablet.list_devices().await == Err(Error::DeviceRemoved));
    ensure!(tablet.account().await?.is_none());

    bob.rename_device("My-phone".into(), "Old phone".into())
        .await?;
    bob.set_registration_lock("123456".into(), None).await?;
    let list = bob.list_devices().await?;
    ensure!(list.has_registration_lock && list.devices[0].name == "Old-phone");
    bob.delete_account(Some("123456".into())).await?;
    ensure!(bob.account().await?.is_none() && bob.get_chats(None, None, None).await?.is_empty());
    ensure!(ann.find_contacts(vec![BOB.into()], None).await?.is_empty());
    fixture.cluster.finish().await
}

fn photo() -> Attachment {
    Attachment {
        path: format!("{SAMPLE_MEDIA_DIR}/coffee.jpg"),
        mime_type: "image/jpeg".into(),
        ..Attachment::default()
    }
}
