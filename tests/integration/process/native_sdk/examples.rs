//! Runs the examples in the API documentation of the native SDK, and checks their effects.

use anyhow::{Context as _, Result, ensure};
use roost_sdk::{
    ConnectionState, DeliveryStatus, Event, GroupRole, HistoryState, ProfilePatch, PushService,
    Roost,
};
use roost_test_harness::test_cluster::with_timeout;

use super::history::transfer;
use super::{ANN, BOB, Fixture, deliver, find, texts, until};
use crate::STEP_TIMEOUT;

#[path = "../../../../clients/native/doc-examples/account.rs"]
mod account;
#[path = "../../../../clients/native/doc-examples/contacts.rs"]
mod contacts;
#[path = "../../../../clients/native/doc-examples/encryption.rs"]
mod encryption;
#[path = "../../../../clients/native/doc-examples/files.rs"]
mod files;
#[path = "../../../../clients/native/doc-examples/groups.rs"]
mod groups;
#[path = "../../../../clients/native/doc-examples/history.rs"]
mod history;
#[path = "../../../../clients/native/doc-examples/messages.rs"]
mod messages;
#[path = "../../../../clients/native/doc-examples/notifications.rs"]
mod notifications;

/// The examples share one node, and each step builds on the earlier ones.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn examples_have_their_documented_effects() -> Result<()> {
    let mut fixture = Fixture::start_node("").await?;
    let ann = sign_up(&mut fixture, ANN).await?;
    let bob = sign_up(&mut fixture, BOB).await?;
    set_name(&bob, "Bob").await?;
    bob.set_presence(true);
    // Typing and presence events are dropped unless both users have a session.
    deliver(&ann, BOB, "Hello").await?;

    check_contacts(&ann, &bob).await?;
    check_messages(&ann, &bob).await?;
    check_files(&fixture, &ann, &bob).await?;
    check_notifications(&mut fixture, &ann, &bob).await?;
    check_groups(&ann, &bob).await?;
    let tablet = fixture.open("tablet").await?;
    check_history(&ann, &tablet).await?;
    check_devices(&ann, &tablet).await?;
    check_encryption(&ann, &bob).await?;
    fixture.cluster.finish().await
}

async fn sign_up(fixture: &mut Fixture, phone: &str) -> Result<Roost> {
    let roost = fixture.open(phone).await?;
    let pin = async { fixture.sms.next().await.pin().to_owned() };
    let sign_up = account::sign_up(&roost, phone, pin);
    let account = with_timeout(STEP_TIMEOUT, "the sign-up", sign_up).await??;
    ensure!(account.user == phone);
    // A device that is signed in needs no PIN.
    let again = account::sign_up(&roost, phone, async { String::new() }).await?;
    ensure!(again.device == account.device);
    Ok(roost)
}

async fn check_contacts(ann: &Roost, bob: &Roost) -> Result<()> {
    let bob_for_ann = async || ann.get_cached_profile(BOB.into()).await;
    until(ann, "the old name", async || {
        Ok((bob_for_ann().await?.name == "Bob").then_some(()))
    })
    .await?;
    // Ann is not subscribed yet, so the server does not notify her of this change.
    set_name(bob, "Robert").await?;

    let unknown = contacts::add_contact(ann, "+4915100000009", "Nobody").await?;
    ensure!(unknown.is_none());
    ensure!(contacts::add_contact(ann, BOB, "Dad").await?.as_deref() == Some(BOB));
    until(bob, "the request", async || {
        let profile = bob.get_cached_profile(ANN.into()).await?;
        Ok(profile.is_pending_in.then_some(()))
    })
    .await?;
    bob.set_presence_shared(ANN.into(), true).await?;
    let profile = until(ann, "the approval", async || {
        let profile = bob_for_ann().await?;
        Ok(profile.is_subscribed.then_some(profile))
    })
    .await?;
    ensure!(profile.contact_name == "Dad");
    ensure!(profile.name == "Bob" && !ann.is_online(BOB.into()));

    contacts::refresh_chat_header(ann, BOB).await?;
    until(ann, "the new name and the presence", async || {
        Ok((bob_for_ann().await?.name == "Robert" && ann.is_online(BOB.into())).then_some(()))
    })
    .await
}

async fn check_messages(ann: &Roost, bob: &Roost) -> Result<()> {
    bob.mark_read(ANN.into()).await?;
    let events = bob.subscribe();
    let typing = async |is_typing| {
        let expected = Event::Typing {
            chat: ANN.into(),
            user: ANN.into(),
            is_typing,
        };
        while events.next().await.context("the client is closed")? != expected {}
        anyhow::Ok(())
    };
    messages::save_draft(ann, BOB, "Lunch?").await?;
    with_timeout(STEP_TIMEOUT, "the start of typing", typing(true)).await??;
    messages::send_draft(ann, BOB).await?;
    with_timeout(STEP_TIMEOUT, "the end of typing", typing(false)).await??;
    ensure!(ann.get_chat(BOB.into()).await?.draft.is_empty());

    let reply = messages::reply_to_unread(bob, ANN, "At noon");
    with_timeout(STEP_TIMEOUT, "the unread message", reply).await??;
    let reply = find(ann, BOB, "At noon", |_| true).await?;
    ensure!(reply.reply.is_some_and(|quote| quote.text == "Lunch?"));
    let question = find(ann, BOB, "Lunch?", |message| {
        message.status == Some(DeliveryStatus::Read) && message.reactions.contains_key(BOB)
    });
    ensure!(question.await?.reactions[BOB] == "👍");
    Ok(())
}

