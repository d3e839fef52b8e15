//! [`Roost`], the public handle.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use roost_client::Credentials;
use roost_client::rpc::RpcClient;
use roost_client::wire::accounts::accounts_client::AccountsClient;
use roost_client::wire::accounts::{RequestPinRequest, VerifyPinRequest};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Mutex, Notify, watch};

use crate::shared::Shared;
use crate::store::Store;
use crate::{Chat, ConnectionState, Error, Message, Options, PinRequest, session};

/// One device's chats and its session with the cluster. Dropping it closes both.
///
/// It runs on its own threads, so its futures work with any executor. Every method can fail with
/// [`Error::Storage`].
pub struct Roost {
    shared: Arc<Shared>,
    rpc: RpcClient,
    _runtime: BackgroundRuntime,
}

/// Notifications that the store or the connection state has changed.
pub struct Subscription(Mutex<watch::Receiver<ConnectionState>>);

/// A runtime that can be dropped from an async context.
struct BackgroundRuntime(Option<Runtime>);

impl Roost {
    /// Opens the store, and connects in the background if it has an account.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a malformed option; [`Error::WrongKey`]. An unreachable server is not
    /// an error.
    pub async fn open(options: Options) -> Result<Self, Error> {
        let Options {
            path,
            servers,
            storage_key,
        } = options;
        let rpc = RpcClient::new(&servers).map_err(roost_client::Error::from)?;
        // `session` relies on there being only one worker.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("roost")
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| Error::Internal(error.to_string()))?;
        let (handle, runtime) = (runtime.handle().clone(), BackgroundRuntime(Some(runtime)));
        let store = handle
            .spawn_blocking(move || Store::open(&path, &storage_key))
            .await??;
        let shared = Arc::new(Shared {
            runtime: handle,
            servers,
            store: store.into(),
            state: watch::Sender::new(ConnectionState::SignedOut),
            written: Notify::new(),
        });
        if shared.transact(|tx| tx.account()).await?.is_some() {
            shared.state.send_replace(ConnectionState::Connecting);
        }
        shared.runtime.spawn(session::run(Arc::clone(&shared)));
        Ok(Self {
            shared,
            rpc,
            _runtime: runtime,
        })
    }

    /// Returns the id of the signed-in user.
    pub async fn user(&self) -> Result<Option<String>, Error> {
        Ok(self
            .shared
            .transact(|tx| tx.account())
            .await?
            .map(|account| account.user))
    }

    /// Returns the state of the session.
    #[must_use]
    pub fn connection(&self) -> ConnectionState {
        self.shared.state.borrow().clone()
    }

    /// Subscribes to changes. Subscribe before you read, so that you do not miss one.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        Subscription(Mutex::new(self.shared.state.subscribe()))
    }

    /// Sends a PIN by SMS to a phone number with a country code.
    ///
    /// # Errors
    /// [`Error::Server`] with `INVALID`, `SIGN_UP_DISABLED`, `TOO_MANY_REQUESTS` or `UNAVAILABLE`.
    pub async fn request_pin(&self, phone: String) -> Result<PinRequest, Error> {
        let (rpc, secret) = (self.rpc.clone(), Credentials::generate_key());
        let request = RequestPinRequest {
            phone,
            secret: secret.clone(),
            country: String::new(),
        };
        let call = async move {
            rpc.call(AccountsClient::new, request, async |mut stub, request| {
                stub.request_pin(request).await
            })
            .await
        };
        let user = self.shared.runtime.spawn(call).await??.user;
        Ok(PinRequest {
            user,
            secret: secret.to_vec(),
        })
    }

    /// Registers this device, which replaces the account's other devices. `lock` is the
    /// registration lock code, or empty. The call is safe to repeat after any error.
    ///
    /// # Errors
    /// [`Error::Server`] with `WRONG_PIN`, `PIN_EXPIRED`, `LOCKED` or `UNAVAILABLE`;
    /// [`Error::Invalid`] if the store already has an account.
    pub async fn sign_up(
        &self,
        request: PinRequest,
        pin: String,
        device_name: String,
        lock: String,
    ) -> Result<(), Error> {
        let (rpc, shared) = (self.rpc.clone(), Arc::clone(&self.shared));
        let sign_up = async move {
            let mut account = shared.transact(|tx| tx.pending_account()).await?;
            let request = VerifyPinRequest {
                user: request.user,
                secret: request.secret.into(),
                pin,
                device_name: device_name.clone(),
                key: account.key.clone(),
                lock,
                ..VerifyPinRequest::default()
            };
            let response = rpc
                .call(AccountsClient::new, request, async |mut stub, request| {
                    stub.verify_pin(request).await
                })
                .await?;
            (account.user, account.device, account.device_name) =
                (response.user, response.device, device_name);
            shared.transact(move |tx| tx.put_account(&account)).await
        };
        self.shared.runtime.spawn(sign_up).await?
    }

    /// Stores a text for a user or group, and returns its sort key. It is sent once there is a
    /// session, even after a restart. [`Message::status`] reports the result.
    ///
    /// # Errors
    /// [`Error::NotSignedIn`].
    pub async fn send(&self, chat: String, text: String) -> Result<i64, Error> {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        self.shared
            .transact(move |tx| tx.enqueue(&chat, &text, now.as_millis() as i64))
            .await
    }

    /// Returns all chats, most recently active first.
    pub async fn get_chats(&self) -> Result<Vec<Chat>, Error> {
        self.shared.transact(|tx| tx.chats()).await
    }

    /// Returns a chat's last `limit` messages whose sort key is below `before`, oldest first.
    pub async fn get_messages(
        &self,
        chat: String,
        limit: u32,
        before: Option<i64>,
    ) -> Result<Vec<Message>, Error> {
        self.shared
            .transact(move |tx| tx.messages(&chat, limit, before.unwrap_or(i64::MAX)))
            .await
    }
}

impl Subscription {
    /// Waits for a change since the previous call. Returns false once the client has been dropped.
    pub async fn changed(&self) -> bool {
        self.0.lock().await.changed().await.is_ok()
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
