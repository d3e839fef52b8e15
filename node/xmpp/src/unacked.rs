//! What a client has not acknowledged yet.
//!
//! Clients with XEP-0198 acknowledge a number of stanzas. Others answer a ping (XEP-0199) that follows the messages. Both say
//! that everything before it has arrived.
//!
//! For a stream that can be resumed, the stanzas themselves are kept, too, and are sent again on the next connection.

use std::collections::VecDeque;

use roost_client::Cursor;

use crate::xml::Element;

/// Bytes of the stanzas that are kept. If a client leaves more unacknowledged, its stream cannot be resumed.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The client is asked to acknowledge what it has when so many stanzas are kept, or so many bytes.
const KEPT_LONG: usize = 32;
const KEPT_BYTES_LONG: usize = KEPT_BYTES_MAX / 4;

/// Counts stanzas, and knows which entries of the queue they held.
#[derive(Debug, Default)]
pub(crate) struct Unacked {
    /// Stanzas sent on this stream.
    sent: u64,
    acked: u64,
    /// The stanzas that were sent before XEP-0198 was turned on.
    uncounted: Option<u64>,
    /// Entries in the order of the queue, each with the number of the stanza that held it; `None` while it waits.
    entries: VecDeque<(Option<u64>, Cursor)>,
    kept: Option<Kept>,
}

/// The unacknowledged stanzas, each with its size.
#[derive(Debug, Default)]
struct Kept {
    stanzas: VecDeque<(Element, usize)>,
    bytes: usize,
}

impl Unacked {
    /// From now on the client counts stanzas (XEP-0198, section 3), and can resume the stream if `keeps`.
    pub(crate) fn enable(&mut self, keeps: bool) {
        self.uncounted = Some(self.sent);
        self.kept = keeps.then(Kept::default);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.uncounted.is_some()
    }

    /// Whether the client can get all unacknowledged stanzas again.
    pub(crate) fn can_resume(&self) -> bool {
        self.kept.is_some()
    }

    /// A stanza was sent.
    pub(crate) fn sent(&mut self, stanza: Element) {
        self.sent += 1;
        if let Some(kept) = &mut self.kept {
            let bytes = stanza.bytes();
            kept.bytes += bytes;
            kept.stanzas.push_back((stanza, bytes));
            if kept.bytes > KEPT_BYTES_MAX {
                self.kept = None;
            }
        }
    }

    /// The stanzas that the client has not acknowledged, for a stream that is resumed.
    pub(crate) fn kept(&self) -> impl Iterator<Item = &Element> {
        let kept = self.kept.iter().flat_map(|kept| &kept.stanzas);
        kept.map(|(stanza, _)| stanza)
    }

    /// The number of the last stanza.
    pub(crate) fn last(&self) -> u64 {
        self.sent
    }

    /// The number of the last acknowledged stanza.
    pub(crate) fn acked(&self) -> u64 {
        self.acked
    }

    /// An entry has come from the queue. It may wait, and those behind it are acknowledged after it.
    pub(crate) fn entry(&mut self, cursor: Cursor) {
        self.entries.push_back((None, cursor));
    }

    /// The last stanza was the last one of the entry. An entry that the client does not see has none, and waits only for those
    /// before it.
    pub(crate) fn delivered(&mut self, cursor: Cursor, has_stanza: bool) {
        let found = self.entries.binary_search_by_key(&cursor, |(_, at)| *at);
        if let Some((stanza, _)) = found.ok().and_then(|at| self.entries.get_mut(at)) {
            *stanza = Some(if has_stanza { self.sent } else { 0 });
        }
    }

    /// Whether the client should acknowledge what it has.
    pub(crate) fn is_due(&self) -> bool {
        let is_long =
            |kept: &Kept| kept.stanzas.len() >= KEPT_LONG || kept.bytes >= KEPT_BYTES_LONG;
        let is_open = |stanza: u64| stanza > self.acked;
        let mut entries = self.entries.iter();
        entries.any(|(stanza, _)| stanza.is_some_and(is_open))
            || self.kept.as_ref().is_some_and(is_long)
    }

    /// The client has stored the stanzas up to this number. Returns how far its queue is acknowledged.
    pub(crate) fn ack(&mut self, up_to: u64) -> Option<Cursor> {
        self.acked = self.acked.max(up_to.min(self.sent));
        if let Some(kept) = &mut self.kept {
            let unacked = self.sent - self.acked;
            while kept.stanzas.len() as u64 > unacked {
                let bytes = kept.stanzas.pop_front().map_or(0, |(_, bytes)| bytes);
                kept.bytes -= bytes;
            }
        }
        let mut reached = None;
        while let Some((_, cursor)) = self
            .entries
            .pop_front_if(|(stanza, _)| stanza.is_some_and(|stanza| stanza <= self.acked))
        {
            reached = Some(cursor);
        }
        reached
    }

