//! Translates between XMPP messages (RFC 6121, section 5) and envelopes. All functions are pure.
//!
//! A message with only plain text is sent as text, so that every client can read it. A message with
//! other content is sent as a `v1::Stanza` that contains all of its elements that are on the
//! [`element_allowlist`]. The server itself needs to understand only a few of those elements.

use std::time::{Duration, UNIX_EPOCH};

use prost::Message as _;
use roost_base::ids::MESSAGE_ID_BYTES_MAX;
use roost_client::{Cursor, Kind, message_text};
use roost_proto::content::{Body, Content};
use roost_proto::v1::{Envelope, Reference, Stanza};
use uuid::Uuid;

use crate::message_ids::format_stanza_id;
use crate::xml::Element;
use crate::{element_allowlist, ns, replies_and_edits};

/// Minimum length for a stanza id to be used as the message id. Shorter ids are often counters that
/// restart on each stream, so the cluster would treat the next stream's messages as duplicates.
const STANZA_ID_BYTES_MIN: usize = 16;

/// Messages older than this are delivered with their original send time (XEP-0203).
const DELAY_THRESHOLD: Duration = Duration::from_secs(10);

/// Placeholder for message text that was redacted before the client received it. The correction or
/// retraction that follows replaces the placeholder.
const REDACTED_TEXT: &str = "(this message was edited or deleted)";
const UNSUPPORTED_TEXT: &str = "(unsupported message)";

/// The meaning of a client's message stanza.
#[derive(Debug, PartialEq)]
pub(crate) enum ParsedMessage {
    /// A message to send to the other user.
    Message(Outgoing),
    /// The user has read the other user's messages up to the one with this id (XEP-0333).
    Displayed(String),
    /// The user started or stopped typing (XEP-0085).
    Typing(bool),
    /// Nothing to forward. An example is a receipt, because the server generates receipts itself.
    Ignored,
    /// A request or content that the server would have to drop entirely.
    Unsupported,
}

/// A message from a client.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Outgoing {
    /// The message's id within Roost.
    pub(crate) id: String,
    /// The client's id for the message.
    pub(crate) stanza_id: String,
    pub(crate) kind: Kind,
    pub(crate) body: Vec<u8>,
    pub(crate) relates_to: Option<Reference>,
    /// Whether the client requested a delivery receipt (XEP-0184).
    pub(crate) wants_receipt: bool,
    /// Whether the client requested a read marker (XEP-0333).
    pub(crate) wants_marker: bool,
    /// Whether the message proposes a call (XEP-0353).
    pub(crate) is_call: bool,
}

/// Parses a client's message. `relates_to` is the earlier message that it refers to, if that
/// message's ref is known.
pub(crate) fn parse(message: &Element, relates_to: Option<Reference>) -> ParsedMessage {
    let has_body = message.child(ns::CLIENT, "body").is_some();
    if let Some(displayed) = message
        .child(ns::MARKERS, "displayed")
        .filter(|_| !has_body)
    {
        let id = displayed.attribute("id").unwrap_or_default();
        return ParsedMessage::Displayed(id.to_owned());
    }
    let stanza_id = message.attribute("id").unwrap_or_default();
    let origin = message.child(ns::STANZA_IDS, "origin-id");
    let origin = origin.and_then(|origin| origin.attribute("id"));
    let id = message_id(origin, stanza_id);
    let (text, payload) = extract_content(message, relates_to.as_ref());
    if text.is_none() && payload.is_empty() {
        if !message.children().all(is_notification) {
            return ParsedMessage::Unsupported;
        }
        let mut states = message.children();
        let state = states.find(|state| state.namespace() == ns::CHAT_STATES);
        return state.map_or(ParsedMessage::Ignored, |state| {
            ParsedMessage::Typing(state.name() == "composing")
        });
    }
    let stanza = Stanza {
        text: text.unwrap_or_default(),
        id: if stanza_id == id {
            String::new()
        } else {
            stanza_id.to_owned()
        },
        r#type: match message.attribute("type").unwrap_or("normal") {
            "chat" | "groupchat" => String::new(),
            other => other.to_owned(),
        },
        payload,
        file: None,
    };
    let is_plain = stanza.payload.is_empty() && stanza.id.is_empty() && stanza.r#type.is_empty();
    let (kind, body) = if is_plain {
        (Kind::Text, stanza.text.into_bytes())
    } else {
        (Kind::Stanza, stanza.encode_to_vec())
    };
    ParsedMessage::Message(Outgoing {
        id,
        stanza_id: stanza_id.to_owned(),
        kind,
        body,
        relates_to,
        wants_receipt: message.child(ns::RECEIPTS, "request").is_some(),
        wants_marker: message.child(ns::MARKERS, "markable").is_some(),
        is_call: message.child(ns::JINGLE_MESSAGE, "propose").is_some(),
    })
}

