//! A device that receives, goes offline and comes back, with or without the cursor that it kept. In a [`Load`](super::Load)
//! it sometimes reads slowly, or dies between receiving and acknowledging.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rand::Rng as _;
use rand::rngs::StdRng;
use roost_client::{AttachOptions, Credentials, Cursor, Incoming};
use tokio::time::{sleep, timeout, timeout_at};

use super::Stage;
use crate::recording_client::{Witness, drained};

/// Maximum number of entries that a device receives before it goes offline.
const TURN_ENTRIES_MAX: usize = 100;
/// The same in a load.
const LOAD_TURN_ENTRIES_MAX: usize = 1_000;
/// A device goes offline after a silence of this length.
const TURN_IDLE: Duration = Duration::from_millis(500);
/// Limit for the first entry, which may take several round trips of up to 400 ms on bad links.
const FIRST_PATIENCE: Duration = Duration::from_secs(3);
/// Window of a slow reader, in entries, and its pause after each entry.
const SLOW_WINDOW: u32 = 8;
const SLOW_PAUSE: Duration = Duration::from_millis(4);
/// Entries that a slow reader receives in one turn.
const SLOW_ENTRIES: usize = 50;

/// What a device keeps while it is offline.
#[derive(Default)]
struct Kept {
    cursor: Option<Cursor>,
    seen: BTreeSet<Cursor>,
    /// The last cursor whose acknowledgement was committed.
    acked: Option<Cursor>,
}

/// Receives until everything has arrived and is acknowledged. Returns the number of entries.
pub(super) async fn play(stage: &Stage, index: u64, device: &Credentials) -> Result<u64> {
    let mut chance = stage.chance(2, index);
    let mut kept = Kept::default();
    let mut result = Ok(());
    while result.is_ok() && !(complete(stage, device, &kept) && kept.acked >= kept.cursor) {
        result = turn(stage, &mut chance, device, &mut kept).await;
        if stage.left().is_zero() {
            break;
        }
    }
    // After a failure the device has not received everything that could arrive. At the deadline the history must show what
    // is missing.
    if result.is_ok() || stage.left().is_zero() {
        drained(&stage.history, device);
    }
    let (received, accepted) = (kept.seen.len() as u64, stage.accepted_for(&device.user));
    result.with_context(|| format!("device {} of {}", device.device, device.user))?;
    if received < accepted {
        bail!(
            "device {} of {} has {received} of {accepted} entries at the deadline",
            device.device,
            device.user
        );
    }
    Ok(received)
}

fn complete(stage: &Stage, device: &Credentials, kept: &Kept) -> bool {
    *stage.senders_left.borrow() == 0 && kept.seen.len() as u64 >= stage.accepted_for(&device.user)
}

/// Online for some entries, then offline. May leave entries unacknowledged, but only if new ones arrived.
async fn turn(
    stage: &Stage,
    chance: &mut StdRng,
    device: &Credentials,
    kept: &mut Kept,
) -> Result<()> {
    let cursor = kept.cursor.filter(|_| chance.random_bool(0.5));
    let slow = stage.odd && chance.random_bool(0.1);
    let quota = match (stage.odd, slow) {
        (_, true) => SLOW_ENTRIES,
        (true, false) => chance.random_range(1..=LOAD_TURN_ENTRIES_MAX),
        (false, false) => chance.random_range(1..=TURN_ENTRIES_MAX),
    };
    let attach = AttachOptions {
        cursor,
        ..if slow {
            AttachOptions {
                window_entries: SLOW_WINDOW,
                ..AttachOptions::default()
            }
        } else {
            AttachOptions::default()
        }
    };
    let witness = Witness::attach(&stage.history, stage.servers.options(device), attach)?;
    let before = kept.seen.len();
    // The server rejects an acknowledgement beyond what it has delivered in this session.
    let mut handed = cursor;
    let mut patience = FIRST_PATIENCE;
    for _ in 0..quota {
        let next = next(stage, &witness, device, kept, handed, patience);
        let Some(incoming) = next.await else {
            break;
        };
        patience = TURN_IDLE;
        let cursor = incoming.cursor();
        if matches!(incoming, Incoming::Delivery(_)) {
            kept.seen.insert(cursor);
            stage.progress.delivered.fetch_add(1, Ordering::SeqCst);
        }
        kept.cursor = kept.cursor.max(Some(cursor));
        handed = handed.max(Some(cursor));
        if slow {
            sleep(SLOW_PAUSE).await;
        }
        // A slow reader must acknowledge often, because its window is small. Others must do so now and then.
        if slow || chance.random_bool(0.1) {
            witness.ack_soon(cursor);
        }
    }
    let news = kept.seen.len() > before;
    if stage.odd && news && chance.random_bool(0.2) {
        // The client dies: its outstanding acknowledgements are lost.
        drop(witness);
        return Ok(());
    }
    let leave_some = news && chance.random_bool(0.3);
    if let (false, Some(cursor)) = (leave_some, handed) {
        witness.ack(cursor, stage.left()).await?;
        kept.acked = kept.acked.max(Some(cursor));
    }
    witness.close().await;
    Ok(())
}

/// The next item. `None` if none arrives within `patience`, or if nothing is missing after `handed`, the last entry of this
/// session.
async fn next(
    stage: &Stage,
    witness: &Witness,
    device: &Credentials,
    kept: &Kept,
    handed: Option<Cursor>,
    patience: Duration,
) -> Option<Incoming> {
    let mut senders_left = stage.senders_left.subscribe();
    let finished = async {
        // The sender of the watch lives as long as the stage.
        let _ = senders_left.wait_for(|left| *left == 0).await;
        if !complete(stage, device, kept) || handed < kept.cursor {
            std::future::pending::<()>().await;
        }
    };
    let taken = async {
        tokio::select! {
            biased;
            incoming = timeout(patience, witness.next()) => incoming.ok().flatten(),
            () = finished => None,
        }
    };
    timeout_at(stage.deadline(), taken).await.ok().flatten()
}
