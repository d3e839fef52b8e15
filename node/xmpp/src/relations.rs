//! Translates what a message says about an earlier one, from and to [`Reference`]: replies (XEP-0461), reactions (XEP-0444),
//! corrections (XEP-0308), retractions (XEP-0424) and those by a moderator (XEP-0425). Pure functions.
//!
//! The elements of an XMPP app travel beside the reference, so other apps get them as they were. If the earlier message is unknown
//! ([`names`](crate::message_ids)), the recipient gets a text that says what has happened.

use roost_proto::v1::{Envelope, Reference, Relation};

use crate::message_ids::Earlier;
use crate::ns;
use crate::xml::Element;

/// The element of each relation. The first one counts: the correction of a reply has two of them.
const ELEMENTS: [(Relation, &str, &str); 4] = [
    (Relation::Deletion, ns::RETRACTIONS, "retract"),
    (Relation::Reaction, ns::REACTIONS, "reactions"),
    (Relation::Edit, ns::CORRECTIONS, "replace"),
    (Relation::Reply, ns::REPLIES, "reply"),
];

const DELETED: &str = "(an earlier message was deleted)";

/// What a client's message has to do with an earlier one, and the id of that one.
pub(crate) fn named(message: &Element) -> Option<(Relation, &str)> {
    ELEMENTS
        .into_iter()
        .find_map(|(relation, namespace, name)| {
            Some((relation, message.child(namespace, name)?.attribute("id")?))
        })
}

/// The stanza id of the message that a moderator asks the room to retract.
pub(crate) fn moderated(iq: &Element) -> Option<&str> {
    let asked = iq.child(ns::MODERATION, "moderate")?;
    let retracts = asked.child(ns::RETRACTIONS, "retract").is_some();
    let is_set = iq.attribute("type") == Some("set");
    asked.attribute("id").filter(|_| retracts && is_set)
}

/// The text of a client's message for native clients. `None` if that is its body.
pub(crate) fn native_text(message: &Element, about: Option<&Reference>) -> Option<String> {
    let body = message.child(ns::CLIENT, "body").map(Element::text);
    match (named(message)?.0, about) {
        (Relation::Deletion, Some(_)) => Some(String::new()),
        (Relation::Deletion, None) => Some(DELETED.to_owned()),
        // Native clients have one reaction for each person.
        (Relation::Reaction, _) => {
            let reactions = message.child(ns::REACTIONS, "reactions")?.children();
            Some(reactions.last().map(Element::text).unwrap_or_default())
        }
        (_, Some(_)) => without_quote(message, &body?),
        (_, None) => None,
    }
}

/// Whether these elements of a message replace its [`native_text`].
pub(crate) fn replaces_text(elements: &[Element]) -> bool {
    let has = |namespace, name| elements.iter().any(|it| it.is(namespace, name));
    ELEMENTS.into_iter().any(|(relation, namespace, name)| {
        let needs_body = matches!(relation, Relation::Edit | Relation::Reply);
        has(namespace, name) && (!needs_body || has(ns::CLIENT, "body"))
    })
}

/// A reply without the quote for apps that do not know replies (XEP-0428). `None` if it has no quote, or nothing else.
fn without_quote(message: &Element, body: &str) -> Option<String> {
    let is_quote =
        |it: &&Element| it.is(ns::FALLBACK, "fallback") && it.attribute("for") == Some(ns::REPLIES);
    let quote = message.children().find(is_quote)?;
    let quote = quote.child(ns::FALLBACK, "body")?;
    let bound = |name| quote.attribute(name)?.parse::<usize>().ok();
    let quoted = bound("start")?..bound("end")?;
    // The bounds count code points (XEP-0426).
    let kept = body.chars().enumerate();
    let kept = kept.filter_map(|(at, character)| (!quoted.contains(&at)).then_some(character));
    Some(kept.collect::<String>()).filter(|text| !text.is_empty())
}