/// Whether an element only reports the client's state or annotates its message, so that it asks for
/// nothing (XEP-0085, 0172, 0184, 0280, 0333, 0334 and 0359).
fn is_notification(element: &Element) -> bool {
    match element.namespace() {
        ns::CARBONS | ns::CHAT_STATES | ns::MARKERS | ns::RECEIPTS | ns::STANZA_IDS => true,
        "http://jabber.org/protocol/nick" | "urn:xmpp:hints" => true,
        // The mark of a private message.
        ns::MUC_USER => element.children().next().is_none(),
        _ => false,
    }
}

/// Chooses the message id: the origin id (XEP-0359) if there is one, otherwise a sufficiently long
/// stanza id, otherwise a new random id. A random id risks a duplicate, which is acceptable,
/// whereas a lost message is not.
fn message_id(origin: Option<&str>, stanza: &str) -> String {
    let is_valid = |id: &&str| (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len()) && !id.contains('\0');
    let long_id = Some(stanza).filter(|id| id.len() >= STANZA_ID_BYTES_MIN);
    let client_id = origin.filter(is_valid).or(long_id.filter(is_valid));
    client_id.map_or_else(|| Uuid::new_v4().to_string(), str::to_owned)
}

/// Returns the text for native clients and the elements to forward with it. The elements include
/// the body if it differs from that text.
fn extract_content(message: &Element, relates_to: Option<&Reference>) -> (Option<String>, String) {
    let native_text = replies_and_edits::native_text(message, relates_to);
    let body = message.child(ns::CLIENT, "body");
    let body = body.filter(|_| native_text.is_none());
    let other_elements = message.children();
    let other_elements =
        other_elements.filter(|element| !body.is_some_and(|body| std::ptr::eq(body, *element)));
    let payload = element_allowlist::pack(other_elements, element_allowlist::is_allowed_in_message);
    (native_text.or(body.map(Element::text)), payload)
}

/// Returns the displayable content of an envelope, or `None` for data and superseded edits.
fn decode_stanza(envelope: &Envelope) -> Option<Stanza> {
    let is_stanza = envelope.kind() == Kind::Stanza;
    let text_only = |text: &str| Stanza {
        text: text.to_owned(),
        ..Stanza::default()
    };
    match Content::of(envelope) {
        Content::Superseded => return None,
        Content::Post { body, .. } => match body {
            Body::Data if !is_stanza => return None,
            Body::Redacted => return Some(text_only(REDACTED_TEXT)),
            Body::Encrypted | Body::Unsupported => return Some(text_only(UNSUPPORTED_TEXT)),
            // The file has no link; see `to_link_message`.
            Body::File(_) => return Some(text_only(&message_text(envelope)?)),
            Body::Text(_) | Body::Custom(_) | Body::Data => {}
        },
        Content::Reaction { .. } | Content::Edit { .. } | Content::Deletion { .. } => {}
    }
    if is_stanza {
        Stanza::decode(envelope.body.clone()).ok()
    } else {
        Some(text_only(&message_text(envelope)?))
    }
}

