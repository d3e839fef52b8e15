//! Keeps the contacts and chat states equal to the server's, and deletes the messages that another
//! device has cleared.

use std::convert::Infallible;

use roost_api::accounts as wire;
use roost_api::v1::ChatStates;
use tokio::time::sleep;

use super::BACKOFF;
use crate::Result;
use crate::context::{Context, Login, call};

pub(super) async fn run(context: &Context, login: &Login) -> Infallible {
    let sync = async || {
        context.wait_until_online().await;
        sync_states(login).await
    };
    let fetch = async || {
        context.wait_until_online().await;
        fetch_contacts(login).await
    };
    let clear = async || {
        let step = login.database.transact(|tx| tx.continue_clearing());
        step.await.map(drop)
    };
    tokio::select! {
        never = after_each_write(login, sync) => never,
        never = after_each_write(login, fetch) => never,
        never = after_each_write(login, clear) => never,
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

/// A step that makes progress is itself a write.
async fn after_each_write<F>(login: &Login, step: impl Fn() -> F) -> Infallible
where
    F: Future<Output = Result<()>>,
{
    let mut written = login.database.notifier.written.subscribe();
    let mut backoff = BACKOFF;
    loop {
        if step().await.is_ok() {
            backoff.reset();
            drop(written.changed().await);
        } else {
            sleep(backoff.next_delay()).await;
        }
    }
}

async fn sync_states(Login { database, rpc, .. }: &Login) -> Result<()> {
    let chats = database.transact(|tx| tx.unsynced_states()).await?;
    if chats.is_empty() {
        return Ok(());
    }
    let request = ChatStates {
        chats: chats.clone(),
    };
    let rejection = match call!(rpc, merge_chat_states, request) {
        Ok(_) => None,
        // A removed device keeps its changes for the next sign-in.
        Err(error) if error.is_device_removed() => return Err(error),
        Err(error) => Some(error.final_code().ok_or(error)?),
    };
    database
        .transact(move |tx| tx.confirm_states(&chats, rejection))
        .await
}
