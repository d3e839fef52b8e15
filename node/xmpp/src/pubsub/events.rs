//! Events: the messages that tell a client what others have published (XEP-0163, section 4).
//!
//! The user does not pay for these reads. They concern only contacts, and those could otherwise
//! spend the user's budget by publishing.

use roost_base::types::UserId;
use roost_messaging::accounts::Identity;
use roost_messaging::accounts::pubsub::PROFILE;
use roost_proto::peer::{Published, PublishedItem, ReadPublished};
use roost_proto::v1::PubsubEvent;
use roost_state::shard::TOPIC_DEFAULT;
use uuid::Uuid;

use super::{item_element, items, profile};
use crate::context::{Xmpp, accounts};
use crate::ns;
use crate::xml::Element;

/// The newest items of these topics, for a client that is interested in them and was away.
pub(crate) async fn newest(
    xmpp: &Xmpp,
    by: &Identity,
    of: &UserId,
    topics: &[String],
) -> Vec<Element> {
    if topics.is_empty() {
        return Vec::new();
    }
    let wanted = ReadPublished {
        items_max: 1,
        topics: topics.to_vec(),
        ..profile::request()
    };
    let read = match accounts(xmpp) {
        Ok(accounts) => accounts.published(&by.without_device(), of, wanted).await,
        Err(_) => return Vec::new(),
    };
    let Published {
        topics: own,
        profile,
    } = read.unwrap_or_default();
    let spoken = own.into_iter().filter(|topic| {
        let options = topic.options.unwrap_or(TOPIC_DEFAULT);
        !options.is_quiet && !topic.items.is_empty()
    });
    let profile = profile.unwrap_or_default();
    let shown = topics.iter().filter_map(|topic| {
        let item = profile::shown(topic, &profile)?;
        Some(event(xmpp, of, topic, vec![item]))
    });
    spoken
        .map(|topic| event(xmpp, of, &topic.name, topic.items))
        .chain(shown)
        .collect()
}

/// What a client is told of news that it is interested in.
pub(crate) async fn news(
    xmpp: &Xmpp,
    by: &Identity,
    of: &UserId,
    news: PubsubEvent,
    interests: &[String],
) -> Vec<Element> {
    if news.topic == PROFILE {
        let topics = profile::NEWS.map(str::to_owned);
        let topics = topics.into_iter().filter(|topic| interests.contains(topic));
        return newest(xmpp, by, of, &topics.collect::<Vec<_>>()).await;
    }
    if news.is_deleted {
        let gone = if news.item.is_empty() {
            Element::new(ns::PUBSUB_EVENT, "delete").with("node", news.topic)
        } else {
            let gone = Element::new(ns::PUBSUB_EVENT, "retract").with("id", news.item);
            Element::new(ns::PUBSUB_EVENT, "items")
                .with("node", news.topic)
                .holding(gone)
        };
        return vec![event_of(xmpp, of, gone)];
    }
    let Ok(accounts) = accounts(xmpp) else {
        return Vec::new();
    };
    let by = &by.without_device();
    let found = items(accounts, by, of, &news.topic, vec![news.item], 0).await;
    let found = found.unwrap_or_default();
    if found.is_empty() {
        Vec::new()
    } else {
        vec![event(xmpp, of, &news.topic, found)]
    }
}

pub(crate) fn event(xmpp: &Xmpp, of: &UserId, topic: &str, items: Vec<PublishedItem>) -> Element {
    let items = items.into_iter();
    let items = items.map(|item| item_element(ns::PUBSUB_EVENT, item));
    let items = Element::new(ns::PUBSUB_EVENT, "items")
        .with("node", topic)
        .holding_all(items);
    event_of(xmpp, of, items)
}

/// The stream adds the recipient.
pub(crate) fn event_of(xmpp: &Xmpp, of: &UserId, content: Element) -> Element {
    Element::new(ns::CLIENT, "message")
        .with("type", "headline")
        .with("id", Uuid::new_v4().to_string())
        .with("from", xmpp.address(of.as_str()))
        .holding(Element::new(ns::PUBSUB_EVENT, "event").holding(content))
}

/// The topics that a client wants to hear of, from what it says about itself (XEP-0163, section 4.2).
pub(crate) fn interests(about: &Element) -> Vec<String> {
    let features = about
        .children()
        .filter_map(|feature| feature.attribute("var"));
    let topics = features.filter_map(|feature| feature.strip_suffix("+notify"));
    topics.take(INTERESTS_MAX).map(str::to_owned).collect()
}

/// Topics that one client may hear of.
const INTERESTS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    #[test]
    fn a_client_says_what_it_wants_to_hear() {
        let about = "<query xmlns='http://jabber.org/protocol/disco#info'><identity category='client'/>\
                     <feature var='urn:a'/><feature var='urn:b+notify'/></query>";
        assert_eq!(interests(&xml::parse(about, 1000).unwrap()), ["urn:b"]);
    }
}
