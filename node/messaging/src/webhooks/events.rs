//! The JSON form of webhook events: receipts, departures from groups, and reports.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use ring::digest::{SHA256, digest};
use roost_base::app_id_mapping::address;
use roost_proto::v1::service_event::Event as StoredEvent;
use roost_proto::v1::{Envelope, Kind, Notice, Range, Receipt, Report, Status, notice};
use serde::Serialize;
use utoipa::ToSchema;

/// Something that has happened to the service account's messages, groups or users.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Event {
    Receipt(ReceiptEvent),
    MemberLeft(MemberLeftEvent),
    Report(ReportEvent),
}

/// A new status of the service account's own messages.
#[derive(Serialize, ToSchema)]
pub(super) struct ReceiptEvent {
    /// Stable across redeliveries.
    id: String,
    r#type: ReceiptType,
    at_ms: u64,
    chat: String,
    /// Inclusive ranges. They never apply to a message that has expired.
    seqs: Vec<SeqRange>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ReceiptType {
    Delivered,
    Read,
    Expired,
}

#[derive(Serialize, ToSchema)]
struct SeqRange {
    first: u64,
    last: u64,
}

/// A member of a group that this service account created has left, or was removed or erased.
#[derive(Serialize, ToSchema)]
pub(super) struct MemberLeftEvent {
    /// Stable across redeliveries.
    id: String,
    r#type: MemberLeftType,
    at_ms: u64,
    chat: String,
    user: String,
    /// The service account for a removal or ban, and otherwise the user.
    by: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum MemberLeftType {
    MemberLeft,
}

/// A user's complaint about a person or a message.
#[derive(Serialize, ToSchema)]
pub(super) struct ReportEvent {
    /// Stable across redeliveries.
    id: String,
    r#type: ReportType,
    at_ms: u64,
    /// The reporter, which is the only verified field.
    by: String,
    user: String,
    reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    unverified_message: Option<ReportedMessage>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ReportType {
    Report,
}

/// Supplied by the reporter, who can forge all of it.
#[derive(Serialize, ToSchema)]
struct ReportedMessage {
    chat: String,
    seq: u64,
    text: String,
    file_name: String,
    /// A base64-encoded JPEG, or empty.
    thumbnail: String,
}

/// Returns the name of the ordered stream that an event belongs to, which is scheduled like a chat.
/// Each reporter has their own, so that a report that crashes the backend blocks no one else.
pub(super) fn stream(envelope: &Envelope) -> Option<String> {
    Some(match decode(envelope)? {
        StoredEvent::Receipt(_) | StoredEvent::MemberLeft(_) => "#events".to_owned(),
        StoredEvent::Report(report) => format!("#reports of {}", report.reporter),
    })
}

impl Event {
    /// Returns the event in an entry, or `None` for any other entry.
    pub(super) fn of(envelope: &Envelope) -> Option<Self> {
        let event = decode(envelope)?;
        // The id depends only on the content, so a report that its client retried keeps its id.
        let id = hex::encode(&digest(&SHA256, &envelope.body).as_ref()[..16]);
        let at_ms = envelope.sent_at_ms;
        Some(match event {
            StoredEvent::Receipt(receipt) => Self::Receipt(ReceiptEvent {
                id,
                r#type: match receipt.status() {
                    Status::Delivered => ReceiptType::Delivered,
                    Status::Read => ReceiptType::Read,
                    Status::Expired => ReceiptType::Expired,
                    Status::Unspecified | Status::Accepted | Status::Rejected => return None,
                },
                at_ms,
                chat: address(&receipt.peer),
                seqs: covered_seqs(&receipt)
                    .into_iter()
                    .map(|Range { first, last }| SeqRange { first, last })
                    .collect(),
            }),
            StoredEvent::MemberLeft(left) => Self::MemberLeft(MemberLeftEvent {
                id,
                r#type: MemberLeftType::MemberLeft,
                at_ms,
                chat: address(&left.group),
                user: address(&left.user),
                by: address(&left.by),
            }),
            StoredEvent::Report(report) => Self::Report(ReportEvent {
                id,
                r#type: ReportType::Report,
                at_ms,
                by: address(&report.reporter),
                user: address(&report.user),
                unverified_message: reported_message(&report),
                reason: report.reason,
            }),
        })
    }
}

fn decode(envelope: &Envelope) -> Option<StoredEvent> {
    // Clients cannot send this kind, so they cannot forge events.
    if envelope.kind() != Kind::Notice {
        return None;
    }
    match Notice::decode(envelope.body.clone()).ok()?.notice? {
        notice::Notice::ServiceEvent(event) => event.event,
        _ => None,
    }
}

/// Returns a receipt's exact ranges, or everything up to its watermark that was not lost.
fn covered_seqs(receipt: &Receipt) -> Vec<Range> {
    let mut ranges = receipt.ranges.clone();
    let mut first = 1;
    for lost in &receipt.lost {
        ranges.push(Range {
            first,
            last: lost.first.saturating_sub(1),
        });
        first = lost.last.saturating_add(1);
    }
    ranges.push(Range {
        first,
        last: receipt.up_to_seq,
    });
    ranges.retain(|range| range.first <= range.last);
    ranges
}

fn reported_message(report: &Report) -> Option<ReportedMessage> {
    let message = report.message.as_ref()?;
    let chat = if message.group.is_empty() {
        &report.user
    } else {
        &message.group
    };
    Some(ReportedMessage {
        chat: address(chat),
        // The reporter chooses it, and many clients cannot parse a larger number.
        seq: message.seq.min(i64::MAX.cast_unsigned()),
        text: message.text.clone(),
        file_name: message.file_name.clone(),
        thumbnail: STANDARD.encode(&message.thumbnail),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_does_not_cover_lost_messages() {
        let range = |first, last| Range { first, last };
        let receipt = Receipt {
            up_to_seq: 30,
            lost: vec![range(1, 9), range(12, 20)],
            ..Receipt::default()
        };
        assert_eq!(covered_seqs(&receipt), [range(10, 11), range(21, 30)]);
    }
}
