//! The delivery status of a sender's messages, derived from receipts.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use roost_checker::history::{DeliveryStatus, MessageRef};
use roost_proto::v1::{Range, Receipt, Status};

/// Watermarks by recipient. Accounts exist for the whole run, so each queue has one incarnation.
#[derive(Clone, Debug, Default)]
pub(super) struct Watermarks(BTreeMap<String, PeerWatermarks>);

#[derive(Clone, Debug, Default)]
struct PeerWatermarks {
    delivered: Option<MessageRef>,
    read: Option<MessageRef>,
    /// Expired messages, as (incarnation, seq range) pairs. An expiry is reported before any
    /// watermark that covers it.
    expired: Vec<(u64, RangeInclusive<u64>)>,
}

impl Watermarks {
    /// Records a receipt. Returns false if its status is not valid in a receipt.
    pub(super) fn record(&mut self, receipt: &Receipt) -> bool {
        let peer = self.0.entry(receipt.peer.clone()).or_default();
        let up_to = Some(MessageRef {
            incarnation: receipt.incarnation,
            seq: receipt.up_to_seq,
        });
        let seqs = |range: &Range| (receipt.incarnation, range.first..=range.last);
        match receipt.status() {
            Status::Delivered => peer.delivered = peer.delivered.max(up_to),
            Status::Read => peer.read = peer.read.max(up_to),
            Status::Expired => peer.expired.extend(receipt.ranges.iter().map(seqs)),
            _ => return false,
        }
        true
    }

    /// Returns a message's delivery status according to these watermarks.
    pub(super) fn status(&self, to: &str, message_ref: MessageRef) -> Option<DeliveryStatus> {
        let peer = self.0.get(to)?;
        let covers = |watermark: Option<MessageRef>| {
            watermark.is_some_and(|watermark| {
                watermark.incarnation == message_ref.incarnation && watermark >= message_ref
            })
        };
        let contains = |(incarnation, seqs): &(u64, RangeInclusive<u64>)| {
            *incarnation == message_ref.incarnation && seqs.contains(&message_ref.seq)
        };
        if peer.expired.iter().any(contains) {
            Some(DeliveryStatus::Expired)
        } else if covers(peer.read) {
            Some(DeliveryStatus::Read)
        } else {
            covers(peer.delivered).then_some(DeliveryStatus::Delivered)
        }
    }
}
