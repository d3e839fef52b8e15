//! Read access to the entries and receipts that are pending for a user's devices.
//!
//! The user's row determines which entries are visible: entries at or below `trimmable_seq` count
//! as deleted, even if their rows still exist.

use roost_base::ids::{DeviceId, UserRef};
use roost_proto::storage::{Device, Entry, Ownership, User};
use roost_proto::v1::{Range, Receipt, Receipts};

use super::reader::Reader;
use crate::rows::{self, View as _};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::queue::delivery_tracking;
use crate::shard::queue::receipt_inbox::receipt_bytes;
use crate::storage::Error;

/// Maximum number of queues that [`Reader::oldest_accepted_ms`] reads.
pub const OLDEST_QUEUES_MAX: usize = 16;

/// A contiguous part of a queue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Slice {
    /// Entries in seq order.
    pub entries: Vec<(u64, Entry)>,
    /// Seqs between the start of the read and `next_seq` whose entries no longer exist because they
    /// expired, were evicted, or were acknowledged by every device.
    pub skipped: Vec<Range>,
    /// Highest seq that may have expired, been evicted or lost, or been acknowledged by all
    /// devices. Set only if there are skipped ranges.
    max_gap_seq: u64,
    /// Like `max_gap_seq`, but ignores entries that expired after a short time to live.
    max_missed_seq: u64,
    /// The id of the queue's owner. Set only if `owner` discards any entries.
    user: String,
    owner: Ownership,
    /// The user's devices.
    devices: Vec<Device>,
    /// Start of the next read, or the end of the queue if no entries remain.
    pub next_seq: u64,
    /// Whether the read stopped at a limit, in which case more entries may follow.
    pub hit_limit: bool,
}

impl Reader<'_> {
    /// Reads up to `entries_max` entries and `bytes_max` bytes ([`entry_bytes`]) from a user's
    /// queue, starting at `from_seq`. The first entry is returned regardless of its size. A removed
    /// or unknown user has no entries.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn entries(
        &self,
        user_id: UserRef<'_>,
        from_seq: u64,
        entries_max: usize,
        bytes_max: u64,
    ) -> Result<Slice, Error> {
        let user = self.user(user_id)?.unwrap_or_default();
        self.entries_of((user_id, &user), from_seq, entries_max, bytes_max)
    }

    /// Like [`Reader::entries`], with the user's row already read.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn entries_of(
        &self,
        (user_id, user): (UserRef<'_>, &User),
        from_seq: u64,
        entries_max: usize,
        bytes_max: u64,
    ) -> Result<Slice, Error> {
        let mut slice = self.read_slice((user_id, user), from_seq, entries_max, bytes_max)?;
        // Reread the user's row after the entries, so that it accounts for entries that were
        // deleted concurrently.
        if !slice.skipped.is_empty() {
            let user = self.user(user_id)?;
            (slice.max_gap_seq, slice.max_missed_seq) = user.map_or((u64::MAX, u64::MAX), |user| {
                let lost_seq = user.queue.lost_seqs.last().map_or(0, |range| range.last);
                let cursors = user.devices.iter().map(|device| device.cursor_seq);
                let acked_seq = cursors.min().unwrap_or(0);
                (
                    user.queue
                        .expired_seq
                        .max(lost_seq)
                        .max(user.queue.trimmable_seq),
                    user.queue.missed_seq.max(lost_seq).max(acked_seq),
                )
            });
        }
        Ok(slice)
    }

    fn read_slice(
        &self,
        (user_id, user): (UserRef<'_>, &User),
        from_seq: u64,
        entries_max: usize,
        bytes_max: u64,
    ) -> Result<Slice, Error> {
        let mut slice = Slice {
            next_seq: from_seq.max(1),
            ..Slice::default()
        };
        if user.removed {
            return Ok(slice);
        }
        (slice.owner, slice.devices) = (user.owner, user.devices.clone());
        if slice.owner.discarded_copies_seq > 0 {
            slice.user = user_id.to_owned();
        }
        slice.skip_to(user.queue.trimmable_seq + 1);
        let mut bytes = 0;
        if slice.next_seq >= user.queue.next_seq || entries_max == 0 {
            return Ok(slice);
        }
        let seqs = slice.next_seq..user.queue.next_seq;
        for row in self.numbered(rows::Entry, seqs, |seq| (user_id, seq)) {
            let (seq, entry) = row?;
            bytes += entry.envelope.as_ref().map_or(0, entry_bytes);
            if !slice.entries.is_empty() && bytes > bytes_max {
                slice.hit_limit = true;
                return Ok(slice);
            }
            slice.skip_to(seq);
            slice.next_seq = seq + 1;
            slice.entries.push((seq, entry));
            if slice.entries.len() == entries_max {
                slice.hit_limit = true;
                return Ok(slice);
            }
        }
        slice.skip_to(user.queue.next_seq);
        Ok(slice)
    }

    /// Reads up to `max` receipts and `bytes_max` bytes ([`receipt_bytes`]) after a revision, in
    /// order. The first receipt is returned regardless of its size.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn receipts(
        &self,
        user_id: UserRef<'_>,
        after_revision: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Receipts, Error> {
        let user = self.user(user_id)?.unwrap_or_default();
        self.receipts_of((user_id, &user), after_revision, max, bytes_max)
    }

    /// Like [`Reader::receipts`], with the user's row already read.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn receipts_of(
        &self,
        (user_id, user): (UserRef<'_>, &User),
        after_revision: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Receipts, Error> {
        if user.receipts.next_revision <= after_revision.saturating_add(1) {
            return Ok(Receipts::default());
        }
        let mut receipts: Vec<Receipt> = Vec::new();
        let mut bytes = 0;
        let revisions = after_revision + 1..user.receipts.next_revision;
        let expected_count = revisions.end - revisions.start;
        for row in self
            .numbered(rows::Receipt, revisions, |it| (user_id, it))
            .take(max)
        {
            let (_, row) = row?;
            let receipt = row.receipt.unwrap_or_default();
            bytes += receipt_bytes(&receipt);
            if !receipts.is_empty() && bytes > bytes_max {
                break;
            }
            receipts.push(receipt);
        }
        // If receipts are absent, reread the user's row, so that a concurrently deleted receipt is
        // reported as missed instead of being silently skipped.
        let is_complete = receipts.len() as u64 == expected_count;
        let reread = (!is_complete).then(|| self.user(user_id)).transpose()?;
        let reread = reread.map(Option::unwrap_or_default);
        let user = reread.as_ref().unwrap_or(user);
        let acked_revisions = user.devices.iter().map(|device| device.receipt_revision);
        let deleted_up_to = user
            .receipts
            .dropped_revision
            .max(acked_revisions.min().unwrap_or(0));
        let mut missed_up_to = if after_revision < deleted_up_to {
            deleted_up_to
        } else {
            0
        };
        receipts.retain(|receipt| receipt.revision > missed_up_to);
        // A recovery lost receipts at `lost_revision`. Return the receipts before that gap
        // separately from those after it.
        if after_revision.max(missed_up_to) < user.receipts.lost_revision {
            match receipts.partition_point(|receipt| receipt.revision < user.receipts.lost_revision)
            {
                0 => missed_up_to = user.receipts.lost_revision,
                gap_index => receipts.truncate(gap_index),
            }
        }
        Ok(Receipts {
            receipts,
            missed_up_to,
        })
    }

    /// Returns the time at which the oldest entry was accepted. To keep the cost low, this reads
    /// only the first entry of each of the [`OLDEST_QUEUES_MAX`] queues that expire first. The
    /// result is exact if all messages have the same TTL; otherwise it may miss an older message
    /// with a longer TTL. With server-side history, the queues that it reads are a random sample.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn oldest_accepted_ms(&self) -> Result<Option<u64>, Error> {
        let mut oldest: Option<u64> = None;
        for user in self.due_expiries(u64::MAX, OLDEST_QUEUES_MAX)? {
            let first = self.user(user.to_ref())?.map_or(0, |row| row.history.seq) + 1;
            for (_, entry) in self.entries(user.to_ref(), first, 1, u64::MAX)?.entries {
                let accepted_ms = entry.accepted_ms;
                oldest = Some(oldest.map_or(accepted_ms, |oldest_ms| oldest_ms.min(accepted_ms)));
            }
        }
        Ok(oldest)
    }
}