/// Adds the envelope's reference to its stanza. `address` gives the address of a user in this chat. `None` if there is nothing to show.
pub(crate) fn shown(
    message: Element,
    envelope: &Envelope,
    earlier: Option<Earlier>,
    address: impl Fn(&str) -> String,
) -> Option<Element> {
    let about = envelope.relates_to.as_deref();
    let relation = about.map_or(Relation::Unspecified, Reference::relation);
    let text = || {
        let body = message.child(ns::CLIENT, "body");
        body.map(Element::text).unwrap_or_default()
    };
    let content = match (relation, earlier) {
        (Relation::Deletion, Some(Earlier { id, author }))
            if !envelope.group.is_empty() && author != envelope.from =>
        {
            return Some(moderation(message, id, address(&envelope.from)));
        }
        _ if named(&message).is_some() => return Some(message),
        (Relation::Unspecified, _) | (Relation::Reply, None) => return Some(message),
        (Relation::Reply, Some(Earlier { id, author })) => {
            let reply = Element::new(ns::REPLIES, "reply").with("id", id);
            return Some(message.holding(match &*author {
                "" => reply,
                author => reply.with("to", address(author)),
            }));
        }
        (Relation::Edit, Some(Earlier { id, .. })) => {
            return Some(message.holding(Element::new(ns::CORRECTIONS, "replace").with("id", id)));
        }
        (Relation::Edit, None) => vec![body(format!("(edited) {}", text()))],
        (Relation::Reaction, Some(Earlier { id, .. })) => vec![reactions(id, text())],
        (Relation::Reaction, None) => {
            let emoji = Some(text()).filter(|emoji| !emoji.is_empty())?;
            vec![body(format!("(reaction to an earlier message) {emoji}"))]
        }
        (Relation::Deletion, Some(Earlier { id, .. })) => retraction(id, None),
        (Relation::Deletion, None) => vec![body(DELETED)],
    };
    Some(holding_only(message, content))
}

/// A deletion by an administrator comes from the room itself, which has checked the right.
fn moderation(mut message: Element, id: String, by: String) -> Element {
    message.change("from", |occupant| {
        occupant.split('/').next().unwrap_or_default().to_owned()
    });
    let moderated = Element::new(ns::MODERATION, "moderated").with("by", by);
    holding_only(message, retraction(id, Some(moderated)))
}

fn retraction(id: String, moderated: Option<Element>) -> Vec<Element> {
    let retract = Element::new(ns::RETRACTIONS, "retract").with("id", id);
    let fallback = Element::new(ns::FALLBACK, "fallback").with("for", ns::RETRACTIONS);
    vec![retract.holding_all(moderated), fallback, body(DELETED)]
}

fn reactions(id: String, emoji: String) -> Element {
    let reaction = Some(emoji).filter(|emoji| !emoji.is_empty());
    let reaction = reaction.map(|emoji| Element::new(ns::REACTIONS, "reaction").saying(emoji));
    Element::new(ns::REACTIONS, "reactions")
        .with("id", id)
        .holding_all(reaction)
}

fn body(text: impl Into<String>) -> Element {
    Element::new(ns::CLIENT, "body").saying(text)
}

