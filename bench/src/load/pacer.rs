//! When each sender sends its next message.

use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::job::Pace;

/// When one sender sends its next message.
pub(super) enum SenderPace {
    /// As soon as fewer than this number of messages are in flight.
    Window(usize),
    /// At the times that the pacer gives.
    Due(mpsc::UnboundedReceiver<Instant>),
}

/// One pace for each sender. In open loop the senders take turns.
pub(super) fn paces(pace: Pace, senders: usize) -> Vec<SenderPace> {
    match pace {
        Pace::Window(window) => (0..senders).map(|_| SenderPace::Window(window)).collect(),
        Pace::PerSecond(rate) => {
            let (due_txs, due_rxs): (Vec<_>, Vec<_>) =
                (0..senders).map(|_| mpsc::unbounded_channel()).unzip();
            start(rate, due_txs);
            due_rxs.into_iter().map(SenderPace::Due).collect()
        }
    }
}

/// Open loop: gives the senders their turns, evenly spaced, independently of the server. Ends when a sender has ended.
///
/// The pacer has its own thread, because the runtime's timers have a resolution of only 1 ms, too coarse for the
/// latencies to be measured.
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
