//! The state of a sender's messages, according to receipts.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use roost_chaos_tests::history::{Place, Tick};
use roost_proto::v1::{Range, Receipt, Status};

/// Marks by recipient. Accounts exist for the whole run, so each queue has one incarnation.
#[derive(Clone, Debug, Default)]
pub(super) struct Marks(BTreeMap<String, OfPeer>);

#[derive(Clone, Debug, Default)]
struct OfPeer {
    delivered: Option<Place>,
    read: Option<Place>,
    /// Incarnation and seqs. The report of an expiry comes before a watermark that covers it.
    expired: Vec<(u64, RangeInclusive<u64>)>,
}

impl Marks {
    /// Adds a receipt. Returns false if its status does not belong in a receipt.
    pub(super) fn note(&mut self, receipt: &Receipt) -> bool {
        let peer = self.0.entry(receipt.peer.clone()).or_default();
        let place = Some(Place {
            incarnation: receipt.incarnation,
            seq: receipt.up_to_seq,
        });
        let seqs = |range: &Range| (receipt.incarnation, range.first..=range.last);
        match receipt.status() {
            Status::Delivered => peer.delivered = peer.delivered.max(place),
            Status::Read => peer.read = peer.read.max(place),
            Status::Expired => peer.expired.extend(receipt.ranges.iter().map(seqs)),
            _ => return false,
        }
        true
    }

    /// The tick of a message according to these marks.
    pub(super) fn tick(&self, to: &str, at: Place) -> Option<Tick> {
        let peer = self.0.get(to)?;
        let covers = |mark: Option<Place>| {
            mark.is_some_and(|mark| mark.incarnation == at.incarnation && mark >= at)
        };
        let names = |(incarnation, seqs): &(u64, RangeInclusive<u64>)| {
            *incarnation == at.incarnation && seqs.contains(&at.seq)
        };
        if peer.expired.iter().any(names) {
            Some(Tick::Expired)
        } else if covers(peer.read) {
            Some(Tick::Read)
        } else {
            covers(peer.delivered).then_some(Tick::Delivered)
        }
    }
}