    /// As [`Unacked::ack`], for a count of XEP-0198, which begins again at 0 after 2^32 stanzas.
    ///
    /// # Errors
    /// When the client has counted more stanzas than were sent.
    pub(crate) fn ack_count(&mut self, count: u32) -> Result<Option<Cursor>, ()> {
        let uncounted = self.uncounted.ok_or(())?;
        let before = self.acked.saturating_sub(uncounted);
        let newer = count.wrapping_sub(before as u32);
        let up_to = uncounted + before + u64::from(newer);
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

    fn at(seq: u64) -> Cursor {
        Cursor {
            incarnation: 1,
            seq,
        }
    }

    /// An entry that is delivered as soon as it has come.
    fn entry(unacked: &mut Unacked, seq: u64) {
        unacked.entry(at(seq));
        unacked.delivered(at(seq), true);
    }

    fn stanza(number: u64) -> Element {
        Element::new("jabber:client", "message").with("id", number.to_string())
    }

    #[test]
    fn a_count_acknowledges_the_entries_before_it() {
        let mut unacked = Unacked::default();
        assert_eq!(unacked.ack_count(0), Err(()), "not turned on");
        unacked.sent(stanza(0));
        unacked.enable(true);
        for seq in 1..=3 {
            unacked.sent(stanza(seq));
            entry(&mut unacked, seq);
        }
        assert_eq!(unacked.ack_count(0), Ok(None));
        assert!(unacked.kept().eq([&stanza(1), &stanza(2), &stanza(3)]));
        assert_eq!(unacked.ack_count(2), Ok(Some(at(2))));
        assert!(unacked.kept().eq([&stanza(3)]));
        assert_eq!(unacked.ack_count(4), Err(()));
        assert_eq!(unacked.ack_count(3), Ok(Some(at(3))));
        assert!(!unacked.is_due());
    }

    #[test]
    fn a_client_that_acknowledges_nothing_cannot_resume() {
        let mut unacked = Unacked::default();
        unacked.enable(true);
        for seq in 1.. {
            unacked.sent(stanza(seq).saying("x".repeat(64 << 10)));
            if !unacked.can_resume() {
                assert_eq!(seq, 16);
                break;
            }
        }
        assert_eq!(unacked.kept().count(), 0);
        assert_eq!(unacked.ack_count(16), Ok(None));
    }

    #[test]
    fn an_entry_without_stanza_waits_only_for_those_before_it() {
        let mut unacked = Unacked::default();
        unacked.sent(stanza(1));
        entry(&mut unacked, 1);
        unacked.entry(at(2));
        unacked.delivered(at(2), false);
        assert_eq!(unacked.ack(0), None);
        assert_eq!(unacked.ack(1), Some(at(2)));
        // A presence, which no entry needs.
        unacked.sent(stanza(2));
        unacked.entry(at(3));
        unacked.delivered(at(3), false);
        assert!(!unacked.is_due(), "the client has nothing to acknowledge");
        assert_eq!(unacked.ack(0), Some(at(3)));
    }

    /// Goal: an entry that waits for its turn is not lost when the client acknowledges later ones.
    #[test]
    fn an_undelivered_entry_holds_back_later_acknowledgements() {
        let mut unacked = Unacked::default();
        unacked.entry(at(1));
        unacked.sent(stanza(1));
        entry(&mut unacked, 2);
        assert!(unacked.is_due());
        assert_eq!(unacked.ack(1), None);
        assert!(!unacked.is_due(), "the client has answered");
        unacked.sent(stanza(2));
        unacked.delivered(at(1), true);
        assert_eq!(unacked.ack(2), Some(at(2)));
    }

    #[test]
    fn a_count_may_wrap() {
        let mut unacked = Unacked {
            sent: u64::from(u32::MAX) + 3,
            acked: u64::from(u32::MAX),
            uncounted: Some(0),
            entries: [(Some(u64::from(u32::MAX) + 2), at(7))].into(),
            kept: None,
        };
        assert_eq!(unacked.ack_count(1), Ok(Some(at(7))));
        assert_eq!(unacked.ack_count(3), Err(()));
    }
}
