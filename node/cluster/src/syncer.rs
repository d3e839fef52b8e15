//! The only place that syncs the store. One common sync answers all requests that wait.
//!
//! This is group commit across all shards of a node. A request covers every batch written before it. Answers are given
//! in the order of the requests, on the syncer's thread, so a callback only forwards the answer and never blocks. After
//! a failed sync no request is answered any more: it is unknown which writes are on disk, and the process must end.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use roost_base::failpoints::Break;
use roost_base::{failpoints, metrics};
use roost_state::storage::{Error, Store};
use tokio::time::Instant;

/// Minimum time between the starts of two syncs. On a faster disk several syncs would do the work of one, each with
/// wake-ups on every node. On a slower disk this interval never causes a delay.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Number of syncs whose durations are remembered. The median of five ignores two stalls.
const REMEMBERED: usize = 5;

/// Called when the requested writes are durable. Must not block.
pub type Callback = Box<dyn FnOnce() + Send>;

/// Statistics since the start of the syncer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Syncs that succeeded.
    pub syncs: u64,
    /// Requests that were answered.
    pub answered: u64,
    /// The usual duration of a sync on this disk: the median of the last five. Zero until three syncs have finished.
    pub usual: Duration,
}

/// See the module. Dropping the syncer does a last sync and answers all waiting requests. It blocks while the disk
/// hangs.
pub struct Syncer {
    shared: Arc<Shared>,
    worker: Worker,
}

type Takes = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Where the syncs run.
enum Worker {
    /// In each request, before it returns.
    Request,
    /// In a separate thread.
    Thread(JoinHandle<()>),
    /// In a task that takes this long for each sync.
    Task(Takes),
}

type OnFailure = Box<dyn FnOnce(Error) + Send>;

struct Shared {
    store: Arc<dyn Store>,
    /// Bounded by the callers: a replica has at most one append, one vote and one snapshot in progress.
    queue: Mutex<Queue>,
    work: Condvar,
    failed: AtomicBool,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Callback>,
    stopping: bool,
    sync_began: Option<Instant>,
    stats: Stats,
    took: [Duration; REMEMBERED],
    on_failure: Option<OnFailure>,
}

/// A sync in progress.
struct Began {
    at: Instant,
    callbacks: Vec<Callback>,
}

impl Queue {
    fn note(&mut self, took: Duration) {
        self.took[self.stats.syncs as usize % REMEMBERED] = took;
        self.stats.syncs += 1;
        let mut sorted = self.took;
        sorted.sort_unstable();
        self.stats.usual = sorted[REMEMBERED / 2];
    }
}

impl Syncer {
    /// Starts a syncer with its own thread. `on_failure` must end the process.
    ///
    /// # Errors
    /// If the thread cannot be started.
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

    /// A syncer that syncs and answers within each request, for tests that run everything in one thread.
    #[must_use]
    pub fn inline(store: Arc<dyn Store>, on_failure: impl FnOnce(Error) + Send + 'static) -> Self {
        Self {
            shared: Arc::new(Shared {
                store,
                queue: Mutex::new(Queue {
                    on_failure: Some(Box::new(on_failure)),
                    ..Queue::default()
                }),
                work: Condvar::new(),
                failed: AtomicBool::new(false),
            }),
            worker: Worker::Request,
        }
    }

    /// A syncer for tests of slow disks. Each sync takes as long as `takes` returns at its start, by the runtime's
    /// clock, which a test may pause.
    #[must_use]
    pub fn slow(
        store: Arc<dyn Store>,
        takes: impl Fn() -> Duration + Send + Sync + 'static,
        on_failure: impl FnOnce(Error) + Send + 'static,
    ) -> Self {
        let mut syncer = Self::inline(store, on_failure);
        syncer.worker = Worker::Task(Arc::new(takes));
        syncer
    }

    /// Calls `callback` when every batch written before this call is durable, and never if the sync fails.
    pub fn request(&self, callback: Callback) {
        self.shared.queue.lock().waiting.push(callback);
        match &self.worker {
            Worker::Request => self.shared.sync_waiting(),
            Worker::Thread(_) => {
                self.shared.work.notify_one();
            }
            Worker::Task(takes) if self.outstanding_since().is_none() => {
                let began = self.shared.begin();
                let shared = Arc::clone(&self.shared);
                tokio::spawn(shared.sync_slowly(began, Arc::clone(takes)));
            }
            Worker::Task(_) => {}
        }
    }

    /// The start of the sync in progress, if there is one. After three times `raft.election_timeout_ms` the node must stop its
    /// heartbeats.
    #[must_use]
    pub fn outstanding_since(&self) -> Option<Instant> {
        self.shared.queue.lock().sync_began
    }

