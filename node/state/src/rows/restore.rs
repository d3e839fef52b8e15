//! Advances all externally visible counters before a shard resumes from an older state.
//!
//! A recovered or restored shard may be missing its most recent commands, but devices, senders and
//! other shards still hold the numbers that those commands assigned. If a number were reused, a
//! device would mistake a new message for one that it already has, the sender would see that
//! message as delivered, and another shard would drop a new row as a duplicate. Every counter
//! therefore skips ahead by a large distance, called a [`Leap`]. Queues keep their incarnation, so
//! cursors, receipts and edits of surviving messages stay valid.
//!
//! A backup can be restored more than once. Each restore skips a random distance, so its numbers
//! differ from those of other restores but are not necessarily higher.
//!
//! Numbers that clients or other shards have assigned are unchanged. Raft terms, which appear in
//! session epochs, are advanced in `raft`.

use roost_proto::storage::{AppliedState, GroupRow, OutboxHead, User};
use roost_proto::v1::Range;

use crate::time::{self, ABANDONED_MS, REFS_PER_MS};

/// Minimum distance of a [`Leap`]. This is more numbers than a shard can assign between its last
/// surviving state and the time it is lost.
pub const LEAP_DISTANCE_MIN: u64 = 1 << 32;

/// Maximum sum of a shard's leaps, enough for about 1,000 consecutive restores. The limit exists
/// because JavaScript clients can represent seqs exactly only below 2^53, and device numbers must
/// fit in 32 bits.
pub const SKIPPED_MAX: u64 = 1 << 51;

/// Minimum leap distance for a restore. It exceeds the distance that the old cluster skips in its
/// first few recoveries.
const RESTORE_DISTANCE_MIN: u64 = 1 << 36;

/// Size of the range from which a restore picks its random leap distance.
const RESTORE_DISTANCE_SPAN: u64 = 1 << 42;

/// Maximum number of skipped ranges per row. Above this limit, two adjacent ranges are merged if
/// possible. Otherwise the oldest range is dropped, and watermarks then also cover the messages
/// lost in that range.
const RANGES_MAX: usize = 16;

/// The amount by which a shard's counters advance before it resumes from an older state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leap {
    /// Number of values skipped; at least [`LEAP_DISTANCE_MIN`].
    pub distance: u64,
    /// Whether only this shard was rolled back, in which case the other shards must be notified.
    pub is_recovery: bool,
}

impl Leap {
    /// Returns the leap for a shard with `prior_recoveries` recorded recoveries. Each leap is
    /// longer than the previous one, because the surviving replica may predate the previous leap.
    #[must_use]
    pub fn recovery(prior_recoveries: usize) -> Self {
        Self {
            distance: (prior_recoveries as u64 + 1) * LEAP_DISTANCE_MIN,
            is_recovery: true,
        }
    }

    /// Returns the leap for the restore with this random id.
    ///
    /// A restore has no record of other restores of the same backup, so its distance is random. If
    /// two restored clusters each assign n seqs in a queue, their seqs overlap with probability 2n
    /// / 2^42.
    #[must_use]
    pub fn restore(id: u64) -> Self {
        Self {
            distance: RESTORE_DISTANCE_MIN + id % RESTORE_DISTANCE_SPAN,
            is_recovery: false,
        }
    }

    /// Returns the distance for device numbers, which have only 32 bits.
    fn device_distance(self) -> u32 {
        u32::try_from((1 << 16) + (self.distance >> 20)).unwrap_or(u32::MAX)
    }
}

/// Whether a range of lost seqs was skipped by a restore, rather than by a recovery.
pub(crate) fn is_restore_gap(lost: &Range) -> bool {
    lost.last - lost.first >= RESTORE_DISTANCE_MIN - 1
}

/// Advances the shard's counters. Accounts and groups that are created later start higher. The refs
/// of direct messages follow the time, so those from the state's time on count as lost.
pub(super) fn shard(applied: &mut AppliedState, leap: Leap, _: &AppliedState) {
    applied.skipped_seq_count += leap.distance;
    applied.skipped_device_count =
        (applied.skipped_device_count).saturating_add(leap.device_distance());
    applied.next_job += leap.distance;
    applied.trim_pause = None;
    if !std::mem::replace(&mut applied.is_resuming, true) {
        let after_lost = applied.lost_refs.last().map_or(0, |range| range.last + 1);
        let mut first = time::first_ref(applied.time_ms).max(after_lost);
        skip(&mut applied.lost_refs, &mut first, REFS_PER_MS);
    }
}

/// Advances a user's seqs, receipt revisions and device numbers. Devices skip the gap in the queue,
/// and query the status of their messages because receipts are missing.
pub(super) fn user(user: &mut User, leap: Leap, applied: &AppliedState) {
    let queue = &mut user.queue;
    let old_end = queue.last_seq();
    skip(&mut queue.lost_seqs, &mut queue.next_seq, leap.distance);
    let watermarks = [
        &mut queue.trimmable_seq,
        &mut queue.trimmed_seq,
        &mut queue.delivered_seq,
        &mut queue.receipts_issued_seq,
    ];
    // Watermarks that were at the end of the queue move to its new end.
    for watermark in watermarks.into_iter().filter(|it| **it == old_end) {
        *watermark += leap.distance;
    }
    // Only the latest gap in the revisions is tracked. All receipts up to the previous gap count as
    // missed.
    let receipts = &mut user.receipts;
    receipts.dropped_revision = receipts.dropped_revision.max(receipts.lost_revision);
    receipts.next_revision += leap.distance;
    receipts.lost_revision = receipts.last_revision();
    user.next_device = user.next_device.saturating_add(leap.device_distance());
    // The record of the devices' latest connections is lost. An abandoned account stays so, or the
    // number's next owner would inherit it.
    for device in &mut user.devices {
        if time::remaining_ms(applied, device.active_until, ABANDONED_MS) > 0 {
            device.active_until = time::end_of_today(applied);
        }
    }
}

/// Advances a group's seqs and member numbers, which the members' shards hold.
pub(super) fn group(group: &mut GroupRow, leap: Leap, _: &AppliedState) {
    if group.pruned_seq + 1 == group.next_seq {
        group.pruned_seq += leap.distance;
    }
    skip(&mut group.lost_seqs, &mut group.next_seq, leap.distance);
    group.next_member += leap.distance;
}

/// Advances an outbox's numbers past the destination's inbound mark.
pub(super) fn outbox(head: &mut OutboxHead, leap: Leap, _: &AppliedState) {
    head.next_number += leap.distance;
    if head.rows == 0 {
        head.trimmed_number = head.next_number - 1;
    }
}

/// Advances `next` by `distance`, and records the gap in `lost`.
fn skip(lost: &mut Vec<Range>, next: &mut u64, distance: u64) {
    let first = std::mem::replace(next, *next + distance);
    lost.push(Range {
        first,
        last: *next - 1,
    });
    if lost.len() > RANGES_MAX {
        let mut pairs = lost.windows(2);
        match pairs.position(|pair| pair[0].last + 1 == pair[1].first) {
            Some(index) => lost[index].last = lost.remove(index + 1).last,
            None => drop(lost.remove(0)),
        }
    }
}
