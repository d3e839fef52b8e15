//! Gaps that a recovery or a restore leaves in a queue's seqs
//! ([`renumber`](super::advance_counters)).
//!
//! A seq in `User.lost_seqs` was either never assigned or assigned in a history that this shard no
//! longer has. Code that counts messages by seq uses [`rank`] and [`seq_at_rank`], which ignore
//! skipped ranges.

use roost_proto::storage::User;
use roost_proto::v1::{Cursor, Range};

/// Minimum distance of a [`Leap`]. This is more numbers than a shard can assign between its last
/// surviving state and the time it is lost.
pub const LEAP_DISTANCE_MIN: u64 = 1 << 32;

/// Lowest seq of the messages that were dropped, usually because the recipient blocked the sender.
/// It is higher than every real seq, so no receipt covers them, even after the sender is unblocked.
pub const DROPPED_SEQ_MIN: u64 = 1 << 52;

/// Maximum sum of a shard's leaps, enough for about 1,000 consecutive restores. The limit exists
/// because JavaScript clients can represent seqs exactly only below 2^53, and device numbers must
/// fit in 32 bits.
pub const SKIPPED_MAX: u64 = 1 << 51;

/// Minimum leap distance for a restore. It exceeds the distance that the old cluster skips in its
/// first few recoveries.
const RESTORE_DISTANCE_MIN: u64 = 1 << 36;

/// Size of the range from which a restore picks its random leap distance.
const RESTORE_DISTANCE_SPAN: u64 = 1 << 42;

/// Number of seqs at each end of a skipped range that count as part of this queue's history. The
/// seqs at the start may have been assigned to entries that were then lost; a device whose cursor
/// points to one of them receives the entries again. The last seq of the range becomes the cursor
/// of a device that was notified of the gap.
const MARGIN_SEQS: u64 = 1 << 20;

/// Maximum number of skipped ranges per user. Above this limit, two adjacent ranges are merged if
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
    pub(crate) fn device_distance(self) -> u32 {
        u32::try_from((1 << 16) + (self.distance >> 20)).unwrap_or(u32::MAX)
    }
}

/// Advances the counters of a user or group.
pub(crate) fn apply_leap(user: &mut User, leap: Leap) {
    let first = user.next_seq;
    let last = user.next_seq + leap.distance - 1;
    let watermarks = [
        &mut user.trimmable_seq,
        &mut user.trimmed_seq,
        &mut user.delivered_seq,
        &mut user.receipts_issued_seq,
    ];
    // Watermarks that were at the end of the queue move to its new end.
    for watermark in watermarks
        .into_iter()
        .filter(|watermark| **watermark == first - 1)
    {
        *watermark = last;
    }
    user.lost_seqs.push(Range { first, last });
    if user.lost_seqs.len() > RANGES_MAX {
        let mut pairs = user.lost_seqs.windows(2);
        match pairs.position(|pair| pair[0].last + 1 == pair[1].first) {
            Some(index) => user.lost_seqs[index].last = user.lost_seqs.remove(index + 1).last,
            None => drop(user.lost_seqs.remove(0)),
        }
    }
    user.next_seq = last + 1;
    user.next_device = user.next_device.saturating_add(leap.device_distance());
    // Only the latest gap in the receipt revisions is tracked. All receipts up to the previous gap
    // count as missed.
    user.dropped_revision = user.dropped_revision.max(user.lost_revision);
    user.next_revision += leap.distance;
    user.lost_revision = user.next_revision - 1;
}

/// Returns whether `seq` comes from a history with a different leap than this queue's, such as
/// another restore of the same backup.
///
/// A foreign seq does not show where the two histories diverged, so it must not acknowledge
/// anything. `lost` is `User.lost_seqs`, and `newest_seq` is the last seq that the queue assigned
/// or skipped.
#[must_use]
pub fn is_foreign(lost: &[Range], newest_seq: u64, seq: u64) -> bool {
    let is_inside =
        |range: &Range| (range.first + MARGIN_SEQS..range.last - MARGIN_SEQS).contains(&seq);
    seq >= newest_seq + LEAP_DISTANCE_MIN / 2 || lost.iter().any(is_inside)
}

