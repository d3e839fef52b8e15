//! The state that the public handle and the workers share.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use roost_api::v1::{EphemeralEvent, Epoch};
use roost_client::Trust;
use roost_client::rpc::RpcClient;
use roost_client::wire::{Dialer, Proxy, basic_auth_header};
use tokio::sync::{Notify, broadcast, watch};

use crate::crypto::Key;
use crate::database::Database;
use crate::history::transfer::PartialPart;
use crate::store::Store;
use crate::store::device::Identity;
use crate::store::files::TransferKey;
use crate::{ConnectionState, Error, Event, Options, Result};

/// Maximum number of unsent typing and presence events. The oldest are dropped.
const EPHEMERAL_EVENTS_MAX: usize = 64;

/// Calls a method of the accounts service, with retries and failover.
macro_rules! call {
    ($rpc:expr, $method:ident, $request:expr) => {{
        let new_stub = roost_api::accounts::accounts_client::AccountsClient::new;
        let response = $rpc.call(new_stub, $request, async |mut stub, request| {
            stub.$method(request).await
        });
        response.await.map_err($crate::Error::from)
    }};
}
pub(crate) use call;

pub(crate) struct Context {
    pub(crate) database: Database,
    /// A client without credentials.
    pub(crate) rpc: RpcClient,
    pub(crate) dialer: Dialer,
    pub(crate) is_background: bool,
    /// See [`Options::encryption`].
    pub(crate) encryption: Option<bool>,
    pub(crate) control: watch::Sender<Control>,
    /// Ends the calls to `sync`.
    pub(crate) pause_requested: Notify,
    pub(crate) state: watch::Sender<ConnectionState>,
    /// Whether the session has nothing in flight in either direction. Only set during `sync`.
    pub(crate) is_caught_up: watch::Sender<bool>,
    /// The transfers that keep failing without progress. `sync` does not wait for such downloads.
    pub(crate) stalled_transfers: Mutex<HashSet<TransferKey>>,
    /// The epoch of this client's first session; see `Attach.client`.
    pub(crate) epoch: Mutex<Option<Epoch>>,
    pub(crate) ephemeral: broadcast::Sender<EphemeralEvent>,
    pub(crate) is_present: watch::Sender<bool>,
    /// The contacts' online devices.
    pub(crate) online_devices: Mutex<BTreeSet<(String, u32)>>,
    /// Partly moved history parts by transfer id. They outlive the workers, but not the process.
    pub(crate) partial_parts: tokio::sync::Mutex<HashMap<String, PartialPart>>,
}

/// The app's instructions to the workers. Every change restarts them.
#[derive(Clone, Copy)]
pub(crate) struct Control {
    pub(crate) is_paused: bool,
    /// Number of calls to `sync` in progress.
    pub(crate) sync_count: u32,
}

/// Access to the store and the server on behalf of one sign-in.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) me: Identity,
    /// False if the storage key has changed. The server then rejects every call.
    pub(crate) has_credentials: bool,
    /// Selects the server for file transfers, and increases when that server fails.
    pub(crate) media_attempt: Arc<AtomicUsize>,
    /// The uptime at which the last chunk of a file was transferred.
    pub(crate) transferred_at: Arc<Mutex<Option<Duration>>>,
    pub(crate) database: Database,
    pub(crate) rpc: RpcClient,
}

impl Control {
    pub(crate) fn is_active(&self) -> bool {
        !self.is_paused || self.sync_count > 0
    }
}

