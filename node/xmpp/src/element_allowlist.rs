//! The elements that clients may send each other through the server. Only elements that speak for
//! the sender alone are allowed.
//!
//! All other elements are stripped, because the receiving client may trust them as coming from a
//! server or a room. Examples are a claim that a moderator removed a message, or that the message
//! was sent earlier or by someone else. A new element is therefore forwarded only once it is listed
//! here.

use roost_proto::content::is_emoji;

use crate::xml::Element;
use crate::{ns, xml};

/// Namespaces allowed in messages.
const MESSAGE_NAMESPACES: [&str; 34] = [
    // Links and files (XEP-0066, 0231, 0264, 0446, 0447, 0449).
    ns::OUT_OF_BAND,
    ns::FILE_SHARING,
    ns::FILE,
    ns::HASHES,
    ns::URL_DATA,
    "urn:xmpp:bob",
    "urn:xmpp:stickers:0",
    "urn:xmpp:thumbs:1",
    // References to earlier messages, and fallback text (XEP-0308, 0422, 0424, 0428, 0444, 0461).
    ns::CORRECTIONS,
    ns::FALLBACK,
    ns::REACTIONS,
    ns::REPLIES,
    ns::RETRACTIONS,
    "urn:xmpp:fasten:0",
    "urn:xmpp:message-retract:0",
    // Suggested quick responses, and the chosen one (XEP-0439).
    "urn:xmpp:tmp:quick-response",
    // Text presentation (XEP-0301, 0372, 0382, 0393, 0394).
    "urn:xmpp:markup:0",
    "urn:xmpp:reference:0",
    "urn:xmpp:rtt:0",
    "urn:xmpp:spoiler:0",
    "urn:xmpp:styling:0",
    // Encryption (XEP-0027, 0373, 0380, 0384).
    "eu.siacs.conversations.axolotl",
    "jabber:x:encrypted",
    SIGNED,
    "urn:xmpp:eme:0",
    "urn:xmpp:omemo:1",
    "urn:xmpp:omemo:2",
    "urn:xmpp:openpgp:0",
    // Calls (XEP-0167, 0353, 0482).
    ns::JINGLE_MESSAGE,
    JINGLE,
    "http://gultsch.de/xmpp/drafts/omemo/dlts-srtp-verification",
    CALL_INVITES,
    CALL_MESSAGE,
    "urn:xmpp:jingle:apps:rtp:1",
];

/// Namespaces allowed in presence stanzas: client capabilities and idle time (XEP-0027, 0115, 0172,
/// 0319, 0390).
const PRESENCE_NAMESPACES: [&str; 6] = [
    ns::CAPABILITIES,
    ns::HASHES,
    SIGNED,
    "http://jabber.org/protocol/nick",
    "urn:xmpp:caps",
    "urn:xmpp:idle:1",
];

/// Namespaces allowed in IQs between clients: calls, file transfers and client information
/// (XEP-0012, 0030, 0047, 0065, 0092, 0166, 0199, 0202, 0231).
const IQ_NAMESPACES: [&str; 10] = [
    JINGLE,
    ns::DISCO_INFO,
    ns::DISCO_ITEMS,
    ns::LAST_ACTIVITY,
    ns::PING,
    "http://jabber.org/protocol/bytestreams",
    "http://jabber.org/protocol/ibb",
    "jabber:iq:version",
    "urn:xmpp:bob",
    "urn:xmpp:time",
];

const CALL_INVITES: &str = "urn:xmpp:call-invites:0";
const CALL_MESSAGE: &str = "urn:xmpp:call-message:1";
const JINGLE: &str = "urn:xmpp:jingle:1";
const SIGNED: &str = "jabber:x:signed";

/// Whether an element is forwarded in messages. Its descendants are filtered in the same way.
pub(crate) fn is_allowed_in_message(element: &Element) -> bool {
    match element.namespace() {
        ns::CLIENT => ["body", "subject", "thread"].contains(&element.name()),
        ns::REACTIONS if element.name() == "reaction" => is_emoji(&element.text()),
        namespace => MESSAGE_NAMESPACES.contains(&namespace),
    }
}

