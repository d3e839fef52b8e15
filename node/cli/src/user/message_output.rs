//! Output of `send` and `listen`, in human-readable and JSON form. Scripts rely on the JSON fields.

use std::io::IsTerminal as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_client::content::{Body, Content};
use roost_client::{
    Cursor, Delivery, Envelope, Kind, LOST_RANGE_MIN, Receipt, Relation, SendResult, Status,
    message_text,
};
use serde::Serialize;
use serde_json::{Value, json};

/// Width of a progress bar in cells.
const BAR_CELLS: u64 = 30;

/// Terminal progress bar for a file transfer.
pub(crate) struct Progress {
    label: &'static str,
    is_enabled: bool,
}

impl Progress {
    pub(crate) fn new(label: &'static str) -> Self {
        let is_enabled = std::io::stderr().is_terminal();
        Self { label, is_enabled }
    }

    pub(crate) fn update(&self, done: u64, total: u64) {
        if self.is_enabled {
            let end = if done == total { "\n" } else { "" };
            let filled = (done * BAR_CELLS / total.max(1)) as usize;
            let bar = "#".repeat(filled) + &"-".repeat(BAR_CELLS as usize - filled);
            eprint!(
                "\r{} [{bar}] {} %{end}",
                self.label,
                done * 100 / total.max(1)
            );
        }
    }
}

/// The result of sending one message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct SendOutput {
    pub(crate) id: String,
    pub(crate) to: String,
    /// One of `accepted`, `delivered`, `read`, `expired` and `rejected`, or `unknown` if no
    /// response arrived in time.
    pub(crate) status: &'static str,
    pub(crate) seq: Option<u64>,
    /// Reason the message did not reach the requested status: a protocol error code, or
    /// `TIMED_OUT`.
    pub(crate) code: Option<String>,
    pub(crate) retryable: bool,
}

/// Possible reasons why queue entries were skipped.
const SKIPPED_REASON: &str =
    "expired, sent by this device, or received by another device and evicted from a full queue";

/// Status of a message that got no response.
pub(crate) const UNKNOWN: &str = "unknown";

/// Error code for a client-side timeout. Not part of the protocol.
pub(crate) const TIMED_OUT: &str = "TIMED_OUT";

impl SendOutput {
    pub(crate) fn from_response(response: &SendResult) -> Self {
        Self {
            id: response.id.clone(),
            to: response.to.clone(),
            status: status_name(response.status),
            seq: response.message_ref.map(|message_ref| message_ref.seq),
            code: response
                .error
                .as_ref()
                .map(|rejection| rejection.code.as_str_name().to_owned()),
            retryable: response
                .error
                .as_ref()
                .is_some_and(|rejection| rejection.retryable),
        }
    }

    pub(crate) fn unknown(id: &str, to: &str, code: &str, retryable: bool) -> Self {
        Self {
            id: id.to_owned(),
            to: to.to_owned(),
            status: UNKNOWN,
            seq: None,
            code: Some(code.to_owned()),
            retryable,
        }
    }

    pub(crate) fn to_line(&self, as_json: bool) -> String {
        if as_json {
            return to_json(self);
        }
        let mut line = format!("{} {}", self.id, self.status);
        if let Some(seq) = self.seq {
            line += &format!(" seq {seq}");
        }
        if let Some(code) = &self.code {
            let retry_hint = if self.retryable { ", try again" } else { "" };
            line += &format!(" ({code}{retry_hint})");
        }
        line
    }
}

