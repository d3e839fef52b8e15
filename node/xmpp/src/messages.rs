//! Translates between the messages of XMPP (RFC 6121, section 5) and envelopes. Pure functions.
//!
//! A plain text travels as text, so that every client can read it. A message with other content travels as a [`v1::Stanza`],
//! with all elements that are [`allowlist`]: this server needs to understand only a few of them.

use std::time::{Duration, UNIX_EPOCH};

use prost::Message as _;
use roost_base::types::MESSAGE_ID_BYTES_MAX;
use roost_client::{Cursor, Kind, text_of};
use roost_proto::v1::{Envelope, Reference, Relation, Stanza};
use uuid::Uuid;

use crate::message_ids::place_id;
use crate::xml::Element;
use crate::{allowlist, ns, relations};

/// The shortest stanza id that is used as a message's id. Shorter ones are often counters that begin again on each stream, and
/// the cluster would take the next stream's messages for repetitions.
const ID_BYTES_MIN: usize = 16;

/// Age from which a message tells when it was sent (XEP-0203).
const DELAYED: Duration = Duration::from_secs(10);

/// Stands for a text that was withdrawn before the client had it, until the correction or retraction replaces it.
const WITHDRAWN: &str = "(this message was edited or deleted)";

/// What a client's message asks for.
#[derive(Debug, PartialEq)]
pub(crate) enum Said {
    /// Send this to the other user.
    Message(Outgoing),
    /// The user has read the other user's messages up to the one with this id (XEP-0333).
    Displayed(String),
    /// The user writes a message, or has stopped (XEP-0085).
    Typing(bool),
    /// Nothing for others, such as a receipt, which the server makes itself.
    Nothing,
}

/// A message from a client.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Outgoing {
    /// The message's id within Roost.
    pub(crate) id: String,
    /// The id that the client knows the message by.
    pub(crate) stanza_id: String,
    pub(crate) kind: Kind,
    pub(crate) body: Vec<u8>,
    pub(crate) about: Option<Reference>,
    /// The client wants to know when it is delivered (XEP-0184).
    pub(crate) wants_receipt: bool,
    /// The client wants to know when it is read (XEP-0333).
    pub(crate) wants_marker: bool,
    /// The client calls (XEP-0353).
    pub(crate) is_call: bool,
}

