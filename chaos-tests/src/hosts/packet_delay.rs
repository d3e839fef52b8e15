//! Delays every packet to a host.
//!
//! Each packet gets a random delay within a range, so packets are reordered. When the thread stops,
//! it immediately releases all held packets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nfq::{Message, Queue, Verdict};
use rand::RngExt as _;
use rand::rngs::StdRng;

/// Resolution of the delays.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// Range of packet delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// Minimum delay.
    pub min: Duration,
    /// Maximum delay.
    pub max: Duration,
}

/// Delays packets until `stop` is set.
pub(super) fn delay_packets(mut queue: Queue, delay: Delay, mut rng: StdRng, stop: &AtomicBool) {
    let mut deadlines: BinaryHeap<Reverse<(Instant, u64)>> = BinaryHeap::new();
    let mut held_packets: BTreeMap<u64, Message> = BTreeMap::new();
    let mut next_id = 0;
    loop {
        let is_stopping = stop.load(Ordering::SeqCst);
        loop {
            match queue.recv() {
                Ok(packet) => {
                    let latency = rng.random_range(delay.min..=delay.max);
                    deadlines.push(Reverse((Instant::now() + latency, next_id)));
                    held_packets.insert(next_id, packet);
                    next_id += 1;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // The kernel dropped a packet because its buffer was full, as a congested link
                // would.
                Err(_) => break,
            }
        }
        let now = Instant::now();
        while let Some(Reverse((deadline, id))) = deadlines.peek().copied()
            && (deadline <= now || is_stopping)
        {
            deadlines.pop();
            if let Some(mut packet) = held_packets.remove(&id) {
                packet.set_verdict(Verdict::Accept);
                // An error means that the packet was dropped along with its connection.
                let _ = queue.verdict(packet);
            }
        }
        if is_stopping {
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
