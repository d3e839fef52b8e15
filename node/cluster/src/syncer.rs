//! The only component that syncs the store. A single sync completes all pending requests.
//!
//! This is group commit across all of a node's shards. A request covers every batch written before
//! it. Callbacks run in request order on the syncer's thread, so they must only forward the result
//! and never block. After a failed sync, no further request completes: it is unknown which writes
//! are on disk, and the process must exit.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use roost_base::failpoints::Failpoint;
use roost_base::{failpoints, metrics};
use roost_state::storage::{Error, Store};
use tokio::time::Instant;

/// Minimum interval between the starts of consecutive syncs. Without it, a fast disk would run
/// several syncs where one is enough, and each sync wakes threads on every node. It adds no delay
/// on a disk whose syncs take longer than this.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Number of recent sync latencies retained. The median of five samples is unaffected by up to two
/// stalls.
const LATENCY_SAMPLES: usize = 5;

/// Called once the requested writes are durable. Must not block.
pub type Callback = Box<dyn FnOnce() + Send>;

/// Statistics since the syncer started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of successful syncs.
    pub syncs: u64,
    /// Number of completed requests.
    pub completed: u64,
    /// Median latency of the last five syncs. Zero until three syncs have finished.
    pub median_latency: Duration,
}

/// The group-commit syncer; see the module docs. Dropping it runs a final sync and completes all
/// pending requests, which blocks while the disk is stalled.
pub struct Syncer {
    shared: Arc<Shared>,
    worker: Worker,
}

type LatencyFn = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The execution context of the syncs.
enum Worker {
    /// Inline in each request, before the request returns.
    Inline,
    /// On a dedicated thread.
    Thread(JoinHandle<()>),
    /// In a task that simulates the given latency for each sync.
    Task(LatencyFn),
}

type OnFailure = Box<dyn FnOnce(Error) + Send>;

struct Shared {
    store: Arc<dyn Store>,
    /// Bounded by the callers: a replica has at most one append, one vote and one snapshot in
    /// progress.
    queue: Mutex<Queue>,
    work_available: Condvar,
    failed: AtomicBool,
}

#[derive(Default)]
struct Queue {
    pending: Vec<Callback>,
    stopping: bool,
    sync_started: Option<Instant>,
    stats: Stats,
    latencies: [Duration; LATENCY_SAMPLES],
    on_failure: Option<OnFailure>,
}

/// A sync in progress.
struct ActiveSync {
    started: Instant,
    callbacks: Vec<Callback>,
}

impl Stats {
    /// Returns the time that timeouts allow for this disk, if they are not longer anyway: four
    /// typical syncs. A slow disk then does not count as hung, which would not help if all disks
    /// are slow.
    #[must_use]
    pub fn latency_allowance(&self) -> Duration {
        /// A slower disk is treated as hung, so that it delays a failover by less than 10 s.
        const TYPICAL_SYNC_MAX: Duration = Duration::from_millis(1_500);
        self.median_latency.min(TYPICAL_SYNC_MAX) * 4
    }
}

impl Queue {
    fn record_latency(&mut self, latency: Duration) {
        self.latencies[self.stats.syncs as usize % LATENCY_SAMPLES] = latency;
        self.stats.syncs += 1;
        let mut sorted_latencies = self.latencies;
        sorted_latencies.sort_unstable();
        self.stats.median_latency = sorted_latencies[LATENCY_SAMPLES / 2];
    }
}

