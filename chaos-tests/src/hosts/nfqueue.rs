//! Intercepts a host's packets with NFQUEUE. A thread in this process receives each packet and
//! hands it back to the kernel with a verdict.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result, anyhow};
use nfq::Queue;

use super::namespace;

/// Queue number for the next worker. Numbers are never reused, because a node that starts while a
/// queue is open inherits the queue's socket, which keeps the number bound in the kernel.
static NEXT_QUEUE_NUMBER: AtomicU16 = AtomicU16::new(1);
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
    queue_number: u16,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Starts the thread on `host`. `work` must return soon after the stop flag is set.
    pub(super) fn start(
        host: u16,
        mode: CopyMode,
        work: impl FnOnce(Queue, &AtomicBool) + Send + 'static,
    ) -> Result<Self> {
        let queue_number = NEXT_QUEUE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let stop = Arc::new(AtomicBool::new(false));
        let (ready_tx, ready_rx) = mpsc::channel();
        let stop_flag = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let open_result = open(host, mode, queue_number);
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
            queue_number,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the queue number, for use in packet rules.
    pub(super) fn queue_number(&self) -> u16 {
        self.queue_number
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

fn open(host: u16, mode: CopyMode, queue_number: u16) -> Result<Queue> {
    namespace::enter(host)?;
    let (copied_bytes, use_gso) = match mode {
        CopyMode::Header => (32, true),
        CopyMode::Full => (u16::MAX, false),
    };
    let mut queue = Queue::open().context("failed to open the packet queue")?;
    queue
        .bind(queue_number)
        .context("failed to bind the packet queue")?;
    queue.set_queue_max_len(queue_number, QUEUED_PACKETS_MAX)?;
    queue.set_copy_range(queue_number, copied_bytes)?;
    queue.set_recv_gso(queue_number, use_gso)?;
    queue.set_nonblocking(true);
    Ok(queue)
}
