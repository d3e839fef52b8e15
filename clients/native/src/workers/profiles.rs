//! Fetches the contact list after a sign-in or a gap, and the profiles that the app reads.

use std::convert::Infallible;
use std::time::Duration;

use rand::seq::IteratorRandom as _;
use roost_api::accounts as wire;
use tokio::time::{sleep, timeout};

use super::BACKOFF;
use crate::Result;
use crate::context::{Context, Login, call};
use crate::text::is_group;

/// The server's limit on the number of profiles per request.
const BATCH_MAX: usize = 100;
/// Maximum time by which fetching names delays a notification.
const NAMES_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(context: &Context, login: &Login) -> Infallible {
    let notifier = &login.database.notifier;
    let mut written = notifier.written.subscribe();
    let mut stale = notifier.stale_profiles.subscribe();
    let mut backoff = BACKOFF;
    loop {
        context.wait_until_online().await;
        // A random sample keeps the users of an unavailable shard from blocking the others.
        let ids = stale
            .borrow_and_update()
            .iter()
            .cloned()
            .sample(&mut rand::rng(), BATCH_MAX);
        if let (Ok(()), Ok(true)) = (
            fetch_contacts(login).await,
            fetch_profiles(login, ids).await,
        ) {
            backoff.reset();
            tokio::select! {
                _ = written.changed() => {}
                _ = stale.changed() => {}
            }
        } else {
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Fetches the contacts, blocked users, groups and chat states if the store's copies may be
/// outdated.
pub(super) async fn fetch_contacts(Login { database, rpc, .. }: &Login) -> Result<()> {
    let fetch = database.transact(|tx| tx.device()).await?.contacts_fetch;
    if fetch.is_none() {
        return Ok(());
    }
    let (contacts, blocked, groups, states) = tokio::try_join!(
        async { call!(rpc, list_contacts, wire::ListContactsRequest {}) },
        async { call!(rpc, list_blocked, wire::ListBlockedRequest {}) },
        async { call!(rpc, list_groups, wire::ListGroupsRequest {}) },
        async { call!(rpc, list_chat_states, wire::ListChatStatesRequest {}) },
    )?;
    let result = database.transact(move |tx| {
        // A notice that has arrived in the meantime may be newer than the lists.
        if tx.device()?.contacts_fetch != fetch {
            return Ok(());
        }
        tx.reconcile_states(states.chats)?;
        tx.replace_contacts(&contacts.contacts, &blocked.users)?;
        tx.replace_groups(&groups.groups)?;
        tx.update_device(|device| device.contacts_fetch = None)
    });
    result.await
}

/// Fetches the outdated names of the notifications, newest first. Without them, the notifications
/// show addresses, so a failure is not an error.
pub(crate) async fn fetch_notified_names(login: &Login) -> Result<()> {
    let outdated = login.database.transact(|tx| {
        let notifications = tx.notifications()?;
        let mut stale = std::mem::take(&mut tx.changes.borrow_mut().stale_profiles);
        let ids = notifications.into_iter().flat_map(|notification| {
            let authors = notification
                .messages
                .into_iter()
                .map(|it| it.message.author);
            authors.chain([notification.chat])
        });
        Ok(ids.filter(|id| stale.remove(id)).take(BATCH_MAX).collect())
    });
    drop(timeout(NAMES_TIMEOUT, fetch_profiles(login, outdated.await?)).await);
    Ok(())
}

/// Returns false if the server has omitted all the profiles.
async fn fetch_profiles(Login { database, rpc, .. }: &Login, users: Vec<String>) -> Result<bool> {
    if users.is_empty() {
        return Ok(true);
    }
    let mut profiles = call!(rpc, get_profiles, wire::GetProfilesRequest { users })?.profiles;
    for (id, profile) in &mut profiles {
        // The call fails for a group that the user has left, which keeps its stored name.
        if is_group(id) && profile.name.is_empty() {
            let request = wire::GetGroupRequest { group: id.clone() };
            profile.name = call!(rpc, get_group, request).unwrap_or_default().name;
        }
    }
    let fetched: Vec<_> = profiles.keys().cloned().collect();
    database
        .transact(|tx| {
            profiles
                .into_iter()
                .try_for_each(|(id, profile)| tx.store_fetched_profile(&id, profile))
        })
        .await?;
    database
        .notifier
        .stale_profiles
        .send_modify(|ids| ids.retain(|id| !fetched.contains(id)));
    Ok(!fetched.is_empty())
}
