//! Reads of what waits for a user's devices: entries and receipts.
//!
//! A queue is read through its user's row: entries at or below `done_seq` count as deleted, even while their rows still
//! exist.

use roost_base::types::DeviceId;
use roost_proto::storage::{Entry, ReceiptRow};
use roost_proto::v1::{Range, Receipt, Receipts};

use super::Reader;
use crate::shard::engine::numbered_rows;
use crate::shard::queue::delivery_receipts;
use crate::shard::queue::entries::entry_bytes;
use crate::shard::queue::receipts::receipt_bytes;
use crate::storage::Error;
use crate::storage::keys::Key;

/// How many queues [`Reader::oldest_accepted_ms`] reads.
pub const OLDEST_QUEUES_MAX: usize = 16;

/// A piece of a queue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Slice {
    /// Entries in the order of their seqs.
    pub entries: Vec<(u64, Entry)>,
    /// Seqs between the start of the read and `next_seq` that have no entry any more: it has expired, was evicted, or
    /// every device has acknowledged it.
    pub skipped: Vec<Range>,
    /// No entry beyond this one has expired, was evicted or lost, or is acknowledged by all devices. Only set with skipped ranges.
    missed_seq: u64,
    /// Where the next read starts. This is the queue's end if there is nothing more.
    pub next_seq: u64,
    /// The read stopped at a bound, so there may be more entries.
    pub is_full: bool,
}

impl Reader<'_> {
    /// Entries of a user's queue from `from_seq` on: at most `entries_max` entries and `bytes_max` bytes
    /// ([`entry_bytes`]). The first entry is returned whatever its size. A removed or unknown user has no entries.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn entries(
        &self,
        name: &str,
        from_seq: u64,
        entries_max: usize,
        bytes_max: u64,
    ) -> Result<Slice, Error> {
        let mut slice = self.read_slice(name, from_seq, entries_max, bytes_max)?;
        // The user's row is read again after the entries, so that it knows of all that were deleted in between.
        if !slice.skipped.is_empty() {
            slice.missed_seq = self.user(name)?.map_or(u64::MAX, |user| {
                let lost_seq = user.lost.last().map_or(0, |range| range.last);
                user.expired_seq.max(lost_seq).max(user.done_seq)
            });
        }
        Ok(slice)
    }

    fn read_slice(
        &self,
        name: &str,
        from_seq: u64,
        entries_max: usize,
        bytes_max: u64,
    ) -> Result<Slice, Error> {
        let mut slice = Slice {
            next_seq: from_seq.max(1),
            ..Slice::default()
        };
        let Some(user) = self.user(name)?.filter(|user| !user.removed) else {
            return Ok(slice);
        };
        slice.skip_to(user.done_seq + 1);
        let mut bytes = 0;
        if slice.next_seq >= user.next_seq || entries_max == 0 {
            return Ok(slice);
        }
        let rest = slice.next_seq..user.next_seq;
        let key = |seq| Key::Entry(self.home, name, seq);
        for row in numbered_rows::rows(self.store, rest, key) {
            let (seq, entry): (u64, Entry) = row?;
            bytes += entry.envelope.as_ref().map_or(0, entry_bytes);
            if !slice.entries.is_empty() && bytes > bytes_max {
                slice.is_full = true;
                return Ok(slice);
            }
            slice.skip_to(seq);
            slice.next_seq = seq + 1;
            slice.entries.push((seq, entry));
            if slice.entries.len() == entries_max {
                slice.is_full = true;
                return Ok(slice);
            }
        }
        slice.skip_to(user.next_seq);
        Ok(slice)
    }

    /// A user's receipts after a revision, in order: at most `max` receipts and `bytes_max` bytes ([`receipt_bytes`]).
    /// The first receipt is returned whatever its size.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn receipts(
        &self,
        name: &str,
        after_revision: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Receipts, Error> {
        // Most reads find no new receipts, and the user's row alone shows that.
        let user = self.user(name)?.unwrap_or_default();
        if user.next_revision <= after_revision.saturating_add(1) {
            return Ok(Receipts::default());
        }
        let mut receipts: Vec<Receipt> = Vec::new();
        let mut bytes = 0;
        let revisions = after_revision + 1..user.next_revision;
        let key = |revision| Key::Receipt(self.home, name, revision);
        for row in numbered_rows::rows(self.store, revisions, key).take(max) {
            let (_, row): (u64, ReceiptRow) = row?;
            let receipt = row.receipt.unwrap_or_default();
            bytes += receipt_bytes(&receipt);
            if !receipts.is_empty() && bytes > bytes_max {
                break;
            }
            receipts.push(receipt);
        }
        // The user's row is read again after the receipts. So a receipt that is deleted in between counts as missed,
        // not as never written.
        let user = self.user(name)?.unwrap_or_default();
        let acked = user.devices.iter().map(|device| device.receipt_revision);
        let deleted_up_to = user.dropped_revision.max(acked.min().unwrap_or(0));
        let mut missed_up_to = if after_revision < deleted_up_to {
            deleted_up_to
        } else {
            0
        };
        receipts.retain(|receipt| receipt.revision > missed_up_to);
        // A recovery has lost receipts between those before and those after `lost_revision`. The ones before it come alone.
        if after_revision.max(missed_up_to) < user.lost_revision {
            match receipts.partition_point(|receipt| receipt.revision < user.lost_revision) {
                0 => missed_up_to = user.lost_revision,
                before => receipts.truncate(before),
            }
        }
        Ok(Receipts {
            receipts,
            missed_up_to,
        })
    }

    /// When the oldest entry was accepted. To be cheap, this reads only the first entry of the [`OLDEST_QUEUES_MAX`]
    /// queues that expire first. The result is exact if all messages have the same time to live. A message with a
    /// longer time to live may be older.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn oldest_accepted_ms(&self) -> Result<Option<u64>, Error> {
        let mut oldest: Option<u64> = None;
        for user in self.due_expiries(u64::MAX, OLDEST_QUEUES_MAX)? {
            for (_, entry) in self.entries(user.as_str(), 1, 1, u64::MAX)?.entries {
                let accepted_ms = entry.accepted_ms;
                oldest = Some(oldest.map_or(accepted_ms, |oldest_ms| oldest_ms.min(accepted_ms)));
            }
        }
        Ok(oldest)
    }
}

impl Slice {
    /// Removes the copies of messages that this device itself has sent, and adds their seqs to `own`, which holds lower ones. Skipped
    /// ranges beyond all that were missed are such copies, too: they were deleted when the other devices had them.
    pub fn remove_own_copies(&mut self, device: DeviceId, own: &mut Vec<Range>) {
        self.entries.retain(|(seq, entry)| {
            let envelope = entry.envelope.as_ref();
            let is_own =
                envelope.is_some_and(|sent| !sent.to.is_empty() && sent.device == device.0);
            if is_own {
                delivery_receipts::push_seq(own, *seq);
            }
            !is_own
        });
        let is_own = |range: &mut Range| range.first > self.missed_seq;
        own.extend(self.skipped.extract_if(.., is_own));
        own.sort_unstable_by_key(|range| range.first);
        own.dedup_by(|next, range| {
            let is_adjacent = range.last + 1 == next.first;
            range.last = if is_adjacent { next.last } else { range.last };
            is_adjacent
        });
    }

    fn skip_to(&mut self, seq: u64) {
        if seq > self.next_seq {
            self.skipped.push(Range {
                first: self.next_seq,
                last: seq - 1,
            });
            self.next_seq = seq;
        }
    }
}