/// Converts an envelope to a message stanza, or returns `None` if it has no displayable content.
/// `from` and `to` are JIDs. `bytes_max` limits the payload, which comes from another client.
pub(crate) fn from_envelope(
    envelope: &Envelope,
    from: &str,
    to: &str,
    bytes_max: usize,
) -> Option<Element> {
    let stanza = decode_stanza(envelope)?;
    let (kind, is_allowed): (_, fn(&Element) -> bool) = match &stanza.r#type[..] {
        _ if !envelope.group.is_empty() => ("groupchat", element_allowlist::is_allowed_in_room),
        "normal" => ("normal", element_allowlist::is_allowed_in_message),
        "headline" => ("headline", element_allowlist::is_allowed_in_message),
        _ => ("chat", element_allowlist::is_allowed_in_message),
    };
    let id = if stanza.id.is_empty() {
        &envelope.id
    } else {
        &stanza.id
    };
    let payload = element_allowlist::unpack(&stanza.payload, is_allowed, bytes_max);
    // A call continues between two devices, so its messages name the sender's (XEP-0353, section
    // 3). An occupant JID already has a resource.
    let from = if !from.contains('/') && payload.iter().any(element_allowlist::is_call_signal) {
        format!("{from}/{}", envelope.device)
    } else {
        from.to_owned()
    };
    let message = Element::new(ns::CLIENT, "message")
        .with("type", kind)
        .with("id", &**id)
        .with("from", from)
        .with("to", to);
    Some(message.with_children(replies_and_edits::merge_text(stanza.text, payload)))
}

/// Adds the elements that the client needs to order, mark and timestamp a message from its own
/// queue. `message` is the result of [`from_envelope`]. `cursor` is the message's position in the
/// queue or, for a group message, in the group.
pub(crate) fn with_delivery_metadata(
    message: Element,
    envelope: &Envelope,
    cursor: Cursor,
    now_ms: u64,
) -> Element {
    let owner = if envelope.group.is_empty() {
        "to"
    } else {
        "from"
    };
    let owner = message.attribute(owner).unwrap_or_default();
    let bare_jid = owner.split_once('/').map_or(owner, |(bare, _)| bare);
    let id = Element::new(ns::STANZA_IDS, "stanza-id")
        .with("by", bare_jid)
        .with("id", format_stanza_id(cursor));
    let markable = Element::new(ns::MARKERS, "markable");
    let is_delayed =
        now_ms.saturating_sub(envelope.sent_at_ms) > DELAY_THRESHOLD.as_millis() as u64;
    let extra = if is_delayed {
        delay_element(bare_jid, envelope.sent_at_ms)
    } else {
        // Clears the sender's typing indicator.
        Element::new(ns::CHAT_STATES, "active")
    };
    message.with_children([markable, id, extra])
}

/// Builds the carbon copy of a message sent by another of the user's devices (XEP-0280, section 7).
pub(crate) fn carbon(sent_stanza: Element, sent_at_ms: u64, own_jid: &str, to: &str) -> Element {
    let forwarded = Element::new(ns::FORWARD, "forwarded")
        .with_child(delay_element(own_jid, sent_at_ms))
        .with_child(sent_stanza);
    Element::new(ns::CLIENT, "message")
        .with("type", "chat")
        .with("from", own_jid)
        .with("to", to)
        .with_child(Element::new(ns::CARBONS, "sent").with_child(forwarded))
}

/// Builds the element that carries a message's send time (XEP-0203).
fn delay_element(by: &str, sent_at_ms: u64) -> Element {
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(sent_at_ms));
    let at = humantime::format_rfc3339_seconds(at.unwrap_or(UNIX_EPOCH));
    Element::new(ns::DELAY, "delay")
        .with("from", by)
        .with("stamp", at.to_string())
}

/// Builds the stanza that notifies the client that its message was delivered or read.
pub(crate) fn receipt(
    (namespace, name): (&'static str, &'static str),
    stanza_id: &str,
    (from, to): (&str, &str),
) -> Element {
    Element::new(ns::CLIENT, "message")
        .with("type", "chat")
        .with("id", Uuid::new_v4().to_string())
        .with("from", from)
        .with("to", to)
        .with_child(Element::new(namespace, name).with("id", stanza_id))
}

