//! Tracks the stanzas and entries that a client has not acknowledged yet.
//!
//! Clients that support XEP-0198 acknowledge a stanza count. Other clients respond to a ping
//! (XEP-0199) sent after the messages. Either confirms that everything sent earlier has arrived.
//!
//! A resumable stream also retains the stanzas themselves, and resends them on the next connection.

use std::collections::VecDeque;

use roost_client::Cursor;

use crate::xml::Element;

/// Maximum size of the replay buffer. If a client leaves more than this unacknowledged, its stream
/// cannot be resumed.
const REPLAY_BYTES_MAX: usize = 1 << 20;

/// The server requests an ack when the replay buffer reaches this many stanzas or
/// `ACK_THRESHOLD_BYTES` bytes.
const ACK_THRESHOLD_STANZAS: usize = 32;
const ACK_THRESHOLD_BYTES: usize = REPLAY_BYTES_MAX / 4;

/// Counts stanzas and tracks which queue entries they carried.
#[derive(Debug, Default)]
pub(crate) struct Unacked {
    /// Number of stanzas sent on this stream.
    sent: u64,
    acked: u64,
    /// Number of stanzas sent before XEP-0198 was enabled.
    sent_before_enable: Option<u64>,
    /// Entries in queue order, each with the number of the stanza that carried it, or `None` until
    /// it is delivered.
    entries: VecDeque<(Option<u64>, Cursor)>,
    replay: Option<ReplayBuffer>,
}

/// The unacknowledged stanzas, each with its size.
#[derive(Debug, Default)]
struct ReplayBuffer {
    stanzas: VecDeque<(Element, usize)>,
    bytes: usize,
}

impl Unacked {
    /// Enables stanza counting (XEP-0198, section 3), and also resumption if `is_resumable` is set.
    pub(crate) fn enable(&mut self, is_resumable: bool) {
        self.sent_before_enable = Some(self.sent);
        self.replay = is_resumable.then(ReplayBuffer::default);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.sent_before_enable.is_some()
    }

    /// Whether all unacknowledged stanzas can be resent.
    pub(crate) fn can_resume(&self) -> bool {
        self.replay.is_some()
    }

    /// Records that a stanza was sent.
    pub(crate) fn sent(&mut self, stanza: Element) {
        self.sent += 1;
        if let Some(replay) = &mut self.replay {
            let bytes = stanza.memory_size();
            replay.bytes += bytes;
            replay.stanzas.push_back((stanza, bytes));
            if replay.bytes > REPLAY_BYTES_MAX {
                self.replay = None;
            }
        }
    }

    /// Returns the unacknowledged stanzas to resend on resumption.
    pub(crate) fn replay(&self) -> impl Iterator<Item = &Element> {
        let replay = self.replay.iter().flat_map(|replay| &replay.stanzas);
        replay.map(|(stanza, _)| stanza)
    }

    /// Returns the number of the last stanza sent.
    pub(crate) fn last_sent(&self) -> u64 {
        self.sent
    }

    /// Returns the number of the last acknowledged stanza.
    pub(crate) fn acked(&self) -> u64 {
        self.acked
    }

    /// Records an entry received from the queue. Its delivery may be deferred, in which case later
    /// entries cannot be acknowledged until it is.
    pub(crate) fn record_entry(&mut self, cursor: Cursor) {
        self.entries.push_back((None, cursor));
    }

    /// Records that the entry has been fully delivered as of the last stanza sent. An entry that is
    /// hidden from the client does not produce a stanza, so its ack depends only on earlier
    /// entries.
    pub(crate) fn record_delivered(&mut self, cursor: Cursor, has_stanza: bool) {
        let search_result = self
            .entries
            .binary_search_by_key(&cursor, |(_, position)| *position);
        if let Some((stanza_number, _)) = search_result
            .ok()
            .and_then(|position| self.entries.get_mut(position))
        {
            *stanza_number = Some(if has_stanza { self.sent } else { 0 });
        }
    }

    /// Whether the server should request an acknowledgment.
    pub(crate) fn should_request_ack(&self) -> bool {
        let is_above_threshold = |replay: &ReplayBuffer| {
            replay.stanzas.len() >= ACK_THRESHOLD_STANZAS || replay.bytes >= ACK_THRESHOLD_BYTES
        };
        let is_unacked = |stanza: u64| stanza > self.acked;
        let mut entries = self.entries.iter();
        entries.any(|(stanza, _)| stanza.is_some_and(is_unacked))
            || self.replay.as_ref().is_some_and(is_above_threshold)
    }