impl Syncer {
    /// Starts a syncer on its own thread. `on_failure` must terminate the process.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(
        store: Arc<dyn Store>,
        on_failure: impl FnOnce(Error) + Send + 'static,
    ) -> std::io::Result<Self> {
        let mut syncer = Self::inline(store, on_failure);
        let shared = Arc::clone(&syncer.shared);
        let thread = thread::Builder::new().name("syncer".to_owned());
        syncer.worker = Worker::Thread(thread.spawn(move || shared.run())?);
        Ok(syncer)
    }

    /// Creates a syncer that syncs and runs the callback within each request, for single-threaded
    /// tests.
    #[must_use]
    pub fn inline(store: Arc<dyn Store>, on_failure: impl FnOnce(Error) + Send + 'static) -> Self {
        Self {
            shared: Arc::new(Shared {
                store,
                queue: Mutex::new(Queue {
                    on_failure: Some(Box::new(on_failure)),
                    ..Queue::default()
                }),
                work_available: Condvar::new(),
                failed: AtomicBool::new(false),
            }),
            worker: Worker::Inline,
        }
    }

    /// Creates a syncer that simulates a slow disk. `latency` is called at the start of each sync
    /// and returns its duration, which is measured on the runtime's clock so that a test can pause
    /// it.
    #[must_use]
    pub fn with_simulated_latency(
        store: Arc<dyn Store>,
        latency: impl Fn() -> Duration + Send + Sync + 'static,
        on_failure: impl FnOnce(Error) + Send + 'static,
    ) -> Self {
        let mut syncer = Self::inline(store, on_failure);
        syncer.worker = Worker::Task(Arc::new(latency));
        syncer
    }

    /// Calls `callback` once every batch written before this call is durable. The callback is never
    /// called if the sync fails.
    pub fn request(&self, callback: Callback) {
        self.shared.queue.lock().pending.push(callback);
        match &self.worker {
            Worker::Inline => self.shared.sync_pending(),
            Worker::Thread(_) => {
                self.shared.work_available.notify_one();
            }
            Worker::Task(latency) if self.outstanding_since().is_none() => {
                let active_sync = self.shared.begin();
                let shared = Arc::clone(&self.shared);
                tokio::spawn(shared.sync_with_latency(active_sync, Arc::clone(latency)));
            }
            Worker::Task(_) => {}
        }
    }

    /// Waits until every batch written before this call is durable.
    ///
    /// # Errors
    /// [`Error::Io`] if the syncer has stopped, which it does after a failed sync.
    pub async fn sync(&self) -> Result<(), Error> {
        let (done, synced) = tokio::sync::oneshot::channel();
        self.request(Box::new(move || {
            // Fails only if the caller has stopped waiting.
            let _ = done.send(());
        }));
        synced.await.map_err(|_| Error::Io {
            action: "syncing",
            message: "the syncer has stopped".to_owned(),
        })
    }

    /// Returns the start time of the sync in progress, if any. If a sync takes longer than three
    /// times `raft.election_timeout_ms` and than [`Stats::latency_allowance`], the node must stop
    /// its heartbeats.
    #[must_use]
    pub fn outstanding_since(&self) -> Option<Instant> {
        self.shared.queue.lock().sync_started
    }

    /// Returns the number of pending requests, excluding those covered by the sync in progress.
    #[must_use]
    pub fn pending_requests(&self) -> usize {
        self.shared.queue.lock().pending.len()
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.queue.lock().stats
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.shared.queue.lock().stopping = true;
        self.shared.work_available.notify_one();
        let Worker::Thread(thread) = mem::replace(&mut self.worker, Worker::Inline) else {
            return;
        };
        // A callback may hold the last handle, in which case this code runs on the syncer's own
        // thread. That thread cannot join itself, and it exits on its own.
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the syncer thread panicked");
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut last_started: Option<Instant> = None;
        while self.wait_for_work() && !self.failed.load(Ordering::Acquire) {
            if let Some(last_started) = last_started {
                thread::sleep(INTERVAL_MIN.saturating_sub(last_started.elapsed()));
            }
            last_started = Some(Instant::now());
            self.sync_pending();
        }
    }

    /// Returns false if the syncer is stopping and no request is pending.
    fn wait_for_work(&self) -> bool {
        let mut queue = self.queue.lock();
        while queue.pending.is_empty() && !queue.stopping {
            self.work_available.wait(&mut queue);
        }
        !queue.pending.is_empty()
    }

    /// Runs one sync for all pending requests. Requests that arrive in the meantime wait for the
    /// next sync.
    fn sync_pending(&self) {
        if !self.failed.load(Ordering::Acquire) {
            self.finish(self.begin());
        }
    }

    fn begin(&self) -> ActiveSync {
        let started = Instant::now();
        let mut queue = self.queue.lock();
        queue.sync_started = Some(started);
        let callbacks = mem::take(&mut queue.pending);
        ActiveSync { started, callbacks }
    }

    fn finish(&self, ActiveSync { started, callbacks }: ActiveSync) {
        // Zero except in test builds.
        thread::sleep(failpoints::sync_delay());
        let result = if failpoints::is_enabled(Failpoint::NoSync) {
            Ok(())
        } else {
            self.store.sync()
        };
        match result {
            Ok(()) => self.complete(callbacks, started.elapsed()),
            Err(error) => self.fail(error),
        }
    }

    /// Syncs until no request is pending.
    async fn sync_with_latency(self: Arc<Self>, mut active_sync: ActiveSync, latency: LatencyFn) {
        loop {
            tokio::time::sleep(latency()).await;
            self.finish(active_sync);
            if self.failed.load(Ordering::Acquire) || self.queue.lock().pending.is_empty() {
                return;
            }
            active_sync = self.begin();
        }
    }

    fn complete(&self, callbacks: Vec<Callback>, latency: Duration) {
        metrics::SYNC_LATENCY.handle().record(latency);
        {
            let mut queue = self.queue.lock();
            queue.sync_started = None;
            queue.record_latency(latency);
            queue.stats.completed += callbacks.len() as u64;
        }
        for callback in callbacks {
            callback();
        }
    }

    /// Records a failed sync. `sync_started` stays set, so the sync counts as outstanding until the
    /// process exits.
    fn fail(&self, error: Error) {
        self.failed.store(true, Ordering::Release);
        let on_failure = self.queue.lock().on_failure.take();
        if let Some(on_failure) = on_failure {
            on_failure(error);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::mpsc;

    use roost_state::storage::memory::MemoryStore;
    use roost_state::storage::{Batch, Column};

    use super::*;

    fn put(store: &MemoryStore) {
        let mut batch = Batch::default();
        batch.put(Column::Log, "key", "value");
        store.write(batch).unwrap();
    }

    fn panic_on_failure(error: Error) {
        panic!("{error}");
    }

    #[test]
    fn inline_syncer_syncs_during_request() {
        let store = MemoryStore::new();
        let syncer = Syncer::inline(Arc::new(store.clone()), panic_on_failure);
        put(&store);
        let (sender, responses) = mpsc::channel();
        let observed_store = store.clone();
        syncer.request(Box::new(move || {
            sender.send(observed_store.unsynced_batches()).unwrap()
        }));
        assert_eq!(responses.try_recv(), Ok(0));
        assert_eq!((store.sync_count(), syncer.stats().completed), (1, 1));
        assert_eq!(syncer.outstanding_since(), None);
    }

    /// While a sync is stalled, further requests queue up, none completes, and the stall is
    /// observable. One more sync then completes all of them, in order.
    #[test]
    fn pending_requests_share_one_sync() {
        const REQUESTS: usize = 100;
        let store = MemoryStore::new();
        let syncer = Syncer::start(Arc::new(store.clone()), panic_on_failure).unwrap();
        let (sender, responses) = mpsc::channel();
        let request = |number: usize| {
            put(&store);
            let sender = sender.clone();
            syncer.request(Box::new(move || sender.send(number).unwrap()));
        };
        store.block_syncs(true);
        request(0);
        while syncer.outstanding_since().is_none() {
            thread::yield_now();
        }
        (1..REQUESTS).for_each(request);
        assert_eq!(syncer.pending_requests(), REQUESTS - 1);
        assert!(responses.try_recv().is_err());
        store.block_syncs(false);
        for number in 0..REQUESTS {
            assert_eq!(responses.recv().unwrap(), number);
        }
        assert_eq!((store.sync_count(), store.unsynced_batches()), (2, 0));
        assert_eq!(syncer.stats().completed, REQUESTS as u64);
    }

    /// Deadlines adapt to a consistently slow disk, but ignore isolated stalls.
    #[tokio::test(start_paused = true)]
    async fn median_latency_ignores_stalls() {
        let mut queue = Queue::default();
        let [fast, slow] = [2, 250].map(Duration::from_millis);
        for latency in [fast, slow, fast, slow, fast, fast, slow] {
            queue.record_latency(latency);
            assert!(queue.stats.median_latency <= fast, "{:?}", queue.stats);
        }
        for _ in 0..LATENCY_SAMPLES {
            queue.record_latency(slow);
        }
        assert_eq!(queue.stats.median_latency, slow);
    }

    #[test]
    fn no_request_completes_after_failure() {
        let store = MemoryStore::new();
        let (failure, failures) = mpsc::channel();
        let syncer = Syncer::start(Arc::new(store.clone()), move |error| {
            failure.send(error).unwrap();
        })
        .unwrap();
        let (sender, responses) = mpsc::channel();
        let second_sender = sender.clone();
        store.fail_syncs(true);
        syncer.request(Box::new(move || sender.send(()).unwrap()));
        assert!(matches!(failures.recv().unwrap(), Error::Io { .. }));
        store.fail_syncs(false);
        syncer.request(Box::new(move || second_sender.send(()).unwrap()));
        assert!(syncer.outstanding_since().is_some());
        drop(syncer);
        assert!(responses.try_recv().is_err());
    }

    #[test]
    fn drop_completes_pending_requests() {
        let store = MemoryStore::new();
        let syncer = Syncer::start(Arc::new(store.clone()), panic_on_failure).unwrap();
        let (sender, responses) = mpsc::channel();
        put(&store);
        syncer.request(Box::new(move || sender.send(()).unwrap()));
        drop(syncer);
        assert!(responses.try_recv().is_ok());
        assert_eq!(store.unsynced_batches(), 0);
    }
}
