//! [`Roost`], the public handle, and its lifecycle. The submodules add its other methods.

mod account;
mod chats;
mod contacts;
mod encryption;
mod groups;
mod history;

use std::sync::Arc;
use std::time::Duration;

use ring::digest;
use roost_api::v1::Code;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Mutex, broadcast};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::{Context, Control, Login, wait_for};
use crate::store::Transaction;
use crate::{ConnectionState, Error, Event, Options, Result, SyncResult, workers};

/// Maximum time for which a call waits for the server to confirm a sign-out.
const SIGN_OUT_TIMEOUT: Duration = Duration::from_secs(5);

/// One device's chats and its session with the cluster. Releasing it closes both.
///
/// It is thread-safe and runs on its own threads. Canceling a call does not undo it. Every call can
/// fail with `Storage`, every change with `NotSignedIn`, and every request to the server with
/// `DeviceRemoved` or `Server`, whose code is `UNAVAILABLE` while the device is offline.
pub struct Roost {
    context: Arc<Context>,
    runtime: Handle,
    closed: CancellationToken,
    _close_on_drop: DropGuard,
}

/// The earliest point at which a sync ends.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Goal {
    Complete,
    NewNotification,
}

/// A stream of events.
pub struct EventStream {
    events: Mutex<broadcast::Receiver<Arc<Event>>>,
    closed: CancellationToken,
}

impl Roost {
    /// Opens the store, and connects in the background if it has an account.
    ///
    /// # Errors
    /// `Invalid` for a malformed option. An unreachable server is not an error.
    pub async fn open(options: Options) -> Result<Self> {
        let closed = CancellationToken::new();
        let close_on_drop = closed.clone().drop_guard();
        let runtime = start_runtime(closed.clone())?;
        let context = Arc::new(runtime.spawn(async { Context::open(options) }).await??);
        runtime.spawn(workers::supervise(Arc::clone(&context)));
        Ok(Self {
            context,
            runtime,
            closed,
            _close_on_drop: close_on_drop,
        })
    }

    /// Returns the state of the session.
    pub fn connection(&self) -> ConnectionState {
        self.context.state.borrow().clone()
    }

    /// Subscribes to events. Subscribe before you read, so that you do not miss a change.
    pub fn subscribe(&self) -> EventStream {
        let events = Mutex::new(self.context.database.notifier.events.subscribe());
        EventStream {
            events,
            closed: self.closed.child_token(),
        }
    }

    /// Drops the connection and opens a new one at once. Call it when the network changes.
    pub fn reconnect(&self) {
        self.context.control.send_modify(|_| {});
    }

    /// Disconnects, which lets the server send push notifications, and stops all background work
    /// including `sync`. Afterward, the store is locked only during your own calls.
    pub async fn pause(&self) -> Result<()> {
        self.context
            .control
            .send_modify(|control| control.is_paused = true);
        self.spawn(async |context| {
            context.pause_requested.notify_waiters();
            wait_for(&context.control, |control| {
                !control.is_paused || control.sync_count == 0
            })
            .await;
            wait_for_workers(&context).await
        })
        .await
    }

    /// Ends a pause, and picks up the changes that another process has made.
    pub fn resume(&self) {
        self.context
            .control
            .send_if_modified(|control| std::mem::take(&mut control.is_paused));
    }

    /// Connects even while paused, receives the waiting messages, sends the outbox, fetches new
    /// groups and finishes the queued downloads. For a push notification or a background job, use
    /// `sync_notifications`.
    ///
    /// Returns false if `timeout_ms` elapses or `pause` is called first, or if another process has
    /// the session. That process then stores the messages, unless it was frozen without `pause`.
    /// It also returns false if downloads remain: those that keep failing, such as that of a file
    /// which the server has lost, or with `is_background`, any.
    ///
    /// # Errors
    /// `Server` if the server has ended the session, for example with `REGISTERED_ELSEWHERE`.
    pub async fn sync(&self, timeout_ms: u32) -> Result<bool> {
        self.sync_until(timeout_ms, Goal::Complete).await
    }

