//! Gaps that a recovery or a restore leaves in the seqs of a queue or a group.
//!
//! A seq in `lost` was either never assigned or assigned in a history that this shard no longer
//! has. Code that counts messages by seq uses [`rank`] and [`seq_at_rank`], which ignore the gaps.

use roost_proto::v1::{Cursor, Range};

use crate::rows::LEAP_DISTANCE_MIN;

/// Number of seqs at each end of a skipped range that count as part of this queue's history. The
/// seqs at the start may have been assigned to entries that were then lost; a device whose cursor
/// points to one of them receives the entries again. The last seq of the range becomes the cursor
/// of a device that was notified of the gap.
const MARGIN_SEQS: u64 = 1 << 20;

/// Returns whether `seq` comes from a history with a different leap than this queue's, such as
/// another restore of the same backup.
///
/// A foreign seq does not show where the two histories diverged, so it must not acknowledge
/// anything. `lost` is `Queue.lost_seqs`, and `newest_seq` is the last seq that the queue assigned
/// or skipped.
#[must_use]
pub fn is_foreign(lost: &[Range], newest_seq: u64, seq: u64) -> bool {
    let is_inside =
        |range: &Range| (range.first + MARGIN_SEQS..range.last - MARGIN_SEQS).contains(&seq);
    seq >= newest_seq + LEAP_DISTANCE_MIN / 2 || lost.iter().any(is_inside)
}

/// Whether `cursor` was lost, meaning that it does not refer to any message and never will. `end`
/// is the next one to be assigned.
pub(crate) fn is_lost(lost: &[Range], end: Cursor, cursor: Cursor) -> bool {
    if cursor.incarnation == end.incarnation {
        cursor.seq >= end.seq + LEAP_DISTANCE_MIN / 2 || contains(lost, cursor.seq)
    } else {
        // The account or group was recreated in the part of the history that was lost.
        cursor.incarnation > end.incarnation
    }
}

/// Whether a seq is in one of these ranges.
pub(crate) fn contains(ranges: &[Range], seq: u64) -> bool {
    ranges
        .iter()
        .any(|range| (range.first..=range.last).contains(&seq))
}

/// Returns the number of seqs up to and including `seq` that were not skipped.
pub(crate) fn rank(lost: &[Range], seq: u64) -> u64 {
    let lost = lost.iter().filter(|range| range.first <= seq);
    seq - lost
        .map(|range| range.last.min(seq) - range.first + 1)
        .sum::<u64>()
}

/// Returns the seq with this rank; the inverse of [`rank`].
pub(crate) fn seq_at_rank(lost: &[Range], rank: u64) -> u64 {
    lost.iter().fold(rank, |seq, range| {
        if seq >= range.first {
            seq + (range.last - range.first + 1)
        } else {
            seq
        }
    })
}

#[cfg(test)]
mod tests {
    use roost_proto::storage::{AppliedState, User};

    use super::*;
    use crate::rows::{self, Leap, Restore, Row as _};

    const RANGES_MAX: usize = 16;

    fn apply_leap(user: &mut User, leap: Leap) {
        let Restore::Advance(advance) = rows::User::RULES.restore else {
            panic!("a restore must advance a user's counters")
        };
        advance(user, leap, &AppliedState::default());
    }

    fn user(next_seq: u64) -> User {
        let mut user = User::default();
        (user.queue.next_seq, user.receipts.next_revision) = (next_seq, 1);
        user
    }

    #[test]
    fn rank_ignores_skipped_seqs() {
        let mut user = user(4);
        apply_leap(&mut user, Leap::recovery(0));
        let first = LEAP_DISTANCE_MIN + 4;
        assert_eq!(user.queue.next_seq, first);
        user.queue.next_seq += 2;
        apply_leap(&mut user, Leap::recovery(0));
        let second = first + 2 + LEAP_DISTANCE_MIN;
        let seqs = [1, 2, 3, first, first + 1, second, second + 1];
        for (index, seq) in seqs.into_iter().enumerate() {
            let count = index as u64 + 1;
            assert_eq!(
                (
                    rank(&user.queue.lost_seqs, seq),
                    seq_at_rank(&user.queue.lost_seqs, count)
                ),
                (count, seq)
            );
        }
        assert_eq!(
            [4, first - 1].map(|seq| rank(&user.queue.lost_seqs, seq)),
            [3, 3]
        );
    }

    #[test]
    fn excess_ranges_are_merged_if_adjacent_or_else_dropped() {
        let mut user = user(1);
        (0..2 * RANGES_MAX).for_each(|_| apply_leap(&mut user, Leap::recovery(0)));
        assert_eq!(user.queue.lost_seqs.len(), RANGES_MAX);
        assert_eq!(rank(&user.queue.lost_seqs, user.queue.next_seq), 1);
        for _ in 0..2 * RANGES_MAX {
            user.queue.next_seq += 1;
            apply_leap(&mut user, Leap::recovery(0));
        }
        assert_eq!(user.queue.lost_seqs.len(), RANGES_MAX);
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
            let is_foreign_seq =
                |seq| is_foreign(&history.queue.lost_seqs, history.queue.next_seq - 1, seq);
            assert!(
                ![0, 10, 11, 5_000, history.queue.next_seq - 1]
                    .into_iter()
                    .any(is_foreign_seq)
            );
            for sibling in histories[..index].iter().chain(&histories[index + 1..]) {
                assert!(
                    is_foreign_seq(sibling.queue.next_seq - 1)
                        && is_foreign_seq(sibling.queue.next_seq + 9)
                );
            }
        }
    }

    #[test]
    fn skipped_seqs_and_later_incarnations_count_as_lost() {
        let mut user = user(3);
        apply_leap(&mut user, Leap::recovery(0));
        let cursor = |incarnation, seq| Cursor { incarnation, seq };
        let end = cursor(1, user.queue.next_seq);
        let lost = [cursor(1, 3), cursor(1, LEAP_DISTANCE_MIN + 2), cursor(2, 1)];
        let not_lost = [cursor(1, 2), cursor(1, LEAP_DISTANCE_MIN + 3), cursor(0, 3)];
        assert!(
            lost.iter()
                .all(|cursor| is_lost(&user.queue.lost_seqs, end, *cursor))
        );
        assert!(
            !not_lost
                .iter()
                .any(|cursor| is_lost(&user.queue.lost_seqs, end, *cursor))
        );
    }
}