/// Builds the result for an IQ request (RFC 6120, section 8.2.3).
pub(crate) fn iq_result(request: &Element, to: &str, content: Option<Element>) -> Element {
    response_to(request, "iq", "result", to).with_children(content)
}

/// Builds an empty response that has the id of `stanza` and comes from the JID that `stanza` was
/// sent to.
fn response_to(stanza: &Element, name: &'static str, kind: &str, to: &str) -> Element {
    let mut response = Element::new(ns::CLIENT, name)
        .with("type", kind)
        .with("to", to);
    for (target, source) in [("id", "id"), ("from", "to")] {
        if let Some(value) = stanza.attribute(source) {
            response = response.with(target, value);
        }
    }
    response
}

/// Error condition for a topic whose options differ from those that the client expects (XEP-0060,
/// section 7.1.5).
pub(crate) const PRECONDITION_NOT_MET: &str = "precondition-not-met";

/// Builds the error response to a stanza (RFC 6120, section 8.3).
pub(crate) fn stanza_error(
    stanza: &Element,
    to: &str,
    condition: &'static str,
    text: Option<&str>,
) -> Element {
    let name = match stanza.name() {
        "iq" => "iq",
        "presence" => "presence",
        _ => "message",
    };
    let kind = match condition {
        "resource-constraint" | "remote-server-timeout" => "wait",
        "not-acceptable" | "bad-request" | "jid-malformed" => "modify",
        "forbidden" | "registration-required" => "auth",
        _ => "cancel",
    };
    let text = text.map(|text| Element::new(ns::STANZA_ERRORS, "text").with_text(text));
    let pubsub_condition =
        (condition == PRECONDITION_NOT_MET).then(|| Element::new(ns::PUBSUB_ERRORS, condition));
    let condition = match pubsub_condition {
        Some(_) => "conflict",
        None => condition,
    };
    let error = Element::new(ns::CLIENT, "error")
        .with("type", kind)
        .with_child(Element::new(ns::STANZA_ERRORS, condition))
        .with_children(text)
        .with_children(pubsub_condition);
    response_to(stanza, name, "error", to).with_child(error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    const ANN: &str = "+4915100000001@localhost";
    const BOB: &str = "+4915100000002@localhost/phone";

    fn outgoing(text: &str) -> Outgoing {
        match parse(&xml::parse(text, 10_000).unwrap(), None) {
            ParsedMessage::Message(outgoing) => outgoing,
            parsed => panic!("{parsed:?}"),
        }
    }

    fn envelope(outgoing: Outgoing) -> Envelope {
        Envelope {
            id: outgoing.id,
            kind: outgoing.kind.into(),
            body: outgoing.body.into(),
            ..Envelope::default()
        }
    }

    #[test]
    fn plain_message_is_sent_as_text() {
        let sent = outgoing(
            "<message xmlns='jabber:client' type='chat' to='x' \
             id='0123456789abcdef'><body>Hi</body><active \
             xmlns='http://jabber.org/protocol/chatstates'/><request \
             xmlns='urn:xmpp:receipts'/><origin-id xmlns='urn:xmpp:sid:0' \
             id='0123456789abcdef'/></message>",
        );
        assert_eq!((sent.kind, &*sent.body), (Kind::Text, &b"Hi"[..]));
        assert_eq!(sent.id, "0123456789abcdef");
        assert!(sent.wants_receipt && !sent.wants_marker);
    }

    #[test]
    fn forwards_allowlisted_elements() {
        let sent = outgoing(
            "<message xmlns='jabber:client' type='chat' id='7'><body>Look</body><body \
             xml:lang='de'>Schau</body><x \
             xmlns='jabber:x:oob'><url>https://a.example/b.jpg</url></x><received \
             xmlns='urn:xmpp:receipts' id='forged'/></message>",
        );
        assert_eq!(sent.kind, Kind::Stanza);
        let envelope = envelope(sent);
        assert_eq!(message_text(&envelope).as_deref(), Some("Look"));
        let message = from_envelope(&envelope, ANN, BOB, 10_000).unwrap();
        assert_eq!(message.attribute("id"), Some("7"));
        assert_ne!(envelope.id, "7");
        let names: Vec<&str> = message.children().map(Element::name).collect();
        assert_eq!(names, ["body", "x"]);
        let link = message.child("jabber:x:oob", "x").unwrap();
        assert!(link.child("jabber:x:oob", "url").is_some());
    }

    /// No client can impersonate the server, regardless of the protocol that it uses.
    #[test]
    fn drops_forged_payloads() {
        let forged = Stanza {
            text: "hi".to_owned(),
            payload: "<payload xmlns='jabber:client'><sent xmlns='urn:xmpp:carbons:2'/><x \
                 xmlns='jabber:x:oob'/></payload>"
                .to_owned(),
            ..Stanza::default()
        };
        let malformed = Stanza {
            payload: "</message><iq/>".to_owned(),
            ..forged.clone()
        };
        for (stanza, names) in [(forged, vec!["body", "x"]), (malformed, vec!["body"])] {
            let envelope = Envelope {
                kind: Kind::Stanza.into(),
                body: stanza.encode_to_vec().into(),
                ..Envelope::default()
            };
            let message = from_envelope(&envelope, ANN, BOB, 10_000).unwrap();
            assert_eq!(
                message.children().map(Element::name).collect::<Vec<_>>(),
                names
            );
        }
    }

    #[test]
    fn short_ids_are_not_used_for_dedup() {
        let sent = |text| outgoing(text).id;
        let short =
            "<message xmlns='jabber:client' type='chat' id='purple1'><body>a</body></message>";
        assert_ne!(sent(short), sent(short));
        let origin = "<message xmlns='jabber:client' type='chat' id='1'><body>a</body>\
                      <origin-id xmlns='urn:xmpp:sid:0' id='o1'/></message>";
        assert_eq!(sent(origin), "o1");
    }

    #[test]
    fn typing_receipts_and_markers_are_not_sent_as_messages() {
        let parsed = |content: &str| {
            let text = format!("<message xmlns='jabber:client' type='chat'>{content}</message>");
            parse(&xml::parse(&text, 1000).unwrap(), None)
        };
        let state = |name| {
            parsed(&format!(
                "<{name} xmlns='http://jabber.org/protocol/chatstates'/>"
            ))
        };
        assert_eq!(state("composing"), ParsedMessage::Typing(true));
        assert_eq!(state("paused"), ParsedMessage::Typing(false));
        assert_eq!(
            parsed("<received xmlns='urn:xmpp:receipts' id='a'/>"),
            ParsedMessage::Ignored
        );
        let displayed = parsed("<displayed xmlns='urn:xmpp:chat-markers:0' id='a'/>");
        assert_eq!(displayed, ParsedMessage::Displayed("a".to_owned()));
    }

    #[test]
    fn delayed_message_has_timestamp() {
        let envelope = Envelope {
            id: "m".to_owned(),
            kind: Kind::Text.into(),
            body: "Hi".into(),
            sent_at_ms: 1_000,
            ..Envelope::default()
        };
        let cursor = Cursor {
            incarnation: 1,
            seq: 2,
        };
        let message = from_envelope(&envelope, ANN, BOB, 1000).unwrap();
        let at = |now_ms| with_delivery_metadata(message.clone(), &envelope, cursor, now_ms);
        assert_eq!(at(2_000).child(ns::DELAY, "delay"), None);
        let delayed_message = at(60_000);
        let delay = delayed_message.child(ns::DELAY, "delay").unwrap();
        assert_eq!(delay.attribute("stamp"), Some("1970-01-01T00:00:01Z"));
        let id = delayed_message.child(ns::STANZA_IDS, "stanza-id").unwrap();
        assert_eq!(id.attribute("by"), Some("+4915100000002@localhost"));
    }
}
