//! Send pacing.

use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::job::Pace;

/// Determines when a sender sends its next message.
pub(super) enum SenderPace {
    /// As soon as fewer than this many messages are in flight.
    Window(usize),
    /// At the times scheduled by the pacer.
    Scheduled(mpsc::UnboundedReceiver<Instant>),
}

/// Returns one pace per sender. In open loop, senders are scheduled round-robin.
pub(super) fn sender_paces(pace: Pace, senders: usize) -> Vec<SenderPace> {
    match pace {
        Pace::Window(window) => (0..senders).map(|_| SenderPace::Window(window)).collect(),
        Pace::PerSecond(rate) => {
            let (due_txs, due_rxs): (Vec<_>, Vec<_>) =
                (0..senders).map(|_| mpsc::unbounded_channel()).unzip();
            start(rate, due_txs);
            due_rxs.into_iter().map(SenderPace::Scheduled).collect()
        }
    }
}

/// Starts the open-loop pacer, which schedules senders at even intervals regardless of the server's
/// progress. It stops when a sender exits.
///
/// The pacer runs on its own thread, because the runtime's 1 ms timer resolution is too coarse for
/// the latencies being measured.
pub(super) fn start(per_second: f64, senders: Vec<mpsc::UnboundedSender<Instant>>) {
    let interval = Duration::from_secs_f64(1.0 / per_second);
    thread::spawn(move || {
        let start = Instant::now();
        for (turn, sender) in (1u32..).zip(senders.iter().cycle()) {
            let due = start + interval * turn;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if sender.send(due).is_err() {
                return;
            }
        }
    });
}