    /// Records that the client has stored the stanzas up to this number. Returns the cursor up to
    /// which its queue is now acknowledged.
    pub(crate) fn ack(&mut self, up_to: u64) -> Option<Cursor> {
        self.acked = self.acked.max(up_to.min(self.sent));
        if let Some(replay) = &mut self.replay {
            let unacked = self.sent - self.acked;
            while replay.stanzas.len() as u64 > unacked {
                let bytes = replay.stanzas.pop_front().map_or(0, |(_, bytes)| bytes);
                replay.bytes -= bytes;
            }
        }
        let mut acked_cursor = None;
        while let Some((_, cursor)) = self
            .entries
            .pop_front_if(|(stanza, _)| stanza.is_some_and(|stanza| stanza <= self.acked))
        {
            acked_cursor = Some(cursor);
        }
        acked_cursor
    }

    /// Like [`Unacked::ack`], but takes an XEP-0198 count, which wraps around at 2^32.
    ///
    /// # Errors
    /// Fails if stream management is not enabled, or if the client has counted more stanzas than
    /// were sent.
    pub(crate) fn ack_count(&mut self, count: u32) -> Result<Option<Cursor>, ()> {
        let sent_before_enable = self.sent_before_enable.ok_or(())?;
        let previous_count = self.acked.saturating_sub(sent_before_enable);
        let delta = count.wrapping_sub(previous_count as u32);
        let up_to = sent_before_enable + previous_count + u64::from(delta);
        if up_to <= self.sent {
            Ok(self.ack(up_to))
        } else {
            Err(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursor(seq: u64) -> Cursor {
        Cursor {
            incarnation: 1,
            seq,
        }
    }

    /// Records an entry that is delivered immediately.
    fn deliver_entry(unacked: &mut Unacked, seq: u64) {
        unacked.record_entry(cursor(seq));
        unacked.record_delivered(cursor(seq), true);
    }

    fn stanza(number: u64) -> Element {
        Element::new("jabber:client", "message").with("id", number.to_string())
    }

    #[test]
    fn count_acknowledges_preceding_entries() {
        let mut unacked = Unacked::default();
        assert_eq!(
            unacked.ack_count(0),
            Err(()),
            "stream management is not enabled"
        );
        unacked.sent(stanza(0));
        unacked.enable(true);
        for seq in 1..=3 {
            unacked.sent(stanza(seq));
            deliver_entry(&mut unacked, seq);
        }
        assert_eq!(unacked.ack_count(0), Ok(None));
        assert!(unacked.replay().eq([&stanza(1), &stanza(2), &stanza(3)]));
        assert_eq!(unacked.ack_count(2), Ok(Some(cursor(2))));
        assert!(unacked.replay().eq([&stanza(3)]));
        assert_eq!(unacked.ack_count(4), Err(()));
        assert_eq!(unacked.ack_count(3), Ok(Some(cursor(3))));
        assert!(!unacked.should_request_ack());
    }

    #[test]
    fn replay_buffer_overflow_disables_resumption() {
        let mut unacked = Unacked::default();
        unacked.enable(true);
        for seq in 1.. {
            unacked.sent(stanza(seq).with_text("x".repeat(64 << 10)));
            if !unacked.can_resume() {
                assert_eq!(seq, 16);
                break;
            }
        }
        assert_eq!(unacked.replay().count(), 0);
        assert_eq!(unacked.ack_count(16), Ok(None));
    }

    #[test]
    fn entry_without_stanza_waits_only_for_earlier_entries() {
        let mut unacked = Unacked::default();
        unacked.sent(stanza(1));
        deliver_entry(&mut unacked, 1);
        unacked.record_entry(cursor(2));
        unacked.record_delivered(cursor(2), false);
        assert_eq!(unacked.ack(0), None);
        assert_eq!(unacked.ack(1), Some(cursor(2)));
        // A presence stanza, which does not belong to any entry.
        unacked.sent(stanza(2));
        unacked.record_entry(cursor(3));
        unacked.record_delivered(cursor(3), false);
        assert!(
            !unacked.should_request_ack(),
            "the client has nothing to acknowledge"
        );
        assert_eq!(unacked.ack(0), Some(cursor(3)));
    }

    /// A deferred entry is not lost when the client acknowledges later ones.
    #[test]
    fn undelivered_entry_blocks_later_acks() {
        let mut unacked = Unacked::default();
        unacked.record_entry(cursor(1));
        unacked.sent(stanza(1));
        deliver_entry(&mut unacked, 2);
        assert!(unacked.should_request_ack());
        assert_eq!(unacked.ack(1), None);
        assert!(
            !unacked.should_request_ack(),
            "the client has already responded"
        );
        unacked.sent(stanza(2));
        unacked.record_delivered(cursor(1), true);
        assert_eq!(unacked.ack(2), Some(cursor(2)));
    }

    #[test]
    fn count_wraps_around() {
        let mut unacked = Unacked {
            sent: u64::from(u32::MAX) + 3,
            acked: u64::from(u32::MAX),
            sent_before_enable: Some(0),
            entries: [(Some(u64::from(u32::MAX) + 2), cursor(7))].into(),
            replay: None,
        };
        assert_eq!(unacked.ack_count(1), Ok(Some(cursor(7))));
        assert_eq!(unacked.ack_count(3), Err(()));
    }
}