    /// Like `sync`, and then returns the notifications to show, with names and the badge count.
    ///
    /// If there is a new notification, it returns without waiting for uploads and downloads. Show
    /// it and call again: the server sends no push for a message that arrives during a call. While
    /// offline, it returns the stored notifications after `timeout_ms`.
    ///
    /// # Errors
    /// As for `sync`.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/notifications.rs")]
    /// ```
    pub async fn sync_notifications(&self, timeout_ms: u32) -> Result<SyncResult> {
        let is_complete = self.sync_until(timeout_ms, Goal::NewNotification).await?;
        self.read(move |tx| tx.take_notifications(is_complete))
            .await
    }

    /// Like `sync_notifications`, without connecting. While the app is connected, call it after a
    /// `Changed` event to keep the visible notifications up to date.
    pub async fn take_notifications(&self) -> Result<SyncResult> {
        self.read(|tx| tx.take_notifications(true)).await
    }

    /// Keeps a chat's current messages out of this device's notifications. They stay unread. Call
    /// it when the user swipes the notification away.
    pub async fn dismiss_notification(&self, chat: String) -> Result<()> {
        self.write(move |tx| tx.dismiss_notification(&chat)).await
    }

    async fn sync_until(&self, timeout_ms: u32, goal: Goal) -> Result<bool> {
        self.spawn(async move |context| {
            let paused = context.pause_requested.notified();
            let duration = Duration::from_millis(timeout_ms.into());
            let sign_outs = workers::finish_sign_outs(&context);
            let sign_outs = timeout(duration.min(SIGN_OUT_TIMEOUT), sign_outs);
            let login = match context.login().await {
                Ok(login) => login,
                // The push may be for an account that has signed out.
                Err(error) => {
                    tokio::select! {
                        _ = sign_outs => {}
                        () = paused => {}
                    }
                    return Err(error);
                }
            };
            // This also replaces a connection that died while the process was frozen.
            context
                .control
                .send_modify(|control| control.sync_count += 1);
            context.set_state(ConnectionState::Connecting);
            let work = timeout(duration, catch_up(&context, &login, goal));
            let result = tokio::select! {
                (result, _) = futures::future::join(work, sign_outs) => result.unwrap_or(Ok(false)),
                () = paused => Ok(false),
            };
            context.control.send_if_modified(|control| {
                control.sync_count -= 1;
                !control.is_active()
            });
            wait_for_workers(&context).await.and(result)
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.context.database.transact(work).await
    }

    /// Runs a transaction that requires an account.
    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read(|tx| {
            tx.account()?
                .ok_or(Error::NotSignedIn)
                .and_then(|_| work(tx))
        })
        .await
    }

    /// Runs a future on the SDK's runtime, so that the caller can use any executor.
    async fn spawn<T: Send + 'static, F>(&self, work: impl FnOnce(Arc<Context>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        // Boxing keeps the runtime's code from being instantiated for every call.
        self.runtime
            .spawn(futures::FutureExt::boxed(work(Arc::clone(&self.context))))
            .await?
    }

    async fn with_login<T: Send + 'static, F>(&self, work: impl FnOnce(Login) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let login = self.context.login().await?;
        let database = login.database.clone();
        let work = work(login);
        self.spawn(async move |_| match work.await {
            Err(error) if error.is_device_removed() => {
                if error.is_device_wiped() {
                    database.wipe(true).await?;
                }
                Err(Error::DeviceRemoved)
            }
            result => result,
        })
        .await
    }
}

impl EventStream {
    /// Waits for the next event. Returns nothing after `cancel`, or once the client is closed.
    pub async fn next(&self) -> Option<Event> {
        let event = async {
            match self.events.lock().await.recv().await {
                Ok(event) => Some(Arc::unwrap_or_clone(event)),
                Err(broadcast::error::RecvError::Lagged(_)) => Some(Event::Reload),
                Err(broadcast::error::RecvError::Closed) => None,
            }
        };
        self.closed.run_until_cancelled(event).await?
    }

    /// Ends the subscription.
    pub fn cancel(&self) {
        self.closed.cancel();
    }
}

