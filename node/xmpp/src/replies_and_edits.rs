//! Translates between [`Reference`] and the XMPP elements that refer to an earlier message: replies
//! (XEP-0461), reactions (XEP-0444), corrections (XEP-0308), retractions (XEP-0424) and moderated
//! retractions (XEP-0425). All functions are pure.
//!
//! An XMPP client's original elements are sent alongside the reference, so other XMPP clients
//! receive them too, as far as they agree with the message's [`Content`]. If the earlier message is
//! unknown (see [`message_ids`](crate::message_ids)), the recipient gets fallback text that
//! describes what happened.

use roost_proto::content::Content;
use roost_proto::v1::{Envelope, Reference, Relation};

use crate::message_ids::RelatedMessage;
use crate::ns;
use crate::xml::Element;

/// The XMPP element for each relation. The first match wins, because a corrected reply contains two
/// of these elements.
const RELATION_ELEMENTS: [(Relation, &str, &str); 4] = [
    (Relation::Deletion, ns::RETRACTIONS, "retract"),
    (Relation::Reaction, ns::REACTIONS, "reactions"),
    (Relation::Edit, ns::CORRECTIONS, "replace"),
    (Relation::Reply, ns::REPLIES, "reply"),
];

const DELETED_TEXT: &str = "(an earlier message was deleted)";

/// Returns the relation of a client's message to an earlier one, and the earlier message's id.
pub(crate) fn parse_relation(message: &Element) -> Option<(Relation, &str)> {
    RELATION_ELEMENTS
        .into_iter()
        .find_map(|(relation, namespace, name)| {
            Some((relation, message.child(namespace, name)?.attribute("id")?))
        })
}

/// Returns the stanza id of the message that a moderator wants the room to retract.
pub(crate) fn moderation_target(iq: &Element) -> Option<&str> {
    let request = iq.child(ns::MODERATION, "moderate")?;
    let has_retract = request.child(ns::RETRACTIONS, "retract").is_some();
    let is_set = iq.attribute("type") == Some("set");
    request.attribute("id").filter(|_| has_retract && is_set)
}

/// Returns the text of a client's message for native clients, or `None` if the body can be used as
/// is.
pub(crate) fn native_text(message: &Element, relates_to: Option<&Reference>) -> Option<String> {
    let body = message.child(ns::CLIENT, "body").map(Element::text);
    match (parse_relation(message)?.0, relates_to) {
        (Relation::Deletion, Some(_)) => Some(String::new()),
        (Relation::Deletion, None) => Some(DELETED_TEXT.to_owned()),
        // Use the last reaction, because native clients support only one reaction per user.
        (Relation::Reaction, _) => {
            let reactions = message.child(ns::REACTIONS, "reactions")?.children();
            Some(reactions.last().map(Element::text).unwrap_or_default())
        }
        (_, Some(_)) => strip_quote(message, &body?),
        (_, None) => None,
    }
}

/// Returns the children of a message with this text and the sender's `elements`. Every client must
/// show the same text, so the sender's own body is kept only if it adds nothing but a quote.
pub(crate) fn merge_text(text: String, elements: Vec<Element>) -> Vec<Element> {
    let sent = Element::new(ns::CLIENT, "message").with_children(elements);
    // If the earlier message was unknown, the text is the sender's body, including the quote.
    let sent_body = sent.child(ns::CLIENT, "body").cloned();
    let quoting_body = Some(sent_body.unwrap_or_else(|| body(&*text))).filter(|body| {
        let body = body.text();
        strip_quote(&sent, &body).is_some_and(|rest| rest == text || body == text)
    });
    let is_reaction = matches!(parse_relation(&sent), Some((Relation::Reaction, _)))
        && native_text(&sent, None).is_some_and(|emoji| emoji == text);
    let body = match &quoting_body {
        Some(body) => Some(body.clone()),
        None => (!text.is_empty() && !is_reaction).then(|| body(text)),
    };
    let others = sent.children().filter(|element| {
        !element.is(ns::CLIENT, "body") && (quoting_body.is_some() || !is_quote(element))
    });
    body.into_iter().chain(others.cloned()).collect()
}

