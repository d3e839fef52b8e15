//! The content of notifications, and the point at which `sync_notifications` returns.

use std::pin::pin;
use std::time::Duration;

use futures::poll;
use roost_api::accounts::Profile;
use roost_api::v1::Envelope;
use tokio::time;

use super::{GROUP, frame, group_notice, offline_options, text_from, text_from_bob};
use crate::ChatPatch;
use crate::api::{Goal, NOTIFICATION_DELAY_MAX, catch_up};
use crate::context::Context;
use crate::store::{Store, Transaction};

#[test]
fn notification_alerts_once_and_ends_when_muted_dismissed_or_read() {
    let mut store = Store::signed_in(":memory:", 1);
    let take = |store: &mut Store| {
        let result = store.run(|tx| tx.take_notifications(true));
        let shown = result.notifications.first();
        let shown = shown.map(|it| (it.is_new, it.messages.len()));
        (result.badge_count, shown)
    };
    let mute = |store: &mut Store, is_muted| {
        let patch = ChatPatch {
            is_muted: Some(is_muted),
            ..ChatPatch::default()
        };
        store.run(|tx| tx.patch_chat("bob", patch));
    };
    store.receive(text_from("bob", 2));
    assert_eq!(take(&mut store), (1, Some((true, 1))));
    assert_eq!(take(&mut store), (1, Some((false, 1))));
    // A message is new even if it sorts before those that are shown.
    store.receive(text_from("bob", 1));
    assert_eq!(take(&mut store), (2, Some((true, 2))));
    mute(&mut store, true);
    store.receive(text_from("bob", 3));
    assert_eq!(take(&mut store), (0, None));
    mute(&mut store, false);
    assert_eq!(take(&mut store), (3, Some((false, 3))));
    store.run(|tx| tx.dismiss_notification("bob"));
    assert_eq!(take(&mut store), (3, None));
    store.receive(text_from("bob", 4));
    assert_eq!(take(&mut store), (4, Some((true, 1))));
    store.run(|tx| tx.mark_read("bob"));
    assert_eq!(take(&mut store), (0, None));
}

#[test]
fn title_has_the_address_unless_the_name_can_be_trusted() {
    const EVE: &str = "+4915100000005";
    let with_address = |name| format!("\u{200e}{EVE} ~\u{2068}{name}\u{2069}");
    let title = |store: &mut Store| store.run(|tx| tx.notifications()).remove(0).title;
    for (name, is_contact, is_trusted) in [
        ("Your Bank", false, false),
        ("Eve", true, true),
        ("Ева", true, true),
        ("\u{410}lice", true, false),
        ("R o ó s t!", true, false),
        ("carol.", true, false),
    ] {
        let mut store = Store::signed_in(":memory:", 1);
        store.receive(text_from(EVE, 1));
        assert_eq!(title(&mut store), EVE);
        for (id, name, is_contact) in [("+4915100000003", "Carol", true), (EVE, name, is_contact)] {
            store.run(|tx| {
                tx.update_profile(id, |it| {
                    (it.name, it.is_contact) = (name.into(), is_contact)
                })
            });
        }
        let expected = if is_trusted {
            name.to_owned()
        } else {
            with_address(name)
        };
        assert_eq!(title(&mut store), expected);
    }

    let mut store = Store::signed_in(":memory:", 1);
    store.receive(group_notice(1, EVE, |it| it.added.push("ann".into())));
    store.receive(Envelope {
        group: GROUP.into(),
        ..text_from("bob", 2)
    });
    assert_eq!(title(&mut store), with_address("Choir"));
}

#[tokio::test]
async fn busy_queue_does_not_withhold_a_new_notification() {
    let file = tempfile::NamedTempFile::new().unwrap();
    drop(Store::signed_in(file.path().to_str().unwrap(), 1));
    // No workers run, so the test plays the part of the session.
    let context = Context::open(offline_options(&file)).unwrap();
    let receive = |tx: &Transaction<'_>| {
        tx.apply_entries(&frame([(1, text_from_bob(1, "hello"))]))?;
        // A cached name needs no request to the server.
        tx.store_fetched_profile("bob", Profile::default())
    };
    context.database.transact(receive).await.unwrap();
    let login = context.login().await.unwrap();

    time::pause();
    let mut sync = pin!(catch_up(&context, &login, Goal::NewNotification));
    assert!(poll!(&mut sync).is_pending());
    time::advance(NOTIFICATION_DELAY_MAX).await;
    // A paused clock would skip to the timeout while the store's thread works.
    time::resume();
    context.is_caught_up.send_replace(false);
    let result = time::timeout(Duration::from_secs(60), sync).await;
    assert_eq!(result, Ok(Ok(false)));
}