/// Whether a message ref was lost, meaning that it does not refer to any message and never will.
pub(crate) fn is_lost(user: &User, message_ref: Cursor) -> bool {
    let is_skipped = |range: &Range| (range.first..=range.last).contains(&message_ref.seq);
    if message_ref.incarnation == user.incarnation {
        let is_beyond_end = message_ref.seq < DROPPED_SEQ_MIN
            && message_ref.seq >= user.next_seq + LEAP_DISTANCE_MIN / 2;
        is_beyond_end || user.lost_seqs.iter().any(is_skipped)
    } else {
        // The account was recreated in the part of the history that was lost.
        message_ref.incarnation > user.incarnation
    }
}

/// Returns the number of seqs up to and including `seq` that were not skipped.
pub(crate) fn rank(user: &User, seq: u64) -> u64 {
    let lost = user.lost_seqs.iter().filter(|range| range.first <= seq);
    seq - lost
        .map(|range| range.last.min(seq) - range.first + 1)
        .sum::<u64>()
}

/// Returns the seq with this rank; the inverse of [`rank`].
pub(crate) fn seq_at_rank(user: &User, rank: u64) -> u64 {
    user.lost_seqs.iter().fold(rank, |seq, range| {
        if seq >= range.first {
            seq + (range.last - range.first + 1)
        } else {
            seq
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(next_seq: u64) -> User {
        User {
            incarnation: 1,
            next_seq,
            next_revision: 1,
            next_device: 1,
            ..User::default()
        }
    }

    #[test]
    fn rank_ignores_skipped_seqs() {
        let mut user = user(4);
        apply_leap(&mut user, Leap::recovery(0));
        let first = LEAP_DISTANCE_MIN + 4;
        assert_eq!(user.next_seq, first);
        user.next_seq += 2;
        apply_leap(&mut user, Leap::recovery(0));
        let second = first + 2 + LEAP_DISTANCE_MIN;
        let seqs = [1, 2, 3, first, first + 1, second, second + 1];
        for (index, seq) in seqs.into_iter().enumerate() {
            let count = index as u64 + 1;
            assert_eq!((rank(&user, seq), seq_at_rank(&user, count)), (count, seq));
        }
        assert_eq!([4, first - 1].map(|seq| rank(&user, seq)), [3, 3]);
    }

    #[test]
    fn excess_ranges_are_merged_if_adjacent_or_else_dropped() {
        let mut user = user(1);
        (0..2 * RANGES_MAX).for_each(|_| apply_leap(&mut user, Leap::recovery(0)));
        assert_eq!(user.lost_seqs.len(), RANGES_MAX);
        assert_eq!(rank(&user, user.next_seq), 1);
        for _ in 0..2 * RANGES_MAX {
            user.next_seq += 1;
            apply_leap(&mut user, Leap::recovery(0));
        }
        assert_eq!(user.lost_seqs.len(), RANGES_MAX);
    }

    #[test]
    fn sibling_seqs_are_foreign_but_parent_seqs_are_not() {
        let user_after = |next_seq, leap| {
            let mut user = user(next_seq);
            apply_leap(&mut user, leap);
            user
        };
        let leaps = [0, 1].map(Leap::recovery).into_iter();
        let leaps = leaps.chain([7, u64::MAX].map(Leap::restore));
        let histories: Vec<User> = leaps.map(|leap| user_after(11, leap)).collect();
        for (index, history) in histories.iter().enumerate() {
            let is_foreign_seq = |seq| is_foreign(&history.lost_seqs, history.next_seq - 1, seq);
            assert!(
                ![0, 10, 11, 5_000, history.next_seq - 1]
                    .into_iter()
                    .any(is_foreign_seq)
            );
            for sibling in histories[..index].iter().chain(&histories[index + 1..]) {
                assert!(
                    is_foreign_seq(sibling.next_seq - 1) && is_foreign_seq(sibling.next_seq + 9)
                );
            }
        }
    }

    #[test]
    fn skipped_seqs_and_later_incarnations_count_as_lost() {
        let mut user = user(3);
        apply_leap(&mut user, Leap::recovery(0));
        let cursor = |incarnation, seq| Cursor { incarnation, seq };
        let lost = [cursor(1, 3), cursor(1, LEAP_DISTANCE_MIN + 2), cursor(2, 1)];
        let not_lost = [cursor(1, 2), cursor(1, LEAP_DISTANCE_MIN + 3), cursor(0, 3)];
        assert!(lost.iter().all(|cursor| is_lost(&user, *cursor)));
        assert!(!not_lost.iter().any(|cursor| is_lost(&user, *cursor)));
    }
}