fn holding_only(mut message: Element, content: Vec<Element>) -> Element {
    message.keep(|_| false);
    message.holding_all(content)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use Relation::{Deletion, Edit, Reaction, Reply};
    use roost_client::{Kind, text_of};

    use super::*;
    use crate::messages::Said;
    use crate::{messages, xml};

    const RETRACT: &str = "<retract xmlns='urn:xmpp:message-retract:1' id='m'/>";

    fn reference(relation: Relation) -> Reference {
        Reference {
            relation: relation.into(),
            ..Reference::default()
        }
    }

    fn native(relation: Relation, text: &'static str) -> Envelope {
        Envelope {
            from: "bob".to_owned(),
            kind: Kind::Text.into(),
            body: text.into(),
            relates_to: Some(Box::new(reference(relation))),
            ..Envelope::default()
        }
    }

    /// What an app sends, if the place of the earlier message is known or not.
    fn of_app(content: &str, is_known: bool) -> Envelope {
        let text = format!("<message xmlns='jabber:client' type='chat'>{content}</message>");
        let message = xml::parse(&text, 10_000).unwrap();
        let about = is_known.then(|| reference(named(&message).unwrap().0));
        let Said::Message(sent) = messages::read(&message, about) else {
            panic!("no message");
        };
        Envelope {
            kind: sent.kind.into(),
            body: sent.body.into(),
            relates_to: sent.about.map(Box::new),
            ..native(Reply, "")
        }
    }

    /// What an app gets, if it has the earlier message of this author or not.
    fn stanza(envelope: &Envelope, author: Option<&str>) -> Option<Element> {
        let message = messages::message(envelope, "room/bob", "ann", 10_000)?;
        let earlier = author.map(|author| Earlier {
            id: "m".to_owned(),
            author: author.to_owned(),
        });
        shown(message, envelope, earlier, |user| format!("room/{user}"))
    }

    fn content(envelope: &Envelope, author: Option<&str>) -> String {
        let mut text = String::new();
        for child in stanza(envelope, author).unwrap().children() {
            child.write(ns::CLIENT, &mut text);
        }
        text
    }

    /// Goal: native clients get the text that their reference needs, or one that stands alone, and other apps get what was sent.
    #[test]
    fn an_app_is_understood_by_native_clients_and_other_apps() {
        let reply = "<body>&gt; 🍵?\nYes</body><reply xmlns='urn:xmpp:reply:0' id='m'/>\
                     <fallback xmlns='urn:xmpp:fallback:0' for='urn:xmpp:reply:0'><body end='5' start='0'/></fallback>";
        let reactions = "<reactions xmlns='urn:xmpp:reactions:0' id='m'><reaction>🍵</reaction>\
                         <reaction>👍</reaction></reactions>";
        let none = "<reactions xmlns='urn:xmpp:reactions:0' id='m'/>";
        let correction = format!("{reply}<replace xmlns='urn:xmpp:message-correct:0' id='m'/>");
        let retraction = format!("{RETRACT}<body>Gone</body>");
        for (sent, relation, known, unknown) in [
            (reply, Reply, "Yes", "> 🍵?\nYes"),
            (reactions, Reaction, "👍", "👍"),
            (none, Reaction, "", ""),
            (&*correction, Edit, "Yes", "> 🍵?\nYes"),
            (&*retraction, Deletion, "", DELETED),
            (RETRACT, Deletion, "", DELETED),
        ] {
            let about = of_app(sent, true).relates_to.unwrap();
            assert_eq!(about.relation(), relation);
            for (is_known, text) in [(true, known), (false, unknown)] {
                let envelope = of_app(sent, is_known);
                assert_eq!(text_of(&envelope).unwrap(), text);
                assert_eq!(content(&envelope, Some("bob")), sent);
                assert_eq!(content(&envelope, None), sent);
            }
        }
    }

    #[test]
    fn a_native_reference_becomes_an_element_or_a_text() {
        let deleted = format!("<body>{DELETED}</body>");
        let retraction = format!(
            "{RETRACT}<fallback xmlns='urn:xmpp:fallback:0' for='urn:xmpp:message-retract:1'/>{deleted}"
        );
        for (envelope, known, unknown) in [
            (
                native(Reply, "Yes"),
                "<body>Yes</body><reply xmlns='urn:xmpp:reply:0' id='m' to='room/bob'/>",
                "<body>Yes</body>",
            ),
            (
                native(Reaction, "👍"),
                "<reactions xmlns='urn:xmpp:reactions:0' id='m'><reaction>👍</reaction></reactions>",
                "<body>(reaction to an earlier message) 👍</body>",
            ),
            (
                native(Edit, "No"),
                "<body>No</body><replace xmlns='urn:xmpp:message-correct:0' id='m'/>",
                "<body>(edited) No</body>",
            ),
            (native(Deletion, ""), &*retraction, &*deleted),
        ] {
            assert_eq!(content(&envelope, Some("bob")), known);
            assert_eq!(content(&envelope, None), unknown);
        }
        let taken_back = native(Reaction, "");
        let none = "<reactions xmlns='urn:xmpp:reactions:0' id='m'/>";
        assert_eq!(content(&taken_back, Some("bob")), none);
        assert_eq!(stanza(&taken_back, None), None);
    }

    /// Goal: the room speaks only for the deletion that it has checked. Method: the sender's own element names another message.
    #[test]
    fn the_room_retracts_what_an_administrator_has_deleted() {
        let deletion = Envelope {
            group: "group.a".to_owned(),
            ..of_app(&RETRACT.replace("'m'", "'other'"), true)
        };
        let from = |author| {
            let stanza = stanza(&deletion, Some(author)).unwrap();
            stanza.attribute("from").unwrap().to_owned()
        };
        assert_eq!([from("bob"), from("eve")], ["room/bob", "room"]);
        let moderated = content(&deletion, Some("eve"));
        let by = "id='m'><moderated xmlns='urn:xmpp:message-moderate:1' by='room/bob'/></retract>";
        assert!(moderated.contains(by) && !moderated.contains("other"));
    }

    #[test]
    fn data_is_hidden_and_a_withdrawn_text_keeps_its_place() {
        for kind in [Kind::Data.into(), 99] {
            let data = Envelope {
                kind,
                ..native(Reply, "garbage")
            };
            assert_eq!(stanza(&data, None), None);
        }
        let withdrawn = |relation| Envelope {
            is_redacted: true,
            ..native(relation, "")
        };
        let text = content(&withdrawn(Relation::Unspecified), None);
        assert_eq!(text, "<body>(this message was edited or deleted)</body>");
        assert_eq!(stanza(&withdrawn(Edit), Some("bob")), None);
    }
}
