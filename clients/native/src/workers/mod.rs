//! Background work. The workers take their tasks from the store and keep nothing else, so they can
//! be dropped at any point. Pausing, reconnecting and changing the account all work that way.

mod backlog_probe;
mod chats;
mod connection;
mod fetches;
mod files;
mod history;
mod keys;
mod media;
mod sign_outs;

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use roost_api::v1::Code;
use roost_client::wire::Backoff;
use tokio::time::{sleep, timeout};

use crate::context::{Context, Login};
use crate::{ConnectionState, Error, Event, Result};
pub(crate) use connection::presence;
pub(crate) use fetches::{fetch_group, fetch_notified_names};
pub(crate) use keys::fetch_keys;
pub(crate) use sign_outs::finish_sign_outs;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// Delay before the workers restart after a panic, or if the account cannot be read.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Maximum time by which fetching the contact list delays a session.
const CONTACTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the workers whenever the app allows it.
pub(crate) async fn supervise(context: Arc<Context>) {
    let mut control = context.control.subscribe();
    loop {
        let is_active = control.borrow_and_update().is_active();
        let work = async {
            if !is_active {
                context.set_state(ConnectionState::Paused);
                return pending().await;
            }
            // `pause` relies on this state only being set while nothing runs.
            if *context.state.borrow() == ConnectionState::Paused {
                context.set_state(ConnectionState::Connecting);
            }
            let result = AssertUnwindSafe(serve_account(&context))
                .catch_unwind()
                .await;
            if let Err(error) = result.unwrap_or_else(|_| Err(Error::internal("a worker panicked")))
            {
                context.set_state(failure_state(&error));
                sleep(RESTART_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            _ = control.changed() => {}
            () = work => {}
        }
    }
}

/// Runs the workers until the account changes, which another process may also cause.
async fn serve_account(context: &Context) -> Result<()> {
    let mut events = context.database.notifier.events.subscribe();
    let login = match context.login().await {
        Err(Error::NotSignedIn) => None,
        result => Some(result?),
    };
    let me = login
        .as_ref()
        .map(|login| login.me.clone())
        .unwrap_or_default();
    let work = async {
        let serve = async {
            match &login {
                Some(login) => run_workers(context, login).await?,
                None => context.set_state(ConnectionState::SignedOut),
            }
            Ok::<_, Error>(())
        };
        tokio::try_join!(serve, finish_sign_outs(context).map(Ok))?;
        pending().await
    };
    let account_change = async {
        loop {
            if let Ok(Event::Reload) | Err(_) = events.recv().await.as_deref()
                && context.database.transact(|tx| Ok(tx.me.clone())).await? != me
            {
                return Ok(());
            }
        }
    };
    let result = tokio::select! {
        result = work => result,
        result = account_change => result,
    };
    match result {
        Ok(()) | Err(Error::NotSignedIn) => {
            *context.epoch.lock() = None;
            let wanted = &context.database.notifier.wanted;
            wanted.send_modify(|wanted| wanted.clear());
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Runs until the server ends the session for good.
async fn run_workers(context: &Context, login: &Login) -> Result<()> {
    if !login.has_credentials {
        let code = Code::Unauthenticated.as_str_name().to_owned();
        context.set_state(ConnectionState::Ended { code });
        return Ok(());
    }
    context.set_state(ConnectionState::Connecting);
    // Without the contact list, contacts would appear as strangers. `chats` retries a failure.
    drop(timeout(CONTACTS_TIMEOUT, chats::fetch_contacts(login)).await);
    let error = tokio::select! {
        error = connection::run(context, login) => error,
        never = chats::run(context, login) => match never {},
        never = fetches::run(context, login) => match never {},
        never = files::run(context, login), if !context.is_background => match never {},
        never = history::run(context, login), if !context.is_background => match never {},
    };
    let Error::Server { code, .. } = &error else {
        return Err(error);
    };
    if error.is_device_wiped() {
        login.database.wipe(true).await?;
        return Err(Error::NotSignedIn);
    }
    if error.is_device_removed() {
        login
            .database
            .transact(|tx| tx.update_device(|device| device.account.is_removed = true))
            .await?;
    }
    // If the app reconnects after it was displaced, it counts as a new client.
    *context.epoch.lock() = None;
    context.set_state(ConnectionState::Ended { code: code.clone() });
    Ok(())
}

fn failure_state(error: &Error) -> ConnectionState {
    match *error {
        Error::Storage { is_full, .. } => ConnectionState::StoreFailed { is_full },
        _ => ConnectionState::Offline {
            reason: error.to_string(),
        },
    }
}