fn is_quote(element: &Element) -> bool {
    element.is(ns::FALLBACK, "fallback") && element.attribute("for") == Some(ns::REPLIES)
}

/// Removes the fallback quote (XEP-0428) that a reply includes for clients without reply support.
/// Returns `None` if there is no quote or if the body contains only the quote.
fn strip_quote(message: &Element, body: &str) -> Option<String> {
    let quote = message.children().find(|element| is_quote(element))?;
    let quote = quote.child(ns::FALLBACK, "body")?;
    let offset = |name| quote.attribute(name)?.parse::<usize>().ok();
    let quote_range = offset("start")?..offset("end")?;
    // The offsets count code points (XEP-0426).
    let remaining = body.chars().enumerate();
    let remaining = remaining
        .filter_map(|(index, character)| (!quote_range.contains(&index)).then_some(character));
    Some(remaining.collect::<String>()).filter(|text| !text.is_empty())
}

/// Adds the envelope's reference to its stanza. `address` maps a user to their JID in this chat.
/// Returns `None` if there is nothing to display.
pub(crate) fn apply_relation(
    message: Element,
    envelope: &Envelope,
    related: Option<RelatedMessage>,
    address: impl Fn(&str) -> String,
) -> Option<Element> {
    let content = Content::of(envelope);
    let Some((relation, _)) = content.relation() else {
        return Some(message);
    };
    let sent_id = parse_relation(&message)
        .filter(|(sent_relation, _)| *sent_relation == relation)
        .map(|(_, id)| id.to_owned());
    let text = content.text();
    // A reaction or deletion cannot be deleted, so none of the sender's other elements go with it.
    let children = match (relation, related) {
        (Relation::Deletion, Some(RelatedMessage { id, author }))
            if !envelope.group.is_empty() && author != envelope.from =>
        {
            return Some(moderator_retraction(message, id, address(&envelope.from)));
        }
        (Relation::Deletion, related) => match related.map(|related| related.id).or(sent_id) {
            Some(id) => retraction(id, None),
            None => vec![body(DELETED_TEXT)],
        },
        (Relation::Reaction, related) => match related.map(|related| related.id).or(sent_id) {
            Some(id) => vec![reactions(&message, id, text)],
            None if text.is_empty() => return None,
            None => vec![body(format!("(reaction to an earlier message) {text}"))],
        },
        _ if sent_id.is_some() => return Some(message),
        (Relation::Unspecified, _) | (Relation::Reply, None) => return Some(message),
        (Relation::Reply, Some(RelatedMessage { id, author })) => {
            let reply = Element::new(ns::REPLIES, "reply").with("id", id);
            return Some(message.with_child(match &*author {
                "" => reply,
                author => reply.with("to", address(author)),
            }));
        }
        (Relation::Edit, Some(RelatedMessage { id, .. })) => {
            return Some(
                message.with_child(Element::new(ns::CORRECTIONS, "replace").with("id", id)),
            );
        }
        (Relation::Edit, None) => vec![body(format!("(edited) {text}"))],
    };
    Some(replace_children(message, children))
}

/// Builds the stanza for a message deleted by an admin. The stanza comes from the room itself,
/// because the room has checked the admin's permission.
fn moderator_retraction(mut message: Element, id: String, moderator: String) -> Element {
    message.map_attribute("from", |occupant| {
        occupant.split('/').next().unwrap_or_default().to_owned()
    });
    let moderated = Element::new(ns::MODERATION, "moderated").with("by", moderator);
    replace_children(message, retraction(id, Some(moderated)))
}

fn retraction(id: String, moderated: Option<Element>) -> Vec<Element> {
    let retract = Element::new(ns::RETRACTIONS, "retract").with("id", id);
    let fallback = Element::new(ns::FALLBACK, "fallback").with("for", ns::RETRACTIONS);
    vec![
        retract.with_children(moderated),
        fallback,
        body(DELETED_TEXT),
    ]
}