/// Formats a message to the user or a group, or a copy of a message sent by another of the user's
/// devices. Copies include the recipient.
///
/// The leading number identifies the message for `roost send --reply` and similar options. In a
/// group, it is the same for all members.
pub(crate) fn format_delivery(delivery: &Delivery, as_json: bool) -> String {
    let envelope = &delivery.envelope;
    if !as_json {
        let seq = envelope.message_ref.unwrap_or_default().seq;
        let body = format_body(envelope);
        let to = if envelope.to.is_empty() {
            &envelope.group
        } else {
            &envelope.to
        };
        let to = match &to[..] {
            "" => String::new(),
            to => format!(" -> {}", sanitize(to)),
        };
        return format!(
            "{seq} {}/{}{to}: {body}",
            sanitize(&envelope.from),
            envelope.device
        );
    }
    let content = Content::of(envelope);
    let mut fields = json!({
        "seq": delivery.seq,
        "id": envelope.id,
        "from": envelope.from,
        "device": envelope.device,
        "kind": match envelope.kind() {
            Kind::Notice => "notice",
            _ if content == Content::UNSUPPORTED => "unsupported",
            Kind::Data => "data",
            Kind::Stanza => "stanza",
            Kind::File => "file",
            Kind::Custom => "custom",
            Kind::Encrypted => "encrypted",
            Kind::Text | Kind::Unspecified => "text",
        },
        "sent_at_ms": envelope.sent_at_ms,
        "accepted_ms": envelope.accepted_ms,
    });
    if !envelope.to.is_empty() {
        fields["to"] = envelope.to.clone().into();
    }
    if !envelope.group.is_empty() {
        fields["group"] = envelope.group.clone().into();
    }
    if let Some(message_ref) = envelope.message_ref {
        fields["message_ref"] = message_ref.seq.into();
    }
    if let Some((relation, target)) = content.relation() {
        fields["relates_to"] = json!({
            "relation": relation_name(relation),
            "author": target.author,
            "seq": target.message_ref.seq,
        });
    }
    if let Content::Post {
        body: Body::Custom(custom),
        ..
    } = content
    {
        fields["custom"] = json!({"type": custom.r#type, "payload": custom.payload});
    }
    if envelope.is_redacted {
        fields["is_redacted"] = true.into();
    }
    match message_text(envelope) {
        Some(text) => fields["body"] = text.into(),
        None => fields["body_base64"] = STANDARD.encode(&envelope.body).into(),
    }
    fields.to_string()
}

/// Formats a message body for display.
pub(crate) fn format_body(envelope: &Envelope) -> String {
    let content = Content::of(envelope);
    let text = match message_text(envelope) {
        _ if envelope.is_redacted => "(edited or deleted)".to_owned(),
        _ if envelope.kind() == Kind::Encrypted => "(encrypted for another device)".to_owned(),
        Some(text) => sanitize(&text),
        None if content == Content::UNSUPPORTED => "(unsupported message)".to_owned(),
        None => format!("({} bytes)", envelope.body.len()),
    };
    match content.relation() {
        Some((relation, target)) => {
            let seq = target.message_ref.seq;
            format!("({} of {seq}) {text}", relation_name(relation))
        }
        None => text,
    }
}

fn relation_name(relation: Relation) -> &'static str {
    match relation {
        Relation::Reply => "reply",
        Relation::Reaction => "reaction",
        Relation::Edit => "edit",
        Relation::Deletion => "deletion",
        Relation::Unspecified => "unknown",
    }
}

/// Formats an account notice for display.
pub(crate) fn format_notice(notice: &Delivery) -> String {
    sanitize(&roost_client::notice_text(&notice.envelope))
}

/// Formats a receipt as one line. In JSON, the `receipt` field distinguishes it from an entry.
pub(crate) fn format_receipt(receipt: &Receipt, as_json: bool) -> String {
    let pairs = |ranges: &[(u64, u64)]| -> Vec<Value> {
        let ranges = ranges.iter();
        ranges.map(|(first, last)| json!([first, last])).collect()
    };
    let exact_ranges = pairs(&receipt.ranges);
    if as_json {
        return json!({
            "receipt": status_name(receipt.status),
            "peer": receipt.peer,
            "incarnation": receipt.incarnation,
            "up_to_seq": receipt.up_to_seq,
            "exactly": exact_ranges,
            "lost": pairs(&receipt.lost),
        })
        .to_string();
    }
    let range_text = match receipt.status {
        _ if receipt.up_to_seq == 0 => exact_ranges.iter().map(ToString::to_string).collect(),
        _ => format!("up to {}", receipt.up_to_seq),
    };
    format!(
        "* {} {}: {range_text}",
        sanitize(&receipt.peer),
        status_name(receipt.status)
    )
}

/// Formats a range of entries that this device will not receive.
pub(crate) fn format_skipped(first: u64, end: Cursor) -> String {
    if end.seq - first < LOST_RANGE_MIN {
        format_range(SKIPPED_REASON, first, end)
    } else {
        "the server lost data; some messages may be missing".to_owned()
    }
}

/// Formats a labeled range of seqs that has no messages to print.
pub(crate) fn format_range(label: &str, first: u64, end: Cursor) -> String {
    match end.seq {
        last if last == first => format!("{label}: {first}"),
        last => format!("{label}: {first} to {last}"),
    }
}

pub(crate) fn status_name(status: Status) -> &'static str {
    match status {
        Status::Accepted => "accepted",
        Status::Delivered => "delivered",
        Status::Read => "read",
        Status::Expired => "expired",
        Status::Rejected => "rejected",
        Status::Unspecified => UNKNOWN,
    }
}

pub(crate) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value)
        .unwrap_or_else(|error| json!({ "error": error.to_string() }).to_string())
}

/// Replaces control characters, so that text from other users cannot inject terminal escape
/// sequences or forge output lines.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars()
        .map(|c| match c {
            '\t' => c,
            c if c.is_control() => char::REPLACEMENT_CHARACTER,
            c => c,
        })
        .collect()
}

/// Formats a count followed by a regular noun, such as "1 file" or "2 files".
pub(crate) fn format_count(count: u64, noun: &str) -> String {
    let suffix = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

/// Formats a timestamp in milliseconds since the Unix epoch as RFC 3339.
pub(crate) fn format_time(time_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(time_ms);
    humantime::format_rfc3339_seconds(time).to_string()
}
