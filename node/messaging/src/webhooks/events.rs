//! The JSON form of webhook events: receipts, departures from groups, and reports.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use ring::digest::{SHA256, digest};
use roost_base::app_id_mapping::address;
use roost_proto::v1::service_event::Event;
use roost_proto::v1::{Envelope, Kind, Notice, Range, Receipt, Report, notice};
use serde_json::{Value, json};

/// Returns the name of the ordered stream that an event belongs to, which is scheduled like a chat.
/// Each reporter has their own, so that a report that crashes the backend blocks no one else.
pub(super) fn stream(envelope: &Envelope) -> Option<String> {
    Some(match decode(envelope)? {
        Event::Receipt(_) | Event::MemberLeft(_) => "#events".to_owned(),
        Event::Report(report) => format!("#reports of {}", report.reporter),
    })
}

/// Formats an event. Returns `None` for any other entry.
pub(super) fn to_json(envelope: &Envelope) -> Option<Value> {
    let mut json = match decode(envelope)? {
        Event::Receipt(receipt) => receipt_json(&receipt),
        Event::Report(report) => report_json(&report),
        Event::MemberLeft(left) => json!({
            "type": "member_left",
            "chat": address(&left.group),
            "user": address(&left.user),
            "by": address(&left.by),
        }),
    };
    // The id depends only on the content, so a report that its client retried keeps its id.
    json["id"] = hex::encode(&digest(&SHA256, &envelope.body).as_ref()[..16]).into();
    json["at_ms"] = envelope.sent_at_ms.into();
    Some(json)
}

fn decode(envelope: &Envelope) -> Option<Event> {
    // Clients cannot send this kind, so they cannot forge events.
    if envelope.kind() != Kind::Notice {
        return None;
    }
    match Notice::decode(envelope.body.clone()).ok()?.notice? {
        notice::Notice::ServiceEvent(event) => event.event,
        _ => None,
    }
}

fn receipt_json(receipt: &Receipt) -> Value {
    let status = receipt.status().as_str_name().trim_start_matches("STATUS_");
    let range_json = |range: Range| json!({"first": range.first, "last": range.last});
    let seqs: Vec<_> = covered_seqs(receipt).into_iter().map(range_json).collect();
    json!({"type": status.to_lowercase(), "chat": address(&receipt.peer), "seqs": seqs})
}

/// Returns a receipt's exact ranges, or everything up to its watermark that was not lost.
fn covered_seqs(receipt: &Receipt) -> Vec<Range> {
    let (mut ranges, mut first) = (receipt.ranges.clone(), 1);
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

fn report_json(report: &Report) -> Value {
    let mut json = json!({
        "type": "report",
        "by": address(&report.reporter),
        "user": address(&report.user),
        "reason": report.reason,
    });
    if let Some(message) = &report.message {
        let chat = if message.group.is_empty() {
            &report.user
        } else {
            &message.group
        };
        json["unverified_message"] = json!({
            "chat": address(chat),
            "seq": message.seq,
            "text": message.text,
            "file_name": message.file_name,
            "thumbnail": STANDARD.encode(&message.thumbnail),
        });
    }
    json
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
