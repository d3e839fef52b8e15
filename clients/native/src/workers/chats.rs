//! Sends changed chat states to the server, and deletes the messages that another device has
//! cleared.

use std::convert::Infallible;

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
    let clear = async || {
        let step = login.database.transact(|tx| tx.continue_clearing());
        step.await.map(drop)
    };
    tokio::select! {
        never = after_each_write(login, sync) => never,
        never = after_each_write(login, clear) => never,
    }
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
    // After a final error, such as too many chats, the change stays on this device.
    if let Err(error) = call!(rpc, merge_chat_states, request)
        && error.final_code().is_none()
    {
        return Err(error);
    }
    database.transact(move |tx| tx.confirm_states(&chats)).await
}