/// Reads a client's message. `about` is the earlier message that it names, if the place of that one is known.
pub(crate) fn read(message: &Element, about: Option<Reference>) -> Said {
    if let Some(displayed) = message.child(ns::MARKERS, "displayed") {
        let id = displayed.attribute("id").unwrap_or_default();
        return Said::Displayed(id.to_owned());
    }
    let stanza_id = message.attribute("id").unwrap_or_default();
    let origin = message.child(ns::IDS, "origin-id");
    let origin = origin.and_then(|origin| origin.attribute("id"));
    let id = message_id(origin, stanza_id);
    let (text, payload) = content(message, about.as_ref());
    if text.is_none() && payload.is_empty() {
        let mut states = message.children();
        let state = states.find(|state| state.namespace() == ns::CHAT_STATES);
        return state.map_or(Said::Nothing, |state| {
            Said::Typing(state.name() == "composing")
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
    Said::Message(Outgoing {
        id,
        stanza_id: stanza_id.to_owned(),
        kind,
        body,
        about,
        wants_receipt: message.child(ns::RECEIPTS, "request").is_some(),
        wants_marker: message.child(ns::MARKERS, "markable").is_some(),
        is_call: message.child(ns::CALLS, "propose").is_some(),
    })
}

/// The origin id (XEP-0359), or a long stanza id, or a new id: a message may come twice, but never not at all.
fn message_id(origin: Option<&str>, stanza: &str) -> String {
    let fits = |id: &&str| (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len()) && !id.contains('\0');
    let long = Some(stanza).filter(|id| id.len() >= ID_BYTES_MIN);
    let known = origin.filter(fits).or(long.filter(fits));
    known.map_or_else(|| Uuid::new_v4().to_string(), str::to_owned)
}

/// The text for native clients, and the elements that travel with it. The body is one of them if it is not that text.
fn content(message: &Element, about: Option<&Reference>) -> (Option<String>, String) {
    let native = relations::native_text(message, about);
    let body = message.child(ns::CLIENT, "body");
    let body = body.filter(|_| native.is_none());
    let others = message.children();
    let others = others.filter(|element| !body.is_some_and(|body| std::ptr::eq(body, *element)));
    let payload = allowlist::pack(others, allowlist::in_message);
    (native.or(body.map(Element::text)), payload)
}

/// What an envelope has for people. `None` for data, for kinds that this node does not know, and for an edit that a later one replaces.
fn stanza_of(envelope: &Envelope) -> Option<Stanza> {
    let relation = envelope.relates_to.as_deref().map(Reference::relation);
    let text = match (envelope.kind(), envelope.is_redacted) {
        (Kind::Data | Kind::Notice | Kind::Unspecified, _) => return None,
        (_, true) => match relation {
            Some(Relation::Reaction | Relation::Edit | Relation::Deletion) => return None,
            _ => WITHDRAWN.into(),
        },
        (Kind::Stanza, _) => return Stanza::decode(envelope.body.clone()).ok(),
        (Kind::Text, _) => String::from_utf8_lossy(&envelope.body),
        (Kind::File, _) => text_of(envelope)?,
    };
    Some(Stanza {
        text: text.into_owned(),
        ..Stanza::default()
    })
}

/// An envelope as a message to a client; `None` if it has nothing for people. `from` and `to` are addresses. `bytes_max` bounds what
/// other clients may have sent.
pub(crate) fn message(
    envelope: &Envelope,
    from: &str,
    to: &str,
    bytes_max: usize,
) -> Option<Element> {
    let stanza = stanza_of(envelope)?;
    let (kind, is_harmless): (_, fn(&Element) -> bool) = match &stanza.r#type[..] {
        _ if !envelope.group.is_empty() => ("groupchat", allowlist::in_room),
        "normal" => ("normal", allowlist::in_message),
        "headline" => ("headline", allowlist::in_message),
        _ => ("chat", allowlist::in_message),
    };
    let id = if stanza.id.is_empty() {
        &envelope.id
    } else {
        &stanza.id
    };
    let message = Element::new(ns::CLIENT, "message")
        .with("type", kind)
        .with("id", &**id)
        .with("from", from)
        .with("to", to);
    let payload = allowlist::unpack(&stanza.payload, is_harmless, bytes_max);
    let has_text = !stanza.text.is_empty() && !relations::replaces_text(&payload);
    let body = has_text.then(|| Element::new(ns::CLIENT, "body").saying(stanza.text));
    Some(message.holding_all(body).holding_all(payload))
}

/// Adds what the client needs to order, mark and date a [`message`] of its own queue. `cursor` is the place in the queue, or for a
/// message to a group the place there.
pub(crate) fn delivered(
    message: Element,
    envelope: &Envelope,
    cursor: Cursor,
    now_ms: u64,
) -> Element {
    let holder = if envelope.group.is_empty() {
        "to"
    } else {
        "from"
    };
    let holder = message.attribute(holder).unwrap_or_default();
    let own = holder.split_once('/').map_or(holder, |(bare, _)| bare);
    let id = Element::new(ns::IDS, "stanza-id")
        .with("by", own)
        .with("id", place_id(cursor));
    let markable = Element::new(ns::MARKERS, "markable");
    let is_late = now_ms.saturating_sub(envelope.sent_at_ms) > DELAYED.as_millis() as u64;
    let more = if is_late {
        delay(own, envelope.sent_at_ms)
    } else {
        // The sender no longer writes this message.
        Element::new(ns::CHAT_STATES, "active")
    };
    message.holding_all([markable, id, more])
}

/// The copy of a message that another device of the user has sent (XEP-0280, section 7).
pub(crate) fn carbon(sent: Element, sent_at_ms: u64, own: &str, to: &str) -> Element {
    let forwarded = Element::new(ns::FORWARD, "forwarded")
        .holding(delay(own, sent_at_ms))
        .holding(sent);
    Element::new(ns::CLIENT, "message")
        .with("type", "chat")
        .with("from", own)
        .with("to", to)
        .holding(Element::new(ns::CARBONS, "sent").holding(forwarded))
}

/// When a message was sent (XEP-0203).
fn delay(by: &str, sent_at_ms: u64) -> Element {
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(sent_at_ms));
    let at = humantime::format_rfc3339_seconds(at.unwrap_or(UNIX_EPOCH));
    Element::new(ns::DELAY, "delay")
        .with("from", by)
        .with("stamp", at.to_string())
}

/// Tells the client that its message was delivered or read.
pub(crate) fn tick(
    (namespace, name): (&'static str, &'static str),
    stanza_id: &str,
    (from, to): (&str, &str),
) -> Element {
    Element::new(ns::CLIENT, "message")
        .with("type", "chat")
        .with("id", Uuid::new_v4().to_string())
        .with("from", from)
        .with("to", to)
        .holding(Element::new(namespace, name).with("id", stanza_id))
}

/// Answers a question (RFC 6120, section 8.2.3).
pub(crate) fn answer(question: &Element, to: &str, content: Option<Element>) -> Element {
    in_return(question, "iq", "result", to).holding_all(content)
}

/// An empty stanza with the id of `stanza`, from the address that `stanza` was sent to.
fn in_return(stanza: &Element, name: &'static str, kind: &str, to: &str) -> Element {
    let mut response = Element::new(ns::CLIENT, name)
        .with("type", kind)
        .with("to", to);
    for (known, given) in [("id", "id"), ("from", "to")] {
        if let Some(value) = stanza.attribute(given) {
            response = response.with(known, value);
        }
    }
    response
}

/// The condition for a topic that has other options than the client expects (XEP-0060, section 7.1.5).
pub(crate) const PRECONDITION: &str = "precondition-not-met";

/// Tells the client that a stanza has failed (RFC 6120, section 8.3).
pub(crate) fn failed(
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
        "not-acceptable" | "bad-request" => "modify",
        _ => "cancel",
    };
    let text = text.map(|text| Element::new(ns::STANZA_ERRORS, "text").saying(text));
    let special = (condition == PRECONDITION).then(|| Element::new(ns::PUBSUB_ERRORS, condition));
    let condition = match special {
        Some(_) => "conflict",
        None => condition,
    };
    let error = Element::new(ns::CLIENT, "error")
        .with("type", kind)
        .holding(Element::new(ns::STANZA_ERRORS, condition))
        .holding_all(text)
        .holding_all(special);
    in_return(stanza, name, "error", to).holding(error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    const ANN: &str = "+4915100000001@localhost";
    const BOB: &str = "+4915100000002@localhost/phone";

    fn outgoing(text: &str) -> Outgoing {
        match read(&xml::parse(text, 10_000).unwrap(), None) {
            Said::Message(outgoing) => outgoing,
            said => panic!("{said:?}"),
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
    fn a_plain_text_is_readable_for_every_client() {
        let sent = outgoing(
            "<message xmlns='jabber:client' type='chat' to='x' id='0123456789abcdef'><body>Hi</body>\
             <active xmlns='http://jabber.org/protocol/chatstates'/><request xmlns='urn:xmpp:receipts'/>\
             <origin-id xmlns='urn:xmpp:sid:0' id='0123456789abcdef'/></message>",
        );
        assert_eq!((sent.kind, &*sent.body), (Kind::Text, &b"Hi"[..]));
        assert_eq!(sent.id, "0123456789abcdef");
        assert!(sent.wants_receipt && !sent.wants_marker);
    }

    #[test]
    fn unknown_harmless_elements_of_a_message_are_passed_on() {
        let sent = outgoing(
            "<message xmlns='jabber:client' type='chat' id='7'><body>Look</body><body xml:lang='de'>Schau</body>\
             <x xmlns='jabber:x:oob'><url>https://a.example/b.jpg</url></x>\
             <received xmlns='urn:xmpp:receipts' id='forged'/></message>",
        );
        assert_eq!(sent.kind, Kind::Stanza);
        let envelope = envelope(sent);
        assert_eq!(text_of(&envelope).as_deref(), Some("Look"));
        let came = message(&envelope, ANN, BOB, 10_000).unwrap();
        assert_eq!(came.attribute("id"), Some("7"));
        assert_ne!(envelope.id, "7");
        let names: Vec<&str> = came.children().map(Element::name).collect();
        assert_eq!(names, ["body", "body", "x"]);
        let link = came.child("jabber:x:oob", "x").unwrap();
        assert!(link.child("jabber:x:oob", "url").is_some());
    }

    /// Goal: a client of any protocol cannot pretend to be the server.
    #[test]
    fn forged_payloads_are_not_passed_on() {
        let forged = Stanza {
            text: "hi".to_owned(),
            payload: "<payload xmlns='jabber:client'><sent xmlns='urn:xmpp:carbons:2'/><x xmlns='jabber:x:oob'/></payload>".to_owned(),
            ..Stanza::default()
        };
        let broken = Stanza {
            payload: "</message><iq/>".to_owned(),
            ..forged.clone()
        };
        for (stanza, names) in [(forged, vec!["body", "x"]), (broken, vec!["body"])] {
            let envelope = Envelope {
                kind: Kind::Stanza.into(),
                body: stanza.encode_to_vec().into(),
                ..Envelope::default()
            };
            let came = message(&envelope, ANN, BOB, 10_000).unwrap();
            assert_eq!(
                came.children().map(Element::name).collect::<Vec<_>>(),
                names
            );
        }
    }

    #[test]
    fn short_ids_are_not_taken_for_repetitions() {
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
        let said = |content: &str| {
            let text = format!("<message xmlns='jabber:client' type='chat'>{content}</message>");
            read(&xml::parse(&text, 1000).unwrap(), None)
        };
        let state = |name| {
            said(&format!(
                "<{name} xmlns='http://jabber.org/protocol/chatstates'/>"
            ))
        };
        assert_eq!(state("composing"), Said::Typing(true));
        assert_eq!(state("paused"), Said::Typing(false));
        assert_eq!(
            said("<received xmlns='urn:xmpp:receipts' id='a'/>"),
            Said::Nothing
        );
        let displayed = said("<displayed xmlns='urn:xmpp:chat-markers:0' id='a'/>");
        assert_eq!(displayed, Said::Displayed("a".to_owned()));
    }

    #[test]
    fn a_late_message_says_when_it_was_sent() {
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
        let came = message(&envelope, ANN, BOB, 1000).unwrap();
        let at = |now_ms| delivered(came.clone(), &envelope, cursor, now_ms);
        assert_eq!(at(2_000).child(ns::DELAY, "delay"), None);
        let late = at(60_000);
        let delay = late.child(ns::DELAY, "delay").unwrap();
        assert_eq!(delay.attribute("stamp"), Some("1970-01-01T00:00:01Z"));
        let id = late.child(ns::IDS, "stanza-id").unwrap();
        assert_eq!(id.attribute("by"), Some("+4915100000002@localhost"));
    }
}
