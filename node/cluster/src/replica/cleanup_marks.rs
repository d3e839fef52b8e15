//! Deletions that nobody waits for: outbox rows that their destination has committed, and receipts
//! that a device has acknowledged. The leader attaches them to its next log entry.
//!
//! The marks exist only in the leader's memory. If they are lost, the rows are sent again.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::OutboxId;
use roost_proto::storage::{Cleanup, OutboxTrim, ReceiptAck};
use tokio::time::Instant;

/// Maximum number of marks of each kind per log entry.
const ENTRY_MARKS_MAX: usize = 256;
/// Age at which marks get a log entry of their own.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// A shard's pending marks: at most one per outbox and one per recently attached device.
#[derive(Default)]
pub(super) struct CleanupMarks(Mutex<Marks>);

#[derive(Default)]
struct Marks {
    outboxes: BTreeMap<u32, u64>,
    devices: BTreeMap<(String, u32), u64>,
    /// The time since which there have been marks that no entry has carried.
    waiting_since: Option<Instant>,
}

impl CleanupMarks {
    /// Records that the destination has committed an outbox's rows up to `number`.
    pub(super) fn trim_outbox(&self, destination: OutboxId, number: u64) {
        let mut marks = self.0.lock();
        marks.outboxes.insert(destination.0, number);
        marks.waiting_since.get_or_insert_with(Instant::now);
    }

    /// Records that a device has all receipts up to `revision`.
    pub(super) fn ack_receipts(&self, user: &str, device: u32, revision: u64) {
        let mut marks = self.0.lock();
        let mark = marks.devices.entry((user.to_owned(), device)).or_default();
        *mark = revision.max(*mark);
        marks.waiting_since.get_or_insert_with(Instant::now);
    }

    /// Returns the revision that a device has acknowledged, if its row may not show it yet.
    pub(super) fn acked_revision(&self, user: &str, device: u32) -> Option<u64> {
        self.0
            .lock()
            .devices
            .get(&(user.to_owned(), device))
            .copied()
    }

    /// Whether the marks should no longer wait for another command.
    pub(super) fn is_overdue(&self) -> bool {
        let waiting_since = self.0.lock().waiting_since;
        waiting_since.is_some_and(|since| since.elapsed() >= DELAY_MAX)
    }

    /// Returns the marks for the next entry. Pass them to [`CleanupMarks::finish`] afterward.
    pub(super) fn next(&self) -> Option<Cleanup> {
        let mut marks = self.0.lock();
        marks.waiting_since?;
        if marks.outboxes.len().max(marks.devices.len()) <= ENTRY_MARKS_MAX {
            marks.waiting_since = None;
        }
        let trims = std::iter::from_fn(|| marks.outboxes.pop_first()).take(ENTRY_MARKS_MAX);
        let trims = trims.map(|(destination, number)| OutboxTrim {
            destination,
            number,
        });
        let outbox_trims = trims.collect();
        let acks = marks.devices.iter().take(ENTRY_MARKS_MAX);
        let acks = acks.map(|((user, device), &revision)| ReceiptAck {
            user: user.clone(),
            device: *device,
            revision,
        });
        Some(Cleanup {
            outbox_trims,
            receipt_acks: acks.collect(),
        })
    }

    /// Forgets the marks of an entry that has been applied or has failed, unless they have
    /// advanced.
    pub(super) fn finish(&self, cleanup: Cleanup) {
        let mut marks = self.0.lock();
        for ack in cleanup.receipt_acks {
            let key = (ack.user, ack.device);
            if marks.devices.get(&key) == Some(&ack.revision) {
                marks.devices.remove(&key);
            }
        }
    }

    /// Forgets all marks.
    pub(super) fn clear(&self) {
        *self.0.lock() = Marks::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_mark_reaches_an_entry_even_if_it_advances_meanwhile() {
        let marks = CleanupMarks::default();
        let devices = 3 * ENTRY_MARKS_MAX as u32;
        (0..devices).for_each(|device| marks.ack_receipts("bob", device, 1));
        assert!(!marks.is_overdue());
        let mut applied = BTreeMap::new();
        for _ in 0..10 {
            tokio::time::advance(DELAY_MAX).await;
            if !marks.is_overdue() {
                break;
            }
            let cleanup = marks.next().unwrap_or_default();
            for ack in &cleanup.receipt_acks {
                assert_eq!(marks.acked_revision("bob", ack.device), Some(ack.revision));
                if applied.insert(ack.device, ack.revision).is_none() {
                    marks.ack_receipts("bob", ack.device, 2);
                }
            }
            marks.finish(cleanup);
        }
        assert_eq!(applied, (0..devices).map(|device| (device, 2)).collect());
        assert_eq!(marks.next(), None);
    }
}