async fn check_files(fixture: &Fixture, ann: &Roost, bob: &Roost) -> Result<()> {
    const CONTENT: &str = "%PDF-1.7 Soup";
    let original = fixture.path("menu.pdf");
    std::fs::write(&original, CONTENT)?;
    files::send_pdf(ann, BOB, &original).await?;
    let message = find(bob, ANN, "The menu", |_| true).await?;
    let copy = fixture.path("copy.pdf");
    let save = files::save_as(bob, message, &copy);
    ensure!(with_timeout(STEP_TIMEOUT, "the download", save).await??);
    ensure!(std::fs::read_to_string(copy)? == CONTENT);
    Ok(())
}

async fn check_notifications(fixture: &mut Fixture, ann: &Roost, bob: &Roost) -> Result<()> {
    ann.set_push_target(PushService::Webhook, "token".into())
        .await?;
    ann.pause().await?;
    bob.send(ANN.into(), "On my way".into(), None).await?;
    with_timeout(STEP_TIMEOUT, "a push notification", fixture.sms.next_push()).await?;
    let mut alerts = Vec::new();
    let badge_count = notifications::handle_push(ann, |alert| alerts.push(alert)).await?;
    ensure!(badge_count == 1 && alerts.len() == 1, "{alerts:?}");
    ensure!(alerts[0].title == "Dad" && alerts[0].messages[0].message.text == "On my way");
    ann.resume();
    Ok(())
}

async fn check_groups(ann: &Roost, bob: &Roost) -> Result<()> {
    let (group, code) = groups::create(ann, "Hiking").await?;
    groups::join_and_greet(bob, &group, &code).await?;
    find(ann, &group, "Hello, all", |message| message.author == BOB).await?;
    groups::make_admin(ann, &group, BOB).await?;
    let group = ann.get_group(group).await?;
    let roles: Vec<_> = group
        .members
        .iter()
        .map(|it| (&*it.user, it.role))
        .collect();
    ensure!(group.name == "Hiking");
    ensure!(roles == [(ANN, GroupRole::Owner), (BOB, GroupRole::Admin)]);
    Ok(())
}

async fn check_history(ann: &Roost, tablet: &Roost) -> Result<()> {
    history::link(tablet, ANN, ann.create_link_code().await?).await?;
    let approve = history::answer_request(ann, async |name| name == "tablet");
    with_timeout(STEP_TIMEOUT, "the first request", approve).await??;
    ensure!(transfer(ann, HistoryState::Done).await?.is_authenticated);
    transfer(tablet, HistoryState::Done).await?;
    assert_eq!(texts(tablet, BOB).await?, texts(ann, BOB).await?);

    tablet.request_history(None).await?;
    let decline = history::answer_request(ann, async |_| false);
    with_timeout(STEP_TIMEOUT, "the second request", decline).await??;
    ensure!(ann.get_history_transfers().await?.is_empty());
    transfer(tablet, HistoryState::Canceled).await.map(drop)
}

async fn check_devices(ann: &Roost, tablet: &Roost) -> Result<()> {
    account::wipe_other_devices(ann).await?;
    let devices = ann.list_devices().await?.devices;
    ensure!(devices.len() == 1 && devices[0].name == "phone");
    until(tablet, "the end of the session", async || {
        Ok((tablet.connection() == ConnectionState::SignedOut).then_some(()))
    })
    .await?;
    ensure!(texts(tablet, BOB).await?.is_empty());
    Ok(())
}

async fn check_encryption(ann: &Roost, bob: &Roost) -> Result<()> {
    ensure!(encryption::banner(ann, BOB).await? == "End-to-end encrypted");
    ensure!(!encryption::scan_code(ann, BOB, "0".repeat(60)).await?);
    // After this, Ann has seen the removal of her tablet.
    deliver(bob, ANN, "Bye").await?;
    let code = encryption::show_code(bob, ANN).await?;
    ensure!(encryption::scan_code(ann, BOB, code.context("there is no code")?).await?);
    Ok(())
}

async fn set_name(roost: &Roost, name: &str) -> Result<()> {
    let patch = ProfilePatch {
        name: Some(name.into()),
        ..ProfilePatch::default()
    };
    Ok(roost.set_profile(patch).await?)
}
