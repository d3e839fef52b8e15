//! Event messages, which notify a client of what other users have published (XEP-0163, section 4).
//!
//! The reads that build these events do not count against the user's rate limit. They involve only
//! contacts, and a contact could otherwise exhaust the user's budget by publishing repeatedly.

use roost_base::ids::UserId;
use roost_messaging::accounts::Identity;
use roost_messaging::accounts::pubsub::PROFILE_TOPIC;
use roost_proto::peer::{PublishedItem, PublishedItems, ReadPublishedItems};
use roost_proto::v1::PubsubEvent;
use roost_state::shard::TOPIC_DEFAULT;
use uuid::Uuid;

use super::{item_element, load_items, profile};
use crate::context::{Xmpp, accounts};
use crate::ns;
use crate::xml::Element;

/// Returns an event with the latest item of each topic, for a client that is interested in the
/// topics and has been offline.
pub(crate) async fn latest_item_events(
    xmpp: &Xmpp,
    caller: &Identity,
    publisher: &UserId,
    topics: &[String],
) -> Vec<Element> {
    if topics.is_empty() {
        return Vec::new();
    }
    let request = ReadPublishedItems {
        items_max: 1,
        topics: topics.to_vec(),
        ..profile::summary_request()
    };
    let result = match accounts(xmpp) {
        Ok(accounts) => {
            accounts
                .read_published(&caller.as_trusted(), publisher, request)
                .await
        }
        Err(_) => return Vec::new(),
    };
    let PublishedItems {
        topics: published,
        profile,
    } = result.unwrap_or_default();
    let notifying_topics = published.into_iter().filter(|topic| {
        let options = topic.options.unwrap_or(TOPIC_DEFAULT);
        !options.skips_last_item_on_connect && !topic.items.is_empty()
    });
    let profile = profile.unwrap_or_default();
    let profile_events = topics.iter().filter_map(|topic| {
        let item = profile::topic_item(topic, &profile)?;
        Some(items_event(xmpp, publisher, topic, vec![item]))
    });
    notifying_topics
        .map(|topic| items_event(xmpp, publisher, &topic.name, topic.items))
        .chain(profile_events)
        .collect()
}

/// Returns the messages for a pubsub event that the client is interested in.
pub(crate) async fn translate_event(
    xmpp: &Xmpp,
    caller: &Identity,
    publisher: &UserId,
    event: PubsubEvent,
    interests: &[String],
) -> Vec<Element> {
    if event.topic == PROFILE_TOPIC {
        let topics = profile::NOTIFY_TOPICS.map(str::to_owned);
        let topics = topics.into_iter().filter(|topic| interests.contains(topic));
        return latest_item_events(xmpp, caller, publisher, &topics.collect::<Vec<_>>()).await;
    }
    if event.is_deleted {
        let deletion = if event.item.is_empty() {
            Element::new(ns::PUBSUB_EVENT, "delete").with("node", event.topic)
        } else {
            let deletion = Element::new(ns::PUBSUB_EVENT, "retract").with("id", event.item);
            Element::new(ns::PUBSUB_EVENT, "items")
                .with("node", event.topic)
                .with_child(deletion)
        };
        return vec![event_message(xmpp, publisher, deletion)];
    }
    let Ok(accounts) = accounts(xmpp) else {
        return Vec::new();
    };
    let caller = &caller.as_trusted();
    let items = load_items(
        accounts,
        caller,
        publisher,
        &event.topic,
        vec![event.item],
        0,
    )
    .await;
    let items = items.unwrap_or_default();
    if items.is_empty() {
        Vec::new()
    } else {
        vec![items_event(xmpp, publisher, &event.topic, items)]
    }
}

pub(crate) fn items_event(
    xmpp: &Xmpp,
    publisher: &UserId,
    topic: &str,
    items: Vec<PublishedItem>,
) -> Element {
    let items = items.into_iter();
    let items = items.map(|item| item_element(ns::PUBSUB_EVENT, item));
    let items = Element::new(ns::PUBSUB_EVENT, "items")
        .with("node", topic)
        .with_children(items);
    event_message(xmpp, publisher, items)
}

/// Wraps `content` in an event message. The stream adds the recipient.
pub(crate) fn event_message(xmpp: &Xmpp, publisher: &UserId, content: Element) -> Element {
    Element::new(ns::CLIENT, "message")
        .with("type", "headline")
        .with("id", Uuid::new_v4().to_string())
        .with("from", xmpp.bare_jid(publisher.as_str()))
        .with_child(Element::new(ns::PUBSUB_EVENT, "event").with_child(content))
}

/// Parses a client's advertised features into the topics that it wants notifications for (XEP-0163,
/// section 4.2).
pub(crate) fn parse_interests(disco_info: &Element) -> Vec<String> {
    let features = disco_info
        .children()
        .filter_map(|feature| feature.attribute("var"));
    let topics = features.filter_map(|feature| feature.strip_suffix("+notify"));
    topics.take(INTERESTS_MAX).map(str::to_owned).collect()
}

/// Maximum number of topics that one client can receive notifications for.
const INTERESTS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    #[test]
    fn parses_interests_from_notify_features() {
        let disco_info = "<query xmlns='http://jabber.org/protocol/disco#info'><identity \
             category='client'/><feature var='urn:a'/><feature var='urn:b+notify'/></query>";
        assert_eq!(
            parse_interests(&xml::parse(disco_info, 1000).unwrap()),
            ["urn:b"]
        );
    }
}
