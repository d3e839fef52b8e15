//! Incoming entries of the user's queue. Each is delivered once and in order, even if the server
//! resends it.

use std::collections::VecDeque;

use roost_api::v1;

use crate::message::{Cursor, Delivery, Incoming, LOST_RANGE_MIN};

/// Number of entries that the server may send beyond the window before the client considers it
/// faulty.
const SLACK_ENTRIES: usize = 64;

/// Maximum number of seq jumps that a client tracks. Recoveries and restores make seqs jump.
const JUMPS_MAX: usize = 16;

/// A rollback to an earlier cursor, because a restore discarded the entries after it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rewind {
    pub(crate) to: Cursor,
    /// The last seq of each discarded run of entries.
    discarded_run_ends: Vec<u64>,
}

impl Rewind {
    pub(crate) fn is_empty(&self) -> bool {
        self.discarded_run_ends.is_empty()
    }

    pub(crate) fn has_discarded(&self, cursor: Cursor) -> bool {
        let is_in_run = |last: &u64| {
            last.checked_sub(cursor.seq)
                .is_some_and(|distance| distance < LOST_RANGE_MIN)
        };
        cursor > self.to && self.discarded_run_ends.iter().any(is_in_run)
    }

    /// Maps a cursor in a discarded run to the rewind target. Other cursors are unchanged.
    pub(crate) fn map(&self, cursor: Cursor) -> Cursor {
        if self.has_discarded(cursor) {
            self.to
        } else {
            cursor
        }
    }
}

#[derive(Debug)]
pub(crate) struct Inbox {
    /// Highest cursor received.
    received: Option<Cursor>,
    /// The last seq before each jump, newest first.
    seqs_before_jumps: VecDeque<u64>,
    /// Entries that were received but not yet passed to the caller.
    buffered: VecDeque<Incoming>,
    buffered_max: usize,
}

impl Inbox {
    /// Creates an inbox that starts after `stored_cursor`, the last cursor that the caller has
    /// stored. `window`, in entries, determines the buffer limit.
    pub(crate) fn new(
        stored_cursor: Option<Cursor>,
        seqs_before_jumps: &[u64],
        window: usize,
    ) -> Self {
        Self {
            received: stored_cursor,
            seqs_before_jumps: seqs_before_jumps.iter().copied().take(JUMPS_MAX).collect(),
            buffered: VecDeque::new(),
            buffered_max: window.saturating_add(SLACK_ENTRIES).saturating_mul(2),
        }
    }

    /// Starts at the server's cursor for this device, unless the inbox already has a cursor.
    pub(crate) fn init_cursor(&mut self, cursor: Option<Cursor>) {
        self.received = self.received.or(cursor);
    }

    /// Clears the cursor after the server has rejected it, so that the server's cursor is used
    /// instead.
    pub(crate) fn reset(&mut self) {
        self.received = None;
    }

    /// Returns the value of `Attach.received_seqs`.
    pub(crate) fn received_seqs(&self) -> Vec<u64> {
        let newest = self.received.map(|cursor| cursor.seq).into_iter();
        newest
            .chain(self.seqs_before_jumps.iter().copied())
            .collect()
    }

    /// Resumes from `to`. `stored` is the last cursor that the caller acknowledged.
    pub(crate) fn rewind(&mut self, to: Cursor, stored: Option<Cursor>) -> Rewind {
        let discarded_run_ends = self.received_seqs();
        // Record the jump, because a later restore may bring the discarded entries back.
        self.record_jump(stored);
        self.received = Some(to);
        Rewind {
            to,
            discarded_run_ends,
        }
    }