impl Slice {
    /// Returns the seq up to which entries were delivered before this device was added, or 0 if it
    /// does not receive history.
    #[must_use]
    pub fn history_seq(&self, device: DeviceId) -> u64 {
        let row = self.devices.iter().find(|row| row.device == device.0);
        row.map_or(0, |row| row.history_seq)
    }

    /// Removes the copies of messages that this device sent and appends their seqs to `own_seqs`,
    /// whose existing seqs must all be lower. Skipped ranges above `max_gap_seq` are also moved
    /// to `own_seqs`, because they are copies that were deleted once the other devices had
    /// acknowledged them. So are discarded copies and notices, and gaps in the history, which the
    /// device was never meant to receive.
    pub fn remove_own_copies(&mut self, device: DeviceId, own_seqs: &mut Vec<Range>) {
        self.entries.retain(|(seq, entry)| {
            let envelope = entry.envelope.as_ref();
            let is_own = envelope.is_some_and(|message| {
                !message.to.is_empty() && message.device == device.0
                    || self.owner.discards(&self.user, *seq, message)
            });
            if is_own {
                delivery_tracking::push_seq(own_seqs, *seq);
            }
            !is_own
        });
        let history_seq = self.history_seq(device);
        let is_own =
            |range: &mut Range| range.first > self.max_gap_seq || range.last <= history_seq;
        own_seqs.extend(self.skipped.extract_if(.., is_own));
        own_seqs.sort_unstable_by_key(|range| range.first);
        own_seqs.dedup_by(|next, range| {
            let is_adjacent = range.last + 1 == next.first;
            range.last = if is_adjacent { next.last } else { range.last };
            is_adjacent
        });
    }

    /// Whether there are skipped ranges, and all of their messages expired after a short time to
    /// live.
    #[must_use]
    pub fn are_gaps_short_lived(&self) -> bool {
        let first_gap = self.skipped.first();
        first_gap.is_some_and(|gap| gap.first > self.max_missed_seq)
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
