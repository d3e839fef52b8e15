//! The state that the public handle and the session task share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::store::{Store, Transaction};
use crate::{ConnectionState, Error};

pub(crate) struct Shared {
    pub(crate) runtime: Handle,
    pub(crate) servers: Vec<String>,
    pub(crate) store: Mutex<Store>,
    /// Also marked as changed after each write to the store.
    pub(crate) state: watch::Sender<ConnectionState>,
    /// Wakes the session task after each write to the store.
    pub(crate) written: Notify,
}

impl Shared {
    /// Runs a transaction on a blocking thread. It completes, and notifies the subscribers and the
    /// session task of any change, even if the caller is canceled.
    pub(crate) async fn transact<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Transaction<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let shared = Arc::clone(self);
        let task = self.runtime.spawn_blocking(move || {
            let (value, has_changed) = shared.store.lock().transact(work)?;
            if has_changed {
                shared.state.send_modify(|_| {});
                shared.written.notify_one();
            }
            Ok(value)
        });
        task.await?
    }
}
