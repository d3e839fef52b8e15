//! Fetches groups, names and avatars, in that order.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use roost_api::accounts as wire;
use roost_api::v1::Code;
use tokio::time::{sleep, timeout};

use super::BACKOFF;
use crate::context::{Context, Login, call};
use crate::store::fetches::Kind;
use crate::{Error, Result};

/// Maximum time by which fetching names delays a notification.
const NAMES_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(context: &Context, login: &Login) -> Infallible {
    let notifier = &login.database.notifier;
    let mut written = notifier.written.subscribe();
    let mut wanted = notifier.wanted.subscribe();
    // A second process has little time, and shows no avatars.
    let kinds = &Kind::ALL[..Kind::ALL.len() - usize::from(context.is_background)];
    let mut backoff = BACKOFF;
    loop {
        context.wait_until_online().await;
        written.mark_unchanged();
        let fetches = Vec::from_iter(wanted.borrow_and_update().keys().cloned());
        let next = login
            .database
            .transact(move |tx| Ok((tx.next_fetches(kinds, &fetches)?, tx.next_fetch_delay()?)));
        let result = match next.await {
            Ok((Some((kind, ids)), _)) => fetch_batch(login, kind, ids).await,
            Ok((None, delay)) => tokio::select! {
                _ = written.changed() => Ok(()),
                _ = wanted.changed() => Ok(()),
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => Ok(()),
            },
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => backoff.reset(),
            Err(_) => sleep(backoff.next_delay()).await,
        }
    }
}

/// Fetches and stores a group. Returns false if a notice has overtaken the response.
pub(crate) async fn fetch_group(Login { database, rpc, .. }: &Login, id: &str) -> Result<bool> {
    let group = id.to_owned();
    let version = database
        .transact(move |tx| tx.group_version(&group))
        .await?;
    let group = call!(
        rpc,
        get_group,
        wire::GetGroupRequest {
            group: id.to_owned()
        }
    )?;
    database
        .transact(move |tx| tx.store_group(group, version))
        .await
}

/// Fetches the outdated names of the notifications, newest first. Without them, the notifications
/// show addresses, so a failure is not an error.
pub(crate) async fn fetch_notified_names(login: &Login) -> Result<()> {
    let outdated = login.database.transact(|tx| {
        let notifications = tx.notifications()?;
        let mut wanted = std::mem::take(&mut tx.changes.borrow_mut().wanted);
        let ids = notifications.into_iter().flat_map(|notification| {
            let messages = notification.messages.into_iter();
            let authors = messages.map(|it| it.message.author);
            authors.chain([notification.chat])
        });
        let ids = ids.filter(|id| wanted.remove(&(Kind::Profile, id.clone())));
        Ok(Vec::from_iter(ids.take(Kind::Profile.batch_max())))
    });
    drop(timeout(NAMES_TIMEOUT, fetch_profiles(login, &outdated.await?)).await);
    Ok(())
}

/// Makes one attempt for each id. Fails only if the store does.
async fn fetch_batch(login: &Login, kind: Kind, ids: Vec<String>) -> Result<()> {
    let wanted = &login.database.notifier.wanted;
    wanted.send_modify(|wanted| {
        for id in &ids {
            let entry = wanted.entry((kind, id.clone()));
            entry.and_modify(|has_changed| *has_changed = false);
        }
    });
    let results = match kind {
        Kind::Group => {
            let fetch = async |id: &String| fetch_group(login, id).await.map(drop);
            join_all(ids.iter().map(fetch)).await
        }
        Kind::Profile => vec![fetch_profiles(login, &ids).await; ids.len()],
        Kind::Avatar => join_all(ids.iter().map(|id| fetch_avatar(login, id))).await,
    };
    let outcomes = Vec::from_iter(ids.iter().cloned().zip(results));
    let record_failures = login.database.transact(move |tx| {
        for (id, result) in outcomes {
            let Err(error) = result else { continue };
            match (error.final_code(), error) {
                (Some(Code::NotFound | Code::Invalid | Code::Forbidden), _) => {
                    tx.abandon_fetch(kind, &id)?;
                }
                (_, Error::Server { retry_after_ms, .. }) => {
                    tx.postpone_fetch(kind, &id)?;
                    tx.delay_fetches(kind, retry_after_ms)?;
                }
                (_, error) => return Err(error),
            }
        }
        Ok(())
    });
    record_failures.await?;
    wanted.send_modify(|wanted| {
        wanted.retain(|fetch, has_changed| {
            *has_changed || fetch.0 != kind || !ids.contains(&fetch.1)
        });
    });
    Ok(())
}

async fn fetch_profiles(Login { database, rpc, .. }: &Login, ids: &[String]) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let mut ids = ids.to_vec();
    let request = wire::GetProfilesRequest { users: ids.clone() };
    let mut profiles = call!(rpc, get_profiles, request)?.profiles;
    // The response must not overwrite a change that this device has made in the meantime.
    ids.retain(|id| {
        let wanted = database.notifier.wanted.borrow();
        wanted.get(&(Kind::Profile, id.clone())) != Some(&true)
    });
    let store = database.transact(move |tx| {
        ids.iter().try_for_each(|id| match profiles.remove(id) {
            Some(profile) => tx.store_fetched_profile(id, profile),
            // The user's shard is unavailable, or the lookup budget is exhausted.
            None => tx.postpone_fetch(Kind::Profile, id).map(drop),
        })
    });
    store.await
}

async fn fetch_avatar(Login { database, rpc, .. }: &Login, id: &str) -> Result<()> {
    let (id, rpc) = (id.to_owned(), rpc.for_avatar());
    let profile = call!(
        rpc,
        get_profile,
        wire::GetProfileRequest { user: id.clone() }
    )?;
    database
        .transact(move |tx| tx.store_avatar(&id, &profile.avatar_id, &profile.avatar))
        .await
}