    /// Number of waiting requests, without those that the sync in progress will answer.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared.queue.lock().waiting.len()
    }

    /// The statistics so far.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.queue.lock().stats
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.shared.queue.lock().stopping = true;
        self.shared.work.notify_one();
        let Worker::Thread(thread) = mem::replace(&mut self.worker, Worker::Request) else {
            return;
        };
        // A callback may hold the last handle. Then this is the syncer's thread, which cannot join itself and ends on
        // its own.
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the syncer's thread panicked");
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut last_began: Option<Instant> = None;
        while self.wait_for_work() && !self.failed.load(Ordering::Acquire) {
            if let Some(last_began) = last_began {
                thread::sleep(INTERVAL_MIN.saturating_sub(last_began.elapsed()));
            }
            last_began = Some(Instant::now());
            self.sync_waiting();
        }
    }

    /// Returns false when the syncer stops and no request waits.
    fn wait_for_work(&self) -> bool {
        let mut queue = self.queue.lock();
        while queue.waiting.is_empty() && !queue.stopping {
            self.work.wait(&mut queue);
        }
        !queue.waiting.is_empty()
    }

    /// Does one sync for all waiting requests. Requests that arrive meanwhile wait for the next sync.
    fn sync_waiting(&self) {
        if !self.failed.load(Ordering::Acquire) {
            self.finish(self.begin());
        }
    }

    fn begin(&self) -> Began {
        let at = Instant::now();
        let mut queue = self.queue.lock();
        queue.sync_began = Some(at);
        let callbacks = mem::take(&mut queue.waiting);
        Began { at, callbacks }
    }

    fn finish(&self, Began { at, callbacks }: Began) {
        // Zero except in builds for tests.
        thread::sleep(failpoints::sync_delay());
        let synced = if failpoints::on(Break::NoSync) {
            Ok(())
        } else {
            self.store.sync()
        };
        match synced {
            Ok(()) => self.answer(callbacks, at.elapsed()),
            Err(error) => self.fail(error),
        }
    }

    /// Syncs until no request waits.
    async fn sync_slowly(self: Arc<Self>, mut began: Began, takes: Takes) {
        loop {
            tokio::time::sleep(takes()).await;
            self.finish(began);
            if self.failed.load(Ordering::Acquire) || self.queue.lock().waiting.is_empty() {
                return;
            }
            began = self.begin();
        }
    }

    fn answer(&self, callbacks: Vec<Callback>, took: Duration) {
        metrics::SYNC_LATENCY.handle().record(took);
        {
            let mut queue = self.queue.lock();
            queue.sync_began = None;
            queue.note(took);
            queue.stats.answered += callbacks.len() as u64;
        }
        for callback in callbacks {
            callback();
        }
    }

    /// `sync_began` stays set: until the process has ended, this node's sync is outstanding.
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

    fn never_fails(error: Error) {
        panic!("{error}");
    }

    #[test]
    fn inline_syncs_within_the_request() {
        let store = MemoryStore::new();
        let syncer = Syncer::inline(Arc::new(store.clone()), never_fails);
        put(&store);
        let (response, responses) = mpsc::channel();
        let then = store.clone();
        syncer.request(Box::new(move || response.send(then.unsynced()).unwrap()));
        assert_eq!(responses.try_recv(), Ok(0));
        assert_eq!((store.syncs(), syncer.stats().answered), (1, 1));
        assert_eq!(syncer.outstanding_since(), None);
    }

    /// While one sync hangs, further requests wait, none is answered, and the hang is visible. One more sync then
    /// answers all of them, in order.
    #[test]
    fn waiting_requests_share_one_sync() {
        const REQUESTS: usize = 100;
        let store = MemoryStore::new();
        let syncer = Syncer::start(Arc::new(store.clone()), never_fails).unwrap();
        let (response, responses) = mpsc::channel();
        let request = |number: usize| {
            put(&store);
            let response = response.clone();
            syncer.request(Box::new(move || response.send(number).unwrap()));
        };
        store.block_syncs(true);
        request(0);
        while syncer.outstanding_since().is_none() {
            thread::yield_now();
        }
        (1..REQUESTS).for_each(request);
        assert_eq!(syncer.waiting(), REQUESTS - 1);
        assert!(responses.try_recv().is_err());
        store.block_syncs(false);
        for number in 0..REQUESTS {
            assert_eq!(responses.recv().unwrap(), number);
        }
        assert_eq!((store.syncs(), store.unsynced()), (2, 0));
        assert_eq!(syncer.stats().answered, REQUESTS as u64);
    }

    /// Goal: deadlines follow a disk that is always slow, and ignore single stalls.
    #[tokio::test(start_paused = true)]
    async fn the_usual_time_of_a_sync_leaves_stalls_out() {
        let mut queue = Queue::default();
        let [quick, slow] = [2, 250].map(Duration::from_millis);
        for took in [quick, slow, quick, slow, quick, quick, slow] {
            queue.note(took);
            assert!(queue.stats.usual <= quick, "{:?}", queue.stats);
        }
        for _ in 0..REMEMBERED {
            queue.note(slow);
        }
        assert_eq!(queue.stats.usual, slow);
    }

    #[test]
    fn after_a_failure_nobody_is_answered() {
        let store = MemoryStore::new();
        let (failure, failures) = mpsc::channel();
        let syncer = Syncer::start(Arc::new(store.clone()), move |error| {
            failure.send(error).unwrap();
        })
        .unwrap();
        let (response, responses) = mpsc::channel();
        let again = response.clone();
        store.fail_syncs(true);
        syncer.request(Box::new(move || response.send(()).unwrap()));
        assert!(matches!(failures.recv().unwrap(), Error::Io { .. }));
        store.fail_syncs(false);
        syncer.request(Box::new(move || again.send(()).unwrap()));
        assert!(syncer.outstanding_since().is_some());
        drop(syncer);
        assert!(responses.try_recv().is_err());
    }

    #[test]
    fn stopping_answers_what_waits() {
        let store = MemoryStore::new();
        let syncer = Syncer::start(Arc::new(store.clone()), never_fails).unwrap();
        let (response, responses) = mpsc::channel();
        put(&store);
        syncer.request(Box::new(move || response.send(()).unwrap()));
        drop(syncer);
        assert!(responses.try_recv().is_ok());
        assert_eq!(store.unsynced(), 0);
    }
}
