//! The numbers that a recovery has skipped ([`renumber`](super::renumber)).
//!
//! A place in a queue or a group that lies in `User.lost` was never given, or was given to a message that only lost disks had. Code that
//! counts messages by their seqs calls [`rank`] and [`at`], so that a skipped range counts as nothing.

use roost_proto::storage::{Applied, User};
use roost_proto::v1::{Cursor, Range};

/// How far numbers continue ahead after a recovery. No shard gives so many between its last surviving state and its loss.
pub const AHEAD: u64 = 1 << 32;

/// The same for the devices of an account. Their numbers are shorter.
const DEVICES_AHEAD: u32 = 1 << 16;

/// The most leaps for which the numbers of devices have room.
pub const LEAPS_MAX: u32 = u32::MAX / DEVICES_AHEAD - 1;

/// Ranges that a user keeps. Beyond it the oldest is forgotten: then a watermark covers also the messages that were lost there.
const RANGES_MAX: usize = 16;

/// Lets the numbers of a user or a group continue ahead.
pub(super) fn skip(user: &mut User, leaps: u32) {
    let ahead = u64::from(leaps) * AHEAD;
    let (first, last) = (user.next_seq, user.next_seq + ahead - 1);
    let marks = [
        &mut user.done_seq,
        &mut user.trimmed_seq,
        &mut user.delivered_seq,
        &mut user.told_seq,
    ];
    // What is complete up to the end of the queue stays so.
    for mark in marks.into_iter().filter(|mark| **mark == first - 1) {
        *mark = last;
    }
    match user.lost.last_mut() {
        Some(range) if range.last + 1 == first => range.last = last,
        _ => user.lost.push(Range { first, last }),
    }
    if user.lost.len() > RANGES_MAX {
        user.lost.remove(0);
    }
    user.next_seq = last + 1;
    let devices = DEVICES_AHEAD.saturating_mul(leaps);
    user.next_device = user.next_device.saturating_add(devices);
    // Of two gaps among the receipts only the later one is kept. Up to the earlier one, all receipts count as missing.
    user.forgotten_revision = user.forgotten_revision.max(user.lost_revision);
    user.next_revision += ahead;
    user.lost_revision = user.next_revision - 1;
}

/// No account or group that was created before the last recovery had a higher first number.
pub(super) fn first_number(sums: &Applied) -> u64 {
    u64::from(sums.leaps) * AHEAD
}

/// As [`first_number`], for the devices of an account.
pub(super) fn first_device(sums: &Applied) -> u32 {
    sums.leaps.saturating_mul(DEVICES_AHEAD)
}

/// Whether a place was lost: no message is there now, or will be.
pub(super) fn contains(user: &User, place: Cursor) -> bool {
    let is_skipped = |range: &Range| (range.first..=range.last).contains(&place.seq);
    if place.incarnation == user.incarnation {
        user.lost.iter().any(is_skipped)
    } else {
        // The account had been created again after the state that is left.
        place.incarnation > user.incarnation
    }
}

/// How many of the seqs up to this one were not skipped.
pub(super) fn rank(user: &User, seq: u64) -> u64 {
    let lost = user.lost.iter().filter(|range| range.first <= seq);
    seq - lost
        .map(|range| range.last.min(seq) - range.first + 1)
        .sum::<u64>()
}

/// The seq of this rank.
pub(super) fn at(user: &User, rank: u64) -> u64 {
    user.lost.iter().fold(rank, |seq, range| {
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
    fn skipped_seqs_have_no_rank() {
        let mut user = user(4);
        skip(&mut user, 1);
        let first = AHEAD + 4;
        assert_eq!(user.next_seq, first);
        user.next_seq += 2;
        skip(&mut user, 1);
        let second = first + 2 + AHEAD;
        let seqs = [1, 2, 3, first, first + 1, second, second + 1];
        for (before, seq) in seqs.into_iter().enumerate() {
            let count = before as u64 + 1;
            assert_eq!((rank(&user, seq), at(&user, count)), (count, seq));
        }
        assert_eq!([4, first - 1].map(|seq| rank(&user, seq)), [3, 3]);
    }

    /// A shard that is recovered again and again without traffic keeps one range.
    #[test]
    fn adjacent_ranges_are_one_and_old_ranges_are_forgotten() {
        let mut user = user(1);
        (0..3).for_each(|_| skip(&mut user, 1));
        assert_eq!(
            user.lost,
            [Range {
                first: 1,
                last: 3 * AHEAD
            }]
        );
        for _ in 0..2 * RANGES_MAX {
            user.next_seq += 1;
            skip(&mut user, 1);
        }
        assert_eq!(user.lost.len(), RANGES_MAX);
    }

    #[test]
    fn a_place_of_a_later_account_is_lost() {
        let mut user = user(3);
        skip(&mut user, 1);
        let place = |incarnation, seq| Cursor { incarnation, seq };
        let lost = [place(1, 3), place(1, AHEAD + 2), place(2, 1)];
        let not_lost = [place(1, 2), place(1, AHEAD + 3), place(0, 3)];
        assert!(lost.iter().all(|place| contains(&user, *place)));
        assert!(!not_lost.iter().any(|place| contains(&user, *place)));
    }
}
