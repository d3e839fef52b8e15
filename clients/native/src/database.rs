//! Asynchronous access to the store. One thread runs the transactions in order, and publishes their
//! effects even if the caller has been canceled.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use roost_client::wire::uptime;
use tokio::sync::{broadcast, oneshot, watch};

use crate::store::device::Identity;
use crate::store::{Changes, Store, Transaction};
use crate::{Error, Event, Result};

/// A subscriber that falls further behind gets [`Event::Reload`].
const EVENTS_MAX: usize = 256;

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
    pub(crate) events: broadcast::Sender<Event>,
    /// Changes after each write.
    pub(crate) written: watch::Sender<()>,
    pub(crate) stale_profiles: watch::Sender<BTreeSet<String>>,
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
            stale_profiles: watch::Sender::default(),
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

    /// Deletes all data, unless the store already belongs to another sign-in.
    pub(crate) async fn reset(&self) -> Result<()> {
        let database = self.clone();
        self.run(move |store| {
            if store
                .transact(0, |tx| Ok(database.fence.as_ref() == Some(&tx.me)))?
                .0
            {
                store.reset()?;
                database.emit(Event::Reload);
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
        // This fails only if there are no subscribers.
        drop(self.notifier.events.send(event));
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
        let Changes {
            has_written,
            chats,
            has_history_changed,
            needs_reload,
            stale_profiles,
        } = changes;
        if has_written || needs_reload {
            self.written.send_replace(());
        }
        if !stale_profiles.is_empty() {
            self.stale_profiles
                .send_modify(|ids| ids.extend(stale_profiles));
        }
        let events = [
            needs_reload.then_some(Event::Reload),
            (!chats.is_empty()).then(|| Event::Changed {
                chats: Vec::from_iter(chats),
            }),
            has_history_changed.then_some(Event::History),
        ];
        events
            .into_iter()
            .flatten()
            .for_each(|event| drop(self.events.send(event)));
    }
}