    /// Buffers the entries of a frame.
    ///
    /// # Errors
    /// Returns the reason to reconnect, as a string, if the server sent more entries than the
    /// window allows.
    pub(crate) fn handle_entries(&mut self, frame: v1::Entries) -> Result<(), &'static str> {
        let incarnation = frame.incarnation;
        let own_ranges = frame.own;
        let mut skipped = frame.skipped.into_iter().peekable();
        for entry in frame.entries {
            while let Some(range) = skipped.next_if(|range| range.first < entry.seq) {
                self.push_skipped(incarnation, range, own_ranges.contains(&range));
            }
            // An application would act on server-side history as if it were new.
            if entry.seq <= frame.history_seq {
                let first = entry.seq;
                let last = entry.seq;
                self.push_skipped(incarnation, v1::Range { first, last }, true);
            } else {
                self.push_entry(incarnation, entry);
            }
        }
        for range in skipped {
            self.push_skipped(incarnation, range, own_ranges.contains(&range));
        }
        if self.buffered.len() > self.buffered_max {
            return Err("the server sent more entries than the window allows");
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<Incoming> {
        self.buffered.pop_front()
    }

    fn push_entry(&mut self, incarnation: u64, entry: v1::Entry) {
        if !self.is_new(incarnation, entry.seq) {
            return;
        }
        self.record_missing(incarnation, entry.seq);
        let entry = Delivery {
            incarnation,
            seq: entry.seq,
            envelope: entry.envelope.unwrap_or_default(),
        };
        self.push(match &entry.envelope {
            envelope if envelope.kind() == v1::Kind::Notice => Incoming::Notice(entry),
            envelope if !envelope.to.is_empty() => Incoming::Copy(entry),
            _ => Incoming::Delivery(entry),
        });
    }

    fn push_skipped(&mut self, incarnation: u64, range: v1::Range, own: bool) {
        let v1::Range { first, last } = range;
        if !self.is_new(incarnation, last) || first > last {
            return;
        }
        self.record_missing(incarnation, first);
        let first = first.max(self.next_seq(incarnation).unwrap_or(first));
        self.push(Incoming::Skipped {
            incarnation,
            first,
            last,
            own,
        });
    }

    fn is_new(&self, incarnation: u64, seq: u64) -> bool {
        self.received
            .is_none_or(|received| Cursor { incarnation, seq } > received)
    }

    /// Returns the next expected seq, or `None` in a new incarnation.
    fn next_seq(&self, incarnation: u64) -> Option<u64> {
        self.received
            .filter(|received| received.incarnation == incarnation)
            .map(|received| received.seq + 1)
    }

    fn record_missing(&mut self, incarnation: u64, seq: u64) {
        if let Some(first) = self.next_seq(incarnation)
            && first < seq
        {
            self.push(Incoming::Missing {
                incarnation,
                first,
                last: seq - 1,
            });
        }
    }

    fn push(&mut self, incoming: Incoming) {
        let cursor = incoming.cursor();
        self.record_jump(
            self.received
                .filter(|last| cursor.seq.abs_diff(last.seq) >= LOST_RANGE_MIN),
        );
        self.received = Some(cursor);
        self.buffered.push_back(incoming);
    }

    fn record_jump(&mut self, cursor_before_jump: Option<Cursor>) {
        if let Some(cursor_before_jump) = cursor_before_jump {
            self.seqs_before_jumps.push_front(cursor_before_jump.seq);
            self.seqs_before_jumps.truncate(JUMPS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(incarnation: u64, seqs: &[u64], skipped: &[(u64, u64)]) -> v1::Entries {
        v1::Entries {
            incarnation,
            entries: seqs
                .iter()
                .map(|seq| v1::Entry {
                    seq: *seq,
                    envelope: None,
                })
                .collect(),
            own: Vec::new(),
            are_gaps_short_lived: false,
            history_seq: 0,
            skipped: skipped
                .iter()
                .map(|(first, last)| v1::Range {
                    first: *first,
                    last: *last,
                })
                .collect(),
        }
    }

    /// Drains the inbox into a string such as `"3 c4 s5-6 o7-7 m8-8"`, which means: entry 3 was
    /// delivered, 4 is a copy, 5 to 6 were skipped, 7 was sent by this device, and 8 is missing.
    fn drain(inbox: &mut Inbox) -> String {
        let mut labels = Vec::new();
        while let Some(incoming) = inbox.pop() {
            labels.push(match incoming {
                Incoming::Delivery(delivery) => delivery.seq.to_string(),
                Incoming::Copy(copy) => format!("c{}", copy.seq),
                Incoming::Notice(notice) => format!("n{}", notice.seq),
                Incoming::Skipped {
                    first,
                    last,
                    own: true,
                    ..
                } => format!("o{first}-{last}"),
                Incoming::Skipped { first, last, .. } => format!("s{first}-{last}"),
                Incoming::Missing { first, last, .. } => format!("m{first}-{last}"),
            });
        }
        labels.join(" ")
    }

    fn cursor_at(incarnation: u64, seq: u64) -> Cursor {
        Cursor { incarnation, seq }
    }

    fn inbox(from: Cursor) -> Inbox {
        Inbox::new(Some(from), &[], 8)
    }

    #[test]
    fn drops_duplicate_entries() {
        let mut inbox = inbox(cursor_at(1, 2));
        for seqs in [&[1, 2, 3][..], &[2, 3, 4], &[3, 4]] {
            inbox
                .handle_entries(frame(1, seqs, &[]))
                .expect("the entries should fit in the window");
        }
        assert_eq!(drain(&mut inbox), "3 4");
    }

    #[test]
    fn skips_server_side_history() {
        let mut inbox = inbox(cursor_at(1, 2));
        let frame = v1::Entries {
            history_seq: 3,
            ..frame(1, &[3, 4], &[])
        };
        assert_eq!(inbox.handle_entries(frame), Ok(()));
        assert_eq!(drain(&mut inbox), "o3-3 4");
    }

    #[test]
    fn orders_and_clips_skipped_ranges() {
        let mut inbox = inbox(cursor_at(1, 2));
        inbox
            .handle_entries(frame(1, &[5, 8], &[(1, 4), (6, 7), (9, 9)]))
            .expect("the entries should fit in the window");
        assert_eq!(drain(&mut inbox), "s3-4 5 s6-7 8 s9-9");
    }

    /// Copies and notices must not be mistaken for incoming messages, and the device's own messages
    /// must not be mistaken for lost ones.
    #[test]
    fn distinguishes_copies_notices_and_own_messages() {
        let mut inbox = inbox(cursor_at(1, 2));
        let mut frame = frame(1, &[4, 5, 6], &[(3, 3), (7, 7)]);
        frame.own = vec![v1::Range { first: 3, last: 3 }];
        let envelopes = [
            v1::Envelope::default(),
            v1::Envelope {
                to: "bob".to_owned(),
                ..v1::Envelope::default()
            },
            v1::Envelope {
                kind: v1::Kind::Notice.into(),
                ..v1::Envelope::default()
            },
        ];
        for (entry, envelope) in frame.entries.iter_mut().zip(envelopes) {
            entry.envelope = Some(envelope);
        }
        inbox
            .handle_entries(frame)
            .expect("the entries should fit in the window");
        assert_eq!(drain(&mut inbox), "o3-3 4 c5 n6 s7-7");
    }

    #[test]
    fn reports_unexplained_gap() {
        let mut inbox = inbox(cursor_at(1, 2));
        inbox
            .handle_entries(frame(1, &[5], &[]))
            .expect("the entries should fit in the window");
        assert_eq!(drain(&mut inbox), "m3-4 5");
    }

    #[test]
    fn new_incarnation_restarts_seqs_and_drops_old_entries() {
        let mut inbox = inbox(cursor_at(1, 200));
        inbox
            .handle_entries(frame(2, &[7], &[]))
            .expect("the entries should fit in the window");
        inbox
            .handle_entries(frame(1, &[201], &[]))
            .expect("entries from an old incarnation should be dropped without an error");
        inbox
            .handle_entries(frame(2, &[8], &[]))
            .expect("the entries should fit in the window");
        assert_eq!(drain(&mut inbox), "7 8");
    }

    #[test]
    fn rewind_accepts_lower_seqs_and_remaps_discarded_cursors() {
        let first = 1 << 41;
        let second = 1 << 38;
        let mut inbox = inbox(cursor_at(1, 2));
        let receive = |inbox: &mut Inbox, seqs: &[u64], jump| {
            inbox
                .handle_entries(frame(1, seqs, &[(4, jump)]))
                .expect("the entries should fit in the window");
        };
        receive(&mut inbox, &[3, first + 1], first);
        assert_eq!(inbox.received_seqs(), [first + 1, 3]);
        drain(&mut inbox);

        let rewind = inbox.rewind(cursor_at(1, 3), Some(cursor_at(1, 2)));
        receive(&mut inbox, &[3, second + 1], second);
        assert_eq!(drain(&mut inbox), format!("s4-{second} {}", second + 1));
        let mapped_seqs =
            [2, first, first + 1, second + 1].map(|seq| rewind.map(cursor_at(1, seq)).seq);
        assert_eq!(mapped_seqs, [2, 3, 3, second + 1]);
    }

    #[test]
    fn rejects_window_overflow() {
        let mut inbox = inbox(cursor_at(1, 0));
        let seqs: Vec<u64> = (1..=1000).collect();
        assert!(inbox.handle_entries(frame(1, &seqs, &[])).is_err());
    }
}
