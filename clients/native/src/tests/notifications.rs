//! The point at which `sync_notifications` returns.

use std::pin::pin;
use std::time::Duration;

use futures::poll;
use roost_api::accounts::Profile;
use tokio::time;

use super::{KEY, frame, text_from_bob};
use crate::Options;
use crate::api::{Goal, NOTIFICATION_DELAY_MAX, catch_up};
use crate::context::Context;
use crate::store::{Store, Transaction};

#[tokio::test]
async fn busy_queue_does_not_withhold_a_new_notification() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    drop(Store::signed_in(&path, 1));
    // No workers run, so the test plays the part of the session.
    let context = Context::open(Options {
        path,
        servers: vec!["127.0.0.1:1".into()],
        storage_key: KEY.0.to_vec(),
        ..Options::default()
    })
    .unwrap();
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