/// Returns the reactions of a message whose last reaction is `emoji`. XMPP allows several.
fn reactions(message: &Element, id: String, emoji: &str) -> Element {
    let sent = message.child(ns::REACTIONS, "reactions");
    let sent = sent.into_iter().flat_map(Element::children);
    let sent = sent.filter(|element| element.is(ns::REACTIONS, "reaction"));
    let mut all: Vec<String> = sent.map(Element::text).collect();
    if all.last().is_none_or(|last| last != emoji) {
        all = vec![emoji.to_owned()];
    }
    all.retain(|emoji| !emoji.is_empty());
    let reaction = |emoji| Element::new(ns::REACTIONS, "reaction").with_text(emoji);
    Element::new(ns::REACTIONS, "reactions")
        .with("id", id)
        .with_children(all.into_iter().map(reaction))
}

fn body(text: impl Into<String>) -> Element {
    Element::new(ns::CLIENT, "body").with_text(text)
}

fn replace_children(mut message: Element, content: Vec<Element>) -> Element {
    message.retain(|_| false);
    message.with_children(content)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use Relation::{Deletion, Edit, Reaction, Reply};
    use roost_client::{Kind, message_text};

    use super::*;
    use crate::message_translation::ParsedMessage;
    use crate::{message_translation, xml};

    const RETRACT: &str = "<retract xmlns='urn:xmpp:message-retract:1' id='m'/>";

    fn reference(relation: Relation) -> Reference {
        Reference {
            relation: relation.into(),
            message_ref: Some(roost_proto::v1::Cursor::default()),
            ..Reference::default()
        }
    }

    fn native_envelope(relation: Relation, text: &'static str) -> Envelope {
        Envelope {
            from: "bob".to_owned(),
            kind: Kind::Text.into(),
            body: text.into(),
            relates_to: Some(Box::new(reference(relation))),
            ..Envelope::default()
        }
    }

    /// Builds the envelope for an XMPP client's message. `is_known` indicates whether the earlier
    /// message's ref is known.
    fn xmpp_envelope(content: &str, is_known: bool) -> Envelope {
        let text = format!("<message xmlns='jabber:client' type='chat'>{content}</message>");
        let message = xml::parse(&text, 10_000).unwrap();
        let relates_to = is_known.then(|| reference(parse_relation(&message).unwrap().0));
        let ParsedMessage::Message(sent) = message_translation::parse(&message, relates_to) else {
            panic!("expected a message");
        };
        Envelope {
            kind: sent.kind.into(),
            body: sent.body.into(),
            relates_to: sent.relates_to.map(Box::new),
            ..native_envelope(Reply, "")
        }
    }

    /// Builds the stanza that an XMPP client receives. `author` is set if the client has the
    /// earlier message.
    fn stanza(envelope: &Envelope, author: Option<&str>) -> Option<Element> {
        let message = message_translation::from_envelope(envelope, "room/bob", "ann", 10_000)?;
        let related = author.map(|author| RelatedMessage {
            id: "m".to_owned(),
            author: author.to_owned(),
        });
        apply_relation(message, envelope, related, |user| format!("room/{user}"))
    }

    fn content(envelope: &Envelope, author: Option<&str>) -> String {
        let mut text = String::new();
        for child in stanza(envelope, author).unwrap().children() {
            child.write(ns::CLIENT, &mut text);
        }
        text
    }

    /// Native clients receive just the text that accompanies the reference if the earlier message
    /// is known, and self-contained text otherwise. XMPP clients receive the original elements.
    #[test]
    fn xmpp_relations_reach_native_and_xmpp_clients() {
        let reply = "<body>&gt; 🍵?\nYes</body><reply xmlns='urn:xmpp:reply:0' id='m'/><fallback \
             xmlns='urn:xmpp:fallback:0' for='urn:xmpp:reply:0'><body end='5' \
             start='0'/></fallback>";
        let reactions = "<reactions xmlns='urn:xmpp:reactions:0' id='m'><reaction>🍵</reaction>\
                         <reaction>👍</reaction></reactions>";
        let empty_reactions = "<reactions xmlns='urn:xmpp:reactions:0' id='m'/>";
        let correction = format!("{reply}<replace xmlns='urn:xmpp:message-correct:0' id='m'/>");
        let retraction = format!("{RETRACT}<body>Gone</body>");
        for (sent, relation, expected_if_known, expected_if_unknown) in [
            (reply, Reply, "Yes", "> 🍵?\nYes"),
            (reactions, Reaction, "👍", "👍"),
            (empty_reactions, Reaction, "", ""),
            (&*correction, Edit, "Yes", "> 🍵?\nYes"),
            (&*retraction, Deletion, "", DELETED_TEXT),
            (RETRACT, Deletion, "", DELETED_TEXT),
        ] {
            let relates_to = xmpp_envelope(sent, true).relates_to.unwrap();
            assert_eq!(relates_to.relation(), relation);
            for (is_known, text) in [(true, expected_if_known), (false, expected_if_unknown)] {
                let envelope = xmpp_envelope(sent, is_known);
                assert_eq!(message_text(&envelope).unwrap_or_default(), text);
                for received in [content(&envelope, Some("bob")), content(&envelope, None)] {
                    if relation == Deletion {
                        assert!(received.contains(RETRACT) && !received.contains("Gone"));
                    } else {
                        assert_eq!(received, sent);
                    }
                }
            }
        }
    }

    #[test]
    fn native_reference_becomes_element_or_fallback_text() {
        let deleted_body = format!("<body>{DELETED_TEXT}</body>");
        let retraction = format!(
            "{RETRACT}<fallback xmlns='urn:xmpp:fallback:0' \
             for='urn:xmpp:message-retract:1'/>{deleted_body}"
        );
        for (envelope, expected_if_known, expected_if_unknown) in [
            (
                native_envelope(Reply, "Yes"),
                "<body>Yes</body><reply xmlns='urn:xmpp:reply:0' id='m' to='room/bob'/>",
                "<body>Yes</body>",
            ),
            (
                native_envelope(Reaction, "👍"),
                "<reactions xmlns='urn:xmpp:reactions:0' id='m'><reaction>👍</reaction></reactions>",
                "<body>(reaction to an earlier message) 👍</body>",
            ),
            (
                native_envelope(Edit, "No"),
                "<body>No</body><replace xmlns='urn:xmpp:message-correct:0' id='m'/>",
                "<body>(edited) No</body>",
            ),
            (native_envelope(Deletion, ""), &*retraction, &*deleted_body),
        ] {
            assert_eq!(content(&envelope, Some("bob")), expected_if_known);
            assert_eq!(content(&envelope, None), expected_if_unknown);
        }
        let removed_reaction = native_envelope(Reaction, "");
        let empty_reactions = "<reactions xmlns='urn:xmpp:reactions:0' id='m'/>";
        assert_eq!(content(&removed_reaction, Some("bob")), empty_reactions);
        assert_eq!(stanza(&removed_reaction, None), None);
    }

    /// The room's retraction names the message whose deletion the room checked, even if the
    /// sender's own element refers to a different message.
    #[test]
    fn admin_deletion_is_sent_as_room_retraction() {
        let deletion = Envelope {
            group: "group.a".to_owned(),
            ..xmpp_envelope(&RETRACT.replace("'m'", "'other'"), true)
        };
        let from = |author| {
            let stanza = stanza(&deletion, Some(author)).unwrap();
            stanza.attribute("from").unwrap().to_owned()
        };
        assert_eq!([from("bob"), from("eve")], ["room/bob", "room"]);
        let moderated = content(&deletion, Some("eve"));
        let moderator =
            "id='m'><moderated xmlns='urn:xmpp:message-moderate:1' by='room/bob'/></retract>";
        assert!(moderated.contains(moderator) && !moderated.contains("other"));
    }

    #[test]
    fn data_is_hidden_and_redacted_text_gets_placeholder() {
        let with_kind = |kind| Envelope {
            kind,
            ..native_envelope(Reply, "garbage")
        };
        assert_eq!(stanza(&with_kind(Kind::Data.into()), None), None);
        let text = content(&with_kind(99), None);
        assert_eq!(text, "<body>(unsupported message)</body>");
        let redacted = |relation| Envelope {
            is_redacted: true,
            ..native_envelope(relation, "")
        };
        let text = content(&redacted(Reply), None);
        assert_eq!(text, "<body>(this message was edited or deleted)</body>");
        assert_eq!(stanza(&redacted(Edit), Some("bob")), None);
    }
}
