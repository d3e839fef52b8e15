//! Asynchronous access to the store. One thread runs the transactions in order, and publishes their
//! effects even if the caller has been canceled.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use roost_client::wire::uptime;
use tokio::sync::{broadcast, oneshot, watch};

use crate::store::device::Identity;
use crate::store::fetches::{Fetch, Kind};
use crate::store::{Changes, Store, Transaction};
use crate::text::is_address;
use crate::{Error, Event, Result};

/// A subscriber that falls further behind gets [`Event::Reload`]. One transaction can store all
/// the messages of a flow control window, each of which is an event.
const EVENTS_MAX: usize = 4_096;

type Job = Box<dyn FnOnce(&mut Store) + Send>;

/// A handle to the store's thread, which ends with the last handle.
#[derive(Clone)]
pub(crate) struct Database {
    jobs: mpsc::Sender<Job>,
    pub(crate) notifier: Arc<Notifier>,
    /// The server's time minus the uptime. It is unaffected by changes to the device's clock.
    clock_offset_ms: Arc<Mutex<Option<i64>>>,
    /// If set, transactions fail once the store belongs to another sign-in.
    fence: Option<Identity>,
}

pub(crate) struct Notifier {
    pub(crate) events: broadcast::Sender<Arc<Event>>,
    /// Changes after each write.
    pub(crate) written: watch::Sender<()>,
    /// The fetches that the app is waiting for. The value is true if the data has changed on the
    /// server since the last attempt began.
    pub(crate) wanted: watch::Sender<BTreeMap<Fetch, bool>>,
}

impl Database {
    pub(crate) fn start(mut store: Store) -> Result<Self> {
        let (jobs, receiver) = mpsc::channel::<Job>();
        let serve = move || {
            for job in receiver {
                // A panic rolls back the transaction and drops the job's reply channel.
                drop(catch_unwind(AssertUnwindSafe(|| job(&mut store))));
            }
        };
        std::thread::Builder::new()
            .name("roost-store".into())
            .spawn(serve)
            .map_err(Error::internal)?;
        let notifier = Notifier {
            events: broadcast::Sender::new(EVENTS_MAX),
            written: watch::Sender::default(),
            wanted: watch::Sender::default(),
        };
        Ok(Self {
            jobs,
            notifier: Arc::new(notifier),
            clock_offset_ms: Arc::default(),
            fence: None,
        })
    }

    /// Returns a handle that cannot write one account's data into the store of the next.
    pub(crate) fn fenced(&self, identity: Identity) -> Self {
        Self {
            fence: Some(identity),
            ..self.clone()
        }
    }

    pub(crate) fn set_server_time(&self, time_ms: i64) {
        *self.clock_offset_ms.lock() = Some(time_ms - uptime().as_millis() as i64);
    }

    pub(crate) fn now_ms(&self) -> i64 {
        match *self.clock_offset_ms.lock() {
            Some(offset_ms) => offset_ms + uptime().as_millis() as i64,
            None => UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64,
        }
    }

    pub(crate) async fn transact<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let database = self.clone();
        self.run(move |store| {
            let (value, changes) =
                store.transact(database.now_ms(), |tx| match &database.fence {
                    Some(identity) if *identity != tx.me => Err(Error::NotSignedIn),
                    Some(_) | None => work(tx),
                })?;
            database.notifier.publish(changes);
            Ok(value)
        })
        .await
    }

    /// Calls [`Store::wipe`], unless the store already belongs to another sign-in.
    pub(crate) async fn wipe(&self, is_removed: bool) -> Result<()> {
        let database = self.clone();
        self.run(move |store| {
            if store
                .transact(0, |tx| Ok(database.fence.as_ref() == Some(&tx.me)))?
                .0
            {
                let result = store.wipe(is_removed);
                database.notifier.publish(Changes {
                    needs_reload: true,
                    ..Changes::default()
                });
                result?;
            }
            Ok(())
        })
        .await
    }

    /// Waits until all earlier transactions have ended.
    pub(crate) async fn flush(&self) -> Result<()> {
        self.run(|_| Ok(())).await
    }

    pub(crate) fn emit(&self, event: Event) {
        self.notifier.emit(event);
    }

    /// Fetches the name of a user or group, even if the stored one is recent.
    pub(crate) fn refresh_profile(&self, id: String) {
        if is_address(&id) {
            self.notifier.wanted.send_modify(|wanted| {
                wanted.insert((Kind::of_name(&id), id), true);
            });
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = oneshot::channel();
        self.jobs
            .send(Box::new(|store| drop(reply.send(job(store)))))
            .map_err(Error::internal)?;
        result
            .await
            .map_err(|_| Error::internal("a transaction panicked"))?
    }
}

impl Notifier {
    fn publish(&self, changes: Changes) {
        if changes.has_written || changes.needs_reload {
            self.written.send_replace(());
        }
        self.wanted.send_if_modified(|wanted| {
            let count = wanted.len();
            for fetch in changes.wanted {
                wanted.entry(fetch).or_default();
            }
            wanted.len() > count
        });
        if changes.needs_reload {
            self.emit(Event::Reload);
        }
        // A changed message implies a changed chat.
        if !(changes.chats.is_empty() && changes.profiles.is_empty() && changes.groups.is_empty()) {
            self.emit(Event::Changed {
                chats: Vec::from_iter(changes.chats),
                messages: Vec::from_iter(changes.messages),
                profiles: Vec::from_iter(changes.profiles),
                groups: Vec::from_iter(changes.groups),
            });
        }
        for message in changes.received {
            self.emit(Event::Message { message });
        }
        for failure in changes.failures {
            self.emit(Event::Failed { failure });
        }
        if changes.has_history_changed {
            self.emit(Event::History);
        }
    }

    fn emit(&self, event: Event) {
        // This fails only if there are no subscribers.
        drop(self.events.send(Arc::new(event)));
    }
}