/// Whether an element is forwarded in room messages. `subject` is excluded, because a subject
/// without a body would change the room's subject (XEP-0045, section 8.1).
pub(crate) fn is_allowed_in_room(element: &Element) -> bool {
    is_allowed_in_message(element) && !element.is(ns::CLIENT, "subject")
}

/// Whether an element proposes, answers or ends a call (XEP-0353 and 0482).
pub(crate) fn is_call_signal(element: &Element) -> bool {
    [ns::JINGLE_MESSAGE, CALL_INVITES, CALL_MESSAGE].contains(&element.namespace())
}

/// Whether an element is forwarded in presence stanzas.
pub(crate) fn is_allowed_in_presence(element: &Element) -> bool {
    PRESENCE_NAMESPACES.contains(&element.namespace())
}

/// Whether an element is forwarded in an IQ request or response between clients.
pub(crate) fn is_allowed_in_iq(element: &Element) -> bool {
    element.is(ns::CLIENT, "error") || IQ_NAMESPACES.contains(&element.namespace())
}

/// Serializes the allowed elements inside a wrapper element. Returns an empty string if there are
/// none.
pub(crate) fn pack<'e>(
    elements: impl Iterator<Item = &'e Element>,
    is_allowed: fn(&Element) -> bool,
) -> String {
    let mut wrapper = Element::new(ns::CLIENT, "payload").with_children(elements.cloned());
    wrapper.retain(is_allowed);
    let first = wrapper.children().next();
    first.map(|_| wrapper.to_xml()).unwrap_or_default()
}

/// Returns the allowed elements of a payload. The payload is untrusted, because its sender may have
/// used a native client.
pub(crate) fn unpack(
    payload: &str,
    is_allowed: fn(&Element) -> bool,
    bytes_max: usize,
) -> Vec<Element> {
    let Ok(mut payload) = xml::parse(payload, bytes_max) else {
        return Vec::new();
    };
    payload.retain(is_allowed);
    payload.children().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_xml(content: &str) -> String {
        let payload = format!("<payload xmlns='jabber:client'>{content}</payload>");
        let elements = unpack(&payload, is_allowed_in_message, 10_000);
        let mut text = String::new();
        for element in elements {
            element.write(ns::CLIENT, &mut text);
        }
        text
    }

    /// A group member cannot impersonate the room, and a user cannot impersonate the server. The
    /// test covers the elements that would allow impersonation, both at the top level and nested,
    /// as well as an unknown element.
    #[test]
    fn only_allowlisted_elements_pass() {
        let retract = "<retract xmlns='urn:xmpp:message-retract:1' id='1.2'/>";
        assert_eq!(filter_xml(retract), retract);
        let moderated = "<moderated xmlns='urn:xmpp:message-moderate:1'/>";
        let nested = retract.replace("/>", &format!(">{moderated}</retract>"));
        assert_eq!(filter_xml(&nested), retract);
        for forged_element in [
            moderated,
            "<sent xmlns='urn:xmpp:carbons:2'/>",
            "<result xmlns='urn:xmpp:mam:2'/>",
            "<delay xmlns='urn:xmpp:delay' stamp='1970-01-01T00:00:00Z'/>",
            "<stanza-id xmlns='urn:xmpp:sid:0' id='1.1' by='a@b'/>",
            "<displayed xmlns='urn:xmpp:chat-markers:0' id='a'/>",
            "<x xmlns='http://jabber.org/protocol/muc#user'><status code='104'/></x>",
            "<event xmlns='http://jabber.org/protocol/pubsub#event'/>",
            "<error type='cancel'/>",
            "<future xmlns='urn:xmpp:future:0'/>",
        ] {
            assert_eq!(filter_xml(forged_element), "", "{forged_element}");
        }
    }
}