/// Makes a call that must not take effect twice. `call` gets a random id, which is the same for a
/// retry with the same `arguments`, even after a restart.
pub(crate) async fn call_once<T, F: Future<Output = Result<T>>>(
    Login { database, .. }: &Login,
    arguments: &[u8],
    call: impl FnOnce(String) -> F,
) -> Result<T> {
    let hash = digest::digest(&digest::SHA256, arguments);
    let id = database.transact(move |tx| tx.begin_request(hash.as_ref()));
    let result = call(id.await?).await;
    if result
        .as_ref()
        .err()
        .is_none_or(|it| it.final_code().is_some())
    {
        database
            .transact(move |tx| tx.finish_request(hash.as_ref()))
            .await?;
    }
    result
}

/// Starts the one thread that runs the workers and the calls to the server.
fn start_runtime(closed: CancellationToken) -> Result<Handle> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::internal)?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name("roost".into());
    thread
        .spawn(move || runtime.block_on(closed.cancelled()))
        .map_err(Error::internal)?;
    Ok(handle)
}

/// Waits until the workers and their transactions have ended, unless they are meant to run.
async fn wait_for_workers(context: &Context) -> Result<()> {
    let stopped = wait_for(&context.state, |state| *state == ConnectionState::Paused);
    tokio::select! {
        () = stopped => context.database.flush().await,
        () = wait_for(&context.control, Control::is_active) => Ok(()),
    }
}

/// Time for which a new notification waits for the rest of the backlog.
pub(crate) const NOTIFICATION_DELAY_MAX: Duration = Duration::from_secs(8);

/// Waits until a sync reaches its goal. Returns whether nothing is left to do.
pub(crate) async fn catch_up(context: &Context, login: &Login, goal: Goal) -> Result<bool> {
    let mut changes = context.is_caught_up.subscribe();
    // The position up to which the names in the notifications have been fetched.
    let mut named_cursor = None;
    let started_at = tokio::time::Instant::now();
    loop {
        // Every state other than `Online` also notifies this channel.
        let is_caught_up = *changes.borrow_and_update();
        match &*context.state.borrow() {
            ConnectionState::Ended { code } => {
                return match Code::from_str_name(code).unwrap_or_default() {
                    Code::Displaced => Ok(false),
                    code => Err(Error::server(code, "the server has ended the session")),
                };
            }
            ConnectionState::StoreFailed { is_full } => {
                return Err(Error::storage("the store cannot be written", *is_full));
            }
            ConnectionState::SignedOut => return Err(Error::NotSignedIn),
            ConnectionState::Paused
            | ConnectionState::Connecting
            | ConnectionState::Online
            | ConnectionState::Offline { .. } => {}
        }
        if is_caught_up {
            let work = |tx: &Transaction<'_>| {
                let is_flushed = tx.unsynced_states()?.is_empty()
                    && !tx.is_sending()?
                    && !tx.is_fetching_groups()?;
                Ok((is_flushed, tx.downloads()?, tx.device()?.cursor))
            };
            let (is_flushed, downloads, cursor) = context.database.transact(work).await?;
            let mut has_news = false;
            if named_cursor.replace(cursor) != Some(cursor) {
                workers::fetch_notified_names(login).await?;
                let notifications = context.database.transact(|tx| tx.notifications()).await?;
                has_news = notifications.iter().any(|it| it.is_new);
            }
            let is_stalled = |key| context.stalled_transfers.lock().contains(key);
            // A second process does not transfer files, so it may be unable to empty the outbox.
            if context.is_background || is_flushed && downloads.iter().all(is_stalled) {
                return Ok(downloads.is_empty());
            }
            if has_news && goal == Goal::NewNotification {
                return Ok(false);
            }
        }
        // Anyone can keep a queue from ever being drained, so a notification does not wait for
        // that.
        let is_overdue =
            goal == Goal::NewNotification && started_at.elapsed() >= NOTIFICATION_DELAY_MAX;
        if is_overdue && !is_caught_up {
            let notifications = context.database.transact(|tx| tx.notifications()).await?;
            if notifications.iter().any(|it| it.is_new) {
                workers::fetch_notified_names(login).await?;
                return Ok(false);
            }
        }
        changes.changed().await.map_err(Error::internal)?;
    }
}
