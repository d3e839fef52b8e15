//! A device that receives, goes offline and reconnects, with or without its saved cursor. In a
//! [`Workload`](super::Workload), it sometimes reads slowly or crashes between receiving and
//! acking.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rand::RngExt as _;
use rand::rngs::StdRng;
use roost_client::{AttachOptions, Credentials, Cursor, Incoming};
use tokio::time::{sleep, timeout, timeout_at};

use super::SharedState;
use roost_test_harness::recording_client::{RecordingClient, record_drained};

/// Maximum number of entries that a device receives before it goes offline.
const SESSION_ENTRIES_MAX: usize = 100;
/// Maximum number of entries per session in a continuous workload.
const CONTINUOUS_SESSION_ENTRIES_MAX: usize = 1_000;
/// Idle time after which a device goes offline.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the first entry, which may take several round trips of up to 400 ms on degraded
/// links.
const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(3);
/// A slow reader's receive window, in entries, and its delay after each entry.
const SLOW_WINDOW: u32 = 8;
const SLOW_DELAY: Duration = Duration::from_millis(4);
/// Number of entries that a slow reader receives per session.
const SLOW_ENTRIES: usize = 50;

/// State that a device retains while offline.
#[derive(Default)]
struct DeviceState {
    cursor: Option<Cursor>,
    seen: BTreeSet<Cursor>,
    /// The last cursor whose ack was committed.
    acked: Option<Cursor>,
}

/// Receives until everything has arrived and is acked. Returns the number of entries.
pub(super) async fn run(shared: &SharedState, index: u64, device: &Credentials) -> Result<u64> {
    let mut rng = shared.rng(2, index);
    let mut state = DeviceState::default();
    let mut result = Ok(());
    while result.is_ok() && !(is_complete(shared, device, &state) && state.acked >= state.cursor) {
        result = run_session(shared, &mut rng, device, &mut state).await;
        if shared.time_left().is_zero() {
            break;
        }
    }
    // Do not record the device as drained after a failure, unless the deadline has passed. In that
    // case the checker must report the missing messages.
    if result.is_ok() || shared.time_left().is_zero() {
        record_drained(&shared.history, device);
    }
    let received = state.seen.len() as u64;
    let accepted = shared.accepted_for(&device.user);
    result.with_context(|| format!("device {} of {}", device.device, device.user))?;
    if received < accepted {
        bail!(
            "device {} of {} had received only {received} of {accepted} entries by the deadline",
            device.device,
            device.user
        );
    }
    Ok(received)
}

fn is_complete(shared: &SharedState, device: &Credentials, state: &DeviceState) -> bool {
    *shared.active_senders.borrow() == 0
        && state.seen.len() as u64 >= shared.accepted_for(&device.user)
}

/// Connects, receives some entries, and goes offline. May leave entries unacked, but only if this
/// session received new entries.
async fn run_session(
    shared: &SharedState,
    rng: &mut StdRng,
    device: &Credentials,
    state: &mut DeviceState,
) -> Result<()> {
    let cursor = state.cursor.filter(|_| rng.random_bool(0.5));
    let is_slow = shared.misbehave && rng.random_bool(0.1);
    let quota = match (shared.misbehave, is_slow) {
        (_, true) => SLOW_ENTRIES,
        (true, false) => rng.random_range(1..=CONTINUOUS_SESSION_ENTRIES_MAX),
        (false, false) => rng.random_range(1..=SESSION_ENTRIES_MAX),
    };
    let attach = AttachOptions {
        cursor,
        ..if is_slow {
            AttachOptions {
                window_entries: SLOW_WINDOW,
                ..AttachOptions::default()
            }
        } else {
            AttachOptions::default()
        }
    };
    let client = RecordingClient::attach(&shared.history, shared.servers.options(device), attach)?;
    let seen_before = state.seen.len();
    // The server rejects an ack beyond what it has delivered in this session.
    let mut last_delivered = cursor;
    let mut max_wait = FIRST_ENTRY_TIMEOUT;
    for _ in 0..quota {
        let next = next_incoming(shared, &client, device, state, last_delivered, max_wait);
        let Some(incoming) = next.await else {
            break;
        };
        max_wait = IDLE_TIMEOUT;
        let cursor = incoming.cursor();
        if matches!(incoming, Incoming::Delivery(_)) {
            state.seen.insert(cursor);
            shared.progress.delivered.fetch_add(1, Ordering::SeqCst);
        }
        state.cursor = state.cursor.max(Some(cursor));
        last_delivered = last_delivered.max(Some(cursor));
        if is_slow {
            sleep(SLOW_DELAY).await;
        }
        // A slow reader must ack often because its window is small. Other readers must ack
        // occasionally.
        if is_slow || rng.random_bool(0.1) {
            client.ack_no_wait(cursor);
        }
    }
    let has_new_entries = state.seen.len() > seen_before;
    if shared.misbehave && has_new_entries && rng.random_bool(0.2) {
        // Simulate a crash, which loses the outstanding acks.
        drop(client);
        return Ok(());
    }
    let skip_final_ack = has_new_entries && rng.random_bool(0.3);
    if let (false, Some(cursor)) = (skip_final_ack, last_delivered) {
        client.ack(cursor, shared.time_left()).await?;
        state.acked = state.acked.max(Some(cursor));
    }
    client.close().await;
    Ok(())
}

/// Returns the next queue item. Returns `None` if nothing arrives within `max_wait`, or if nothing
/// more is expected after `last_delivered`, the last entry delivered in this session.
async fn next_incoming(
    shared: &SharedState,
    client: &RecordingClient,
    device: &Credentials,
    state: &DeviceState,
    last_delivered: Option<Cursor>,
    max_wait: Duration,
) -> Option<Incoming> {
    let mut active_senders = shared.active_senders.subscribe();
    let finished = async {
        // This cannot fail, because the channel's sending half lives as long as the shared state.
        let _ = active_senders.wait_for(|remaining| *remaining == 0).await;
        if !is_complete(shared, device, state) || last_delivered < state.cursor {
            std::future::pending::<()>().await;
        }
    };
    let next_entry = async {
        tokio::select! {
            biased;
            incoming = timeout(max_wait, client.next()) => incoming.ok().flatten(),
            () = finished => None,
        }
    };
    timeout_at(shared.deadline(), next_entry)
        .await
        .ok()
        .flatten()
}
