//! A host's NFQUEUE: a thread in this process receives each packet and returns it with a verdict.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result, anyhow};
use nfq::Queue;

use super::namespace;

/// Queue number for the next thread. Numbers are never reused, because a node that starts while a
/// queue is open inherits its socket, so the kernel keeps the number bound.
static NEXT_NUMBER: AtomicU16 = AtomicU16::new(1);
/// Maximum number of packets in the kernel's queue. Further packets are dropped, as in a congested
/// router.
const QUEUED_PACKETS_MAX: u32 = 100_000;

/// The part of each packet that is copied to the thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyMode {
    /// Only the first bytes. Packets of a connection may be coalesced.
    Header,
    /// All bytes, one packet at a time, with valid checksums.
    Full,
}

/// The thread that handles packets to one host. It stops on drop.
#[derive(Debug)]
pub(super) struct Worker {
    number: u16,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Starts the thread on host `k`. `work` must return soon after the stop flag is set.
    pub(super) fn start(
        k: u16,
        mode: CopyMode,
        work: impl FnOnce(Queue, &AtomicBool) + Send + 'static,
    ) -> Result<Self> {
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let stop = Arc::new(AtomicBool::new(false));
        let (ready_tx, ready_rx) = mpsc::channel();
        let stop_flag = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let open_result = open(k, mode, number);
            let queue = open_result.map_err(|error| {
                // The receiver is dropped only if the caller is gone, in which case the error is
                // irrelevant.
                let _ = ready_tx.send(Err(error));
            });
            if let Ok(queue) = queue {
                let _ = ready_tx.send(Ok(()));
                work(queue, &stop_flag);
            }
        });
        let start_result = ready_rx.recv();
        start_result.map_err(|_| anyhow!("the packet queue thread panicked"))??;
        Ok(Self {
            number,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the queue number, for use in packet rules.
    pub(super) fn number(&self) -> u16 {
        self.number
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn open(k: u16, mode: CopyMode, number: u16) -> Result<Queue> {
    namespace::enter(k)?;
    let (copied_bytes, use_gso) = match mode {
        CopyMode::Header => (32, true),
        CopyMode::Full => (u16::MAX, false),
    };
    let mut queue = Queue::open().context("failed to open the packet queue")?;
    queue
        .bind(number)
        .context("failed to bind the packet queue")?;
    queue.set_queue_max_len(number, QUEUED_PACKETS_MAX)?;
    queue.set_copy_range(number, copied_bytes)?;
    queue.set_recv_gso(number, use_gso)?;
    queue.set_nonblocking(true);
    Ok(queue)
}