impl Context {
    /// Opens the store. This blocks.
    pub(crate) fn open(options: Options) -> Result<Self> {
        let Options {
            path,
            servers,
            storage_key,
            ca_file,
            proxy,
            is_background,
            encryption,
        } = options;
        let key = storage_key
            .try_into()
            .map_err(|_| Error::invalid("the storage key must be 32 bytes"))?;
        if path.is_empty() {
            // SQLite would open a temporary file.
            return Err(Error::invalid("the path must not be empty"));
        }
        if !servers
            .iter()
            .all(|server| server.contains("://") || is_loopback(server))
        {
            return Err(Error::invalid(
                "a remote server's address must start with https:// or http://",
            ));
        }
        let trust = ca_file.map_or_else(platform_trust, |path| Ok(Trust::File(path.into())))?;
        let proxy = proxy.as_deref().map(Proxy::parse).transpose()?;
        let dialer = Dialer::new(&servers, &trust)?.proxy(proxy.clone());
        let mut store = Store::open(&path, Key(key))?;
        let state = match store.transact(0, |tx| tx.account())?.0 {
            _ if is_background => ConnectionState::Paused,
            Some(_) => ConnectionState::Connecting,
            None => ConnectionState::SignedOut,
        };
        Ok(Self {
            database: Database::start(store)?,
            rpc: RpcClient::new(&servers)
                .map_err(Error::invalid)?
                .trust(trust)
                .proxy(proxy),
            dialer,
            is_background,
            encryption,
            control: watch::Sender::new(Control {
                is_paused: is_background,
                sync_count: 0,
            }),
            pause_requested: Notify::new(),
            state: watch::Sender::new(state),
            is_caught_up: watch::Sender::default(),
            stalled_transfers: Mutex::default(),
            epoch: Mutex::default(),
            ephemeral: broadcast::Sender::new(EPHEMERAL_EVENTS_MAX),
            is_present: watch::Sender::default(),
            online_devices: Mutex::default(),
            partial_parts: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) async fn login(&self) -> Result<Login> {
        let (me, credentials) = self
            .database
            .transact(|tx| Ok((tx.me.clone(), tx.credentials().ok())))
            .await?;
        if me.user.is_empty() {
            return Err(Error::NotSignedIn);
        }
        let mut rpc = self.rpc.clone();
        if let Some(credentials) = &credentials {
            let authorized = rpc.authorization(&basic_auth_header(credentials));
            rpc = authorized.expect("Base64 is valid in a header");
        }
        Ok(Login {
            has_credentials: credentials.is_some(),
            media_attempt: Arc::default(),
            transferred_at: Arc::default(),
            database: self.database.fenced(me.clone()),
            me,
            rpc,
        })
    }

    pub(crate) fn set_state(&self, state: ConnectionState) {
        if state != ConnectionState::Online {
            self.is_caught_up.send_replace(false);
            for (user, _) in std::mem::take(&mut *self.online_devices.lock()) {
                self.database.emit(Event::Presence {
                    user,
                    is_online: false,
                });
            }
        }
        if self.state.send_replace(state.clone()) != state {
            self.database.emit(Event::Connection { state });
        }
    }

    pub(crate) fn is_online(&self, user: &str) -> bool {
        self.online_devices.lock().iter().any(|(id, _)| id == user)
    }

    pub(crate) async fn wait_until_online(&self) {
        wait_for(&self.state, |state| *state == ConnectionState::Online).await;
    }
}

/// Waits until a value meets a condition.
pub(crate) async fn wait_for<T>(value: &watch::Sender<T>, condition: impl FnMut(&T) -> bool) {
    // The channel cannot close while its sender is borrowed.
    drop(value.subscribe().wait_for(condition).await);
}

fn is_loopback(server: &str) -> bool {
    server.starts_with("localhost:")
        || server
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().is_loopback())
}

/// Lets the operating system verify certificates, because it does not expose all its roots.
#[cfg(any(windows, target_vendor = "apple"))]
fn platform_trust() -> Result<Trust> {
    let verifier = rustls_platform_verifier::Verifier::new(roost_client::wire::crypto_provider());
    Ok(Trust::Verifier(Arc::new(
        verifier.map_err(Error::internal)?,
    )))
}

/// Uses the system's CA files. On Android, the Kotlin bindings export those to `ca_file`.
#[cfg(not(any(windows, target_vendor = "apple")))]
fn platform_trust() -> Result<Trust> {
    Ok(Trust::System)
}
